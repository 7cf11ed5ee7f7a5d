package interop

// A first member whose flags name only itself, as kubeadm writes them, and that has lost its disk.

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// configureFirst lists the members at these places in the flags of the first. Its peer URL becomes one that reaches the
// same socket, but gets the longer wait of a member on a network, which a busy machine needs.
func (c *cluster) configureFirst(places ...int) (initial []string) {
	c.peers[0] = strings.Replace(c.peers[0], "127.0.0.1", "0.0.0.0", 1)
	for _, i := range places {
		initial = append(initial, c.initial(i))
	}
	c.configure(0, "new", initial)
	listen := strings.Replace(c.peers[0], "0.0.0.0", "127.0.0.1", 1)
	c.members[0].Own = append(c.members[0].Own, "--listen-peer-urls="+listen)
	return initial
}

// grownCluster starts etch alone and adds members of these programs.
func grownCluster(t testing.TB, scheme string, others []string, args ...string) *cluster {
	t.Helper()
	c := newCluster(t, []string{"etch"}, append(args, "--strict-reconfig-check=false")...)
	c.peers[0] = strings.Replace(c.peers[0], "http", scheme, 1)
	c.configureFirst(0)
	c.start(t)
	ok[*clientv3.PutResponse](t)(c.client(t).Put(timeout(), "a", "1"))
	for _, program := range others {
		i := c.place(t, program)
		c.peers[i] = strings.Replace(c.peers[i], "http", scheme, 1)
		c.join(t, i, program, true)
	}
	return c
}

// refusesToServe demands that a start fails with these words before it serves.
func refusesToServe(t testing.TB, s *Server, words string) {
	t.Helper()
	// A founder listens for its peers for one election timeout, which a busy machine must not use up.
	own := s.Own
	s.Own = append(own, "--election-timeout=20000")
	s.Launch(t)
	s.Own = own
	if s.awaitReady() == nil {
		t.Fatalf("it serves\n%s", s.Log.Tail())
	}
	if code := s.AwaitExit(t); code != 1 || !strings.Contains(s.Log.String(), words) {
		t.Fatalf("exit code %d, wanted 1 and %q\n%s", code, words, s.Log.Tail())
	}
}

// TestWipedFirstMember: a single other member, which has no leader, is enough to stop the start (kubespray 13261).
func TestWipedFirstMember(t *testing.T) {
	t.Parallel()
	for other, scheme := range map[string]string{"etcd": "https", "etch": "http"} {
		t.Run(fmt.Sprint(other, " ", scheme), func(t *testing.T) {
			t.Parallel()
			c := grownCluster(t, scheme, []string{other}, "--peer-auto-tls")
			first, backup := c.members[0], filepath.Join(t.TempDir(), "s.db")
			saveSnapshot(t, first, backup)
			first.Stop(t, syscall.SIGKILL)
			fine(t, os.RemoveAll(first.Dir))
			refusesToServe(t, first, "has already been bootstrapped")
			if _, err := os.Stat(filepath.Join(first.Dir, "member")); err == nil {
				t.Error("a refused start has left a directory")
			}

			restore := func(token string) {
				fine(t, os.RemoveAll(first.Dir))
				restoreTo(t, backup, first.Dir, "--name="+c.name(0), "--initial-cluster="+c.initial(0),
					"--initial-advertise-peer-urls="+c.peers[0], "--initial-cluster-token="+token)
			}
			restore(c.token)
			refusesToServe(t, first, "has already been bootstrapped")
			refusesToServe(t, first, "has already been bootstrapped")
			restore("another")
			first.Start(t)
		})
	}
}

// TestWipedFirstMemberIsFoundLater: the others cannot be reached at its start, so it serves until their leader calls.
func TestWipedFirstMemberIsFoundLater(t *testing.T) {
	t.Parallel()
	c := grownCluster(t, "http", []string{"etch", "etch"})
	first := c.members[0]
	// Both must have stored that they vote, or they cannot elect a leader without the first.
	c.agree(t)
	for _, i := range []int{2, 1} {
		c.members[i].Stop(t, syscall.SIGTERM)
	}
	first.Stop(t, syscall.SIGKILL)
	fine(t, os.RemoveAll(first.Dir))
	first.Start(t)

	// One without a quorum does not stop it.
	c.members[1].Launch(t)
	c.members[1].says(t, "starting a new election")
	ok[*clientv3.PutResponse](t)(newClient(t, first).Put(timeout(), "b", "1"))

	c.members[2].Launch(t)
	if code := first.AwaitExit(t); code != 1 {
		t.Errorf("exit code %d\n%s", code, first.Log.Tail())
	}
	refusesToServe(t, first, "has diverged from its cluster")
	if log := first.Log.String(); strings.Index(log, "stop the other") > strings.Index(log, "empty directory") {
		t.Errorf("the first advice would discard a restore\n%s", first.Log.Tail())
	}

	c.members[1].Stop(t, syscall.SIGKILL)
	c.members[2].Stop(t, syscall.SIGKILL)
	fine(t, os.Remove(filepath.Join(first.Dir, "member", "diverged")))
	first.Start(t)
}

// TestWipedMemberThatNamesOnlyItself: its cluster was founded by two, and so has another ID than the one it would begin.
func TestWipedMemberThatNamesOnlyItself(t *testing.T) {
	t.Parallel()
	c := newCluster(t, []string{"etch", "etcd"})
	c.configure(1, "new", c.configureFirst(0, 1))
	c.start(t)
	c.allCaughtUp(t)
	c.members[0].Stop(t, syscall.SIGKILL)
	fine(t, os.RemoveAll(c.members[0].Dir))
	c.configureFirst(0)
	refusesToServe(t, c.members[0], "has already been bootstrapped")
}
