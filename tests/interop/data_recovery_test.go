package interop

// Data directories whose log and database disagree, as a crash or an old etcd leaves them.

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/bbolt"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// TestInspectShowsAppliedEntriesAsCommitted: the WAL gets the commit index of its last entry only with the next write.
func TestInspectShowsAppliedEntriesAsCommitted(t *testing.T) {
	t.Parallel()
	s := startServer(t, "etch")
	client := newClient(t, s)
	// The compaction is answered when the database has committed its entry.
	ok[*clientv3.CompactResponse](t)(client.Compact(timeout(), putAll(t, client, "a=1", "a=2"), clientv3.WithCompactPhysical()))
	s.Stop(t, syscall.SIGKILL)
	var shown struct{ CommitIndex, AppliedIndex, LastIndex, Revision uint64 }
	fine(t, json.Unmarshal([]byte(runWithInput(t, s, "utl inspect -w json "+s.Dir, "", 0, "appliedIndex")), &shown))
	if shown.Revision != 3 || shown.CommitIndex < shown.AppliedIndex || shown.CommitIndex > shown.LastIndex {
		t.Errorf("%+v", shown)
	}
}

// TestStartCutsATornWrite: the last sectors of a put have not reached the disk.
func TestStartCutsATornWrite(t *testing.T) {
	onBoth(t, func(t *testing.T, program string) {
		s := startServer(t, program)
		putAll(t, newClient(t, s), "a=whole")
		s.Stop(t, syscall.SIGTERM)
		before := ok[[]byte](t)(os.ReadFile(databaseOf(s)))
		s.Start(t)
		putAll(t, newClient(t, s), "a="+strings.Repeat("torn", 1000))
		s.Stop(t, syscall.SIGKILL)
		fine(t, os.WriteFile(databaseOf(s), before, 0o600))
		log := only(t, s.Dir+"/member/wal/*.wal")
		value := bytes.Index(ok[[]byte](t)(os.ReadFile(log)), []byte("torntorn"))
		damage(t, log, int64(value&^511+1024), make([]byte, 16<<10))
		s.Start(t)
		s.says(t, "repaired", log)
		runWithInput(t, s, "ctl get a", "", 0, "whole")
	})
}

// TestStartChecksItsOwnMemberRecord: a promotion that the database of etcd 3.5 lacks is corrected (19557). A removal
// ends the start.
func TestStartChecksItsOwnMemberRecord(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{oldEtcd(t, "3.5")})
	s, id, members := c.members[0], c.id(t, 0), c.memberList(t, 0)
	stopAndStore := func(bucket, record string) {
		s.Stop(t, syscall.SIGTERM)
		db := ok[*bbolt.DB](t)(bbolt.Open(databaseOf(s), 0o600, nil))
		fine(t, db.Update(func(tx *bbolt.Tx) error {
			return tx.Bucket([]byte(bucket)).Put(fmt.Appendf(nil, "%x", id), []byte(record))
		}))
		fine(t, db.Close())
	}
	stopAndStore("members", fmt.Sprintf(`{"id":%d,"peerURLs":[%q],"isLearner":true,"name":"m0"}`, id, c.peers[0]))
	s.Program = "etch"
	s.Start(t)
	s.says(t, "corrected a member in the database", "it votes, but was a learner")
	if got := c.memberList(t, 0); got != members {
		t.Errorf("the members are %s, want %s", got, members)
	}
	stopAndStore("members_removed", "removed")
	endsWith(t, s, "the member has been permanently removed from the cluster")
}
