package api

// The gRPC proxy when another cluster answers at an old address, after a wipe or a restore.

import (
	"fmt"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// With authentication, the members refuse to tell the proxy their status, while the empty cluster tells it.
func TestGrpcProxyUsesNoMemberOfAnotherCluster(t *testing.T) {
	t.Parallel()
	const outvoted = "but the proxy serves cluster"
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"})
	harness.OK[*clientv3.PutResponse](t)(c.Client(t).Put(harness.Timeout(), "k", "v"))
	c.EnableAuth(t, "secret")
	endpoints := strings.Join(c.Endpoints(), ",")
	start := func() *harness.Frontend { return harness.StartGrpcProxy(t, "--threads=1", "--endpoints", endpoints) }
	reinstall := func(i int, initial ...string) {
		c.Members[i].Stop(t, syscall.SIGKILL)
		c.Members[i].Wipe(t)
		// etch refuses to create a second cluster beside a working one.
		c.Members[i].Program = "etcd"
		c.Configure(i, "new", initial)
		c.Members[i].Launch(t)
	}
	running := start()
	for _, endpoint := range c.Endpoints() {
		running.Await(t, `"connected with an endpoint","address":"`+endpoint)
	}

	c.Token = "reinstalled"
	reinstall(0, c.Initial(0))
	c.Ready(t, 0)
	c.Access.Username, c.Access.Password = "root", "secret"
	harness.Until(t, "the others have a leader", func() error {
		_, err := c.ClientExcept(t, 0).Get(harness.Timeout(), "k")
		return err
	})
	var client *clientv3.Client
	for _, p := range []*harness.Frontend{start(), running} {
		p.Await(t, outvoted)
		client = c.ClientOf(t, p.Addr)
		for range 6 {
			if got := harness.OK[*clientv3.GetResponse](t)(client.Get(harness.Timeout(), "k")); got.Count != 1 {
				t.Fatalf("a response of the empty cluster: %v", got)
			}
		}
	}
	status, _ := harness.Etchctl(t, endpoints, "endpoint", "status", "--user=root:secret")
	for _, endpoint := range c.Endpoints() {
		if !strings.Contains(status, endpoint+", ") {
			t.Errorf("no status of %s:\n%s", endpoint, status)
		}
	}

	// After a restore, most members have the new ID, and the old member is the one that differs.
	c.Token = "restored"
	reinstall(0, c.Initial(0), c.Initial(1))
	reinstall(1, c.Initial(0), c.Initial(1))
	client = running.Client(t)
	harness.Until(t, "the proxy serves the new cluster", func() error {
		_, err := client.Put(harness.Timeout(), "new", "")
		return err
	})
	running.Await(t, `"no connection to an endpoint","address":"`+c.Endpoints()[2]+`","error":"the member belongs`)
}

func TestGrpcProxyFollowsARestoreOnFewerMachines(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"}, "--bcrypt-cost=4")
	harness.PutAll(t, c.Client(t), "k=saved")
	// The members then tell the proxy their revision only in a refused watch.
	c.EnableAuth(t, "secret")
	c.Access.Username, c.Access.Password = "root", "secret"
	snapshot := harness.SavedSnapshot(t, c.ClientOf(t, c.Endpoints()[0]))
	proxy := harness.StartGrpcProxy(t, "--threads=1", "--endpoints", strings.Join(c.Endpoints(), ","))
	for _, endpoint := range c.Endpoints() {
		proxy.Await(t, `"connected with an endpoint","address":"`+endpoint)
	}
	client := c.ClientOf(t, proxy.Addr)
	harness.PutAll(t, client, "later=only in the old cluster")
	counts := func(what string, want int64) {
		harness.Until(t, what, func() error {
			got, err := client.Get(harness.Timeout(), "later")
			if err == nil && got.Count != want {
				return fmt.Errorf("an answer of cluster %x", got.Header.ClusterId)
			}
			return err
		})
	}

	for _, member := range c.Members {
		member.Stop(t, syscall.SIGKILL)
	}
	c.Token = "restored"
	c.RestoreMember(t, 0, harness.AsEtcdutl(t), snapshot, "--initial-cluster="+c.Initial(0), "--bump-revision=1000000000", "--mark-compacted")
	c.Configure(0, "new", []string{c.Initial(0)})
	c.Members[0].Start(t)
	counts("the proxy serves the restored member", 0)

	c.Members[1].Launch(t)
	c.Members[2].Launch(t)
	counts("the proxy returns to the majority", 1)
}
