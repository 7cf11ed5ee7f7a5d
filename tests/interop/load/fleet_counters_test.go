package load

// Tests of the fleet test itself: each counter moves when its fault is provoked.

import (
	"context"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"etch.test/interop/harness"
)

func TestFleetCountsProvokedFaults(t *testing.T) {
	t.Parallel()
	plan := shortFleetPlan()
	plan.clients = clientsPerContender * contendersPerLock
	f := startFleet(t, plan, startFleetCluster(t, plan, "etch", fleetSetup{}))
	admin, lock := f.cluster.admin(), f.locks[0]
	// expect waits for a counter to reach a value, and resets all counters.
	expect := func(kind countKind, want int) {
		t.Helper()
		count := 0
		harness.HoldsWithin(harness.Patience, func() bool {
			f.tally.with(func(r *fleetResult) { count = r.counts[kind] })
			return count >= want
		})
		row := fleetRow{event: fleetEvent{isPlanned: true}, fleetResult: f.tally.take()}
		if count < want || kind != failedRequests && !row.missesGoal() {
			t.Fatalf("%s: %d, want %d; misses the goal: %v\n%s", countTitles[kind], count, want, row.missesGoal(), row.describeCauses())
		}
	}

	harness.OK[*clientv3.LeaseRevokeResponse](t)(admin.Revoke(harness.Timeout(), f.sessions[plan.clients-1].current.Load().Lease()))
	f.settle(t, false)
	expect(lostLeases, 1)

	// The silent watchers resume at a compacted revision. Only now are all watches open, so the revision is chosen
	// anew: the first mark writes past the watches, and the second mark reads that revision.
	f.mark(t, false)
	f.mark(t, false)
	f.compact(t)
	f.reconnect(t)
	expect(canceledWatches, plan.clients/10)

	// A further contender keeps the lock, so no time for recovery would be long enough.
	holder := harness.OK[*concurrency.Session](t)(concurrency.NewSession(admin))
	release := harness.OK[clientv3.Op](t)(lock.acquire(holder))
	lock.enter(holder)
	f.plan.recovery = 0
	f.settle(t, false)
	expect(stuckLocks, 1)

	// The holder loses its key without knowing.
	harness.OK[clientv3.OpResponse](t)(f.administer(release))
	expect(locksHeldTwice, 1)

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	f.running.Go(func() {
		f.request(ctx, "put", func(ctx context.Context) error {
			_, err := f.watches[0].client.Put(ctx, "/forbidden", "")
			return err
		})
	})
	expect(failedRequests, 3)

	// A watcher that never receives anything.
	deaf := &fleet{plan: f.plan, cluster: f.cluster, ctx: f.ctx}
	deaf.watches = []*fleetWatch{{fleet: deaf, prefix: watchedPrefix + "deaf/"}}
	deaf.settle(t, false)
	if deaf.tally.take().counts[missedEvents] == 0 {
		t.Error("an event that never arrived was not counted")
	}
}

func TestFleetCountsGapsAndRepetitions(t *testing.T) {
	w := &fleetWatch{fleet: &fleet{}}
	for _, step := range []struct{ version, missed int }{{1, 0}, {2, 0}, {5, 2}, {5, 1}, {6, 0}} {
		w.receive(&mvccpb.KeyValue{Version: int64(step.version), Value: []byte(timedValue(8))})
		if missed := w.fleet.tally.take().counts[missedEvents]; missed != step.missed {
			t.Errorf("version %d: %d missed events, want %d", step.version, missed, step.missed)
		}
	}
}

func TestFleetReportsASlowGenerator(t *testing.T) {
	for load, want := range map[generatorLoad]string{
		{lag: time.Millisecond, cpu: 0.1}: "| 1500 | - | 1 | 0 | 10% | 0% |  |",
		{lag: time.Second, cpu: 0.1}:      "| (1500) | - | 1000 | 0 | 10% | 0% | generator was a bottleneck |",
		{lag: time.Millisecond, cpu: 0.9}: "| 1500 | - | 1 | 0 | 90% | 0% | generator was a bottleneck |",
	} {
		row := fleetRow{isFinished: true, load: load}
		row.pauses[eventPause] = 1500 * time.Millisecond
		if !strings.HasSuffix(row.String(), want) {
			t.Errorf("%v does not end with %s", row, want)
		}
	}
}
