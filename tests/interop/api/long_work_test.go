package api

// Requests with too much work for one turn of a network thread.

import (
	"slices"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	epb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"etch.test/interop/harness"
)

// TestLongComparisonsLeaveTheNetworkThread: a single server checks them for damage on a blocking thread.
func TestLongComparisonsLeaveTheNetworkThread(t *testing.T) {
	t.Parallel()
	s, c := harness.Etch(t, "--scrub-interval=0")
	harness.PutKeys(t, c, "many/", 500, 10)
	harness.PutPrecious(t, c)
	movedReads := func() string {
		_, values := (&harness.Side{Server: s}).Families(t)
		return values["etch_cold_reads_total"]
	}
	long := slices.Repeat([]clientv3.Cmp{clientv3.Compare(clientv3.Value("many/"), "!=", "x").WithPrefix()}, 100)
	before := movedReads()
	if !harness.OK[*clientv3.TxnResponse](t)(c.Txn(harness.Timeout()).If(long...).Then(clientv3.OpPut("done", "")).Commit()).Succeeded {
		t.Error("the comparisons have failed")
	}
	if movedReads() == before {
		t.Error("the network thread has checked the comparisons")
	}
	harness.SpoilPrecious(t, s, false)
	long = append(long, clientv3.Compare(clientv3.Value("k/precious"), "=", harness.PreciousValue))
	if _, err := c.Txn(harness.Timeout()).If(long...).Then(clientv3.OpPut("never", "")).Commit(); status.Code(err) != codes.DataLoss {
		t.Errorf("damage behind long comparisons: %v", err)
	}
	harness.OK[*clientv3.PutResponse](t)(c.Put(harness.Timeout(), "not stalled", ""))
}

// TestLongQueueIsReadInSteps: the oldest key of an election is found although it sorts behind thousands of keys.
func TestLongQueueIsReadInSteps(t *testing.T) {
	t.Parallel()
	_, c := harness.Etch(t)
	harness.OK[*clientv3.PutResponse](t)(c.Put(harness.Timeout(), "many/z", ""))
	harness.PutKeys(t, c, "many/", 3000, 1)
	got := harness.OK[*epb.LeaderResponse](t)(epb.NewElectionClient(c.ActiveConnection()).Leader(harness.Timeout(), &epb.LeaderRequest{Name: []byte("many")}))
	if string(got.Kv.Key) != "many/z" {
		t.Errorf("the leader is %s", got.Kv.Key)
	}
}
