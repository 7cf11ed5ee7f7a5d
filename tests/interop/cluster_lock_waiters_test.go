package interop

// A waiter that has given up must leave the queue of its lock, or it would later hold the lock without knowing.

import (
	"context"
	"testing"

	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

// The call's write reaches the leader, but the follower learns the result only after the call has timed out. etcd leaves the key.
func TestLockWaiterLeavesAfterItsWriteHasTimedOut(t *testing.T) {
	t.Parallel()
	c := newCluster(t, []string{"etch", "etch", "etch"})
	links := c.relayPeers(t)
	c.start(t)
	c.lead(t, 0)
	client := c.clientExcept(t, 1)
	lease := newLease(t, client, 600)
	c.allCaughtUp(t)
	links.deaf.Store(&linkedMember{1, c.id(t, 1)})
	if _, err := v3lockpb.NewLockClient(dial(t, c.members[1])).Lock(timeout(), &v3lockpb.LockRequest{Name: []byte("job"), Lease: lease}); err == nil {
		t.Fatal("a member that hears nothing has granted a lock")
	}
	awaitKeyCount(t, client, "job/", 1)
	links.deaf.Store(nil)
	awaitKeyCount(t, client, "job/", 0)
}

// etcd leaves the key, because it deletes the key with the client's permissions.
func TestLockWaiterLeavesWithoutItsPermission(t *testing.T) {
	t.Parallel()
	s := connect(t, startServer(t, "etch", "--bcrypt-cost=4"))
	client := newClient(t, s.Server)
	putValue(t, client, "job/holder", "")
	ctx, giveUp := context.WithCancel(t.Context())
	defer giveUp()
	go v3lockpb.NewLockClient(dial(t, s.Server)).Lock(ctx, &v3lockpb.LockRequest{Name: []byte("job"), Lease: newLease(t, client, 600)})
	awaitKeyCount(t, client, "job/", 2)
	s.enableAuth(t)
	giveUp()
	awaitKeyCount(t, userClient(t, s.Server, "root"), "job/", 1)
}
