package storage

// No copy of the database contains a value that a finished compaction has removed. After a defragmentation, the
// database itself contains no such value either.

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/bbolt"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

var removedMark = regexp.MustCompile(`REMOVED-[a-z]+`)

const keptKeys = 120

// writeMarked stores values with removedMark between keys that stay, and adds a user with that mark.
func writeMarked(t *testing.T, client *clientv3.Client) {
	for i := range keptKeys {
		// Some values have overflow pages.
		marked := func(kind string) string { return strings.Repeat("REMOVED-"+kind+" ", 1+i*i%700) }
		harness.OK[*clientv3.TxnResponse](t)(client.Txn(harness.Timeout()).Then(
			clientv3.OpPut(fmt.Sprint("overwritten/", i), marked("overwritten")),
			clientv3.OpPut(fmt.Sprint("deleted/", i), marked("deleted")),
			clientv3.OpPut(fmt.Sprint("kept/", i), strings.Repeat("k", 3000)),
			clientv3.OpPut(fmt.Sprint("expired/", i), marked("expired")),
		).Commit())
	}
	harness.OK[*clientv3.AuthUserAddResponse](t)(client.UserAdd(harness.Timeout(), "REMOVED-user", "password"))
	// A defragmentation commits, so that the marks reach the file.
	harness.OK[*clientv3.DefragmentResponse](t)(client.Defragment(harness.Timeout(), client.Endpoints()[0]))
}

// removeMarked removes in different ways what writeMarked has marked, and compacts.
func removeMarked(t *testing.T, client *clientv3.Client, options ...clientv3.CompactOption) {
	short := harness.OK[*clientv3.LeaseGrantResponse](t)(client.Grant(harness.Timeout(), 3)).ID
	var puts, moves []clientv3.Op
	for i := range keptKeys {
		puts = append(puts, clientv3.OpPut(fmt.Sprint("overwritten/", i), "encrypted"))
		moves = append(moves, clientv3.OpPut(fmt.Sprint("expired/", i), "", clientv3.WithIgnoreValue(), clientv3.WithLease(short)))
	}
	harness.OK[*clientv3.TxnResponse](t)(client.Txn(harness.Timeout()).Then(moves...).Commit())
	harness.OK[*clientv3.TxnResponse](t)(client.Txn(harness.Timeout()).Then(puts...).Commit())
	harness.OK[*clientv3.DeleteResponse](t)(client.Delete(harness.Timeout(), "deleted/", clientv3.WithPrefix()))
	harness.OK[*clientv3.AuthUserDeleteResponse](t)(client.UserDelete(harness.Timeout(), "REMOVED-user"))
	var left *clientv3.GetResponse
	harness.Until(t, "the lease expires", harness.Holds(func() bool {
		left = harness.OK[*clientv3.GetResponse](t)(client.Get(harness.Timeout(), "expired/", clientv3.WithPrefix(), clientv3.WithCountOnly()))
		return left.Count == 0
	}))
	harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), left.Header.Revision, options...))
}

func marksIn(t *testing.T, path string) map[string]int {
	found := map[string]int{}
	for _, mark := range removedMark.FindAll(harness.OK[[]byte](t)(os.ReadFile(path)), -1) {
		found[string(mark)]++
	}
	return found
}

// demandClean checks that a copy has no removed value, has the other keys, and passes bbolt's check.
func demandClean(t *testing.T, what, path string) {
	t.Helper()
	if found := marksIn(t, path); len(found) > 0 {
		t.Errorf("%s has removed values: %v", what, found)
	}
	if keys := harness.KeysInSnapshot(t, path); keys["kept/0"] == "" || len(keys) != 2*keptKeys {
		t.Errorf("%s has %d keys", what, len(keys))
	}
	db := harness.OK[*bbolt.DB](t)(bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true, PreLoadFreelist: true}))
	defer db.Close()
	harness.Fine(t, db.View(func(tx *bbolt.Tx) error {
		for err := range tx.Check() {
			t.Errorf("%s: %v", what, err)
		}
		return nil
	}))
}

// demandCleanDownload also starts etcd on the downloaded snapshot.
func demandCleanDownload(t *testing.T, s *harness.Server) {
	t.Helper()
	dir := t.TempDir()
	path := filepath.Join(dir, "saved.db")
	harness.NewOperator(t, s.OwnEndpoint()).Once("snapshot save "+path, harness.Succeeds)
	demandClean(t, "a download", path)
	etcd := harness.NewServer(t, "etcd")
	harness.HasParts(t, "the restore", harness.Utl(harness.Programs["etcdutl"], dir, "snapshot", "restore", path, "--data-dir", etcd.Dir), "exit status 0")
	etcd.Start(t)
	harness.ReadsValue(t, harness.NewClient(t, etcd), "overwritten/7", "encrypted")
}

func TestRemovedValuesAreInNoCopy(t *testing.T) {
	t.Parallel()
	c := harness.RunSources(t, 1, "--snapshot-count=10", "--snapshot-catchup-entries=1")
	s, client := c.Members[0], c.Client(t)
	writeMarked(t, client)
	removeMarked(t, client, clientv3.WithCompactPhysical())
	if len(marksIn(t, harness.DatabaseOf(s))) == 0 {
		t.Fatal("the member's own file has no removed value")
	}
	demandCleanDownload(t, s)

	dir := t.TempDir()
	harness.NewOperator(t, s.OwnEndpoint()).Once("backup "+dir, harness.Succeeds)
	demandClean(t, "a backup", harness.FilesIn(t, dir)[0])
	harness.NewOperator(t, s.OwnEndpoint()).Once("snapshot save --skip-damaged "+dir+"/salvaged.db", harness.Succeeds)
	demandClean(t, "a salvaged snapshot", dir+"/salvaged.db")

	replica := harness.StartReplica(t, "replica", c.Peers)
	replica.Stop(t, syscall.SIGTERM)
	demandClean(t, "a replica's database", harness.DatabaseOf(replica.Files()))

	joined := c.Place(t, "etch")
	c.Enter(t, joined, "etch", true)
	c.Members[joined].Stop(t, syscall.SIGTERM)
	demandClean(t, "a new member's database", harness.DatabaseOf(c.Members[joined]))
}

// TestRemovedValuesAreCommittedBeforeACopy: the last deletes of a compaction wait for the next commit, although the
// file already has the newest entry.
func TestRemovedValuesAreCommittedBeforeACopy(t *testing.T) {
	t.Parallel()
	for _, kind := range []string{"download", "replica"} {
		c := harness.RunSources(t, 1, "--backend-batch-interval=1h", "--compaction-batch-limit=100", "--compaction-sleep-interval=100ms")
		s, client := c.Members[0], c.Client(t)
		writeMarked(t, client)
		removeMarked(t, client)
		// A download commits the entry of the compaction.
		harness.Fine(t, harness.StallDownload(t, s)())
		s.Says(t, "finished scheduled compaction")
		if kind == "download" {
			demandCleanDownload(t, s)
			continue
		}
		replica := harness.StartReplica(t, "replica", c.Peers)
		replica.Stop(t, syscall.SIGTERM)
		demandClean(t, "a replica's database", harness.DatabaseOf(replica.Files()))
	}
}

func TestRemovedValuesAreInNoBase(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch", "--bcrypt-cost=4")
	client := harness.NewClient(t, s)
	writeMarked(t, client)
	removeMarked(t, client, clientv3.WithCompactPhysical())
	// A new archive begins with a base.
	a := harness.ArchiveInDirectory(t)
	s.Env = a.Variables()
	s.Restart(t, syscall.SIGTERM)
	a.Reaches(t, harness.PutAll(t, harness.NewClient(t, s), "kept/0=archived"))
	object := a.Objects(t, "*/base/*.db.zst.age")[0]
	decode := exec.Command(harness.Installed(t, "zstd"), "-d")
	decode.Stdin = bytes.NewReader(harness.OK[[]byte](t)(exec.Command(harness.Installed(t, "age"), "-d", "-i", a.Key, object).Output()))
	base := filepath.Join(t.TempDir(), "base.db")
	harness.Fine(t, os.WriteFile(base, harness.OK[[]byte](t)(decode.Output()), 0o600))
	demandClean(t, "a base", base)
}

// TestRemovedValuesAreInNoRestoredSnapshot: a restore shrinks its file, but large values do not fit into small gaps.
func TestRemovedValuesAreInNoRestoredSnapshot(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	client := harness.NewClient(t, a.StartServer(t))
	for i := range 40 {
		harness.PutAll(t, client, "secret="+strings.Repeat("REMOVED-replayed ", 400), fmt.Sprint("kept/", i, "=", strings.Repeat("k", 40_000)))
	}
	a.Reaches(t, harness.PutAll(t, client, "secret=encrypted"))
	restored := a.Restore(t, "latest")
	if found := marksIn(t, restored); len(found) > 0 || len(harness.KeysInSnapshot(t, restored)) != 41 {
		t.Errorf("the restored snapshot lacks keys, or has removed values: %v", found)
	}
	harness.HasParts(t, "the restore", harness.Utl(harness.Programs["etcdutl"], t.TempDir(), "snapshot", "restore", restored), "exit status 0")
}

func TestRemovedValuesOfEtcdAreInNoCopy(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etcd", "--bcrypt-cost=4")
	client := harness.NewClient(t, s)
	writeMarked(t, client)
	removeMarked(t, client, clientv3.WithCompactPhysical())
	s.Stop(t, syscall.SIGTERM)
	// With its default options, bbolt stores a free list.
	harness.Fine(t, harness.OK[*bbolt.DB](t)(bbolt.Open(harness.DatabaseOf(s), 0o600, nil)).Close())
	if len(marksIn(t, harness.DatabaseOf(s))) == 0 {
		t.Fatal("etcd's file has no removed value")
	}
	// At its quota, etch adds no checksums, and so keeps etcd's nodes and free pages as they are.
	s.Program, s.Args = "etch", []string{"--quota-backend-bytes=300000"}
	s.Start(t)
	demandCleanDownload(t, s)
}

// TestRemovedValuesAreErasedByDefrag: etch erases them as etcd does, also in a file that etcd has written.
func TestRemovedValuesAreErasedByDefrag(t *testing.T) {
	t.Parallel()
	for _, row := range []struct{ writer, eraser string }{{"etcd", "etcd"}, {"etch", "etch"}, {"etcd", "etch"}, {"etch", "offline"}} {
		t.Run(row.writer+"-"+row.eraser, func(t *testing.T) {
			t.Parallel()
			s := harness.StartServer(t, row.writer, "--bcrypt-cost=4")
			client := harness.NewClient(t, s)
			writeMarked(t, client)
			removeMarked(t, client, clientv3.WithCompactPhysical())
			harness.OK[*clientv3.DefragmentResponse](t)(client.Defragment(harness.Timeout(), s.OwnEndpoint()))
			// These few pages are not worth shrinking the file, so no moved page overwrites them.
			for _, value := range []string{strings.Repeat("REMOVED-late ", 5000), strings.Repeat("k", 100_000)} {
				revision := harness.PutAll(t, client, "kept/0="+value)
				harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), revision, clientv3.WithCompactPhysical()))
			}
			if row.eraser != row.writer {
				s.Stop(t, syscall.SIGTERM)
			}
			if len(marksIn(t, harness.DatabaseOf(s))) == 0 {
				t.Fatal("the file has no removed value")
			}
			if row.eraser == "offline" {
				harness.RunWithInput(t, s, "utl defrag --data-dir="+s.Dir, "", 0, "")
			} else {
				if row.eraser != row.writer {
					s.Program = row.eraser
					s.Start(t)
				}
				harness.OK[*clientv3.DefragmentResponse](t)(harness.NewClient(t, s).Defragment(harness.Timeout(), s.OwnEndpoint()))
				s.Stop(t, syscall.SIGKILL)
			}
			demandClean(t, "the database", harness.DatabaseOf(s))
			s.Program = "etcd"
			s.Start(t)
			harness.ReadsValue(t, harness.NewClient(t, s), "overwritten/7", "encrypted")
		})
	}
}

// TestDefragHurriesACompaction: with its pauses, this compaction would take hours.
func TestDefragHurriesACompaction(t *testing.T) {
	t.Parallel()
	s, client := harness.Etch(t, "--bcrypt-cost=4", "--compaction-batch-limit=100", "--compaction-sleep-interval=1h")
	writeMarked(t, client)
	removeMarked(t, client)
	harness.OK[*clientv3.DefragmentResponse](t)(client.Defragment(harness.Timeout(), s.OwnEndpoint()))
	s.Stop(t, syscall.SIGKILL)
	demandClean(t, "the database", harness.DatabaseOf(s))
}

func TestDefragWaitsForABackupAndOutlastsItsCaller(t *testing.T) {
	t.Parallel()
	s, client := harness.Etch(t, "--bcrypt-cost=4")
	writeMarked(t, client)
	finishDownload := harness.StallDownload(t, s)
	removeMarked(t, client, clientv3.WithCompactPhysical())
	harness.Until(t, "the caller learns what the defragmentation waits for", func() error {
		short, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := client.Defragment(short, s.OwnEndpoint())
		if err == nil {
			t.Fatal("the defragmentation has not waited")
		}
		if strings.Contains(err.Error(), "a backup, a snapshot or another long read") {
			return nil
		}
		return err
	})
	client.Close()
	harness.MetricIs(t, s, "etcd_disk_defrag_inflight", "1")
	harness.PutAll(t, harness.NewClient(t, s), "kept/0=written while defrag waits")
	harness.Fine(t, finishDownload())
	// The log cannot show the end, because writeMarked has defragmented too.
	harness.MetricIs(t, s, "etcd_disk_defrag_inflight", "0")
	s.Stop(t, syscall.SIGKILL)
	demandClean(t, "the database", harness.DatabaseOf(s))
}
