package interop

// TLS between members: certificates of their own, of an authority that changes under them, made by themselves; and a
// member whose certificate does not fit.

import (
	"crypto/x509"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"
)

// newSecureCluster prepares a cluster whose members speak TLS with each other, each with these flags.
func newSecureCluster(t testing.TB, programs []string, flags func(i int) []string) *cluster {
	t.Helper()
	c := newCluster(t, programs)
	var initial []string
	for i := range c.peers {
		c.peers[i] = strings.Replace(c.peers[i], "http:", "https:", 1)
		initial = append(initial, c.initial(i))
	}
	for i, s := range c.members {
		c.configure(i, "new", initial)
		s.Own = append(s.Own, flags(i)...)
	}
	return c
}

// papers are the files that a member's flags name; what is in them may change.
type papers struct{ cert, key, trusted string }

func newPapers(t testing.TB) papers {
	dir := t.TempDir()
	return papers{filepath.Join(dir, "cert.pem"), filepath.Join(dir, "key.pem"), filepath.Join(dir, "ca.pem")}
}

func (p papers) flags() []string {
	return []string{"--peer-client-cert-auth", "--peer-trusted-ca-file=" + p.trusted, "--peer-cert-file=" + p.cert, "--peer-key-file=" + p.key}
}

// show puts an identity into the files.
func (p papers) show(t testing.TB, id identity) {
	t.Helper()
	replace(t, p.key, id.key)
	replace(t, p.cert, id.cert)
}

// trust puts authorities into the file.
func (p papers) trust(t testing.TB, authorities ...*authority) {
	t.Helper()
	var files []string
	for _, a := range authorities {
		files = append(files, a.file)
	}
	replace(t, p.trusted, files...)
}

// replace gives a file the content of others, at once.
func replace(t testing.TB, path string, with ...string) {
	t.Helper()
	var text []byte
	for _, file := range with {
		text = append(text, ok[[]byte](t)(os.ReadFile(file))...)
	}
	renew(t, path, text)
}

// TestPeerTLSRotation exchanges the certificates of running members and the authority behind them. Members that start
// later, with nothing of the old ones, find those that have not been started again. (An etcd reads its
// authorities only when it starts.)
func TestPeerTLSRotation(t *testing.T) {
	t.Parallel()
	mix := []string{"etch", "etch", "etch"}
	first, second := newAuthority(t, "first"), newAuthority(t, "second")
	var files []papers
	each := func(do func(p papers, name string)) {
		for i, p := range files {
			do(p, fmt.Sprint("m", i))
		}
	}
	for range mix {
		files = append(files, newPapers(t))
	}
	each(func(p papers, name string) { p.show(t, first.sign(t, name, nil)); p.trust(t, first) })
	c := newSecureCluster(t, mix, func(i int) []string { return files[i].flags() })
	c.start(t)
	l := c.startTraffic(t, false)
	each(func(p papers, _ string) { p.trust(t, first, second) })
	each(func(p papers, name string) { p.show(t, second.sign(t, name, nil)) })
	each(func(p papers, _ string) { p.trust(t, second) })
	for i, s := range c.members {
		s.Restart(t, syscall.SIGTERM)
		c.caughtUp(t, i)
	}
	l.undisturbed(t, "new certificates")
	l.end(t, c)
}

// TestPeerAutoTLS: with --peer-auto-tls each member makes a certificate, which nobody checks.
func TestPeerAutoTLS(t *testing.T) {
	t.Parallel()
	c := newSecureCluster(t, []string{"etch", "etcd", "etch"}, func(int) []string { return []string{"--peer-auto-tls"} })
	c.start(t)
	for i, s := range c.members {
		if _, err := os.Stat(filepath.Join(s.Dir, "fixtures", "peer", "cert.pem")); err != nil {
			t.Error(err)
		}
		s.Restart(t, syscall.SIGTERM)
		c.caughtUp(t, i)
	}
	c.agree(t)
}

// TestPeerTLSMisfit starts a member again with certificates that do not fit. Whoever is of etcd or etch, it and the others
// say why in the same words, and the others go on.
func TestPeerTLSMisfit(t *testing.T) {
	t.Parallel()
	for _, mix := range plusNightly([][]string{{"etch", "etch"}}, []string{"etcd", "etcd"}, []string{"etcd", "etch"}, []string{"etch", "etcd"}) {
		t.Run(mix[1]+" among "+mix[0], func(t *testing.T) {
			t.Parallel()
			ca, stranger := newAuthority(t, "ours"), newAuthority(t, "theirs")
			files := []papers{newPapers(t), newPapers(t), newPapers(t)}
			good := ca.sign(t, "good", nil)
			for _, p := range files {
				p.show(t, good)
				p.trust(t, ca)
			}
			c := newSecureCluster(t, []string{mix[0], mix[0], mix[1]}, func(i int) []string { return files[i].flags() })
			c.start(t)
			l := c.startTraffic(t, false, 2)
			misfit := c.members[2]
			for why, shown := range map[string]identity{
				"tls: failed to verify certificate: x509: certificate signed by unknown authority": stranger.sign(t, "foreign", nil),
				"tls: failed to verify certificate: x509: certificate has expired or is not yet valid": ca.sign(t, "expired", func(c *x509.Certificate) {
					c.NotAfter = time.Now().Add(-time.Minute)
				}),
				"x509: certificate is valid for 10.1.2.3, not 127.0.0.1": ca.sign(t, "elsewhere", func(c *x509.Certificate) {
					c.IPAddresses, c.DNSNames = []net.IP{net.IPv4(10, 1, 2, 3)}, nil
				}),
			} {
				misfit.Stop(t, syscall.SIGTERM)
				files[2].show(t, shown)
				misfit.Launch(t)
				for _, s := range c.members[:2] {
					s.says(t, "rejected connection on peer endpoint", why)
				}
				misfit.says(t, "rejected connection on peer endpoint", "remote error: tls: bad certificate")
			}
			l.undisturbed(t, "a certificate that does not fit")
			misfit.Stop(t, syscall.SIGTERM)
			files[2].show(t, good)
			misfit.Start(t)
			c.caughtUp(t, 2)
			l.end(t, c)
		})
	}
}

// With --peer-auto-tls, etcd ignores the flags that check certificates, and start scripts have them.
func TestPeerAutoTLSIgnoresChecks(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t, "ca")
	c := newSecureCluster(t, []string{"etch", "etcd", "etch"}, func(int) []string {
		return []string{"--peer-auto-tls", "--peer-client-cert-auth", "--peer-trusted-ca-file=" + ca.file, "--peer-cert-allowed-cn=peer"}
	})
	// Without etcd's member first: one that accepts connections is enough for a cluster.
	for _, group := range [][]int{{0, 2}, {1}} {
		for _, i := range group {
			c.members[i].Launch(t)
		}
		for _, i := range group {
			c.ready(t, i)
		}
	}
	logs(t, c.members[0].Log, `can act as a member","ignored-flags":["--peer-client-cert-auth","--peer-trusted-ca-file","--peer-cert-allowed-cn"]`)
}

func TestCertificateChecksThatMisleadAreWarnedOf(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t, "ca")
	flags := []string{"--auto-tls", "--client-cert-auth"}
	for _, more := range [][]string{nil, {"--trusted-ca-file=" + ca.file}} {
		s := secureServer(t, "etch", append(more, flags...)...)
		s.Env = []string{"SSL_CERT_FILE=" + ca.file}
		s.Start(t)
		logs(t, s.Log, "--auto-tls does not turn off the check of client certificates")
		if warned := strings.Contains(s.Log.String(), "--client-cert-auth without --trusted-ca-file"); warned != (more == nil) {
			t.Errorf("%q: warned: %v", more, warned)
		}
	}
}
