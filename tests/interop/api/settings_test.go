package api

// Settings that etcd ignores, and the limits file of a running server.

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// TestVariablesThatEtcdIgnores: if the member has data, etch starts with the same variables as etcd.
func TestVariablesThatEtcdIgnores(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etcd", "etch"} {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			s := harness.NewServer(t, program)
			s.Start(t)
			s.Stop(t, syscall.SIGTERM)
			absent := filepath.Join(t.TempDir(), "absent", "file")
			s.Env = []string{
				"ETCD_MEMORY_LIMIT=512M", "ETCD_EXPERIMENTAL_COMPACT_HASH_CHECK_ENABLED=yes", "ETCD_ACCESS_LOG_SAMPLE=0",
				"ETCD_ACCESS_LOG=" + absent, "ETCD_LIMITS_FILE=" + absent, "ETCD_LISTEN_CONSOLE_URLS=2381",
			}
			s.Start(t)
			if program == "etch" {
				harness.MetricIs(t, s, "etch_memory_limit_bytes", "5.12e+08")
				harness.Seen(t, s, `"setting":"ETCD_EXPERIMENTAL_COMPACT_HASH_CHECK_ENABLED"`)
			}
		})
	}
}

func TestUnappliedSettingCreatesNoCluster(t *testing.T) {
	t.Parallel()
	const refusal = "creates no new cluster"
	s, dir := harness.NewServer(t, "etch"), t.TempDir()
	for _, variable := range []string{"ETCD_AUTO_JOIN=yes", "ETCD_AUTOJOIN=true", "ETCD_MEMORY_LIMIT=lots"} {
		s.Env = []string{variable}
		harness.EndsWith(t, s, refusal)
	}
	yaml := "data-dir: " + s.Dir + "\nlisten-client-urls: http://" + s.OwnEndpoint() + "\nlisten-peer-urls: " + harness.FreeURL(t)
	applied := []string{"--config-file=" + harness.File(t, dir, "etch.yaml", yaml)}
	ignored := []string{applied[0], "--auto-join-file=" + harness.File(t, dir, "members", "a="+harness.FreeURL(t))}
	s.Env, s.Own = nil, ignored
	harness.EndsWith(t, s, refusal)
	s.Own = applied
	s.Start(t)
	s.Own = ignored
	s.Restart(t, syscall.SIGTERM)
	s.Says(t, "--auto-join-file has no effect beside a configuration file")

	// Such a member refuses `cluster init`, but joins the cluster that another member has created.
	c := harness.NewAutoCluster(t, 2)
	for _, member := range c.Members {
		member.Env = []string{"ETCD_MEMORY_LIMIT=lots"}
	}
	c.Launch(t, 0, 1)
	harness.ClusterPrints(t, c, 1, refusal, "init", "--peer-url="+c.Peers[0])
	c.Members[0].Env = nil
	c.RelaunchAll(t, 0)
	c.Found(t)
}

func TestManualChecksTheSettingsOfTheService(t *testing.T) {
	t.Parallel()
	for _, page := range []string{"operators/production.md", "operators/troubleshooting.md"} {
		text := harness.OK[[]byte](t)(os.ReadFile(filepath.Join(harness.Repository, "docs", page)))
		command := string(regexp.MustCompile("`([^`\n]*--check-config[^`\n]*)`").FindSubmatch(text)[1])
		for value, isValid := range map[string]bool{"1GiB\r\n": true, "lots": false, "1GiB\nexport ETCD_NAME=a": false} {
			settings := harness.File(t, t.TempDir(), "etcd", "ETCD_MEMORY_LIMIT="+value)
			cmd := exec.Command("sh", "-c", strings.NewReplacer("/etc/default/etcd", settings, "etch ", harness.Programs["etch"]+" ").Replace(command))
			cmd.Env = []string{}
			if out, err := cmd.CombinedOutput(); (err == nil) != isValid || !strings.Contains(string(out), "checked: the environment file "+settings) {
				t.Errorf("%s with %s: %v\n%s", page, value, err, out)
			}
		}
	}
}

func TestOnePasswordFileServesAllPrograms(t *testing.T) {
	t.Parallel()
	c, dir := harness.RunCluster(t, []string{"etch"}, "--bcrypt-cost=4"), t.TempDir()
	c.EnableAuth(t, "correct horse")
	endpoints, path := "--endpoints="+c.Members[0].OwnEndpoint(), harness.File(t, dir, "password", "\ufeff correct horse \r\n\n")
	harness.ClusterPrints(t, c, 0, "root has this password", "check-auth", endpoints, "--password-file="+path)
	longer := harness.File(t, dir, "longer", "correct horse\nuser: root\n")
	harness.ClusterPrints(t, c, 1, "has several lines", "check-auth", endpoints, "--password-file="+longer)
	harness.StartGrpcProxy(t, endpoints, "--user=root", "--password-file="+path, "--resolver-prefix=proxies", "--resolver-ttl=60").
		Await(t, "registered session with lease")
	i := c.Place(t, "etch")
	c.Relaunch(t, i, "--initial-cluster="+c.List(0, i), "--auto-join-password-file="+path)
	c.AwaitVoters(t, c.Places())
}

func TestUserAddTakesAWholeFileButOneWordOfItsInput(t *testing.T) {
	t.Parallel()
	s, dir, tool := harness.Connect(t, harness.StartServer(t, "etch", "--bcrypt-cost=4")), t.TempDir(), harness.AsEtcdctl(t)
	harness.File(t, dir, "password", "\ufeffcorrect horse \r\n")
	for _, row := range []struct{ words, stdin, want string }{
		{"user add root --new-user-password-file /dev/null", "", "is empty"},
		{"user add root:other --new-user-password-file password", "", "any other password"},
		{"user add root --new-user-password-file password", "", "created\nstderr:\nexit status 0"},
		{"user add ann --interactive=false", "correct horse\n", "created\nstderr:\nWarning: "},
		{"user add bob --interactive=false", "correct \r\n", "created\nstderr:\nexit status 0"},
		{"auth enable", "", "exit status 0"},
		{"--user root:correct~horse user get root", "", "exit status 0"},
		{"--user ann:correct user get ann", "", "exit status 0"},
	} {
		harness.HasParts(t, row.words, harness.RunTool(s, tool, dir, []string{"ETCDCTL_ENDPOINTS=" + s.Endpoint()}, harness.Line{Words: row.words, Stdin: row.stdin}), row.want)
	}
}

// TestLimitsFileOfARunningServer follows a file from an error at the start to an empty one.
func TestLimitsFileOfARunningServer(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "limits.yaml")
	harness.Fine(t, os.WriteFile(file, []byte("limits: ["), 0o600))
	s := harness.NewServer(t, "etch", "--bcrypt-cost=4")
	s.Env = []string{"ETCD_LIMITS_FILE=" + file}
	s.Start(t)
	const failed = `etch_reload_failed{config="limits"}`
	harness.MetricIs(t, s, failed, "1")

	harness.Renew(t, file, []byte("limits:\n- {address: 192.0.2.0/24, prefix: free/, stored-bytes: 1}\n"+
		"- {address: 127.0.0.1, prefix: secret/, stored-bytes: 1Ki}\n- {user: ann, watchers: 1}\n"))
	harness.Seen(t, s, `"limits":3`)
	harness.MetricIs(t, s, failed, "0")
	harness.Seen(t, s, "no effect while authentication is off")
	c := harness.OK[*clientv3.Client](t)(clientv3.New(clientv3.Config{Endpoints: []string{s.Endpoint()}, DialTimeout: harness.Patience}))
	defer c.Close()
	value := strings.Repeat("x", 2000)
	harness.OK[*clientv3.PutResponse](t)(c.Put(harness.Timeout(), "free/1", value))
	_, err := c.Put(harness.Timeout(), "secret/1", value)
	harness.Limited(t, err, `the limit "address 127.0.0.1, prefix secret/" allows 1024 bytes`)

	const named = `etch_limits_refused_total{limit="address 127.0.0.1, prefix secret/"}`
	harness.MetricIs(t, s, named, "1")
	harness.OK[*clientv3.AuthUserAddResponse](t)(c.UserAdd(harness.Timeout(), "root", "r"))
	harness.OK[*clientv3.AuthUserGrantRoleResponse](t)(c.UserGrantRole(harness.Timeout(), "root", "root"))
	harness.OK[*clientv3.AuthEnableResponse](t)(c.AuthEnable(harness.Timeout()))
	harness.MetricIs(t, s, named, "")
	harness.MetricIs(t, s, `etch_limits_refused_total{limit="#2"}`, "1")

	harness.Renew(t, file, nil)
	harness.Seen(t, s, "the limits file has no limits")
}
