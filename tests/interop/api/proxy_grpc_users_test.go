package api

// The gRPC proxy with authentication, and what applications need to start through it.

import (
	"context"
	"crypto/x509"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"etch.test/interop/harness"
)

// rotatingTokens gives each call and stream the next token.
type rotatingTokens struct {
	all  []string
	turn atomic.Int64
}

func (r *rotatingTokens) RequireTransportSecurity() bool { return false }

func (r *rotatingTokens) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"token": r.all[int(r.turn.Add(1))%len(r.all)]}, nil
}

func dialWithTokens(t testing.TB, endpoint string, tokens ...string) *grpc.ClientConn {
	return harness.DialAt(t, endpoint, grpc.WithPerRPCCredentials(&rotatingTokens{all: tokens}))
}

// Random histories of three users: etch behind the proxy answers as etcd does without one.
func TestGrpcProxyRandom(t *testing.T) {
	t.Parallel()
	count := *harness.SeedsFlag
	if testing.Short() {
		count = 1
	}
	randomSequences(t, count, func(t *testing.T) *harness.Pair {
		p := harness.NewPair(t, "--bcrypt-cost=4")
		proxy := harness.StartGrpcProxy(t, "--endpoints", p.B.Endpoint())
		for s, endpoint := range map[*harness.Side]string{p.A: p.A.Endpoint(), p.B: proxy.Addr} {
			tokens := []string{s.EnableAuth(t)}
			for _, name := range []string{"ann", "bob"} {
				s.AddUser(t, tokens[0], name, nil)
				s.Must(t, tokens[0], "Auth/UserGrantRole", &pb.AuthUserGrantRoleRequest{User: name, Role: "root"})
				tokens = append(tokens, s.Login(t, name, name))
			}
			s.Conn = dialWithTokens(t, endpoint, tokens...)
		}
		return p
	})
}

// awaitLostPermission demands that a stream ends without another event, and with a status after which clients resume.
func awaitLostPermission(t *testing.T, stream pb.Watch_WatchClient) {
	t.Helper()
	r, err := stream.Recv()
	for err == nil && len(r.Events) == 0 && !r.Canceled {
		r, err = stream.Recv()
	}
	if status.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), "permission denied") {
		t.Fatalf("a watcher without permission gets %v, %v", r, err)
	}
}

// Users share one watch, and are deleted one by one. Each gets all events before that and none after it. They need more
// streams than the member allows on a connection.
func TestGrpcProxyWatchersEndWithTheirUsers(t *testing.T) {
	t.Parallel()
	s := harness.Connect(t, harness.StartServer(t, "etch", "--bcrypt-cost=4", "--max-concurrent-streams=4"))
	root := s.EnableAuth(t)
	p := harness.StartGrpcProxy(t, "--endpoints", s.Endpoint(), "--threads=3")
	var streams []pb.Watch_WatchClient
	for i := range 12 {
		name := fmt.Sprint("user", i)
		s.AddUser(t, root, name, [][]harness.Perm{{{Kind: authpb.Permission_READ, Key: "k"}}})
		stream := harness.OK[pb.Watch_WatchClient](t)(pb.NewWatchClient(dialWithTokens(t, p.Addr, s.Login(t, name, name))).Watch(harness.Timeout()))
		harness.Fine(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: harness.Wreq("k", "", 0)}}))
		harness.OK[*pb.WatchResponse](t)(stream.Recv())
		streams = append(streams, stream)
	}
	awaitMetric(p, t, "etch_grpc_proxy_upstream_watches", "1")
	for i, deleted := range streams {
		s.Must(t, root, "Auth/UserDelete", &pb.AuthUserDeleteRequest{Name: fmt.Sprint("user", i)})
		s.Must(t, root, "KV/Put", harness.Put("k", fmt.Sprint(i)))
		awaitLostPermission(t, deleted)
		for _, other := range streams[i+1:] {
			if r := harness.OK[*pb.WatchResponse](t)(other.Recv()); len(r.Events) != 1 || string(r.Events[0].Kv.Value) != fmt.Sprint(i) {
				t.Fatalf("after user %d: %v", i, r)
			}
		}
	}
}

// The proxy's user registers it and finds the members. Clients get neither its permissions nor what was cached before.
func TestGrpcProxyOwnUser(t *testing.T) {
	t.Parallel()
	s := harness.Connect(t, harness.StartServer(t, "etch", "--bcrypt-cost=4"))
	s.Must(t, "", "KV/Put", harness.Put("k", "v"))
	leasing := harness.StartGrpcProxy(t, "--endpoints", s.Endpoint(), "--experimental-leasing-prefix=leases/")
	leasing.Ctl(t, "get", "k")
	s.EnableAuth(t)
	password := filepath.Join(t.TempDir(), "password")
	harness.Fine(t, os.WriteFile(password, []byte("root\n"), 0o600))
	p := harness.StartGrpcProxy(t, "--endpoints", harness.StartGateway(t, s.Endpoint()).Addr, "--user=root", "--password-file", password,
		"--resolver-prefix=proxies", "--resolver-ttl=60", "--experimental-serializable-ordering")
	p.Await(t, "registered session with lease")
	for _, proxy := range []*harness.Frontend{p, leasing} {
		side := &harness.Side{Server: s.Server, Conn: harness.DialAt(t, proxy.Addr)}
		harness.Until(t, "a refusal", harness.Holds(func() bool {
			return strings.Contains(side.CallAs("", "KV/Range", harness.Rng("k", "")), "user name is empty")
		}))
	}
	member := harness.NewServer(t, "etch", "--bcrypt-cost=4")
	member.Args = append(member.Args, "--advertise-client-urls=http://"+member.Endpoint())
	member.Start(t)
	harness.Connect(t, member).EnableAuth(t)
	syncing := harness.StartGrpcProxy(t, "--endpoints", harness.StartGateway(t, member.Endpoint()).Addr, "--user=root", "--password-file", password,
		"--endpoints-auto-sync-interval=100ms")
	syncing.Await(t, `"connected with an endpoint","address":"`+member.Endpoint())
}

func TestGrpcProxyKeepsItsNamelessCertificate(t *testing.T) {
	t.Parallel()
	a := harness.NewAuthority(t, "one")
	own, named := a.Sign(t, "nameless", func(c *x509.Certificate) { c.Subject.CommonName = "" }), a.Sign(t, "root", nil)
	s := harness.SecureServer(t, "etch", append(a.Mutual(a.Sign(t, "server", nil)), "--bcrypt-cost=4")...)
	s.Start(t)
	flags := []string{"--endpoints", s.Endpoint(), "--cacert", a.File, "--cert", own.Cert, "--key", own.Key}
	var sides []*harness.Side
	for _, layer := range []string{"false", "true"} {
		p := harness.StartGrpcProxy(t, append(flags, "--experimental-serializable-ordering="+layer)...)
		sides = append(sides, &harness.Side{Server: s, Conn: harness.DialAt(t, p.Addr)})
		p.Ctl(t, "put", "k", "v")
	}
	sides[0].EnableAuth(t)
	harness.Fine(t, os.Rename(named.Cert, own.Cert))
	harness.Fine(t, os.Rename(named.Key, own.Key))
	s.Restart(t, syscall.SIGKILL)
	for _, side := range sides {
		harness.Until(t, "a refusal", harness.Holds(func() bool {
			got := side.CallAs("", "KV/Range", harness.Rng("k", ""))
			if !strings.HasPrefix(got, "error") {
				t.Fatal("a client without a login reads: ", got)
			}
			return strings.Contains(got, "permission denied") || strings.Contains(got, "user name is empty")
		}))
	}
}

func TestGrpcProxyPagesForApplications(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	p := harness.StartGrpcProxy(t, "--endpoints", s.Endpoint(), "--cors=https://ours.test")
	for _, page := range []string{"/version", "/livez", "/readyz"} {
		harness.Until(t, page+" as a member has it", harness.Holds(func() bool {
			return fmt.Sprint(harness.HTTPGet(t, "http://"+p.Addr+page)) == fmt.Sprint(harness.HTTPGet(t, "http://"+s.Endpoint()+page))
		}))
	}
	members := func(p *harness.Frontend, origin string) (string, string) {
		request := harness.OK[*http.Request](t)(http.NewRequest("POST", "http://"+p.Addr+"/v3/cluster/member/list", strings.NewReader("{}")))
		request.Host = "proxy.test:2379"
		request.Header.Set("Origin", origin)
		response := harness.OK[*http.Response](t)(http.DefaultClient.Do(request))
		defer response.Body.Close()
		return string(harness.OK[[]byte](t)(io.ReadAll(response.Body))), response.Header.Get("Access-Control-Allow-Origin")
	}
	for origin, want := range map[string]string{"https://ours.test": "https://ours.test", "https://other.test": ""} {
		if list, allowed := members(p, origin); allowed != want || strings.Contains(list, `"http://proxy.test:2379"`) != (want != "") {
			t.Errorf("%s: %q, %s", origin, allowed, list)
		}
	}
	if page, _ := members(harness.StartGrpcProxy(t, "--endpoints", s.Endpoint(), "--enable-grpc-gateway=false"), ""); page != "404 page not found\n" {
		t.Error(page)
	}
	large := harness.OK[*http.Request](t)(http.NewRequest("POST", "http://"+p.Addr+"/v3/kv/range", strings.NewReader("{}")))
	large.Header.Set("Authorization", strings.Repeat("x", 300_000))
	refused := harness.OK[*http.Response](t)(http.DefaultClient.Do(large))
	if refused.Body.Close(); refused.StatusCode != http.StatusRequestHeaderFieldsTooLarge {
		t.Error("metadata that would close the member's connection: ", refused.Status)
	}
	s.Stop(t, syscall.SIGKILL)
	for page, want := range map[string]int{"/livez": 200, "/readyz": 503} {
		if code, text := harness.HTTPGet(t, "http://"+p.Addr+page); code != want {
			t.Errorf("%s without a member: %d %s", page, code, text)
		}
	}
}

// What the proxy asks for its own checks does not use up a user's watchers.
func TestGrpcProxyWatcherLimit(t *testing.T) {
	t.Parallel()
	limits := filepath.Join(t.TempDir(), "limits.yaml")
	harness.Fine(t, os.WriteFile(limits, []byte("limits:\n- {user: ann, watchers: 2}\n"), 0o600))
	s := harness.Connect(t, harness.StartServer(t, "etch", "--bcrypt-cost=4", "--limits-file", limits))
	root := s.EnableAuth(t)
	s.AddUser(t, root, "ann", [][]harness.Perm{{{Kind: authpb.Permission_READ, Key: "a", End: "z"}}})
	conn := dialWithTokens(t, harness.StartGrpcProxy(t, "--endpoints", s.Endpoint()).Addr, s.Login(t, "ann", "ann"))
	stream := harness.OK[pb.Watch_WatchClient](t)(pb.NewWatchClient(conn).Watch(harness.Timeout()))
	for _, key := range []string{"a", "b", "c"} {
		harness.Fine(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: harness.Wreq(key, "", 0)}}))
		if r := harness.OK[*pb.WatchResponse](t)(stream.Recv()); !r.Created || r.Canceled != (key == "c") {
			t.Fatalf("%s: %v", key, r)
		}
	}
}

// etcd's proxy numbers watches itself, so their events would reach the wrong watchers.
func TestGrpcProxyRefusesWatchesThroughEtcdsProxy(t *testing.T) {
	t.Parallel()
	inner := harness.StartFrontend(t, "etcd", harness.ProxyReady, "grpc-proxy", "start", "--endpoints", harness.StartServer(t, "etch").Endpoint())
	p := harness.StartGrpcProxy(t, "--endpoints", inner.Addr)
	stream := harness.OK[pb.Watch_WatchClient](t)(pb.NewWatchClient(harness.DialAt(t, p.Addr)).Watch(harness.Timeout()))
	harness.Fine(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: harness.Wreq("k", "", 0)}}))
	_, err := stream.Recv()
	harness.HasParts(t, "the watch", fmt.Sprint(err), "ignores watch IDs")
}
