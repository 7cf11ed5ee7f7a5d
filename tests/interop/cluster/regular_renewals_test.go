package cluster

// A follower lets regular renewals wait for each other. The limits of that rule are unit tests of `calls/renewals.rs`.

import (
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etch.test/interop/harness"
)

func TestRegularRenewals(t *testing.T) {
	t.Parallel()
	if harness.TestingEtcd() {
		t.Skip("etcd forwards each renewal at once")
	}
	// With this TTL, a renewal is regular however slow the machine is.
	const ttl, leaseCount, batchInterval = 3600, 4, 100 * time.Millisecond
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"})
	c.Lead(t, 0)
	leader := pb.NewLeaseClient(harness.Dial(t, c.Members[0]))
	follower := harness.Dial(t, c.Members[1])
	status := func() *pb.StatusResponse {
		return harness.OK[*pb.StatusResponse](t)(pb.NewMaintenanceClient(follower).Status(harness.Timeout(), &pb.StatusRequest{}))
	}
	before, leaderID := status(), c.ID(t, 0)
	streams := map[int64]pb.Lease_LeaseKeepAliveClient{}
	for id := int64(1); id <= leaseCount; id++ {
		harness.OK[*pb.LeaseGrantResponse](t)(leader.LeaseGrant(harness.Timeout(), harness.Grant(id, ttl)))
		streams[id] = harness.OK[pb.Lease_LeaseKeepAliveClient](t)(pb.NewLeaseClient(follower).LeaseKeepAlive(t.Context()))
	}
	send := func(id int64) { harness.Fine(t, streams[id].Send(&pb.LeaseKeepAliveRequest{ID: id})) }
	receive := func(id, want int64) {
		t.Helper()
		if answer := harness.OK[*pb.LeaseKeepAliveResponse](t)(streams[id].Recv()); answer.ID != id || answer.TTL != want {
			t.Fatalf("the renewal of lease %d returned %v, want the TTL %d", id, answer, want)
		}
	}
	// Only a renewal that follows its predecessor after more than a second is regular.
	pause := func() { time.Sleep(time.Second + time.Millisecond) }
	for id := range streams {
		send(id)
		receive(id, ttl)
	}

	// Each of these renewals needs its own batch. The leader confirms each, and so reports the revoked lease.
	const revoked = leaseCount
	harness.OK[*pb.LeaseRevokeResponse](t)(leader.LeaseRevoke(harness.Timeout(), &pb.LeaseRevokeRequest{ID: revoked}))
	pause()
	began := time.Now()
	for id := int64(1); id < revoked; id++ {
		send(id)
		receive(id, ttl)
	}
	send(revoked)
	receive(revoked, 0)
	took := time.Since(began)
	// A busy machine can cause an election. A leader lets no renewal wait.
	keptLeader := before.Leader == leaderID && status().RaftTerm == before.RaftTerm
	if keptLeader && took < (leaseCount-1)*batchInterval {
		t.Errorf("%d batches of regular renewals were sent within %v", leaseCount, took)
	}

	// Renewals are answered if the leader dies while they wait, and if their own member becomes the leader.
	for _, changeLeader := range []func(){func() { c.Lead(t, 1) }, func() { c.Lead(t, 0) }, func() { c.Members[0].Stop(t, syscall.SIGKILL) }} {
		pause()
		send(1)
		receive(1, ttl)
		send(2)
		send(3)
		changeLeader()
		receive(2, ttl)
		receive(3, ttl)
	}
}
