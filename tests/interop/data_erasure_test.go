package interop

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
)

var removedMark = regexp.MustCompile(`REMOVED-[a-z]+`)

const keptKeys = 120

// writeMarked stores values with removedMark between keys that stay, and adds a user with that mark.
func writeMarked(t *testing.T, client *clientv3.Client) {
	for i := range keptKeys {
		// Some values have overflow pages.
		marked := func(kind string) string { return strings.Repeat("REMOVED-"+kind+" ", 1+i*i%700) }
		ok[*clientv3.TxnResponse](t)(client.Txn(timeout()).Then(
			clientv3.OpPut(fmt.Sprint("overwritten/", i), marked("overwritten")),
			clientv3.OpPut(fmt.Sprint("deleted/", i), marked("deleted")),
			clientv3.OpPut(fmt.Sprint("kept/", i), strings.Repeat("k", 3000)),
			clientv3.OpPut(fmt.Sprint("expired/", i), marked("expired")),
		).Commit())
	}
	ok[*clientv3.AuthUserAddResponse](t)(client.UserAdd(timeout(), "REMOVED-user", "password"))
	// A defragmentation commits, so that the marks reach the file.
	ok[*clientv3.DefragmentResponse](t)(client.Defragment(timeout(), client.Endpoints()[0]))
}

// removeMarked removes in different ways what writeMarked has marked, and compacts.
func removeMarked(t *testing.T, client *clientv3.Client, options ...clientv3.CompactOption) {
	short := ok[*clientv3.LeaseGrantResponse](t)(client.Grant(timeout(), 3)).ID
	var puts, moves []clientv3.Op
	for i := range keptKeys {
		puts = append(puts, clientv3.OpPut(fmt.Sprint("overwritten/", i), "encrypted"))
		moves = append(moves, clientv3.OpPut(fmt.Sprint("expired/", i), "", clientv3.WithIgnoreValue(), clientv3.WithLease(short)))
	}
	ok[*clientv3.TxnResponse](t)(client.Txn(timeout()).Then(moves...).Commit())
	ok[*clientv3.TxnResponse](t)(client.Txn(timeout()).Then(puts...).Commit())
	ok[*clientv3.DeleteResponse](t)(client.Delete(timeout(), "deleted/", clientv3.WithPrefix()))
	ok[*clientv3.AuthUserDeleteResponse](t)(client.UserDelete(timeout(), "REMOVED-user"))
	var left *clientv3.GetResponse
	until(t, "the lease expires", holds(func() bool {
		left = ok[*clientv3.GetResponse](t)(client.Get(timeout(), "expired/", clientv3.WithPrefix(), clientv3.WithCountOnly()))
		return left.Count == 0
	}))
	ok[*clientv3.CompactResponse](t)(client.Compact(timeout(), left.Header.Revision, options...))
}

func marksIn(t *testing.T, path string) map[string]int {
	found := map[string]int{}
	for _, mark := range removedMark.FindAll(ok[[]byte](t)(os.ReadFile(path)), -1) {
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
	if keys := keysInSnapshot(t, path); keys["kept/0"] == "" || len(keys) != 2*keptKeys {
		t.Errorf("%s has %d keys", what, len(keys))
	}
	db := ok[*bbolt.DB](t)(bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true, PreLoadFreelist: true}))
	defer db.Close()
	fine(t, db.View(func(tx *bbolt.Tx) error {
		for err := range tx.Check() {
			t.Errorf("%s: %v", what, err)
		}
		return nil
	}))
}

// demandCleanDownload also starts etcd on the downloaded snapshot.
func demandCleanDownload(t *testing.T, s *Server) {
	t.Helper()
	dir := t.TempDir()
	path := filepath.Join(dir, "saved.db")
	newOperator(t, s.own()).once("snapshot save "+path, succeeds)
	demandClean(t, "a download", path)
	etcd := newServer(t, "etcd")
	hasParts(t, "the restore", utl(programs["etcdutl"], dir, "snapshot", "restore", path, "--data-dir", etcd.Dir), "exit status 0")
	etcd.Start(t)
	readsValue(t, newClient(t, etcd), "overwritten/7", "encrypted")
}

func TestRemovedValuesAreInNoCopy(t *testing.T) {
	t.Parallel()
	c := runSources(t, 1, "--snapshot-count=10", "--snapshot-catchup-entries=1")
	s, client := c.members[0], c.client(t)
	writeMarked(t, client)
	removeMarked(t, client, clientv3.WithCompactPhysical())
	if len(marksIn(t, databaseOf(s))) == 0 {
		t.Fatal("the member's own file has no removed value")
	}
	demandCleanDownload(t, s)

	dir := t.TempDir()
	newOperator(t, s.own()).once("backup "+dir, succeeds)
	demandClean(t, "a backup", filesIn(t, dir)[0])
	newOperator(t, s.own()).once("snapshot save --skip-damaged "+dir+"/salvaged.db", succeeds)
	demandClean(t, "a salvaged snapshot", dir+"/salvaged.db")

	replica := startReplica(t, "replica", c.peers)
	replica.Stop(t, syscall.SIGTERM)
	demandClean(t, "a replica's database", databaseOf(replica.files()))

	joined := c.place(t, "etch")
	c.enter(t, joined, "etch", true)
	c.members[joined].Stop(t, syscall.SIGTERM)
	demandClean(t, "a new member's database", databaseOf(c.members[joined]))
}

// TestRemovedValuesAreCommittedBeforeACopy: the last deletes of a compaction wait for the next commit, although the
// file already has the newest entry.
func TestRemovedValuesAreCommittedBeforeACopy(t *testing.T) {
	t.Parallel()
	for _, kind := range []string{"download", "replica"} {
		c := runSources(t, 1, "--backend-batch-interval=1h", "--compaction-batch-limit=100", "--compaction-sleep-interval=100ms")
		s, client := c.members[0], c.client(t)
		writeMarked(t, client)
		removeMarked(t, client)
		// A download commits the entry of the compaction.
		fine(t, stallDownload(t, s)())
		s.says(t, "finished scheduled compaction")
		if kind == "download" {
			demandCleanDownload(t, s)
			continue
		}
		replica := startReplica(t, "replica", c.peers)
		replica.Stop(t, syscall.SIGTERM)
		demandClean(t, "a replica's database", databaseOf(replica.files()))
	}
}

func TestRemovedValuesAreInNoBase(t *testing.T) {
	t.Parallel()
	s := startServer(t, "etch", "--bcrypt-cost=4")
	client := newClient(t, s)
	writeMarked(t, client)
	removeMarked(t, client, clientv3.WithCompactPhysical())
	// A new archive begins with a base.
	a := archiveInDirectory(t)
	s.Env = a.variables()
	s.Restart(t, syscall.SIGTERM)
	a.reaches(t, putAll(t, newClient(t, s), "kept/0=archived"))
	object := a.objects(t, "*/base/*.db.zst.age")[0]
	decode := exec.Command(installed(t, "zstd"), "-d")
	decode.Stdin = bytes.NewReader(ok[[]byte](t)(exec.Command(installed(t, "age"), "-d", "-i", a.key, object).Output()))
	base := filepath.Join(t.TempDir(), "base.db")
	fine(t, os.WriteFile(base, ok[[]byte](t)(decode.Output()), 0o600))
	demandClean(t, "a base", base)
}

// TestRemovedValuesAreInNoRestoredSnapshot: a restore shrinks its file, but large values do not fit into small gaps.
func TestRemovedValuesAreInNoRestoredSnapshot(t *testing.T) {
	t.Parallel()
	a := archiveInDirectory(t)
	client := newClient(t, a.startServer(t))
	for i := range 40 {
		putAll(t, client, "secret="+strings.Repeat("REMOVED-replayed ", 400), fmt.Sprint("kept/", i, "=", strings.Repeat("k", 40_000)))
	}
	a.reaches(t, putAll(t, client, "secret=encrypted"))
	restored := a.restore(t, "latest")
	if found := marksIn(t, restored); len(found) > 0 || len(keysInSnapshot(t, restored)) != 41 {
		t.Errorf("the restored snapshot lacks keys, or has removed values: %v", found)
	}
	hasParts(t, "the restore", utl(programs["etcdutl"], t.TempDir(), "snapshot", "restore", restored), "exit status 0")
}

func TestRemovedValuesOfEtcdAreInNoCopy(t *testing.T) {
	t.Parallel()
	s := startServer(t, "etcd", "--bcrypt-cost=4")
	client := newClient(t, s)
	writeMarked(t, client)
	removeMarked(t, client, clientv3.WithCompactPhysical())
	s.Stop(t, syscall.SIGTERM)
	// With its default options, bbolt stores a free list.
	fine(t, ok[*bbolt.DB](t)(bbolt.Open(databaseOf(s), 0o600, nil)).Close())
	if len(marksIn(t, databaseOf(s))) == 0 {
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
			s := startServer(t, row.writer, "--bcrypt-cost=4")
			client := newClient(t, s)
			writeMarked(t, client)
			removeMarked(t, client, clientv3.WithCompactPhysical())
			ok[*clientv3.DefragmentResponse](t)(client.Defragment(timeout(), s.own()))
			// These few pages are not worth shrinking the file, so no moved page overwrites them.
			for _, value := range []string{strings.Repeat("REMOVED-late ", 5000), strings.Repeat("k", 100_000)} {
				revision := putAll(t, client, "kept/0="+value)
				ok[*clientv3.CompactResponse](t)(client.Compact(timeout(), revision, clientv3.WithCompactPhysical()))
			}
			if row.eraser != row.writer {
				s.Stop(t, syscall.SIGTERM)
			}
			if len(marksIn(t, databaseOf(s))) == 0 {
				t.Fatal("the file has no removed value")
			}
			if row.eraser == "offline" {
				runWithInput(t, s, "utl defrag --data-dir="+s.Dir, "", 0, "")
			} else {
				if row.eraser != row.writer {
					s.Program = row.eraser
					s.Start(t)
				}
				ok[*clientv3.DefragmentResponse](t)(newClient(t, s).Defragment(timeout(), s.own()))
				s.Stop(t, syscall.SIGKILL)
			}
			demandClean(t, "the database", databaseOf(s))
			s.Program = "etcd"
			s.Start(t)
			readsValue(t, newClient(t, s), "overwritten/7", "encrypted")
		})
	}
}

func TestDefragWaitsForACompaction(t *testing.T) {
	t.Parallel()
	s, client := etch(t, "--bcrypt-cost=4", "--compaction-batch-limit=100", "--compaction-sleep-interval=100ms")
	writeMarked(t, client)
	removeMarked(t, client)
	ok[*clientv3.DefragmentResponse](t)(client.Defragment(timeout(), s.own()))
	s.Stop(t, syscall.SIGKILL)
	demandClean(t, "the database", databaseOf(s))
}

func TestDefragWaitsForABackup(t *testing.T) {
	t.Parallel()
	s, client := etch(t, "--bcrypt-cost=4")
	writeMarked(t, client)
	finishDownload := stallDownload(t, s)
	removeMarked(t, client, clientv3.WithCompactPhysical())
	short, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	if _, err := client.Defragment(short, s.own()); err == nil {
		t.Fatal("the defragmentation has not waited")
	}
	s.says(t, "failed to defragment", "a backup, a snapshot or another long read")
	done := make(chan error)
	go func() {
		_, err := client.Defragment(timeout(), s.own())
		done <- err
	}()
	metricIs(t, s, "etcd_disk_defrag_inflight", "1")
	putAll(t, client, "kept/0=written while defrag waits")
	fine(t, finishDownload())
	fine(t, <-done)
	s.Stop(t, syscall.SIGKILL)
	demandClean(t, "the database", databaseOf(s))
}
