package storage

// Copies of a database file: the tools refuse torn copies, and accept the whole files of every release.

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	bolt "go.etcd.io/bbolt"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// checkCopy runs each command that judges a database without a hash.
func checkCopy(t *testing.T, path string, passes bool, texts ...string) {
	t.Helper()
	target := filepath.Join(t.TempDir(), "restored")
	for _, words := range []string{"verify --skip-hash-check", "snapshot status", "snapshot restore --skip-hash-check --data-dir " + target} {
		out, err := exec.Command(harness.AsEtcdutl(t), append(strings.Fields(words), path)...).CombinedOutput()
		if (err == nil) != passes {
			t.Errorf("%s: %v\n%s", words, err, out)
		}
		for _, text := range texts {
			if !strings.Contains(string(out), text) {
				t.Errorf("%s does not say %q:\n%s", words, text, out)
			}
		}
	}
	if _, err := os.Stat(target); (err == nil) != passes {
		t.Errorf("the restored directory: %v", err)
	}
}

func TestWholeCopiesPass(t *testing.T) {
	t.Parallel()
	servers := []string{"etch", "etcd"}
	for _, version := range harness.PlusNightly([]string{"3.6"}, "3.5", "3.4") {
		servers = append(servers, harness.OldEtcd(t, version))
	}
	for _, program := range servers {
		s := harness.StartServer(t, program)
		c := harness.NewClient(t, s)
		// Compactions remove the first rows of pages, and merge pages.
		for round := range 8 {
			harness.PutKeys(t, c, fmt.Sprint(round%3, "/"), 1500-150*round, 300)
			deleted := harness.OK[*clientv3.DeleteResponse](t)(c.Delete(harness.Timeout(), fmt.Sprint("0/000", round), clientv3.WithPrefix()))
			harness.OK[*clientv3.CompactResponse](t)(c.Compact(harness.Timeout(), deleted.Header.Revision-int64(round%2), clientv3.WithCompactPhysical()))
		}
		s.Stop(t, syscall.SIGKILL)
		checkCopy(t, harness.DatabaseOf(s), true)
		if out := harness.Utl(harness.AsEtcdutl(t), ".", "verify", "--skip-hash-check", harness.DatabaseOf(s)); !strings.Contains(out, "a torn copy cannot be excluded") {
			t.Errorf("%s:\n%s", program, out)
		}
	}
}

// TestTornCopiesAreRefused uses a file of etcd, whose pages can be moved without computing checksums.
func TestTornCopiesAreRefused(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etcd")
	harness.PutKeys(t, harness.NewClient(t, s), "k/", 300, 100)
	s.Stop(t, syscall.SIGTERM)
	path, size := harness.DatabaseOf(s), uint64(os.Getpagesize())
	good := harness.OK[[]byte](t)(os.ReadFile(path))
	edit := func(change func(*bolt.Tx) error) {
		db := harness.OK[*bolt.DB](t)(bolt.Open(path, 0o600, &bolt.Options{NoFreelistSync: true}))
		defer db.Close()
		harness.Fine(t, db.Update(change))
	}
	var root, keys uint64
	edit(func(tx *bolt.Tx) error {
		root, keys = uint64(tx.Cursor().Bucket().Root()), uint64(tx.Bucket([]byte("key")).Root())
		return nil
	})
	// The child page in the second element of the branch.
	leaf := binary.LittleEndian.Uint64(good[keys*size+40:])
	reuse := func(page, from uint64) func() {
		return func() { harness.Damage(t, path, int64(page*size+8), good[from*size+8:(from+1)*size]) }
	}
	// Only a page that a later commit has appended still has the first revisions.
	grow := func() {
		for at := 2 * size; at < uint64(len(good)); at += size {
			if bytes.Contains(good[at:at+size], []byte("k/000")) {
				harness.Damage(t, path, int64(at), make([]byte, size))
			}
		}
		reuse(keys, leaf)()
		first := binary.LittleEndian.Uint64(good[keys*size+24:])
		grown := binary.LittleEndian.AppendUint64(harness.OK[[]byte](t)(os.ReadFile(path)), uint64(len(good))/size)
		harness.Fine(t, os.WriteFile(path, append(grown, good[first*size+8:(first+1)*size]...), 0o600))
	}
	drop := func(name string) func() {
		return func() { edit(func(tx *bolt.Tx) error { return tx.DeleteBucket([]byte(name)) }) }
	}
	for why, tear := range map[string]func(){
		"a key where a bucket belongs": reuse(root, leaf),
		"a bucket where a key belongs": reuse(keys, root),
		"are missing in the tree":      reuse(keys, leaf),
		"that are not compacted":       grow,
		"the bucket `key` is missing":  drop("key"),
		"the bucket `meta` is missing": drop("meta"),
	} {
		harness.Fine(t, os.WriteFile(path, good, 0o600))
		tear()
		checkCopy(t, path, false, why, "etchctl snapshot save")
		harness.HasParts(t, "doctor", harness.Utl(harness.AsEtcdutl(t), ".", "doctor", s.Dir), "damaged-database")
		for _, source := range []string{path, s.Dir} {
			harness.HasParts(t, "get", harness.Utl(harness.AsEtcdutl(t), ".", "get", "--skip-hash-check", source, "k/"), why)
		}
	}

	harness.Fine(t, os.WriteFile(path, good, 0o600))
	reuse(root, leaf)()
	if out := harness.Utl(harness.AsEtcdutl(t), ".", "doctor", s.Dir); !strings.Contains(out, "damaged-database") || strings.Contains(out, "etcd 3.4") {
		t.Error(out)
	}
	// The log still has all writes.
	saved := filepath.Join(t.TempDir(), "saved.db")
	if out := harness.Utl(harness.AsEtcdutl(t), ".", "salvage", s.Dir, saved); !strings.Contains(out, "Warning: the bucket") {
		t.Error(out)
	}
	if !bytes.Contains(harness.OK[[]byte](t)(os.ReadFile(saved)), []byte("k/000299")) {
		t.Error("salvage has not saved the keys in the log")
	}
}
