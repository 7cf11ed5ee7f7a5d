package interop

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
)

// relaunchAll restarts these members, one after the other, with a list of all places.
func (c *cluster) relaunchAll(t testing.TB, places ...int) {
	t.Helper()
	for _, i := range places {
		c.relaunch(t, i, "--initial-cluster="+c.list(c.places()...))
	}
}

// awaitHeld waits until a member leaves its data alone for this reason. Its process must never have run a member.
func (c *cluster) awaitHeld(t testing.TB, i int, reason string) {
	t.Helper()
	c.awaitPeerStatus(t, i, "is held: "+reason, func(status map[string]any) bool {
		if status["member"] != nil {
			t.Fatalf("%s runs a member%s", c.name(i), c.tails())
		}
		return status["state"] == "held" && strings.Contains(fmt.Sprint(status["reason"]), reason)
	})
	if putWithin(c.clientOf(t, c.members[i].own()), 200*time.Millisecond, "held", "") == nil {
		t.Errorf("%s takes a write", c.name(i))
	}
}

// cloneOf copies the directory of a stopped member.
func cloneOf(t testing.TB, s *Server) string {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "clone")
	ok[[]byte](t)(exec.Command("cp", "-a", "--sparse=always", s.Dir, dir).CombinedOutput())
	return dir
}

func (c *cluster) hasKey(t testing.TB, i int, key string) {
	t.Helper()
	if r := ok[*clientv3.GetResponse](t)(c.clientOf(t, c.members[i].own()).Get(timeout(), key)); r.Count != 1 {
		t.Errorf("%s lacks the key %s", c.name(i), key)
	}
}

func TestAutoJoinWrongDirectories(t *testing.T) {
	t.Parallel()
	single := startServer(t, "etch")
	single.Stop(t, syscall.SIGTERM)
	c := newAutoCluster(t, 3)
	c.members[1].Dir = cloneOf(t, single)
	single.Start(t)
	until(t, "a put", func() error { return putWithin(c.clientOf(t, single.own()), patience, "first", "") })
	single.Stop(t, syscall.SIGTERM)
	c.members[0].Dir = cloneOf(t, single)

	t.Log("a single server grows, beside a machine that has run without settings")
	c.relaunchAll(t, 1, 0)
	c.awaitHeld(t, 1, "single server without keys")
	c.awaitHeld(t, 0, "no other cluster on m2")
	c.members[1].Dir = t.TempDir()
	c.relaunchAll(t, 1, 2)
	ids := c.awaitVoters(t, c.places())
	c.hasKey(t, 2, "first")

	t.Log("it is rolled back to its time alone")
	right := c.members[0].Dir
	c.members[0].Dir = single.Dir
	c.relaunchAll(t, 0)
	c.awaitHeld(t, 0, "a volume was rolled back")
	c.members[0].Dir = right
	c.relaunchAll(t, 0)

	t.Log("two volumes are swapped")
	swap := func() {
		c.members[2].Stop(t, syscall.SIGKILL)
		c.members[1].Dir, c.members[2].Dir = c.members[2].Dir, c.members[1].Dir
		c.relaunchAll(t, 1, 2)
	}
	swap()
	c.awaitHeld(t, 1, "is that of m2")
	c.awaitHeld(t, 2, "is that of m1")
	clone := cloneOf(t, c.members[2])
	for _, command := range []string{"status", "init", "recover"} {
		if out, errs, code := clusterCommand(t, command, "--peer-url="+c.peers[0]); code == 0 || strings.Contains(out, "--confirm") {
			t.Errorf("cluster %s, exit code %d:\n%s%s", command, code, out, errs)
		}
	}
	swap()
	if now := c.awaitVoters(t, c.places()); !maps.Equal(now, ids) {
		t.Errorf("the IDs have changed from %x to %x", ids, now)
	}

	t.Log("a clone starts in place of the original, which runs; then with a list of its own, and as an observer")
	i := c.place(t, "etch")
	c.members[i].Dir = clone
	c.relaunch(t, i, "--initial-cluster="+c.list(0, 2, i))
	c.awaitHeld(t, i, "the process at "+c.peers[1]+" has member")
	c.members[1].Stop(t, syscall.SIGKILL)
	c.relaunch(t, i, "--initial-cluster="+c.list(i))
	c.awaitHeld(t, i, "belongs to the cluster at")
	c.members[0].Stop(t, syscall.SIGKILL)
	c.members[2].Stop(t, syscall.SIGKILL)
	c.awaitHeld(t, i, "the list lacks some of its voters")
	c.relaunch(t, i, "--initial-cluster="+c.list(0, 1, 2), "--auto-join=false", "--observer", "--initial-advertise-peer-urls="+c.peers[i])
	c.awaitHeld(t, i, "is that of m1")
}

func TestAutoJoinNewAddresses(t *testing.T) {
	t.Parallel()
	c := runAutoCluster(t, 3)
	ids := c.awaitVoters(t, c.places())
	move := func(places ...int) {
		for _, i := range places {
			c.members[i].Stop(t, syscall.SIGKILL)
			c.peers[i] = fmt.Sprintf("http://127.0.0.1:%d", freePort(t))
		}
		c.relaunchAll(t, places...)
		for _, i := range places {
			c.poll(t, "the table has the new URL", func() error {
				var members []*pb.Member
				err := c.peerPage((i+1)%3, "/members", &members)
				if slices.ContainsFunc(members, func(m *pb.Member) bool { return m.ID == ids[i] && m.PeerURLs[0] == c.peers[i] }) {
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
	until(t, "a put", func() error { return putWithin(c.client(t), patience, "moved", "") })

	t.Log("a member whose volume is not mounted changes nothing")
	c.members[2].Dir = filepath.Join(t.TempDir(), "link")
	if err := os.Symlink(filepath.Join(t.TempDir(), "volume", "etcd"), c.members[2].Dir); err != nil {
		t.Fatal(err)
	}
	c.relaunchAll(t, 2)
	c.staysOut(t, 2, 3, "is its volume mounted")
}

func TestAutoJoinInitBesideAnUnlistedCluster(t *testing.T) {
	t.Parallel()
	c := newAutoCluster(t, 1)
	file := c.listFile(t, 0)
	c.relaunch(t, 0, "--auto-join-file="+file)
	c.found(t)
	renew(t, file, []byte(c.list(c.place(t, "etch"))))
	c.relaunch(t, 1, "--auto-join-file="+file)
	c.staysOut(t, 1, 1, "runs on m0, which is not listed")
	for _, url := range c.peers {
		if out, errs, code := clusterCommand(t, "init", "--peer-url="+url); code == 0 || !strings.Contains(errs, "not listed") {
			t.Errorf("init, exit code %d:\n%s%s", code, out, errs)
		}
	}
}

func TestAutoJoinRecoversFromARemovedMember(t *testing.T) {
	t.Parallel()
	password := filepath.Join(t.TempDir(), "password")
	renew(t, password, []byte("secret"))
	c := runOpenAutoCluster(t, 2, "--auto-join-password-file="+password, "--bcrypt-cost=4")
	c.enableAuth(t, "secret")
	c.access.Username, c.access.Password = "root", "secret"
	client, id := c.clientExcept(t, 1), c.awaitVoters(t, c.places())[1]
	until(t, "a put", func() error { return putWithin(client, patience, "kept", "") })
	c.caughtUp(t, 1)
	unhealthy(t, "the removal", func() error { _, err := client.MemberRemove(timeout(), id); return err })
	c.awaitPeerStatus(t, 1, "is removed", func(s map[string]any) bool { return s["state"] == "removed" && s["stored"] != nil })
	c.members[0].Dir = t.TempDir()
	c.relaunchAll(t, 0)
	c.awaitPeerStatus(t, 0, "is empty", inState("empty"))

	plan, errs, _ := clusterCommand(t, "recover", "--peer-url="+c.peers[0])
	found := regexp.MustCompile(`--confirm (\w+)`).FindStringSubmatch(plan)
	if found == nil {
		t.Fatalf("no plan:\n%s%s", plan, errs)
	}
	for _, user := range []string{"--debug=false", "--user=root:wrong", "--user=root:secret"} {
		out, errs, code := clusterCommand(t, "recover", "--peer-url="+c.peers[0], "--confirm="+found[1], user)
		if (code == 0) != strings.HasSuffix(user, "secret") {
			t.Fatalf("%s, exit code %d:\n%s%s", user, code, out, errs)
		}
	}
	c.hasKey(t, 0, "kept")
}
