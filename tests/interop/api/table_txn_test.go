package api

// The table: Txn.

import (
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etch.test/interop/harness"
)

var results = []pb.Compare_CompareResult{pb.Compare_EQUAL, pb.Compare_GREATER, pb.Compare_LESS, pb.Compare_NOT_EQUAL}

var targets = []pb.Compare_CompareTarget{
	pb.Compare_VERSION, pb.Compare_CREATE, pb.Compare_MOD, pb.Compare_VALUE, pb.Compare_LEASE}

// compareSteps tries every result on every target, on one key and on ranges.
func compareSteps() []harness.Step {
	var steps []harness.Step
	ask := func(name string, c ...*pb.Compare) {
		steps = append(steps, harness.Call(name, "KV/Txn", harness.Txn(c, harness.Ops(harness.OpRange(harness.Rng("k03", ""))), nil)))
	}
	for _, sp := range []struct{ name, key, end string }{
		{"one", "k03", ""}, {"leased", "k02", ""}, {"missing", "nothing", ""}, {"deleted", "k04", ""},
		{"part", "k02", "k06"}, {"none", "x", "y"}, {"inverted", "k06", "k02"}, {"from", "k08", "\x00"}, {"all", "\x00", "\x00"},
	} {
		for _, result := range results {
			for _, target := range targets {
				for _, v := range []int64{0, 1, 4, 7, 19} {
					ask(fmt.Sprintf("%s-%s-%s-%d", sp.name, target, result, v), harness.Compare(sp.key, sp.end, result, target, v))
				}
			}
			ask(fmt.Sprintf("%s-value-%s", sp.name, result), harness.CompareValue(sp.key, sp.end, result, "again-k03"))
			ask(fmt.Sprintf("%s-novalue-%s", sp.name, result), harness.CompareValue(sp.key, sp.end, result, ""))
		}
	}
	ask("no-key", harness.Compare("", "", pb.Compare_EQUAL, pb.Compare_VERSION, 0))
	ask("bad-result", &pb.Compare{Key: []byte("k03"), Result: 9, TargetUnion: &pb.Compare_Version{Version: 1}})
	ask("bad-target", &pb.Compare{Key: []byte("k03"), Target: 9, TargetUnion: &pb.Compare_Version{Version: 1}})
	for _, target := range targets {
		ask("no-union-"+target.String(), &pb.Compare{Key: []byte("k03"), Target: target})
		ask("no-union-missing-"+target.String(), &pb.Compare{Key: []byte("nothing"), Target: target})
		ask("other-union-"+target.String(), &pb.Compare{Key: []byte("k03"), Target: target,
			TargetUnion: &pb.Compare_ModRevision{ModRevision: 3}})
	}
	ask("two-true", harness.Compare("k03", "", pb.Compare_EQUAL, pb.Compare_VERSION, 4), harness.Compare("k02", "", pb.Compare_GREATER, pb.Compare_MOD, 1))
	ask("one-false", harness.Compare("k03", "", pb.Compare_EQUAL, pb.Compare_VERSION, 4), harness.Compare("k02", "", pb.Compare_LESS, pb.Compare_MOD, 1))
	return steps
}

func TestTableCompare(t *testing.T) {
	t.Parallel()
	harness.RunSteps(t, harness.NewPair(t), append(seedKV(), compareSteps()...))
}

// repeat builds n puts on different keys.
func repeat(n int, prefix string) []*pb.RequestOp {
	var o []*pb.RequestOp
	for i := range n {
		o = append(o, harness.OpPut(harness.Put(fmt.Sprintf("%s%04d", prefix, i), "v")))
	}
	return o
}

func TestTableTxn(t *testing.T) {
	t.Parallel()
	yes := []*pb.Compare{harness.Compare("k03", "", pb.Compare_GREATER, pb.Compare_VERSION, 0)}
	no := []*pb.Compare{harness.Compare("k03", "", pb.Compare_EQUAL, pb.Compare_VERSION, 0)}
	at := func(r *pb.RangeRequest, rev int64) *pb.RangeRequest { r.Revision = rev; return r }
	limited := harness.Rng("k", "l")
	limited.Limit, limited.SortOrder, limited.SortTarget = 3, pb.RangeRequest_DESCEND, pb.RangeRequest_MOD
	badSort := harness.Rng("k", "l")
	badSort.SortTarget = 9
	ignore := &pb.PutRequest{Key: []byte("k02"), IgnoreValue: true, IgnoreLease: true, PrevKv: true}
	many := make([]*pb.Compare, 129)
	for i := range many {
		many[i] = yes[0]
	}
	deep := harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("deep", "1"))), nil)
	for range 30 {
		deep = harness.Txn(yes, harness.Ops(harness.OpTxn(deep)), nil)
	}
	table := []struct {
		name string
		req  *pb.TxnRequest
	}{
		{"empty", harness.Txn(nil, nil, nil)},
		{"empty-yes", harness.Txn(yes, nil, harness.Ops(harness.OpPut(harness.Put("never", "1"))))},
		{"empty-no", harness.Txn(no, harness.Ops(harness.OpPut(harness.Put("never", "1"))), nil)},
		{"put", harness.Txn(yes, harness.Ops(harness.OpPut(harness.Put("t", "1"))), nil)},
		{"put-else", harness.Txn(no, nil, harness.Ops(harness.OpPut(harness.Put("t", "2"))))},
		{"put-prev", harness.Txn(nil, harness.Ops(harness.OpPut(&pb.PutRequest{Key: []byte("t"), Value: []byte("3"), PrevKv: true})), nil)},
		{"put-range", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("t", "4")), harness.OpRange(harness.Rng("t", ""))), nil)},
		{"range-put", harness.Txn(nil, harness.Ops(harness.OpRange(harness.Rng("t", "")), harness.OpPut(harness.Put("t", "5"))), nil)},
		{"range-put-range", harness.Txn(nil, harness.Ops(harness.OpRange(harness.Rng("t", "u")), harness.OpPut(harness.Put("t", "6")), harness.OpPut(harness.Put("t2", "6")), harness.OpRange(harness.Rng("t", "u"))), nil)},
		{"ranges", harness.Txn(nil, harness.Ops(harness.OpRange(limited), harness.OpRange(harness.Rng("\x00", "\x00")), harness.OpRange(at(harness.Rng("k", "l"), 9))), nil)},
		{"range-old-rev-after-put", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("t3", "1")), harness.OpRange(at(harness.Rng("k", "l"), 9))), nil)},
		{"range-future", harness.Txn(nil, harness.Ops(harness.OpRange(at(harness.Rng("k", "l"), 9999))), nil)},
		{"range-future-else", harness.Txn(yes, nil, harness.Ops(harness.OpRange(at(harness.Rng("k", "l"), 9999))))},
		{"put-range-future", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("t4", "1")), harness.OpRange(at(harness.Rng("k", "l"), 9999))), nil)},
		{"range-next-rev", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("t5", "1")), harness.OpRange(at(harness.Rng("t", "u"), 31))), nil)},
		{"range-bad-sort", harness.Txn(nil, harness.Ops(harness.OpRange(badSort)), nil)},
		{"put-bad-sort", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("t6", "1")), harness.OpRange(badSort)), nil)},
		{"range-no-key", harness.Txn(nil, harness.Ops(harness.OpRange(harness.Rng("", "x"))), nil)},
		{"put-no-key", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("", "x"))), nil)},
		{"del-no-key", harness.Txn(nil, harness.Ops(harness.OpDel(harness.Del("", "x"))), nil)},
		{"compare-no-key", harness.Txn([]*pb.Compare{{}}, harness.Ops(harness.OpPut(harness.Put("t7", "x"))), nil)},
		{"put-ignore", harness.Txn(nil, harness.Ops(harness.OpPut(ignore)), nil)},
		{"put-ignore-missing", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("t8", "1")), harness.OpPut(&pb.PutRequest{Key: []byte("absent"), IgnoreValue: true})), nil)},
		{"put-ignore-lease-missing", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("t8", "1")), harness.OpPut(&pb.PutRequest{Key: []byte("absent"), IgnoreLease: true})), nil)},
		{"put-ignore-value-given", harness.Txn(nil, harness.Ops(harness.OpPut(&pb.PutRequest{Key: []byte("k02"), Value: []byte("x"), IgnoreValue: true})), nil)},
		{"put-ignore-lease-given", harness.Txn(nil, harness.Ops(harness.OpPut(&pb.PutRequest{Key: []byte("k02"), Lease: 7, IgnoreLease: true})), nil)},
		{"put-ignore-in-failure", harness.Txn(yes, nil, harness.Ops(harness.OpPut(&pb.PutRequest{Key: []byte("absent"), IgnoreValue: true})))},
		{"put-lease", harness.Txn(nil, harness.Ops(harness.OpPut(&pb.PutRequest{Key: []byte("tl"), Lease: 7})), nil)},
		{"put-no-lease", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("t9", "1")), harness.OpPut(&pb.PutRequest{Key: []byte("tl"), Lease: 99})), nil)},
		{"put-no-lease-else", harness.Txn(yes, harness.Ops(harness.OpPut(harness.Put("t9", "1"))), harness.Ops(harness.OpPut(&pb.PutRequest{Key: []byte("tl"), Lease: 99})))},
		{"delete", harness.Txn(nil, harness.Ops(harness.OpDel(harness.Del("t", ""))), nil)},
		{"delete-none", harness.Txn(nil, harness.Ops(harness.OpDel(harness.Del("t", ""))), nil)},
		{"delete-range-prev", harness.Txn(nil, harness.Ops(harness.OpDel(&pb.DeleteRangeRequest{Key: []byte("k08"), RangeEnd: []byte("l"), PrevKv: true})), nil)},
		{"delete-twice", harness.Txn(nil, harness.Ops(harness.OpDel(harness.Del("k01", "k03")), harness.OpDel(harness.Del("k02", "k05"))), nil)},
		{"delete-then-put", harness.Txn(nil, harness.Ops(harness.OpDel(harness.Del("k05", "")), harness.OpPut(harness.Put("k05", "1"))), nil)},
		{"put-then-delete", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("k05", "1")), harness.OpDel(harness.Del("k05", ""))), nil)},
		{"put-in-deleted-range", harness.Txn(nil, harness.Ops(harness.OpDel(harness.Del("k", "l")), harness.OpPut(harness.Put("k05", "1"))), nil)},
		{"put-at-end-of-deleted", harness.Txn(nil, harness.Ops(harness.OpDel(harness.Del("q1", "q5")), harness.OpPut(harness.Put("q5", "1"))), nil)},
		{"put-from-deleted", harness.Txn(nil, harness.Ops(harness.OpDel(harness.Del("q", "\x00")), harness.OpPut(harness.Put("q5", "1"))), nil)},
		{"put-all-deleted", harness.Txn(nil, harness.Ops(harness.OpDel(harness.Del("\x00", "\x00")), harness.OpPut(harness.Put("q5", "1"))), nil)},
		{"put-inverted-deleted", harness.Txn(nil, harness.Ops(harness.OpDel(harness.Del("q9", "q1")), harness.OpPut(harness.Put("q5", "1"))), nil)},
		{"put-twice", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("d", "1")), harness.OpPut(harness.Put("d", "2"))), nil)},
		{"put-twice-else", harness.Txn(yes, nil, harness.Ops(harness.OpPut(harness.Put("d", "1")), harness.OpPut(harness.Put("d", "2"))))},
		{"put-both-branches", harness.Txn(yes, harness.Ops(harness.OpPut(harness.Put("d", "1"))), harness.Ops(harness.OpPut(harness.Put("d", "2"))))},
		{"put-nested-dup", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("d", "1")), harness.OpTxn(harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("d", "2"))), nil))), nil)},
		{"put-nested-dup-else", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("d", "1")), harness.OpTxn(harness.Txn(nil, nil, harness.Ops(harness.OpPut(harness.Put("d", "2")))))), nil)},
		{"nested-pair", harness.Txn(nil, harness.Ops(harness.OpTxn(harness.Txn(yes, harness.Ops(harness.OpPut(harness.Put("d", "1"))), harness.Ops(harness.OpPut(harness.Put("d", "2")))))), nil)},
		{"nested-siblings", harness.Txn(nil, harness.Ops(harness.OpTxn(harness.Txn(yes, harness.Ops(harness.OpPut(harness.Put("d", "1"))), nil)), harness.OpTxn(harness.Txn(yes, harness.Ops(harness.OpPut(harness.Put("d", "1"))), nil))), nil)},
		{"nested-deletes-put", harness.Txn(nil, harness.Ops(harness.OpTxn(harness.Txn(yes, harness.Ops(harness.OpDel(harness.Del("d", "e"))), nil)), harness.OpPut(harness.Put("d", "1"))), nil)},
		{"nested-deletes-overlap", harness.Txn(nil, harness.Ops(harness.OpTxn(harness.Txn(nil, harness.Ops(harness.OpDel(harness.Del("d", "e"))), nil)), harness.OpDel(harness.Del("d", "f"))), nil)},
		{"nested-sees-before", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("n", "1")), harness.OpTxn(harness.Txn([]*pb.Compare{harness.Compare("n", "", pb.Compare_GREATER, pb.Compare_VERSION, 0)},
			harness.Ops(harness.OpPut(harness.Put("n2", "then"))), harness.Ops(harness.OpPut(harness.Put("n2", "else")))))), nil)},
		{"nested-range", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("n3", "1")), harness.OpTxn(harness.Txn(nil, harness.Ops(harness.OpRange(harness.Rng("n", "o")), harness.OpPut(harness.Put("n4", "1"))), nil)), harness.OpRange(harness.Rng("n", "o"))), nil)},
		{"nested-future", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("n5", "1")), harness.OpTxn(harness.Txn(nil, harness.Ops(harness.OpRange(at(harness.Rng("n", "o"), 9999))), nil))), nil)},
		{"nested-no-lease", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("n6", "1")), harness.OpTxn(harness.Txn(nil, harness.Ops(harness.OpPut(&pb.PutRequest{Key: []byte("x"), Lease: 99})), nil))), nil)},
		{"nested-deletes-then-put", harness.Txn(nil, harness.Ops(harness.OpTxn(harness.Txn(nil, harness.Ops(harness.OpDel(harness.Del("n", ""))), harness.Ops(harness.OpPut(harness.Put("other", ""))))), harness.OpPut(harness.Put("n", "back"))), nil)},
		{"nested-deletes-all-then-put", harness.Txn(nil, harness.Ops(harness.OpTxn(harness.Txn(nil, harness.Ops(harness.OpDel(harness.Del("\x00", "\x00"))), nil)), harness.OpPut(harness.Put("n", "back"))), nil)},
		{"put-then-nested-deletes", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("n", "on")), harness.OpTxn(harness.Txn(nil, harness.Ops(harness.OpDel(harness.Del("n", "o"))), nil))), nil)},
		{"nested-empty", harness.Txn(nil, harness.Ops(harness.OpTxn(harness.Txn(nil, nil, nil))), nil)},
		{"nested-nil", harness.Txn(nil, harness.Ops(&pb.RequestOp{Request: &pb.RequestOp_RequestTxn{}}), nil)},
		{"deep", deep},
		{"no-op", harness.Txn(nil, harness.Ops(&pb.RequestOp{}), nil)},
		{"no-op-else", harness.Txn(nil, nil, harness.Ops(&pb.RequestOp{}))},
		{"no-op-nested", harness.Txn(nil, harness.Ops(harness.OpTxn(harness.Txn(nil, harness.Ops(&pb.RequestOp{}), nil))), nil)},
		{"put-nil", harness.Txn(nil, harness.Ops(&pb.RequestOp{Request: &pb.RequestOp_RequestPut{}}), nil)},
		{"range-nil", harness.Txn(nil, harness.Ops(&pb.RequestOp{Request: &pb.RequestOp_RequestRange{}}), nil)},
		{"delete-nil", harness.Txn(nil, harness.Ops(&pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{}}), nil)},
		{"ops-128", harness.Txn(nil, repeat(128, "o"), nil)},
		{"ops-129", harness.Txn(nil, repeat(129, "o"), nil)},
		{"ops-129-else", harness.Txn(nil, nil, repeat(129, "o"))},
		{"ops-128-128", harness.Txn(yes, repeat(128, "o"), repeat(128, "o"))},
		{"compares-128", harness.Txn(many[:128], harness.Ops(harness.OpPut(harness.Put("c", "1"))), nil)},
		{"compares-129", harness.Txn(many, harness.Ops(harness.OpPut(harness.Put("c", "1"))), nil)},
		{"nested-ops-127", harness.Txn(nil, harness.Ops(harness.OpTxn(harness.Txn(nil, repeat(127, "o"), nil))), nil)},
		{"nested-ops-128", harness.Txn(nil, harness.Ops(harness.OpTxn(harness.Txn(nil, repeat(128, "o"), nil))), nil)},
		{"nested-ops-64-65", harness.Txn(nil, append(repeat(63, "o"), harness.OpTxn(harness.Txn(nil, repeat(65, "p"), nil))), nil)},
		{"nested-ops-65-65", harness.Txn(nil, append(repeat(64, "o"), harness.OpTxn(harness.Txn(nil, repeat(65, "p"), nil))), nil)},
		{"two-nested-60", harness.Txn(nil, harness.Ops(harness.OpTxn(harness.Txn(nil, repeat(60, "o"), nil)), harness.OpTxn(harness.Txn(nil, repeat(80, "p"), nil))), nil)},
	}
	p := harness.NewPair(t)
	steps := seedKV()
	all := harness.Call("all", "KV/Range", harness.Rng("\x00", "\x00"))
	for _, c := range table {
		steps = append(steps, harness.Call(c.name, "KV/Txn", c.req))
		steps = append(steps, all, harness.Call("hash", "Maintenance/HashKV", &pb.HashKVRequest{}))
	}
	steps = append(steps, harness.Call("12", "KV/Compact", harness.CompactTo(12)),
		harness.Call("range-compacted", "KV/Txn", harness.Txn(nil, harness.Ops(harness.OpRange(at(harness.Rng("k", "l"), 9))), nil)),
		harness.Call("put-range-compacted", "KV/Txn", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("tc", "1")), harness.OpRange(at(harness.Rng("k", "l"), 9))), nil)),
		harness.Call("range-compacted-else", "KV/Txn", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("tc", "2"))), harness.Ops(harness.OpRange(at(harness.Rng("k", "l"), 9))))),
		harness.Call("range-negative", "KV/Txn", harness.Txn(nil, harness.Ops(harness.OpRange(at(harness.Rng("t", "u"), -1))), nil)),
		harness.Call("nested-range-negative", "KV/Txn", harness.Txn(nil, harness.Ops(harness.OpTxn(harness.Txn(nil, harness.Ops(harness.OpRange(at(harness.Rng("t", "u"), -1))), nil))), nil)),
		harness.Call("hash", "Maintenance/HashKV", &pb.HashKVRequest{}),
		harness.WatchOnce("events", harness.Wreq("\x00", "\x00", 13, harness.Prev), 300))
	// With old rows below the compaction, what HashKV skips depends on what each
	// key is at that revision; a key deleted and put again in one is the odd one.
	gone := harness.Txn(nil, harness.Ops(harness.OpTxn(harness.Txn(nil, harness.Ops(harness.OpDel(harness.Del("\x00", "\x00"))), nil)), harness.OpPut(harness.Put("k05", "only"))), nil)
	steps = append(steps, seedKV()[1:]...)
	steps = append(steps,
		harness.Call("compact-in-the-middle", "KV/Compact", harness.CompactTo(60)),
		harness.Call("before", "Maintenance/HashKV", &pb.HashKVRequest{}),
		harness.Call("delete-all-then-put", "KV/Txn", gone),
		harness.Call("after", "Maintenance/HashKV", &pb.HashKVRequest{}),
		harness.Call("delete-all", "KV/DeleteRange", harness.Del("\x00", "\x00")),
		harness.Call("empty", "Maintenance/HashKV", &pb.HashKVRequest{}),
		harness.Call("put", "KV/Put", harness.Put("k", "again")),
		harness.Call("one", "Maintenance/HashKV", &pb.HashKVRequest{}))
	harness.RunSteps(t, p, steps)
}

// TestTableTxnLimit asks with another --max-txn-ops.
func TestTableTxnLimit(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t, "--max-txn-ops=3")
	var steps []harness.Step
	for n := 1; n <= 5; n++ {
		steps = append(steps,
			harness.Call(fmt.Sprintf("ops-%d", n), "KV/Txn", harness.Txn(nil, repeat(n, "o"), nil)),
			harness.Call(fmt.Sprintf("nested-%d", n), "KV/Txn", harness.Txn(nil, harness.Ops(harness.OpTxn(harness.Txn(nil, repeat(n, "o"), nil))), nil)))
	}
	harness.RunSteps(t, p, steps)
}
