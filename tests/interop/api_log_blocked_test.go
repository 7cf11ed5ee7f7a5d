package interop

// A log that is not read must not stop the clients of a member or a proxy.

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// block stops reading the log of a process, and fills its pipe. The result resumes reading.
func (l *Log) block(t testing.TB, pid int) (resume func()) {
	l.reading.Lock()
	resume = sync.OnceFunc(l.reading.Unlock)
	t.Cleanup(resume)
	pipe := ok[*os.File](t)(os.OpenFile(fmt.Sprintf("/proc/%d/fd/2", pid), os.O_WRONLY, 0))
	defer pipe.Close()
	fine(t, pipe.SetWriteDeadline(time.Now().Add(time.Second)))
	if _, err := pipe.Write(bytes.Repeat([]byte("\n"), 4<<20)); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("the pipe is not full: %v", err)
	}
	return resume
}

// terminateUnread sends SIGTERM and waits for the exit. Cmd.Wait would also wait until the log is read.
func terminateUnread(t testing.TB, process *os.Process) {
	t.Helper()
	fine(t, process.Signal(syscall.SIGTERM))
	until(t, "the process exits", func() error {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", process.Pid))
		if err == nil && !bytes.Contains(status, []byte("(zombie)")) {
			return errors.New("it still runs")
		}
		return nil
	})
}

func TestBlockedLogDoesNotStopAMember(t *testing.T) {
	t.Parallel()
	file := t.TempDir() + "/log"
	s := startServer(t, "etch", "--warning-unary-request-duration=1ns", "--log-outputs=stderr,"+file)
	client := newClient(t, s)
	resume := s.Log.block(t, s.cmd.Process.Pid)
	// Each request is logged with its key.
	for s.metricSum(t, "etch_log_dropped_total") == 0 {
		if ok[os.FileInfo](t)(os.Stat(file)).Size() > 16<<20 {
			t.Fatal("no dropped line is counted")
		}
		for range 20 {
			ok[*clientv3.GetResponse](t)(client.Get(timeout(), strings.Repeat("k", 50_000)))
		}
	}
	ok[*clientv3.PutResponse](t)(client.Put(timeout(), "the-newest-key", "v"))
	resume()
	logs(t, s.Log, "dropped log lines because")
	logs(t, s.Log, "the-newest-key")

	client.Close()
	s.Log.block(t, s.cmd.Process.Pid)
	terminateUnread(t, s.cmd.Process)
	if !bytes.Contains(ok[[]byte](t)(os.ReadFile(file)), []byte("closed etcd server")) {
		t.Error("the target that was not blocked lacks the last line")
	}
}

func TestBlockedLogDoesNotStopAProxy(t *testing.T) {
	t.Parallel()
	for kind, ready := range map[string]string{"gateway": gatewayReady, "grpc-proxy": proxyReady} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			s := startServer(t, "etch")
			// Both proxies log the endpoint that is down.
			endpoints := fmt.Sprintf("%s,127.0.0.1:%d", s.own(), freePort(t))
			proxy := startFrontend(t, "etch", ready, kind, "start", "--endpoints", endpoints)
			proxy.log.block(t, proxy.cmd.Process.Pid)
			for range 6 {
				proxy.ctl(t, "put", "k", "v")
			}
			terminateUnread(t, proxy.cmd.Process)
		})
	}
}
