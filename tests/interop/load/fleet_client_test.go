package load

// What each client of the fleet does: it watches a prefix, holds a session, and may compete for a lock.

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc"

	"etch.test/interop/harness"
)

const (
	clientsPerContender   = 10
	contendersPerLock     = 4
	clientsPerSilentWatch = 10
	lockHoldTime          = time.Second
	// renewalPollInterval is how often clientv3 looks for leases that are due for renewal.
	renewalPollInterval = 500 * time.Millisecond
)

// fleetEpoch is the origin of the monotonic times in values.
var fleetEpoch = time.Now()

// timedValue returns a value that starts with the current time.
func timedValue(size int) string {
	value := make([]byte, size)
	binary.BigEndian.PutUint64(value, uint64(time.Since(fleetEpoch)))
	return string(value)
}

func timeOfValue(value []byte) time.Time {
	return fleetEpoch.Add(time.Duration(binary.BigEndian.Uint64(value)))
}

// fleetWatch watches a prefix with one key. The versions of the key must arrive in order and without a gap.
type fleetWatch struct {
	fleet    *fleet
	client   *clientv3.Client
	prefix   string
	isSilent bool // The key is not written until the last event is over.
	isOpen   atomic.Bool
	stream   atomic.Pointer[observedWatchStream] // nil while clientv3 is resuming the watch
	expected int64                               // the version that fleet.settle waits for

	mu      sync.Mutex
	seen    int64 // the latest version that has arrived
	counted int64 // the latest version that was counted as missed
}

func (w *fleetWatch) key() string { return w.prefix + "key" }

func (w *fleetWatch) isConnected() bool { return w.isOpen.Load() && w.stream.Load() != nil }

// run reads the key and watches from there. It starts over when the watch is canceled.
func (w *fleetWatch) run() {
	f := w.fleet
	for backoff := harness.ShortBackoff; ; backoff = min(2*backoff, time.Second) {
		var current *clientv3.GetResponse
		if !f.request(f.ctx, "get before a watch", func(ctx context.Context) (err error) {
			current, err = w.client.Get(ctx, w.key())
			return err
		}) {
			return
		}
		for _, kv := range current.Kvs {
			w.skipTo(kv)
		}
		err := w.follow(current.Header.Revision + 1)
		if f.ctx.Err() != nil {
			return
		}
		if w.isOpen.Load() {
			f.tally.add(canceledWatches, 1, fmt.Sprint(err))
			w.isOpen.Store(false)
			backoff = harness.ShortBackoff
		} else {
			f.tally.add(failedRequests, 1, fmt.Sprint("watch: ", err))
		}
		harness.SleepWhileActive(f.ctx, backoff)
	}
}

// follow receives events until the watch ends, and returns the reason.
func (w *fleetWatch) follow(revision int64) error {
	ctx, cancel := context.WithCancel(w.fleet.ctx)
	defer cancel()
	for response := range w.client.Watch(ctx, w.prefix, clientv3.WithPrefix(), clientv3.WithRev(revision), clientv3.WithCreatedNotify()) {
		if err := response.Err(); err != nil {
			return err
		}
		w.isOpen.Store(true)
		for _, event := range response.Events {
			w.receive(event.Kv)
		}
	}
	return errors.New("closed without a reason")
}

// skipTo accepts a version from a get. The versions before it are not missed, because the client knows of the gap.
func (w *fleetWatch) skipTo(kv *mvccpb.KeyValue) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if kv.Version > w.seen {
		w.seen = kv.Version
		w.fleet.tally.pause(eventPause, timeOfValue(kv.Value))
	}
}

func (w *fleetWatch) receive(kv *mvccpb.KeyValue) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if kv.Version <= w.seen {
		w.fleet.tally.add(missedEvents, 1, "repeated or out of order")
		return
	}
	w.countMissing(kv.Version-1, "skipped")
	w.seen = kv.Version
	w.fleet.tally.pause(eventPause, timeOfValue(kv.Value))
}

// countMissing counts each version up to the given one that has not arrived. The caller holds the mutex.
func (w *fleetWatch) countMissing(version int64, cause string) {
	if missing := version - max(w.seen, w.counted); missing > 0 {
		w.fleet.tally.add(missedEvents, int(missing), cause)
		w.counted = version
	}
}

func (w *fleetWatch) hasCaughtUp() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.seen >= w.expected && w.isConnected()
}

// giveUp counts the expected versions that have not arrived.
func (w *fleetWatch) giveUp() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.countMissing(w.expected, "not delivered in the time for recovery")
	if !w.isConnected() {
		w.fleet.tally.markUnrecovered("a client has no watch")
	}
}

// registration is a session and the key that is attached to its lease.
type registration struct {
	*concurrency.Session
	key string
}

// fleetSession holds a session, and replaces the session when it is lost.
type fleetSession struct {
	fleet   *fleet
	client  *clientv3.Client
	lock    *fleetLock // nil for most clients
	current atomic.Pointer[registration]

	mu      sync.Mutex
	renewed time.Time // when the latest renewal was answered
	// due is when the oldest unanswered renewal was sent, or when clientv3 would send the next one if it had a stream.
	due time.Time
}

func (s *fleetSession) run() {
	f := s.fleet
	for f.request(f.ctx, "new session", s.register) {
		session := s.current.Load().Session
		if s.lock != nil {
			f.running.Go(func() { s.lock.compete(session) })
		}
		<-session.Done()
		if f.ctx.Err() != nil {
			return
		}
		f.tally.add(lostLeases, 1, "the session ended")
		s.endRenewal(false)
	}
}

func (s *fleetSession) register(ctx context.Context) error {
	lease, err := s.client.Grant(ctx, int64(s.fleet.plan.ttl.Seconds()))
	if err != nil {
		return err
	}
	key := fmt.Sprint(servicePrefix, lease.ID)
	if _, err := s.client.Put(ctx, key, "up", clientv3.WithLease(lease.ID)); err != nil {
		return err
	}
	session, err := concurrency.NewSession(s.client, concurrency.WithLease(lease.ID))
	if err == nil {
		s.current.Store(&registration{session, key})
	}
	return err
}

func (s *fleetSession) hasRenewedSince(since time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	current := s.current.Load()
	return current != nil && current.Ctx().Err() == nil && s.renewed.After(since)
}

func (s *fleetSession) startRenewal() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if now := time.Now(); s.due.IsZero() || now.Before(s.due) {
		s.due = now
	}
}

func (s *fleetSession) endRenewal(isRenewed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.due.IsZero() {
		s.fleet.tally.pause(renewalPause, s.due)
	}
	if !s.renewed.IsZero() {
		s.fleet.tally.pause(renewalGap, s.renewed)
	}
	s.renewed, s.due = time.Time{}, time.Time{}
	if isRenewed {
		s.renewed = time.Now()
		s.due = s.renewed.Add(s.fleet.plan.ttl/3 + renewalPollInterval)
	}
}

// observeStreams returns a gRPC interceptor that sees what clientv3 does by itself: renewing leases and resuming watches.
func observeStreams(s *fleetSession, w *fleetWatch) grpc.StreamClientInterceptor {
	return func(
		ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		stream, err := open(ctx, desc, conn, method, options...)
		switch {
		case err == nil && desc.StreamName == "LeaseKeepAlive":
			stream = renewalStream{stream, s}
		case err == nil && desc.StreamName == "Watch":
			stream = &observedWatchStream{stream, w}
		}
		return stream, err
	}
}

type observedWatchStream struct {
	grpc.ClientStream
	watch *fleetWatch
}

func (o *observedWatchStream) RecvMsg(response any) error {
	err := o.ClientStream.RecvMsg(response)
	if err == nil {
		o.watch.stream.Store(o)
	} else {
		o.watch.stream.CompareAndSwap(o, nil)
	}
	return err
}

type renewalStream struct {
	grpc.ClientStream
	session *fleetSession
}

func (r renewalStream) SendMsg(request any) error {
	r.session.startRenewal()
	return r.ClientStream.SendMsg(request)
}

func (r renewalStream) RecvMsg(response any) error {
	err := r.ClientStream.RecvMsg(response)
	if err == nil {
		r.session.endRenewal(response.(*pb.LeaseKeepAliveResponse).TTL > 0)
	}
	return err
}

// fleetLock is a mutex or an election, and knows which sessions believe that they hold it.
type fleetLock struct {
	fleet        *fleet
	prefix       string
	isElection   bool
	acquisitions atomic.Int64

	mu      sync.Mutex
	holders []*concurrency.Session
}

// compete acquires, holds and releases the lock until the session ends.
func (l *fleetLock) compete(session *concurrency.Session) {
	f, ctx := l.fleet, session.Ctx()
	var release clientv3.Op
	// Waiting for a lock has no timeout.
	for f.request(ctx, "lock", func(context.Context) (err error) {
		release, err = l.acquire(session)
		return err
	}) {
		l.enter(session)
		harness.SleepWhileActive(ctx, lockHoldTime)
		l.leave(session)
		f.request(ctx, "unlock", func(ctx context.Context) error {
			_, err := session.Client().Do(ctx, release)
			return err
		})
	}
}

// acquire waits for the lock, and returns the request that releases it. That request is safe to repeat. Resign does
// nothing after a failure, and an Unlock that timed out could still delete the key of the next acquisition.
func (l *fleetLock) acquire(session *concurrency.Session) (release clientv3.Op, err error) {
	var key string
	var isOwner clientv3.Cmp
	if l.isElection {
		election := concurrency.NewElection(session, l.prefix)
		err = election.Campaign(session.Ctx(), "candidate")
		key, isOwner = election.Key(), clientv3.Compare(clientv3.CreateRevision(election.Key()), "=", election.Rev())
	} else {
		mutex := concurrency.NewMutex(session, l.prefix)
		err = mutex.Lock(session.Ctx())
		key, isOwner = mutex.Key(), mutex.IsOwner()
	}
	return clientv3.OpTxn([]clientv3.Cmp{isOwner}, []clientv3.Op{clientv3.OpDelete(key)}, nil), err
}

func (l *fleetLock) enter(session *concurrency.Session) {
	l.mu.Lock()
	defer l.mu.Unlock()
	isActive := func(s *concurrency.Session) bool { return s.Ctx().Err() == nil }
	if other := slices.IndexFunc(l.holders, isActive); other >= 0 && isActive(session) {
		l.fleet.tally.add(locksHeldTwice, 1, l.explainOverlap(l.holders[other], session))
	}
	l.holders = append(l.holders, session)
	l.acquisitions.Add(1)
}

// explainOverlap asks the cluster why two sessions believe that they hold the lock. A client learns only after a delay
// that its lease has expired. If both leases are alive, the cluster is at fault.
func (l *fleetLock) explainOverlap(sessions ...*concurrency.Session) string {
	ctx, cancel := context.WithTimeout(l.fleet.ctx, harness.Patience)
	defer cancel()
	for _, session := range sessions {
		lease, err := l.fleet.cluster.admin().TimeToLive(ctx, session.Lease())
		if err != nil {
			return fmt.Sprint("the lease of a holder could not be read: ", err)
		}
		if lease.TTL < 0 {
			return "a holder had not yet noticed that its lease had expired"
		}
	}
	return "the leases of both holders were alive"
}

func (l *fleetLock) leave(session *concurrency.Session) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.holders = slices.DeleteFunc(l.holders, func(s *concurrency.Session) bool { return s == session })
}
