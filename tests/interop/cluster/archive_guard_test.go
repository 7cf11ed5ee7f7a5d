package cluster

// Which members may write to an archive, and which may create an empty cluster beside it.

import (
	"fmt"
	"os"
	"syscall"
	"testing"

	"etch.test/interop/harness"
)

func TestRestoreAtOtherAddressesNeedsConfirmation(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	launch := func(a harness.Archive) *harness.Cluster {
		c := harness.NewAutoCluster(t, 1, "--archive-interval=50ms")
		c.Members[0].Env = a.Variables()
		c.Launch(t, 0)
		return c
	}
	production := launch(a)
	production.Found(t)
	a.Reaches(t, harness.PutValue(t, production.Client(t), "key", "production"))
	snapshot := "--snapshot=" + harness.SavedSnapshot(t, production.Client(t))
	production.Members[0].Stop(t, syscall.SIGKILL)

	// An archive without data has no latest backup to lose.
	launch(harness.ArchiveInDirectory(t)).Found(t, snapshot)

	// An archive that cannot be read may have data.
	unreadable := harness.NewAutoCluster(t, 1, "--archive-url=file:///dev/null/archive", "--archive-unencrypted")
	unreadable.Launch(t, 0)
	harness.ClusterPrints(t, unreadable, 1, "other addresses", "init", "--peer-url="+unreadable.Peers[0], snapshot)

	standby := launch(a)
	peer := "--peer-url=" + standby.Peers[0]
	for _, source := range []string{"--from-archive", snapshot} {
		harness.ClusterPrints(t, standby, 1, "other addresses ("+production.Peers[0]+")", "init", peer, source)
	}
	harness.ClusterPrints(t, standby, 128, "--confirm-move needs", "init", peer, "--confirm-move")
	standby.Found(t, "--from-archive", "--confirm-move")
	if timelines := a.Reaches(t, harness.PutValue(t, standby.Client(t), "key", "standby")); len(timelines) != 2 {
		t.Errorf("timelines: %+v", timelines)
	}
	foundAgain(standby, t, "--from-archive")
	harness.ReadsValue(t, standby.Client(t), "key", "standby")
}

// archivedServer returns a stopped single server whose key is in the archive, and a snapshot of that server.
func archivedServer(t *testing.T, a harness.Archive) (c *harness.Cluster, snapshot string) {
	c, s := newArchiving(t, a)
	c.Start(t)
	a.Reaches(t, harness.PutValue(t, c.Client(t), "key", "production"))
	snapshot = harness.SavedSnapshot(t, c.Client(t))
	s.Stop(t, syscall.SIGTERM)
	return c, snapshot
}

// newArchiving returns a single server with its own addresses that has the archive, and has not started yet.
func newArchiving(t *testing.T, a harness.Archive) (*harness.Cluster, *harness.Server) {
	c := harness.NewCluster(t, []string{"etch"}, "--archive-interval=50ms")
	c.Members[0].Env = a.Variables()
	c.Configure(0, "new", []string{c.Initial(0)})
	return c, c.Members[0]
}

// uploadsNothing demands that the first member serves and uploads nothing, and that the status fails with this advice.
// It returns the revision of a write.
func uploadsNothing(t *testing.T, c *harness.Cluster, advice ...string) int64 {
	t.Helper()
	written := harness.PutValue(t, c.Client(t), "key", "copy")
	status := harness.ClusterPrints(t, c, 1, "the member cannot archive", "status", "-w", "json", "--peer-url="+c.Peers[0])
	harness.HasParts(t, "the status", status, append(advice, "--archive-read-only")...)
	if index := c.Members[0].MetricSum(t, "etch_archive_index"); index != 0 {
		t.Errorf("the member has archived up to index %v", index)
	}
	return written
}

// A copy has the IDs and the log of production, so the archive would take it for the same cluster.
func TestCopyArchivesOnlyAfterAMemberUpdate(t *testing.T) {
	t.Parallel()
	for _, kind := range []string{"plain", "recovered", "auto-join"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			a := harness.ArchiveInDirectory(t)
			original, _ := archivedServer(t, a)
			moved, s := newArchiving(t, a)
			harness.Fine(t, os.CopyFS(s.Dir, os.DirFS(original.Members[0].Dir)))
			switch kind {
			case "recovered":
				harness.HasParts(t, "recover", harness.Utl(harness.AsEtcdutl(t), ".", "recover", s.Dir), "exit status 0")
			case "auto-join":
				moved.ConfigureAuto(0, "--initial-cluster="+moved.List(0))
			}
			s.Start(t)
			update := fmt.Sprintf("member update %x --peer-urls", moved.ID(t, 0))
			if kind == "auto-join" {
				statusWith(t, "--peer-url="+moved.Peers[0]).mentions(t, update+" "+moved.Peers[0])
			}
			written := uploadsNothing(t, moved, original.Peers[0], update)
			operator := harness.NewOperator(t, s.OwnEndpoint())
			operator.Once(update+" "+moved.Peers[0], harness.Succeeds)
			a.Reaches(t, written)

			// An update that prepares the next move does not stop the running member.
			if kind == "plain" {
				operator.Once(update+" "+original.Peers[0], harness.Succeeds)
				a.Reaches(t, harness.PutValue(t, moved.Client(t), "key", "later"))
			}
		})
	}
}

// A member with --auto-join stores its new address by itself if the archive is empty, or if another voter stays.
func TestAutoJoinMovesWithAnArchive(t *testing.T) {
	t.Parallel()
	a, c := harness.ArchiveInDirectory(t), harness.RunAutoCluster(t, 1)
	s := c.Members[0]
	move := func(c *harness.Cluster) {
		c.Peers[0] = fmt.Sprint("http://127.0.0.1:", harness.FreePort(t))
		for _, i := range c.Places() {
			c.Members[i].Stop(t, syscall.SIGTERM)
			c.ConfigureAuto(i, "--initial-cluster="+c.List(c.Places()...))
		}
		c.Launch(t, c.Places()...)
	}
	s.Env = a.Variables()
	move(c)
	a.Reaches(t, 1)

	a, c = harness.ArchiveInDirectory(t), harness.NewAutoCluster(t, 2, "--archive-interval=50ms")
	c.Members[0].Env = a.Variables()
	c.Launch(t, 0, 1)
	c.Found(t)
	a.Reaches(t, 1)
	move(c)
	a.Reaches(t, harness.PutValue(t, c.Client(t), "key", "moved"))
}

func TestRestoreByHandArchivesOnlyAtTheOldAddresses(t *testing.T) {
	t.Parallel()
	a, fresh := harness.ArchiveInDirectory(t), harness.ArchiveInDirectory(t)
	original, snapshot := archivedServer(t, a)
	fromArchive := a.Restore(t, "latest")
	restore := func(c *harness.Cluster, tool, file string) {
		s := c.Members[0]
		s.Wipe(t)
		harness.HasParts(t, "the restore", harness.Utl(tool, ".", "snapshot", "restore", file, "--data-dir="+s.Dir, "--name=m0",
			"--initial-cluster="+c.Initial(0), "--initial-advertise-peer-urls="+c.Peers[0], "--initial-cluster-token=new"), "exit status 0")
		s.Start(t)
	}
	for tool, file := range map[string]string{harness.LinkTo(t, "etchutl"): snapshot, harness.Programs["etcdutl"]: fromArchive} {
		moved, s := newArchiving(t, a)
		restore(moved, tool, file)
		uploadsNothing(t, moved, "a new --archive-url")
		if file == snapshot {
			s.Env = fresh.Variables()
			s.Restart(t, syscall.SIGKILL)
			fresh.Reaches(t, 1)
		}
		s.Stop(t, syscall.SIGKILL)

		// The new token gives the cluster an ID that the archive does not have.
		own := harness.Archive{Key: a.Key, Dir: t.TempDir()}
		own.URL = "file://" + own.Dir
		harness.Fine(t, os.CopyFS(own.Dir, os.DirFS(a.Dir)))
		original.Members[0].Env = own.Variables()
		restore(original, tool, file)
		own.Await(t, "a second timeline", func(l harness.ArchivedTimeline) bool { return l.Timeline == 2 })
		original.Members[0].Stop(t, syscall.SIGKILL)
	}
}

// A restored practice cluster must not become the latest backup when it loses --archive-read-only.
func TestLeftoverPracticeDoesNotArchive(t *testing.T) {
	t.Parallel()
	a, c := harness.ArchiveInDirectory(t), harness.NewAutoCluster(t, 1)
	archivedServer(t, a)
	s := c.Members[0]
	s.Env = append(a.Variables(), "ETCD_ARCHIVE_READ_ONLY=true")
	c.Launch(t, 0)
	c.Found(t, "--from-archive")
	s.Env = a.Variables()
	s.Restart(t, syscall.SIGTERM)
	uploadsNothing(t, c, "only the data of other clusters")
}

func TestNoEmptyServerBesideAnArchive(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	original, _ := archivedServer(t, a)
	original.Members[0].Wipe(t)
	stray, s := newArchiving(t, a)
	for _, s := range []*harness.Server{original.Members[0], s} {
		s.Launch(t)
		if code := s.AwaitExit(t); code != 1 {
			t.Errorf("exit status %d", code)
		}
		harness.HasParts(t, "the log", s.Log.String(), "the archive has the data of a cluster", "etch archive restore", "--archive-url")
	}
	for _, harmless := range []string{"ETCD_ARCHIVE_READ_ONLY=true", "ETCD_ARCHIVE_URL=file:///dev/null/unreadable"} {
		s.Stop(t, syscall.SIGKILL)
		s.Wipe(t)
		s.Env = append(a.Variables(), harmless)
		s.Start(t)
	}

	// With data of its own, the server starts, but waits until the other cluster's data is gone.
	s.Env = a.Variables()
	s.Restart(t, syscall.SIGKILL)
	written := uploadsNothing(t, stray, "only the data of other clusters", "a new --archive-url")
	a.Prints(t, "delete 1 --apply --force")
	a.Reaches(t, written)
}

func TestInitBesideAnArchiveNeedsEmpty(t *testing.T) {
	t.Parallel()
	a, c := harness.ArchiveInDirectory(t), harness.NewAutoCluster(t, 1)
	archivedServer(t, a)
	s, peer := c.Members[0], "--peer-url="+c.Peers[0]
	s.Env = append(a.Variables(), "ETCD_ARCHIVE_URL=file:///dev/null/unreadable", "ETCD_AUTO_JOIN_INIT=true")
	c.Launch(t, 0)
	harness.Logs(t, s.Log, "--auto-join-init has not founded a cluster")
	harness.ClusterPrints(t, c, 1, "the archive's store fails", "init", peer, "--wait-timeout=1s")
	s.Stop(t, syscall.SIGKILL)

	s.Env = a.Variables()
	c.Launch(t, 0)
	harness.ClusterPrints(t, c, 1, "or --empty", "init", peer)
	c.Found(t, "--empty")
	uploadsNothing(t, c, "a new --archive-url")
}
