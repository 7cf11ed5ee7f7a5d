package packaging

// What the chart decides from the objects that it finds. Pods exist, but none runs.

import (
	"crypto/x509"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

const (
	ownPolicy = "networkPolicy.enabled=true,extraDeploy[0].apiVersion=networking.k8s.io/v1,extraDeploy[0].kind=NetworkPolicy," +
		"extraDeploy[0].spec.policyTypes={Ingress},extraDeploy[0].metadata.name="
	oldValues = cheapLogins + `,replicaCount=3,auth.rbac.rootPassword=a,podLabels.app\.kubernetes\.io/instance=shop`
)

func TestChartGuards(t *testing.T) {
	harness.SkipUnlessNightly(t, "it needs a second API server")
	t.Parallel()
	k := harness.StartKubernetesForChart(t)
	for name, run := range map[string]func(*release){
		"policy": guardsPolicy, "no-volumes": guardsNoVolumes, "shrink": guardsShrink, "first": guardsFirstInstall,
		"subchart": guardsSubchart, "orphans": guardsOrphans, "requests": guardsRequests, "names": guardsNames,
		"pod-down": guardsPodDown, "opening": guardsOpening, "uninstall": guardsUninstall, "peer-policy": guardsPeerPolicy,
		"new": guardsNewRelease, "own-choice": guardsOwnChoice, "old": guardsOldRelease, "rollout": guardsStoppedRollout,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			harness.Fine(t, k.Call("POST", "/api/v1/namespaces", fmt.Sprintf(`{"metadata": {"name": %q}}`, name), nil))
			run(&release{kubelet: &kubelet{ApiServer: k}, t: t, namespace: name})
		})
	}
}

func (r *release) set() string {
	return "/apis/apps/v1/namespaces/" + r.namespace + "/statefulsets/shop-etcd"
}

// text is an object as JSON, or the error.
func (r *release) text(path string) string {
	var object json.RawMessage
	if err := r.Call("GET", path, nil, &object); err != nil {
		return err.Error()
	}
	return string(object)
}

func (r *release) awaitText(path, part string) {
	r.t.Helper()
	harness.Settles(r.t, part, func() error {
		if text := r.text(path); !strings.Contains(text, part) {
			return fmt.Errorf("%s", text)
		}
		return nil
	})
}

// report does the kubelet's part: the pods run, and the first of them are ready.
func (r *release) report(all, ready int) {
	for n := range all {
		harness.Settles(r.t, "a pod's status", func() error {
			return r.Call("PATCH", fmt.Sprint(r.objects(), "/pods/shop-etcd-", n, "/status"), fmt.Sprintf(
				`{"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": %q}]}}`,
				map[bool]string{true: "True", false: "False"}[n < ready]), nil)
		})
	}
	r.awaitText(r.set(), fmt.Sprint(`"availableReplicas":`, ready))
}

func (r *release) deleteSet(propagation string) {
	harness.Fine(r.t, r.Call("DELETE", r.set()+"?propagationPolicy="+propagation, nil, nil))
	r.awaitText(r.set(), "404 Not Found")
}

func (r *release) hasInitJob() {
	r.t.Helper()
	if len(r.jobs("init")) == 0 {
		r.t.Error("no Job founds the cluster")
	}
}

func guardsPolicy(r *release) {
	policies := r.policies()
	staysClosed := func(values ...string) {
		r.t.Helper()
		if harness.Fine(r.t, r.apply(harness.Chart, values...)); strings.Contains(r.text(policies), `"port"`) {
			r.t.Fatalf("%s opens the ports", values)
		}
	}
	staysClosed(noLogins, ownPolicy+"shop-etcd")
	r.report(3, 3)
	r.refuses("networkPolicy.allowExternal=false", "rename it")
	harness.Fine(r.t, r.Call("POST", policies, `{"metadata": {"name": "deny"}, "spec": {"policyTypes": ["Ingress", "Egress"]}}`, nil))
	staysClosed(ownPolicy + "mine")
	staysClosed(ownPolicy+"mine", "extraDeploy[0].spec.podSelector.matchLabels.of=others")
	for range 2 {
		harness.Fine(r.t, r.apply(harness.Chart, "networkPolicy.allowExternal=false"))
		harness.HasParts(r.t, "egress is left alone", r.text(policies+"/shop-etcd"), `"policyTypes":["Ingress"]`)
	}
}

func guardsNoVolumes(r *release) {
	harness.Fine(r.t, r.apply(harness.Chart, noLogins, "persistence.enabled=false"))
	r.report(3, 0)
	r.refuses("logLevel=error", "no pod is ready")
	r.deleteSet("Foreground")
	harness.Fine(r.t, r.apply(harness.Chart, "logLevel=error"))
	r.report(3, 3)
	r.refuses("replicaCount=0", "deletes all data")
	r.refuses("containerPorts.peer=2390", "take a backup")
	r.refuses("replicaCount=2,logLevel=warn", "in an upgrade of its own")
	harness.Fine(r.t, r.apply(harness.Chart, "members=2"))
	r.report(3, 2)
	r.upgrade("replicaCount=2", "--no-hooks")
	r.refuses("logLevel=warn", "fewer than three")
	harness.Fine(r.t, r.apply(harness.Chart, "replicaCount=5,members=5,logLevel=warn"))
	r.refuses("replicaCount=3,members=3,logLevel=info", "in an upgrade of its own")
}

func guardsPodDown(r *release) {
	harness.Fine(r.t, r.apply(harness.Chart, noLogins))
	r.report(3, 3)
	harness.Fine(r.t, r.apply(harness.Chart, "pdb.maxUnavailable=1"))
	r.refuses("extraVolumes[0].name=d,extraVolumeMounts[0].name=d,extraVolumeMounts[0].mountPath=/bitnami/etcd/data", "the volume at")
	harness.Fine(r.t, r.Call("PATCH", r.objects()+"/pods/shop-etcd-0/status", `{"status": {"conditions": [{"type": "Ready", "status": "False"}]}}`, nil))
	r.refuses("logLevel=warn", "while shop-etcd-0 is not ready")
	harness.Fine(r.t, r.apply(harness.Chart, "logLevel=warn,updateStrategy.type=OnDelete"))
	r.deleteSet("Foreground")
	r.refuses("persistence.enabled=false,extraEnvVars[1].name=ETCD_DATA_DIR,extraEnvVars[1].value=/bitnami/etcd/data,extraEnvVars[0].name=A", "may have the cluster's data")
}

func guardsOpening(r *release) {
	harness.Fine(r.t, r.apply(harness.Chart, noLogins, ownPolicy+"mine", `extraDeploy[0].spec.podSelector.matchLabels.app\.kubernetes\.io/name=etcd`))
	r.report(3, 3)
	r.refuses("readReplicas.count=1", "the replicas would admit")
	harness.Fine(r.t, r.apply(harness.Chart, "readReplicas.count=1,networkPolicy.allowExternal=false"))
	_, err := harness.Helm(r.t, r.Config, "upgrade", "shop", harness.Chart, "-n", r.namespace, "--reset-values", "--set="+noLogins, "--set="+ownPolicy+"mine")
	harness.HasParts(r.t, "without allowExternal", fmt.Sprint(err), "yours keeps out")
}

// upgrade is apply with flags, and returns Helm's output. The Job of a hook would never end here.
func (r *release) upgrade(values string, flags ...string) string {
	r.t.Helper()
	args := []string{"upgrade", "shop", harness.Chart, "-n", r.namespace, "--reset-then-reuse-values", "--set", values}
	return harness.OK[string](r.t)(harness.Helm(r.t, r.Config, append(args, flags...)...))
}

func guardsShrink(r *release) {
	hasHook := func(values string, want bool) {
		r.t.Helper()
		out := r.upgrade(values, "--dry-run=server")
		if strings.Contains(out, "helm.sh/hook: pre-upgrade") != want || !strings.Contains(out, "--if-running") {
			r.t.Errorf("%s: the hook of a rollback is missing, or that of the upgrade is there: %t", values, !want)
		}
	}
	harness.Fine(r.t, r.apply(harness.Chart, noLogins, "replicaCount=5"))
	r.report(5, 5)
	hasHook("replicaCount=6", false)
	hasHook("replicaCount=4", true)
	hasHook("replicaCount=0", false)
	// A member that is down keeps its vote for five minutes after the list is shortened.
	harness.Fine(r.t, r.apply(harness.Chart, "members=3"))
	r.report(5, 3)
	hasHook("replicaCount=3", true)
	harness.Fine(r.t, r.apply(harness.Chart, "replicaCount=0"))
	r.refuses("replicaCount=2,members=2", "first start it with replicaCount=3")
}

// guardsUninstall: root's password stays as long as the volumes, and no value replaces it.
func guardsUninstall(r *release) {
	const values = "replicaCount=1,auth.token.enabled=false"
	harness.Fine(r.t, r.apply(harness.Chart, values))
	r.report(1, 1)
	r.logIn()
	password := r.access.Password
	harness.OK[string](r.t)(harness.Helm(r.t, r.Config, "uninstall", "shop", "-n", r.namespace))
	r.awaitText(r.set(), "404 Not Found")
	r.refuses(values+",auth.rbac.rootPassword=other", "kept with the volumes")
	harness.Fine(r.t, r.apply(harness.Chart, values))
	if r.logIn(); r.access.Password != password {
		r.t.Error("the password has changed")
	}
	harness.Fine(r.t, r.apply(harness.Chart, "auth.token.enabled=true"))
	r.refuses("auth.token.privateKey.existingSecret=shop-etcd-jwt-token", "Helm would delete")
}

func guardsFirstInstall(r *release) {
	harness.HasParts(r.t, "a typo", fmt.Sprint(r.apply(harness.Chart, noLogins, "tolerations[0].operator=exists")), "Unsupported value")
	harness.Fine(r.t, r.apply(harness.Chart, noLogins, "tolerations[0].operator=Exists"))
	r.hasInitJob()
	r.report(3, 0)
	r.refuses("persistence.size=9Gi", "claims that exist")
	r.deleteSet("Foreground")
	r.refuses("persistence.storageClass=fast", "claims that exist")
	harness.Fine(r.t, r.Call("DELETE", r.objects()+"/persistentvolumeclaims", nil, nil))
	harness.Fine(r.t, r.apply(harness.Chart, "persistence.storageClass=fast"))
	r.hasInitJob()
}

func guardsSubchart(r *release) {
	t, parent := r.t, r.t.TempDir()
	harness.File(t, parent, "Chart.yaml", `{apiVersion: v2, name: shop, version: 1.0.0, dependencies: [{name: etch, alias: etcd, version: "*", condition: etcd.enabled}]}`)
	harness.OK[string](t)(harness.Helm(t, "", "package", harness.Chart, "-d", filepath.Join(parent, "charts")))
	harness.Fine(t, r.apply("testdata/bitnami", oldValues))
	harness.HasParts(t, "another name", fmt.Sprint(r.apply(parent, "etcd.nameOverride=store,etcd.auth.token.enabled=false")), "would have no data")
	harness.Fine(t, r.apply(parent, "etcd.enabled=false,etcd.auth.rbac.create=false,etcd.auth.token.enabled=false"))
	harness.Fine(t, r.apply(parent, "etcd.enabled=true"))
	r.report(3, 0)
	r.rollBack("2")
	harness.Fine(t, r.apply(parent, "etcd.enabled=true"))
	r.hasInitJob()
}

// move replaces the stand-in for Bitnami's chart.
func (r *release) move(values string) {
	harness.Fine(r.t, r.apply("testdata/bitnami", oldValues))
	harness.Fine(r.t, r.Call("DELETE", r.objects()+"/persistentvolumeclaims/shop-etcd-snapshotter", nil, nil))
	harness.Fine(r.t, r.apply(harness.Chart, values))
}

func guardsOrphans(r *release) {
	r.move("logLevel=warn")
	r.refuses("auth.rbac.existingSecret=typo", "is missing")
	harness.Fine(r.t, r.Call("DELETE", r.objects()+"/pods", nil, nil))
	r.report(3, 3)
	r.deleteSet("Orphan")
	r.refuses("containerPorts.peer=2390", "may not reach each other")
	r.refuses("auth.rbac.rootPassword=b", "cannot change root's password")
	r.refuses("persistence.enabled=false", "cannot change")
	harness.Fine(r.t, r.apply(harness.Chart, "persistence.size=9Gi,podManagementPolicy=OrderedReady"))
	harness.HasParts(r.t, "the old limits", r.text(r.set()), "384Mi")
	r.refuses("replicaCount=0", "set podManagementPolicy=Parallel")
	r.deleteSet("Orphan")
	harness.Fine(r.t, r.apply(harness.Chart, "replicaCount=0,podManagementPolicy=Parallel"))
	r.deleteSet("Foreground")
	r.refuses("auth.rbac.rootPassword=b", "cannot change root's password")
}

func guardsRequests(r *release) {
	r.move("resources.limits.cpu=375m,resources.limits.memory=384Mi")
	harness.Fine(r.t, r.apply(harness.Chart, "logLevel=warn"))
	if set := r.text(r.set()); strings.Contains(set, "100m") || strings.Contains(set, "128Mi") {
		r.t.Error("the requests were lowered:", set)
	}
}

// guardsNames: in a namespace that the release makes, a Job dials only if the certificate has a name for it.
func guardsNames(r *release) {
	t, inner := r.t, &release{kubelet: r.kubelet, t: r.t, namespace: "made"}
	harness.Fine(t, r.apply(harness.Chart, "auth.token.enabled=false,replicaCount=1,namespaceOverride=made",
		"extraDeploy[0].apiVersion=v1,extraDeploy[0].kind=Namespace,extraDeploy[0].metadata.name=made"))
	inner.report(1, 1)
	for jobs, host := range []string{"localhost", "shop-etcd.made.svc.cluster.local"} {
		id := harness.NewAuthority(t, "client").Sign(t, "member", func(c *x509.Certificate) { c.DNSNames = []string{host} })
		inner.putSecret(host, map[string][]byte{"cert.pem": harness.OK[[]byte](t)(os.ReadFile(id.Cert))})
		harness.Fine(t, r.apply(harness.Chart, "auth.client.secureTransport=true,auth.client.existingSecret="+host))
		if got := len(inner.jobs("auth")); got != jobs {
			t.Errorf("%d Jobs with a certificate for %s", got, host)
		}
	}
	harness.HasParts(t, "the Job", r.text("/apis/batch/v1/namespaces/made/jobs"), "https://shop-etcd.made.svc")
}
