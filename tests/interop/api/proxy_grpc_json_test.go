package api

// The gRPC proxy for those who do not speak gRPC: calls in JSON through it, and
// its pages wherever they are served. The tables of JSON run through it as well
// (TestCarried).

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/gorilla/websocket"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// A call in JSON goes the way of all calls: what it names is in the namespace,
// and it is asked with its client's own token.
func TestGrpcProxyJSON(t *testing.T) {
	t.Parallel()
	behindProxy(t, func(t *testing.T, endpoints string, servers []*harness.Server) {
		p := harness.StartGrpcProxy(t, "--endpoints", endpoints, "--namespace", "ns/")
		side := &harness.Side{Server: &harness.Server{Front: p}, Vars: map[string]int64{}}
		says := func(path, body, want string, headers ...string) {
			t.Helper()
			if got := askJSON(side, "POST", path, body, headers...); !strings.Contains(got, want) {
				t.Fatalf("%s %s: %s, and not %s", path, body, got, want)
			}
		}
		direct := harness.OK[*clientv3.Client](t)(clientv3.New(clientv3.Config{Endpoints: []string{servers[0].Endpoint()}}))
		defer direct.Close()
		ctx, cancel := context.WithTimeout(context.Background(), harness.Patience)
		defer cancel()
		harness.OK[*clientv3.PutResponse](t)(direct.Put(ctx, "outside", "x"))

		r := harness.OK[*http.Response](t)(http.Post("http://"+p.Addr+"/v3/watch", "", strings.NewReader(`{"create_request":{"key":"AA==","range_end":"AA=="}}`)))
		defer r.Body.Close()
		lines := bufio.NewScanner(r.Body)
		next := func() string {
			if !lines.Scan() {
				t.Fatalf("the watch has ended: %v", lines.Err())
			}
			return lines.Text()
		}
		if line := next(); !strings.Contains(line, `"created":true`) {
			t.Fatal(line)
		}
		ws, _, err := websocket.DefaultDialer.Dial("ws://"+p.Addr+"/v3/watch", nil)
		harness.Fine(t, err)
		defer ws.Close()
		harness.Fine(t, ws.WriteMessage(websocket.TextMessage, []byte(`{"create_request":{"key":"`+harness.B64("k")+`"}}`)))
		_, _, err = ws.ReadMessage()
		harness.Fine(t, err)

		says("/v3/kv/put", `{"key":"`+harness.B64("k")+`","value":"`+harness.B64("v")+`"}`, `"revision"`)
		if got := harness.OK[*clientv3.GetResponse](t)(direct.Get(ctx, "ns/k")); got.Count != 1 {
			t.Fatal("not under its prefix")
		}
		event := `"key":"` + harness.B64("k") + `"`
		if line := next(); !strings.Contains(line, event) {
			t.Fatal(line)
		}
		if _, text, err := ws.ReadMessage(); err != nil || !strings.Contains(string(text), event) {
			t.Fatalf("%s %v", text, err)
		}
		says("/v3/kv/range", `{"key":"AA==","range_end":"AA=="}`, `"count":"1"`)
		says("/v3/kv/range", `{"key":"`+harness.B64("outside")+`"}`, "200 {\"header\"")
		says("/v3beta/kv/range", `{"key":"`+harness.B64("k")+`"}`, `"value":"`+harness.B64("v")+`"`)
		says("/v3/maintenance/snapshot", `{}`, "403")
		says("/v3/kv/nothing", `{}`, `404 {"code":5`)
		says("/v3/kv/put", `{"key":5}`, `400 {"code":3`)
		if _, text := harness.HTTPGet(t, "http://"+p.Addr+"/openapi.json"); !strings.Contains(text, `"/v3/kv/range"`) {
			t.Fatalf("%.300s", text)
		}

		for _, row := range [][2]string{
			{"/v3/auth/user/add", `{"name":"root","password":"secret"}`}, {"/v3/auth/user/grant", `{"user":"root","role":"root"}`},
			{"/v3/auth/user/add", `{"name":"ann","password":"ann"}`}, {"/v3/auth/role/add", `{"name":"a"}`},
			{"/v3/auth/role/grant", `{"name":"a","perm":{"permType":"READ","key":"` + harness.B64("ns/k") + `"}}`},
			{"/v3/auth/user/grant", `{"user":"ann","role":"a"}`}, {"/v3/auth/enable", `{}`},
		} {
			says(row[0], row[1], "200 ")
		}
		token := jsonToken(side, "ann", "ann")
		says("/v3/kv/range", `{"key":"`+harness.B64("k")+`"}`, `"value":"`+harness.B64("v")+`"`, "Authorization", token)
		says("/v3/kv/put", `{"key":"`+harness.B64("k")+`"}`, "permission denied", "Authorization", token)
		says("/v3/kv/range", `{"key":"`+harness.B64("k")+`"}`, "user name is empty")
		says("/v3/kv/range", `{"key":"`+harness.B64("k")+`"}`, "invalid auth token", "Authorization", "nonsense.1")
	})
}

// Streams in JSON end with the proxy, and do not hold it up.
func TestGrpcProxyJSONEndsWithTheProxy(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	p := harness.StartGrpcProxy(t, "--endpoints", s.Endpoint())
	r := harness.OK[*http.Response](t)(http.Post("http://"+p.Addr+"/v3/watch", "", strings.NewReader(`{"create_request":{"key":"YQ=="}}`)))
	defer r.Body.Close()
	ws, _, err := websocket.DefaultDialer.Dial("ws://"+p.Addr+"/v3/watch", nil)
	harness.Fine(t, err)
	defer ws.Close()
	harness.Fine(t, ws.WriteMessage(websocket.TextMessage, []byte(`{"create_request":{"key":"YQ=="}}`)))
	_, _, err = ws.ReadMessage()
	harness.Fine(t, err)
	p.Cmd.Process.Signal(syscall.SIGTERM)
	harness.HasParts(t, "the watch", string(harness.OK[[]byte](t)(io.ReadAll(r.Body))), `"created":true`, `{"error":{"code":14,`)
	var last []byte
	for _, message, err := ws.ReadMessage(); err == nil; _, message, err = ws.ReadMessage() {
		last = message
	}
	harness.HasParts(t, "the WebSocket", string(last), `{"error":{"code":14,`)
	harness.Fine(t, p.Cmd.Wait())
}

// The pages on a port of their own: plain, over TLS, and on a Unix socket.
// Nothing else is answered there.
func TestGrpcProxyMetricsAddr(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	a := harness.NewAuthority(t, "one")
	own := a.Sign(t, "own", nil)
	socket := filepath.Join(t.TempDir(), "metrics.sock")
	port := func() string { return fmt.Sprintf("127.0.0.1:%d", harness.FreePort(t)) }
	for name, url := range map[string]string{
		"plain": "http://" + port(), "secured": "https://" + port(), "unix": "unix://" + socket, "named": "unix://name.sock",
	} {
		t.Run(name, func(t *testing.T) {
			flags := []string{"--endpoints", s.Endpoint(), "--metrics-addr", url}
			if name == "secured" {
				flags = append(flags, "--cert-file", own.Cert, "--key-file", own.Key)
			}
			p := harness.StartGrpcProxy(t, flags...)
			file := socket
			if name == "named" {
				file = filepath.Join(p.Cmd.Dir, "name.sock")
			}
			base := url
			transport := &http.Transport{TLSClientConfig: a.TLSConfig(t, harness.Identity{})}
			if strings.HasPrefix(url, "unix") {
				base = "http://socket"
				transport.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) {
					return (&net.Dialer{}).DialContext(ctx, "unix", file)
				}
			}
			c := &http.Client{Transport: transport, Timeout: harness.Patience}
			defer c.CloseIdleConnections()
			get := func(path string) (int, string) {
				r := harness.OK[*http.Response](t)(c.Get(base + path))
				defer r.Body.Close()
				return r.StatusCode, string(harness.OK[[]byte](t)(io.ReadAll(r.Body)))
			}
			for path, want := range map[string]string{
				"/metrics": "etcd_server_has_leader 1", "/proxy/metrics": "etcd_grpc_proxy_cache_hits_total 0",
				"/health": `"health":"true"`, "/v3/kv/range": "404 page not found", "/openapi.json": "404 page not found",
			} {
				if _, text := get(path); !strings.Contains(text, want) {
					t.Errorf("%s: %.200s", path, text)
				}
			}
			c.CloseIdleConnections()
			p.Cmd.Process.Signal(syscall.SIGTERM)
			harness.Fine(t, p.Cmd.Wait())
			if _, err := os.Stat(file); err == nil {
				t.Error("the socket is left behind")
			}
		})
	}
	if text := harness.Spoken(t, "etch", "grpc-proxy", "start", "--listen-addr", port(), "--metrics-addr", "https://"+port()); !strings.Contains(text, "KeyFile and CertFile are not presented") {
		t.Error(text)
	}
}

// What etcd's proxy counts, ours counts under the same names.
func TestGrpcProxyMetricsAreNamedAsEtcds(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	called := func(program string) *harness.Frontend {
		p := harness.StartFrontend(t, program, harness.ProxyReady, "grpc-proxy", "start", "--endpoints", s.Endpoint())
		c := p.Client(t)
		ctx, cancel := context.WithCancel(context.Background())
		t.Cleanup(cancel)
		w := c.Watch(ctx, "k", clientv3.WithCreatedNotify())
		harness.Next(t, w)
		harness.OK[*clientv3.PutResponse](t)(c.Put(ctx, "k", "v"))
		harness.Next(t, w)
		harness.OK[*clientv3.GetResponse](t)(c.Get(ctx, "k"))
		return p
	}
	families := func(p *harness.Frontend) map[string]bool {
		_, text := harness.HTTPGet(t, "http://"+p.Addr+"/proxy/metrics")
		found := map[string]bool{}
		for line := range strings.SplitSeq(text, "\n") {
			name, value, _ := strings.Cut(line, " ")
			switch {
			case strings.HasPrefix(line, "grpc_server_msg_sent") && strings.Contains(line, "stream"):
				// etcd's sends a watcher more messages than have anything to say.
				found[name] = true
			case strings.HasPrefix(line, "grpc_server_"):
				// With its value: the calls were the same.
				found[name+" "+value] = true
			case strings.HasPrefix(line, "etcd_grpc_proxy_"), strings.HasPrefix(line, "process_"), strings.HasPrefix(line, "os_fd_"):
				found[name] = true
			}
		}
		// What the kernel does not tell of one process alone, and what nobody reads.
		for _, name := range []string{"process_network_receive_bytes_total", "process_network_transmit_bytes_total", "process_virtual_memory_max_bytes"} {
			delete(found, name)
		}
		return found
	}
	theirs, ours := called("etcd"), called("etch")
	// A message is counted when it is sent, which may be after it was read.
	deadline := time.Now().Add(harness.Patience)
	for {
		want, got := families(theirs), families(ours)
		if maps.Equal(want, got) {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("etcd's:\n%v\nours:\n%v", slices.Sorted(maps.Keys(want)), slices.Sorted(maps.Keys(got)))
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// A watch that demands a leader ends when there is none any more, through the
// proxy as without it; one that does not, goes on.
func TestGrpcProxyRequireLeader(t *testing.T) {
	t.Parallel()
	ends := func(t *testing.T, p *harness.Frontend, lose func(*clientv3.Client)) (*clientv3.Client, clientv3.WatchChan) {
		c := p.Client(t)
		ctx, cancel := context.WithTimeout(context.Background(), 3*harness.Patience)
		t.Cleanup(cancel)
		demanding := c.Watch(clientv3.WithRequireLeader(ctx), "k", clientv3.WithCreatedNotify())
		content := c.Watch(ctx, "k", clientv3.WithCreatedNotify())
		harness.Next(t, demanding)
		harness.Next(t, content)
		lose(c)
		var last error
		for r := range demanding {
			last = r.Err()
		}
		if ctx.Err() != nil || last == nil || !strings.Contains(last.Error(), "no leader") {
			t.Fatalf("it ended with %v", last)
		}
		return c, content
	}
	t.Run("etcds", func(t *testing.T) {
		t.Parallel()
		w := newWorld(t, "etcd", 3, time.Second)
		p := harness.StartGrpcProxy(t, "--endpoints", w.members[0].Endpoint())
		c, content := ends(t, p, func(*clientv3.Client) {
			for _, s := range w.members[1:] {
				s.Stop(t, syscall.SIGKILL)
			}
		})
		for _, s := range w.members[1:] {
			s.Launch(t)
		}
		harness.Until(t, "a put", harness.Holds(func() bool {
			ctx, cancel := context.WithTimeout(context.Background(), harness.Patience)
			defer cancel()
			_, err := c.Put(ctx, "k", "v")
			return err == nil
		}))
		if events := collect(t, content, 1); string(events[0].Kv.Value) != "v" {
			t.Fatal(events[0])
		}
	})
	t.Run("etch", func(t *testing.T) {
		t.Parallel()
		p := harness.StartGrpcProxy(t, "--endpoints", harness.StartServer(t, "etch").Endpoint())
		// A second voter that never comes takes the majority away.
		ends(t, p, func(c *clientv3.Client) {
			ctx, cancel := context.WithTimeout(context.Background(), harness.Patience)
			defer cancel()
			// Its answer may not come any more.
			c.MemberAdd(ctx, []string{"http://127.0.0.1:1"})
		})
	})
}
