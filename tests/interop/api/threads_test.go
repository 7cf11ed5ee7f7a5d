package api

// The number of threads, and the memory that idle threads keep.

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

func TestThreadsFollowGomaxprocsAsInEtcd(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etcd", "etch"} {
		s := harness.NewServer(t, program)
		s.Env = []string{"GOMAXPROCS=5"}
		s.Start(t)
		harness.Logs(t, s.Log, `"max-cpu-set":5,`)
		harness.MetricIs(t, s, "go_sched_gomaxprocs_threads", "5")
		if program == "etch" {
			harness.AwaitThreads(t, s.Cmd.Process.Pid, "net-", 5)
		}
	}
}

func TestThreadsFollowTheFlag(t *testing.T) {
	limited := harness.WithFewFiles(t, "etch")
	t.Parallel()
	s := harness.NewServer(t, "etch", "--threads=19")
	s.Env = []string{"GOMAXPROCS=5"}
	s.Start(t)
	harness.AwaitThreads(t, s.Cmd.Process.Pid, "net-", 19)
	gateway := harness.StartFrontend(t, "etch", harness.GatewayReady, "gateway", "start", "--endpoints", s.OwnEndpoint(), "--threads=11")
	harness.AwaitThreads(t, gateway.Cmd.Process.Pid, "gateway-", 11)

	refused := harness.NewServer(t, limited, "--threads=256")
	refused.Launch(t)
	harness.Logs(t, refused.Log, "--threads=256 needs a limit of 2048 open files")
	if _, err := os.Stat(refused.Dir); refused.AwaitExit(t) != 1 || err == nil {
		t.Errorf("the refusal has the wrong exit status, or has left a data directory\n%s", refused.Log.Tail())
	}
}

func TestIdleThreadsReturnTheirMemory(t *testing.T) {
	t.Parallel()
	const threads = 16
	s := harness.StartServer(t, "etch", fmt.Sprint("--threads=", threads))
	writer := harness.NewClient(t, s)
	for i := range 9 {
		harness.OK[*clientv3.PutResponse](t)(writer.Put(harness.Timeout(), fmt.Sprint(i), strings.Repeat("x", 50_000)))
	}
	before := s.OwnMemory(t)
	var clients [threads]http.Client
	for i := range clients {
		// The connection stays open, so the next client gets another thread.
		clients[i].Transport = &http.Transport{}
		for limit := 1; limit <= 9; limit++ {
			body := strings.NewReader(fmt.Sprintf(`{"key":"AA==","range_end":"AA==","limit":%d}`, limit))
			response := harness.OK[*http.Response](t)(clients[i].Post("http://"+s.OwnEndpoint()+"/v3/kv/range", "", body))
			if size := harness.OK[int64](t)(io.Copy(io.Discard, response.Body)); size < int64(limit)*50_000 {
				t.Fatalf("%d keys in %d bytes", limit, size)
			}
			response.Body.Close()
		}
	}
	for i := range clients {
		clients[i].CloseIdleConnections()
	}
	harness.Until(t, "each thread keeps at most 1 MiB", func() error {
		if now := s.OwnMemory(t); now > before+threads {
			return fmt.Errorf("%d MiB, and %d MiB before the reads", now, before)
		}
		return nil
	})
}
