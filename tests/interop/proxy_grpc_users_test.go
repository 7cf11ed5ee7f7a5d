package interop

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
	return dialAt(t, endpoint, grpc.WithPerRPCCredentials(&rotatingTokens{all: tokens}))
}

// Random histories of three users: etch behind the proxy answers as etcd does without one.
func TestGrpcProxyRandom(t *testing.T) {
	t.Parallel()
	count := *seedsFlag
	if testing.Short() {
		count = 1
	}
	randomSequences(t, count, func(t *testing.T) *Pair {
		p := newPair(t, "--bcrypt-cost=4")
		proxy := startGrpcProxy(t, "--endpoints", p.B.Endpoint())
		for s, endpoint := range map[*Side]string{p.A: p.A.Endpoint(), p.B: proxy.addr} {
			tokens := []string{s.enableAuth(t)}
			for _, name := range []string{"ann", "bob"} {
				s.addUser(t, tokens[0], name, nil)
				s.must(t, tokens[0], "Auth/UserGrantRole", &pb.AuthUserGrantRoleRequest{User: name, Role: "root"})
				tokens = append(tokens, s.login(t, name, name))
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
	s := connect(t, startServer(t, "etch", "--bcrypt-cost=4", "--max-concurrent-streams=4"))
	root := s.enableAuth(t)
	p := startGrpcProxy(t, "--endpoints", s.Endpoint(), "--threads=3")
	var streams []pb.Watch_WatchClient
	for i := range 12 {
		name := fmt.Sprint("user", i)
		s.addUser(t, root, name, [][]perm{{{kind: authpb.Permission_READ, key: "k"}}})
		stream := ok[pb.Watch_WatchClient](t)(pb.NewWatchClient(dialWithTokens(t, p.addr, s.login(t, name, name))).Watch(timeout()))
		fine(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: wreq("k", "", 0)}}))
		ok[*pb.WatchResponse](t)(stream.Recv())
		streams = append(streams, stream)
	}
	p.awaitMetric(t, "etch_grpc_proxy_upstream_watches", "1")
	for i, deleted := range streams {
		s.must(t, root, "Auth/UserDelete", &pb.AuthUserDeleteRequest{Name: fmt.Sprint("user", i)})
		s.must(t, root, "KV/Put", put("k", fmt.Sprint(i)))
		awaitLostPermission(t, deleted)
		for _, other := range streams[i+1:] {
			if r := ok[*pb.WatchResponse](t)(other.Recv()); len(r.Events) != 1 || string(r.Events[0].Kv.Value) != fmt.Sprint(i) {
				t.Fatalf("after user %d: %v", i, r)
			}
		}
	}
}

// The proxy's user registers it and finds the members. Clients get neither its permissions nor what was cached before.
func TestGrpcProxyOwnUser(t *testing.T) {
	t.Parallel()
	s := connect(t, startServer(t, "etch", "--bcrypt-cost=4"))
	s.must(t, "", "KV/Put", put("k", "v"))
	leasing := startGrpcProxy(t, "--endpoints", s.Endpoint(), "--experimental-leasing-prefix=leases/")
	leasing.ctl(t, "get", "k")
	s.enableAuth(t)
	password := filepath.Join(t.TempDir(), "password")
	fine(t, os.WriteFile(password, []byte("root\n"), 0o600))
	p := startGrpcProxy(t, "--endpoints", startGateway(t, s.Endpoint()).addr, "--user=root", "--password-file", password,
		"--resolver-prefix=proxies", "--resolver-ttl=60", "--experimental-serializable-ordering")
	p.await(t, "registered session with lease")
	for _, proxy := range []*frontend{p, leasing} {
		side := &Side{Server: s.Server, Conn: dialAt(t, proxy.addr)}
		until(t, "a refusal", holds(func() bool { return strings.Contains(side.callAs("", "KV/Range", rng("k", "")), "user name is empty") }))
	}
	member := newServer(t, "etch", "--bcrypt-cost=4")
	member.Args = append(member.Args, "--advertise-client-urls=http://"+member.Endpoint())
	member.Start(t)
	connect(t, member).enableAuth(t)
	syncing := startGrpcProxy(t, "--endpoints", startGateway(t, member.Endpoint()).addr, "--user=root", "--password-file", password,
		"--endpoints-auto-sync-interval=100ms")
	syncing.await(t, `"connected with an endpoint","address":"`+member.Endpoint())
}

func TestGrpcProxyKeepsItsNamelessCertificate(t *testing.T) {
	t.Parallel()
	a := newAuthority(t, "one")
	own, named := a.sign(t, "nameless", func(c *x509.Certificate) { c.Subject.CommonName = "" }), a.sign(t, "root", nil)
	s := secureServer(t, "etch", append(a.mutual(a.sign(t, "server", nil)), "--bcrypt-cost=4")...)
	s.Start(t)
	flags := []string{"--endpoints", s.Endpoint(), "--cacert", a.file, "--cert", own.cert, "--key", own.key}
	var sides []*Side
	for _, layer := range []string{"false", "true"} {
		p := startGrpcProxy(t, append(flags, "--experimental-serializable-ordering="+layer)...)
		sides = append(sides, &Side{Server: s, Conn: dialAt(t, p.addr)})
		p.ctl(t, "put", "k", "v")
	}
	sides[0].enableAuth(t)
	fine(t, os.Rename(named.cert, own.cert))
	fine(t, os.Rename(named.key, own.key))
	s.Restart(t, syscall.SIGKILL)
	for _, side := range sides {
		until(t, "a refusal", holds(func() bool {
			got := side.callAs("", "KV/Range", rng("k", ""))
			if !strings.HasPrefix(got, "error") {
				t.Fatal("a client without a login reads: ", got)
			}
			return strings.Contains(got, "permission denied") || strings.Contains(got, "user name is empty")
		}))
	}
}

func TestGrpcProxyPagesForApplications(t *testing.T) {
	t.Parallel()
	s := startServer(t, "etch")
	p := startGrpcProxy(t, "--endpoints", s.Endpoint(), "--cors=https://ours.test")
	for _, page := range []string{"/version", "/livez", "/readyz"} {
		until(t, page+" as a member has it", holds(func() bool {
			return fmt.Sprint(httpGet(t, "http://"+p.addr+page)) == fmt.Sprint(httpGet(t, "http://"+s.Endpoint()+page))
		}))
	}
	members := func(p *frontend, origin string) (string, string) {
		request := ok[*http.Request](t)(http.NewRequest("POST", "http://"+p.addr+"/v3/cluster/member/list", strings.NewReader("{}")))
		request.Host = "proxy.test:2379"
		request.Header.Set("Origin", origin)
		response := ok[*http.Response](t)(http.DefaultClient.Do(request))
		defer response.Body.Close()
		return string(ok[[]byte](t)(io.ReadAll(response.Body))), response.Header.Get("Access-Control-Allow-Origin")
	}
	for origin, want := range map[string]string{"https://ours.test": "https://ours.test", "https://other.test": ""} {
		if list, allowed := members(p, origin); allowed != want || strings.Contains(list, `"http://proxy.test:2379"`) != (want != "") {
			t.Errorf("%s: %q, %s", origin, allowed, list)
		}
	}
	if page, _ := members(startGrpcProxy(t, "--endpoints", s.Endpoint(), "--enable-grpc-gateway=false"), ""); page != "404 page not found\n" {
		t.Error(page)
	}
	large := ok[*http.Request](t)(http.NewRequest("POST", "http://"+p.addr+"/v3/kv/range", strings.NewReader("{}")))
	large.Header.Set("Authorization", strings.Repeat("x", 300_000))
	refused := ok[*http.Response](t)(http.DefaultClient.Do(large))
	if refused.Body.Close(); refused.StatusCode != http.StatusRequestHeaderFieldsTooLarge {
		t.Error("metadata that would close the member's connection: ", refused.Status)
	}
	s.Stop(t, syscall.SIGKILL)
	for page, want := range map[string]int{"/livez": 200, "/readyz": 503} {
		if code, text := httpGet(t, "http://"+p.addr+page); code != want {
			t.Errorf("%s without a member: %d %s", page, code, text)
		}
	}
}

// What the proxy asks for its own checks does not use up a user's watchers.
func TestGrpcProxyWatcherLimit(t *testing.T) {
	t.Parallel()
	limits := filepath.Join(t.TempDir(), "limits.yaml")
	fine(t, os.WriteFile(limits, []byte("limits:\n- {user: ann, watchers: 2}\n"), 0o600))
	s := connect(t, startServer(t, "etch", "--bcrypt-cost=4", "--limits-file", limits))
	root := s.enableAuth(t)
	s.addUser(t, root, "ann", [][]perm{{{kind: authpb.Permission_READ, key: "a", end: "z"}}})
	conn := dialWithTokens(t, startGrpcProxy(t, "--endpoints", s.Endpoint()).addr, s.login(t, "ann", "ann"))
	stream := ok[pb.Watch_WatchClient](t)(pb.NewWatchClient(conn).Watch(timeout()))
	for _, key := range []string{"a", "b", "c"} {
		fine(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: wreq(key, "", 0)}}))
		if r := ok[*pb.WatchResponse](t)(stream.Recv()); !r.Created || r.Canceled != (key == "c") {
			t.Fatalf("%s: %v", key, r)
		}
	}
}

// etcd's proxy numbers watches itself, so their events would reach the wrong watchers.
func TestGrpcProxyRefusesWatchesThroughEtcdsProxy(t *testing.T) {
	t.Parallel()
	inner := startFrontend(t, "etcd", proxyReady, "grpc-proxy", "start", "--endpoints", startServer(t, "etch").Endpoint())
	p := startGrpcProxy(t, "--endpoints", inner.addr)
	stream := ok[pb.Watch_WatchClient](t)(pb.NewWatchClient(dialAt(t, p.addr)).Watch(timeout()))
	fine(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: wreq("k", "", 0)}}))
	_, err := stream.Recv()
	hasParts(t, "the watch", fmt.Sprint(err), "ignores watch IDs")
}
