package api

// Requests of web pages. etcd serves every page. tests/console/origins.test.js tries the same in Chromium.

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/gorilla/websocket"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

const foreignPage = "https://news.example"

// fromPage sends a request as a browser does for a page, and returns the status. An empty host stands for the address.
func fromPage(t *testing.T, method, address, path, host, origin string, fetchSite ...string) int {
	t.Helper()
	request := harness.OK[*http.Request](t)(http.NewRequestWithContext(harness.Timeout(), method, "http://"+address+path, strings.NewReader(`{"key":"YQ=="}`)))
	request.Host = host
	request.Header.Set("Content-Type", "text/plain")
	request.Header["Sec-Fetch-Site"] = fetchSite
	if origin != "" {
		request.Header.Set("Origin", origin)
	}
	response := harness.OK[*http.Response](t)(http.DefaultClient.Do(request))
	defer response.Body.Close()
	return response.StatusCode
}

// pageGets requires that a put and a WebSocket of a page are either both refused or both let through to the API.
func pageGets(t *testing.T, address, host, origin string, isRefused bool) {
	t.Helper()
	if status := fromPage(t, "POST", address, "/v3/kv/put", host, origin); (status == http.StatusForbidden) != isRefused {
		t.Errorf("a put for the host %q from %q: status %d", host, origin, status)
	}
	headers := http.Header{}
	for name, value := range map[string]string{"Host": host, "Origin": origin} {
		if value != "" {
			headers.Set(name, value)
		}
	}
	socket, _, err := websocket.DefaultDialer.Dial("ws://"+address+"/v3/watch", headers)
	if err == nil {
		socket.Close()
	}
	if (err != nil) != isRefused {
		t.Errorf("a WebSocket for the host %q from %q: %v", host, origin, err)
	}
}

// withFronts runs a test against a member, and against a gRPC proxy before a member with default settings.
func withFronts(t *testing.T, flags []string, test func(t *testing.T, s *harness.Server, address string)) {
	t.Run("member", func(t *testing.T) {
		s := harness.StartServer(t, "etch", append(flags, "--bcrypt-cost=4")...)
		test(t, s, s.OwnEndpoint())
	})
	t.Run("proxy", func(t *testing.T) {
		s := harness.StartServer(t, "etch", "--bcrypt-cost=4")
		test(t, s, harness.StartGrpcProxy(t, append(flags, "--endpoints", s.OwnEndpoint())...).Addr)
	})
}

func TestForeignPagesNeedAuthentication(t *testing.T) {
	t.Parallel()
	withFronts(t, nil, func(t *testing.T, s *harness.Server, address string) {
		for _, origin := range []string{foreignPage, "null", "http://127.0.0.1:1"} {
			pageGets(t, address, "", origin, true)
		}
		// After DNS rebinding, the page has the same origin as the server.
		pageGets(t, address, "news.example:2379", "http://news.example:2379", true)
		if status := fromPage(t, "POST", address, "/v3beta/kv/put", "", foreignPage); status != http.StatusForbidden {
			t.Errorf("the old prefix: status %d", status)
		}
		if status := fromPage(t, "OPTIONS", address, "/etcdserverpb.KV/Put", "", foreignPage); status == http.StatusOK {
			t.Error("the page may make gRPC calls")
		}
		client := harness.NewClient(t, s)
		if read := harness.OK[*clientv3.GetResponse](t)(client.Get(harness.Timeout(), "a")); read.Count != 0 {
			t.Error("a refused put has written its key")
		}
		pageGets(t, address, "", "http://"+address, false)
		pageGets(t, address, "any.example:2379", "", false)

		harness.OK[*clientv3.AuthUserAddResponse](t)(client.UserAdd(harness.Timeout(), "root", "root"))
		harness.OK[*clientv3.AuthUserGrantRoleResponse](t)(client.UserGrantRole(harness.Timeout(), "root", "root"))
		harness.OK[*clientv3.AuthEnableResponse](t)(client.AuthEnable(harness.Timeout()))
		pageGets(t, address, "", foreignPage, false)
	})
}

func TestOwnPagesAndProgramsAreNotForeign(t *testing.T) {
	t.Parallel()
	withFronts(t, nil, func(t *testing.T, _ *harness.Server, address string) {
		// A reverse proxy has replaced the header Host.
		for site, want := range map[string]int{"same-origin": http.StatusOK, "same-site": http.StatusForbidden, "cross-site": http.StatusForbidden} {
			if status := fromPage(t, "POST", address, "/v3/kv/put", "", "http://localhost:8080", site); status != want {
				t.Errorf("%s: status %d", site, status)
			}
		}
		for host, isRefused := range map[string]bool{
			"etcd:2379": false, "etcd.shop.svc:2379": false, "etcd.shop.svc.cluster.local:2379": false, "host.docker.internal:2379": false,
			"local.example:2379": true, "etcd.svc.example.:2379": true,
		} {
			pageGets(t, address, host, "http://"+host, isRefused)
			pageGets(t, address, host, foreignPage, true)
		}
		// TLS ends at a reverse proxy. A WebSocket has no Sec-Fetch-Site.
		socket, _, err := websocket.DefaultDialer.Dial("ws://"+address+"/v3/watch", http.Header{"Host": {"app.example"}, "Origin": {"https://app.example"}})
		harness.Fine(t, err)
		socket.Close()
		pageGets(t, address, "app.example", foreignPage, true)
	})
}

func TestForeignPagesCannotCreateACluster(t *testing.T) {
	t.Parallel()
	c := harness.NewAutoCluster(t, 1)
	c.Launch(t, 0)
	if status := fromPage(t, "POST", strings.TrimPrefix(c.Peers[0], "http://"), "/etch/init", "", foreignPage); status != http.StatusForbidden {
		t.Errorf("status %d", status)
	}
	harness.ClusterPrints(t, c, 0, "Founded", "init", "--peer-url="+c.Peers[0])
}

func TestForeignPagesThatCorsAllows(t *testing.T) {
	t.Parallel()
	withFronts(t, []string{"--cors=*"}, func(t *testing.T, _ *harness.Server, address string) {
		pageGets(t, address, "", foreignPage, false)
	})
	withFronts(t, []string{"--cors=https://app.example:443"}, func(t *testing.T, _ *harness.Server, address string) {
		pageGets(t, address, "", "https://app.example", false)
		pageGets(t, address, "", "http://app.example", true)
		pageGets(t, address, "", foreignPage, true)
	})
}

func TestForeignPagesCannotPostToThePeerPort(t *testing.T) {
	t.Parallel()
	peer := fmt.Sprint("127.0.0.1:", harness.FreePort(t))
	harness.StartServer(t, "etch", "--listen-peer-urls=http://"+peer, "--cors=*")
	for origin, isRefused := range map[string]bool{foreignPage: true, "": false} {
		if status := fromPage(t, "POST", peer, "/leases", "", origin); (status == http.StatusForbidden) != isRefused {
			t.Errorf("from %q: status %d", origin, status)
		}
	}
}

// After DNS rebinding, the GET of a foreign page has no Origin.
func TestBrowsersCannotReadThePeerPort(t *testing.T) {
	t.Parallel()
	peer := fmt.Sprint("http://127.0.0.1:", harness.FreePort(t))
	harness.StartServer(t, "etch", "--listen-peer-urls="+peer)
	for _, path := range []string{"/members", "/version", "/etch/status", "/raft/stream/msgapp/1"} {
		for _, c := range []struct {
			header, value string
			isRefused     bool
		}{
			{"User-Agent", "Mozilla/5.0", true}, {"Accept-Language", "en", true}, {"Accept-Language", "", true}, {"Origin", foreignPage, true},
			{"User-Agent", "curl/8.14.1", false}, {"User-Agent", "Prometheus/3.5.0", false}, {"User-Agent", "Go-http-client/1.1", false},
		} {
			request := harness.OK[*http.Request](t)(http.NewRequestWithContext(harness.Timeout(), "GET", peer+path, nil))
			request.Header.Set(c.header, c.value)
			response := harness.OK[*http.Response](t)(http.DefaultClient.Do(request))
			response.Body.Close()
			if (response.StatusCode == http.StatusForbidden) != c.isRefused {
				t.Errorf("%s with %s %q: status %d", path, c.header, c.value, response.StatusCode)
			}
		}
	}
}
