package storage

// Large files beside a running member: backups, exports and temporary copies. A sync of the WAL waits for the writeback
// of other files on its disk, so each large file must reach the disk in small pieces.

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// writeTrace is a file in which strace records the writes, syncs and closes of a program.
type writeTrace string

func newWriteTrace(t testing.TB) writeTrace { return writeTrace(filepath.Join(t.TempDir(), "trace")) }

// wrapper is the command that traces a program. The program keeps its process ID.
func (w writeTrace) wrapper(t testing.TB) []string {
	return []string{harness.Installed(t, "strace"), "-DfyY", "--seccomp-bpf", "-s0", "-o", string(w),
		"-e", "trace=write,pwrite64,fsync,fdatasync,sync_file_range,close"}
}

// The thread's name, the call, the file, and the length of a write.
var tracedFileCall = regexp.MustCompile(`(?m)^ *\d+<(.*?)> +(\w+)\(\d+<(/[^>]*)>(?:\(deleted\))?(?:, ""\.*, (\d+))?`)

// calls returns the matches of tracedFileCall for the files whose path has this part.
func (w writeTrace) calls(t testing.TB, part string) [][]string {
	all := tracedFileCall.FindAllStringSubmatch(string(harness.OK[[]byte](t)(os.ReadFile(string(w)))), -1)
	return slices.DeleteFunc(all, func(call []string) bool { return !strings.Contains(call[3], part) })
}

// demandPieces checks that at least 4 MiB were written to the files whose path has this part, and that no file had more
// than 2 MiB waiting for the disk.
func (w writeTrace) demandPieces(t testing.TB, part string) {
	t.Helper()
	dirty := map[string]int{}
	total, most := 0, 0
	for _, call := range w.calls(t, part) {
		if name, path := call[2], call[3]; strings.Contains(name, "sync") {
			dirty[path] = 0
		} else if length, err := strconv.Atoi(call[4]); err == nil {
			dirty[path] += length
			total, most = total+length, max(most, dirty[path])
		}
	}
	if total < 4<<20 || most > 2<<20 {
		t.Errorf("%s: %d bytes were written, and up to %d bytes waited for the disk", part, total, most)
	}
}

func TestToolsWriteLargeFilesInPieces(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	harness.PutIncompressible(t, harness.NewClient(t, s), "key", 5)
	dir := t.TempDir()
	harness.Fine(t, os.Mkdir(dir+"/backups", 0o700))
	for _, step := range []struct{ script, file string }{
		{`"$@" ctl snapshot save saved.db`, "/saved.db"},
		{`"$@" ctl backup backups`, "/backups/"},
		{`"$@" ctl export key > online.jsonl`, "/online.jsonl"},
		{`"$@" utl export saved.db key > offline.jsonl`, "/offline.jsonl"},
		{`"$@" utl snapshot restore saved.db --data-dir restored`, "/snap/db"},
	} {
		trace := newWriteTrace(t)
		cmd := exec.Command("sh", slices.Concat([]string{"-c", step.script, "sh"}, trace.wrapper(t), []string{harness.Programs["etch"]})...)
		cmd.Dir, cmd.Env = dir, harness.FileCommand(t, s, "").Env
		// strace inherits the output, so this also waits until the trace is complete.
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%s: %v\n%s", step.script, err, out)
		}
		trace.demandPieces(t, step.file)
	}
}

func TestArchiveWritesBaseInPieces(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	revision := harness.PutIncompressible(t, harness.NewClient(t, s), "key", 5)
	s.Stop(t, syscall.SIGTERM)
	a, trace := harness.ArchiveInDirectory(t), newWriteTrace(t)
	s.Env, s.Wrapper = a.Variables(), trace.wrapper(t)
	s.Start(t)
	a.Reaches(t, revision)
	trace.demandPieces(t, "/tmp.archive-base")
	trace.demandPieces(t, a.Dir)
}

// TestDownloadIsCopiedOnlyAfterGrowth: Kubernetes compacts every five minutes, so backups meet compactions. A copy would
// need room on the member's disk, and etcd needs none.
func TestDownloadIsCopiedOnlyAfterGrowth(t *testing.T) {
	t.Parallel()
	const copying = "copying ahead a snapshot"
	s, trace := harness.NewServer(t, "etch"), newWriteTrace(t)
	s.Wrapper = trace.wrapper(t)
	s.Start(t)
	client := harness.NewClient(t, s)
	harness.PutIncompressible(t, client, "key", 36)
	revision := harness.OK[*clientv3.DeleteResponse](t)(client.Delete(harness.Timeout(), "key", clientv3.WithPrefix())).Header.Revision
	finish := harness.StallDownload(t, s)
	harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), revision, clientv3.WithCompactPhysical()))
	// The member checks a download twice a second.
	if harness.HoldsWithin(1200*time.Millisecond, func() bool { return strings.Contains(s.Log.String(), copying) }) {
		t.Fatal("a compaction alone has caused a copy")
	}

	harness.PutIncompressible(t, client, "new", 40)
	s.Says(t, copying)
	harness.Fine(t, finish())
	trace.demandPieces(t, "/tmp.snapshot.")
	harness.Until(t, "a background thread frees the copy", func() error {
		calls := trace.calls(t, "/tmp.snapshot.")
		if !slices.ContainsFunc(calls, func(call []string) bool { return call[2] == "close" && call[1] == "snapshot-copy" }) {
			return fmt.Errorf("the calls end with %q", calls[len(calls)-1][0])
		}
		return nil
	})
}

// TestDownloadDoesNotFillTheDisk: a backup job that hangs keeps the member from reusing pages. Here the disk is full
// before the file has grown enough for a copy.
func TestDownloadDoesNotFillTheDisk(t *testing.T) {
	t.Parallel()
	s := harness.NewServer(t, "etch", "--wal-dir="+filepath.Join(t.TempDir(), "wal"))
	s.Wrapper, _ = harness.SmallDisk(t, s.Dir, 85)
	s.Start(t)
	client := harness.NewClient(t, s)
	harness.PutIncompressible(t, client, "key", 40)
	// Little room alone must not prevent a backup.
	harness.Fine(t, harness.StallDownload(t, s)())

	finish := harness.StallDownload(t, s)
	harness.PutIncompressible(t, client, "key", 10)
	s.Says(t, "its disk is nearly full")
	if err := finish(); err == nil || !strings.Contains(err.Error(), "its disk is nearly full") {
		t.Errorf("the download ends with %v", err)
	}
	harness.PutAll(t, client, "after=1")
}

// TestDefragShrinksSmallFile: etcd's own tests check that the size of such a file has fallen.
func TestDefragShrinksSmallFile(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etcd", "etch"} {
		s := harness.StartServer(t, program)
		client := harness.NewClient(t, s)
		var revision int64
		for range 25 {
			revision = harness.PutAll(t, client, "key="+strings.Repeat("x", 4096))
		}
		size := func() int64 {
			return harness.OK[*clientv3.StatusResponse](t)(client.Status(harness.Timeout(), s.Endpoint())).DbSize
		}
		// Versions that are compacted before their commit never reach the file.
		harness.Until(t, "the commit of the puts", harness.Holds(func() bool { return size() > 25*4096 }))
		before := size()
		harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), revision, clientv3.WithCompactPhysical()))
		harness.OK[*clientv3.DefragmentResponse](t)(client.Defragment(harness.Timeout(), s.Endpoint()))
		after := size()
		t.Logf("%s: %d bytes before, and %d bytes after", program, before, after)
		if after > before/2 {
			t.Errorf("%s: the file has not shrunk by half", program)
		}
	}
}
