package cluster

import (
	"slices"
	"testing"

	"etch.test/interop/harness"
)

// A renewal replaces the key and the certificate one after the other. Members that start between the two steps use the
// pair that their process has loaded before.
func TestAutoJoinWhileTheCertificateIsReplaced(t *testing.T) {
	t.Parallel()
	ca := harness.NewAuthority(t, "ca")
	old, next := ca.Sign(t, "old", nil), ca.Sign(t, "next", nil)
	papers := newPapers(t)
	papers.Show(t, old)
	papers.Trust(t, ca)
	c := harness.NewSecureCluster(t, []string{"etch", "etch"}, func(int) []string { return nil })
	c.Access.TLS = ca.TLSConfig(t, old)
	c.Args = slices.Concat(ca.Mutual(old), papers.Flags(), []string{"--peer-cert-allowed-cn=old,next"})
	c.RelaunchAll(t, c.Places()...)

	harness.Replace(t, papers.Key, next.Key)
	c.Found(t, "--cacert="+ca.File, "--cert="+old.Cert, "--key="+old.Key)

	harness.Replace(t, papers.Cert, next.Cert)
	for _, s := range c.Members {
		s.Says(t, "reloaded TLS files", "peer client")
	}
}
