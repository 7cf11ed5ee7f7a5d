package tools

// `snapshot save`, `backup` and `export` on shares and mounted buckets, beside other saves, and from a member with little room.

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"etch.test/interop/harness"
)

// reportFUSE is an option of strace. The first field of the result of fstatfs is the type of the file system.
const reportFUSE = "--inject=fstatfs:poke_exit=@arg2=4655736500000000"

// TestSaveOnAMountedShare: a lock fails on SMB and can hang on NFS, and a bucket uploads the file at each sync.
func TestSaveOnAMountedShare(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	harness.PutIncompressible(t, harness.NewClient(t, s), "key", 9)
	calls := func(line string, options ...string) (names []string) {
		trace := filepath.Join(t.TempDir(), "trace")
		strace := []string{"-fy", "-o", trace, "-e", "trace=flock,fsync,fdatasync,fstatfs"}
		cmd := exec.Command(harness.Installed(t, "strace"), slices.Concat(strace, options, []string{harness.Programs["etch"]}, strings.Fields(line))...)
		cmd.Dir, cmd.Env = t.TempDir(), harness.FileCommand(t, s, "").Env
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%s: %v\n%s", line, err, out)
		}
		onPart := regexp.MustCompile(`(flock|fsync|fdatasync)\(\d+<[^>]*\.part>`)
		for _, call := range onPart.FindAllStringSubmatch(string(harness.OK[[]byte](t)(os.ReadFile(trace))), -1) {
			names = append(names, call[1])
		}
		return names
	}
	for _, line := range []string{"ctl snapshot save saved.db", "ctl backup ."} {
		if got := calls(line); !slices.Equal(got, []string{"fdatasync", "fdatasync", "fsync"}) {
			t.Errorf("%s on a disk: %v", line, got)
		}
		if got := calls(line, reportFUSE); !slices.Equal(got, []string{"fsync"}) {
			t.Errorf("%s on FUSE: %v", line, got)
		}
	}
}

// Some mounted buckets ignore fsync, and report a failed upload only when a descriptor is closed.
func TestSaveFailsIfTheUploadFails(t *testing.T) {
	t.Parallel()
	s, dir := harness.StartServer(t, "etch"), t.TempDir()
	trace := filepath.Join(t.TempDir(), "trace")
	save := func(name string, options ...string) error {
		strace := []string{"-y", "-o", trace, "-e", "trace=close,fstatfs", reportFUSE}
		line := []string{harness.Programs["etch"], "ctl", "snapshot", "save", name}
		cmd := exec.Command(harness.Installed(t, "strace"), slices.Concat(strace, options, line)...)
		cmd.Dir, cmd.Env = dir, harness.FileCommand(t, s, "").Env
		return cmd.Run()
	}
	harness.Fine(t, save("stored.db"))
	closes := regexp.MustCompile(`(?m)^close\(.*`).FindAllString(string(harness.OK[[]byte](t)(os.ReadFile(trace))), -1)
	before := slices.IndexFunc(closes, func(call string) bool { return strings.Contains(call, ".part>") })
	if before < 0 {
		t.Fatalf("the file is not closed before it is renamed: %v", closes)
	}
	if save("lost.db", fmt.Sprintf("--inject=close:error=EIO:when=%d", before+1)) == nil {
		t.Error("the save succeeds")
	}
	if files := harness.FilesIn(t, dir); len(files) != 1 {
		t.Error(files)
	}
}

// A shell that redirects the output to a mounted bucket ignores the error of the last close.
func TestExportFailsIfTheUploadFails(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	harness.PutAll(t, harness.NewClient(t, s), "key=value")
	export := func(options ...string) error {
		out := harness.OK[*os.File](t)(os.Create(filepath.Join(t.TempDir(), "keys.json")))
		defer out.Close()
		strace := []string{"-o", os.DevNull, "-P", out.Name(), "-e", "trace=close,fstatfs", reportFUSE}
		line := []string{harness.Programs["etch"], "ctl", "export", "key"}
		cmd := exec.Command(harness.Installed(t, "strace"), slices.Concat(strace, options, line)...)
		cmd.Stdout, cmd.Env = out, harness.FileCommand(t, s, "").Env
		return cmd.Run()
	}
	harness.Fine(t, export())
	if export("--inject=close:error=EIO") == nil {
		t.Error("the export succeeds")
	}
}

func TestSaveReplacesKilledSaves(t *testing.T) {
	t.Parallel()
	s, dir := harness.StartServer(t, "etch"), t.TempDir()
	harness.PutIncompressible(t, harness.NewClient(t, s), "key", 1)
	target, stalls := filepath.Join(dir, "saved.db"), stalling(t, s.OwnEndpoint(), 100_000)
	var previous []string
	for range 2 {
		l := harness.StartLive(t, s, harness.LinkTo(t, "etchctl"), []string{"ETCDCTL_ENDPOINTS=" + stalls}, "snapshot", "save", target)
		harness.Until(t, "a new temporary file replaces the previous one", harness.Holds(func() bool {
			files := harness.FilesIn(t, dir)
			return len(files) == 1 && !slices.Equal(files, previous)
		}))
		previous = harness.FilesIn(t, dir)
		harness.Fine(t, l.Cmd.Process.Kill())
		l.End()
		// A file that was written in the last minute may belong to a running save.
		harness.Fine(t, os.Chtimes(previous[0], time.Time{}, time.Now().Add(-2*time.Minute)))
	}
	harness.NewOperator(t, s.OwnEndpoint()).Once("snapshot save "+target, harness.Succeeds)
	if files := harness.FilesIn(t, dir); len(files) != 1 || len(harness.KeysInSnapshot(t, target)) != 2 {
		t.Error(files)
	}
}

// TestInterruptedSaveRemovesItsFile: the next save may need the room. The signal still ends the process, unless it is
// ignored, as in a script's background job.
func TestInterruptedSaveRemovesItsFile(t *testing.T) {
	t.Parallel()
	s, dir := harness.StartServer(t, "etch"), t.TempDir()
	harness.PutIncompressible(t, harness.NewClient(t, s), "key", 1)
	env := []string{"ETCDCTL_ENDPOINTS=" + stalling(t, s.OwnEndpoint(), 500_000)}
	for _, c := range []struct {
		disposition string
		signals     []syscall.Signal
	}{
		{"--default-signal", []syscall.Signal{syscall.SIGHUP}},
		{"--default-signal", []syscall.Signal{syscall.SIGINT}},
		{"--default-signal", []syscall.Signal{syscall.SIGTERM}},
		{"--ignore-signal=HUP,INT", []syscall.Signal{syscall.SIGHUP, syscall.SIGINT, syscall.SIGTERM}},
	} {
		l := harness.StartLive(t, s, "env", env, c.disposition, harness.LinkTo(t, "etchctl"), "snapshot", "save", filepath.Join(dir, "saved.db"))
		harness.Until(t, "the download has begun", harness.Holds(func() bool {
			files := harness.FilesIn(t, dir)
			return len(files) == 1 && harness.OK[os.FileInfo](t)(os.Stat(files[0])).Size() > 0
		}))
		for _, signal := range c.signals {
			harness.Fine(t, l.Cmd.Process.Signal(signal))
		}
		signal := c.signals[len(c.signals)-1]
		if end := l.End(); !strings.HasSuffix(end, "signal: "+signal.String()) {
			t.Errorf("%v: %s", signal, end)
		}
		if files := harness.FilesIn(t, dir); len(files) > 0 {
			t.Fatalf("%v leaves %v", signal, files)
		}
	}
}

// outlastsGrowth checks that these many stalled downloads survive a growth of the file by this many MiB.
func outlastsGrowth(t *testing.T, s *harness.Server, downloads, mib int) {
	t.Helper()
	client := harness.NewClient(t, s)
	harness.PutIncompressible(t, client, "key", 4)
	var finishes []func() error
	for range downloads {
		finishes = append(finishes, harness.StallDownload(t, s))
	}
	harness.PutIncompressible(t, client, "new", mib)
	// The member checks a download twice a second.
	if harness.HoldsWithin(1500*time.Millisecond, func() bool { return strings.Contains(s.Log.String(), "ending a snapshot download") }) {
		t.Error("the member has ended a download")
	}
	for _, finish := range finishes {
		harness.Fine(t, finish())
	}
}

func TestDownloadGoesOnWhileThereIsRoom(t *testing.T) {
	t.Parallel()
	t.Run("without a permit for a copy", func(t *testing.T) {
		outlastsGrowth(t, harness.StartServer(t, "etch"), 3, 36)
	})
	t.Run("on a file system without a size", func(t *testing.T) {
		s := harness.NewServer(t, "etch")
		s.Wrapper, _ = harness.SmallDisk(t, s.Dir, 0)
		s.Start(t)
		outlastsGrowth(t, s, 1, 36)
	})
	t.Run("in the blocks that are reserved for root", func(t *testing.T) {
		harness.SkipUnlessNightly(t, "it needs a loop device")
		s, image := harness.NewServer(t, "etch"), filepath.Join(t.TempDir(), "image")
		s.Wrapper, _ = harness.SmallDisk(t, s.Dir, 1)
		script := fmt.Sprintf(`truncate -s 1G '%[1]s' && mkfs.ext4 -q -m 50 '%[1]s' && mount -o loop '%[1]s' '%[2]s' &&
			fallocate -l "$(df -B1 --output=avail '%[2]s' | tail -n 1)" '%[2]s/logs'`, image, s.Dir)
		if out, err := exec.Command(s.Wrapper[0], slices.Concat(s.Wrapper[1:], []string{"sh", "-c", script})...).CombinedOutput(); err != nil {
			t.Skipf("no ext4 file system can be mounted here: %v\n%s", err, out)
		}
		s.Start(t)
		outlastsGrowth(t, s, 1, 4)
	})
}
