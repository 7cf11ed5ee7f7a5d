package harness

// Kubernetes' real API server and controllers, with etch as their store. Not here: running pods (packaging/harness_kubelet_test.go).

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

const KubeToken = "test-token"

// newestKubernetes is the release that the module in the directory kubernetes pins.
const newestKubernetes = "1.38"

// ApiServer is a running kube-apiserver.
type ApiServer struct {
	URL, Config string
	Client      *http.Client
	Log         *Log
	cmd         *exec.Cmd
}

// Daemon runs a program of .ci/setup until the test ends.
func Daemon(t testing.TB, dir string, env []string, program string, args ...string) *Log {
	t.Helper()
	log := &Log{}
	startDaemon(t, dir, env, log, Installed(t, program), args)
	return log
}

func startDaemon(t testing.TB, dir string, env []string, log *Log, path string, args []string) *exec.Cmd {
	t.Helper()
	cmd := exec.Command(path, args...)
	cmd.Dir, cmd.Env, cmd.Stdout, cmd.Stderr = dir, append([]string{"TMPDIR=" + dir}, env...), log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	Fine(t, cmd.Start())
	t.Cleanup(func() { cmd.Process.Kill(); cmd.Wait() })
	return cmd
}

// StartAPIServer starts the API server of .ci/setup, which keeps its objects in the store with this URL.
func StartAPIServer(t testing.TB, storeURL string, flags ...string) *ApiServer {
	t.Helper()
	return startAPIServer(t, Installed(t, "kube-apiserver"), storeURL, flags)
}

var buildNewestAPIServer = sync.OnceValue(func() error {
	return BuildIn("kubernetes", OldBin, "kube-apiserver", "k8s.io/kubernetes/cmd/kube-apiserver")
})

// StartNewestAPIServer is StartAPIServer with the newest Kubernetes, which it builds if need be. The build takes minutes, so
// list the test in kubernetes_tests of .ci/steps.sh. The controllers of StartControllers are too old for this API server.
func StartNewestAPIServer(t testing.TB, storeURL string, flags ...string) *ApiServer {
	t.Helper()
	Fine(t, buildNewestAPIServer())
	k := startAPIServer(t, filepath.Join(OldBin, "kube-apiserver"), storeURL, flags)
	var version struct{ Major, Minor string }
	if Fine(t, k.Call("GET", "/version", nil, &version)); version.Major+"."+version.Minor != newestKubernetes {
		t.Fatalf("the API server has version %+v, not %s", version, newestKubernetes)
	}
	return k
}

func startAPIServer(t testing.TB, program, storeURL string, flags []string) *ApiServer {
	t.Helper()
	dir, port := t.TempDir(), FreePort(t)
	id := NewAuthority(t, "kubernetes").Sign(t, "api-server", nil)
	k := &ApiServer{URL: fmt.Sprint("https://127.0.0.1:", port), Client: &http.Client{
		Timeout: Patience, Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, MaxIdleConnsPerHost: 32},
	}}
	k.Log = &Log{}
	k.cmd = startDaemon(t, dir, nil, k.Log, program, append([]string{
		"--etcd-servers=" + storeURL, "--bind-address=127.0.0.1", "--advertise-address=127.0.0.1",
		"--endpoint-reconciler-type=none", fmt.Sprint("--secure-port=", port), "--service-cluster-ip-range=10.96.0.0/16",
		"--tls-cert-file=" + id.Cert, "--tls-private-key-file=" + id.Key, "--service-account-issuer=https://kubernetes.test",
		"--service-account-key-file=" + id.Cert, "--service-account-signing-key-file=" + id.Key,
		"--token-auth-file=" + File(t, dir, "tokens", KubeToken+",admin,admin,system:masters\n"),
		"--disable-admission-plugins=StorageObjectInUseProtection", "--enable-priority-and-fairness=false",
	}, flags...))
	k.Config = File(t, dir, "kubeconfig", fmt.Sprintf(`{"apiVersion": "v1", "kind": "Config", "current-context": "test",
		"clusters": [{"name": "test", "cluster": {"server": %q, "insecure-skip-tls-verify": true}}],
		"users": [{"name": "test", "user": {"token": %q}}],
		"contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}]}`, k.URL, KubeToken))
	k.awaitReady(t)
	return k
}

// Restart kills the API server, and starts it again with the same flags and log.
func (k *ApiServer) Restart(t testing.TB) {
	t.Helper()
	Fine(t, k.cmd.Process.Kill())
	k.cmd.Wait()
	k.cmd = startDaemon(t, k.cmd.Dir, nil, k.Log, k.cmd.Path, k.cmd.Args[1:])
	k.awaitReady(t)
}

func (k *ApiServer) awaitReady(t testing.TB) {
	t.Helper()
	Settles(t, "the API server is ready", func() error {
		if err := k.Call("GET", "/readyz", nil, nil); err != nil {
			return fmt.Errorf("%w\n%s", err, k.Log.Tail())
		}
		return nil
	})
}

// Settles is `until` for the pace of Kubernetes.
func Settles(t testing.TB, what string, try func() error) {
	t.Helper()
	if err := RepeatFor(4*Patience, 300*time.Millisecond, try); err != nil {
		t.Fatalf("%s: %v", what, err)
	}
}

// StartControllers starts those that a Deployment, a Job and a Service need, and the further controllers.
func (k *ApiServer) StartControllers(t testing.TB, further ...string) {
	controllers := append([]string{"deployment,replicaset,job,endpoint,garbagecollector,serviceaccount"}, further...)
	Daemon(t, t.TempDir(), nil, "kube-controller-manager", "--kubeconfig="+k.Config, "--leader-elect=false", "--secure-port=0",
		"--kube-api-qps=200", "--controllers="+strings.Join(controllers, ","))
}

// StatefulSetController returns the program of the directory kubernetes/statefulset, which it builds if need be.
func StatefulSetController(t testing.TB) string {
	t.Helper()
	const name = "statefulset-controller"
	Fine(t, BuildIn("kubernetes", OldBin, name, "./statefulset"))
	return filepath.Join(OldBin, name)
}

// StartKubernetesForChart starts an API server and controllers that treat a StatefulSet as Kubernetes 1.37 and later do.
func StartKubernetesForChart(t testing.TB) *ApiServer {
	t.Helper()
	k := StartAPIServer(t, "http://"+StartServer(t, "etch").Endpoint(), "--feature-gates=MaxUnavailableStatefulSet=true")
	k.StartControllers(t)
	Daemon(t, t.TempDir(), nil, StatefulSetController(t), "--kubeconfig="+k.Config)
	return k
}

// HTTPStatus is the error that Call wraps if a response has no status of success.
type HTTPStatus int

func (s HTTPStatus) Error() string { return fmt.Sprint(int(s), " ", http.StatusText(int(s))) }

// Call sends a request. The body is JSON as a string, or a value. A *string receives the response as text.
func (k *ApiServer) Call(method, path string, body, into any) error {
	sent, isText := body.(string)
	if !isText && body != nil {
		encoded, err := json.Marshal(body)
		if sent = string(encoded); err != nil {
			return err
		}
	}
	request, err := http.NewRequest(method, k.URL+path, strings.NewReader(sent))
	if err != nil {
		return err
	}
	request.Header = http.Header{"Authorization": {"Bearer " + KubeToken}, "Content-Type": {"application/json"}}
	if strings.Contains(path, "?fieldManager=") {
		request.Header.Set("Content-Type", "application/apply-patch+yaml")
	} else if method == http.MethodPatch {
		request.Header.Set("Content-Type", "application/merge-patch+json")
	}
	response, err := k.Client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	answer, err := io.ReadAll(response.Body)
	switch {
	case err != nil:
		return fmt.Errorf("%s %s: %s: %w", method, path, response.Status, err)
	case response.StatusCode >= 300:
		return fmt.Errorf("%s %s: %w: %s", method, path, HTTPStatus(response.StatusCode), answer)
	case into == nil:
		return nil
	}
	if text, wantsText := into.(*string); wantsText {
		*text = string(answer)
		return nil
	}
	decoder := json.NewDecoder(bytes.NewReader(answer))
	decoder.UseNumber()
	return decoder.Decode(into)
}

// Define adds a custom resource that takes any fields.
func (k *ApiServer) Define(t testing.TB, group, kind string) {
	t.Helper()
	plural := strings.ToLower(kind) + "s"
	Fine(t, k.Call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", fmt.Sprintf(`{
		"metadata": {"name": "%[2]s.%[1]s"},
		"spec": {"group": %[1]q, "scope": "Namespaced", "names": {"plural": %[2]q, "kind": %[3]q}, "versions": [{"name": "v1",
			"served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}]}
	}`, group, plural, kind), nil))
	Settles(t, kind+" is served", func() error { return k.Call("GET", "/apis/"+group+"/v1/"+plural, nil, nil) })
}

// Helm runs Helm, with the API server of a kubeconfig file or without any.
func Helm(t testing.TB, config string, args ...string) (string, error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 5*Patience)
	defer cancel()
	cmd := exec.CommandContext(ctx, Installed(t, "helm"), args...)
	cmd.Env = []string{"HOME=" + t.TempDir(), "KUBECONFIG=" + config}
	out, err := cmd.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("helm %s: %w\n%s", strings.Join(args, " "), err, out)
	}
	return string(out), err
}

var Chart = filepath.Join(Repository, "packaging", "chart")
