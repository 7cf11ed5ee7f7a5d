package interop

// Who may run `cluster init` and `cluster recover` if users and members have certificates of one CA.

import (
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
)

func TestClusterCommandsWithTheCertificateOfAUser(t *testing.T) {
	t.Parallel()
	ca, dir := newAuthority(t, "ca"), t.TempDir()
	member, shop := ca.sign(t, "member", nil), ca.sign(t, "shop", nil)
	// start launches n members, and returns a function that checks the result of a command with this certificate.
	start := func(t *testing.T, n int, id identity, flags ...string) (*cluster, func(int, string, ...string) string) {
		c := newSecureCluster(t, slices.Repeat([]string{"etch"}, n), func(int) []string { return nil })
		c.access.TLS = ca.tlsConfig(t, member)
		c.args = slices.Concat(ca.mutual(member), papers{member.cert, member.key, ca.file}.flags(), flags)
		c.relaunchAll(t, c.places()...)
		return c, func(code int, text string, args ...string) string {
			t.Helper()
			return clusterPrints(t, c, code, text, append(args, "--peer-url="+c.peers[0], "--cacert="+ca.file, "--cert="+id.cert, "--key="+id.key)...)
		}
	}
	t.Run("with a password", func(t *testing.T) {
		t.Parallel()
		c, prints := start(t, 2, shop, "--bcrypt-cost=4", "--auto-join-password-file="+file(t, dir, "password", "sécret\n"))
		for _, flag := range []string{"--enable-auth", "--user=root:wrong", "--snapshot=" + file(t, dir, "large", strings.Repeat("x", 8<<20))} {
			prints(1, "give --user root", "init", flag)
		}
		prints(0, "", "init", "--enable-auth", "--user=root:sécret")
		c.members[1].Stop(t, syscall.SIGKILL)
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
