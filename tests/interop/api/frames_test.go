package api

// The habits of etcd's HTTP/2 frames on which clients that are written by hand depend. Erlang's eetcd decodes one message
// from each DATA frame. Rust's etcd-client takes the headers of a watch stream as the sign that its watcher exists.

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"golang.org/x/net/http2"
	"google.golang.org/protobuf/proto"

	"etch.test/interop/harness"
)

const (
	watchPath     = harness.Services + "Watch/Watch"
	keepAlivePath = harness.Services + "Lease/LeaseKeepAlive"
	observePath   = "/v3electionpb.Election/Observe"
)

// frameClient is a gRPC client that records the frames of its calls.
type frameClient struct {
	*foe
	t *testing.T
	// writer is an ordinary client of the member.
	writer *clientv3.Client
	calls  map[uint32]*framedCall
}

// framedCall is what the server has sent on one stream.
type framedCall struct {
	id uint32
	// frames has a word for each HEADERS frame, and one for each DATA frame that is not just one whole message.
	frames   []string
	body     []byte
	messages int
	ended    bool
	// missing is the number of bytes that the last message still lacks.
	missing int
}

func (c *frameClient) begin(path string, end bool, requests ...proto.Message) *framedCall {
	call := &framedCall{id: c.next}
	c.calls[call.id] = call
	c.next += 2
	harness.Fine(c.t, c.WriteHeaders(http2.HeadersFrameParam{StreamID: call.id, BlockFragment: c.headers(path), EndHeaders: true}))
	if len(requests) > 0 {
		var data []byte
		for _, request := range requests {
			data = append(data, grpcFrame(request)...)
		}
		harness.Fine(c.t, c.WriteData(call.id, end, data))
	}
	return call
}

// readUntil reads frames until the condition holds or the call has ended, and returns the call's words.
func (c *frameClient) readUntil(call *framedCall, isEnough func() bool) string {
	for c.SetReadDeadline(time.Now().Add(harness.Patience)); !call.ended && !isEnough(); {
		frame := harness.OK[http2.Frame](c.t)(c.ReadFrame())
		of := c.calls[frame.Header().StreamID]
		switch frame := frame.(type) {
		case *http2.HeadersFrame:
			of.ended = frame.StreamEnded()
			of.frames = append(of.frames, map[bool]string{false: "headers", true: "trailers"}[of.ended])
		case *http2.DataFrame:
			of.add(frame.Data())
		}
	}
	return strings.Join(slices.Compact(slices.Clone(call.frames)), " ")
}

func (call *framedCall) add(data []byte) {
	const prefix, fullFrame = 5, 16 << 10
	call.body = append(call.body, data...)
	if call.missing == 0 && len(data) >= prefix {
		call.missing = prefix + int(binary.BigEndian.Uint32(data[1:]))
		if len(data) < min(call.missing, fullFrame) {
			call.frames = append(call.frames, "split")
		}
	}
	if len(data) > call.missing {
		call.frames, call.ended = append(call.frames, "joined"), true
	} else if call.missing -= len(data); call.missing == 0 {
		call.messages++
	}
}

func (c *frameClient) readMessages(call *framedCall, count int) string {
	return c.readUntil(call, func() bool { return call.messages >= count })
}

func (c *frameClient) readAll(call *framedCall) string {
	return c.readUntil(call, func() bool { return false })
}

// unasked returns what the server has sent on a stream by the time that two later writes are answered.
func (c *frameClient) unasked(call *framedCall) string {
	for range 2 {
		c.readAll(c.begin(harness.Services+"KV/Put", true, harness.Put("later", "")))
	}
	return c.readMessages(call, 0)
}

func (c *frameClient) put(key, value string, options ...clientv3.OpOption) {
	harness.OK[*clientv3.PutResponse](c.t)(c.writer.Put(harness.Timeout(), key, value, options...))
}

func (c *frameClient) grant() int64 {
	return int64(harness.OK[*clientv3.LeaseGrantResponse](c.t)(c.writer.Grant(harness.Timeout(), 600)).ID)
}

// watchers returns the requests for several watchers of a key. They start at the next revision, because etcd's proxy
// confirms a watcher before the member has it.
func (c *frameClient) watchers(key string, count int) []proto.Message {
	start := harness.OK[*clientv3.GetResponse](c.t)(c.writer.Get(harness.Timeout(), key)).Header.Revision + 1
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(key), StartRevision: start}}
	return slices.Repeat([]proto.Message{&pb.WatchRequest{RequestUnion: create}}, count)
}

func (c *frameClient) event(key string, watchers, size int) string {
	call := c.begin(watchPath, false, c.watchers(key, watchers)...)
	c.readMessages(call, watchers)
	c.put(key, strings.Repeat("v", size))
	return c.readMessages(call, 2*watchers)
}

var frameHabits = []struct {
	name, want string
	run        func(*frameClient) string
}{
	{"a unary response", "headers trailers", func(c *frameClient) string {
		return c.readAll(c.begin(harness.Services+"KV/Range", true, harness.Rng("none", "")))
	}},
	{"a unary error", "trailers", func(c *frameClient) string {
		return c.readAll(c.begin(harness.Services+"KV/Range", true, harness.Rng("", "")))
	}},
	{"a watch before its first request", "", func(c *frameClient) string {
		return c.unasked(c.begin(watchPath, false))
	}},
	{"a keep-alive before its first request", "", func(c *frameClient) string {
		return c.unasked(c.begin(keepAlivePath, false))
	}},
	{"an observer of an election without a leader", "", func(c *frameClient) string {
		return c.unasked(c.begin(observePath, true, &v3electionpb.LeaderRequest{Name: []byte("nobody")}))
	}},
	{"a snapshot before its request", "", func(c *frameClient) string {
		return c.unasked(c.begin(harness.Services+"Maintenance/Snapshot", false))
	}},
	{"a streamed range before its request", "", func(c *frameClient) string {
		return c.unasked(c.begin(harness.Services+"KV/RangeStream", false))
	}},
	{"a small event for several watchers", "headers", func(c *frameClient) string { return c.event("small", 10, 1) }},
	{"more events than a stream sends in one turn", "headers", func(c *frameClient) string { return c.event("many", 60, 3000) }},
	{"events that need several frames", "headers", func(c *frameClient) string { return c.event("large", 3, 40_000) }},
	{"renewals that are requested together", "headers", func(c *frameClient) string {
		renewal := &pb.LeaseKeepAliveRequest{ID: c.grant()}
		return c.readMessages(c.begin(keepAlivePath, false, slices.Repeat([]proto.Message{renewal}, 20)...), 20)
	}},
	{"a burst of proclamations", "headers", func(c *frameClient) string {
		lease := clientv3.WithLease(clientv3.LeaseID(c.grant()))
		c.put("election/1", "first", lease)
		call := c.begin(observePath, true, &v3electionpb.LeaderRequest{Name: []byte("election")})
		c.readMessages(call, 1)
		var puts []*framedCall
		for range 30 {
			puts = append(puts, c.begin(harness.Services+"KV/Put", true, harness.Put("election/1", "next")))
		}
		for _, put := range puts {
			c.readAll(put)
		}
		c.put("election/1", "LAST", lease)
		return c.readUntil(call, func() bool { return bytes.Contains(call.body, []byte("LAST")) })
	}},
}

func TestFrames(t *testing.T) {
	t.Parallel()
	member := func(program string) func(*testing.T) (*harness.Server, *harness.Server) {
		return func(t *testing.T) (*harness.Server, *harness.Server) {
			s := harness.StartServer(t, program)
			return s, s
		}
	}
	proxy := func(program, ready string) func(*testing.T) (*harness.Server, *harness.Server) {
		return func(t *testing.T) (*harness.Server, *harness.Server) {
			s := harness.StartServer(t, program)
			return s, &harness.Server{Front: harness.StartFrontend(t, program, ready, "grpc-proxy", "start", "--endpoints", s.Endpoint())}
		}
	}
	for name, start := range map[string]func(*testing.T) (member, front *harness.Server){
		"etcd": member("etcd"), "etcd's proxy": proxy("etcd", "listening for gRPC proxy client requests"),
		"etch": member("etch"), "etch's proxy": proxy("etch", harness.ProxyReady),
		"etch's replica": func(t *testing.T) (*harness.Server, *harness.Server) {
			c := harness.RunSources(t, 1)
			return c.Members[0], harness.StartReplica(t, "r", c.Peers).Server
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			member, front := start(t)
			writer := harness.NewClient(t, member)
			for _, habit := range frameHabits {
				t.Log(habit.name)
				c := &frameClient{newFoe(t, front), t, writer, map[uint32]*framedCall{}}
				if got := habit.run(c); got != habit.want {
					t.Errorf("%s: got %q, want %q", habit.name, got, habit.want)
				}
			}
		})
	}
}

// Over HTTP/2, each JSON message of an open request is answered, and curl can read why a request is too large.
func TestJSONOverHTTP2(t *testing.T) {
	t.Parallel()
	ca := harness.NewAuthority(t, "ca")
	id := ca.Sign(t, "server", nil)
	secure := func(program string) func(*testing.T) string {
		return func(t *testing.T) string {
			s := harness.SecureServer(t, program, "--cert-file="+id.Cert, "--key-file="+id.Key, "--trusted-ca-file=")
			s.Args = append(s.Args, "--advertise-client-urls=https://"+s.Endpoint())
			s.Start(t)
			return "https://" + s.Endpoint()
		}
	}
	for name, start := range map[string]func(*testing.T) string{
		"etcd": secure("etcd"), "etch": secure("etch"),
		"etch's proxy": func(t *testing.T) string {
			return "http://" + harness.StartGrpcProxy(t, "--endpoints", harness.StartServer(t, "etch").Endpoint()).Addr
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			url := start(t)
			transport := &http.Transport{TLSClientConfig: ca.TLSConfig(t, harness.Identity{}), Protocols: new(http.Protocols)}
			transport.Protocols.SetHTTP2(true)
			transport.Protocols.SetUnencryptedHTTP2(true)
			defer transport.CloseIdleConnections()
			client := &http.Client{Transport: transport, Timeout: harness.Patience}
			harness.OK[*http.Response](t)(client.Post(url+"/v3/lease/grant", "", strings.NewReader(`{"ID":7,"TTL":600}`))).Body.Close()

			// The spaces make each stream longer than a single request may be.
			padding := strings.Repeat(" ", 500_000)
			for path, exchange := range map[string][2]string{
				"/v3/lease/keepalive": {`{"ID":7` + padding + `}`, `"TTL":"600"`},
				"/v3/watch":           {`{"create_request":{"key":"YQ=="}` + padding + `}`, `"created":true`},
			} {
				body, more := io.Pipe()
				go io.WriteString(more, exchange[0])
				response := harness.OK[*http.Response](t)(client.Post(url+path, "", body))
				lines := bufio.NewReader(response.Body)
				for range 10 {
					if line := harness.OK[string](t)(lines.ReadString('\n')); !strings.Contains(line, exchange[1]) {
						t.Fatalf("%s: %s", path, line)
					}
					harness.OK[int](t)(io.WriteString(more, exchange[0]))
				}
				harness.OK[string](t)(lines.ReadString('\n'))
				if path == "/v3/watch" {
					go fmt.Fprintf(more, `{"create_request":{"key":%q}}`, harness.B64(strings.Repeat("k", 2_200_000)))
					if rest := string(harness.OK[[]byte](t)(io.ReadAll(lines))); !strings.Contains(rest, `{"error":{"code":8,`) {
						t.Errorf("after a message that is too large: %s", rest)
					}
				}
				more.Close()
				response.Body.Close()
			}

			for _, upload := range [][]string{{"--data-binary", "@-"}, {"--request", "POST", "--upload-file", "-"}} {
				curl := exec.Command("curl", "--silent", "--show-error", "--http2-prior-knowledge", "--cacert", ca.File, url+"/v3/kv/put")
				curl.Args = append(curl.Args, upload...)
				curl.Stdin = strings.NewReader(fmt.Sprintf(`{"key":"YQ==","value":%q}`, harness.B64(strings.Repeat("v", 4_000_000))))
				if out, err := curl.CombinedOutput(); err != nil || !strings.HasPrefix(string(out), `{"code":8,`) {
					t.Errorf("curl %s: %v: %s", upload, err, out)
				}
			}
		})
	}
}
