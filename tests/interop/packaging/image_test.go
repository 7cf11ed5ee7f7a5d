package packaging

// The container image takes the place of etcd's: it says the same of itself, and the tools that run etcd from its image run
// ours, with their own command lines and probes, and see the same.

import (
	"crypto/x509"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"etch.test/interop/harness"
)

// imageArchive names a file with an image. Without it the test makes one of the program that all tests use.
const imageArchive = "ETCH_IMAGE"

// officialDefaults are those of etcd's image.
var officialDefaults = imageDefaults{
	User: "0", WorkingDir: "/var/lib/etcd/", Cmd: []string{"/usr/local/bin/etcd"},
	Env:          []string{"PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt"},
	ExposedPorts: map[string]struct{}{"2379/tcp": {}, "2380/tcp": {}},
}

// authorities is where clients find whom to trust.
const authorities = "etc/ssl/certs/ca-certificates.crt"

// hasImage runs the test again in namespaces of its own, with an image in imageArchive. It is true only there.
func hasImage(t *testing.T) bool {
	if os.Getenv(harness.Inside) == "" {
		t.Parallel()
		if os.Getuid() != 0 {
			t.Skip("only root can be several users")
		}
		archive := os.Getenv(imageArchive)
		if archive == "" {
			archive = packImage(t)
		}
		harness.Apart(t, imageArchive+"="+archive)
		return false
	}
	return harness.HasOwnNames(t)
}

func TestImage(t *testing.T) {
	if !hasImage(t) {
		return
	}
	harness.Zone{}.Serve(t)
	image := unpackImage(t, os.Getenv(imageArchive))
	if !reflect.DeepEqual(image.Config, officialDefaults) {
		t.Errorf("the image says %+v, etcd's %+v", image.Config, officialDefaults)
	}
	if !x509.NewCertPool().AppendCertsFromPEM(harness.OK[[]byte](t)(os.ReadFile(filepath.Join(image.root, authorities)))) {
		t.Error("the image has no authorities")
	}
	lent := t.TempDir()
	c := container{Root: image.root, Dir: image.Config.WorkingDir, Env: image.Config.Env, Args: image.Config.Cmd, Volumes: map[string]string{
		"/etc/hosts":       harness.File(t, lent, "hosts", "127.0.0.1 localhost\n::1 localhost\n"),
		"/etc/resolv.conf": harness.File(t, lent, "resolv.conf", "search default.svc.cluster.local svc.cluster.local cluster.local\nnameserver 127.0.0.1\noptions ndots:5\n"),
	}}
	for _, tool := range []struct {
		name string
		run  func(*testing.T, container, string) []string
	}{
		{"kubeadm", kubeadm}, {"etcd-operator", etcdOperator}, {"kOps", kOps}, {"Talos", talos}, {"signals", firstProcess},
	} {
		t.Run(tool.name, func(t *testing.T) {
			ours, official := c.clone(), c.clone()
			for _, name := range []string{"etcd", "etcdctl", "etcdutl"} {
				official.Volumes["/usr/local/bin/"+name] = harness.Programs[name]
			}
			want, got := tool.run(t, official, t.TempDir()), tool.run(t, ours, t.TempDir())
			if !slices.Equal(want, got) {
				t.Errorf("etcd: %q\netch: %q", want, got)
			}
		})
	}
	t.Run("any user", func(t *testing.T) { anyUser(t, c.clone()) })
	t.Run("orphans", func(t *testing.T) { orphans(t, c.clone()) })
	// Only one of the two images has it.
	if _, err := os.Stat(filepath.Join(image.root, "bin", "sh")); err == nil {
		if said := c.run(t, "/bin/sh", "-c", "which etcdctl && id -u"); said != "/usr/local/bin/etcdctl\n0 (exit status 0)" {
			t.Errorf("the shell says %q", said)
		}
	}
}

func packImage(t testing.TB) string {
	t.Helper()
	dir := t.TempDir()
	pack := exec.Command("cargo", "xtask", "dist", "--bin", harness.Programs["etch"], "--out", dir)
	pack.Dir = filepath.Join("..", "..")
	if out, err := pack.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	return harness.OK[[]string](t)(filepath.Glob(filepath.Join(dir, "*-image.tar")))[0]
}

// path finds a command as a runtime does, by the PATH of the image.
func (c container) path(t testing.TB, name string) string {
	t.Helper()
	at := slices.IndexFunc(c.Env, func(variable string) bool { return strings.HasPrefix(variable, "PATH=") })
	for _, dir := range filepath.SplitList(strings.TrimPrefix(c.Env[at], "PATH=")) {
		if _, err := os.Stat(filepath.Join(c.Root, dir, name)); err == nil {
			return filepath.Join(dir, name)
		}
	}
	t.Fatalf("no %s in the image's PATH", name)
	return ""
}

// own makes a directory for one user.
func own(t testing.TB, dir string, user int) string {
	t.Helper()
	harness.Fine(t, os.MkdirAll(dir, 0o700))
	harness.Fine(t, os.Chown(dir, user, user))
	return dir
}

// pki fills a directory of one user with the certificates that a tool makes, by the names that it gives them: the authority,
// and others with their keys.
func pki(t testing.TB, dir string, user int, ca *harness.Authority, names ...string) {
	t.Helper()
	own(t, dir, user)
	files := map[string]string{"ca.crt": ca.File}
	for _, name := range names {
		id := ca.Sign(t, name, nil)
		files[name+".crt"], files[name+".key"] = id.Cert, id.Key
	}
	for name, file := range files {
		content := harness.OK[[]byte](t)(os.ReadFile(file))
		harness.Fine(t, os.WriteFile(filepath.Join(dir, name), content, 0o400))
		harness.Fine(t, os.Chown(filepath.Join(dir, name), user, user))
	}
}

// pageOf gives the status and the body of a page.
func pageOf(t testing.TB, url string) string {
	t.Helper()
	r := harness.OK[*http.Response](t)(http.Get(url))
	defer r.Body.Close()
	return fmt.Sprintf("%s: %s %s", url, r.Status, harness.OK[[]byte](t)(io.ReadAll(r.Body)))
}

// kubeadm's static pod: by name, as root, with probes on the port for metrics. Older ones ask /health. People run etcdctl in it.
func kubeadm(t *testing.T, c container, dir string) []string {
	const pkiDir = "/etc/kubernetes/pki/etcd"
	c.Volumes["/var/lib/etcd"], c.Volumes[pkiDir] = own(t, filepath.Join(dir, "data"), 0), filepath.Join(dir, "pki")
	pki(t, filepath.Join(dir, "pki"), 0, harness.NewAuthority(t, "etcd-ca"), "server", "peer", "healthcheck-client")
	c.Args = []string{
		c.path(t, "etcd"),
		"--advertise-client-urls=https://127.0.0.11:2379",
		"--cert-file=" + pkiDir + "/server.crt",
		"--client-cert-auth=true",
		"--data-dir=/var/lib/etcd",
		"--feature-gates=InitialCorruptCheck=true",
		"--initial-advertise-peer-urls=https://127.0.0.11:2380",
		"--initial-cluster=node-1=https://127.0.0.11:2380",
		"--key-file=" + pkiDir + "/server.key",
		"--listen-client-urls=https://127.0.0.1:2379,https://127.0.0.11:2379",
		"--listen-metrics-urls=http://127.0.0.1:2381",
		"--listen-peer-urls=https://127.0.0.11:2380",
		"--name=node-1",
		"--peer-cert-file=" + pkiDir + "/peer.crt",
		"--peer-client-cert-auth=true",
		"--peer-key-file=" + pkiDir + "/peer.key",
		"--peer-trusted-ca-file=" + pkiDir + "/ca.crt",
		"--snapshot-count=10000",
		"--trusted-ca-file=" + pkiDir + "/ca.crt",
		"--watch-progress-notify-interval=5s",
	}
	server := c.start(t)
	server.ready(t)
	heard := []string{}
	for _, page := range []string{"/readyz", "/livez", "/health?exclude=NOSPACE&serializable=true", "/health?serializable=false"} {
		heard = append(heard, pageOf(t, "http://127.0.0.1:2381"+page))
	}
	ctl := []string{c.path(t, "etcdctl"), "--cacert=" + pkiDir + "/ca.crt", "--cert=" + pkiDir + "/healthcheck-client.crt", "--key=" + pkiDir + "/healthcheck-client.key"}
	heard = append(heard, c.run(t, append(ctl, "put", "a", "b")...), c.run(t, append(ctl, "get", "a")...))
	// The machine's authorities may take the place of the image's; then the flag is not needed.
	c.Volumes["/"+authorities] = filepath.Join(dir, "pki", "ca.crt")
	heard = append(heard, c.run(t, append(slices.Delete(ctl, 1, 2), "--endpoints=https://localhost:2379", "get", "a")...))
	return append(heard, server.end(t, syscall.SIGTERM))
}

// etcdOperator's pod has names that only DNS knows, and settings in variables.
func etcdOperator(t *testing.T, c container, dir string) []string {
	const host = "example-0.example.default.svc.cluster.local"
	c.Volumes["/var/lib/etcd"] = own(t, filepath.Join(dir, "data"), 0)
	c.Env = append(slices.Clone(c.Env), "POD_NAME=example-0", "POD_NAMESPACE=default",
		"ETCD_INITIAL_CLUSTER_STATE=new", "ETCD_INITIAL_CLUSTER=example-0=http://"+host+":2380", "ETCD_DATA_DIR=/var/lib/etcd")
	c.Args = []string{
		"/usr/local/bin/etcd", "--name=example-0", "--listen-peer-urls=http://0.0.0.0:2380", "--listen-client-urls=http://0.0.0.0:2379",
		"--initial-advertise-peer-urls=http://" + host + ":2380", "--advertise-client-urls=http://" + host + ":2379",
	}
	server := c.start(t)
	server.ready(t)
	client := harness.OK[*clientv3.Client](t)(clientv3.New(clientv3.Config{Endpoints: []string{"http://" + host + ":2379"}, DialTimeout: harness.Patience, Logger: zap.NewNop()}))
	defer client.Close()
	members := harness.OK[*clientv3.MemberListResponse](t)(client.MemberList(harness.Timeout()))
	health := harness.OK[*clientv3.GetResponse](t)(client.Get(harness.Timeout(), "health"))
	return []string{fmt.Sprint(members.Members, health.Header.Revision), server.end(t, syscall.SIGTERM)}
}

// kOps has the image mounted into the container of its etcd-manager, and runs the programs there, with no variables but
// etcd's, not even PATH. The members' names are in /etc/hosts.
func kOps(t *testing.T, c container, dir string) []string {
	const bin = "/opt/etcd-v3.7.5/usr/local/bin/"
	image := c
	c = container{Root: own(t, filepath.Join(dir, "manager"), 0), Dir: "/", Volumes: map[string]string{
		"/etc/hosts":       harness.File(t, dir, "hosts", "127.0.0.1 localhost etcd-a.internal.example.test\n"),
		"/mnt":             own(t, filepath.Join(dir, "volume"), 0),
		"/opt/etcd-v3.7.5": image.Root,
	}}
	for target, source := range image.Volumes {
		if strings.HasPrefix(target, "/usr") {
			c.Volumes["/opt/etcd-v3.7.5"+target] = source
		}
	}
	ca := harness.NewAuthority(t, "etcd-ca")
	pki(t, filepath.Join(dir, "volume", "pki"), 0, ca, "me", "server")
	const cluster = "etcd-a=https://etcd-a.internal.example.test:2380"
	c.Env = []string{
		"ETCD_DATA_DIR=/mnt/data", "ETCD_LOGGER=zap", "ETCD_LOG_OUTPUTS=stdout", "ETCD_STRICT_RECONFIG_CHECK=true",
		"ETCD_LISTEN_PEER_URLS=https://0.0.0.0:2380", "ETCD_LISTEN_CLIENT_URLS=https://0.0.0.0:4001",
		"ETCD_ADVERTISE_CLIENT_URLS=https://etcd-a.internal.example.test:4001",
		"ETCD_INITIAL_ADVERTISE_PEER_URLS=https://etcd-a.internal.example.test:2380",
		"ETCD_INITIAL_CLUSTER_STATE=new", "ETCD_NAME=etcd-a", "ETCD_INITIAL_CLUSTER_TOKEN=token", "ETCD_INITIAL_CLUSTER=" + cluster,
		"ETCD_PEER_CLIENT_CERT_AUTH=true", "ETCD_PEER_TRUSTED_CA_FILE=/mnt/pki/ca.crt", "ETCD_PEER_CERT_FILE=/mnt/pki/me.crt", "ETCD_PEER_KEY_FILE=/mnt/pki/me.key",
		"ETCD_CLIENT_CERT_AUTH=true", "ETCD_TRUSTED_CA_FILE=/mnt/pki/ca.crt", "ETCD_CERT_FILE=/mnt/pki/server.crt", "ETCD_KEY_FILE=/mnt/pki/server.key",
	}
	c.Args = []string{bin + "etcd"}
	server := c.start(t)
	server.ready(t)
	client := harness.OK[*clientv3.Client](t)(clientv3.New(clientv3.Config{
		Endpoints: []string{"https://127.0.0.1:4001"}, DialTimeout: harness.Patience, Logger: zap.NewNop(), TLS: ca.TLSConfig(t, ca.Sign(t, "manager", nil)),
	}))
	defer client.Close()
	harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "a", "b"))
	backup := harness.OK[io.ReadCloser](t)(client.Snapshot(harness.Timeout()))
	harness.Fine(t, os.WriteFile(filepath.Join(dir, "volume", "backup"), harness.OK[[]byte](t)(io.ReadAll(backup)), 0o600))
	heard := []string{server.end(t, syscall.SIGKILL)}

	harness.Fine(t, os.RemoveAll(filepath.Join(dir, "volume", "data")))
	restore := c
	restore.Env = nil
	said := restore.run(t, bin+"etcdutl", "snapshot", "restore", "/mnt/backup", "--name", "etcd-a", "--initial-cluster", cluster, "--initial-cluster-token", "token",
		"--initial-advertise-peer-urls", "https://etcd-a.internal.example.test:2380", "--data-dir", "/mnt/data")
	heard = append(heard, said[strings.LastIndex(said, "("):])
	c.Args = append(c.Args, "--force-new-cluster")
	server = c.start(t)
	server.ready(t)
	kept := harness.OK[*clientv3.GetResponse](t)(client.Get(harness.Timeout(), "a"))
	return append(heard, fmt.Sprint(kept.Kvs), server.end(t, syscall.SIGKILL))
}

// talos runs etcd as a user of its own.
func talos(t *testing.T, c container, dir string) []string {
	const pkiDir, user = "/system/secrets/etcd", 60
	c.User = user
	c.Volumes["/var/lib/etcd"], c.Volumes[pkiDir] = own(t, filepath.Join(dir, "data"), user), filepath.Join(dir, "pki")
	ca := harness.NewAuthority(t, "etcd")
	pki(t, filepath.Join(dir, "pki"), user, ca, "server", "peer")
	c.Args = []string{
		"/usr/local/bin/etcd",
		"--advertise-client-urls=https://127.0.0.1:2379",
		"--auto-tls=false",
		"--cert-file=" + pkiDir + "/server.crt",
		"--client-cert-auth=true",
		"--data-dir=/var/lib/etcd",
		"--feature-gates=InitialCorruptCheck=true",
		"--feature-gates=CompactHashCheck=true",
		"--initial-advertise-peer-urls=https://127.0.0.1:2380",
		"--initial-cluster=talos-1=https://127.0.0.1:2380",
		"--initial-cluster-state=new",
		"--key-file=" + pkiDir + "/server.key",
		"--listen-client-http-urls=https://0.0.0.0:2383",
		"--listen-client-urls=https://0.0.0.0:2379",
		"--listen-peer-urls=https://0.0.0.0:2380",
		"--name=talos-1",
		"--peer-auto-tls=false",
		"--peer-cert-file=" + pkiDir + "/peer.crt",
		"--peer-client-cert-auth=true",
		"--peer-key-file=" + pkiDir + "/peer.key",
		"--peer-trusted-ca-file=" + pkiDir + "/ca.crt",
		"--tls-min-version=TLS1.3",
		"--trusted-ca-file=" + pkiDir + "/ca.crt",
		"--watch-progress-notify-interval=5s",
	}
	server := c.start(t)
	server.ready(t)
	config := ca.TLSConfig(t, ca.Sign(t, "admin", nil))
	client := harness.OK[*clientv3.Client](t)(clientv3.New(clientv3.Config{Endpoints: []string{"https://127.0.0.1:2379"}, DialTimeout: harness.Patience, Logger: zap.NewNop(), TLS: config}))
	defer client.Close()
	health := harness.OK[*clientv3.GetResponse](t)(client.Get(harness.Timeout(), "health"))
	web := http.Client{Transport: &http.Transport{TLSClientConfig: config}}
	r := harness.OK[*http.Response](t)(web.Get("https://127.0.0.1:2383/metrics"))
	defer r.Body.Close()
	heard := []string{fmt.Sprint(health.Header.Revision), r.Status}
	for line := range strings.SplitSeq(string(harness.OK[[]byte](t)(io.ReadAll(r.Body))), "\n") {
		if strings.HasPrefix(line, "etcd_server_feature_enabled{") {
			heard = append(heard, line)
		}
	}
	return append(heard, server.end(t, syscall.SIGTERM))
}

// firstProcess sends signals to servers that serve, and to one that waits for the rest of its cluster; and to a tool.
func firstProcess(t *testing.T, c container, dir string) []string {
	c.Volumes["/var/lib/etcd"] = own(t, filepath.Join(dir, "data"), 0)
	heard := []string{}
	for _, sig := range []syscall.Signal{syscall.SIGTERM, syscall.SIGINT, syscall.SIGHUP, syscall.SIGQUIT} {
		c.Args = []string{"/usr/local/bin/etcd"}
		server := c.start(t)
		server.ready(t)
		// This one ends nothing.
		server.cmd.Process.Signal(syscall.SIGUSR1)
		pageOf(t, "http://127.0.0.1:2379/health")
		watch := c
		watch.Args = []string{"/usr/local/bin/etcdctl", "watch", "a"}
		tool := watch.start(t)
		client := harness.OK[*clientv3.Client](t)(clientv3.New(clientv3.Config{Endpoints: []string{"127.0.0.1:2379"}, DialTimeout: harness.Patience, Logger: zap.NewNop()}))
		harness.Until(t, "a watch", func() error {
			harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "a", "b"))
			if said := tool.log.String(); !strings.Contains(said, "PUT") {
				return fmt.Errorf("it says %q", said)
			}
			return nil
		})
		client.Close()
		heard = append(heard, fmt.Sprintf("%v: etcdctl %s, etcd %s", sig, tool.end(t, sig), server.end(t, sig)))
	}
	harness.Fine(t, os.RemoveAll(filepath.Join(dir, "data", "default.etcd")))
	c.Args = []string{"/usr/local/bin/etcd", "--initial-cluster=default=http://localhost:2380,other=http://localhost:2382"}
	server := c.start(t)
	server.says(t, "starting local member")
	return append(heard, "waiting: "+server.end(t, syscall.SIGTERM))
}

// anyUser runs the image as it is, but as a user that it does not know, on a new volume: that has the mode of the image's own
// directory.
func anyUser(t *testing.T, c container) {
	volume := t.TempDir()
	harness.Fine(t, os.Chmod(volume, harness.OK[os.FileInfo](t)(os.Stat(filepath.Join(c.Root, c.Dir))).Mode()))
	c.User, c.Volumes[strings.TrimSuffix(c.Dir, "/")] = 12345, volume
	server := c.start(t)
	server.ready(t)
	if said := server.end(t, syscall.SIGTERM); said != "exit status 0" {
		t.Error(said)
	}
	harness.OK[os.FileInfo](t)(os.Stat(filepath.Join(volume, "default.etcd", "member")))
}

// orphans leaves a process to the first one of a container, which is none of its parent's making: it must not stay in the table
// of processes when it has ended.
func orphans(t *testing.T, c container) {
	c.Volumes["/var/lib/etcd"] = t.TempDir()
	server := c.start(t)
	server.ready(t)
	pid := fmt.Sprint(server.cmd.Process.Pid)
	children := func() string {
		return strings.TrimSpace(string(harness.OK[[]byte](t)(os.ReadFile("/proc/" + pid + "/task/" + pid + "/children"))))
	}
	// The inner shell ends at once, and its child later. That must not hold the output, whose end is waited for.
	out, err := exec.Command("nsenter", "--target="+pid, "--pid", "sh", "-c", "sh -c 'sleep 10 >/dev/null 2>&1 & echo $!'").CombinedOutput()
	if err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	// The shell knows it by its id in the container, which is the last one here.
	orphan := children()
	if status, err := os.ReadFile("/proc/" + orphan + "/status"); err != nil || !regexp.MustCompile(`(?m)^NSpid:.*\t`+string(out)).Match(status) {
		t.Fatalf("the first process has the children %q, not the orphan %s: %v\n%s", orphan, out, err, status)
	}
	harness.Until(t, "the first process has no children", func() error {
		if left := children(); left != "" {
			return fmt.Errorf("children: %s", left)
		}
		return nil
	})
}
