package interop

// A range with keys_only returns the leases of its keys, as in etcd 3.5 and 3.6. etcd 3.7.5 omits them (22209).

import (
	"fmt"
	"slices"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// changeLeases makes keys gain, change and lose their leases, and returns the last revision. No two versions tie in
// their values or revisions.
func changeLeases(t *testing.T, s *Server) (revision int64) {
	conn := dial(t, s)
	for _, id := range []int64{7, 1 << 62} {
		ok[*pb.LeaseGrantResponse](t)(pb.NewLeaseClient(conn).LeaseGrant(timeout(), grant(id, 3600)))
	}
	for i, lease := range []int64{0, 7, 7, 0, 1 << 62, 1 << 62, 0, 7} {
		request := &pb.PutRequest{Key: fmt.Append(nil, "k", i%5), Value: fmt.Append(nil, 9-i), Lease: lease}
		revision = ok[*pb.PutResponse](t)(pb.NewKVClient(conn).Put(timeout(), request)).Header.Revision
	}
	return revision
}

// keysOnlyAnswers reads the keys at each revision in several orders: alone, and in transactions with and without a write.
func keysOnlyAnswers(t *testing.T, s *Server, last int64) string {
	kv := pb.NewKVClient(dial(t, s))
	var answers []string
	note := func(q *pb.RangeRequest, r *pb.RangeResponse) {
		r.Header = nil
		answers = append(answers, text(q)+" "+text(r))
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
				note(q, ok[*pb.RangeResponse](t)(kv.Range(timeout(), q)))
			}
			for _, list := range [][]*pb.RequestOp{ops(opRange(q)), ops(opRange(q), opDel(del("missing", "")))} {
				note(q, ok[*pb.TxnResponse](t)(kv.Txn(timeout(), txn(nil, list, nil))).Responses[0].GetResponseRange())
			}
		}
	}
	return strings.Join(slices.Compact(answers), "\n")
}

func TestKeysOnlyHasLeases(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch"})
	s := c.members[0]
	last := changeLeases(t, s)
	got := keysOnlyAnswers(t, s, last)
	for _, program := range []string{oldEtcd(t, "3.5"), oldEtcd(t, "3.6"), "etcd"} {
		etcd := startServer(t, program)
		want := keysOnlyAnswers(t, etcd, changeLeases(t, etcd))
		if program == "etcd" && got == want {
			t.Error("etcd returns the leases again: remove omitLeases, and the entry in the list of differences")
		} else if program != "etcd" && got != want {
			t.Errorf("different answers\n--- %s\n%s\n--- etch\n%s", program, clip(want, got), clip(got, want))
		}
	}
	s.Stop(t, syscall.SIGTERM)
	s.Start(t)
	for name, other := range map[string]*Server{"after a restart": s, "through the proxy": startFront(t, c, "grpc-proxy", "")} {
		if again := keysOnlyAnswers(t, other, last); again != got {
			t.Errorf("%s:\n%s\nnot\n%s", name, clip(again, got), clip(got, again))
		}
	}
	if out := runWithInput(t, s, "ctl get k2 --keys-only -w fields", "", 0, ""); !strings.Contains(out, `"Lease" : 7`) {
		t.Errorf("etchctl shows no lease:\n%s", out)
	}
}
