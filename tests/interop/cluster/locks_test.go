package cluster

// Waiting Lock, Campaign and Observe calls when the leader changes.

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	epb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"

	"etch.test/interop/harness"
)

// A waiter gives up just after the leader has frozen, so the first deletion of its key is lost. An observer's first read
// is lost too.
func TestLockWaiterLeavesDuringAFailover(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"})
	c.Lead(t, 0)
	survivors, conn := c.ClientExcept(t, 0), harness.Dial(t, c.Members[1])
	harness.PutValue(t, survivors, "job/holder", "first")
	lease := harness.NewLease(t, survivors, 600)
	ctx, giveUp := context.WithCancel(t.Context())
	go lpb.NewLockClient(conn).Lock(ctx, &lpb.LockRequest{Name: []byte("job"), Lease: lease})
	harness.AwaitKeyCount(t, survivors, "job/", 2)

	c.Members[0].Pause(t)
	giveUp()
	leaders := harness.OK[epb.Election_ObserveClient](t)(epb.NewElectionClient(conn).Observe(harness.Timeout(), &epb.LeaderRequest{Name: []byte("job")}))
	if leader := harness.OK[*epb.LeaderResponse](t)(leaders.Recv()); string(leader.Kv.Value) != "first" {
		t.Errorf("the leader is %v", leader)
	}
	harness.AwaitKeyCount(t, survivors, "job/", 1)
}

// The members are 10 ms apart, so that the read of a waiter is in flight at most transfers.
func TestLeaderTransfersFailNoLock(t *testing.T) {
	t.Parallel()
	c := harness.NewCluster(t, []string{"etch", "etch", "etch"}, "--election-timeout=3000")
	for i := range c.Members {
		advertised, hidden := c.HidePeerPort(t, i)
		harness.SlowLink{Listen: advertised, Target: hidden, Delay: 5 * time.Millisecond}.Start(t)
	}
	c.Start(t)
	const workers = 6
	var grants atomic.Int64
	var isOver atomic.Bool
	work := func(locks lpb.LockClient, lease int64) error {
		for !isOver.Load() {
			held, err := locks.Lock(harness.Timeout(), &lpb.LockRequest{Name: []byte("job"), Lease: lease})
			if err != nil {
				return err
			}
			grants.Add(1)
			if _, err := locks.Unlock(harness.Timeout(), &lpb.UnlockRequest{Key: held.Key}); err != nil {
				return err
			}
		}
		return nil
	}
	ended := make(chan error, workers)
	for i := range workers {
		locks, lease := lpb.NewLockClient(harness.Dial(t, c.Members[i%3])), harness.NewLease(t, c.Client(t), 600)
		go func() { ended <- work(locks, lease) }()
	}
	for transfer := range 12 {
		before := grants.Load()
		harness.Until(t, "locks are granted", harness.Holds(func() bool { return grants.Load() > before+2 || len(ended) > 0 }))
		c.Lead(t, transfer%3)
	}
	isOver.Store(true)
	for range workers {
		harness.Fine(t, <-ended)
	}
}
