package packaging

// The manual's procedure "Replace the CA", run twice in one directory.

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

func TestReplaceTheCATwice(t *testing.T) {
	t.Parallel()
	_, section, _ := strings.Cut(harness.FileText(t, "../../docs/operators/tls-and-auth.md"), "\n## Replace the CA\n")
	section, _, _ = strings.Cut(section, "\n## ")
	steps := "scp() { :; }; etchctl() { :; }\n"
	for _, command := range regexp.MustCompile(`(?m)^ *\$ (.*)`).FindAllStringSubmatch(section, -1) {
		steps += command[1] + " || exit\n"
	}
	dir := t.TempDir()
	shell := func(script string) {
		cmd := exec.Command("bash", "-c", script)
		cmd.Dir, cmd.Env = dir, []string{"PATH=" + filepath.Dir(harness.LinkTo(t, "etch")) + ":" + os.Getenv("PATH")}
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%v\n%s", err, out)
		}
	}
	shell("etch certs create m1=https://127.0.0.1:2380")
	for change := range 2 {
		old := harness.FileText(t, filepath.Join(dir, "certs/m1/ca.crt"))
		shell(steps)
		if trusted := harness.FileText(t, filepath.Join(dir, "certs/m1/ca.crt")); strings.Contains(trusted, old) {
			t.Errorf("the old CA is still trusted after change %d", change+1)
		}
	}
}
