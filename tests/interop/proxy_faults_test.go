package interop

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
)

// A peer port does not speak HTTP/2, so gRPC clients that have it among their endpoints do not use it.
func TestPeerPortAmongEndpoints(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etch", "etcd"} {
		c := runCluster(t, []string{program})
		peer := strings.TrimPrefix(c.peers[0], "http://")
		conn := ok[net.Conn](t)(net.Dial("tcp", peer))
		defer conn.Close()
		conn.SetDeadline(time.Now().Add(patience))
		ok[int](t)(io.WriteString(conn, http2.ClientPreface))
		framer := http2.NewFramer(conn, conn)
		framer.SetMaxReadFrameSize(1 << 14)
		framer.WriteSettings()
		if frame, err := framer.ReadFrame(); err == nil {
			t.Fatalf("%s answers with %v", program, frame)
		}
		p := startGrpcProxy(t, "--endpoints", c.endpoints()[0]+","+peer)
		p.await(t, "may be a peer port")
		for _, client := range []*clientv3.Client{c.clientOf(t, c.endpoints()[0], peer), p.client(t)} {
			for range 10 {
				ok[*clientv3.PutResponse](t)(client.Put(timeout(), "k", "v"))
			}
		}
	}
}

// curl and Go offer both versions of HTTP with TLS, and must get the one that a peer port serves.
func TestPeerPortChoosesHTTP1WithTLS(t *testing.T) {
	t.Parallel()
	peer := fmt.Sprint("https://127.0.0.1:", freePort(t))
	startServer(t, "etch", "--peer-auto-tls", "--listen-peer-urls="+peer)
	transport := &http.Transport{ForceAttemptHTTP2: true, TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}
	defer transport.CloseIdleConnections()
	response := ok[*http.Response](t)((&http.Client{Transport: transport}).Get(peer + "/version"))
	if response.Body.Close(); response.StatusCode != http.StatusOK {
		t.Fatal(response.Status)
	}
}

// A service manager starts the next proxy when the old one has exited. Clients that keep their connections busy must not
// delay that until the leases have expired.
func TestProxyRestartKeepsLeasesLocksAndWatches(t *testing.T) {
	t.Parallel()
	for kind, ready := range map[string]string{"gateway": gatewayReady, "grpc-proxy": proxyReady} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			s, direct := serverAndClient(t, "etch")
			p := startFrontend(t, "etch", ready, kind, "start", "--endpoints", s.Endpoint())
			c := p.client(t)
			session := ok[*concurrency.Session](t)(concurrency.NewSession(c, concurrency.WithTTL(9)))
			mutex := concurrency.NewMutex(session, "lock")
			fine(t, mutex.Lock(timeout()))
			events := p.client(t).Watch(t.Context(), "k", clientv3.WithCreatedNotify())
			first := next(t, events).Header.Revision
			go v3lockpb.NewLockClient(dialAt(t, p.addr)).Lock(t.Context(), &v3lockpb.LockRequest{Name: []byte("lock")})
			awaitKeyCount(t, direct, "lock/", 2)

			exited := make(chan error)
			fine(t, p.cmd.Process.Signal(syscall.SIGTERM))
			go func() { exited <- p.cmd.Wait() }()
			puts := 0
			for isRunning := true; isRunning; puts++ {
				ok[*clientv3.PutResponse](t)(direct.Put(timeout(), "k", fmt.Sprint(puts)))
				select {
				case err := <-exited:
					fine(t, err)
					isRunning = false
				case <-time.After(50 * time.Millisecond):
				}
			}
			p.cmd = exec.Command(p.cmd.Path, p.cmd.Args[1:]...)
			fine(t, p.cmd.Start())

			for i, event := range collect(t, events, puts) {
				if string(event.Kv.Value) != fmt.Sprint(i) {
					t.Fatalf("event %d after revision %d: %v", i, first, event)
				}
			}
			ok[*clientv3.LeaseKeepAliveResponse](t)(c.KeepAliveOnce(timeout(), session.Lease()))
			if !ok[*clientv3.TxnResponse](t)(c.Txn(timeout()).If(mutex.IsOwner()).Commit()).Succeeded {
				t.Fatal("the lock is lost")
			}
		})
	}
}

func awaitKeyCount(t *testing.T, client *clientv3.Client, prefix string, count int64) {
	t.Helper()
	until(t, fmt.Sprint(count, " keys in ", prefix), holds(func() bool {
		return ok[*clientv3.GetResponse](t)(client.Get(timeout(), prefix, clientv3.WithPrefix())).Count == count
	}))
}

// A follower of etcd forwards the renewals of a stream one at a time, which would take two minutes here.
func TestGrpcProxyRenewsThroughADistantFollower(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etcd", "etch"} {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			c := newCluster(t, []string{program, program}, "--election-timeout=3000")
			for i := range c.members {
				advertised, hidden := c.hidePeerPort(t, i)
				fleetLink{Listen: advertised, Target: hidden, Delay: 40 * time.Millisecond}.start(t)
			}
			c.start(t)
			leader := c.leader(t)
			direct := c.clientOf(t, c.endpoints()[leader])
			var leases [10]int64
			concurrently(t, len(leases), func(i int) error {
				granted, err := direct.Grant(timeout(), 300)
				if err == nil {
					leases[i] = int64(granted.ID)
				}
				return err
			})
			p := startGrpcProxy(t, "--threads=1", "--endpoints", c.endpoints(leader)[0])
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			stream := ok[pb.Lease_LeaseKeepAliveClient](t)(pb.NewLeaseClient(dialAt(t, p.addr)).LeaseKeepAlive(ctx))
			const renewals = 1500
			for i := range renewals {
				fine(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: leases[i%len(leases)]}))
			}
			for i := range renewals {
				if r := ok[*pb.LeaseKeepAliveResponse](t)(stream.Recv()); r.ID != leases[i%len(leases)] || r.TTL != 300 {
					t.Fatalf("response %d: %v", i, r)
				}
			}
		})
	}
}

// Waiting locks on a follower that is cut off end, and their repetitions succeed. The experimental layers leave that follower too.
func TestGrpcProxyLeavesAMemberThatIsCutOff(t *testing.T) {
	t.Parallel()
	c := newCluster(t, []string{"etch", "etch", "etch"})
	relays := c.relayPeers(t)
	c.start(t)
	follower := (c.leader(t) + 1) % 3
	start := func(flags ...string) *frontend {
		p := startGrpcProxy(t, append(flags, "--threads=1", "--endpoints", strings.Join(c.endpoints(), ","))...)
		for _, endpoint := range c.endpoints() {
			p.await(t, `"connected with an endpoint","address":"`+endpoint)
		}
		return p
	}
	plain := start()
	layered := []*frontend{start("--experimental-serializable-ordering"), start("--experimental-leasing-prefix=leases/")}
	direct := c.clientExcept(t, follower)
	const waiters = 6
	locked := make(chan error, waiters)
	locks := v3lockpb.NewLockClient(dialAt(t, plain.addr))
	for i := range waiters {
		ok[*clientv3.PutResponse](t)(direct.Put(timeout(), fmt.Sprint("lock", i, "/holder"), ""))
		lease := ok[*clientv3.LeaseGrantResponse](t)(direct.Grant(timeout(), 300))
		go func() {
			request := &v3lockpb.LockRequest{Name: fmt.Append(nil, "lock", i), Lease: int64(lease.ID)}
			locked <- repeatFor(patience, 20*time.Millisecond, func() error {
				_, err := locks.Lock(timeout(), request)
				return err
			})
		}()
	}
	awaitKeyCount(t, direct, "lock", 2*waiters)

	relays.cutOff(follower, c.id(t, follower))
	for i := range waiters {
		until(t, "the lock is released", func() error {
			_, err := direct.Delete(timeout(), fmt.Sprint("lock", i, "/holder"))
			return err
		})
	}
	for range waiters {
		fine(t, <-locked)
	}
	for _, p := range layered {
		client := p.client(t)
		until(t, "nine puts in a row", func() error {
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
	s := startServer(t, "etch")
	p := startGrpcProxy(t, "--endpoints", s.Endpoint(), "--threads=1")
	client := p.client(t)
	putValue(t, client, "k", "before")
	s.Pause(t)
	written := make(chan error, 1)
	go func() {
		_, err := client.Put(timeout(), "k", "during")
		written <- err
	}()
	p.await(t, "the member has sent nothing")
	fine(t, s.cmd.Process.Signal(syscall.SIGCONT))
	fine(t, <-written)
}

// Behind a balancer, a new connection can work while the old one stays silent. The proxy must not wait for the old one.
func TestGrpcProxyReplacesASilentConnection(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etch", "etch"})
	c.lead(t, 1)
	balancer := newProxy(t, c.members[0].Endpoint())
	p := startGrpcProxy(t, "--endpoints", balancer.addr, "--threads=1")
	client := p.client(t)
	putValue(t, client, "k", "v")
	balancer.to(c.members[1].Endpoint())
	c.members[0].Pause(t)
	// After 30 s, the proxy would close the connection in any case.
	ctx, cancel := context.WithTimeout(t.Context(), 25*time.Second)
	defer cancel()
	ok[*clientv3.GetResponse](t)(client.Get(ctx, "k"))
}

// The log says why a member cannot be reached.
func TestGrpcProxyLogsTLSErrors(t *testing.T) {
	t.Parallel()
	a := newAuthority(t, "one")
	foreign := newAuthority(t, "other").sign(t, "nameless", func(c *x509.Certificate) { c.Subject.CommonName = "" })
	for _, program := range []string{"etch", "etcd"} {
		s := secureServer(t, program, a.mutual(a.sign(t, "server", nil))...)
		s.Start(t)
		endpoints := "--endpoints=" + s.Endpoint()
		startGrpcProxy(t, endpoints, "--cacert", a.file, "--cert", foreign.cert, "--key", foreign.key).await(t, "received fatal alert")
		startGrpcProxy(t, endpoints, "--cacert", a.file).await(t, "received fatal alert")
		startGrpcProxy(t, endpoints).await(t, " TLS")
	}
}

// Cached reads put no watchers on the member, where they would count for a limit.
func TestGrpcProxyCachesWithoutWatchers(t *testing.T) {
	t.Parallel()
	s := startServer(t, "etch")
	p := startGrpcProxy(t, "--endpoints", s.Endpoint())
	c := p.client(t)
	until(t, "an answer from memory", holds(func() bool {
		for range 3 {
			ok[*clientv3.GetResponse](t)(c.Get(timeout(), "k", clientv3.WithSerializable()))
		}
		return p.metric(t, "etcd_grpc_proxy_cache_hits_total") != "0"
	}))
	if watchers := s.metricSum(t, "etcd_debugging_mvcc_watcher_total"); watchers != 0 {
		t.Errorf("%v watchers", watchers)
	}
	p.awaitMetric(t, "etcd_grpc_proxy_cache_keys_total", "0")
}
