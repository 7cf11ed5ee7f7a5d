package cluster

// Members with --auto-join on wrong directories, at new addresses, and with wrong lists.

import (
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// awaitHeld waits until a member leaves its data alone for this reason. Its process must never have run a member.
func awaitHeld(c *harness.Cluster, t testing.TB, i int, reason string) {
	t.Helper()
	c.AwaitPeerStatus(t, i, "is held: "+reason, func(status map[string]any) bool {
		if status["member"] != nil {
			t.Fatalf("%s runs a member%s", c.Name(i), c.Tails())
		}
		return status["state"] == "held" && strings.Contains(fmt.Sprint(status["reason"]), reason)
	})
	if harness.PutWithin(c.ClientOf(t, c.Members[i].OwnEndpoint()), 200*time.Millisecond, "held", "") == nil {
		t.Errorf("%s takes a write", c.Name(i))
	}
}

// cloneOf copies the directory of a stopped member.
func cloneOf(t testing.TB, s *harness.Server) string {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "clone")
	harness.OK[[]byte](t)(exec.Command("cp", "-a", "--sparse=always", s.Dir, dir).CombinedOutput())
	return dir
}

func memberHasKey(c *harness.Cluster, t testing.TB, i int, key string) {
	t.Helper()
	if r := harness.OK[*clientv3.GetResponse](t)(c.ClientOf(t, c.Members[i].OwnEndpoint()).Get(harness.Timeout(), key)); r.Count != 1 {
		t.Errorf("%s lacks the key %s", c.Name(i), key)
	}
}

func TestAutoJoinWrongDirectories(t *testing.T) {
	t.Parallel()
	single := harness.StartServer(t, "etch")
	single.Stop(t, syscall.SIGTERM)
	c := harness.NewAutoCluster(t, 3)
	c.Members[1].Dir = cloneOf(t, single)
	single.Start(t)
	harness.Until(t, "a put", func() error {
		return harness.PutWithin(c.ClientOf(t, single.OwnEndpoint()), harness.Patience, "first", "")
	})
	single.Stop(t, syscall.SIGTERM)
	c.Members[0].Dir = cloneOf(t, single)

	t.Log("a single server grows, beside a machine that has run without settings")
	c.RelaunchAll(t, 1, 0)
	awaitHeld(c, t, 1, "single server without keys")
	awaitHeld(c, t, 0, "no other cluster on m2")
	c.Members[1].Dir = t.TempDir()
	c.RelaunchAll(t, 1, 2)
	ids := c.AwaitVoters(t, c.Places())
	memberHasKey(c, t, 2, "first")

	t.Log("it is rolled back to its time alone")
	right := c.Members[0].Dir
	c.Members[0].Dir = single.Dir
	c.RelaunchAll(t, 0)
	awaitHeld(c, t, 0, "a volume was rolled back")
	c.Members[0].Dir = right
	c.RelaunchAll(t, 0)

	t.Log("two volumes are swapped")
	swap := func() {
		c.Members[2].Stop(t, syscall.SIGKILL)
		c.Members[1].Dir, c.Members[2].Dir = c.Members[2].Dir, c.Members[1].Dir
		c.RelaunchAll(t, 1, 2)
	}
	swap()
	awaitHeld(c, t, 1, "is that of m2")
	awaitHeld(c, t, 2, "is that of m1")
	clone := cloneOf(t, c.Members[2])
	for _, command := range []string{"status", "init", "recover"} {
		if out, errs, code := harness.ClusterCommand(t, command, "--peer-url="+c.Peers[0]); code == 0 || strings.Contains(out, "--confirm") {
			t.Errorf("cluster %s, exit code %d:\n%s%s", command, code, out, errs)
		}
	}
	swap()
	if now := c.AwaitVoters(t, c.Places()); !maps.Equal(now, ids) {
		t.Errorf("the IDs have changed from %x to %x", ids, now)
	}

	t.Log("a clone starts in place of the original, which runs; then with a list of its own, and as an observer")
	i := c.Place(t, "etch")
	c.Members[i].Dir = clone
	c.Relaunch(t, i, "--initial-cluster="+c.List(0, 2, i))
	awaitHeld(c, t, i, "the process at "+c.Peers[1]+" has member")
	c.Members[1].Stop(t, syscall.SIGKILL)
	c.Relaunch(t, i, "--initial-cluster="+c.List(i))
	awaitHeld(c, t, i, "belongs to the cluster at")
	c.Members[0].Stop(t, syscall.SIGKILL)
	c.Members[2].Stop(t, syscall.SIGKILL)
	awaitHeld(c, t, i, "the list lacks some of its voters")
	c.Relaunch(t, i, "--initial-cluster="+c.List(0, 1, 2), "--auto-join=false", "--observer", "--initial-advertise-peer-urls="+c.Peers[i])
	awaitHeld(c, t, i, "is that of m1")
}

func TestAutoJoinNewAddresses(t *testing.T) {
	t.Parallel()
	c := harness.RunAutoCluster(t, 3)
	ids := c.AwaitVoters(t, c.Places())
	move := func(places ...int) {
		for _, i := range places {
			c.Members[i].Stop(t, syscall.SIGKILL)
			c.Peers[i] = fmt.Sprintf("http://127.0.0.1:%d", harness.FreePort(t))
		}
		c.RelaunchAll(t, places...)
		for _, i := range places {
			c.Poll(t, "the table has the new URL", func() error {
				var members []*pb.Member
				err := c.PeerPage((i+1)%3, "/members", &members)
				if slices.ContainsFunc(members, func(m *pb.Member) bool { return m.ID == ids[i] && m.PeerURLs[0] == c.Peers[i] }) {
					return nil
				}
				return fmt.Errorf("%v, %v", members, err)
			})
		}
	}
	for i := range 3 {
		move(i)
	}
	move(0, 1, 2)
	harness.Until(t, "a put", func() error { return harness.PutWithin(c.Client(t), harness.Patience, "moved", "") })

	t.Log("a member whose volume is not mounted changes nothing")
	c.Members[2].Dir = filepath.Join(t.TempDir(), "link")
	if err := os.Symlink(filepath.Join(t.TempDir(), "volume", "etcd"), c.Members[2].Dir); err != nil {
		t.Fatal(err)
	}
	c.RelaunchAll(t, 2)
	staysOut(c, t, 2, 3, "is its volume mounted")
}

func TestAutoJoinInitBesideAnUnlistedCluster(t *testing.T) {
	t.Parallel()
	c := harness.NewAutoCluster(t, 1)
	file := c.ListFile(t, 0)
	c.Relaunch(t, 0, "--auto-join-file="+file)
	c.Found(t)
	harness.Renew(t, file, []byte(c.List(c.Place(t, "etch"))))
	c.Relaunch(t, 1, "--auto-join-file="+file)
	staysOut(c, t, 1, 1, "runs on m0, which is not listed")
	for _, url := range c.Peers {
		if out, errs, code := harness.ClusterCommand(t, "init", "--peer-url="+url); code == 0 || !strings.Contains(errs, "not listed") {
			t.Errorf("init, exit code %d:\n%s%s", code, out, errs)
		}
	}
}

func TestAutoJoinRecoversFromARemovedMember(t *testing.T) {
	t.Parallel()
	password := filepath.Join(t.TempDir(), "password")
	harness.Renew(t, password, []byte("secret"))
	c := harness.RunOpenAutoCluster(t, 2, "--auto-join-password-file="+password, "--bcrypt-cost=4")
	c.EnableAuth(t, "secret")
	c.Access.Username, c.Access.Password = "root", "secret"
	client, id := c.ClientExcept(t, 1), c.AwaitVoters(t, c.Places())[1]
	harness.Until(t, "a put", func() error { return harness.PutWithin(client, harness.Patience, "kept", "") })
	c.CaughtUp(t, 1)
	harness.Unhealthy(t, "the removal", func() error { _, err := client.MemberRemove(harness.Timeout(), id); return err })
	c.AwaitPeerStatus(t, 1, "is removed", func(s map[string]any) bool { return s["state"] == "removed" && s["stored"] != nil })
	c.Members[0].Dir = t.TempDir()
	c.RelaunchAll(t, 0)
	c.AwaitPeerStatus(t, 0, "is empty", inState("empty"))

	plan, errs, _ := harness.ClusterCommand(t, "recover", "--peer-url="+c.Peers[0])
	found := regexp.MustCompile(`--confirm (\w+)`).FindStringSubmatch(plan)
	if found == nil {
		t.Fatalf("no plan:\n%s%s", plan, errs)
	}
	for _, user := range []string{"--debug=false", "--user=root:wrong", "--user=root:secret"} {
		out, errs, code := harness.ClusterCommand(t, "recover", "--peer-url="+c.Peers[0], "--confirm="+found[1], user)
		if (code == 0) != strings.HasSuffix(user, "secret") {
			t.Fatalf("%s, exit code %d:\n%s%s", user, code, out, errs)
		}
	}
	memberHasKey(c, t, 0, "kept")
}
