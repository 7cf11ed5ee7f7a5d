package packaging

// The image works as kubeadm's static pod under a real kubelet, by the commands of docs/operators/kubernetes.md. See
// tests/boot/README.md. Not here: the chart (node_chart_test.go), and the cluster (harness_node_test.go).

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

const staticPod = "kubectl -n kube-system get pod etcd-m1 -o jsonpath="

func TestNode(t *testing.T) {
	if os.Getenv("ETCH_NODE_TOOLS") == "" {
		t.Skip("tests/boot/kubelet.sh runs this test")
	}
	link, media := newGuestLink(), newNodeMedia(t)
	link.connectTest(t)
	t.Run("chart", func(t *testing.T) {
		c := newNodeCluster(t, bootNode(t, link, media, "m1"))
		c.initializes()
		c.runsChart()
	})
	t.Run("kubeadm", func(t *testing.T) {
		c := newNodeCluster(t, bootNode(t, link, media, "m1"))
		c.initializes()
		c.movesToEtcdAndBack()
		c.restores()
		c.joinsAndResets(bootNode(t, link, media, "m2"))
		c.upgradesEtch()
	})
}

var (
	fencedBlock = regexp.MustCompile("(?s)```\\w+\n(.*?)```")
	otherNodes  = regexp.MustCompile(`,(cp\d=)?https://10\.0\.0\.1[23]:\d+`)
)

// manualBlock returns the first code block of a page that has this text.
func manualBlock(t *testing.T, page, text string) string {
	for _, block := range fencedBlock.FindAllStringSubmatch(docsFile(t, page), -1) {
		if strings.Contains(block[1], text) {
			return block[1]
		}
	}
	t.Fatalf("docs/%s has no code block with %q", page, text)
	return ""
}

// kubernetesBlock returns that block of docs/operators/kubernetes.md, for the single node m1.
func kubernetesBlock(t *testing.T, text string) string {
	return strings.ReplaceAll(otherNodes.ReplaceAllString(manualBlock(t, "operators/kubernetes.md", text), ""), "cp1", "m1")
}

// kubeadmImage returns the name under which the manual copies the image to a registry.
func kubeadmImage(t *testing.T) string {
	_, name, _ := strings.Cut(kubernetesBlock(t, "skopeo copy"), "docker://")
	return strings.TrimSpace(name)
}

// enter runs the commands of that block on m1.
func (c *nodeCluster) enter(text string) {
	c.t.Helper()
	for line := range strings.Lines(strings.ReplaceAll(kubernetesBlock(c.t, text), "\\\n", "")) {
		if line = strings.TrimSpace(line); line != "" {
			c.m1.must(line)
		}
	}
}

func (c *nodeCluster) initializes() {
	c.m1.must("dpkg -i etch_*.deb")
	c.m1.must("rm kubeadm.yaml && cat /mnt/kubeadm.yaml - >kubeadm.yaml <<'EOF'\n" + kubernetesBlock(c.t, "ClusterConfiguration") + "EOF")
	c.m1.must("kubeadm config images list --config kubeadm.yaml | grep -x " + kubeadmImage(c.t))
	// The API server starts between the two calls.
	const kubeadmInit = "kubeadm init --config kubeadm.yaml --skip-phases=preflight,control-plane,wait-control-plane,addon,show-join-command,"
	c.m1.must(kubeadmInit + "upload-config,upload-certs,mark-control-plane,bootstrap-token,kubelet-finalize")
	c.m1.await("curl -fsS http://127.0.0.1:2381/readyz")
	c.copyCredentials()
	c.startControlPlane()
	c.await(`kubectl get node m1 -o jsonpath='{.status.conditions[?(@.type=="Ready")].status}'`, "True")
	c.m1.must(kubeadmInit + "certs,kubeconfig,etcd,kubelet-start,kubelet-finalize")
	c.enter("export ETCDCTL_ENDPOINTS")
	c.expectStaticPod(kubeadmImage(c.t), "etch")
	c.await(staticPod+"{..restartCount}", "0")
}

// expectStaticPod wants this image to pass kubeadm's probes, and to hold what the API server writes.
func (c *nodeCluster) expectStaticPod(image, server string) {
	c.t.Helper()
	c.await(staticPod+"'{.spec.containers[0].image} {..ready}'", image+" true")
	c.m1.await("etchctl member status | grep -E '^m1 .* yes .* " + server + " '")
	name := c.must(`kubectl create -o jsonpath={.metadata.name} -f - <<<'{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"generateName": "a"}}'`)
	c.m1.must("etchctl get --keys-only /registry/configmaps/default/" + name + " | grep " + name)
}

func (c *nodeCluster) restores() {
	c.must("kubectl create configmap before-backup")
	c.m1.must("etchctl backup /var/backups/etch && cp /var/backups/etch/*.db backup.db")
	c.m1.must("etchutl bump-amount backup.db > bump")
	c.must("kubectl create configmap after-backup")
	c.stopControlPlane()
	c.enter("mkdir -p /etc/kubernetes/stopped")
	c.m1.await("! pidof etcd")
	c.enter("snapshot restore")
	c.enter("endpoint health --wait")
	c.startControlPlane()
	c.await("kubectl get configmaps -o name | grep backup", "configmap/before-backup")
	c.must("test $(kubectl create configmap restored -o jsonpath={.metadata.resourceVersion}) -gt 1000000000")
	c.expectStaticPod(kubeadmImage(c.t), "etch")
}

// movesToEtcdAndBack changes only the image of the manifest, while the API server runs.
func (c *nodeCluster) movesToEtcdAndBack() {
	c.must("kubectl create configmap written-by-etch")
	c.m1.must("ctr -n k8s.io images import etcd-image.tar")
	c.m1.must("etchctl downgrade enable 3.6")
	c.m1.await(`etchctl endpoint status -w fields | grep 'StorageVersion" : "3.6'`)
	c.changeImage(nodeEtcdImage, "etcd")
	c.m1.await(`etchctl endpoint status -w fields | grep 'DowngradeEnabled" : false'`)
	c.must("kubectl create configmap written-by-etcd")
	c.changeImage(kubeadmImage(c.t), "etch")
	for _, name := range []string{"written-by-etch", "written-by-etcd"} {
		c.m1.must("etchctl get --keys-only /registry/configmaps/default/" + name + " | grep " + name)
	}
}

// upgradesEtch goes to another image of etch by editing the manifest, and wants that image's program to run.
func (c *nodeCluster) upgradesEtch() {
	const runsNext = "tail -c 100 /proc/$(pidof -s etcd)/exe | grep -aq " + nextProgramMark
	c.must("kubectl create configmap before-upgrade")
	c.m1.must("ctr -n k8s.io images import next-image.tar")
	c.m1.must("pidof etcd && ! " + runsNext)
	c.changeImage(nextImage(c.t), "etch")
	c.m1.must(runsNext)
	c.await("kubectl -n kube-system exec etcd-m1 -- etcd --version | grep -c ^Release:", "1")
	c.m1.must("etchctl endpoint health --wait")
	c.m1.must("etchctl get --keys-only /registry/configmaps/default/before-upgrade | grep before-upgrade")
}

func (c *nodeCluster) changeImage(image, server string) {
	// The kubelet would read the temporary file of `sed -i`.
	const manifest = " /etc/kubernetes/manifests/etcd.yaml"
	c.m1.must("sed 's|image: .*|image: " + image + "|'" + manifest + " >etcd.yaml && mv etcd.yaml" + manifest)
	c.expectStaticPod(image, server)
}

// joinsAndResets lets kubeadm add a learner, promote it, and remove it.
func (c *nodeCluster) joinsAndResets(m2 *guest) {
	key := strings.Repeat("0", 64)
	c.m1.must("kubeadm init phase upload-certs --upload-certs --config <(sed '/^localAPIEndpoint/i certificateKey: \"" + key + "\"' kubeadm.yaml)")
	join := c.m1.must("kubeadm token create --print-join-command 2>/dev/null")
	// The clock of m1 has fallen behind, so it would take m2's certificates for not yet valid.
	m2.must("date -s @" + c.m1.must("date +%s"))
	m2.must(join + " --control-plane --certificate-key " + key + " --skip-phases=preflight,control-plane-prepare/control-plane,wait-control-plane")
	c.m1.await("etchctl member status | grep -E '^m2 .* (follower|leader) +yes .* etch '")
	c.await("kubectl -n kube-system get pod etcd-m2 -o jsonpath='{.spec.containers[0].image} {..ready}'", kubeadmImage(c.t)+" true")
	c.m1.must("ETCDCTL_ENDPOINTS=https://10.0.0.12:2379 etchctl get --keys-only /registry/minions/m1 | grep m1")
	m2.must("kubeadm reset --force")
	c.m1.expect("etchctl member list | cut -d, -f3", " m1")
	c.expectStaticPod(kubeadmImage(c.t), "etch")
}
