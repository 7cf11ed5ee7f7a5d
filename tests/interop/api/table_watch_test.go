package api

// The table: Watch.

import (
	"fmt"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"etch.test/interop/harness"
)

func withID(id int64) func(*pb.WatchCreateRequest) {
	return func(r *pb.WatchCreateRequest) { r.WatchId = id }
}

func fragment(r *pb.WatchCreateRequest) { r.Fragment = true }
func notify(r *pb.WatchCreateRequest)   { r.ProgressNotify = true }
func noPut(r *pb.WatchCreateRequest) {
	r.Filters = append(r.Filters, pb.WatchCreateRequest_NOPUT)
}
func noDelete(r *pb.WatchCreateRequest) {
	r.Filters = append(r.Filters, pb.WatchCreateRequest_NODELETE)
}
func badFilter(r *pb.WatchCreateRequest) { r.Filters = append(r.Filters, 7) }

// watchHistory asks for the past of the seeded store, in every way.
func watchHistory() []harness.Step {
	var steps []harness.Step
	shapes := []struct {
		name string
		f    func(*pb.WatchCreateRequest)
	}{
		{"plain", func(*pb.WatchCreateRequest) {}}, {"prev", harness.Prev}, {"fragment", fragment}, {"no-put", noPut},
		{"no-delete", noDelete}, {"nothing", func(r *pb.WatchCreateRequest) { noPut(r); noDelete(r) }},
		{"bad-filter", badFilter}, {"double-filter", func(r *pb.WatchCreateRequest) { noPut(r); noPut(r) }},
	}
	for _, sp := range spans {
		for _, start := range []int64{1, 2, 19} {
			for _, sh := range shapes {
				if start != 2 && sh.name != "plain" {
					continue
				}
				r := harness.Wreq(sp.key, sp.end, start, sh.f)
				steps = append(steps, harness.WatchScript(fmt.Sprintf("past-%s-%d-%s", sp.name, start, sh.name), func(w *harness.WatchStream) {
					w.Create(r)
					if w.Want(1); !strings.Contains(w.Out.String(), `"canceled":true`) {
						w.Drain()
					}
				}))
			}
		}
	}
	return steps
}

func TestTableWatchHistory(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	harness.RunSteps(t, p, append(seedKV(), watchHistory()...))
}

func TestTableWatchCreate(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	const soon = 150 * time.Millisecond
	one := func(name string, r *pb.WatchCreateRequest, n int) harness.Step { return harness.WatchOnce(name, r, n) }
	steps := append(seedKV(),
		one("live", harness.Wreq("w", "", 0), 1),
		one("negative", harness.Wreq("w", "", -1), 1),
		one("very-negative", harness.Wreq("w", "", -1<<63), 1),
		one("inverted", harness.Wreq("z", "a", 0), 1),
		one("same", harness.Wreq("a", "a", 0), 1),
		one("no-key", harness.Wreq("", "", 0), 1),
		harness.WatchScript("no-key-end", func(w *harness.WatchStream) { w.Create(harness.Wreq("", "b", 2)); w.Want(1); w.Drain() }),
		one("future", harness.Wreq("a", "", 1000), 1),
		one("far-future", harness.Wreq("a", "", 1<<63-1), 1),
		one("id", harness.Wreq("a", "", 0, withID(42)), 1),
		one("id-negative", harness.Wreq("a", "", 0, withID(-7)), 1),
		one("id-minus-one", harness.Wreq("a", "", 0, withID(-1)), 1),
		one("id-max", harness.Wreq("a", "", 0, withID(1<<63-1)), 1),
		harness.WatchScript("empty-request", func(w *harness.WatchStream) { w.Send(&pb.WatchRequest{}); w.Quiet(soon) }),
		harness.WatchScript("nil-create", func(w *harness.WatchStream) {
			w.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{}})
			w.Want(1)
		}),
		harness.WatchScript("nil-cancel", func(w *harness.WatchStream) {
			w.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{}})
			w.Quiet(soon)
		}),
		harness.WatchScript("ids-in-turn", func(w *harness.WatchStream) {
			for range 3 {
				w.Create(harness.Wreq("a", "", 0))
				w.Want(1)
			}
			w.Create(harness.Wreq("a", "", 0, withID(4)))
			w.Want(1)
			for range 3 {
				w.Create(harness.Wreq("a", "", 0))
				w.Want(1)
			}
		}),
		harness.WatchScript("duplicate-id", func(w *harness.WatchStream) {
			w.Create(harness.Wreq("a", "", 0, withID(9)))
			w.Want(1)
			w.Create(harness.Wreq("b", "", 0, withID(9)))
			w.Want(1)
			w.Quiet(soon)
			w.CancelID(9)
			w.Want(1)
			w.Create(harness.Wreq("b", "", 0, withID(9)))
			w.Want(1)
		}),
		harness.WatchScript("cancel", func(w *harness.WatchStream) {
			w.Create(harness.Wreq("a", "", 0))
			w.Want(1)
			w.CancelID(0)
			w.Want(1)
			w.CancelID(0)
			w.CancelID(55)
			w.CancelID(-1)
			w.Quiet(soon)
			w.Do("KV/Put", harness.Put("a", "after the cancel"))
			w.Quiet(soon)
		}),
		harness.WatchScript("progress-of-nothing", func(w *harness.WatchStream) { w.Progress(); w.Quiet(soon) }),
		harness.WatchScript("progress", func(w *harness.WatchStream) {
			w.Create(harness.Wreq("a", "", 0))
			w.Want(1)
			w.Progress()
			w.Want(1)
			w.Do("KV/Put", harness.Put("unwatched", "1"))
			w.Progress()
			w.Want(1)
		}),
		harness.WatchScript("progress-of-future", func(w *harness.WatchStream) {
			w.Create(harness.Wreq("a", "", 9000))
			w.Want(1)
			w.Progress()
			w.Quiet(soon)
		}),
		harness.WatchScript("close-send", func(w *harness.WatchStream) {
			w.Create(harness.Wreq("a", "", 0))
			w.Want(1)
			w.C.CloseSend()
			w.Quiet(soon)
		}),
		harness.Call("to-15", "KV/Compact", harness.CompactTo(15)),
		one("compacted", harness.Wreq("k", "l", 3), 2),
		one("compacted-below", harness.Wreq("k", "l", 14), 2),
		harness.WatchScript("at-compacted", func(w *harness.WatchStream) { w.Create(harness.Wreq("k", "l", 15)); w.Want(1); w.Drain() }),
		harness.WatchScript("at-compacted-prev", func(w *harness.WatchStream) { w.Create(harness.Wreq("k", "l", 15, harness.Prev)); w.Want(1); w.Drain() }),
		harness.WatchScript("above-compacted", func(w *harness.WatchStream) { w.Create(harness.Wreq("k", "l", 16, harness.Prev)); w.Want(1); w.Drain() }),
		harness.WatchScript("compacted-among-others", func(w *harness.WatchStream) {
			w.Create(harness.Wreq("k", "l", 20, withID(3)))
			w.Want(1)
			w.Drain()
			w.Create(harness.Wreq("k", "l", 2, withID(5)))
			w.Want(2)
			w.Create(harness.Wreq("k", "l", 0, withID(5)))
			w.Want(1)
		}),
	)
	harness.RunSteps(t, p, steps)
}

func TestTableWatchLive(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	const soon = 150 * time.Millisecond
	many := harness.Txn(nil, append(repeat(100, "t"), harness.OpDel(harness.Del("x", "y"))), nil)
	live := func(name string, n int, r *pb.WatchCreateRequest) harness.Step {
		return harness.WatchScript("live-"+name, func(w *harness.WatchStream) {
			w.Create(r)
			w.Want(1)
			for i, c := range []struct {
				rpc string
				req proto.Message
			}{
				{"KV/Put", harness.Put("a", "1")}, {"KV/Put", harness.Put("a", "2")}, {"KV/Put", harness.Put("b", "1")}, {"KV/DeleteRange", harness.Del("a", "")},
				{"KV/DeleteRange", harness.Del("a", "")}, {"KV/Put", harness.Put("a", "3")}, {"KV/Txn", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("a", "4")), harness.OpPut(harness.Put("aa", "1")), harness.OpDel(harness.Del("b", ""))), nil)},
				{"KV/DeleteRange", harness.Del("a", "b")}, {"KV/Txn", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("b", "5")), harness.OpTxn(harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("a", "5"))), nil))), nil)},
				{"KV/DeleteRange", harness.Del("a", "c")},
			} {
				fmt.Fprintf(&w.Out, "%d ", i)
				w.Do(c.rpc, c.req)
			}
			w.Want(n)
		})
	}
	steps := []harness.Step{
		live("one", 8, harness.Wreq("a", "", 0)),
		live("one-prev", 8, harness.Wreq("a", "", 0, harness.Prev)),
		live("prefix", 10, harness.Wreq("a", "b", 0, harness.Prev)),
		live("all", 14, harness.Wreq("\x00", "\x00", 0, harness.Prev)),
		live("from", 4, harness.Wreq("b", "\x00", 0)),
		live("no-put", 4, harness.Wreq("a", "b", 0, noPut)),
		live("no-delete", 6, harness.Wreq("a", "b", 0, noDelete, harness.Prev)),
		live("notify", 8, harness.Wreq("a", "", 0, notify)),
		harness.WatchScript("a-big-revision-stays-whole", func(w *harness.WatchStream) {
			w.Create(harness.Wreq("t", "u", 0))
			w.Want(1)
			w.Do("KV/Txn", many)
			w.Want(100)
		}),
		harness.WatchScript("three-watches", func(w *harness.WatchStream) {
			for i, r := range []*pb.WatchCreateRequest{harness.Wreq("a", "", 0), harness.Wreq("a", "b", 0), harness.Wreq("b", "", 0)} {
				r.WatchId = int64(10 + i)
				w.Create(r)
				w.Want(1)
			}
			w.Do("KV/Put", harness.Put("b", "x"))
			w.Want(1)
			w.Do("KV/Put", harness.Put("aa", "x"))
			w.Want(1)
			w.CancelID(11)
			w.Want(1)
			w.Do("KV/Put", harness.Put("a", "x"))
			w.Want(1)
		}),
		harness.WatchScript("lease", func(w *harness.WatchStream) {
			w.Create(harness.Wreq("l", "m", 0, harness.Prev))
			w.Want(1)
			w.Do("Lease/LeaseGrant", harness.Grant(31, 600))
			for _, k := range []string{"l2", "l1", "l3"} {
				w.Do("KV/Put", &pb.PutRequest{Key: []byte(k), Lease: 31})
			}
			w.Do("Lease/LeaseRevoke", &pb.LeaseRevokeRequest{ID: 31})
			w.Want(6)
		}),
		harness.WatchScript("becomes-present", func(w *harness.WatchStream) {
			// The store is asked where it is, and the watch starts two ahead.
			m, err := w.Side.Call("KV/Range", harness.Rng("a", ""))
			if err != nil {
				w.Out.WriteString(harness.ErrText(err))
				return
			}
			rev := m.(*pb.RangeResponse).Header.Revision
			w.Create(harness.Wreq("f", "", rev+3))
			w.Want(1)
			for i := range 4 {
				w.Do("KV/Put", harness.Put("f", fmt.Sprint(i)))
			}
			w.Want(2)
			w.Quiet(soon)
		}),
		harness.WatchScript("compaction-passes-by", func(w *harness.WatchStream) {
			w.Create(harness.Wreq("a", "", 0))
			w.Want(1)
			w.Do("KV/Put", harness.Put("a", "before"))
			w.Want(1)
			m, _ := w.Side.Call("KV/Range", harness.Rng("a", ""))
			w.Do("KV/Compact", harness.CompactTo(m.(*pb.RangeResponse).Header.Revision))
			w.Do("KV/Put", harness.Put("a", "after"))
			w.Want(1)
		}),
	}
	harness.RunSteps(t, p, steps)
}

// TestTableWatchFragment has events that together pass the size of a message.
func TestTableWatchFragment(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t, "--max-request-bytes=20000")
	var steps []harness.Step
	for i := range 80 {
		steps = append(steps, harness.Call("fill", "KV/Put", harness.Put(fmt.Sprintf("f%02d", i), strings.Repeat("x", 15000))))
	}
	read := func(name string, r *pb.WatchCreateRequest) harness.Step {
		return harness.Step{Name: "Watch/" + name, Do: func(s *harness.Side) string {
			out := fragments(s, r, 80)
			// etcd does not fragment events that are ready before it has sent the watch's first response.
			harness.RetryEtcd(t, s.Program, func() string {
				return harness.ReasonIf(strings.Contains(out, "a message of"), "events from history are not fragmented")
			}, func() { out = fragments(s, r, 80) })
			return out
		}}
	}
	steps = append(steps,
		read("fragments", harness.Wreq("f", "g", 2, fragment)),
		read("whole", harness.Wreq("f", "g", 2)),
		read("fragments-prev", harness.Wreq("f", "g", 2, fragment, harness.Prev)))
	harness.RunSteps(t, p, steps)
}

// fragments reads n events and checks the fragment flags: how the events are
// cut must be sound, and with fragments no message may pass the bound.
func fragments(s *harness.Side, r *pb.WatchCreateRequest, n int) string {
	c, err := pb.NewWatchClient(s.Conn).Watch(harness.Timeout())
	if err != nil {
		return harness.ErrText(err)
	}
	c.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}})
	out, cut, open := "", 0, false
	for got := 0; got < n; {
		m, err := c.Recv()
		if err != nil {
			return out + harness.ErrText(err)
		}
		if size := proto.Size(m); r.Fragment && size > 20000+512*1024+16000 {
			out += fmt.Sprintf("a message of %d bytes\n", size)
		}
		if m.Fragment {
			cut++
		}
		open = m.Fragment
		for _, e := range m.Events {
			out += fmt.Sprintf("%s %d\n", e.Kv.Key, e.Kv.ModRevision)
			got++
		}
	}
	return fmt.Sprintf("%s cut=%v open=%v", out, cut > 0, open)
}

// TestTableWatchHeaders catches up on two events with many changes of other keys
// between them. Some clients resume after the revision in a header.
func TestTableWatchHeaders(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	others := &pb.TxnRequest{}
	for i := range 125 {
		request := &pb.RequestOp_RequestPut{RequestPut: harness.Put(fmt.Sprint("other", i), "")}
		others.Success = append(others.Success, &pb.RequestOp{Request: request})
	}
	steps := []harness.Step{harness.Call("first", "KV/Put", harness.Put("a1", ""))}
	for range 48 {
		steps = append(steps, harness.Call("others", "KV/Txn", others))
	}
	steps = append(steps, harness.Call("second", "KV/Put", harness.Put("a2", "")), harness.Call("others", "KV/Txn", others))
	harness.RunSteps(t, p, append(steps, harness.Step{Name: "Watch/headers", Do: func(s *harness.Side) string {
		c, err := pb.NewWatchClient(s.Conn).Watch(harness.Timeout())
		if err != nil {
			return harness.ErrText(err)
		}
		c.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: harness.Wreq("a", "b", 1)}})
		out, header := "", int64(0)
		for got := 0; got < 2; {
			m, err := c.Recv()
			if err != nil {
				return out + harness.ErrText(err)
			}
			for _, e := range m.Events {
				out += fmt.Sprintf("%s is after the previous header: %v\n", e.Kv.Key, e.Kv.ModRevision > header)
				got++
			}
			if !m.Created {
				header = m.Header.Revision
			}
		}
		return fmt.Sprint(out, "last header: ", header)
	}}))
}

// TestTableWatchNotify waits for the progress that comes by itself.
func TestTableWatchNotify(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t, "--watch-progress-notify-interval=300ms")
	// The next notification can come at any time, so these scripts expect no silence at their end.
	endless := func(name string, script func(*harness.WatchStream)) harness.Step {
		return harness.Step{Name: "Watch/" + name, Do: func(s *harness.Side) string {
			w := s.OpenWatch()
			defer w.Cancel()
			script(w)
			return w.Out.String()
		}}
	}
	steps := []harness.Step{
		harness.Call("put", "KV/Put", harness.Put("a", "1")),
		endless("notified", func(w *harness.WatchStream) {
			w.Create(harness.Wreq("a", "", 0, notify))
			w.Want(3)
		}),
		endless("only-who-asked", func(w *harness.WatchStream) {
			w.Create(harness.Wreq("a", "", 0, withID(1)))
			w.Create(harness.Wreq("a", "", 0, withID(2), notify))
			w.Want(4)
		}),
		harness.WatchScript("not-asked", func(w *harness.WatchStream) {
			w.Create(harness.Wreq("a", "", 0))
			w.Want(1)
			w.Quiet(time.Second)
		}),
	}
	harness.RunSteps(t, p, steps)
}
