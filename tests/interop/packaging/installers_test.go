package packaging

// What kubeadm, Kubespray and Ansible roles for etcd need in order to install etch, and to notice a new release.

import (
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/version"

	"etch.test/interop/harness"
)

// installerVersion returns the version under which installers know this program: etcd's version with etch's as a suffix.
func installerVersion(t *testing.T, program string) string {
	t.Helper()
	printed := harness.OnHost(t, program, "--version")
	last := regexp.MustCompile(`\netch Version: (\S+)$`).FindStringSubmatch(printed)
	if last == nil {
		t.Fatalf("the last line of --version is not etch's version:\n%s", printed)
	}
	want := version.Version + "_etch." + last[1]
	if !strings.Contains(printed, want) {
		t.Fatalf("--version lacks %s, which Kubespray looks for:\n%s", want, printed)
	}
	return want
}

// A node keeps an image whose tag it already has, so the manual's tag must change with each release.
func TestManualNamesTheRelease(t *testing.T) {
	t.Parallel()
	want := installerVersion(t, harness.Programs["etch"])
	mention := regexp.MustCompile(`(?:/etcd:|imageTag: |etcd_version: |etcd-v)v?(\d[\w.]*\w)`)
	for _, page := range []string{"operators/installers.md", "operators/kubernetes.md"} {
		found := mention.FindAllStringSubmatch(docsFile(t, page), -1)
		if len(found) == 0 {
			t.Errorf("%s names no release", page)
		}
		for _, match := range found {
			if match[1] != want {
				t.Errorf("%s has %q, but the release is %s", page, match[0], want)
			}
		}
	}
}

// Releases have no tags, so the way back begins at the commit that the manual names.
func TestManualNamesThePreviousRelease(t *testing.T) {
	t.Parallel()
	commit := strings.TrimSpace(harness.FileText(t, filepath.Join(harness.Repository, ".ci/released")))
	if !strings.Contains(docsFile(t, "reference/versions.md"), "| `"+commit+"` |") {
		t.Errorf("versions.md has no release with the commit %s", commit)
	}
}

func TestEtcdTarball(t *testing.T) {
	if os.Getenv("ETCH_PACKAGES") == "" {
		t.Skip("ETCH_PACKAGES names no packages; `cargo xtask dist` builds them")
	}
	name := "etcd-v" + installerVersion(t, harness.Programs["etch"]) + "-linux-" + runtime.GOARCH
	// Each file is extracted without the others, as in many scripts.
	extract := func(file string) string {
		dir := t.TempDir()
		harness.OnHost(t, "tar", "xzf", shippedFile(t, name+".tar.gz"), "-C", dir, name+"/"+file)
		return filepath.Join(dir, name, file)
	}
	for program, argument := range map[string]string{"etcd": "--version", "etcdctl": "version", "etcdutl": "version"} {
		printed := harness.OnHost(t, extract(program), argument)
		if !strings.HasPrefix(strings.ToLower(printed), program+" version: "+version.Version+"\n") {
			t.Errorf("%s %s printed %q", program, argument, printed)
		}
	}
	harness.OnHost(t, "grep", "-q", "Copyright.*Tokio", extract("THIRD-PARTY"))
}
