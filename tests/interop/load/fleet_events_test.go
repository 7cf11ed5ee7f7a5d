package load

// The planned and unplanned events of the fleet test.

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

const (
	// fleetFaultLength is how long a follower is frozen or a link is saturated. Sessions and requests can outlast it.
	fleetFaultLength = 4 * time.Second
	// frontRestart names the only event that needs gateways, proxies or replicas.
	frontRestart = "front-restart"
)

// bulkNeed says whether the bulk keys are written before an event.
type bulkNeed int

const (
	noBulk    bulkNeed = iota
	anyBulk            // The keys must exist.
	freshBulk          // The keys are written again, so that quiet watchers resume behind a long history.
)

type fleetEvent struct {
	name      string // for -fleet-events
	title     string // for the table
	isPlanned bool
	bulk      bulkNeed
	setup     fleetSetup
	run       func(*fleet, testing.TB)
}

// fleetEvents lists the events in the order in which they run. The reconnection spreads the clients evenly again, so
// that the frozen follower and the killed leader have their share.
var fleetEvents = []fleetEvent{
	{name: "none", title: "no event", isPlanned: true, run: func(*fleet, testing.TB) {}},
	{name: "restart", title: "rolling restart", isPlanned: true, bulk: freshBulk, run: (*fleet).restartMembers},
	{
		name: "move", title: "rolling move from etcd", isPlanned: true, bulk: freshBulk,
		setup: fleetSetup{firstProgram: "etcd"}, run: (*fleet).restartMembers,
	},
	{name: frontRestart, title: "rolling restart of the fronts", isPlanned: true, run: (*fleet).restartFronts},
	{name: "transfer", title: "leader transfer", isPlanned: true, run: (*fleet).transferLeader},
	{name: "replace", title: "replacing a member", isPlanned: true, bulk: anyBulk, run: (*fleet).replaceFollower},
	{name: "backup", title: "backup", isPlanned: true, bulk: anyBulk, run: (*fleet).backUp},
	{name: "defrag", title: "defragmentation", isPlanned: true, bulk: anyBulk, run: (*fleet).defragment},
	{name: "delete", title: "deleting the bulk keys", isPlanned: true, bulk: anyBulk, run: (*fleet).deleteBulk},
	{name: "reconnect", title: "all clients reconnect", run: (*fleet).reconnect},
	{name: "freeze", title: "frozen follower", run: (*fleet).freezeFollower},
	{name: "kill", title: "`kill -9` of the leader", run: (*fleet).killLeader},
	{name: "saturate", title: "saturated link", setup: fleetSetup{linkRate: 5_000_000}, run: (*fleet).saturateLink},
}

func (e fleetEvent) matches(name string) bool {
	return name == e.name || name == "planned" && e.isPlanned || name == "unplanned" && !e.isPlanned
}

func selectFleetEvents(t testing.TB, list string) []fleetEvent {
	names := strings.Split(list, ",")
	for _, name := range names {
		if !slices.ContainsFunc(fleetEvents, func(e fleetEvent) bool { return e.matches(name) }) {
			t.Fatalf("-fleet-events: unknown event %q; tests/interop/load/fleet.md lists the events", name)
		}
	}
	return slices.DeleteFunc(slices.Clone(fleetEvents), func(e fleetEvent) bool { return !slices.ContainsFunc(names, e.matches) })
}

func (f *fleet) restartMembers(t testing.TB) {
	for i := range f.cluster.Members {
		f.beforeRestart(t, i)
		f.terminate(t, f.cluster.Members[i])
		f.cluster.Exchange(t, i, f.cluster.program)
	}
}

func (f *fleet) restartFronts(t testing.TB) {
	for i, front := range f.cluster.fronts {
		f.beforeRestart(t, i)
		f.terminate(t, front.Server)
		front.Start(t)
	}
}

// terminate stops a process gracefully, and records how long that takes.
func (f *fleet) terminate(t testing.TB, s *harness.Server) {
	start := time.Now()
	f.dialer.setStopping(s.OwnEndpoint())
	defer f.dialer.setStopping("")
	harness.Fine(t, s.Cmd.Process.Signal(syscall.SIGTERM))
	select {
	case <-s.Exited:
	case <-time.After(f.plan.drain):
	}
	s.AwaitExit(t)
	f.tally.pause(stopPause, start)
}

// beforeRestart waits before the restart of the process with this position in a rolling restart.
func (f *fleet) beforeRestart(t testing.TB, position int) {
	if position > 0 {
		time.Sleep(f.plan.restartGap)
	}
	// On a slow machine, clients may still be logging in after the previous stop, and a failed login cancels a watch.
	if f.plan.isShort {
		harness.Until(t, "all watches have resumed", harness.Holds(func() bool {
			return !slices.ContainsFunc(f.watches, func(w *fleetWatch) bool { return !w.isConnected() })
		}))
	}
}

func (f *fleet) transferLeader(t testing.TB) { f.cluster.transferTo(t, fleetFollower) }

func (f *fleet) replaceFollower(t testing.TB) { f.cluster.replaceMember(t, fleetFollower) }

func (f *fleet) backUp(t testing.TB) {
	ctx, cancel := context.WithTimeout(f.ctx, harness.Patience)
	defer cancel()
	snapshot := harness.OK[*clientv3.SnapshotResponse](t)(f.cluster.admin().SnapshotWithVersion(ctx)).Snapshot
	defer snapshot.Close()
	if size := harness.OK[int64](t)(io.Copy(io.Discard, snapshot)); size < int64(f.plan.bulkKeys*bulkValueSize) {
		t.Errorf("the backup has only %d bytes", size)
	}
}

func (f *fleet) defragment(t testing.TB) {
	ctx, cancel := context.WithTimeout(f.ctx, harness.Patience)
	defer cancel()
	for _, s := range f.cluster.Members {
		harness.OK[*clientv3.DefragmentResponse](t)(f.cluster.admin().Defragment(ctx, s.OwnEndpoint()))
	}
}

func (f *fleet) deleteBulk(t testing.TB) {
	harness.OK[clientv3.OpResponse](t)(f.administer(clientv3.OpDelete(bulkPrefix, clientv3.WithPrefix())))
	f.hasBulk = false
}

func (f *fleet) reconnect(testing.TB) { f.dialer.closeAll() }

func (f *fleet) freezeFollower(t testing.TB) {
	follower := f.cluster.Members[fleetFollower]
	follower.Pause(t)
	time.Sleep(fleetFaultLength)
	harness.Fine(t, follower.Cmd.Process.Signal(syscall.SIGCONT))
	f.cluster.CaughtUp(t, fleetFollower)
}

func (f *fleet) killLeader(t testing.TB) {
	c := f.cluster
	victims := []*harness.Server{c.Members[fleetLeader]}
	if len(c.links) > 0 {
		// The peer port of a crashed member refuses connections, so its relay must not accept any.
		victims = append(victims, c.links[fleetLeader])
	}
	for _, s := range victims {
		harness.Fine(t, s.Cmd.Process.Kill())
	}
	c.Leader(t, fleetLeader)
	for _, s := range slices.Backward(victims) {
		s.AwaitExit(t)
		s.Start(t)
	}
	c.CaughtUp(t, fleetLeader)
}

// saturateLink keeps 4 MB of puts in flight, which the leader needs 1.6 s to send to both followers.
func (f *fleet) saturateLink(t testing.TB) {
	end, value := time.Now().Add(fleetFaultLength), strings.Repeat("x", 250_000)
	var writers sync.WaitGroup
	for i := range 16 {
		writers.Go(func() {
			for time.Now().Before(end) {
				if _, err := f.administer(clientv3.OpPut(fmt.Sprint(fleetPrefix, "large/", i), value)); err != nil {
					t.Errorf("saturating the link: %v", err)
					return
				}
			}
		})
	}
	writers.Wait()
	f.cluster.AllCaughtUp(t)
}
