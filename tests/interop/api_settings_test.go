package interop

// Settings that etcd ignores, and the limits file of a running server.

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// TestVariablesThatEtcdIgnores: what etcd starts with, etch starts with.
func TestVariablesThatEtcdIgnores(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etcd", "etch"} {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			s := newServer(t, program)
			absent := filepath.Join(t.TempDir(), "absent", "file")
			s.Env = []string{
				"ETCD_MEMORY_LIMIT=512M", "ETCD_EXPERIMENTAL_COMPACT_HASH_CHECK_ENABLED=yes", "ETCD_ACCESS_LOG_SAMPLE=0",
				"ETCD_ACCESS_LOG=" + absent, "ETCD_LIMITS_FILE=" + absent, "ETCD_LISTEN_CONSOLE_URLS=2381",
			}
			s.Start(t)
			if program == "etch" {
				metricIs(t, s, "etch_memory_limit_bytes", "5.12e+08")
				seen(t, s, `"setting":"ETCD_EXPERIMENTAL_COMPACT_HASH_CHECK_ENABLED"`)
			}
		})
	}
}

// TestLimitsFileOfARunningServer follows a file from an error at the start to an empty one.
func TestLimitsFileOfARunningServer(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "limits.yaml")
	fine(t, os.WriteFile(file, []byte("limits: ["), 0o600))
	s := newServer(t, "etch", "--bcrypt-cost=4")
	s.Env = []string{"ETCD_LIMITS_FILE=" + file}
	s.Start(t)
	const failed = `etch_reload_failed{config="limits"}`
	metricIs(t, s, failed, "1")

	renew(t, file, []byte("limits:\n- {address: 192.0.2.0/24, prefix: free/, stored-bytes: 1}\n"+
		"- {address: 127.0.0.1, prefix: secret/, stored-bytes: 1Ki}\n- {user: ann, watchers: 1}\n"))
	seen(t, s, `"limits":3`)
	metricIs(t, s, failed, "0")
	seen(t, s, "no effect while authentication is off")
	c := ok[*clientv3.Client](t)(clientv3.New(clientv3.Config{Endpoints: []string{s.Endpoint()}, DialTimeout: patience}))
	defer c.Close()
	value := strings.Repeat("x", 2000)
	ok[*clientv3.PutResponse](t)(c.Put(timeout(), "free/1", value))
	_, err := c.Put(timeout(), "secret/1", value)
	limited(t, err, `the limit "address 127.0.0.1, prefix secret/" allows 1024 bytes`)

	const named = `etch_limits_refused_total{limit="address 127.0.0.1, prefix secret/"}`
	metricIs(t, s, named, "1")
	ok[*clientv3.AuthUserAddResponse](t)(c.UserAdd(timeout(), "root", "r"))
	ok[*clientv3.AuthUserGrantRoleResponse](t)(c.UserGrantRole(timeout(), "root", "root"))
	ok[*clientv3.AuthEnableResponse](t)(c.AuthEnable(timeout()))
	metricIs(t, s, named, "")
	metricIs(t, s, `etch_limits_refused_total{limit="#2"}`, "1")

	renew(t, file, nil)
	seen(t, s, "the limits file has no limits")
}
