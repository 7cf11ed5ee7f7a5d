package storage

// How many bytes a member reads from the disk if its database is not cached, or is larger than its memory.

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// noScrub turns off the scrubber, whose reads would count too.
const noScrub = "--scrub-interval=0"

// residencyExpiry is longer than the 4 s for which etch assumes that a page which it has seen is still cached.
const residencyExpiry = 6 * time.Second

// readAheadsKiB are the defaults of Linux and of RHEL.
var readAheadsKiB = []int{128, 4096}

// TestColdReadsLoadOnlyTheirPages: applications write in turns, and then one of them reads its own keys.
func TestColdReadsLoadOnlyTheirPages(t *testing.T) {
	harness.SkipUnlessNightly(t, "it writes large databases")
	t.Parallel()
	for _, readAhead := range readAheadsKiB {
		for _, load := range []struct{ apps, keys, size int }{{40, 100, 8000}, {8, 4, 1_000_000}} {
			t.Run(fmt.Sprintf("%dKiB/%dB", readAhead, load.size), func(t *testing.T) {
				volume := harness.NewVolume(t, readAhead)
				etchList, etchWatch := coldReadBytes(t, "etch", volume, load.apps, load.keys, load.size)
				etcdList, etcdWatch := coldReadBytes(t, "etcd", volume, load.apps, load.keys, load.size)
				t.Logf("a list reads %d bytes (etcd: %d), and a watcher %d (etcd: %d)", etchList, etcdList, etchWatch, etcdWatch)
				if etchList > 2*etcdList || etchWatch > 2*etcdWatch {
					t.Error("etch reads more than twice as much as etcd")
				}
			})
		}
	}
}

// coldReadBytes returns the bytes that are read for a list of one application's keys, and for a watcher of their history.
func coldReadBytes(t *testing.T, program, volume string, apps, keys, size int) (list, watch int) {
	s := harness.NewServer(t, program, "--unsafe-no-fsync")
	if program == "etch" {
		s.Args = append(s.Args, noScrub)
	}
	s.Dir = filepath.Join(volume, program)
	s.Start(t)
	writer, value := harness.NewClient(t, s), strings.Repeat("v", size)
	for n := range apps * keys {
		harness.PutAll(t, writer, fmt.Sprintf("/app/%02d/%06d=%s", n%apps, n/apps, value))
	}
	ctx, cancel := context.WithTimeout(t.Context(), 5*harness.Patience)
	defer cancel()
	measure := func(read func(*clientv3.Client)) int {
		// After a restart, the values are only in the database.
		s.Restart(t, syscall.SIGTERM)
		if program == "etch" {
			time.Sleep(residencyExpiry)
		}
		evictDatabase(s, t)
		before := bytesRead(s, t)
		read(harness.NewClient(t, s))
		bytes := bytesRead(s, t) - before
		if bytes < keys*size/2 {
			t.Fatalf("%s has read only %d bytes, so the database was cached", program, bytes)
		}
		return bytes
	}
	list = measure(func(c *clientv3.Client) {
		if got := harness.OK[*clientv3.GetResponse](t)(c.Get(ctx, "/app/03/", clientv3.WithPrefix())); len(got.Kvs) != keys {
			t.Fatalf("%s lists %d keys", program, len(got.Kvs))
		}
	})
	watch = measure(func(c *clientv3.Client) {
		responses := c.Watch(ctx, "/app/03/", clientv3.WithPrefix(), clientv3.WithRev(1))
		for events := 0; events < keys; {
			response, isOpen := <-responses
			if !isOpen {
				t.Fatalf("the watch on %s has ended after %d events", program, events)
			}
			events += len(response.Events)
		}
	})
	s.Stop(t, syscall.SIGKILL)
	return list, watch
}

// TestDatabaseLargerThanMemoryIsReadOnce: the database has three times the size of the memory limit. etcd cannot start
// with so little memory.
func TestDatabaseLargerThanMemoryIsReadOnce(t *testing.T) {
	harness.SkipUnlessNightly(t, "it writes large databases")
	t.Parallel()
	const limitMiB = 64
	for _, readAhead := range readAheadsKiB {
		t.Run(fmt.Sprintf("%dKiB", readAhead), func(t *testing.T) {
			volume, group := harness.NewVolume(t, readAhead), harness.NewMemoryCgroup(t, limitMiB)
			// The log is short, so that a new member needs a snapshot.
			c := harness.NewCluster(t, []string{"etch"}, noScrub, "--unsafe-no-fsync", "--snapshot-count=100", "--snapshot-catchup-entries=100", "--max-wals=1")
			s := c.Members[0]
			s.Dir = filepath.Join(volume, "first")
			c.Configure(0, "new", []string{c.Initial(0)})
			c.Start(t)
			fillAged(t, harness.NewClient(t, s))
			s.Stop(t, syscall.SIGTERM)
			db := filepath.Join(s.Dir, "member/snap/db")
			size := int(harness.OK[os.FileInfo](t)(os.Stat(db)).Size())
			check := func(what string, bytes int) {
				t.Helper()
				times := float64(bytes) / float64(size)
				t.Logf("%s has read a file of %d MiB %.2f times", what, size>>20, times)
				if times > 2 || times < 0.3 {
					t.Errorf("%s has not read the file about once", what)
				}
			}

			evictFile(t, db)
			command := slices.Concat(group.Wrapper(), []string{harness.AsEtcdutl(t), "hashkv", db})
			tool := exec.Command(command[0], command[1:]...)
			harness.OK[[]byte](t)(tool.Output())
			// The tool makes two passes: it finds the versions that a compaction would keep, and then hashes them.
			check("a pass of etchutl hashkv", int(tool.ProcessState.SysUsage().(*syscall.Rusage).Inblock)*512/2)

			evictFile(t, db)
			// The WAL is cached outside of the group, so that only the database is read from the disk.
			for _, segment := range harness.OK[[]string](t)(filepath.Glob(filepath.Join(s.Dir, "member/wal/*.wal"))) {
				harness.OK[[]byte](t)(os.ReadFile(segment))
			}
			s.Wrapper = group.Wrapper()
			s.Start(t)
			check("the start", bytesRead(s, t))
			ctx, cancel := context.WithTimeout(t.Context(), 3*harness.Patience)
			defer cancel()
			client, before := harness.NewClient(t, s), bytesRead(s, t)
			hash := harness.OK[*clientv3.HashKVResponse](t)(client.HashKV(ctx, s.Endpoint(), 0))
			check("HashKV", bytesRead(s, t)-before)
			before = bytesRead(s, t)
			harness.OK[*clientv3.CompactResponse](t)(client.Compact(ctx, hash.Header.Revision, clientv3.WithCompactPhysical()))
			check("the compaction", bytesRead(s, t)-before)
			check("a new member", bytesReadByNewMember(t, c, filepath.Join(volume, "new"), harness.NewMemoryCgroup(t, limitMiB)))
		})
	}
}

// fillAged writes 13,000 keys of about 12 kB, and compacts a dozen times, so that the order of the keys differs from
// that of their pages. A tenth of the keys changes before each compaction, and after the last.
func fillAged(t *testing.T, client *clientv3.Client) {
	const keys, perTxn = 13_000, 10
	random, text := rand.New(rand.NewPCG(1, 1)), strings.Repeat("v", 16_000)
	var revision int64
	write := func(count int) {
		for numbers := range slices.Chunk(random.Perm(keys)[:count], perTxn) {
			var puts []clientv3.Op
			for _, n := range numbers {
				puts = append(puts, clientv3.OpPut(fmt.Sprint("/pods/", n), text[:8000+random.IntN(8000)]))
			}
			revision = harness.OK[*clientv3.TxnResponse](t)(client.Txn(harness.Timeout()).Then(puts...).Commit()).Header.Revision
		}
	}
	write(keys)
	for range 12 {
		write(keys / 10)
		harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), revision, clientv3.WithCompactPhysical()))
	}
	write(keys / 10)
}

// bytesReadByNewMember adds a learner to a cluster of one member, and returns what it reads until it has caught up.
func bytesReadByNewMember(t *testing.T, c *harness.Cluster, dir string, group *harness.MemoryCgroup) int {
	leader := harness.NewClient(t, c.Members[0])
	i := c.Place(t, "etch")
	s := c.Members[i]
	s.Dir, s.Wrapper = dir, group.Wrapper()
	harness.Unhealthy(t, "adding a learner", func() error {
		_, err := leader.MemberAddAsLearner(harness.Timeout(), []string{c.Peers[i]})
		return err
	})
	c.Configure(i, "existing", []string{c.Initial(0), c.Initial(i)})
	s.Start(t)
	want := harness.OK[*clientv3.StatusResponse](t)(leader.Status(harness.Timeout(), c.Members[0].Endpoint())).RaftAppliedIndex
	harness.Until(t, "the learner catches up", harness.Holds(func() bool {
		status, err := leader.Status(harness.Timeout(), s.Endpoint())
		return err == nil && status.RaftAppliedIndex >= want
	}))
	return bytesRead(s, t)
}
