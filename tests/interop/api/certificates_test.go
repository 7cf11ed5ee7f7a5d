package api

// Which certificates are accepted, by servers and by clients: a table, of which the real etcd and etcdctl are the
// judges. docs/reference/certificates.md has it for users.

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/pem"
	"io"
	"math/big"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"etch.test/interop/harness"
)

// signed is a certificate with its key and those of its issuers that are shown with it.
type signed struct {
	der  []byte
	cert *x509.Certificate
	key  *ecdsa.PrivateKey
	with [][]byte
}

func (s *signed) shown() tls.Certificate {
	return tls.Certificate{Certificate: append([][]byte{s.der}, s.with...), PrivateKey: s.key}
}

// issue makes a certificate for the loopback address; it is its own issuer if there is no other.
func issue(t testing.TB, by *signed, name string, edit func(*x509.Certificate)) *signed {
	t.Helper()
	s := &signed{key: harness.OK[*ecdsa.PrivateKey](t)(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))}
	form := &x509.Certificate{
		SerialNumber: big.NewInt(harness.NextSerial.Add(1)), Subject: pkix.Name{CommonName: name},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, DNSNames: []string{"localhost"},
	}
	if edit != nil {
		edit(form)
	}
	issuer, key := form, s.key
	if by != nil {
		issuer, key = by.cert, by.key
	}
	s.der = harness.OK[[]byte](t)(x509.CreateCertificate(rand.Reader, form, issuer, &s.key.PublicKey, key))
	s.cert = harness.OK[*x509.Certificate](t)(x509.ParseCertificate(s.der))
	return s
}

func asCA(c *x509.Certificate) {
	c.IsCA, c.BasicConstraintsValid, c.KeyUsage = true, true, x509.KeyUsageCertSign
}

func asNoCA(c *x509.Certificate) { c.BasicConstraintsValid = true }

// version1 is the same certificate without the extensions, which came later.
func version1(t testing.TB, s, by *signed) *signed {
	t.Helper()
	type validity struct{ NotBefore, NotAfter time.Time }
	type body struct {
		SerialNumber *big.Int
		Algorithm    pkix.AlgorithmIdentifier
		Issuer       asn1.RawValue
		Validity     validity
		Subject      asn1.RawValue
		PublicKey    asn1.RawValue
	}
	ecdsaWithSHA256 := pkix.AlgorithmIdentifier{Algorithm: asn1.ObjectIdentifier{1, 2, 840, 10045, 4, 3, 2}}
	c := s.cert
	tbs := harness.OK[[]byte](t)(asn1.Marshal(body{
		c.SerialNumber, ecdsaWithSHA256, asn1.RawValue{FullBytes: c.RawIssuer}, validity{c.NotBefore, c.NotAfter},
		asn1.RawValue{FullBytes: c.RawSubject}, asn1.RawValue{FullBytes: c.RawSubjectPublicKeyInfo},
	}))
	hash := sha256.Sum256(tbs)
	signature := harness.OK[[]byte](t)(ecdsa.SignASN1(rand.Reader, by.key, hash[:]))
	der := harness.OK[[]byte](t)(asn1.Marshal(struct {
		Body      asn1.RawValue
		Algorithm pkix.AlgorithmIdentifier
		Signature asn1.BitString
	}{asn1.RawValue{FullBytes: tbs}, ecdsaWithSHA256, asn1.BitString{Bytes: signature, BitLength: 8 * len(signature)}}))
	return &signed{der: der, cert: harness.OK[*x509.Certificate](t)(x509.ParseCertificate(der)), key: s.key}
}

type certificateRow struct {
	name  string
	shown *signed
	// What etcd accepts and etch does not: docs/reference/differences.md says why.
	stricter bool
}

// certificateTable gives the rows, and a file with all that is trusted.
func certificateTable(t testing.TB, usage, other x509.ExtKeyUsage) ([]certificateRow, string) {
	usages := func(list ...x509.ExtKeyUsage) func(*x509.Certificate) {
		return func(c *x509.Certificate) { c.ExtKeyUsage = list }
	}
	root := issue(t, nil, "root", asCA)
	plain := issue(t, root, "plain", nil)
	selfSigned := issue(t, nil, "self-signed", nil)
	selfSignedCA := issue(t, nil, "self-signed CA", asCA)
	pinned := issue(t, root, "pinned", asNoCA)
	silent := issue(t, nil, "says nothing", nil)
	oldRoot := issue(t, nil, "old root", nil)
	oldRoot = version1(t, oldRoot, oldRoot)
	oldPinned := version1(t, issue(t, root, "old pinned", nil), root)
	noSigning := issue(t, nil, "no signing", func(c *x509.Certificate) { asCA(c); c.KeyUsage = x509.KeyUsageDigitalSignature })
	onlyOther := issue(t, nil, "for others", func(c *x509.Certificate) { asCA(c); c.ExtKeyUsage = []x509.ExtKeyUsage{other} })
	narrow := issue(t, nil, "narrow", func(c *x509.Certificate) {
		asCA(c)
		c.PermittedDNSDomainsCritical, c.PermittedDNSDomains = true, []string{"example.com"}
	})
	short := issue(t, nil, "short", func(c *x509.Certificate) { asCA(c); c.MaxPathLenZero = true })

	through := func(middle *signed, name string) *signed {
		leaf := issue(t, middle, name, nil)
		leaf.with = [][]byte{middle.der}
		return leaf
	}
	unknown := asn1.ObjectIdentifier{1, 3, 6, 1, 4, 1, 55555, 1}
	policies := func(id int, value ...byte) func(*x509.Certificate) {
		return func(c *x509.Certificate) {
			asCA(c)
			c.ExtraExtensions = []pkix.Extension{{Id: asn1.ObjectIdentifier{2, 5, 29, id}, Critical: true, Value: value}}
		}
	}
	mapping := policies(33, 0x30, 12, 0x30, 10, 6, 3, 42, 3, 4, 6, 3, 42, 3, 5)
	rows := []certificateRow{
		{name: "through a CA with inhibitAnyPolicy", shown: through(issue(t, root, "middle", policies(54, 2, 1, 0)), "x")},
		{name: "through a CA with policyMappings", shown: through(issue(t, root, "middle", mapping), "x")},
		{name: "through a CA with inhibitPolicyMapping", shown: through(issue(t, root, "middle", policies(36, 0x30, 3, 0x81, 1, 0)), "x")},
		{name: "requireExplicitPolicy 0", shown: through(issue(t, root, "middle", policies(36, 0x30, 3, 0x80, 1, 0)), "x")},
		{name: "requireExplicitPolicy beside a critical inhibitAnyPolicy", shown: through(issue(t, root, "middle", func(c *x509.Certificate) {
			policies(54, 2, 1, 0)(c)
			c.ExtraExtensions = append(c.ExtraExtensions, pkix.Extension{Id: asn1.ObjectIdentifier{2, 5, 29, 36}, Value: []byte{0x30, 3, 0x80, 1, 0}})
		}), "x")},
		{name: "a mapping of anyPolicy beside a critical inhibitAnyPolicy", shown: through(issue(t, root, "middle", func(c *x509.Certificate) {
			policies(54, 2, 1, 0)(c)
			c.ExtraExtensions = append(c.ExtraExtensions,
				pkix.Extension{Id: asn1.ObjectIdentifier{2, 5, 29, 32}, Value: []byte{0x30, 7, 0x30, 5, 6, 3, 42, 3, 4}},
				pkix.Extension{Id: asn1.ObjectIdentifier{2, 5, 29, 33}, Value: []byte{0x30, 13, 0x30, 11, 6, 4, 0x55, 0x1d, 0x20, 0, 6, 3, 42, 3, 5}})
		}), "x")},
		{name: "requireExplicitPolicy 1", shown: through(issue(t, root, "middle", policies(36, 0x30, 3, 0x80, 1, 1)), "x")},
		{name: "requireExplicitPolicy beyond the chain", shown: through(issue(t, root, "middle", policies(36, 0x30, 3, 0x80, 1, 2)), "x")},
		{name: "from an authority", shown: plain},
		{name: "from a stranger", shown: issue(t, issue(t, nil, "root", asCA), "x", nil)},
		{name: "version 1", shown: version1(t, plain, root)},
		{name: "CA:TRUE", shown: issue(t, root, "x", asCA)},
		{name: "the usage that is needed", shown: issue(t, root, "x", usages(usage))},
		{name: "any usage", shown: issue(t, root, "x", usages(x509.ExtKeyUsageAny))},
		{name: "another usage", shown: issue(t, root, "x", usages(other))},
		{name: "expired", shown: issue(t, root, "x", func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Minute) })},
		{name: "not valid yet", shown: issue(t, root, "x", func(c *x509.Certificate) { c.NotBefore = time.Now().Add(time.Minute) })},
		{name: "an unknown critical extension", shown: issue(t, root, "x", func(c *x509.Certificate) {
			c.ExtraExtensions = []pkix.Extension{{Id: unknown, Critical: true, Value: []byte{5, 0}}}
		})},
		{name: "an unknown extension", shown: issue(t, root, "x", func(c *x509.Certificate) {
			c.ExtraExtensions = []pkix.Extension{{Id: unknown, Value: []byte{5, 0}}}
		})},
		{name: "self-signed and trusted", shown: selfSigned},
		{name: "self-signed CA and trusted", shown: selfSignedCA},
		{name: "from a self-signed CA", shown: issue(t, selfSignedCA, "x", nil)},
		{name: "trusted itself, CA:FALSE", shown: pinned},
		{name: "from one that is CA:FALSE", shown: issue(t, pinned, "root", nil)},
		{name: "from a self-signed one that does not say CA", shown: issue(t, silent, "root", nil)},
		{name: "from a self-signed one of version 1", shown: issue(t, oldRoot, "x", nil)},
		{name: "trusted itself, version 1", shown: oldPinned},
		{name: "from one of version 1 that another has issued", shown: issue(t, oldPinned, "root", nil), stricter: true},
		{name: "from a CA that may not sign", shown: issue(t, noSigning, "x", nil)},
		{name: "from a CA for another usage", shown: issue(t, onlyOther, "x", nil)},
		{name: "from a CA for other names", shown: issue(t, narrow, "x", nil)},
		{name: "through an intermediate CA", shown: through(issue(t, root, "middle", asCA), "x")},
		{name: "through an intermediate without CA", shown: through(issue(t, root, "middle", asNoCA), "x")},
		{name: "through one intermediate too many", shown: through(issue(t, short, "middle", asCA), "x")},
	}
	var bundle strings.Builder
	for _, trusted := range []*signed{root, selfSigned, selfSignedCA, pinned, silent, oldRoot, oldPinned, noSigning, onlyOther, narrow, short} {
		harness.Fine(t, pem.Encode(&bundle, &pem.Block{Type: "CERTIFICATE", Bytes: trusted.der}))
	}
	file := filepath.Join(t.TempDir(), "trusted.pem")
	harness.Fine(t, os.WriteFile(file, []byte(bundle.String()), 0o600))
	return rows, file
}

// compareVerdicts checks that both programs accept the same; where etch is stricter, that it is.
func compareVerdicts(t *testing.T, rows []certificateRow, verdicts map[string][]bool, official, ours string) {
	t.Helper()
	accepted := 0
	for i, row := range rows {
		want := verdicts[official][i]
		if want {
			accepted++
		}
		if row.stricter {
			if !want {
				t.Errorf("%s: %s is no less strict any more", row.name, official)
			}
			want = false
		}
		if got := verdicts[ours][i]; got != want {
			t.Errorf("%s: %s accepts it: %v; %s: %v", row.name, ours, got, official, verdicts[official][i])
		}
	}
	if accepted == 0 || accepted == len(rows) {
		t.Errorf("%s accepts %d of %d", official, accepted, len(rows))
	}
}

// What a server accepts of clients.
func TestCertificatesOfClients(t *testing.T) {
	t.Parallel()
	rows, trusted := certificateTable(t, x509.ExtKeyUsageClientAuth, x509.ExtKeyUsageServerAuth)
	ca := harness.NewAuthority(t, "servers")
	server := ca.Sign(t, "server", nil)
	verdicts := map[string][]bool{}
	for _, program := range []string{"etcd", "etch"} {
		s := harness.SecureServer(t, program, "--cert-file="+server.Cert, "--key-file="+server.Key, "--trusted-ca-file="+trusted)
		s.Start(t)
		for _, row := range rows {
			config := ca.TLSConfig(t, harness.Identity{})
			shown := row.shown.shown()
			config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &shown, nil }
			client := &http.Client{Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}, Timeout: harness.Patience}
			answer, err := client.Get("https://" + s.Endpoint() + "/health")
			if err == nil {
				_, err = io.Copy(io.Discard, answer.Body)
				answer.Body.Close()
			}
			verdicts[program] = append(verdicts[program], err == nil)
		}
	}
	compareVerdicts(t, rows, verdicts, "etcd", "etch")
}

// What etcdctl and etchctl accept of servers.
func TestCertificatesOfServers(t *testing.T) {
	t.Parallel()
	rows, trusted := certificateTable(t, x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth)
	link := filepath.Join(t.TempDir(), "etcdctl")
	harness.Fine(t, os.Symlink(harness.Programs["etch"], link))
	verdicts := map[string][]bool{}
	for name, program := range map[string]string{"etcdctl": harness.Programs["etcdctl"], "etchctl": link} {
		for _, row := range rows {
			verdicts[name] = append(verdicts[name], believes(t, program, trusted, row.shown))
		}
	}
	compareVerdicts(t, rows, verdicts, "etcdctl", "etchctl")
}

// believes tells whether a client goes on after it has seen a server's certificate.
func believes(t testing.TB, program, trusted string, shown *signed) bool {
	t.Helper()
	// In TLS 1.2 a client has made up its mind before the server's side of the handshake ends.
	config := &tls.Config{Certificates: []tls.Certificate{shown.shown()}, NextProtos: []string{"h2"}, MaxVersion: tls.VersionTLS12}
	listener := harness.OK[net.Listener](t)(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	believed := make(chan bool, 1)
	go func() {
		conn, err := listener.Accept()
		if err != nil {
			return
		}
		defer conn.Close()
		conn.SetDeadline(time.Now().Add(harness.Patience))
		believed <- tls.Server(conn, config).Handshake() == nil
	}()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	limit := harness.Patience.String()
	client := exec.CommandContext(ctx, program, "--endpoints=https://"+listener.Addr().String(), "--cacert="+trusted,
		"--dial-timeout="+limit, "--command-timeout="+limit, "get", "x")
	go client.Run()
	select {
	case is := <-believed:
		return is
	case <-time.After(harness.Patience):
		t.Fatalf("%s does not connect", program)
		return false
	}
}

// TestCertificatesFromPipes: a shell's `<(command)` can be read only once.
func TestCertificatesFromPipes(t *testing.T) {
	t.Parallel()
	ca := harness.NewAuthority(t, "ca")
	id := ca.Sign(t, "both", nil)
	s := harness.SecureServer(t, "etch", ca.Mutual(id)...)
	s.Launch(t)
	harness.Logs(t, s.Log, harness.ReadyLine)
	const script = `"$0" ctl --endpoints="$1" --dial-timeout=1m --cacert <(cat "$2") --cert <(cat "$3") --key <(cat "$4") put a b`
	if out := harness.Utl("bash", "", "-c", script, harness.Programs["etch"], "https://"+s.Endpoint(), ca.File, id.Cert, id.Key); !harness.ExitedWell(out) {
		t.Error(out)
	}
}
