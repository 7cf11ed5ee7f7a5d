package cluster

// Leases in a cluster: each member answers for the leader, which alone counts their time.

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// teams returns the clusters in which leases are tested. The first member leads.
func teams() [][]string {
	return harness.PlusNightly([][]string{{"etch", "etcd", "etch"}}, []string{"etch", "etch", "etch"}, []string{"etcd", "etch", "etch"})
}

// seconds have gone by since then.
func seconds(since time.Time) int64 { return int64(time.Since(since).Seconds()) }

// TestLeasesOnEveryMember asks each member for the leases of the others, also after a change of leader (etcd issue 17705).
func TestLeasesOnEveryMember(t *testing.T) {
	t.Parallel()
	for _, programs := range teams() {
		t.Run(fmt.Sprint(programs), func(t *testing.T) {
			c := harness.RunCluster(t, programs)
			c.Lead(t, 0)
			var at []*clientv3.Client
			for _, s := range c.Members {
				at = append(at, harness.NewClient(t, s))
			}
			for i, client := range at {
				lease := harness.OK[*clientv3.LeaseGrantResponse](t)(client.Grant(harness.Timeout(), 60)).ID
				key := fmt.Sprint("of", i)
				harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), key, "x", clientv3.WithLease(lease)))
				for j, other := range at {
					renewed := time.Now()
					if r, err := other.KeepAliveOnce(harness.Timeout(), lease); err != nil || r.TTL != 60 {
						t.Errorf("member %d renews a lease of member %d: %v %v", j, i, r, err)
					}
					r, err := other.TimeToLive(harness.Timeout(), lease, clientv3.WithAttachedKeys())
					if err != nil || r.TTL < 55-seconds(renewed) || r.TTL > 60 || r.GrantedTTL != 60 || len(r.Keys) != 1 || string(r.Keys[0]) != key {
						t.Errorf("member %d tells of a lease of member %d: %v %v", j, i, r, err)
					}
				}
				harness.OK[*clientv3.LeaseRevokeResponse](t)(at[(i+1)%3].Revoke(harness.Timeout(), lease))
				if programs[0] == "etcd" {
					// A leader that runs etcd renews the lease until it has applied the revocation. A read waits for that.
					harness.OK[*clientv3.GetResponse](t)(at[0].Get(harness.Timeout(), key))
				}
				for j, other := range at {
					if _, err := other.KeepAliveOnce(harness.Timeout(), lease); !errors.Is(err, rpctypes.ErrLeaseNotFound) {
						t.Errorf("member %d renews a lease that was revoked: %v", j, err)
					}
					if r, err := other.TimeToLive(harness.Timeout(), lease); err != nil || r.TTL != -1 {
						t.Errorf("member %d tells of a lease that was revoked: %v %v", j, r, err)
					}
				}
			}
			// Whoever leads next gives each lease its whole time again.
			lease := harness.OK[*clientv3.LeaseGrantResponse](t)(at[1].Grant(harness.Timeout(), 20)).ID
			harness.Until(t, "time goes by", func() error {
				if r, err := at[2].TimeToLive(harness.Timeout(), lease); err != nil || r.TTL > 16 {
					return fmt.Errorf("%v %v", r, err)
				}
				return nil
			})
			changed := time.Now()
			c.Lead(t, 1)
			for j, client := range at {
				if r, err := client.TimeToLive(harness.Timeout(), lease); err != nil || r.TTL < 17-seconds(changed) || r.TTL > 21 {
					t.Errorf("member %d after a change of leader: %v %v", j, r, err)
				}
			}
		})
	}
}

// TestLeasesEnd lets leases end under a leader and its successor: not before their time, and on all members.
func TestLeasesEnd(t *testing.T) {
	t.Parallel()
	for _, programs := range teams() {
		t.Run(fmt.Sprint(programs), func(t *testing.T) {
			c := harness.RunCluster(t, programs)
			c.Lead(t, 0)
			client := c.ClientExcept(t, 0)
			const ttl = 3
			for _, change := range []func(){
				func() {},
				func() { c.Lead(t, 2) },
				func() { c.Members[2].Stop(t, syscall.SIGKILL) },
			} {
				began := time.Now()
				lease := harness.OK[*clientv3.LeaseGrantResponse](t)(client.Grant(harness.Timeout(), ttl)).ID
				put := harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "held", "x", clientv3.WithLease(lease)))
				w := harness.NewClient(t, c.Members[1]).Watch(t.Context(), "held", clientv3.WithRev(put.Header.Revision+1))
				change()
				if r := harness.Next(t, w); len(r.Events) != 1 || r.Events[0].Type != clientv3.EventTypeDelete {
					t.Errorf("%v", r)
				}
				if took := time.Since(began); took < (ttl-1)*time.Second {
					t.Errorf("a lease of %d s was over after %v", ttl, took)
				}
			}
		})
	}
}

// TestStalledLeaderRevokesNothing stops a leader's process until another leads: when it goes on, its clock tells it that
// leases are over which were renewed elsewhere.
func TestStalledLeaderRevokesNothing(t *testing.T) {
	t.Parallel()
	for _, programs := range teams() {
		// etcd checks that it leads and then proposes. If it steps down in between, it forwards the revocation, which
		// no leader can tell from a client's.
		if programs[0] == "etcd" {
			continue
		}
		t.Run(fmt.Sprint(programs), func(t *testing.T) {
			c := harness.RunCluster(t, programs)
			c.Lead(t, 0)
			client := c.ClientExcept(t, 0)
			lease := harness.OK[*clientv3.LeaseGrantResponse](t)(client.Grant(harness.Timeout(), 4)).ID
			put := harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "held", "x", clientv3.WithLease(lease)))
			renew := func() {
				t.Helper()
				harness.Until(t, "renewing a lease", func() error {
					_, err := client.KeepAliveOnce(harness.Timeout(), lease)
					if errors.Is(err, rpctypes.ErrLeaseNotFound) {
						t.Fatal("the lease is gone")
					}
					return err
				})
			}
			c.Members[0].Pause(t)
			c.Leader(t, 0)
			for began := time.Now(); time.Since(began) < 7*time.Second; time.Sleep(200 * time.Millisecond) {
				renew()
			}
			c.Members[0].Cmd.Process.Signal(syscall.SIGCONT)
			c.CaughtUp(t, 0)
			for began := time.Now(); time.Since(began) < 2*time.Second; time.Sleep(200 * time.Millisecond) {
				renew()
			}
			r := harness.OK[*clientv3.GetResponse](t)(client.Get(harness.Timeout(), "held"))
			if len(r.Kvs) != 1 || r.Kvs[0].ModRevision != put.Header.Revision {
				t.Errorf("the key of a lease that was renewed: %v", r.Kvs)
			}
		})
	}
}

// TestRenewalWhenLeaderStalls renews a lease through a follower, which asks a leader that has stopped. The follower must
// ask the next leader without waiting for its request timeout.
func TestRenewalWhenLeaderStalls(t *testing.T) {
	t.Parallel()
	// The follower's request timeout is 105 s, longer than the test waits. With such an election timeout the follower
	// refuses to vote, so the election needs three other members.
	c := harness.NewCluster(t, slices.Repeat([]string{"etch"}, 5))
	c.Members[1].Own = append(c.Members[1].Own, "--election-timeout=50000", "--initial-election-tick-advance=false")
	c.Start(t)
	c.Lead(t, 0)
	follower := harness.NewClient(t, c.Members[1])
	lease := harness.OK[*clientv3.LeaseGrantResponse](t)(follower.Grant(harness.Timeout(), 600)).ID
	c.Members[0].Pause(t)
	ctx, cancel := context.WithTimeout(t.Context(), harness.Patience)
	defer cancel()
	if _, err := follower.KeepAliveOnce(ctx, lease); err != nil {
		t.Error(err)
	}
	c.Members[0].Cmd.Process.Signal(syscall.SIGCONT)
}

// TestLeaderWithTheSlowestDisk: the others commit a grant and answer it before their leader has it. It must not say that
// there is no such lease.
func TestLeaderWithTheSlowestDisk(t *testing.T) {
	t.Parallel()
	c, disks := withDisks(t, "etch", "etch", "etch")
	leader, follower, other := harness.NewClient(t, c.Members[0]), harness.NewClient(t, c.Members[1]), harness.NewClient(t, c.Members[2])
	disks[0].syncTakes(t, 20*time.Millisecond)
	for range 100 {
		lease := harness.OK[*clientv3.LeaseGrantResponse](t)(follower.Grant(harness.Timeout(), 60)).ID
		for i, client := range []*clientv3.Client{leader, other} {
			if r, err := client.TimeToLive(harness.Timeout(), lease); err != nil || r.TTL < 50 {
				t.Fatalf("client %d: %v %v", i, r, err)
			}
		}
	}
}

// TestLeaseWithManyKeys asks a follower for a lease whose keys take more than a megabyte.
func TestLeaseWithManyKeys(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"})
	c.Lead(t, 0)
	follower := harness.NewClient(t, c.Members[1])
	lease := harness.OK[*clientv3.LeaseGrantResponse](t)(follower.Grant(harness.Timeout(), 600)).ID
	var puts []clientv3.Op
	for i := range 1200 {
		puts = append(puts, clientv3.OpPut(fmt.Sprintf("%01000d", i), "", clientv3.WithLease(lease)))
	}
	for some := range slices.Chunk(puts, 100) {
		harness.OK[*clientv3.TxnResponse](t)(follower.Txn(harness.Timeout()).Then(some...).Commit())
	}
	r := harness.OK[*clientv3.LeaseTimeToLiveResponse](t)(follower.TimeToLive(harness.Timeout(), lease, clientv3.WithAttachedKeys()))
	if len(r.Keys) != len(puts) {
		t.Errorf("%d keys of %d", len(r.Keys), len(puts))
	}
}

// TestLeaseOverCleanRestart: a lone member that is stopped and started again goes on counting where it was, and one that
// was killed gives a lease its whole time, as etcd does.
func TestLeaseOverCleanRestart(t *testing.T) {
	t.Parallel()
	s, c := harness.Etch(t)
	id := harness.OK[*clientv3.LeaseGrantResponse](t)(c.Grant(t.Context(), 600)).ID
	left := func() int64 {
		return harness.OK[*clientv3.LeaseTimeToLiveResponse](t)(c.TimeToLive(harness.Timeout(), id)).TTL
	}
	harness.Until(t, "some of the time is over", func() error {
		if ttl := left(); ttl > 596 {
			return fmt.Errorf("%d s are left", ttl)
		}
		return nil
	})
	s.Stop(t, syscall.SIGTERM)
	s.Start(t)
	if ttl := left(); ttl > 597 {
		t.Errorf("after a stop %d s are left", ttl)
	}
	s.Stop(t, syscall.SIGKILL)
	started := time.Now()
	s.Start(t)
	if ttl := left(); ttl < 598-seconds(started) {
		t.Errorf("after a kill %d s are left", ttl)
	}
}

// Renewals share a stream, and are answered in order. At etcd's 1,000 revocations per second, the renewal of the last
// expired lease would hold up the healthy lease for twice its TTL.
func TestExpiredLeasesDoNotEndHealthyOnes(t *testing.T) {
	t.Parallel()
	const writers, each, ttl = 100, 200, 8
	s, direct := harness.Etch(t, "--unsafe-no-fsync")
	client := harness.StartGrpcProxy(t, "--endpoints", s.Endpoint(), "--threads=1").Client(t)
	harness.Concurrently(t, writers, func(int) (err error) {
		for i := 0; i < each && err == nil; i++ {
			_, err = direct.Grant(harness.Timeout(), 3)
		}
		return err
	})
	late, healthy := clientv3.LeaseID(harness.NewLease(t, direct, 3)), clientv3.LeaseID(harness.NewLease(t, direct, ttl))
	alive := harness.OK[<-chan *clientv3.LeaseKeepAliveResponse](t)(client.KeepAlive(t.Context(), healthy))
	// The remaining time is rounded down, so one more renewal of the healthy lease lets the last second pass.
	harness.Until(t, "the lease expires", harness.Holds(func() bool {
		return harness.OK[*clientv3.LeaseTimeToLiveResponse](t)(direct.TimeToLive(harness.Timeout(), late)).TTL <= 0
	}))
	for range len(alive) + 1 {
		<-alive
	}
	<-harness.OK[<-chan *clientv3.LeaseKeepAliveResponse](t)(client.KeepAlive(t.Context(), late))
	for range len(alive) + 1 {
		if _, isOpen := <-alive; !isOpen {
			t.Fatal("the healthy lease is lost")
		}
	}
	harness.Until(t, "only the healthy lease is left", harness.Holds(func() bool {
		left := harness.OK[*clientv3.LeaseLeasesResponse](t)(direct.Leases(harness.Timeout())).Leases
		return len(left) == 1 && left[0].ID == healthy
	}))
}
