package interop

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
)

// TestCatchUpOverASlowLink: a follower that returns is not sent the same entries again and again, although each read
// makes it answer a heartbeat.
func TestCatchUpOverASlowLink(t *testing.T) {
	// With a few copies, this overflows the 64 MiB that etch queues for a peer.
	const values, size = 240, 250_000
	onBoth(t, retryingEtcd(func(t testing.TB, program string) {
		c := newCluster(t, []string{program, program, program}, "--election-timeout=3000")
		links := c.relayPeers(t)
		c.start(t)
		c.lead(t, 0)
		leader, slow := newClient(t, c.members[0]), c.members[2]
		slow.Stop(t, syscall.SIGKILL)
		for i := range values {
			fine(t, putWithin(leader, patience, fmt.Sprint("k/", i), strings.Repeat("x", size)))
		}
		links.rate.Store(8_000_000)
		links.carried.Store(0)
		slow.Launch(t)
		// A member is ready when it has applied an entry of its own, which follows the backlog.
		ready, late, reads := slow.Log.Seen(readyLine), time.After(3*patience), time.Tick(40*time.Millisecond)
		for links.carried.Load() < 3*values*size {
			select {
			case <-reads:
				// Only its heartbeats matter.
				_, _ = leader.Get(timeout(), "x")
			case <-late:
				t.Fatalf("the follower does not catch up\n%s", slow.Log.Tail())
			case <-ready:
				t.Logf("%d bytes were sent for %d", links.carried.Load(), values*size)
				c.agree(t)
				return
			}
		}
		t.Errorf("%d bytes were sent for %d, and the follower is still behind", links.carried.Load(), values*size)
	}))
}

// longRequestTimeout makes the request timeout 15 s.
const longRequestTimeout = "--election-timeout=5000"

// TestReadAfterALearnerIsPromoted: the new voter acknowledges a write while the first one still applies an earlier entry.
// A linearizable read at the first one shows that write.
func TestReadAfterALearnerIsPromoted(t *testing.T) {
	onBoth(t, retryingEtcd(func(t testing.TB, program string) {
		c := runCluster(t, []string{program}, longRequestTimeout, "--strict-reconfig-check=false")
		first := newClient(t, c.members[0])
		kv := pb.NewKVClient(first.ActiveConnection())
		putKeysToSort(t, kv)
		id := c.enter(t, c.place(t, program), program, true)
		second := newClient(t, c.members[1])
		fine(t, putWithin(first, patience, "key", "old"))
		// Only the member that answers a transaction runs its ranges, so the learner gets ahead.
		go kv.Txn(t.Context(), sortingTxn(80))
		until(t, "the learner has applied the transaction", func() error {
			r, err := second.Get(timeout(), "done", clientv3.WithSerializable())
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
		until(t, "the new voter writes", func() error { return putWithin(second, patience, "key", "new") })
		ctx, cancel := context.WithTimeout(t.Context(), patience)
		defer cancel()
		if value := ok[*clientv3.GetResponse](t)(first.Get(ctx, "key")).Kvs[0].Value; string(value) != "new" {
			t.Errorf("the first member reads %q", value)
		}
	}))
}

// TestCrashAfterAShrinkToOneVoter: a member that has acknowledged the removal of the only other one serves alone after a
// crash.
func TestCrashAfterAShrinkToOneVoter(t *testing.T) {
	onBoth(t, retryingEtcd(func(t testing.TB, program string) {
		// No periodic commit of the database saves the removal.
		c := runCluster(t, []string{program, program}, "--strict-reconfig-check=false", "--election-timeout=3000",
			"--backend-batch-interval=1h")
		c.lead(t, 0)
		client, follower := newClient(t, c.members[0]), c.id(t, 1)
		fine(t, putWithin(client, patience, "key", "1"))
		ok[*clientv3.MemberRemoveResponse](t)(client.MemberRemove(timeout(), follower))
		for _, s := range c.members {
			s.Stop(t, syscall.SIGKILL)
		}
		c.members[0].Start(t)
		r := ok[*clientv3.PutResponse](t)(newClient(t, c.members[0]).Put(timeout(), "key", "2", clientv3.WithPrevKV()))
		if string(r.PrevKv.GetValue()) != "1" {
			t.Errorf("the key was %v", r.PrevKv)
		}
	}))
}

// TestBurstIsAnsweredAsItIsApplied: each client reads the store's revision when it has its answer. Clients that are
// answered together read the same one.
func TestBurstIsAnsweredAsItIsApplied(t *testing.T) {
	const burst = 24
	onBoth(t, retryingEtcd(func(t testing.TB, program string) {
		kv := pb.NewKVClient(dial(t, startServer(t, program, longRequestTimeout)))
		putKeysToSort(t, kv)
		var mu sync.Mutex
		revisions, answered := map[int64]int{}, 0
		concurrently(t, burst, func(int) error {
			if _, err := kv.Txn(t.Context(), sortingTxn(8)); errors.Is(err, rpctypes.ErrGRPCTimeout) {
				return nil // A busy machine does not get to the last ones in time.
			} else if err != nil {
				return err
			}
			r, err := kv.Range(timeout(), &pb.RangeRequest{Key: []byte("done"), Serializable: true})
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
