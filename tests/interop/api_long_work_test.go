package interop

// Requests with too much work for one turn of a network thread.

import (
	"slices"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	epb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// TestLongComparisonsLeaveTheNetworkThread: a single server checks them for damage on a blocking thread.
func TestLongComparisonsLeaveTheNetworkThread(t *testing.T) {
	t.Parallel()
	s, c := etch(t, "--scrub-interval=0")
	putKeys(t, c, "many/", 500, 10)
	putPrecious(t, c)
	movedReads := func() string {
		_, values := (&Side{Server: s}).families(t)
		return values["etch_cold_reads_total"]
	}
	long := slices.Repeat([]clientv3.Cmp{clientv3.Compare(clientv3.Value("many/"), "!=", "x").WithPrefix()}, 100)
	before := movedReads()
	if !ok[*clientv3.TxnResponse](t)(c.Txn(timeout()).If(long...).Then(clientv3.OpPut("done", "")).Commit()).Succeeded {
		t.Error("the comparisons have failed")
	}
	if movedReads() == before {
		t.Error("the network thread has checked the comparisons")
	}
	spoilPrecious(t, s, false)
	long = append(long, clientv3.Compare(clientv3.Value("k/precious"), "=", preciousValue))
	if _, err := c.Txn(timeout()).If(long...).Then(clientv3.OpPut("never", "")).Commit(); status.Code(err) != codes.DataLoss {
		t.Errorf("damage behind long comparisons: %v", err)
	}
	ok[*clientv3.PutResponse](t)(c.Put(timeout(), "not stalled", ""))
}

// TestLongQueueIsReadInSteps: the oldest key of an election is found although it sorts behind thousands of keys.
func TestLongQueueIsReadInSteps(t *testing.T) {
	t.Parallel()
	_, c := etch(t)
	ok[*clientv3.PutResponse](t)(c.Put(timeout(), "many/z", ""))
	putKeys(t, c, "many/", 3000, 1)
	got := ok[*epb.LeaderResponse](t)(epb.NewElectionClient(c.ActiveConnection()).Leader(timeout(), &epb.LeaderRequest{Name: []byte("many")}))
	if string(got.Kv.Key) != "many/z" {
		t.Errorf("the leader is %s", got.Kv.Key)
	}
}
