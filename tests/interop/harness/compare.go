package harness

// The comparison: the same request goes to etcd and to etch, and what comes
// back is written down as text and must be the same text.

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"math"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	_ "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb" // Calls are looked up by name.
	_ "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

// Side is one server of a comparison, with what was remembered from its replies.
type Side struct {
	*Server
	Conn *grpc.ClientConn
	mu   sync.Mutex
	Vars map[string]int64
}

// Pair is the two servers of a comparison.
type Pair struct{ A, B *Side }

func Dial(t testing.TB, s *Server) *grpc.ClientConn {
	t.Helper()
	return DialAt(t, s.Endpoint())
}

func DialAt(t testing.TB, endpoint string, options ...grpc.DialOption) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient(endpoint, append(options,
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(
			grpc.MaxCallRecvMsgSize(math.MaxInt32), grpc.MaxCallSendMsgSize(math.MaxInt32)))...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// NewPair starts a fresh etcd and a fresh etch with the same flags.
func NewPair(t testing.TB, args ...string) *Pair {
	t.Helper()
	a, b := NewServer(t, "etcd", args...), NewServer(t, "etch", args...)
	a.Launch(t)
	b.Launch(t)
	for _, s := range []*Server{a, b} {
		if err := s.AwaitReady(); err != nil {
			t.Fatalf("%s: %v\n%s", s.Program, err, s.Log.Tail())
		}
	}
	p := &Pair{
		A: Connect(t, a),
		B: Connect(t, b),
	}
	p.Settle(t)
	return p
}

// Connect is one server alone, with a connection to it.
func Connect(t testing.TB, s *Server) *Side {
	t.Helper()
	s.dialAll(t)
	return &Side{Server: s, Conn: Dial(t, s), Vars: map[string]int64{}}
}

// Settle waits until both have written down their cluster version: until then
// some replies are still those of a cluster that is being born.
func (p *Pair) Settle(t testing.TB) {
	t.Helper()
	for _, s := range []*Side{p.A, p.B} {
		deadline := time.Now().Add(Patience)
		for {
			r, err := pb.NewMaintenanceClient(s.Conn).Status(t.Context(), &pb.StatusRequest{})
			if err == nil && r.StorageVersion == "3.7.0" && s.hasVersions() {
				break
			}
			if time.Now().After(deadline) {
				t.Fatalf("%s never had a cluster version: %v %v", s.Program, r, err)
			}
			time.Sleep(20 * time.Millisecond)
		}
	}
}

var eventWithPrev = regexp.MustCompile(`watch -?\d+: .*"prev_kv"`)

// Both runs f on the two sides at once and demands the same text of both.
func (p *Pair) Both(t testing.TB, f func(*Side) string) {
	t.Helper()
	var a, b string
	var wg sync.WaitGroup
	wg.Add(2)
	go func() { defer wg.Done(); a = f(p.A) }()
	go func() { defer wg.Done(); b = f(p.B) }()
	wg.Wait()
	// etcd starts a watch before it notes the watch's options, and may send events from history in between.
	RetryEtcd(t, p.A.Program, func() string {
		lacks := len(eventWithPrev.FindAllString(a, -1)) < len(eventWithPrev.FindAllString(b, -1))
		return ReasonIf(lacks, "events from history lack their previous values")
	}, func() { a = f(p.A) })
	if a != b {
		t.Errorf("different answers\n--- etcd\n%s\n--- etch\n%s", Clip(a, b), Clip(b, a))
	}
	select {
	case <-p.B.Exited:
		t.Fatalf("etch ended: %v\n%s", p.B.Err, p.B.Log.Tail())
	default:
	}
}

// OneDeadline makes one of the two things that Go's gRPC may say when the time of
// a stream is up: what its own clock says, or what came from the server, whose
// clock may be a moment ahead.
func OneDeadline(out string) string {
	return strings.ReplaceAll(out, "stream terminated by RST_STREAM with error code: CANCEL", "context deadline exceeded")
}

// Clip shortens a long text around the first place where it differs from another.
func Clip(s, other string) string {
	if len(s) < 3000 && len(other) < 3000 {
		return s
	}
	i := 0
	for i < len(s) && i < len(other) && s[i] == other[i] {
		i++
	}
	from, to := max(0, i-300), min(len(s), i+700)
	return fmt.Sprintf("(%d bytes, different at %d) …%s…", len(s), i, s[from:to])
}

// Set remembers a number under a name; Get reads it.
func (s *Side) Set(name string, v int64) { s.mu.Lock(); s.Vars[name] = v; s.mu.Unlock() }

// Get reads a remembered number.
func (s *Side) Get(name string) int64 { s.mu.Lock(); defer s.mu.Unlock(); return s.Vars[name] }

// Timeout is a context for one call of a test.
func Timeout() context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), Patience/3)
	context.AfterFunc(ctx, cancel)
	return ctx
}

func Method(name string) (path string, out protoreflect.MessageType) {
	svc, m, _ := strings.Cut(name, "/")
	d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName("etcdserverpb." + svc))
	if err != nil {
		panic(err)
	}
	md := d.(protoreflect.ServiceDescriptor).Methods().ByName(protoreflect.Name(m))
	out, err = protoregistry.GlobalTypes.FindMessageByName(md.Output().FullName())
	if err != nil {
		panic(err)
	}
	return "/etcdserverpb." + name, out
}

// Call makes a unary call, such as "KV/Range", and gives the reply.
func (s *Side) Call(name string, req proto.Message) (proto.Message, error) {
	if s.IsEtcd() {
		req = spelledOut(req)
	}
	path, out := Method(name)
	resp := out.New().Interface()
	ctx, cancel := context.WithTimeout(context.Background(), Patience/3)
	defer cancel()
	err := s.Conn.Invoke(ctx, path, req, resp)
	// The deadline ends in the server too. Its error can arrive before the client's own timer has fired.
	if deadline, _ := ctx.Deadline(); err != nil && !time.Now().Before(deadline) {
		err = status.FromContextError(context.DeadlineExceeded).Err()
	}
	if name != "KV/Range" {
		s.Level()
	}
	canonical(req, resp)
	return resp, err
}

// Text makes a unary call and writes down the reply.
func (s *Side) Text(name string, req proto.Message) string {
	resp, err := s.Call(name, req)
	if err != nil {
		return ErrText(err)
	}
	return Text(resp)
}

// ErrText writes down an error: code, message, and that it has no details.
func ErrText(err error) string {
	st := status.Convert(err)
	// protobuf's own messages begin with either a blank or a hard blank, so
	// that nobody relies on them.
	msg := strings.ReplaceAll(st.Message(), "\u00a0", " ")
	return fmt.Sprintf("error %s %q details=%d", st.Code(), msg, len(st.Details()))
}

// Text writes down a message as compact JSON, after masking what may differ.
func Text(m proto.Message) string {
	m = proto.Clone(m)
	Mask(m)
	unknown := unknownFields(m.ProtoReflect())
	raw, err := protojson.MarshalOptions{UseProtoNames: true}.Marshal(m)
	if err != nil {
		return "unprintable " + err.Error()
	}
	var out bytes.Buffer
	if err := json.Compact(&out, raw); err != nil {
		return "unprintable " + err.Error()
	}
	return oneCluster(out.String()) + unknown
}

func unknownFields(m protoreflect.Message) string {
	found := ""
	if u := m.GetUnknown(); len(u) > 0 {
		found = fmt.Sprintf(" unknown fields in %s: %x", m.Descriptor().FullName(), []byte(u))
	}
	m.Range(func(fd protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		if fd.Message() == nil {
			return true
		}
		if fd.IsList() {
			for i := range v.List().Len() {
				found += unknownFields(v.List().Get(i).Message())
			}
			return true
		}
		found += unknownFields(v.Message())
		return true
	})
	return found
}

// Mask hides what two correct servers may answer differently. Ids of member
// and cluster, and the term, are not among it: both sides must compute the same.
func Mask(m proto.Message) {
	sign := func(v int64) int64 {
		if v > 0 {
			return 1
		}
		return v
	}
	switch r := m.(type) {
	case *pb.StatusResponse:
		r.DbSize, r.DbSizeInUse = sign(r.DbSize), sign(r.DbSizeInUse)
		// The text of an alarm has one blank or two between its fields, by build.
		for i, e := range r.Errors {
			r.Errors[i] = strings.ReplaceAll(e, "  ", " ")
		}
		r.RaftIndex, r.RaftAppliedIndex = uint64(sign(int64(r.RaftIndex))), uint64(sign(int64(r.RaftAppliedIndex)))
	case *pb.HashResponse:
		// The hash of the whole file depends on its layout.
		r.Hash = 0
	}
}

// Step is one line of a table.
type Step struct {
	Name string
	Do   func(*Side) string
}

// Call is a step that makes one unary call.
func Call(name, rpc string, req proto.Message) Step {
	return Step{Name: rpc + "/" + name, Do: func(s *Side) string { return s.Text(rpc, req) }}
}

// RunSteps runs the steps of a table in order, each as a subtest.
func RunSteps(t *testing.T, p *Pair, steps []Step) {
	t.Helper()
	for i, st := range steps {
		if InCluster() && OfOne.MatchString(st.Name) {
			continue
		}
		select {
		case <-p.B.Exited:
			t.Fatalf("etch is gone, %d steps are left", len(steps)-i)
		default:
		}
		t.Run(fmt.Sprintf("%03d_%s", i, st.Name), func(t *testing.T) { p.Both(t, st.Do) })
	}
}
