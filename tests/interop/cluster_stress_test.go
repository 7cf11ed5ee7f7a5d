package interop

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
)

// onBoth runs a test with etch, and in the nightly run also with etcd, which shows that the test expects the right behaviour.
func onBoth(t *testing.T, test func(t *testing.T, program string)) {
	t.Parallel()
	for _, program := range plusNightly([]string{"etch"}, "etcd") {
		t.Run(program, func(t *testing.T) { test(t, program) })
	}
}

// disk is the file that says how long the syncs of a server take.
type disk string

func (d disk) syncTakes(t testing.TB, delay time.Duration) {
	t.Helper()
	fine(t, os.WriteFile(string(d)+".new", fmt.Append(nil, delay.Microseconds()), 0o644))
	fine(t, os.Rename(string(d)+".new", string(d)))
}

// hang stops all syncs of a disk that has been quick for the client's last writes.
func (d disk) hang(t testing.TB, client *clientv3.Client) {
	t.Helper()
	for range 50 {
		fine(t, putWithin(client, patience, "key", "1"))
	}
	d.syncTakes(t, time.Hour)
}

// withDisks starts a cluster whose disks can be made slow. The first member leads.
func withDisks(t testing.TB, programs ...string) (*cluster, []disk) {
	t.Helper()
	dir := t.TempDir()
	tool := filepath.Join(dir, "slow-disk")
	if out, err := exec.Command("cc", "-o", tool, "../bench/src/slow_disk.c").CombinedOutput(); err != nil {
		t.Fatalf("cc: %v\n%s", err, out)
	}
	c := newCluster(t, programs)
	var disks []disk
	for i, s := range c.members {
		disks = append(disks, disk(filepath.Join(dir, c.name(i))))
		s.Wrapper = []string{tool, "@" + string(disks[i])}
	}
	c.start(t)
	c.lead(t, 0)
	return c, disks
}

// putWithin writes a key, and gives up after this time.
func putWithin(client *clientv3.Client, limit time.Duration, key, value string) error {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	_, err := client.Put(ctx, key, value)
	return err
}

func (c *cluster) status(t testing.TB, client *clientv3.Client, i int) *clientv3.StatusResponse {
	t.Helper()
	return ok[*clientv3.StatusResponse](t)(client.Status(timeout(), c.members[i].own()))
}

// TestCanceledWritesNeverLeave: requests that are given up on a member without a leader are not proposed when it has one
// again.
func TestCanceledWritesNeverLeave(t *testing.T) {
	onBoth(t, retryingEtcd(func(t testing.TB, program string) {
		c := runCluster(t, []string{program, program, program})
		alone := newClient(t, c.members[2])
		fine(t, putWithin(alone, patience, "kept", "1"))
		c.members[0].Pause(t)
		c.members[1].Pause(t)
		until(t, "it has no leader", func() error {
			if c.status(t, alone, 2).Leader != 0 {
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
		if putWithin(alone, 200*time.Millisecond, "key", "late") == nil {
			t.Fatal("a put succeeds without a leader")
		}
		// On the same connection, so the server has seen the cancellations by then.
		ok[*clientv3.GetResponse](t)(alone.Get(timeout(), "key", clientv3.WithSerializable()))
		for _, s := range c.members[:2] {
			fine(t, s.cmd.Process.Signal(syscall.SIGCONT))
		}
		until(t, "it writes again", func() error { return putWithin(alone, time.Second, "marker", "1") })
		keys := ok[*clientv3.GetResponse](t)(alone.Get(timeout(), "k", clientv3.WithPrefix())).Kvs
		roles := ok[*clientv3.AuthRoleListResponse](t)(alone.RoleList(timeout())).Roles
		if len(keys) != 1 || string(keys[0].Key) != "kept" || len(roles) != 0 {
			t.Errorf("keys %v, roles %v", keys, roles)
		}
	}))
}

// TestTimeoutWhileTheDiskHangs: a call without a deadline gets an error, so that its client can turn to another member.
func TestTimeoutWhileTheDiskHangs(t *testing.T) {
	onBoth(t, retryingEtcd(func(t testing.TB, program string) {
		c, disks := withDisks(t, program)
		client := newClient(t, c.members[0])
		disks[0].hang(t, client)
		errs := make(chan error)
		for range 4 {
			go func() { errs <- putWithin(client, patience, "key", "2") }()
		}
		for range 4 {
			if err := <-errs; !errors.Is(err, rpctypes.ErrTimeout) {
				t.Errorf("a put ends with %v", err)
			}
		}
		disks[0].syncTakes(t, 0)
		fine(t, putWithin(client, patience, "key", "3"))
	}))
}

// TestOldWriteAfterTheLeadersDiskHung: what was given up at the start of the hang does not replace what the next leader
// has acknowledged.
func TestOldWriteAfterTheLeadersDiskHung(t *testing.T) {
	onBoth(t, retryingEtcd(func(t testing.TB, program string) {
		c, disks := withDisks(t, program, program, program)
		old, others := newClient(t, c.members[0]), c.clientExcept(t, 0)
		disks[0].hang(t, old)
		giveUp := func() {
			for range 3 {
				// It may also succeed without the leader's disk.
				_ = putWithin(old, 100*time.Millisecond, "key", "old")
			}
		}
		giveUp()
		c.leader(t, 0)
		giveUp()
		until(t, "the others write", func() error { return putWithin(others, time.Second, "key", "new") })
		if program == "etcd" {
			t.Skip("etcd forwards what it has accepted during the hang, however late, so the old value can win")
		}
		disks[0].syncTakes(t, 0)
		until(t, "it writes again", func() error { return putWithin(old, time.Second, "marker", "1") })
		if value := ok[*clientv3.GetResponse](t)(old.Get(timeout(), "key")).Kvs[0].Value; string(value) != "new" {
			t.Errorf("the key is %q", value)
		}
	}))
}

// TestAllDisksAreSlow: each sync takes longer than the election timeout, and writes pass through every member.
func TestAllDisksAreSlow(t *testing.T) {
	onBoth(t, retryingEtcd(func(t testing.TB, program string) {
		c, disks := withDisks(t, program, program, program)
		for _, d := range disks {
			d.syncTakes(t, 1500*time.Millisecond)
		}
		var writers sync.WaitGroup
		for _, s := range c.members {
			client := newClient(t, s)
			writers.Go(func() {
				passed := 0
				for end := time.Now().Add(2 * patience); passed < 2 && time.Now().Before(end); {
					if putWithin(client, 10*time.Second, "key", "1") == nil {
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
			puts = append(puts, opPut(put(fmt.Sprint("k/", first+n), fmt.Sprint(n))))
		}
		ok[*pb.TxnResponse](t)(kv.Txn(timeout(), txn(nil, puts, nil)))
	}
}

// sortingTxn is small, but takes long to apply. It writes the key "done".
func sortingTxn(sorts int) *pb.TxnRequest {
	sorted := opRange(&pb.RangeRequest{Key: []byte("k/"), RangeEnd: []byte("k0"), Limit: 1,
		SortTarget: pb.RangeRequest_VALUE, SortOrder: pb.RangeRequest_DESCEND})
	return txn(nil, append(ops(opPut(put("done", "1"))), slices.Repeat(ops(sorted), sorts)...), nil)
}

// TestLongApply: renewals and reads are answered while a transaction is applied.
func TestLongApply(t *testing.T) {
	const opsMax = 8000
	onBoth(t, retryingEtcd(func(t testing.TB, program string) {
		c := runCluster(t, []string{program, program, program}, fmt.Sprint("--max-txn-ops=", opsMax), "--election-timeout=2000")
		c.lead(t, 0)
		leader := newClient(t, c.members[0])
		kv := pb.NewKVClient(leader.ActiveConnection())
		putKeysToSort(t, kv)
		lease := ok[*clientv3.LeaseGrantResponse](t)(leader.Grant(timeout(), 60)).ID
		// Twice as long each time, until 20 renewals and reads fit between its commit and its end.
		for count := 32; count < opsMax; count *= 2 {
			before := c.status(t, leader, 0)
			done := make(chan error, 1)
			go func() { _, err := kv.Txn(timeout(), sortingTxn(count)); done <- err }()
			answered := 0
			for len(done) == 0 {
				isCommitted := c.status(t, leader, 0).RaftIndex > before.RaftIndex
				ok[*clientv3.LeaseKeepAliveResponse](t)(leader.KeepAliveOnce(timeout(), lease))
				read := ok[*clientv3.GetResponse](t)(leader.Get(timeout(), "k/1", clientv3.WithSerializable()))
				if isCommitted && read.Header.Revision == before.Header.Revision {
					answered++
				}
			}
			if answered >= 20 {
				return
			}
			fine(t, <-done)
		}
		t.Error("renewals and reads wait for the transaction")
	}))
}

// TestLeaseOutlivesItsLeader: a leader that is cut off may renew leases for two election timeouts. The next one cannot
// tell that from a crash, so a lease must live that much longer than its TTL, however quick the election is.
func TestLeaseOutlivesItsLeader(t *testing.T) {
	onBoth(t, retryingEtcd(func(t testing.TB, program string) {
		c := runCluster(t, []string{program, program, program}, "--election-timeout=2000")
		c.lead(t, 0)
		client := c.clientExcept(t, 0)
		lease := ok[*clientv3.LeaseGrantResponse](t)(client.Grant(timeout(), 3)).ID
		heard := time.Now()
		written := ok[*clientv3.PutResponse](t)(client.Put(timeout(), "lock", "1", clientv3.WithLease(lease)))
		c.members[0].Stop(t, syscall.SIGKILL)
		deleted := <-client.Watch(timeout(), "lock", clientv3.WithRev(written.Header.Revision+1))
		// etcd counts an election timeout in ticks, the first of which may come at once.
		if lived := time.Since(heard); len(deleted.Events) != 1 || lived < 6800*time.Millisecond {
			t.Errorf("after %v: %v", lived, deleted)
		}
	}))
}
