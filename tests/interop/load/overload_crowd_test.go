package load

// The clients of the overload benchmark: the crowds that cause the load, and a bystander that suffers from the load.

import (
	"context"
	"math"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

const (
	// overloadPause is the mean time between a failure and the retry.
	overloadPause = time.Second
	// calmLoad is the load after the overload, as a share of the capacity.
	calmLoad = 0.5
	// retryGrowth is the factor by which retries raise the calm load while all calls time out. It is high enough to keep
	// a server overloaded. With a much higher factor, even a perfect server would need long for the waiting clients.
	retryGrowth = 4
)

// callRecord describes one call. Its times count from the start of the overload.
type callRecord struct {
	began, ended time.Duration
	err          error
}

// crowd is the clients that make one kind of call. Each client has at most one call in progress.
type crowd struct {
	callKind
	call        overloadCall
	connections []*clientv3.Client
	jobs        atomic.Int64
	capacity    float64 // in calls a second

	pause time.Duration
	// During the overload, each client wants one response in each busyPeriod. Afterwards only the first clients stay,
	// and each wants one response in each calmPeriod.
	clients, staying       int
	busyPeriod, calmPeriod time.Duration

	mu      sync.Mutex
	records []callRecord
}

func (c *crowd) nextJob() int { return int(c.jobs.Add(1)) - 1 }

func (c *crowd) connect(t testing.TB, cluster *overloadCluster, connections int) {
	for !c.ownsConnections && len(c.connections) < connections {
		c.connections = append(c.connections, cluster.connect(t, len(c.connections)))
	}
}

func (c *crowd) try(client, job int, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	var connection *clientv3.Client
	if !c.ownsConnections {
		connection = c.connections[client%len(c.connections)]
	}
	err := c.call(ctx, connection, job)
	if err != nil && ctx.Err() != nil {
		return ctx.Err()
	}
	return err
}

// measureCapacity lets a few patient clients call without a pause.
func (c *crowd) measureCapacity(t testing.TB) {
	start := time.Now()
	harness.Concurrently(t, c.callers, func(client int) (err error) {
		for err == nil && time.Since(start) < *overloadCapacityTimeFlag {
			err = c.try(client, c.nextJob(), harness.Patience)
		}
		return err
	})
	c.capacity = float64(c.jobs.Load()) / time.Since(start).Seconds()
}

// plan chooses the numbers of clients and their periods, for a crowd that causes this share of the load.
func (c *crowd) plan(share float64, pause time.Duration) {
	busyRate, calmRate := share*c.capacity**overloadFactorFlag, share*c.capacity*calmLoad
	// A client whose calls time out begins one call in each cycle.
	cycle := (*overloadTimeoutFlag + pause).Seconds()
	c.pause = pause
	c.clients = min(int(math.Ceil(busyRate*cycle)), *overloadClientsFlag)
	c.staying = min(int(math.Ceil(calmRate*cycle*retryGrowth)), c.clients)
	c.busyPeriod = time.Duration(float64(c.clients) / busyRate * float64(time.Second))
	c.calmPeriod = time.Duration(float64(c.staying) / calmRate * float64(time.Second))
}

// runClient makes the calls of one client, during the overload and after it.
func (c *crowd) runClient(client int, start time.Time) {
	fall, end := *overloadTimeFlag, *overloadTimeFlag
	if client < c.staying {
		end += *overloadRecoveryTimeFlag
	}
	for job, next := c.nextJob(), rand.N(c.busyPeriod); max(next, time.Since(start)) < end; {
		time.Sleep(next - time.Since(start))
		began := time.Since(start)
		err := c.try(client, job, *overloadTimeoutFlag)
		ended := time.Since(start)
		c.mu.Lock()
		c.records = append(c.records, callRecord{began, ended, err})
		c.mu.Unlock()
		switch {
		case err != nil:
			next = ended + c.pause/2 + rand.N(c.pause+1)
		case began+c.busyPeriod < fall:
			job, next = c.nextJob(), began+c.busyPeriod
		case began < fall:
			job, next = c.nextJob(), fall+rand.N(c.calmPeriod)
		default:
			job, next = c.nextJob(), began+c.calmPeriod
		}
	}
}

// bystander is a client with a connection of its own, which holds sessions and makes a few small calls.
type bystander struct {
	lostLeases atomic.Int64
	// The longest times until a call succeeded, in nanoseconds. Lag is how late the generator itself has woken up.
	get, txn, renewal, lag atomic.Int64
	// stop ends the calls. A call in progress counts with the time that it has taken so far.
	stop func()
}

const bystanderLeases, bystanderTTL, bystanderInterval = 10, 5, 250 * time.Millisecond

func startBystander(t testing.TB, client *clientv3.Client) *bystander {
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	b := &bystander{stop: func() { cancel(); running.Wait() }}
	grant := func(ttl int64) clientv3.LeaseID {
		return harness.OK[*clientv3.LeaseGrantResponse](t)(client.Grant(harness.Timeout(), ttl)).ID
	}
	for range bystanderLeases {
		renewals := harness.OK[<-chan *clientv3.LeaseKeepAliveResponse](t)(client.KeepAlive(ctx, grant(bystanderTTL)))
		running.Go(func() {
			for range renewals {
			}
			if ctx.Err() == nil {
				b.lostLeases.Add(1)
			}
		})
	}
	probe := func(slowest *atomic.Int64, call func() error) {
		running.Go(func() {
			for harness.SleepWhileActive(ctx, bystanderInterval) {
				start := time.Now()
				for call() != nil && harness.SleepWhileActive(ctx, harness.ShortBackoff) {
				}
				slowest.Store(max(slowest.Load(), int64(time.Since(start))))
			}
		})
	}
	errorOf := func(_ any, err error) error { return err }
	lasting := grant(3600)
	isThere := clientv3.Compare(clientv3.Version("bystander"), ">", 0)
	put := clientv3.OpPut("bystander", "v")
	probe(&b.get, func() error { return errorOf(client.Get(ctx, "bystander")) })
	probe(&b.txn, func() error { return errorOf(client.Txn(ctx).If(isThere).Then(put).Else(put).Commit()) })
	probe(&b.renewal, func() error { return errorOf(client.KeepAliveOnce(ctx, lasting)) })
	running.Go(func() {
		const tick = 10 * time.Millisecond
		for start := time.Now(); harness.SleepWhileActive(ctx, tick); start = time.Now() {
			b.lag.Store(max(b.lag.Load(), int64(time.Since(start)-tick)))
		}
	})
	return b
}

// forgetTimes starts the measurement of the slowest calls again.
func (b *bystander) forgetTimes() {
	for _, slowest := range []*atomic.Int64{&b.get, &b.txn, &b.renewal, &b.lag} {
		slowest.Store(0)
	}
}
