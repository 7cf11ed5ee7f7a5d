package storage

// Data directories that etch must not start on: a clear message, exit 1, and
// nothing in them touched.

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etch.test/interop/harness"
)

// filled makes a directory with some history in it and leaves it at rest.
func filled(t testing.TB, args ...string) *harness.Server {
	t.Helper()
	s := harness.StartServer(t, "etch", args...)
	side := harness.Connect(t, s)
	for i := range 300 {
		if _, err := side.Call("KV/Put", harness.Put(fmt.Sprintf("k%03d", i%50), strings.Repeat("v", 500))); err != nil {
			t.Fatal(err)
		}
	}
	side.Conn.Close()
	s.Stop(t, syscall.SIGTERM)
	return s
}

func TestBadDirectory(t *testing.T) {
	t.Parallel()
	if harness.TestingEtcd() {
		t.Skip("these are etch's manners: etcd panics, waits or goes on")
	}
	junk := []byte(strings.Repeat("\xde\xad", 32))
	t.Run("damaged log", func(t *testing.T) {
		t.Parallel()
		s := filled(t)
		harness.Damage(t, harness.Only(t, s.Dir+"/member/wal/*.wal"), 20_000, junk)
		harness.Refuses(t, s, ".wal")
	})
	t.Run("damaged head of the log", func(t *testing.T) {
		t.Parallel()
		s := filled(t)
		harness.Damage(t, harness.Only(t, s.Dir+"/member/wal/*.wal"), 0, junk)
		harness.Refuses(t, s, ".wal")
	})
	t.Run("damaged meta pages", func(t *testing.T) {
		t.Parallel()
		s := filled(t)
		db := s.Dir + "/member/snap/db"
		harness.Damage(t, db, 16, junk)
		harness.Damage(t, db, 4096+16, junk)
		harness.Refuses(t, s, "db")
	})
	t.Run("database cut short", func(t *testing.T) {
		t.Parallel()
		s := filled(t)
		harness.Fine(t, os.Truncate(s.Dir+"/member/snap/db", 8192))
		harness.Refuses(t, s, "db")
	})
	t.Run("database is gone", func(t *testing.T) {
		t.Parallel()
		s := filled(t, "--snapshot-count=50", "--snapshot-catchup-entries=10")
		harness.Fine(t, os.Remove(s.Dir+"/member/snap/db"))
		harness.Refuses(t, s, "db", "snapshot")
	})
	t.Run("first log file is gone", func(t *testing.T) {
		t.Parallel()
		s := filled(t)
		harness.Fine(t, os.Remove(harness.Only(t, s.Dir+"/member/wal/*.wal")))
		harness.Refuses(t, s, "wal")
	})
	t.Run("newer format", func(t *testing.T) {
		t.Parallel()
		s := filled(t)
		db := harness.OK[*bbolt.DB](t)(bbolt.Open(s.Dir+"/member/snap/db", 0o600, nil))
		harness.Fine(t, db.Update(func(tx *bbolt.Tx) error {
			return tx.Bucket([]byte("meta")).Put([]byte("storageVersion"), []byte("3.8.0"))
		}))
		harness.Fine(t, db.Close())
		harness.Refuses(t, s, "3.8")
	})
	t.Run("not a directory", func(t *testing.T) {
		t.Parallel()
		s := harness.NewServer(t, "etch")
		harness.Fine(t, os.WriteFile(s.Dir, []byte("a file"), 0o600))
		harness.Refuses(t, s, "data")
	})
	t.Run("in use", func(t *testing.T) {
		t.Parallel()
		s := harness.StartServer(t, "etch")
		second := harness.NewServer(t, "etch")
		second.Dir = s.Dir
		second.Launch(t)
		if code := second.AwaitExit(t); code != 1 {
			t.Errorf("exit code %d\n%s", code, second.Log.Tail())
		}
		if log := strings.ToLower(second.Log.String()); !strings.Contains(log, "lock") && !strings.Contains(log, "in use") && !strings.Contains(log, "another process") {
			t.Errorf("it does not say that the directory is in use:\n%s", second.Log.Tail())
		}
		side := harness.Connect(t, s)
		if _, err := side.Call("KV/Put", harness.Put("a", "b")); err != nil {
			t.Errorf("the first server: %v", err)
		}
	})
	t.Run("another name, URL and token", func(t *testing.T) {
		t.Parallel()
		s := filled(t)
		s.Args = []string{"--name=other", "--initial-cluster=other=http://127.0.0.1:2999", "--initial-advertise-peer-urls=http://127.0.0.1:2999", "--initial-cluster-token=elsewhere"}
		// They are for the first start alone, in etcd as well.
		s.Start(t)
		r := harness.OK[*pb.RangeResponse](t)(pb.NewKVClient(harness.DialAt(t, s.OwnEndpoint())).Range(harness.Timeout(), &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}))
		if r.Count == 0 {
			t.Error("its data are gone")
		}
	})
}

// TestOlderDatabase: a copy of the database from before the newest raft snapshot is put back. Both refuse it, although
// the log reaches back to it.
func TestOlderDatabase(t *testing.T) {
	harness.OnBoth(t, func(t *testing.T, program string) {
		s := harness.StartServer(t, program, "--snapshot-count=20")
		s.Stop(t, syscall.SIGTERM)
		db := s.Dir + "/member/snap/db"
		older := harness.OK[[]byte](t)(os.ReadFile(db))
		s.Start(t)
		client := harness.NewClient(t, s)
		harness.Until(t, "the log has a snapshot", func() error {
			harness.Fine(t, harness.PutWithin(client, harness.Patience, "key", "1"))
			if strings.Count(s.Log.String(), "saved snapshot") < 2 {
				return errors.New("it has not")
			}
			return nil
		})
		client.Close()
		s.Stop(t, syscall.SIGTERM)
		harness.Fine(t, os.WriteFile(db, older, 0o600))
		s.Launch(t)
		code := s.AwaitExit(t)
		if code == 0 || !strings.Contains(s.Log.String(), "failed to find database snapshot file (snap: snapshot file doesn't exist)") {
			t.Errorf("exit code %d\n%s", code, s.Log.Tail())
		}
	})
}

// TestBadFlags (an unknown log level is not among them: etcd panics on it): what is wrong on the command line is said, and nothing starts.
func TestBadFlags(t *testing.T) {
	t.Parallel()
	for _, args := range [][]string{
		{"--no-such-flag"}, {"--snapshot-count=abc"}, {"--heartbeat-interval=2000", "--election-timeout=1000"}, {"--listen-client-urls=nonsense"},
		{"--auto-compaction-mode=sometimes"}, {"--initial-cluster=other=http://127.0.0.1:2380"}, {"--feature-gates=NoSuchGate=true"},
	} {
		t.Run(strings.Join(args, " "), func(t *testing.T) {
			t.Parallel()
			var codes []int
			for _, program := range []string{"etcd", "etch"} {
				s := harness.NewServer(t, program, args...)
				s.Launch(t)
				codes = append(codes, s.AwaitExit(t))
				if s.Log.String() == "" {
					t.Errorf("%s says nothing", program)
				}
			}
			if codes[0] != codes[1] {
				t.Errorf("etcd exits with %d, etch with %d", codes[0], codes[1])
			}
		})
	}
}
