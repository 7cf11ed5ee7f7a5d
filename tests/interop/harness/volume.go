package harness

// A file system of its own, with a chosen read-ahead.

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
)

// NewVolume mounts a new ext4 on a loop device, and returns its directory. It skips the test if the machine does not
// allow that. Call it before starting the servers that use the volume, so that the test ends them first.
func NewVolume(t testing.TB, readAheadKiB int) string {
	t.Helper()
	run := func(command ...string) (string, error) {
		out, err := exec.Command(command[0], command[1:]...).CombinedOutput()
		if err != nil {
			return "", fmt.Errorf("%s: %w: %s", command[0], err, out)
		}
		return strings.TrimSpace(string(out)), nil
	}
	// The temporary directory may be in memory, where the image would count towards a member's memory limit.
	dir := OK[string](t)(os.MkdirTemp("/var/tmp", "etch-test-"))
	t.Cleanup(func() { os.RemoveAll(dir) })
	image, mounted := filepath.Join(dir, "image"), filepath.Join(dir, "mounted")
	Fine(t, os.WriteFile(image, nil, 0o600))
	Fine(t, os.Truncate(image, 3<<30))
	Fine(t, os.Mkdir(mounted, 0o700))
	device, err := run("losetup", "--find", "--show", "--direct-io=on", image)
	if err != nil {
		t.Skip("NOT CHECKED: a volume needs root and a loop device: ", err)
	}
	t.Cleanup(func() { OK[string](t)(run("losetup", "--detach", device)) })
	setting := filepath.Join("/sys/block", filepath.Base(device), "queue/read_ahead_kb")
	before := OK[[]byte](t)(os.ReadFile(setting))
	Fine(t, os.WriteFile(setting, []byte(strconv.Itoa(readAheadKiB)), 0))
	t.Cleanup(func() { Fine(t, os.WriteFile(setting, before, 0)) })
	OK[string](t)(run("mkfs.ext4", "-q", "-b", "4096", "-E", "nodiscard,lazy_journal_init=1", device))
	OK[string](t)(run("mount", "-o", "noinit_itable", device, mounted))
	t.Cleanup(func() { OK[string](t)(run("umount", mounted)) })
	return mounted
}
