package interop

// The number of threads, and the memory that idle threads keep.

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// awaitThreads waits until a process has exactly so many threads whose names have the prefix, and returns their ids.
func awaitThreads(t testing.TB, pid int, prefix string, want int) (ids []int) {
	t.Helper()
	until(t, fmt.Sprintf("%d threads named %s", want, prefix), func() error {
		ids = nil
		for _, task := range ok[[]string](t)(filepath.Glob(fmt.Sprintf("/proc/%d/task/*", pid))) {
			if name, _ := os.ReadFile(task + "/comm"); strings.HasPrefix(string(name), prefix) {
				ids = append(ids, ok[int](t)(strconv.Atoi(filepath.Base(task))))
			}
		}
		if len(ids) != want {
			return fmt.Errorf("there are %d", len(ids))
		}
		return nil
	})
	return ids
}

func TestThreadsFollowGomaxprocsAsInEtcd(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etcd", "etch"} {
		s := newServer(t, program)
		s.Env = []string{"GOMAXPROCS=5"}
		s.Start(t)
		logs(t, s.Log, `"max-cpu-set":5,`)
		metricIs(t, s, "go_sched_gomaxprocs_threads", "5")
		if program == "etch" {
			awaitThreads(t, s.cmd.Process.Pid, "net-", 5)
		}
	}
}

func TestThreadsFollowTheFlag(t *testing.T) {
	limited := withFewFiles(t, "etch")
	t.Parallel()
	s := newServer(t, "etch", "--threads=19")
	s.Env = []string{"GOMAXPROCS=5"}
	s.Start(t)
	awaitThreads(t, s.cmd.Process.Pid, "net-", 19)
	gateway := startFrontend(t, "etch", gatewayReady, "gateway", "start", "--endpoints", s.own(), "--threads=11")
	awaitThreads(t, gateway.cmd.Process.Pid, "gateway-", 11)

	refused := newServer(t, limited, "--threads=256")
	refused.Launch(t)
	logs(t, refused.Log, "--threads=256 needs a limit of 2048 open files")
	if _, err := os.Stat(refused.Dir); refused.AwaitExit(t) != 1 || err == nil {
		t.Errorf("the refusal has the wrong exit status, or has left a data directory\n%s", refused.Log.Tail())
	}
}

func TestIdleThreadsReturnTheirMemory(t *testing.T) {
	t.Parallel()
	const threads = 16
	s := startServer(t, "etch", fmt.Sprint("--threads=", threads))
	writer := newClient(t, s)
	for i := range 9 {
		ok[*clientv3.PutResponse](t)(writer.Put(timeout(), fmt.Sprint(i), strings.Repeat("x", 50_000)))
	}
	before := s.ownMemory(t)
	var clients [threads]http.Client
	for i := range clients {
		// The connection stays open, so the next client gets another thread.
		clients[i].Transport = &http.Transport{}
		for limit := 1; limit <= 9; limit++ {
			body := strings.NewReader(fmt.Sprintf(`{"key":"AA==","range_end":"AA==","limit":%d}`, limit))
			response := ok[*http.Response](t)(clients[i].Post("http://"+s.own()+"/v3/kv/range", "", body))
			if size := ok[int64](t)(io.Copy(io.Discard, response.Body)); size < int64(limit)*50_000 {
				t.Fatalf("%d keys in %d bytes", limit, size)
			}
			response.Body.Close()
		}
	}
	for i := range clients {
		clients[i].CloseIdleConnections()
	}
	until(t, "each thread keeps at most 1 MiB", func() error {
		if now := s.ownMemory(t); now > before+threads {
			return fmt.Errorf("%d MiB, and %d MiB before the reads", now, before)
		}
		return nil
	})
}
