package api

// Reads that have begun when a compaction passes their revision.

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"etch.test/interop/harness"
)

// fillLarge writes more than etch copies to memory for a slow client.
func fillLarge(s *harness.Side, t testing.TB) {
	t.Helper()
	for k := range 72 {
		harness.OK[*pb.PutResponse](t)(pb.NewKVClient(s.Conn).Put(harness.Timeout(), harness.Put(fmt.Sprint("big", k), strings.Repeat("v", 1<<20))))
	}
}

// beginList returns when the response has begun. No more than a small window of it is sent until it is received.
func beginList(s *harness.Side, ctx context.Context, t testing.TB, method string) grpc.ClientStream {
	t.Helper()
	conn := harness.OK[*grpc.ClientConn](t)(grpc.NewClient(s.Endpoint(),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithStaticStreamWindowSize(64<<10)))
	t.Cleanup(func() { conn.Close() })
	list := harness.OK[grpc.ClientStream](t)(conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true},
		"/etcdserverpb.KV/"+method, grpc.MaxCallRecvMsgSize(math.MaxInt32)))
	harness.Fine(t, list.SendMsg(harness.Rng("big", "bih")))
	_, err := list.Header()
	harness.Fine(t, err)
	return list
}

// removeLarge deletes those keys, and returns when their values have left the file.
func removeLarge(s *harness.Side, t testing.TB) {
	t.Helper()
	kv := pb.NewKVClient(s.Conn)
	deleted := harness.OK[*pb.DeleteRangeResponse](t)(kv.DeleteRange(harness.Timeout(), &pb.DeleteRangeRequest{Key: []byte("big"), RangeEnd: []byte("bih")}))
	harness.OK[*pb.CompactionResponse](t)(kv.Compact(harness.Timeout(), &pb.CompactionRequest{Revision: deleted.Header.Revision, Physical: true}))
}

func TestLargeListOutlivesCompaction(t *testing.T) {
	t.Parallel()
	harness.NewPair(t).Both(t, func(s *harness.Side) string {
		fillLarge(s, t)
		list := beginList(s, t.Context(), t, "Range")
		removeLarge(s, t)
		// The client is busy for longer than etch keeps a root without need.
		time.Sleep(2 * time.Second)
		var r pb.RangeResponse
		err := list.RecvMsg(&r)
		return fmt.Sprint(len(r.Kvs), r.Header.GetRevision(), err)
	})
}

func TestDefragmentBesideAPausedList(t *testing.T) {
	t.Parallel()
	harness.NewPair(t).Both(t, func(s *harness.Side) string {
		fillLarge(s, t)
		maintenance := pb.NewMaintenanceClient(s.Conn)
		// A hash commits, so that the list reads from the file.
		harness.OK[*pb.HashResponse](t)(maintenance.Hash(harness.Timeout(), &pb.HashRequest{}))
		list := beginList(s, t.Context(), t, "Range")
		removeLarge(s, t)
		harness.OK[*pb.DefragmentResponse](t)(maintenance.Defragment(t.Context(), &pb.DefragmentRequest{}))
		size := harness.OK[*pb.StatusResponse](t)(maintenance.Status(harness.Timeout(), &pb.StatusRequest{})).DbSize
		var r pb.RangeResponse
		err := list.RecvMsg(&r)
		return fmt.Sprint(size < 8<<20, len(r.Kvs), err)
	})
}

func TestStalledRangeStreamLetsCompactionEnd(t *testing.T) {
	t.Parallel()
	harness.NewPair(t).Both(t, func(s *harness.Side) string {
		fillLarge(s, t)
		list := beginList(s, t.Context(), t, "RangeStream")
		harness.Fine(t, list.RecvMsg(&pb.RangeStreamResponse{}))
		removeLarge(s, t)
		for {
			if err := list.RecvMsg(&pb.RangeStreamResponse{}); err != nil {
				return harness.ErrText(err)
			}
		}
	})
}

func TestListThatBreaksOffIsNotCountedAsOK(t *testing.T) {
	t.Parallel()
	if harness.TestingEtcd() {
		t.Skip("etcd counts a response before it sends it")
	}
	s := harness.Connect(t, harness.StartServer(t, "etch"))
	handled := func(code codes.Code) string {
		return fmt.Sprintf(`grpc_server_handled_total{grpc_code=%q,grpc_method="Range",grpc_service="etcdserverpb.KV",grpc_type="unary"}`, code)
	}
	fillLarge(s, t)
	harness.Fine(t, beginList(s, t.Context(), t, "Range").RecvMsg(&pb.RangeResponse{}))
	harness.MetricIs(t, s.Server, handled(codes.OK), "1")
	ctx, cancel := context.WithCancel(t.Context())
	beginList(s, ctx, t, "Range")
	cancel()
	harness.MetricIs(t, s.Server, handled(codes.Canceled), "1")
	stalled := beginList(s, t.Context(), t, "Range")
	removeLarge(s, t)
	harness.Until(t, "the file has grown too much for the list", func() error {
		if _, values := s.Families(t); values[handled(codes.OutOfRange)] == "1" {
			return nil
		}
		fillLarge(s, t)
		removeLarge(s, t)
		return errors.New("it has not failed")
	})
	if status.Code(stalled.RecvMsg(&pb.RangeResponse{})) == codes.OK {
		t.Error("a response that was counted as failed has arrived")
	}
	harness.MetricIs(t, s.Server, handled(codes.OK), "1")
}
