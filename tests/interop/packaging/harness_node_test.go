package packaging

// Kubernetes with booted machines as its nodes. They run kubeadm, the kubelet, containerd and all pods. The API server,
// the controllers, the scheduler and CoreDNS run in the test's network namespace, where they need no emulation.
// Not here: the machines (harness_boot_test.go), and their preparation (tests/boot/node.sh).

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"etch.test/interop/harness"
)

// nodeEtcdImage has a real etcd 3.6, the version that kubeadm 1.34 installs.
const nodeEtcdImage = "localhost/etcd:3.6"

// nextProgramMark is appended to the shipped program, to make a program that a test can tell from the shipped one.
const nextProgramMark = "the-next-release"

// nextImage returns the name of the image with the marked program.
func nextImage(t *testing.T) string { return kubeadmImage(t) + ".next" }

// nextProgram makes the marked program.
func nextProgram(t *testing.T) string {
	dir := t.TempDir()
	harness.OnHost(t, "dpkg-deb", "--extract", shippedFile(t, "etch_*_amd64.deb"), dir)
	return harness.File(t, dir, "next", string(harness.OK[[]byte](t)(os.ReadFile(dir+"/usr/bin/etch")))+nextProgramMark)
}

type nodeCluster struct {
	t *testing.T
	// It has a copy of the first node's /etc/kubernetes, and the logs of the control plane.
	dir          string
	m1           *guest
	controlPlane []*exec.Cmd
}

func newNodeMedia(t *testing.T) bootMedia {
	const scripts = harness.Repository + "/tests/boot/"
	dir := t.TempDir()
	pause, etcd, next := dir+"/pause-image.tar", dir+"/etcd-image.tar", dir+"/next-image.tar"
	harness.OnHost(t, scripts+"image.sh", pause, "localhost/pause:1", harness.Installed(t, "busybox"), "sleep", "86400")
	harness.OnHost(t, scripts+"image.sh", etcd, nodeEtcdImage, harness.Programs[harness.OldEtcd(t, "3.6")], "etcd")
	harness.OnHost(t, scripts+"image.sh", next, nextImage(t), nextProgram(t), "etcd")
	files := []string{
		pause, etcd, next, shippedFile(t, "*-x86_64-image.tar"), shippedFile(t, "etch_*_amd64.deb"), scripts + "node.sh",
		scripts + "kubeadm.yaml", harness.Installed(t, "kubeadm"), harness.Installed(t, "kubelet"), harness.Installed(t, "kube-proxy"),
	}
	for _, plugin := range []string{"ptp", "host-local", "loopback"} {
		files = append(files, os.Getenv("ETCH_NODE_TOOLS")+"/lib/cni/"+plugin)
	}
	media := newBootMedia(t, files...)
	// While the processor is busy, the clock counts instructions. Otherwise a busy host makes probes time out, and the
	// kubelet's periodic work leaves no time for pods.
	media.qemuArguments = []string{"-icount", "shift=1"}
	// Go's runtime sleeps for microseconds, and each switch of tasks is expensive under emulation.
	media.kernelArguments = "highres=off"
	return media
}

// bootNode returns a machine that is ready for kubeadm. It has etch's image also under the manual's name.
func bootNode(t *testing.T, link *guestLink, media bootMedia, name string) *guest {
	g := newGuestsOn(t, link, media, name)[name]
	t.Cleanup(func() {
		if t.Failed() {
			g.must("tail -n 25 /var/log/pods/*/*/*.log || true")
		}
	})
	g.must(fmt.Sprint("bash node.sh ", g.number))
	g.must("ctr -n k8s.io images tag $(ctr -n k8s.io images list -q | grep ^localhost/etch:) " + kubeadmImage(t))
	return g
}

func newNodeCluster(t *testing.T, m1 *guest) *nodeCluster {
	c := &nodeCluster{t: t, dir: t.TempDir(), m1: m1}
	// Pods and Services.
	harness.OnHost(t, "ip", "route", "replace", "10.0.0.0/8", "via", m1.address())
	t.Cleanup(func() {
		if t.Failed() {
			printed, _ := c.run("tail -n 10 *.log; kubectl get nodes,pods,pvc -A -o wide; kubectl events -A | tail -n 40")
			t.Log(printed)
		}
		c.stopControlPlane()
	})
	return c
}

// copyCredentials fetches the certificates and the kubeconfig that kubeadm has made.
func (c *nodeCluster) copyCredentials() {
	encoded, _ := c.m1.run("tar c -C /etc/kubernetes pki super-admin.conf | base64")
	harness.File(c.t, c.dir, "credentials", encoded)
	c.must("base64 -d credentials | tar x")
}

func (c *nodeCluster) startControlPlane() {
	const client = " --kubeconfig=super-admin.conf --leader-elect=false --secure-port=0"
	c.start(`kube-apiserver --advertise-address=10.0.0.10 --service-cluster-ip-range=10.96.0.0/12
		--etcd-servers=https://10.0.0.11:2379 --etcd-cafile=pki/etcd/ca.crt
		--etcd-certfile=pki/apiserver-etcd-client.crt --etcd-keyfile=pki/apiserver-etcd-client.key
		--tls-cert-file=pki/apiserver.crt --tls-private-key-file=pki/apiserver.key --client-ca-file=pki/ca.crt
		--kubelet-client-certificate=pki/apiserver-kubelet-client.crt --kubelet-client-key=pki/apiserver-kubelet-client.key
		--kubelet-preferred-address-types=InternalIP --authorization-mode=Node,RBAC --enable-bootstrap-token-auth
		--service-account-issuer=https://kubernetes.default.svc --service-account-key-file=pki/sa.pub
		--service-account-signing-key-file=pki/sa.key --enable-priority-and-fairness=false
		--etcd-readycheck-timeout=1m --etcd-healthcheck-timeout=1m --etcd-count-metric-poll-period=0`)
	c.await("kubectl get --raw /readyz", "ok")
	c.start(`kube-controller-manager --root-ca-file=pki/ca.crt --node-monitor-grace-period=10m
		--controllers=statefulset,job,endpointslice,disruption,garbagecollector,serviceaccount,root-ca-cert-publisher
		--controllers=persistentvolume-binder,pvc-protection,nodelifecycle,bootstrapsigner,csrapproving,csrsigning
		--cluster-signing-cert-file=pki/ca.crt --cluster-signing-key-file=pki/ca.key` + client)
	c.start("kube-scheduler" + client)
	// With the cache, the name of a new pod can resolve to the address of the old one.
	harness.File(c.t, c.dir, "Corefile", `. {
		kubernetes cluster.local in-addr.arpa {
			kubeconfig super-admin.conf
			ttl 30
		}
		cache 30
	}`)
	c.start("coredns")
}

// start runs a program of the control plane.
func (c *nodeCluster) start(line string) {
	words := strings.Fields(line)
	log := harness.OK[*os.File](c.t)(os.Create(filepath.Join(c.dir, words[0]+".log")))
	defer log.Close()
	command := c.command(context.Background(), words...)
	command.Stdout, command.Stderr = log, log
	harness.Fine(c.t, command.Start())
	c.controlPlane = append(c.controlPlane, command)
}

func (c *nodeCluster) stopControlPlane() {
	for _, command := range c.controlPlane {
		command.Process.Kill()
		command.Wait()
	}
	c.controlPlane = nil
}

func (c *nodeCluster) command(ctx context.Context, words ...string) *exec.Cmd {
	command := exec.CommandContext(ctx, words[0], words[1:]...)
	command.Dir, command.WaitDelay = c.dir, time.Second
	command.Env = []string{"PATH=" + os.Getenv("PATH"), "HOME=" + c.dir, "KUBECONFIG=super-admin.conf"}
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return command
}

// run runs a shell command outside of the machines, as the cluster's administrator.
func (c *nodeCluster) run(line string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*guestPatience)
	defer cancel()
	printed, err := c.command(ctx, "bash", "-o", "pipefail", "-c", line).CombinedOutput()
	return strings.TrimSpace(string(printed)), err
}

// must returns the output of a command that has to succeed.
func (c *nodeCluster) must(line string) string {
	c.t.Helper()
	printed, err := c.run(line)
	c.t.Logf("%s\n%s", line, printed)
	harness.Fine(c.t, err)
	return printed
}

// await repeats a command until it succeeds with exactly this output.
func (c *nodeCluster) await(line, want string) {
	c.t.Helper()
	c.retry(line, func() error {
		if printed, err := c.run(line); err != nil || printed != want {
			return fmt.Errorf("it printed %q, not %q (%v)", printed, want, err)
		}
		return nil
	})
	c.t.Logf("%s\n%s", line, want)
}

// retry polls slowly, since each try takes time from the emulated processor.
func (c *nodeCluster) retry(what string, try func() error) {
	c.t.Helper()
	if err := harness.RepeatFor(guestPatience, 3*time.Second, try); err != nil {
		c.t.Fatalf("%s: %v", what, err)
	}
}
