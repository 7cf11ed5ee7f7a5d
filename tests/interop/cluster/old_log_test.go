package cluster

// Logs from before a restore, which would undo the restore, each beside its nearest legitimate case.

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// TestOldLogBesideARestoreElsewhere: the restore has got another --wal-dir than the server, which still has its old log.
func TestOldLogBesideARestoreElsewhere(t *testing.T) {
	t.Parallel()
	old, restored := filepath.Join(t.TempDir(), "wal"), filepath.Join(t.TempDir(), "wal")
	s := harness.StartServer(t, "etch", "--wal-dir="+old)
	putKey(t, s, "a")
	backup := harness.SavedSnapshot(t, harness.NewClient(t, s))
	s.Stop(t, syscall.SIGTERM)
	harness.HasParts(t, "restore", harness.RestoreServer(t, s, harness.AsEtcdutl(t), backup, "--wal-dir="+restored), "exit status 0")
	if d, _ := harness.Doctor(t, s.Dir, "--wal-dir", old); d.SeverityOf("old-log") != "error" {
		t.Errorf("doctor: %+v", d)
	}
	harness.EndsWith(t, s, "may be older than the restore")
	harness.Fine(t, os.Symlink(old, filepath.Join(s.Dir, "member", "wal")))
	s.Args = nil
	harness.EndsWith(t, s, "may be older than the restore")
	harness.Fine(t, os.Remove(filepath.Join(s.Dir, "member", "wal")))
	s.Args = []string{"--wal-dir=" + restored}
	s.Start(t)
	hasKey(t, s, "a")

	// The log of the first restore has the same IDs and the same snapshot as the log of a second restore.
	harness.OK[*clientv3.DeleteResponse](t)(harness.NewClient(t, s).Delete(t.Context(), "a"))
	s.Stop(t, syscall.SIGTERM)
	second := filepath.Join(t.TempDir(), "wal")
	harness.HasParts(t, "restore", harness.RestoreServer(t, s, harness.AsEtcdutl(t), backup, "--wal-dir="+second), "exit status 0")
	if d, _ := harness.Doctor(t, s.Dir, "--wal-dir", restored); d.SeverityOf("old-log") != "error" {
		t.Errorf("doctor after the second restore: %+v", d)
	}
	harness.EndsWith(t, s, "may be older than the restore")

	for _, command := range [][]string{
		{"verify", s.Dir}, {"inspect", s.Dir}, {"salvage", s.Dir, filepath.Join(t.TempDir(), "db")}, {"get", s.Dir, "a"}, {"export", s.Dir, ""},
	} {
		out := harness.Utl(harness.AsEtcdutl(t), ".", append(command, "--wal-dir="+restored)...)
		harness.HasParts(t, command[0], out, "may be older than the restore", "exit status 1")
	}
	out := harness.Utl(harness.AsEtcdutl(t), ".", "recover", s.Dir, "--wal-dir="+restored)
	harness.HasParts(t, "recover", out, "may be older than the restore", "exit status 1")
	if strings.Contains(out, "--raise-revision") {
		t.Errorf("recover advises a flag that does not help: %s", out)
	}

	// A first start with the right log, by etcd or by etch, does not make the old log acceptable.
	for _, program := range []string{"etcd", "etch"} {
		s.Program, s.Args = program, []string{"--wal-dir=" + second}
		s.Start(t)
		s.Stop(t, syscall.SIGTERM)
		s.Program, s.Args = "etch", []string{"--wal-dir=" + restored}
		harness.EndsWith(t, s, "may be older than the restore")
	}
	harness.Fine(t, os.RemoveAll(restored))
	harness.Fine(t, os.Rename(second, restored))
	s.Start(t)
	hasKey(t, s, "a")

	// etcd's tool writes no ID, but the old log has one.
	s.Stop(t, syscall.SIGTERM)
	harness.HasParts(t, "restore", harness.RestoreServer(t, s, harness.Programs["etcdutl"], backup, "--wal-dir="+second), "exit status 0")
	harness.EndsWith(t, s, "may be older than the restore")
}

// TestOldLogAfterARestoreByEtcd: the restore has no ID, but its snapshot is missing from the old log.
func TestOldLogAfterARestoreByEtcd(t *testing.T) {
	t.Parallel()
	old := filepath.Join(t.TempDir(), "wal")
	s := harness.StartServer(t, "etch", "--wal-dir="+old)
	backup := harness.SavedSnapshot(t, harness.NewClient(t, s))
	putKey(t, s, "a")
	s.Stop(t, syscall.SIGTERM)
	harness.HasParts(t, "restore", harness.RestoreServer(t, s, harness.Programs["etcdutl"], backup), "exit status 0")
	out := harness.Utl(harness.AsEtcdutl(t), ".", "salvage", s.Dir, filepath.Join(t.TempDir(), "db"), "--wal-dir="+old)
	harness.HasParts(t, "salvage", out, "restored without --wal-dir", "exit status 1")
	if d, _ := harness.Doctor(t, s.Dir, "--wal-dir", old); d.SeverityOf("missing-log") != "error" || d.SeverityOf("old-log") != "" {
		t.Errorf("doctor must report the mistake once: %+v", d)
	}

	place, aside := filepath.Join(s.Dir, "member", "wal"), filepath.Join(s.Dir, "aside")
	harness.Fine(t, os.Rename(place, aside))
	harness.Fine(t, os.Symlink(old, place))
	s.Args = nil
	harness.EndsWith(t, s, "may be older than the restore")

	harness.Fine(t, os.Remove(place))
	harness.Fine(t, os.Rename(aside, place))
	s.Start(t)
	s.Stop(t, syscall.SIGTERM)
	s.Args = []string{"--wal-dir=" + old}
	harness.EndsWith(t, s, "may be older than the restore")
	harness.Fine(t, os.RemoveAll(place))
	harness.Fine(t, os.Symlink(old, place))
	s.Args = nil
	harness.EndsWith(t, s, "may be older than the restore")
}

// TestOldLogWithSnapshots: etcd's restore has no ID, and the old log has raft snapshots of its own.
func TestOldLogWithSnapshots(t *testing.T) {
	t.Parallel()
	old, restored, tool := "--wal-dir="+t.TempDir()+"/wal", "--wal-dir="+t.TempDir()+"/wal", harness.AsEtcdutl(t)
	s := harness.StartServer(t, "etch", old, "--snapshot-count=20")
	write := func(value string, count int) {
		client := harness.NewClient(t, s)
		for range count {
			harness.PutValue(t, client, "key", value)
		}
		s.Stop(t, syscall.SIGTERM)
	}
	backup := harness.SavedSnapshot(t, harness.NewClient(t, s))
	write("old", 50)
	harness.HasParts(t, "restore", harness.RestoreServer(t, s, harness.Programs["etcdutl"], backup, restored), "exit status 0")

	// The restored database is behind the old log's last snapshot, then within the old log, and then beyond its end.
	for range 3 {
		s.Args = []string{old}
		harness.EndsWith(t, s, "may be older than the restore")
		for _, command := range [][]string{
			{"verify", s.Dir}, {"inspect", s.Dir}, {"salvage", s.Dir, filepath.Join(t.TempDir(), "db")},
			{"get", s.Dir, "key"}, {"export", s.Dir, ""}, {"recover", s.Dir},
		} {
			harness.HasParts(t, command[0], harness.Utl(tool, ".", append(command, old)...), "may be older than the restore", "exit status 1")
		}
		if d, _ := harness.Doctor(t, s.Dir, old); d.SeverityOf("old-log") != "error" || d.SeverityOf("damaged-database") != "" {
			t.Errorf("doctor: %+v", d)
		}
		s.Args = []string{restored}
		s.Start(t)
		write("new", 44)
		harness.HasParts(t, "get", harness.Utl(tool, ".", "get", s.Dir, "key", restored), "new", "exit status 0")
	}

	// The restore's own log needs no file for its last snapshot.
	s.Args = []string{restored, "--snapshot-count=20"}
	s.Start(t)
	write("new", 1)
	files := harness.OK[[]string](t)(filepath.Glob(filepath.Join(s.Dir, "member", "snap", "*.snap")))
	harness.Fine(t, os.Remove(files[1]))
	s.Args = []string{restored}
	s.Start(t)
	hasKey(t, s, "key")
	s.Stop(t, syscall.SIGTERM)

	// Once the restore's snapshot is purged, the old log still does not reach the database.
	harness.Fine(t, os.Remove(files[0]))
	for _, command := range [][]string{{"get", s.Dir, "key"}, {"verify", s.Dir}} {
		harness.HasParts(t, command[0], harness.Utl(tool, ".", append(command, old)...), "--wal-dir is not missing or wrong", "exit status 1")
	}
	out := harness.Utl(tool, ".", "recover", s.Dir, old)
	harness.HasParts(t, "recover", out, "holds entries up to", "exit status 1")
	if strings.Contains(out, "--raise-revision") {
		t.Errorf("recover advises a flag that does not help: %s", out)
	}

	// A log that is a snapshot ahead of the database lacks the database's own snapshots.
	harness.HasParts(t, "restore", harness.RestoreServer(t, s, harness.Programs["etcdutl"], backup), "exit status 0")
	s.Args = []string{"--snapshot-count=5"}
	s.Start(t)
	write("new", 10)
	harness.Fine(t, os.Remove(files[0]))
	for _, command := range [][]string{{"get", s.Dir, "key"}, {"inspect", s.Dir}, {"salvage", s.Dir, filepath.Join(t.TempDir(), "db")}} {
		harness.HasParts(t, command[0], harness.Utl(tool, ".", append(command, old)...), "belongs to another database", "exit status 1")
	}
}

// TestSalvageOfAnOlderCopyWithItsLog: the disk of the database was rolled back, and the disk of the log was not.
func TestSalvageOfAnOlderCopyWithItsLog(t *testing.T) {
	t.Parallel()
	log, older, tool := "--wal-dir="+t.TempDir()+"/wal", t.TempDir(), harness.AsEtcdutl(t)
	s := harness.NewServer(t, "etch")
	s.Args = []string{log, "--snapshot-count=5"}
	for _, value := range []string{"old", "new"} {
		s.Start(t)
		client := harness.NewClient(t, s)
		for range 15 {
			harness.PutValue(t, client, "key", value)
		}
		s.Stop(t, syscall.SIGTERM)
		if value == "old" {
			harness.Fine(t, os.CopyFS(older, os.DirFS(s.Dir)))
		}
	}
	saved := filepath.Join(t.TempDir(), "db")
	harness.HasParts(t, "salvage", harness.Utl(tool, ".", "salvage", older, saved, log), "exit status 0")
	harness.HasParts(t, "get", harness.Utl(tool, ".", "get", saved, "key"), "new", "exit status 0")
}

// TestOldLogOfARestoreWithAnotherToken: both logs have the same snapshot, so only the member's ID differs.
func TestOldLogOfARestoreWithAnotherToken(t *testing.T) {
	t.Parallel()
	old, s := "--wal-dir="+t.TempDir()+"/wal", harness.StartServer(t, "etch")
	backup := harness.SavedSnapshot(t, harness.NewClient(t, s))
	s.Stop(t, syscall.SIGTERM)
	harness.HasParts(t, "restore", harness.RestoreServer(t, s, harness.Programs["etcdutl"], backup, old), "exit status 0")
	s.Args = []string{old}
	s.Start(t)
	for _, key := range []string{"old-key", "a", "b", "damaged", "c"} {
		putKey(t, s, key)
	}
	s.Stop(t, syscall.SIGTERM)
	out := harness.RestoreServer(t, s, harness.Programs["etcdutl"], backup, "--wal-dir="+t.TempDir()+"/wal", "--initial-cluster-token=other")
	harness.HasParts(t, "restore", out, "exit status 0")
	tool, log := harness.AsEtcdutl(t), strings.TrimPrefix(old, "--wal-dir=")
	harness.HasParts(t, "get", harness.Utl(tool, ".", "get", s.Dir, "old-key", old), "the database does not know", "exit status 1")
	leavesOut := func(flags ...string) {
		t.Helper()
		saved := filepath.Join(t.TempDir(), "db")
		out := harness.Utl(tool, ".", append([]string{"salvage", s.Dir, saved}, flags...)...)
		harness.HasParts(t, "salvage", out, "Left out", "the database does not know", "exit status 0")
		if keys := harness.Utl(tool, ".", "get", saved, "old-key"); strings.Contains(keys, "old-key") {
			t.Errorf("salvage %v has replayed the old log: %s", flags, keys)
		}
	}
	leavesOut(old)
	harness.Fine(t, os.CopyFS(filepath.Join(s.Dir, "member", "wal"), os.DirFS(log)))
	leavesOut()
	segment := harness.OK[[]string](t)(filepath.Glob(log + "/*.wal"))[0]
	content := harness.OK[[]byte](t)(os.ReadFile(segment))
	harness.Fine(t, os.WriteFile(segment, bytes.Replace(content, []byte("damaged"), []byte("DAMAGED"), 1), 0o600))
	leavesOut(old)
}

// TestLogThatEtcdCreatesAfterARestore: the restore lacked --wal-dir, so etcd has begun a new log, which is now the right one.
func TestLogThatEtcdCreatesAfterARestore(t *testing.T) {
	t.Parallel()
	for name, tool := range map[string]string{"etch": harness.AsEtcdutl(t), "etcd": harness.Programs["etcdutl"]} {
		t.Run(name, func(t *testing.T) {
			s := harness.StartServer(t, "etcd")
			putKey(t, s, "a")
			backup := harness.SavedSnapshot(t, harness.NewClient(t, s))
			s.Stop(t, syscall.SIGTERM)
			harness.HasParts(t, "restore", harness.RestoreServer(t, s, tool, backup), "exit status 0")
			s.Args = []string{"--wal-dir=" + filepath.Join(t.TempDir(), "wal")}
			s.Start(t)
			putKey(t, s, "b")
			s.Stop(t, syscall.SIGTERM)
			s.Program = "etch"
			for range 2 {
				s.Start(t)
				hasKey(t, s, "a")
				hasKey(t, s, "b")
				s.Stop(t, syscall.SIGTERM)
				harness.Fine(t, os.RemoveAll(filepath.Join(s.Dir, "member", "wal")))
			}
		})
	}
}

// TestNewClusterOnTheRestOfARestore: the files that a restore leaves beside the database must not refuse a new log.
func TestNewClusterOnTheRestOfARestore(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	backup := harness.SavedSnapshot(t, harness.NewClient(t, s))
	s.Stop(t, syscall.SIGTERM)
	harness.HasParts(t, "restore", harness.RestoreServer(t, s, harness.AsEtcdutl(t), backup), "exit status 0")
	harness.Fine(t, os.Remove(harness.DatabaseOf(s)))
	harness.Fine(t, os.RemoveAll(filepath.Join(s.Dir, "member", "wal")))
	s.Start(t)
	putKey(t, s, "a")
	s.Stop(t, syscall.SIGTERM)
	s.Start(t)
	hasKey(t, s, "a")
}

// TestRestartOfARestoreBeforeItsFirstCommit: the log has grown but the database has not, as with an old log.
func TestRestartOfARestoreBeforeItsFirstCommit(t *testing.T) {
	t.Parallel()
	// etcd runs on the log where the restore has put it, and etch on a log that was moved.
	for first, used := range map[string]string{"etcd": "restored", "etch": "moved"} {
		t.Run(first, func(t *testing.T) {
			logs := t.TempDir()
			s := harness.StartServer(t, first)
			backup := harness.SavedSnapshot(t, harness.NewClient(t, s))
			s.Stop(t, syscall.SIGTERM)
			harness.HasParts(t, "restore", harness.RestoreServer(t, s, harness.AsEtcdutl(t), backup, "--wal-dir="+logs+"/restored"), "exit status 0")
			if used != "restored" {
				harness.Fine(t, os.Rename(logs+"/restored", logs+"/"+used))
			}
			database := harness.DatabaseOf(s)
			restored := harness.OK[[]byte](t)(os.ReadFile(database))
			s.Args = []string{"--wal-dir=" + logs + "/" + used}
			s.Start(t)
			putKey(t, s, "a")
			s.Stop(t, syscall.SIGKILL)
			harness.Fine(t, os.WriteFile(database, restored, 0o600))
			s.Program = "etch"
			s.Start(t)
			hasKey(t, s, "a")
		})
	}
}

// TestSalvageAfterARestoreByOldEtcd: etcdctl 3.4 leaves the old members in the database, so they refute no log.
func TestSalvageAfterARestoreByOldEtcd(t *testing.T) {
	t.Parallel()
	s, tool := harness.StartServer(t, harness.OldEtcd(t, "3.4")), harness.AsEtcdutl(t)
	putKey(t, s, "a")
	backup := harness.SavedSnapshot(t, harness.NewClient(t, s))
	s.Stop(t, syscall.SIGTERM)
	harness.HasParts(t, "restore", harness.RestoreServer(t, s, harness.OldEtcdctl(t), backup, "--initial-cluster-token=other"), "exit status 0")
	out := harness.Utl(tool, ".", "salvage", s.Dir, filepath.Join(t.TempDir(), "db"))
	if strings.Contains(out, "Left out") || !strings.HasSuffix(out, "exit status 0") {
		t.Errorf("salvage: %s", out)
	}
}
