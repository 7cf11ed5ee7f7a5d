package interop

// A file system of its own with a chosen read-ahead, and what a server reads from it. All of this needs root.

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"
)

// newVolume mounts a new ext4 on a loop device, and returns its directory. It skips the test if the machine does not
// allow that. Call it before starting the servers that use the volume, so that the test ends them first.
func newVolume(t testing.TB, readAheadKiB int) string {
	t.Helper()
	run := func(command ...string) (string, error) {
		out, err := exec.Command(command[0], command[1:]...).CombinedOutput()
		if err != nil {
			return "", fmt.Errorf("%s: %w: %s", command[0], err, out)
		}
		return strings.TrimSpace(string(out)), nil
	}
	// The temporary directory may be in memory, where the image would count towards a member's memory limit.
	dir := ok[string](t)(os.MkdirTemp("/var/tmp", "etch-test-"))
	t.Cleanup(func() { os.RemoveAll(dir) })
	image, mounted := filepath.Join(dir, "image"), filepath.Join(dir, "mounted")
	fine(t, os.WriteFile(image, nil, 0o600))
	fine(t, os.Truncate(image, 3<<30))
	fine(t, os.Mkdir(mounted, 0o700))
	device, err := run("losetup", "--find", "--show", "--direct-io=on", image)
	if err != nil {
		t.Skip("NOT CHECKED: a volume needs root and a loop device: ", err)
	}
	t.Cleanup(func() { ok[string](t)(run("losetup", "--detach", device)) })
	setting := filepath.Join("/sys/block", filepath.Base(device), "queue/read_ahead_kb")
	before := ok[[]byte](t)(os.ReadFile(setting))
	fine(t, os.WriteFile(setting, []byte(strconv.Itoa(readAheadKiB)), 0))
	t.Cleanup(func() { fine(t, os.WriteFile(setting, before, 0)) })
	ok[string](t)(run("mkfs.ext4", "-q", "-b", "4096", "-E", "nodiscard,lazy_journal_init=1", device))
	ok[string](t)(run("mount", "-o", "noinit_itable", device, mounted))
	t.Cleanup(func() { ok[string](t)(run("umount", mounted)) })
	return mounted
}

// evictFile removes a file from the page cache, except for the pages that a process has mapped.
func evictFile(t testing.TB, path string) {
	t.Helper()
	file := ok[*os.File](t)(os.Open(path))
	defer file.Close()
	fine(t, file.Sync())
	fine(t, unix.Fadvise(int(file.Fd()), 0, 0, unix.FADV_DONTNEED))
}

// evictDatabase removes the database of a running server from the page cache.
func (s *Server) evictDatabase(t testing.TB) {
	t.Helper()
	process := ok[int](t)(unix.PidfdOpen(s.cmd.Process.Pid, 0))
	defer unix.Close(process)
	maps := ok[[]byte](t)(os.ReadFile(fmt.Sprintf("/proc/%d/maps", s.cmd.Process.Pid)))
	for line := range strings.Lines(string(maps)) {
		if !strings.HasSuffix(line, "/snap/db\n") {
			continue
		}
		var start, end uintptr
		ok[int](t)(fmt.Sscanf(line, "%x-%x", &start, &end))
		// One call covers less than 2 GiB, which is more than the databases of the tests have.
		iovec := [2]uintptr{start, min(end-start, 1<<30)}
		_, _, errno := unix.Syscall6(unix.SYS_PROCESS_MADVISE, uintptr(process), uintptr(unsafe.Pointer(&iovec)), 1, unix.MADV_PAGEOUT, 0, 0)
		if errno != 0 {
			t.Fatal("process_madvise: ", errno)
		}
	}
	evictFile(t, filepath.Join(s.Dir, "member/snap/db"))
}

// bytesRead returns the bytes that the server has read from disks since its start.
func (s *Server) bytesRead(t testing.TB) int {
	t.Helper()
	return s.procValue(t, "io", "read_bytes")
}
