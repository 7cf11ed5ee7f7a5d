package api

// The gRPC proxy's edges: answers from memory beside writes that go past it,
// the layers of reads that are still an experiment, endpoints that come and go,
// and TLS on both sides.

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net/http"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"etch.test/interop/harness"
)

// A serializable read is answered from memory until anybody writes its keys,
// past this proxy too; a linearizable one never is.
func TestGrpcProxyAnswersFromMemory(t *testing.T) {
	t.Parallel()
	behindProxy(t, func(t *testing.T, endpoints string, _ []*harness.Server) {
		near := harness.StartGrpcProxy(t, "--endpoints", endpoints)
		far := harness.StartGrpcProxy(t, "--endpoints", endpoints)
		ctx, cancel := context.WithTimeout(context.Background(), harness.Patience)
		defer cancel()
		c, other := near.Client(t), far.Client(t)
		read := func(options ...clientv3.OpOption) string {
			got := harness.OK[*clientv3.GetResponse](t)(c.Get(ctx, "k", append(options, clientv3.WithSerializable())...))
			if len(got.Kvs) == 0 {
				return ""
			}
			return string(got.Kvs[0].Value)
		}
		for i := range 5 {
			value := fmt.Sprint(i)
			harness.OK[*clientv3.PutResponse](t)(other.Put(ctx, "k", value))
			if got := harness.OK[*clientv3.GetResponse](t)(c.Get(ctx, "k")); string(got.Kvs[0].Value) != value {
				t.Fatalf("a linearizable read has %s instead of %s", got.Kvs[0].Value, value)
			}
			harness.Until(t, "what was written past the proxy", harness.Holds(func() bool { return read() == value }))
			harness.Until(t, "the same in a range", harness.Holds(func() bool { return read(clientv3.WithPrefix()) == value }))
		}
		harness.Until(t, "an answer from memory", harness.Holds(func() bool {
			read()
			return metric(near, t, "etcd_grpc_proxy_cache_hits_total") != "0"
		}))
		if metric(near, t, "etcd_grpc_proxy_cache_misses_total") == "0" {
			t.Fatal("nothing was asked for")
		}
		// Before a single server nobody is behind: who writes here reads it here.
		if !strings.Contains(endpoints, ",") {
			for i := range 50 {
				value := fmt.Sprint("here", i)
				read()
				harness.OK[*clientv3.PutResponse](t)(c.Put(ctx, "k", value))
				if got := read(); got != value {
					t.Fatalf("%s instead of %s", got, value)
				}
			}
		}
		harness.OK[*clientv3.DeleteResponse](t)(other.Delete(ctx, "k"))
		harness.Until(t, "that it is gone", harness.Holds(func() bool { return read() == "" }))
	})
}

// What is kept under a lease prefix stays true beside writers with the same
// prefix, and reads in order never go back.
func TestGrpcProxyLayers(t *testing.T) {
	t.Parallel()
	behindProxy(t, func(t *testing.T, endpoints string, _ []*harness.Server) {
		flags := []string{"--endpoints", endpoints, "--namespace", "ns/", "--experimental-leasing-prefix", "leases/", "--experimental-serializable-ordering"}
		one, two := harness.StartGrpcProxy(t, flags...).Client(t), harness.StartGrpcProxy(t, flags...).Client(t)
		ctx, cancel := context.WithTimeout(context.Background(), harness.Patience)
		defer cancel()
		var last int64
		for i := range 20 {
			value := fmt.Sprint(i)
			harness.OK[*clientv3.PutResponse](t)(one.Put(ctx, "k", value))
			for _, c := range []*clientv3.Client{two, one, two} {
				got := harness.OK[*clientv3.GetResponse](t)(c.Get(ctx, "k"))
				if len(got.Kvs) != 1 || string(got.Kvs[0].Key) != "k" || string(got.Kvs[0].Value) != value {
					t.Fatalf("%v instead of %s", got.Kvs, value)
				}
			}
			got := harness.OK[*clientv3.GetResponse](t)(one.Get(ctx, "other", clientv3.WithSerializable()))
			if got.Header.Revision < last {
				t.Fatalf("revision %d after %d", got.Header.Revision, last)
			}
			last = got.Header.Revision
		}
		deleted := one.Txn(ctx).If(clientv3.Compare(clientv3.Value("k"), "=", "19")).Then(clientv3.OpDelete("k"))
		if !harness.OK[*clientv3.TxnResponse](t)(deleted.Commit()).Succeeded {
			t.Fatal("the comparison looked elsewhere")
		}
		if got := harness.OK[*clientv3.GetResponse](t)(two.Get(ctx, "k")); got.Count != 0 {
			t.Fatal("a deleted key is still there")
		}
	})
}

// Endpoints are those of the cluster's members, once it was asked for them.
func TestGrpcProxyFollowsTheMembers(t *testing.T) {
	t.Parallel()
	// Behind another proxy's address, which the members do not advertise.
	s := harness.NewServer(t, "etcd")
	s.Args = []string{"--advertise-client-urls=http://" + s.Endpoint()}
	s.Start(t)
	detour := harness.StartGateway(t, s.Endpoint())
	p := harness.StartGrpcProxy(t, "--endpoints", detour.Addr, "--endpoints-auto-sync-interval", "100ms")
	p.Await(t, `"connected with an endpoint","address":"`+detour.Addr)
	p.Await(t, `"connected with an endpoint","address":"`+s.Endpoint())
	detour.Cmd.Process.Signal(syscall.SIGKILL)
	if out := p.Ctl(t, "put", "k", "v"); out != "OK\n" {
		t.Fatal(out)
	}
}

// Plain clients before a cluster that demands certificates; clients that must
// show one themselves; a certificate of the proxy's own making.
func TestGrpcProxyTLS(t *testing.T) {
	t.Parallel()
	a := harness.NewAuthority(t, "one")
	nameless := a.Sign(t, "nameless", func(c *x509.Certificate) { c.Subject.CommonName = "" })
	for _, program := range []string{"etch", "etcd"} {
		s := harness.SecureServer(t, program, a.Mutual(a.Sign(t, "server", nil))...)
		s.Start(t)
		up := []string{"--endpoints", "https://" + s.Endpoint(), "--cacert", a.File, "--cert", nameless.Cert, "--key", nameless.Key}
		p := harness.StartGrpcProxy(t, up...)
		if out := p.Ctl(t, "put", "k", "v"); out != "OK\n" {
			t.Fatal(out)
		}
		if _, text := harness.HTTPGet(t, "http://"+p.Addr+"/metrics"); !strings.Contains(text, "etcd_server_has_leader 1") {
			t.Fatal(text)
		}
		revoked := a.Sign(t, "revoked", nil)
		listening := a.Sign(t, "listening", nil)
		secured := harness.StartGrpcProxy(t, append(up, "--cert-file", listening.Cert, "--key-file", listening.Key, "--trusted-ca-file", a.File,
			"--client-crl-file", a.Revoke(t, revoked.Serial), "--tls-min-version", "TLS1.3")...)
		get := func(config *tls.Config) error {
			c := harness.OK[*clientv3.Client](t)(clientv3.New(clientv3.Config{
				Endpoints: []string{"https://" + secured.Addr}, Logger: zap.NewNop(), TLS: config,
			}))
			defer c.Close()
			ctx, cancel := context.WithTimeout(context.Background(), harness.Patience/20)
			defer cancel()
			_, err := c.Get(ctx, "k")
			return err
		}
		harness.Until(t, "a client with a certificate", harness.Holds(func() bool { return get(a.TLSConfig(t, a.Sign(t, "client", nil))) == nil }))
		old := a.TLSConfig(t, a.Sign(t, "client", nil))
		old.MaxVersion = tls.VersionTLS12
		for name, config := range map[string]*tls.Config{
			"without a certificate": a.TLSConfig(t, harness.Identity{}), "revoked": a.TLSConfig(t, revoked), "of an old version": old,
		} {
			if get(config) == nil {
				t.Errorf("a client %s is let in", name)
			}
		}
		own := harness.StartGrpcProxy(t, append(up, "--auto-tls")...)
		trusting := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}}
		response := harness.OK[*http.Response](t)(trusting.Get("https://" + own.Addr + "/health"))
		response.Body.Close()
		if response.StatusCode != 200 {
			t.Fatal(response.Status)
		}
	}
	named := a.Sign(t, "named", nil)
	words := []string{"grpc-proxy", "start", "--cacert", a.File, "--cert", named.Cert, "--key", named.Key, "--listen-addr", fmt.Sprintf("127.0.0.1:%d", harness.FreePort(t))}
	if x, y := harness.Spoken(t, "etcd", words...), harness.Spoken(t, "etch", words...); x != y {
		t.Errorf("etcd: %s\netch: %s", x, y)
	}
}

// Hostile clients of the proxy hurt themselves alone: others are served beside them, and its memory has bounds, in MiB.
func TestGrpcProxyHostile(t *testing.T) {
	p := harness.StartGrpcProxy(t, "--endpoints", harness.StartServer(t, "etch", "--snapshot-count=500", "--snapshot-catchup-entries=500").Endpoint())
	s := &harness.Server{Front: p, Cmd: p.Cmd, Log: p.Log}
	attack(t, s, "floods", 40, 15, func(t *testing.T) { controlFloods(t, s) })
	attack(t, s, "headers", 60, 15, func(t *testing.T) { headerFloods(t, s) })
	attack(t, s, "oversize", 40, 15, func(t *testing.T) { oversize(t, s) })
	attack(t, s, "rapid-reset", 60, 15, func(t *testing.T) { rapidReset(t, s) })
	attack(t, s, "deaf-watchers", 400, 60, func(t *testing.T) { deafWatchers(t, s) })
}
