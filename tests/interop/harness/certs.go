package harness

// Authorities and certificates made on the spot, and servers that speak TLS.

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
)

var NextSerial atomic.Int64

func init() { NextSerial.Store(0x5000) }

// Authority signs certificates, and keeps them in files.
type Authority struct {
	Dir  string
	File string
	Cert *x509.Certificate
	Key  *ecdsa.PrivateKey
	// extraLifetime is added to the hour for which certificates are valid.
	extraLifetime time.Duration
}

// Identity is a certificate and its key.
type Identity struct {
	Cert, Key string
	Serial    *big.Int
}

func NewAuthority(t testing.TB, name string) *Authority {
	t.Helper()
	return NewLastingAuthority(t, name, 0)
}

// NewLastingAuthority creates an authority for a test that may run for longer than an hour.
func NewLastingAuthority(t testing.TB, name string, extraLifetime time.Duration) *Authority {
	t.Helper()
	a := &Authority{Dir: t.TempDir(), extraLifetime: extraLifetime}
	a.Key = OK[*ecdsa.PrivateKey](t)(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: name},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour + a.extraLifetime),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
	}
	der := OK[[]byte](t)(x509.CreateCertificate(rand.Reader, template, template, &a.Key.PublicKey, a.Key))
	a.Cert = OK[*x509.Certificate](t)(x509.ParseCertificate(der))
	a.File = a.write(t, "ca-"+name+".pem", "CERTIFICATE", der)
	return a
}

// Renew gives a file other content at once, by renaming.
func Renew(t testing.TB, path string, content []byte) {
	t.Helper()
	Fine(t, os.WriteFile(path+".new", content, 0o600))
	Fine(t, os.Rename(path+".new", path))
}

// write puts a PEM file where another may have been.
func (a *Authority) write(t testing.TB, name, kind string, der []byte) string {
	t.Helper()
	file := filepath.Join(a.Dir, name)
	Renew(t, file, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
	return file
}

// Sign makes a certificate for the loopback address, or what edit makes of it.
func (a *Authority) Sign(t testing.TB, name string, edit func(*x509.Certificate)) Identity {
	t.Helper()
	key := OK[*ecdsa.PrivateKey](t)(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	template := &x509.Certificate{
		SerialNumber: big.NewInt(NextSerial.Add(1)), Subject: pkix.Name{CommonName: name},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour + a.extraLifetime),
		KeyUsage:    x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, DNSNames: []string{"localhost"},
	}
	if edit != nil {
		edit(template)
	}
	der := OK[[]byte](t)(x509.CreateCertificate(rand.Reader, template, a.Cert, &key.PublicKey, a.Key))
	keyDER := OK[[]byte](t)(x509.MarshalECPrivateKey(key))
	return Identity{
		Key: a.write(t, name+"-key.pem", "EC PRIVATE KEY", keyDER), Cert: a.write(t, name+".pem", "CERTIFICATE", der),
		Serial: template.SerialNumber,
	}
}

// Revoke writes the list of revoked certificates, as DER: etcd reads nothing else.
func (a *Authority) Revoke(t testing.TB, serials ...*big.Int) string {
	t.Helper()
	list := &x509.RevocationList{Number: big.NewInt(1), ThisUpdate: time.Now(), NextUpdate: time.Now().Add(time.Hour)}
	for _, serial := range serials {
		list.RevokedCertificateEntries = append(list.RevokedCertificateEntries, x509.RevocationListEntry{SerialNumber: serial, RevocationTime: time.Now()})
	}
	der := OK[[]byte](t)(x509.CreateRevocationList(rand.Reader, list, a.Cert, a.Key))
	file := filepath.Join(a.Dir, "revoked.crl")
	Renew(t, file, der)
	return file
}

// TLSConfig trusts the authority and shows an identity, if there is one.
func (a *Authority) TLSConfig(t testing.TB, id Identity) *tls.Config {
	t.Helper()
	pool := x509.NewCertPool()
	pool.AddCert(a.Cert)
	config := &tls.Config{RootCAs: pool}
	if id.Cert != "" {
		shown := OK[tls.Certificate](t)(tls.LoadX509KeyPair(id.Cert, id.Key))
		// Also to a server that has not asked for this authority's.
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &shown, nil }
	}
	return config
}

// SecureServer is a server that speaks TLS alone to its clients; not started.
func SecureServer(t testing.TB, program string, args ...string) *Server {
	t.Helper()
	s := NewServer(t, program)
	s.Args = append([]string{"--listen-client-urls=https://" + s.Endpoint(), "--log-level=debug"}, args...)
	return s
}

// Mutual are the flags of a server that asks for certificates.
func (a *Authority) Mutual(server Identity) []string {
	return []string{"--cert-file=" + server.Cert, "--key-file=" + server.Key, "--client-cert-auth", "--trusted-ca-file=" + a.File}
}

// SecureClient is clientv3 over TLS.
func SecureClient(t testing.TB, s *Server, config *tls.Config) *clientv3.Client {
	t.Helper()
	c := OK[*clientv3.Client](t)(clientv3.New(clientv3.Config{
		Endpoints: []string{"https://" + s.Endpoint()}, DialTimeout: Patience, Logger: zap.NewNop(), TLS: config,
	}))
	t.Cleanup(func() { c.Close() })
	return c
}

// ConnectAs opens a new connection with a client certificate.
func (a *Authority) ConnectAs(t testing.TB, id Identity, endpoint string) *Side {
	conn := OK[*grpc.ClientConn](t)(grpc.NewClient(endpoint, grpc.WithTransportCredentials(credentials.NewTLS(a.TLSConfig(t, id)))))
	t.Cleanup(func() { conn.Close() })
	return &Side{Server: &Server{Program: "etch"}, Conn: conn}
}

// NewSecureCluster prepares a cluster whose members speak TLS with each other, each with these flags.
func NewSecureCluster(t testing.TB, programs []string, flags func(i int) []string) *Cluster {
	t.Helper()
	c := NewCluster(t, programs)
	var initial []string
	for i := range c.Peers {
		c.Peers[i] = strings.Replace(c.Peers[i], "http:", "https:", 1)
		initial = append(initial, c.Initial(i))
	}
	for i, s := range c.Members {
		c.Configure(i, "new", initial)
		s.Own = append(s.Own, flags(i)...)
	}
	return c
}

// Papers are the files that a member's flags name; what is in them may change.
type Papers struct{ Cert, Key, Trusted string }

func (p Papers) Flags() []string {
	return []string{"--peer-client-cert-auth", "--peer-trusted-ca-file=" + p.Trusted, "--peer-cert-file=" + p.Cert, "--peer-key-file=" + p.Key}
}

// Show puts an identity into the files.
func (p Papers) Show(t testing.TB, id Identity) {
	t.Helper()
	Replace(t, p.Key, id.Key)
	Replace(t, p.Cert, id.Cert)
}

// Trust puts authorities into the file.
func (p Papers) Trust(t testing.TB, authorities ...*Authority) {
	t.Helper()
	var files []string
	for _, a := range authorities {
		files = append(files, a.File)
	}
	Replace(t, p.Trusted, files...)
}
