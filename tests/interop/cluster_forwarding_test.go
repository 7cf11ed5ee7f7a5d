package interop

// Calls that a follower or a replica can complete only with the leader.

import (
	"context"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// renewsInOrder sends 1,000 renewals at once, of leases with different TTLs and of a lease that does not exist.
func renewsInOrder(t *testing.T, s *Server, first int64) {
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	leases := pb.NewLeaseClient(dial(t, s))
	ttls := []int64{600, 601, 0, 603, 604, 605, 606}
	for i, ttl := range ttls {
		if ttl > 0 {
			ok[*pb.LeaseGrantResponse](t)(leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: first + int64(i), TTL: ttl}))
		}
	}
	stream := ok[pb.Lease_LeaseKeepAliveClient](t)(leases.LeaseKeepAlive(ctx))
	for n := range 1000 {
		fine(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: first + int64(n%len(ttls))}))
	}
	for n := range 1000 {
		got, i := ok[*pb.LeaseKeepAliveResponse](t)(stream.Recv()), n%len(ttls)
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
			c := runMixedSources(t, []string{leader, "etch", "etch"})
			c.lead(t, 0)
			renewsInOrder(t, c.members[1], 100)
			renewsInOrder(t, startReplica(t, "replica", c.peers[1:2]).Server, 200)
		})
	}
}

// Go's client ends its watches if the login for a new stream fails.
func TestLoginOutlastsAnElection(t *testing.T) {
	t.Parallel()
	// The follower's long election timeout also lengthens its request timeout. It refuses to vote, so there are five members.
	c := newCluster(t, slices.Repeat([]string{"etch"}, 5), "--bcrypt-cost=4")
	c.members[1].Own = append(c.members[1].Own, "--election-timeout=50000", "--initial-election-tick-advance=false")
	c.start(t)
	c.lead(t, 0)
	side := &Side{Server: c.members[1], Conn: dial(t, c.members[1]), vars: map[string]int64{}}
	side.enableAuth(t)
	c.members[0].Pause(t)
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	ok[*pb.AuthenticateResponse](t)(pb.NewAuthClient(side.Conn).Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: "root"}))
}

func TestRemovedMemberDoesNotLetCallsTimeOut(t *testing.T) {
	t.Parallel()
	// The removed member's request timeout is 105 s, longer than the test waits.
	c := newCluster(t, []string{"etch", "etch", "etch"})
	c.members[2].Own = append(c.members[2].Own, "--election-timeout=50000", "--initial-election-tick-advance=false")
	c.start(t)
	kv, id, admin := pb.NewKVClient(dial(t, c.members[2])), c.id(t, 2), c.clientExcept(t, 2)
	ok[*pb.RangeResponse](t)(kv.Range(timeout(), &pb.RangeRequest{Key: []byte("a")}))
	unhealthy(t, "the removal", func() error { _, err := admin.MemberRemove(timeout(), id); return err })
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
