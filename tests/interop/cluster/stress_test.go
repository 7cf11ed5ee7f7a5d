package cluster

// The same fault on etcd and on etch: slow and hanging disks, partitions, entries that take long to apply.

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// disk is the file that says how long the syncs of a server take.
type disk string

func (d disk) syncTakes(t testing.TB, delay time.Duration) {
	t.Helper()
	harness.Fine(t, os.WriteFile(string(d)+".new", fmt.Append(nil, delay.Microseconds()), 0o644))
	harness.Fine(t, os.Rename(string(d)+".new", string(d)))
}

// hang stops all syncs of a disk that has been quick for the client's last writes.
func (d disk) hang(t testing.TB, client *clientv3.Client) {
	t.Helper()
	for range 50 {
		harness.Fine(t, harness.PutWithin(client, harness.Patience, "key", "1"))
	}
	d.syncTakes(t, time.Hour)
}

// withDisks starts a cluster whose disks can be made slow. The first member leads.
func withDisks(t testing.TB, programs ...string) (*harness.Cluster, []disk) {
	t.Helper()
	dir := t.TempDir()
	tool := filepath.Join(dir, "slow-disk")
	if out, err := exec.Command("cc", "-o", tool, "../bench/src/slow_disk.c").CombinedOutput(); err != nil {
		t.Fatalf("cc: %v\n%s", err, out)
	}
	c := harness.NewCluster(t, programs)
	var disks []disk
	for i, s := range c.Members {
		disks = append(disks, disk(filepath.Join(dir, c.Name(i))))
		s.Wrapper = []string{tool, "@" + string(disks[i])}
	}
	c.Start(t)
	c.Lead(t, 0)
	return c, disks
}

// TestCanceledWritesNeverLeave: requests that are given up on a member without a leader are not proposed when it has one
// again.
func TestCanceledWritesNeverLeave(t *testing.T) {
	harness.OnBoth(t, harness.RetryingEtcd(func(t testing.TB, program string) {
		c := harness.RunCluster(t, []string{program, program, program})
		alone := harness.NewClient(t, c.Members[2])
		harness.Fine(t, harness.PutWithin(alone, harness.Patience, "kept", "1"))
		c.Members[0].Pause(t)
		c.Members[1].Pause(t)
		harness.Until(t, "it has no leader", func() error {
			if c.Status(t, alone, 2).Leader != 0 {
				return errors.New("it has one")
			}
			return nil
		})
		for name, write := range map[string]func(context.Context) error{
			"put":    func(ctx context.Context) error { _, err := alone.Put(ctx, "key", "old"); return err },
			"delete": func(ctx context.Context) error { _, err := alone.Delete(ctx, "kept"); return err },
			"role":   func(ctx context.Context) error { _, err := alone.RoleAdd(ctx, "old"); return err },
		} {
			// Without a deadline, so that only the cancellation tells the server.
			ctx, cancel := context.WithCancel(t.Context())
			time.AfterFunc(200*time.Millisecond, cancel)
			if write(ctx) == nil {
				t.Fatalf("%s succeeds without a leader", name)
			}
		}
		if harness.PutWithin(alone, 200*time.Millisecond, "key", "late") == nil {
			t.Fatal("a put succeeds without a leader")
		}
		// On the same connection, so the server has seen the cancellations by then.
		harness.OK[*clientv3.GetResponse](t)(alone.Get(harness.Timeout(), "key", clientv3.WithSerializable()))
		for _, s := range c.Members[:2] {
			harness.Fine(t, s.Cmd.Process.Signal(syscall.SIGCONT))
		}
		harness.Until(t, "it writes again", func() error { return harness.PutWithin(alone, time.Second, "marker", "1") })
		keys := harness.OK[*clientv3.GetResponse](t)(alone.Get(harness.Timeout(), "k", clientv3.WithPrefix())).Kvs
		roles := harness.OK[*clientv3.AuthRoleListResponse](t)(alone.RoleList(harness.Timeout())).Roles
		if len(keys) != 1 || string(keys[0].Key) != "kept" || len(roles) != 0 {
			t.Errorf("keys %v, roles %v", keys, roles)
		}
	}))
}

// TestTimeoutWhileTheDiskHangs: a call without a deadline gets an error, so that its client can turn to another member.
func TestTimeoutWhileTheDiskHangs(t *testing.T) {
	harness.OnBoth(t, harness.RetryingEtcd(func(t testing.TB, program string) {
		c, disks := withDisks(t, program)
		client := harness.NewClient(t, c.Members[0])
		disks[0].hang(t, client)
		errs := make(chan error)
		for range 4 {
			go func() { errs <- harness.PutWithin(client, harness.Patience, "key", "2") }()
		}
		for range 4 {
			if err := <-errs; !errors.Is(err, rpctypes.ErrTimeout) {
				t.Errorf("a put ends with %v", err)
			}
		}
		disks[0].syncTakes(t, 0)
		harness.Fine(t, harness.PutWithin(client, harness.Patience, "key", "3"))
	}))
}

// TestOldWriteAfterTheLeadersDiskHung: what was given up at the start of the hang does not replace what the next leader
// has acknowledged.
func TestOldWriteAfterTheLeadersDiskHung(t *testing.T) {
	harness.OnBoth(t, harness.RetryingEtcd(func(t testing.TB, program string) {
		c, disks := withDisks(t, program, program, program)
		old, others := harness.NewClient(t, c.Members[0]), c.ClientExcept(t, 0)
		disks[0].hang(t, old)
		giveUp := func() {
			for range 3 {
				// It may also succeed without the leader's disk.
				_ = harness.PutWithin(old, 100*time.Millisecond, "key", "old")
			}
		}
		giveUp()
		c.Leader(t, 0)
		giveUp()
		harness.Until(t, "the others write", func() error { return harness.PutWithin(others, time.Second, "key", "new") })
		if program == "etcd" {
			t.Skip("etcd forwards what it has accepted during the hang, however late, so the old value can win")
		}
		disks[0].syncTakes(t, 0)
		harness.Until(t, "it writes again", func() error { return harness.PutWithin(old, time.Second, "marker", "1") })
		if value := harness.OK[*clientv3.GetResponse](t)(old.Get(harness.Timeout(), "key")).Kvs[0].Value; string(value) != "new" {
			t.Errorf("the key is %q", value)
		}
	}))
}

// TestAllDisksAreSlow: each sync takes longer than the election timeout, and writes pass through every member.
func TestAllDisksAreSlow(t *testing.T) {
	harness.OnBoth(t, harness.RetryingEtcd(func(t testing.TB, program string) {
		c, disks := withDisks(t, program, program, program)
		for _, d := range disks {
			d.syncTakes(t, 1500*time.Millisecond)
		}
		var writers sync.WaitGroup
		for _, s := range c.Members {
			client := harness.NewClient(t, s)
			writers.Go(func() {
				passed := 0
				for end := time.Now().Add(2 * harness.Patience); passed < 2 && time.Now().Before(end); {
					if harness.PutWithin(client, 10*time.Second, "key", "1") == nil {
						passed++
					}
				}
				if passed < 2 {
					t.Errorf("only %d puts pass", passed)
				}
			})
		}
		writers.Wait()
	}))
}

// putKeysToSort writes the keys that sortingTxn reads.
func putKeysToSort(t testing.TB, kv pb.KVClient) {
	t.Helper()
	for first := 0; first < 10000; first += 125 {
		var puts []*pb.RequestOp
		for n := range 125 {
			puts = append(puts, harness.OpPut(harness.Put(fmt.Sprint("k/", first+n), fmt.Sprint(n))))
		}
		harness.OK[*pb.TxnResponse](t)(kv.Txn(harness.Timeout(), harness.Txn(nil, puts, nil)))
	}
}

// sortingTxn is small, but takes long to apply. It writes the key "done".
func sortingTxn(sorts int) *pb.TxnRequest {
	sorted := harness.OpRange(&pb.RangeRequest{Key: []byte("k/"), RangeEnd: []byte("k0"), Limit: 1,
		SortTarget: pb.RangeRequest_VALUE, SortOrder: pb.RangeRequest_DESCEND})
	return harness.Txn(nil, append(harness.Ops(harness.OpPut(harness.Put("done", "1"))), slices.Repeat(harness.Ops(sorted), sorts)...), nil)
}

// TestLongApply: renewals and reads are answered while a transaction is applied.
func TestLongApply(t *testing.T) {
	const opsMax = 8000
	harness.OnBoth(t, harness.RetryingEtcd(func(t testing.TB, program string) {
		c := harness.RunCluster(t, []string{program, program, program}, fmt.Sprint("--max-txn-ops=", opsMax), "--election-timeout=2000")
		c.Lead(t, 0)
		leader := harness.NewClient(t, c.Members[0])
		kv := pb.NewKVClient(leader.ActiveConnection())
		putKeysToSort(t, kv)
		lease := harness.OK[*clientv3.LeaseGrantResponse](t)(leader.Grant(harness.Timeout(), 60)).ID
		// Twice as long each time, until 20 renewals and reads fit between its commit and its end.
		for count := 32; count < opsMax; count *= 2 {
			before := c.Status(t, leader, 0)
			done := make(chan error, 1)
			go func() { _, err := kv.Txn(harness.Timeout(), sortingTxn(count)); done <- err }()
			answered := 0
			for len(done) == 0 {
				isCommitted := c.Status(t, leader, 0).RaftIndex > before.RaftIndex
				harness.OK[*clientv3.LeaseKeepAliveResponse](t)(leader.KeepAliveOnce(harness.Timeout(), lease))
				read := harness.OK[*clientv3.GetResponse](t)(leader.Get(harness.Timeout(), "k/1", clientv3.WithSerializable()))
				if isCommitted && read.Header.Revision == before.Header.Revision {
					answered++
				}
			}
			if answered >= 20 {
				return
			}
			harness.Fine(t, <-done)
		}
		t.Error("renewals and reads wait for the transaction")
	}))
}

// TestLeaseOutlivesItsLeader: a leader that is cut off may renew leases for two election timeouts. The next one cannot
// tell that from a crash, so a lease must live that much longer than its TTL, however quick the election is.
func TestLeaseOutlivesItsLeader(t *testing.T) {
	harness.OnBoth(t, harness.RetryingEtcd(func(t testing.TB, program string) {
		c := harness.RunCluster(t, []string{program, program, program}, "--election-timeout=2000")
		c.Lead(t, 0)
		client := c.ClientExcept(t, 0)
		lease := harness.OK[*clientv3.LeaseGrantResponse](t)(client.Grant(harness.Timeout(), 3)).ID
		heard := time.Now()
		written := harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "lock", "1", clientv3.WithLease(lease)))
		c.Members[0].Stop(t, syscall.SIGKILL)
		deleted := <-client.Watch(harness.Timeout(), "lock", clientv3.WithRev(written.Header.Revision+1))
		// etcd counts an election timeout in ticks, the first of which may come at once.
		if lived := time.Since(heard); len(deleted.Events) != 1 || lived < 6800*time.Millisecond {
			t.Errorf("after %v: %v", lived, deleted)
		}
	}))
}
