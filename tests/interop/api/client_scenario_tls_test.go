package api

// Mutual TLS: an etch and a real etcd that want a certificate, on TCP and on a
// socket in the file system, asked in each way by clientv3 and by etch-client.

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"etch.test/interop/harness"
)

func TestMutualTLS(t *testing.T) {
	t.Parallel()
	program := harness.RustProgram(t)
	ca := harness.NewAuthority(t, "ca")
	both := func(c *x509.Certificate) { c.DNSNames = append(c.DNSNames, "etcd.test") }
	ca.Sign(t, "server", both)
	ca.Sign(t, "client", nil)
	harness.Fine(t, os.Link(ca.File, filepath.Join(ca.Dir, "ca.pem")))
	harness.Fine(t, os.Link(harness.NewAuthority(t, "other").File, filepath.Join(ca.Dir, "other.pem")))

	for _, server := range []string{"etch", "etcd"} {
		t.Run(server, func(t *testing.T) {
			t.Parallel()
			mutualTLS(t, server, program, ca.Dir)
		})
	}
}

func mutualTLS(t *testing.T, server, program, dir string) {
	s := harness.NewServer(t, server)
	secured := "https://" + s.Endpoint()
	// etcd takes a socket's name only in the form of a host and a port, and makes it where it runs.
	port := harness.FreePort(t)
	socket := filepath.Join(harness.OK[string](t)(os.Getwd()), fmt.Sprintf("localhost:%d", port))
	t.Cleanup(func() { os.Remove(socket) })
	s.Own = append(s.Flags(),
		"--listen-client-urls="+secured+fmt.Sprintf(",unixs://localhost:%d", port), "--advertise-client-urls="+secured,
		"--cert-file="+filepath.Join(dir, "server.pem"), "--key-file="+filepath.Join(dir, "server-key.pem"),
		"--client-cert-auth", "--trusted-ca-file="+filepath.Join(dir, "ca.pem"))
	s.Start(t)

	ours := converse(t, &world{}, program, "tls", dir, secured, "unixs://"+socket)
	want := []string{"ok", "no answer", "no answer", "no answer", "ok", "ok", "no answer"}
	// Where no answer is expected, a short wait must do.
	limits := map[string]time.Duration{"ok": harness.Patience, "no answer": 2 * time.Second}
	for i, way := range []struct{ name, ca, cert, server string }{
		{"as it should be", "ca", "client", ""},
		{"no certificate", "ca", "", ""},
		{"an unknown authority", "other", "client", ""},
		{"another name", "ca", "client", "elsewhere.test"},
		{"its other name", "ca", "client", "etcd.test"},
		{"no check", "", "client", ""},
	} {
		info := transport.TLSInfo{ServerName: way.server, InsecureSkipVerify: way.ca == ""}
		if way.ca != "" {
			info.TrustedCAFile = filepath.Join(dir, way.ca+".pem")
		}
		if way.cert != "" {
			info.CertFile, info.KeyFile = filepath.Join(dir, way.cert+".pem"), filepath.Join(dir, way.cert+"-key.pem")
		}
		config := harness.OK[*tls.Config](t)(info.ClientConfig())
		expected := want[i]
		// gRPC puts the endpoint's host in the place of the name that clientv3 is given.
		if way.name == "another name" {
			expected = "ok"
		}
		if got := reached(secured, config, limits[expected]); got != expected {
			t.Errorf("clientv3: https %s: %s, expected %s", way.name, got, expected)
		}
	}
	if got := reached(strings.Replace(secured, "https", "http", 1), nil, limits["no answer"]); got != "no answer" {
		t.Errorf("clientv3: https in the clear: %s", got)
	}
	for i, line := range ours {
		if !strings.HasSuffix(line, ": "+want[i%len(want)]) {
			t.Errorf("%s, expected %s", line, want[i%len(want)])
		}
	}
	if len(ours) != 2*len(want) {
		t.Errorf("%d lines: %q", len(ours), ours)
	}
}

func reached(endpoint string, config *tls.Config, limit time.Duration) string {
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, TLS: config, Logger: zap.NewNop()})
	if err != nil {
		return "no answer"
	}
	defer c.Close()
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	if _, err := c.Put(ctx, "a", "1"); err != nil {
		return "no answer"
	}
	return "ok"
}
