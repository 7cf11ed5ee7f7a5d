package tools

// The command of `etchctl lock` ends when the lock is lost.

import (
	"fmt"
	"strconv"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// awaitProcess reads a line with a process ID from the command. The process ends with the test at the latest.
func awaitProcess(l *harness.Live) int {
	l.T.Helper()
	l.Await(1)
	words := strings.Fields(l.Out.String())
	pid := harness.OK[int](l.T)(strconv.Atoi(words[len(words)-1]))
	l.T.Cleanup(func() {
		if l.T.Failed() {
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
		kv := harness.OK[*clientv3.GetResponse](t)(c.Get(harness.Timeout(), "job/", clientv3.WithPrefix())).Kvs[0]
		return string(kv.Key), clientv3.LeaseID(kv.Lease)
	}
	for name, row := range map[string]struct {
		tool, ttl, script, want string
		lose                    func(*testing.T, *harness.Server)
	}{
		"no server answers": {"etcdctl", "5", polite, "terminated\n--\nError: the lock was lost (session expired)", func(t *testing.T, s *harness.Server) {
			s.Stop(t, syscall.SIGKILL)
		}},
		"the key is deleted": {"etchctl", "600", polite, "terminated\n--\nError: the lock was lost (its key was deleted)", func(t *testing.T, s *harness.Server) {
			c := harness.NewClient(t, s)
			key, _ := lockKey(t, c)
			harness.OK[*clientv3.DeleteResponse](t)(c.Delete(harness.Timeout(), key))
		}},
		"the lease is revoked": {"etchctl", "600", stubborn, "Error: the lock was lost", func(t *testing.T, s *harness.Server) {
			c := harness.NewClient(t, s)
			_, lease := lockKey(t, c)
			harness.OK[*clientv3.LeaseRevokeResponse](t)(c.Revoke(harness.Timeout(), lease))
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := harness.StartServer(t, "etch")
			// The tool inherits a child from the shell, as with `> >(tee log)`.
			const start = `sleep 100 >/dev/null 2>&1 & echo $!; exec "$0" lock --ttl="$1" job -- sh -c "$2"`
			l := harness.StartLive(t, s, "sh", nil, "-c", start, harness.LinkTo(t, row.tool), row.ttl, row.script)
			bystander, worker := awaitProcess(l), awaitProcess(l)
			if group := harness.OK[int](t)(syscall.Getpgid(worker)); group != syscall.Getpgrp() {
				t.Errorf("the command is in the process group %d", group)
			}
			row.lose(t, s)
			said := l.End()
			harness.HasParts(t, name, said, row.want, "the command was stopped\n--\nexit status 1")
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
	s := harness.StartServer(t, "etch")
	l := harness.StartLive(t, s, harness.LinkTo(t, "etchctl"), nil, "lock", "--ttl=600", "job")
	l.Await(1)
	harness.OK[*clientv3.DeleteResponse](t)(harness.NewClient(t, s).Delete(harness.Timeout(), "job/", clientv3.WithPrefix()))
	harness.HasParts(t, "lock", l.End(), "Error: the lock was lost (its key was deleted)\n--\nexit status 1")
}

// TestKeptLockLeavesItsCommandAlone: neither a lost connection nor a compaction is a lost lock, and a command may leave
// a process behind.
func TestKeptLockLeavesItsCommandAlone(t *testing.T) {
	t.Parallel()
	s, dir := harness.StartServer(t, "etch"), t.TempDir()
	script := fmt.Sprintf(`(true &); sleep 100 >/dev/null 2>&1 & echo $!; until [ -e %s/done ] || ! kill -0 $!; do sleep 0.1; done`, dir)
	l := harness.StartLive(t, s, harness.LinkTo(t, "etchctl"), []string{"ETCDCTL_COMMAND_TIMEOUT=60s"}, "lock", "--ttl=600", "job", "--", "sh", "-c", script)
	daemon := awaitProcess(l)
	c := harness.NewClient(t, s)
	harness.OK[*clientv3.CompactResponse](t)(c.Compact(harness.Timeout(), harness.PutAll(t, c, "a=1", "a=2", "a=3")))
	s.Restart(t, syscall.SIGKILL)
	harness.Until(t, "the tool watches its key again", harness.Holds(func() bool { return s.MetricSum(t, "etcd_debugging_mvcc_watcher_total") > 0 }))
	harness.File(t, dir, "done", "")
	harness.HasParts(t, "lock", l.End(), "--\n--\nexit status 0")
	harness.Fine(t, syscall.Kill(daemon, syscall.SIGKILL))
}
