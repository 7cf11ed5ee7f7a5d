package load

// The processes of the control plane test, and its nodes, Deployments and pods.

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

const (
	podsPerDeployment = 50
	planePollInterval = 100 * time.Millisecond
	podKeyPrefix      = "/registry/pods/"
	// nodeRenewalInterval is a quarter of the duration of a node's lease, in kwok as in the kubelet.
	nodeRenewalInterval = 10 * time.Second
)

// controlPlane is one store with the programs of Kubernetes that use it.
type controlPlane struct {
	store *harness.Server
	// metricsPort is the store's port for metrics, which has no TLS.
	metricsPort int
	// connect returns a new client of the store.
	connect func() *clientv3.Client
	api     *harness.ApiServer
	kwokLog *harness.Log
	table   *planeTable
	// checkedLogBytes is how much of the API server's log has been searched for storage errors.
	checkedLogBytes int
	// The highest samples of the store's memory in the current phase.
	peakAnonymousKiB, peakResidentKiB int
}

// kwokProgram is kwok with the files of its stages, which define how nodes and pods behave.
type kwokProgram struct {
	path   string
	stages []string
}

// buildKwok builds the version that the module in the directory kwok pins, unless it is built already.
func buildKwok(t *testing.T) kwokProgram {
	const module = "sigs.k8s.io/kwok"
	harness.OnHost(t, "go", "-C", "kwok", "mod", "download", module)
	harness.Fine(t, harness.BuildIn("kwok", harness.OldBin, "kwok", module+"/cmd/kwok"))
	source := harness.OnHost(t, "go", "-C", "kwok", "list", "-m", "-f", "{{.Dir}}", module)
	kwok := kwokProgram{path: filepath.Join(harness.OldBin, "kwok")}
	for _, stage := range []string{
		"node/fast/node-initialize", "node/heartbeat-with-lease/node-heartbeat-with-lease", "pod/fast/pod-ready", "pod/fast/pod-delete",
	} {
		kwok.stages = append(kwok.stages, filepath.Join(source, "kustomize", "stage", stage+".yaml"))
	}
	return kwok
}

// startControlPlane starts a store with kubeadm's flags, and Kubernetes without any node.
func startControlPlane(t testing.TB, program string, kwok kwokProgram, table *planeTable) *controlPlane {
	p := &controlPlane{metricsPort: harness.FreePort(t), table: table}
	ca := harness.NewAuthority(t, "etcd-ca")
	client := ca.Sign(t, "kube-apiserver-etcd-client", nil)
	p.store = harness.SecureServer(t, program, append(ca.Mutual(ca.Sign(t, "server", nil)),
		"--log-level=info", fmt.Sprint("--listen-metrics-urls=http://127.0.0.1:", p.metricsPort), "--snapshot-count=10000",
		"--watch-progress-notify-interval=5s", "--feature-gates=InitialCorruptCheck=true")...)
	p.store.Start(t)
	p.connect = func() *clientv3.Client { return harness.SecureClient(t, p.store, ca.TLSConfig(t, client)) }

	p.api = harness.StartAPIServer(t, "https://"+p.store.Endpoint(), "--etcd-cafile="+ca.File, "--etcd-certfile="+client.Cert,
		"--etcd-keyfile="+client.Key, fmt.Sprint("--etcd-compaction-interval=", *planeCompactionFlag))
	p.api.StartControllers(t, "statefulset", "nodelifecycle")
	dir := t.TempDir()
	kubeconfig := "--kubeconfig=" + p.api.Config
	harness.Daemon(t, dir, nil, "kube-scheduler", kubeconfig, "--leader-elect=false", "--secure-port=0", "--kube-api-qps=200")
	// Without --server-address and --node-port, kwok opens no port. The pods' addresses are only text in their status.
	p.kwokLog = harness.Daemon(t, dir, []string{"HOME=" + dir}, kwok.path, kubeconfig, "--config="+strings.Join(kwok.stages, ","),
		"--manage-all-nodes", fmt.Sprint("--node-lease-duration-seconds=", 4*nodeRenewalInterval.Seconds()),
		"--node-ip=127.0.0.1", "--cidr=10.244.0.0/16")
	p.await(t, "the controllers run", func() error {
		return p.api.Call("GET", "/api/v1/namespaces/default/serviceaccounts/default", nil, nil)
	})
	return p
}

// await repeats a check until it succeeds, and samples the store's memory meanwhile.
func (p *controlPlane) await(t testing.TB, what string, try func() error) {
	t.Helper()
	err := harness.RepeatFor(harness.Patience, planePollInterval, func() error {
		p.sampleMemory(t)
		return try()
	})
	if err != nil {
		t.Fatalf("%s: %v\nThe API server:\n%s\nkwok:\n%s\nThe store:\n%s", what, err, p.api.Log.Tail(), p.kwokLog.Tail(), p.store.Log.Tail())
	}
}

// getCached reads an object from the API server's watch cache, so that polling adds no load to the store.
func (p *controlPlane) getCached(path string, into any) error {
	return p.api.Call("GET", path+"?resourceVersion=0", nil, into)
}

// addNodes creates the nodes, and waits until pods can be scheduled on all of them.
func (p *controlPlane) addNodes(t testing.TB, count int) {
	// Nodes that are created together also renew their leases together, so the creations are spread over one interval.
	pace := time.NewTicker(nodeRenewalInterval / time.Duration(count))
	defer pace.Stop()
	for number := range count {
		<-pace.C
		harness.Fine(t, p.api.Call("POST", "/api/v1/nodes", fmt.Sprintf(`{"metadata": {"name": "node-%[1]d",
			"labels": {"kubernetes.io/hostname": "node-%[1]d", "kubernetes.io/os": "linux"}}}`, number), nil))
	}
	for number := range count {
		p.await(t, fmt.Sprintf("node-%d is ready", number), func() error {
			// A new node has the taint not-ready, which the controller removes when the node is ready.
			var node struct{ Spec struct{ Taints []any } }
			if err := p.getCached(fmt.Sprint("/api/v1/nodes/node-", number), &node); err != nil || len(node.Spec.Taints) > 0 {
				return fmt.Errorf("taints %v (%v)", node.Spec.Taints, err)
			}
			return nil
		})
	}
}

// planeDeployment is the desired state of a Deployment. A new version causes a rolling update.
type planeDeployment struct{ number, replicas, version int }

func (d planeDeployment) name() string { return fmt.Sprint("service-", d.number) }

// manifest describes pods with two containers. Most of a stored pod is their variables and the managed fields for them.
func (d planeDeployment) manifest() string {
	var variables, containers []string
	for i := range 30 {
		variables = append(variables,
			fmt.Sprintf(`{"name": "UPSTREAM_%02[1]d_SERVICE_URL", "value": "https://upstream-%02[1]d.production.svc.cluster.test:8443"}`, i))
	}
	for i, name := range []string{"application", "proxy"} {
		containers = append(containers, fmt.Sprintf(`{"name": %[1]q, "image": "registry.test/%[1]s:%[2]d", "env": [%[3]s],
			"ports": [{"name": %[1]q, "containerPort": %[4]d}], "readinessProbe": {"httpGet": {"path": "/ready", "port": %[4]d}},
			"resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "256Mi"}}}`,
			name, d.version, strings.Join(variables, ","), 8080+i))
	}
	return fmt.Sprintf(`{"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": %[1]q},
		"spec": {"replicas": %[2]d, "selector": {"matchLabels": {"app": %[1]q}},
			"template": {"metadata": {"labels": {"app": %[1]q}}, "spec": {"containers": [%[3]s]}}}}`,
		d.name(), d.replicas, strings.Join(containers, ","))
}

// deploy applies a Deployment, and waits until all of its pods have the new version and are ready.
func (p *controlPlane) deploy(t testing.TB, d planeDeployment) {
	path := "/apis/apps/v1/namespaces/default/deployments/" + d.name()
	var applied struct{ Metadata struct{ Generation int } }
	harness.Fine(t, p.api.Call("PATCH", path+"?fieldManager=test", d.manifest(), &applied))
	type status struct{ ObservedGeneration, Replicas, UpdatedReplicas, ReadyReplicas int }
	want := status{applied.Metadata.Generation, d.replicas, d.replicas, d.replicas}
	p.await(t, fmt.Sprintf("the rollout of %+v", d), func() error {
		var current struct{ Status status }
		if err := p.getCached(path, &current); err != nil {
			return err
		}
		// The controller's own annotations increase the generation too.
		current.Status.ObservedGeneration = min(current.Status.ObservedGeneration, want.ObservedGeneration)
		if current.Status != want {
			return fmt.Errorf("%+v, not %+v", current.Status, want)
		}
		return nil
	})
}

// awaitPods waits until the store has exactly this number of pods, which means that all replaced pods are deleted.
func (p *controlPlane) awaitPods(t testing.TB, count int) {
	client := p.connect()
	defer client.Close()
	p.await(t, "the replaced pods are deleted", func() error {
		stored := harness.OK[*clientv3.GetResponse](t)(client.Get(harness.Timeout(), podKeyPrefix, clientv3.WithPrefix(), clientv3.WithCountOnly()))
		if stored.Count != int64(count) {
			return fmt.Errorf("the store has %d pods, not %d", stored.Count, count)
		}
		return nil
	})
}

// reportPods checks that every pod is ready, and reports the size of the stored pods.
func (p *controlPlane) reportPods(t testing.TB) {
	type condition struct{ Type, Status string }
	var pods struct {
		Items []struct {
			Status struct{ Conditions []condition }
		}
	}
	harness.Fine(t, p.api.Call("GET", "/api/v1/pods", nil, &pods))
	ready := 0
	for _, pod := range pods.Items {
		if slices.Contains(pod.Status.Conditions, condition{"Ready", "True"}) {
			ready++
		}
	}
	if ready != *planePodsFlag {
		t.Errorf("%d of %d pods are ready", ready, *planePodsFlag)
	}
	p.table.add("Ready pods at the end", "%d", ready)

	stored := harness.OK[*clientv3.GetResponse](t)(p.connect().Get(harness.Timeout(), podKeyPrefix, clientv3.WithPrefix()))
	size := 0
	for _, pod := range stored.Kvs {
		size += len(pod.Value)
	}
	p.table.add("Mean size of a stored pod", "%.1f kB", float64(size)/float64(len(stored.Kvs))/1e3)
}
