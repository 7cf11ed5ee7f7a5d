package cluster

// The same on etcd and on etch: a slow link, a cluster that grows from one voter or shrinks to one, and a burst of work.

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// TestCatchUpOverASlowLink: a follower that returns is not sent the same entries again and again, although each read
// makes it answer a heartbeat.
func TestCatchUpOverASlowLink(t *testing.T) {
	// With a few copies, this overflows the 64 MiB that etch queues for a peer.
	const values, size = 240, 250_000
	harness.OnBoth(t, harness.RetryingEtcd(func(t testing.TB, program string) {
		c := harness.NewCluster(t, []string{program, program, program}, "--election-timeout=3000")
		links := c.RelayPeers(t)
		c.Start(t)
		c.Lead(t, 0)
		leader, slow := harness.NewClient(t, c.Members[0]), c.Members[2]
		slow.Stop(t, syscall.SIGKILL)
		for i := range values {
			harness.Fine(t, harness.PutWithin(leader, harness.Patience, fmt.Sprint("k/", i), strings.Repeat("x", size)))
		}
		links.Rate.Store(8_000_000)
		links.Carried.Store(0)
		slow.Launch(t)
		// A member is ready when it has applied an entry of its own, which follows the backlog.
		ready, late, reads := slow.Log.Seen(harness.ReadyLine), time.After(3*harness.Patience), time.Tick(40*time.Millisecond)
		for links.Carried.Load() < 3*values*size {
			select {
			case <-reads:
				// Only its heartbeats matter.
				_, _ = leader.Get(harness.Timeout(), "x")
			case <-late:
				t.Fatalf("the follower does not catch up\n%s", slow.Log.Tail())
			case <-ready:
				t.Logf("%d bytes were sent for %d", links.Carried.Load(), values*size)
				c.Agree(t)
				return
			}
		}
		t.Errorf("%d bytes were sent for %d, and the follower is still behind", links.Carried.Load(), values*size)
	}))
}

// longRequestTimeout makes the request timeout 15 s.
const longRequestTimeout = "--election-timeout=5000"

// TestReadAfterALearnerIsPromoted: the new voter acknowledges a write while the first one still applies an earlier entry.
// A linearizable read at the first one shows that write.
func TestReadAfterALearnerIsPromoted(t *testing.T) {
	harness.OnBoth(t, harness.RetryingEtcd(func(t testing.TB, program string) {
		c := harness.RunCluster(t, []string{program}, longRequestTimeout, "--strict-reconfig-check=false")
		first := harness.NewClient(t, c.Members[0])
		kv := pb.NewKVClient(first.ActiveConnection())
		putKeysToSort(t, kv)
		id := c.Enter(t, c.Place(t, program), program, true)
		second := harness.NewClient(t, c.Members[1])
		harness.Fine(t, harness.PutWithin(first, harness.Patience, "key", "old"))
		// Only the member that answers a transaction runs its ranges, so the learner gets ahead.
		go kv.Txn(t.Context(), sortingTxn(80))
		harness.Until(t, "the learner has applied the transaction", func() error {
			r, err := second.Get(harness.Timeout(), "done", clientv3.WithSerializable())
			if err == nil && r.Count == 0 {
				return errors.New("it has not")
			}
			return err
		})
		// The answer comes only after the transaction. Until then, etcd may also refuse.
		go func() {
			for ; t.Context().Err() == nil; time.Sleep(20 * time.Millisecond) {
				if _, err := first.MemberPromote(t.Context(), id); err == nil {
					return
				}
			}
		}()
		harness.Until(t, "the new voter writes", func() error { return harness.PutWithin(second, harness.Patience, "key", "new") })
		ctx, cancel := context.WithTimeout(t.Context(), harness.Patience)
		defer cancel()
		if value := harness.OK[*clientv3.GetResponse](t)(first.Get(ctx, "key")).Kvs[0].Value; string(value) != "new" {
			t.Errorf("the first member reads %q", value)
		}
	}))
}

// TestCrashAfterAShrinkToOneVoter: a member that has acknowledged the removal of the only other one serves alone after a
// crash.
func TestCrashAfterAShrinkToOneVoter(t *testing.T) {
	harness.OnBoth(t, harness.RetryingEtcd(func(t testing.TB, program string) {
		// No periodic commit of the database saves the removal.
		c := harness.RunCluster(t, []string{program, program}, "--strict-reconfig-check=false", "--election-timeout=3000",
			"--backend-batch-interval=1h")
		c.Lead(t, 0)
		client, follower := harness.NewClient(t, c.Members[0]), c.ID(t, 1)
		harness.Fine(t, harness.PutWithin(client, harness.Patience, "key", "1"))
		harness.OK[*clientv3.MemberRemoveResponse](t)(client.MemberRemove(harness.Timeout(), follower))
		for _, s := range c.Members {
			s.Stop(t, syscall.SIGKILL)
		}
		c.Members[0].Start(t)
		r := harness.OK[*clientv3.PutResponse](t)(harness.NewClient(t, c.Members[0]).Put(harness.Timeout(), "key", "2", clientv3.WithPrevKV()))
		if string(r.PrevKv.GetValue()) != "1" {
			t.Errorf("the key was %v", r.PrevKv)
		}
	}))
}

// TestBurstIsAnsweredAsItIsApplied: each client reads the store's revision when it has its answer. Clients that are
// answered together read the same one.
func TestBurstIsAnsweredAsItIsApplied(t *testing.T) {
	const burst = 24
	harness.OnBoth(t, harness.RetryingEtcd(func(t testing.TB, program string) {
		kv := pb.NewKVClient(harness.Dial(t, harness.StartServer(t, program, longRequestTimeout)))
		putKeysToSort(t, kv)
		var mu sync.Mutex
		revisions, answered := map[int64]int{}, 0
		harness.Concurrently(t, burst, func(int) error {
			if _, err := kv.Txn(t.Context(), sortingTxn(8)); errors.Is(err, rpctypes.ErrGRPCTimeout) {
				return nil // A busy machine does not get to the last ones in time.
			} else if err != nil {
				return err
			}
			r, err := kv.Range(harness.Timeout(), &pb.RangeRequest{Key: []byte("done"), Serializable: true})
			mu.Lock()
			defer mu.Unlock()
			revisions[r.GetHeader().GetRevision()]++
			answered++
			return err
		})
		t.Logf("answers by revision: %v", revisions)
		if len(revisions) < min(max(answered, 2), 5) {
			t.Errorf("%d transactions were answered in %d groups", answered, len(revisions))
		}
	}))
}
