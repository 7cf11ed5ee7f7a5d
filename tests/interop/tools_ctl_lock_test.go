package interop

// The command of `etchctl lock` ends when the lock is lost.

import (
	"fmt"
	"strconv"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// awaitProcess reads a line with a process ID from the command. The process ends with the test at the latest.
func (l *Live) awaitProcess() int {
	l.t.Helper()
	l.await(1)
	words := strings.Fields(l.out.String())
	pid := ok[int](l.t)(strconv.Atoi(words[len(words)-1]))
	l.t.Cleanup(func() {
		if l.t.Failed() {
			syscall.Kill(pid, syscall.SIGKILL)
		}
	})
	return pid
}

func TestLostLockStopsItsCommand(t *testing.T) {
	t.Parallel()
	const (
		// The shell's child reports SIGTERM. The shell must not go on to its next step.
		polite = `sh -c 'trap "echo terminated; exit" TERM; sleep 100 & echo $$; wait'; echo next step`
		// The process has lost its parent, and ignores SIGTERM.
		stubborn = `(sh -c 'trap "" TERM; echo $$; exec sleep 100' &); sleep 100`
	)
	lockKey := func(t *testing.T, c *clientv3.Client) (string, clientv3.LeaseID) {
		kv := ok[*clientv3.GetResponse](t)(c.Get(timeout(), "job/", clientv3.WithPrefix())).Kvs[0]
		return string(kv.Key), clientv3.LeaseID(kv.Lease)
	}
	for name, row := range map[string]struct {
		tool, ttl, script, want string
		lose                    func(*testing.T, *Server)
	}{
		"no server answers": {"etcdctl", "5", polite, "terminated\n--\nError: the lock was lost (session expired)", func(t *testing.T, s *Server) {
			s.Stop(t, syscall.SIGKILL)
		}},
		"the key is deleted": {"etchctl", "600", polite, "terminated\n--\nError: the lock was lost (its key was deleted)", func(t *testing.T, s *Server) {
			c := newClient(t, s)
			key, _ := lockKey(t, c)
			ok[*clientv3.DeleteResponse](t)(c.Delete(timeout(), key))
		}},
		"the lease is revoked": {"etchctl", "600", stubborn, "Error: the lock was lost", func(t *testing.T, s *Server) {
			c := newClient(t, s)
			_, lease := lockKey(t, c)
			ok[*clientv3.LeaseRevokeResponse](t)(c.Revoke(timeout(), lease))
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := startServer(t, "etch")
			// The tool inherits a child from the shell, as with `> >(tee log)`.
			const start = `sleep 100 >/dev/null 2>&1 & echo $!; exec "$0" lock --ttl="$1" job -- sh -c "$2"`
			l := live(t, s, "sh", nil, "-c", start, linkTo(t, row.tool), row.ttl, row.script)
			bystander, worker := l.awaitProcess(), l.awaitProcess()
			if group := ok[int](t)(syscall.Getpgid(worker)); group != syscall.Getpgrp() {
				t.Errorf("the command is in the process group %d", group)
			}
			row.lose(t, s)
			said := l.end()
			hasParts(t, name, said, row.want, "the command was stopped\n--\nexit status 1")
			if strings.Contains(said, "next step") || syscall.Kill(worker, 0) == nil {
				t.Errorf("the command has outlived its lock:\n%s", said)
			}
			if err := syscall.Kill(bystander, syscall.SIGKILL); err != nil {
				t.Errorf("a process that is not the command's was stopped: %v", err)
			}
		})
	}
}

func TestLockWithoutACommandFailsIfItsKeyIsDeleted(t *testing.T) {
	t.Parallel()
	s := startServer(t, "etch")
	l := live(t, s, linkTo(t, "etchctl"), nil, "lock", "--ttl=600", "job")
	l.await(1)
	ok[*clientv3.DeleteResponse](t)(newClient(t, s).Delete(timeout(), "job/", clientv3.WithPrefix()))
	hasParts(t, "lock", l.end(), "Error: the lock was lost (its key was deleted)\n--\nexit status 1")
}

// TestKeptLockLeavesItsCommandAlone: neither a lost connection nor a compaction is a lost lock, and a command may leave
// a process behind.
func TestKeptLockLeavesItsCommandAlone(t *testing.T) {
	t.Parallel()
	s, dir := startServer(t, "etch"), t.TempDir()
	script := fmt.Sprintf(`(true &); sleep 100 >/dev/null 2>&1 & echo $!; until [ -e %s/done ] || ! kill -0 $!; do sleep 0.1; done`, dir)
	l := live(t, s, linkTo(t, "etchctl"), []string{"ETCDCTL_COMMAND_TIMEOUT=60s"}, "lock", "--ttl=600", "job", "--", "sh", "-c", script)
	daemon := l.awaitProcess()
	c := newClient(t, s)
	ok[*clientv3.CompactResponse](t)(c.Compact(timeout(), putAll(t, c, "a=1", "a=2", "a=3")))
	s.Restart(t, syscall.SIGKILL)
	until(t, "the tool watches its key again", holds(func() bool { return s.metricSum(t, "etcd_debugging_mvcc_watcher_total") > 0 }))
	file(t, dir, "done", "")
	hasParts(t, "lock", l.end(), "--\n--\nexit status 0")
	fine(t, syscall.Kill(daemon, syscall.SIGKILL))
}
