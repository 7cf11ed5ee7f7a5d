package cluster

// Which read replicas a source accepts, and the users of their clients.

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// isRefused waits until both sides have named the cause, and checks that the replica has and serves no data.
func isRefused(r harness.ReadReplica, t *testing.T, source *harness.Server, cause string) {
	t.Helper()
	source.Says(t, "refused a replica", `"`+r.Name()+`"`, cause)
	r.Says(t, cause)
	r.IsUnready(t, cause)
	hasNoData(r, t)
}

func hasNoData(r harness.ReadReplica, t *testing.T) {
	t.Helper()
	harness.Until(t, r.Name()+" has no database", harness.Holds(func() bool {
		_, err := os.Stat(harness.DatabaseOf(r.Files()))
		return errors.Is(err, fs.ErrNotExist)
	}))
	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	if _, err := harness.NewClient(t, r.Server).Get(ctx, "key", clientv3.WithSerializable()); err == nil || !harness.Repeated(err) {
		t.Errorf("%s answers a read: %v", r.Name(), err)
	}
}

// hasOnlyOwnKey checks a user whose role has only the key "own".
func hasOnlyOwnKey(t *testing.T, user *clientv3.Client) {
	t.Helper()
	lease := harness.Retried(t, "a grant", func() (*clientv3.LeaseGrantResponse, error) { return user.Grant(harness.Timeout(), 600) }).ID
	harness.PutValue(t, user, "own", "yes", clientv3.WithLease(lease))
	harness.ReadsValue(t, user, "own", "yes")
	harness.OK[*clientv3.LeaseKeepAliveResponse](t)(user.KeepAliveOnce(harness.Timeout(), lease))
	for _, op := range []clientv3.Op{clientv3.OpGet("key"), clientv3.OpPut("key", "forbidden")} {
		if _, err := user.Do(harness.Timeout(), op); !errors.Is(err, rpctypes.ErrPermissionDenied) {
			t.Errorf("another key: %v", err)
		}
	}
}

var onlyOwnKey = [][]harness.Perm{{{Kind: harness.BothPerm, Key: "own"}}}

func TestReplicaWithAPassword(t *testing.T) {
	t.Parallel()
	c, dir := harness.RunSources(t, 1), t.TempDir()
	source, admin := c.Members[0], harness.Connect(t, c.Members[0])
	withPassword := func(name string) harness.ReadReplica {
		return harness.StartReplica(t, name, c.Peers, "--auto-join-password-file="+harness.File(t, dir, name, "root\n"))
	}
	updated, outdated, without := withPassword("updated"), withPassword("outdated"), harness.StartReplica(t, "without", c.Peers)
	child := harness.StartReplica(t, "child", []string{without.Feed})
	admin.AddUser(t, "", "ann", onlyOwnKey)
	root := admin.EnableAuth(t)
	isRefused(without, t, source, "needs root's password")
	hasNoData(child, t)

	// A token is valid on both sides, wherever the login was.
	through := harness.Connect(t, updated.Server)
	hasOnlyOwnKey(t, harness.UserClient(t, updated.Server, "ann"))
	through.Must(t, root, "KV/Put", harness.Put("key", "root's"))
	admin.Must(t, through.Login(t, "ann", "ann"), "KV/Range", harness.Rng("own", ""))
	harness.ReadsValue(t, harness.UserClient(t, outdated.Server, "root"), "key", "root's")

	// The file changes first, and the source restarts before the password changes too.
	harness.File(t, dir, "updated", "new")
	source.Restart(t, syscall.SIGTERM)
	harness.ReadsValue(t, harness.UserClient(t, updated.Server, "root"), "key", "root's")
	admin = harness.Connect(t, source)
	root = admin.Login(t, "root", "root")
	admin.Must(t, root, "Auth/UserChangePassword", &pb.AuthUserChangePasswordRequest{Name: "root", Password: "new"})
	isRefused(outdated, t, source, "does not have root's password")
	hasOnlyOwnKey(t, harness.UserClient(t, updated.Server, "ann"))
	harness.HasParts(t, "the old token", through.CallAs(root, "KV/Range", harness.Rng("key", "")), "invalid auth token")
	updated.HasCopied(t, 1)

	harness.File(t, dir, "outdated", "new")
	harness.Until(t, "the file is read again", harness.Holds(func() bool { return strings.HasPrefix((&harness.Side{Server: outdated.Server}).Page("/readyz"), "200") }))
	harness.ReadsValue(t, harness.UserClient(t, outdated.Server, "ann"), "own", "yes")
}

func TestReplicaWithACertificate(t *testing.T) {
	t.Parallel()
	peers, clients := harness.NewAuthority(t, "peers"), harness.NewAuthority(t, "clients")
	c := harness.NewSecureCluster(t, []string{"etch"}, func(int) []string {
		return slices.Concat(peers.PeerFlags(t, "member"), harness.SourceFlags, []string{"--peer-cert-allowed-cn=member,replica"})
	})
	c.Start(t)
	admin := harness.Connect(t, c.Members[0])
	admin.AddUser(t, "", "ann", onlyOwnKey)
	admin.EnableAuth(t)

	r := harness.NewReplica(t, "r", c.Peers, slices.Concat(peers.PeerFlags(t, "replica"), clients.Mutual(clients.Sign(t, "server", nil)))...)
	r.SetFlag("listen-client-urls", "https://"+r.OwnEndpoint())
	r.Launch(t)
	r.AwaitExit(t)
	r.Says(t, "needs TLS on the peer port")
	r.SetFlag("listen-peer-urls", fmt.Sprint("https://127.0.0.1:", harness.FreePort(t)))
	r.Start(t)
	hasOnlyOwnKey(t, harness.SecureClient(t, r.Server, clients.TLSConfig(t, clients.Sign(t, "ann", nil))))
	root := harness.UserClient(t, c.Members[0], "root")
	harness.ReadsValue(t, root, "own", "yes")
	harness.ReadsValue(t, root, "key", "")

	// A source that asks clients for certificates, and peers for none.
	plain := harness.RunSources(t, 1)
	strict := harness.NewReplica(t, "strict", plain.Peers, clients.Mutual(clients.Sign(t, "strict", nil))...)
	strict.SetFlag("listen-client-urls", "https://"+strict.OwnEndpoint())
	strict.Start(t)
	password := "--auto-join-password-file=" + harness.File(t, t.TempDir(), "password", "root")
	child := harness.NewReplica(t, "child", []string{strict.Feed}, password)
	child.Launch(t)
	isRefused(child, t, strict.Server, "clients need certificates")

	// Its refusal alone does not cost the data that another source has given.
	parent := harness.StartReplica(t, "parent", plain.Peers)
	orphan := harness.StartReplica(t, "orphan", []string{parent.Feed, strict.Feed})
	parent.Stop(t, syscall.SIGKILL)
	orphan.Says(t, "clients need certificates")
	harness.ReadsValue(t, harness.NewClient(t, orphan.Server), "key", "", clientv3.WithSerializable())

	stranger := harness.NewReplica(t, "stranger", c.Peers, append(clients.PeerFlags(t, "stranger"), "--peer-trusted-ca-file="+peers.File, password)...)
	stranger.SetFlag("listen-peer-urls", fmt.Sprint("https://127.0.0.1:", harness.FreePort(t)))
	stranger.Launch(t)
	c.Members[0].Says(t, "rejected connection", "certificate")
	stranger.IsUnready(t, "UnknownCA")
	hasNoData(stranger, t)
}

// Users and members have certificates of one CA.
func TestReplicaWithTheCertificateOfAUser(t *testing.T) {
	t.Parallel()
	const cause = "a peer certificate with an allowed name"
	ca := harness.NewAuthority(t, "ca")
	member, user := ca.PeerFlags(t, "member"), ca.PeerFlags(t, "shop")
	forClients := ca.Mutual(ca.Sign(t, "server", nil))
	source := func(t *testing.T, flags ...string) *harness.Cluster {
		c := harness.NewSecureCluster(t, []string{"etch"}, func(int) []string { return slices.Concat(member, forClients, harness.SourceFlags, flags) })
		c.Members[0].SetFlag("listen-client-urls", "https://"+c.Members[0].OwnEndpoint())
		c.Start(t)
		return c
	}
	launch := func(t *testing.T, name string, sources, certificate []string) harness.ReadReplica {
		r := harness.NewReplica(t, name, sources, certificate...)
		r.SetFlag("replica-feed", "auto")
		r.Feed = fmt.Sprint("https://127.0.0.1:", harness.FreePort(t))
		r.SetFlag("listen-peer-urls", r.Feed)
		r.Launch(t)
		return r
	}
	t.Run("by default", func(t *testing.T) {
		t.Parallel()
		c := source(t)
		isRefused(launch(t, "shop", c.Peers, user), t, c.Members[0], cause)
	})
	for _, flag := range []string{"--peer-cert-allowed-cn=member", "--peer-cert-allowed-hostname=localhost", "--replica-feed=any-peer"} {
		t.Run(flag, func(t *testing.T) {
			t.Parallel()
			parent := launch(t, "parent", source(t, flag).Peers, member)
			harness.Fine(t, parent.AwaitReady())
			// The parent has no allowed names of its own.
			isRefused(launch(t, "shop", []string{parent.Feed}, user), t, parent.Server, cause)
		})
	}
}

// A certificate of the peers' CA that has no allowed name may be a user's, so the replica also needs root's password.
func TestReplicaOfAnObserverWithTheCertificateOfAUser(t *testing.T) {
	t.Parallel()
	ca := harness.NewAuthority(t, "ca")
	member := ca.PeerFlags(t, "member")
	c := harness.NewSecureCluster(t, []string{"etcd"}, func(int) []string { return append(slices.Clone(member), "--bcrypt-cost=4") })
	c.Start(t)
	o := &harness.Observed{Cluster: c, Voters: c.Client(t), At: c.Place(t, "etch")}
	o.Us = c.Members[o.At]
	c.Peers[o.At] = strings.Replace(c.Peers[o.At], "http:", "https:", 1)
	o.Observe(t, member...)
	harness.WithUsers(t, o.Voters, "shop", "shop/")
	side := harness.Connect(t, o.Us)
	harness.Until(t, "the observer has users", harness.Holds(func() bool {
		return strings.Contains(side.CallAs("", "KV/Range", harness.Rng("key", "")), "user name is empty")
	}))

	r := harness.NewReplica(t, "shop", c.Peers[o.At:], ca.PeerFlags(t, "shop")...)
	r.SetFlag("listen-peer-urls", fmt.Sprint("https://127.0.0.1:", harness.FreePort(t)))
	r.Launch(t)
	isRefused(r, t, o.Us, "needs root's password")

	c = harness.NewSecureCluster(t, []string{"etch"}, func(int) []string { return slices.Concat(member, harness.SourceFlags) })
	c.Start(t)
	harness.Connect(t, c.Members[0]).EnableAuth(t)
	r = harness.NewReplica(t, "r", c.Peers, append(ca.PeerFlags(t, "r"), "--auto-join-password-file="+harness.File(t, t.TempDir(), "password", "root"))...)
	r.SetFlag("listen-peer-urls", fmt.Sprint("https://127.0.0.1:", harness.FreePort(t)))
	r.Start(t)
}

// A firewall may protect only the client port, so the default accepts no replica that proves nothing.
func TestReplicaWithoutEvidence(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	right, wrong := "--auto-join-password-file="+harness.File(t, dir, "right", "root"), "--auto-join-password-file="+harness.File(t, dir, "wrong", "guess")
	isRefused := func(c *harness.Cluster, name, cause string, flags ...string) {
		r := harness.NewReplica(t, name, c.Peers, flags...)
		r.Launch(t)
		isRefused(r, t, c.Members[0], cause)
	}
	plain := harness.RunCluster(t, []string{"etch"}, harness.SourceFlags...)
	isRefused(plain, "nothing", "the source needs --replica-feed=any-peer")
	isRefused(plain, "unknown", "the source needs --replica-feed=any-peer", right)

	// While authentication is off, a source with a password file compares the password with that file.
	parent := harness.StartReplica(t, "parent", harness.RunSources(t, 1).Peers, right, "--replica-feed=auto")
	below := &harness.Cluster{Members: []*harness.Server{parent.Server}, Peers: []string{parent.Feed}}
	isRefused(below, "without", "does not have root's password")
	isRefused(below, "wrong", "does not have root's password", wrong)
	harness.StartReplica(t, "right", below.Peers, right)
}

func TestReplicaFeedIsOff(t *testing.T) {
	t.Parallel()
	c := harness.NewCluster(t, []string{"etch"})
	source := c.Members[0]
	source.Env = []string{"ETCD_REPLICA_FEED=false"}
	harness.EndsWith(t, source, "ETCD_REPLICA_FEED")
	source.Env = []string{"ETCD_REPLICA_FEED=off"}
	c.Start(t)
	r := harness.NewReplica(t, "r", c.Peers)
	r.Launch(t)
	r.IsUnready(t, "--replica-feed=off")
	hasNoData(r, t)
	// A replica sends this request after a successful probe, and the source may have restarted in between.
	response := harness.OK[*http.Response](t)(http.Post(c.Peers[0]+"/etch/feed/1", "", nil))
	defer response.Body.Close()
	if response.StatusCode != http.StatusServiceUnavailable {
		t.Error(response.Status)
	}
}

func TestReplicaOfASourceWithLocalClients(t *testing.T) {
	ip := harness.Installed(t, "ip")
	if !harness.HasOwnNames(t) {
		return
	}
	// In the test's own network namespace, this address stands for another machine.
	const address = "198.18.0.1"
	harness.Fine(t, exec.Command(ip, "address", "add", address+"/32", "dev", "lo").Run())
	c, remote := harness.NewSources(t, 1), fmt.Sprintf("http://%s:%d", address, harness.FreePort(t))
	c.Members[0].SetFlag("listen-peer-urls", c.Peers[0]+","+remote)
	c.Start(t)
	harness.StartReplica(t, "local", c.Peers)
	r := harness.NewReplica(t, "remote", []string{remote})
	r.Launch(t)
	isRefused(r, t, c.Members[0], "only local clients are served")

	// A replica does not open to other machines what certificates protect.
	ca := harness.NewAuthority(t, "ca")
	certs := slices.Concat(ca.PeerFlags(t, "peer"), ca.Mutual(ca.Sign(t, "server", nil)), []string{"--peer-cert-allowed-cn=peer"})
	secure := harness.NewSecureCluster(t, []string{"etch"}, func(int) []string { return slices.Concat(certs, harness.SourceFlags) })
	secure.Members[0].SetFlag("listen-client-urls", fmt.Sprintf("http://%s,https://%s:%d", secure.Members[0].OwnEndpoint(), address, harness.FreePort(t)))
	secure.Start(t)
	below := func(name string, sources ...string) harness.ReadReplica {
		r := harness.NewReplica(t, name, sources, certs...)
		r.Feed = fmt.Sprint("https://127.0.0.1:", harness.FreePort(t))
		r.SetFlag("listen-peer-urls", r.Feed)
		return r
	}
	parent := below("parent", secure.Peers...)
	parent.Start(t)
	parent.Says(t, "local clients of this replica do not")
	for _, r := range []harness.ReadReplica{below("open", secure.Peers...), below("child", parent.Feed)} {
		r.SetFlag("listen-client-urls", fmt.Sprintf("http://%s,http://%s:%d", r.OwnEndpoint(), address, harness.FreePort(t)))
		r.Launch(t)
		r.IsUnready(t, "its clients need certificates")
		hasNoData(r, t)
	}
}

// A replica can know a simple token that the leader has forgotten, by its TTL or by a restart.
func TestReplicaPromotesWithAnOldToken(t *testing.T) {
	t.Parallel()
	c := harness.RunSources(t, 1)
	r := harness.StartReplica(t, "r", c.Peers, "--auto-join-password-file="+harness.File(t, t.TempDir(), "password", "root"))
	c.EnableAuth(t, "root")
	r.Says(t, "authentication was turned on")
	harness.ReadsValue(t, harness.UserClient(t, r.Server, "root"), "key", "")
	leader, through := c.Members[0], harness.Connect(t, r.Server)
	token := through.Login(t, "root", "root")
	leader.Stop(t, syscall.SIGTERM)
	leader.Start(t)
	harness.HasParts(t, "the leader", harness.Connect(t, leader).CallAs(token, "KV/Range", harness.Rng("key", "")), "invalid auth token")
	harness.ReadsValue(t, harness.UserClient(t, r.Server, "root"), "key", "")
	through.Must(t, token, "KV/Range", harness.Rng("key", ""))
	// After the second answer a client logs in again.
	got := through.CallAs(token, "Cluster/MemberPromote", &pb.MemberPromoteRequest{ID: 17})
	if !strings.Contains(got, "member not found") && !strings.Contains(got, "invalid auth token") {
		t.Error(got)
	}
}
