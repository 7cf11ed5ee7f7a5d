package interop

// Cases in which etchctl must fail or warn, because success would mislead the operator.

import (
	"fmt"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func TestHealthFailsForTwoClusters(t *testing.T) {
	t.Parallel()
	one := runCluster(t, []string{"etch"}, "--bcrypt-cost=4").members[0]
	other := runCluster(t, []string{"etch"}, "--bcrypt-cost=4").members[0]
	split, refusal := newOperator(t, one.own(), other.own()), lastLine("Error: .* are not one cluster: their cluster IDs .*", 1)
	for _, flags := range []string{"", "--cluster", "--wait --wait-timeout=1h"} {
		split.once("endpoint health "+flags, refusal)
		newOperator(t, one.own(), "http://"+one.own()).once("endpoint health "+flags, succeeds)
	}
	asEtcd := split
	asEtcd.tool = asEtcdctl(t)
	asEtcd.once("endpoint health", "Warning: .* are not one cluster.*\n"+succeeds)

	withUsers(t, newClient(t, one), "app", "app/")
	withUsers(t, newClient(t, other), "app", "app/")
	split.once("endpoint health --user=app:app", refusal)
}

func TestPutBackKeepsTheLease(t *testing.T) {
	onBoth(t, func(t *testing.T, program string) {
		s := startServer(t, program)
		c, o := newClient(t, s), newOperator(t, s.Endpoint())
		lease := ok[*clientv3.LeaseGrantResponse](t)(c.Grant(timeout(), 3600)).ID
		written := ok[*clientv3.PutResponse](t)(c.Put(timeout(), "leader", "a", clientv3.WithLease(lease)))
		putBack := fmt.Sprint("history leader --put-back ", written.Header.Revision)
		hasLease := func(want clientv3.LeaseID) {
			t.Helper()
			o.once("get leader -w fields", fmt.Sprintf(`"Value" : "a"\n"Lease" : %d\n`, want))
		}
		o.once("del leader", succeeds)
		o.once(putBack, succeeds)
		hasLease(lease)

		ok[*clientv3.LeaseRevokeResponse](t)(c.Revoke(timeout(), lease))
		o.once(putBack, lastLine(fmt.Sprintf("Error: .* its lease %016x has ended\nCause: .*", lease), 1))
		o.once("get leader", "^--\n"+succeeds)

		// A key that exists keeps the lease that it has.
		next := ok[*clientv3.LeaseGrantResponse](t)(c.Grant(timeout(), 3600)).ID
		ok[*clientv3.PutResponse](t)(c.Put(timeout(), "leader", "b", clientv3.WithLease(next)))
		o.once(putBack, succeeds)
		hasLease(next)
	})
}

func TestImportNamesALowerRevision(t *testing.T) {
	t.Parallel()
	source, target := startServer(t, "etch"), startServer(t, "etch")
	putAll(t, newClient(t, source), "k/a=1", "k/a=2", "k/a=3", "k/a=4")
	for command, flags := range map[string]string{"export k/": "--dry-run", "get k/ --prefix -w json": ""} {
		o := newOperator(t, target.Endpoint())
		o.stdin = runWithInput(t, source, "ctl "+command, "", 0, "")
		o.once("import - "+flags, "--\nWarning: .* is below the export's revision, 5.* Restart the clients that cache.*\n"+succeeds)
		o.endpoints = source.Endpoint()
		if out := o.once("import - "+flags, succeeds); strings.Contains(out, "revision") {
			t.Errorf("an import at the same revision:\n%s", out)
		}
	}
}
