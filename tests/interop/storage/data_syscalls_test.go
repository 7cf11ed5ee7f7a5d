package storage

// System calls that hang or fail in one particular way. strace injects the faults.

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"sort"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"etch.test/interop/harness"
)

// injectInto attaches strace with these options to a running server. The result detaches it.
func injectInto(t testing.TB, s *harness.Server, options ...string) (detach func()) {
	t.Helper()
	log := &harness.Log{Waits: map[string]chan struct{}{}}
	tracer := exec.Command(harness.Installed(t, "strace"), append(options, "-f", "-o", os.DevNull, "-p", strconv.Itoa(s.Cmd.Process.Pid))...)
	tracer.Stderr = log
	harness.Fine(t, tracer.Start())
	detach = sync.OnceFunc(func() {
		harness.Fine(t, tracer.Process.Kill())
		_ = tracer.Wait()
	})
	t.Cleanup(detach)
	harness.Until(t, "strace has attached", harness.Holds(func() bool { return strings.Contains(log.String(), "attached") }))
	return detach
}

// failing returns a command prefix under which these calls fail on one path. The program stays the child process.
func failing(t testing.TB, path, calls, how string) []string {
	return []string{harness.Installed(t, "strace"), "-D", "-f", "-qq", "-o", os.DevNull, "-P", path, "-e", "trace=" + calls, "-e", "inject=" + calls + ":" + how}
}

// passes reports whether a probe of this page succeeds. On a hung disk, etcd never answers some probes.
func passes(s *harness.Server, path string) bool {
	response, err := (&http.Client{Timeout: 10 * time.Second}).Get("http://" + s.OwnEndpoint() + path)
	if err != nil {
		return false
	}
	response.Body.Close()
	return response.StatusCode == http.StatusOK
}

// TestHungDiskOfSingleServer: the probes for readiness fail while a sync hangs, and the probes for liveness pass.
func TestHungDiskOfSingleServer(t *testing.T) {
	harness.OnBoth(t, func(t *testing.T, program string) {
		s := harness.RunCluster(t, []string{program}).Members[0]
		client := harness.NewClient(t, s)
		detach := injectInto(t, s, "-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_enter=300s")
		if harness.PutWithin(client, time.Second, "a", "1") == nil {
			t.Fatal("the sync does not hang")
		}
		for _, page := range []string{"/health", "/readyz"} {
			harness.Until(t, page+" fails", harness.Holds(func() bool { return !passes(s, page) }))
		}
		if program == "etch" {
			for _, page := range []string{"/livez", "/health?serializable=true"} {
				harness.Until(t, page+" passes", harness.Holds(func() bool { return passes(s, page) }))
			}
			harness.RunWithInput(t, s, "ctl get a", "", 0, "")
			harness.RunWithInput(t, s, "ctl cluster status --peer-url="+s.Peer(), "", 1, "a write to the disk has taken longer than the request timeout")
		}
		detach()
		harness.Until(t, "/readyz passes", harness.Holds(func() bool { return passes(s, "/readyz") }))
	})
}

// TestParentThatCannotBeSynced: the data directory is a mount point in a read-only image, such as squashfs.
func TestParentThatCannotBeSynced(t *testing.T) {
	harness.OnBoth(t, func(t *testing.T, program string) {
		s := harness.NewServer(t, program)
		harness.Fine(t, os.Mkdir(s.Dir, 0o700))
		for _, errno := range []string{"EINVAL", "EROFS"} {
			s.Wrapper = failing(t, filepath.Dir(s.Dir), "fsync,fdatasync", "error="+errno)
			s.Start(t)
			s.Stop(t, syscall.SIGTERM)
		}
	})
}

// TestNonBlockingPipes: a tool waits for a slow reader and for a slow writer. strace shows that it has met a pipe that
// is not ready, by the EAGAIN in its trace.
func TestNonBlockingPipes(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	value := strings.Repeat("v", 300_000)
	// run starts a command with one end of a new pipe, and returns the other end once a call has failed.
	run := func(line, call string, isInput bool) (*exec.Cmd, *os.File) {
		var ends [2]int
		harness.Fine(t, syscall.Pipe2(ends[:], syscall.O_NONBLOCK|syscall.O_CLOEXEC))
		// A file that os.NewFile has made keeps its mode when a child process gets it.
		theirs, ours := os.NewFile(uintptr(ends[0]), "read end"), os.NewFile(uintptr(ends[1]), "write end")
		cmd, trace := harness.FileCommand(t, s, line), &harness.Log{Waits: map[string]chan struct{}{}}
		if isInput {
			cmd.Stdin = theirs
		} else {
			theirs, ours = ours, theirs
			cmd.Stdout = theirs
		}
		strace := harness.Installed(t, "strace")
		cmd.Args = append([]string{strace, "-f", "-qq", "-Z", "-e", "trace=read,write", cmd.Path}, cmd.Args[1:]...)
		cmd.Path, cmd.Stderr = strace, trace
		harness.Fine(t, cmd.Start())
		harness.Fine(t, theirs.Close())
		t.Cleanup(func() { ours.Close() })
		harness.Until(t, "the pipe is not ready", harness.Holds(func() bool { return strings.Contains(trace.String(), call) }))
		return cmd, ours
	}

	put, input := run("ctl put large", "read(0,", true)
	harness.OK[int](t)(input.WriteString(value))
	harness.Fine(t, input.Close())
	harness.Fine(t, put.Wait())

	get, output := run("ctl get large --print-value-only", "write(1,", false)
	if got := harness.OK[[]byte](t)(io.ReadAll(output)); !bytes.Equal(got, []byte(value+"\n")) {
		t.Errorf("%d bytes", len(got))
	}
	harness.Fine(t, get.Wait())
}

// TestStartWithoutResources: with a low limit of threads or files, a start either serves or exits.
func TestStartWithoutResources(t *testing.T) {
	t.Parallel()
	for name, wrapper := range map[string]func(limit int) []string{
		// strace counts the calls of each thread by themselves, and the main thread starts nearly all others.
		"threads": func(limit int) []string {
			return []string{harness.Installed(t, "strace"), "-D", "-qq", "-o", os.DevNull, "-e", fmt.Sprintf("inject=clone,clone3:error=EAGAIN:when=%d+", limit)}
		},
		"files": func(limit int) []string {
			return []string{harness.Installed(t, "prlimit"), fmt.Sprintf("--nofile=%d", limit)}
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := harness.StartServer(t, "etch", "--threads=1", "--heartbeat-interval=20", "--election-timeout=200")
			s.Stop(t, syscall.SIGTERM)
			// The search always tries the lowest limit that suffices and the one below, where the last resource is missing.
			const limitMax = 63
			lowest := sort.Search(limitMax, func(limit int) bool {
				s.Wrapper = wrapper(limit + 1)
				s.Launch(t)
				select {
				case <-s.Exited:
					return false
				case <-s.Log.Seen(harness.ReadyLine):
				case <-time.After(harness.Patience):
					t.Fatalf("%v: it neither serves nor exits\n%s", s.Wrapper, s.Log.Tail())
				}
				// After the stop, the log has all lines of the accept threads.
				s.Stop(t, syscall.SIGTERM)
				if log := s.Log.String(); strings.Contains(log, "cannot listen") || strings.Contains(log, `"thread":"accept"`) {
					t.Errorf("%v: it is ready without a port\n%s", s.Wrapper, s.Log.Tail())
				}
				return true
			})
			if lowest == 0 || lowest == limitMax {
				t.Errorf("the limit has no effect: %v\n%s", s.Wrapper, s.Log.Tail())
			}
		})
	}
}
