package cluster

// What a restart does with the database of a read replica.

import (
	"bytes"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

func previousFile(r harness.ReadReplica) string { return filepath.Join(r.Files().Dir, "previous.db") }

// keepsNothing checks that the replica has no database but the one that it serves.
func keepsNothing(r harness.ReadReplica, t testing.TB) {
	t.Helper()
	if files := harness.OK[[]string](t)(filepath.Glob(filepath.Join(r.Files().Dir, "*.db"))); files != nil {
		t.Errorf("the replica keeps %v", files)
	}
}

// The operator needs neither a leader nor a login to get the last write.
func TestReplicaRestartsAfterADisaster(t *testing.T) {
	t.Parallel()
	c := harness.RunSources(t, 1)
	r := harness.StartReplica(t, "r", c.Peers)
	revision := harness.PutValue(t, harness.NewClient(t, r.Server), "key", "latest")
	c.Members[0].Stop(t, syscall.SIGKILL)
	standby := harness.NewAutoCluster(t, 1, "--replica-feed=any-peer")
	r.SetFlag("replica-of", standby.Peers[0])
	restart := func(signal syscall.Signal) []byte {
		r.Stop(t, signal)
		r.Launch(t)
		r.IsUnready(t, fmt.Sprintf("%s (revision %d)", previousFile(r), revision))
		return harness.OK[[]byte](t)(os.ReadFile(previousFile(r)))
	}
	saved := restart(syscall.SIGTERM)
	// A crash has cut the checksum short.
	harness.Fine(t, os.Truncate(previousFile(r), int64(len(saved)-5)))
	if !bytes.Equal(saved, restart(syscall.SIGKILL)) {
		t.Error("a second restart has changed the file")
	}
	standby.Launch(t, 0)
	standby.Found(t, "--snapshot="+harness.File(t, t.TempDir(), "saved.db", string(saved)))
	harness.ReadsValue(t, harness.NewClient(t, r.Server), "key", "latest")
	r.HasKept(t, "key", "latest")
}

// The manual's "Find the newest copy" compares salvaged snapshots. A delete leaves no version in such a snapshot.
func TestSalvagedCopiesShowTheirLastRevision(t *testing.T) {
	t.Parallel()
	c := harness.RunSources(t, 1, "--backend-batch-interval=1h")
	r := harness.StartReplica(t, "r", c.Peers)
	client := harness.NewClient(t, r.Server)
	harness.PutAll(t, client, "kept=1", "deleted=1")
	revision := harness.OK[*clientv3.DeleteResponse](t)(client.Delete(harness.Timeout(), "deleted")).Header.Revision
	c.Members[0].Stop(t, syscall.SIGKILL)
	r.Stop(t, syscall.SIGTERM)
	for _, s := range []*harness.Server{c.Members[0], r.Files()} {
		snapshot := filepath.Join(t.TempDir(), "copy.db")
		harness.RunWithInput(t, s, "utl salvage "+s.Dir+" "+snapshot, "", 0, "Snapshot saved")
		harness.RunWithInput(t, s, "utl get "+s.Dir+" kept", "", 0, "kept\n1\n")
		harness.RunWithInput(t, s, "utl hashkv -w json "+snapshot, "", 0, fmt.Sprintf(`"hashRevision":%d,`, revision))
	}
}

// offsetInLog finds a text in the first records of a log's file. It returns -1 if the text is absent.
func offsetInLog(t *testing.T, path, text string) int64 {
	log := harness.OK[*os.File](t)(os.Open(path))
	defer log.Close()
	return int64(bytes.Index(harness.OK[[]byte](t)(io.ReadAll(io.LimitReader(log, 1<<16))), []byte(text)))
}

func TestKilledReplicaKeepsTheWritesOfItsLog(t *testing.T) {
	t.Parallel()
	const warning = "cannot apply the replica's whole log"
	c := harness.RunSources(t, 1)
	for _, row := range []struct {
		name     string
		harm     func(t *testing.T, member, wal string)
		expected []string
	}{
		{"an intact log", nil, []string{"first", "second", "third"}},
		{"a damaged log", func(t *testing.T, _, wal string) { harness.Damage(t, wal, offsetInLog(t, wal, "second"), []byte("x")) }, []string{"first"}},
		{"no log", func(t *testing.T, _, wal string) { harness.Fine(t, os.Remove(wal)) }, nil},
		{"a log that has ended three starts", func(t *testing.T, member, _ string) { harness.File(t, member, "log-attempts", "123") }, nil},
	} {
		t.Run(row.name, func(t *testing.T) {
			harness.OK[*clientv3.DeleteResponse](t)(c.Client(t).Delete(harness.Timeout(), "", clientv3.WithPrefix()))
			r := harness.StartReplica(t, "r", c.Peers, "--backend-batch-interval=1h")
			// Whatever the interval, the replica commits its first write to the database at once.
			harness.PutAll(t, harness.NewClient(t, r.Server), "committed=", "first=", "second=", "third=")
			member := filepath.Join(r.Files().Dir, "member")
			wal := harness.OK[[]string](t)(filepath.Glob(member + "/wal/*.wal"))[0]
			// The response to a put does not wait for the replica's own log.
			harness.Until(t, "the log has the last put", harness.Holds(func() bool { return offsetInLog(t, wal, "third") >= 0 }))
			r.Stop(t, syscall.SIGKILL)
			if row.harm != nil {
				row.harm(t, member, wal)
			}
			if out := harness.Utl(harness.AsEtcdutl(t), ".", "salvage", r.Files().Dir, filepath.Join(t.TempDir(), "db")); strings.Contains(out, "does not know") {
				t.Errorf("salvage takes the replica's log for another member's: %s", out)
			}
			r.SetFlag("replica-of", harness.FreeURL(t))
			r.Launch(t)
			r.IsUnready(t, previousFile(r))
			harness.RestoreTo(t, previousFile(r), filepath.Join(t.TempDir(), "restored"))
			keys := harness.KeysInSnapshot(t, previousFile(r))
			delete(keys, "committed")
			if !slices.Equal(slices.Sorted(maps.Keys(keys)), row.expected) {
				t.Errorf("the previous data has the keys %v", keys)
			}
			if row.harm != nil {
				r.Says(t, warning)
			} else if r.Log.Of(warning) > 0 {
				t.Error("the replica warns of an intact log")
			}
		})
	}
}

func TestReplicaRestartsInTheSameHistory(t *testing.T) {
	t.Parallel()
	c := harness.RunSources(t, 1)
	r, client := harness.StartReplica(t, "r", c.Peers), c.Client(t)
	for round := range 4 {
		harness.PutValue(t, harness.NewClient(t, r.Server), "key", "before")
		harness.PutValue(t, harness.NewClient(t, r.Server), "lasting", "")
		r.Stop(t, []syscall.Signal{syscall.SIGKILL, syscall.SIGKILL, syscall.SIGTERM, syscall.SIGTERM}[round])
		if round >= 2 {
			revision := harness.PutValue(t, client, "key", "meanwhile")
			harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), revision, clientv3.WithCompactPhysical()))
		}
		r.Start(t)
		keepsNothing(r, t)
	}

	// A file that cannot be compared stays, and does not keep the replica from serving.
	r.Stop(t, syscall.SIGKILL)
	harness.Fine(t, os.Truncate(harness.DatabaseOf(r.Files()), 1024))
	r.Start(t)
	r.Says(t, "kept-1-rev-0.db")
}

// The new cluster has the same ID, the same first write and a later position. It has compacted the write that differs.
func TestReplicaRestartsInACompactedHistory(t *testing.T) {
	t.Parallel()
	c := harness.RunSources(t, 1)
	harness.PutValue(t, c.Client(t), "common", "")
	harness.PutValue(t, c.Client(t), "key", "latest")
	r := harness.StartReplica(t, "r", c.Peers)
	r.Stop(t, syscall.SIGTERM)
	c.Members[0].Stop(t, syscall.SIGKILL)
	c.Members[0].Wipe(t)
	c.Start(t)
	client := c.Client(t)
	harness.PutValue(t, client, "common", "")
	harness.PutValue(t, client, "other", "")
	harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), harness.PutValue(t, client, "other", ""), clientv3.WithCompactPhysical()))
	r.Start(t)
	r.HasKept(t, "key", "latest")
	r.Says(t, "-uncompared.db")
}

// The new history has the same keys and a longer log, but lacks a role.
func TestReplicaRestartsInAHistoryWithoutARole(t *testing.T) {
	t.Parallel()
	c := harness.RunSources(t, 1)
	harness.PutValue(t, c.Client(t), "key", "latest")
	harness.OK[*clientv3.AuthRoleAddResponse](t)(c.Client(t).RoleAdd(harness.Timeout(), "lost"))
	r := harness.StartReplica(t, "r", c.Peers)
	r.Stop(t, syscall.SIGTERM)
	c.Members[0].Stop(t, syscall.SIGKILL)
	c.Members[0].Wipe(t)
	c.Start(t)
	client := c.Client(t)
	harness.PutValue(t, client, "key", "latest")
	for range 10 {
		harness.OK[*clientv3.LeaseGrantResponse](t)(client.Grant(harness.Timeout(), 600))
	}
	r.Start(t)
	r.HasKept(t, "key", "latest")
}

// Each cluster has the same ID as the one before, and a later position. Only the writes show the other history.
func TestReplicaRestartsInManyHistories(t *testing.T) {
	t.Parallel()
	c := harness.NewSources(t, 1)
	r := harness.NewReplica(t, "r", c.Peers)
	for history := range 5 {
		c.Start(t)
		client := c.Client(t)
		for range history + 1 {
			harness.PutValue(t, client, "key", fmt.Sprint(history))
		}
		r.Start(t)
		r.Stop(t, syscall.SIGKILL)
		c.Members[0].Stop(t, syscall.SIGKILL)
		c.Members[0].Wipe(t)
	}
	var kept []string
	for _, path := range r.KeptFiles(t) {
		kept = append(kept, harness.KeysInSnapshot(t, path)["key"])
	}
	if !slices.Equal(kept, []string{"0", "2", "3"}) {
		t.Errorf("the kept histories are %v", kept)
	}
}

// The disk has no room for two databases.
func TestReplicaRestartsOnASmallDisk(t *testing.T) {
	if !harness.HasOwnNames(t) {
		return
	}
	c := harness.RunSources(t, 1)
	r := harness.NewReplica(t, "r", c.Peers)
	harness.Fine(t, os.MkdirAll(r.Dir, 0o700))
	harness.Fine(t, syscall.Mount("tmpfs", r.Dir, "tmpfs", 0, "size=200m"))
	t.Cleanup(func() { syscall.Unmount(r.Dir, syscall.MNT_DETACH) })
	harness.PutValue(t, c.Client(t), "key", "latest")
	fillDisk := func() {
		r.Stop(t, syscall.SIGKILL)
		for _, path := range harness.OK[[]string](t)(filepath.Glob(filepath.Join(r.Files().Dir, "member/wal/*"))) {
			harness.Fine(t, os.Remove(path))
		}
		database := harness.OK[*os.File](t)(os.OpenFile(harness.DatabaseOf(r.Files()), os.O_WRONLY, 0))
		defer database.Close()
		const keepSize = 1 // FALLOC_FL_KEEP_SIZE
		var disk syscall.Statfs_t
		harness.Fine(t, syscall.Statfs(r.Dir, &disk))
		harness.Fine(t, syscall.Fallocate(int(database.Fd()), keepSize, 1<<30, int64(disk.Bavail-2)*disk.Bsize))
	}
	r.Start(t)
	fillDisk()
	r.Start(t)
	keepsNothing(r, t)

	r.Stop(t, syscall.SIGKILL)
	c.Members[0].Stop(t, syscall.SIGTERM)
	r.Launch(t)
	r.IsUnready(t, previousFile(r))
	var disk syscall.Statfs_t
	harness.Fine(t, syscall.Statfs(r.Dir, &disk))
	filler := harness.OK[*os.File](t)(os.Create(filepath.Join(r.Dir, "filler")))
	defer filler.Close()
	harness.Fine(t, syscall.Fallocate(int(filler.Fd()), 0, 0, int64(disk.Bavail-2)*disk.Bsize))
	c.Start(t)
	r.Says(t, "has no room")

	r.Stop(t, syscall.SIGKILL)
	r.SetFlag("replica-of", harness.RunSources(t, 1).Peers[0])
	r.Launch(t)
	r.HasKept(t, "key", "latest")
}
