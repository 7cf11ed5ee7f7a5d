package cluster

// A waiter that has given up must leave the queue of its lock, or it would later hold the lock without knowing.

import (
	"context"
	"testing"

	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"

	"etch.test/interop/harness"
)

// The call's write reaches the leader, but the follower learns the result only after the call has timed out. etcd leaves the key.
func TestLockWaiterLeavesAfterItsWriteHasTimedOut(t *testing.T) {
	t.Parallel()
	c := harness.NewCluster(t, []string{"etch", "etch", "etch"})
	links := c.RelayPeers(t)
	c.Start(t)
	c.Lead(t, 0)
	client := c.ClientExcept(t, 1)
	lease := harness.NewLease(t, client, 600)
	c.AllCaughtUp(t)
	links.Deaf.Store(&harness.LinkedMember{Place: 1, ID: c.ID(t, 1)})
	if _, err := v3lockpb.NewLockClient(harness.Dial(t, c.Members[1])).Lock(harness.Timeout(), &v3lockpb.LockRequest{Name: []byte("job"), Lease: lease}); err == nil {
		t.Fatal("a member that hears nothing has granted a lock")
	}
	harness.AwaitKeyCount(t, client, "job/", 1)
	links.Deaf.Store(nil)
	harness.AwaitKeyCount(t, client, "job/", 0)
}

// etcd leaves the key, because it deletes the key with the client's permissions.
func TestLockWaiterLeavesWithoutItsPermission(t *testing.T) {
	t.Parallel()
	s := harness.Connect(t, harness.StartServer(t, "etch", "--bcrypt-cost=4"))
	client := harness.NewClient(t, s.Server)
	harness.PutValue(t, client, "job/holder", "")
	ctx, giveUp := context.WithCancel(t.Context())
	defer giveUp()
	go v3lockpb.NewLockClient(harness.Dial(t, s.Server)).Lock(ctx, &v3lockpb.LockRequest{Name: []byte("job"), Lease: harness.NewLease(t, client, 600)})
	harness.AwaitKeyCount(t, client, "job/", 2)
	s.EnableAuth(t)
	giveUp()
	harness.AwaitKeyCount(t, harness.UserClient(t, s.Server, "root"), "job/", 1)
}
