package cluster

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

	"etch.test/interop/harness"
)

// staysOut waits until a member without data gives this reason. The first member must still have `size` members then.
func staysOut(c *harness.Cluster, t testing.TB, i, size int, reason string) {
	t.Helper()
	c.AwaitPeerStatus(t, i, "says "+reason, func(status map[string]any) bool {
		return strings.Contains(fmt.Sprint(status["reason"]), reason)
	})
	if _, err := os.Stat(filepath.Join(c.Members[i].Dir, "member", "wal")); !os.IsNotExist(err) {
		t.Errorf("%s has a WAL (%v)%s", c.Name(i), err, c.Tails())
	}
	if size == 0 {
		return
	}
	var members []*pb.Member
	harness.Until(t, "listing the members", func() error { return c.PeerPage(0, "/members", &members) })
	if len(members) != size {
		t.Errorf("the members are %v, want %d%s", members, size, c.Tails())
	}
}

func TestAutoJoinInputListsDiffer(t *testing.T) {
	t.Parallel()
	c := harness.NewAutoCluster(t, 3)
	c.Relaunch(t, 0, "--initial-cluster="+c.List(0, 1))
	c.Relaunch(t, 1, "--initial-cluster="+c.List(0, 1, 2))
	harness.Until(t, "init refuses", func() error {
		out, errs, code := harness.ClusterCommand(t, "init", "--peer-url="+c.Peers[0])
		if code == 0 {
			t.Fatalf("init has succeeded\n%s%s", out, c.Tails())
		}
		if !strings.Contains(errs, "the lists differ") {
			return fmt.Errorf("%s%s", out, errs)
		}
		return nil
	})
	for i := range 2 {
		staysOut(c, t, i, 0, "the lists differ")
	}

	// A running cluster admits only the members of its own list.
	c.Members[1].Stop(t, syscall.SIGTERM)
	c.Relaunch(t, 0, "--initial-cluster="+c.List(0))
	harness.Until(t, "init founds a cluster of one", func() error {
		if out, errs, code := harness.ClusterCommand(t, "init", "--peer-url="+c.Peers[0]); code != 0 {
			return fmt.Errorf("%s%s", out, errs)
		}
		return nil
	})
	c.Launch(t, 1)
	staysOut(c, t, 1, 1, "the lists differ: the list of m0 lacks this member")
}

// TestAutoJoinInputReusedAddress: a new member also answers at the URL of a listed voter, as behind an outdated DNS record.
func TestAutoJoinInputReusedAddress(t *testing.T) {
	t.Parallel()
	c := harness.NewAutoCluster(t, 3)
	file := c.ListFile(t, 0, 1, 2)
	for i := range 3 {
		c.Relaunch(t, i, "--auto-join-file="+file)
	}
	c.Found(t)
	c.Members[2].Stop(t, syscall.SIGTERM)
	added := c.Place(t, "etch")
	harness.Renew(t, file, []byte(c.List(c.Places()...)))
	c.Relaunch(t, added, "--auto-join-file="+file, "--listen-peer-urls="+c.Peers[added]+","+c.Peers[2])
	staysOut(c, t, added, 3, "cannot be added as a learner")
}

func TestAutoJoinInputPassword(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etcd", "etch"} {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			c := harness.RunCluster(t, []string{program}, "--bcrypt-cost=4")
			c.EnableAuth(t, "secret")
			i := c.Place(t, "etch")
			list := "--initial-cluster=" + c.List(0, i)
			c.Relaunch(t, i, list)
			staysOut(c, t, i, 1, "authentication on: give root's password with --auto-join-password-file")

			file := filepath.Join(t.TempDir(), "password")
			harness.Renew(t, file, []byte("mistyped\n"))
			c.Relaunch(t, i, list, "--auto-join-password-file="+file)
			staysOut(c, t, i, 1, "refuses the password of root in --auto-join-password-file "+file)

			harness.Renew(t, file, []byte("secret\n"))
			c.AwaitVoters(t, c.Places())
			if log := c.Members[i].Log.String(); strings.Contains(log, "mistyped") || strings.Contains(log, "differ from the flags") {
				t.Errorf("the log has the password, or a warning about the list\n%s", log)
			}
		})
	}
}

func TestAutoJoinInputForeignCluster(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etcd", "etcd"})
	i := c.Place(t, "etch")
	// The cluster has no users, so the password must not be in the way of listing its members.
	password := filepath.Join(t.TempDir(), "password")
	harness.Renew(t, password, []byte("unused"))
	c.Relaunch(t, i, "--initial-cluster="+c.List(0, i), "--auto-join-password-file="+password)
	staysOut(c, t, i, 2, "may be the wrong cluster: the list lacks its voter m1")

	other := harness.RunCluster(t, []string{"etch"})
	c.Relaunch(t, i, "--initial-cluster="+c.List(0, 1, i)+",other="+other.Peers[0])
	staysOut(c, t, i, 2, "the listed members are in different clusters")
	other.AwaitVoters(t, other.Places())
}

func TestAutoJoinInputCertificates(t *testing.T) {
	t.Parallel()
	ca, foreign := harness.NewAuthority(t, "ca"), harness.NewAuthority(t, "foreign")
	member, root, stranger := ca.Sign(t, "member", nil), ca.Sign(t, "root", nil), foreign.Sign(t, "root", nil)
	flags := slices.Concat(ca.Mutual(member), harness.Papers{Cert: member.Cert, Key: member.Key, Trusted: ca.File}.Flags(), []string{"--bcrypt-cost=4"})
	c := harness.NewSecureCluster(t, []string{"etcd", "etcd"}, func(int) []string { return flags })
	c.Access.TLS, c.Args = ca.TLSConfig(t, root), flags
	for _, s := range c.Members {
		s.SetFlag("listen-client-urls", "https://"+s.OwnEndpoint())
		s.SetFlag("advertise-client-urls", "https://"+s.OwnEndpoint())
	}
	c.Start(t)
	c.EnableAuth(t, "secret")
	i := c.Place(t, "etch")
	c.Peers[i] = strings.Replace(c.Peers[i], "http:", "https:", 1)
	list := "--initial-cluster=" + c.List(c.Places()...)

	c.Relaunch(t, i, list, "--auto-join-cacert="+foreign.File)
	staysOut(c, t, i, 2, "is not trusted; check --auto-join-cacert")
	c.Relaunch(t, i, list, "--auto-join-cert="+stranger.Cert, "--auto-join-key="+stranger.Key)
	staysOut(c, t, i, 2, "refuses this member's certificate: give one that it accepts with --auto-join-cert")
	c.Relaunch(t, i, list)
	staysOut(c, t, i, 2, member.Cert+" is not a user with the role root")

	c.Relaunch(t, i, list, "--auto-join-cert="+root.Cert, "--auto-join-key="+root.Key)
	c.AwaitVoters(t, c.Places())
	c.CaughtUp(t, i)
}

// TestAutoJoinInputChangedPassword: root's password changes after the login of a member that waits to join.
func TestAutoJoinInputChangedPassword(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch"}, "--bcrypt-cost=4", "--strict-reconfig-check=false")
	c.Args = nil
	c.EnableAuth(t, "old")
	c.Access.Username, c.Access.Password = "root", "old"
	root, i := c.Client(t), c.Place(t, "etch")
	list, password := c.ListFile(t, 0, i), harness.File(t, t.TempDir(), "password", "old")
	c.Relaunch(t, i, "--auto-join-file="+list, "--auto-join-password-file="+password)
	staysOut(c, t, i, 2, "the list lacks its voter m1")
	harness.OK[*clientv3.AuthUserChangePasswordResponse](t)(root.UserChangePassword(harness.Timeout(), "root", "new"))
	staysOut(c, t, i, 2, "refuses the password of root")
	harness.Renew(t, password, []byte("new"))
	harness.Renew(t, list, []byte(c.List(c.Places()...)))
	c.AwaitVoters(t, c.Places())
}

// TestAutoJoinInputClientURLOfAnother: in a repair, m0 would call itself instead of m1.
func TestAutoJoinInputClientURLOfAnother(t *testing.T) {
	t.Parallel()
	c := harness.RunAutoCluster(t, 2)
	s, list := c.Members[0], "--initial-cluster="+c.List(0, 1)
	c.Relaunch(t, 1, list, "--advertise-client-urls=http://"+s.OwnEndpoint())
	s.Says(t, "this member could not repair itself", "the client URL of m1 leads to another member")
	c.Relaunch(t, 1, list)
	s.Says(t, "this member can repair itself again")
}
