package interop

// nginx and HAProxy with their default settings, in front of the gRPC proxy and behind it.

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// balancerFile writes a configuration file. In config, LISTEN stands for the balancer's address and DIR for its directory.
func balancerFile(t testing.TB, config, address string) string {
	dir := t.TempDir()
	path := filepath.Join(dir, "config")
	fine(t, os.WriteFile(path, []byte(strings.NewReplacer("LISTEN", address, "DIR", dir).Replace(config)), 0o600))
	return path
}

// startBalancer runs a program with a balancerFile until the test ends. The path of the file follows the flags.
func startBalancer(t *testing.T, program, config string, flags ...string) *frontend {
	t.Helper()
	f := &frontend{log: &Log{waits: map[string]chan struct{}{}}, addr: fmt.Sprint("127.0.0.1:", freePort(t))}
	f.cmd = exec.Command(installed(t, program), append(flags, balancerFile(t, config, f.addr))...)
	f.cmd.Stdout, f.cmd.Stderr = f.log, f.log
	f.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	fine(t, f.cmd.Start())
	t.Cleanup(func() {
		f.cmd.Process.Kill()
		f.cmd.Wait()
	})
	until(t, program+" listens", func() error {
		conn, err := net.Dial("tcp", f.addr)
		if err != nil {
			return fmt.Errorf("%w\n%s", err, f.log.Tail())
		}
		return conn.Close()
	})
	return f
}

// startNginx starts nginx, which spreads single calls over the backends. It sends a GOAWAY after 1,000 calls.
func startNginx(t *testing.T, backends ...string) *frontend {
	return startBalancer(t, "nginx", nginxConfig(backends), "-e", "stderr", "-c")
}

func nginxConfig(backends []string) string {
	return `daemon off; master_process off; pid DIR/pid; error_log stderr;
events {}
http {
	access_log off;
	client_body_temp_path DIR; proxy_temp_path DIR; fastcgi_temp_path DIR; uwsgi_temp_path DIR; scgi_temp_path DIR;
	upstream backends { server ` + strings.Join(backends, "; server ") + `; }
	server { listen LISTEN http2; location / { grpc_pass grpc://backends; } }
}
`
}

// startHAProxy starts HAProxy with the timeouts of Debian's configuration. option follows both addresses.
func startHAProxy(t *testing.T, mode, option, backend string) *frontend {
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
	for name, start := range map[string]func(*testing.T, string) *frontend{
		"nginx":         func(t *testing.T, to string) *frontend { return startNginx(t, to) },
		"haproxy-tcp":   func(t *testing.T, to string) *frontend { return startHAProxy(t, "tcp", "", to) },
		"haproxy-http2": func(t *testing.T, to string) *frontend { return startHAProxy(t, "http", "proto h2", to) },
	} {
		for _, program := range plusNightly([]string{"etch"}, "etcd") {
			t.Run(name+"/behind/"+program, func(t *testing.T) {
				t.Parallel()
				s := startServer(t, program)
				carriesClientsSteadily(t, s, startGrpcProxy(t, "--threads=1", "--endpoints", start(t, s.Endpoint()).addr))
			})
		}
		t.Run(name+"/in-front", func(t *testing.T) {
			t.Parallel()
			s := startServer(t, "etch")
			carriesClientsSteadily(t, s, start(t, startGrpcProxy(t, "--threads=1", "--endpoints", s.Endpoint()).addr))
		})
	}
}

func carriesClientsSteadily(t *testing.T, s *Server, entry *frontend) {
	watchStreams := func() (count string) {
		_, page := httpGet(t, "http://"+s.Endpoint()+"/metrics")
		for line := range strings.Lines(page) {
			if strings.HasPrefix(line, "grpc_server_started_total") && strings.Contains(line, `"etcdserverpb.Watch"`) {
				count += line
			}
		}
		return count
	}
	c, ctx := entry.client(t), t.Context()
	events := c.Watch(ctx, "k", clientv3.WithCreatedNotify())
	next(t, events)
	before := watchStreams()
	lease := ok[*clientv3.LeaseGrantResponse](t)(c.Grant(timeout(), 300))
	renewals := ok[pb.Lease_LeaseKeepAliveClient](t)(pb.NewLeaseClient(c.ActiveConnection()).LeaseKeepAlive(ctx))
	for round := range 3 {
		concurrently(t, 20, func(int) error {
			for range 20 {
				if _, err := c.Get(timeout(), "k"); err != nil {
					return err
				}
			}
			return nil
		})
		fine(t, renewals.Send(&pb.LeaseKeepAliveRequest{ID: int64(lease.ID)}))
		if r := ok[*pb.LeaseKeepAliveResponse](t)(renewals.Recv()); r.TTL != 300 {
			t.Fatal(r)
		}
		ok[*clientv3.PutResponse](t)(c.Put(timeout(), "k", fmt.Sprint(round)))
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
	c := runCluster(t, []string{"etch", "etch", "etch"}, "--bcrypt-cost=4")
	s := connect(t, c.members[0])
	root := s.enableAuth(t)
	config := `global
	maxconn 500
listen etcd
	timeout connect 5s
	timeout client 50s
	timeout server 50s
	bind LISTEN
`
	for i, member := range c.members {
		side := connect(t, member)
		until(t, "the token is known", holds(func() bool { return !strings.HasPrefix(side.callAs(root, "KV/Range", rng("k", "")), "error") }))
		config += fmt.Sprintf("\tserver m%d %s\n", i, startNginx(t, member.Endpoint()).addr)
	}
	balancer := startBalancer(t, "haproxy", config, "-db", "-f")
	conn := dialWithTokens(t, startGrpcProxy(t, "--threads=1", "--endpoints", balancer.addr).addr, root)
	stream := ok[pb.Watch_WatchClient](t)(pb.NewWatchClient(conn).Watch(t.Context()))
	fine(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: wreq("k", "", 0)}}))
	first := ok[*pb.WatchResponse](t)(stream.Recv()).Header.MemberId

	kv := pb.NewKVClient(conn)
	until(t, "calls reach another member", holds(func() bool {
		var hasMoved atomic.Bool
		// More calls at once than nginx allows would make the proxy open a second connection.
		concurrently(t, 100, func(int) error {
			if r, err := kv.Range(timeout(), rng("k", "")); err == nil && r.Header.MemberId != first {
				hasMoved.Store(true)
			}
			return nil
		})
		return hasMoved.Load()
	}))
	until(t, "events come from another member", holds(func() bool {
		s.must(t, root, "KV/Put", put("k", "v"))
		return ok[*pb.WatchResponse](t)(stream.Recv()).Header.MemberId != first
	}))
}

// Behind a balancer of single calls, a user's permission would be checked by one member while the events come from
// another. The proxy notices this, and gives each token a watch of its own.
func TestGrpcProxyDoesNotShareWatchesAcrossMembers(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etch", "etch"}, "--bcrypt-cost=4")
	s := connect(t, c.members[0])
	root := s.enableAuth(t)
	p := startGrpcProxy(t, "--threads=1", "--endpoints", startNginx(t, c.endpoints()...).addr)
	const users = 6
	var streams []pb.Watch_WatchClient
	for i := range users {
		name := fmt.Sprint("user", i)
		s.addUser(t, root, name, [][]perm{{{kind: authpb.Permission_READ, key: "k"}}})
		token := s.login(t, name, name)
		for _, member := range c.members {
			// A linearizable read waits until the member has applied the login.
			side := connect(t, member)
			until(t, "the token is known", holds(func() bool { return !strings.HasPrefix(side.callAs(token, "KV/Range", rng("k", "")), "error") }))
		}
		stream := ok[pb.Watch_WatchClient](t)(pb.NewWatchClient(dialWithTokens(t, p.addr, token)).Watch(timeout()))
		fine(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: wreq("k", "", 0)}}))
		ok[*pb.WatchResponse](t)(stream.Recv())
		streams = append(streams, stream)
	}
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
	p.await(t, "an endpoint leads to several members")
}
