package harness

// Files that tests write, read and compare.

import (
	"crypto/sha256"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"
)

func FileText(t testing.TB, path string) string {
	t.Helper()
	return string(OK[[]byte](t)(os.ReadFile(path)))
}

func FileWith(t testing.TB, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file")
	Fine(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

// SmallDisk is a file system of so many megabytes for a member's data, in a mount namespace of its own. Programs see
// it if they run under the command that it returns.
func SmallDisk(t testing.TB, dir string, megabytes int) (wrapper []string, holder int) {
	t.Helper()
	Fine(t, os.MkdirAll(dir, 0o700))
	ready := filepath.Join(t.TempDir(), "ready")
	mount := fmt.Sprintf("mount -t tmpfs -o size=%dm tmpfs '%s' && touch '%s' && exec sleep 600", megabytes, dir, ready)
	cmd := exec.Command("unshare", "--mount", "--propagation=private", "sh", "-c", mount)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	Fine(t, cmd.Start())
	t.Cleanup(func() { cmd.Process.Kill(); cmd.Wait() })
	if !HoldsWithin(10*time.Second, func() bool { _, err := os.Stat(ready); return err == nil }) {
		t.Skip("no file system can be mounted here")
	}
	return []string{"nsenter", "--mount", fmt.Sprint("--target=", cmd.Process.Pid)}, cmd.Process.Pid
}

// Replace gives a file the content of others, at once.
func Replace(t testing.TB, path string, with ...string) {
	t.Helper()
	var text []byte
	for _, file := range with {
		text = append(text, OK[[]byte](t)(os.ReadFile(file))...)
	}
	Renew(t, path, text)
}

// Fingerprint hashes every file below a directory.
func Fingerprint(t testing.TB, dir string) map[string]string {
	t.Helper()
	sums := map[string]string{}
	Fine(t, filepath.Walk(dir, func(path string, info os.FileInfo, err error) error {
		if err != nil || info.IsDir() {
			return err
		}
		content, err := os.ReadFile(path)
		sums[path] = fmt.Sprintf("%x of %d", sha256.Sum256(content), len(content))
		return err
	}))
	return sums
}

// Only returns the one file that matches, or the first of several.
func Only(t testing.TB, pattern string) string {
	t.Helper()
	found := OK[[]string](t)(filepath.Glob(pattern))
	if len(found) == 0 {
		t.Fatalf("nothing like %s", pattern)
	}
	return found[0]
}

const Repository = "../.."

func FilesIn(t testing.TB, dir string) []string {
	return OK[[]string](t)(filepath.Glob(filepath.Join(dir, "*")))
}

// LinkTo is etch under another name.
func LinkTo(t testing.TB, name string) string {
	t.Helper()
	link := filepath.Join(t.TempDir(), name)
	Fine(t, os.Symlink(OK[string](t)(filepath.Abs(Programs["etch"])), link))
	return link
}

// File writes a small file and gives its path.
func File(t testing.TB, dir, name, text string) string {
	t.Helper()
	path := filepath.Join(dir, name)
	Fine(t, os.WriteFile(path, []byte(text), 0o644))
	return path
}
