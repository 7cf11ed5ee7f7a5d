package cluster

// What `cluster init` decides by itself: authentication, and whether a restored cluster may write to the archive. Also
// its advice, and that of `cluster recover`, for members without --auto-join.

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"etch.test/interop/harness"
)

func TestInitTurnsAuthenticationOn(t *testing.T) {
	t.Parallel()
	open := harness.RunAutoCluster(t, 1)
	harness.PutValue(t, open.Client(t), "key", "open")
	backup := harness.SavedSnapshot(t, open.Client(t))

	c := harness.NewAutoCluster(t, 1, "--bcrypt-cost=4", "--auto-join-password-file="+harness.File(t, t.TempDir(), "password", "root"))
	s, peer := c.Members[0], "--peer-url="+c.Peers[0]
	c.Launch(t, 0)
	harness.ClusterPrints(t, c, 0, "Authentication is on", "init", peer)
	if _, err := harness.NewClient(t, s).Put(harness.Timeout(), "key", ""); !errors.Is(err, rpctypes.ErrUserEmpty) {
		t.Errorf("a put without a login: %v", err)
	}
	harness.PutValue(t, harness.UserClient(t, s, "root"), "key", "closed")

	foundAgain(c, t, "--enable-auth=false")
	harness.PutValue(t, harness.NewClient(t, s), "key", "")
	harness.ClusterPrints(t, c, 0, "exists already", "init", peer)

	s.Stop(t, syscall.SIGKILL)
	s.Wipe(t)
	c.Launch(t, 0)
	harness.ClusterPrints(t, c, 0, "Warning: Authentication is off", "init", peer, "--snapshot="+backup)
	harness.ReadsValue(t, harness.NewClient(t, s), "key", "open")
}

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
		harness.ClusterPrints(t, standby, 1, "other addresses ("+production.Initial(0)+")", "init", peer, source)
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
func archivedServer(t *testing.T, a harness.Archive) (s *harness.Server, snapshot string) {
	c := harness.NewCluster(t, []string{"etch"}, "--archive-interval=50ms")
	s = c.Members[0]
	s.Env = a.Variables()
	c.Start(t)
	a.Reaches(t, harness.PutValue(t, c.Client(t), "key", "production"))
	snapshot = harness.SavedSnapshot(t, c.Client(t))
	s.Stop(t, syscall.SIGTERM)
	return s, snapshot
}

// A recovered copy has the IDs of production, so the archive would take it for the same cluster.
func TestRecoveredCopyArchivesOnlyAfterAMemberUpdate(t *testing.T) {
	t.Parallel()
	for _, autoJoin := range []bool{false, true} {
		t.Run(fmt.Sprint("auto-join=", autoJoin), func(t *testing.T) {
			a := harness.ArchiveInDirectory(t)
			original, _ := archivedServer(t, a)
			moved := harness.NewCluster(t, []string{"etch"}, "--archive-interval=50ms")
			s := moved.Members[0]
			s.Env = a.Variables()
			harness.Fine(t, os.CopyFS(s.Dir, os.DirFS(original.Dir)))
			harness.HasParts(t, "recover", harness.Utl(harness.AsEtcdutl(t), ".", "recover", s.Dir), "exit status 0")
			moved.Configure(0, "new", []string{moved.Initial(0)})
			advice := []string{"the member cannot archive"}
			if autoJoin {
				moved.ConfigureAuto(0, "--initial-cluster="+moved.List(0))
				advice = append(advice, "confirm the move")
			}
			s.Start(t)
			written := harness.PutValue(t, moved.Client(t), "key", "copy")
			update := fmt.Sprintf("member update %x --peer-urls", moved.ID(t, 0))
			statusWith(t, "--peer-url="+moved.Peers[0]).mentions(t, append(advice, update)...)
			if index := s.MetricSum(t, "etch_archive_index"); index != 0 {
				t.Errorf("the copy has archived up to index %v", index)
			}
			harness.NewOperator(t, s.OwnEndpoint()).Once(update+" "+moved.Peers[0], harness.Succeeds)
			a.Reaches(t, written)
		})
	}
}

func TestRestoreByHandAtOtherAddressesNeedsANewArchive(t *testing.T) {
	t.Parallel()
	a, fresh := harness.ArchiveInDirectory(t), harness.ArchiveInDirectory(t)
	_, snapshot := archivedServer(t, a)
	moved := harness.NewCluster(t, []string{"etch"}, "--archive-interval=50ms")
	s := moved.Members[0]
	harness.HasParts(t, "restore", harness.Utl(harness.LinkTo(t, "etchutl"), ".", "snapshot", "restore", snapshot, "--data-dir="+s.Dir, "--name=m0",
		"--initial-cluster="+moved.Initial(0), "--initial-advertise-peer-urls="+moved.Peers[0]), "exit status 0")
	s.Env = a.Variables()
	moved.Start(t)
	written := harness.PutValue(t, moved.Client(t), "key", "moved")
	statusWith(t, "--peer-url="+moved.Peers[0]).mentions(t, "the member cannot archive", "a new --archive-url")
	s.Stop(t, syscall.SIGTERM)
	s.Env = fresh.Variables()
	s.Start(t)
	fresh.Reaches(t, written)
}

func TestAdviceForAClusterWithoutAutoJoin(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch"})
	peer := "--peer-url=" + c.Peers[0]
	harness.PutValue(t, c.Client(t), "key", "1")
	advice := func(want string, args ...string) {
		t.Helper()
		harness.ClusterPrints(t, c, 1, want, args...)
		if _, errs, _ := harness.ClusterCommand(t, args...); strings.Contains(errs, "give up") || strings.Contains(errs, "repeat this") {
			t.Errorf("%s advises a step that loses data:\n%s", args[0], errs)
		}
	}
	advice("`etchutl snapshot restore`", "init", peer, "--snapshot="+harness.SavedSnapshot(t, harness.NewClient(t, c.Members[0])))
	c.Members[1].Stop(t, syscall.SIGKILL)
	advice("`etchutl recover`", "recover", peer)
}
