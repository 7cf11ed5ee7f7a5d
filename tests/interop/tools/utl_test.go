package tools

// etcdutl and etchutl: the same command lines on the same files, and what one
// restored served by the other's server.

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// usedPart is a snapshot up to the end of its last page that is in use. etcd reads what is left: cut any further, it ends
// with a fault, or does not, as it happens to have laid out its pages.
func usedPart(t testing.TB, snapshot []byte) []byte {
	t.Helper()
	path := filepath.Join(t.TempDir(), "s.db")
	harness.Fine(t, os.WriteFile(path, snapshot, 0o600))
	db := harness.OK[*bbolt.DB](t)(bbolt.Open(path, 0o600, &bbolt.Options{NoFreelistSync: true}))
	defer db.Close()
	end := 0
	harness.Fine(t, db.View(func(tx *bbolt.Tx) error {
		for id := 0; ; id++ {
			page, err := tx.Page(id)
			if page == nil || err != nil {
				return err
			}
			if page.Type != "free" {
				id += page.OverflowCount
				end = (id + 1) * db.Info().PageSize
			}
		}
	}))
	return snapshot[:end]
}

// withFiles makes a directory with good and bad snapshots and a restored data
// directory in it.
func withFiles(t testing.TB, snapshot, cut []byte, restored string) string {
	t.Helper()
	dir := t.TempDir()
	flipped := bytes.Clone(snapshot)
	flipped[len(flipped)/2] ^= 0x55
	for name, data := range map[string][]byte{
		"s.db": snapshot, "cut.db": cut, "flipped.db": flipped,
		"empty.db": nil, "foreign.db": []byte("hello\n"),
	} {
		harness.Fine(t, os.WriteFile(filepath.Join(dir, name), data, 0o600))
	}
	harness.Fine(t, os.CopyFS(filepath.Join(dir, "rd"), os.DirFS(restored)))
	return dir
}

var utlLines = []string{
	"", "--help", "-h", "help", "help snapshot", "snapshot", "snapshot --help", "snapshot nosuch", "snapshot status --help",
	"snapshot status", "snapshot status a b", "snapshot status --nope x", "snapshot status nofile",
	"snapshot status s.db", "snapshot status s.db -w json", "snapshot status s.db --write-out=fields", "snapshot status -w=table s.db",
	"snapshot status s.db -wprotobuf", "snapshot status s.db -w nope",
	"snapshot restore", "snapshot restore --help", "snapshot restore nofile --data-dir x", "snapshot restore s.db --data-dir x",
	"snapshot restore s.db --data-dir rd", "snapshot restore s.db --data-dir x --wal-dir rd", "snapshot restore s.db --data-dir x --wal-dir w",
	"snapshot restore s.db --data-dir x --wal-dir w/", "snapshot restore s.db --data-dir x --wal-dir x/member/wal", "snapshot restore s.db --data-dir x --wal-dir x/wal",
	"snapshot restore s.db --data-dir x --wal-dir x", "snapshot restore s.db --data-dir x --wal-dir x/member", "snapshot restore s.db --data-dir x --wal-dir x/member/snap",
	"snapshot restore cut.db --data-dir x", "snapshot restore flipped.db --data-dir x", "snapshot restore empty.db --data-dir x",
	"snapshot restore foreign.db --data-dir x", "snapshot restore rd/member/snap/db --data-dir x",
	"snapshot restore rd/member/snap/db --data-dir x --skip-hash-check",
	"snapshot restore s.db --data-dir x --bump-revision 100", "snapshot restore s.db --data-dir x --mark-compacted",
	"snapshot restore s.db --data-dir x --bump-revision 100 --mark-compacted", "snapshot restore s.db --data-dir x --bump-revision x",
	"snapshot restore s.db --data-dir x --name foo", "snapshot restore s.db --data-dir x --initial-cluster default=htp://x",
	"snapshot restore s.db --data-dir x --initial-cluster default=http://localhost", "snapshot restore s.db --data-dir x --initial-cluster default",
	"snapshot restore s.db --data-dir x --initial-cluster default=http://localhost:2381", "snapshot restore s.db --data-dir x --initial-cluster default=http://localhost:2380,",
	"snapshot restore s.db --data-dir x --initial-cluster=",
	"snapshot restore s.db --data-dir x --initial-cluster a=http://localhost:1,b=http://localhost:2 --name a --initial-advertise-peer-urls http://localhost:1",
	"snapshot restore s.db --data-dir x --initial-cluster a=http://localhost:1,b=http://localhost:1 --name a --initial-advertise-peer-urls http://localhost:1",
	"snapshot restore s.db --data-dir s.db/x", "snapshot restore s.db", "snapshot restore s.db --data-dir=x --initial-memory-map-size=-1",
	"hashkv", "hashkv a b", "hashkv s.db", "hashkv s.db --rev 100000", "hashkv s.db --rev 3", "hashkv s.db --rev 900", "hashkv s.db -w json",
	"hashkv s.db -w fields", "hashkv s.db -w table", "hashkv s.db -w protobuf", "hashkv s.db -w nope", "hashkv nofile", "hashkv --rev",
	"defrag", "defrag --data-dir rd", "defrag --data-dir nope", "defrag --help",
	"migrate", "migrate --data-dir rd", "migrate --help", "migrate --data-dir rd --target-version 3.7", "migrate --data-dir rd --target-version 3.6",
	"migrate --data-dir rd --target-version 3.5", "migrate --data-dir rd --target-version 3.4", "migrate --data-dir rd --target-version 3",
	"migrate --data-dir rd --target-version a.b", "migrate --data-dir rd --target-version 3.9", "migrate --data-dir rd --target-version 3.9 --force",
	"migrate --data-dir rd --target-version 3.5 --force", "migrate --data-dir nope --target-version 3.6",
	"version", "version --help", "completion", "completion nosh", "completion bash --help", "nosuch", "snapshto", "vers", "help nosuch",
	"sna stat s.db", "--timeout x version", "--timeout=1s version", "--timeout", "-w", "-z", "--=x",
	"__complete ''", "__complete snapshot ''", "__complete snapshot st", "__completeNoDesc ''", "__complete -w ''", "__complete completion b",
	"__complete snapshot restore --", "__complete hashkv ''", "__complete", "__complete -", "__complete --", "__complete nosuch ''", "__complete help sn", "__complete help snapshot ''", "__complete help nosuch ''", "help --help", "help defrag", "hashkv s.db --rev -1", "hashkv s.db --rev 1_0", "hashkv cut.db",
}

func TestUtlLines(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "s.db")
	harness.SnapshotOf(t, harness.StartServer(t, "etcd"), path)
	snapshot := harness.OK[[]byte](t)(os.ReadFile(path))
	cut := usedPart(t, snapshot)
	restored := filepath.Join(t.TempDir(), "rd")
	if out := harness.Utl(harness.Programs["etcdutl"], ".", "snapshot", "restore", path, "--data-dir", restored); !strings.HasSuffix(out, "exit status 0") {
		t.Fatal(out)
	}
	ours := harness.AsEtcdutl(t)
	for _, line := range utlLines {
		t.Run(line, func(t *testing.T) {
			t.Parallel()
			args := strings.Fields(line)
			for i := range args {
				args[i] = strings.ReplaceAll(args[i], "''", "")
			}
			want := harness.Utl(harness.Programs["etcdutl"], withFiles(t, snapshot, cut, restored), args...)
			dir := withFiles(t, snapshot, cut, restored)
			if have := harness.Utl(ours, dir, args...); have != want {
				t.Errorf("etcdutl:\n%s\netchutl:\n%s", want, have)
			}
			if left, _ := filepath.Glob(filepath.Join(dir, "x", "*.restoring")); len(left) > 0 {
				t.Errorf("left behind: %v", left)
			}
		})
	}
}

// TestUtlReadsBesideOthers reads a backup that another process reads too.
func TestUtlReadsBesideOthers(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "s.db")
	harness.SnapshotOf(t, harness.StartServer(t, "etcd"), path)
	reader := harness.OK[*os.File](t)(os.Open(path))
	defer reader.Close()
	harness.Fine(t, syscall.Flock(int(reader.Fd()), syscall.LOCK_SH))
	line := []string{"--timeout=100ms", "snapshot", "status", path}
	want := harness.Utl(harness.Programs["etcdutl"], ".", line...)
	if have := harness.Utl(harness.AsEtcdutl(t), ".", line...); have != want {
		t.Errorf("etcdutl:\n%s\netchutl:\n%s", want, have)
	}
}

// TestUtlRoundTrips restores what each server saved with each tool, and lets both
// servers serve the result.
func TestUtlRoundTrips(t *testing.T) {
	t.Parallel()
	tools := map[string]string{"etcd": harness.Programs["etcdutl"], "etch": harness.AsEtcdutl(t)}
	for _, saver := range []string{"etcd", "etch"} {
		path := filepath.Join(t.TempDir(), "s.db")
		want := harness.SnapshotOf(t, harness.StartServer(t, saver), path)
		for restorer, tool := range tools {
			t.Run(saver+" saves, "+restorer+" restores", func(t *testing.T) {
				t.Parallel()
				for _, server := range []string{"etcd", "etch"} {
					s := harness.NewServer(t, server)
					out := harness.Utl(tool, ".", "snapshot", "restore", path, "--data-dir", s.Dir,
						"--initial-cluster=default="+harness.PeerURL, "--initial-advertise-peer-urls="+harness.PeerURL)
					if !strings.HasSuffix(out, "exit status 0") {
						t.Fatal(out)
					}
					harness.Whole(t, tools["etch"], s.Dir)
					s.Start(t)
					side := harness.Connect(t, s)
					harness.TakeRecord(t, side).Same(t, want, server)
					harness.OK[*pb.PutResponse](t)(pb.NewKVClient(side.Conn).Put(t.Context(), harness.Put("new", "x")))
					s.Restart(t, syscall.SIGKILL)
					s.Stop(t, syscall.SIGTERM)
					harness.Whole(t, tools["etch"], s.Dir)
				}
			})
		}
	}
}

// TestUtlBumpsTheRevision is what an operator does so that watchers do not go
// back in time after a restore.
func TestUtlBumpsTheRevision(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "s.db")
	before := harness.SnapshotOf(t, harness.StartServer(t, "etch"), path)
	for tool, program := range map[string]string{"etcdutl": harness.Programs["etcdutl"], "etchutl": harness.AsEtcdutl(t)} {
		for _, server := range []string{"etcd", "etch"} {
			t.Run(tool+", "+server, func(t *testing.T) {
				t.Parallel()
				s := harness.NewServer(t, server)
				out := harness.Utl(program, ".", "snapshot", "restore", path, "--data-dir", s.Dir, "--bump-revision=1000", "--mark-compacted",
					"--initial-cluster=default="+harness.PeerURL, "--initial-advertise-peer-urls="+harness.PeerURL)
				if !strings.HasSuffix(out, "exit status 0") {
					t.Fatal(out)
				}
				s.Start(t)
				c := harness.NewClient(t, s)
				bumped := before.Hash.Header.Revision + 1000
				got := harness.OK[*clientv3.GetResponse](t)(c.Get(t.Context(), "\x00", clientv3.WithFromKey()))
				if got.Header.Revision != bumped || got.Count == 0 {
					t.Errorf("revision %d with %d keys, want %d", got.Header.Revision, got.Count, bumped)
				}
				// The row that holds the revision has the empty key.
				if int(got.Count) != len(got.Kvs) || len(got.Kvs) > 0 && len(got.Kvs[0].Key) == 0 {
					t.Errorf("%d keys are counted, and these are listed: %v", got.Count, got.Kvs)
				}
				w := harness.Next(t, c.Watch(t.Context(), "k", clientv3.WithPrefix(), clientv3.WithRev(before.Hash.Header.Revision)))
				if w.CompactRevision != bumped {
					t.Errorf("compacted to %d, want %d: %v", w.CompactRevision, bumped, w)
				}
			})
		}
	}
}

// TestUtlPrintsTheBump: a restore with the printed amount reaches the revision that the clock gives.
func TestUtlPrintsTheBump(t *testing.T) {
	t.Parallel()
	path, tool := filepath.Join(t.TempDir(), "s.db"), harness.AsEtcdutl(t)
	harness.SnapshotOf(t, harness.StartServer(t, "etch"), path)
	clock := func() int64 { return time.Since(time.Date(2025, 1, 1, 0, 0, 0, 0, time.UTC)).Milliseconds() * 100 }
	earliest := clock()
	amount := strings.TrimSpace(string(harness.OK[[]byte](t)(exec.Command(tool, "bump-amount", path).CombinedOutput())))
	latest, s := clock(), harness.NewServer(t, "etch")
	out := harness.Utl(tool, ".", "snapshot", "restore", path, "--data-dir", s.Dir, "--bump-revision", amount, "--mark-compacted",
		"--initial-cluster=default="+harness.PeerURL, "--initial-advertise-peer-urls="+harness.PeerURL)
	s.Start(t)
	got := harness.OK[*clientv3.GetResponse](t)(harness.NewClient(t, s).Get(t.Context(), "k")).Header.Revision
	if got < earliest || got > latest || got%100 != 0 {
		t.Errorf("revision %d, want %d to %d\n%s", got, earliest, latest, out)
	}
}

// TestUtlFindsDamage damages each kind of file; verify names it, and changes
// nothing.
func TestUtlFindsDamage(t *testing.T) {
	t.Parallel()
	tool := harness.AsEtcdutl(t)
	junk := bytes.Repeat([]byte("\xde\xad"), 32)
	for _, server := range []string{"etcd", "etch"} {
		for name, hurt := range map[string]func(dir string) string{
			"log": func(dir string) string {
				f := harness.Only(t, dir+"/member/wal/0*.wal")
				harness.Damage(t, f, 20_000, junk)
				return "wal"
			},
			"snapshot": func(dir string) string {
				f := harness.Only(t, dir+"/member/snap/*.snap")
				harness.Damage(t, f, 30, junk)
				return ".snap"
			},
			"db": func(dir string) string {
				// All pages but the two metas: which of them are free differs.
				db := dir + "/member/snap/db"
				size := harness.OK[os.FileInfo](t)(os.Stat(db)).Size()
				for page := int64(2); page < size/4096; page++ {
					harness.Damage(t, db, page*4096, junk)
				}
				return "page"
			},
			"no log": func(dir string) string { harness.Fine(t, os.RemoveAll(dir+"/member/wal")); return "wal" },
		} {
			t.Run(server+", "+name, func(t *testing.T) {
				t.Parallel()
				s := harness.StartServer(t, server, "--snapshot-count=50")
				harness.WriteSome(t, harness.Connect(t, s), 1)
				if out := harness.Utl(tool, ".", "--timeout=100ms", "verify", s.Dir); !strings.Contains(out, "in use by another process") {
					t.Errorf("a server holds it, but: %s", out)
				}
				s.Stop(t, syscall.SIGTERM)
				harness.Whole(t, tool, s.Dir)
				word := hurt(s.Dir)
				before := harness.Fingerprint(t, s.Dir)
				out := harness.Utl(tool, ".", "verify", s.Dir)
				if !strings.HasSuffix(out, "exit status 1") || !strings.Contains(out, word) {
					t.Errorf("damaged, but: %s", out)
				}
				for file, sum := range harness.Fingerprint(t, s.Dir) {
					if before[file] != sum {
						t.Errorf("%s was changed", file)
					}
				}
				if name == "db" {
					return
				}
				if out := harness.Utl(tool, ".", "wal", "dump", s.Dir); name == "snapshot" && !strings.Contains(out, "put id=") {
					t.Errorf("a dump without a put: %s", harness.Clip(out, ""))
				}
			})
		}
	}
}
