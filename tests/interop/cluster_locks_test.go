package interop

// Waiting Lock, Campaign and Observe calls when the leader changes.

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	epb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

// A waiter gives up just after the leader has frozen, so the first deletion of its key is lost. An observer's first read
// is lost too.
func TestLockWaiterLeavesDuringAFailover(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etch", "etch"})
	c.lead(t, 0)
	survivors, conn := c.clientExcept(t, 0), dial(t, c.members[1])
	putValue(t, survivors, "job/holder", "first")
	lease := newLease(t, survivors, 600)
	ctx, giveUp := context.WithCancel(t.Context())
	go lpb.NewLockClient(conn).Lock(ctx, &lpb.LockRequest{Name: []byte("job"), Lease: lease})
	awaitKeyCount(t, survivors, "job/", 2)

	c.members[0].Pause(t)
	giveUp()
	leaders := ok[epb.Election_ObserveClient](t)(epb.NewElectionClient(conn).Observe(timeout(), &epb.LeaderRequest{Name: []byte("job")}))
	if leader := ok[*epb.LeaderResponse](t)(leaders.Recv()); string(leader.Kv.Value) != "first" {
		t.Errorf("the leader is %v", leader)
	}
	awaitKeyCount(t, survivors, "job/", 1)
}

// The members are 10 ms apart, so that the read of a waiter is in flight at most transfers.
func TestLeaderTransfersFailNoLock(t *testing.T) {
	t.Parallel()
	c := newCluster(t, []string{"etch", "etch", "etch"}, "--election-timeout=3000")
	for i := range c.members {
		advertised, hidden := c.hidePeerPort(t, i)
		fleetLink{Listen: advertised, Target: hidden, Delay: 5 * time.Millisecond}.start(t)
	}
	c.start(t)
	const workers = 6
	var grants atomic.Int64
	var isOver atomic.Bool
	work := func(locks lpb.LockClient, lease int64) error {
		for !isOver.Load() {
			held, err := locks.Lock(timeout(), &lpb.LockRequest{Name: []byte("job"), Lease: lease})
			if err != nil {
				return err
			}
			grants.Add(1)
			if _, err := locks.Unlock(timeout(), &lpb.UnlockRequest{Key: held.Key}); err != nil {
				return err
			}
		}
		return nil
	}
	ended := make(chan error, workers)
	for i := range workers {
		locks, lease := lpb.NewLockClient(dial(t, c.members[i%3])), newLease(t, c.client(t), 600)
		go func() { ended <- work(locks, lease) }()
	}
	for transfer := range 12 {
		before := grants.Load()
		until(t, "locks are granted", holds(func() bool { return grants.Load() > before+2 || len(ended) > 0 }))
		c.lead(t, transfer%3)
	}
	isOver.Store(true)
	for range workers {
		fine(t, <-ended)
	}
}
