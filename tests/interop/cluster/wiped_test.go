package cluster

// A first member whose flags name only itself, as kubeadm writes them, and that has lost its disk.

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// configureFirst lists the members at these places in the flags of the first. Its peer URL becomes one that reaches the
// same socket, but gets the longer wait of a member on a network, which a busy machine needs.
func configureFirst(c *harness.Cluster, places ...int) (initial []string) {
	c.Peers[0] = strings.Replace(c.Peers[0], "127.0.0.1", "0.0.0.0", 1)
	for _, i := range places {
		initial = append(initial, c.Initial(i))
	}
	c.Configure(0, "new", initial)
	listen := strings.Replace(c.Peers[0], "0.0.0.0", "127.0.0.1", 1)
	c.Members[0].Own = append(c.Members[0].Own, "--listen-peer-urls="+listen)
	return initial
}

// grownCluster starts etch alone and adds members of these programs.
func grownCluster(t testing.TB, scheme string, others []string, args ...string) *harness.Cluster {
	t.Helper()
	c := harness.NewCluster(t, []string{"etch"}, append(args, "--strict-reconfig-check=false")...)
	c.Peers[0] = strings.Replace(c.Peers[0], "http", scheme, 1)
	configureFirst(c, 0)
	c.Start(t)
	harness.OK[*clientv3.PutResponse](t)(c.Client(t).Put(harness.Timeout(), "a", "1"))
	for _, program := range others {
		i := c.Place(t, program)
		c.Peers[i] = strings.Replace(c.Peers[i], "http", scheme, 1)
		c.Join(t, i, program, true)
	}
	return c
}

// refusesToServe demands that a start fails with these words before it serves.
func refusesToServe(t testing.TB, s *harness.Server, words string) {
	t.Helper()
	// A founder listens for its peers for one election timeout, which a busy machine must not use up.
	own := s.Own
	s.Own = append(own, "--election-timeout=20000")
	s.Launch(t)
	s.Own = own
	if s.AwaitReady() == nil {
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
			first, backup := c.Members[0], filepath.Join(t.TempDir(), "s.db")
			harness.SaveSnapshot(t, first, backup)
			first.Stop(t, syscall.SIGKILL)
			harness.Fine(t, os.RemoveAll(first.Dir))
			refusesToServe(t, first, "has already been bootstrapped")
			if _, err := os.Stat(filepath.Join(first.Dir, "member")); err == nil {
				t.Error("a refused start has left a directory")
			}

			restore := func(token string) {
				harness.Fine(t, os.RemoveAll(first.Dir))
				harness.RestoreTo(t, backup, first.Dir, "--name="+c.Name(0), "--initial-cluster="+c.Initial(0),
					"--initial-advertise-peer-urls="+c.Peers[0], "--initial-cluster-token="+token)
			}
			restore(c.Token)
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
	first := c.Members[0]
	// Both must have stored that they vote, or they cannot elect a leader without the first.
	c.Agree(t)
	for _, i := range []int{2, 1} {
		c.Members[i].Stop(t, syscall.SIGTERM)
	}
	first.Stop(t, syscall.SIGKILL)
	harness.Fine(t, os.RemoveAll(first.Dir))
	first.Start(t)

	// One without a quorum does not stop it.
	c.Members[1].Launch(t)
	c.Members[1].Says(t, "starting a new election")
	harness.OK[*clientv3.PutResponse](t)(harness.NewClient(t, first).Put(harness.Timeout(), "b", "1"))

	c.Members[2].Launch(t)
	if code := first.AwaitExit(t); code != 1 {
		t.Errorf("exit code %d\n%s", code, first.Log.Tail())
	}
	refusesToServe(t, first, "has diverged from its cluster")
	if log := first.Log.String(); strings.Index(log, "stop the other") > strings.Index(log, "empty directory") {
		t.Errorf("the first advice would discard a restore\n%s", first.Log.Tail())
	}

	c.Members[1].Stop(t, syscall.SIGKILL)
	c.Members[2].Stop(t, syscall.SIGKILL)
	harness.Fine(t, os.Remove(filepath.Join(first.Dir, "member", "diverged")))
	first.Start(t)
}

// TestWipedMemberThatNamesOnlyItself: its cluster was founded by two, and so has another ID than the one it would begin.
func TestWipedMemberThatNamesOnlyItself(t *testing.T) {
	t.Parallel()
	c := harness.NewCluster(t, []string{"etch", "etcd"})
	c.Configure(1, "new", configureFirst(c, 0, 1))
	c.Start(t)
	c.AllCaughtUp(t)
	c.Members[0].Stop(t, syscall.SIGKILL)
	harness.Fine(t, os.RemoveAll(c.Members[0].Dir))
	configureFirst(c, 0)
	refusesToServe(t, c.Members[0], "has already been bootstrapped")
}

// TestOnlyATestServerSkipsTheWait: a new single server listens for a running cluster, unless it has --unsafe-no-fsync.
func TestOnlyATestServerSkipsTheWait(t *testing.T) {
	t.Parallel()
	for _, isDisposable := range []bool{false, true} {
		s := harness.RunCluster(t, []string{"etch"}, fmt.Sprint("--unsafe-no-fsync=", isDisposable)).Members[0]
		s.Says(t, "serving client traffic")
		if waits := strings.Contains(s.Log.String(), "listening for members of an existing cluster"); waits == isDisposable {
			t.Errorf("with --unsafe-no-fsync=%v, the server waits: %v\n%s", isDisposable, waits, s.Log.Tail())
		}
	}
}
