package packaging

// The chart works under a real kubelet, with kube-proxy and CoreDNS. Not here: its other values and procedures, which
// run faster under a stand-in for the kubelet (TestChart).

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"etch.test/interop/harness"
)

const (
	// The probes keep their defaults.
	emulatedValues = `extraEnvVars:
- {name: ETCD_HEARTBEAT_INTERVAL, value: "500"}
- {name: ETCD_ELECTION_TIMEOUT, value: "2500"}
- {name: ETCD_BCRYPT_COST, value: "4"}`

	localVolume = `apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-%[1]d}
spec:
  capacity: {storage: 8Gi}
  accessModes: [ReadWriteOnce]
  local: {path: /srv/volume-%[1]d}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [m1]}]}]}}`

	memberPods = "kubectl get pods shop-etcd-{0,1,2} -o jsonpath="
)

// nodeRelease is the release `shop`.
type nodeRelease struct {
	*nodeCluster
	// The file with emulatedValues, and the arguments of `helm install` and `helm upgrade`.
	values, arguments string
	// The revisions of the acknowledged puts, by key.
	written map[string]int64
}

func (c *nodeCluster) runsChart() {
	r := c.newRelease()
	r.prepare()
	r.installs()
	r.whileWriting(r.replacesVolume)
	r.whileWriting(r.upgrades)
	r.restartsFrozenMember()
	r.uninstalls()
	r.upgradesFromTheRelease()
	r.uninstalls()
	r.movesFromBitnami()
}

func (c *nodeCluster) newRelease() *nodeRelease {
	chart := os.Getenv("ETCH_CHART")
	if chart == "" {
		chart = shippedFile(c.t, "etch-*.tgz")
	}
	values := harness.File(c.t, c.dir, "values.yaml", emulatedValues)
	return &nodeRelease{c, values, fmt.Sprintf("shop %q -f %s --wait --timeout 15m", chart, values), map[string]int64{}}
}

func (r *nodeRelease) prepare() {
	r.m1.must("systemd-run -u kube-proxy /mnt/kube-proxy --kubeconfig=/etc/kubernetes/super-admin.conf --iptables-sync-period=1h")
	r.must("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
	// Each of the three installations needs three volumes, and one volume is replaced.
	for i := range 10 {
		// Only the pod's fsGroup lets a member write there.
		r.m1.must(fmt.Sprint("mkdir -m 700 /srv/volume-", i))
		r.must("kubectl create -f " + harness.File(r.t, r.dir, "volume.yaml", fmt.Sprintf(localVolume, i)))
	}
}

func (r *nodeRelease) installs() {
	// The node's clock falls behind, so the node would take the generated certificate for not yet valid.
	r.m1.must(fmt.Sprint("date -s @", time.Now().Add(time.Minute).Unix()))
	r.must("helm install " + r.arguments)
	r.expectHealthy("0 0 0")
	r.expectPeers("https")
	process := "/proc/" + r.process("shop-etcd-0")
	r.m1.expect("awk '/^(Uid|CapEff|NoNewPrivs|Seccomp):/ { print $2 }' "+process+"/status", "1001\n0000000000000000\n1\n2")
	r.m1.must("grep '^[^ ]* / [^ ]* ro,' " + process + "/mounts")
	r.m1.await(`curl -sS -m 10 -d '{"key": "YQ=="}' http://` + r.service() + "/v3/kv/range | grep 'user name is empty'")
}

// expectPeers wants the peer ports of all pods to have this scheme.
func (r *nodeRelease) expectPeers(scheme string) {
	r.t.Helper()
	r.await(memberPods+`'{..env[?(@.name=="ETCD_LISTEN_PEER_URLS")].value}'`, strings.TrimSpace(strings.Repeat(scheme+"://0.0.0.0:2380 ", 3)))
}

// uninstalls also deletes the data.
func (r *nodeRelease) uninstalls() {
	r.must("helm uninstall shop")
	r.await("kubectl get pods -o name", "")
	r.must("kubectl delete pvc --all && kubectl delete --ignore-not-found secret/shop-etcd configmap/shop-etcd-{founding,default-variables}")
	clear(r.written)
}

// upgradesFromTheRelease begins with a default release of the previous chart, which must keep its peer URLs.
func (r *nodeRelease) upgradesFromTheRelease() {
	r.must(fmt.Sprintf("helm install shop %s -f %s --wait --timeout 15m --set image.tag=%s", releasedChart(r.t), r.values, r.imageTag()))
	r.expectHealthy("0 0 0")
	r.whileWriting(r.upgrades)
	r.expectPeers("http")
	r.must("kubectl get networkpolicy shop-etcd-peer-port")
}

func (r *nodeRelease) imageTag() string {
	return r.m1.must("ctr -n k8s.io images list -q | sed -n 's|^localhost/etch:||p'")
}

// movesFromBitnami begins with etcd 3.6 under the stand-in for Bitnami's chart. That image has none of Bitnami's scripts.
func (r *nodeRelease) movesFromBitnami() {
	r.m1.must("ctr -n k8s.io images import etcd-image.tar && ctr -n k8s.io images tag " + nodeEtcdImage + " docker.io/bitnamilegacy/etcd:3.6.4")
	// The node has one core, which the default requests of three pods exceed.
	r.must(fmt.Sprintf("helm install shop %s -f %s --set cpuRequest=50m,replicaCount=3,auth.rbac.rootPassword=secret,podLabels.app\\\\.kubernetes\\\\.io/instance=shop,"+
		"customReadinessProbe.httpGet.path=/readyz,customReadinessProbe.httpGet.port=2379,customReadinessProbe.timeoutSeconds=10",
		harness.OK[string](r.t)(filepath.Abs("testdata/bitnami")), r.values))
	r.must("kubectl delete pvc shop-etcd-snapshotter")
	r.await(memberPods+"{..containerStatuses[0].ready}", "true true true")
	client := r.connect(r.service())
	defer client.Close()
	r.retry("enabling authentication", func() error {
		client.UserAdd(harness.Timeout(), "root", "secret")
		client.UserGrantRole(harness.Timeout(), "root", "root")
		_, err := client.AuthEnable(harness.Timeout())
		return err
	})
	r.whileWriting(func() { r.must("helm upgrade " + r.arguments + " --wait-for-jobs") })
	r.expectPeers("http")
}

// process returns the ID of a pod's server on the node.
func (r *nodeRelease) process(pod string) string {
	return r.m1.must("for pid in $(pidof etcd); do grep -qxz HOSTNAME=" + pod + " /proc/$pid/environ && echo $pid; done | grep .")
}

func (r *nodeRelease) service() string {
	return r.must("kubectl get service shop-etcd -o jsonpath={.spec.clusterIP}:2379")
}

// connect logs in as root.
func (r *nodeRelease) connect(endpoint string) (client *clientv3.Client) {
	password, err := r.run("kubectl get secret shop-etcd -o jsonpath='{.data.etcd-root-password}' | base64 -d")
	harness.Fine(r.t, err)
	r.retry("a login at "+endpoint, func() error {
		client, err = clientv3.New(clientv3.Config{
			Endpoints: []string{endpoint}, Username: "root", Password: password, DialTimeout: harness.Patience, Logger: zap.NewNop(),
		})
		return err
	})
	return client
}

// expectHealthy wants three ready voters with these numbers of restarts, and each to have all acknowledged puts.
func (r *nodeRelease) expectHealthy(restarts string) {
	r.t.Helper()
	r.await(memberPods+"'{..containerStatuses[0].ready} {..containerStatuses[0].restartCount}'", "true true true "+restarts)
	r.await("kubectl exec shop-etcd-0 -c etcd -- etcdctl cluster status | grep -cE ' (leader|voter) +etch '", "3")
	for address := range strings.FieldsSeq(r.must(memberPods + "{..status.podIP}")) {
		client := r.connect(address + ":2379")
		defer client.Close()
		var found *clientv3.GetResponse
		r.retry("a read at "+address, func() (err error) {
			found, err = client.Get(harness.Timeout(), "key/", clientv3.WithPrefix())
			return err
		})
		kept := 0
		for _, kv := range found.Kvs {
			if r.written[string(kv.Key)] == kv.ModRevision {
				kept++
			}
		}
		if kept != len(r.written) {
			r.t.Fatalf("%s has %d of %d acknowledged puts", address, kept, len(r.written))
		}
	}
}

// whileWriting puts a key every two seconds through the Service's cluster IP. Failed puts are only counted, since a stalled
// emulator can cause them.
func (r *nodeRelease) whileWriting(step func()) {
	client, before, failed := r.connect(r.service()), len(r.written), 0
	defer client.Close()
	ctx, stop := context.WithCancel(r.t.Context())
	var writer sync.WaitGroup
	defer writer.Wait()
	defer stop()
	writer.Go(func() {
		for pace := time.Tick(2 * time.Second); ctx.Err() == nil; <-pace {
			key := fmt.Sprint("key/", len(r.written))
			if put, err := client.Put(harness.Timeout(), key, "kept"); err == nil {
				r.written[key] = put.Header.Revision
			} else {
				failed++
				r.t.Logf("a put failed: %v", err)
			}
		}
	})
	step()
	stop()
	writer.Wait()
	r.t.Logf("%d puts were acknowledged, and %d failed", len(r.written)-before, failed)
	if len(r.written) == before {
		r.t.Fatal("the Service took no put")
	}
	r.expectHealthy("0 0 0")
}

// replacesVolume takes that of the first pod, which must not found another cluster.
func (r *nodeRelease) replacesVolume() {
	const volume = "kubectl get pvc data-shop-etcd-0 -o jsonpath={.spec.volumeName}"
	lost := r.must(volume)
	r.must("kubectl delete pvc/data-shop-etcd-0 pod/shop-etcd-0")
	r.await(memberPods+"{..containerStatuses[0].ready}", "true true true")
	if r.must(volume) == lost {
		r.t.Fatal("the pod has its old volume")
	}
}

// upgrades replaces all pods, and wants the members to stay the same.
func (r *nodeRelease) upgrades() {
	const ids = "kubectl exec shop-etcd-0 -c etcd -- etcdctl cluster status | awk '/ etch / { print $1, $2 }'"
	before := r.must(ids)
	r.must("helm upgrade " + r.arguments + " --rollback-on-failure --set resources.limits.memory=256Mi")
	r.await(memberPods+"{..spec.containers[0].resources.limits.memory}", "256Mi 256Mi 256Mi")
	r.await(ids, before)
}

// restartsFrozenMember wants the readiness probe to notice a server that hangs, the disruption budget to protect the
// others meanwhile, and the liveness probe to restart it.
func (r *nodeRelease) restartsFrozenMember() {
	const evict = `kubectl create --raw '/api/v1/namespaces/default/pods/shop-etcd-0/eviction?dryRun=All' -f - 2>&1 ` +
		`<<<'{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "shop-etcd-0"}}'`
	r.await(evict+" | grep -o Success", "Success")
	r.m1.must("kill -STOP " + r.process("shop-etcd-1"))
	r.await(memberPods+"{..containerStatuses[0].ready}", "true false true")
	r.await("(! "+evict+") | grep -o 'disruption budget'", "disruption budget")
	r.expectHealthy("0 1 0")
}
