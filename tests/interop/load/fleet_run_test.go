package load

// The fleet test: what thousands of clients notice of maintenance and failures. See tests/interop/load/fleet.md.
//
//	ETCH_MEASURE=1 cargo xtask interop --release 'TestFleet$' -v

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"etch.test/interop/harness"
)

var (
	fleetClientsFlag       = flag.Int("fleet-clients", 0, "the number of clients of TestFleet (default 2000; 80 in the short form)")
	fleetEventsFlag        = flag.String("fleet-events", "", "the events of TestFleet, separated by commas: names, planned, unplanned")
	fleetProgramsFlag      = flag.String("fleet-programs", "", "the programs of TestFleet (default etch,etcd; etch in the short form)")
	fleetDistanceFlag      = flag.Duration("fleet-distance", 0, "the round-trip time between the members of TestFleet")
	fleetRoutesFlag        = flag.String("fleet-routes", "", "what the clients of TestFleet connect to: direct, gateway, proxy, replicas (default direct; all in the nightly short form)")
	fleetFrontDistanceFlag = flag.Duration("fleet-front-distance", 0, "the round-trip time from the gateways, proxies or replicas of TestFleet to the members")
	fleetRestartGapFlag    = flag.Duration("fleet-restart-gap", time.Second, "the time between the return of one process and the stop of the next in TestFleet")
	fleetConnectionsFlag   = flag.String("fleet-connections", "mixed", "the connections of each client of TestFleet: one, all (one to each endpoint), or mixed (half of the clients each)")
	fleetRoundsFlag        = flag.Int("fleet-rounds", 1, "how often TestFleet repeats each event with the same clients")
	fleetUsersFlag         = flag.Int("fleet-users", 10, "the number of users that the clients of TestFleet share")
	fleetFrontsFlag        = flag.Int("fleet-fronts", 3, "the number of gateways, proxies or replicas of TestFleet")
	fleetDrainFlag         = flag.Duration("fleet-drain", 20*time.Second, "the --drain-timeout of etch in TestFleet")
	fleetLightFlag         = flag.Bool("fleet-light", false, "make the clients of TestFleet only hold a session and a watch")
)

// fleetPlan holds the parameters of a run.
type fleetPlan struct {
	clients       int
	connections   string // a key of fleetConnectionTitles
	users, fronts int
	drain         time.Duration // 0 for no drain
	distance      time.Duration // the round-trip time between members
	route         fleetRoute
	frontDistance time.Duration // the round-trip time between the fronts and the members
	restartGap    time.Duration // between the return of one process and the stop of the next
	ttl           time.Duration // of sessions
	pace          time.Duration // between the puts of a writer, and between its gets
	recovery      time.Duration // how long clients may take to recover from an event
	bulkKeys      int
	writers       int
	hasLocks      bool
	starting      int      // how many clients connect at the same time before the first event
	flags         []string // further flags of the members
	// isShort makes only the last event wait for the next renewal of every lease, which takes a third of the TTL.
	// It also makes a rolling restart wait for the watchers after each member.
	isShort bool
}

var fleetConnectionTitles = map[string]string{
	"one": "one connection each", "all": "a connection to each endpoint", "mixed": "half with one connection and half with one to each endpoint",
}

// usesAllEndpoints reports whether a client keeps a connection to each endpoint, as clientv3 does by default.
func (p fleetPlan) usesAllEndpoints(client int) bool {
	// Every second client has a busy watch, and every tenth client a silent watch. Both kinds of clients get their share.
	return p.connections == "all" || p.connections == "mixed" && client/clientsPerSilentWatch%2 == 1
}

// flagsFor returns the further flags of a member or a front.
func (p fleetPlan) flagsFor(program string) []string {
	if p.drain == 0 || program != "etch" {
		return nil
	}
	return []string{fmt.Sprint("--drain-timeout=", p.drain)}
}

func (p fleetPlan) locks() int {
	if !p.hasLocks {
		return 0
	}
	return p.clients / clientsPerContender / contendersPerLock
}

func fullFleetPlan() fleetPlan {
	return fleetPlan{
		clients: 2000, ttl: 10 * time.Second, pace: 100 * time.Millisecond, recovery: 30 * time.Second, bulkKeys: 50_000,
		route: directRoute, connections: "mixed", users: 10, fronts: 3, drain: *fleetDrainFlag,
		writers: 6, hasLocks: true, starting: 128,
	}
}

// shortFleetPlan has little load, and timeouts that a busy machine does not reach.
func shortFleetPlan() fleetPlan {
	plan := fullFleetPlan()
	plan.isShort, plan.clients, plan.bulkKeys, plan.pace = true, 80, 5000, 200*time.Millisecond
	plan.ttl, plan.recovery, plan.flags = 45*time.Second, harness.Patience, []string{"--election-timeout=5000"}
	return plan
}

func TestFleet(t *testing.T) {
	plan := fullFleetPlan()
	routes := string(directRoute)
	if testing.Short() || os.Getenv("ETCH_MEASURE") == "" {
		t.Parallel()
		plan = shortFleetPlan()
		routes = strings.Join(harness.PlusNightly([]string{"direct"}, "gateway", "proxy", "replicas"), ",")
	}
	plan.clients = cmp.Or(*fleetClientsFlag, plan.clients)
	plan.distance = *fleetDistanceFlag
	plan.frontDistance = *fleetFrontDistanceFlag
	plan.restartGap = *fleetRestartGapFlag
	plan.connections, plan.users, plan.fronts = *fleetConnectionsFlag, *fleetUsersFlag, *fleetFrontsFlag
	if *fleetLightFlag {
		plan.writers, plan.hasLocks, plan.bulkKeys, plan.starting = 1, false, 0, 16
	}
	plan.check(t)
	if !plan.isShort {
		tuneRuntime(t, plan.clients)
	}
	for route := range strings.SplitSeq(cmp.Or(*fleetRoutesFlag, routes), ",") {
		plan := plan
		plan.route = fleetRoute(route)
		if fleetRouteTitles[plan.route] == "" {
			t.Fatalf("-fleet-routes: unknown route %q", route)
		}
		t.Run(route, func(t *testing.T) {
			if plan.isShort {
				t.Parallel()
			}
			plan.compare(t)
		})
	}
}

// compare runs the selected events on the selected programs, and prints the table.
func (p fleetPlan) compare(t *testing.T) {
	programNames, eventNames := "etch,etcd", "planned,unplanned"
	if p.isShort {
		programNames, eventNames = "etch", "restart,transfer,replace,backup,delete,defrag"
	}
	if p.isShort && p.route != directRoute {
		eventNames = "restart," + frontRestart
	}
	if p.route == replicasRoute {
		programNames = "etch"
	}
	events := slices.DeleteFunc(selectFleetEvents(t, cmp.Or(*fleetEventsFlag, eventNames)), func(event fleetEvent) bool {
		// A member that runs etcd feeds no replica.
		return event.name == frontRestart && p.route == directRoute || event.setup.firstProgram != "" && p.route == replicasRoute
	})
	events = slices.Repeat(events, *fleetRoundsFlag)
	selected := strings.Split(cmp.Or(*fleetProgramsFlag, programNames), ",")
	for _, program := range selected {
		if harness.Programs[program] == "" {
			t.Fatalf("-fleet-programs: unknown program %q", program)
		}
	}

	var rows []fleetRow
	for _, program := range selected {
		rows = append(rows, p.run(t, program, events)...)
	}
	fmt.Print(fleetTable(p, rows))
	for _, row := range rows {
		if row.program == "etch" && row.missesGoal() {
			t.Errorf("clients noticed a planned event: %v\n%s", row, row.describeCauses())
		}
	}
}

// check refuses a fleet that is too small for a lock, or that exceeds the limit of open files.
func (p fleetPlan) check(t testing.TB) {
	if minimum := clientsPerContender * contendersPerLock; p.clients < minimum {
		t.Fatalf("-fleet-clients must be at least %d", minimum)
	}
	if fleetConnectionTitles[p.connections] == "" {
		t.Fatalf("-fleet-connections: unknown value %q", p.connections)
	}
	if p.users < 1 || p.fronts < 1 {
		t.Fatal("-fleet-users and -fleet-fronts must be at least 1")
	}
	files := p.clients*map[string]int{"one": 1, "mixed": 2, "all": 3}[p.connections] + 500
	var limit syscall.Rlimit
	harness.Fine(t, syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit))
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
	stopMonitor, stopDiskProbe := monitorGenerator(t), probeDisk(t)
	f.compact(t)
	row.event.run(f, t)
	f.settle(t, isLast)
	row.load, row.fleetResult, row.isFinished = stopMonitor(), f.tally.take(), true
	row.diskLag = stopDiskProbe()
	t.Logf("%v in %.1f s\n%s", row, time.Since(start).Seconds(), row.describeCauses())
}
