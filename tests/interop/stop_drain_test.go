package interop

// The drain phase of a stop, and the clients that must still be served during a stop. The tests set a long drain timeout,
// which slows the turns down, and count clients instead of measuring times.

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

const (
	// crowd is more than the 200 clients that a process sends away at once.
	crowd = 220
	// slowDrain gives each client a turn of 0.6 s, so that the drain of a crowd outlasts a test's patience.
	slowDrain = "--drain-timeout=20m"
)

// renewer renews a lease on one stream, and does not reconnect.
type renewer func() error

func newRenewer(t *testing.T, ctx context.Context, conn *grpc.ClientConn, lease int64) renewer {
	stream := ok[pb.Lease_LeaseKeepAliveClient](t)(pb.NewLeaseClient(conn).LeaseKeepAlive(ctx))
	renew := func() error {
		stream.Send(&pb.LeaseKeepAliveRequest{ID: lease}) // Recv reports a failure.
		_, err := stream.Recv()
		return err
	}
	fine(t, renew())
	return renew
}

func connectCrowd(t *testing.T, s *Server, lease int64) (all []renewer) {
	for range crowd {
		all = append(all, newRenewer(t, t.Context(), dialAt(t, s.own()), lease))
	}
	return all
}

func countFailing(all []renewer) (failing int) {
	for _, renew := range all {
		if renew() != nil {
			failing++
		}
	}
	return failing
}

// servesButIsNotReady checks what a new client and a load balancer see of a stopping process.
func servesButIsNotReady(t *testing.T, s *Server) {
	t.Helper()
	for _, page := range []string{"/readyz", "/health"} {
		until(t, page+" fails", func() error {
			// The stop may close a connection that was opened just before the signal.
			response, err := http.Get("http://" + s.own() + page)
			if err != nil {
				return err
			}
			if response.Body.Close(); response.StatusCode != http.StatusServiceUnavailable {
				return errors.New(response.Status)
			}
			return nil
		})
	}
	if code, text := httpGet(t, "http://"+s.own()+"/livez"); code != http.StatusOK {
		t.Errorf("/livez: %d %s", code, text)
	}
	putValue(t, newClient(t, s), "newcomer", "")
}

func TestDrainSendsClientsAwayInTurn(t *testing.T) {
	t.Parallel()
	for _, kind := range []string{"member", "replica", "grpc-proxy", "gateway"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			s, other := startStoppable(t, kind, slowDrain)
			all := connectCrowd(t, s, newLease(t, other, 600))
			fine(t, s.cmd.Process.Signal(syscall.SIGTERM))
			logs(t, s.Log, "still draining clients")
			servesButIsNotReady(t, s)
			until(t, "the oldest clients have left", holds(func() bool { return countFailing(all[:2]) == 2 }))
			if failing := countFailing(all[crowd-20:]); failing > 0 {
				t.Errorf("%d of the newest clients have left too", failing)
			}
			s.Stop(t, syscall.SIGTERM)
			logs(t, s.Log, "ended the drain early")
		})
	}
}

// A waiting Lock call keeps its connection open until the end of the stop. If the other streams of such connections ended
// only with them, all waiting clients would move and log in at the same instant.
func TestDrainMovesTheStreamsBesideAWaitingLock(t *testing.T) {
	t.Parallel()
	s, other := startStoppable(t, "member", slowDrain)
	conn, lease := dialAt(t, s.own()), newLease(t, other, 600)
	putValue(t, other, "held/holder", "")
	go v3lockpb.NewLockClient(conn).Lock(t.Context(), &v3lockpb.LockRequest{Name: []byte("held"), Lease: lease})
	awaitKeyCount(t, other, "held/", 2)
	renew := newRenewer(t, t.Context(), conn, lease)
	connectCrowd(t, s, lease)
	watch := ok[pb.Watch_WatchClient](t)(pb.NewWatchClient(conn).Watch(timeout()))
	fine(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: wreq("quiet", "", 0)}}))
	ok[*pb.WatchResponse](t)(watch.Recv())
	fine(t, s.cmd.Process.Signal(syscall.SIGTERM))
	if _, err := watch.Recv(); status.Code(err) != codes.Unavailable {
		t.Fatalf("the end of the watch: %v", err)
	}
	until(t, "the renewals have left", holds(func() bool { return renew() != nil }))
	// The call has kept its place in the queue.
	awaitKeyCount(t, other, "held/", 2)
	s.Stop(t, syscall.SIGKILL)
}

// Each of these stops would outlast the test's patience if it drained.
func TestDrainIsSkipped(t *testing.T) {
	t.Parallel()
	for name, row := range map[string]struct {
		members int
		flag    string
		before  syscall.Signal // for the other members
	}{
		"by the flag":                    {3, "--drain-timeout=0", 0},
		"by the only member":             {1, slowDrain, 0},
		"when the other members are off": {3, slowDrain, syscall.SIGKILL},
		"when all members stop":          {3, slowDrain, syscall.SIGTERM},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			// With this election timeout, the loss of the leader cannot be what ends the drain.
			c := runCluster(t, slices.Repeat([]string{"etch"}, row.members), row.flag, "--election-timeout=4000")
			lease := newLease(t, c.client(t), 600)
			for i, s := range c.members {
				if i == 0 || row.before == syscall.SIGTERM {
					connectCrowd(t, s, lease)
				}
			}
			for _, s := range c.members[1:] {
				fine(t, s.cmd.Process.Signal(row.before))
			}
			c.members[0].Stop(t, syscall.SIGTERM)
			if log := c.members[0].Log; row.before == 0 && log.of("draining clients") > 0 || row.before == syscall.SIGKILL && log.of("no other member") == 0 {
				t.Error(log.Tail())
			}
		})
	}
}

func TestDrainEndsWithTheRemovalOfItsMember(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etch", "etch"}, slowDrain, "--strict-reconfig-check=false")
	s, id, other := c.members[0], c.id(t, 0), c.clientExcept(t, 0)
	connectCrowd(t, s, newLease(t, other, 600))
	fine(t, s.cmd.Process.Signal(syscall.SIGTERM))
	logs(t, s.Log, "still draining clients")
	ok[*clientv3.MemberRemoveResponse](t)(other.MemberRemove(timeout(), id))
	s.AwaitExit(t)
	logs(t, s.Log, "the member was removed")
}

// Without the flag, a process only mentions the drain. A client that answers nothing learns that none of its calls was processed.
func TestDefaultStopDoesNotDrainAndSendsTheLastGoaway(t *testing.T) {
	t.Parallel()
	for _, kind := range plusNightly([]string{"member", "replica", "grpc-proxy", "gateway"}, "etcd") {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			s, other := startStoppable(t, kind)
			connectCrowd(t, s, newLease(t, other, 600))
			stalled := ok[net.Conn](t)(net.Dial("tcp", s.own()))
			defer stalled.Close()
			ok[int](t)(io.WriteString(stalled, http2.ClientPreface))
			framer := http2.NewFramer(stalled, stalled)
			fine(t, framer.WriteSettings())
			// Wait until the server has accepted the settings.
			for !ok[http2.Frame](t)(framer.ReadFrame()).Header().Flags.Has(http2.FlagSettingsAck) {
			}
			s.Stop(t, syscall.SIGTERM)
			var lastStreams []uint32
			for frame, err := framer.ReadFrame(); err == nil; frame, err = framer.ReadFrame() {
				if goaway, isGoaway := frame.(*http2.GoAwayFrame); isGoaway {
					lastStreams = append(lastStreams, goaway.LastStreamID)
				}
			}
			if !slices.Contains(lastStreams, 0) {
				t.Errorf("the last streams in the GOAWAY frames: %v", lastStreams)
			}
			if kind != "etcd" && (s.Log.of("draining clients") > 0 || s.Log.of("--drain-timeout would") != 1) {
				t.Error(s.Log.Tail())
			}
		})
	}
}

// Proxies and gateways of 0.3.0 send these requests.
func TestNoSiblingIsKnown(t *testing.T) {
	t.Parallel()
	s := startServer(t, "etch")
	for _, path := range []string{"gateway/up/0000000000000001?00000004", "gateway/down/0000000000000002?00000004", "proxy/up/0000000000000003"} {
		conn := ok[net.Conn](t)(net.Dial("tcp", s.own()))
		defer conn.Close()
		ok[int](t)(fmt.Fprintf(conn, "GET /etch/siblings/%s HTTP/1.0\r\n\r\n", path))
		hasParts(t, path, string(ok[[]byte](t)(io.ReadAll(conn))), "HTTP/1.0 404 No Sibling\r\n\r\n")
	}
}

func TestPackageMentionsTheDrainWhenItReplacesTheReleaseThatDrained(t *testing.T) {
	t.Parallel()
	for previous, want := range map[string]bool{"": false, "0.2.0": false, "0.3.0": true, "0.4.0": false} {
		script := exec.Command("sh", repository+"/packaging/debian/postinst", "configure", previous)
		script.Env = append(script.Environ(), "DPKG_ROOT="+t.TempDir())
		if out := string(ok[[]byte](t)(script.CombinedOutput())); strings.Contains(out, "ETCD_DRAIN_TIMEOUT=20s") != want {
			t.Errorf("after %q: %q", previous, out)
		}
	}
}

// startedCalls returns how many calls of a method a member has received.
func startedCalls(t *testing.T, s *Server, method string) (sum int) {
	_, values := (&Side{Server: s}).families(t)
	for series, value := range values {
		if strings.HasPrefix(series, `grpc_server_started_total{grpc_method="`+method+`"`) {
			sum += ok[int](t)(strconv.Atoi(value))
		}
	}
	return sum
}

// A restarted member has forgotten all simple tokens, so the clients of a proxy must log in again to use that member.
func TestDrainMovesTheWatchersOfAProxyInTurn(t *testing.T) {
	t.Parallel()
	c := runSources(t, 3, slowDrain)
	connect(t, c.members[0]).enableAuth(t)
	p := startGrpcProxy(t, "--endpoints", strings.Join(c.endpoints(), ","))
	c.access.Username, c.access.Password = "root", "root"
	var watches []clientv3.WatchChan
	for i := range crowd {
		// The ranges differ, so that each token has its own watch on the member.
		end := clientv3.WithRange(fmt.Sprint("k", i))
		watches = append(watches, c.clientOf(t, p.addr).Watch(t.Context(), "k", end, clientv3.WithCreatedNotify()))
		next(t, watches[len(watches)-1])
	}
	at := slices.IndexFunc(c.members, func(s *Server) bool { return s.metricSum(t, "etcd_debugging_mvcc_watcher_total") >= crowd })
	others := slices.Delete(slices.Clone(c.places()), at, at+1)
	for _, i := range others {
		c.exchange(t, i, "etch")
	}
	logins := func() (sum int) {
		for _, s := range c.members {
			sum += startedCalls(t, s, "Authenticate")
		}
		return sum
	}
	// The proxy asks for the progress of only a few tokens each second, so most watchers do not know this revision.
	writer := c.clientOf(t, c.members[at].own())
	putValue(t, writer, "other", "")
	ok[*clientv3.CompactResponse](t)(writer.Compact(timeout(), putValue(t, writer, "other", "")))
	before := logins()
	fine(t, c.members[at].cmd.Process.Signal(syscall.SIGTERM))
	until(t, "the first clients have logged in", holds(func() bool { return logins() >= before+3 }))
	logs(t, c.members[at].Log, "still draining clients")
	if count := logins() - before; count > crowd/2 {
		t.Errorf("%d clients have logged in at once", count)
	}
	c.members[at].Stop(t, syscall.SIGTERM)
	putValue(t, c.clientExcept(t, at), "k", "v")
	for _, watch := range watches {
		collect(t, watch, 1)
	}
}

func TestDrainMovesTheRenewalsOfAProxyInTurn(t *testing.T) {
	t.Parallel()
	c := runSources(t, 2, slowDrain)
	lease := newLease(t, c.client(t), 600)
	side := connect(t, c.members[0])
	side.enableAuth(t)
	p := startGrpcProxy(t, "--endpoints", strings.Join(c.endpoints(), ","), "--threads=1")
	until(t, "the proxy uses both members", holds(func() bool { return p.log.of("connected with an endpoint") == 2 }))
	conn := dialAt(t, p.addr)
	var all []renewer
	for startedCalls(t, c.members[0], "LeaseKeepAlive") < crowd {
		for range 40 {
			all = append(all, newRenewer(t, metadata.AppendToOutgoingContext(t.Context(), "token", side.login(t, "root", "root")), conn, lease))
		}
	}
	before := startedCalls(t, c.members[1], "LeaseKeepAlive")
	moved := func() int { return startedCalls(t, c.members[1], "LeaseKeepAlive") - before }
	fine(t, c.members[0].cmd.Process.Signal(syscall.SIGTERM))
	until(t, "the first streams have moved", holds(func() bool { return moved() >= 3 }))
	logs(t, c.members[0].Log, "still draining clients")
	if count := moved(); count > crowd/2 {
		t.Errorf("%d streams have moved at once", count)
	}
	if failing := countFailing(all); failing > 0 {
		t.Errorf("%d clients have noticed the move", failing)
	}
}

// While a slow call delays a stop, the member serves old and new clients, and answers the renewals that others forward.
func TestSlowCallKeepsThePortsOpen(t *testing.T) {
	t.Parallel()
	for name, begin := range map[string]func(*testing.T, *Server, *clientv3.Client) (end func()){
		"a waiting lock": func(t *testing.T, s *Server, client *clientv3.Client) func() {
			putValue(t, client, "held/holder", "")
			ctx, cancel := context.WithCancel(t.Context())
			go v3lockpb.NewLockClient(dial(t, s)).Lock(ctx, &v3lockpb.LockRequest{Name: []byte("held")})
			awaitKeyCount(t, client, "held/", 2)
			return cancel
		},
		"a stalled HTTP client": func(t *testing.T, s *Server, _ *clientv3.Client) func() {
			conn := ok[net.Conn](t)(net.Dial("tcp", s.own()))
			ok[int](t)(io.WriteString(conn, "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n"))
			// The interim response shows that the member waits for the body.
			ok[int](t)(conn.Read(make([]byte, 100)))
			return func() { conn.Close() }
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			// The long election timeout gives the call 44 s.
			c := runCluster(t, []string{"etch"}, "--election-timeout=20000")
			s, client := c.members[0], c.client(t)
			renew := newRenewer(t, t.Context(), dial(t, s), newLease(t, client, 600))
			end := begin(t, s, client)
			fine(t, s.cmd.Process.Signal(syscall.SIGTERM))
			servesButIsNotReady(t, s)
			fine(t, renew())
			ok[*http.Response](t)(http.Get(c.peers[0] + "/version")).Body.Close()
			end()
			s.AwaitExit(t)
		})
	}
}

func TestHalfClosedClientGetsItsAnswer(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t, "ours")
	server := ca.sign(t, "server", nil)
	config := ca.tlsConfig(t, ca.sign(t, "client", nil))
	config.ServerName, config.NextProtos = "127.0.0.1", nil
	const put = "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 14\r\n\r\n" + `{"key":"YQ=="}`
	check := func(name, address, request string, isTLS bool) {
		for round, ctx := 0, timeout(); round < 20; round++ {
			socket := ok[net.Conn](t)(net.Dial("tcp", address)).(*net.TCPConn)
			defer socket.Close()
			var conn net.Conn = socket
			if isTLS {
				conn = tls.Client(socket, config)
			}
			ok[int](t)(io.WriteString(conn, request))
			// Some clients announce the end of their TLS stream, and others only close the socket.
			if secure, isSecure := conn.(*tls.Conn); isSecure && round%2 == 0 {
				fine(t, secure.CloseWrite())
			}
			socket.CloseWrite()
			if answer, _ := io.ReadAll(conn); strings.Contains(string(answer), "no endpoint") && ctx.Err() == nil {
				// The write does not wait until a new proxy has connected to the cluster.
				round--
			} else if !strings.HasPrefix(string(answer), "HTTP/1.1 200") {
				t.Fatalf("%s: %q", name, answer)
			}
		}
	}
	// etcd cancels a put at the end of the input, and answers only the requests that need no context.
	for program, request := range map[string]string{"etcd": "GET /version HTTP/1.1\r\nHost: x\r\n\r\n", "etch": put} {
		s := secureServer(t, program, append(ca.mutual(server), "--unsafe-no-fsync")...)
		s.Start(t)
		check(program, s.Endpoint(), request, true)
	}
	s := startServer(t, "etch", "--unsafe-no-fsync")
	check("the proxy", startGrpcProxy(t, "--endpoints", s.Endpoint(), "--cert-file", server.cert, "--key-file", server.key).addr, put, true)
	check("the gateway", startGateway(t, s.Endpoint()).addr, put, false)
}
