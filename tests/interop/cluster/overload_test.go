package cluster

// What waits during an overload, and in which order. TestOverload in the package load has the figures.

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"etch.test/interop/harness"
)

// waitingWrites is a leader with one network thread, whose only follower is frozen.
type waitingWrites struct {
	leader, follower *harness.Server
	busy, other      *clientv3.Client
	running          sync.WaitGroup
}

// A member lets 1 MiB of writes into its log at first, and then two writes a second.
const largeWrites, largeWriteBytes = 400, 12_000

func freezeWrites(t *testing.T) *waitingWrites {
	c := harness.NewCluster(t, []string{"etch", "etch"}, "--threads=1")
	// The first member leads, and then outlasts the frozen follower.
	c.Members[0].Own = append(c.Members[0].Own, "--election-timeout=40000")
	c.Start(t)
	c.Lead(t, 0)
	w := &waitingWrites{leader: c.Members[0], follower: c.Members[1], busy: c.ClientExcept(t, 1), other: c.ClientExcept(t, 1)}
	harness.PutAll(t, w.busy, "ready=")
	w.follower.Pause(t)
	return w
}

// begin makes concurrent calls, and returns when the leader has received them.
func (w *waitingWrites) begin(t *testing.T, calls int, call func(i int)) {
	want := w.leader.MetricSum(t, "grpc_server_started_total") + float64(calls)
	for i := range calls {
		w.running.Go(func() { call(i) })
	}
	harness.Until(t, "the calls have arrived", harness.Holds(func() bool { return w.leader.MetricSum(t, "grpc_server_started_total") >= want }))
}

func TestWaitingWritesKeepTheOrderOfTheirConnection(t *testing.T) {
	t.Parallel()
	w := freezeWrites(t)
	put := func(calls int, client *clientv3.Client, size int) []int64 {
		revisions := make([]int64, calls)
		w.begin(t, calls, func(i int) {
			if response, err := client.Put(t.Context(), "key", strings.Repeat("v", size)); err != nil {
				t.Errorf("a put of a backlog that drains in time: %v", err)
			} else {
				revisions[i] = response.Header.Revision
			}
		})
		return revisions
	}
	crowd, large, small := put(largeWrites, w.busy, largeWriteBytes), put(1, w.busy, largeWriteBytes), put(1, w.busy, 1)
	other := put(1, w.other, 1)
	harness.Fine(t, w.follower.Cmd.Process.Signal(syscall.SIGCONT))
	w.running.Wait()
	// The other client's write passes, and the writes of one connection keep their order.
	if revisions := []int64{other[0], slices.Max(crowd), large[0], small[0]}; !slices.IsSorted(revisions) {
		t.Errorf("the revisions are %v", revisions)
	}
}

func TestWaitingWritesOfCallersWhoHaveLeftAreNotStored(t *testing.T) {
	t.Parallel()
	w := freezeWrites(t)
	ctx, giveUp := context.WithCancel(t.Context())
	w.begin(t, largeWrites, func(i int) { w.busy.Put(ctx, fmt.Sprint("left/", i), strings.Repeat("v", largeWriteBytes)) })
	// A few writes are in the log. The node would have all of them if none waited before it.
	proposed := w.leader.MetricSum(t, "etcd_server_proposals_pending")
	giveUp()
	w.running.Wait()
	// This call follows the cancellations on their connection.
	harness.OK[*clientv3.GetResponse](t)(w.busy.Get(harness.Timeout(), "ready", clientv3.WithSerializable()))
	harness.Fine(t, w.follower.Cmd.Process.Signal(syscall.SIGCONT))
	harness.PutAll(t, w.busy, "after="+strings.Repeat("v", largeWriteBytes))
	stored := harness.OK[*clientv3.GetResponse](t)(w.other.Get(harness.Timeout(), "left/", clientv3.WithPrefix(), clientv3.WithCountOnly())).Count
	if stored == largeWrites || proposed == largeWrites {
		t.Errorf("of %d abandoned writes, %g were proposed and %d are stored", largeWrites, proposed, stored)
	}
}

// dialWithSmallStreams returns a connection on which an unread stream stalls after 64 KiB, without stalling other streams.
func dialWithSmallStreams(t *testing.T, s *harness.Server) *grpc.ClientConn {
	conn := harness.OK[*grpc.ClientConn](t)(grpc.NewClient(s.Endpoint(), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithStaticStreamWindowSize(64<<10), grpc.WithStaticConnWindowSize(16<<20)))
	t.Cleanup(func() { conn.Close() })
	return conn
}

func TestStalledReadersHoldUpNoList(t *testing.T) {
	t.Parallel()
	s, client := harness.Etch(t, "--threads=1")
	const keys = 3000
	harness.PutKeys(t, client, "listed/", keys, 1000)
	stalled := dialWithSmallStreams(t, s)
	for _, method := range slices.Repeat([]string{"Range", "RangeStream"}, 5) {
		path, streams := "/etcdserverpb.KV/"+method, &grpc.StreamDesc{ServerStreams: true}
		stream := harness.OK[grpc.ClientStream](t)(stalled.NewStream(harness.Timeout(), streams, path))
		harness.Fine(t, stream.SendMsg(harness.Rng("listed/", "listed0")))
		if header, _ := stream.Header(); header == nil {
			t.Fatalf("a %s beside stalled readers: %v", method, stream.RecvMsg(&pb.RangeResponse{}))
		}
	}
	if got := harness.OK[*clientv3.GetResponse](t)(client.Get(harness.Timeout(), "listed/", clientv3.WithPrefix())); len(got.Kvs) != keys {
		t.Errorf("the list has %d keys", len(got.Kvs))
	}
}

// Clients that give up make the other watchers wait for their turns. Stalled clients must not hold those turns.
func TestWaitingWatchersCatchUp(t *testing.T) {
	t.Parallel()
	s, client := harness.Etch(t, "--threads=1")
	const keys = 5000
	harness.PutKeys(t, client, "listed/", keys, 1000)
	stalled := dialWithSmallStreams(t, s)
	create := &pb.WatchCreateRequest{Key: []byte("listed/"), RangeEnd: []byte("listed0"), StartRevision: 1}
	stall := func(ctx context.Context) {
		stream := harness.OK[pb.Watch_WatchClient](t)(pb.NewWatchClient(stalled).Watch(ctx))
		harness.Fine(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
		harness.OK[*pb.WatchResponse](t)(stream.Recv())
	}
	impatient, giveUp := context.WithCancel(t.Context())
	stall(impatient)
	// A client that leaves sooner shows no overload.
	time.Sleep(500 * time.Millisecond)
	giveUp()
	for range 10 {
		stall(t.Context())
	}
	harness.Concurrently(t, 20, func(i int) error {
		ctx := metadata.AppendToOutgoingContext(harness.Timeout(), "stream", fmt.Sprint(i))
		seen := 0
		for response := range client.Watch(ctx, "listed/", clientv3.WithPrefix(), clientv3.WithRev(1)) {
			if seen += len(response.Events); seen == keys {
				return nil
			}
		}
		return fmt.Errorf("a watcher has received %d events", seen)
	})
}

// The relay stands for a member that is too busy to read a flood of writes.
func TestRenewalsPassTheWritesOfAProxy(t *testing.T) {
	t.Parallel()
	s, direct := harness.Etch(t)
	lease := clientv3.LeaseID(harness.NewLease(t, direct, 600))
	var blocked, closed atomic.Bool
	relay := harness.StartRelay(t, harness.AnyPort, func(client harness.RelayClient) harness.RelayRoute {
		route := harness.RelayRoute{Target: s.Endpoint()}
		route.Requests = func(piece []byte) []byte {
			if bytes.Contains(piece, []byte("floodflood")) {
				blocked.Store(true)
				// The proxy keeps a connection on which it still receives something.
				for ; t.Context().Err() == nil && !closed.Load(); time.Sleep(harness.ShortBackoff) {
					_, err := client.Write([]byte("\x00\x00\x04\x08\x00\x00\x00\x00\x00\x00\x00\x00\x01")) // WINDOW_UPDATE
					closed.Store(err != nil)
				}
			}
			return piece
		}
		return route
	})
	proxy := harness.StartGrpcProxy(t, "--endpoints="+relay.Addr, "--threads=1")
	client := harness.OpenClient(t, clientv3.Config{Endpoints: []string{proxy.Addr}})
	go client.Put(t.Context(), "key", strings.Repeat("flood", 1000))
	harness.Until(t, "the write has blocked its connection", harness.Holds(blocked.Load))
	harness.OK[*clientv3.LeaseKeepAliveResponse](t)(client.KeepAliveOnce(harness.Timeout(), lease))
	if closed.Load() {
		t.Error("the renewal has waited for the end of the write's connection")
	}
}

// A load balancer refuses the proxy's second connection, or leads it to an empty cluster.
func TestRenewalsOfAProxyNeedNoSecondConnection(t *testing.T) {
	t.Parallel()
	s, direct := harness.Etch(t)
	empty, _ := harness.Etch(t, "--initial-cluster-token=another")
	for name, second := range map[string]string{"refused": "", "another cluster": empty.Endpoint()} {
		t.Run(name, func(t *testing.T) {
			var connections atomic.Int32
			relay := harness.StartRelay(t, harness.AnyPort, func(harness.RelayClient) harness.RelayRoute {
				if connections.Add(1) == 1 {
					return harness.RelayRoute{Target: s.Endpoint()}
				}
				return harness.RelayRoute{Target: second}
			})
			proxy := harness.StartGrpcProxy(t, "--endpoints="+relay.Addr, "--threads=1")
			client := harness.OpenClient(t, clientv3.Config{Endpoints: []string{proxy.Addr}})
			lease := clientv3.LeaseID(harness.NewLease(t, direct, 600))
			harness.PutAll(t, client, "connected=")
			harness.Until(t, "the proxy has given up a second connection", harness.Holds(func() bool {
				hasGivenUp := connections.Load() > 2
				harness.OK[*clientv3.LeaseKeepAliveResponse](t)(client.KeepAliveOnce(harness.Timeout(), lease))
				return hasGivenUp
			}))
		})
	}
}

// A member cannot see a proxy's JSON client leave. If that client's write waited, a newer write could pass it.
func TestWaitingWritesIncludeNoneOfAProxysJSONClient(t *testing.T) {
	t.Parallel()
	w := freezeWrites(t)
	value := strings.Repeat("v", largeWriteBytes)
	w.begin(t, largeWrites, func(int) { w.busy.Put(t.Context(), "crowd", value) })
	w.begin(t, 1, func(int) {
		w.busy.Put(metadata.AppendToOutgoingContext(t.Context(), "etch-may-hang-up", "1"), "key", "old"+value)
	})
	w.begin(t, 1, func(int) { w.other.Put(t.Context(), "key", "new") })
	harness.Fine(t, w.follower.Cmd.Process.Signal(syscall.SIGCONT))
	w.running.Wait()
	kvs := harness.OK[*clientv3.GetResponse](t)(w.other.Get(harness.Timeout(), "key")).Kvs
	if len(kvs) != 1 || string(kvs[0].Value) != "new" {
		t.Errorf("the key is %.80s", fmt.Sprint(kvs))
	}
}

// A frozen process stands for a network thread that is far behind.
func TestLeaseOutlivesItsUnreadRenewal(t *testing.T) {
	t.Parallel()
	const ttl = 5
	s, client := harness.Etch(t)
	renewals := harness.OK[pb.Lease_LeaseKeepAliveClient](t)(pb.NewLeaseClient(harness.Dial(t, s)).LeaseKeepAlive(t.Context()))
	living, dead := harness.NewLease(t, client, ttl), harness.NewLease(t, client, ttl)
	harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "dead", "", clientv3.WithLease(clientv3.LeaseID(dead))))
	renew := func(meanwhile func()) {
		harness.Fine(t, renewals.Send(&pb.LeaseKeepAliveRequest{ID: living}))
		meanwhile()
		if got := harness.OK[*pb.LeaseKeepAliveResponse](t)(renewals.Recv()).TTL; got != ttl {
			t.Fatalf("the renewal has the TTL %d", got)
		}
	}
	renew(func() {})
	s.Pause(t)
	renew(func() {
		time.Sleep((ttl + 1) * time.Second)
		harness.Fine(t, s.Cmd.Process.Signal(syscall.SIGCONT))
	})
	harness.AwaitKeyCount(t, client, "dead", 0)
}
