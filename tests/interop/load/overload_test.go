package load

// The benchmark of an overload by clients that time out and retry. It needs root. See docs/reference/benchmarks.md.
//
//	ETCH_MEASURE=1 cargo xtask interop --release 'TestOverload$' -v -overload-loads lists,logins -overload-cores 0.1

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"etch.test/interop/harness"
)

var (
	overloadProgramsFlag     = flag.String("overload-programs", "etcd,etch", "the programs of TestOverload, as names or absolute paths")
	overloadCoresFlag        = flag.String("overload-cores", "0.1,1", "the CPU limits of the leader in TestOverload")
	overloadLoadsFlag        = flag.String("overload-loads", "transactions,lists,json,logins,handshakes,watches,mix,no-pause,followers,proxy,puts,gets", "the loads of TestOverload")
	overloadTogetherFlag     = flag.Int("overload-together", 1, "how many rows of TestOverload run at a time; followers, proxy, puts, gets and rows with a whole core run alone")
	overloadFactorFlag       = flag.Float64("overload-factor", 10, "the load of TestOverload, as a multiple of the capacity")
	overloadTimeoutFlag      = flag.Duration("overload-timeout", 2*time.Second, "the timeout of each call of TestOverload")
	overloadCapacityTimeFlag = flag.Duration("overload-capacity-time", 3*time.Second, "how long TestOverload measures the capacity for each kind of call")
	overloadTimeFlag         = flag.Duration("overload-time", 10*time.Second, "how long the overload of TestOverload lasts")
	overloadRecoveryTimeFlag = flag.Duration("overload-recovery-time", 8*time.Second, "how long TestOverload offers half the capacity after the overload")
	overloadClientsFlag      = flag.Int("overload-clients", 15_000, "the most clients of TestOverload for each kind of call")
	overloadConnectionsFlag  = flag.Int("overload-connections", 500, "the most gRPC connections of TestOverload for each kind of call")
)

// overloadLoad describes the clients of a row. Each kind of call causes an equal share of the load.
type overloadLoad struct {
	kinds        []callKind
	retryAtOnce  bool
	viaFollowers bool
	viaProxy     bool
	runsAlone    bool // the generator or the followers need whole cores for this load
}

var overloadLoads = map[string]overloadLoad{
	"transactions": {kinds: []callKind{largeTransactions}},
	"lists":        {kinds: []callKind{largeLists}},
	"json":         {kinds: []callKind{jsonLists}},
	"logins":       {kinds: []callKind{firstLogins}},
	"handshakes":   {kinds: []callKind{tlsHandshakes}},
	"watches":      {kinds: []callKind{lateWatches}},
	"mix":          {kinds: []callKind{largeLists, firstLogins, tlsHandshakes, largeTransactions}},
	"no-pause":     {kinds: []callKind{largeLists}, retryAtOnce: true},
	"followers":    {kinds: []callKind{largeTransactions}, viaFollowers: true, runsAlone: true},
	"proxy":        {kinds: []callKind{largeTransactions}, viaProxy: true, runsAlone: true},
	"puts":         {kinds: []callKind{smallPuts}, runsAlone: true},
	"gets":         {kinds: []callKind{smallGets}, runsAlone: true},
}

type overloadRow struct {
	name, program string
	load          overloadLoad
	cores         float64
}

const overloadHeader = "| Load | Cores | Program | Capacity | Offered | Successes | Recovery | Leases lost | Elections " +
	"| Slowest get | Slowest transaction | Slowest renewal | Leader's CPU | Generator's lag |\n" +
	"|---|--:|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|\n"

// measure returns the row's line of the table.
func (row overloadRow) measure(t *testing.T) string {
	c := startOverloadCluster(t, row)
	var crowds []*crowd
	for _, kind := range row.load.kinds {
		crowds = append(crowds, &crowd{callKind: kind, call: kind.prepare(t, c)})
	}
	// A follower answers also while the leader is overloaded.
	follower := (c.leader + 1) % len(c.Members)
	admin := c.ClientOf(t, c.Members[follower].OwnEndpoint())
	// The bystander starts first, so that the capacity is what its calls leave over.
	other := startBystander(t, c.connect(t, 0))
	pause := overloadPause
	if row.load.retryAtOnce {
		pause = 0
	}
	var capacities []string
	for _, crowd := range crowds {
		crowd.connect(t, c, min(crowd.callers, *overloadConnectionsFlag))
		c.limited(t, func() { crowd.measureCapacity(t) })
		crowd.plan(1/float64(len(crowds)), pause)
		crowd.connect(t, c, min(crowd.clients, *overloadConnectionsFlag))
		capacities = append(capacities, fmt.Sprintf("%.1f/s", crowd.capacity))
	}
	term := c.Status(t, admin, follower).RaftTerm
	if c.Status(t, admin, follower).Leader != c.Status(t, admin, c.leader).Header.MemberId || other.lostLeases.Load() > 0 {
		t.Fatal("the leader has changed, or a lease was lost, before the overload")
	}
	other.forgetTimes()
	var used time.Duration
	c.limited(t, func() {
		var running sync.WaitGroup
		start, before := time.Now(), c.Members[c.leader].CPUTime(t)
		for _, crowd := range crowds {
			for client := range crowd.clients {
				running.Go(func() { crowd.runClient(client, start) })
			}
		}
		time.Sleep(*overloadTimeFlag - time.Since(start))
		used = c.Members[c.leader].CPUTime(t) - before
		time.Sleep(*overloadRecoveryTimeFlag)
		running.Wait()
		other.stop()
	})
	var offered, successes float64
	for _, crowd := range crowds {
		begun, succeeded := crowd.shares()
		offered, successes = offered+begun, successes+succeeded
		t.Logf("%s: %d clients, %d gRPC connections, %.1f times the capacity, %.0f %% successes\n%s",
			crowd.name, crowd.clients, len(crowd.connections), begun, 100*succeeded, crowd.describe())
	}
	elections := c.Status(t, admin, follower).RaftTerm - term
	if elections > 0 {
		t.Logf("the log of the first leader ends with:\n%s", c.Members[c.leader].Log.Tail())
	}
	seconds := func(nanos *atomic.Int64) float64 { return time.Duration(nanos.Load()).Seconds() }
	return fmt.Sprintf("| %s | %g | %s | %s | %.1f times | %.0f %% | %s | %d of %d | %d | %.2f s | %.2f s | %.2f s | %.2f cores | %.2f s |\n",
		row.name, row.cores, row.program, strings.Join(capacities, ", "), offered, 100*successes, recoveryTime(crowds),
		other.lostLeases.Load(), bystanderLeases, elections,
		seconds(&other.get), seconds(&other.txn), seconds(&other.renewal), used.Seconds()/overloadTimeFlag.Seconds(), seconds(&other.lag))
}

// overloadOnset returns the start of the overload that is not counted, because the first calls find an empty queue.
func overloadOnset() time.Duration { return *overloadTimeoutFlag + overloadPause }

// shares returns the calls that began and the calls that succeeded during the overload, as multiples of the capacity.
func (c *crowd) shares() (begun, succeeded float64) {
	counts := func(at time.Duration) bool { return overloadOnset() <= at && at < *overloadTimeFlag }
	one := 1 / (c.capacity * (*overloadTimeFlag - overloadOnset()).Seconds())
	for _, call := range c.records {
		if counts(call.began) {
			begun += one
		}
		if call.err == nil && counts(call.ended) {
			succeeded += one
		}
	}
	return begun, succeeded
}

// bySecond counts the calls that began in each second from a time on, and the successful calls among them.
func (c *crowd) bySecond(from time.Duration) (begun, succeeded []int) {
	seconds := (*overloadTimeFlag + *overloadRecoveryTimeFlag - from + time.Second - 1) / time.Second
	begun, succeeded = make([]int, seconds), make([]int, seconds)
	for _, call := range c.records {
		if second := (call.began - from) / time.Second; call.began >= from && second < seconds {
			begun[second]++
			if call.err == nil {
				succeeded[second]++
			}
		}
	}
	return begun, succeeded
}

// describe returns the course of the row and the errors, for the log.
func (c *crowd) describe() string {
	causes := map[string]int{}
	for _, call := range c.records {
		if call.err != nil {
			causes[fmt.Sprintf("%.100s", call.err)]++
		}
	}
	begun, succeeded := c.bySecond(0)
	return fmt.Sprintf("begun in each second: %5d\nsuccessful of these:  %5d\nerrors: %.1000s", begun, succeeded, fmt.Sprint(causes))
}

// recoveryTime returns the time after the overload from which, in each second, 95 % of each crowd's new calls succeed.
func recoveryTime(crowds []*crowd) string {
	recovered, lastWithCalls := 0, 0
	for _, crowd := range crowds {
		begun, succeeded := crowd.bySecond(*overloadTimeFlag)
		for second := range begun {
			if 100*succeeded[second] < 95*begun[second] {
				recovered = max(recovered, second+1)
			}
			if begun[second] > 0 {
				lastWithCalls = max(lastWithCalls, second)
			}
		}
	}
	if recovered > lastWithCalls {
		return fmt.Sprintf("over %d s", lastWithCalls)
	}
	return fmt.Sprintf("%d s", recovered)
}

func selectOverloadRows(t testing.TB) (rows []overloadRow) {
	for cores := range strings.SplitSeq(*overloadCoresFlag, ",") {
		for name := range strings.SplitSeq(*overloadLoadsFlag, ",") {
			load, isKnown := overloadLoads[name]
			if !isKnown {
				t.Fatalf("-overload-loads: unknown load %q; the loads are %s", name, flag.Lookup("overload-loads").DefValue)
			}
			for program := range strings.SplitSeq(*overloadProgramsFlag, ",") {
				rows = append(rows, overloadRow{name, program, load, harness.OK[float64](t)(strconv.ParseFloat(cores, 64))})
			}
		}
	}
	return rows
}

func TestOverload(t *testing.T) {
	if os.Getenv("ETCH_MEASURE") == "" {
		t.Skip("a benchmark: set ETCH_MEASURE")
	}
	if *overloadTimeFlag <= overloadOnset() {
		t.Fatalf("-overload-time must be longer than %v", overloadOnset())
	}
	rows := selectOverloadRows(t)
	// Other work on the machine must not delay the clients either.
	harness.NewCPUCgroup(t).Enter(t)
	defer debug.SetGCPercent(debug.SetGCPercent(400))
	lines := make([]string, len(rows))
	var machine sync.RWMutex
	harness.Fine(t, forEachIndex(len(rows), *overloadTogetherFlag, func(i int) error {
		row, turn := rows[i], machine.RLocker()
		if row.load.runsAlone || row.cores >= 1 {
			turn = &machine
		}
		turn.Lock()
		defer turn.Unlock()
		t.Run(fmt.Sprint(row.name, "/", row.cores, "/", filepath.Base(row.program)), func(t *testing.T) {
			lines[i] = row.measure(t)
			t.Log(lines[i])
		})
		return nil
	}))
	fmt.Print(overloadHeader, strings.Join(lines, ""))
}
