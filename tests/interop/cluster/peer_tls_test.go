package cluster

// TLS between members: certificates of their own, of an authority that changes under them, made by themselves; and a
// member whose certificate does not fit.

import (
	"crypto/x509"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"etch.test/interop/harness"
)

func newPapers(t testing.TB) harness.Papers {
	dir := t.TempDir()
	return harness.Papers{Cert: filepath.Join(dir, "cert.pem"), Key: filepath.Join(dir, "key.pem"), Trusted: filepath.Join(dir, "ca.pem")}
}

// TestPeerTLSRotation exchanges the certificates of running members and the authority behind them. Members that start
// later, with nothing of the old ones, find those that have not been started again. (An etcd reads its
// authorities only when it starts.)
func TestPeerTLSRotation(t *testing.T) {
	t.Parallel()
	mix := []string{"etch", "etch", "etch"}
	first, second := harness.NewAuthority(t, "first"), harness.NewAuthority(t, "second")
	var files []harness.Papers
	each := func(do func(p harness.Papers, name string)) {
		for i, p := range files {
			do(p, fmt.Sprint("m", i))
		}
	}
	for range mix {
		files = append(files, newPapers(t))
	}
	each(func(p harness.Papers, name string) { p.Show(t, first.Sign(t, name, nil)); p.Trust(t, first) })
	c := harness.NewSecureCluster(t, mix, func(i int) []string { return files[i].Flags() })
	c.Start(t)
	l := c.StartTraffic(t, false)
	each(func(p harness.Papers, _ string) { p.Trust(t, first, second) })
	each(func(p harness.Papers, name string) { p.Show(t, second.Sign(t, name, nil)) })
	each(func(p harness.Papers, _ string) { p.Trust(t, second) })
	for i, s := range c.Members {
		s.Restart(t, syscall.SIGTERM)
		c.CaughtUp(t, i)
	}
	undisturbed(l, t, "new certificates")
	l.End(t, c)
}

// TestPeerAutoTLS: with --peer-auto-tls each member makes a certificate, which nobody checks.
func TestPeerAutoTLS(t *testing.T) {
	t.Parallel()
	c := harness.NewSecureCluster(t, []string{"etch", "etcd", "etch"}, func(int) []string { return []string{"--peer-auto-tls"} })
	c.Start(t)
	for i, s := range c.Members {
		if _, err := os.Stat(filepath.Join(s.Dir, "fixtures", "peer", "cert.pem")); err != nil {
			t.Error(err)
		}
		s.Restart(t, syscall.SIGTERM)
		c.CaughtUp(t, i)
	}
	c.Agree(t)
}

// TestPeerTLSMisfit starts a member again with certificates that do not fit. Whoever is of etcd or etch, it and the others
// say why in the same words, and the others go on.
func TestPeerTLSMisfit(t *testing.T) {
	t.Parallel()
	for _, mix := range harness.PlusNightly([][]string{{"etch", "etch"}}, []string{"etcd", "etcd"}, []string{"etcd", "etch"}, []string{"etch", "etcd"}) {
		t.Run(mix[1]+" among "+mix[0], func(t *testing.T) {
			t.Parallel()
			ca, stranger := harness.NewAuthority(t, "ours"), harness.NewAuthority(t, "theirs")
			files := []harness.Papers{newPapers(t), newPapers(t), newPapers(t)}
			good := ca.Sign(t, "good", nil)
			for _, p := range files {
				p.Show(t, good)
				p.Trust(t, ca)
			}
			c := harness.NewSecureCluster(t, []string{mix[0], mix[0], mix[1]}, func(i int) []string { return files[i].Flags() })
			c.Start(t)
			l := c.StartTraffic(t, false, 2)
			misfit := c.Members[2]
			for why, shown := range map[string]harness.Identity{
				"tls: failed to verify certificate: x509: certificate signed by unknown authority": stranger.Sign(t, "foreign", nil),
				"tls: failed to verify certificate: x509: certificate has expired or is not yet valid": ca.Sign(t, "expired", func(c *x509.Certificate) {
					c.NotAfter = time.Now().Add(-time.Minute)
				}),
				"x509: certificate is valid for 10.1.2.3, not 127.0.0.1": ca.Sign(t, "elsewhere", func(c *x509.Certificate) {
					c.IPAddresses, c.DNSNames = []net.IP{net.IPv4(10, 1, 2, 3)}, nil
				}),
			} {
				misfit.Stop(t, syscall.SIGTERM)
				files[2].Show(t, shown)
				misfit.Launch(t)
				for _, s := range c.Members[:2] {
					s.Says(t, "rejected connection on peer endpoint", why)
				}
				misfit.Says(t, "rejected connection on peer endpoint", "remote error: tls: bad certificate")
			}
			undisturbed(l, t, "a certificate that does not fit")
			misfit.Stop(t, syscall.SIGTERM)
			files[2].Show(t, good)
			misfit.Start(t)
			c.CaughtUp(t, 2)
			l.End(t, c)
		})
	}
}

// With --peer-auto-tls, etcd ignores the flags that check certificates, and start scripts have them.
func TestPeerAutoTLSIgnoresChecks(t *testing.T) {
	t.Parallel()
	ca := harness.NewAuthority(t, "ca")
	c := harness.NewSecureCluster(t, []string{"etch", "etcd", "etch"}, func(int) []string {
		return []string{"--peer-auto-tls", "--peer-client-cert-auth", "--peer-trusted-ca-file=" + ca.File, "--peer-cert-allowed-cn=peer"}
	})
	// Without etcd's member first: one that accepts connections is enough for a cluster.
	for _, group := range [][]int{{0, 2}, {1}} {
		for _, i := range group {
			c.Members[i].Launch(t)
		}
		for _, i := range group {
			c.Ready(t, i)
		}
	}
	harness.Logs(t, c.Members[0].Log, `can act as a member","ignored-flags":["--peer-client-cert-auth","--peer-trusted-ca-file","--peer-cert-allowed-cn"]`)
}

func TestCertificateChecksThatMisleadAreWarnedOf(t *testing.T) {
	t.Parallel()
	ca := harness.NewAuthority(t, "ca")
	s := harness.SecureServer(t, "etch", "--auto-tls", "--client-cert-auth", "--trusted-ca-file="+ca.File)
	s.Start(t)
	harness.Logs(t, s.Log, "--auto-tls does not turn off the check of client certificates")
}
