package api

// A configuration file as many are in use: with keys of older releases, and with flags' names where they do not belong.

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"etch.test/interop/harness"
)

// fileInUse takes the data directory, the client port, the peer port, the authority, a certificate and its key.
const fileInUse = `
name: m1
data-dir: %[1]s
wal-dir: %[1]s/wal
listen-client-urls: https://127.0.0.1:%[2]d
advertise-client-urls: https://127.0.0.1:%[2]d
listen-peer-urls: https://127.0.0.1:%[3]d
initial-advertise-peer-urls: https://127.0.0.1:%[3]d
initial-cluster: m1=https://127.0.0.1:%[3]d
enable-v2: true
proxy: 'off'
debug: false
log-outputs: [default]
client-transport-security:
  ca-file:
  cert-file: %[5]s
  key-file: %[6]s
  client-cert-auth: true
  trusted-ca-file: %[4]s
  auto-tls: true
peer-transport-security:
  ca-file: %[4]s
  cert-file: %[5]s
  key-file: %[6]s
  peer-client-cert-auth: true
  trusted-ca-file: %[4]s
  auto-tls: true
`

// TestStartByFileInUse: what etcd starts with, etch starts with.
func TestStartByFileInUse(t *testing.T) {
	t.Parallel()
	ca := harness.NewAuthority(t, "file")
	id := ca.Sign(t, "m1", nil)
	for _, program := range []string{"etcd", "etch"} {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			s := &harness.Server{Program: program, Dir: filepath.Join(t.TempDir(), "data"), Port: harness.FreePort(t)}
			file := s.Dir + ".yml"
			text := fmt.Sprintf(fileInUse, s.Dir, s.Port, harness.FreePort(t), ca.File, id.Cert, id.Key)
			harness.Fine(t, os.WriteFile(file, []byte(text), 0o600))
			s.Own = []string{"--config-file=" + file}
			s.Start(t)
			if _, err := harness.SecureClient(t, s, ca.TLSConfig(t, id)).Put(harness.Timeout(), "a", "b"); err != nil {
				t.Errorf("%v\n%s", err, s.Log.Tail())
			}
		})
	}
}
