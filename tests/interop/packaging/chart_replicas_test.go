package packaging

// The chart's read replicas.

import (
	"context"
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// chartHasReadReplicas: they are added later, serve behind a Service of their own, and restart no member.
func chartHasReadReplicas(r *release) {
	harness.Fine(r.t, r.apply(harness.Chart, cheapLogins, "replicaCount=1"))
	before := r.awaitPods(1, 1)[0].Status.PodIP
	r.logIn()
	r.write("first")
	harness.Fine(r.t, r.apply(harness.Chart, cheapLogins, "replicaCount=1,readReplicas.count=2"))
	r.withService("shop-etcd-replicas", "both replicas serve", func(ctx context.Context, client *clientv3.Client) error {
		if got, err := client.Get(ctx, "first"); err != nil || got.Count != 1 || len(client.Endpoints()) != 2 {
			return fmt.Errorf("%v at %v: %w", got, client.Endpoints(), err)
		}
		_, err := client.Put(ctx, "first", "through a replica")
		return err
	})
	r.awaitOutput("through a replica", "etcdctl", "--user=root:"+r.access.Password, "get", "first")
	r.awaitOutput("shop-etcd-replicas-", "etcdctl", "cluster", "status")
	if now := (*r.network.names.Load())["shop-etcd."+r.namespace+".svc.cluster.local"]; len(now) != 1 || now[0] != before {
		r.t.Errorf("the members' Service has %v, not only %s", now, before)
	}
}
