package interop

// What `cluster init` decides by itself: authentication, and whether a restored cluster may write to the archive. Also
// its advice, and that of `cluster recover`, for members without --auto-join.

import (
	"errors"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

func TestInitTurnsAuthenticationOn(t *testing.T) {
	t.Parallel()
	open := runAutoCluster(t, 1)
	putValue(t, open.client(t), "key", "open")
	backup := savedSnapshot(t, open.client(t))

	c := newAutoCluster(t, 1, "--bcrypt-cost=4", "--auto-join-password-file="+file(t, t.TempDir(), "password", "root"))
	s, peer := c.members[0], "--peer-url="+c.peers[0]
	c.launch(t, 0)
	clusterPrints(t, c, 0, "Authentication is on", "init", peer)
	if _, err := newClient(t, s).Put(timeout(), "key", ""); !errors.Is(err, rpctypes.ErrUserEmpty) {
		t.Errorf("a put without a login: %v", err)
	}
	putValue(t, userClient(t, s, "root"), "key", "closed")

	c.foundAgain(t, "--enable-auth=false")
	putValue(t, newClient(t, s), "key", "")
	clusterPrints(t, c, 0, "exists already", "init", peer)

	s.Stop(t, syscall.SIGKILL)
	s.wipe(t)
	c.launch(t, 0)
	clusterPrints(t, c, 0, "Warning: Authentication is off", "init", peer, "--snapshot="+backup)
	readsValue(t, newClient(t, s), "key", "open")
}

func TestRestoreAtOtherAddressesNeedsConfirmation(t *testing.T) {
	t.Parallel()
	a := archiveInDirectory(t)
	launch := func(a archive) *cluster {
		c := newAutoCluster(t, 1, "--archive-interval=50ms")
		c.members[0].Env = a.variables()
		c.launch(t, 0)
		return c
	}
	production := launch(a)
	production.found(t)
	a.reaches(t, putValue(t, production.client(t), "key", "production"))
	snapshot := "--snapshot=" + savedSnapshot(t, production.client(t))
	production.members[0].Stop(t, syscall.SIGKILL)

	// An archive without data has no latest backup to lose.
	launch(archiveInDirectory(t)).found(t, snapshot)

	// An archive that cannot be read may have data.
	unreadable := newAutoCluster(t, 1, "--archive-url=file:///dev/null/archive", "--archive-unencrypted")
	unreadable.launch(t, 0)
	clusterPrints(t, unreadable, 1, "other addresses", "init", "--peer-url="+unreadable.peers[0], snapshot)

	standby := launch(a)
	peer := "--peer-url=" + standby.peers[0]
	for _, source := range []string{"--from-archive", snapshot} {
		clusterPrints(t, standby, 1, "other addresses ("+production.initial(0)+")", "init", peer, source)
	}
	clusterPrints(t, standby, 128, "--confirm-move needs", "init", peer, "--confirm-move")
	standby.found(t, "--from-archive", "--confirm-move")
	if timelines := a.reaches(t, putValue(t, standby.client(t), "key", "standby")); len(timelines) != 2 {
		t.Errorf("timelines: %+v", timelines)
	}
	standby.foundAgain(t, "--from-archive")
	readsValue(t, standby.client(t), "key", "standby")
}

func TestAdviceForAClusterWithoutAutoJoin(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etch"})
	peer := "--peer-url=" + c.peers[0]
	putValue(t, c.client(t), "key", "1")
	advice := func(want string, args ...string) {
		t.Helper()
		clusterPrints(t, c, 1, want, args...)
		if _, errs, _ := clusterCommand(t, args...); strings.Contains(errs, "give up") || strings.Contains(errs, "repeat this") {
			t.Errorf("%s advises a step that loses data:\n%s", args[0], errs)
		}
	}
	advice("`etchutl snapshot restore`", "init", peer, "--snapshot="+savedSnapshot(t, newClient(t, c.members[0])))
	c.members[1].Stop(t, syscall.SIGKILL)
	advice("`etchutl recover`", "recover", peer)
}
