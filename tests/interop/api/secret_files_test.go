package api

// Every reader of a secret gets malformed files, and must not print the secret.

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

// marked is the secret. It is valid base64, and is searched for without regard to case.
const marked = "Geheimnis0Geheimnis1"

func checkNotPrinted(t *testing.T, what, out string) {
	t.Helper()
	if strings.Contains(strings.ToLower(out), "geheimnis") {
		t.Errorf("%s prints the secret:\n%s", what, out)
	}
}

// outputOfStart returns what a server prints until it serves or exits.
func outputOfStart(t *testing.T, env []string, flags ...string) string {
	t.Helper()
	s := harness.NewServer(t, "etch", flags...)
	s.Env = env
	s.Launch(t)
	if s.AwaitReady() == nil {
		harness.Fine(t, s.Cmd.Process.Kill())
	}
	<-s.Exited
	return s.Log.String()
}

func malformedKeys() []string {
	const begin, end = "-----BEGIN PRIVATE KEY-----", "-----END PRIVATE KEY-----"
	return []string{
		begin + "\n" + marked + "\n\n" + end + "\n",
		begin + "\n" + marked + "!\n" + end + "\n",
		begin + "\n" + marked + "\n",
		begin + marked + "\n" + marked + "\n",
		"-----BEGIN PRIVATE KEY\n" + marked + "\n" + end + "\n",
		begin + "\n" + marked + "\n-----END " + marked + "-----\n",
		begin + "\n" + marked + "\xff\n" + end + "\n",
		"AGE-SECRET-KEY-1" + strings.ToUpper(marked) + "\n",
	}
}

func TestSecretsInMalformedKeyFiles(t *testing.T) {
	t.Parallel()
	ca := harness.NewAuthority(t, "ours")
	own := ca.Sign(t, "server", nil)
	etch, ctl, nowhere := harness.Programs["etch"], harness.AsEtcdctl(t), harness.FreeURL(t)
	certs := filepath.Join(t.TempDir(), "certs")
	harness.OK[string](t)(harness.Run(t, "", etch, "certs", "create", "--dir", certs))
	for _, text := range malformedKeys() {
		file := harness.FileWith(t, text)
		archive := []string{"--archive-url=file://" + t.TempDir(), "--archive-key-file=" + file}
		for _, flags := range [][]string{
			{"--listen-client-urls=https://127.0.0.1:0", "--cert-file=" + own.Cert, "--key-file=" + file},
			{"--listen-client-urls=https://127.0.0.1:0", "--cert-file=" + file, "--key-file=" + own.Key},
			{"--peer-cert-file=" + own.Cert, "--peer-key-file=" + file},
			{"--auth-token=jwt,sign-method=ES256,priv-key=" + file},
			{"--auth-token=jwt,sign-method=RS256,pub-key=" + file},
			archive,
		} {
			checkNotPrinted(t, flags[len(flags)-1], outputOfStart(t, nil, flags...))
			out, _ := harness.Run(t, "", append([]string{etch, "--check-config"}, flags...)...)
			checkNotPrinted(t, "--check-config", out)
		}
		harness.Fine(t, os.WriteFile(filepath.Join(certs, "ca.key"), []byte(text), 0o600))
		for _, command := range [][]string{
			{ctl, "--endpoints=" + nowhere, "--cert=" + own.Cert, "--key=" + file, "get", "k"},
			{etch, "grpc-proxy", "start", "--listen-addr=127.0.0.1:0", "--endpoints=" + nowhere, "--cert-file=" + own.Cert, "--key-file=" + file},
			{etch, "certs", "add", "--dir", certs, "--user", "ann"},
			append([]string{etch, "archive", "list"}, archive...),
		} {
			out, err := harness.Run(t, "", command...)
			if err == nil || !strings.Contains(out, file) && !strings.Contains(out, "ca.key") {
				t.Errorf("%v does not refuse the file: %v\n%s", command, err, out)
			}
			checkNotPrinted(t, strings.Join(command, " "), out)
		}
	}
}

func TestSecretsInMalformedPasswordFiles(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch", "--bcrypt-cost=4")
	for _, text := range []string{marked + "\xff", marked + "\x00", byteOrderMark + marked + " \n" + marked, strings.Repeat(marked, 10)} {
		file := harness.FileWith(t, text)
		for _, command := range [][]string{
			{harness.Programs["etch"], "--check-config", "--name=a", "--auto-join=a=" + harness.PeerURL, "--auto-join-password-file=" + file},
			{harness.AsEtcdctl(t), "--endpoints=" + s.Endpoint(), "user", "add", "ann", "--new-user-password-file=" + file},
		} {
			out, _ := harness.Run(t, "", command...)
			if strings.Contains(out, "not defined") || strings.Contains(out, "unknown flag") {
				t.Fatal(out)
			}
			checkNotPrinted(t, strings.Join(command, " "), out)
		}
	}
}

func TestSecretsInMalformedSettings(t *testing.T) {
	t.Parallel()
	const variable = "ETCD_DISCOVERY_PASSWORD=" + marked
	for _, text := range []string{
		"export " + variable,
		byteOrderMark + variable,
		variable + "\xff",
		variable + " # comment\n" + variable,
		"ETCD_DISCOVERY_PASSWORD: " + marked,
		"ETCD_DISCOVERY_PASWORD=" + marked,
		"ETCD_HEARTBEAT_INTERVAL=100 " + variable,
		"ETCD_LOG_LEVEL=\"info\n" + variable,
		"ETCD_MEMORY_LIMIT=1GiB\\\n" + variable,
		"ETCD_LISTEN_CLIENT_URLS='http://127.0.0.1:1\nAWS_SECRET_ACCESS_KEY=" + marked,
	} {
		out, _ := harness.Run(t, "", harness.Programs["etch"], "--check-config", "--env-file="+harness.FileWith(t, text+"\n"))
		checkNotPrinted(t, text, out)
	}
	// systemd passes such values to the server.
	for _, value := range []string{"ETCD_HEARTBEAT_INTERVAL=100 ", "ETCD_MEMORY_LIMIT=1GiB\n", "ETCD_UNKNOWN=1 "} {
		checkNotPrinted(t, value, outputOfStart(t, []string{value + variable}))
	}
	checkNotPrinted(t, "an unknown variable", outputOfStart(t, []string{"ETCD_ROOT_PW=" + marked}))
	checkNotPrinted(t, "a password with a blank", outputOfStart(t, nil, "--discovery-password", "my", marked))
	checkNotPrinted(t, "a password in a URL", outputOfStart(t, []string{"ETCD_DISCOVERY_ENDPOINTS=http://ann:" + marked + "@127.0.0.1:1", "ETCD_ELECTION_TIMEOUT=0"}))
	for _, words := range [][]string{
		{"ETCDCTL_PASSWD=" + marked, harness.AsEtcdctl(t), "--endpoints=" + harness.FreeURL(t), "--dial-timeout=1ms", "--command-timeout=1ms", "get", "k"},
		{harness.AsEtcdctl(t), "get", "k", "-p" + marked},
		{harness.AsEtcdctl(t), "get", "k", "--dial-timeout", "--password=" + marked},
		{harness.AsEtcdctl(t), "get", "k", "--endpoints=" + harness.FreeURL(t), "--cacert", "--user=root:" + marked},
		{"ETCDCTL_DIAL_TIMEOUT=1s ETCDCTL_PASSWORD=" + marked, harness.AsEtcdctl(t), "--endpoints=" + harness.FreeURL(t), "--command-timeout=1ms", "get", "k"},
		{harness.Programs["etch"], "grpc-proxy", "start", "--endpoints=" + harness.FreeURL(t), "--listen-addr=127.0.0.1:99999", "--user=root:" + marked},
	} {
		out, _ := harness.Run(t, "", append([]string{"env"}, words...)...)
		checkNotPrinted(t, words[0], out)
	}
	for _, text := range []string{
		"discovery-config: {client: {auth: {pasword:" + marked + "}}}",
		"discovery-config: {client: {auth: {password: a," + marked + ": b}}}",
		"heartbeat-interval: 100\n  pasword:" + marked,
		"discovery-config: {auth: {password:" + marked + "}}",
		"discovery-config:\n  auth:\n    password:" + marked,
		"discovery-config:\n  auth:\n    password: \"" + marked,
		"discovery-config:\n  auth:\n    password: *" + marked,
		"discovery-config:\n  auth:\n    password: [" + marked + "]",
		"discovery-config:\n  auth:\n    password: {" + marked + "}",
		"discovery-config:\n  auth:\n    password: !" + marked + "!x y",
		"discovery-config:\n  auth:\n    password: " + marked + ": x",
		"discovery-config:\n  auth:\n    password: " + marked + "\xff",
		"discovery-config:\n  auth:\n    pasword: " + marked,
		"discovery-config:\n  dial-timeout: 1s\n    password:" + marked,
		"heartbeat-interval: '100\n  discovery-password: " + marked + "'",
		"listen-client-urls: 'http://127.0.0.1:1\n  discovery-password: " + marked + "'",
		malformedKeys()[0],
	} {
		out, _ := harness.Run(t, "", harness.Programs["etch"], "--check-config", "--config-file="+harness.FileWith(t, text+"\n"))
		checkNotPrinted(t, text, out)
	}
}

// Signing keys load in the forms that etcd accepts, and from a file whose line breaks were lost.
func TestSignedTokensWithOddKeyFiles(t *testing.T) {
	t.Parallel()
	private, public, _ := harness.KeyFiles(t, "ES256")
	for name, row := range map[string]struct {
		edit     *strings.Replacer
		programs []string
	}{
		"an empty line": {strings.NewReplacer("-----END", "\n-----END"), []string{"etcd", "etch"}},
		"a header":      {strings.NewReplacer("-----\nM", "-----\nComment: a\nM"), []string{"etcd", "etch"}},
		"a single line": {strings.NewReplacer("\n", " ", "-----BEGIN", byteOrderMark+"-----BEGIN"), []string{"etch"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			edited := func(path string) string { return harness.FileWith(t, row.edit.Replace(harness.FileText(t, path))) }
			flag := "--auth-token=jwt,sign-method=ES256,priv-key=" + edited(private) + ",pub-key=" + edited(public)
			for _, program := range row.programs {
				s := harness.Connect(t, harness.StartServer(t, program, flag, "--bcrypt-cost=4", "--unsafe-no-fsync"))
				s.Must(t, s.EnableAuth(t), "KV/Put", harness.Put("k", ""))
			}
		})
	}
}
