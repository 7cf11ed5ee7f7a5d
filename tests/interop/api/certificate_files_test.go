package api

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
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"etch.test/interop/harness"
)

const byteOrderMark = "\ufeff"

// joined is what `cat` makes of two files if the first has no final line break.
func joined(first, second string) string { return strings.TrimSpace(first) + second }

// oneSkipped is the warning about a file of which one certificate is not read.
func oneSkipped(path string, certificates int) string {
	return fmt.Sprintf("%s: %d of %d PEM blocks can be read", path, certificates-1, certificates)
}

func awaitLogged(t testing.TB, log *harness.Log, want string) {
	t.Helper()
	harness.Until(t, "the log has "+want, harness.Holds(func() bool { return log.Of(want) > 0 }))
}

// showTo requests a page with a client certificate, and returns the server's certificates.
func showTo(s *harness.Server, config *tls.Config, shown tls.Certificate) ([]*x509.Certificate, error) {
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &shown, nil }
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}, Timeout: harness.Patience}
	answer, err := client.Get("https://" + s.Endpoint() + "/version")
	if err != nil {
		return nil, err
	}
	defer answer.Body.Close()
	_, err = io.Copy(io.Discard, answer.Body)
	return answer.TLS.PeerCertificates, err
}

// A member starts with a faulty chain if etcd does, and names the file in either case.
func TestCertificateChainWithFaults(t *testing.T) {
	t.Parallel()
	ca := harness.NewAuthority(t, "ours")
	server := ca.Sign(t, "server", nil)
	leaf, other := harness.FileText(t, server.Cert), harness.FileText(t, ca.File)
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
			chain := harness.FileWith(t, text)
			flags := []string{"--cert-file=" + chain, "--key-file=" + server.Key}
			official, ours := harness.SecureServer(t, "etcd", flags...), harness.SecureServer(t, "etch", flags...)
			official.Launch(t)
			ours.Launch(t)
			// etcd reports that it is ready before it loads the files.
			starts := true
			select {
			case <-official.Log.Seen("serving client traffic securely"):
			case <-official.Exited:
				starts = false
			}
			if err := ours.AwaitReady(); (err == nil) != starts {
				t.Errorf("etcd starts: %v; etch: %v", starts, err)
			}
			warning := oneSkipped(chain, strings.Count(text, "BEGIN"))
			awaitLogged(t, ours.Log, warning)
			out, err := harness.Run(t, "", append([]string{harness.Programs["etch"], "--check-config"}, ours.Flags()...)...)
			if (err == nil) != starts || !strings.Contains(out, warning) {
				t.Errorf("--check-config: %v\n%s", err, out)
			}
		})
	}
}

func TestCertificateFilesWithFaultsAtAReload(t *testing.T) {
	t.Parallel()
	ca, appended := harness.NewAuthority(t, "ours"), harness.NewAuthority(t, "appended")
	server := ca.Sign(t, "server", nil)
	leaf, root := harness.FileText(t, server.Cert), harness.FileText(t, ca.File)
	chain, trusted := harness.FileWith(t, leaf+root), harness.FileWith(t, root)
	s := harness.SecureServer(t, "etch", "--cert-file="+chain, "--key-file="+server.Key, "--trusted-ca-file="+trusted)
	s.Start(t)
	showFrom := func(issuer *harness.Authority) ([]*x509.Certificate, error) {
		id := issuer.Sign(t, "client", nil)
		return showTo(s, ca.TLSConfig(t, harness.Identity{}), harness.OK[tls.Certificate](t)(tls.LoadX509KeyPair(id.Cert, id.Key)))
	}

	for i, before := range []string{strings.TrimSpace(root), root + root + byteOrderMark} {
		harness.Renew(t, trusted, []byte(before+harness.FileText(t, appended.File)))
		if _, err := showFrom(appended); err == nil {
			t.Error("the skipped CA is trusted")
		}
		harness.OK[[]*x509.Certificate](t)(showFrom(ca))
		awaitLogged(t, s.Log, oneSkipped(trusted, 2+i))
	}

	harness.Renew(t, chain, []byte(joined(leaf, root)))
	if shown := harness.OK[[]*x509.Certificate](t)(showFrom(ca)); len(shown) != 2 {
		t.Errorf("the server shows %d certificates after the reload", len(shown))
	}
	awaitLogged(t, s.Log, `"error":"`+oneSkipped(chain, 2))

	// The other programs go on with such files, and warn.
	client := ca.Sign(t, "", nil)
	own := strings.TrimSpace(harness.FileText(t, client.Cert))
	cert := harness.FileWith(t, own+root)
	flags := []string{"--endpoints=https://" + s.Endpoint(), "--cacert=" + trusted, "--cert=" + cert, "--key=" + client.Key}
	out, err := harness.Run(t, "", append([]string{harness.AsEtcdctl(t), "get", "k", "--dial-timeout=1m", "--command-timeout=1m"}, flags...)...)
	proxy := harness.StartGrpcProxy(t, flags...)
	for _, want := range []string{oneSkipped(trusted, 3), oneSkipped(cert, 2)} {
		if err != nil || !strings.Contains(out, want) {
			t.Errorf("etcdctl: %v\n%s", err, out)
		}
		awaitLogged(t, proxy.Log, want)
	}
	if out, _ := harness.Run(t, "", harness.Programs["etch"], "--check-config", "--discovery-cacert="+trusted); !strings.Contains(out, oneSkipped(trusted, 3)) {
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
	ca := harness.NewAuthority(t, "ours")
	server := ca.Sign(t, "server", nil)
	for _, program := range []string{"etcd", "etch"} {
		s := harness.SecureServer(t, program, append(ca.Mutual(server), "--bcrypt-cost=4", "--unsafe-no-fsync")...)
		s.Start(t)
		as := func(id harness.Identity) *harness.Side {
			// Go cannot load the certificates whose names it cannot decode.
			cert, _ := pem.Decode([]byte(harness.FileText(t, id.Cert)))
			key, _ := pem.Decode([]byte(harness.FileText(t, id.Key)))
			shown := tls.Certificate{Certificate: [][]byte{cert.Bytes}, PrivateKey: harness.OK[any](t)(x509.ParseECPrivateKey(key.Bytes))}
			config := ca.TLSConfig(t, harness.Identity{})
			config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &shown, nil }
			conn := harness.OK[*grpc.ClientConn](t)(grpc.NewClient(s.Endpoint(), grpc.WithTransportCredentials(credentials.NewTLS(config))))
			t.Cleanup(func() { conn.Close() })
			return &harness.Side{Server: s, Conn: conn}
		}
		root := as(ca.Sign(t, "root", nil))
		root.EnableAuth(t)
		for _, row := range rows {
			// The release of etcd refuses this name too, but Go 1.27 reads the certificate as one without a name.
			if program == "etcd" && row.tag == universalString {
				continue
			}
			name := asn1.RawValue{Tag: row.tag, Bytes: []byte(row.bytes)}
			client := as(ca.Sign(t, "client", func(c *x509.Certificate) {
				c.RawSubject = harness.OK[[]byte](t)(asn1.Marshal(pkix.RDNSequence{{{Type: asn1.ObjectIdentifier{2, 5, 4, 3}, Value: name}}}))
			}))
			if row.user != "" {
				root.AddUser(t, "", row.user, [][]harness.Perm{{{Kind: harness.BothPerm, Key: row.user, End: ""}}})
				client.Must(t, "", "KV/Put", harness.Put(row.user, ""))
				continue
			}
			const why = "cannot decode the common name"
			before := s.Log.Of(why)
			if got := client.CallAs("", "Maintenance/Status", &pb.StatusRequest{}); !strings.HasPrefix(got, "error Unavailable") {
				t.Errorf("%s, to the name %q: %s", program, row.bytes, got)
			}
			client.Conn.Close()
			harness.Until(t, "the refusal is logged", harness.Holds(func() bool { return program == "etcd" || s.Log.Of(why) > before }))
		}
	}
}

func TestCertificateThatRequiresAPolicyNamesTheExtension(t *testing.T) {
	t.Parallel()
	ca := harness.NewAuthority(t, "ours")
	middle := issue(t, &signed{cert: ca.Cert, key: ca.Key}, "middle", func(c *x509.Certificate) {
		asCA(c)
		c.ExtraExtensions = []pkix.Extension{{Id: asn1.ObjectIdentifier{2, 5, 29, 36}, Critical: true, Value: []byte{0x30, 3, 0x80, 1, 0}}}
	})
	client := issue(t, middle, "client", nil)
	client.with = [][]byte{middle.der}
	s := harness.SecureServer(t, "etch", ca.Mutual(ca.Sign(t, "server", nil))...)
	s.Start(t)
	if _, err := showTo(s, ca.TLSConfig(t, harness.Identity{}), client.shown()); err == nil {
		t.Fatal("the client is accepted")
	}
	awaitLogged(t, s.Log, `policyConstraints of \"CN=middle\" sets requireExplicitPolicy`)
}
