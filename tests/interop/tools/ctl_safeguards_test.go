package tools

// Cases in which etchctl must fail or warn, because success would mislead the operator.

import (
	"fmt"
	"strings"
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
		o.Once("import - "+flags, "--\nWarning: .* is below the export's revision, 5.* Restart the clients that cache.*\n"+harness.Succeeds)
		o.Endpoints = source.Endpoint()
		if out := o.Once("import - "+flags, harness.Succeeds); strings.Contains(out, "revision") {
			t.Errorf("an import at the same revision:\n%s", out)
		}
	}
}
