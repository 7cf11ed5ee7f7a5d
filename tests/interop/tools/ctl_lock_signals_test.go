package tools

// Signals for `etchctl lock`, and the exit statuses of the other commands that hold something.

import (
	"fmt"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// reporter prints its process ID, and then the name of each signal. It ends when the file $DONE exists, or after 100 s.
const reporter = `for s in TERM HUP INT; do trap "echo $s" $s; done; rounds=$(seq 1000); echo $$
for i in $rounds; do [ -e "$DONE" ] && exit 7; sleep 0.1 & wait $! 2>/dev/null; done`

// lockedJob is a script under `etcdctl lock`, in a session of its own.
type lockedJob struct {
	*harness.Live
	server *harness.Server
	dir    string
	// worker is the process ID that the script has printed first.
	worker int
}

// startJob runs the script under a lock. The words of wrapper come before the tool.
func startJob(t *testing.T, ttl int, script string, wrapper ...string) lockedJob {
	j := lockedJob{server: harness.StartServer(t, "etch"), dir: t.TempDir()}
	env := []string{"DONE=" + j.dir + "/done", "REPORTER=" + reporter, "ETCDCTL_COMMAND_TIMEOUT=60s"}
	words := append(wrapper, harness.AsEtcdctl(t), "lock", fmt.Sprint("--ttl=", ttl), "job", "--", "sh", "-c", script)
	j.Live = harness.StartLive(t, j.server, "setsid", env, words...)
	j.Await(1)
	j.worker = harness.OK[int](t)(strconv.Atoi(strings.TrimSpace(j.Out.String())))
	j.Out.Reset()
	return j
}

// finish checks that the lock is still held, lets the reporter end, and returns the result.
func (j lockedJob) finish(t *testing.T) string {
	c := harness.NewClient(t, j.server)
	harness.AwaitKeyCount(t, c, "job/", 1)
	harness.File(t, j.dir, "done", "")
	said := j.End()
	harness.AwaitKeyCount(t, c, "job/", 0)
	return said
}

// awaitWorkersEnd waits until the worker has ended and was reaped.
func (j lockedJob) awaitWorkersEnd(t *testing.T) {
	harness.Until(t, "the worker ends", harness.Holds(func() bool { return syscall.Kill(j.worker, 0) != nil }))
}

// onlyChild returns the ID of the only child of a process.
func onlyChild(t *testing.T, pid int) int {
	list := harness.FileText(t, fmt.Sprintf("/proc/%d/task/%[1]d/children", pid))
	return harness.OK[int](t)(strconv.Atoi(strings.TrimSpace(list)))
}

func TestLockPassesSignalsOn(t *testing.T) {
	t.Parallel()
	const ended = "--\nError: exit status 7\n--\nexit status 7"
	send := func(t *testing.T, j lockedJob, pid int, signals ...syscall.Signal) {
		for _, signal := range signals {
			harness.Fine(t, syscall.Kill(pid, signal))
			j.Await(1)
		}
	}
	expect := func(t *testing.T, j lockedJob, want string) {
		if said := j.finish(t); said != want {
			t.Errorf("got\n%s\nwant\n%s", said, want)
		}
	}
	t.Run("each arrives once", func(t *testing.T) {
		t.Parallel()
		j := startJob(t, 600, reporter)
		send(t, j, -j.Cmd.Process.Pid, syscall.SIGINT)
		send(t, j, j.Cmd.Process.Pid, syscall.SIGHUP, syscall.SIGTERM)
		expect(t, j, "INT\nHUP\nTERM\n"+ended)
	})
	t.Run("Ctrl-C arrives once", func(t *testing.T) {
		t.Parallel()
		if _, err := exec.LookPath("script"); err != nil {
			t.Skip("no script(1) to make a terminal")
		}
		j := startJob(t, 600, reporter, "sh", "-c", `TOOL=$0 exec script -qefc 'stty -echo -onlcr; exec "$TOOL" lock --ttl=600 job -- sh -c "$REPORTER"' /dev/null`)
		j.Say("\x03")
		j.Await(1)
		// A second SIGINT from the tool would come before this signal.
		send(t, j, onlyChild(t, j.Cmd.Process.Pid), syscall.SIGTERM)
		expect(t, j, "INT\nTERM\nError: exit status 7\n--\n--\nexit status 7")
	})
	t.Run("the parent ignores SIGHUP and SIGCHLD", func(t *testing.T) {
		t.Parallel()
		j := startJob(t, 600, reporter, "env", "--ignore-signal=HUP,CHLD")
		harness.Fine(t, syscall.Kill(-j.Cmd.Process.Pid, syscall.SIGHUP))
		send(t, j, j.Cmd.Process.Pid, syscall.SIGTERM)
		expect(t, j, "TERM\n"+ended)
	})
	t.Run("a shell leaves its step behind", func(t *testing.T) {
		t.Parallel()
		j := startJob(t, 600, `sh -c "$REPORTER"; echo next step`)
		send(t, j, j.Cmd.Process.Pid, syscall.SIGTERM, syscall.SIGHUP)
		expect(t, j, "TERM\nHUP\n--\nError: signal: terminated\n--\nexit status 255")
	})
	t.Run("the tool is the first process of a container", func(t *testing.T) {
		t.Parallel()
		container := []string{"unshare", "--map-root-user", "--pid", "--mount-proc", "--kill-child"}
		if out, err := exec.Command(container[0], append(container[1:], "true")...).CombinedOutput(); err != nil {
			t.Skipf("no namespaces: %v: %s", err, out)
		}
		j := startJob(t, 600, reporter, container...)
		send(t, j, onlyChild(t, j.Cmd.Process.Pid), syscall.SIGINT, syscall.SIGHUP, syscall.SIGTERM)
		expect(t, j, "INT\nHUP\nTERM\n"+ended)
	})
}

func TestCommandEndsWithoutItsLockTool(t *testing.T) {
	t.Parallel()
	// The worker has lost its parent, has left the process group, and outlasts SIGTERM.
	const daemon = `(setsid sh -c "$REPORTER" &); exec sleep 100`
	for name, row := range map[string]struct {
		ttl, sign int
		signal    syscall.Signal
	}{
		"the tool is killed":       {600, 1, syscall.SIGKILL},
		"its group is killed":      {600, -1, syscall.SIGKILL},
		"it pauses past its lease": {8, 1, syscall.SIGSTOP},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			j := startJob(t, row.ttl, daemon)
			harness.Fine(t, syscall.Kill(row.sign*j.Cmd.Process.Pid, row.signal))
			j.awaitWorkersEnd(t)
			j.Cmd.Process.Signal(syscall.SIGCONT)
			said := j.End()
			harness.HasParts(t, name, said, "TERM\n")
			if row.signal == syscall.SIGSTOP {
				harness.HasParts(t, name, said, "the lock was lost (session expired); the command was stopped\n--\nexit status 1")
			}
		})
	}
	t.Run("the guard is killed", func(t *testing.T) {
		t.Parallel()
		j := startJob(t, 600, daemon)
		harness.Fine(t, syscall.Kill(onlyChild(t, j.Cmd.Process.Pid), syscall.SIGKILL))
		j.awaitWorkersEnd(t)
		harness.HasParts(t, "lock", j.End(), "etch-lock-guard was killed; the command was stopped\n--\nexit status 1")
	})
}

func TestElectFailsIfItsKeyIsDeleted(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	l := harness.StartLive(t, s, harness.LinkTo(t, "etchctl"), nil, "elect", "mailer", "me")
	l.Await(2)
	harness.OK[*clientv3.DeleteResponse](t)(harness.NewClient(t, s).Delete(harness.Timeout(), "mailer/", clientv3.WithPrefix()))
	harness.HasParts(t, "elect", l.End(), "Error: the leadership was lost (its key was deleted)\n--\nexit status 1")
}

func TestKeepAliveFailsWithoutItsLease(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	c := harness.NewClient(t, s)
	for _, row := range []struct{ name, tool, status string }{
		{"etchctl", harness.LinkTo(t, "etchctl"), "exit status 1"},
		{"etch as etcdctl", harness.AsEtcdctl(t), "exit status 0"},
		{"etcdctl", harness.Programs["etcdctl"], "exit status 0"},
	} {
		t.Run(row.name, func(t *testing.T) {
			t.Parallel()
			lease := harness.NewLease(t, c, 9)
			keep := func() *harness.Live {
				return harness.StartLive(t, s, row.tool, nil, "lease", "keep-alive", fmt.Sprintf("%x", lease))
			}
			running := keep()
			running.Await(1)
			c.Revoke(harness.Timeout(), clientv3.LeaseID(lease))
			for _, l := range []*harness.Live{running, keep()} {
				harness.HasParts(t, row.name, l.End(), "expired or revoked.\n", row.status)
			}
		})
	}
}
