package load

// The benchmark of what a quiet cluster writes to its disk. See docs/internals/performance.md.

import (
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"etch.test/interop/harness"
)

var quietTimeFlag = flag.Duration("quiet-time", time.Minute, "how long TestQuietWrites measures each row")

// putQuietly sends 20 puts a second. Every tenth value has 12 kB, and the others have 500 bytes.
func putQuietly(t *testing.T, s *harness.Server, duration time.Duration) {
	client := harness.NewClient(t, s)
	pace := time.Tick(ordinaryPutInterval)
	for i := range int(duration / ordinaryPutInterval) {
		<-pace
		size := 500
		if i%10 == 9 {
			size = 12_000
		}
		harness.PutValue(t, client, fmt.Sprint("key-", i%500), strings.Repeat("v", size))
	}
}

func TestQuietWrites(t *testing.T) {
	if os.Getenv("ETCH_MEASURE") == "" {
		t.Skip("a benchmark: set ETCH_MEASURE")
	}
	table := "| Members | Program | Puts a second | KiB a second for a member | Writes a second for a member |\n|--:|---|--:|--:|--:|\n"
	for _, members := range []int{1, 3} {
		for _, program := range []string{"etcd", "etch", harness.ReleasedEtch} {
			if harness.Programs[program] == "" {
				continue
			}
			t.Run(fmt.Sprint(members, "/", program), func(t *testing.T) {
				s := harness.RunCluster(t, slices.Repeat([]string{program}, members)).Members[0]
				putQuietly(t, s, 3*time.Second)
				bytesBefore, writesBefore := deviceWrites(t, s.Dir)
				if bytesBefore == 0 {
					t.Fatal("TMPDIR must be on a file system with a single block device")
				}
				start := time.Now()
				putQuietly(t, s, *quietTimeFlag)
				seconds := time.Since(start).Seconds()
				bytes, writes := deviceWrites(t, s.Dir)
				rate := func(total int) float64 { return float64(total) / seconds / float64(members) }
				table += fmt.Sprintf("| %d | %s | %.1f | %.0f | %.0f |\n", members, program,
					float64(*quietTimeFlag/ordinaryPutInterval)/seconds, rate(bytes-bytesBefore)/1024, rate(writes-writesBefore))
			})
		}
	}
	fmt.Print(table)
}
