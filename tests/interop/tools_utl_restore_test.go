package interop

// What `snapshot restore` does beyond etcd's tool: it raises the revision, and loses no write in a log. Also the start
// of a restored member that has --wal-dir.

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// restoreServer replaces the data directory of a stopped server with a snapshot, and returns the tool's output.
func restoreServer(t testing.TB, s *Server, tool, snapshot string, flags ...string) string {
	t.Helper()
	fine(t, os.RemoveAll(s.Dir))
	return utl(tool, ".", slices.Concat([]string{
		"snapshot", "restore", snapshot, "--data-dir=" + s.Dir,
		"--initial-cluster=default=" + peerURL, "--initial-advertise-peer-urls=" + peerURL,
	}, flags)...)
}

func TestRestoreRaisesTheRevisionUnderOurNames(t *testing.T) {
	t.Parallel()
	s, client := etch(t)
	saved := putValue(t, client, "key", "saved")
	backup := savedSnapshot(t, client)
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
		hasParts(t, row.name, restoreServer(t, s, linkTo(t, row.name), backup, row.flags...), "exit status 0")
		s.Start(t)
		client := newClient(t, s)
		revision := putValue(t, client, "key", "new")
		w := next(t, client.Watch(t.Context(), "key", clientv3.WithRev(saved+1)))
		if (revision != saved+1) != row.raises || w.Canceled != row.raises {
			t.Errorf("%+v: the revision is %d, and a watch gets %v", row, revision, w)
		}
	}

	s.Stop(t, syscall.SIGTERM)
	tool, several := linkTo(t, "etchutl"), "--initial-cluster=default="+peerURL+",other=http://127.0.0.1:1"
	hasParts(t, "several members", restoreServer(t, s, tool, backup, several), "etchutl bump-amount "+backup, "exit status 128")
	if _, err := os.Stat(s.Dir); err == nil {
		t.Error("the refused restore has created the data directory")
	}
	hasParts(t, "with 0", restoreServer(t, s, tool, backup, several, "--bump-revision=0"), "exit status 0")
	hasParts(t, "with an amount", restoreServer(t, s, tool, backup, several, "--bump-revision=5", "--mark-compacted"), "exit status 0")
}

func TestRestoreOfABareDatabaseLosesNoWrite(t *testing.T) {
	t.Parallel()
	s, client := etch(t)
	tool, db := linkTo(t, "etchutl"), filepath.Join(s.Dir, "member", "snap", "db")
	restore := func(tool string) string {
		return utl(tool, ".", "snapshot", "restore", db, "--skip-hash-check", "--data-dir="+t.TempDir())
	}
	putValue(t, client, "key", "old")
	s.Stop(t, syscall.SIGTERM)
	hasParts(t, "after a clean stop", restore(tool), "exit status 0")
	old := ok[[]byte](t)(os.ReadFile(db))
	stopWithOldDatabase := func() {
		s.Stop(t, syscall.SIGTERM)
		fine(t, os.WriteFile(db, old, 0o600))
	}

	s.Start(t)
	stopWithOldDatabase()
	hasParts(t, "with only the entries of a start", restore(tool), "exit status 0")

	s.Start(t)
	putValue(t, newClient(t, s), "key", "new")
	stopWithOldDatabase()
	hasParts(t, "with a newer write", restore(tool), "`etchutl salvage ", "exit status 1")
	hasParts(t, "under etcd's name", restore(asEtcdutl(t)), "exit status 0")
	salvaged := filepath.Join(t.TempDir(), "salvaged.db")
	hasParts(t, "salvage", utl(tool, ".", "salvage", s.Dir, salvaged), "exit status 0")
	if keys := keysInSnapshot(t, salvaged); keys["key"] != "new" {
		t.Errorf("the salvaged file has %v", keys)
	}
}

// TestSharedLogIsRefused: two servers have different data directories, and the same --wal-dir.
func TestSharedLogIsRefused(t *testing.T) {
	t.Parallel()
	for _, pair := range [][2]string{{"etcd", "etch"}, {"etch", "etcd"}, {"etch", "etch"}} {
		log := "--wal-dir=" + filepath.Join(t.TempDir(), "log")
		first, second := startServer(t, pair[0], log), newServer(t, pair[1], log)
		putValue(t, newClient(t, first), "key", "1")
		second.Launch(t)
		if second.awaitReady() == nil || !strings.Contains(second.Log.String(), "lock") {
			t.Fatalf("%s runs on the log of %s\n%s", pair[1], pair[0], second.Log.Tail())
		}
		first.Restart(t, syscall.SIGTERM)
		readsValue(t, newClient(t, first), "key", "1")
	}
}

// TestOldLogDoesNotUndoARestore: in the second round, the old log begins exactly like the restored log.
func TestOldLogDoesNotUndoARestore(t *testing.T) {
	t.Parallel()
	log := filepath.Join(t.TempDir(), "log")
	s, client := etch(t, "--wal-dir="+log)
	putValue(t, client, "key", "saved")
	backup, restored := savedSnapshot(t, client), filepath.Join(s.Dir, "member", "wal")
	for _, tool := range []string{programs["etcdutl"], programs["etcdutl"], linkTo(t, "etchutl")} {
		putValue(t, newClient(t, s), "key", "mistake")
		s.Stop(t, syscall.SIGTERM)
		hasParts(t, "the restore", restoreServer(t, s, tool, backup), "exit status 0")
		advice := strings.ToLower("move the files of " + restored)
		refuses(t, s, advice)
		hasParts(t, "doctor", utl(asEtcdutl(t), ".", "doctor", s.Dir, "--wal-dir="+log), "restored without --wal-dir", "exit status 3")

		// A copy of the restored log is as good as the log itself, also at the next start.
		fine(t, os.RemoveAll(log))
		fine(t, os.CopyFS(log, os.DirFS(restored)))
		s.Start(t)
		readsValue(t, newClient(t, s), "key", "saved")
		s.Restart(t, syscall.SIGTERM)
	}
}
