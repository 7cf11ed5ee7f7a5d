package load

// The benchmark of read-only transactions with large responses. See docs/internals/performance.md.

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

const (
	largeTransactionValue = 1000
	// Each row reads this many keys in all.
	largeTransactionKeys = 560_000
)

func numberedKey(i int) string { return fmt.Sprintf("key-%06d", i) }

func TestLargeTransaction(t *testing.T) {
	if os.Getenv("ETCH_MEASURE") == "" {
		t.Skip("a benchmark: set ETCH_MEASURE")
	}
	const stored, batch = 56_000, 100
	programs := defaultPrograms()
	var servers []*harness.Server
	var clients []*clientv3.Client
	for _, program := range programs {
		s := harness.StartServer(t, program)
		client := harness.NewClient(t, s)
		for first := 0; first < stored; first += batch {
			var puts []clientv3.Op
			for i := range batch {
				puts = append(puts, clientv3.OpPut(numberedKey(first+i), strings.Repeat("v", largeTransactionValue)))
			}
			harness.OK[*clientv3.TxnResponse](t)(client.Txn(harness.Timeout()).Then(puts...).Commit())
		}
		servers, clients = append(servers, s), append(clients, client)
	}
	table := "| Response | Program | CPU for a megabyte |\n|--:|---|--:|\n"
	for _, keys := range []int{stored / 10, stored} {
		read := clientv3.OpGet(numberedKey(0), clientv3.WithRange(numberedKey(keys)))
		used := make([]time.Duration, len(programs))
		// The programs take turns, so that a drift of the machine's speed affects them alike.
		for range 5 {
			for i, s := range servers {
				before := s.CPUTime(t)
				for range largeTransactionKeys / 5 / keys {
					response := harness.OK[*clientv3.TxnResponse](t)(clients[i].Txn(harness.Timeout()).Then(read).Commit())
					if got := len(response.Responses[0].GetResponseRange().Kvs); got != keys {
						t.Fatalf("%s returned %d keys instead of %d", programs[i], got, keys)
					}
				}
				used[i] += s.CPUTime(t) - before
			}
		}
		for i, program := range programs {
			table += fmt.Sprintf("| %.1f MB | %s | %.2f ms |\n", float64(keys*largeTransactionValue)/1e6, program,
				used[i].Seconds()*1000/(largeTransactionKeys*largeTransactionValue/1e6))
		}
	}
	fmt.Print(table)
}
