package cluster

// The judgment of health, with what members find out about themselves.

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"etch.test/interop/harness"
)

func TestHealthShowsWhatWillFailLater(t *testing.T) {
	t.Parallel()
	password := filepath.Join(t.TempDir(), "password")
	harness.Renew(t, password, []byte("outdated\n"))
	c := harness.NewAutoCluster(t, 2, "--unsafe-no-fsync", "--bcrypt-cost=4", "--auto-join-password-file="+password)
	list, peer := c.ListFile(t, 0, 1), "--peer-url="+c.Peers[0]
	for i := range 2 {
		c.Relaunch(t, i, "--auto-join-file="+list)
	}
	c.Found(t, "--enable-auth=false")
	status := func(code int, text string) { t.Helper(); harness.ClusterPrints(t, c, code, text, "status", peer) }
	ctl := func(words ...string) {
		harness.Until(t, words[0], func() error {
			if out, good := harness.Etchctl(t, c.Members[0].OwnEndpoint(), append(words, "--command-timeout=60s")...); !good {
				return errors.New(out)
			}
			return nil
		})
	}
	status(0, "leader")
	harness.MetricIs(t, c.Members[0], "etch_cluster_healthy", "1")
	harness.ClusterPrints(t, c, 1, "its authentication is off", "init", peer, "--enable-auth")

	harness.Renew(t, list, []byte(c.List(0, 1)+"\nm2 http://m2:2380\n"))
	status(1, "m1: the member cannot use its list")
	harness.Renew(t, list, []byte("\ufeff"+c.List(0, 1)))
	status(0, "leader")

	o := &harness.Observed{Cluster: c, At: c.Place(t, "etch")}
	o.Us = c.Members[o.At]
	o.Observe(t)
	c.AwaitPeerStatus(t, 0, "knows the observer", func(status map[string]any) bool {
		return len(status["checks"].(map[string]any)["observers"].([]any)) == 1
	})
	ctl("member", "remove", "m2", "--wait")
	status(1, "removed")
	o.Us.Stop(t, syscall.SIGKILL)
	status(0, "leader")

	ctl("user", "add", "root:secret")
	ctl("auth", "enable")
	if out, _, code := harness.ClusterCommand(t, "status", peer); code == 0 {
		t.Errorf("healthy by a test from before the change\n%s", out)
	}
	status(1, "m1: the member cannot repair itself: the cluster refuses the password")
	harness.MetricIs(t, c.Members[0], "etch_cluster_healthy", "0")
	harness.Renew(t, password, []byte("secret \n"))
	status(0, "leader")

	// A directory in place of the file with which the member tests, since root may write anywhere.
	harness.Until(t, "mkdir", func() error { return os.Mkdir(filepath.Join(c.Members[1].Dir, ".touch"), 0o700) })
	status(1, "m1: the member cannot repair itself: cannot write")
}

// Up to 3.5.19, the client URLs are not in the database.
func TestClientURLsAfterAMoveFromOldEtcd(t *testing.T) {
	harness.SkipUnlessNightly(t, "it needs a build of etcd 3.5.19")
	t.Parallel()
	c := harness.RunCluster(t, slices.Repeat([]string{harness.OldEtcd(t, "3.5.19")}, 3))
	want := c.MemberList(t, 0)
	c.Exchange(t, 2, "etch")
	harness.Until(t, "the members", func() error {
		if got := c.MemberList(t, 2); got != want {
			return fmt.Errorf("got\n%swant\n%s", got, want)
		}
		return nil
	})
}

// It stops at the next write, so a supervisor starts it again and again.
func TestObserverOverItsQuotaAsksForNoHash(t *testing.T) {
	t.Parallel()
	o := harness.RunObserved(t, 1)
	o.Put(t, "large", strings.Repeat("x", 1<<20))
	o.Observe(t)
	o.Us.Says(t, "compared this member's data")
	o.Us.Stop(t, syscall.SIGTERM)
	const hashes = "etcd_mvcc_hash_rev_duration_seconds_count"
	_, before := (&harness.Side{Server: o.Members[0]}).Families(t)
	o.Observe(t, "--quota-backend-bytes=500000")
	o.Us.Says(t, "cannot compare this member's data")
	harness.MetricIs(t, o.Members[0], hashes, before[hashes])
}

func TestHealthShowsAClientPortThatDoesNotAnswer(t *testing.T) {
	limited := harness.WithFewFiles(t, "etch")
	t.Parallel()
	for name, stall := range map[string]func(*testing.T, *harness.Server) (resume func()){
		"no room for connections": func(t *testing.T, s *harness.Server) func() {
			return harness.LeaveIdle(t, s.OwnEndpoint(), harness.VersionRequest, harness.FewFiles)
		},
		"one thread is stuck": func(t *testing.T, s *harness.Server) func() {
			thread := harness.AwaitThreads(t, s.Cmd.Process.Pid, "net-1", 1)[0]
			// Only the attaching thread can detach.
			runtime.LockOSThread()
			if err := unix.PtraceSeize(thread); err != nil {
				t.Skip("ptrace is not allowed: ", err)
			}
			harness.Fine(t, unix.PtraceInterrupt(thread))
			return func() {
				harness.Fine(t, unix.PtraceDetach(thread))
				runtime.UnlockOSThread()
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := harness.NewCluster(t, []string{limited})
			c.Members[0].Env = []string{"ETCD_THREADS=2"}
			c.Start(t)
			peer := "--peer-url=" + c.Peers[0]
			harness.ClusterPrints(t, c, 0, "leader", "status", peer)
			resume := sync.OnceFunc(stall(t, c.Members[0]))
			defer resume()
			harness.ClusterPrints(t, c, 1, "m0: the client port has not answered", "status", peer)
			resume()
			harness.ClusterPrints(t, c, 0, "leader", "status", peer)
		})
	}
}
