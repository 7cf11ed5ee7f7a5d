package cluster

// Calls that a follower or a replica can complete only with the leader.

import (
	"context"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"etch.test/interop/harness"
)

// renewsInOrder sends 1,000 renewals at once, of leases with different TTLs and of a lease that does not exist.
func renewsInOrder(t *testing.T, s *harness.Server, first int64) {
	ctx, cancel := context.WithTimeout(t.Context(), harness.Patience)
	defer cancel()
	leases := pb.NewLeaseClient(harness.Dial(t, s))
	ttls := []int64{600, 601, 0, 603, 604, 605, 606}
	for i, ttl := range ttls {
		if ttl > 0 {
			harness.OK[*pb.LeaseGrantResponse](t)(leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: first + int64(i), TTL: ttl}))
		}
	}
	stream := harness.OK[pb.Lease_LeaseKeepAliveClient](t)(leases.LeaseKeepAlive(ctx))
	for n := range 1000 {
		harness.Fine(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: first + int64(n%len(ttls))}))
	}
	for n := range 1000 {
		got, i := harness.OK[*pb.LeaseKeepAliveResponse](t)(stream.Recv()), n%len(ttls)
		if got.ID != first+int64(i) || got.TTL != ttls[i] {
			t.Fatalf("response %d: %v", n, got)
		}
	}
}

// An etch leader gets the renewals in batches, and an etcd leader gets them singly.
func TestManyRenewalsThroughAFollowerAndItsReplica(t *testing.T) {
	t.Parallel()
	for _, leader := range []string{"etch", "etcd"} {
		t.Run(leader, func(t *testing.T) {
			c := harness.RunMixedSources(t, []string{leader, "etch", "etch"})
			c.Lead(t, 0)
			renewsInOrder(t, c.Members[1], 100)
			renewsInOrder(t, harness.StartReplica(t, "replica", c.Peers[1:2]).Server, 200)
		})
	}
}

// Go's client ends its watches if the login for a new stream fails.
func TestLoginOutlastsAnElection(t *testing.T) {
	t.Parallel()
	// The follower's long election timeout also lengthens its request timeout. It refuses to vote, so there are five members.
	c := harness.NewCluster(t, slices.Repeat([]string{"etch"}, 5), "--bcrypt-cost=4")
	c.Members[1].Own = append(c.Members[1].Own, "--election-timeout=50000", "--initial-election-tick-advance=false")
	c.Start(t)
	c.Lead(t, 0)
	side := &harness.Side{Server: c.Members[1], Conn: harness.Dial(t, c.Members[1]), Vars: map[string]int64{}}
	side.EnableAuth(t)
	c.Members[0].Pause(t)
	ctx, cancel := context.WithTimeout(t.Context(), harness.Patience)
	defer cancel()
	harness.OK[*pb.AuthenticateResponse](t)(pb.NewAuthClient(side.Conn).Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: "root"}))
}

func TestRemovedMemberDoesNotLetCallsTimeOut(t *testing.T) {
	t.Parallel()
	// The removed member's request timeout is 105 s, longer than the test waits.
	c := harness.NewCluster(t, []string{"etch", "etch", "etch"})
	c.Members[2].Own = append(c.Members[2].Own, "--election-timeout=50000", "--initial-election-tick-advance=false")
	c.Start(t)
	kv, id, admin := pb.NewKVClient(harness.Dial(t, c.Members[2])), c.ID(t, 2), c.ClientExcept(t, 2)
	harness.OK[*pb.RangeResponse](t)(kv.Range(harness.Timeout(), &pb.RangeRequest{Key: []byte("a")}))
	harness.Unhealthy(t, "the removal", func() error { _, err := admin.MemberRemove(harness.Timeout(), id); return err })
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	var err error
	for err == nil {
		_, err = kv.Range(ctx, &pb.RangeRequest{Key: []byte("a")})
	}
	if status.Code(err) != codes.Unavailable {
		t.Error(err)
	}
}
