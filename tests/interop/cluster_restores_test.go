package interop

// Second attempts: repeated restores, repeated `cluster init`, and the difference between a recovery and many writes.

import (
	"context"
	"errors"
	"fmt"
	"io"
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
)

// savedSnapshot saves a snapshot through this client, and returns its path.
func savedSnapshot(t testing.TB, client *clientv3.Client) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "saved.db")
	snapshot := ok[*clientv3.SnapshotResponse](t)(client.SnapshotWithVersion(t.Context())).Snapshot
	fine(t, os.WriteFile(path, ok[[]byte](t)(io.ReadAll(snapshot)), 0o600))
	return path
}

// foundAgain gives up the data of all members, and runs `cluster init` with these flags.
func (c *cluster) foundAgain(t testing.TB, flags ...string) {
	t.Helper()
	for _, s := range c.members {
		s.Stop(t, syscall.SIGKILL)
		fine(t, os.RemoveAll(s.Dir))
	}
	c.launch(t, c.places()...)
	c.found(t, flags...)
}

// TestRestoresNeverReuseRevisions: a watch from before a restore is canceled, whichever snapshot is restored.
func TestRestoresNeverReuseRevisions(t *testing.T) {
	t.Parallel()
	c := runAutoCluster(t, 1)
	s := c.members[0]
	putAll(t, newClient(t, s), "config=monday")
	monday := savedSnapshot(t, newClient(t, s))
	seen := putAll(t, newClient(t, s), "other=1", "other=2", "other=3", "config=tuesday")
	tuesday := savedSnapshot(t, newClient(t, s))
	for _, snapshot := range []string{tuesday, monday, monday} {
		c.foundAgain(t, "--snapshot="+snapshot)
		client := newClient(t, s)
		revision := putAll(t, client, "config=new")
		if revision <= seen || revision >= 1<<53 {
			t.Fatalf("a client has seen revision %d, and the next write has %d", seen, revision)
		}
		if w := next(t, client.Watch(t.Context(), "config", clientv3.WithRev(seen+1))); w.CompactRevision == 0 {
			t.Fatalf("a watch after revision %d gets %v", seen, w)
		}
		seen = revision
	}

	// The cluster remembers its snapshot across a restart, and etcd opens the files.
	s.Restart(t, syscall.SIGTERM)
	peer := "--peer-url=" + c.peers[0]
	clusterPrints(t, c, 0, "An earlier command restored it", "init", peer, "--snapshot="+monday)
	clusterPrints(t, c, 1, "it was not restored from the snapshot", "init", peer, "--snapshot="+tuesday)
	s.Stop(t, syscall.SIGTERM)
	etcd := newServer(t, "etcd")
	etcd.Dir = s.Dir
	etcd.Start(t)
	if revision := putAll(t, newClient(t, etcd), "config=etcd"); revision != seen+1 {
		t.Errorf("etcd continues after revision %d with %d", seen, revision)
	}
}

// TestTokenFromBeforeARestoreIsRefused: a simple token names an index that the new log has not reached. Clients log in
// again only if the refusal comes before their deadline.
func TestTokenFromBeforeARestoreIsRefused(t *testing.T) {
	t.Parallel()
	password := filepath.Join(t.TempDir(), "password")
	fine(t, os.WriteFile(password, []byte("root"), 0o600))
	c := runOpenAutoCluster(t, 2, "--bcrypt-cost=4", "--auto-join-password-file="+password)
	before := connect(t, c.members[0])
	root := before.enableAuth(t)
	for range 200 {
		before.must(t, root, "KV/Put", put("k", "v"))
	}
	token := before.login(t, "root", "root")
	c.foundAgain(t, "--snapshot="+savedSnapshot(t, userClient(t, c.members[0], "root")))
	for _, member := range c.members {
		kv := pb.NewKVClient(dial(t, member))
		until(t, "the token is refused", func() error {
			ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(t.Context(), "token", token), time.Second)
			defer cancel()
			if _, err := kv.Range(ctx, rng("k", "")); !errors.Is(err, rpctypes.ErrGRPCInvalidAuthToken) {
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
	a, c := archiveInDirectory(t), newAutoCluster(t, 1)
	s := c.members[0]
	s.Env = a.variables()
	c.launch(t, 0)
	c.found(t)
	isLatest := func(value string) int64 {
		t.Helper()
		revision := putAll(t, newClient(t, s), "key="+value)
		a.reaches(t, revision)
		if keys := keysInSnapshot(t, a.restore(t, "latest")); keys["key"] != value {
			t.Fatalf("`latest` has %v, want %s", keys, value)
		}
		return revision
	}
	early := fmt.Sprint("--from-archive=rev:", isLatest("early"))
	snapshot := savedSnapshot(t, newClient(t, s))
	isLatest("late")
	c.foundAgain(t, early)
	clusterPrints(t, c, 0, "An earlier command restored it", "init", "--peer-url="+c.peers[0], early)
	isLatest("wrong moment")
	c.foundAgain(t, "--from-archive", "--timeline=1")
	isLatest("corrected")

	s.Stop(t, syscall.SIGKILL)
	fine(t, os.Rename(a.dir, a.dir+".away"))
	fine(t, os.WriteFile(a.dir, nil, 0o600))
	fine(t, os.RemoveAll(s.Dir))
	c.launch(t, 0)
	c.found(t, "--snapshot="+snapshot)
	s.Stop(t, syscall.SIGTERM)
	fine(t, os.Remove(a.dir))
	fine(t, os.Rename(a.dir+".away", a.dir))
	s.Start(t)
	isLatest("from a snapshot")
}

// TestRestoreSaysThatItRepeatsARestore: the operator restores an old snapshot, and then tries the newer archive twice.
func TestRestoreSaysThatItRepeatsARestore(t *testing.T) {
	t.Parallel()
	a, c := archiveInDirectory(t), newAutoCluster(t, 1)
	s := c.members[0]
	s.Env = a.variables()
	c.launch(t, 0)
	c.found(t)
	restoreLatest := func(parts ...string) string {
		t.Helper()
		client := newClient(t, s)
		a.reaches(t, retried(t, "a get", func() (*clientv3.GetResponse, error) { return client.Get(timeout(), "key") }).Header.Revision)
		return a.prints(t, "restore latest --output "+filepath.Join(t.TempDir(), "db"), parts...)
	}
	nightly := savedSnapshot(t, newClient(t, s))
	advice := fmt.Sprintf("--timeline 1 (ends at rev:%d, ", putAll(t, newClient(t, s), "key=today"))
	if out := restoreLatest(); strings.Contains(out, "earlier restore") {
		t.Errorf("the first restore prints %s", out)
	}
	c.foundAgain(t, "--snapshot="+nightly)
	restoreLatest("only repeats an earlier restore", advice)
	c.foundAgain(t, "--from-archive")
	clusterPrints(t, c, 0, advice, "init", "--peer-url="+c.peers[0], "--from-archive")
	putAll(t, newClient(t, s), "other=written")
	restoreLatest("timeline 3 continues an earlier restore", advice)
	c.foundAgain(t, "--from-archive", "--timeline=1")
	readsValue(t, newClient(t, s), "key", "today")
}

// TestRepeatedInitNeedsTheVoters: a cluster that the other members cannot join is not reported as a success.
func TestRepeatedInitNeedsTheVoters(t *testing.T) {
	t.Parallel()
	c, dir := newAutoCluster(t, 2, "--bcrypt-cost=4"), t.TempDir()
	for i, password := range []string{"secret", "another"} {
		c.relaunch(t, i, "--initial-cluster="+c.list(0, 1), "--auto-join-password-file="+file(t, dir, c.name(i), password))
	}
	command := []string{"init", "--peer-url=" + c.peers[0], "--enable-auth", "--wait-timeout=2s"}
	clusterPrints(t, c, 1, "exists already, but not all members vote", command...)
	clusterPrints(t, c, 1, "refuses the password of root", command...)
}

// TestABillionWritesAreNoRecovery: only a recovered sole voter may start while its peers are silent.
func TestABillionWritesAreNoRecovery(t *testing.T) {
	t.Parallel()
	source := runCluster(t, []string{"etcd"})
	until(t, "a put", func() error { return putWithin(source.client(t), patience/3, "key", "") })
	c := newAutoCluster(t, 2)
	s := c.members[0]
	hasParts(t, "the restore", utl(programs["etcdutl"], ".", "snapshot", "restore", savedSnapshot(t, source.client(t)),
		"--data-dir="+s.Dir, "--name="+c.name(0), "--initial-cluster="+c.list(0), "--initial-advertise-peer-urls="+c.peers[0],
		"--bump-revision=999999980", "--mark-compacted"), "exit status 0")
	c.relaunch(t, 0, "--initial-cluster="+c.list(0))
	c.awaitVoters(t, []int{0})
	client := c.clientOf(t, s.own())
	learner := retried(t, "adding a learner", func() (*clientv3.MemberAddResponse, error) {
		return client.MemberAddAsLearner(timeout(), []string{c.peers[1]})
	})
	unhealthy(t, "the removal", func() error { _, err := client.MemberRemove(timeout(), learner.Member.ID); return err })
	for putAll(t, client, "key=value") <= 1e9 {
	}
	c.relaunch(t, 0, "--initial-cluster="+c.list(0, 1))
	c.awaitHeld(t, 0, "no other cluster on m1")
}
