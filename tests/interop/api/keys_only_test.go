package api

// A range with keys_only returns the leases of its keys, as in etcd 3.5 and 3.6. etcd 3.7.5 omits them (etcd issue 22209).

import (
	"fmt"
	"slices"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"etch.test/interop/harness"
)

// changeLeases makes keys gain, change and lose their leases, and returns the last revision. No two versions tie in
// their values or revisions.
func changeLeases(t *testing.T, s *harness.Server) (revision int64) {
	conn := harness.Dial(t, s)
	for _, id := range []int64{7, 1 << 62} {
		harness.OK[*pb.LeaseGrantResponse](t)(pb.NewLeaseClient(conn).LeaseGrant(harness.Timeout(), harness.Grant(id, 3600)))
	}
	for i, lease := range []int64{0, 7, 7, 0, 1 << 62, 1 << 62, 0, 7} {
		request := &pb.PutRequest{Key: fmt.Append(nil, "k", i%5), Value: fmt.Append(nil, 9-i), Lease: lease}
		revision = harness.OK[*pb.PutResponse](t)(pb.NewKVClient(conn).Put(harness.Timeout(), request)).Header.Revision
	}
	return revision
}

// keysOnlyAnswers reads the keys at each revision in several orders: alone, and in transactions with and without a write.
func keysOnlyAnswers(t *testing.T, s *harness.Server, last int64) string {
	kv := pb.NewKVClient(harness.Dial(t, s))
	var answers []string
	note := func(q *pb.RangeRequest, r *pb.RangeResponse) {
		r.Header = nil
		answers = append(answers, harness.Text(q)+" "+harness.Text(r))
	}
	for revision := range last + 1 {
		for _, shape := range []*pb.RangeRequest{
			{},
			{RangeEnd: []byte("l")},
			{RangeEnd: []byte("l"), Limit: 2, Serializable: true},
			{RangeEnd: []byte("l"), Limit: 3, SortOrder: pb.RangeRequest_DESCEND, SortTarget: pb.RangeRequest_MOD},
			{RangeEnd: []byte("l"), SortOrder: pb.RangeRequest_ASCEND, SortTarget: pb.RangeRequest_VALUE},
			{RangeEnd: []byte("l"), MinModRevision: 4},
		} {
			q := proto.CloneOf(shape)
			q.Key, q.Revision, q.KeysOnly = []byte("k1"), revision, true
			// The proxy caches the second answer to a serializable read, and serves the third from its cache.
			for range 3 {
				note(q, harness.OK[*pb.RangeResponse](t)(kv.Range(harness.Timeout(), q)))
			}
			for _, list := range [][]*pb.RequestOp{harness.Ops(harness.OpRange(q)), harness.Ops(harness.OpRange(q), harness.OpDel(harness.Del("missing", "")))} {
				note(q, harness.OK[*pb.TxnResponse](t)(kv.Txn(harness.Timeout(), harness.Txn(nil, list, nil))).Responses[0].GetResponseRange())
			}
		}
	}
	return strings.Join(slices.Compact(answers), "\n")
}

func TestKeysOnlyHasLeases(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch"})
	s := c.Members[0]
	last := changeLeases(t, s)
	got := keysOnlyAnswers(t, s, last)
	for _, program := range []string{harness.OldEtcd(t, "3.5"), harness.OldEtcd(t, "3.6"), "etcd"} {
		etcd := harness.StartServer(t, program)
		want := keysOnlyAnswers(t, etcd, changeLeases(t, etcd))
		if program == "etcd" && got == want {
			t.Error("etcd returns the leases again: remove omitLeases, and the entry in the list of differences")
		} else if program != "etcd" && got != want {
			t.Errorf("different answers\n--- %s\n%s\n--- etch\n%s", program, harness.Clip(want, got), harness.Clip(got, want))
		}
	}
	s.Stop(t, syscall.SIGTERM)
	s.Start(t)
	for name, other := range map[string]*harness.Server{"after a restart": s, "through the proxy": startFront(t, c, "grpc-proxy", "")} {
		if again := keysOnlyAnswers(t, other, last); again != got {
			t.Errorf("%s:\n%s\nnot\n%s", name, harness.Clip(again, got), harness.Clip(got, again))
		}
	}
	if out := harness.RunWithInput(t, s, "ctl get k2 --keys-only -w fields", "", 0, ""); !strings.Contains(out, `"Lease" : 7`) {
		t.Errorf("etchctl shows no lease:\n%s", out)
	}
}
