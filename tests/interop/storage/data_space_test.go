package storage

// The disk space that a member's files take.

import (
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// TestLogStaysWithinMaxWals: only the newest raft snapshot keeps log files, and etcd needs no other files.
func TestLogStaysWithinMaxWals(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch", "--snapshot-count=75", "--max-wals=2")
	awaitFiles := func(want int) {
		t.Helper()
		harness.Until(t, "old log files are deleted", func() error {
			if files, _ := filepath.Glob(s.Dir + "/member/wal/*.wal"); len(files) != want {
				return fmt.Errorf("want %d files, got %v", want, files)
			}
			return nil
		})
	}
	// The only snapshot is in the second file, so the start of the third file must delete the first file.
	harness.PutMegabytes(t, harness.NewClient(t, s), 126)
	harness.Only(t, s.Dir+"/member/wal/0000000000000002-*.wal")
	awaitFiles(2)

	// A later snapshot releases the second file, and a start deletes the surplus.
	client := harness.NewClient(t, s)
	harness.Until(t, "further snapshots are saved", func() error {
		for range 40 {
			harness.PutAll(t, client, "last=acknowledged")
		}
		if files, _ := filepath.Glob(s.Dir + "/member/snap/*.snap"); len(files) < 3 {
			return fmt.Errorf("snapshots: %v", files)
		}
		return nil
	})
	s.Stop(t, syscall.SIGTERM)
	s.Args = []string{"--max-wals=1"}
	s.Start(t)
	awaitFiles(1)

	s.Stop(t, syscall.SIGKILL)
	s.Program = "etcd"
	s.Start(t)
	harness.RunWithInput(t, s, "ctl get last", "", 0, "acknowledged")
}

// compactInFile compacts after a hash has committed the history to the database file.
func compactInFile(t *testing.T, client *clientv3.Client, revision int64) {
	harness.OK[*pb.HashResponse](t)(pb.NewMaintenanceClient(client.ActiveConnection()).Hash(harness.Timeout(), &pb.HashRequest{}))
	harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), revision, clientv3.WithCompactPhysical()))
}

// TestIdleMemberReturnsDiskSpace: after a compaction, a database file near its quota shrinks without another request. The
// older raft snapshots keep no log file.
func TestIdleMemberReturnsDiskSpace(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch", "--snapshot-count=20", "--max-wals=1", "--quota-backend-bytes=80000000")
	client := harness.NewClient(t, s)
	harness.PutMegabytes(t, client, 64)
	var revision int64
	for range 25 {
		revision = harness.PutAll(t, client, "last=acknowledged")
	}
	compactInFile(t, client, revision)
	harness.Until(t, "the files shrink", func() error {
		size := harness.OK[os.FileInfo](t)(os.Stat(s.Dir + "/member/snap/db")).Size()
		if files, _ := filepath.Glob(s.Dir + "/member/wal/*.wal"); size > 32<<20 || len(files) != 1 {
			return fmt.Errorf("the database has %d bytes, and the log has %d files", size, len(files))
		}
		return nil
	})
	s.Restart(t, syscall.SIGKILL)
	harness.RunWithInput(t, s, "ctl get last", "", 0, "acknowledged")
}

// TestBusyMemberReturnsSpaceToAShortDisk: the disk has no room for a second copy of the database and the reserve.
func TestBusyMemberReturnsSpaceToAShortDisk(t *testing.T) {
	t.Parallel()
	s := harness.NewServer(t, "etch", "--wal-dir="+filepath.Join(t.TempDir(), "wal"))
	s.Wrapper, _ = harness.SmallDisk(t, s.Dir, 150)
	s.Start(t)
	client := harness.NewClient(t, s)
	revision := harness.PutMegabytes(t, client, 64)
	compactInFile(t, client, revision)
	harness.Until(t, "the file shrinks", func() error {
		harness.PutAll(t, client, "small=busy")
		if size := harness.OK[*clientv3.StatusResponse](t)(client.Status(harness.Timeout(), s.OwnEndpoint())).DbSize; size > 32<<20 {
			return fmt.Errorf("the database has %d bytes", size)
		}
		return nil
	})
}

// TestStartDefragmentsAboveTheThreshold: etcd writes the file, because etch returns a free end of the file while it runs.
func TestStartDefragmentsAboveTheThreshold(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etcd", "--bootstrap-defrag-threshold-megabytes=4")
	client := harness.NewClient(t, s)
	harness.PutMegabytes(t, client, 12)
	revision := harness.PutAll(t, client, "large=small")
	harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), revision, clientv3.WithCompactPhysical()))
	s.Stop(t, syscall.SIGTERM)
	s.Program = "etch"
	s.Start(t)
	s.Says(t, "finished defragmenting directory", ` kB"`)
	harness.RunWithInput(t, s, "ctl get large", "", 0, "small")
}
