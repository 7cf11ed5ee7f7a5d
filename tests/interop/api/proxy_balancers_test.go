package api

// nginx and HAProxy with their default settings, in front of the gRPC proxy and behind it.

import (
	"fmt"
	"net"
	"os/exec"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// startBalancer runs a program with a BalancerFile until the test ends. The path of the file follows the flags.
func startBalancer(t *testing.T, program, config string, flags ...string) *harness.Frontend {
	t.Helper()
	f := &harness.Frontend{Log: &harness.Log{Waits: map[string]chan struct{}{}}, Addr: fmt.Sprint("127.0.0.1:", harness.FreePort(t))}
	f.Cmd = exec.Command(harness.Installed(t, program), append(flags, harness.BalancerFile(t, config, f.Addr))...)
	f.Cmd.Stdout, f.Cmd.Stderr = f.Log, f.Log
	f.Cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	harness.Fine(t, f.Cmd.Start())
	t.Cleanup(func() {
		f.Cmd.Process.Kill()
		f.Cmd.Wait()
	})
	harness.Until(t, program+" listens", func() error {
		conn, err := net.Dial("tcp", f.Addr)
		if err != nil {
			return fmt.Errorf("%w\n%s", err, f.Log.Tail())
		}
		return conn.Close()
	})
	return f
}

// startNginx starts nginx, which spreads single calls over the backends. It sends a GOAWAY after 1,000 calls.
func startNginx(t *testing.T, backends ...string) *harness.Frontend {
	return startBalancer(t, "nginx", harness.NginxConfig(backends), "-e", "stderr", "-c")
}

// startHAProxy starts HAProxy with the timeouts of Debian's configuration. option follows both addresses.
func startHAProxy(t *testing.T, mode, option, backend string) *harness.Frontend {
	return startBalancer(t, "haproxy", fmt.Sprintf(`global
	maxconn 500
listen etcd
	mode %s
	timeout connect 5s
	timeout client 50s
	timeout server 50s
	bind LISTEN %s
	server backend %s %[2]s
`, mode, option, backend), "-db", "-f")
}

// Calls, watches and renewals work through a balancer. More calls than nginx allows on a connection do not make the
// proxy create its watches again.
func TestGrpcProxyWithBalancers(t *testing.T) {
	t.Parallel()
	for name, start := range map[string]func(*testing.T, string) *harness.Frontend{
		"nginx":         func(t *testing.T, to string) *harness.Frontend { return startNginx(t, to) },
		"haproxy-tcp":   func(t *testing.T, to string) *harness.Frontend { return startHAProxy(t, "tcp", "", to) },
		"haproxy-http2": func(t *testing.T, to string) *harness.Frontend { return startHAProxy(t, "http", "proto h2", to) },
	} {
		for _, program := range harness.PlusNightly([]string{"etch"}, "etcd") {
			t.Run(name+"/behind/"+program, func(t *testing.T) {
				t.Parallel()
				s := harness.StartServer(t, program)
				carriesClientsSteadily(t, s, harness.StartGrpcProxy(t, "--threads=1", "--endpoints", start(t, s.Endpoint()).Addr))
			})
		}
		t.Run(name+"/in-front", func(t *testing.T) {
			t.Parallel()
			s := harness.StartServer(t, "etch")
			carriesClientsSteadily(t, s, start(t, harness.StartGrpcProxy(t, "--threads=1", "--endpoints", s.Endpoint()).Addr))
		})
	}
}

func carriesClientsSteadily(t *testing.T, s *harness.Server, entry *harness.Frontend) {
	watchStreams := func() (count string) {
		_, page := harness.HTTPGet(t, "http://"+s.Endpoint()+"/metrics")
		for line := range strings.Lines(page) {
			if strings.HasPrefix(line, "grpc_server_started_total") && strings.Contains(line, `"etcdserverpb.Watch"`) {
				count += line
			}
		}
		return count
	}
	c, ctx := entry.Client(t), t.Context()
	events := c.Watch(ctx, "k", clientv3.WithCreatedNotify())
	harness.Next(t, events)
	before := watchStreams()
	lease := harness.OK[*clientv3.LeaseGrantResponse](t)(c.Grant(harness.Timeout(), 300))
	renewals := harness.OK[pb.Lease_LeaseKeepAliveClient](t)(pb.NewLeaseClient(c.ActiveConnection()).LeaseKeepAlive(ctx))
	for round := range 3 {
		harness.Concurrently(t, 20, func(int) error {
			for range 20 {
				if _, err := c.Get(harness.Timeout(), "k"); err != nil {
					return err
				}
			}
			return nil
		})
		harness.Fine(t, renewals.Send(&pb.LeaseKeepAliveRequest{ID: int64(lease.ID)}))
		if r := harness.OK[*pb.LeaseKeepAliveResponse](t)(renewals.Recv()); r.TTL != 300 {
			t.Fatal(r)
		}
		harness.OK[*clientv3.PutResponse](t)(c.Put(harness.Timeout(), "k", fmt.Sprint(round)))
		if got := collect(t, events, 1); string(got[0].Kv.Value) != fmt.Sprint(round) {
			t.Fatal(got)
		}
	}
	if after := watchStreams(); after != before || before == "" {
		t.Errorf("the watches were created again:\n%s%s", before, after)
	}
}

// After a GOAWAY, a balancer of connections can lead to another member. The watches must follow, because the proxy
// checks only the member of its newest connection. With users, the member denies the proxy's Status calls.
func TestGrpcProxyMovesWatchesToTheMemberOfANewConnection(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"}, "--bcrypt-cost=4")
	s := harness.Connect(t, c.Members[0])
	root := s.EnableAuth(t)
	config := `global
	maxconn 500
listen etcd
	timeout connect 5s
	timeout client 50s
	timeout server 50s
	bind LISTEN
`
	for i, member := range c.Members {
		side := harness.Connect(t, member)
		harness.Until(t, "the token is known", harness.Holds(func() bool { return !strings.HasPrefix(side.CallAs(root, "KV/Range", harness.Rng("k", "")), "error") }))
		config += fmt.Sprintf("\tserver m%d %s\n", i, startNginx(t, member.Endpoint()).Addr)
	}
	balancer := startBalancer(t, "haproxy", config, "-db", "-f")
	conn := dialWithTokens(t, harness.StartGrpcProxy(t, "--threads=1", "--endpoints", balancer.Addr).Addr, root)
	stream := harness.OK[pb.Watch_WatchClient](t)(pb.NewWatchClient(conn).Watch(t.Context()))
	harness.Fine(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: harness.Wreq("k", "", 0)}}))
	first := harness.OK[*pb.WatchResponse](t)(stream.Recv()).Header.MemberId

	kv := pb.NewKVClient(conn)
	harness.Until(t, "calls reach another member", harness.Holds(func() bool {
		var hasMoved atomic.Bool
		// More calls at once than nginx allows would make the proxy open a second connection.
		harness.Concurrently(t, 100, func(int) error {
			if r, err := kv.Range(harness.Timeout(), harness.Rng("k", "")); err == nil && r.Header.MemberId != first {
				hasMoved.Store(true)
			}
			return nil
		})
		return hasMoved.Load()
	}))
	harness.Until(t, "events come from another member", harness.Holds(func() bool {
		s.Must(t, root, "KV/Put", harness.Put("k", "v"))
		return harness.OK[*pb.WatchResponse](t)(stream.Recv()).Header.MemberId != first
	}))
}

// Behind a balancer of single calls, a user's permission would be checked by one member while the events come from
// another. The proxy notices this, and gives each token a watch of its own.
func TestGrpcProxyDoesNotShareWatchesAcrossMembers(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"}, "--bcrypt-cost=4")
	s := harness.Connect(t, c.Members[0])
	root := s.EnableAuth(t)
	p := harness.StartGrpcProxy(t, "--threads=1", "--endpoints", startNginx(t, c.Endpoints()...).Addr)
	const users = 6
	var streams []pb.Watch_WatchClient
	for i := range users {
		name := fmt.Sprint("user", i)
		s.AddUser(t, root, name, [][]harness.Perm{{{Kind: authpb.Permission_READ, Key: "k"}}})
		token := s.Login(t, name, name)
		for _, member := range c.Members {
			// A linearizable read waits until the member has applied the login.
			side := harness.Connect(t, member)
			harness.Until(t, "the token is known", harness.Holds(func() bool { return !strings.HasPrefix(side.CallAs(token, "KV/Range", harness.Rng("k", "")), "error") }))
		}
		stream := harness.OK[pb.Watch_WatchClient](t)(pb.NewWatchClient(dialWithTokens(t, p.Addr, token)).Watch(harness.Timeout()))
		harness.Fine(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: harness.Wreq("k", "", 0)}}))
		harness.OK[*pb.WatchResponse](t)(stream.Recv())
		streams = append(streams, stream)
	}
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
	p.Await(t, "an endpoint leads to several members")
}
