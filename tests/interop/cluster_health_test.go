package interop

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
)

func TestHealthShowsWhatWillFailLater(t *testing.T) {
	t.Parallel()
	password := filepath.Join(t.TempDir(), "password")
	renew(t, password, []byte("outdated\n"))
	c := newAutoCluster(t, 2, "--unsafe-no-fsync", "--bcrypt-cost=4", "--auto-join-password-file="+password)
	list, peer := c.listFile(t, 0, 1), "--peer-url="+c.peers[0]
	for i := range 2 {
		c.relaunch(t, i, "--auto-join-file="+list)
	}
	c.found(t, "--enable-auth=false")
	status := func(code int, text string) { t.Helper(); clusterPrints(t, c, code, text, "status", peer) }
	ctl := func(words ...string) {
		until(t, words[0], func() error {
			if out, good := etchctl(t, c.members[0].own(), append(words, "--command-timeout=60s")...); !good {
				return errors.New(out)
			}
			return nil
		})
	}
	status(0, "leader")
	metricIs(t, c.members[0], "etch_cluster_healthy", "1")
	clusterPrints(t, c, 1, "its authentication is off", "init", peer, "--enable-auth")

	renew(t, list, []byte(c.list(0, 1)+"\nm2 http://m2:2380\n"))
	status(1, "m1: the member cannot use its list")
	renew(t, list, []byte("\ufeff"+c.list(0, 1)))
	status(0, "leader")

	o := &observed{cluster: c, at: c.place(t, "etch")}
	o.us = c.members[o.at]
	o.observe(t)
	c.awaitPeerStatus(t, 0, "knows the observer", func(status map[string]any) bool {
		return len(status["checks"].(map[string]any)["observers"].([]any)) == 1
	})
	ctl("member", "remove", "m2", "--wait")
	status(1, "removed")
	o.us.Stop(t, syscall.SIGKILL)
	status(0, "leader")

	// An earlier release has made the space a part of the password.
	ctl("user", "add", "root:secret ")
	ctl("auth", "enable")
	if out, _, code := clusterCommand(t, "status", peer); code == 0 {
		t.Errorf("healthy by a test from before the change\n%s", out)
	}
	status(1, "m1: the member cannot repair itself: the cluster refuses the password")
	metricIs(t, c.members[0], "etch_cluster_healthy", "0")
	renew(t, password, []byte("secret \n"))
	status(0, "leader")

	// A directory in place of the file with which the member tests, since root may write anywhere.
	until(t, "mkdir", func() error { return os.Mkdir(filepath.Join(c.members[1].Dir, ".touch"), 0o700) })
	status(1, "m1: the member cannot repair itself: cannot write")
}

// Up to 3.5.19, the client URLs are not in the database.
func TestClientURLsAfterAMoveFromOldEtcd(t *testing.T) {
	skipUnlessNightly(t, "it needs a build of etcd 3.5.19")
	t.Parallel()
	c := runCluster(t, slices.Repeat([]string{oldEtcd(t, "3.5.19")}, 3))
	want := c.memberList(t, 0)
	c.exchange(t, 2, "etch")
	until(t, "the members", func() error {
		if got := c.memberList(t, 2); got != want {
			return fmt.Errorf("got\n%swant\n%s", got, want)
		}
		return nil
	})
}

// It stops at the next write, so a supervisor starts it again and again.
func TestObserverOverItsQuotaAsksForNoHash(t *testing.T) {
	t.Parallel()
	o := runObserved(t, 1)
	o.put(t, "large", strings.Repeat("x", 1<<20))
	o.observe(t)
	o.us.says(t, "compared this member's data")
	o.us.Stop(t, syscall.SIGTERM)
	const hashes = "etcd_mvcc_hash_rev_duration_seconds_count"
	_, before := (&Side{Server: o.members[0]}).families(t)
	o.observe(t, "--quota-backend-bytes=500000")
	o.us.says(t, "cannot compare this member's data")
	metricIs(t, o.members[0], hashes, before[hashes])
}

func TestHealthShowsAClientPortThatDoesNotAnswer(t *testing.T) {
	limited := withFewFiles(t, "etch")
	t.Parallel()
	for name, stall := range map[string]func(*testing.T, *Server) (resume func()){
		"no room for connections": func(t *testing.T, s *Server) func() {
			return leaveIdle(t, s.own(), versionRequest, fewFiles)
		},
		"one thread is stuck": func(t *testing.T, s *Server) func() {
			thread := awaitThreads(t, s.cmd.Process.Pid, "net-1", 1)[0]
			// Only the attaching thread can detach.
			runtime.LockOSThread()
			if err := unix.PtraceSeize(thread); err != nil {
				t.Skip("ptrace is not allowed: ", err)
			}
			fine(t, unix.PtraceInterrupt(thread))
			return func() {
				fine(t, unix.PtraceDetach(thread))
				runtime.UnlockOSThread()
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := newCluster(t, []string{limited})
			c.members[0].Env = []string{"ETCD_THREADS=2"}
			c.start(t)
			peer := "--peer-url=" + c.peers[0]
			clusterPrints(t, c, 0, "leader", "status", peer)
			resume := sync.OnceFunc(stall(t, c.members[0]))
			defer resume()
			clusterPrints(t, c, 1, "m0: the client port has not answered", "status", peer)
			resume()
			clusterPrints(t, c, 0, "leader", "status", peer)
		})
	}
}
