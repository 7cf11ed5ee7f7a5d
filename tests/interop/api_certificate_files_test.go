package interop

// PEM files with faults, common names in other encodings, and the messages about both.

import (
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/pem"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
)

const byteOrderMark = "\ufeff"

func fileText(t testing.TB, path string) string {
	t.Helper()
	return string(ok[[]byte](t)(os.ReadFile(path)))
}

func fileWith(t testing.TB, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file")
	fine(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

// joined is what `cat` makes of two files if the first has no final line break.
func joined(first, second string) string { return strings.TrimSpace(first) + second }

// skippedAt is the warning about a certificate that follows the text `before` in a file.
func skippedAt(path, before string) string {
	return fmt.Sprintf("%s:%d: the certificate in this line is not read", path, strings.Count(before, "\n")+1)
}

func awaitLogged(t testing.TB, log *Log, want string) {
	t.Helper()
	until(t, "the log has "+want, holds(func() bool { return log.of(want) > 0 }))
}

// showTo requests a page with a client certificate, and returns the server's certificates.
func showTo(s *Server, config *tls.Config, shown tls.Certificate) ([]*x509.Certificate, error) {
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &shown, nil }
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}, Timeout: patience}
	answer, err := client.Get("https://" + s.Endpoint() + "/version")
	if err != nil {
		return nil, err
	}
	defer answer.Body.Close()
	_, err = io.Copy(io.Discard, answer.Body)
	return answer.TLS.PeerCertificates, err
}

// A member starts with a faulty chain if etcd does, and names the line in either case.
func TestCertificateChainWithFaults(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t, "ours")
	server := ca.sign(t, "server", nil)
	leaf, other := fileText(t, server.cert), fileText(t, ca.file)
	for name, before := range map[string]string{
		"joined to the first":    strings.TrimSpace(leaf),
		"joined to the second":   leaf + strings.TrimSpace(other),
		"mark before the first":  byteOrderMark,
		"mark before the second": leaf + byteOrderMark,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			text := before + other
			if before == byteOrderMark {
				text = before + leaf + other
			}
			chain := fileWith(t, text)
			flags := []string{"--cert-file=" + chain, "--key-file=" + server.key}
			official, ours := secureServer(t, "etcd", flags...), secureServer(t, "etch", flags...)
			official.Launch(t)
			ours.Launch(t)
			// etcd reports that it is ready before it loads the files.
			starts := true
			select {
			case <-official.Log.Seen("serving client traffic securely"):
			case <-official.exited:
				starts = false
			}
			if err := ours.awaitReady(); (err == nil) != starts {
				t.Errorf("etcd starts: %v; etch: %v", starts, err)
			}
			awaitLogged(t, ours.Log, skippedAt(chain, before))
			out, err := run(t, "", append([]string{programs["etch"], "--check-config"}, ours.flags()...)...)
			if (err == nil) != starts || !strings.Contains(out, skippedAt(chain, before)) {
				t.Errorf("--check-config: %v\n%s", err, out)
			}
		})
	}
}

func TestCertificateFilesWithFaultsAtAReload(t *testing.T) {
	t.Parallel()
	ca, appended := newAuthority(t, "ours"), newAuthority(t, "appended")
	server := ca.sign(t, "server", nil)
	leaf, root := fileText(t, server.cert), fileText(t, ca.file)
	chain, trusted := fileWith(t, leaf+root), fileWith(t, root)
	s := secureServer(t, "etch", "--cert-file="+chain, "--key-file="+server.key, "--trusted-ca-file="+trusted)
	s.Start(t)
	showFrom := func(issuer *authority) ([]*x509.Certificate, error) {
		id := issuer.sign(t, "client", nil)
		return showTo(s, ca.tlsConfig(t, identity{}), ok[tls.Certificate](t)(tls.LoadX509KeyPair(id.cert, id.key)))
	}

	for _, before := range []string{strings.TrimSpace(root), root + byteOrderMark} {
		renew(t, trusted, []byte(before+fileText(t, appended.file)))
		if _, err := showFrom(appended); err == nil {
			t.Error("the skipped CA is trusted")
		}
		ok[[]*x509.Certificate](t)(showFrom(ca))
		awaitLogged(t, s.Log, skippedAt(trusted, before))
	}

	renew(t, chain, []byte(joined(leaf, root)))
	if shown := ok[[]*x509.Certificate](t)(showFrom(ca)); len(shown) != 2 {
		t.Errorf("the server shows %d certificates after the reload", len(shown))
	}
	awaitLogged(t, s.Log, `"error":"`+skippedAt(chain, strings.TrimSpace(leaf)))

	// The other programs go on with such files, and warn.
	client := ca.sign(t, "", nil)
	own := strings.TrimSpace(fileText(t, client.cert))
	cert := fileWith(t, own+root)
	flags := []string{"--endpoints=https://" + s.Endpoint(), "--cacert=" + trusted, "--cert=" + cert, "--key=" + client.key}
	out, err := run(t, "", append([]string{asEtcdctl(t), "get", "k", "--dial-timeout=1m", "--command-timeout=1m"}, flags...)...)
	proxy := startGrpcProxy(t, flags...)
	for _, want := range []string{skippedAt(trusted, root), skippedAt(cert, own)} {
		if err != nil || !strings.Contains(out, want) {
			t.Errorf("etcdctl: %v\n%s", err, out)
		}
		awaitLogged(t, proxy.log, want)
	}
	if out, _ := run(t, "", programs["etch"], "--check-config", "--discovery-cacert="+trusted); !strings.Contains(out, skippedAt(trusted, root)) {
		t.Errorf("--discovery-cacert: %s", out)
	}
}

// Both servers take a common name for the same user, or refuse the certificate.
func TestCertificateNamesInOtherEncodings(t *testing.T) {
	t.Parallel()
	const universalString = 28
	rows := []struct {
		tag         int
		bytes, user string
	}{
		{asn1.TagT61String, "billing_app", "billing_app"},
		{asn1.TagT61String, "m\xfcller", "müller"},
		{asn1.TagBMPString, "\x00a\x04\x16", "aЖ"},
		{asn1.TagBMPString, "\x00b\x00\x00", "b"},
		{asn1.TagBMPString, "\x00a\x00", ""},
		{asn1.TagBMPString, "\xd8\x3d\xde\x00", ""},
		{asn1.TagBMPString, "\xff\xfe", ""},
		{asn1.TagUTF8String, "\xff", ""},
		{universalString, "\x00\x00\x00a", ""},
	}
	ca := newAuthority(t, "ours")
	server := ca.sign(t, "server", nil)
	for _, program := range []string{"etcd", "etch"} {
		s := secureServer(t, program, append(ca.mutual(server), "--bcrypt-cost=4", "--unsafe-no-fsync")...)
		s.Start(t)
		as := func(id identity) *Side {
			// Go cannot load the certificates whose names it cannot decode.
			cert, _ := pem.Decode([]byte(fileText(t, id.cert)))
			key, _ := pem.Decode([]byte(fileText(t, id.key)))
			shown := tls.Certificate{Certificate: [][]byte{cert.Bytes}, PrivateKey: ok[any](t)(x509.ParseECPrivateKey(key.Bytes))}
			config := ca.tlsConfig(t, identity{})
			config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &shown, nil }
			conn := ok[*grpc.ClientConn](t)(grpc.NewClient(s.Endpoint(), grpc.WithTransportCredentials(credentials.NewTLS(config))))
			t.Cleanup(func() { conn.Close() })
			return &Side{Server: s, Conn: conn}
		}
		root := as(ca.sign(t, "root", nil))
		root.enableAuth(t)
		for _, row := range rows {
			name := asn1.RawValue{Tag: row.tag, Bytes: []byte(row.bytes)}
			client := as(ca.sign(t, "client", func(c *x509.Certificate) {
				c.RawSubject = ok[[]byte](t)(asn1.Marshal(pkix.RDNSequence{{{Type: asn1.ObjectIdentifier{2, 5, 4, 3}, Value: name}}}))
			}))
			if row.user != "" {
				root.addUser(t, "", row.user, [][]perm{{{bothPerm, row.user, ""}}})
				client.must(t, "", "KV/Put", put(row.user, ""))
				continue
			}
			const why = "cannot decode the common name"
			before := s.Log.of(why)
			if got := client.callAs("", "Maintenance/Status", &pb.StatusRequest{}); !strings.HasPrefix(got, "error Unavailable") {
				t.Errorf("%s, to the name %q: %s", program, row.bytes, got)
			}
			client.Conn.Close()
			until(t, "the refusal is logged", holds(func() bool { return program == "etcd" || s.Log.of(why) > before }))
		}
	}
}

func TestCertificateThatRequiresAPolicyNamesTheExtension(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t, "ours")
	middle := issue(t, &signed{cert: ca.cert, key: ca.key}, "middle", func(c *x509.Certificate) {
		asCA(c)
		c.ExtraExtensions = []pkix.Extension{{Id: asn1.ObjectIdentifier{2, 5, 29, 36}, Critical: true, Value: []byte{0x30, 3, 0x80, 1, 0}}}
	})
	client := issue(t, middle, "client", nil)
	client.with = [][]byte{middle.der}
	s := secureServer(t, "etch", ca.mutual(ca.sign(t, "server", nil))...)
	s.Start(t)
	if _, err := showTo(s, ca.tlsConfig(t, identity{}), client.shown()); err == nil {
		t.Fatal("the client is accepted")
	}
	awaitLogged(t, s.Log, `policyConstraints of \"CN=middle\" sets requireExplicitPolicy`)
}
