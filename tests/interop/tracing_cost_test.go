package interop

// Measures the CPU cost of distributed tracing:
//
//	cargo xtask interop --release '^$' -bench Tracing -benchtime 25s

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

var tracingBaseline = flag.String("tracing-baseline", "", "another build of etch, which BenchmarkTracing runs without tracing")

// BenchmarkTracing loads several servers in turns. It reports the CPU time of a call without tracing,
// and how much more each other server takes. The server "off-again" shows the noise of the measurement.
func BenchmarkTracing(b *testing.B) {
	const callers, callsEach = 200, 30
	onePercent := newCollector(b).start(b).flags("--distributed-tracing-sampling-rate=10000")
	servers := map[string]*Side{}
	for name, flags := range map[string][]string{"off": nil, "off-again": nil, "sampled": onePercent} {
		servers[name] = connect(b, startServer(b, "etch", flags...))
	}
	if *tracingBaseline != "" {
		programs["baseline"] = *tracingBaseline
		servers["baseline"] = connect(b, startServer(b, "baseline"))
	}
	for _, call := range []string{"put", "get"} {
		b.Run(call, func(b *testing.B) {
			used := map[string]float64{}
			for name, s := range servers {
				used[name] = -s.cpuNanoseconds()
			}
			for b.Loop() {
				for _, s := range servers {
					loadForTracing(b, pb.NewKVClient(s.Conn), call, callers, callsEach)
				}
			}
			for name, s := range servers {
				used[name] += s.cpuNanoseconds()
			}
			b.ReportMetric(used["off"]/float64(b.N*callers*callsEach), "cpu-ns/call")
			for name := range servers {
				if name != "off" {
					b.ReportMetric(100*(used[name]/used["off"]-1), "%more-"+name)
				}
			}
		})
	}
}

func loadForTracing(b *testing.B, kv pb.KVClient, call string, callers, callsEach int) {
	var group sync.WaitGroup
	for caller := range callers {
		group.Go(func() {
			key, value := fmt.Sprint("key-", caller), strings.Repeat("v", 256)
			var err error
			for i := 0; i < callsEach && err == nil; i++ {
				if call == "put" {
					_, err = kv.Put(b.Context(), put(key, value))
				} else {
					_, err = kv.Range(b.Context(), rng(key, ""))
				}
			}
			if err != nil {
				b.Error(err)
			}
		})
	}
	group.Wait()
}

// cpuNanoseconds returns the CPU time of the server's running threads.
func (s *Server) cpuNanoseconds() (sum float64) {
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/schedstat", s.cmd.Process.Pid))
	for _, thread := range threads {
		var used float64
		// A thread that cannot be read has ended.
		text, _ := os.ReadFile(thread)
		fmt.Sscan(string(text), &used)
		sum += used
	}
	return sum
}
