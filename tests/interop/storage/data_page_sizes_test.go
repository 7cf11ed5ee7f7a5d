package storage

// Databases in other shapes than ours: pages of 4 to 64 KiB, a list of free
// pages, values over many pages; and what is no database, or no room for one.

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	bolt "go.etcd.io/bbolt"

	"etch.test/interop/harness"
)

// reshape copies a database into one with pages of this size. Some pages of it
// are free, and it lists them.
func reshape(t testing.TB, from, to string, pageSize int) {
	t.Helper()
	in := harness.OK[*bolt.DB](t)(bolt.Open(from, 0o600, &bolt.Options{ReadOnly: true}))
	defer in.Close()
	out := harness.OK[*bolt.DB](t)(bolt.Open(to, 0o600, &bolt.Options{PageSize: pageSize}))
	defer out.Close()
	harness.Fine(t, in.View(func(src *bolt.Tx) error {
		return out.Update(func(dst *bolt.Tx) error {
			return src.ForEach(func(name []byte, rows *bolt.Bucket) error {
				bucket, err := dst.CreateBucket(name)
				if err != nil {
					return err
				}
				return rows.ForEach(func(k, v []byte) error { return bucket.Put(bytes.Clone(k), bytes.Clone(v)) })
			})
		})
	}))
	scratch := []byte("scratch")
	harness.Fine(t, out.Update(func(tx *bolt.Tx) error {
		bucket, err := tx.CreateBucket(scratch)
		for i := range 200 {
			if err == nil {
				err = bucket.Put(fmt.Append(nil, i), bytes.Repeat([]byte("x"), 3000))
			}
		}
		return err
	}))
	harness.Fine(t, out.Update(func(tx *bolt.Tx) error { return tx.DeleteBucket(scratch) }))
	if free := out.Stats().FreePageN + out.Stats().PendingPageN; free == 0 {
		t.Error("no page is free")
	}
}

func TestPageSizes(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "s.db")
	s := harness.StartServer(t, "etcd")
	side := harness.Connect(t, s)
	for i := range 3 {
		harness.Answer(t, side, "KV/Put", harness.Put(fmt.Sprint("big", i), strings.Repeat("b", 400_000+i)))
	}
	want := harness.SnapshotOf(t, s, path)
	for size := 4096; size <= 65536; size *= 2 {
		t.Run(fmt.Sprint(size), func(t *testing.T) {
			t.Parallel()
			db := filepath.Join(t.TempDir(), "db")
			reshape(t, path, db, size)
			for _, words := range []string{"snapshot status -w json", "hashkv -w json", "hashkv --rev=500 -w fields"} {
				args := append(strings.Fields(words), db)
				if a, b := harness.Utl(harness.Programs["etcdutl"], ".", args...), harness.Utl(harness.AsEtcdutl(t), ".", args...); a != b {
					t.Errorf("%s\netcdutl:\n%s\netchutl:\n%s", words, a, b)
				}
			}
			s := harness.NewServer(t, "etch")
			out := harness.Utl(harness.AsEtcdutl(t), ".", "snapshot", "restore", db, "--skip-hash-check", "--data-dir", s.Dir,
				"--initial-cluster=default="+harness.PeerURL, "--initial-advertise-peer-urls="+harness.PeerURL)
			if !strings.HasSuffix(out, "exit status 0") {
				t.Fatal(out)
			}
			s.Start(t)
			harness.TakeRecord(t, harness.Connect(t, s)).Same(t, want, "etch")
			harness.WriteSome(t, harness.Connect(t, s), 3)
			s.Stop(t, syscall.SIGTERM)
			harness.Whole(t, harness.AsEtcdutl(t), s.Dir)
			if out, err := exec.Command(harness.Programs["bbolt"], "check", filepath.Join(s.Dir, "member", "snap", "db")).CombinedOutput(); err != nil {
				t.Errorf("bbolt check: %v\n%s", err, out)
			}
		})
	}
}

// TestNoRoom restores where there is no room: nothing is left behind.
func TestNoRoom(t *testing.T) {
	t.Parallel()
	if os.Getuid() != 0 {
		t.Skip("only root mounts a small file system")
	}
	path := filepath.Join(t.TempDir(), "s.db")
	s := harness.StartServer(t, "etch")
	for i := range 8 {
		harness.Answer(t, harness.Connect(t, s), "KV/Put", harness.Put(fmt.Sprint("big", i), strings.Repeat("b", 1_000_000)))
	}
	harness.SnapshotOf(t, s, path)
	small := t.TempDir()
	if err := syscall.Mount("tmpfs", small, "tmpfs", 0, "size=4m"); err != nil {
		t.Skip("no small file system here: ", err)
	}
	t.Cleanup(func() { syscall.Unmount(small, 0) })
	harness.Fine(t, os.MkdirAll(filepath.Join(small, "held"), 0o700))
	for _, args := range [][]string{
		{"snapshot", "restore", path, "--data-dir", filepath.Join(small, "d")},
		{"snapshot", "restore", path, "--data-dir", filepath.Join(small, "held")},
	} {
		out := harness.Utl(harness.AsEtcdutl(t), ".", args...)
		if !strings.HasSuffix(out, "exit status 1") || !strings.Contains(out, "no space left on device") {
			t.Errorf("%v: %s", args, out)
		}
	}
	l := harness.Line{Words: "snapshot save " + filepath.Join(small, "s.db")}
	side := harness.Connect(t, s)
	out := harness.RunTool(side, harness.AsEtcdctl(t), t.TempDir(), []string{"ETCDCTL_ENDPOINTS=" + s.Endpoint()}, l)
	if !strings.HasSuffix(out, "exit status 5") || !strings.Contains(strings.ToLower(out), "no space left on device") {
		t.Error(out)
	}
	var left []string
	harness.Fine(t, filepath.WalkDir(small, func(path string, _ os.DirEntry, err error) error {
		left = append(left, strings.TrimPrefix(path, small))
		return err
	}))
	if fmt.Sprint(left) != "[ /held]" {
		t.Errorf("left behind: %v", left)
	}
}
