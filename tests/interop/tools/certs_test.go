package tools

// The files of `etch certs` in a cluster of etch and etcd. Not here: its commands (crates/etch/tests/it/first_hour.rs).

import (
	"strings"
	"testing"

	"etch.test/interop/harness"
)

func TestCertsDir(t *testing.T) {
	t.Parallel()
	s := harness.NewSite(t)
	expect := func(command string, fails bool, text string) {
		t.Helper()
		if printed, failed := s.Run(harness.Workstation, command); failed != fails || !strings.Contains(printed, text) {
			t.Fatalf("%s: failed is %t, want %q in:\n%s", command, failed, text, printed)
		}
	}
	member := func(n string) string {
		return strings.ReplaceAll(" --name mN --listen-client-urls https://10.0.0.1N:2379 --advertise-client-urls https://10.0.0.1N:2379"+
			" --listen-peer-urls https://10.0.0.1N:2380 --initial-advertise-peer-urls https://10.0.0.1N:2380"+
			" --initial-cluster m1=https://10.0.0.11:2380,m2=https://10.0.0.12:2380 &", "N", n)
	}
	files := func(dir, kind string) string {
		return " --cacert certs/ca.crt --cert " + dir + "/" + kind + ".crt --key " + dir + "/" + kind + ".key "
	}
	const tls = " --cert-file certs/m2/member.crt --key-file certs/m2/member.key --trusted-ca-file certs/m2/ca.crt --client-cert-auth"

	expect("etch certs create m1=https://10.0.0.11:2380 && etch certs create --dir other", false, "")
	expect("etch certs add m2=https://10.0.0.12:2380 unlisted=https://10.0.0.13:2380 && rm certs/ca.key", false, "")
	expect("etch --certs-dir certs/m1"+member("1"), false, "")
	expect("etcd --peer-cert-allowed-cn member"+tls+strings.ReplaceAll(tls, "--", "--peer-")+member("2"), false, "")
	for _, host := range []string{"https://10.0.0.11", "https://10.0.0.12"} {
		expect("etcdctl --dial-timeout 30s"+files("certs/root", "user")+"put a b --endpoints "+host+":2379", false, "OK")
		expect("etchctl --dial-timeout 30s --certs-dir certs/root get a --endpoints "+host+":2379", false, "a\nb")
		expect("curl -fsS --http1.1"+files("certs/root", "user")+host+":2379/version", false, "etcdserver")
		expect("curl -fsS --http1.1"+files("other/root", "user")+host+":2379/version", true, "")
		expect("curl -fsS --http1.1 --cacert certs/ca.crt "+host+":2379/version", true, "")
		expect("curl -fsS --http1.1"+files("certs/unlisted", "member")+host+":2380/members", false, "m2")
		expect("curl -fsS --http1.1"+files("certs/root", "user")+host+":2380/members", true, "")
	}
	expect("etchctl --certs-dir certs/root cluster status --peer-url https://10.0.0.11:2380", true, "a member's certificate")

	// Without TLS, m1 cannot be asked, but it runs. The third process answers, and has no member.
	const shrink = "etchctl cluster shrink --if-running --keep m1 --wait-timeout 1ms --peer-url http://10.0.0.13:2380"
	onlyM1Runs := func() {
		expect(shrink, false, "No running member answers")
		expect(shrink+",http://10.0.0.11:2380", true, "Error: ")
	}
	onlyM1Runs()
	expect("etch --auto-join --name m3 --initial-cluster m3=http://10.0.0.13:2380 --listen-peer-urls http://10.0.0.13:2380"+
		" --listen-client-urls http://10.0.0.13:2379 --advertise-client-urls http://10.0.0.13:2379 &", false, "")
	expect("curl -sS --retry 30 --retry-delay 1 --retry-connrefused http://10.0.0.13:2379/livez", false, "")
	onlyM1Runs()
}
