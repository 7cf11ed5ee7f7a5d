package storage

// A file system of its own with a chosen read-ahead, and what a server reads from it. All of this needs root.

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"

	"etch.test/interop/harness"
)

// evictFile removes a file from the page cache, except for the pages that a process has mapped.
func evictFile(t testing.TB, path string) {
	t.Helper()
	file := harness.OK[*os.File](t)(os.Open(path))
	defer file.Close()
	harness.Fine(t, file.Sync())
	harness.Fine(t, unix.Fadvise(int(file.Fd()), 0, 0, unix.FADV_DONTNEED))
}

// evictDatabase removes the database of a running server from the page cache.
func evictDatabase(s *harness.Server, t testing.TB) {
	t.Helper()
	process := harness.OK[int](t)(unix.PidfdOpen(s.Cmd.Process.Pid, 0))
	defer unix.Close(process)
	maps := harness.OK[[]byte](t)(os.ReadFile(fmt.Sprintf("/proc/%d/maps", s.Cmd.Process.Pid)))
	for line := range strings.Lines(string(maps)) {
		if !strings.HasSuffix(line, "/snap/db\n") {
			continue
		}
		var start, end uintptr
		harness.OK[int](t)(fmt.Sscanf(line, "%x-%x", &start, &end))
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
func bytesRead(s *harness.Server, t testing.TB) int {
	t.Helper()
	return s.ProcValue(t, "io", "read_bytes")
}
