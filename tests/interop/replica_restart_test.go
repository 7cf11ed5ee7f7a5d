package interop

// What a restart does with the database of a read replica.

import (
	"bytes"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func (r readReplica) previousFile() string { return filepath.Join(r.files().Dir, "previous.db") }

// keepsNothing checks that the replica has no database but the one that it serves.
func (r readReplica) keepsNothing(t testing.TB) {
	t.Helper()
	if files := ok[[]string](t)(filepath.Glob(filepath.Join(r.files().Dir, "*.db"))); files != nil {
		t.Errorf("the replica keeps %v", files)
	}
}

// The operator needs neither a leader nor a login to get the last write.
func TestReplicaRestartsAfterADisaster(t *testing.T) {
	t.Parallel()
	c := runSources(t, 1)
	r := startReplica(t, "r", c.peers)
	revision := putValue(t, newClient(t, r.Server), "key", "latest")
	c.members[0].Stop(t, syscall.SIGKILL)
	standby := newAutoCluster(t, 1, "--replica-feed=any-peer")
	r.setFlag("replica-of", standby.peers[0])
	restart := func(signal syscall.Signal) []byte {
		r.Stop(t, signal)
		r.Launch(t)
		r.isUnready(t, fmt.Sprintf("%s (revision %d)", r.previousFile(), revision))
		return ok[[]byte](t)(os.ReadFile(r.previousFile()))
	}
	saved := restart(syscall.SIGTERM)
	// A crash has cut the checksum short.
	fine(t, os.Truncate(r.previousFile(), int64(len(saved)-5)))
	if !bytes.Equal(saved, restart(syscall.SIGKILL)) {
		t.Error("a second restart has changed the file")
	}
	standby.launch(t, 0)
	standby.found(t, "--snapshot="+file(t, t.TempDir(), "saved.db", string(saved)))
	readsValue(t, newClient(t, r.Server), "key", "latest")
	r.hasKept(t, "key", "latest")
}

// The manual's "Find the newest copy" compares salvaged snapshots. A delete leaves no version in such a snapshot.
func TestSalvagedCopiesShowTheirLastRevision(t *testing.T) {
	t.Parallel()
	c := runSources(t, 1, "--backend-batch-interval=1h")
	r := startReplica(t, "r", c.peers)
	client := newClient(t, r.Server)
	putAll(t, client, "kept=1", "deleted=1")
	revision := ok[*clientv3.DeleteResponse](t)(client.Delete(timeout(), "deleted")).Header.Revision
	c.members[0].Stop(t, syscall.SIGKILL)
	r.Stop(t, syscall.SIGTERM)
	for _, s := range []*Server{c.members[0], r.files()} {
		snapshot := filepath.Join(t.TempDir(), "copy.db")
		runWithInput(t, s, "utl salvage "+s.Dir+" "+snapshot, "", 0, "Snapshot saved")
		runWithInput(t, s, "utl hashkv -w json "+snapshot, "", 0, fmt.Sprintf(`"hashRevision":%d,`, revision))
	}
}

// offsetInLog finds a text in the first records of a log's file. It returns -1 if the text is absent.
func offsetInLog(t *testing.T, path, text string) int64 {
	log := ok[*os.File](t)(os.Open(path))
	defer log.Close()
	return int64(bytes.Index(ok[[]byte](t)(io.ReadAll(io.LimitReader(log, 1<<16))), []byte(text)))
}

func TestKilledReplicaKeepsTheWritesOfItsLog(t *testing.T) {
	t.Parallel()
	const warning = "cannot apply the replica's whole log"
	c := runSources(t, 1)
	for _, row := range []struct {
		name     string
		harm     func(t *testing.T, member, wal string)
		expected []string
	}{
		{"an intact log", nil, []string{"first", "second", "third"}},
		{"a damaged log", func(t *testing.T, _, wal string) { damage(t, wal, offsetInLog(t, wal, "second"), []byte("x")) }, []string{"first"}},
		{"no log", func(t *testing.T, _, wal string) { fine(t, os.Remove(wal)) }, nil},
		{"a log that has ended three starts", func(t *testing.T, member, _ string) { file(t, member, "log-attempts", "123") }, nil},
	} {
		t.Run(row.name, func(t *testing.T) {
			ok[*clientv3.DeleteResponse](t)(c.client(t).Delete(timeout(), "", clientv3.WithPrefix()))
			r := startReplica(t, "r", c.peers, "--backend-batch-interval=1h")
			// Whatever the interval, the replica commits its first write to the database at once.
			putAll(t, newClient(t, r.Server), "committed=", "first=", "second=", "third=")
			member := filepath.Join(r.files().Dir, "member")
			wal := ok[[]string](t)(filepath.Glob(member + "/wal/*.wal"))[0]
			// The response to a put does not wait for the replica's own log.
			until(t, "the log has the last put", holds(func() bool { return offsetInLog(t, wal, "third") >= 0 }))
			r.Stop(t, syscall.SIGKILL)
			if row.harm != nil {
				row.harm(t, member, wal)
			}
			r.setFlag("replica-of", freeURL(t))
			r.Launch(t)
			r.isUnready(t, r.previousFile())
			restoreTo(t, r.previousFile(), filepath.Join(t.TempDir(), "restored"))
			keys := keysInSnapshot(t, r.previousFile())
			delete(keys, "committed")
			if !slices.Equal(slices.Sorted(maps.Keys(keys)), row.expected) {
				t.Errorf("the previous data has the keys %v", keys)
			}
			if row.harm != nil {
				r.says(t, warning)
			} else if r.Log.of(warning) > 0 {
				t.Error("the replica warns of an intact log")
			}
		})
	}
}

func TestReplicaRestartsInTheSameHistory(t *testing.T) {
	t.Parallel()
	c := runSources(t, 1)
	r, client := startReplica(t, "r", c.peers), c.client(t)
	for round := range 4 {
		putValue(t, newClient(t, r.Server), "key", "before")
		putValue(t, newClient(t, r.Server), "lasting", "")
		r.Stop(t, []syscall.Signal{syscall.SIGKILL, syscall.SIGKILL, syscall.SIGTERM, syscall.SIGTERM}[round])
		if round >= 2 {
			revision := putValue(t, client, "key", "meanwhile")
			ok[*clientv3.CompactResponse](t)(client.Compact(timeout(), revision, clientv3.WithCompactPhysical()))
		}
		r.Start(t)
		r.keepsNothing(t)
	}

	// A file that cannot be compared stays, and does not keep the replica from serving.
	r.Stop(t, syscall.SIGKILL)
	fine(t, os.Truncate(databaseOf(r.files()), 1024))
	r.Start(t)
	r.says(t, "kept-1-rev-0.db")
}

// The new cluster has the same ID, the same first write and a later position. It has compacted the write that differs.
func TestReplicaRestartsInACompactedHistory(t *testing.T) {
	t.Parallel()
	c := runSources(t, 1)
	putValue(t, c.client(t), "common", "")
	putValue(t, c.client(t), "key", "latest")
	r := startReplica(t, "r", c.peers)
	r.Stop(t, syscall.SIGTERM)
	c.members[0].Stop(t, syscall.SIGKILL)
	c.members[0].wipe(t)
	c.start(t)
	client := c.client(t)
	putValue(t, client, "common", "")
	putValue(t, client, "other", "")
	ok[*clientv3.CompactResponse](t)(client.Compact(timeout(), putValue(t, client, "other", ""), clientv3.WithCompactPhysical()))
	r.Start(t)
	r.hasKept(t, "key", "latest")
	r.says(t, "-uncompared.db")
}

// The new history has the same keys and a longer log, but lacks a role.
func TestReplicaRestartsInAHistoryWithoutARole(t *testing.T) {
	t.Parallel()
	c := runSources(t, 1)
	putValue(t, c.client(t), "key", "latest")
	ok[*clientv3.AuthRoleAddResponse](t)(c.client(t).RoleAdd(timeout(), "lost"))
	r := startReplica(t, "r", c.peers)
	r.Stop(t, syscall.SIGTERM)
	c.members[0].Stop(t, syscall.SIGKILL)
	c.members[0].wipe(t)
	c.start(t)
	client := c.client(t)
	putValue(t, client, "key", "latest")
	for range 10 {
		ok[*clientv3.LeaseGrantResponse](t)(client.Grant(timeout(), 600))
	}
	r.Start(t)
	r.hasKept(t, "key", "latest")
}

// Each cluster has the same ID as the one before, and a later position. Only the writes show the other history.
func TestReplicaRestartsInManyHistories(t *testing.T) {
	t.Parallel()
	c := newSources(t, 1)
	r := newReplica(t, "r", c.peers)
	fine(t, os.MkdirAll(r.files().Dir, 0o700))
	former := []string{file(t, r.files().Dir, "kept-1.db", "0.2"), file(t, r.files().Dir, "kept-2.db", "0.2")}
	for history := range 5 {
		c.start(t)
		client := c.client(t)
		for range history + 1 {
			putValue(t, client, "key", fmt.Sprint(history))
		}
		r.Start(t)
		r.Stop(t, syscall.SIGKILL)
		c.members[0].Stop(t, syscall.SIGKILL)
		c.members[0].wipe(t)
	}
	var kept []string
	for _, path := range r.keptFiles(t) {
		kept = append(kept, keysInSnapshot(t, path)["key"])
	}
	if !slices.Equal(kept, []string{"0", "2", "3"}) {
		t.Errorf("the kept histories are %v", kept)
	}
	for _, path := range former {
		hasParts(t, path, string(ok[[]byte](t)(os.ReadFile(path))), "0.2")
	}
}

// The disk has no room for two databases.
func TestReplicaRestartsOnASmallDisk(t *testing.T) {
	if !hasOwnNames(t) {
		return
	}
	c := runSources(t, 1)
	r := newReplica(t, "r", c.peers)
	fine(t, os.MkdirAll(r.Dir, 0o700))
	fine(t, syscall.Mount("tmpfs", r.Dir, "tmpfs", 0, "size=200m"))
	t.Cleanup(func() { syscall.Unmount(r.Dir, syscall.MNT_DETACH) })
	putValue(t, c.client(t), "key", "latest")
	fillDisk := func() {
		r.Stop(t, syscall.SIGKILL)
		for _, path := range ok[[]string](t)(filepath.Glob(filepath.Join(r.files().Dir, "member/wal/*"))) {
			fine(t, os.Remove(path))
		}
		database := ok[*os.File](t)(os.OpenFile(databaseOf(r.files()), os.O_WRONLY, 0))
		defer database.Close()
		const keepSize = 1 // FALLOC_FL_KEEP_SIZE
		var disk syscall.Statfs_t
		fine(t, syscall.Statfs(r.Dir, &disk))
		fine(t, syscall.Fallocate(int(database.Fd()), keepSize, 1<<30, int64(disk.Bavail-2)*disk.Bsize))
	}
	r.Start(t)
	fillDisk()
	r.Start(t)
	r.keepsNothing(t)

	r.Stop(t, syscall.SIGKILL)
	c.members[0].Stop(t, syscall.SIGTERM)
	r.Launch(t)
	r.isUnready(t, r.previousFile())
	var disk syscall.Statfs_t
	fine(t, syscall.Statfs(r.Dir, &disk))
	filler := ok[*os.File](t)(os.Create(filepath.Join(r.Dir, "filler")))
	defer filler.Close()
	fine(t, syscall.Fallocate(int(filler.Fd()), 0, 0, int64(disk.Bavail-2)*disk.Bsize))
	c.start(t)
	r.says(t, "has no room")

	r.Stop(t, syscall.SIGKILL)
	r.setFlag("replica-of", runSources(t, 1).peers[0])
	r.Launch(t)
	r.hasKept(t, "key", "latest")
}
