package packaging

// Processes as a container runtime starts them: the files of an image as their root, which they cannot change, directories of
// the machine mounted into it, process ids of their own, no capabilities and no way to gain any.

import (
	"bytes"
	"debug/elf"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"maps"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"etch.test/interop/harness"
)

// container is what a runtime is told.
type container struct {
	Root    string            // the image's files
	Volumes map[string]string // files and directories of the machine, by where they are mounted
	User    int
	Dir     string
	Env     []string
	Args    []string // the first one is a path in the image
	// Network is the file of a network namespace, and Hostname the name in it; without them it has the test's.
	Network, Hostname string
}

// containerSpec holds a container for this program, which then becomes the first process in it.
const containerSpec = "ETCH_TEST_CONTAINER"

func init() {
	if spec := os.Getenv(containerSpec); spec != "" {
		var c container
		if err := json.Unmarshal([]byte(spec), &c); err != nil {
			log.Fatal(err)
		}
		log.Fatal(c.enter())
	}
}

// enter makes this process that of the container. It returns only if that fails.
func (c container) enter() error {
	// Capabilities are a thread's.
	runtime.LockOSThread()
	// Signals that nohup or a shell's background has this process ignore would be ignored in the container, too. Those with a
	// handler are not.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGHUP, syscall.SIGINT)
	if c.Network != "" {
		network, err := unix.Open(c.Network, unix.O_RDONLY|unix.O_CLOEXEC, 0)
		if err = errors.Join(err, unix.Setns(network, unix.CLONE_NEWNET), unix.Sethostname([]byte(c.Hostname))); err != nil {
			return err
		}
	}
	if err := syscall.Mount("", "/", "", syscall.MS_REC|syscall.MS_PRIVATE, ""); err != nil {
		return err
	}
	if err := syscall.Mount(c.Root, c.Root, "", syscall.MS_BIND, ""); err != nil {
		return err
	}
	for _, target := range slices.Sorted(maps.Keys(c.Volumes)) {
		source := c.Volumes[target]
		if err := syscall.Mount(source, filepath.Join(c.Root, target), "", syscall.MS_BIND|syscall.MS_REC, ""); err != nil {
			return fmt.Errorf("mount %s on %s: %w", source, target, err)
		}
	}
	if err := syscall.Mount("proc", filepath.Join(c.Root, "proc"), "proc", 0, ""); err != nil {
		return fmt.Errorf("mount /proc: %w", err)
	}
	if err := syscall.Mount("", c.Root, "", syscall.MS_REMOUNT|syscall.MS_BIND|syscall.MS_RDONLY, ""); err != nil {
		return err
	}
	if err := syscall.Chroot(c.Root); err != nil {
		return err
	}
	if err := syscall.Chdir(c.Dir); err != nil {
		return err
	}
	const dropCapability, noNewPrivileges = 24, 38
	for capability := uintptr(0); ; capability++ {
		if _, _, err := syscall.RawSyscall(syscall.SYS_PRCTL, dropCapability, capability, 0); err == syscall.EINVAL {
			break
		} else if err != 0 {
			return err
		}
	}
	if _, _, err := syscall.RawSyscall6(syscall.SYS_PRCTL, noNewPrivileges, 1, 0, 0, 0, 0); err != 0 {
		return err
	}
	if err := syscall.Setgroups(nil); err != nil {
		return err
	}
	if err := syscall.Setgid(c.User); err != nil {
		return err
	}
	if err := syscall.Setuid(c.User); err != nil {
		return err
	}
	// A change of the user has cleared what start asked for.
	if _, _, err := syscall.RawSyscall(syscall.SYS_PRCTL, syscall.PR_SET_PDEATHSIG, uintptr(syscall.SIGKILL), 0); err != 0 {
		return err
	}
	return syscall.Exec(c.Args[0], c.Args, c.Env)
}

// clone gives one to which other volumes can be added.
func (c container) clone() container {
	c.Volumes = maps.Clone(c.Volumes)
	return c
}

// contained is the first process of a container.
type contained struct {
	cmd    *exec.Cmd
	log    *harness.Log
	exited chan struct{}
}

// start starts the container's process, and ends it with the test.
func (c container) start(t testing.TB) *contained {
	t.Helper()
	c = c.clone()
	c.lendLibraries(t)
	// Every runtime provides them. In a static program, some crates read them instead of making the system call.
	c.Volumes["/dev/random"], c.Volumes["/dev/urandom"] = "/dev/random", "/dev/urandom"
	for target, source := range c.Volumes {
		mountPoint(t, filepath.Join(c.Root, target), source)
	}
	harness.Fine(t, os.MkdirAll(filepath.Join(c.Root, "proc"), 0o755))
	p := &contained{cmd: exec.Command("/proc/self/exe"), log: &harness.Log{Waits: map[string]chan struct{}{}}, exited: make(chan struct{})}
	p.cmd.Args = c.Args
	p.cmd.Env = []string{containerSpec + "=" + string(harness.OK[[]byte](t)(json.Marshal(c)))}
	p.cmd.Stdout, p.cmd.Stderr = p.log, p.log
	p.cmd.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags: syscall.CLONE_NEWPID | syscall.CLONE_NEWNS | syscall.CLONE_NEWIPC | syscall.CLONE_NEWUTS,
		Pdeathsig:  syscall.SIGKILL,
	}
	harness.Fine(t, p.cmd.Start())
	go func() {
		p.cmd.Wait()
		close(p.exited)
	}()
	t.Cleanup(func() {
		p.cmd.Process.Kill()
		<-p.exited
	})
	return p
}

// lendLibraries mounts the machine's shared libraries if the program needs any. A program that ships needs none; the
// others are etcd's, and ours where the image was made of one that was built for tests.
func (c container) lendLibraries(t testing.TB) {
	t.Helper()
	path := filepath.Join(c.Root, c.Args[0])
	// Of those that hold it, the innermost counts.
	for _, target := range slices.Sorted(maps.Keys(c.Volumes)) {
		if below, is := strings.CutPrefix(c.Args[0], target); is {
			path = filepath.Join(c.Volumes[target], below)
		}
	}
	program := harness.OK[*elf.File](t)(elf.Open(path))
	defer program.Close()
	for _, part := range program.Progs {
		if part.Type == elf.PT_INTERP {
			c.Volumes["/lib"], c.Volumes["/lib64"] = "/lib", "/lib64"
		}
	}
}

// mountPoint makes what the source can be mounted on, as a runtime does.
func mountPoint(t testing.TB, path, source string) {
	t.Helper()
	if info := harness.OK[os.FileInfo](t)(os.Stat(source)); info.IsDir() {
		harness.Fine(t, os.MkdirAll(path, 0o755))
		return
	}
	harness.Fine(t, os.MkdirAll(filepath.Dir(path), 0o755))
	f := harness.OK[*os.File](t)(os.OpenFile(path, os.O_CREATE, 0o644))
	f.Close()
}

// ready waits for the server's word that it serves.
func (p *contained) ready(t testing.TB) {
	t.Helper()
	p.says(t, harness.ReadyLine)
}

func (p *contained) says(t testing.TB, text string) {
	t.Helper()
	select {
	case <-p.log.Seen(text):
	case <-p.exited:
		if !strings.Contains(p.log.String(), text) {
			t.Fatalf("ended before it said %q: %v\n%s", text, p.cmd.ProcessState, p.log.Tail())
		}
	case <-time.After(harness.Patience):
		t.Fatalf("did not say %q\n%s", text, p.log.Tail())
	}
}

// end sends a signal and gives what became of the process.
func (p *contained) end(t testing.TB, sig syscall.Signal) string {
	t.Helper()
	if err := p.cmd.Process.Signal(sig); err != nil {
		t.Errorf("%v to %q: %v", sig, p.cmd.Args, err)
	}
	return p.ended(t, sig.String())
}

// ended waits for the process to end, and says by what it should have if it does not.
func (p *contained) ended(t testing.TB, by string) string {
	t.Helper()
	select {
	case <-p.exited:
		return p.cmd.ProcessState.String()
	case <-time.After(harness.Patience):
		t.Fatalf("%q does not end by %s\n%s", p.cmd.Args, by, p.log.Tail())
		return ""
	}
}

// run gives what a command in the container prints, and how it ends.
func (c container) run(t testing.TB, args ...string) string {
	t.Helper()
	c.Args = args
	p := c.start(t)
	how := p.ended(t, "itself")
	return string(bytes.TrimSpace([]byte(p.log.String()))) + " (" + how + ")"
}
