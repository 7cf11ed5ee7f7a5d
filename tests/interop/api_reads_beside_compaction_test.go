package interop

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
)

// fillLarge writes more than etch copies to memory for a slow client.
func (s *Side) fillLarge(t testing.TB) {
	t.Helper()
	for k := range 72 {
		ok[*pb.PutResponse](t)(pb.NewKVClient(s.Conn).Put(timeout(), put(fmt.Sprint("big", k), strings.Repeat("v", 1<<20))))
	}
}

// beginList returns when the response has begun. No more than a small window of it is sent until it is received.
func (s *Side) beginList(ctx context.Context, t testing.TB, method string) grpc.ClientStream {
	t.Helper()
	conn := ok[*grpc.ClientConn](t)(grpc.NewClient(s.Endpoint(),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithStaticStreamWindowSize(64<<10)))
	t.Cleanup(func() { conn.Close() })
	list := ok[grpc.ClientStream](t)(conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true},
		"/etcdserverpb.KV/"+method, grpc.MaxCallRecvMsgSize(math.MaxInt32)))
	fine(t, list.SendMsg(rng("big", "bih")))
	_, err := list.Header()
	fine(t, err)
	return list
}

// removeLarge deletes those keys, and returns when their values have left the file.
func (s *Side) removeLarge(t testing.TB) {
	t.Helper()
	kv := pb.NewKVClient(s.Conn)
	deleted := ok[*pb.DeleteRangeResponse](t)(kv.DeleteRange(timeout(), &pb.DeleteRangeRequest{Key: []byte("big"), RangeEnd: []byte("bih")}))
	ok[*pb.CompactionResponse](t)(kv.Compact(timeout(), &pb.CompactionRequest{Revision: deleted.Header.Revision, Physical: true}))
}

func TestLargeListOutlivesCompaction(t *testing.T) {
	t.Parallel()
	newPair(t).Both(t, func(s *Side) string {
		s.fillLarge(t)
		list := s.beginList(t.Context(), t, "Range")
		s.removeLarge(t)
		// The client is busy for longer than etch keeps a root without need.
		time.Sleep(2 * time.Second)
		var r pb.RangeResponse
		err := list.RecvMsg(&r)
		return fmt.Sprint(len(r.Kvs), r.Header.GetRevision(), err)
	})
}

func TestDefragmentBesideAPausedList(t *testing.T) {
	t.Parallel()
	newPair(t).Both(t, func(s *Side) string {
		s.fillLarge(t)
		maintenance := pb.NewMaintenanceClient(s.Conn)
		// A hash commits, so that the list reads from the file.
		ok[*pb.HashResponse](t)(maintenance.Hash(timeout(), &pb.HashRequest{}))
		list := s.beginList(t.Context(), t, "Range")
		s.removeLarge(t)
		ok[*pb.DefragmentResponse](t)(maintenance.Defragment(t.Context(), &pb.DefragmentRequest{}))
		size := ok[*pb.StatusResponse](t)(maintenance.Status(timeout(), &pb.StatusRequest{})).DbSize
		var r pb.RangeResponse
		err := list.RecvMsg(&r)
		return fmt.Sprint(size < 8<<20, len(r.Kvs), err)
	})
}

func TestStalledRangeStreamLetsCompactionEnd(t *testing.T) {
	t.Parallel()
	newPair(t).Both(t, func(s *Side) string {
		s.fillLarge(t)
		list := s.beginList(t.Context(), t, "RangeStream")
		fine(t, list.RecvMsg(&pb.RangeStreamResponse{}))
		s.removeLarge(t)
		for {
			if err := list.RecvMsg(&pb.RangeStreamResponse{}); err != nil {
				return errText(err)
			}
		}
	})
}

func TestListThatBreaksOffIsNotCountedAsOK(t *testing.T) {
	t.Parallel()
	if testingEtcd() {
		t.Skip("etcd counts a response before it sends it")
	}
	s := connect(t, startServer(t, "etch"))
	handled := func(code codes.Code) string {
		return fmt.Sprintf(`grpc_server_handled_total{grpc_code=%q,grpc_method="Range",grpc_service="etcdserverpb.KV",grpc_type="unary"}`, code)
	}
	s.fillLarge(t)
	fine(t, s.beginList(t.Context(), t, "Range").RecvMsg(&pb.RangeResponse{}))
	metricIs(t, s.Server, handled(codes.OK), "1")
	ctx, cancel := context.WithCancel(t.Context())
	s.beginList(ctx, t, "Range")
	cancel()
	metricIs(t, s.Server, handled(codes.Canceled), "1")
	stalled := s.beginList(t.Context(), t, "Range")
	s.removeLarge(t)
	until(t, "the file has grown too much for the list", func() error {
		if _, values := s.families(t); values[handled(codes.OutOfRange)] == "1" {
			return nil
		}
		s.fillLarge(t)
		s.removeLarge(t)
		return errors.New("it has not failed")
	})
	if status.Code(stalled.RecvMsg(&pb.RangeResponse{})) == codes.OK {
		t.Error("a response that was counted as failed has arrived")
	}
	metricIs(t, s.Server, handled(codes.OK), "1")
}
