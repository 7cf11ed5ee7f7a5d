package cluster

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

	"etch.test/interop/harness"
)

func TestClientsLeave(t *testing.T) {
	t.Parallel()
	good := harness.StartServer(t, "etch", "--unsafe-no-fsync")
	t.Run("a member that waits", func(t *testing.T) {
		c := harness.NewAutoCluster(t, 1)
		c.Launch(t, 0)
		clientsLeave(t, c.Members[0], good)
		out, _ := harness.Etchctl(t, c.Members[0].OwnEndpoint(), "endpoint", "status", "--command-timeout=60s")
		harness.HasParts(t, "endpoint status", out, "the member is not serving")
		attractsNoClient(t, c.Members[0].OwnEndpoint())
	})
	t.Run("a member without a quorum since its start", func(t *testing.T) {
		c := harness.RunCluster(t, []string{"etch", "etch"}, "--unsafe-no-fsync")
		c.Members[1].Stop(t, syscall.SIGKILL)
		c.Members[0].Stop(t, syscall.SIGTERM)
		c.Members[0].Launch(t)
		c.Members[0].Says(t, "no quorum since the start")
		clientsLeave(t, c.Members[0], good)
		endpoint := c.Members[0].OwnEndpoint()
		attractsNoClient(t, endpoint)
		if out, succeeded := harness.Etchctl(t, endpoint, "endpoint", "status", "--command-timeout=60s"); !succeeded {
			t.Errorf("endpoint status: %s", out)
		}
		out, succeeded := harness.Etchctl(t, endpoint, "snapshot", "save", filepath.Join(t.TempDir(), "db"), "--command-timeout=60s")
		if succeeded || !strings.Contains(out, "etchutl salvage") {
			t.Errorf("snapshot save: %s", out)
		}
	})
}

// attractsNoClient checks that a gRPC client's connection fails, so that the client sends no call to the endpoint.
func attractsNoClient(t *testing.T, endpoint string) {
	conn := harness.OK[*grpc.ClientConn](t)(grpc.NewClient("passthrough:///"+endpoint, grpc.WithTransportCredentials(insecure.NewCredentials())))
	defer conn.Close()
	conn.Connect()
	ctx := harness.Timeout()
	for state := conn.GetState(); state != connectivity.TransientFailure; state = conn.GetState() {
		if state == connectivity.Ready || !conn.WaitForStateChange(ctx, state) {
			t.Fatalf("the connection is %v", state)
		}
	}
}

func clientsLeave(t *testing.T, bad, good *harness.Server) {
	web := http.Client{Timeout: harness.Patience, Transport: &http.Transport{DisableKeepAlives: true}}
	post := func(endpoint, path string) error {
		response, err := web.Post("http://"+endpoint+path, "application/json", strings.NewReader(`{"key": "YQ=="}`))
		if err == nil {
			response.Body.Close()
		}
		return err
	}
	for _, path := range []string{"/v3/kv/put", "/v3/lease/keepalive"} {
		if post(bad.OwnEndpoint(), path) == nil {
			t.Errorf("%s gets a response", path)
		}
	}

	// gRPC's default policy uses the first address that accepts a connection.
	addresses := fixed.NewBuilderWithScheme("members")
	addresses.InitialState(resolver.State{Addresses: []resolver.Address{{Addr: bad.OwnEndpoint()}, {Addr: good.OwnEndpoint()}}})
	dial := func(target string) pb.KVClient {
		conn := harness.OK[*grpc.ClientConn](t)(grpc.NewClient(target, grpc.WithResolvers(addresses), grpc.WithTransportCredentials(insecure.NewCredentials())))
		t.Cleanup(func() { conn.Close() })
		return pb.NewKVClient(conn)
	}
	put := func(kv pb.KVClient) error {
		_, err := kv.Put(harness.Timeout(), &pb.PutRequest{Key: []byte("a")})
		return err
	}
	both := dial("members:///")
	harness.Until(t, "a client takes its second address", func() error { return put(both) })

	// The address of a client that was just sent away still gets the health pages over HTTP/2.
	if put(dial("passthrough:///"+bad.OwnEndpoint())) == nil {
		t.Error("the member serves")
	}
	var h2 http.Protocols
	h2.SetUnencryptedHTTP2(true)
	prober := http.Client{Timeout: harness.Patience, Transport: &http.Transport{Protocols: &h2}}
	harness.OK[*http.Response](t)(prober.Get("http://" + bad.OwnEndpoint() + "/livez")).Body.Close()

	g := harness.StartGateway(t, bad.OwnEndpoint(), good.OwnEndpoint())
	harness.Until(t, "the gateway passes over the member", func() (err error) {
		for i := 0; i < 6 && err == nil; i++ {
			err = post(g.Addr, "/v3/kv/put")
		}
		return err
	})
}
