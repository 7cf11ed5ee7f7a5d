package load

// The fleet as a whole: connecting the clients, the writers beside them, and the check after each event.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"etch.test/interop/harness"
)

const (
	fleetPrefix   = "/fleet/"
	bulkPrefix    = fleetPrefix + "bulk/"
	watchedPrefix = fleetPrefix + "watched/"
	servicePrefix = fleetPrefix + "services/"

	bulkBatch, bulkValueSize = 500, 256
	fleetRequestTimeout      = 5 * time.Second
)

var fleetValueSizes = []int{256, 256, 256, 256, 1000, 1000, 4000, 12_000}

type fleet struct {
	plan      fleetPlan
	cluster   *fleetCluster
	endpoints []string
	ctx       context.Context
	running   sync.WaitGroup
	dialer    fleetDialer
	tally     fleetTally

	watches  []*fleetWatch
	sessions []*fleetSession
	locks    []*fleetLock
	probes   []*fleetProbe

	hasBulk   bool
	compactTo int64 // the revision at the end of the previous event
}

// newFleet returns a fleet without clients. The fleet stops with the test.
func newFleet(t testing.TB, plan fleetPlan, c *fleetCluster) *fleet {
	f := &fleet{plan: plan, cluster: c, endpoints: c.clientEndpoints(), ctx: t.Context(), dialer: fleetDialer{slots: map[string]chan struct{}{}}}
	t.Cleanup(f.running.Wait)
	return f
}

// startFleet returns when every client has its watch and its session.
func startFleet(t testing.TB, plan fleetPlan, c *fleetCluster) *fleet {
	start := time.Now()
	f := newFleet(t, plan, c)
	f.watches, f.sessions = make([]*fleetWatch, plan.clients), make([]*fleetSession, plan.clients)
	for i := range plan.locks() {
		f.locks = append(f.locks, &fleetLock{fleet: f, prefix: fmt.Sprint(fleetPrefix, "locks/", i), isElection: i%2 == 1})
	}
	harness.Fine(t, forEachIndex(plan.clients, plan.starting, func(i int) error { return f.addClient(t, i) }))
	for i := range plan.writers {
		f.addWriter(t, i)
	}
	t.Logf("%d clients connected in %.1f s", plan.clients, time.Since(start).Seconds())
	f.mark(t, false)
	return f
}

// forEachIndex calls work for 0 to count-1 on several goroutines, and returns one of the errors.
func forEachIndex(count, goroutines int, work func(int) error) error {
	var next atomic.Int64
	var running sync.WaitGroup
	errs := make([]error, goroutines)
	for g := range goroutines {
		running.Go(func() {
			for i := int(next.Add(1)); i <= count && errs[g] == nil; i = int(next.Add(1)) {
				errs[g] = work(i - 1)
			}
		})
	}
	running.Wait()
	return cmp.Or(errs...)
}

// connect creates a client and logs it in. Each client prefers another endpoint.
func (f *fleet) connect(t testing.TB, i int, options ...grpc.DialOption) (client *clientv3.Client, err error) {
	first := i % len(f.endpoints)
	config := clientv3.Config{
		Endpoints: slices.Concat(f.endpoints[first:], f.endpoints[:first]),
		TLS:       f.cluster.clientTLS,
		Context:   f.ctx, DialTimeout: harness.Patience, Logger: zap.NewNop(),
		DialOptions: append(options,
			grpc.WithContextDialer(f.dialer.dial), grpc.WithReadBufferSize(4<<10), grpc.WithWriteBufferSize(4<<10)),
	}
	if f.plan.users > 0 {
		config.Username, config.Password = f.cluster.user(i), fleetPassword
	}
	ctx, cancel := context.WithTimeout(f.ctx, harness.Patience)
	defer cancel()
	f.request(ctx, "first login", func(context.Context) error {
		client, err = clientv3.New(config)
		return err
	})
	if err == nil {
		t.Cleanup(func() { client.Close() })
	}
	return client, err
}

func (f *fleet) addClient(t testing.TB, i int) error {
	watch := &fleetWatch{fleet: f, prefix: fmt.Sprintf("%s%05d/", watchedPrefix, i), isSilent: (i+1)%clientsPerSilentWatch == 0}
	session := &fleetSession{fleet: f}
	options := []grpc.DialOption{grpc.WithChainStreamInterceptor(observeStreams(session, watch))}
	if !f.plan.usesAllEndpoints(i) {
		// Without clientv3's service config, gRPC connects only to the first endpoint that answers.
		options = append(options, grpc.WithDisableServiceConfig())
	}
	client, err := f.connect(t, i, options...)
	if err != nil {
		return fmt.Errorf("connecting client %d: %w", i, err)
	}
	session.client, watch.client = client, client
	if lock := i / contendersPerLock; lock < len(f.locks) {
		session.lock = f.locks[lock]
	}
	f.watches[i], f.sessions[i] = watch, session
	f.running.Go(watch.run)
	f.running.Go(session.run)
	if !harness.HoldsWithin(harness.Patience, func() bool { return watch.isOpen.Load() && session.hasRenewedSince(time.Time{}) }) {
		return fmt.Errorf("client %d has no watch or no session (watch open: %v)\n%s", i, watch.isOpen.Load(), f.tally.take().describeCauses())
	}
	return nil
}

// fleetDialer limits the clients' handshakes, and keeps track of their connections in order to break them.
type fleetDialer struct {
	mu    sync.Mutex
	conns []net.Conn
	slots map[string]chan struct{} // by address
	// stopping is the address of the process that is stopping. It makes new connections wait, so they take no slot.
	stopping string
}

func (d *fleetDialer) setStopping(address string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.stopping = address
}

// slotsFor returns the semaphore for a handshake with an address.
func (d *fleetDialer) slotsFor(address string) chan struct{} {
	d.mu.Lock()
	defer d.mu.Unlock()
	if address == d.stopping {
		return make(chan struct{}, 1)
	}
	if d.slots[address] == nil {
		d.slots[address] = make(chan struct{}, handshakesPerAddress)
	}
	return d.slots[address]
}

func (d *fleetDialer) dial(ctx context.Context, address string) (net.Conn, error) {
	slots := d.slotsFor(address)
	select {
	case slots <- struct{}{}:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	release := sync.OnceFunc(func() { <-slots })
	// A process that has begun to stop meanwhile would hold the slot for a second.
	if d.slotsFor(address) != slots {
		release()
	}
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		release()
		return nil, err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.conns = append(d.conns, conn)
	return &limitedHandshake{Conn: conn, release: release}, nil
}

func (d *fleetDialer) closeAll() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, conn := range d.conns {
		// Close would wait for the reading goroutine of each connection in turn. gRPC closes after the failed read.
		// CloseWrite would be no fault: etch takes it for a gateway's drain, and sends progress notifications.
		conn.SetReadDeadline(time.Now())
	}
	d.conns = nil
}

// request repeats a request until it succeeds, as an application would, and counts each failure. It returns false if
// the context ends first.
func (f *fleet) request(ctx context.Context, name string, send func(context.Context) error) bool {
	for backoff := harness.ShortBackoff; ; backoff = min(2*backoff, time.Second) {
		attempt, cancel := context.WithTimeout(ctx, fleetRequestTimeout)
		err := send(attempt)
		cancel()
		if err == nil || ctx.Err() != nil {
			return err == nil
		}
		f.tally.add(failedRequests, 1, fmt.Sprint(name, ": ", err))
		harness.SleepWhileActive(ctx, backoff)
	}
}

// fleetProbe is a loop of gets or puts.
type fleetProbe struct {
	kind    pauseKind
	started atomic.Pointer[time.Time] // the start of the latest request
}

// addWriter starts a client that writes and reads the keys of every second watcher, through all endpoints in turn.
func (f *fleet) addWriter(t testing.TB, i int) {
	client := harness.OK[*clientv3.Client](t)(f.connect(t, i))
	loop := func(name string, kind pauseKind, newOp func(key string, size int) clientv3.Op) {
		probe, random := &fleetProbe{kind: kind}, rand.New(rand.NewPCG(uint64(i), uint64(kind)))
		probe.started.Store(new(time.Now()))
		f.probes = append(f.probes, probe)
		f.running.Go(func() {
			// The writers take turns, so that a short pause does not fall between two rounds of requests.
			time.Sleep(f.plan.pace - time.Since(fleetEpoch)%f.plan.pace + f.plan.pace*time.Duration(i)/time.Duration(f.plan.writers))
			for pace := time.Tick(f.plan.pace); f.ctx.Err() == nil; <-pace {
				key := f.watches[2*random.IntN(len(f.watches)/2)].key()
				size, start := fleetValueSizes[random.IntN(len(fleetValueSizes))], time.Now()
				probe.started.Store(&start)
				f.request(f.ctx, name, func(ctx context.Context) error {
					_, err := client.Do(ctx, newOp(key, size))
					return err
				})
				f.tally.pause(kind, start)
			}
		})
	}
	loop("get", getPause, func(key string, _ int) clientv3.Op { return clientv3.OpGet(key) })
	loop("put", putPause, func(key string, size int) clientv3.Op { return clientv3.OpPut(key, timedValue(size)) })
}

// administer sends a request of the test itself. Failures count like those of a client.
func (f *fleet) administer(op clientv3.Op) (response clientv3.OpResponse, err error) {
	ctx, cancel := context.WithTimeout(f.ctx, harness.Patience)
	defer cancel()
	f.request(ctx, "administrator", func(ctx context.Context) error {
		response, err = f.cluster.admin().Do(ctx, op)
		return err
	})
	return response, err
}

func (f *fleet) list(t testing.TB, prefix string) *clientv3.GetResponse {
	return harness.OK[clientv3.OpResponse](t)(f.administer(clientv3.OpGet(prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly()))).Get()
}

// writeBulk writes keys that no client watches.
func (f *fleet) writeBulk(t testing.TB) {
	value := strings.Repeat("x", bulkValueSize)
	harness.Fine(t, forEachIndex(f.plan.bulkKeys/bulkBatch, 2, func(batch int) error {
		var puts []clientv3.Op
		for i := range bulkBatch {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("%s%06d", bulkPrefix, batch*bulkBatch+i), value))
		}
		_, err := f.administer(clientv3.OpTxn(nil, puts, nil))
		return err
	}))
	f.cluster.AllCaughtUp(t)
	f.hasBulk = true
}

// compact starts a compaction, whose work overlaps the event. The revision does not depend on a clock, so a slow program
// does not lose more history than a fast one. Only silent watchers have had no event since that revision.
func (f *fleet) compact(t testing.TB) {
	harness.Unhealthy(t, "compacting", func() error {
		_, err := f.cluster.admin().Compact(harness.Timeout(), f.compactTo)
		if errors.Is(err, rpctypes.ErrCompacted) {
			return nil // The answer to an earlier call was lost.
		}
		return err
	})
	f.cluster.AllCaughtUp(t)
}

// mark writes to the key of each watcher, and then makes each watcher expect all versions of its key so far.
func (f *fleet) mark(t testing.TB, includeSilent bool) {
	f.compactTo = harness.OK[clientv3.OpResponse](t)(f.administer(clientv3.OpGet(fleetPrefix))).Get().Header.Revision
	// 1,000 events a second, because a burst would delay the load generator.
	batches, pace := slices.Collect(slices.Chunk(f.watches, 20)), time.Tick(20*time.Millisecond)
	harness.Fine(t, forEachIndex(len(batches), 8, func(i int) error {
		<-pace
		var puts []clientv3.Op
		for _, w := range batches[i] {
			if includeSilent || !w.isSilent {
				puts = append(puts, clientv3.OpPut(w.key(), timedValue(256)))
			}
		}
		_, err := f.administer(clientv3.OpTxn(nil, puts, nil))
		return err
	}))
	versions := map[string]int64{}
	for _, kv := range f.list(t, watchedPrefix).Kvs {
		versions[string(kv.Key)] = kv.Version
	}
	for _, w := range f.watches {
		w.expected = versions[w.key()]
	}
}

// endUnregisteredSessions ends each session whose key is gone. Its client would notice only at the next renewal.
func (f *fleet) endUnregisteredSessions(t testing.TB) {
	var before []*registration
	for _, s := range f.sessions {
		before = append(before, s.current.Load())
	}
	exists := map[string]bool{}
	for _, kv := range f.list(t, servicePrefix).Kvs {
		exists[string(kv.Key)] = true
	}
	for _, r := range before {
		if r != nil && !exists[r.key] {
			r.Orphan()
		}
	}
}

// settle waits until every watch, session, lock and writer has shown that it works, and counts those that do not.
func (f *fleet) settle(t testing.TB, isLast bool) {
	start := time.Now()
	for _, l := range f.locks {
		l.acquisitions.Store(0)
	}
	f.mark(t, isLast)
	f.endUnregisteredSessions(t)
	deadline := time.Now().Add(f.plan.recovery)
	recovers := func(condition func() bool) bool { return harness.HoldsWithin(time.Until(deadline), condition) }

	for _, w := range f.watches {
		if !recovers(w.hasCaughtUp) {
			w.giveUp()
		}
	}
	for _, l := range f.locks {
		// Contenders are served in order, so each of them has a turn.
		if !recovers(func() bool { return l.acquisitions.Load() >= contendersPerLock }) {
			f.tally.add(stuckLocks, 1, "a contender had no turn")
		}
	}
	for _, p := range f.probes {
		if !recovers(func() bool { return p.started.Load().After(start) }) {
			f.tally.pause(p.kind, *p.started.Load())
			f.tally.markUnrecovered("a writer's request has not succeeded")
		}
	}
	since := start
	if f.plan.isShort && !isLast {
		since = time.Time{}
	}
	for _, s := range f.sessions {
		if !recovers(func() bool { return s.hasRenewedSince(since) }) {
			f.tally.markUnrecovered("a client has no working session")
		}
	}
}
