package packaging

// Machines that boot Debian under qemu's software emulation. The test reaches them through serial ports. Not here:
// building their system, their side of the ports (tests/boot), and a network between them (harness_boot_link_test.go).

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"etch.test/interop/harness"
)

// guestPatience bounds a boot or a command. Emulation on a busy machine is a hundred times slower than hardware.
const guestPatience = 10 * harness.Patience

// shippedFile returns the one file in ETCH_PACKAGES that matches the pattern.
func shippedFile(t *testing.T, pattern string) string {
	dir := os.Getenv("ETCH_PACKAGES")
	found := harness.OK[[]string](t)(filepath.Glob(filepath.Join(dir, pattern)))
	if len(found) != 1 {
		t.Fatalf("%s has %d files %s, not one", dir, len(found), pattern)
	}
	return found[0]
}

// bootMedia is what all machines start from.
type bootMedia struct {
	kernel, root, files string
	// Further arguments for the kernel and for qemu.
	kernelArguments string
	qemuArguments   []string
}

// newBootMedia builds the system if need be. The files appear in root's home directory.
func newBootMedia(t *testing.T, files ...string) bootMedia {
	for _, program := range []string{"qemu-system-x86_64", "mmdebstrap", "nbdkit", "eatmydata"} {
		harness.Installed(t, program)
	}
	system, dir := harness.OnHost(t, harness.Repository+"/tests/boot/root.sh"), t.TempDir()
	m := bootMedia{kernel: system + "/vmlinuz", root: system + "/root.img", files: t.TempDir() + "/files.img"}
	harness.OnHost(t, "cp", append(files, harness.Repository+"/tests/boot/shell.sh", harness.Repository+"/tests/boot/link.sh", dir)...)
	harness.OnHost(t, "eatmydata", "mkfs.ext4", "-q", "-O", "^has_journal", "-d", dir, m.files, "2G")
	return m
}

// guest is one machine. Its disk lasts until the end of the test.
type guest struct {
	t          *testing.T
	name, dir  string
	media      bootMedia
	qemu, disk *exec.Cmd
	// The last byte of its IP and Ethernet addresses.
	number byte
	// Without a link, the machine has no network device.
	link *guestLink
	// The serial ports: for root's shell, and for a client's connection.
	shell, tunnel net.Conn
	answers       *bufio.Reader
	connected     *clientv3.Client
}

// guests are machines by the names in the manual's prompts.
type guests map[string]*guest

func (all guests) Run(machine, command string) (string, bool) { return all[machine].run(command) }

func (guests) Timeout() time.Duration { return guestPatience / 2 }

// newGuests boots new machines, with a link if there are several. Their names are those of the manual, such as m1.
func newGuests(t *testing.T, media bootMedia, names ...string) guests {
	if len(names) > 1 {
		return newGuestsOn(t, newGuestLink(), media, names...)
	}
	return newGuestsOn(t, nil, media, names...)
}

func newGuestsOn(t *testing.T, link *guestLink, media bootMedia, names ...string) guests {
	all := guests{}
	for _, name := range names {
		g := &guest{t: t, name: name, dir: t.TempDir(), media: media, number: 10, link: link}
		if name != harness.Workstation {
			g.number += name[1] - '0'
		}
		harness.OnHost(t, "cp", "--sparse=always", media.root, g.dir)
		t.Cleanup(g.cutPower)
		t.Cleanup(g.explainFailure)
		g.powerOn()
		all[name] = g
	}
	for _, g := range all {
		g.awaitBoot()
		g.must("ln -s /mnt/* .")
	}
	return all
}

func (g *guest) address() string { return fmt.Sprint("10.0.0.", g.number) }

// explainFailure logs the console and, if the shell still answers, the journal. The console has only notices and worse:
// it is so slow that a server's warnings of slow requests would cause more of them.
func (g *guest) explainFailure() {
	if !g.t.Failed() {
		return
	}
	console, _ := os.ReadFile(filepath.Join(g.dir, "console"))
	g.t.Logf("the end of the console of %s:\n%s", g.name, console[max(0, len(console)-8000):])
	g.must("journalctl -n 50")
}

func socketPair(t *testing.T) (*os.File, *os.File) {
	ends := harness.OK[[2]int](t)(syscall.Socketpair(syscall.AF_UNIX, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0))
	return os.NewFile(uintptr(ends[0]), "socket"), os.NewFile(uintptr(ends[1]), "socket")
}

// guestPort returns the test's end of a serial or network port, and qemu's.
func guestPort(t *testing.T) (net.Conn, *os.File) {
	ours, theirs := socketPair(t)
	defer ours.Close()
	return harness.OK[net.Conn](t)(net.FileConn(ours)), theirs
}

func (g *guest) start(command *exec.Cmd) *exec.Cmd {
	command.Dir, command.Stderr = g.dir, os.Stderr
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	harness.Fine(g.t, command.Start())
	return command
}

// startDisk returns a connection to a disk with a volatile write cache: only a flush brings writes to root.img. qemu's
// own disks write to the host's page cache, which outlives the machine. The host need not sync.
func (g *guest) startDisk() *os.File {
	server, client := socketPair(g.t)
	defer server.Close()
	disk := exec.Command("eatmydata", "nbdkit", "--single", "--log=null", "--filter=cache", "file", "root.img",
		"cache=writeback", "cache-min-block-size=4096")
	disk.Stdin, disk.Stdout = server, server
	g.disk = g.start(disk)
	return client
}

func (g *guest) boot() {
	g.t.Helper()
	g.powerOn()
	g.awaitBoot()
}

// awaitBoot returns when systemd has started all services, and the machine has its address.
func (g *guest) awaitBoot() {
	g.t.Helper()
	if g.link == nil {
		g.must("ip address add " + g.address() + " dev lo")
	} else {
		g.must("systemctl is-active --quiet test-link || bash /mnt/link.sh " + g.address())
	}
}

func (g *guest) powerOn() {
	var shell, tunnel *os.File
	g.shell, shell = guestPort(g.t)
	g.tunnel, tunnel = guestPort(g.t)
	g.answers, g.connected = bufio.NewReader(g.shell), nil
	qemu := exec.Command("qemu-system-x86_64",
		"-nodefaults", "-nic", "none", "-display", "none", "-no-reboot", "-serial", "file:console",
		"-accel", "tcg", "-cpu", "qemu64,+rdrand", "-m", "1536", "-kernel", g.media.kernel,
		"-append", "root=/dev/nvme0n1 rootwait rw console=ttyS0 quiet panic=-1 systemd.journald.forward_to_console"+
			" systemd.journald.max_level_console=notice systemd.hostname="+g.name+
			// These save time, or give more of it.
			" mitigations=off norandmaps cryptomgr.notests no_timer_check systemd.default_timeout_start_sec=600"+
			" systemd.service_watchdogs=0"+
			// Docker refuses a kernel with AppArmor where its tools are missing.
			" apparmor=0 "+g.media.kernelArguments,
		"-blockdev", "nbd,node-name=root,server.type=fd,server.str=3", "-device", "nvme,drive=root,serial=root",
		"-device", "virtio-serial",
		"-chardev", "socket,id=shell,fd=4", "-device", "virtserialport,chardev=shell,nr=1",
		"-chardev", "socket,id=tunnel,fd=5", "-device", "virtserialport,chardev=tunnel,nr=2",
		"-drive", "if=none,id=files,format=raw,readonly=on,file="+g.media.files, "-device", "virtio-blk,drive=files")
	qemu.Args = append(qemu.Args, g.media.qemuArguments...)
	qemu.ExtraFiles = []*os.File{g.startDisk(), shell, tunnel}
	if g.link != nil {
		qemu.ExtraFiles = append(qemu.ExtraFiles, g.link.connect(g.t, g.number))
		qemu.Args = append(qemu.Args, "-netdev", "socket,id=link,fd=6",
			"-device", "virtio-net,netdev=link,romfile=,mac="+ethernetAddress(g.number))
	}
	g.qemu = g.start(qemu)
	for _, end := range qemu.ExtraFiles {
		end.Close()
	}
}

// cutPower loses the machine's memory and its disk's write cache.
func (g *guest) cutPower() {
	for _, process := range []*exec.Cmd{g.qemu, g.disk} {
		if process != nil {
			process.Process.Kill()
			process.Wait()
		}
	}
	g.shell.Close()
	g.tunnel.Close()
}

// reboot shuts the machine down in order, and boots it. The shell's variables are lost.
func (g *guest) reboot() {
	g.t.Helper()
	g.send("systemctl reboot")
	process := g.qemu.Process
	timer := time.AfterFunc(guestPatience, func() { process.Kill() })
	defer timer.Stop()
	harness.Fine(g.t, g.qemu.Wait())
	g.cutPower()
	g.boot()
}

func (g *guest) send(command string) {
	harness.Fine(g.t, g.shell.SetDeadline(time.Now().Add(guestPatience)))
	harness.OK[int](g.t)(fmt.Fprint(g.shell, command, "\x00"))
}

// run runs a command in root's shell.
func (g *guest) run(command string) (printed string, failed bool) {
	g.send(command)
	next := func() string {
		field, err := g.answers.ReadString(0)
		if err != nil {
			g.cutPower()
			g.t.Fatalf("%s does not answer to `%s`: %v", g.name, command, err)
		}
		return strings.TrimSuffix(field, "\x00")
	}
	return next(), next() != "0"
}

// must returns the output of a command that has to succeed.
func (g *guest) must(command string) string {
	g.t.Helper()
	printed, failed := g.run(command)
	g.t.Logf("%s: %s\n%s", g.name, command, printed)
	if failed {
		g.t.Fatalf("`%s` failed", command)
	}
	return printed
}

// expect wants a command to succeed with exactly this output.
func (g *guest) expect(command, want string) {
	g.t.Helper()
	if printed := g.must(command); printed != want {
		g.t.Fatalf("`%s` printed %q, not %q", command, printed, want)
	}
}

// refuses wants a command to fail with this text in its output.
func (g *guest) refuses(command, want string) {
	g.t.Helper()
	if printed := g.must("! " + command); !strings.Contains(printed, want) {
		g.t.Fatalf("`%s` failed without %q", command, want)
	}
}

// await repeats a command until it succeeds.
func (g *guest) await(command string) {
	g.t.Helper()
	// A loop in the shell would keep it from printing the journal after a failure.
	end := time.Now().Add(guestPatience)
	for {
		printed, failed := g.run(command)
		if !failed {
			g.t.Logf("%s: %s\n%s", g.name, command, printed)
			return
		}
		if time.Now().After(end) {
			g.t.Fatalf("%s: `%s` still fails:\n%s", g.name, command, printed)
		}
		time.Sleep(time.Second)
	}
}

// client connects to the machine's 127.0.0.1:2379. A serial port cannot reconnect, so the client works only until the
// server stops, and a new one needs a boot.
func (g *guest) client() *clientv3.Client {
	if g.connected != nil {
		return g.connected
	}
	g.must("socat /dev/vport0p2 TCP:127.0.0.1:2379,nodelay &")
	tunnel := g.tunnel
	dial := func(context.Context, string) (net.Conn, error) { return tunnel, nil }
	client := harness.OK[*clientv3.Client](g.t)(clientv3.New(clientv3.Config{
		Endpoints: []string{"127.0.0.1:2379"}, Logger: zap.NewNop(),
		DialOptions: []grpc.DialOption{
			grpc.WithContextDialer(dial),
			grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: guestPatience}),
		},
	}))
	g.t.Cleanup(func() { client.Close() })
	g.connected = client
	return client
}
