package tools

// Settings and commands that only seem to protect a cluster, and names that could act on a terminal or a shell.

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

const (
	plainURLs   = " --listen-client-urls http://10.0.0.11:2379 --advertise-client-urls http://10.0.0.11:2379 --listen-peer-urls http://10.0.0.11:2380"
	plainMember = " --data-dir data --initial-advertise-peer-urls http://10.0.0.11:2380 --name m1 --initial-cluster m1=http://10.0.0.11:2380" + plainURLs
	plainStatus = "etchctl cluster status --peer-url http://10.0.0.11:2380"
	stopServer  = "kill $!; wait $!; true"
	noCluster   = "creates no new cluster"
)

func newPlainSite(t *testing.T) secureSite {
	s := secureSite{harness.NewSite(t)}
	s.prints("export ETCDCTL_ENDPOINTS=http://10.0.0.11:2379 ETCDCTL_DIAL_TIMEOUT=30s ETCD_BCRYPT_COST=4", "")
	return s
}

func TestAutoTLSWithoutACAAdmitsNobody(t *testing.T) {
	t.Parallel()
	s := newSecureSite(t)
	server := "SSL_CERT_FILE=certs/ca.crt etch --auto-tls --client-cert-auth" + strings.ReplaceAll(plainMember, "http://10.0.0.11:2379", "https://10.0.0.11:2379")
	const get = "curl -ksS --cert certs/root/user.crt --key certs/root/user.key https://10.0.0.11:2379/version"
	s.fails(server, noCluster)
	s.prints(server+" --trusted-ca-file certs/ca.crt &", "")
	s.prints(get, "etcdserver")
	s.prints(stopServer, "")
	s.prints(server+" &", "")
	s.fails(get, "")
	s.fails(plainStatus, "--auto-tls has no CA")
}

func TestUnusableLimitsFileIsAProblem(t *testing.T) {
	t.Parallel()
	s := newPlainSite(t)
	s.prints("echo 'limits: [{prefix: a/, stored_bytes: 1MiB}]' > limits", "")
	s.prints("ETCD_LIMITS_FILE=limits etch"+plainMember+" &", "")
	s.fails(plainStatus, "the limits file limits cannot be used")
	s.prints("sed -i s/_/-/ limits", "")
	s.awaitsSuccess(plainStatus)
}

// etcd runs as under Bitnami's scripts. Then etch gets the variables of the manual's Compose file.
func TestMoveFromBitnamisImage(t *testing.T) {
	t.Parallel()
	page := harness.OK[[]byte](t)(os.ReadFile(filepath.Join(harness.Repository, "docs/operators/bitnami-image.md")))
	var moved string
	for _, variable := range regexp.MustCompile(`(?m)^ +(ETCD_\w+): (.+)$`).FindAllStringSubmatch(string(page), -1) {
		moved += variable[1] + "=" + strings.NewReplacer("/bitnami/etcd/", "", "0.0.0.0", "127.0.0.1").Replace(variable[2]) + " "
	}
	moved += "ETCD_LISTEN_PEER_URLS=http://127.0.0.1:2380 "
	for _, old := range []string{"etcd", "etch"} {
		s := newPlainSite(t)
		s.prints("export ETCDCTL_ENDPOINTS=127.0.0.1:2379", "")
		s.fails(moved+"etch", noCluster)
		s.prints(moved+"ETCD_BASE_DIR=/opt/bitnami/etcd "+old+" &", "")
		s.prints("etchctl --user root:wrong put greeting hello", "authentication is not enabled")
		s.prints("etcdctl user add root --interactive=false <<< change-me && etcdctl user grant-role root root && etcdctl auth enable", "Enabled")
		s.prints(stopServer, "")

		s.prints(moved+"etch &", "")
		if printed := s.prints("etchctl --user root:change-me get greeting", ""); printed != "greeting\nhello\n" {
			t.Errorf("the key is %q", printed)
		}
		s.fails("etchctl get greeting", "user name is empty")
		const status = "etchctl --user root:change-me cluster status"
		s.awaitsSuccess(status)
		s.prints("etchctl --user root:change-me auth disable && "+stopServer, "")
		s.prints(moved+"etch &", "")
		s.fails(status, "ETCD_ROOT_PASSWORD is a setting of Bitnami's image")
		s.Close()
	}
}

func TestRootPasswordVariableWithAutoJoin(t *testing.T) {
	t.Parallel()
	s := newPlainSite(t)
	s.prints("etch"+plainMember+" &", "")
	s.prints("etchctl snapshot save open.db && etchctl user add root:secret && etchctl auth enable", "")
	s.prints("etchctl --user root:secret snapshot save closed.db && echo secret > password && "+stopServer, "")
	const create = "etchctl cluster init --peer-url http://10.0.0.11:2380"
	for _, accepted := range []string{"", " --snapshot closed.db"} {
		s.prints("rm -r data", "")
		s.prints("ETCD_ROOT_PASSWORD_FILE=password etch --auto-join --auto-join-password-file password"+plainMember+" &", "")
		s.fails(create+" --enable-auth=false", noCluster)
		s.fails(create+" --snapshot open.db", noCluster)
		s.fails("echo other | "+create+" --password-file -", "the password is wrong")
		s.prints(create+accepted, "m1 votes")
		s.fails("etchctl get a", "user name is empty")
		s.prints(stopServer, "")
	}
}

func TestGrantPrefixNeedsASeparator(t *testing.T) {
	t.Parallel()
	s := newPlainSite(t)
	s.prints("etch"+plainMember+" &", "")
	for _, prefix := range []string{"/team1", "/équipé", "a/ --grant-prefix b"} {
		s.fails("etchctl user add team --no-password --grant-prefix "+prefix, "would also grant")
	}
	s.prints("etchctl user add team --no-password --grant-prefix /team1/ --grant-prefix team1: --grant-prefix team1-", "User team created")
}

func TestNamesStayText(t *testing.T) {
	t.Parallel()
	s := newPlainSite(t)
	s.prints(`name=$'a\e[2J\u009b\u202e$(touch ran)'`, "")
	s.prints(`etch --name "$name" --data-dir data`+plainURLs+" &", "")
	for _, command := range []string{
		`user add "$name" --no-password --grant-prefix "$name/"`, "user list", "role list", `user get "$name" --detail`, `role get "$name"`,
		"user list -w json", "member list", "member list -w table", "member list -w json", "member remove nobody", "cluster status -w json",
		`member add "$name"2 --learner --peer-urls http://10.0.0.12:2380 | tee added`,
	} {
		if printed := s.prints("etchctl "+command+" || true", "2J"); strings.ContainsAny(printed, "\x1b\u009b\u202e") {
			t.Errorf("%s prints %q", command, printed)
		}
	}
	s.prints(`(eval "$(grep ^ETCD_ added)" && [ "$ETCD_NAME" = "$name"2 ] && [ ! -e ran ])`, "")
	s.prints(`! grep -P '\x1b|\x{9b}|\x{202e}' "$MACHINE"/tmp.*`, "")

	// A member with data starts although a password is joined to its name.
	s.prints(stopServer, "")
	s.prints("ETCD_NAME='m1 ETCD_DISCOVERY_PASSWORD=hunter2' etch --data-dir data"+plainURLs+" &", "")
	s.awaits(plainStatus, "joined to the member's name")
	s.prints(`! { etchctl member list; cat "$MACHINE"/tmp.*; } | grep hunter2`, "")
}
