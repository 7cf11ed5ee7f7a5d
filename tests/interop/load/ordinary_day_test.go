package load

// The benchmark of an ordinary day: many quiet clients, and a few writes. See docs/reference/benchmarks.md.
//
//	ETCH_MEASURE=1 cargo xtask interop --release TestOrdinaryDay -v
//
// The speed of a virtual machine drifts from one run to the next. To judge a change, compare clusters that run at the
// same time:
//
//	ETCH_MEASURE=1 cargo xtask interop --release TestOrdinaryDay -v -ordinary-together -ordinary-programs /tmp/before,etch
//
// The program etch:8 is etch with --threads=8. -count repeats the benchmark.

import (
	"cmp"
	"flag"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"etch.test/interop/harness"
)

var (
	ordinaryClientsFlag  = flag.String("ordinary-clients", "10,1000,5000", "the rising numbers of clients of TestOrdinaryDay")
	ordinaryTimeFlag     = flag.Duration("ordinary-time", 14*time.Second, "how long TestOrdinaryDay measures each row")
	ordinaryRoutesFlag   = flag.String("ordinary-routes", "direct,proxy", "what the clients of TestOrdinaryDay connect to: direct, gateway, proxy, replicas")
	ordinaryProgramsFlag = flag.String("ordinary-programs", "", "the programs of TestOrdinaryDay, as names or absolute paths, each with an optional :THREADS (default etcd, etch, and the released etch if there is one)")
	ordinaryTogetherFlag = flag.Bool("ordinary-together", false, "run the clusters of TestOrdinaryDay at the same time")
)

const ordinaryPutInterval = 50 * time.Millisecond

// ordinaryStartsPerPeriod limits the new clients in one period of the renewals, so that their handshakes overload no server.
const ordinaryStartsPerPeriod = 400

// threadUsage is what the threads of one name have used.
type threadUsage struct {
	cpu  time.Duration
	runs int // how often a thread got a core, which on an idle machine is the number of wake-ups
}

// readThreads returns the usage of the running threads of some processes, by the threads' names without their numbers.
func readThreads(t testing.TB, processes []*harness.Server) map[string]threadUsage {
	usage := map[string]threadUsage{}
	for _, s := range processes {
		for _, task := range harness.OK[[]string](t)(filepath.Glob(fmt.Sprintf("/proc/%d/task/*", s.Cmd.Process.Pid))) {
			// A thread that has just ended counts as zero.
			comm, _ := os.ReadFile(task + "/comm")
			stat, _ := os.ReadFile(task + "/schedstat")
			var nanos, waited, runs int
			fmt.Sscan(string(stat), &nanos, &waited, &runs)
			name := strings.TrimRight(string(comm), "-0123456789\n")
			usage[name] = threadUsage{usage[name].cpu + time.Duration(nanos), usage[name].runs + runs}
		}
	}
	return usage
}

// ordinaryRow is the result of one number of clients.
type ordinaryRow struct {
	cores, runsPerSecond float64
	memoryKiB            int
	medianPut            time.Duration
}

// measureOrdinaryDay writes to the watched keys through all endpoints in turn, and measures the members and the fronts.
func (f *fleet) measureOrdinaryDay(t *testing.T) (row ordinaryRow) {
	processes := slices.Clone(f.cluster.Members)
	for _, front := range f.cluster.fronts {
		processes = append(processes, front.Server)
	}
	cpu := func() (sum time.Duration) {
		for _, s := range processes {
			sum += s.CPUTime(t)
		}
		return sum
	}
	write := func(duration time.Duration) (latencies []time.Duration) {
		pace := time.Tick(ordinaryPutInterval)
		for i := range int(duration / ordinaryPutInterval) {
			<-pace
			start := time.Now()
			harness.PutValue(t, f.watches[i%len(f.endpoints)].client, f.watches[i%len(f.watches)].key(), timedValue(256))
			latencies = append(latencies, time.Since(start))
		}
		return latencies
	}
	// In the warm-up, each client renews its lease twice.
	write(2 * (f.plan.ttl/3 + renewalPollInterval))
	threadsBefore, cpuBefore, start := readThreads(t, processes), cpu(), time.Now()
	latencies := write(*ordinaryTimeFlag)
	seconds := time.Since(start).Seconds()
	row.cores = (cpu() - cpuBefore).Seconds() / seconds
	threads := readThreads(t, processes)
	for _, name := range slices.Sorted(maps.Keys(threads)) {
		if runs := float64(threads[name].runs-threadsBefore[name].runs) / seconds; runs >= 1 {
			row.runsPerSecond += runs
			t.Logf("%d clients, %s: %.4f cores, %.0f wake-ups a second", len(f.watches), name, (threads[name].cpu-threadsBefore[name].cpu).Seconds()/seconds, runs)
		}
	}
	for _, s := range processes {
		row.memoryKiB += s.ProcValue(t, "status", "RssAnon")
	}
	slices.Sort(latencies)
	row.medianPut = latencies[len(latencies)/2]
	return row
}

// growTo adds clients. Their starts are spread over whole periods of the renewals, as those of independent programs would be.
func (f *fleet) growTo(t testing.TB, clients int) error {
	first, more := len(f.watches), clients-len(f.watches)
	if more <= 0 || clients < len(f.endpoints) {
		return fmt.Errorf("-ordinary-clients must rise, and begin with at least %d", len(f.endpoints))
	}
	f.watches, f.sessions = append(f.watches, make([]*fleetWatch, more)...), append(f.sessions, make([]*fleetSession, more)...)
	periods := time.Duration(1 + (more-1)/ordinaryStartsPerPeriod)
	pace := time.Tick(periods * f.plan.ttl / 3 / time.Duration(more))
	return forEachIndex(more, 32, func(i int) error {
		<-pace
		return f.addClient(t, first+i)
	})
}

// defaultPrograms returns etcd, etch, and the released etch if there is one.
func defaultPrograms() []string {
	return slices.DeleteFunc([]string{"etcd", "etch", harness.ReleasedEtch}, func(name string) bool { return harness.Programs[name] == "" })
}

// copyProgram returns the path of a new copy of a program. Clusters that ran from one file would share its pages in the
// processor's caches, and each would need less CPU time than a cluster with a file of its own.
func copyProgram(t testing.TB, program string) string {
	source := cmp.Or(harness.Programs[program], program)
	path := filepath.Join(t.TempDir(), filepath.Base(source))
	harness.Fine(t, os.WriteFile(path, harness.OK[[]byte](t)(os.ReadFile(source)), 0o755))
	return path
}

// compareOrdinaryDays runs a cluster of each program, all at the same time. It returns their rows of the table.
func compareOrdinaryDays(t *testing.T, route fleetRoute, programs []string, sizes []int) (table string) {
	plan := fullFleetPlan()
	plan.route, plan.fronts, plan.connections, plan.users = route, 1, "one", 0
	var fleets []*fleet
	for _, program := range programs {
		plan := plan
		program, threads, hasThreads := strings.Cut(program, ":")
		if hasThreads {
			plan.flags = append(slices.Clone(plan.flags), "--threads="+threads)
		}
		fleets = append(fleets, newFleet(t, plan, startFleetCluster(t, plan, copyProgram(t, program), fleetSetup{})))
	}
	for _, clients := range sizes {
		harness.Fine(t, forEachIndex(len(fleets), len(fleets), func(i int) error { return fleets[i].growTo(t, clients) }))
		rows := make([]ordinaryRow, len(fleets))
		var running sync.WaitGroup
		for i, f := range fleets {
			running.Go(func() {
				t.Run(fmt.Sprint(clients, "/", filepath.Base(programs[i])), func(t *testing.T) {
					rows[i] = f.measureOrdinaryDay(t)
					if causes := f.tally.take().describeCauses(); causes != "" {
						t.Error(causes)
					}
				})
			})
		}
		running.Wait()
		for i, row := range rows {
			table += fmt.Sprintf("| %s | %s | %d | %.4f | %.0f | %d MiB | %.1f ms |\n",
				route, programs[i], clients, row.cores, row.runsPerSecond, row.memoryKiB>>10, row.medianPut.Seconds()*1000)
		}
	}
	return table
}

func TestOrdinaryDay(t *testing.T) {
	if os.Getenv("ETCH_MEASURE") == "" {
		t.Skip("a benchmark: set ETCH_MEASURE")
	}
	var sizes []int
	for size := range strings.SplitSeq(*ordinaryClientsFlag, ",") {
		sizes = append(sizes, harness.OK[int](t)(strconv.Atoi(size)))
	}
	programs, together := defaultPrograms(), 1
	if *ordinaryProgramsFlag != "" {
		programs = strings.Split(*ordinaryProgramsFlag, ",")
	}
	if *ordinaryTogetherFlag {
		together = len(programs)
	}
	tuneRuntime(t, together*slices.Max(sizes))
	table := "| Route | Program | Clients | Cores | Wake-ups a second | Memory | Median put |\n|---|---|--:|--:|--:|--:|--:|\n"
	for route := range strings.SplitSeq(*ordinaryRoutesFlag, ",") {
		if fleetRouteTitles[fleetRoute(route)] == "" {
			t.Fatalf("-ordinary-routes: unknown route %q", route)
		}
		for group := range slices.Chunk(programs, together) {
			name := filepath.Base(group[0])
			if len(group) > 1 {
				name = "together"
			}
			t.Run(route+"/"+name, func(t *testing.T) { table += compareOrdinaryDays(t, fleetRoute(route), group, sizes) })
		}
	}
	fmt.Print(table)
}
