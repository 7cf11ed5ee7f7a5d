package api

// The gateway and the gRPC proxy with wrong endpoints, restarts, distant members and partitions.

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"golang.org/x/net/http2"

	"etch.test/interop/harness"
)

// A peer port does not speak HTTP/2, so gRPC clients that have it among their endpoints do not use it.
func TestPeerPortAmongEndpoints(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etch", "etcd"} {
		c := harness.RunCluster(t, []string{program})
		peer := strings.TrimPrefix(c.Peers[0], "http://")
		conn := harness.OK[net.Conn](t)(net.Dial("tcp", peer))
		defer conn.Close()
		conn.SetDeadline(time.Now().Add(harness.Patience))
		harness.OK[int](t)(io.WriteString(conn, http2.ClientPreface))
		framer := http2.NewFramer(conn, conn)
		framer.SetMaxReadFrameSize(1 << 14)
		framer.WriteSettings()
		if frame, err := framer.ReadFrame(); err == nil {
			t.Fatalf("%s answers with %v", program, frame)
		}
		p := harness.StartGrpcProxy(t, "--endpoints", c.Endpoints()[0]+","+peer)
		p.Await(t, "may be a peer port")
		for _, client := range []*clientv3.Client{c.ClientOf(t, c.Endpoints()[0], peer), p.Client(t)} {
			for range 10 {
				harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "k", "v"))
			}
		}
	}
}

// curl and Go offer both versions of HTTP with TLS, and must get the one that a peer port serves.
func TestPeerPortChoosesHTTP1WithTLS(t *testing.T) {
	t.Parallel()
	peer := fmt.Sprint("https://127.0.0.1:", harness.FreePort(t))
	harness.StartServer(t, "etch", "--peer-auto-tls", "--listen-peer-urls="+peer)
	transport := &http.Transport{ForceAttemptHTTP2: true, TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}
	defer transport.CloseIdleConnections()
	response := harness.OK[*http.Response](t)((&http.Client{Transport: transport}).Get(peer + "/version"))
	if response.Body.Close(); response.StatusCode != http.StatusOK {
		t.Fatal(response.Status)
	}
}

// A service manager starts the next proxy when the old one has exited. Clients that keep their connections busy must not
// delay that until the leases have expired.
func TestProxyRestartKeepsLeasesLocksAndWatches(t *testing.T) {
	t.Parallel()
	for kind, ready := range map[string]string{"gateway": harness.GatewayReady, "grpc-proxy": harness.ProxyReady} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			s, direct := serverAndClient(t, "etch")
			p := harness.StartFrontend(t, "etch", ready, kind, "start", "--endpoints", s.Endpoint())
			c := p.Client(t)
			session := harness.OK[*concurrency.Session](t)(concurrency.NewSession(c, concurrency.WithTTL(9)))
			mutex := concurrency.NewMutex(session, "lock")
			harness.Fine(t, mutex.Lock(harness.Timeout()))
			events := p.Client(t).Watch(t.Context(), "k", clientv3.WithCreatedNotify())
			first := harness.Next(t, events).Header.Revision
			go v3lockpb.NewLockClient(harness.DialAt(t, p.Addr)).Lock(t.Context(), &v3lockpb.LockRequest{Name: []byte("lock")})
			harness.AwaitKeyCount(t, direct, "lock/", 2)

			exited := make(chan error)
			harness.Fine(t, p.Cmd.Process.Signal(syscall.SIGTERM))
			go func() { exited <- p.Cmd.Wait() }()
			puts := 0
			for isRunning := true; isRunning; puts++ {
				harness.OK[*clientv3.PutResponse](t)(direct.Put(harness.Timeout(), "k", fmt.Sprint(puts)))
				select {
				case err := <-exited:
					harness.Fine(t, err)
					isRunning = false
				case <-time.After(50 * time.Millisecond):
				}
			}
			p.Cmd = exec.Command(p.Cmd.Path, p.Cmd.Args[1:]...)
			harness.Fine(t, p.Cmd.Start())

			for i, event := range collect(t, events, puts) {
				if string(event.Kv.Value) != fmt.Sprint(i) {
					t.Fatalf("event %d after revision %d: %v", i, first, event)
				}
			}
			harness.OK[*clientv3.LeaseKeepAliveResponse](t)(c.KeepAliveOnce(harness.Timeout(), session.Lease()))
			if !harness.OK[*clientv3.TxnResponse](t)(c.Txn(harness.Timeout()).If(mutex.IsOwner()).Commit()).Succeeded {
				t.Fatal("the lock is lost")
			}
		})
	}
}

// A follower of etcd forwards the renewals of a stream one at a time, which would take two minutes here.
func TestGrpcProxyRenewsThroughADistantFollower(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etcd", "etch"} {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			c := harness.NewCluster(t, []string{program, program}, "--election-timeout=3000")
			for i := range c.Members {
				advertised, hidden := c.HidePeerPort(t, i)
				harness.SlowLink{Listen: advertised, Target: hidden, Delay: 40 * time.Millisecond}.Start(t)
			}
			c.Start(t)
			leader := c.Leader(t)
			direct := c.ClientOf(t, c.Endpoints()[leader])
			var leases [10]int64
			harness.Concurrently(t, len(leases), func(i int) error {
				granted, err := direct.Grant(harness.Timeout(), 300)
				if err == nil {
					leases[i] = int64(granted.ID)
				}
				return err
			})
			p := harness.StartGrpcProxy(t, "--threads=1", "--endpoints", c.Endpoints(leader)[0])
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			stream := harness.OK[pb.Lease_LeaseKeepAliveClient](t)(pb.NewLeaseClient(harness.DialAt(t, p.Addr)).LeaseKeepAlive(ctx))
			const renewals = 1500
			for i := range renewals {
				harness.Fine(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: leases[i%len(leases)]}))
			}
			for i := range renewals {
				if r := harness.OK[*pb.LeaseKeepAliveResponse](t)(stream.Recv()); r.ID != leases[i%len(leases)] || r.TTL != 300 {
					t.Fatalf("response %d: %v", i, r)
				}
			}
		})
	}
}

// Waiting locks on a follower that is cut off end, and their repetitions succeed. The experimental layers leave that follower too.
func TestGrpcProxyLeavesAMemberThatIsCutOff(t *testing.T) {
	t.Parallel()
	c := harness.NewCluster(t, []string{"etch", "etch", "etch"})
	relays := c.RelayPeers(t)
	c.Start(t)
	follower := (c.Leader(t) + 1) % 3
	start := func(flags ...string) *harness.Frontend {
		p := harness.StartGrpcProxy(t, append(flags, "--threads=1", "--endpoints", strings.Join(c.Endpoints(), ","))...)
		for _, endpoint := range c.Endpoints() {
			p.Await(t, `"connected with an endpoint","address":"`+endpoint)
		}
		return p
	}
	plain := start()
	layered := []*harness.Frontend{start("--experimental-serializable-ordering"), start("--experimental-leasing-prefix=leases/")}
	direct := c.ClientExcept(t, follower)
	const waiters = 6
	locked := make(chan error, waiters)
	locks := v3lockpb.NewLockClient(harness.DialAt(t, plain.Addr))
	for i := range waiters {
		harness.OK[*clientv3.PutResponse](t)(direct.Put(harness.Timeout(), fmt.Sprint("lock", i, "/holder"), ""))
		lease := harness.OK[*clientv3.LeaseGrantResponse](t)(direct.Grant(harness.Timeout(), 300))
		go func() {
			request := &v3lockpb.LockRequest{Name: fmt.Append(nil, "lock", i), Lease: int64(lease.ID)}
			locked <- harness.RepeatFor(harness.Patience, 20*time.Millisecond, func() error {
				_, err := locks.Lock(harness.Timeout(), request)
				return err
			})
		}()
	}
	harness.AwaitKeyCount(t, direct, "lock", 2*waiters)

	relays.CutOff(follower, c.ID(t, follower))
	for i := range waiters {
		harness.Until(t, "the lock is released", func() error {
			_, err := direct.Delete(harness.Timeout(), fmt.Sprint("lock", i, "/holder"))
			return err
		})
	}
	for range waiters {
		harness.Fine(t, <-locked)
	}
	for _, p := range layered {
		client := p.Client(t)
		harness.Until(t, "nine puts in a row", func() error {
			for range 9 {
				ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
				_, err := client.Put(ctx, "k", "v")
				if cancel(); err != nil {
					return err
				}
			}
			return nil
		})
	}
}

// A virtual machine can pause for a snapshot. A write has nowhere else to go, and waits as it would without the proxy.
func TestGrpcProxyWaitsForItsOnlyMember(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	p := harness.StartGrpcProxy(t, "--endpoints", s.Endpoint(), "--threads=1")
	client := p.Client(t)
	harness.PutValue(t, client, "k", "before")
	s.Pause(t)
	written := make(chan error, 1)
	go func() {
		_, err := client.Put(harness.Timeout(), "k", "during")
		written <- err
	}()
	p.Await(t, "the member has sent nothing")
	harness.Fine(t, s.Cmd.Process.Signal(syscall.SIGCONT))
	harness.Fine(t, <-written)
}

// Behind a balancer, a new connection can work while the old one stays silent. The proxy must not wait for the old one.
func TestGrpcProxyReplacesASilentConnection(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"})
	c.Lead(t, 1)
	balancer := newProxy(t, c.Members[0].Endpoint())
	p := harness.StartGrpcProxy(t, "--endpoints", balancer.Addr, "--threads=1")
	client := p.Client(t)
	harness.PutValue(t, client, "k", "v")
	balancer.to(c.Members[1].Endpoint())
	c.Members[0].Pause(t)
	// After 30 s, the proxy would close the connection in any case.
	ctx, cancel := context.WithTimeout(t.Context(), 25*time.Second)
	defer cancel()
	harness.OK[*clientv3.GetResponse](t)(client.Get(ctx, "k"))
}

// The log says why a member cannot be reached.
func TestGrpcProxyLogsTLSErrors(t *testing.T) {
	t.Parallel()
	a := harness.NewAuthority(t, "one")
	foreign := harness.NewAuthority(t, "other").Sign(t, "nameless", func(c *x509.Certificate) { c.Subject.CommonName = "" })
	for _, program := range []string{"etch", "etcd"} {
		s := harness.SecureServer(t, program, a.Mutual(a.Sign(t, "server", nil))...)
		s.Start(t)
		endpoints := "--endpoints=" + s.Endpoint()
		harness.StartGrpcProxy(t, endpoints, "--cacert", a.File, "--cert", foreign.Cert, "--key", foreign.Key).Await(t, "received fatal alert")
		harness.StartGrpcProxy(t, endpoints, "--cacert", a.File).Await(t, "received fatal alert")
		harness.StartGrpcProxy(t, endpoints).Await(t, " TLS")
	}
}

// Cached reads put no watchers on the member, where they would count for a limit.
func TestGrpcProxyCachesWithoutWatchers(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	p := harness.StartGrpcProxy(t, "--endpoints", s.Endpoint())
	c := p.Client(t)
	harness.Until(t, "an answer from memory", harness.Holds(func() bool {
		for range 3 {
			harness.OK[*clientv3.GetResponse](t)(c.Get(harness.Timeout(), "k", clientv3.WithSerializable()))
		}
		return metric(p, t, "etcd_grpc_proxy_cache_hits_total") != "0"
	}))
	if watchers := s.MetricSum(t, "etcd_debugging_mvcc_watcher_total"); watchers != 0 {
		t.Errorf("%v watchers", watchers)
	}
	awaitMetric(p, t, "etcd_grpc_proxy_cache_keys_total", "0")
}
