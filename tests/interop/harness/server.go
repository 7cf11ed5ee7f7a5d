package harness

// A server as a process: started on a free loopback port and a directory,
// watched through its log, ended by its own process id.

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
)

// ReadyLine is what scripts wait for in the log.
const ReadyLine = "ready to serve client requests"

// Patience bounds every wait on a server; a loaded machine is slow.
const Patience = 60 * time.Second

// Log collects what a process prints, line by line.
type Log struct {
	mu    sync.Mutex
	text  bytes.Buffer
	Waits map[string]chan struct{}
	// Reading is held by a test that imitates a reader that has stopped.
	Reading sync.Mutex
}

func (l *Log) Write(p []byte) (int, error) {
	l.Reading.Lock()
	defer l.Reading.Unlock()
	l.mu.Lock()
	defer l.mu.Unlock()
	l.text.Write(p)
	for want, c := range l.Waits {
		if bytes.Contains(l.text.Bytes(), []byte(want)) {
			close(c)
			delete(l.Waits, want)
		}
	}
	return len(p), nil
}

// Seen gives a channel that is closed once the log holds want.
func (l *Log) Seen(want string) <-chan struct{} {
	l.mu.Lock()
	defer l.mu.Unlock()
	c := make(chan struct{})
	if bytes.Contains(l.text.Bytes(), []byte(want)) {
		close(c)
	} else {
		l.Waits[want] = c
	}
	return c
}

func (l *Log) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

// Tail is the end of the log, for messages.
func (l *Log) Tail() string {
	lines := strings.Split(strings.TrimSpace(l.String()), "\n")
	return strings.Join(lines[max(0, len(lines)-25):], "\n")
}

// Server is one server process and what is needed to start it again.
type Server struct {
	Program string   // "etcd", "etch", another name in programs, or a path
	Dir     string   // the data directory
	Port    int      // the client port
	Args    []string // further flags
	Own     []string // all of the flags, where they are others than these
	Env     []string // further variables
	Wrapper []string // a command that runs the program, which follows it
	Log     *Log
	Member  []string           // flags of a member of a cluster
	Front   *Frontend          // what clients talk to instead, if anything
	others  []*Server          // the other members, where it stands for a cluster; they live and die with it
	conns   []*grpc.ClientConn // to all members of the cluster
	Cmd     *exec.Cmd
	Exited  chan struct{}
	Err     error
}

// PeerURL is what every server advertises to peers. It is the same for all, so
// that member and cluster ids are the same on both sides of a comparison; the
// port that is really listened on is any.
const PeerURL = "http://127.0.0.1:2380"

func NewServer(t testing.TB, program string, args ...string) *Server {
	t.Helper()
	s := &Server{
		Program: program,
		Dir:     filepath.Join(t.TempDir(), "data"),
		Port:    FreePort(t),
		Args:    args,
	}
	if Behind != "" && program == "etch" {
		s.putBehind(t)
	}
	return s
}

// StartServer starts a fresh server and ends it with the test.
func StartServer(t testing.TB, program string, args ...string) *Server {
	t.Helper()
	s := NewServer(t, program, args...)
	s.Start(t)
	return s
}

// Endpoint is host:port of the client port, or of what stands before it.
func (s *Server) Endpoint() string {
	if s.Front != nil {
		return s.Front.Addr
	}
	return s.OwnEndpoint()
}

func (s *Server) OwnEndpoint() string { return fmt.Sprintf("127.0.0.1:%d", s.Port) }

func (s *Server) Flags() []string {
	if s.Own != nil {
		return s.Own
	}
	args := []string{
		"--name=default",
		"--data-dir=" + s.Dir,
		"--listen-client-urls=http://" + s.OwnEndpoint(),
		"--advertise-client-urls=http://127.0.0.1:2379",
		"--listen-peer-urls=http://127.0.0.1:0",
		"--initial-advertise-peer-urls=" + PeerURL,
		"--initial-cluster=default=" + PeerURL,
	}
	return slices.Concat(args, s.Member, s.Args)
}

// threadsEnv returns the variable that gives etch the number of threads in INTEROP_THREADS. Setting GOMAXPROCS for
// the tests themselves would also change how many tests run at a time.
func threadsEnv(program string) []string {
	if count := os.Getenv("INTEROP_THREADS"); count != "" && strings.HasPrefix(program, "etch") {
		return []string{"GOMAXPROCS=" + count}
	}
	return nil
}

// Launch starts the process without waiting for it to be ready.
func (s *Server) Launch(t testing.TB) {
	t.Helper()
	for _, other := range s.others {
		other.Args, other.Env = s.Args, s.Env
		other.Launch(t)
	}
	s.Log = &Log{Waits: map[string]chan struct{}{}}
	command := slices.Concat(s.Wrapper, []string{cmp.Or(Programs[s.Program], s.Program)}, s.Flags())
	s.Cmd = exec.Command(command[0], command[1:]...)
	s.Cmd.Env = slices.Concat([]string{"PATH=" + os.Getenv("PATH")}, threadsEnv(s.Program), s.Env)
	s.Cmd.Stdout, s.Cmd.Stderr = s.Log, s.Log
	// A server must not outlive a test run that was itself killed.
	s.Cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := s.Cmd.Start(); err != nil {
		t.Fatalf("start %s: %v", s.Program, err)
	}
	exited := make(chan struct{})
	s.Exited = exited
	cmd := s.Cmd
	go func() {
		s.Err = cmd.Wait()
		close(exited)
	}()
	t.Cleanup(func() {
		cmd.Process.Signal(syscall.SIGKILL)
		<-exited
	})
}

// Start starts the process and waits until it serves.
func (s *Server) Start(t testing.TB) {
	t.Helper()
	s.Launch(t)
	if err := s.AwaitReady(); err != nil {
		t.Fatalf("%s: %v\n%s", s.Program, err, s.Log.Tail())
	}
}

func (s *Server) AwaitReady() error {
	select {
	case <-s.Log.Seen(ReadyLine):
		for _, other := range s.others {
			if err := other.AwaitReady(); err != nil {
				return fmt.Errorf("another member: %w\n%s", err, other.Log.Tail())
			}
		}
		return nil
	case <-s.Exited:
		return fmt.Errorf("ended before it was ready: %v", s.Err)
	case <-time.After(Patience):
		return errors.New("not ready in time")
	}
}

// Stop ends the process with a signal and waits for its end.
func (s *Server) Stop(t testing.TB, sig syscall.Signal) {
	t.Helper()
	s.Cmd.Process.Signal(sig)
	s.AwaitExit(t)
	for _, other := range s.others {
		other.Stop(t, syscall.SIGKILL)
	}
}

// Pause makes the process stand still until it gets SIGCONT. The signal alone is not enough: one thread takes it, and the
// others go on working until that one has had its turn on a processor.
func (s *Server) Pause(t testing.TB) {
	t.Helper()
	Fine(t, s.Cmd.Process.Signal(syscall.SIGSTOP))
	Until(t, s.Program+" stands still", func() error {
		threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", s.Cmd.Process.Pid))
		for _, thread := range threads {
			// A thread that cannot be read has ended.
			if status, err := os.ReadFile(thread); err == nil && !bytes.Contains(status, []byte("(stopped)")) {
				return fmt.Errorf("not so by %s", thread)
			}
		}
		return nil
	})
}

// ProcValue returns the number in a line "field: number" of one of the process's files in /proc.
func (s *Server) ProcValue(t testing.TB, name, field string) (value int) {
	t.Helper()
	text, readErr := os.ReadFile(fmt.Sprintf("/proc/%d/%s", s.Cmd.Process.Pid, name))
	_, rest, _ := strings.Cut("\n"+string(text), "\n"+field+":")
	_, scanErr := fmt.Sscan(rest, &value)
	if err := errors.Join(readErr, scanErr); err != nil {
		t.Fatalf("reading %s of %s: %v\n%s", field, s.Program, err, s.Log.Tail())
	}
	return value
}

// AwaitExit waits for the process to end and gives its exit code (-1 after a signal).
func (s *Server) AwaitExit(t testing.TB) int {
	t.Helper()
	select {
	case <-s.Exited:
		return s.Cmd.ProcessState.ExitCode()
	case <-time.After(Patience):
		t.Fatalf("%s does not end\n%s", s.Program, s.Log.Tail())
		return 0
	}
}

// Restart ends the process with a signal and starts it on the same directory.
func (s *Server) Restart(t testing.TB, sig syscall.Signal) {
	t.Helper()
	s.Stop(t, sig)
	s.Start(t)
}
