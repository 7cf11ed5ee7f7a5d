package tools

// Endpoints from DNS: a name server of our own in a network and a file system
// that only this process and its children see, asked by the real etcdctl and by
// ours. Where the machine does not permit that, the test says so and is skipped.

import (
	"bytes"
	"crypto/x509"
	"fmt"
	"os/exec"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

func TestCtlDiscovery(t *testing.T) {
	if harness.HasOwnNames(t) {
		discovery(t)
	}
}

// discovery compares both tools, and says what comes of each line.
func discovery(t *testing.T) {
	ca := harness.NewAuthority(t, "ca")
	id := ca.Sign(t, "server", func(c *x509.Certificate) { c.DNSNames = []string{"tls.test", "host.tls.test", "host.other.test"} })
	plain := harness.StartServer(t, "etch")
	secured := harness.NewServer(t, "etch")
	secured.Own = append(secured.Flags(), "--listen-client-urls=https://"+secured.Endpoint(), "--advertise-client-urls=https://"+secured.Endpoint(),
		"--cert-file="+id.Cert, "--key-file="+id.Key)
	secured.Start(t)
	harness.Zone{
		"_etcd-client._tcp.plain.test":        {{Host: "host.plain.test", Port: plain.Port}},
		"_etcd-client-ssl._tcp.tls.test":      {{Host: "host.tls.test", Port: secured.Port}},
		"_etcd-client-ssl-blue._tcp.tls.test": {{Host: "host.tls.test", Port: secured.Port}},
		"_etcd-client-ssl._tcp.wrong.test":    {{Host: "host.wrong.test", Port: secured.Port}},
		"_etcd-client-ssl._tcp.other.test":    {{Host: "host.other.test", Port: secured.Port}},
	}.Serve(t)

	// The proxies find the cluster the same way.
	for _, flags := range [][]string{
		{"--discovery-srv", "plain.test", "--insecure-discovery"},
		{"--discovery-srv", "tls.test", "--cacert", ca.File},
		{"--discovery-srv", "tls.test", "--discovery-srv-name", "blue", "--cacert", ca.File},
	} {
		p := harness.StartGrpcProxy(t, flags...)
		if said := p.Ctl(t, "put", "through", "a proxy"); said != "OK\n" {
			t.Errorf("%v: %s", flags, said)
		}
	}
	if said := harness.Spoken(t, "etch", "grpc-proxy", "start", "--discovery-srv", "nowhere.test"); !strings.Contains(said, "no such host") {
		t.Errorf("nowhere: %s", said)
	}

	ours := harness.AsEtcdctl(t)
	trust := " --cacert=" + ca.File
	missing := "Error: dns lookup errors: lookup _etcd-client-ssl._tcp.%[1]s on 127.0.0.1:53: %[2]s and lookup _etcd-client._tcp.%[1]s on 127.0.0.1:53: %[2]s\n"
	for _, l := range []struct {
		words  string
		code   int
		says   string // in either output
		differ bool   // the real one is content with less
	}{
		{words: "put a 1 --discovery-srv=plain.test", says: "OK\n"},
		{words: "get a --insecure-discovery=true --discovery-srv=plain.test", says: "a\n1\n"},
		{words: "get a --insecure-discovery=false --discovery-srv=plain.test --command-timeout=1s --dial-timeout=1s", code: 1, says: fmt.Sprintf("ignoring discovered insecure endpoint \"http://host.plain.test.:%d\"\n", plain.Port)},
		{words: "put b 2 --insecure-discovery=false --discovery-srv=tls.test" + trust, says: "OK\n"},
		{words: "get b --discovery-srv=tls.test --discovery-srv-name=blue" + trust, says: "b\n2\n"},
		{words: "get b --discovery-srv=tls.test --command-timeout=1s --dial-timeout=1s", code: 1},
		{words: "get b --insecure-discovery=false --discovery-srv=wrong.test --command-timeout=1s --dial-timeout=1s" + trust, code: 1},
		// etcdctl's gRPC asks for the host's name instead of the domain's, which etcd's documentation promises.
		{words: "get b --insecure-discovery=false --discovery-srv=other.test --command-timeout=1s --dial-timeout=1s" + trust, code: 1, differ: true},
		{words: "get a --discovery-srv=nowhere.test", code: 1, says: fmt.Sprintf(missing, "nowhere.test", "no such host")},
		{words: "get a --discovery-srv=broken.test", code: 1, says: fmt.Sprintf(missing, "broken.test", "server misbehaving")},
		{words: "get a --discovery-srv=tls.test --discovery-srv-name=red", code: 1, says: "lookup _etcd-client-ssl-red._tcp.tls.test on 127.0.0.1:53: no such host and"},
	} {
		t.Run(l.words, func(t *testing.T) {
			want, got := discovered(t, harness.Programs["etcdctl"], l.words), discovered(t, ours, l.words)
			if !l.differ && got != want {
				t.Errorf("etcdctl:\n%s\nours:\n%s", want, got)
			}
			if !strings.Contains(got, l.says) || !strings.HasSuffix(got, fmt.Sprintf("exit status %d", l.code)) {
				t.Errorf("said:\n%s", got)
			}
		})
	}
}

// discovered is what a tool prints, without how long it took.
func discovered(t testing.TB, tool, words string) string {
	cmd := exec.Command(tool, strings.Fields(words)...)
	var out, errs bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errs
	cmd.Run()
	text := out.String() + "--\n" + harness.CtlNoise.ReplaceAllString(errs.String(), "") + "--\n"
	return harness.CtlTook.ReplaceAllString(text, "T") + fmt.Sprintf("exit status %d", cmd.ProcessState.ExitCode())
}
