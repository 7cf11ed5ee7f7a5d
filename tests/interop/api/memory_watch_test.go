package api

// The memory of watchers that get a whole large revision, with previous values, in one response.

import (
	"math"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"etch.test/interop/harness"
)

// TestPreviousValuesAreReadWhileSent deletes 96 MiB. A watcher that has taken only one fragment keeps none of it in the
// server's memory, and watchers with and without fragments get all of it.
func TestPreviousValuesAreReadWhileSent(t *testing.T) {
	t.Parallel()
	const keys, size = 96, 1 << 20
	s, c := harness.Etch(t)
	harness.PutKeys(t, c, "a/", keys, size)
	harness.Until(t, "the memory of the puts is free", harness.Holds(func() bool { return s.OwnMemory(t) < keys/2 }))
	watch := func(fragment bool) pb.Watch_WatchClient {
		conn := harness.OK[*grpc.ClientConn](t)(grpc.NewClient(s.Endpoint(), grpc.WithTransportCredentials(insecure.NewCredentials())))
		t.Cleanup(func() { conn.Close() })
		stream := harness.OK[pb.Watch_WatchClient](t)(pb.NewWatchClient(conn).Watch(t.Context(), grpc.MaxCallRecvMsgSize(math.MaxInt32)))
		create := &pb.WatchCreateRequest{Key: []byte("a/"), RangeEnd: []byte("a0"), PrevKv: true, Fragment: fragment}
		harness.Fine(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
		harness.OK[*pb.WatchResponse](t)(stream.Recv())
		return stream
	}
	streams := []pb.Watch_WatchClient{watch(true), watch(false)}
	before := s.OwnMemory(t)
	harness.OK[*clientv3.DeleteResponse](t)(c.Delete(harness.Timeout(), "a/", clientv3.WithPrefix()))
	for n, stream := range streams {
		got := 0
		for more := true; more; {
			response := harness.OK[*pb.WatchResponse](t)(stream.Recv())
			if n == 0 && got == 0 {
				if grown := s.OwnMemory(t) - before; grown > keys/2 {
					t.Errorf("the server has grown by %d MiB", grown)
				}
			}
			for _, event := range response.Events {
				if string(event.PrevKv.Key) != string(event.Kv.Key) || len(event.PrevKv.Value) != size {
					t.Fatalf("the event of %s has another previous value", event.Kv.Key)
				}
				got++
			}
			more = response.Fragment
		}
		if got != keys {
			t.Errorf("watcher %d got %d events", n, got)
		}
	}
}
