package tools

// Cases in which etchctl must fail or warn, because success would mislead the operator.

import (
	"fmt"
	"os"
	"regexp"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

func TestHealthFailsForTwoClusters(t *testing.T) {
	t.Parallel()
	one := harness.RunCluster(t, []string{"etch"}, "--bcrypt-cost=4").Members[0]
	other := harness.RunCluster(t, []string{"etch"}, "--bcrypt-cost=4").Members[0]
	split, refusal := harness.NewOperator(t, one.OwnEndpoint(), other.OwnEndpoint()), lastLine("Error: .* are not one cluster: their cluster IDs .*", 1)
	for _, flags := range []string{"", "--cluster", "--wait --wait-timeout=1h"} {
		split.Once("endpoint health "+flags, refusal)
		harness.NewOperator(t, one.OwnEndpoint(), "http://"+one.OwnEndpoint()).Once("endpoint health "+flags, harness.Succeeds)
	}
	asEtcd := split
	asEtcd.Tool = harness.AsEtcdctl(t)
	asEtcd.Once("endpoint health", "Warning: .* are not one cluster.*\n"+harness.Succeeds)

	harness.WithUsers(t, harness.NewClient(t, one), "app", "app/")
	harness.WithUsers(t, harness.NewClient(t, other), "app", "app/")
	split.Once("endpoint health --user=app:app", refusal)
}

func TestPutBackKeepsTheLease(t *testing.T) {
	harness.OnBoth(t, func(t *testing.T, program string) {
		s := harness.StartServer(t, program)
		c, o := harness.NewClient(t, s), harness.NewOperator(t, s.Endpoint())
		lease := harness.OK[*clientv3.LeaseGrantResponse](t)(c.Grant(harness.Timeout(), 3600)).ID
		written := harness.OK[*clientv3.PutResponse](t)(c.Put(harness.Timeout(), "leader", "a", clientv3.WithLease(lease)))
		putBack := fmt.Sprint("history leader --put-back ", written.Header.Revision)
		hasLease := func(want clientv3.LeaseID) {
			t.Helper()
			o.Once("get leader -w fields", fmt.Sprintf(`"Value" : "a"\n"Lease" : %d\n`, want))
		}
		o.Once("del leader", harness.Succeeds)
		o.Once(putBack, harness.Succeeds)
		hasLease(lease)

		harness.OK[*clientv3.LeaseRevokeResponse](t)(c.Revoke(harness.Timeout(), lease))
		o.Once(putBack, lastLine(fmt.Sprintf("Error: .* its lease %016x has ended\nCause: .*", lease), 1))
		o.Once("get leader", "^--\n"+harness.Succeeds)

		// A key that exists keeps the lease that it has.
		next := harness.OK[*clientv3.LeaseGrantResponse](t)(c.Grant(harness.Timeout(), 3600)).ID
		harness.OK[*clientv3.PutResponse](t)(c.Put(harness.Timeout(), "leader", "b", clientv3.WithLease(next)))
		o.Once(putBack, harness.Succeeds)
		hasLease(next)
	})
}

func TestImportNamesALowerRevision(t *testing.T) {
	t.Parallel()
	source, target := harness.StartServer(t, "etch"), harness.StartServer(t, "etch")
	harness.PutAll(t, harness.NewClient(t, source), "k/a=1", "k/a=2", "k/a=3", "k/a=4")
	for command, flags := range map[string]string{"export k/": "--dry-run", "get k/ --prefix -w json": ""} {
		o := harness.NewOperator(t, target.Endpoint())
		o.Stdin = harness.RunWithInput(t, source, "ctl "+command, "", 0, "")
		o.Once("import - "+flags, "--\nWarning: .* is below the export's revision, 5.* move here from the exported cluster, restart them.*\n"+harness.Succeeds)
		o.Endpoints = source.Endpoint()
		if out := o.Once("import - "+flags, harness.Succeeds); strings.Contains(out, "revision") {
			t.Errorf("an import at the same revision:\n%s", out)
		}
	}
}

// emptyServer restarts a server without its data. The server keeps its IDs.
func emptyServer(t *testing.T, s *harness.Server) {
	t.Helper()
	s.Stop(t, syscall.SIGKILL)
	harness.Fine(t, os.RemoveAll(s.Dir))
	s.Start(t)
}

func TestWatchFailsAtAnEmptiedServer(t *testing.T) {
	t.Parallel()
	s := harness.RunCluster(t, []string{"etch"}, "--unsafe-no-fsync").Members[0]
	harness.PutAll(t, harness.NewClient(t, s), "a=1", "a=2")
	watch := harness.StartLive(t, s, harness.LinkTo(t, "etchctl"), nil, "watch", "a", "--rev=3")
	watch.Await(3)
	emptyServer(t, s)
	harness.HasParts(t, "watch", watch.End(), "revision has fallen from 3 to 1", "exit status 5")
}

func TestWatchFailsAfterARestoreOnFewerMachines(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"}, "--unsafe-no-fsync")
	harness.PutAll(t, c.Client(t), "a=1")
	snapshot := harness.SavedSnapshot(t, c.ClientOf(t, c.Endpoints()[0]))
	// A watch must have heard from a lost member, which it does not tell.
	var watches []*harness.Live
	for range 6 {
		endpoints := []string{"ETCDCTL_ENDPOINTS=" + strings.Join(c.Endpoints(), ",")}
		watches = append(watches, harness.StartLive(t, c.Members[0], harness.LinkTo(t, "etchctl"), endpoints, "watch", "a", "--rev=2"))
	}
	for _, watch := range watches {
		watch.Await(3)
	}
	for _, member := range c.Members {
		member.Stop(t, syscall.SIGKILL)
	}
	c.Token = "restored"
	c.RestoreMember(t, 0, harness.AsEtcdutl(t), snapshot, "--initial-cluster="+c.Initial(0), "--bump-revision=1000000000", "--mark-compacted")
	c.Configure(0, "new", []string{c.Initial(0)})
	c.Members[0].Start(t)
	for _, watch := range watches {
		harness.HasParts(t, "watch", watch.End(), "answered where cluster", "exit status 5")
	}
}

func TestWatchSaysThatItsMemberDoesNotServe(t *testing.T) {
	t.Parallel()
	c := harness.NewAutoCluster(t, 1)
	c.Launch(t, 0)
	watch := &harness.Server{Program: harness.LinkTo(t, "etchctl"), Own: []string{"--endpoints=" + c.Members[0].OwnEndpoint(), "watch", "a"}}
	watch.Launch(t)
	watch.Says(t, "does not serve", "was removed")
}

func TestMirrorAndExtraKeys(t *testing.T) {
	t.Parallel()
	from, to := harness.StartServer(t, "etch", "--unsafe-no-fsync"), harness.StartServer(t, "etch", "--unsafe-no-fsync")
	source, copied := harness.NewClient(t, from), harness.NewClient(t, to)
	harness.PutAll(t, source, "p/b=new", "p/d=new", "p/e=new")
	harness.PutAll(t, copied, "other=", "q/a=", "q/b=", "q/c=", "q/e=", "q/f=")
	has := func(want string) func() error {
		return func() error {
			var found []string
			for _, kv := range harness.OK[*clientv3.GetResponse](t)(copied.Get(harness.Timeout(), "", clientv3.WithPrefix())).Kvs {
				found = append(found, strings.TrimSuffix(string(kv.Key)+"="+string(kv.Value), "="))
			}
			if got := strings.Join(found, " "); got != want {
				return fmt.Errorf("the destination has %s, not %s", got, want)
			}
			return nil
		}
	}
	o, mirror := harness.NewOperator(t, from.Endpoint()), "make-mirror --prefix=p/ --dest-prefix=q/ "+to.Endpoint()
	o.Once(mirror, lastLine(`Error: .* such as "q/a"; nothing was copied\nCause: .*--delete-extra.*--keep-extra.*`, 1))
	for flag, why := range map[string]string{"--keep-extra": "excludes", "--rev=2": "excludes", "--prefix=": "is empty", "--dest-prefix=": "is empty"} {
		o.Once(mirror+" --delete-extra "+flag, lastLine("Error: .*"+regexp.QuoteMeta(why)+".*", 128))
	}
	o.Once(mirror+" --delete-extra --prefix=typo/", lastLine("Error: the source has no key .*; nothing was deleted\nCause: .*", 1))
	for _, flag := range []string{"--no-dest-prefix ", "--dest-prefix=p/d "} {
		o.Once("make-mirror --prefix=p/ --delete-extra "+flag+from.Endpoint(), lastLine("Error: .* prefixes overlap; .*\nCause: .*", 1))
	}
	harness.Fine(t, has("other q/a q/b q/c q/e q/f")())

	for _, run := range []struct{ tool, flags, put, want string }{
		{"etcdctl", "", "p/b=1", "other q/a q/b=1 q/c q/d=new q/e=new q/f"},
		{"etchctl", "--keep-extra", "p/b=2", "other q/a q/b=2 q/c q/d=new q/e=new q/f"},
		{"etchctl", "--delete-extra --max-txn-ops=2", "p/b=3", "other q/b=3 q/d=new q/e=new"},
		{"etchctl", "", "p/c=4", "other q/b=3 q/c=4 q/d=new q/e=new"},
	} {
		harness.PutAll(t, source, run.put)
		l := harness.StartLive(t, from, harness.LinkTo(t, run.tool), nil, strings.Fields(mirror+" "+run.flags)...)
		harness.Until(t, run.tool+" "+run.flags, has(run.want))
		harness.Fine(t, l.Cmd.Process.Kill())
		l.End()
	}
}
