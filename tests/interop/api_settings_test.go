package interop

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
)

// TestVariablesThatEtcdIgnores: if the member has data, etch starts with the same variables as etcd.
func TestVariablesThatEtcdIgnores(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etcd", "etch"} {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			s := newServer(t, program)
			s.Start(t)
			s.Stop(t, syscall.SIGTERM)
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

func TestUnappliedSettingCreatesNoCluster(t *testing.T) {
	t.Parallel()
	const refusal = "creates no new cluster"
	s, dir := newServer(t, "etch"), t.TempDir()
	for _, variable := range []string{"ETCD_AUTO_JOIN=yes", "ETCD_AUTOJOIN=true", "ETCD_MEMORY_LIMIT=lots"} {
		s.Env = []string{variable}
		endsWith(t, s, refusal)
	}
	yaml := "data-dir: " + s.Dir + "\nlisten-client-urls: http://" + s.own() + "\nlisten-peer-urls: " + freeURL(t)
	applied := []string{"--config-file=" + file(t, dir, "etch.yaml", yaml)}
	ignored := []string{applied[0], "--auto-join-file=" + file(t, dir, "members", "a="+freeURL(t))}
	s.Env, s.Own = nil, ignored
	endsWith(t, s, refusal)
	s.Own = applied
	s.Start(t)
	s.Own = ignored
	s.Restart(t, syscall.SIGTERM)
	s.says(t, "--auto-join-file has no effect beside a configuration file")

	// Such a member refuses `cluster init`, but joins the cluster that another member has created.
	c := newAutoCluster(t, 2)
	for _, member := range c.members {
		member.Env = []string{"ETCD_MEMORY_LIMIT=lots"}
	}
	c.launch(t, 0, 1)
	clusterPrints(t, c, 1, refusal, "init", "--peer-url="+c.peers[0])
	c.members[0].Env = nil
	c.relaunchAll(t, 0)
	c.found(t)
}

func TestManualChecksTheSettingsOfTheService(t *testing.T) {
	t.Parallel()
	for _, page := range []string{"operators/production.md", "operators/troubleshooting.md"} {
		text := ok[[]byte](t)(os.ReadFile(filepath.Join(repository, "docs", page)))
		command := string(regexp.MustCompile("`([^`\n]*--check-config[^`\n]*)`").FindSubmatch(text)[1])
		for value, isValid := range map[string]bool{"1GiB\r\n": true, "lots": false, "1GiB\nexport ETCD_NAME=a": false} {
			settings := file(t, t.TempDir(), "etcd", "ETCD_MEMORY_LIMIT="+value)
			cmd := exec.Command("sh", "-c", strings.NewReplacer("/etc/default/etcd", settings, "etch ", programs["etch"]+" ").Replace(command))
			cmd.Env = []string{}
			if out, err := cmd.CombinedOutput(); (err == nil) != isValid || !strings.Contains(string(out), "checked: the environment file "+settings) {
				t.Errorf("%s with %s: %v\n%s", page, value, err, out)
			}
		}
	}
}

func TestOnePasswordFileServesAllPrograms(t *testing.T) {
	t.Parallel()
	for name, row := range map[string]struct{ password, text string }{
		"byte order mark": {"secret", "\ufeffsecret \r\n"},
		"spaces":          {" secret ", " secret \n"},
		"second line":     {"secret", "secret\nuser: root \n"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c, path := runCluster(t, []string{"etch"}, "--bcrypt-cost=4"), file(t, t.TempDir(), "password", row.text)
			c.enableAuth(t, row.password)
			endpoints := "--endpoints=" + c.members[0].own()
			clusterPrints(t, c, 0, "root has this password", "check-auth", endpoints, "--password-file="+path)
			startGrpcProxy(t, endpoints, "--user=root", "--password-file="+path, "--resolver-prefix=proxies", "--resolver-ttl=60").
				await(t, "registered session with lease")
			i := c.place(t, "etch")
			c.relaunch(t, i, "--initial-cluster="+c.list(0, i), "--auto-join-password-file="+path)
			c.awaitVoters(t, c.places())
		})
	}
}

func TestUserAddTakesAWholeFileButOneWordOfItsInput(t *testing.T) {
	t.Parallel()
	s, dir, tool := connect(t, startServer(t, "etch", "--bcrypt-cost=4")), t.TempDir(), asEtcdctl(t)
	file(t, dir, "password", "\ufeffcorrect horse \r\n")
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
		hasParts(t, row.words, runTool(s, tool, dir, []string{"ETCDCTL_ENDPOINTS=" + s.Endpoint()}, line{row.words, row.stdin}), row.want)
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
