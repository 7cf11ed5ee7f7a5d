package interop

// The gRPC proxy when a wiped member starts an empty cluster at its old address.

import (
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// With authentication, the members refuse to tell the proxy their status, while the empty cluster tells it.
func TestGrpcProxyUsesNoMemberOfAnotherCluster(t *testing.T) {
	t.Parallel()
	const outvoted = "but most endpoints gave the ID"
	c := runCluster(t, []string{"etch", "etch", "etch"})
	ok[*clientv3.PutResponse](t)(c.client(t).Put(timeout(), "k", "v"))
	c.enableAuth(t, "secret")
	endpoints := strings.Join(c.endpoints(), ",")
	start := func() *frontend { return startGrpcProxy(t, "--threads=1", "--endpoints", endpoints) }
	reinstall := func(i int, initial ...string) {
		c.members[i].Stop(t, syscall.SIGKILL)
		c.members[i].wipe(t)
		c.configure(i, "new", initial)
		c.members[i].Launch(t)
	}
	running := start()
	for _, endpoint := range c.endpoints() {
		running.await(t, `"connected with an endpoint","address":"`+endpoint)
	}

	c.token = "reinstalled"
	reinstall(0, c.initial(0))
	c.ready(t, 0)
	c.access.Username, c.access.Password = "root", "secret"
	until(t, "the others have a leader", func() error {
		_, err := c.clientExcept(t, 0).Get(timeout(), "k")
		return err
	})
	var client *clientv3.Client
	for _, p := range []*frontend{start(), running} {
		p.await(t, outvoted)
		client = c.clientOf(t, p.addr)
		for range 6 {
			if got := ok[*clientv3.GetResponse](t)(client.Get(timeout(), "k")); got.Count != 1 {
				t.Fatalf("a response of the empty cluster: %v", got)
			}
		}
	}
	status, _ := etchctl(t, endpoints, "endpoint", "status", "--user=root:secret")
	for _, endpoint := range c.endpoints() {
		if !strings.Contains(status, endpoint+", ") {
			t.Errorf("no status of %s:\n%s", endpoint, status)
		}
	}

	// After a restore, most members have the new ID, and the old member is the one that differs.
	c.token = "restored"
	reinstall(0, c.initial(0), c.initial(1))
	reinstall(1, c.initial(0), c.initial(1))
	client = running.client(t)
	until(t, "the proxy serves the new cluster", func() error {
		_, err := client.Put(timeout(), "new", "")
		return err
	})
	running.await(t, `"no connection to an endpoint","address":"`+c.endpoints()[2]+`","error":"the member belongs`)
}
