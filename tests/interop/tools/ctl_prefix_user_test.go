package tools

// The commands of etcdctl that need no administrator, run by a user who has a permission for one prefix.

import (
	"slices"
	"strings"
	"syscall"
	"testing"

	"etch.test/interop/harness"
)

func TestCtlAsUserOfOnePrefix(t *testing.T) {
	t.Parallel()
	p := twins(t, "--bcrypt-cost=4", "--unsafe-no-fsync")
	for _, s := range []*harness.Side{p.A, p.B} {
		root := s.EnableAuth(t)
		s.AddUser(t, root, "app", [][]harness.Perm{{{Kind: harness.BothPerm, Key: "app/", End: "app0"}}})
		s.Must(t, root, "Lease/LeaseGrant", harness.Grant(0x77, 1000))
	}
	env := []string{"ETCDCTL_USER=app:app", "ETCDCTL_DIAL_TIMEOUT=1m", "ETCDCTL_COMMAND_TIMEOUT=1m"}
	list := lines(
		"put app/a 1", "put app/a 2 --prev-kv", "put app/b 1 --lease=77", "put other 1",
		"get app/a", "get app/ --prefix", "get app/ --prefix --count-only -w fields", "get app/a --consistency=s", "get app/a --rev=2", "get other",
		"get app/ --prefix --stream", "lease list", "lease keep-alive --once 77", "lease revoke 77", "lease timetolive 77 --keys",
		"member list", "alarm list", "endpoint health", "auth status", "user get app", "role get app-0", "compaction 1", "del app/a --prev-kv",
	)
	sameLines(t, p, env, append(list, harness.Line{Words: "txn", Stdin: "version(\"app/t\") = \"0\"\n\nput app/t 1\n\nget app/t\n\n"}))

	// These commands keep running, or print what differs between two runs.
	said := map[string][]string{}
	ours := harness.AsEtcdctl(t)
	for tool, s := range map[string]*harness.Side{harness.Programs["etcdctl"]: p.A, ours: p.B} {
		start := func(words string) *harness.Live {
			return harness.StartLive(t, s.Server, tool, env, strings.Fields(words)...)
		}
		interrupt := func(l *harness.Live) {
			harness.Fine(t, l.Cmd.Process.Signal(syscall.SIGINT))
			said[tool] = append(said[tool], harness.LiveMask(l.End()))
		}
		succeeds := func(words, want string) {
			if out := start(words).End(); !strings.Contains(out, want) || !strings.HasSuffix(out, "exit status 0") {
				t.Errorf("%s %s: %s", tool, words, out)
			}
		}
		leader := start("elect app/e me")
		leader.Await(2)
		for _, words := range []string{"elect --listen app/e", "lock app/l"} {
			l := start(words)
			l.Await(2)
			interrupt(l)
		}
		interrupt(leader)
		watch := start("watch app/t --rev=2")
		watch.Await(3)
		succeeds("lock app/l echo held", "held")
		succeeds("lease grant 100", "granted")
		succeeds("endpoint status", s.Endpoint())

		copies := harness.StartServer(t, "etch", "--unsafe-no-fsync")
		start("make-mirror --prefix=app/ " + copies.Endpoint())
		client := harness.NewClient(t, copies)
		harness.Until(t, tool+" mirrors the prefix", harness.Holds(func() bool {
			r, err := client.Get(harness.Timeout(), "app/t")
			return err == nil && len(r.Kvs) == 1
		}))
		if tool != ours {
			continue
		}
		// etcd's tool lacks these commands.
		succeeds("history app/a", "REVISION")
		succeeds("history app/ --deleted", "app/a")
		succeeds("history app/a --diff 2 --rev 3", "+2")
		succeeds("history app/a --put-back 2", "")
		succeeds("usage app/", "app/")
		succeeds("member status", "default")
		exported, _, _ := strings.Cut(start("export app/").End(), "--\n")
		succeeds("del app/ --prefix", "2")
		succeeds("import "+harness.FileWith(t, exported), "2")
	}
	if want := said[harness.Programs["etcdctl"]]; !slices.Equal(want, said[ours]) {
		t.Errorf("--- etcd's tool\n%q\n--- ours\n%q", want, said[ours])
	}
}
