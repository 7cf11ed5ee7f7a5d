package interop

// What `cluster init` decides by itself: authentication. Also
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
