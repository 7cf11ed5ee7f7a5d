package cluster

// Who may run `cluster init` and `cluster recover` if users and members have certificates of one CA.

import (
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"etch.test/interop/harness"
)

func TestClusterCommandsWithTheCertificateOfAUser(t *testing.T) {
	t.Parallel()
	ca, dir := harness.NewAuthority(t, "ca"), t.TempDir()
	member, shop := ca.Sign(t, "member", nil), ca.Sign(t, "shop", nil)
	// start launches n members, and returns a function that checks the result of a command with this certificate.
	start := func(t *testing.T, n int, id harness.Identity, flags ...string) (*harness.Cluster, func(int, string, ...string) string) {
		c := harness.NewSecureCluster(t, slices.Repeat([]string{"etch"}, n), func(int) []string { return nil })
		c.Access.TLS = ca.TLSConfig(t, member)
		c.Args = slices.Concat(ca.Mutual(member), harness.Papers{Cert: member.Cert, Key: member.Key, Trusted: ca.File}.Flags(), flags)
		c.RelaunchAll(t, c.Places()...)
		return c, func(code int, text string, args ...string) string {
			t.Helper()
			return harness.ClusterPrints(t, c, code, text, append(args, "--peer-url="+c.Peers[0], "--cacert="+ca.File, "--cert="+id.Cert, "--key="+id.Key)...)
		}
	}
	t.Run("with a password", func(t *testing.T) {
		t.Parallel()
		c, prints := start(t, 2, shop, "--bcrypt-cost=4", "--auto-join-password-file="+harness.File(t, dir, "password", "sécret\n"))
		for _, flag := range []string{"--enable-auth", "--user=root:wrong", "--snapshot=" + harness.File(t, dir, "large", strings.Repeat("x", 8<<20))} {
			prints(1, "give --user root", "init", flag)
		}
		prints(0, "", "init", "--enable-auth", "--user=root:sécret")
		c.Members[1].Stop(t, syscall.SIGKILL)
		confirm := "--confirm=" + regexp.MustCompile(`--confirm (\w+)`).FindStringSubmatch(prints(1, "repeat with --confirm", "recover"))[1]
		prints(1, "give root's password", "recover", confirm)
		prints(1, "authentication failed", "recover", confirm, "--user=root:wrong")
		prints(0, "Recovered", "recover", confirm, "--user=root:sécret")
	})
	t.Run("without a password", func(t *testing.T) {
		t.Parallel()
		_, prints := start(t, 1, shop)
		prints(1, "--peer-cert-allowed-cn", "init", "--user=root:any")
	})
	t.Run("with allowed names", func(t *testing.T) {
		t.Parallel()
		_, prints := start(t, 1, member, "--peer-cert-allowed-cn=member")
		prints(0, "", "init")
	})
}
