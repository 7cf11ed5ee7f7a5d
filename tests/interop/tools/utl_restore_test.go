package tools

// What `snapshot restore` does beyond etcd's tool: it raises the revision, and loses no write in a log. Also the start
// of a restored member that has --wal-dir.

import (
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

func TestRestoreRaisesTheRevisionUnderOurNames(t *testing.T) {
	t.Parallel()
	s, client := harness.Etch(t)
	saved := harness.PutValue(t, client, "key", "saved")
	backup := harness.SavedSnapshot(t, client)
	for _, row := range []struct {
		name   string
		flags  []string
		raises bool
	}{
		{"etchutl", nil, true},
		{"etchctl", nil, true},
		{"etchutl", []string{"--bump-revision=0"}, false},
		{"etcdutl", nil, false},
		{"etcdctl", nil, false},
	} {
		s.Stop(t, syscall.SIGTERM)
		harness.HasParts(t, row.name, harness.RestoreServer(t, s, harness.LinkTo(t, row.name), backup, row.flags...), "exit status 0")
		s.Start(t)
		client := harness.NewClient(t, s)
		revision := harness.PutValue(t, client, "key", "new")
		w := harness.Next(t, client.Watch(t.Context(), "key", clientv3.WithRev(saved+1)))
		if (revision != saved+1) != row.raises || w.Canceled != row.raises {
			t.Errorf("%+v: the revision is %d, and a watch gets %v", row, revision, w)
		}
	}

	s.Stop(t, syscall.SIGTERM)
	tool, several := harness.LinkTo(t, "etchutl"), "--initial-cluster=default="+harness.PeerURL+",other=http://127.0.0.1:1"
	harness.HasParts(t, "several members", harness.RestoreServer(t, s, tool, backup, several), "etchutl bump-amount "+backup, "exit status 128")
	if _, err := os.Stat(s.Dir); err == nil {
		t.Error("the refused restore has created the data directory")
	}
	harness.HasParts(t, "with 0", harness.RestoreServer(t, s, tool, backup, several, "--bump-revision=0"), "exit status 0")
	harness.HasParts(t, "with an amount", harness.RestoreServer(t, s, tool, backup, several, "--bump-revision=5", "--mark-compacted"), "exit status 0")
}

func TestRestoreOfABareDatabaseLosesNoWrite(t *testing.T) {
	t.Parallel()
	s, client := harness.Etch(t)
	tool, db := harness.LinkTo(t, "etchutl"), filepath.Join(s.Dir, "member", "snap", "db")
	restore := func(tool string) string {
		return harness.Utl(tool, ".", "snapshot", "restore", db, "--skip-hash-check", "--data-dir="+t.TempDir())
	}
	harness.PutValue(t, client, "key", "old")
	s.Stop(t, syscall.SIGTERM)
	harness.HasParts(t, "after a clean stop", restore(tool), "exit status 0")
	old := harness.OK[[]byte](t)(os.ReadFile(db))
	stopWithOldDatabase := func() {
		s.Stop(t, syscall.SIGTERM)
		harness.Fine(t, os.WriteFile(db, old, 0o600))
	}

	s.Start(t)
	stopWithOldDatabase()
	harness.HasParts(t, "with only the entries of a start", restore(tool), "exit status 0")

	s.Start(t)
	harness.PutValue(t, harness.NewClient(t, s), "key", "new")
	stopWithOldDatabase()
	harness.HasParts(t, "with a newer write", restore(tool), "`etchutl salvage ", "exit status 1")
	harness.HasParts(t, "under etcd's name", restore(harness.AsEtcdutl(t)), "exit status 0")
	salvaged := filepath.Join(t.TempDir(), "salvaged.db")
	harness.HasParts(t, "salvage", harness.Utl(tool, ".", "salvage", s.Dir, salvaged), "exit status 0")
	if keys := harness.KeysInSnapshot(t, salvaged); keys["key"] != "new" {
		t.Errorf("the salvaged file has %v", keys)
	}
}

// TestSharedLogIsRefused: two servers have different data directories, and the same --wal-dir.
func TestSharedLogIsRefused(t *testing.T) {
	t.Parallel()
	for _, pair := range [][2]string{{"etcd", "etch"}, {"etch", "etcd"}, {"etch", "etch"}} {
		log := "--wal-dir=" + filepath.Join(t.TempDir(), "log")
		first, second := harness.StartServer(t, pair[0], log), harness.NewServer(t, pair[1], log)
		harness.PutValue(t, harness.NewClient(t, first), "key", "1")
		second.Launch(t)
		if second.AwaitReady() == nil || !strings.Contains(second.Log.String(), "lock") {
			t.Fatalf("%s runs on the log of %s\n%s", pair[1], pair[0], second.Log.Tail())
		}
		first.Restart(t, syscall.SIGTERM)
		harness.ReadsValue(t, harness.NewClient(t, first), "key", "1")
	}
}

// TestOldLogDoesNotUndoARestore: in the second round, the old log begins exactly like the restored log.
func TestOldLogDoesNotUndoARestore(t *testing.T) {
	t.Parallel()
	log := filepath.Join(t.TempDir(), "log")
	s, client := harness.Etch(t, "--wal-dir="+log)
	harness.PutValue(t, client, "key", "saved")
	backup, restored := harness.SavedSnapshot(t, client), filepath.Join(s.Dir, "member", "wal")
	for _, tool := range []string{harness.Programs["etcdutl"], harness.Programs["etcdutl"], harness.LinkTo(t, "etchutl")} {
		harness.PutValue(t, harness.NewClient(t, s), "key", "mistake")
		s.Stop(t, syscall.SIGTERM)
		harness.HasParts(t, "the restore", harness.RestoreServer(t, s, tool, backup), "exit status 0")
		harness.Refuses(t, s, strings.ToLower("move the files in "+log+" away"))
		harness.HasParts(t, "doctor", harness.Utl(harness.AsEtcdutl(t), ".", "doctor", s.Dir, "--wal-dir="+log), "older than the restore", "exit status 3")

		// A copy of the restored log is as good as the log itself, also at the next start.
		harness.Fine(t, os.RemoveAll(log))
		harness.Fine(t, os.CopyFS(log, os.DirFS(restored)))
		s.Start(t)
		harness.ReadsValue(t, harness.NewClient(t, s), "key", "saved")
		s.Restart(t, syscall.SIGTERM)
	}
}
