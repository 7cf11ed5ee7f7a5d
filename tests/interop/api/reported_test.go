package api

// Problems with settings and certificates that users of etcd have reported.

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"etch.test/interop/harness"
)

// A template may append a key that the configuration file has already. As in etcd, the last value counts. Such files
// also begin or end with the marks of a YAML document.
func TestConfigFileFromATemplate(t *testing.T) {
	t.Parallel()
	s := harness.NewServer(t, "etch")
	s.Own = []string{"--config-file=" + harness.FileWith(t, fmt.Sprintf(`---
data-dir: %s
listen-client-urls: http://%s
advertise-client-urls: http://%[2]s
listen-peer-urls: http://127.0.0.1:0
quota-backend-bytes: 1000000000
quota-backend-bytes: 2000000000
---
`, s.Dir, s.Endpoint()))}
	s.Start(t)
	s.Says(t, `"quota-backend-bytes":2000000000`)
}

// A machine gets a new host name and a new address. Its data directory must still start, because a member is identified
// by the ID in its log (etcd-io/etcd 381, 1307).
func TestStartRenamedAndMoved(t *testing.T) {
	t.Parallel()
	s, client := harness.Etch(t)
	harness.PutAll(t, client, "a=b")
	moved := fmt.Sprint("http://127.0.0.1:", harness.FreePort(t))
	s.Args = []string{"--name=moved", "--initial-advertise-peer-urls=" + moved, "--initial-cluster=moved=" + moved}
	s.Restart(t, syscall.SIGTERM)
	harness.NewOperator(t, s.Endpoint()).Once("get a --print-value-only", "^b\n")
}

// opensslRequest runs `openssl req` with a new key. The file Cert is a certificate if the flags have -x509, and otherwise
// a request for one.
func opensslRequest(t *testing.T, name string, flags ...string) harness.Identity {
	dir := t.TempDir()
	id := harness.Identity{Cert: filepath.Join(dir, "cert.pem"), Key: filepath.Join(dir, "key.pem")}
	harness.OnHost(t, "openssl", slices.Concat([]string{
		"req", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-keyout", id.Key, "-out", id.Cert, "-subj", "/CN=" + name,
	}, flags)...)
	return id
}

// `openssl req -x509` makes a certificate that is marked as an authority. A server must be able to use it, and a client
// to trust the same file (etcd-io/etcd 4615, lightningnetwork/lnd 5450).
func TestSelfSignedAuthorityAsServerCertificate(t *testing.T) {
	t.Parallel()
	id := opensslRequest(t, "localhost", "-x509", "-addext", "subjectAltName=IP:127.0.0.1,DNS:localhost")
	s := harness.SecureServer(t, "etch", "--cert-file="+id.Cert, "--key-file="+id.Key)
	s.Start(t)
	harness.NewOperator(t, "https://"+s.Endpoint()).Once("--cacert "+id.Cert+" put a b", "^OK\n")
}

// A client's own certificate (CA:FALSE) as --trusted-ca-file admits only that client. Certificates that its key signs
// must be refused, or the client could name itself root.
func TestPinnedClientIsNoAuthority(t *testing.T) {
	t.Parallel()
	leaf := []string{"-x509", "-addext", "basicConstraints=critical,CA:FALSE"}
	server := opensslRequest(t, "server", append(leaf, "-addext", "subjectAltName=IP:127.0.0.1")...)
	alice, request := opensslRequest(t, "alice", leaf...), opensslRequest(t, "root")
	root := harness.Identity{Cert: filepath.Join(t.TempDir(), "root.pem"), Key: request.Key}
	harness.OnHost(t, "openssl", "x509", "-req", "-in", request.Cert, "-CA", alice.Cert, "-CAkey", alice.Key, "-CAcreateserial",
		"-out", root.Cert, "-extfile", harness.FileWith(t, "basicConstraints=CA:FALSE\n"))

	s := harness.SecureServer(t, "etch", "--cert-file="+server.Cert, "--key-file="+server.Key, "--client-cert-auth", "--trusted-ca-file="+alice.Cert)
	s.Start(t)
	health := func(id harness.Identity) (string, error) {
		return harness.Run(t, "", "curl", "-sS", "--cacert", server.Cert, "--cert", id.Cert, "--key", id.Key, "https://"+s.Endpoint()+"/health")
	}
	if out, err := health(alice); err != nil || !strings.Contains(out, `"health":"true"`) {
		t.Errorf("the pinned client is refused: %v\n%s", err, out)
	}
	if out, err := health(root); err == nil {
		t.Errorf("a certificate that the pinned client has signed gets an answer: %s", out)
	}
}
