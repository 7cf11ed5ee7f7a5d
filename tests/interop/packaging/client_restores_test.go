package packaging

// A Rust client and a gRPC proxy keep running while the restores and recoveries of the manual change their cluster.
// The move to a standby site is left out, because its clients restart with new addresses.

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

func TestClientsSurviveRestores(t *testing.T) {
	harness.SkipUnlessNightly(t, "six clusters are restored")
	t.Parallel()
	rust := harness.RustProgram(t)
	run := func(t *testing.T, commands ...[]pageCommand) {
		s := harness.NewSite(t)
		harness.Fine(t, os.Symlink(rust, filepath.Join(s.Dir, "bin", "scenarios")))
		harness.Fine(t, runCommands(t, s, slices.Concat(commands...)))
	}
	const page, byHand = "docs/operators/restore.md#", "docs/operators/restore-by-hand.md#"
	const secure = "docs/getting-started/secure-cluster.md#start-a-cluster"
	archived := []string{secure, "docs/operators/backup.md#continuous-backup", "docs/operators/backup.md#see-what-the-archive-has"}
	for section, setup := range map[string][]string{
		page + "recover-from-a-lost-quorum": {secure}, page + "restore-a-snapshot": {secure}, page + "restore-the-archive": archived,
		byHand + "recover-from-a-lost-quorum-by-hand": clusterSetup, byHand + "restore-a-snapshot-by-hand": clusterSetup,
	} {
		t.Run(section[strings.Index(section, "#")+1:], func(t *testing.T) {
			t.Parallel()
			if len(setup) > 1 {
				harness.Installed(t, "age-keygen")
			}
			certificate := preparation(harness.Workstation, "openssl req -x509 -CA certs/ca.crt -CAkey certs/ca.key -subj / -noenc "+
				"-newkey ec -pkeyopt ec_paramgen_curve:P-256 -keyout proxy.key -out proxy.crt "+
				"-addext basicConstraints=CA:FALSE -addext extendedKeyUsage=clientAuth")
			restore := aroundRestore(harness.Workstation, "--cacert certs/ca.crt --cert proxy.crt --key proxy.key", pageCommands(t, section))
			run(t, walk{parts: setup}.commands(t), certificate, restore)
		})
	}
	t.Run("restore-a-single-server", func(t *testing.T) {
		t.Parallel()
		restore := aroundRestore("m1", "", onSingleServer(t, restoreSingleServer))
		run(t, onSingleServer(t, installPackage, startService), restore)
	})
}

// aroundRestore starts the example of watches.md and a proxy on a machine, and checks both before and after the restore.
func aroundRestore(machine, proxyFlags string, restore []pageCommand) []pageCommand {
	// The proxy's leasing layer cannot log in.
	const withoutAuth = "etchctl auth status | grep -q false || etchctl auth disable"
	const proxied = "ETCDCTL_CERTS_DIR= ETCDCTL_ENDPOINTS=127.0.0.1:23791 ETCDCTL_COMMAND_TIMEOUT=5s etchctl "
	await := func(condition string) string { return "until " + condition + "; do sleep 0.2; done" }
	check := func(value string) []pageCommand {
		return preparation(machine,
			await(proxied+"put shop/config/a "+value),
			await(proxied+"get shop/config/a | grep -x "+value),
			await("tail -n 1 copy.log | grep "+value),
			await("etchctl get --prefix proxies/ | grep Addr"),
		)
	}
	// The clients write, so revisions differ from those of the page.
	for i := range restore {
		restore[i].hidden = true
	}
	return slices.Concat(
		preparation(machine, withoutAuth,
			"(GUIDE_ROOT= scenarios guide watches env > copy.log 2> copy.errors &)",
			"etch grpc-proxy start --listen-addr 127.0.0.1:23791 --endpoints $ETCDCTL_ENDPOINTS "+proxyFlags+
				" --experimental-leasing-prefix owners/ --resolver-prefix proxies --resolver-ttl 5 &"),
		check("before"),
		restore,
		// A restored registration must not count.
		preparation(machine, withoutAuth, "for lease in $(etchctl lease list | tail -n +2); do etchctl lease revoke $lease; done; true"),
		check("after"),
	)
}
