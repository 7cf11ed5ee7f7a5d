package load

// The clients of the endurance test that stay for the whole run: one writer, and a resident at each process.

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"etch.test/interop/harness"
)

const (
	// Each write increments the counter and overwrites one of the live keys, so the counter determines all live data.
	livePrefix     = fleetPrefix + "live/"
	liveCounter    = livePrefix + "counter"
	liveKeys       = 50
	writesPerRound = 40
	// residentLock is held by the residents' keys for the whole run.
	residentLock = fleetPrefix + "residents"
	residentTTL  = 300
)

// liveEntry returns the key and the value of the nth write. A value has up to 20 kB.
func liveEntry(n int64) (key, value string) {
	return fmt.Sprint(livePrefix, n%liveKeys), strings.Repeat(fmt.Sprintf("%010d", n), 1+int(n%liveKeys)*40)
}

// liveData returns all live keys after a number of writes.
func liveData(writes int64) map[string]string {
	data := map[string]string{liveCounter: fmt.Sprint(writes)}
	for n := max(1, writes-liveKeys+1); n <= writes; n++ {
		key, value := liveEntry(n)
		data[key] = value
	}
	return data
}

type enduranceLoad struct {
	cluster   *enduranceCluster
	residents []*resident
	writes    atomic.Int64 // the last acknowledged value of the counter
	visitors  atomic.Int64

	mu                     sync.Mutex
	completed, interrupted map[string]int // visits, by process and kind
}

// resident keeps a connection, a lease and a watch of the counter.
type resident struct {
	*clientv3.Client
	title string
	seen  atomic.Int64 // the value of the counter in the last event
}

func startEnduranceLoad(t testing.TB, c *enduranceCluster) *enduranceLoad {
	l := &enduranceLoad{cluster: c, completed: map[string]int{}, interrupted: map[string]int{}}
	l.increment(t)
	var running sync.WaitGroup
	for _, p := range c.processes {
		r := &resident{Client: harness.OpenClient(t, c.loginConfig(t.Context(), p, c.user(0))), title: p.title}
		lease := harness.OK[*clientv3.LeaseGrantResponse](t)(r.Grant(harness.Timeout(), residentTTL)).ID
		put := harness.OK[*clientv3.PutResponse](t)(r.Put(harness.Timeout(), r.key(), "", clientv3.WithLease(lease)))
		harness.OK[<-chan *clientv3.LeaseKeepAliveResponse](t)(r.KeepAlive(t.Context(), lease))
		r.seen.Store(l.writes.Load())
		running.Go(func() { r.follow(continuingTest{t, "the resident at " + p.title}, put.Header.Revision) })
		l.residents = append(l.residents, r)
	}
	t.Cleanup(running.Wait)
	return l
}

func (c *enduranceCluster) loginConfig(ctx context.Context, p enduranceProcess, user string, options ...grpc.DialOption) clientv3.Config {
	return clientv3.Config{
		Endpoints: []string{p.OwnEndpoint()}, TLS: c.clientTLS, Username: user, Password: fleetPassword,
		Context: ctx, DialTimeout: harness.Patience, Logger: zap.NewNop(), DialOptions: options,
	}
}

func (r *resident) key() string { return residentLock + "/" + r.title }

// follow checks that each value of the counter arrives once and in order. Only a reported compaction excuses a gap.
func (r *resident) follow(t testing.TB, revision int64) {
	maySkip := false
	for harness.SleepWhileActive(t.Context(), 100*time.Millisecond) {
		for response := range r.Watch(t.Context(), liveCounter, clientv3.WithRev(revision+1)) {
			if response.CompactRevision > revision+1 {
				revision, maySkip = response.CompactRevision-1, true
			}
			for _, event := range response.Events {
				got, want := event.Kv.Version, r.seen.Load()+1
				if got < want || got > want && !maySkip || string(event.Kv.Value) != fmt.Sprint(got) {
					t.Errorf("got the event %v, want the value %d", event, want)
				}
				r.seen.Store(got)
				revision, maySkip = event.Kv.ModRevision, false
			}
		}
	}
}

// write makes the writes of one round.
func (l *enduranceLoad) write(t testing.TB) {
	ticks := time.Tick(*enduranceRoundFlag / writesPerRound)
	for range writesPerRound {
		<-ticks
		l.increment(t)
	}
}

// increment makes the next write exactly once, even if an attempt has an unknown outcome.
func (l *enduranceLoad) increment(t testing.TB) {
	n, attempts := l.writes.Load()+1, 0
	// All later checks need the outcome of this write, so the writer outlasts a long stall of the machine.
	harness.Fine(t, harness.RepeatFor(10*harness.Patience, 100*time.Millisecond, func() error {
		attempts++
		response, err := l.cluster.admins[n%faultyMember].Txn(harness.Timeout()).
			If(clientv3.Compare(clientv3.Version(liveCounter), "=", n-1)).
			Then(clientv3.OpPut(liveCounter, fmt.Sprint(n)), clientv3.OpPut(liveEntry(n))).
			Else(clientv3.OpGet(liveCounter)).Commit()
		if err == nil && !response.Succeeded {
			found := counterIn(response.Responses[0].GetResponseRange().Kvs)
			if found != n || attempts == 1 {
				t.Errorf("attempt %d of write %d has found the counter at %d", attempts, n, found)
			}
			n = found
		}
		return err
	}))
	l.writes.Store(n)
}

// counterIn returns the value of the counter in the response to a read of that key, or 0 if there is none.
func counterIn(kvs []*mvccpb.KeyValue) (n int64) {
	if len(kvs) == 1 {
		n, _ = strconv.ParseInt(string(kvs[0].Value), 10, 64)
	}
	return n
}

func readPrefix(t testing.TB, client *clientv3.Client, prefix string) map[string]string {
	data := map[string]string{}
	harness.Until(t, "reading "+prefix, func() error {
		response, err := client.Get(harness.Timeout(), prefix, clientv3.WithPrefix())
		if err == nil {
			for _, kv := range response.Kvs {
				data[string(kv.Key)] = string(kv.Value)
			}
		}
		return err
	})
	return data
}

// checkResidents waits until all residents have the last event. One resident then reads all live data.
func (l *enduranceLoad) checkResidents(t testing.TB, round int) {
	for _, r := range l.residents {
		if !harness.HoldsWithin(harness.Patience, func() bool { return r.seen.Load() >= l.writes.Load() }) {
			t.Errorf("the watch at %s has seen %d of %d writes", r.title, r.seen.Load(), l.writes.Load())
		}
	}
	r := l.residents[round%len(l.residents)]
	if data := readPrefix(t, r.Client, livePrefix); !maps.Equal(data, liveData(l.writes.Load())) {
		t.Errorf("%s has wrong data after %d writes: %.20q", r.title, l.writes.Load(), data)
	}
}

// checkFinalData checks that exactly the live keys and the residents' keys remain, in each process and in the archive.
func (l *enduranceLoad) checkFinalData(t testing.TB) {
	c, want := l.cluster, liveData(l.writes.Load())
	for _, r := range l.residents {
		want[r.key()] = ""
	}
	harness.Fine(t, harness.RepeatFor(2*harness.Patience, time.Second, func() error {
		response, err := c.admin().Leases(harness.Timeout())
		if err == nil && len(response.Leases) != len(l.residents) {
			return fmt.Errorf("%d leases remain, and the residents had %d", len(response.Leases), len(l.residents))
		}
		return err
	}))
	for _, r := range l.residents {
		if data := readPrefix(t, r.Client, fleetPrefix); !maps.Equal(data, want) {
			t.Errorf("%s has wrong data: %.40q", r.title, data)
		}
	}
	if alarms := harness.OK[*clientv3.AlarmResponse](t)(c.admin().AlarmList(harness.Timeout())).Alarms; len(alarms) > 0 {
		t.Errorf("the cluster has alarms: %v", alarms)
	}
	c.archive.Reaches(t, c.Status(t, c.admin(), fleetLeader).Header.Revision)
	if data := harness.KeysInSnapshot(t, c.archive.Restore(t, "latest")); !maps.Equal(data, want) {
		t.Errorf("the archive has wrong data: %.40q", data)
	}
}

// changeUsers repeats a change of the users until it succeeds, or fails with the error that says that it is already done.
func changeUsers(t testing.TB, alreadyDone error, change func() (any, error)) {
	harness.Until(t, "changing the users", func() error {
		if _, err := change(); !errors.Is(err, alreadyDone) {
			return err
		}
		return nil
	})
}

// addGuest adds a user, and returns the function that deletes the user.
func (c *enduranceCluster) addGuest(t testing.TB, user string) (remove func()) {
	changeUsers(t, rpctypes.ErrUserAlreadyExist, func() (any, error) { return c.admin().UserAdd(harness.Timeout(), user, fleetPassword) })
	changeUsers(t, nil, func() (any, error) { return c.admin().UserGrantRole(harness.Timeout(), user, "fleet") })
	return func() {
		changeUsers(t, rpctypes.ErrUserNotFound, func() (any, error) { return c.admin().UserDelete(harness.Timeout(), user) })
	}
}
