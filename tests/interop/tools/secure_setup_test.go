package tools

// The way to a cluster with authentication: what etch advises and warns of, and JSON clients with the certificates of
// `etch certs`. Not here: the manual's commands (packaging/manual_test.go), and Patroni (tests/clients/run-patroni.sh).

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

// secureSite is a site with the files of `etch certs` for the member m1 and the user shop.
type secureSite struct{ *harness.Site }

const (
	secureMember = " --name m1 --data-dir data --listen-client-urls https://10.0.0.11:2379 --advertise-client-urls https://10.0.0.11:2379" +
		" --listen-peer-urls https://10.0.0.11:2380 --initial-advertise-peer-urls https://10.0.0.11:2380"
	onSecurePeerPort = " --certs-dir certs/m1 --peer-url https://10.0.0.11:2380"
	asSecureRoot     = "ETCDCTL_CERTS_DIR=certs/root etchctl "
)

func newSecureSite(t *testing.T) secureSite {
	s := secureSite{harness.NewSite(t)}
	s.prints("etch certs create m1=https://10.0.0.11:2380 --user shop", "Made a CA")
	s.prints("export ETCDCTL_ENDPOINTS=https://10.0.0.11:2379 ETCDCTL_DIAL_TIMEOUT=30s", "")
	return s
}

// prints wants a command to succeed with this text in its output, and returns the output.
func (s secureSite) prints(command, text string) string {
	s.T.Helper()
	printed, failed := s.Run(harness.Workstation, command)
	if failed || !strings.Contains(printed, text) {
		s.T.Fatalf("%s: failed is %t, want %q in:\n%s", command, failed, text, printed)
	}
	return printed
}

// awaits repeats a command until its output has this text.
func (s secureSite) awaits(command, text string) {
	s.T.Helper()
	harness.Until(s.T, command, func() error {
		if printed, _ := s.Run(harness.Workstation, command); !strings.Contains(printed, text) {
			return fmt.Errorf("want %q in:\n%s", text, printed)
		}
		return nil
	})
}

// A script can create an open cluster, and add root afterwards. It gets warnings until authentication is on.
func TestSecureSetupWarnsUntilAuthenticationIsOn(t *testing.T) {
	t.Parallel()
	s := newSecureSite(t)
	s.prints("echo m1=https://10.0.0.11:2380 > members", "")
	s.prints("etch --certs-dir certs/m1 --auto-join-file members --auto-join-password-file certs/password"+secureMember+" &", "")
	const status = "etchctl cluster status" + onSecurePeerPort
	s.awaits(status, "`etchctl cluster init` creates")

	const warning = "Authentication is off, although the members have a password file"
	s.prints("ETCDCTL_ENABLE_AUTH=false etchctl cluster init"+onSecurePeerPort, "m1 votes")
	s.prints("etchctl cluster init"+onSecurePeerPort, "exists already")
	s.prints(status, warning)
	s.prints(asSecureRoot+"user add shop --no-password --grant-prefix shop/", "Warning: authentication is off")

	s.prints(asSecureRoot+"user add root --interactive=false < certs/password", "User root created")
	s.prints(asSecureRoot+"auth enable", "Authentication Enabled")
	for _, command := range []string{status, asSecureRoot + "user add billing --no-password --grant-prefix billing/"} {
		if printed, _ := s.Run(harness.Workstation, command); strings.Contains(printed, "is off") {
			t.Errorf("%s still warns:\n%s", command, printed)
		}
	}
}

// A certificate never gives a JSON request the permissions of its user. Only --certs-dir lifts etcd's refusal.
func TestSecureSetupServesJSONOnlyAfterALogin(t *testing.T) {
	t.Parallel()
	const flags = " --cert-file certs/m1/member.crt --key-file certs/m1/member.key --trusted-ca-file certs/ca.crt --client-cert-auth"
	withFlags := flags + strings.ReplaceAll(flags, "--", "--peer-")
	for name, server := range map[string]string{"certs-dir": "etch --certs-dir certs/m1", "flags": "etch" + withFlags, "etcd": "etcd" + withFlags} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSecureSite(t)
			s.prints(server+secureMember+" --initial-cluster m1=https://10.0.0.11:2380 &", "")
			s.prints(asSecureRoot+"user add shop:secret --grant-prefix shop/", "User shop created")
			if name == "certs-dir" {
				s.prints("etchctl cluster status"+onSecurePeerPort, "Authentication is off, although the cluster has users")
			}
			s.prints(asSecureRoot+"user add root:other && "+asSecureRoot+"auth enable", "Authentication Enabled")

			post := func(files, path, body, token string) string {
				return fmt.Sprintf("curl -sS --http1.1 --cacert certs/ca.crt --cert certs/%s.crt --key certs/%[1]s.key"+
					" https://10.0.0.11:2379/v3/%s -d '%s' -H 'Authorization: %s'", files, path, body, token)
			}
			const login = `{"name":"shop","password":"secret"}`
			if name != "certs-dir" {
				s.prints(post("shop/user", "auth/authenticate", login, ""), "CommonName of client")
				return
			}
			var answer struct{ Token string }
			harness.Fine(t, json.Unmarshal([]byte(s.prints(post("shop/user", "auth/authenticate", login, ""), "token")), &answer))
			// The keys are shop/a and other.
			const own, other = `{"key":"c2hvcC9h"}`, `{"key":"b3RoZXI="}`
			for _, files := range []string{"shop/user", "root/user", "m1/member"} {
				s.prints(post(files, "kv/put", own, answer.Token), "revision")
				s.prints(post(files, "kv/put", other, answer.Token), "permission denied")
				s.prints(post(files, "kv/range", own, ""), "user name is empty")
				s.prints(post(files, "kv/range", own, "wrong.1"), "invalid auth token")
				s.prints(post(files, "auth/user/list", "{}", ""), "user name is empty")
				s.prints(post(files, "auth/authenticate", `{"name":"root"}`, ""), "authentication failed")
			}
			s.prints("! curl -sS --cacert certs/ca.crt https://10.0.0.11:2379/v3/auth/authenticate -d '"+login+"'", "")
		})
	}
}
