package load

// The results of the fleet test: counts, pauses, the load of the generator, and the table.

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"etch.test/interop/harness"
)

type countKind int

const (
	lostLeases countKind = iota
	stuckLocks
	locksHeldTwice
	canceledWatches
	missedEvents
	failedRequests
)

type pauseKind int

const (
	getPause pauseKind = iota
	putPause
	renewalPause
	renewalGap
	eventPause
	stopPause
)

var (
	countTitles = [...]string{"Lost leases", "Stuck locks", "Locks held twice", "Canceled watches", "Missed events", "Failed requests"}
	pauseTitles = [...]string{"Get", "Put", "Renewal", "Between renewals", "Watch event", "Stop"}
)

// fleetResult is what the clients noticed during one event.
type fleetResult struct {
	counts        [len(countTitles)]int
	pauses        [len(pauseTitles)]time.Duration // the longest of each kind
	causes        map[string]int
	isUnrecovered bool
}

var loopbackAddress = regexp.MustCompile(`127\.0\.0\.1:\d+`)

func (r *fleetResult) addCause(cause string, count int) {
	if r.causes == nil {
		r.causes = map[string]int{}
	}
	r.causes[loopbackAddress.ReplaceAllString(cause, "ADDRESS")] += count
}

func (r fleetResult) describeCauses() string {
	var lines []string
	for _, cause := range slices.Sorted(maps.Keys(r.causes)) {
		lines = append(lines, fmt.Sprintf("%6d  %s", r.causes[cause], cause))
	}
	return strings.Join(lines, "\n")
}

// fleetTally collects a result from all clients.
type fleetTally struct {
	mu     sync.Mutex
	result fleetResult
}

func (t *fleetTally) with(use func(*fleetResult)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	use(&t.result)
}

func (t *fleetTally) add(kind countKind, count int, cause string) {
	t.with(func(r *fleetResult) {
		r.counts[kind] += count
		r.addCause(countTitles[kind]+": "+cause, count)
	})
}

func (t *fleetTally) markUnrecovered(cause string) {
	t.with(func(r *fleetResult) {
		r.isUnrecovered = true
		r.addCause("Not recovered: "+cause, 1)
	})
}

// pause records a wait that ends now.
func (t *fleetTally) pause(kind pauseKind, start time.Time) {
	length := time.Since(start)
	t.with(func(r *fleetResult) { r.pauses[kind] = max(r.pauses[kind], length) })
}

func (t *fleetTally) resetPauses() { t.with(func(r *fleetResult) { clear(r.pauses[:]) }) }

// take returns the result so far, and starts a new result.
func (t *fleetTally) take() (result fleetResult) {
	t.with(func(r *fleetResult) { result, *r = *r, fleetResult{} })
	return result
}

// generatorLoad tells whether the load generator, which is this process, kept up during an event.
type generatorLoad struct {
	lag time.Duration // the longest time that a runnable goroutine waited
	// The shares of all cores that this process and the whole machine used, each in its busiest second.
	cpu, machineCPU float64
}

// explains reports whether the generator's lag is at least half of a pause.
func (g generatorLoad) explains(pause time.Duration) bool { return pause > 0 && 2*g.lag >= pause }

// isBottleneck reports whether the generator stalled, or took more CPU than it left for the members.
func (g generatorLoad) isBottleneck() bool { return g.lag >= 250*time.Millisecond || g.cpu > 0.5 }

type cpuSample struct {
	at                    time.Time
	own                   time.Duration
	idleTicks, totalTicks float64
}

func sampleCPU(t testing.TB) cpuSample {
	var usage syscall.Rusage
	var user, nice, system, idle, ioWait, irq, softIRQ, steal float64
	stat, readErr := os.ReadFile("/proc/stat")
	_, scanErr := fmt.Sscan(string(stat), new(string), &user, &nice, &system, &idle, &ioWait, &irq, &softIRQ, &steal)
	if err := errors.Join(readErr, scanErr, syscall.Getrusage(syscall.RUSAGE_SELF, &usage)); err != nil {
		t.Errorf("reading CPU times: %v", err)
	}
	return cpuSample{
		at: time.Now(), own: time.Duration(usage.Utime.Nano() + usage.Stime.Nano()),
		idleTicks: idle + ioWait, totalTicks: user + nice + system + idle + ioWait + irq + softIRQ + steal,
	}
}

// monitorGenerator measures the load of the generator until stop is called.
func monitorGenerator(t testing.TB) (stop func() generatorLoad) {
	const interval = 10 * time.Millisecond
	ctx, cancel := context.WithCancel(t.Context())
	var load generatorLoad
	var running sync.WaitGroup
	previous := sampleCPU(t)
	running.Go(func() {
		for awake, isActive := previous.at, true; isActive; {
			isActive = harness.SleepWhileActive(ctx, interval)
			// A goroutine that a timer wakes skips the run queue. Yielding makes it wait as the clients do.
			runtime.Gosched()
			now := time.Now()
			load.lag, awake = max(load.lag, now.Sub(awake)-interval), now
			if now.Sub(previous.at) >= time.Second {
				s := sampleCPU(t)
				load.cpu = max(load.cpu, float64(s.own-previous.own)/float64(s.at.Sub(previous.at))/float64(runtime.GOMAXPROCS(0)))
				load.machineCPU = max(load.machineCPU, 1-(s.idleTicks-previous.idleTicks)/(s.totalTicks-previous.totalTicks))
				previous = s
			}
		}
	})
	return func() generatorLoad {
		cancel()
		running.Wait()
		return load
	}
}

// probeDisk syncs a small write twenty times a second, beside the members' data. stop returns the longest sync.
func probeDisk(t testing.TB) (stop func() time.Duration) {
	file := harness.OK[*os.File](t)(os.Create(filepath.Join(t.TempDir(), "probe")))
	ctx, cancel := context.WithCancel(t.Context())
	var longest time.Duration
	var running sync.WaitGroup
	running.Go(func() {
		defer file.Close()
		for block := make([]byte, 4096); harness.SleepWhileActive(ctx, 50*time.Millisecond); {
			start := time.Now()
			_, writeErr := file.WriteAt(block, 0)
			if err := errors.Join(writeErr, syscall.Fdatasync(int(file.Fd()))); err != nil {
				t.Errorf("probing the disk: %v", err)
				return
			}
			longest = max(longest, time.Since(start))
		}
	})
	return func() time.Duration {
		cancel()
		running.Wait()
		return longest
	}
}

// fleetRow is one event on one program.
type fleetRow struct {
	event      fleetEvent
	program    string
	isFinished bool
	load       generatorLoad
	diskLag    time.Duration // the longest sync of the disk probe
	fleetResult
}

// missesGoal reports whether a planned event cost a lease, a lock or a watch.
func (r fleetRow) missesGoal() bool {
	counts := r.counts
	counts[failedRequests] = 0
	if r.event.setup.firstProgram != "" {
		// etcd does not tell silent watchers their revision before it stops, and it fails the logins in progress.
		counts[canceledWatches] = 0
	}
	return r.event.isPlanned && (r.isUnrecovered || slices.Max(counts[:]) > 0)
}

var fleetColumns = slices.Concat([]string{"Event", "Program"}, countTitles[:], pauseTitles[:],
	[]string{"Generator lag", "Disk lag", "Generator CPU", "Machine CPU", "Remarks"})

func markdownRow(cells []string) string { return "| " + strings.Join(cells, " | ") + " |" }

func (r fleetRow) String() string {
	cells := []string{r.event.title, r.program}
	if !r.isFinished {
		return markdownRow(slices.Concat(cells, make([]string, len(fleetColumns)-3), []string{"did not finish"}))
	}
	for _, count := range r.counts {
		cells = append(cells, fmt.Sprint(count))
	}
	for _, pause := range r.pauses {
		switch {
		case pause == 0:
			cells = append(cells, "-")
		case r.load.explains(pause):
			cells = append(cells, fmt.Sprintf("(%d)", pause.Milliseconds()))
		default:
			cells = append(cells, fmt.Sprint(pause.Milliseconds()))
		}
	}
	var remarks []string
	if r.load.isBottleneck() {
		remarks = append(remarks, "generator was a bottleneck")
	}
	if r.isUnrecovered {
		remarks = append(remarks, "not recovered")
	}
	return markdownRow(append(cells, fmt.Sprint(r.load.lag.Milliseconds()), fmt.Sprint(r.diskLag.Milliseconds()),
		fmt.Sprintf("%.0f%%", 100*r.load.cpu), fmt.Sprintf("%.0f%%", 100*r.load.machineCPU), strings.Join(remarks, "; ")))
}

func fleetTable(plan fleetPlan, rows []fleetRow) string {
	route := "The clients connect to " + fleetRouteTitles[plan.route]
	if plan.route != directRoute {
		route += fmt.Sprintf(": %d, %d ms from the members", plan.fronts, plan.frontDistance.Milliseconds())
	}
	lines := []string{
		fmt.Sprintf("%d clients of %d users (%s), a TTL of %.0f s, %d locks, %d writers, %d bulk keys, %d ms between members, %d cores.",
			plan.clients, plan.users, fleetConnectionTitles[plan.connections], plan.ttl.Seconds(), plan.locks(), plan.writers, plan.bulkKeys, plan.distance.Milliseconds(), runtime.NumCPU()),
		fmt.Sprintf("%s. A rolling restart waits %v between two processes.", route, plan.restartGap),
		"Times are the longest pauses in ms. The load generator may have caused a pause that is in parentheses.",
		"",
		markdownRow(fleetColumns),
		"|---|---|" + strings.Repeat("--:|", len(fleetColumns)-3) + "---|",
	}
	for _, event := range fleetEvents {
		for _, row := range rows {
			if row.event.name == event.name {
				lines = append(lines, row.String())
			}
		}
	}
	return "\n" + strings.Join(lines, "\n") + "\n\n"
}
