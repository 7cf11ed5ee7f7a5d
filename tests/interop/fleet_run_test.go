package interop

// The fleet test: what thousands of clients notice of maintenance and failures. See docs/development/fleet.md.
//
//	ETCH_MEASURE=1 go test -count=1 -timeout 1h -run 'TestFleet$' -v .

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
)

var (
	fleetClientsFlag    = flag.Int("fleet-clients", 0, "the number of clients of TestFleet (default 2000; 80 in the short form)")
	fleetEventsFlag     = flag.String("fleet-events", "", "the events of TestFleet, separated by commas: names, planned, unplanned")
	fleetProgramsFlag   = flag.String("fleet-programs", "", "the programs of TestFleet (default etch,etcd; etch in the short form)")
	fleetDistanceFlag   = flag.Duration("fleet-distance", 0, "the round-trip time between the members of TestFleet")
	fleetRoundRobinFlag = flag.Bool("fleet-round-robin", false, "each client of TestFleet connects to all endpoints instead of one")
)

// fleetPlan holds the parameters of a run.
type fleetPlan struct {
	clients    int
	roundRobin bool
	distance   time.Duration // the round-trip time between members
	ttl        time.Duration // of sessions
	pace       time.Duration // between the puts of a writer, and between its gets
	recovery   time.Duration // how long clients may take to recover from an event
	bulkKeys   int
	flags      []string // further flags of the members
	// isShort makes only the last event wait for the next renewal of every lease, which takes a third of the TTL.
	// It also makes a rolling restart wait for the watchers after each member.
	isShort bool
	// endpoints returns the addresses that clients connect to. It is called once for each cluster, and may start proxies.
	endpoints func(testing.TB, *fleetCluster) []string
}

func fullFleetPlan() fleetPlan {
	return fleetPlan{
		clients: 2000, ttl: 10 * time.Second, pace: 100 * time.Millisecond, recovery: 30 * time.Second, bulkKeys: 50_000,
		endpoints: func(_ testing.TB, c *fleetCluster) []string { return c.endpoints() },
	}
}

// shortFleetPlan has little load, and timeouts that a busy machine does not reach.
func shortFleetPlan() fleetPlan {
	plan := fullFleetPlan()
	plan.isShort, plan.clients, plan.bulkKeys, plan.pace = true, 80, 5000, 200*time.Millisecond
	plan.ttl, plan.recovery, plan.flags = 45*time.Second, patience, []string{"--election-timeout=5000"}
	return plan
}

func TestFleet(t *testing.T) {
	plan, programNames, eventNames := fullFleetPlan(), "etch,etcd", "planned,unplanned"
	if testing.Short() || os.Getenv("ETCH_MEASURE") == "" {
		t.Parallel()
		plan, programNames, eventNames = shortFleetPlan(), "etch", "restart,transfer,replace,backup,delete,defrag"
	} else {
		// A garbage collection scans the stacks of all clients, and delays them.
		defer debug.SetGCPercent(debug.SetGCPercent(300))
	}
	plan.clients = cmp.Or(*fleetClientsFlag, plan.clients)
	plan.distance, plan.roundRobin = *fleetDistanceFlag, *fleetRoundRobinFlag
	plan.check(t)
	events := selectFleetEvents(t, cmp.Or(*fleetEventsFlag, eventNames))
	selected := strings.Split(cmp.Or(*fleetProgramsFlag, programNames), ",")
	for _, program := range selected {
		if programs[program] == "" {
			t.Fatalf("-fleet-programs: unknown program %q", program)
		}
	}

	var rows []fleetRow
	for _, program := range selected {
		rows = append(rows, plan.run(t, program, events)...)
	}
	fmt.Print(fleetTable(plan, rows))
	for _, row := range rows {
		if row.program == "etch" && row.missesGoal() {
			t.Errorf("clients noticed a planned event: %v\n%s", row, row.describeCauses())
		}
	}
}

// check refuses a fleet that has no lock, or that exceeds the limit of open files.
func (p fleetPlan) check(t testing.TB) {
	if minimum := clientsPerContender * contendersPerLock; p.clients < minimum {
		t.Fatalf("-fleet-clients must be at least %d", minimum)
	}
	files := p.clients + 500
	if p.roundRobin {
		files += 2 * p.clients
	}
	var limit syscall.Rlimit
	fine(t, syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit))
	if limit.Max < uint64(files) {
		t.Fatalf("%d clients need %d open files, and `ulimit -Hn` is %d", p.clients, files, limit.Max)
	}
}

// run returns a row for each event, including events that did not finish. Events share a cluster and a fleet where they
// can, because connecting the clients takes longer than most events.
func (p fleetPlan) run(t *testing.T, program string, events []fleetEvent) (rows []fleetRow) {
	runOnOneCluster := func(name string, events ...fleetEvent) {
		first := len(rows)
		for _, event := range events {
			rows = append(rows, fleetRow{event: event, program: program})
		}
		t.Run(program+"/"+name, func(t *testing.T) {
			c := startFleetCluster(t, p, program, events[0].setup)
			f := startFleet(t, p, c)
			for i := range events {
				f.measure(t, &rows[first+i], i == len(events)-1)
			}
		})
	}
	needsOwnCluster := func(event fleetEvent) bool { return event.setup != fleetSetup{} }
	if shared := slices.DeleteFunc(slices.Clone(events), needsOwnCluster); len(shared) > 0 {
		runOnOneCluster("shared", shared...)
	}
	for _, event := range events {
		// A move from etcd to etcd would repeat the rolling restart.
		if needsOwnCluster(event) && event.setup.firstProgram != program {
			runOnOneCluster(event.name, event)
		}
	}
	return rows
}

// measure runs the event of a row, waits for the clients to recover, and fills in the row.
func (f *fleet) measure(t testing.TB, row *fleetRow, isLast bool) {
	start := time.Now()
	f.cluster.transferTo(t, fleetLeader)
	if row.event.bulk == freshBulk || row.event.bulk == anyBulk && !f.hasBulk {
		f.writeBulk(t)
	}
	if !f.plan.isShort {
		runtime.GC()
	}
	// Counts are not reset, so that a loss during the preparation appears in the table too.
	f.tally.resetPauses()
	stopMonitor := monitorGenerator(t)
	f.compact(t)
	row.event.run(f, t)
	f.settle(t, isLast)
	row.load, row.fleetResult, row.isFinished = stopMonitor(), f.tally.take(), true
	t.Logf("%v in %.1f s\n%s", row, time.Since(start).Seconds(), row.describeCauses())
}
