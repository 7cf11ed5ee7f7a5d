package cluster

// What `cluster init` decides by itself: authentication. Also its advice, and that of `cluster recover`, for members
// without --auto-join.

import (
	"errors"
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
