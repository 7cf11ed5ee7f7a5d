package packaging

// The manual does what it says: its `console` blocks run as an operator would type them, and print what they show.
// docs/internals/testing.md describes the notation. Not here: reading and running a page (harness_manual_test.go).

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

// clusterSetup gives three members with TLS on both ports and with authentication, and etchctl all three endpoints.
var clusterSetup = []string{"docs/operators/clusters-by-hand.md#start-a-cluster"}

// onCluster is a walk through pages or sections that need the cluster of clusterSetup.
func onCluster(parts ...string) walk { return walk{setup: clusterSetup, parts: parts} }

// manual has each section with a console block but those of bootedManual, in the order in which one builds on the other.
var manual = []walk{
	{parts: []string{"README.md"}},
	{parts: []string{"docs/operators/logs.md"}},
	{parts: []string{"docs/operators/client-limits.md"}},
	{parts: []string{"docs/getting-started/first-steps.md"}},
	{parts: []string{
		"docs/getting-started/first-steps.md#start-a-server", "docs/getting-started/first-steps.md#write-and-read-a-key",
		"docs/operators/backup.md#take-a-backup", "docs/operators/backup.md#test-a-backup",
	}},
	{parts: []string{"docs/operators/backup.md#try-the-continuous-backup"}},
	{parts: []string{
		"docs/getting-started/secure-cluster.md#start-a-cluster", "docs/operators/clusters.md#status",
		"docs/operators/clusters.md#change-the-password-of-root",
		"docs/operators/clusters.md#repair", "docs/operators/clusters.md#grow-and-shrink", "docs/operators/restore.md#recover-from-a-lost-quorum",
		"docs/operators/restore.md#restore-a-snapshot",
	}},
	{needs: "age-keygen", parts: []string{
		"docs/getting-started/secure-cluster.md#start-a-cluster", "docs/operators/backup.md#continuous-backup",
		"docs/operators/backup.md#see-what-the-archive-has", "docs/operators/restore.md#put-keys-back", "docs/operators/restore-by-hand.md#a-snapshot-of-any-moment",
		"docs/operators/backup.md#practise-a-restore", "docs/operators/restore.md#restore-the-archive", "docs/operators/backup.md#verify-the-archive",
	}},
	{needs: "age-keygen", parts: []string{
		"docs/getting-started/secure-cluster.md#start-a-cluster", "docs/operators/backup.md#continuous-backup",
		"docs/operators/standby-site.md#prepare-a-standby-site", "docs/operators/standby-site.md#move-to-a-standby-site",
	}},
	{parts: []string{
		"docs/getting-started/secure-cluster.md#start-a-cluster", "docs/getting-started/secure-cluster.md#open-the-console",
		"docs/operators/tls-and-auth.md",
	}},
	{needs: "age-keygen", parts: []string{
		"docs/getting-started/secure-cluster.md#start-a-cluster", "docs/operators/backup.md#continuous-backup",
		"docs/operators/backup.md#see-what-the-archive-has", "docs/operators/shared-cluster.md",
	}},
	{parts: []string{"docs/operators/cluster-changes.md"}},
	{parts: []string{"docs/operators/etchctl.md"}},
	{parts: []string{"docs/operators/export.md"}},
	{parts: []string{"docs/developers/connecting.md#connect-to-a-local-server"}},
	{parts: []string{"docs/developers/test-server.md"}},
	{parts: []string{"docs/developers/keys.md"}},
	{parts: []string{"docs/developers/configuration.md"}},
	{parts: []string{"docs/developers/transactions.md"}},
	{parts: []string{"docs/developers/watches.md"}},
	{parts: []string{"docs/developers/leases.md"}},
	{parts: []string{"docs/developers/locks.md"}},
	{parts: []string{"docs/developers/elections.md"}},
	{parts: []string{"docs/developers/service-discovery.md"}},
	{parts: []string{"docs/developers/json-api.md"}},
	{parts: []string{"docs/operators/monitoring.md"}},
	{parts: []string{"docs/operators/proxies.md"}},
	{parts: []string{"docs/operators/replicas.md"}},
	{parts: []string{"docs/operators/usage.md"}},
	onCluster("docs/operators/backup.md#take-a-backup", "docs/operators/backup.md#nightly-backup", "docs/operators/backup.md#test-a-backup", "docs/operators/restore-by-hand.md#restore-a-snapshot-by-hand",
		"docs/reference/configuration.md", "docs/reference/versions.md"),
	onCluster("docs/operators/clusters-by-hand.md#add-a-member", "docs/operators/clusters-by-hand.md#remove-a-member", "docs/operators/clusters-by-hand.md#replace-a-member"),
	onCluster("docs/operators/restore.md#find-the-newest-copy", "docs/operators/restore-by-hand.md#recover-from-a-lost-quorum-by-hand"),
	onCluster("docs/operators/maintenance.md#compaction", "docs/operators/maintenance.md#disk-space", "docs/operators/troubleshooting.md"),
	onCluster("docs/operators/maintenance.md#remove-a-leaked-secret"),
	{setup: clusterSetup, setupWithEtcd: true, parts: []string{"docs/operators/observer.md"}},
}

func TestManual(t *testing.T) {
	t.Parallel()
	t.Run("single server", checkSingleServers)
	t.Run("there and back", checkMovesThereAndBack)
	for _, w := range manual {
		t.Run(w.name(), func(t *testing.T) {
			t.Parallel()
			w.check(t)
		})
		// A login needs a leader and a certificate does not, so a procedure can work with only one of them.
		if w.setup != nil && harness.IncludesNightly() {
			w.withPassword = true
			t.Run(w.name()+" with a password", func(t *testing.T) {
				t.Parallel()
				w.check(t)
			})
		}
	}
}

// TestManualIsWhole wants each command of the manual to be run, each page to be in the index, and each
// reference to a page to lead somewhere.
func TestManualIsWhole(t *testing.T) {
	t.Parallel()
	var pages []string
	for _, pattern := range []string{"*.md", "docs/*.md", "docs/*/*.md"} {
		pages = append(pages, harness.OK[[]string](t)(filepath.Glob(filepath.Join(harness.Repository, pattern)))...)
	}
	if len(pages) < 20 {
		t.Fatalf("only %d pages", len(pages))
	}
	parts := slices.Concat(clusterSetup, bootedManual, moveSections, secureConnection.parts, []string{restoreSingleServer})
	for _, w := range manual {
		parts = append(parts, w.parts...)
	}
	isRun := map[string]bool{}
	for _, c := range (walk{parts: parts}).commands(t) {
		isRun[c.place] = true
	}
	installStep := regexp.MustCompile(`(?m)^\d\. .*\[([^]]+)\]\([./a-z-]*install\.md#`)
	for _, path := range pages {
		name := harness.OK[string](t)(filepath.Rel(harness.Repository, path))
		for _, c := range pageCommands(t, name) {
			if !isRun[c.place] {
				t.Errorf("%s: no walk through the manual runs this command", c.place)
			}
		}
		page := string(harness.OK[[]byte](t)(os.ReadFile(path)))
		for _, step := range installStep.FindAllStringSubmatch(page, -1) {
			if !strings.Contains(page, `<!-- follow "`+step[1]+`"`) {
				t.Errorf("%s: the test does not follow the link %q of a step", name, step[1])
			}
		}
	}
	for _, problem := range readSourceTree(t).brokenReferences() {
		t.Error(problem)
	}
}

func TestManualComparesOutput(t *testing.T) {
	t.Parallel()
	for _, row := range []struct {
		command, shown, printed string
		same                    bool
	}{
		{"member remove m3", "Member 8e9e05c52164694d removed", "Member  cdf818194e3a8c3 removed", true},
		{"member remove m3", "Member 8e9e05c52164694d removed", "Member 8e9e05c52164694d promoted", false},
		{"endpoint health", "a: took = 1.5ms\nb: took = 2s", "b: took = 900µs\na: took = 12.25ms", true},
		{"endpoint health", "a: took = 1.5ms\nb: took = 2s", "a: took = 1.5ms", false},
		{"endpoint status", "m1, 20 kB, leader, 2", "m1, 1.1 MB, follower, 17", true},
		{"endpoint status", "m1, 3.6.0", "m1, 3.7.0", false},
		{"endpoint status", "10.0.0.11:2379, 2", "10.0.0.12:2379, 2", false},
		{"get a -w fields", `"Count" : 2`, `"Count" : 3`, false},
		{"get a", "a\nb", "b\na", false},
		{"put a b", "OK", `{"level":"info","msg":"x"}` + "\nOK", true},
		{"put a b", "OK", "Warning: x\nOK", false},
		{"put a b", "...", "OK", false},
	} {
		same := comparable(row.command, row.shown) == comparable(row.command, row.printed)
		if same != row.same {
			t.Errorf("%s: %q and %q: same is %t", row.command, row.shown, row.printed, same)
		}
	}
}

func TestManualComparesExitStatus(t *testing.T) {
	t.Parallel()
	for shown, fails := range map[string]bool{"": false, "OK\n": false, "m1\nError: no leader\n": true} {
		c := pageCommand{text: "etchctl cluster status", shown: shown}
		if !c.allowsStatus(fails) || c.allowsStatus(!fails) {
			t.Errorf("%q: the status is not only that of failed = %t", shown, fails)
		}
	}
}
