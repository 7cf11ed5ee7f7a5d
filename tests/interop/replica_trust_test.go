package interop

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
)

// isRefused waits until both sides have named the cause, and checks that the replica has and serves no data.
func (r readReplica) isRefused(t *testing.T, source *Server, cause string) {
	t.Helper()
	source.says(t, "refused a replica", `"`+r.name()+`"`, cause)
	r.says(t, cause)
	r.isUnready(t, cause)
	r.hasNoData(t)
}

func (r readReplica) hasNoData(t *testing.T) {
	t.Helper()
	until(t, r.name()+" has no database", holds(func() bool {
		_, err := os.Stat(databaseOf(r.files()))
		return errors.Is(err, fs.ErrNotExist)
	}))
	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	if _, err := newClient(t, r.Server).Get(ctx, "key", clientv3.WithSerializable()); err == nil || !repeated(err) {
		t.Errorf("%s answers a read: %v", r.name(), err)
	}
}

// hasOnlyOwnKey checks a user whose role has only the key "own".
func hasOnlyOwnKey(t *testing.T, user *clientv3.Client) {
	t.Helper()
	lease := retried(t, "a grant", func() (*clientv3.LeaseGrantResponse, error) { return user.Grant(timeout(), 600) }).ID
	putValue(t, user, "own", "yes", clientv3.WithLease(lease))
	readsValue(t, user, "own", "yes")
	ok[*clientv3.LeaseKeepAliveResponse](t)(user.KeepAliveOnce(timeout(), lease))
	for _, op := range []clientv3.Op{clientv3.OpGet("key"), clientv3.OpPut("key", "forbidden")} {
		if _, err := user.Do(timeout(), op); !errors.Is(err, rpctypes.ErrPermissionDenied) {
			t.Errorf("another key: %v", err)
		}
	}
}

var onlyOwnKey = [][]perm{{{kind: bothPerm, key: "own"}}}

func TestReplicaWithAPassword(t *testing.T) {
	t.Parallel()
	c, dir := runSources(t, 1), t.TempDir()
	source, admin := c.members[0], connect(t, c.members[0])
	withPassword := func(name string) readReplica {
		return startReplica(t, name, c.peers, "--auto-join-password-file="+file(t, dir, name, "root\n"))
	}
	updated, outdated, without := withPassword("updated"), withPassword("outdated"), startReplica(t, "without", c.peers)
	child := startReplica(t, "child", []string{without.feed})
	admin.addUser(t, "", "ann", onlyOwnKey)
	root := admin.enableAuth(t)
	without.isRefused(t, source, "needs root's password")
	child.hasNoData(t)

	// A token is valid on both sides, wherever the login was.
	through := connect(t, updated.Server)
	hasOnlyOwnKey(t, userClient(t, updated.Server, "ann"))
	through.must(t, root, "KV/Put", put("key", "root's"))
	admin.must(t, through.login(t, "ann", "ann"), "KV/Range", rng("own", ""))
	readsValue(t, userClient(t, outdated.Server, "root"), "key", "root's")

	// The file changes first, and the source restarts before the password changes too.
	file(t, dir, "updated", "new")
	source.Restart(t, syscall.SIGTERM)
	readsValue(t, userClient(t, updated.Server, "root"), "key", "root's")
	admin = connect(t, source)
	root = admin.login(t, "root", "root")
	admin.must(t, root, "Auth/UserChangePassword", &pb.AuthUserChangePasswordRequest{Name: "root", Password: "new"})
	outdated.isRefused(t, source, "does not have root's password")
	hasOnlyOwnKey(t, userClient(t, updated.Server, "ann"))
	hasParts(t, "the old token", through.callAs(root, "KV/Range", rng("key", "")), "invalid auth token")
	updated.hasCopied(t, 1)

	file(t, dir, "outdated", "new")
	until(t, "the file is read again", holds(func() bool { return strings.HasPrefix((&Side{Server: outdated.Server}).page("/readyz"), "200") }))
	readsValue(t, userClient(t, outdated.Server, "ann"), "own", "yes")
}

func TestReplicaWithACertificate(t *testing.T) {
	t.Parallel()
	peers, clients := newAuthority(t, "peers"), newAuthority(t, "clients")
	c := newSecureCluster(t, []string{"etch"}, func(int) []string {
		return slices.Concat(peers.peerFlags(t, "member"), sourceFlags, []string{"--peer-cert-allowed-cn=member,replica"})
	})
	c.start(t)
	admin := connect(t, c.members[0])
	admin.addUser(t, "", "ann", onlyOwnKey)
	admin.enableAuth(t)

	r := newReplica(t, "r", c.peers, slices.Concat(peers.peerFlags(t, "replica"), clients.mutual(clients.sign(t, "server", nil)))...)
	r.setFlag("listen-client-urls", "https://"+r.own())
	r.Launch(t)
	r.AwaitExit(t)
	r.says(t, "needs TLS on the peer port")
	r.setFlag("listen-peer-urls", fmt.Sprint("https://127.0.0.1:", freePort(t)))
	r.Start(t)
	hasOnlyOwnKey(t, secureClient(t, r.Server, clients.tlsConfig(t, clients.sign(t, "ann", nil))))
	root := userClient(t, c.members[0], "root")
	readsValue(t, root, "own", "yes")
	readsValue(t, root, "key", "")

	// A source that asks clients for certificates, and peers for none.
	plain := runSources(t, 1)
	strict := newReplica(t, "strict", plain.peers, clients.mutual(clients.sign(t, "strict", nil))...)
	strict.setFlag("listen-client-urls", "https://"+strict.own())
	strict.Start(t)
	password := "--auto-join-password-file=" + file(t, t.TempDir(), "password", "root")
	child := newReplica(t, "child", []string{strict.feed}, password)
	child.Launch(t)
	child.isRefused(t, strict.Server, "clients need certificates")

	// Its refusal alone does not cost the data that another source has given.
	parent := startReplica(t, "parent", plain.peers)
	orphan := startReplica(t, "orphan", []string{parent.feed, strict.feed})
	parent.Stop(t, syscall.SIGKILL)
	orphan.says(t, "clients need certificates")
	readsValue(t, newClient(t, orphan.Server), "key", "", clientv3.WithSerializable())

	stranger := newReplica(t, "stranger", c.peers, append(clients.peerFlags(t, "stranger"), "--peer-trusted-ca-file="+peers.file, password)...)
	stranger.setFlag("listen-peer-urls", fmt.Sprint("https://127.0.0.1:", freePort(t)))
	stranger.Launch(t)
	c.members[0].says(t, "rejected connection", "certificate")
	stranger.isUnready(t, "UnknownCA")
	stranger.hasNoData(t)
}

// Users and members have certificates of one CA.
func TestReplicaWithTheCertificateOfAUser(t *testing.T) {
	t.Parallel()
	const cause = "a peer certificate with an allowed name"
	ca := newAuthority(t, "ca")
	member, user := ca.peerFlags(t, "member"), ca.peerFlags(t, "shop")
	forClients := ca.mutual(ca.sign(t, "server", nil))
	source := func(t *testing.T, flags ...string) *cluster {
		c := newSecureCluster(t, []string{"etch"}, func(int) []string { return slices.Concat(member, forClients, sourceFlags, flags) })
		c.members[0].setFlag("listen-client-urls", "https://"+c.members[0].own())
		c.start(t)
		return c
	}
	launch := func(t *testing.T, name string, sources, certificate []string) readReplica {
		r := newReplica(t, name, sources, certificate...)
		r.setFlag("replica-feed", "auto")
		r.feed = fmt.Sprint("https://127.0.0.1:", freePort(t))
		r.setFlag("listen-peer-urls", r.feed)
		r.Launch(t)
		return r
	}
	t.Run("by default", func(t *testing.T) {
		t.Parallel()
		c := source(t)
		launch(t, "shop", c.peers, user).isRefused(t, c.members[0], cause)
	})
	for _, flag := range []string{"--peer-cert-allowed-cn=member", "--peer-cert-allowed-hostname=localhost", "--replica-feed=any-peer"} {
		t.Run(flag, func(t *testing.T) {
			t.Parallel()
			parent := launch(t, "parent", source(t, flag).peers, member)
			fine(t, parent.awaitReady())
			// The parent has no allowed names of its own.
			launch(t, "shop", []string{parent.feed}, user).isRefused(t, parent.Server, cause)
		})
	}
}

// A certificate of the peers' CA that has no allowed name may be a user's, so the replica also needs root's password.
func TestReplicaOfAnObserverWithTheCertificateOfAUser(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t, "ca")
	member := ca.peerFlags(t, "member")
	c := newSecureCluster(t, []string{"etcd"}, func(int) []string { return append(slices.Clone(member), "--bcrypt-cost=4") })
	c.start(t)
	o := &observed{cluster: c, voters: c.client(t), at: c.place(t, "etch")}
	o.us = c.members[o.at]
	c.peers[o.at] = strings.Replace(c.peers[o.at], "http:", "https:", 1)
	o.observe(t, member...)
	withUsers(t, o.voters, "shop", "shop/")
	side := connect(t, o.us)
	until(t, "the observer has users", holds(func() bool {
		return strings.Contains(side.callAs("", "KV/Range", rng("key", "")), "user name is empty")
	}))

	r := newReplica(t, "shop", c.peers[o.at:], ca.peerFlags(t, "shop")...)
	r.setFlag("listen-peer-urls", fmt.Sprint("https://127.0.0.1:", freePort(t)))
	r.Launch(t)
	r.isRefused(t, o.us, "needs root's password")

	c = newSecureCluster(t, []string{"etch"}, func(int) []string { return slices.Concat(member, sourceFlags) })
	c.start(t)
	connect(t, c.members[0]).enableAuth(t)
	r = newReplica(t, "r", c.peers, append(ca.peerFlags(t, "r"), "--auto-join-password-file="+file(t, t.TempDir(), "password", "root"))...)
	r.setFlag("listen-peer-urls", fmt.Sprint("https://127.0.0.1:", freePort(t)))
	r.Start(t)
}

// A firewall may protect only the client port, so the default accepts no replica that proves nothing.
func TestReplicaWithoutEvidence(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	right, wrong := "--auto-join-password-file="+file(t, dir, "right", "root"), "--auto-join-password-file="+file(t, dir, "wrong", "guess")
	isRefused := func(c *cluster, name, cause string, flags ...string) {
		r := newReplica(t, name, c.peers, flags...)
		r.Launch(t)
		r.isRefused(t, c.members[0], cause)
	}
	plain := runCluster(t, []string{"etch"}, sourceFlags...)
	isRefused(plain, "nothing", "the source needs --replica-feed=any-peer")
	isRefused(plain, "unknown", "the source needs --replica-feed=any-peer", right)

	// While authentication is off, a source with a password file compares the password with that file.
	parent := startReplica(t, "parent", runSources(t, 1).peers, right, "--replica-feed=auto")
	below := &cluster{members: []*Server{parent.Server}, peers: []string{parent.feed}}
	isRefused(below, "without", "does not have root's password")
	isRefused(below, "wrong", "does not have root's password", wrong)
	startReplica(t, "right", below.peers, right)
}

func TestReplicaFeedIsOff(t *testing.T) {
	t.Parallel()
	c := newCluster(t, []string{"etch"})
	source := c.members[0]
	source.Env = []string{"ETCD_REPLICA_FEED=false"}
	endsWith(t, source, "ETCD_REPLICA_FEED")
	source.Env = []string{"ETCD_REPLICA_FEED=off"}
	c.start(t)
	r := newReplica(t, "r", c.peers)
	r.Launch(t)
	r.isUnready(t, "--replica-feed=off")
	r.hasNoData(t)
	// A replica sends this request after a successful probe, and the source may have restarted in between.
	response := ok[*http.Response](t)(http.Post(c.peers[0]+"/etch/feed/1", "", nil))
	defer response.Body.Close()
	if response.StatusCode != http.StatusServiceUnavailable {
		t.Error(response.Status)
	}
}

func TestReplicaOfASourceWithLocalClients(t *testing.T) {
	ip := installed(t, "ip")
	if !hasOwnNames(t) {
		return
	}
	// In the test's own network namespace, this address stands for another machine.
	const address = "198.18.0.1"
	fine(t, exec.Command(ip, "address", "add", address+"/32", "dev", "lo").Run())
	c, remote := newSources(t, 1), fmt.Sprintf("http://%s:%d", address, freePort(t))
	c.members[0].setFlag("listen-peer-urls", c.peers[0]+","+remote)
	c.start(t)
	startReplica(t, "local", c.peers)
	r := newReplica(t, "remote", []string{remote})
	r.Launch(t)
	r.isRefused(t, c.members[0], "only local clients are served")

	// A replica does not open to other machines what certificates protect.
	ca := newAuthority(t, "ca")
	certs := slices.Concat(ca.peerFlags(t, "peer"), ca.mutual(ca.sign(t, "server", nil)), []string{"--peer-cert-allowed-cn=peer"})
	secure := newSecureCluster(t, []string{"etch"}, func(int) []string { return slices.Concat(certs, sourceFlags) })
	secure.members[0].setFlag("listen-client-urls", fmt.Sprintf("http://%s,https://%s:%d", secure.members[0].own(), address, freePort(t)))
	secure.start(t)
	below := func(name string, sources ...string) readReplica {
		r := newReplica(t, name, sources, certs...)
		r.feed = fmt.Sprint("https://127.0.0.1:", freePort(t))
		r.setFlag("listen-peer-urls", r.feed)
		return r
	}
	parent := below("parent", secure.peers...)
	parent.Start(t)
	parent.says(t, "local clients of this replica do not")
	for _, r := range []readReplica{below("open", secure.peers...), below("child", parent.feed)} {
		r.setFlag("listen-client-urls", fmt.Sprintf("http://%s,http://%s:%d", r.own(), address, freePort(t)))
		r.Launch(t)
		r.isUnready(t, "its clients need certificates")
		r.hasNoData(t)
	}
}

// A replica can know a simple token that the leader has forgotten, by its TTL or by a restart.
func TestReplicaPromotesWithAnOldToken(t *testing.T) {
	t.Parallel()
	c := runSources(t, 1)
	r := startReplica(t, "r", c.peers, "--auto-join-password-file="+file(t, t.TempDir(), "password", "root"))
	c.enableAuth(t, "root")
	r.says(t, "authentication was turned on")
	readsValue(t, userClient(t, r.Server, "root"), "key", "")
	leader, through := c.members[0], connect(t, r.Server)
	token := through.login(t, "root", "root")
	leader.Stop(t, syscall.SIGTERM)
	leader.Start(t)
	hasParts(t, "the leader", connect(t, leader).callAs(token, "KV/Range", rng("key", "")), "invalid auth token")
	readsValue(t, userClient(t, r.Server, "root"), "key", "")
	through.must(t, token, "KV/Range", rng("key", ""))
	// After the second answer a client logs in again.
	got := through.callAs(token, "Cluster/MemberPromote", &pb.MemberPromoteRequest{ID: 17})
	if !strings.Contains(got, "member not found") && !strings.Contains(got, "invalid auth token") {
		t.Error(got)
	}
}
