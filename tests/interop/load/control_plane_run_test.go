package load

// The control plane test: Kubernetes with simulated nodes, on etch and on etcd. See tests/interop/load/control-plane.md.

import (
	"flag"
	"fmt"
	"os"
	"regexp"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"etch.test/interop/harness"
)

var (
	planeNodesFlag      = flag.Int("plane-nodes", 500, "the number of nodes of TestControlPlane")
	planePodsFlag       = flag.Int("plane-pods", 750, "the number of pods of TestControlPlane, a multiple of 50")
	planeCompactionFlag = flag.Duration("plane-compaction", 15*time.Second, "the API server's compaction interval in TestControlPlane")
	planeRestFlag       = flag.Duration("plane-rest", 3*time.Minute, "how long TestControlPlane measures the cluster at rest")
	planeProgramsFlag   = flag.String("plane-programs", "etch,etcd", "the stores of TestControlPlane")
)

func TestControlPlane(t *testing.T) {
	if testing.Short() || os.Getenv("ETCH_MEASURE") == "" {
		t.Skip("a measurement, which runs with ETCH_MEASURE=1 and without -short")
	}
	if *planeNodesFlag < 1 || *planePodsFlag < podsPerDeployment || *planePodsFlag%podsPerDeployment != 0 {
		t.Fatalf("-plane-nodes must be at least 1, and -plane-pods a positive multiple of %d", podsPerDeployment)
	}
	stores := strings.Split(*planeProgramsFlag, ",")
	for _, program := range stores {
		if harness.Programs[program] == "" {
			t.Fatalf("-plane-programs: unknown program %q", program)
		}
	}
	harness.Installed(t, "kube-scheduler")
	kwok := buildKwok(t)

	var table planeTable
	for _, program := range stores {
		table.addColumn(program)
		t.Run(program, func(t *testing.T) { startControlPlane(t, program, kwok, &table).run(t) })
	}
	fmt.Printf("\n%d nodes, %d pods, a compaction every %v, one member with mutual TLS, %d cores.\n\n%v\n",
		*planeNodesFlag, *planePodsFlag, *planeCompactionFlag, runtime.NumCPU(), &table)
}

// run gives the store its work, and fills in the store's column of the table.
func (p *controlPlane) run(t *testing.T) {
	p.addNodes(t, *planeNodesFlag)
	pods := *planePodsFlag
	deployments := pods / podsPerDeployment

	load := p.measure(t, "Load", func() {
		for number := range deployments {
			p.deploy(t, planeDeployment{number: number, replicas: 1, version: 1})
			p.deploy(t, planeDeployment{number: number, replicas: podsPerDeployment, version: 1})
		}
		for number := range deployments {
			p.deploy(t, planeDeployment{number: number, replicas: podsPerDeployment, version: 2})
		}
		p.awaitPods(t, pods)
	})
	if created := load.podsCreated; created != float64(2*pods) {
		t.Errorf("the work differs from the plan: %v pods were created, not %d", created, 2*pods)
	}
	p.reportDatabase(t)
	// A compaction removes the history before the previous compaction. The third interval lets the last compaction finish.
	p.measure(t, "Settling", func() { p.rest(t, *planeCompactionFlag*3) })
	p.measure(t, "At rest", func() { p.rest(t, *planeRestFlag) })

	for i, stop := range []struct {
		name   string
		signal syscall.Signal
	}{{"SIGTERM", syscall.SIGTERM}, {"SIGKILL", syscall.SIGKILL}} {
		p.requireNoStorageErrors(t, "before "+stop.name)
		p.restartStore(t, stop.name, stop.signal)
		// A rollout finishes only if the watches of all controllers work.
		p.deploy(t, planeDeployment{number: 0, replicas: podsPerDeployment, version: 3 + i})
		p.awaitPods(t, pods)
	}
	// A new API server lists all objects at once. The store must refuse none of those lists.
	start := time.Now()
	p.api.Restart(t)
	p.table.add("A restarted API server is ready after", "%.2f s", time.Since(start).Seconds())
	p.deploy(t, planeDeployment{number: 0, replicas: podsPerDeployment, version: 5})
	p.awaitPods(t, pods)
	if p.store.Program != "etcd" {
		if failures := p.storeMetric(t, "etch_overload_failures_total"); failures > 0 {
			t.Errorf("%v calls have failed in an overload", failures)
		}
	}
	p.requireNoStorageErrors(t, "after the restarts")
	p.reportPods(t)
	if p.storeMetric(t, "etcd_debugging_mvcc_compact_revision") <= 0 {
		t.Error("the API server has not compacted the store; a short run needs a shorter -plane-compaction")
	}
}

// rest adds no load for this time, and samples the store's memory.
func (p *controlPlane) rest(t testing.TB, duration time.Duration) {
	for end := time.Now().Add(duration); time.Now().Before(end); time.Sleep(planePollInterval) {
		p.sampleMemory(t)
	}
}

// restartStore restarts the store, and reports the time from the signal to each stage of the recovery.
func (p *controlPlane) restartStore(t *testing.T, name string, signal syscall.Signal) {
	const watchers = "etcd_debugging_mvcc_watcher_total"
	watchersBefore := p.storeMetric(t, watchers)
	before := p.readAPIMetrics(t)

	start := time.Now()
	p.store.Stop(t, signal)
	p.table.add(name+": the store has exited after", "%.2f s", time.Since(start).Seconds())
	p.store.Start(t)
	p.table.add(name+": the store is ready after", "%.2f s", time.Since(start).Seconds())

	stages := []struct {
		title   string
		try     func() error
		elapsed time.Duration
		err     error
	}{
		{title: "the API server is ready", try: func() error { return p.api.Call("GET", "/readyz", nil, nil) }},
		{title: "the API server serves a write", try: func() error {
			return p.api.Call("POST", "/api/v1/namespaces/default/configmaps", `{"metadata": {"generateName": "probe-"}}`, nil)
		}},
	}
	var probes sync.WaitGroup
	for i := range stages {
		stage := &stages[i]
		probes.Go(func() {
			stage.err = harness.RepeatFor(harness.Patience, 20*time.Millisecond, stage.try)
			stage.elapsed = time.Since(start)
		})
	}
	probes.Wait()
	for _, stage := range stages {
		harness.Fine(t, stage.err)
		p.table.add(name+": "+stage.title+" after", "%.2f s", stage.elapsed.Seconds())
	}
	p.await(t, "all watches are open again", func() error {
		if open := p.storeMetric(t, watchers); open < watchersBefore {
			return fmt.Errorf("%v of %v", open, watchersBefore)
		}
		return nil
	})
	p.table.add(name+": all watches are open after", "%.2f s", time.Since(start).Seconds())
	p.table.add(name+": watch caches that were reloaded", "%.0f", p.readAPIMetrics(t).cacheLoads-before.cacheLoads)

	expected := p.takeStorageErrors()
	t.Logf("%s: %d storage errors during the restart\n%s", name, len(expected), firstLines(expected))
}

// storageError matches the API server's log lines about a failed request or watch: those of its etcd client, those with
// an error from the store, and the warnings and errors of its storage layer.
var storageError = regexp.MustCompile(`"logger":"etcd-client"|etcdserver:|rpc error:|` +
	`^[EW]\d{4} .* (cacher|compact|delegator|feature_support_checker|stats|store|watch_cache|watcher)\.go:\d+\]`)

// takeStorageErrors returns the storage errors that the API server has logged since the previous call.
func (p *controlPlane) takeStorageErrors() (found []string) {
	log := p.api.Log.String()
	end := strings.LastIndexByte(log, '\n') + 1
	for line := range strings.Lines(log[p.checkedLogBytes:end]) {
		if storageError.MatchString(line) {
			found = append(found, line)
		}
	}
	p.checkedLogBytes = end
	return found
}

func (p *controlPlane) requireNoStorageErrors(t *testing.T, when string) {
	t.Helper()
	if found := p.takeStorageErrors(); len(found) > 0 {
		t.Errorf("the API server logged %d storage errors %s:\n%s", len(found), when, firstLines(found))
	}
}

func firstLines(lines []string) string { return strings.Join(lines[:min(len(lines), 10)], "") }
