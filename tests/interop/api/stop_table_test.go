package api

// What a graceful stop does to running calls, for each process, transport and kind of call.

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/gorilla/websocket"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"etch.test/interop/harness"
)

// startStoppable starts a process of this kind, with a cluster around it. It also returns a client that the stop of the
// process does not affect.
func startStoppable(t *testing.T, kind string, flags ...string) (*harness.Server, *clientv3.Client) {
	if kind == "member" || kind == "etcd" {
		program := map[string]string{"member": "etch", "etcd": "etcd"}[kind]
		c := harness.RunCluster(t, []string{program, "etch", "etch"}, append(flags, "--election-timeout=2000")...)
		c.Lead(t, 1)
		return c.Members[0], c.ClientOf(t, c.Members[1].OwnEndpoint())
	}
	c := harness.RunSources(t, 1)
	return startFront(t, c, kind, "r", flags...), c.Client(t)
}

// startFront starts a replica with this name, a gRPC proxy or a gateway in front of the first member.
func startFront(t *testing.T, c *harness.Cluster, kind, name string, flags ...string) *harness.Server {
	if kind == "replica" {
		return harness.StartReplica(t, name, c.Peers, flags...).Server
	}
	front := harness.Front{Server: harness.NewServer(t, "etch"), ReadyLine: map[string]string{"gateway": harness.GatewayReady, "grpc-proxy": harness.ProxyReady}[kind]}
	front.Own = append([]string{kind, "start", "--listen-addr=" + front.OwnEndpoint(), "--endpoints=" + c.Members[0].OwnEndpoint()}, flags...)
	front.Start(t)
	return front.Server
}

// apiMethod is a method of the API on all transports.
type apiMethod struct {
	grpcPath, jsonPath string
	request, response  proto.Message
	isStream           bool
}

var (
	putMethod     = apiMethod{"/etcdserverpb.KV/Put", "/v3/kv/put", &pb.PutRequest{}, &pb.PutResponse{}, false}
	lockMethod    = apiMethod{"/v3lockpb.Lock/Lock", "/v3/lock/lock", &v3lockpb.LockRequest{}, &v3lockpb.LockResponse{}, false}
	watchMethod   = apiMethod{"/etcdserverpb.Watch/Watch", "/v3/watch", &pb.WatchRequest{}, &pb.WatchResponse{}, true}
	renewalMethod = apiMethod{
		"/etcdserverpb.Lease/LeaseKeepAlive", "/v3/lease/keepalive", &pb.LeaseKeepAliveRequest{}, &pb.LeaseKeepAliveResponse{}, true,
	}
)

// errRetryable stands for the status Unavailable or a broken connection. After either, a client tries another endpoint.
var errRetryable = errors.New("the server is unavailable")

// A callStarter starts a call on one transport, with one request in JSON. Each call of receive returns the next response in JSON. It returns
// io.EOF if the call has ended in order.
type callStarter func(method apiMethod, request string) (receive func() (string, error), end func())

func failedCall(err error) (func() (string, error), func()) {
	return func() (string, error) { return "", err }, func() {}
}

func grpcTransport(t *testing.T, s *harness.Server) callStarter {
	conn := harness.DialAt(t, s.OwnEndpoint())
	convert := func(err error) error {
		if status.Code(err) == codes.Unavailable {
			return errRetryable
		}
		return err
	}
	return func(method apiMethod, text string) (func() (string, error), func()) {
		request := proto.Clone(method.request)
		if err := protojson.Unmarshal([]byte(text), request); err != nil {
			return failedCall(err)
		}
		desc := &grpc.StreamDesc{ClientStreams: method.isStream, ServerStreams: method.isStream}
		stream, err := conn.NewStream(t.Context(), desc, method.grpcPath, grpc.WaitForReady(false))
		if err != nil {
			return failedCall(convert(err))
		}
		stream.SendMsg(request) // RecvMsg reports a failure.
		return func() (string, error) {
			response := proto.Clone(method.response)
			err := stream.RecvMsg(response)
			return protojson.MarshalOptions{}.Format(response), convert(err)
		}, func() { stream.CloseSend() }
	}
}

// jsonResponse converts the error messages of the JSON API to errors.
func jsonResponse(text string) (string, error) {
	switch plain := plainJSON(text); {
	case strings.Contains(plain, `"code":14`):
		return "", errRetryable
	case strings.Contains(plain, `"code":`):
		return "", errors.New(text)
	}
	return text, nil
}

func httpTransport(t *testing.T, s *harness.Server) callStarter {
	client := &http.Client{Transport: &http.Transport{}}
	t.Cleanup(client.CloseIdleConnections)
	return func(method apiMethod, request string) (func() (string, error), func()) {
		response, err := client.Post("http://"+s.OwnEndpoint()+method.jsonPath, "", strings.NewReader(request))
		if err != nil {
			return failedCall(errRetryable)
		}
		lines := bufio.NewReader(response.Body)
		return func() (string, error) {
			line, err := lines.ReadString('\n')
			if err != nil && err != io.EOF {
				return "", errRetryable
			}
			if line == "" {
				return "", io.EOF
			}
			return jsonResponse(line)
		}, func() { response.Body.Close() }
	}
}

func webSocketTransport(_ *testing.T, s *harness.Server) callStarter {
	return func(method apiMethod, request string) (func() (string, error), func()) {
		socket, _, err := websocket.DefaultDialer.Dial("ws://"+s.OwnEndpoint()+method.jsonPath, nil)
		if err != nil {
			return failedCall(errRetryable)
		}
		socket.WriteMessage(websocket.TextMessage, []byte(request)) // ReadMessage reports a failure.
		return func() (string, error) {
			_, message, err := socket.ReadMessage()
			if websocket.IsCloseError(err, websocket.CloseNormalClosure) {
				return "", io.EOF
			} else if err != nil {
				return "", errRetryable
			}
			return jsonResponse(string(message))
		}, func() { socket.Close() }
	}
}

// stopRow is a process, and what its clients may expect of its stop.
type stopRow struct {
	name, kind string
	flags      []string
	// The transports on which quiet watchers learn their revision, if they have asked for progress and if they have not.
	notifiesAsked, notifiesUnasked []string
	waitsForLocks                  bool
}

// stopCell is one kind of call on one transport. Its functions start the call, and return the check for after the stop.
type stopCell struct {
	stopRow
	t         *testing.T
	other     *clientv3.Client
	transport string
	call      callStarter
}

// key returns a key that only this cell uses.
func (c stopCell) key(name string) string { return c.transport + "/" + name }

// repeat makes a call again and again, until it fails. The check gets the number of successes.
func (c stopCell) repeat(method apiMethod, request string, check func(t *testing.T, successes int64)) func(*testing.T) {
	once := func() error {
		receive, end := c.call(method, request)
		defer end()
		response, err := receive()
		if err == nil && !strings.Contains(response, "header") {
			return fmt.Errorf("an incomplete response: %q", response)
		}
		return err
	}
	harness.Fine(c.t, once())
	successes, last := int64(1), make(chan error, 1)
	go func() {
		err := once()
		// Many calls a second, but not so many that the machine is saturated.
		for ; err == nil && harness.SleepWhileActive(c.t.Context(), harness.ShortBackoff); err = once() {
			successes++
		}
		last <- err
	}()
	return func(t *testing.T) {
		if err := <-last; !errors.Is(err, errRetryable) {
			t.Fatalf("the last answer: %v", err)
		}
		check(t, successes)
	}
}

func (c stopCell) put() func(*testing.T) {
	return c.repeat(putMethod, fmt.Sprintf(`{"key":%q}`, harness.B64(c.key("put"))), func(t *testing.T, successes int64) {
		// The outcome of the last put is unknown.
		if version := harness.OK[*clientv3.GetResponse](t)(c.other.Get(harness.Timeout(), c.key("put"))).Kvs[0].Version; version < successes || version > successes+1 {
			t.Errorf("%d puts were acknowledged, and %d were applied", successes, version)
		}
	})
}

func (c stopCell) renewal() func(*testing.T) {
	return c.repeat(renewalMethod, fmt.Sprintf(`{"ID":"%d"}`, harness.NewLease(c.t, c.other, 600)), func(*testing.T, int64) {})
}

func (c stopCell) watch(asksForProgress bool, notified []string) func(*testing.T) {
	receive, end := c.call(watchMethod, fmt.Sprintf(`{"create_request":{"key":"cXVpZXQ=","progress_notify":%v}}`, asksForProgress))
	harness.OK[string](c.t)(receive())
	notifications, last := 0, make(chan error, 1)
	go func() {
		defer end()
		_, err := receive()
		for ; err == nil; _, err = receive() {
			notifications++
		}
		last <- err
	}()
	return func(t *testing.T) {
		// If another call delays its stop, etcd ends a stream in JSON with the code Canceled.
		if err := <-last; !errors.Is(err, errRetryable) && (c.kind != "etcd" || err == io.EOF) {
			t.Errorf("the last answer: %v", err)
		}
		if want := slices.Contains(notified, c.transport); (notifications > 0) != want {
			t.Errorf("%d progress notifications; expected one: %v", notifications, want)
		}
	}
}

// lock waits for a lock. If isFreed, the test deletes the holder's key after the signal.
func (c stopCell) lock(isFreed bool) func(*testing.T) {
	name := map[bool]string{true: "freed/", false: "held/"}[isFreed] + c.transport
	harness.PutValue(c.t, c.other, name+"/holder", "")
	request, last := fmt.Sprintf(`{"name":%q,"lease":"%d"}`, harness.B64(name), harness.NewLease(c.t, c.other, 600)), make(chan error, 1)
	go func() {
		receive, end := c.call(lockMethod, request)
		defer end()
		_, err := receive()
		last <- err
	}()
	harness.AwaitKeyCount(c.t, c.other, name+"/", 2)
	return func(t *testing.T) {
		if err := <-last; isFreed && err != nil || !isFreed && !errors.Is(err, errRetryable) {
			t.Errorf("the last answer: %v", err)
		}
		// Only the holder's key remains.
		harness.AwaitKeyCount(t, c.other, name+"/", 1)
	}
}

func TestStopTable(t *testing.T) {
	t.Parallel()
	transports := map[string]func(*testing.T, *harness.Server) callStarter{"gRPC": grpcTransport, "JSON": httpTransport, "WebSocket": webSocketTransport}
	all, onlyGRPC, off := []string{"gRPC", "JSON", "WebSocket"}, []string{"gRPC"}, []string{"--watch-progress-notify-on-stop=false"}
	for _, row := range []stopRow{
		{"member", "member", nil, all, onlyGRPC, true},
		{"member without notifications", "member", off, all, nil, true},
		{"replica", "replica", nil, all, onlyGRPC, false},
		{"proxy", "grpc-proxy", nil, all, onlyGRPC, false},
		{"proxy without notifications", "grpc-proxy", off, all, nil, false},
		// A WebSocket has no half-closed state, so its watch ends at once.
		{"gateway", "gateway", nil, []string{"gRPC", "JSON"}, onlyGRPC, false},
		{"etcd", "etcd", nil, nil, nil, true},
	} {
		t.Run(row.name, func(t *testing.T) {
			t.Parallel()
			s, other := startStoppable(t, row.kind, row.flags...)
			checks := map[string]func(*testing.T){}
			// Each call has its own connection.
			cell := func(name string) stopCell { return stopCell{row, t, other, name, transports[name](t, s)} }
			for name := range transports {
				checks[name+" quiet watch"] = cell(name).watch(false, row.notifiesUnasked)
				checks[name+" quiet watch with progress"] = cell(name).watch(true, row.notifiesAsked)
			}
			// The compaction comes before the locks, because it can fail a Lock call on etcd.
			harness.PutValue(t, other, "other", "")
			harness.OK[*clientv3.CompactResponse](t)(other.Compact(harness.Timeout(), harness.PutValue(t, other, "other", "")))
			for name := range transports {
				// etcd starts a unary call over a WebSocket only when the socket closes. It can also answer a renewal in
				// JSON with an empty success, and leave the key of a waiting call in the queue.
				if row.waitsForLocks && (row.kind != "etcd" || name != "WebSocket") {
					checks[name+" freed lock"] = cell(name).lock(true)
				}
				if row.kind != "etcd" {
					checks[name+" put"], checks[name+" renewal"] = cell(name).put(), cell(name).renewal()
					checks[name+" waiting lock"] = cell(name).lock(false)
				}
			}
			// After this read, the process knows of the compaction.
			reader := harness.NewClient(t, s)
			harness.ReadsValue(t, reader, "other", "")
			reader.Close()

			harness.Fine(t, s.Cmd.Process.Signal(syscall.SIGTERM))
			harness.Logs(t, s.Log, "received signal; shutting down")
			for name := range transports {
				harness.OK[*clientv3.DeleteResponse](t)(other.Delete(harness.Timeout(), "freed/"+name+"/holder"))
			}
			s.AwaitExit(t)
			for name, check := range checks {
				t.Run(name, check)
			}
		})
	}
}
