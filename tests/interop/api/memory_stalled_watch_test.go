package api

// The memory of watch streams whose clients stop reading.

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"etch.test/interop/harness"
)

// freezableConn reads nothing while isFrozen is set, until thawed is closed, like the socket of a stopped process.
type freezableConn struct {
	net.Conn
	isFrozen *atomic.Bool
	thawed   chan struct{}
}

func (c freezableConn) Read(p []byte) (int, error) {
	if c.isFrozen.Load() {
		<-c.thawed
	}
	return c.Conn.Read(p)
}

// stallWatch creates a watcher for a key on a connection of its own, and reads nothing until resume is called. A frozen
// client has a large window and leaves its socket unread. Any other client reads its socket, but opens no window.
func stallWatch(t *testing.T, s *harness.Server, key string, isFrozen bool) (resume func() pb.Watch_WatchClient) {
	t.Helper()
	socket := freezableConn{isFrozen: &atomic.Bool{}, thawed: make(chan struct{})}
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		var err error
		socket.Conn, err = (&net.Dialer{}).DialContext(ctx, "tcp", address)
		return socket, err
	}
	window := int32(64 << 10)
	if isFrozen {
		window = 64 << 20
	}
	conn := harness.OK[*grpc.ClientConn](t)(grpc.NewClient(s.Endpoint(), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(dial), grpc.WithStaticStreamWindowSize(window), grpc.WithStaticConnWindowSize(window)))
	thaw := func() {
		if socket.isFrozen.Swap(false) {
			close(socket.thawed)
		}
	}
	t.Cleanup(func() { thaw(); conn.Close() })
	stream := harness.OK[pb.Watch_WatchClient](t)(pb.NewWatchClient(conn).Watch(t.Context()))
	harness.Fine(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: harness.Wreq(key, "", 0)}}))
	harness.OK[*pb.WatchResponse](t)(stream.Recv())
	socket.isFrozen.Store(isFrozen)
	return func() pb.Watch_WatchClient { thaw(); return stream }
}

// putSparsely puts a key, with 256 KiB of other writes after each put, and then compacts. Each of the key's events is
// therefore in another chunk of the member's arena.
func putSparsely(t *testing.T, c *clientv3.Client, key, value string, puts int) {
	t.Helper()
	filler := strings.Repeat("f", 32<<10)
	for n := range puts {
		ops := []clientv3.Op{clientv3.OpPut(key, value)}
		for other := range 8 {
			ops = append(ops, clientv3.OpPut(fmt.Sprint("other/", other), filler))
		}
		response := harness.OK[*clientv3.TxnResponse](t)(c.Txn(harness.Timeout()).Then(ops...).Commit())
		if (puts-1-n)%100 == 0 {
			harness.OK[*clientv3.CompactResponse](t)(c.Compact(harness.Timeout(), response.Header.Revision, clientv3.WithCompactPhysical()))
		}
	}
}

// TestStalledWatchersCostLittleMemory stalls one client after the other, each with a small share of the writes, on a
// member with 256 MiB. In the end, each client gets the events that its queue holds, although they are compacted.
func TestStalledWatchersCostLittleMemory(t *testing.T) {
	harness.SkipUnlessNightly(t, "it writes 800 MB")
	t.Parallel()
	// The aim is 4 MiB beyond the events, of which a stream holds up to 3 MiB. The rest allows for the allocator.
	const streamMiBMax = 8
	// The queue holds 128 such events, and the send buffers at least 32.
	const queuedMin = 160
	for name, row := range map[string]struct {
		clients, puts, size int
		isFrozen            bool
	}{
		"closed window": {clients: 8, puts: 180, size: 8000},
		// The kernel's buffers take the first megabytes.
		"frozen client": {clients: 3, puts: 550, size: 16000, isFrozen: true},
	} {
		t.Run(name, func(t *testing.T) {
			s := harness.NewServer(t, "etch", "--unsafe-no-fsync", "--snapshot-count=100", "--max-wals=1")
			s.Dir, s.Wrapper = harness.NewVolume(t, 128)+"/data", harness.NewMemoryCgroup(t, 256).Wrapper()
			s.Start(t)
			c, value := harness.NewClient(t, s), strings.Repeat("v", row.size)
			putSparsely(t, c, "unwatched", value, 100)
			before := s.OwnMemory(t)
			var stalled []func() pb.Watch_WatchClient
			for n := range row.clients {
				stalled = append(stalled, stallWatch(t, s, fmt.Sprint("watched/", n), row.isFrozen))
				putSparsely(t, c, fmt.Sprint("watched/", n), value, row.puts)
			}
			harness.Until(t, "the memory of the writes is free", func() error {
				if grown := s.OwnMemory(t) - before; grown > row.clients*streamMiBMax {
					return fmt.Errorf("%d streams cost %d MiB", row.clients, grown)
				}
				return nil
			})
			t.Logf("%d MiB before, %d MiB with %d streams", before, s.OwnMemory(t), row.clients)
			for n, resume := range stalled {
				got := countQueuedEvents(t, resume(), value, row.puts)
				t.Logf("client %d got %d events", n, got)
				if got < queuedMin {
					t.Errorf("client %d was canceled after %d events", n, got)
				}
			}
		})
	}
}

// countQueuedEvents reads the versions of one key, up to the last version or the watcher's cancellation.
func countQueuedEvents(t *testing.T, stream pb.Watch_WatchClient, value string, puts int) (got int) {
	t.Helper()
	for got < puts {
		response := harness.OK[*pb.WatchResponse](t)(stream.Recv())
		if response.Canceled {
			break
		}
		for _, event := range response.Events {
			if got++; event.Kv.Version != int64(got) || string(event.Kv.Value) != value {
				t.Fatalf("event %d has version %d and %d bytes", got, event.Kv.Version, len(event.Kv.Value))
			}
		}
	}
	return got
}
