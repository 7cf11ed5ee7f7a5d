package api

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

	"etch.test/interop/harness"
)

// block stops reading the log of a process, and fills its pipe. The result resumes reading.
func block(l *harness.Log, t testing.TB, pid int) (resume func()) {
	l.Reading.Lock()
	resume = sync.OnceFunc(l.Reading.Unlock)
	t.Cleanup(resume)
	pipe := harness.OK[*os.File](t)(os.OpenFile(fmt.Sprintf("/proc/%d/fd/2", pid), os.O_WRONLY, 0))
	defer pipe.Close()
	harness.Fine(t, pipe.SetWriteDeadline(time.Now().Add(time.Second)))
	if _, err := pipe.Write(bytes.Repeat([]byte("\n"), 4<<20)); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("the pipe is not full: %v", err)
	}
	return resume
}

// terminateUnread sends SIGTERM and waits for the exit. Cmd.Wait would also wait until the log is read.
func terminateUnread(t testing.TB, process *os.Process) {
	t.Helper()
	harness.Fine(t, process.Signal(syscall.SIGTERM))
	harness.Until(t, "the process exits", func() error {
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
	s := harness.StartServer(t, "etch", "--warning-unary-request-duration=1ns", "--log-outputs=stderr,"+file)
	client := harness.NewClient(t, s)
	resume := block(s.Log, t, s.Cmd.Process.Pid)
	// Each request is logged with its key.
	for s.MetricSum(t, "etch_log_dropped_total") == 0 {
		if harness.OK[os.FileInfo](t)(os.Stat(file)).Size() > 16<<20 {
			t.Fatal("no dropped line is counted")
		}
		for range 20 {
			harness.OK[*clientv3.GetResponse](t)(client.Get(harness.Timeout(), strings.Repeat("k", 50_000)))
		}
	}
	harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "the-newest-key", "v"))
	resume()
	harness.Logs(t, s.Log, "dropped log lines because")
	harness.Logs(t, s.Log, "the-newest-key")

	client.Close()
	block(s.Log, t, s.Cmd.Process.Pid)
	terminateUnread(t, s.Cmd.Process)
	if !bytes.Contains(harness.OK[[]byte](t)(os.ReadFile(file)), []byte("closed etcd server")) {
		t.Error("the target that was not blocked lacks the last line")
	}
}

func TestBlockedLogDoesNotStopAProxy(t *testing.T) {
	t.Parallel()
	for kind, ready := range map[string]string{"gateway": harness.GatewayReady, "grpc-proxy": harness.ProxyReady} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			s := harness.StartServer(t, "etch")
			// Both proxies log the endpoint that is down.
			endpoints := fmt.Sprintf("%s,127.0.0.1:%d", s.OwnEndpoint(), harness.FreePort(t))
			proxy := harness.StartFrontend(t, "etch", ready, kind, "start", "--endpoints", endpoints)
			block(proxy.Log, t, proxy.Cmd.Process.Pid)
			for range 6 {
				proxy.Ctl(t, "put", "k", "v")
			}
			terminateUnread(t, proxy.Cmd.Process)
		})
	}
}
