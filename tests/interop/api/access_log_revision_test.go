package api

// The revision in the access log, which leads from a version in a key's history to its client.

import (
	"encoding/json"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	epb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"

	"etch.test/interop/harness"
)

// TestAccessLogRevisions: each revision is in the line of the request that made it. A request that has changed no
// key has none.
func TestAccessLogRevisions(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "access.log")
	s, c := harness.Etch(t, "--access-log="+file)
	ctx := harness.Timeout()
	do := func(_ any, err error) {
		t.Helper()
		harness.Fine(t, err)
	}
	lease, unused := harness.NewLease(t, c, 600), harness.NewLease(t, c, 600)
	do(c.Put(ctx, "a/1", "x"))
	do(c.Get(ctx, "a/1"))
	do(c.Delete(ctx, "a/", clientv3.WithPrefix()))
	do(c.Delete(ctx, "a/", clientv3.WithPrefix()))
	for range 2 {
		isNew := clientv3.Compare(clientv3.Version("b"), "=", 0)
		do(c.Txn(ctx).If(isNew).Then(clientv3.OpPut("b", "x", clientv3.WithLease(clientv3.LeaseID(lease)))).Commit())
	}
	locks, elections := lpb.NewLockClient(c.ActiveConnection()), epb.NewElectionClient(c.ActiveConnection())
	held := harness.OK[*lpb.LockResponse](t)(locks.Lock(ctx, &lpb.LockRequest{Name: []byte("lock"), Lease: lease}))
	for range 2 {
		do(locks.Unlock(ctx, &lpb.UnlockRequest{Key: held.Key}))
	}
	won := harness.OK[*epb.CampaignResponse](t)(elections.Campaign(ctx, &epb.CampaignRequest{Name: []byte("vote"), Lease: lease}))
	do(elections.Proclaim(ctx, &epb.ProclaimRequest{Leader: won.Leader, Value: []byte("x")}))
	for range 2 {
		do(elections.Resign(ctx, &epb.ResignRequest{Leader: won.Leader}))
	}
	do(c.Revoke(ctx, clientv3.LeaseID(unused)))
	do(c.Revoke(ctx, clientv3.LeaseID(lease)))
	s.Stop(t, syscall.SIGTERM)

	var got []string
	for text := range strings.Lines(string(harness.OK[[]byte](t)(os.ReadFile(file)))) {
		var line struct {
			Method   string
			Revision *int64
		}
		if harness.Fine(t, json.Unmarshal([]byte(text), &line)); line.Revision != nil {
			got = append(got, fmt.Sprint(path.Base(line.Method), " ", *line.Revision))
		}
	}
	want := []string{"Put 2", "DeleteRange 3", "Txn 4", "Lock 5", "Unlock 6", "Campaign 7", "Proclaim 8", "Resign 9", "LeaseRevoke 10"}
	if !slices.Equal(got, want) {
		t.Errorf("the lines with a revision are %q, not %q", got, want)
	}
}
