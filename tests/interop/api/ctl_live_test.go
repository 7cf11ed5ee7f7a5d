package api

// Commands of etcdctl that last: watches, locks, elections, transactions that are
// typed. The real one and ours, told the same line by line through pipes, must
// print the same.

import (
	"fmt"
	"net"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"etch.test/interop/harness"
)

// A part is one conversation with a tool; it gives back what was said.
type part struct {
	name string
	play func(t testing.TB, s *harness.Server, tool string) string
}

// rewrite puts every key of the parts back to where it was.
func rewrite(t testing.TB, s *harness.Server, keys ...string) {
	t.Helper()
	for _, key := range keys {
		harness.Fine(t, exec.Command(harness.Programs["etcdctl"], "--endpoints="+s.Endpoint(), "put", key, "1").Run())
	}
}

func watchParts() []part {
	revision := func(t testing.TB, s *harness.Server) string {
		rewrite(t, s, "w")
		resp, err := harness.NewClient(t, s).Get(t.Context(), "w")
		harness.Fine(t, err)
		return fmt.Sprint("--rev=", resp.Header.Revision)
	}
	follow := func(name string, n int, args ...string) part {
		return part{name, func(t testing.TB, s *harness.Server, tool string) string {
			l := harness.StartLive(t, s, tool, nil, append([]string{"watch", "w", revision(t, s)}, args...)...)
			l.Await(n)
			rewrite(t, s, "w")
			l.Await(n)
			l.Cmd.Process.Signal(syscall.SIGKILL)
			return l.End()
		}}
	}
	return []part{
		follow("simple", 3), follow("json", 1, "-w", "json"), follow("fields", 11, "-w", "fields"), follow("hex", 3, "--hex"),
		follow("exec", 4, "--", "sh", "-c", "echo $ETCD_WATCH_KEY $ETCD_WATCH_VALUE $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_REVISION"),
		{"prev-kv", func(t testing.TB, s *harness.Server, tool string) string {
			// The event from history creates the key: etcd may send it before it has noted the option.
			harness.OK[any](t)(harness.NewClient(t, s).Delete(harness.Timeout(), "w"))
			l := harness.StartLive(t, s, tool, nil, "watch", "w", revision(t, s), "--prev-kv")
			l.Await(3)
			rewrite(t, s, "w")
			l.Await(5)
			l.Cmd.Process.Signal(syscall.SIGKILL)
			return l.End()
		}},
		{"exec that fails", func(t testing.TB, s *harness.Server, tool string) string {
			return harness.StartLive(t, s, tool, nil, "watch", "w", revision(t, s), "--", "sh", "-c", "exit 3").End()
		}},
		{"key by variable", func(t testing.TB, s *harness.Server, tool string) string {
			env := []string{"ETCDCTL_WATCH_KEY=w", "ETCDCTL_WATCH_RANGE_END=x"}
			l := harness.StartLive(t, s, tool, env, "watch", revision(t, s), "--", "echo", "hello")
			l.Await(4)
			l.Cmd.Process.Signal(syscall.SIGKILL)
			return l.End()
		}},
		{"interactive", func(t testing.TB, s *harness.Server, tool string) string {
			l := harness.StartLive(t, s, tool, nil, "watch", "-i")
			l.Say("watch w " + revision(t, s) + "\n")
			l.Await(3)
			l.Say("progress\n")
			l.Await(1)
			l.Say("\nnonsense\nwatch\nwatch a b --prefix\nwatch v " + revision(t, s) + " -- echo 'a  b'\n")
			l.Await(3) // the other watch sees its key written by `revision`, too
			rewrite(t, s, "v")
			l.Await(4)
			l.In.Close()
			return l.End()
		}},
		{"interactive, wrong", func(t testing.TB, s *harness.Server, tool string) string {
			l := harness.StartLive(t, s, tool, nil, "watch", "-i")
			l.Say("watch w --\n")
			return l.End()
		}},
	}
}

func lockParts() []part {
	held := func(name string, sig syscall.Signal, n int, args ...string) part {
		return part{name, func(t testing.TB, s *harness.Server, tool string) string {
			l := harness.StartLive(t, s, tool, nil, args...)
			l.Await(n)
			harness.Fine(t, l.Cmd.Process.Signal(sig))
			return l.End()
		}}
	}
	// Whoever holds what the tool asks for is always the real etcdctl.
	behind := func(name, verb string, rest ...string) part {
		return part{name, func(t testing.TB, s *harness.Server, tool string) string {
			args := append([]string{verb, "turns"}, rest...)
			first := harness.StartLive(t, s, harness.Programs["etcdctl"], nil, args...)
			first.Await(2)
			second := harness.StartLive(t, s, tool, nil, args...)
			harness.Fine(t, first.Cmd.Process.Signal(syscall.SIGINT))
			first.End()
			second.Await(2)
			harness.Fine(t, second.Cmd.Process.Signal(syscall.SIGTERM))
			return second.End()
		}}
	}
	command := func(name string, args ...string) part {
		return part{name, func(t testing.TB, s *harness.Server, tool string) string {
			return harness.StartLive(t, s, tool, nil, append([]string{"lock", "l", "--"}, args...)...).End()
		}}
	}
	return []part{
		held("lock", syscall.SIGINT, 2, "lock", "l"), held("lock, json", syscall.SIGTERM, 1, "lock", "l", "-w", "json"),
		held("elect", syscall.SIGINT, 2, "elect", "e", "me"), held("elect, json", syscall.SIGTERM, 1, "elect", "e", "me", "-w", "json"),
		behind("lock, in turn", "lock"), behind("elect, in turn", "elect", "me"),
		command("command", "sh", "-c", "echo $ETCD_LOCK_KEY $ETCD_LOCK_REV; cat; exit 7"), command("killed command", "sh", "-c", "kill -9 $$"), command("no command", "/no/such"),
		{"observe", func(t testing.TB, s *harness.Server, tool string) string {
			leader := harness.StartLive(t, s, harness.Programs["etcdctl"], nil, "elect", "seen", "first")
			leader.Await(2)
			l := harness.StartLive(t, s, tool, nil, "elect", "-l", "seen")
			l.Await(2)
			harness.Fine(t, leader.Cmd.Process.Signal(syscall.SIGINT))
			leader.End()
			next := harness.StartLive(t, s, harness.Programs["etcdctl"], nil, "elect", "seen", "second")
			// Interrupted before it says that it leads, it would leave a leader behind for as long as its lease lives.
			next.Await(2)
			l.Await(2)
			harness.Fine(t, l.Cmd.Process.Signal(syscall.SIGINT))
			said := l.End()
			harness.Fine(t, next.Cmd.Process.Signal(syscall.SIGINT))
			next.End()
			return said
		}},
		{"typed transaction", func(t testing.TB, s *harness.Server, tool string) string {
			rewrite(t, s, "typed")
			l := harness.StartLive(t, s, tool, nil, "txn", "-i")
			l.Await(1)
			l.Say("value(\"typed\") = \"1\"\n\n")
			l.Await(1)
			l.Say("put typed \"a\\x41\"\nget typed\n\n")
			l.Await(1)
			l.Say("\n")
			return l.End()
		}},
	}
}

func TestCtlLive(t *testing.T) {
	t.Parallel()
	s := harness.NewServer(t, "etch")
	s.Start(t)
	ours := harness.LinkTo(t, "etcdctl")
	for _, p := range append(watchParts(), lockParts()...) {
		t.Run(p.name, func(t *testing.T) {
			want := harness.LiveMask(p.play(t, s, harness.Programs["etcdctl"]))
			got := harness.LiveMask(p.play(t, s, ours))
			if got != want {
				t.Errorf("etcdctl:\n%s\nours:\n%s", want, got)
			}
		})
	}
}

// A watch goes on where it was when its server comes back, and says so.
func TestCtlWatchComesBack(t *testing.T) {
	t.Parallel()
	s := harness.NewServer(t, "etch")
	s.Start(t)
	rewrite(t, s, "w")
	l := harness.StartLive(t, s, harness.LinkTo(t, "etcdctl"), nil, "watch", "w", "--rev=2")
	l.Await(3)
	s.Restart(t, syscall.SIGKILL)
	rewrite(t, s, "w")
	l.Await(3)
	l.Cmd.Process.Signal(syscall.SIGKILL)
	said := l.End()
	want := regexp.MustCompile(`(?s)^PUT\nw\n1\nPUT\nw\n1\n--\nwatch: not connected to \S+ \(.*\), trying again\nwatch: connected to \S+\n--\n`)
	if !want.MatchString(said) {
		t.Errorf("said:\n%s", said)
	}
}

// TestCtlSnapshotInTime: a snapshot may take as long as it takes, unless a variable says otherwise.
func TestCtlSnapshotInTime(t *testing.T) {
	t.Parallel()
	silent := harness.OK[net.Listener](t)(net.Listen("tcp", "127.0.0.1:0"))
	defer silent.Close()
	env := []string{"ETCDCTL_ENDPOINTS=" + silent.Addr().String(), "ETCDCTL_COMMAND_TIMEOUT=500ms"}
	run := func(tool string) string {
		return harness.StartLive(t, harness.NewServer(t, "etch"), tool, env, "snapshot", "save", filepath.Join(t.TempDir(), "s.db")).End()
	}
	if want, got := run(harness.Programs["etcdctl"]), run(harness.LinkTo(t, "etcdctl")); got != want {
		t.Errorf("etcdctl:\n%s\nours:\n%s", want, got)
	}
}

// TestCtlEndsWithoutServer: a signal ends what waits for a server at once, whether none has answered yet or it is gone.
func TestCtlEndsWithoutServer(t *testing.T) {
	t.Parallel()
	ours := harness.LinkTo(t, "etcdctl")
	s := harness.NewServer(t, "etch")
	for _, args := range [][]string{{"lock", "l"}, {"elect", "e", "v"}, {"elect", "-l", "e"}} {
		run := func(tool string) string {
			silent := harness.OK[net.Listener](t)(net.Listen("tcp", "127.0.0.1:0"))
			defer silent.Close()
			l := harness.StartLive(t, s, tool, []string{"ETCDCTL_ENDPOINTS=" + silent.Addr().String()}, args...)
			defer harness.OK[net.Conn](t)(silent.Accept()).Close()
			harness.Fine(t, l.Cmd.Process.Signal(syscall.SIGINT))
			return l.End()
		}
		if want, got := run(harness.Programs["etcdctl"]), run(ours); got != want {
			t.Errorf("%v: etcdctl:\n%s\nours:\n%s", args, want, got)
		}
	}

	s.Start(t)
	first := harness.StartLive(t, s, ours, nil, "elect", "e", "first")
	first.Await(2)
	waiting := harness.StartLive(t, s, ours, nil, "elect", "e", "second")
	observers := []*harness.Live{harness.StartLive(t, s, harness.Programs["etcdctl"], nil, "elect", "-l", "e"), harness.StartLive(t, s, ours, nil, "elect", "-l", "e")}
	for _, l := range observers {
		l.Await(2)
	}
	harness.AwaitKeys(t, harness.NewClient(t, s), "e/", 2)
	s.Stop(t, syscall.SIGKILL)
	for _, l := range append(observers, first, waiting) {
		harness.Fine(t, l.Cmd.Process.Signal(syscall.SIGTERM))
	}
	if want, got := harness.LiveMask(observers[0].End()), harness.LiveMask(observers[1].End()); got != want {
		t.Errorf("observers: etcdctl:\n%s\nours:\n%s", want, got)
	}
	// The real etcdctl would wait for the server to come back.
	for _, l := range []*harness.Live{first, waiting} {
		if said := l.End(); !strings.HasSuffix(said, "exit status 1") {
			t.Errorf("a candidate ends with %s", said)
		}
	}
}
