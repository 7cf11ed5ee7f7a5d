package interop

// Bad input to --auto-join that only other members can reveal: the member names the cause, and changes nothing.

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// relaunch starts a member with --auto-join and these flags, in place of its process if it has one.
func (c *cluster) relaunch(t testing.TB, i int, flags ...string) {
	t.Helper()
	if c.members[i].cmd != nil {
		c.members[i].Stop(t, syscall.SIGTERM)
	}
	c.configureAuto(i, flags...)
	c.launch(t, i)
}

// staysOut waits until a member without data gives this reason. The first member must still have `size` members then.
func (c *cluster) staysOut(t testing.TB, i, size int, reason string) {
	t.Helper()
	c.awaitPeerStatus(t, i, "says "+reason, func(status map[string]any) bool {
		return strings.Contains(fmt.Sprint(status["reason"]), reason)
	})
	if _, err := os.Stat(filepath.Join(c.members[i].Dir, "member", "wal")); !os.IsNotExist(err) {
		t.Errorf("%s has a WAL (%v)%s", c.name(i), err, c.tails())
	}
	if size == 0 {
		return
	}
	var members []*pb.Member
	until(t, "listing the members", func() error { return c.peerPage(0, "/members", &members) })
	if len(members) != size {
		t.Errorf("the members are %v, want %d%s", members, size, c.tails())
	}
}

func TestAutoJoinInputListsDiffer(t *testing.T) {
	t.Parallel()
	c := newAutoCluster(t, 3)
	c.relaunch(t, 0, "--initial-cluster="+c.list(0, 1))
	c.relaunch(t, 1, "--initial-cluster="+c.list(0, 1, 2))
	until(t, "init refuses", func() error {
		out, errs, code := clusterCommand(t, "init", "--peer-url="+c.peers[0])
		if code == 0 {
			t.Fatalf("init has succeeded\n%s%s", out, c.tails())
		}
		if !strings.Contains(errs, "the lists differ") {
			return fmt.Errorf("%s%s", out, errs)
		}
		return nil
	})
	for i := range 2 {
		c.staysOut(t, i, 0, "the lists differ")
	}

	// A running cluster admits only the members of its own list.
	c.members[1].Stop(t, syscall.SIGTERM)
	c.relaunch(t, 0, "--initial-cluster="+c.list(0))
	until(t, "init founds a cluster of one", func() error {
		if out, errs, code := clusterCommand(t, "init", "--peer-url="+c.peers[0]); code != 0 {
			return fmt.Errorf("%s%s", out, errs)
		}
		return nil
	})
	c.launch(t, 1)
	c.staysOut(t, 1, 1, "the lists differ: the list of m0 lacks this member")
}

// TestAutoJoinInputReusedAddress: a new member also answers at the URL of a listed voter, as behind an outdated DNS record.
func TestAutoJoinInputReusedAddress(t *testing.T) {
	t.Parallel()
	c := newAutoCluster(t, 3)
	file := c.listFile(t, 0, 1, 2)
	for i := range 3 {
		c.relaunch(t, i, "--auto-join-file="+file)
	}
	c.found(t)
	c.members[2].Stop(t, syscall.SIGTERM)
	added := c.place(t, "etch")
	renew(t, file, []byte(c.list(c.places()...)))
	c.relaunch(t, added, "--auto-join-file="+file, "--listen-peer-urls="+c.peers[added]+","+c.peers[2])
	c.staysOut(t, added, 3, "cannot be added as a learner")
}

func TestAutoJoinInputPassword(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etcd", "etch"} {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			c := runCluster(t, []string{program}, "--bcrypt-cost=4")
			c.enableAuth(t, "secret")
			i := c.place(t, "etch")
			list := "--initial-cluster=" + c.list(0, i)
			c.relaunch(t, i, list)
			c.staysOut(t, i, 1, "authentication on: give root's password with --auto-join-password-file")

			file := filepath.Join(t.TempDir(), "password")
			renew(t, file, []byte("mistyped\n"))
			c.relaunch(t, i, list, "--auto-join-password-file="+file)
			c.staysOut(t, i, 1, "refuses the password of root in --auto-join-password-file "+file)

			renew(t, file, []byte("secret\n"))
			c.awaitVoters(t, c.places())
			if log := c.members[i].Log.String(); strings.Contains(log, "mistyped") || strings.Contains(log, "differ from the flags") {
				t.Errorf("the log has the password, or a warning about the list\n%s", log)
			}
		})
	}
}

func TestAutoJoinInputForeignCluster(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etcd", "etcd"})
	i := c.place(t, "etch")
	// The cluster has no users, so the password must not be in the way of listing its members.
	password := filepath.Join(t.TempDir(), "password")
	renew(t, password, []byte("unused"))
	c.relaunch(t, i, "--initial-cluster="+c.list(0, i), "--auto-join-password-file="+password)
	c.staysOut(t, i, 2, "may be the wrong cluster: the list lacks its voter m1")

	other := runCluster(t, []string{"etch"})
	c.relaunch(t, i, "--initial-cluster="+c.list(0, 1, i)+",other="+other.peers[0])
	c.staysOut(t, i, 2, "the listed members are in different clusters")
	other.awaitVoters(t, other.places())
}

func TestAutoJoinInputCertificates(t *testing.T) {
	t.Parallel()
	ca, foreign := newAuthority(t, "ca"), newAuthority(t, "foreign")
	member, root, stranger := ca.sign(t, "member", nil), ca.sign(t, "root", nil), foreign.sign(t, "root", nil)
	flags := slices.Concat(ca.mutual(member), papers{member.cert, member.key, ca.file}.flags(), []string{"--bcrypt-cost=4"})
	c := newSecureCluster(t, []string{"etcd", "etcd"}, func(int) []string { return flags })
	c.access.TLS, c.args = ca.tlsConfig(t, root), flags
	for _, s := range c.members {
		s.setFlag("listen-client-urls", "https://"+s.own())
		s.setFlag("advertise-client-urls", "https://"+s.own())
	}
	c.start(t)
	c.enableAuth(t, "secret")
	i := c.place(t, "etch")
	c.peers[i] = strings.Replace(c.peers[i], "http:", "https:", 1)
	list := "--initial-cluster=" + c.list(c.places()...)

	c.relaunch(t, i, list, "--auto-join-cacert="+foreign.file)
	c.staysOut(t, i, 2, "is not trusted; check --auto-join-cacert")
	c.relaunch(t, i, list, "--auto-join-cert="+stranger.cert, "--auto-join-key="+stranger.key)
	c.staysOut(t, i, 2, "refuses this member's certificate: give one that it accepts with --auto-join-cert")
	c.relaunch(t, i, list)
	c.staysOut(t, i, 2, member.cert+" is not a user with the role root")

	c.relaunch(t, i, list, "--auto-join-cert="+root.cert, "--auto-join-key="+root.key)
	c.awaitVoters(t, c.places())
	c.caughtUp(t, i)
}

// TestAutoJoinInputChangedPassword: root's password changes after the login of a member that waits to join.
func TestAutoJoinInputChangedPassword(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etch"}, "--bcrypt-cost=4", "--strict-reconfig-check=false")
	c.args = nil
	c.enableAuth(t, "old")
	c.access.Username, c.access.Password = "root", "old"
	root, i := c.client(t), c.place(t, "etch")
	list, password := c.listFile(t, 0, i), file(t, t.TempDir(), "password", "old")
	c.relaunch(t, i, "--auto-join-file="+list, "--auto-join-password-file="+password)
	c.staysOut(t, i, 2, "the list lacks its voter m1")
	ok[*clientv3.AuthUserChangePasswordResponse](t)(root.UserChangePassword(timeout(), "root", "new"))
	c.staysOut(t, i, 2, "refuses the password of root")
	renew(t, password, []byte("new"))
	renew(t, list, []byte(c.list(c.places()...)))
	c.awaitVoters(t, c.places())
}

// TestAutoJoinInputClientURLOfAnother: in a repair, m0 would call itself instead of m1.
func TestAutoJoinInputClientURLOfAnother(t *testing.T) {
	t.Parallel()
	c := runAutoCluster(t, 2)
	s, list := c.members[0], "--initial-cluster="+c.list(0, 1)
	c.relaunch(t, 1, list, "--advertise-client-urls=http://"+s.own())
	s.says(t, "this member could not repair itself", "the client URL of m1 leads to another member")
	c.relaunch(t, 1, list)
	s.says(t, "this member can repair itself again")
}
