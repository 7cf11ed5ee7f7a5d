package packaging

// The Helm chart and the Compose file. Helm, the API server and its controllers are real, and pods are processes
// (harness_kubelet_test.go).

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"etch.test/interop/harness"
)

func TestChartRenders(t *testing.T) {
	t.Parallel()
	harness.OK[string](t)(harness.Helm(t, "", "lint", "--strict", harness.Chart))
	if alerts := harness.OK[[]byte](t)(os.ReadFile(harness.Chart + "/files/alerts.yaml")); string(alerts) != docsFile(t, "monitoring/alerts.yaml") {
		t.Error("the chart's alerts are outdated: run `cargo xtask generate`")
	}
	render := func(values string, flags ...string) (string, error) {
		return harness.Helm(t, "", append([]string{"template", "shop", harness.Chart, "--set", "auth.token.type=simple," + values}, flags...)...)
	}
	const singleWriter = "archive.url=s3://backups,archive.unencrypted=true,archive.singleWriter=true,"
	harness.HasParts(t, "a single writer", harness.OK[string](t)(render(singleWriter+"replicaCount=1")), "ETCD_ARCHIVE_SINGLE_WRITER")
	harness.HasParts(t, "a move", harness.OK[string](t)(render(singleWriter+"replicaCount=1,init.fromArchive=latest,init.confirmMove=true")), "--confirm-move")
	harness.HasParts(t, "a key that the next rendering would replace",
		harness.OK[string](t)(render("auth.token.type=jwt,auth.rbac.existingSecret=root")), "immutable: true")
	for values, refusal := range map[string]string{
		"disasterRecovery.enabled=true":       "set archive.url",
		"image.repository=bitnamilegacy/etcd": "name etch's image",
		"archive.url=s3://backups":            "needs either archive.keySecret",
		"archive.url=https://backups":         "/archive/url",
		"init.timeline=2":                     "needs init.fromArchive",
		"init.confirmMove=true":               "needs init.fromArchive",
		"archive.keysecret=a":                 "keysecret",
		"replicaCount=three":                  "/replicaCount",
		"members=5":                           "must not be above replicaCount",
		"auth.peer.secureTransport=true":      "needs auth.peer.existingSecret",
		"extraVolumes[0].name=password":       "volume password twice",
		"extraEnvVars[0].name=POD_NAME":       "must be the pod's name",
		ownPolicy + "mine":                    "mine keeps out",

		singleWriter + "replicaCount=3": "needs replicaCount=1",
		"extraEnvVars[0].name=ETCD_LISTEN_METRICS_URLS,extraEnvVars[0].value=http://0.0.0.0:2381":      "set containerPorts.metrics",
		"auth.client.enableAuthentication=true":                                                        "no certificate is checked",
		"auth.peer.enableAuthentication=true,auth.peer.secureTransport=true,auth.peer.useAutoTLS=true": "no certificate is checked",
	} {
		if out, err := render(values); err == nil || !strings.Contains(out, refusal) {
			t.Errorf("%s: %v, and no %q", values, err, refusal)
		}
	}
	if upgrade := harness.OK[string](t)(render("replicaCount=3", "--is-upgrade")); strings.Contains(upgrade, "shop-etcd-init") {
		t.Error("an upgrade could found an empty cluster")
	}
	templated := harness.OK[string](t)(render("replicaCount=3",
		"--set-literal", `extraEnvVars=[{name: OWNER, value: "of-{{ .Release.Name }}"}]`,
		"--set-literal", `affinity=nodeAffinity: {{ dict | toJson }}`))
	if !strings.Contains(templated, "of-shop") || !strings.Contains(templated, "affinity:\n        nodeAffinity: {}") {
		t.Errorf("values that are templates are not expanded:\n%s", templated)
	}
	given := harness.OK[string](t)(render("extraEnvVars[0].name=ETCD_LOG_LEVEL,extraEnvVars[0].value=warn,defrag.enabled=true"))
	if n := strings.Count(given, "ETCD_LOG_LEVEL"); n != 1 || strings.Contains(given, "helm.sh/hook") {
		t.Errorf("the variable is there %d times, or there is a hook", n)
	}
	harness.HasParts(t, "with a CA for clients", harness.OK[string](t)(render(
		"console.enabled=true,auth.client.secureTransport=true,auth.client.existingSecret=a,auth.client.caFilename=ca.crt")),
		"ETCD_AUTO_JOIN_CERT", "https://127.0.0.1:2382")
	harness.HasParts(t, "one pod without a security context", harness.OK[string](t)(render("replicaCount=1,containerSecurityContext.enabled=false", "-n", "2024")),
		"runAsUser: 1001", "maxUnavailable: 1", `namespace: "2024"`, "--auto-join]")
	harness.HasParts(t, "no eviction", harness.OK[string](t)(render("pdb.maxUnavailable=0")), "\n  maxUnavailable: 0\n")
	if out := harness.OK[string](t)(render("auth.rbac.create=false", "--api-versions=security.openshift.io/v1")); strings.Contains(out, ": 1001") {
		t.Error("OpenShift would refuse the pods' user or group")
	}
	own := harness.OK[string](t)(render("extraEnvVars[0].name=POD_NAME,extraEnvVars[0].valueFrom.fieldRef.fieldPath=metadata.name," +
		"persistence.enabled=false,extraVolumes[0].name=disk,extraVolumeMounts[0].name=disk,extraVolumeMounts[0].mountPath=/bitnami/etcd/data"))
	if strings.Count(own, "name: POD_NAME") != 1 || strings.Contains(own, "ETCD_AUTO_JOIN_INIT") {
		t.Error("POD_NAME is there twice, or members with a disk found clusters by themselves")
	}
	harness.HasParts(t, "the defaults", given, "rollingUpdate:\n      partition: 0", `name: "shop-etcd-peer-port"`)
	if strings.Contains(given, "https://") || strings.Contains(given, "COMPACTION") {
		t.Error("without `lookup`, a release counts as new")
	}
	if !strings.Contains(given, "startupProbe:") {
		t.Error("the liveness probe would kill a member that loads a large database")
	}
}

// imageContainer is the container of the image that is tested, with the defaults of that image.
func imageContainer(t testing.TB) container {
	image := unpackImage(t, os.Getenv(imageArchive))
	return container{Root: image.root, Dir: image.Config.WorkingDir, Env: image.Config.Env, Args: image.Config.Cmd, Volumes: map[string]string{}}
}

func TestChart(t *testing.T) {
	runReleases(t, map[string]func(*release){
		"secure":   chartSecure,
		"scaling":  chartScales,
		"archive":  chartRestores,
		"bitnami":  chartReplacesBitnami,
		"once":     chartFoundsOnce,
		"rollback": chartRollsBack,
		"released": chartUpgradesFromTheRelease,
		"defaults": chartHasSafeDefaults,
	})
}

func TestChartChanges(t *testing.T) {
	harness.SkipUnlessNightly(t, "it needs a second API server")
	runReleases(t, map[string]func(*release){
		"changes":       chartChanges,
		"subchart":      chartIsEnabledLater,
		"no-volumes":    chartHasNoVolumes,
		"rendered":      chartIsOnlyRendered,
		"read-replicas": chartHasReadReplicas,
		"old-defaults":  chartKeepsOldDefaults,
		"rendered-tls":  chartIsRenderedWithSafeValues,
	})
}

// runReleases runs scenarios side by side, each in the namespace of its name. CHART_SCENARIOS may list some of them.
func runReleases(t *testing.T, runs map[string]func(*release)) {
	if only := os.Getenv("CHART_SCENARIOS"); only != "" {
		maps.DeleteFunc(runs, func(name string, _ func(*release)) bool { return !slices.Contains(strings.Split(only, ","), name) })
	}
	for _, program := range []string{"helm", "kube-apiserver", "ip"} {
		harness.Installed(t, program)
	}
	harness.OldEtcd(t, "3.6")
	harness.StatefulSetController(t)
	if !hasImage(t) {
		return
	}
	network, ours := newPodNetwork(t), imageContainer(t)
	bitnami := ours.clone()
	bitnami.Volumes["/usr/local/bin/etcd"] = harness.Programs["etcd-3.6"]
	released := ours.clone()
	if program := harness.Programs[harness.ReleasedEtch]; program != "" {
		released.Volumes["/usr/local/bin/etcd"], released.Volumes["/usr/local/bin/etcdctl"] = program, program
	}
	k := harness.StartKubernetesForChart(t)
	k.Define(t, "monitoring.coreos.com", "ServiceMonitor")
	k.Define(t, "monitoring.coreos.com", "PrometheusRule")
	l := startKubelet(t, k, network, func(name string) container {
		if strings.Contains(name, "bitnami") {
			return bitnami
		} else if strings.HasSuffix(name, ":released") {
			return released
		}
		return ours
	})
	var scenarios sync.WaitGroup
	for name, run := range runs {
		scenarios.Go(func() {
			t.Run(name, func(t *testing.T) {
				harness.Fine(t, k.Call("POST", "/api/v1/namespaces", fmt.Sprintf(
					`{"metadata": {"name": %q, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}}`, name), nil))
				run(&release{kubelet: l, t: t, namespace: name})
			})
		})
	}
	scenarios.Wait()
}

// release is the release `shop` in a namespace of its own.
type release struct {
	*kubelet
	t         *testing.T
	namespace string
	access    clientv3.Config
}

func (r *release) objects() string { return "/api/v1/namespaces/" + r.namespace }

// apply installs or upgrades it. Values stay from call to call.
func (r *release) apply(chart string, values ...string) error {
	args := []string{"upgrade", "--install", "shop", chart, "-n", r.namespace, "--reset-then-reuse-values", "--set", strings.Join(values, ",")}
	_, err := harness.Helm(r.t, r.Config, args...)
	return err
}

// cheapLogins keeps the pods from spending their time on passwords.
const cheapLogins = "extraEnvVars[0].name=ETCD_BCRYPT_COST,extraEnvVars[0].value=04"

func (r *release) await(what string, try func() error) {
	r.t.Helper()
	harness.Settles(r.t, what, func() error {
		if err := try(); err != nil {
			return fmt.Errorf("%w%s", err, r.tails(r.namespace))
		}
		return nil
	})
}

func (r *release) putSecret(name string, data map[string][]byte) {
	harness.Fine(r.t, r.Call("POST", r.objects()+"/secrets", map[string]any{"metadata": map[string]string{"name": name}, "data": data}, nil))
}

func (r *release) members() []pod {
	var list struct{ Items []pod }
	harness.Fine(r.t, r.Call("GET", r.objects()+"/pods?labelSelector=statefulset.kubernetes.io/pod-name", nil, &list))
	return list.Items
}

// awaitPods waits until a rollout has ended with these numbers of pods and of ready pods, and until DNS has their
// addresses: it follows the endpoints controller, which can be behind.
func (r *release) awaitPods(all, ready int) (pods []pod) {
	r.t.Helper()
	r.await(fmt.Sprintf("%d of %d pods are ready", ready, all), func() error {
		var set struct {
			Metadata struct{ Generation int }
			Status   struct {
				ObservedGeneration int
				UpdateRevision     string
			}
		}
		harness.Fine(r.t, r.Call("GET", "/apis/apps/v1/namespaces/"+r.namespace+"/statefulsets/shop-etcd", nil, &set))
		pods = r.members()
		for i, p := range pods {
			isNew := p.Metadata.Labels["controller-revision-hash"] == set.Status.UpdateRevision && p.Metadata.DeletionTimestamp == ""
			if !isNew || p.Status.Phase != "Running" || p.isReady() != (i < ready) {
				return fmt.Errorf("%s is new: %t; %+v", p.Metadata.Name, isNew, p.Status)
			}
			name := p.Metadata.Name + ".shop-etcd-headless." + r.namespace + ".svc.cluster.local"
			if addresses := (*r.network.names.Load())[name]; !slices.Contains(addresses, p.Status.PodIP) {
				return fmt.Errorf("%s resolves to %v, not to %s", name, addresses, p.Status.PodIP)
			}
		}
		if len(pods) != all || set.Status.ObservedGeneration != set.Metadata.Generation {
			return fmt.Errorf("there are %d pods; %+v", len(pods), set)
		}
		return nil
	})
	return pods
}

// with calls `use` with a new client of the Service's pods, until it succeeds.
func (r *release) with(what string, use func(context.Context, *clientv3.Client) error) {
	r.t.Helper()
	r.withService("shop-etcd", what, use)
}

func (r *release) withService(name, what string, use func(context.Context, *clientv3.Client) error) {
	r.t.Helper()
	r.await(what, func() error {
		config := r.access
		config.DialTimeout, config.Logger = 10*time.Second, zap.NewNop()
		for _, address := range (*r.network.names.Load())[name+"."+r.namespace+".svc.cluster.local"] {
			config.Endpoints = append(config.Endpoints, address+":2379")
		}
		client, err := clientv3.New(config)
		if err != nil {
			return err
		}
		defer client.Close()
		ctx, cancel := context.WithTimeout(r.t.Context(), 10*time.Second)
		defer cancel()
		return use(ctx, client)
	})
}

// logIn makes the clients root, with the password of the release's Secret.
func (r *release) logIn() {
	r.access.Username, r.access.Password = "root", string(r.secret("shop-etcd")["etcd-root-password"])
}

func (r *release) write(key string) (revision int64) {
	r.t.Helper()
	r.with("a put", func(ctx context.Context, client *clientv3.Client) error {
		response, err := client.Put(ctx, key, "kept")
		if err == nil {
			revision = response.Header.Revision
		}
		return err
	})
	return revision
}

// has waits until the cluster has this number of members, all voters, and demands the keys. It returns the members' IDs.
func (r *release) has(voters int, keys ...string) (ids map[string]uint64) {
	r.t.Helper()
	r.with(fmt.Sprint(voters, " voters"), func(ctx context.Context, client *clientv3.Client) error {
		list, err := client.MemberList(ctx)
		if err != nil {
			return err
		}
		ids = map[string]uint64{}
		for _, m := range list.Members {
			if ids[m.Name] = m.ID; m.IsLearner || len(list.Members) != voters {
				return fmt.Errorf("the members are %v", list.Members)
			}
		}
		for _, key := range keys {
			if found, err := client.Get(ctx, key); err != nil {
				return err
			} else if found.Count != 1 {
				r.t.Fatalf("%s is lost%s", key, r.tails(r.namespace))
			}
		}
		return nil
	})
	return ids
}

// loseVolumes deletes the claims and the pods with these numbers.
func (r *release) loseVolumes(numbers ...int) {
	for _, kind := range []string{"/persistentvolumeclaims/data-", "/pods/"} {
		for _, n := range numbers {
			harness.Fine(r.t, r.Call("DELETE", fmt.Sprint(r.objects(), kind, "shop-etcd-", n), nil, nil))
		}
	}
}

// jobs tells for each Job of this kind, init or auth, whether it has succeeded.
func (r *release) jobs(kind string) (succeeded []bool) {
	var list struct {
		Items []struct {
			Metadata objectMeta
			Status   struct{ Succeeded int }
		}
	}
	harness.Fine(r.t, r.Call("GET", "/apis/batch/v1/namespaces/"+r.namespace+"/jobs", nil, &list))
	for _, job := range list.Items {
		if strings.HasPrefix(job.Metadata.Name, "shop-etcd-"+kind) {
			succeeded = append(succeeded, job.Status.Succeeded == 1)
		}
	}
	return succeeded
}

func (r *release) awaitJob(kind string) {
	r.t.Helper()
	r.await("the Job "+kind+" succeeds", func() error {
		if jobs := r.jobs(kind); !slices.Equal(jobs, []bool{true}) {
			return fmt.Errorf("the Jobs: %v", jobs)
		}
		return nil
	})
}

func (r *release) hasNoInitJob() {
	r.t.Helper()
	if len(r.jobs("init")) > 0 {
		r.t.Error("a Job could found an empty cluster")
	}
}

// putCertificate makes a Secret with the members' certificate. It returns TLS settings with another of the same CA.
func (r *release) putCertificate(secret string) *tls.Config {
	t, domain := r.t, "shop-etcd-headless."+r.namespace+".svc.cluster.local"
	ca, data := harness.NewAuthority(t, secret), map[string][]byte{}
	id := ca.Sign(t, "member", func(c *x509.Certificate) {
		c.DNSNames, c.IPAddresses = []string{"*." + domain, domain}, nil
	})
	for name, path := range map[string]string{"cert.pem": id.Cert, "key.pem": id.Key, "ca.crt": ca.File} {
		data[name] = harness.OK[[]byte](t)(os.ReadFile(path))
	}
	r.putSecret(secret, data)
	config := ca.TLSConfig(t, ca.Sign(t, "nobody", nil))
	// gRPC would expect the name of the endpoint, which is a pod's address.
	config.InsecureSkipVerify = true
	config.VerifyConnection = func(state tls.ConnectionState) error {
		_, err := state.PeerCertificates[0].Verify(x509.VerifyOptions{Roots: config.RootCAs, DNSName: domain})
		return err
	}
	return config
}

// awaitOutput repeats a command in the first pod until it prints this text.
func (r *release) awaitOutput(text string, command ...string) {
	r.t.Helper()
	r.await(strings.Join(command, " "), func() error {
		if out := r.exec(r.t, r.members()[0], command...); !strings.Contains(out, text) {
			return errors.New(out)
		}
		return nil
	})
}

// chartSecure has TLS from two CAs, users and all monitoring. A pod loses its volume, all are upgraded, all volumes are lost.
func chartSecure(r *release) {
	t, application := r.t, &http.Client{Timeout: harness.Patience, Transport: &http.Transport{TLSClientConfig: r.putCertificate("peer")}}
	r.access.TLS = r.putCertificate("client")
	harness.Fine(t, r.apply(harness.Chart, cheapLogins, "console.enabled=true,metrics.serviceMonitor.enabled=true,metrics.prometheusRule.enabled=true",
		"auth.peer.secureTransport=true,auth.peer.enableAuthentication=true,auth.peer.existingSecret=peer",
		"auth.client.secureTransport=true,auth.client.enableAuthentication=true,auth.client.existingSecret=client"))
	r.awaitJob("init")
	if response, err := application.Get("https://" + r.awaitPods(3, 3)[0].Status.PodIP + ":2380/members"); err == nil {
		response.Body.Close()
		t.Error("the peer port admits a certificate without a member's name")
	}
	r.with("a client without a login is refused", func(ctx context.Context, client *clientv3.Client) error {
		if _, err := client.Get(ctx, "a"); err == nil || !strings.Contains(err.Error(), "permission denied") {
			return fmt.Errorf("it gets %v", err)
		}
		return nil
	})
	r.logIn()
	r.write("first")
	r.awaitOutput("(exit status 0)", "etcdctl", "cluster", "status")
	var rule struct {
		Spec struct{ Groups []struct{ Rules []any } }
	}
	harness.Fine(t, r.Call("GET", "/apis/monitoring.coreos.com/v1/namespaces/secure/prometheusrules/shop-etcd", nil, &rule))
	if len(rule.Spec.Groups[0].Rules) != strings.Count(docsFile(t, "monitoring/alerts.yaml"), "- alert: ") {
		t.Errorf("the rules: %+v", rule)
	}

	before := r.has(3, "first")
	r.loseVolumes(0)
	r.awaitPods(3, 3)
	repaired := r.has(3, "first")
	if repaired["shop-etcd-0"] == before["shop-etcd-0"] || repaired["shop-etcd-1"] != before["shop-etcd-1"] {
		t.Errorf("the members were %x, and are %x", before, repaired)
	}

	harness.Fine(t, r.apply(harness.Chart, "autoCompactionRetention=1h"))
	r.write("during the upgrade")
	r.awaitJob("auth")
	r.awaitPods(3, 3)
	if upgraded := r.has(3, "first", "during the upgrade"); !maps.Equal(upgraded, repaired) {
		t.Errorf("the members were %x, and are %x", repaired, upgraded)
	}

	r.loseVolumes(0, 1, 2)
	harness.Fine(t, r.apply(harness.Chart, "replicaCount=3"))
	r.awaitPods(3, 0)
	r.awaitOutput("all listed members are empty", "etcdctl", "cluster", "status")
	r.hasNoInitJob()
}

// votersAre demands this number of voters at once. By itself, a voter without a pod leaves only after five minutes.
func (r *release) votersAre(want int) {
	r.t.Helper()
	r.with("the member list", func(ctx context.Context, client *clientv3.Client) error {
		list, err := client.MemberList(ctx)
		if err == nil && len(list.Members) != want {
			r.t.Fatalf("the members are %v", list.Members)
		}
		return err
	})
}

// chartScales goes from three members to five, and back by each way: a rollback, the value `members` and an upgrade. None
// of the first three pods restarts.
func chartScales(r *release) {
	t := r.t
	harness.Fine(t, r.apply(harness.Chart, "auth.rbac.create=false,auth.token.enabled=false,auth.peer.secureTransport=true,auth.peer.useAutoTLS=true"))
	r.awaitJob("init")
	first := r.awaitPods(3, 3)
	r.write("first")
	grow := func() {
		harness.Fine(t, r.apply(harness.Chart, "replicaCount=5"))
		r.awaitPods(5, 5)
		r.has(5, "first")
	}
	harness.Fine(t, r.apply(harness.Chart, "commonAnnotations.a=b"))
	grow()
	r.rollBack("2")
	r.votersAre(3)
	r.awaitPods(3, 3)

	grow()
	r.refuses("replicaCount=3,logLevel=warn", "in an upgrade of its own")
	harness.Fine(t, r.apply(harness.Chart, "members=4"))
	r.has(4, "first")
	r.awaitPods(5, 4)
	harness.Fine(t, r.apply(harness.Chart, "replicaCount=3,members=null"))
	r.votersAre(3)
	for i, p := range r.awaitPods(3, 3) {
		if p.Metadata.UID != first[i].Metadata.UID {
			t.Errorf("%s was restarted", p.Metadata.Name)
		}
	}
	r.write("last")
}

// chartRestores: after the loss of all volumes, a new installation begins with the archive.
func chartRestores(r *release) {
	t, endpoint := r.t, harness.StartS3(r.t)
	listener := harness.OK[net.Listener](t)(net.Listen("tcp", gateway+":9000"))
	t.Cleanup(func() { listener.Close() })
	go http.Serve(listener, httputil.NewSingleHostReverseProxy(harness.OK[*url.URL](t)(url.Parse(endpoint))))
	a := harness.ArchiveInBucket(t, endpoint)
	r.putSecret("key", map[string][]byte{"archive.key": harness.OK[[]byte](t)(os.ReadFile(a.Key))})
	r.putSecret("s3", map[string][]byte{"AWS_ACCESS_KEY_ID": []byte(harness.S3KeyID), "AWS_SECRET_ACCESS_KEY": []byte(harness.S3Secret)})
	values := cheapLogins + ",archive.keySecret=key,archive.credentialsSecret=s3,archive.url=" + a.URL + ",archive.endpoint=http://" + gateway + ":9000"
	harness.Fine(t, r.apply(harness.Chart, values))
	r.awaitJob("init")
	r.awaitPods(3, 3)
	r.logIn()
	a.Reaches(t, r.write("first"))
	r.awaitOutput(" first ", "etcd", "archive", "list")

	r.loseVolumes(0, 1, 2)
	r.awaitPods(3, 0)
	r.awaitOutput("give --from-archive", "etcdctl", "cluster", "init")
	r.awaitOutput("shop-etcd-2 votes", "etcdctl", "cluster", "init", "--from-archive")
	r.awaitPods(3, 3)
	r.has(3, "first")
	a.Reaches(t, r.write("second"))

	harness.OK[string](t)(harness.Helm(t, r.Config, "uninstall", "shop", "-n", r.namespace))
	r.await("the pods are gone", func() error {
		if pods := r.members(); len(pods) > 0 {
			return fmt.Errorf("%d are left", len(pods))
		}
		return nil
	})
	// Without its Secret, root gets a new password.
	harness.Fine(t, r.Call("DELETE", r.objects()+"/secrets/shop-etcd", nil, nil))
	if err := r.apply(harness.Chart, values); err == nil || !strings.Contains(err.Error(), "root's password does not") {
		t.Fatal(err)
	}
	harness.Fine(t, r.Call("DELETE", r.objects()+"/persistentvolumeclaims", nil, nil))
	harness.Fine(t, r.apply(harness.Chart, values, "init.fromArchive=latest"))
	r.awaitJob("init")
	r.awaitPods(3, 3)
	r.logIn()
	r.has(3, "first", "second")
}

// chartReplacesBitnami upgrades three members of etcd 3.6 that are laid out as by Bitnami's chart. BITNAMI_CHART names
// a copy of that chart to use instead of the one in testdata; the scripts of its image are not run.
func chartReplacesBitnami(r *release) {
	t, old := r.t, os.Getenv("BITNAMI_CHART")
	if old == "" {
		old = "testdata/bitnami"
	}
	harness.Fine(t, r.apply(old, cheapLogins, `replicaCount=3,auth.rbac.rootPassword=secret,disasterRecovery.enabled=true,podLabels.app\.kubernetes\.io/instance=store`))
	r.awaitPods(3, 3)
	r.with("enabling authentication", func(ctx context.Context, client *clientv3.Client) error {
		client.UserAdd(ctx, "root", "secret")
		client.UserGrantRole(ctx, "root", "root")
		_, err := client.AuthEnable(ctx)
		return err
	})
	r.logIn()
	r.write("by etcd")
	before := r.has(3)
	const snapshots, keep = "/persistentvolumeclaims/shop-etcd-snapshotter", `{"metadata": {"annotations": {"helm.sh/resource-policy": %s}}}`
	harness.Fine(t, r.Call("PATCH", r.objects()+snapshots, fmt.Sprintf(keep, "null"), nil))
	r.refuses("disasterRecovery.enabled=false", "would delete the claim with the snapshots")
	harness.Fine(t, r.Call("PATCH", r.objects()+snapshots, fmt.Sprintf(keep, `"keep"`), nil))
	stays := func() (state string) {
		var policies struct {
			Items []struct {
				Spec struct{ Egress any }
			}
		}
		harness.Fine(t, r.Call("GET", "/apis/networking.k8s.io/v1/namespaces/"+r.namespace+"/networkpolicies?fieldSelector=metadata.name=shop-etcd", nil, &policies))
		state = fmt.Sprintln(policies, r.members()[0].Spec.Containers[0].Resources.Limits)
		for _, path := range []string{snapshots, "/persistentvolumeclaims/data-shop-etcd-2", "/services/shop-etcd", "/secrets/shop-etcd-jwt-token", "/secrets/shop-etcd"} {
			var object struct {
				Metadata struct{ UID string }
				Data     map[string]string
			}
			harness.Fine(t, r.Call("GET", r.objects()+path, nil, &object))
			state += fmt.Sprintln(object)
		}
		return state
	}
	objects := stays()

	r.refuses("disasterRecovery.enabled=false,replicaCount=5", "set replicaCount=3 for the move")
	r.refuses("disasterRecovery.enabled=false,auth.rbac.rootPassword=other", "cannot change root's password")
	harness.Fine(t, r.apply(harness.Chart, "disasterRecovery.enabled=false"))
	r.awaitJob("auth")
	r.write("during the move")
	r.awaitPods(3, 3)
	if after := r.has(3, "by etcd", "during the move"); !maps.Equal(before, after) || stays() != objects {
		t.Errorf("the members were %x, and are %x; or an object was replaced", before, after)
	}
	r.hasSettings("http", "")
	r.opensOnly(2379)
	r.admitsOwnPods()
	if status := r.exec(t, r.members()[0], "etcdctl", "cluster", "status"); strings.Count(status, " etch ") != 3 {
		t.Error(status)
	}
	harness.Fine(t, r.apply(harness.Chart, "commonAnnotations.a=b"))
	r.hasSettings("http", "")
	r.loseVolumes(1)
	r.awaitPods(3, 3)
	if r.has(3, "by etcd"); stays() != objects {
		t.Errorf("the next upgrade has changed\n%s to\n%s", objects, stays())
	}
}

// TestCompose runs the services of the Compose file, as Compose reads it.
func TestCompose(t *testing.T) {
	compose := harness.Installed(t, "docker-compose")
	if !hasImage(t) {
		return
	}
	var project struct {
		Services map[string]struct {
			Hostname    string
			Command     []string
			Volumes     []struct{ Target string }
			Healthcheck struct{ Test []string }
		}
	}
	config := exec.Command(compose, "-f", filepath.Join(harness.Repository, "packaging", "compose.yaml"), "config", "--format=json")
	harness.Fine(t, json.Unmarshal(harness.OK[[]byte](t)(config.Output()), &project))
	network, image, containers, names := newPodNetwork(t), imageContainer(t), map[string]container{}, map[string][]string{}
	for name, service := range project.Services {
		if !slices.Contains(service.Command, "--auto-compaction-retention=1h") {
			t.Errorf("%s never compacts", name)
		}
		c, address := image.clone(), ""
		c.Network, address = network.attach(t)
		c.Hostname, c.Args = service.Hostname, slices.Concat([]string{c.path(t, service.Command[0])}, service.Command[1:])
		c.Volumes[service.Volumes[0].Target] = t.TempDir()
		c.Volumes["/etc/resolv.conf"] = harness.File(t, t.TempDir(), "resolv.conf", "nameserver "+gateway+"\n")
		containers[name], names[name] = c, []string{address}
		c.start(t)
	}
	network.names.Store(&names)
	etcdctl := image.path(t, "etcdctl")
	harness.HasParts(t, "cluster init", containers["m1"].run(t, etcdctl, "cluster", "init"), "m3 votes.", "(exit status 0)")
	for name, c := range containers {
		harness.Until(t, name+" is healthy", func() error {
			if out := c.run(t, append([]string{etcdctl}, project.Services[name].Healthcheck.Test[2:]...)...); !strings.HasSuffix(out, "(exit status 0)") {
				return errors.New(out)
			}
			return nil
		})
	}
}
