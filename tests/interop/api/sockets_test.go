package api

// How connections behave: the addresses that are listened on, how peers that
// vanish are found out, what gRPC and HTTP/2 let clients do, and the end.

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/stats"

	"etch.test/interop/harness"
)

// TestAddresses: which addresses a host name and a wildcard stand for, with a
// hosts file that has the IPv6 address first, as that of most distributions.
func TestAddresses(t *testing.T) {
	if os.Getenv(harness.Inside) == "" {
		t.Parallel()
		harness.Apart(t)
		return
	}
	harness.SetApart(t)
	hosts := filepath.Join(t.TempDir(), "hosts")
	harness.Fine(t, os.WriteFile(hosts, []byte("::1 localhost ip6-localhost\n127.0.0.1 localhost\n"), 0o644))
	harness.Fine(t, syscall.Mount(hosts, "/etc/hosts", "", syscall.MS_BIND, ""))
	const port = 2379
	reached := func() string {
		var found []string
		for _, host := range []string{"127.0.0.1", "::1"} {
			if c, err := net.Dial("tcp", net.JoinHostPort(host, fmt.Sprint(port))); err == nil {
				c.Close()
				found = append(found, host)
			}
		}
		return strings.Join(found, " ")
	}
	for _, flags := range [][]string{
		nil,
		{"--listen-client-urls=http://0.0.0.0:2379", "--advertise-client-urls=http://127.0.0.1:2379"},
		{"--listen-client-urls=http://[::]:2379", "--advertise-client-urls=http://127.0.0.1:2379"},
		{"--listen-client-urls=http://[::1]:2379", "--advertise-client-urls=http://[::1]:2379"},
	} {
		got := map[string]string{}
		for _, program := range []string{"etcd", "etch"} {
			s := harness.NewServer(t, program)
			s.Own = append([]string{"--data-dir=" + s.Dir}, flags...)
			s.Start(t)
			got[program] = reached()
			s.Stop(t, syscall.SIGKILL)
		}
		if got["etcd"] == "" || got["etch"] != got["etcd"] {
			t.Errorf("%q: etcd is reached at %q, etch at %q", flags, got["etcd"], got["etch"])
		}
	}
	// Where any address can be bound, one that can is not therefore ours.
	harness.Fine(t, os.WriteFile("/proc/sys/net/ipv4/ip_nonlocal_bind", []byte("1"), 0o644))
	s := harness.NewServer(t, "etch")
	s.Own = []string{"gateway", "start", "--listen-addr=0.0.0.0:2379", "--endpoints=192.0.2.1:2379"}
	s.Launch(t)
	select {
	case <-s.Log.Seen("ready to proxy client requests"):
	case <-s.Exited:
		t.Errorf("the gateway ended: %s", s.Log.Tail())
	}
}

// TestKeepalive: the kernel probes a quiet connection.
func TestKeepalive(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etcd", "etch"} {
		s := harness.StartServer(t, program)
		c := harness.OK[net.Conn](t)(net.Dial("tcp", s.Endpoint()))
		defer c.Close()
		if timer := timerOf(t, s.Port, c.LocalAddr().(*net.TCPAddr).Port); timer != "02" {
			t.Errorf("%s: its socket's timer is of kind %q, not that of probes", program, timer)
		}
	}
}

// timerOf is the kind of timer that a socket has between these ports, once the connection is accepted.
func timerOf(t testing.TB, local, remote int) string {
	t.Helper()
	row := regexp.MustCompile(fmt.Sprintf(`:%04X [0-9A-F]+:%04X 01 \S+ (\d\d):`, local, remote))
	kind := ""
	for deadline := time.Now().Add(harness.Patience); kind != "02" && time.Now().Before(deadline); time.Sleep(20 * time.Millisecond) {
		for _, table := range []string{"/proc/net/tcp", "/proc/net/tcp6"} {
			if found := row.FindSubmatch(harness.OK[[]byte](t)(os.ReadFile(table))); found != nil {
				kind = string(found[1])
			}
		}
	}
	return kind
}

// TestAuthority: Go's server takes any text for it. The first is that of
// etcd's own client 3.5.0, others are those of proxies and sockets.
func TestAuthority(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	for _, authority := range []string{"#initially=[127.0.0.1:2379]", "/run/etcd.sock", "%2Frun%2Fetcd.sock", "127.0.0.1:2379/", "a b"} {
		p.Both(t, func(s *harness.Side) string {
			conn := harness.OK[*grpc.ClientConn](t)(grpc.NewClient(s.Endpoint(), grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithAuthority(authority)))
			defer conn.Close()
			_, err := pb.NewKVClient(conn).Range(harness.Timeout(), &pb.RangeRequest{Key: []byte("a")})
			if err != nil {
				t.Errorf("%s: %q: %v", s.Program, authority, err)
			}
			return harness.ErrText(err)
		})
	}
}

// TestTLSPings: over TLS there is no policy on a client's pings.
func TestTLSPings(t *testing.T) {
	t.Parallel()
	ca := harness.NewAuthority(t, "ours")
	server := ca.Sign(t, "server", nil)
	const pings = 10
	for _, program := range []string{"etcd", "etch"} {
		s := harness.SecureServer(t, program, "--cert-file="+server.Cert, "--key-file="+server.Key)
		s.Start(t)
		config := ca.TLSConfig(t, harness.Identity{})
		config.NextProtos = []string{"h2"}
		c := harness.OK[*tls.Conn](t)(tls.Dial("tcp", s.Endpoint(), config))
		defer c.Close()
		harness.Fine(t, c.SetDeadline(time.Now().Add(harness.Patience)))
		harness.OK[int](t)(c.Write(greeting()))
		f := http2.NewFramer(c, c)
		harness.Fine(t, f.WritePing(false, [8]byte{1}))
		for answered := 0; answered < pings; {
			switch frame := harness.OK[http2.Frame](t)(f.ReadFrame()).(type) {
			case *http2.PingFrame:
				answered++
				harness.Fine(t, f.WritePing(false, [8]byte{1}))
			case *http2.GoAwayFrame:
				t.Fatalf("%s: cut off after %d pings: %s", program, answered, frame.DebugData())
			}
		}
	}
}

// packed notes how the messages of a connection come in.
type packed struct{ encoding, sizes string }

func (p *packed) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (p *packed) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (p *packed) HandleConn(context.Context, stats.ConnStats)                       {}
func (p *packed) HandleRPC(_ context.Context, s stats.RPCStats) {
	switch s := s.(type) {
	case *stats.InHeader:
		p.encoding = s.Compression
	case *stats.InPayload:
		p.sizes += fmt.Sprintf(" %t", s.CompressedLength < s.Length)
	}
}

// TestCallsOfOtherKinds: what gRPC has besides the calls of etcd's services.
func TestCallsOfOtherKinds(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	p.Both(t, func(s *harness.Side) string {
		r, err := grpc_health_v1.NewHealthClient(s.Conn).List(harness.Timeout(), &grpc_health_v1.HealthListRequest{})
		return fmt.Sprint(r.GetStatuses()[""].GetStatus(), len(r.GetStatuses()), harness.ErrText(err))
	})
	p.Both(t, func(s *harness.Side) string {
		seen := &packed{}
		conn := harness.OK[*grpc.ClientConn](t)(grpc.NewClient(s.Endpoint(), grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithStatsHandler(seen), grpc.WithDefaultCallOptions(grpc.UseCompressor(gzip.Name))))
		defer conn.Close()
		kv := pb.NewKVClient(conn)
		harness.OK[*pb.PutResponse](t)(kv.Put(harness.Timeout(), &pb.PutRequest{Key: []byte("a"), Value: bytes.Repeat([]byte("x"), 10000)}))
		r := harness.OK[*pb.RangeResponse](t)(kv.Range(harness.Timeout(), &pb.RangeRequest{Key: []byte("a")}))
		if len(r.Kvs) != 1 || len(r.Kvs[0].Value) != 10000 {
			t.Errorf("%s: %v", s.Program, r)
		}
		watch := harness.OK[pb.Watch_WatchClient](t)(pb.NewWatchClient(conn).Watch(harness.Timeout()))
		create := &pb.WatchCreateRequest{Key: []byte("a"), StartRevision: 1}
		harness.Fine(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
		harness.OK[*pb.WatchResponse](t)(watch.Recv())
		events := harness.OK[*pb.WatchResponse](t)(watch.Recv())
		return fmt.Sprint(seen.encoding, seen.sizes, len(events.Events))
	})
	// Metadata has to be in order; Go's client sends only what is, so the frames are the test's own.
	p.Both(t, func(s *harness.Side) string {
		f := newFoe(t, s.Server)
		harness.Fine(t, f.SetDeadline(time.Now().Add(harness.Patience)))
		harness.Fine(t, f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: f.headers("/etcdserverpb.KV/Range", "x-bin", "!!!"), EndHeaders: true}))
		f.ReadMetaHeaders = nil
		for {
			if frame, isHead := harness.OK[http2.Frame](t)(f.ReadFrame()).(*http2.HeadersFrame); isHead {
				return fmt.Sprint(frame.StreamEnded())
			}
		}
	})
}

// TestJSONHeaders: what the headers of a call in JSON mean.
func TestJSONHeaders(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	client := &http.Client{Timeout: harness.Patience}
	for _, c := range []struct{ path, name, value string }{
		{"/v3/kv/range", "Grpc-Timeout", "0S"},
		{"/v3/kv/range", "Grpc-Timeout", "20S"},
		{"/v3/kv/range", "Grpc-Timeout", "x"},
		{"/v3/kv%2Frange", "", ""},
		{"/v3/%6Bv/range", "", ""},
		{"/%76%33/kv/range", "", ""},
		{"/%76%33beta/kv/range", "", ""},
		{"/v3%2Fkv/range", "", ""},
		{"/v3/kv%2Fnothing", "", ""},
		{"/v3/kv/range", "Grpc-Metadata-X-Bin", "!!"},
		{"/v3/kv/range", "Grpc-Metadata-X-Bin", "AAE"},
	} {
		p.Both(t, func(s *harness.Side) string {
			req := harness.OK[*http.Request](t)(http.NewRequest("POST", "http://"+s.Endpoint()+c.path, strings.NewReader(`{"key":"YQ=="}`)))
			if c.name != "" {
				req.Header.Set(c.name, c.value)
			}
			resp := harness.OK[*http.Response](t)(client.Do(req))
			defer resp.Body.Close()
			var body bytes.Buffer
			harness.OK[int64](t)(body.ReadFrom(resp.Body))
			// Go's protojson writes a space after each comma or not, depending on a hash of the program's file.
			text := strings.ReplaceAll(body.String(), `, "`, `,"`)
			return fmt.Sprintf("%s %q: %d %s", c.path, c.value, resp.StatusCode, regexp.MustCompile(`"header":\{[^}]*\}`).ReplaceAllString(text, ""))
		})
	}
}

// TestJSONWatchWithoutLimit: a time limit of nothing is none.
func TestJSONWatchWithoutLimit(t *testing.T) {
	t.Parallel()
	harness.NewPair(t).Both(t, func(s *harness.Side) string {
		ctx, cancel := context.WithTimeout(t.Context(), harness.Patience)
		defer cancel()
		req := harness.OK[*http.Request](t)(http.NewRequestWithContext(ctx, "POST", "http://"+s.Endpoint()+"/v3/watch", strings.NewReader(`{"create_request":{"key":"YQ=="}}`)))
		req.Header.Set("Grpc-Timeout", "0S")
		resp := harness.OK[*http.Response](t)(http.DefaultClient.Do(req))
		defer resp.Body.Close()
		line := harness.OK[string](t)(bufio.NewReader(resp.Body).ReadString('\n'))
		return fmt.Sprint(resp.StatusCode, strings.Contains(line, `"created":true`))
	})
}

// A leader that stops tries the other follower if the first one does not take over.
func TestStopHandsOverPastAFrozenFollower(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"})
	// The leader first tries the follower that has been connected for the longest time.
	c.Exchange(t, 2, "etch")
	c.Lead(t, 0)
	healthy := c.ID(t, 2)
	c.Members[1].Cmd.Process.Signal(syscall.SIGSTOP)
	defer c.Members[1].Cmd.Process.Signal(syscall.SIGCONT)
	c.Members[0].Stop(t, syscall.SIGTERM)
	harness.Logs(t, c.Members[0].Log, fmt.Sprintf(`"transferee-member-id":"%x"`, healthy))
}

// TestSharedPort has a server listen on a port that somebody else has, who shares it.
func TestSharedPort(t *testing.T) {
	t.Parallel()
	const reusePort = 15 // SO_REUSEPORT
	share := net.ListenConfig{Control: func(_, _ string, c syscall.RawConn) (err error) {
		c.Control(func(fd uintptr) { err = syscall.SetsockoptInt(int(fd), syscall.SOL_SOCKET, reusePort, 1) })
		return err
	}}
	for _, program := range []string{"etcd", "etch"} {
		s := harness.NewServer(t, program)
		other := harness.OK[net.Listener](t)(share.Listen(t.Context(), "tcp", s.OwnEndpoint()))
		s.Launch(t)
		if code := s.AwaitExit(t); code != 1 || !strings.Contains(s.Log.String(), "address already in use") {
			t.Errorf("%s takes a port that it does not share: exit code %d\n%s", program, code, s.Log.Tail())
		}
		s.Args = append(s.Args, "--socket-reuse-port", "--socket-reuse-address")
		s.Start(t)
		if log := s.Log.String(); !strings.Contains(log, "configuring socket options") || strings.Contains(log, "have no effect") {
			t.Errorf("%s\n%s", program, s.Log.Tail())
		}
		other.Close()
		harness.OK[any](t)(harness.Connect(t, s).Call("KV/Put", harness.Put("a", "1")))
	}
}

// TestHealthWhileDefragmenting: where the gate asks for it, clients are sent elsewhere for as long as it takes.
func TestHealthWhileDefragmenting(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etcd", "etch"} {
		side := harness.Connect(t, harness.StartServer(t, program, "--feature-gates=StopGRPCServiceOnDefrag=true"))
		watch := harness.OK[grpc_health_v1.Health_WatchClient](t)(grpc_health_v1.NewHealthClient(side.Conn).Watch(t.Context(), &grpc_health_v1.HealthCheckRequest{}))
		seen := make(chan grpc_health_v1.HealthCheckResponse_ServingStatus)
		go func() {
			defer close(seen)
			for {
				r, err := watch.Recv()
				if err != nil {
					return
				}
				select {
				case seen <- r.Status:
				case <-t.Context().Done():
					return
				}
			}
		}()
		if first := <-seen; first != grpc_health_v1.HealthCheckResponse_SERVING {
			t.Fatalf("%s is %v", program, first)
		}
		// A short one may be over before it is told.
		harness.Until(t, "a defragmentation is told", func() error {
			harness.OK[any](t)(side.Call("Maintenance/Defragment", &pb.DefragmentRequest{}))
			select {
			case status := <-seen:
				if status != grpc_health_v1.HealthCheckResponse_NOT_SERVING {
					t.Errorf("%s: %v", program, status)
				}
				return nil
			default:
				return errors.New("not seen")
			}
		})
		if last := <-seen; last != grpc_health_v1.HealthCheckResponse_SERVING {
			t.Errorf("%s is %v in the end", program, last)
		}
	}
}
