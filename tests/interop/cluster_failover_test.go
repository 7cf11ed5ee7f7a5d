package interop

// Clients leave a member that does not serve, although its port is open.

import (
	"net/http"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/resolver"
	fixed "google.golang.org/grpc/resolver/manual"
)

func TestClientsLeave(t *testing.T) {
	t.Parallel()
	good := startServer(t, "etch", "--unsafe-no-fsync")
	t.Run("a member that waits", func(t *testing.T) {
		c := newAutoCluster(t, 1)
		c.launch(t, 0)
		clientsLeave(t, c.members[0], good)
		out, _ := etchctl(t, c.members[0].own(), "endpoint", "status", "--command-timeout=60s")
		hasParts(t, "endpoint status", out, "the member is not serving")
		attractsNoClient(t, c.members[0].own())
	})
	t.Run("a member without a quorum since its start", func(t *testing.T) {
		c := runCluster(t, []string{"etch", "etch"}, "--unsafe-no-fsync")
		c.members[1].Stop(t, syscall.SIGKILL)
		c.members[0].Stop(t, syscall.SIGTERM)
		c.members[0].Launch(t)
		c.members[0].says(t, "no quorum since the start")
		clientsLeave(t, c.members[0], good)
		endpoint := c.members[0].own()
		attractsNoClient(t, endpoint)
		if out, succeeded := etchctl(t, endpoint, "endpoint", "status", "--command-timeout=60s"); !succeeded {
			t.Errorf("endpoint status: %s", out)
		}
		out, succeeded := etchctl(t, endpoint, "snapshot", "save", filepath.Join(t.TempDir(), "db"), "--command-timeout=60s")
		if succeeded || !strings.Contains(out, "etchutl salvage") {
			t.Errorf("snapshot save: %s", out)
		}
	})
}

// attractsNoClient checks that a gRPC client's connection fails, so that the client sends no call to the endpoint.
func attractsNoClient(t *testing.T, endpoint string) {
	conn := ok[*grpc.ClientConn](t)(grpc.NewClient("passthrough:///"+endpoint, grpc.WithTransportCredentials(insecure.NewCredentials())))
	defer conn.Close()
	conn.Connect()
	ctx := timeout()
	for state := conn.GetState(); state != connectivity.TransientFailure; state = conn.GetState() {
		if state == connectivity.Ready || !conn.WaitForStateChange(ctx, state) {
			t.Fatalf("the connection is %v", state)
		}
	}
}

func clientsLeave(t *testing.T, bad, good *Server) {
	web := http.Client{Timeout: patience, Transport: &http.Transport{DisableKeepAlives: true}}
	post := func(endpoint, path string) error {
		response, err := web.Post("http://"+endpoint+path, "application/json", strings.NewReader(`{"key": "YQ=="}`))
		if err == nil {
			response.Body.Close()
		}
		return err
	}
	for _, path := range []string{"/v3/kv/put", "/v3/lease/keepalive"} {
		if post(bad.own(), path) == nil {
			t.Errorf("%s gets a response", path)
		}
	}

	// gRPC's default policy uses the first address that accepts a connection.
	addresses := fixed.NewBuilderWithScheme("members")
	addresses.InitialState(resolver.State{Addresses: []resolver.Address{{Addr: bad.own()}, {Addr: good.own()}}})
	dial := func(target string) pb.KVClient {
		conn := ok[*grpc.ClientConn](t)(grpc.NewClient(target, grpc.WithResolvers(addresses), grpc.WithTransportCredentials(insecure.NewCredentials())))
		t.Cleanup(func() { conn.Close() })
		return pb.NewKVClient(conn)
	}
	put := func(kv pb.KVClient) error {
		_, err := kv.Put(timeout(), &pb.PutRequest{Key: []byte("a")})
		return err
	}
	both := dial("members:///")
	until(t, "a client takes its second address", func() error { return put(both) })

	// The address of a client that was just sent away still gets the health pages over HTTP/2.
	if put(dial("passthrough:///"+bad.own())) == nil {
		t.Error("the member serves")
	}
	var h2 http.Protocols
	h2.SetUnencryptedHTTP2(true)
	prober := http.Client{Timeout: patience, Transport: &http.Transport{Protocols: &h2}}
	ok[*http.Response](t)(prober.Get("http://" + bad.own() + "/livez")).Body.Close()

	g := startGateway(t, bad.own(), good.own())
	until(t, "the gateway passes over the member", func() (err error) {
		for i := 0; i < 6 && err == nil; i++ {
			err = post(g.addr, "/v3/kv/put")
		}
		return err
	})
}
