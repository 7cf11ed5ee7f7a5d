package api

// The buffers of WebSockets and HTTP/1.1 count towards the memory limit, and the gRPC proxy decodes no request that its
// cluster would refuse.

import (
	"bufio"
	"bytes"
	"fmt"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/gorilla/websocket"

	"etch.test/interop/harness"
)

func dialWatch(t *testing.T, s *harness.Server) *websocket.Conn {
	t.Helper()
	ws, _, err := websocket.DefaultDialer.Dial("ws://"+s.Endpoint()+"/v3/watch", nil)
	harness.Fine(t, err)
	t.Cleanup(func() { ws.Close() })
	return ws
}

// TestUnfinishedRequestsTakeLittleMemory: each client sends all but the last byte of a large request. The member reads
// one such request at a time, and ends it because the others wait.
func TestUnfinishedRequestsTakeLittleMemory(t *testing.T) {
	t.Parallel()
	const size = 3_000_000
	spaces := bytes.Repeat([]byte(" "), size-2)
	// Each function begins a request, and returns a function that waits for its refusal.
	type begin func(t *testing.T, s *harness.Server, console string) (net.Conn, func() string)
	post := func(t *testing.T, address, path string) (net.Conn, func() string) {
		conn := harness.OK[net.Conn](t)(net.Dial("tcp", address))
		fmt.Fprintf(conn, "POST %s HTTP/1.1\r\nHost: %s\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n{", path, address, size)
		return conn, func() string {
			response, err := http.ReadResponse(bufio.NewReader(conn), nil)
			if err != nil {
				return err.Error()
			}
			return response.Status
		}
	}
	for name, one := range map[string]struct {
		begin   begin
		refusal string
	}{
		"WebSocket": {func(t *testing.T, s *harness.Server, _ string) (net.Conn, func() string) {
			ws := dialWatch(t, s)
			// The header of a text frame of that size, with a mask of zeros.
			ws.NetConn().Write([]byte{0x81, 0xff, 0, 0, 0, 0, 0, size >> 16, size >> 8 & 0xff, size & 0xff, 0, 0, 0, 0, '{'})
			return ws.NetConn(), func() string { _, _, err := ws.ReadMessage(); return fmt.Sprint(err) }
		}, "close 1013"},
		"JSON": {func(t *testing.T, s *harness.Server, _ string) (net.Conn, func() string) {
			return post(t, s.Endpoint(), "/v3/kv/put")
		}, "429"},
		"console": {func(t *testing.T, _ *harness.Server, console string) (net.Conn, func() string) {
			return post(t, console, "/api/show")
		}, "429"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			console := fmt.Sprintf("127.0.0.1:%d", harness.FreePort(t))
			s, _ := harness.Etch(t, "--memory-limit=64MiB", "--listen-console-urls=http://"+console)
			before := s.OwnMemory(t)
			var conns []net.Conn
			refusals := make(chan string, 15)
			for range cap(refusals) {
				conn, refusal := one.begin(t, s, console)
				conns = append(conns, conn)
				conn.SetDeadline(time.Now().Add(harness.Patience))
				go conn.Write(spaces)
				go func() { refusals <- refusal() }()
			}
			harness.HasParts(t, "the first refusal", <-refusals, one.refusal)
			if grown := s.OwnMemory(t) - before; grown > 25 {
				t.Errorf("the memory has grown by %d MiB", grown)
			}
			side := harness.Connect(t, s)
			harness.HasParts(t, "a small put", askJSON(side, "POST", "/v3/kv/put", `{"key":"YQ=="}`), "revision")
			for _, conn := range conns {
				// Discard what is unsent, so that the member need not read it.
				conn.(*net.TCPConn).SetLinger(0)
				conn.Close()
			}
			large := `{"key":"YQ==","value":"` + strings.Repeat("eHh4", 50_000) + `"}`
			harness.Until(t, "a large put", harness.Holds(func() bool {
				return strings.Contains(askJSON(side, "POST", "/v3/kv/put", large), "revision")
			}))
		})
	}
}

func TestWebSocketsDoNotKeepTheirLargestResponse(t *testing.T) {
	t.Parallel()
	s, client := harness.Etch(t)
	var sockets []*websocket.Conn
	readAll := func(least int) {
		for _, ws := range sockets {
			ws.SetReadDeadline(time.Now().Add(harness.Patience))
			if _, text, err := ws.ReadMessage(); len(text) < least {
				t.Fatalf("a message of %d bytes: %v", len(text), err)
			}
		}
	}
	for range 40 {
		ws := dialWatch(t, s)
		harness.Fine(t, ws.WriteMessage(websocket.TextMessage, []byte(`{"create_request":{"key":"dw=="}}`)))
		sockets = append(sockets, ws)
	}
	readAll(1)
	before := s.OwnMemory(t)
	harness.PutAll(t, client, "w="+strings.Repeat("x", 700_000))
	readAll(900_000)
	harness.Until(t, "the memory is returned", func() error {
		if grown := s.OwnMemory(t) - before; grown > 25 {
			return fmt.Errorf("it has grown by %d MiB", grown)
		}
		return nil
	})
}

func TestMemoryLimitThatIsAddedLater(t *testing.T) {
	t.Parallel()
	group := harness.NewMemoryCgroup(t, 256)
	s, _ := harness.Etch(t)
	group.Add(t, s)
	harness.Until(t, "the member has the limit", harness.Holds(func() bool {
		return s.MetricSum(t, "etch_memory_limit_bytes") == 256<<20
	}))
}

// The proxy does not know --max-txn-ops, so it must not refuse what a cluster with a higher limit allows.
func TestGrpcProxyCountsOperationsBeforeItDecodes(t *testing.T) {
	harness.OnBoth(t, func(t *testing.T, program string) {
		member := harness.StartServer(t, program, "--max-txn-ops=5000")
		proxy := harness.StartGrpcProxy(t, "--endpoints="+member.Endpoint(), "--namespace=app/")
		process := &harness.Server{Cmd: proxy.Cmd, Log: proxy.Log}
		s := &harness.Side{Conn: harness.DialAt(t, proxy.Addr)}
		gets := func(count int) []byte { return bytes.Repeat([]byte("\x12\x05\x0a\x03\x0a\x01k"), count) }
		if got := s.Raw(txnPath, gets(5000)); strings.HasPrefix(got, "error") {
			t.Error(got)
		}
		harness.HasParts(t, "one operation too many", s.Raw(txnPath, gets(5001)), "too many operations")
		before := process.ProcValue(t, "status", "VmHWM") >> 10
		harness.HasParts(t, "empty operations", s.Raw(txnPath, bytes.Repeat([]byte("\x12\x00"), 500_000)), "too many operations")
		if grown := process.ProcValue(t, "status", "VmHWM")>>10 - before; grown > 25 {
			t.Errorf("the peak memory has grown by %d MiB", grown)
		}
	})
}
