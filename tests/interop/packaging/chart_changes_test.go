package packaging

// Scenarios after the first day: corrections, changes of values, rollbacks, and the previous release's chart.

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

const noLogins = "auth.rbac.create=false,auth.token.enabled=false"

// refuses demands that a template ends the upgrade, which is before any object changes.
func (r *release) refuses(values, text string) {
	r.t.Helper()
	if err := r.apply(harness.Chart, values); err == nil || !strings.Contains(err.Error(), "execution error") || !strings.Contains(err.Error(), text) {
		r.t.Fatalf("%s is not refused with %q: %v", values, text, err)
	}
}

func (r *release) rollBack(revision string) {
	r.t.Helper()
	harness.OK[string](r.t)(harness.Helm(r.t, r.Config, "rollback", "shop", revision, "-n", r.namespace))
}

// awaitLog waits until the log of a pod ends with this text.
func (r *release) awaitLog(text string) {
	r.t.Helper()
	r.await(text, func() error {
		if !strings.Contains(r.tails(r.namespace), text) {
			return errors.New("no log has it")
		}
		return nil
	})
}

// chartFoundsOnce: a corrected first installation founds the cluster, and after its loss no rollback or upgrade does.
func chartFoundsOnce(r *release) {
	harness.Fine(r.t, r.apply(harness.Chart, noLogins, "auth.peer.secureTransport=true,auth.peer.existingSecret=typo"))
	harness.Fine(r.t, r.apply(harness.Chart, "auth.peer.secureTransport=false"))
	r.awaitJob("init")
	r.awaitPods(3, 3)
	harness.Fine(r.t, r.apply(harness.Chart, "commonAnnotations.a=b"))
	r.loseVolumes(0, 1, 2)
	r.awaitPods(3, 0)
	r.rollBack("2")
	r.awaitLog("may have lost their data")
	harness.Fine(r.t, r.apply(harness.Chart, "commonAnnotations.a=c"))
	r.hasNoInitJob()
	r.awaitOutput("all listed members are empty", "etcdctl", "cluster", "status")
}

// chartIsEnabledLater: as the dependency of a release that exists.
func chartIsEnabledLater(r *release) {
	t, parent := r.t, r.t.TempDir()
	harness.File(t, parent, "Chart.yaml", `{apiVersion: v2, name: shop, version: 1.0.0, dependencies: [{name: etch, alias: etcd, version: "*", condition: etcd.enabled}]}`)
	harness.OK[string](t)(harness.Helm(t, "", "package", harness.Chart, "--version=0.1.0+5440f899", "-d", filepath.Join(parent, "charts")))
	harness.Fine(t, r.apply(parent, "etcd.enabled=false,etcd.replicaCount=1,etcd.auth.rbac.create=false,etcd.auth.token.enabled=false"))
	harness.Fine(t, r.apply(parent, "etcd.enabled=true"))
	r.awaitPods(1, 1)
	if err := r.apply(parent, "etcd.nameOverride=store"); err == nil || !strings.Contains(err.Error(), "would have no data") {
		t.Fatal(err)
	}
}

// chartHasNoVolumes: the only member returns by itself, with the data of its archive and with authentication.
func chartHasNoVolumes(r *release) {
	harness.Fine(r.t, r.Call("POST", r.objects()+"/persistentvolumeclaims",
		`{"metadata": {"name": "backup"}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}`, nil))
	harness.Fine(r.t, r.apply(harness.Chart, cheapLogins, "replicaCount=1,persistence.enabled=false,auth.token.type=simple",
		"archive.url=file:///backup,archive.unencrypted=true,extraVolumeMounts[0].name=backup,extraVolumeMounts[0].mountPath=/backup",
		"extraVolumes[0].name=backup,extraVolumes[0].persistentVolumeClaim.claimName=backup"))
	r.awaitPods(1, 1)
	r.logIn()
	r.awaitOutput("(exit status 0)", "etcd", "archive", "restore", fmt.Sprint("rev:", r.write("first")), "--output=/tmp/first.db")
	r.awaitOutput("(exit status 0)", "etcd", "archive", "verify")
	harness.Fine(r.t, r.Call("DELETE", r.objects()+"/pods/shop-etcd-0", nil, nil))
	r.awaitPods(1, 1)
	r.has(1, "first")
	r.awaitOutput("user name is empty", "etcdctl", "get", "first")
}

// chartRollsBack: from three members to one, and forward again on the old claims.
func chartRollsBack(r *release) {
	harness.Fine(r.t, r.apply(harness.Chart, cheapLogins, "replicaCount=1,auth.token.type=simple"))
	r.awaitPods(1, 1)
	r.logIn()
	harness.Fine(r.t, r.apply(harness.Chart, "replicaCount=3"))
	r.awaitPods(3, 3)
	r.write("of three")
	r.rollBack("1")
	r.awaitPods(1, 1)
	r.write("of one")
	r.rollBack("2")
	r.awaitPods(3, 3)
	r.has(3, "of three", "of one")
	if logs := r.logs(r.members()); strings.Contains(logs, "after a delay") {
		r.t.Errorf("a member that was started after its removal has waited:%s", logs)
	}
}

// chartChanges follows the advice of each refusal.
func chartChanges(r *release) {
	t := r.t
	harness.Fine(t, r.apply(harness.Chart, cheapLogins, noLogins))
	r.awaitJob("init")
	r.awaitPods(3, 3)
	r.write("first")
	const newPeers = "auth.peer.secureTransport=true,auth.peer.useAutoTLS=true,containerPorts.peer=2390"
	const logins = "auth.rbac.create=true,auth.rbac.rootPassword=first"
	for values, text := range map[string]string{
		newPeers:                           "stop all with replicaCount=0",
		logins:                             "cannot turn authentication on",
		"persistence.size=9Gi":             "cannot change",
		"persistence.enabled=false":        "cannot change",
		"podManagementPolicy=OrderedReady": "cannot change",
		"selectorLabels.a=b":               "cannot change",
		"fullnameOverride=store":           "would have no data",
	} {
		r.refuses(values, text)
	}
	before := r.has(3)
	harness.Fine(t, r.apply(harness.Chart, "replicaCount=0,persistence.size=8192Mi"))
	r.awaitPods(0, 0)
	r.refuses("replicaCount=1", "first start it with replicaCount=3")
	harness.Fine(t, r.apply(harness.Chart, "replicaCount=3,containerPorts.client=2389,containerPorts.metrics=9091", newPeers))
	r.awaitPods(3, 3)

	harness.Fine(t, r.Call("PATCH", "/apis/apps/v1/namespaces/"+r.namespace+"/statefulsets/shop-etcd", `{"metadata": {"annotations": {"etch/authentication": "on"}}}`, nil))
	harness.Fine(t, r.apply(harness.Chart, logins, "containerPorts.client=2379,containerPorts.metrics=9090"))
	r.awaitLog("authentication is off")
	r.awaitPods(3, 3)
	r.awaitOutput("(exit status 0)", "etcdctl", "user", "add", "root:first", "--endpoints=http://127.0.0.1:2379")
	r.awaitOutput("(exit status 0)", "etcdctl", "auth", "enable", "--endpoints=http://127.0.0.1:2379")
	r.refuses("auth.rbac.create=false", "cannot turn authentication off")
	r.refuses("auth.rbac.rootPassword=second", "cannot change root's password")
	harness.Fine(t, r.Call("PATCH", r.objects()+"/secrets/shop-etcd", `{"stringData": {"etcd-root-password": "second"}}`, nil))
	harness.Fine(t, r.apply(harness.Chart, "auth.rbac.rootPassword=second"))
	r.awaitLog("Error: etcdserver: authentication failed")
	r.access.Username, r.access.Password = "root", "first"
	r.with("a new password", func(ctx context.Context, client *clientv3.Client) error {
		_, err := client.UserChangePassword(ctx, "root", "second")
		return err
	})
	harness.Fine(t, r.apply(harness.Chart, "auth.rbac.rootPassword=second"))
	r.awaitJob("auth")
	r.logIn()
	if after := r.has(3, "first"); !maps.Equal(before, after) {
		t.Errorf("the members were %x, and are %x", before, after)
	}
}

// applyRendered applies the output of `helm template` with these flags, as Argo CD does.
func (r *release) applyRendered(flags ...string) (refused error) {
	out := harness.OK[string](r.t)(harness.Helm(r.t, "", append([]string{"template", "shop", harness.Chart, "-n", r.namespace}, flags...)...))
	head := regexp.MustCompile(`apiVersion: (\S+)\nkind: (\w+)\nmetadata:\n  name: "(\S+)"`)
	for object := range strings.SplitSeq(out, "\n---") {
		is := head.FindStringSubmatch(object)
		group := strings.Replace("/apis/"+is[1], "/apis/v1", "/api/v1", 1)
		plural := strings.Replace(strings.ToLower(is[2])+"s", "policys", "policies", 1)
		path := fmt.Sprintf("%s/namespaces/%s/%s/%s?fieldManager=test", group, r.namespace, plural, is[3])
		refused = errors.Join(refused, r.Call("PATCH", path, object, nil))
	}
	return refused
}

// chartIsOnlyRendered: no rendering replaces the password, or creates a second cluster.
func chartIsOnlyRendered(r *release) {
	sync := func(values string) error {
		return r.applyRendered("--set", "replicaCount=1,auth.token.type=simple,"+cheapLogins+values)
	}
	harness.Fine(r.t, sync(""))
	r.awaitJob("init")
	r.awaitJob("auth")
	r.logIn()
	r.loseVolumes(0)
	r.awaitPods(1, 0)
	harness.HasParts(r.t, "a new password and a new Job", fmt.Sprint(sync(",image.tag=next")), "/secrets/shop-etcd?", "/jobs/shop-etcd-init-1?", "immutable")
	harness.Fine(r.t, sync(",image.tag=next,init.enabled=false,auth.rbac.existingSecret=shop-etcd"))
	r.awaitPods(1, 0)
	r.awaitOutput("Founded cluster", "etcdctl", "cluster", "init")
	r.awaitOutput("user name is empty", "etcdctl", "get", "a")
	r.write("with the first password")
}

// releasedChart packs the chart of the commit in .ci/released.
func releasedChart(t *testing.T) string {
	chart := filepath.Join(t.TempDir(), "etch.tgz")
	commit := strings.TrimSpace(harness.FileText(t, harness.Repository+"/.ci/released"))
	if out, err := exec.Command("git", "-C", harness.Repository, "archive", "--prefix=etch/", "-o", chart, commit+":packaging/chart").CombinedOutput(); err != nil {
		t.Skipf("the checkout lacks %s: %s", commit, out)
	}
	return chart
}

// chartUpgradesFromTheRelease begins with the previous chart, and a certificate of the user's.
func chartUpgradesFromTheRelease(r *release) {
	t, old := r.t, releasedChart(r.t)
	r.putCertificate("peer")
	harness.Fine(t, r.apply(old, cheapLogins, `commonLabels.app\.kubernetes\.io/name=store,auth.peer.secureTransport=true,auth.peer.enableAuthentication=true,auth.peer.existingSecret=peer`))
	r.awaitJob("init")
	r.awaitPods(3, 3)
	r.logIn()
	r.write("before")
	before := r.has(3)
	harness.OK[string](t)(harness.Helm(t, r.Config, "upgrade", "shop", harness.Chart, "-n", r.namespace, "--reuse-values"))
	r.hasNoInitJob()
	r.write("during")
	r.awaitJob("auth")
	r.awaitPods(3, 3)
	if after := r.has(3, "before", "during"); !maps.Equal(before, after) {
		t.Errorf("the members were %x, and are %x", before, after)
	}
}
