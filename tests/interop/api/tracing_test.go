package api

// Distributed tracing: the spans, the sampling, and the ways on which a trace reaches a member.

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gorilla/websocket"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"etch.test/interop/harness"
)

const sampleAll = "--distributed-tracing-sampling-rate=1000000"

// writePhases are the spans that only etch has.
var writePhases = []string{"wait", "commit", "apply"}

func startTraced(t testing.TB, program string, flags ...string) (*harness.Side, *collector) {
	c := newCollector(t).start(t)
	s := harness.NewServer(t, program, c.flags(flags...)...)
	// The first variable shortens etcd's wait for a full batch.
	s.Env = []string{"OTEL_BSP_SCHEDULE_DELAY=50", "OTEL_RESOURCE_ATTRIBUTES=zone=north,service.name=other"}
	s.Start(t)
	return harness.Connect(t, s), c
}

// flushSpans waits until the collector has the spans of all calls that have ended.
func flushSpans(t testing.TB, s *harness.Side, c *collector) spanList {
	id := newTraceID()
	// A refused call has a span too.
	pb.NewKVClient(s.Conn).DeleteRange(id.context(), harness.Del("flush", ""))
	c.await(t, id, "etcdserverpb.KV/DeleteRange")
	return c.all()
}

// traceCalls makes calls of all kinds in one trace, and returns the ID that the server has chosen for a lease.
func traceCalls(t *testing.T, s *harness.Side, id traceID) int64 {
	for _, call := range []struct {
		name    string
		request proto.Message
	}{
		{"Lease/LeaseGrant", harness.Grant(7, 600)},
		{"KV/Put", harness.Put("a", "1")},
		{"KV/Put", harness.PutWith("no lease", 8, false)},
		{"KV/Range", &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("b"), Limit: 3, Revision: 2, KeysOnly: true}},
		{"KV/Range", &pb.RangeRequest{Key: []byte("a"), Revision: 99, CountOnly: true}},
		{"KV/Txn", harness.Txn([]*pb.Compare{harness.CompareValue("a", "", pb.Compare_EQUAL, "1")},
			harness.Ops(harness.OpTxn(harness.Txn(nil, nil, nil)), harness.OpDel(harness.Del("c", "")), harness.OpPut(harness.PutWith("b", 7, false))), harness.Ops(harness.OpRange(harness.Rng("d", ""))))},
		{"KV/Txn", harness.Txn(nil, harness.Ops(harness.OpRange(harness.Rng("a", ""))), nil)},
		{"KV/DeleteRange", harness.Del("b", "c")},
		{"KV/Compact", &pb.CompactionRequest{Revision: 2, Physical: true}},
		{"Lease/LeaseTimeToLive", &pb.LeaseTimeToLiveRequest{ID: 7}},
		{"Lease/LeaseRevoke", &pb.LeaseRevokeRequest{ID: 7}},
		{"Maintenance/Status", &pb.StatusRequest{}},
		{"Auth/RoleAdd", &pb.AuthRoleAddRequest{Name: "r"}},
	} {
		path, response := harness.Method(call.name)
		// The span shows the call's status.
		s.Conn.Invoke(id.context(), path, call.request, response.New().Interface())
	}
	for _, request := range []*pb.RangeRequest{harness.Rng("a", "z"), {Key: []byte("a"), MinModRevision: 1}} {
		chunks, err := pb.NewKVClient(s.Conn).RangeStream(id.context(), request)
		for err == nil {
			_, err = chunks.Recv()
		}
	}
	leases := pb.NewLeaseClient(s.Conn)
	lease := harness.OK[*pb.LeaseGrantResponse](t)(leases.LeaseGrant(id.context(), harness.Grant(0, 600))).ID
	renewals := harness.OK[pb.Lease_LeaseKeepAliveClient](t)(leases.LeaseKeepAlive(id.context()))
	harness.Fine(t, renewals.Send(&pb.LeaseKeepAliveRequest{ID: lease}))
	harness.OK[*pb.LeaseKeepAliveResponse](t)(renewals.Recv())
	harness.Fine(t, renewals.CloseSend())
	return lease
}

// traceWatchers creates two watchers. The first is canceled, and the second ends with the stream.
func traceWatchers(t *testing.T, s *harness.Side, c *collector, id traceID) {
	ctx, cancel := context.WithCancel(id.context())
	defer cancel()
	stream := harness.OK[pb.Watch_WatchClient](t)(pb.NewWatchClient(s.Conn).Watch(ctx))
	for _, create := range []*pb.WatchCreateRequest{
		{Key: []byte("w"), RangeEnd: []byte("x"), StartRevision: 50, PrevKv: true},
		{RangeEnd: []byte{0}, ProgressNotify: true, Fragment: true},
	} {
		harness.Fine(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
		harness.OK[*pb.WatchResponse](t)(stream.Recv())
	}
	harness.Fine(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{}}}))
	if ended := c.await(t, id, "watch").named("watch"); len(ended) != 1 {
		t.Errorf("%s: %d watchers have ended, want 1", s.Program, len(ended))
	}
}

func TestTracingHasTheSpansOfEtcd(t *testing.T) {
	t.Parallel()
	trees := map[string]string{}
	for _, program := range []string{"etcd", "etch"} {
		s, c := startTraced(t, program, "--distributed-tracing-service-name=store", "--distributed-tracing-instance-id=m1")
		id := newTraceID()
		lease := traceCalls(t, s, id)
		traceWatchers(t, s, c, id)
		spans := c.await(t, id, "etcdserverpb.Watch/Watch", "etcdserverpb.Lease/LeaseKeepAlive")
		spans = spans.where(func(s receivedSpan) bool { return !slices.Contains(writePhases, s.Name) })
		varying := strings.NewReplacer(fmt.Sprint(":", lease), ":LEASE", fmt.Sprint(":", s.Port), ":PORT")
		trees[program] = spans.tree(clientSpanID, "", func(s receivedSpan) string {
			var events []string
			for _, event := range s.Events {
				events = append(events, event.Name)
			}
			return varying.Replace(fmt.Sprintf("%s %v %s %q %v %q %x %s %s", s.Name, s.Kind, attributesText(s.Attributes),
				events, s.Status.GetCode(), s.Status.GetMessage(), s.Flags, s.TraceState, s.resource))
		})
	}
	if trees["etch"] != trees["etcd"] || strings.Count(trees["etcd"], "\n") < 30 {
		t.Errorf("etch:\n%s\netcd:\n%s", trees["etch"], trees["etcd"])
	}
}

func TestTracingSamplesLikeEtcd(t *testing.T) {
	t.Parallel()
	const id = "4bf92f3577b34da6a3ce929d0e0e4736"
	const ids = id + "-" + clientSpanID
	sampled := []string{"00-" + ids + "-01", "00-" + ids + "-03", "01-" + ids + "-01-more"}
	unsampled := []string{"00-" + ids + "-00", "00-" + ids + "-02"}
	invalid := []string{
		"", "x", "ff-" + ids + "-01", "00-" + ids, "00-" + ids + "-01-more", "00-" + ids[1:] + "-01", "00-+" + ids[1:] + "-01",
		"00-" + strings.ToUpper(ids) + "-01", fmt.Sprintf("00-%s-%016d-01", id, 0), fmt.Sprintf("00-%032d-%s-01", 0, clientSpanID),
	}
	const plainCalls = 400
	all := plainCalls + len(invalid)
	// The bounds for a quarter are seven standard deviations from the mean.
	for rate, bounds := range map[int][2]int{0: {0, 0}, 250_000: {40, 165}, 1_000_000: {all, all}} {
		for _, program := range []string{"etcd", "etch"} {
			t.Run(fmt.Sprint(program, "-", rate), func(t *testing.T) {
				t.Parallel()
				s, c := startTraced(t, program, fmt.Sprint("--distributed-tracing-sampling-rate=", rate))
				for _, header := range slices.Concat(sampled, unsampled, invalid) {
					ctx := metadata.AppendToOutgoingContext(harness.Timeout(), "traceparent", header)
					harness.OK[*pb.RangeResponse](t)(pb.NewKVClient(s.Conn).Range(ctx, harness.Rng("a", "")))
				}
				for range plainCalls {
					s.Must(t, "", "KV/Range", harness.Rng("a", ""))
				}
				spans := flushSpans(t, s, c).named("range")
				continued := len(spans.where(func(s receivedSpan) bool { return fmt.Sprintf("%x", s.TraceId) == id }))
				if begun := len(spans) - continued; continued != len(sampled) || begun < bounds[0] || begun > bounds[1] {
					t.Errorf("%d traces continued and %d begun, want %d and %v", continued, begun, len(sampled), bounds)
				}
			})
		}
	}
}

func TestTracingContinuesThroughProxyAndGateway(t *testing.T) {
	t.Parallel()
	s, c := startTraced(t, "etch")
	traces := map[string]traceID{}
	begin := func(name string) traceID {
		traces[name] = newTraceID()
		return traces[name]
	}
	headers := func(name, prefix string) http.Header {
		return http.Header{prefix + "Traceparent": {begin(name + prefix).header()}, prefix + "Tracestate": {"shop=1"}}
	}
	const body = `{"key": "YQ=="}`
	for name, address := range map[string]string{
		"member":  s.Endpoint(),
		"proxy":   harness.StartGrpcProxy(t, "--endpoints", s.Endpoint(), "--namespace=n/").Addr,
		"leasing": harness.StartGrpcProxy(t, "--endpoints", s.Endpoint(), "--experimental-leasing-prefix=leases/").Addr,
	} {
		harness.OK[*pb.PutResponse](t)(pb.NewKVClient(harness.DialAt(t, address)).Put(begin(name+" gRPC").context(), harness.Put("a", "1")))
		for _, prefix := range []string{"", "Grpc-Metadata-"} {
			request := harness.OK[*http.Request](t)(http.NewRequestWithContext(harness.Timeout(), "POST", "http://"+address+"/v3/kv/put", strings.NewReader(body)))
			request.Header = headers(name+" JSON", prefix)
			harness.OK[*http.Response](t)(http.DefaultClient.Do(request)).Body.Close()
		}
	}
	socket, _, err := websocket.DefaultDialer.Dial("ws://"+s.Endpoint()+"/v3/watch", headers("WebSocket", ""))
	harness.Fine(t, err)
	harness.Fine(t, socket.WriteMessage(websocket.TextMessage, []byte(`{"create_request": `+body+"}")))
	_, _, err = socket.ReadMessage()
	harness.Fine(t, err)
	socket.Close()
	for name, id := range traces {
		harness.Until(t, name+" continues the trace", harness.Holds(func() bool {
			return strings.HasPrefix(c.all().of(id).tree(clientSpanID, "", func(s receivedSpan) string { return s.TraceState }), "shop=1\n  shop=1")
		}))
	}
}

func TestTracingShowsNoSecrets(t *testing.T) {
	t.Parallel()
	s, c := startTraced(t, "etch", sampleAll, "--bcrypt-cost=4")
	const secret = "s3cret"
	token := s.EnableAuth(t)
	s.Must(t, token, "Auth/UserAdd", &pb.AuthUserAddRequest{Name: "u", Password: secret})
	s.Must(t, token, "Auth/UserChangePassword", &pb.AuthUserChangePasswordRequest{Name: "u", Password: secret + "2"})
	s.CallAs("", "Auth/Authenticate", &pb.AuthenticateRequest{Name: "u", Password: secret})
	s.Must(t, "", "Auth/Authenticate", &pb.AuthenticateRequest{Name: "u", Password: secret + "2"})
	s.CallAs(secret+".1", "KV/Put", harness.Put("a", secret))
	s.Must(t, token, "KV/Put", harness.Put("binary\xff"+strings.Repeat("k", 600)+secret, secret))
	s.Must(t, token, "KV/Txn", harness.Txn([]*pb.Compare{harness.CompareValue("a", "", pb.Compare_EQUAL, secret)}, harness.Ops(harness.OpPut(harness.Put("a", secret))), nil))
	s.Must(t, token, "KV/Range", harness.Rng("a", "z"))
	spans := fmt.Sprint(flushSpans(t, s, c))
	for text, want := range map[string]bool{secret: false, token: false, "$2a$": false, "UserChangePassword": true, "kkkk": true} {
		if strings.Contains(spans, text) != want {
			t.Errorf("the spans contain %q: %v, want %v", text, !want, want)
		}
	}
}

func TestTracingContinuesFromKubernetes(t *testing.T) {
	harness.SkipUnlessNightly(t, "builds an API server")
	t.Parallel()
	s, c := startTraced(t, "etch")
	k := harness.StartNewestAPIServer(t, "http://"+s.Server.Endpoint(), "--tracing-config-file="+harness.File(t, t.TempDir(), "tracing",
		"apiVersion: apiserver.config.k8s.io/v1\nkind: TracingConfiguration\nsamplingRatePerMillion: 10000\nendpoint: "+c.address))
	id := newTraceID()
	request := harness.OK[*http.Request](t)(http.NewRequest("POST", k.URL+"/api/v1/namespaces", strings.NewReader(`{"metadata": {"name": "shop"}}`)))
	request.Header = http.Header{"Authorization": {"Bearer " + harness.KubeToken}, "Content-Type": {"application/json"}, "Traceparent": {id.header()}}
	response := harness.OK[*http.Response](t)(k.Client.Do(request))
	defer response.Body.Close()
	if response.StatusCode != http.StatusCreated {
		t.Fatalf("%s: %s", response.Status, harness.OK[[]byte](t)(io.ReadAll(response.Body)))
	}
	harness.Until(t, "the spans of both programs form one tree", func() error {
		tree := c.all().of(id).tree(clientSpanID, "", func(s receivedSpan) string {
			return fmt.Sprint(s.Name, " ", time.Duration(s.EndTimeUnixNano-s.StartTimeUnixNano))
		})
		if !strings.HasPrefix(tree, "POST") || !strings.Contains(tree, " txn ") || !strings.Contains(tree, " commit ") {
			return fmt.Errorf("the tree is:\n%s", tree)
		}
		t.Log("\n" + tree)
		return nil
	})
}
