package storage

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

	"etch.test/interop/harness"
)

// TestInspectShowsAppliedEntriesAsCommitted: the WAL gets the commit index of its last entry only with the next write.
func TestInspectShowsAppliedEntriesAsCommitted(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	client := harness.NewClient(t, s)
	// The compaction is answered when the database has committed its entry.
	harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), harness.PutAll(t, client, "a=1", "a=2"), clientv3.WithCompactPhysical()))
	s.Stop(t, syscall.SIGKILL)
	var shown struct{ CommitIndex, AppliedIndex, LastIndex, Revision uint64 }
	harness.Fine(t, json.Unmarshal([]byte(harness.RunWithInput(t, s, "utl inspect -w json "+s.Dir, "", 0, "appliedIndex")), &shown))
	if shown.Revision != 3 || shown.CommitIndex < shown.AppliedIndex || shown.CommitIndex > shown.LastIndex {
		t.Errorf("%+v", shown)
	}
}

// TestStartCutsATornWrite: the last sectors of a put have not reached the disk.
func TestStartCutsATornWrite(t *testing.T) {
	harness.OnBoth(t, func(t *testing.T, program string) {
		s := harness.StartServer(t, program)
		harness.PutAll(t, harness.NewClient(t, s), "a=whole")
		s.Stop(t, syscall.SIGTERM)
		before := harness.OK[[]byte](t)(os.ReadFile(harness.DatabaseOf(s)))
		s.Start(t)
		harness.PutAll(t, harness.NewClient(t, s), "a="+strings.Repeat("torn", 1000))
		s.Stop(t, syscall.SIGKILL)
		harness.Fine(t, os.WriteFile(harness.DatabaseOf(s), before, 0o600))
		log := harness.Only(t, s.Dir+"/member/wal/*.wal")
		value := bytes.Index(harness.OK[[]byte](t)(os.ReadFile(log)), []byte("torntorn"))
		harness.Damage(t, log, int64(value&^511+1024), make([]byte, 16<<10))
		s.Start(t)
		s.Says(t, "repaired", log)
		harness.RunWithInput(t, s, "ctl get a", "", 0, "whole")
	})
}

// TestStartChecksItsOwnMemberRecord: a promotion that the database of etcd 3.5 lacks is corrected (etcd issue 19557). A removal
// ends the start.
func TestStartChecksItsOwnMemberRecord(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{harness.OldEtcd(t, "3.5")})
	s, id, members := c.Members[0], c.ID(t, 0), c.MemberList(t, 0)
	stopAndStore := func(bucket, record string) {
		s.Stop(t, syscall.SIGTERM)
		db := harness.OK[*bbolt.DB](t)(bbolt.Open(harness.DatabaseOf(s), 0o600, nil))
		harness.Fine(t, db.Update(func(tx *bbolt.Tx) error {
			return tx.Bucket([]byte(bucket)).Put(fmt.Appendf(nil, "%x", id), []byte(record))
		}))
		harness.Fine(t, db.Close())
	}
	stopAndStore("members", fmt.Sprintf(`{"id":%d,"peerURLs":[%q],"isLearner":true,"name":"m0"}`, id, c.Peers[0]))
	s.Program = "etch"
	s.Start(t)
	s.Says(t, "corrected a member in the database", "it votes, but was a learner")
	if got := c.MemberList(t, 0); got != members {
		t.Errorf("the members are %s, want %s", got, members)
	}
	stopAndStore("members_removed", "removed")
	harness.EndsWith(t, s, "the member has been permanently removed from the cluster")
}
