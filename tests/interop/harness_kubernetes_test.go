package interop

// Kubernetes' real API server and controllers, with etch as their store. Not here: running pods (harness_kubelet_test.go).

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
	"syscall"
	"testing"
	"time"
)

const kubeToken = "test-token"

// apiServer is a running kube-apiserver.
type apiServer struct {
	url, config string
	client      *http.Client
	log         *Log
}

// daemon runs a program of .ci/setup until the test ends.
func daemon(t testing.TB, dir string, env []string, program string, args ...string) *Log {
	t.Helper()
	cmd, log := exec.Command(installed(t, program), args...), &Log{}
	cmd.Dir, cmd.Env, cmd.Stdout, cmd.Stderr = dir, append([]string{"TMPDIR=" + dir}, env...), log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	fine(t, cmd.Start())
	t.Cleanup(func() { cmd.Process.Kill(); cmd.Wait() })
	return log
}

// startKubernetes starts an API server that keeps its objects in this store.
func startKubernetes(t testing.TB, store *Server, flags ...string) *apiServer {
	t.Helper()
	return startAPIServer(t, "http://"+store.Endpoint(), flags...)
}

// startAPIServer starts an API server that keeps its objects in the store with this URL.
func startAPIServer(t testing.TB, storeURL string, flags ...string) *apiServer {
	t.Helper()
	dir, port := t.TempDir(), freePort(t)
	id := newAuthority(t, "kubernetes").sign(t, "api-server", nil)
	k := &apiServer{url: fmt.Sprint("https://127.0.0.1:", port), client: &http.Client{
		Timeout: patience, Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, MaxIdleConnsPerHost: 32},
	}}
	k.log = daemon(t, dir, nil, "kube-apiserver", append([]string{
		"--etcd-servers=" + storeURL, "--bind-address=127.0.0.1", "--advertise-address=127.0.0.1",
		"--endpoint-reconciler-type=none", fmt.Sprint("--secure-port=", port), "--service-cluster-ip-range=10.96.0.0/16",
		"--tls-cert-file=" + id.cert, "--tls-private-key-file=" + id.key, "--service-account-issuer=https://kubernetes.test",
		"--service-account-key-file=" + id.cert, "--service-account-signing-key-file=" + id.key,
		"--token-auth-file=" + file(t, dir, "tokens", kubeToken+",admin,admin,system:masters\n"),
		"--disable-admission-plugins=StorageObjectInUseProtection", "--enable-priority-and-fairness=false",
	}, flags...)...)
	k.config = file(t, dir, "kubeconfig", fmt.Sprintf(`{"apiVersion": "v1", "kind": "Config", "current-context": "test",
		"clusters": [{"name": "test", "cluster": {"server": %q, "insecure-skip-tls-verify": true}}],
		"users": [{"name": "test", "user": {"token": %q}}],
		"contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}]}`, k.url, kubeToken))
	settles(t, "the API server is ready", func() error {
		if err := k.call("GET", "/readyz", nil, nil); err != nil {
			return fmt.Errorf("%w\n%s", err, k.log.Tail())
		}
		return nil
	})
	return k
}

// settles is `until` for the pace of Kubernetes.
func settles(t testing.TB, what string, try func() error) {
	t.Helper()
	if err := repeatFor(4*patience, 300*time.Millisecond, try); err != nil {
		t.Fatalf("%s: %v", what, err)
	}
}

// startControllers starts those that a StatefulSet, a Job and a Service need, and the further controllers.
func (k *apiServer) startControllers(t testing.TB, further ...string) {
	controllers := append([]string{"statefulset,deployment,replicaset,job,endpoint,garbagecollector,serviceaccount"}, further...)
	daemon(t, t.TempDir(), nil, "kube-controller-manager", "--kubeconfig="+k.config, "--leader-elect=false", "--secure-port=0",
		"--kube-api-qps=200", "--controllers="+strings.Join(controllers, ","))
}

// call sends a request. The body is JSON as a string, or a value. A *string receives the response as text.
func (k *apiServer) call(method, path string, body, into any) error {
	sent, isText := body.(string)
	if !isText && body != nil {
		encoded, err := json.Marshal(body)
		if sent = string(encoded); err != nil {
			return err
		}
	}
	request, err := http.NewRequest(method, k.url+path, strings.NewReader(sent))
	if err != nil {
		return err
	}
	request.Header = http.Header{"Authorization": {"Bearer " + kubeToken}, "Content-Type": {"application/json"}}
	if strings.Contains(path, "?fieldManager=") {
		request.Header.Set("Content-Type", "application/apply-patch+yaml")
	} else if method == http.MethodPatch {
		request.Header.Set("Content-Type", "application/merge-patch+json")
	}
	response, err := k.client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	answer, err := io.ReadAll(response.Body)
	switch {
	case err != nil || response.StatusCode >= 300:
		return fmt.Errorf("%s %s: %s: %s (%v)", method, path, response.Status, answer, err)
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

// define adds a custom resource that takes any fields.
func (k *apiServer) define(t testing.TB, group, kind string) {
	t.Helper()
	plural := strings.ToLower(kind) + "s"
	fine(t, k.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", fmt.Sprintf(`{
		"metadata": {"name": "%[2]s.%[1]s"},
		"spec": {"group": %[1]q, "scope": "Namespaced", "names": {"plural": %[2]q, "kind": %[3]q}, "versions": [{"name": "v1",
			"served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}]}
	}`, group, plural, kind), nil))
	settles(t, kind+" is served", func() error { return k.call("GET", "/apis/"+group+"/v1/"+plural, nil, nil) })
}

// helm runs Helm, with the API server of a kubeconfig file or without any.
func helm(t testing.TB, config string, args ...string) (string, error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 5*patience)
	defer cancel()
	cmd := exec.CommandContext(ctx, installed(t, "helm"), args...)
	cmd.Env = []string{"HOME=" + t.TempDir(), "KUBECONFIG=" + config}
	out, err := cmd.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("helm %s: %w\n%s", strings.Join(args, " "), err, out)
	}
	return string(out), err
}

var chart = filepath.Join(repository, "packaging", "chart")
