package api

// The table: what no honest client sends. Every line gets etcd's own error and
// changes nothing, and nothing of it ends the server.

import (
	"context"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"etch.test/interop/harness"
)

func rawStep(name, path string, body []byte) harness.Step {
	return harness.Step{Name: name + path, Do: func(s *harness.Side) string { return s.Raw(path, body) }}
}

// rawStream sends the bytes as the one message of a stream.
func rawStream(name, path string, body []byte) harness.Step {
	return harness.Step{Name: name + path, Do: func(s *harness.Side) string {
		desc := &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}
		c, err := s.Conn.NewStream(harness.Timeout(), desc, path, grpc.ForceCodec(harness.RawCodec{}))
		if err != nil {
			return harness.ErrText(err)
		}
		if err := c.SendMsg(&body); err != nil && err != io.EOF {
			return harness.ErrText(err)
		}
		out := ""
		for {
			var reply []byte
			if err := c.RecvMsg(&reply); err != nil {
				return out + harness.ErrText(err)
			}
			out += fmt.Sprintf("%d ", len(reply))
		}
	}}
}

// requestsOfStreams sends none and two requests where one is wanted.
func requestsOfStreams() []harness.Step {
	var steps []harness.Step
	for _, path := range []string{harness.Services + "KV/RangeStream", harness.Services + "Maintenance/Snapshot", "/v3electionpb.Election/Observe", "/grpc.health.v1.Health/Watch"} {
		for _, requests := range []int{0, 2} {
			steps = append(steps, harness.Step{Name: fmt.Sprintf("%d-requests%s", requests, path), Do: func(s *harness.Side) string {
				desc := &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}
				c, err := s.Conn.NewStream(harness.Timeout(), desc, path, grpc.ForceCodec(harness.RawCodec{}))
				if err != nil {
					return harness.ErrText(err)
				}
				for range requests {
					// The server may have refused it by then.
					c.SendMsg(&[]byte{})
				}
				c.CloseSend()
				var reply []byte
				return harness.ErrText(c.RecvMsg(&reply))
			}})
		}
	}
	return steps
}

// broken are bodies that are not protobuf, or are it in an odd way.
var broken = []struct {
	name string
	body []byte
}{
	{"tag-only", []byte{0x0a}},
	{"short-bytes", []byte{0x0a, 0x05, 'a'}},
	{"huge-length", []byte{0x0a, 0xff, 0xff, 0xff, 0xff, 0x0f}},
	{"endless-varint", []byte{0x18, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff}},
	{"field-zero", []byte{0x02, 0x01, 'a'}},
	{"group-end", []byte{0x0c}},
	{"group-open", []byte{0x0b}},
	{"wire-7", []byte{0x0f}},
	{"text", []byte("this is not protobuf at all")},
}

func bodies() []harness.Step {
	var steps []harness.Step
	for _, b := range broken {
		for _, m := range []string{"KV/Range", "KV/Put", "KV/DeleteRange", "KV/Txn", "KV/Compact", "Lease/LeaseGrant", "Lease/LeaseRevoke",
			"Lease/LeaseTimeToLive", "Cluster/MemberAdd", "Maintenance/Alarm", "Maintenance/HashKV", "Auth/AuthStatus"} {
			steps = append(steps, rawStep(b.name, harness.Services+m, b.body))
		}
		for _, m := range []string{"Watch/Watch", "Lease/LeaseKeepAlive", "KV/RangeStream", "Maintenance/Snapshot"} {
			if b.name == "text" || m != "Maintenance/Snapshot" {
				steps = append(steps, rawStream(b.name, harness.Services+m, b.body))
			}
		}
	}
	return steps
}

// oddities are well-formed in a way that a decoder may get wrong.
func oddities() []harness.Step {
	return []harness.Step{
		rawStep("empty", harness.Services+"KV/Range", nil),
		rawStep("empty", harness.Services+"KV/Put", nil),
		rawStep("empty", harness.Services+"KV/Txn", nil),
		rawStep("key-twice", harness.Services+"KV/Put", harness.Join(harness.Field(1, "first"), harness.Field(1, "second"), harness.Field(2, "v"))),
		rawStep("unknown-field", harness.Services+"KV/Put", harness.Join(harness.Field(1, "unknown"), harness.Field(99, "x"), harness.Varint(98, 7))),
		rawStep("big-bool", harness.Services+"KV/Put", harness.Join(harness.Field(1, "bool"), harness.Varint(4, 77))),
		rawStep("both-oneofs", harness.Services+"KV/Txn", harness.Join(harness.Field(2, string(harness.Join(harness.Field(1, string(harness.Field(1, "a"))), harness.Field(2, string(harness.Field(1, "oneof")))))))),
		rawStep("oneof-merge", harness.Services+"KV/Txn", harness.Join(harness.Field(2, string(harness.Join(harness.Field(2, string(harness.Field(1, "merged"))), harness.Field(2, string(harness.Field(2, "value")))))))),
		rawStep("reverse-order", harness.Services+"KV/Put", harness.Join(harness.Field(2, "v"), harness.Field(1, "reverse"))),
		rawStep("overlong-varint", harness.Services+"KV/Range", harness.Join(harness.Field(1, "a"), []byte{0x18, 0x81, 0x80, 0x80, 0x00})),
		rawStep("large-enum", harness.Services+"KV/Range", harness.Join(harness.Field(1, "a"), harness.Varint(5, 1<<40))),
		rawStep("method", "/etcdserverpb.KV/Nothing", nil),
		rawStep("service", "/etcdserverpb.Nothing/Range", nil),
		rawStep("package", "/other.KV/Range", nil),
		rawStep("case", "/etcdserverpb.KV/range", nil),
		rawStep("slash", "/KV", nil),
		rawStep("no-slash", "/", nil),
		rawStep("more", "/etcdserverpb.KV/Range/More", nil),
		rawStep("internal", "/etcdserverpb.Lease/LeaseCheckpoint", nil),
		rawStep("reflection", "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", nil),
		rawStep("health", "/grpc.health.v1.Health/Check", nil),
		rawStep("health-named", "/grpc.health.v1.Health/Check", harness.Field(1, "etcdserverpb.KV")),
		harness.Call("all", "KV/Range", harness.Rng("\x00", "\x00")),
	}
}

// withMeta makes a put under some metadata.
func withMeta(name string, kv ...string) harness.Step {
	return harness.Step{Name: "metadata/" + name, Do: func(s *harness.Side) string {
		ctx := metadata.AppendToOutgoingContext(harness.Timeout(), kv...)
		resp := &pb.PutResponse{}
		if err := s.Conn.Invoke(ctx, harness.Services+"KV/Put", harness.Put("meta", name), resp); err != nil {
			return harness.ErrText(err)
		}
		return harness.Text(resp)
	}}
}

func metas() []harness.Step {
	return []harness.Step{
		withMeta("version", "client-api-version", "3.7"),
		withMeta("version-text", "client-api-version", "abc"),
		withMeta("version-empty", "client-api-version", ""),
		withMeta("version-twice", "client-api-version", "3.5", "client-api-version", "3.6"),
		withMeta("version-long", "client-api-version", strings.Repeat("3", 2000)),
		withMeta("leader", "hasleader", "true"),
		withMeta("leader-odd", "hasleader", "maybe"),
		withMeta("token", "token", "not-a-token"),
		withMeta("authorization", "authorization", "Bearer x"),
		withMeta("binary", "some-bin", "\xff\x00\xfe"),
		{Name: "metadata/deadline-passed", Do: func(s *harness.Side) string {
			ctx, cancel := context.WithTimeout(context.Background(), -time.Second)
			defer cancel()
			return harness.ErrText(s.Conn.Invoke(ctx, harness.Services+"KV/Put", harness.Put("late", "x"), &pb.PutResponse{}))
		}},
		{Name: "metadata/gzip", Do: func(s *harness.Side) string {
			return harness.ErrText(s.Conn.Invoke(harness.Timeout(), harness.Services+"KV/Put", harness.Put("zip", "x"), &pb.PutResponse{}, grpc.UseCompressor("unheard-of")))
		}},
		{Name: "metadata/subtype", Do: func(s *harness.Side) string {
			return s.Raw(harness.Services+"KV/Put", []byte{}, grpc.CallContentSubtype("json"))
		}},
	}
}

func TestTableBad(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	steps := append(bodies(), oddities()...)
	steps = append(steps, metas()...)
	steps = append(steps, requestsOfStreams()...)
	steps = append(steps, harness.Call("all", "KV/Range", harness.Rng("\x00", "\x00")), harness.Call("hash", "Maintenance/HashKV", &pb.HashKVRequest{}))
	harness.RunSteps(t, p, steps)
}

// TestTableSizes walks over the limits of a request.
func TestTableSizes(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name  string
		limit int
		args  []string
	}{{"default", 1572864, nil}, {"small", 30000, []string{"--max-request-bytes=30000"}}} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			p := harness.NewPair(t, c.args...)
			var steps []harness.Step
			for _, size := range []int{c.limit / 2, c.limit - 2000, c.limit - 10, c.limit, c.limit + 1, c.limit + 5000,
				c.limit + 512*1024 - 100, c.limit + 512*1024 - 15, c.limit + 512*1024, c.limit + 512*1024 + 1, c.limit + 600*1024, 3 * c.limit, 20 << 20} {
				value := strings.Repeat("v", size)
				steps = append(steps,
					harness.Call(fmt.Sprint(size), "KV/Put", harness.Put("big", value)),
					harness.Call(fmt.Sprintf("txn-%d", size), "KV/Txn", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("big", value))), nil)),
					harness.Call(fmt.Sprintf("read-txn-%d", size), "KV/Txn", harness.Txn([]*pb.Compare{harness.CompareValue("big", "", pb.Compare_EQUAL, value)}, harness.Ops(harness.OpRange(harness.Rng("no", ""))), nil)),
					harness.Call(fmt.Sprintf("range-%d", size), "KV/Range", harness.Rng(value, "")),
					harness.Call(fmt.Sprintf("delete-%d", size), "KV/DeleteRange", harness.Del("no"+value, "")))
			}
			steps = append(steps, harness.Call("revision", "KV/Range", &pb.RangeRequest{Key: []byte("big"), KeysOnly: true}))
			harness.RunSteps(t, p, steps)
		})
	}
}

// TestTableDeafWatcher has a client that never reads: others must not notice.
func TestTableDeafWatcher(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	harness.RunSteps(t, p, []harness.Step{{Name: "deaf", Do: func(s *harness.Side) string {
		c, err := pb.NewWatchClient(s.Conn).Watch(harness.Timeout())
		if err != nil {
			return harness.ErrText(err)
		}
		c.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: harness.Wreq("a", "b", 0)}})
		if _, err := c.Recv(); err != nil {
			return harness.ErrText(err)
		}
		value := strings.Repeat("x", 100_000)
		for i := range 200 {
			if _, err := s.Call("KV/Put", harness.Put(fmt.Sprintf("a%d", i), value)); err != nil {
				return harness.ErrText(err)
			}
		}
		w := s.OpenWatch()
		defer w.Cancel()
		w.Create(harness.Wreq("b", "", 0))
		w.Want(1)
		w.Do("KV/Put", harness.Put("b", "heard"))
		w.Want(1)
		got := 0
		for got < 200 {
			m, err := c.Recv()
			if err != nil {
				return harness.ErrText(err)
			}
			got += len(m.Events)
		}
		return w.Out.String() + fmt.Sprint(got)
	}}})
}

// TestSurvivesGarbage writes what is neither HTTP nor gRPC to the client port.
// No comparison: what counts is that etch still serves.
func TestSurvivesGarbage(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	preface := "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
	settings := "\x00\x00\x00\x04\x00\x00\x00\x00\x00"
	for _, junk := range []string{
		"", "\x00", "\x16\x03\x01\x02\x00", "GET", "GET / HTTP/1.1\r\n", "GET / HTTP/9.9\r\n\r\n", strings.Repeat("A", 1<<20), "POST /etcdserverpb.KV/Put HTTP/1.1\r\nHost: x\r\nContent-Length: 99999999999\r\n\r\n",
		"PRI * HTTP/2.0\r\n\r\nSM\r\n", preface, preface + settings, preface + "\xff\xff\xff\x00\x00\x00\x00\x00\x00",
		preface + settings + "\x00\x00\x05\x01\x04\x00\x00\x00\x01\xff\xff\xff\xff\xff", preface + settings + "\x00\x00\x04\x08\x00\x00\x00\x00\x00\x00\x00\x00\x00",
		preface + settings + strings.Repeat("\x00\x00\x04\x03\x00\x00\x00\x00\x01\x00\x00\x00\x08", 500),
		preface + settings + strings.Repeat("\x00\x00\x08\x06\x00\x00\x00\x00\x0012345678", 500),
		preface + strings.Repeat(settings, 2000),
	} {
		c, err := net.Dial("tcp", s.Endpoint())
		if err != nil {
			t.Fatalf("after garbage: %v\n%s", err, s.Log.Tail())
		}
		c.SetDeadline(time.Now().Add(300 * time.Millisecond))
		io.WriteString(c, junk)
		io.Copy(io.Discard, c)
		c.Close()
	}
	side := &harness.Side{Server: s, Conn: harness.Dial(t, s)}
	// etcd itself falls over this one; etch must answer it with an error.
	if s.Program == "etch" && harness.Programs["etch"] != harness.Programs["etcd"] {
		side.Text("Maintenance/Alarm", &pb.AlarmRequest{Action: 9})
	}
	if got := side.Text("KV/Put", harness.Put("alive", "yes")); !strings.Contains(got, `"revision":"2"`) {
		t.Fatalf("after garbage: %s\n%s", got, s.Log.Tail())
	}
}
