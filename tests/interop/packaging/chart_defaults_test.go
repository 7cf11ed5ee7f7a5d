package packaging

// The chart's defaults: the policy for the peer port, and the peer TLS and compaction of a new release.

import (
	"crypto/tls"
	"fmt"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"etch.test/interop/harness"
)

const (
	generatedSecret = "shop-etcd-generated-peer-tls"
	denyAll         = `{"metadata": {"name": "mine"}, "spec": {"policyTypes": ["Ingress"]}}`
)

func (r *release) policies() string {
	return "/apis/networking.k8s.io/v1/namespaces/" + r.namespace + "/networkpolicies"
}

func (r *release) secret(name string) map[string][]byte {
	var secret struct{ Data map[string][]byte }
	harness.Fine(r.t, r.Call("GET", r.objects()+"/secrets/"+name, nil, &secret))
	return secret.Data
}

func (r *release) uninstall() {
	r.t.Helper()
	harness.OK[string](r.t)(harness.Helm(r.t, r.Config, "uninstall", "shop", "-n", r.namespace))
	r.awaitText(r.objects()+"/pods", `"items":[]`)
}

// replace is apply, but forgets the earlier values.
func (r *release) replace(values ...string) {
	r.t.Helper()
	harness.OK[string](r.t)(harness.Helm(r.t, r.Config,
		"upgrade", "--install", "shop", harness.Chart, "-n", r.namespace, "--reset-values", "--set", strings.Join(values, ",")))
}

// hasSettings demands that a new pod gets this scheme for its peer port, and this retention of the history.
func (r *release) hasSettings(scheme, retention string) {
	r.t.Helper()
	var set struct{ Spec struct{ Template pod } }
	var defaults struct{ Data map[string]string }
	harness.Fine(r.t, r.Call("GET", r.set(), nil, &set))
	harness.Fine(r.t, r.Call("GET", r.objects()+"/configmaps/shop-etcd-default-variables", nil, &defaults))
	variables := defaults.Data
	for _, variable := range set.Spec.Template.Spec.Containers[0].Env {
		variables[variable.Name] = variable.Value
	}
	url, got := variables["ETCD_INITIAL_ADVERTISE_PEER_URLS"], variables["ETCD_AUTO_COMPACTION_RETENTION"]
	if !strings.HasPrefix(url, scheme+":") || got != retention {
		r.t.Errorf("the peer URL is %s and the retention %q, not %s and %q", url, got, scheme, retention)
	}
}

// admits tells whether the namespace's policies let a pod with these labels reach a TCP port of a member. It knows
// only matchLabels, and pods of the same namespace.
func (r *release) admits(labels map[string]string, port int) bool {
	type selector struct{ MatchLabels map[string]string }
	type portRange struct {
		Protocol      string
		Port, EndPort int
	}
	type source struct{ PodSelector selector }
	var set struct{ Spec struct{ Template pod } }
	var list struct {
		Items []struct {
			Spec struct {
				PodSelector selector
				PolicyTypes []string
				Ingress     []struct {
					Ports []portRange
					From  []source
				}
			}
		}
	}
	harness.Fine(r.t, r.Call("GET", r.set(), nil, &set))
	harness.Fine(r.t, r.Call("GET", r.policies(), nil, &list))
	selects := func(s selector, labels map[string]string) bool {
		for name, value := range s.MatchLabels {
			if labels[name] != value {
				return false
			}
		}
		return true
	}
	hasPort := func(p portRange) bool { return p.Protocol == "TCP" && p.Port <= port && port <= max(p.Port, p.EndPort) }
	hasPod := func(s source) bool { return selects(s.PodSelector, labels) }
	isIsolated := false
	for _, policy := range list.Items {
		if !slices.Contains(policy.Spec.PolicyTypes, "Ingress") || !selects(policy.Spec.PodSelector, set.Spec.Template.Metadata.Labels) {
			continue
		}
		isIsolated = true
		for _, rule := range policy.Spec.Ingress {
			if (rule.Ports == nil || slices.ContainsFunc(rule.Ports, hasPort)) && (rule.From == nil || slices.ContainsFunc(rule.From, hasPod)) {
				return true
			}
		}
	}
	return !isIsolated
}

// opensOnly demands that a client reaches exactly these of the ports 2379, 2380, 8080 and 9090.
func (r *release) opensOnly(want ...int) {
	r.t.Helper()
	isClosed := func(port int) bool { return !r.admits(map[string]string{"shop-etcd-client": "true"}, port) }
	if got := slices.DeleteFunc([]int{2379, 2380, 8080, 9090}, isClosed); !slices.Equal(got, want) {
		r.t.Errorf("a client reaches the ports %v, not %v", got, want)
	}
}

// admitsOwnPods demands that the pods of all workloads in the namespace reach the peer port.
func (r *release) admitsOwnPods() {
	r.t.Helper()
	for _, kind := range []string{"apps/v1/%s/statefulsets", "apps/v1/%s/deployments", "batch/v1/%s/jobs"} {
		var list struct {
			Items []struct{ Spec struct{ Template pod } }
		}
		harness.Fine(r.t, r.Call("GET", "/apis/"+fmt.Sprintf(kind, "namespaces/"+r.namespace), nil, &list))
		for _, workload := range list.Items {
			if labels := workload.Spec.Template.Metadata.Labels; !r.admits(labels, 2380) {
				r.t.Errorf("the peer port is closed to %v", labels)
			}
		}
	}
}

// demandsPeerCertificates wants each pod's peer port to refuse a client without a certificate.
func (r *release) demandsPeerCertificates() {
	r.t.Helper()
	client := &http.Client{Timeout: harness.Patience, Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}}
	for _, p := range r.members() {
		r.await("the peer port demands a certificate", func() error {
			response, err := client.Get("https://" + p.Status.PodIP + ":2380/members")
			if err == nil {
				response.Body.Close()
				r.t.Fatal("the peer port admits a client without a certificate")
			} else if strings.Contains(err.Error(), "certificate required") {
				return nil
			}
			return err
		})
	}
}

// guardsPeerPolicy: the default policy closes only the peer port, and opens nothing that a policy of the user's closes.
func guardsPeerPolicy(r *release) {
	r.replace(noLogins, "readReplicas.count=1")
	r.opensOnly(2379, 8080, 9090)
	r.admitsOwnPods()
	r.report(3, 3)
	// Beside a later policy of the user's, only the chart's policy admits the peers.
	harness.Fine(r.t, r.Call("POST", r.policies(), denyAll, nil))
	r.replace(noLogins)
	r.opensOnly(2379, 8080, 9090)
	r.admitsOwnPods()
	harness.Fine(r.t, r.Call("DELETE", r.policies()+"/mine", nil, nil))
	startWith := func(policy string) {
		r.Call("DELETE", r.policies()+"/shop-etcd-peer-port", nil, nil)
		harness.Fine(r.t, r.Call("POST", r.policies(), policy, nil))
	}
	for policy, open := range map[string][]int{
		denyAll: nil,
		`{"metadata": {"name": "mine"}, "spec": {"policyTypes": ["Egress"]}}`:                        {2379, 8080, 9090},
		`{"metadata": {"name": "mine"}, "spec": {"podSelector": {"matchLabels": {"app": "other"}}}}`: {2379, 8080, 9090},
	} {
		startWith(policy)
		r.replace(noLogins)
		r.opensOnly(open...)
		harness.Fine(r.t, r.Call("DELETE", r.policies()+"/mine", nil, nil))
	}
	for operator, hasPolicy := range map[string]bool{"In": false, "NotIn": true} {
		startWith(fmt.Sprintf(`{"metadata": {"name": "mine"}, "spec": {"podSelector":
			{"matchExpressions": [{"key": "app.kubernetes.io/name", "operator": %q, "values": ["etcd"]}]}}}`, operator))
		if r.replace(noLogins); strings.Contains(r.text(r.policies()), "shop-etcd-peer-port") != hasPolicy {
			r.t.Errorf("beside a policy with %s, the chart has its own: %t", operator, !hasPolicy)
		}
		harness.Fine(r.t, r.Call("DELETE", r.policies()+"/mine", nil, nil))
	}
	r.replace(noLogins, "networkPolicy.extraIngress[0].ports[0].port=2380")
	r.opensOnly(2379, 2380, 8080, 9090)
	for _, values := range []string{"networkPolicy.enabled=true", "networkPolicy.allowExternal=false"} {
		r.replace(noLogins, "readReplicas.count=1", values)
		r.opensOnly(2379)
		r.admitsOwnPods()
	}
	r.replace(noLogins, "networkPolicy.enabled=false")
	r.opensOnly(2379, 2380, 8080, 9090)
}

// guardsNewRelease: upgrades and a reinstallation keep the defaults of a new release, and the user's values win.
func guardsNewRelease(r *release) {
	r.replace(noLogins)
	r.hasSettings("https", "1h")
	r.report(3, 3)
	first := r.secret(generatedSecret)
	r.replace(noLogins, "commonAnnotations.a=b")
	r.hasSettings("https", "1h")
	if !maps.EqualFunc(first, r.secret(generatedSecret), slices.Equal) {
		r.t.Error("an upgrade has replaced the certificate")
	}
	r.refuses("auth.peer.secureTransport=false", "may not reach each other")
	r.refuses("auth.peer.existingSecret=mine", "may not reach each other")
	r.refuses("auth.peer.existingSecret="+generatedSecret, "Helm would delete")

	// With the manual's values, a tool that only renders the chart gives the pods that the release has.
	var set struct {
		Metadata struct{ Annotations map[string]string }
	}
	harness.Fine(r.t, r.Call("GET", r.set(), nil, &set))
	harness.HasParts(r.t, "the rendered release", harness.OK[string](r.t)(harness.Helm(r.t, "", "template", "shop", harness.Chart, "-n", r.namespace,
		"-f", r.manualValues(), "--set", noLogins+",autoCompactionRetention=,auth.peer.existingSecret="+generatedSecret)), set.Metadata.Annotations["etch/template"])

	r.uninstall()
	r.replace(noLogins, "updateStrategy.type=OnDelete")
	r.hasSettings("https", "1h")
	for values, retention := range map[string]string{"autoCompactionRetention=0": "0", "autoCompactionRetention=5": "5", "autoCompactionMode=revision": "0"} {
		r.replace(noLogins, "replicaCount=0", values)
		r.hasSettings("https", retention)
	}
	first = r.secret(generatedSecret)
	r.replace(noLogins, "replicaCount=0,clusterDomain=other.local")
	r.hasSettings("https", "1h")
	if maps.EqualFunc(first, r.secret(generatedSecret), slices.Equal) {
		r.t.Error("the certificate still has the old domain")
	}
}

// guardsOwnChoice: a new release that has declined peer TLS does not get it later.
func guardsOwnChoice(r *release) {
	for _, values := range []string{
		"auth.peer.secureTransport=false",
		"extraEnvVars[0].name=ETCD_LISTEN_PEER_URLS,extraEnvVars[0].value=http://[::]:2380",
	} {
		r.replace(noLogins, "replicaCount=0", values)
		r.hasSettings("http", "1h")
		r.replace(noLogins, "replicaCount=0")
		r.hasSettings("http", "1h")
		r.uninstall()
	}
}

// guardsOldRelease: one pod or one volume is enough to show that a release is not new.
func guardsOldRelease(r *release) {
	const claim = `{"metadata": {"name": %q}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}`
	const stopped = noLogins + ",replicaCount=0"
	for _, c := range []struct{ kind, name, object, scheme, retention string }{
		{"/persistentvolumeclaims", "data-shop-etcd-2", claim, "http", ""},
		{"/pods", "shop-etcd-1", `{"metadata": {"name": %q}, "spec": {"containers": [{"name": "etcd", "image": "etcd"}]}}`, "http", ""},
		{"/persistentvolumeclaims", "data-other-shop-etcd-0", claim, "https", "1h"},
	} {
		harness.Settles(r.t, c.name, func() error { return r.Call("POST", r.objects()+c.kind, fmt.Sprintf(c.object, c.name), nil) })
		r.replace(stopped)
		r.hasSettings(c.scheme, c.retention)
		r.Call("DELETE", r.objects()+c.kind, nil, nil)
		r.replace(stopped)
		r.hasSettings(c.scheme, c.retention)
		r.uninstall()
	}
	harness.Fine(r.t, r.Call("DELETE", r.objects()+"/configmaps/shop-etcd-default-variables", nil, nil))
	r.replace(stopped, "persistence.enabled=false,extraVolumes[0].name=disk,extraVolumes[0].hostPath.path=/srv/etcd",
		"extraVolumeMounts[0].name=disk,extraVolumeMounts[0].mountPath=/bitnami/etcd/data")
	r.hasSettings("http", "")
}

// guardsStoppedRollout shows the risk that the manual states: an unready pod gets the values of a stopped rollout, until a
// rollback. Without a partition, that pod would come back with its old values, and be deleted again and again.
func guardsStoppedRollout(r *release) {
	path := func(n int) string { return fmt.Sprint(r.objects(), "/pods/shop-etcd-", n) }
	r.replace(noLogins, "image.tag=good")
	r.report(3, 3)
	r.upgrade("image.tag=missing")
	r.awaitText(path(2), "etch:missing")
	harness.Fine(r.t, r.Call("PATCH", path(0)+"/status", `{"status": {"conditions": [{"type": "Ready", "status": "False"}]}}`, nil))
	r.awaitText(path(0), "etch:missing")
	harness.OK[string](r.t)(harness.Helm(r.t, r.Config, "rollback", "shop", "-n", r.namespace, "--no-hooks"))
	for n := range 3 {
		r.awaitText(path(n), "etch:good")
	}
}

// chartHasSafeDefaults: a default release works with peer TLS, also after a failed upgrade and after a reinstallation.
func chartHasSafeDefaults(r *release) {
	r.replace(cheapLogins)
	r.awaitJob("init")
	first := r.awaitPods(3, 3)
	r.demandsPeerCertificates()
	harness.HasParts(r.t, "the members' settings", r.logs(first), `"auto-compaction-retention":"1h`)
	r.logIn()
	r.write("first")
	before := r.has(3)

	// These are the steps of --rollback-on-failure, without its timeout.
	r.upgrade("image.tag=missing")
	r.awaitText(r.objects()+"/pods/shop-etcd-2", "etch:missing")
	r.write("during the stopped rollout")
	harness.OK[string](r.t)(harness.Helm(r.t, r.Config, "rollback", "shop", "-n", r.namespace, "--wait", "--wait-for-jobs"))
	if r.awaitPods(3, 3)[0].Metadata.UID != first[0].Metadata.UID {
		r.t.Error("the failed upgrade has replaced a pod that was ready")
	}

	r.uninstall()
	r.replace(cheapLogins)
	r.awaitPods(3, 3)
	r.demandsPeerCertificates()
	if after := r.has(3, "first", "during the stopped rollout"); !maps.Equal(before, after) {
		r.t.Errorf("the members were %x, and are %x", before, after)
	}
}

// chartKeepsOldDefaults: a default release of the previous chart only gets the policy, also after a rollback and a
// reinstallation. It gets peer TLS when the user asks.
func chartKeepsOldDefaults(r *release) {
	harness.Fine(r.t, r.apply(releasedChart(r.t), cheapLogins, "image.tag=released"))
	r.awaitJob("init")
	r.awaitPods(3, 3)
	r.opensOnly(2379, 2380, 8080, 9090)
	r.logIn()
	r.write("before")
	before := r.has(3)
	isUpgraded := func() {
		r.awaitPods(3, 3)
		r.hasSettings("http", "")
		r.opensOnly(2379, 8080, 9090)
		r.admitsOwnPods()
	}
	r.replace(cheapLogins)
	r.write("during")
	isUpgraded()
	r.rollBack("1")
	r.awaitPods(3, 3)
	r.write("after the rollback")
	r.uninstall()
	r.replace(cheapLogins)
	isUpgraded()

	// The manual's way to turn on TLS.
	r.upgrade("replicaCount=0")
	r.awaitPods(0, 0)
	r.upgrade("replicaCount=3,auth.peer.secureTransport=true")
	r.awaitPods(3, 3)
	r.demandsPeerCertificates()
	r.hasSettings("https", "")
	if after := r.has(3, "before", "during", "after the rollback"); !maps.Equal(before, after) {
		r.t.Errorf("the members were %x, and are %x", before, after)
	}
}

// helmBlock returns the first code block of docs/operators/helm.md that has this text.
func (r *release) helmBlock(text string) string {
	return manualBlock(r.t, "operators/helm.md", text)
}

// manualValues returns a file with the values that the manual gives for `helm template`.
func (r *release) manualValues() string {
	return harness.File(r.t, r.t.TempDir(), "values.yaml", r.helmBlock("autoCompactionRetention"))
}

// chartIsRenderedWithSafeValues follows the manual for `helm template`.
func chartIsRenderedWithSafeValues(r *release) {
	command, _, _ := strings.Cut(r.helmBlock("openssl req"), "kubectl")
	openssl := exec.Command("sh", "-c", strings.ReplaceAll(command, "NAMESPACE", r.namespace))
	openssl.Dir = r.t.TempDir()
	harness.OK[[]byte](r.t)(openssl.Output())
	file := func(name string) []byte {
		return harness.OK[[]byte](r.t)(os.ReadFile(filepath.Join(openssl.Dir, name)))
	}
	r.putSecret("shop-etcd-peer", map[string][]byte{"cert.pem": file("cert.pem"), "key.pem": file("key.pem"), "ca.crt": file("cert.pem")})
	harness.Fine(r.t, r.applyRendered("-f", r.manualValues(), "--set", noLogins))
	r.awaitJob("init")
	r.awaitPods(3, 3)
	r.write("first")
	r.hasSettings("https", "1h")
	r.demandsPeerCertificates()
	r.opensOnly(2379, 8080, 9090)
	r.admitsOwnPods()
}
