package harness

// etcd answers two kinds of ranges wrongly, but has another spelling for each, which it answers rightly. In a
// comparison, etcd gets that spelling, and etch gets the original.

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// IsEtcd says whether a server of etcd answers on this side.
func (s *Side) IsEtcd() bool { return s.Program != "etch" || TestingEtcd() }

// LacksDirection says whether a range has a sort target, but no order. etcd applies the limit before it sorts such a range.
func LacksDirection(r *pb.RangeRequest) bool {
	return r.GetSortTarget() != pb.RangeRequest_KEY && r.GetSortOrder() == pb.RangeRequest_NONE
}

// spelledOut returns a request that means the same, and that etcd answers as its API says. The original stays as it is.
func spelledOut(req proto.Message) proto.Message {
	switch r := req.(type) {
	case *pb.RangeRequest:
		if LacksDirection(r) {
			r = proto.CloneOf(r)
			r.SortOrder = pb.RangeRequest_ASCEND
			return r
		}
	case *pb.TxnRequest:
		// etcd takes a negative revision in a transaction for a compacted one.
		if slices.ContainsFunc(rangesOf(r), func(r *pb.RangeRequest) bool { return LacksDirection(r) || r.Revision < 0 }) {
			r = proto.CloneOf(r)
			for _, one := range rangesOf(r) {
				one.Revision = max(one.Revision, 0)
				if LacksDirection(one) {
					one.SortOrder = pb.RangeRequest_ASCEND
				}
			}
			return r
		}
	}
	return req
}

func rangesOf(txn *pb.TxnRequest) (all []*pb.RangeRequest) {
	for _, op := range slices.Concat(txn.GetSuccess(), txn.GetFailure()) {
		if r := op.GetRequestRange(); r != nil {
			all = append(all, r)
		}
		if nested := op.GetRequestTxn(); nested != nil {
			all = append(all, rangesOf(nested)...)
		}
	}
	return all
}
