package api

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

	"etch.test/interop/harness"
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
	stream := harness.OK[pb.Lease_LeaseKeepAliveClient](t)(pb.NewLeaseClient(conn).LeaseKeepAlive(ctx))
	renew := func() error {
		stream.Send(&pb.LeaseKeepAliveRequest{ID: lease}) // Recv reports a failure.
		_, err := stream.Recv()
		return err
	}
	harness.Fine(t, renew())
	return renew
}

func connectCrowd(t *testing.T, s *harness.Server, lease int64) (all []renewer) {
	for range crowd {
		all = append(all, newRenewer(t, t.Context(), harness.DialAt(t, s.OwnEndpoint()), lease))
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
func servesButIsNotReady(t *testing.T, s *harness.Server) {
	t.Helper()
	for _, page := range []string{"/readyz", "/health"} {
		harness.Until(t, page+" fails", func() error {
			// The stop may close a connection that was opened just before the signal.
			response, err := http.Get("http://" + s.OwnEndpoint() + page)
			if err != nil {
				return err
			}
			if response.Body.Close(); response.StatusCode != http.StatusServiceUnavailable {
				return errors.New(response.Status)
			}
			return nil
		})
	}
	if code, text := harness.HTTPGet(t, "http://"+s.OwnEndpoint()+"/livez"); code != http.StatusOK {
		t.Errorf("/livez: %d %s", code, text)
	}
	harness.PutValue(t, harness.NewClient(t, s), "newcomer", "")
}

func TestDrainSendsClientsAwayInTurn(t *testing.T) {
	t.Parallel()
	for _, kind := range []string{"member", "replica", "grpc-proxy", "gateway"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			s, other := startStoppable(t, kind, slowDrain)
			all := connectCrowd(t, s, harness.NewLease(t, other, 600))
			harness.Fine(t, s.Cmd.Process.Signal(syscall.SIGTERM))
			harness.Logs(t, s.Log, "still draining clients")
			servesButIsNotReady(t, s)
			harness.Until(t, "the oldest clients have left", harness.Holds(func() bool { return countFailing(all[:2]) == 2 }))
			if failing := countFailing(all[crowd-20:]); failing > 0 {
				t.Errorf("%d of the newest clients have left too", failing)
			}
			s.Stop(t, syscall.SIGTERM)
			harness.Logs(t, s.Log, "ended the drain early")
		})
	}
}

// A waiting Lock call keeps its connection open until the end of the stop. If the other streams of such connections ended
// only with them, all waiting clients would move and log in at the same instant.
func TestDrainMovesTheStreamsBesideAWaitingLock(t *testing.T) {
	t.Parallel()
	s, other := startStoppable(t, "member", slowDrain)
	conn, lease := harness.DialAt(t, s.OwnEndpoint()), harness.NewLease(t, other, 600)
	harness.PutValue(t, other, "held/holder", "")
	go v3lockpb.NewLockClient(conn).Lock(t.Context(), &v3lockpb.LockRequest{Name: []byte("held"), Lease: lease})
	harness.AwaitKeyCount(t, other, "held/", 2)
	renew := newRenewer(t, t.Context(), conn, lease)
	connectCrowd(t, s, lease)
	watch := harness.OK[pb.Watch_WatchClient](t)(pb.NewWatchClient(conn).Watch(harness.Timeout()))
	harness.Fine(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: harness.Wreq("quiet", "", 0)}}))
	harness.OK[*pb.WatchResponse](t)(watch.Recv())
	harness.Fine(t, s.Cmd.Process.Signal(syscall.SIGTERM))
	if _, err := watch.Recv(); status.Code(err) != codes.Unavailable {
		t.Fatalf("the end of the watch: %v", err)
	}
	harness.Until(t, "the renewals have left", harness.Holds(func() bool { return renew() != nil }))
	// The call has kept its place in the queue.
	harness.AwaitKeyCount(t, other, "held/", 2)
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
			c := harness.RunCluster(t, slices.Repeat([]string{"etch"}, row.members), row.flag, "--election-timeout=4000")
			lease := harness.NewLease(t, c.Client(t), 600)
			for i, s := range c.Members {
				if i == 0 || row.before == syscall.SIGTERM {
					connectCrowd(t, s, lease)
				}
			}
			for _, s := range c.Members[1:] {
				harness.Fine(t, s.Cmd.Process.Signal(row.before))
			}
			c.Members[0].Stop(t, syscall.SIGTERM)
			if log := c.Members[0].Log; row.before == 0 && log.Of("draining clients") > 0 || row.before == syscall.SIGKILL && log.Of("no other member") == 0 {
				t.Error(log.Tail())
			}
		})
	}
}

func TestDrainEndsWithTheRemovalOfItsMember(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"}, slowDrain, "--strict-reconfig-check=false")
	s, id, other := c.Members[0], c.ID(t, 0), c.ClientExcept(t, 0)
	connectCrowd(t, s, harness.NewLease(t, other, 600))
	harness.Fine(t, s.Cmd.Process.Signal(syscall.SIGTERM))
	harness.Logs(t, s.Log, "still draining clients")
	harness.OK[*clientv3.MemberRemoveResponse](t)(other.MemberRemove(harness.Timeout(), id))
	s.AwaitExit(t)
	harness.Logs(t, s.Log, "the member was removed")
}

// Without the flag, a process only mentions the drain. A client that answers nothing learns that none of its calls was processed.
func TestDefaultStopDoesNotDrainAndSendsTheLastGoaway(t *testing.T) {
	t.Parallel()
	for _, kind := range harness.PlusNightly([]string{"member", "replica", "grpc-proxy", "gateway"}, "etcd") {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			s, other := startStoppable(t, kind)
			connectCrowd(t, s, harness.NewLease(t, other, 600))
			stalled := harness.OK[net.Conn](t)(net.Dial("tcp", s.OwnEndpoint()))
			defer stalled.Close()
			harness.OK[int](t)(io.WriteString(stalled, http2.ClientPreface))
			framer := http2.NewFramer(stalled, stalled)
			harness.Fine(t, framer.WriteSettings())
			// Wait until the server has accepted the settings.
			for !harness.OK[http2.Frame](t)(framer.ReadFrame()).Header().Flags.Has(http2.FlagSettingsAck) {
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
			if kind != "etcd" && (s.Log.Of("draining clients") > 0 || s.Log.Of("--drain-timeout would") != 1) {
				t.Error(s.Log.Tail())
			}
		})
	}
}

// startedCalls returns how many calls of a method a member has received.
func startedCalls(t *testing.T, s *harness.Server, method string) (sum int) {
	_, values := (&harness.Side{Server: s}).Families(t)
	for series, value := range values {
		if strings.HasPrefix(series, `grpc_server_started_total{grpc_method="`+method+`"`) {
			sum += harness.OK[int](t)(strconv.Atoi(value))
		}
	}
	return sum
}

// A restarted member has forgotten all simple tokens, so the clients of a proxy must log in again to use that member.
func TestDrainMovesTheWatchersOfAProxyInTurn(t *testing.T) {
	t.Parallel()
	c := harness.RunSources(t, 3, slowDrain)
	harness.Connect(t, c.Members[0]).EnableAuth(t)
	p := harness.StartGrpcProxy(t, "--endpoints", strings.Join(c.Endpoints(), ","))
	c.Access.Username, c.Access.Password = "root", "root"
	var watches []clientv3.WatchChan
	for i := range crowd {
		// The ranges differ, so that each token has its own watch on the member.
		end := clientv3.WithRange(fmt.Sprint("k", i))
		watches = append(watches, c.ClientOf(t, p.Addr).Watch(t.Context(), "k", end, clientv3.WithCreatedNotify()))
		harness.Next(t, watches[len(watches)-1])
	}
	at := slices.IndexFunc(c.Members, func(s *harness.Server) bool { return s.MetricSum(t, "etcd_debugging_mvcc_watcher_total") >= crowd })
	others := slices.Delete(slices.Clone(c.Places()), at, at+1)
	for _, i := range others {
		c.Exchange(t, i, "etch")
	}
	logins := func() (sum int) {
		for _, s := range c.Members {
			sum += startedCalls(t, s, "Authenticate")
		}
		return sum
	}
	// The proxy asks for the progress of only a few tokens each second, so most watchers do not know this revision.
	writer := c.ClientOf(t, c.Members[at].OwnEndpoint())
	harness.PutValue(t, writer, "other", "")
	harness.OK[*clientv3.CompactResponse](t)(writer.Compact(harness.Timeout(), harness.PutValue(t, writer, "other", "")))
	before := logins()
	harness.Fine(t, c.Members[at].Cmd.Process.Signal(syscall.SIGTERM))
	harness.Until(t, "the first clients have logged in", harness.Holds(func() bool { return logins() >= before+3 }))
	harness.Logs(t, c.Members[at].Log, "still draining clients")
	if count := logins() - before; count > crowd/2 {
		t.Errorf("%d clients have logged in at once", count)
	}
	c.Members[at].Stop(t, syscall.SIGTERM)
	harness.PutValue(t, c.ClientExcept(t, at), "k", "v")
	for _, watch := range watches {
		collect(t, watch, 1)
	}
}

func TestDrainMovesTheRenewalsOfAProxyInTurn(t *testing.T) {
	t.Parallel()
	c := harness.RunSources(t, 2, slowDrain)
	lease := harness.NewLease(t, c.Client(t), 600)
	side := harness.Connect(t, c.Members[0])
	side.EnableAuth(t)
	p := harness.StartGrpcProxy(t, "--endpoints", strings.Join(c.Endpoints(), ","), "--threads=1")
	harness.Until(t, "the proxy uses both members", harness.Holds(func() bool { return p.Log.Of("connected with an endpoint") == 2 }))
	conn := harness.DialAt(t, p.Addr)
	var all []renewer
	for startedCalls(t, c.Members[0], "LeaseKeepAlive") < crowd {
		for range 40 {
			all = append(all, newRenewer(t, metadata.AppendToOutgoingContext(t.Context(), "token", side.Login(t, "root", "root")), conn, lease))
		}
	}
	before := startedCalls(t, c.Members[1], "LeaseKeepAlive")
	moved := func() int { return startedCalls(t, c.Members[1], "LeaseKeepAlive") - before }
	harness.Fine(t, c.Members[0].Cmd.Process.Signal(syscall.SIGTERM))
	harness.Until(t, "the first streams have moved", harness.Holds(func() bool { return moved() >= 3 }))
	harness.Logs(t, c.Members[0].Log, "still draining clients")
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
	for name, begin := range map[string]func(*testing.T, *harness.Server, *clientv3.Client) (end func()){
		"a waiting lock": func(t *testing.T, s *harness.Server, client *clientv3.Client) func() {
			harness.PutValue(t, client, "held/holder", "")
			ctx, cancel := context.WithCancel(t.Context())
			go v3lockpb.NewLockClient(harness.Dial(t, s)).Lock(ctx, &v3lockpb.LockRequest{Name: []byte("held")})
			harness.AwaitKeyCount(t, client, "held/", 2)
			return cancel
		},
		"a stalled HTTP client": func(t *testing.T, s *harness.Server, _ *clientv3.Client) func() {
			conn := harness.OK[net.Conn](t)(net.Dial("tcp", s.OwnEndpoint()))
			harness.OK[int](t)(io.WriteString(conn, "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n"))
			// The interim response shows that the member waits for the body.
			harness.OK[int](t)(conn.Read(make([]byte, 100)))
			return func() { conn.Close() }
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			// The long election timeout gives the call 44 s.
			c := harness.RunCluster(t, []string{"etch"}, "--election-timeout=20000")
			s, client := c.Members[0], c.Client(t)
			renew := newRenewer(t, t.Context(), harness.Dial(t, s), harness.NewLease(t, client, 600))
			end := begin(t, s, client)
			harness.Fine(t, s.Cmd.Process.Signal(syscall.SIGTERM))
			servesButIsNotReady(t, s)
			harness.Fine(t, renew())
			harness.OK[*http.Response](t)(http.Get(c.Peers[0] + "/version")).Body.Close()
			end()
			s.AwaitExit(t)
		})
	}
}

func TestHalfClosedClientGetsItsAnswer(t *testing.T) {
	t.Parallel()
	ca := harness.NewAuthority(t, "ours")
	server := ca.Sign(t, "server", nil)
	config := ca.TLSConfig(t, ca.Sign(t, "client", nil))
	config.ServerName, config.NextProtos = "127.0.0.1", nil
	const put = "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 14\r\n\r\n" + `{"key":"YQ=="}`
	check := func(name, address, request string, isTLS bool) {
		for round, ctx := 0, harness.Timeout(); round < 20; round++ {
			socket := harness.OK[net.Conn](t)(net.Dial("tcp", address)).(*net.TCPConn)
			defer socket.Close()
			var conn net.Conn = socket
			if isTLS {
				conn = tls.Client(socket, config)
			}
			harness.OK[int](t)(io.WriteString(conn, request))
			// Some clients announce the end of their TLS stream, and others only close the socket.
			if secure, isSecure := conn.(*tls.Conn); isSecure && round%2 == 0 {
				harness.Fine(t, secure.CloseWrite())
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
		s := harness.SecureServer(t, program, append(ca.Mutual(server), "--unsafe-no-fsync")...)
		s.Start(t)
		check(program, s.Endpoint(), request, true)
	}
	s := harness.StartServer(t, "etch", "--unsafe-no-fsync")
	check("the proxy", harness.StartGrpcProxy(t, "--endpoints", s.Endpoint(), "--cert-file", server.Cert, "--key-file", server.Key).Addr, put, true)
	check("the gateway", harness.StartGateway(t, s.Endpoint()).Addr, put, false)
}
