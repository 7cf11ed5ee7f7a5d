package cluster

// Second attempts: repeated restores, repeated `cluster init`, and the difference between a recovery and many writes.

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"

	"etch.test/interop/harness"
)

// foundAgain gives up the data of all members, and runs `cluster init` with these flags.
func foundAgain(c *harness.Cluster, t testing.TB, flags ...string) {
	t.Helper()
	for _, s := range c.Members {
		s.Stop(t, syscall.SIGKILL)
		harness.Fine(t, os.RemoveAll(s.Dir))
	}
	c.Launch(t, c.Places()...)
	c.Found(t, flags...)
}

// TestRestoresNeverReuseRevisions: a watch from before a restore is canceled, whichever snapshot is restored.
func TestRestoresNeverReuseRevisions(t *testing.T) {
	t.Parallel()
	c := harness.RunAutoCluster(t, 1)
	s := c.Members[0]
	harness.PutAll(t, harness.NewClient(t, s), "config=monday")
	monday := harness.SavedSnapshot(t, harness.NewClient(t, s))
	seen := harness.PutAll(t, harness.NewClient(t, s), "other=1", "other=2", "other=3", "config=tuesday")
	tuesday := harness.SavedSnapshot(t, harness.NewClient(t, s))
	for _, snapshot := range []string{tuesday, monday, monday} {
		foundAgain(c, t, "--snapshot="+snapshot)
		client := harness.NewClient(t, s)
		revision := harness.PutAll(t, client, "config=new")
		if revision <= seen || revision >= 1<<53 {
			t.Fatalf("a client has seen revision %d, and the next write has %d", seen, revision)
		}
		if w := harness.Next(t, client.Watch(t.Context(), "config", clientv3.WithRev(seen+1))); w.CompactRevision == 0 {
			t.Fatalf("a watch after revision %d gets %v", seen, w)
		}
		seen = revision
	}

	// The cluster remembers its snapshot across a restart, and etcd opens the files.
	s.Restart(t, syscall.SIGTERM)
	peer := "--peer-url=" + c.Peers[0]
	harness.ClusterPrints(t, c, 0, "An earlier command restored it", "init", peer, "--snapshot="+monday)
	harness.ClusterPrints(t, c, 1, "it was not restored from the snapshot", "init", peer, "--snapshot="+tuesday)
	s.Stop(t, syscall.SIGTERM)
	etcd := harness.NewServer(t, "etcd")
	etcd.Dir = s.Dir
	etcd.Start(t)
	if revision := harness.PutAll(t, harness.NewClient(t, etcd), "config=etcd"); revision != seen+1 {
		t.Errorf("etcd continues after revision %d with %d", seen, revision)
	}
}

// TestTokenFromBeforeARestoreIsRefused: a simple token names an index that the new log has not reached. Clients log in
// again only if the refusal comes before their deadline.
func TestTokenFromBeforeARestoreIsRefused(t *testing.T) {
	t.Parallel()
	password := filepath.Join(t.TempDir(), "password")
	harness.Fine(t, os.WriteFile(password, []byte("root"), 0o600))
	c := harness.RunOpenAutoCluster(t, 2, "--bcrypt-cost=4", "--auto-join-password-file="+password)
	before := harness.Connect(t, c.Members[0])
	root := before.EnableAuth(t)
	for range 200 {
		before.Must(t, root, "KV/Put", harness.Put("k", "v"))
	}
	token := before.Login(t, "root", "root")
	foundAgain(c, t, "--snapshot="+harness.SavedSnapshot(t, harness.UserClient(t, c.Members[0], "root")))
	for _, member := range c.Members {
		kv := pb.NewKVClient(harness.Dial(t, member))
		harness.Until(t, "the token is refused", func() error {
			ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(t.Context(), "token", token), time.Second)
			defer cancel()
			if _, err := kv.Range(ctx, harness.Rng("k", "")); !errors.Is(err, rpctypes.ErrGRPCInvalidAuthToken) {
				return fmt.Errorf("the answer is %v", err)
			}
			return nil
		})
	}
}

// TestLatestFollowsACorrectedRestore: the archive keeps one history when the restore of a wrong moment is corrected, and
// when the store is away during the restore of a snapshot.
func TestLatestFollowsACorrectedRestore(t *testing.T) {
	t.Parallel()
	a, c := harness.ArchiveInDirectory(t), harness.NewAutoCluster(t, 1)
	s := c.Members[0]
	s.Env = a.Variables()
	c.Launch(t, 0)
	c.Found(t)
	isLatest := func(value string) int64 {
		t.Helper()
		revision := harness.PutAll(t, harness.NewClient(t, s), "key="+value)
		a.Reaches(t, revision)
		if keys := harness.KeysInSnapshot(t, a.Restore(t, "latest")); keys["key"] != value {
			t.Fatalf("`latest` has %v, want %s", keys, value)
		}
		return revision
	}
	early := fmt.Sprint("--from-archive=rev:", isLatest("early"))
	snapshot := harness.SavedSnapshot(t, harness.NewClient(t, s))
	isLatest("late")
	foundAgain(c, t, early)
	harness.ClusterPrints(t, c, 0, "An earlier command restored it", "init", "--peer-url="+c.Peers[0], early)
	isLatest("wrong moment")
	foundAgain(c, t, "--from-archive", "--timeline=1")
	isLatest("corrected")

	s.Stop(t, syscall.SIGKILL)
	harness.Fine(t, os.Rename(a.Dir, a.Dir+".away"))
	harness.Fine(t, os.WriteFile(a.Dir, nil, 0o600))
	harness.Fine(t, os.RemoveAll(s.Dir))
	c.Launch(t, 0)
	c.Found(t, "--snapshot="+snapshot)
	s.Stop(t, syscall.SIGTERM)
	harness.Fine(t, os.Remove(a.Dir))
	harness.Fine(t, os.Rename(a.Dir+".away", a.Dir))
	s.Start(t)
	isLatest("from a snapshot")
}

// TestRestoreSaysThatItRepeatsARestore: the operator restores an old snapshot, and then tries the newer archive twice.
func TestRestoreSaysThatItRepeatsARestore(t *testing.T) {
	t.Parallel()
	a, c := harness.ArchiveInDirectory(t), harness.NewAutoCluster(t, 1)
	s := c.Members[0]
	s.Env = a.Variables()
	c.Launch(t, 0)
	c.Found(t)
	restoreLatest := func(parts ...string) string {
		t.Helper()
		client := harness.NewClient(t, s)
		a.Reaches(t, harness.Retried(t, "a get", func() (*clientv3.GetResponse, error) { return client.Get(harness.Timeout(), "key") }).Header.Revision)
		return a.Prints(t, "restore latest --output "+filepath.Join(t.TempDir(), "db"), parts...)
	}
	nightly := harness.SavedSnapshot(t, harness.NewClient(t, s))
	advice := fmt.Sprintf("--timeline 1 (ends at rev:%d, ", harness.PutAll(t, harness.NewClient(t, s), "key=today"))
	if out := restoreLatest(); strings.Contains(out, "earlier restore") {
		t.Errorf("the first restore prints %s", out)
	}
	foundAgain(c, t, "--snapshot="+nightly)
	restoreLatest("only repeats an earlier restore", advice)
	foundAgain(c, t, "--from-archive")
	harness.ClusterPrints(t, c, 0, advice, "init", "--peer-url="+c.Peers[0], "--from-archive")
	harness.PutAll(t, harness.NewClient(t, s), "other=written")
	restoreLatest("timeline 3 continues an earlier restore", advice)
	foundAgain(c, t, "--from-archive", "--timeline=1")
	harness.ReadsValue(t, harness.NewClient(t, s), "key", "today")
}

// TestRepeatedInitNeedsTheVoters: a cluster that the other members cannot join is not reported as a success.
func TestRepeatedInitNeedsTheVoters(t *testing.T) {
	t.Parallel()
	c, dir := harness.NewAutoCluster(t, 2, "--bcrypt-cost=4"), t.TempDir()
	for i, password := range []string{"secret", "another"} {
		c.Relaunch(t, i, "--initial-cluster="+c.List(0, 1), "--auto-join-password-file="+harness.File(t, dir, c.Name(i), password))
	}
	command := []string{"init", "--peer-url=" + c.Peers[0], "--enable-auth", "--wait-timeout=2s"}
	harness.ClusterPrints(t, c, 1, "exists already, but not all members vote", command...)
	harness.ClusterPrints(t, c, 1, "refuses the password of root", command...)
}

// TestABillionWritesAreNoRecovery: only a recovered sole voter may start while its peers are silent.
func TestABillionWritesAreNoRecovery(t *testing.T) {
	t.Parallel()
	source := harness.RunCluster(t, []string{"etcd"})
	harness.Until(t, "a put", func() error { return harness.PutWithin(source.Client(t), harness.Patience/3, "key", "") })
	c := harness.NewAutoCluster(t, 2)
	s := c.Members[0]
	harness.HasParts(t, "the restore", harness.Utl(harness.Programs["etcdutl"], ".", "snapshot", "restore", harness.SavedSnapshot(t, source.Client(t)),
		"--data-dir="+s.Dir, "--name="+c.Name(0), "--initial-cluster="+c.List(0), "--initial-advertise-peer-urls="+c.Peers[0],
		"--bump-revision=999999980", "--mark-compacted"), "exit status 0")
	c.Relaunch(t, 0, "--initial-cluster="+c.List(0))
	c.AwaitVoters(t, []int{0})
	client := c.ClientOf(t, s.OwnEndpoint())
	learner := harness.Retried(t, "adding a learner", func() (*clientv3.MemberAddResponse, error) {
		return client.MemberAddAsLearner(harness.Timeout(), []string{c.Peers[1]})
	})
	harness.Unhealthy(t, "the removal", func() error { _, err := client.MemberRemove(harness.Timeout(), learner.Member.ID); return err })
	for harness.PutAll(t, client, "key=value") <= 1e9 {
	}
	c.Relaunch(t, 0, "--initial-cluster="+c.List(0, 1))
	awaitHeld(c, t, 0, "no other cluster on m1")
}
