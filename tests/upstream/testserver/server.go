// Package testserver replaces the package of that name in k8s.io/apiserver, which embeds etcd in the test process.
// The replacement starts the program $UPSTREAM_SERVER instead.
package testserver

import (
	"context"
	"fmt"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	recorders "k8s.io/apiserver/pkg/storage/testing"
)

// T is the type that Kubernetes' helpers pass on to RunEtcd.
type T = testing.TB

var usedPorts atomic.Int32

// newURLs returns an unused address. The test has its own network namespace, so all ports are free.
func newURLs() []url.URL {
	return []url.URL{{Scheme: "http", Host: fmt.Sprint("localhost:", 12000+usedPorts.Add(1))}}
}

// newConfig returns the configuration of a single server without fsync, as Kubernetes' tests expect.
func newConfig(t testing.TB) *embed.Config {
	config := embed.NewConfig()
	clients, peers := newURLs(), newURLs()
	config.ListenClientUrls, config.AdvertiseClientUrls = clients, clients
	config.ListenPeerUrls, config.AdvertisePeerUrls = peers, peers
	config.InitialCluster = config.Name + "=" + peers[0].String()
	config.Dir = filepath.Join(t.TempDir(), "data")
	config.UnsafeNoFsync = true
	config.LogLevel = "warn"
	return config
}

// RunEtcd starts a server for the duration of the test, and returns a client. The edits change its configuration.
func RunEtcd(t testing.TB, edits ...func(*embed.Config)) *kubernetes.Client {
	config := newConfig(t)
	for _, edit := range edits {
		edit(config)
	}
	ctx, cancel := context.WithTimeout(start(t, flags(config)), time.Minute)
	defer cancel()
	address := config.ListenClientUrls[0]
	check(t, awaitPort(ctx, address.Host))
	tls, err := config.ClientTLSInfo.ClientConfig()
	check(t, err)
	client, err := kubernetes.New(clientv3.Config{Endpoints: []string{address.String()}, TLS: tls, Logger: zap.NewNop()})
	check(t, err)
	t.Cleanup(func() { client.Close() })
	_, err = client.KV.Get(ctx, "ready")
	check(t, err)

	// The tests count their requests through these recorders.
	lists := recorders.NewKubernetesRecorder(client.Kubernetes)
	client.Kubernetes, client.KV = lists, recorders.NewKVRecorder(client.KV, lists)
	return client
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// start runs the server until the test ends. The returned context is canceled when the server has exited.
func start(t testing.TB, flags []string) context.Context {
	// verdict.py looks for this line.
	t.Log("starting the server under test:", flags)
	server := exec.Command(os.Getenv("UPSTREAM_SERVER"), flags...)
	server.Stderr = os.Stderr
	check(t, server.Start())
	running, exited := context.WithCancelCause(context.Background())
	go func() { exited(fmt.Errorf("the server has exited: %v", server.Wait())) }()
	t.Cleanup(func() {
		if err := context.Cause(running); err != nil {
			t.Error(err)
		}
		server.Process.Kill()
		<-running.Done()
	})
	return running
}

// awaitPort waits until the server listens. The gRPC client would wait for 1 s after a refused connection.
func awaitPort(ctx context.Context, address string) error {
	for ctx.Err() == nil {
		if connection, err := net.Dial("tcp", address); err == nil {
			return connection.Close()
		}
		time.Sleep(10 * time.Millisecond)
	}
	return context.Cause(ctx)
}

// flags converts a configuration to a command line.
func flags(config *embed.Config) []string {
	flags := []string{
		"--listen-client-urls=" + config.ListenClientUrls[0].String(),
		"--advertise-client-urls=" + config.AdvertiseClientUrls[0].String(),
		"--listen-peer-urls=" + config.ListenPeerUrls[0].String(),
		"--initial-advertise-peer-urls=" + config.AdvertisePeerUrls[0].String(),
	}
	if tls := config.ClientTLSInfo; !tls.Empty() {
		flags = append(flags, "--cert-file="+tls.CertFile, "--key-file="+tls.KeyFile, "--trusted-ca-file="+tls.TrustedCAFile)
	}
	// The JSON name of a scalar field is also the name of its flag.
	defaults := reflect.ValueOf(embed.NewConfig()).Elem()
	for field, value := range reflect.ValueOf(config).Elem().Fields() {
		name, _, _ := strings.Cut(field.Tag.Get("json"), ",")
		isScalar := value.CanInt() || value.CanUint() || value.Kind() == reflect.Bool || value.Kind() == reflect.String
		if isScalar && name != "" && name != "-" && !value.Equal(defaults.FieldByIndex(field.Index)) {
			flags = append(flags, fmt.Sprintf("--%s=%v", name, value))
		}
	}
	return flags
}
