package api

// The table: leases.

import (
	"context"
	"fmt"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etch.test/interop/harness"
)

// keepAliveStream sends the ids on one stream and writes down the answers.
func keepAliveStream(s *harness.Side, ids ...int64) string {
	ctx, cancel := context.WithTimeout(context.Background(), harness.Patience)
	defer cancel()
	c, err := pb.NewLeaseClient(s.Conn).LeaseKeepAlive(ctx)
	if err != nil {
		return harness.ErrText(err)
	}
	out := ""
	for _, id := range ids {
		if err := c.Send(&pb.LeaseKeepAliveRequest{ID: id}); err != nil {
			return out + harness.ErrText(err)
		}
		r, err := c.Recv()
		if err != nil {
			return out + harness.ErrText(err)
		}
		out += harness.Text(r) + "\n"
	}
	c.CloseSend()
	_, err = c.Recv()
	return out + fmt.Sprint(err)
}

func keepAlive(ids ...int64) harness.Step {
	return harness.Step{Name: fmt.Sprintf("Lease/LeaseKeepAlive/%d", ids), Do: func(s *harness.Side) string { return keepAliveStream(s, ids...) }}
}

// chosen grants a lease whose id the server picks and hides the id.
func chosen(ttl int64) harness.Step {
	return harness.Step{Name: fmt.Sprintf("Lease/LeaseGrant/chosen-%d", ttl), Do: func(s *harness.Side) string {
		m, err := s.Call("Lease/LeaseGrant", harness.Grant(0, ttl))
		if err != nil {
			return harness.ErrText(err)
		}
		r := m.(*pb.LeaseGrantResponse)
		if r.ID <= 0 {
			return fmt.Sprintf("the server picked %d", r.ID)
		}
		gone, err := s.Call("Lease/LeaseRevoke", &pb.LeaseRevokeRequest{ID: r.ID})
		if err != nil {
			return harness.ErrText(err)
		}
		r.ID = 0
		return harness.Text(r) + harness.Text(gone)
	}}
}

func TestTableLease(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	list := harness.Call("list", "Lease/LeaseLeases", &pb.LeaseLeasesRequest{})
	revoke := func(id int64) harness.Step {
		return harness.Call(fmt.Sprint(id), "Lease/LeaseRevoke", &pb.LeaseRevokeRequest{ID: id})
	}
	steps := []harness.Step{list, revoke(0), revoke(5), revoke(-5), harness.TimeToLive(5, false), harness.TimeToLive(0, true), keepAlive(5), keepAlive(0, -1)}
	for _, ttl := range []int64{-1 << 63, -1, 0, 1, 2, 3, 60, 9_000_000_000, 9_000_000_001, 1<<63 - 1} {
		steps = append(steps, chosen(ttl))
	}
	// Ids on which Go's and other languages' signs and shifts differ.
	for i, id := range []int64{77, 5, 1<<63 - 1, 6, -9, -1 << 63, 1 << 40} {
		steps = append(steps, harness.Call(fmt.Sprint(id), "Lease/LeaseGrant", harness.Grant(id, 1000+int64(i))), list, harness.TimeToLive(id, true))
	}
	for _, ttl := range []int64{100, 9_000_000_001} {
		steps = append(steps, harness.Call("exists", "Lease/LeaseGrant", harness.Grant(5, ttl)))
	}
	steps = append(steps, harness.Call("short", "Lease/LeaseGrant", harness.Grant(50, 9_000_000_001)), list)
	for _, k := range []string{"c", "a", "b"} {
		steps = append(steps, harness.Call("attach", "KV/Put", &pb.PutRequest{Key: []byte(k), Lease: 5}), harness.TimeToLive(5, true))
	}
	steps = append(steps,
		harness.Call("move", "KV/Put", &pb.PutRequest{Key: []byte("b"), Lease: 6}), harness.TimeToLive(5, true), harness.TimeToLive(6, true),
		harness.Call("detach", "KV/Put", harness.Put("a", "x")), harness.TimeToLive(5, true), harness.TimeToLive(5, false),
		harness.Call("keep", "KV/Put", &pb.PutRequest{Key: []byte("c"), Value: []byte("y"), IgnoreLease: true}), harness.TimeToLive(5, true),
		harness.Call("delete", "KV/DeleteRange", harness.Del("b", "")), harness.TimeToLive(6, true),
		harness.Call("negative", "KV/Put", &pb.PutRequest{Key: []byte("n"), Lease: -9}), harness.TimeToLive(-9, true),
		keepAlive(5, 6, 77, 4, -9, 5),
		revoke(5), revoke(5), list, harness.Call("left", "KV/Range", harness.Rng("\x00", "\x00")))
	for _, k := range []string{"z", "m", "a", "q", "b"} {
		steps = append(steps, harness.Call("attach", "KV/Put", &pb.PutRequest{Key: []byte(k), Value: []byte("v"), Lease: 77}))
	}
	steps = append(steps, harness.TimeToLive(77, true), revoke(77), revoke(-9), revoke(1<<63-1),
		harness.Call("left", "KV/Range", harness.Rng("\x00", "\x00")), list,
		harness.Call("again", "Lease/LeaseGrant", harness.Grant(77, 500)), harness.TimeToLive(77, true),
		harness.WatchScript("events-of-revoke", func(w *harness.WatchStream) {
			w.Create(harness.Wreq("\x00", "\x00", 1, harness.Prev))
			w.Want(1)
			w.Drain()
		}),
		harness.Call("hash", "Maintenance/HashKV", &pb.HashKVRequest{}))
	harness.RunSteps(t, p, steps)
}

// TestShortestLease has an election timeout of an odd number of heartbeats, of which half of one does not count.
func TestShortestLease(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t, "--heartbeat-interval=200", "--election-timeout=1400")
	harness.RunSteps(t, p, []harness.Step{harness.Call("short", "Lease/LeaseGrant", harness.Grant(7, 1))})
}

// TestTableLeaseExpiry lets a lease run out: its keys go in one revision.
func TestTableLeaseExpiry(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	steps := []harness.Step{harness.Call("5s", "Lease/LeaseGrant", harness.Grant(5, 5)), harness.Call("long", "Lease/LeaseGrant", harness.Grant(6, 500))}
	for _, k := range []string{"b", "a", "c"} {
		steps = append(steps, harness.Call(k, "KV/Put", &pb.PutRequest{Key: []byte(k), Lease: 5}))
	}
	steps = append(steps,
		harness.Call("moved", "KV/Put", &pb.PutRequest{Key: []byte("c"), Lease: 6}),
		harness.Step{Name: "expires", Do: func(s *harness.Side) string {
			deadline := time.Now().Add(harness.Patience)
			for time.Now().Before(deadline) {
				m, err := s.Call("KV/Range", harness.Rng("a", "c"))
				if err == nil && m.(*pb.RangeResponse).Count == 0 {
					return "gone"
				}
				time.Sleep(100 * time.Millisecond)
			}
			return "still there"
		}},
		harness.TimeToLive(5, true), harness.TimeToLive(6, true), keepAlive(5),
		harness.Call("list", "Lease/LeaseLeases", &pb.LeaseLeasesRequest{}),
		harness.WatchScript("events", func(w *harness.WatchStream) {
			w.Create(harness.Wreq("\x00", "\x00", 1, harness.Prev))
			w.Want(1)
			w.Drain()
		}),
		harness.Call("hash", "Maintenance/HashKV", &pb.HashKVRequest{}))
	harness.RunSteps(t, p, steps)
}
