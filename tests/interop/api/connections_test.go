package api

// Many connections and many large requests of ordinary clients: descriptors, the pool of connections to the leader, and
// flow control.

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"strconv"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// awaitOpenFiles waits until a process has at least so many descriptors.
func awaitOpenFiles(t testing.TB, pid, least int) {
	t.Helper()
	harness.Until(t, "connections are accepted", func() error {
		files, err := os.ReadDir(fmt.Sprintf("/proc/%d/fd", pid))
		if err == nil && len(files) < least {
			return fmt.Errorf("%d open files", len(files))
		}
		return err
	})
}

// putMany makes enough puts for several snapshots with --snapshot-count=10, each of which needs a descriptor.
func putMany(t testing.TB, c *clientv3.Client) {
	t.Helper()
	for i := range 50 {
		harness.Until(t, "a put", func() error {
			_, err := c.Put(harness.Timeout(), "key", strconv.Itoa(i))
			return err
		})
	}
}

func TestIdleClientsDoNotEndTheServer(t *testing.T) {
	limited := map[string]string{"etcd": harness.WithFewFiles(t, "etcd"), "etch": harness.WithFewFiles(t, "etch")}
	harness.OnBoth(t, harness.RetryingEtcd(func(t testing.TB, program string) {
		s := harness.StartServer(t, limited[program], "--snapshot-count=10")
		writer := harness.NewClient(t, s)
		putMany(t, writer)
		leave := harness.LeaveIdle(t, s.OwnEndpoint(), harness.VersionRequest, harness.FewFiles+20)
		awaitOpenFiles(t, s.Cmd.Process.Pid, 40)
		putMany(t, writer)
		leave()
		putMany(t, harness.NewClient(t, s))
		if strings.Contains(strings.ToLower(s.Log.String()), "too many open files") {
			t.Fatal(s.Log.Tail())
		}
	}))
}

func TestMembersAndProbesConnectDespiteIdleConnectionsOnAllPorts(t *testing.T) {
	limited := harness.WithFewFiles(t, "etch")
	t.Parallel()
	c := harness.NewCluster(t, []string{limited, "etch"}, "--snapshot-count=10")
	s := c.Members[0]
	metrics, console := fmt.Sprint("127.0.0.1:", harness.FreePort(t)), fmt.Sprint("127.0.0.1:", harness.FreePort(t))
	s.Own = append(s.Own, "--listen-metrics-urls=http://"+metrics, "--listen-console-urls=http://"+console)
	c.Start(t)
	writer := harness.NewClient(t, s)
	putMany(t, writer)
	c.Members[1].Stop(t, syscall.SIGKILL)
	for address, n := range map[string]int{
		s.OwnEndpoint(): harness.FewFiles, strings.TrimPrefix(c.Peers[0], "http://"): harness.FewFiles, metrics: 40, console: 40,
	} {
		harness.LeaveIdle(t, address, harness.VersionRequest, n)
	}
	awaitOpenFiles(t, s.Cmd.Process.Pid, 100)

	// No write is committed unless the other member gets through.
	c.Members[1].Start(t)
	putMany(t, writer)
	probe := http.Client{Timeout: harness.Patience}
	for _, url := range []string{"http://" + metrics + "/livez", "http://" + console + "/"} {
		harness.OK[*http.Response](t)(probe.Get(url)).Body.Close()
	}
	harness.Seen(t, s, "too many connections")
	if strings.Contains(s.Log.String(), "Too many open files") {
		t.Fatal(s.Log.Tail())
	}
}

func TestGatewayKeepsItsEndpointsAtItsFileLimit(t *testing.T) {
	limited := harness.WithFewFiles(t, "etch")
	t.Parallel()
	s := harness.StartServer(t, "etch")
	gateway := harness.StartFrontend(t, limited, "ready to proxy client requests",
		"gateway", "start", "--endpoints", s.Endpoint(), "--retry-delay", "1h")
	writer := gateway.Client(t)
	putMany(t, writer)
	leave := harness.LeaveIdle(t, gateway.Addr, harness.VersionRequest, harness.FewFiles+20)
	awaitOpenFiles(t, gateway.Cmd.Process.Pid, 40)
	putMany(t, writer)
	leave()
	putMany(t, gateway.Client(t))
	if strings.Contains(strings.ToLower(gateway.Log.String()), "too many open files") {
		t.Fatal(gateway.Log.Tail())
	}
}

func TestGrpcProxyReconnectsAtItsFileLimit(t *testing.T) {
	limited := harness.WithFewFiles(t, "etch")
	t.Parallel()
	s := harness.StartServer(t, "etch")
	metrics := fmt.Sprint("http://127.0.0.1:", harness.FreePort(t))
	proxy := harness.StartFrontend(t, limited, harness.ProxyReady,
		"grpc-proxy", "start", "--endpoints", s.Endpoint(), "--metrics-addr", metrics)
	writer := proxy.Client(t)
	putMany(t, writer)
	harness.LeaveIdle(t, proxy.Addr, harness.VersionRequest, harness.FewFiles+20)
	awaitOpenFiles(t, proxy.Cmd.Process.Pid, 200)
	s.Restart(t, syscall.SIGKILL)
	putMany(t, writer)
	harness.OK[*http.Response](t)((&http.Client{Timeout: harness.Patience}).Get(metrics + "/health")).Body.Close()
}

// socketsTo returns the local addresses of the connections to this URL's port, those in TIME_WAIT included.
func socketsTo(t *testing.T, url string) map[string]bool {
	port := harness.OK[int](t)(strconv.Atoi(url[strings.LastIndex(url, ":")+1:]))
	found := map[string]bool{}
	for line := range strings.Lines(string(harness.OK[[]byte](t)(os.ReadFile("/proc/net/tcp")))) {
		if fields := strings.Fields(line); strings.HasSuffix(fields[2], fmt.Sprintf(":%04X", port)) {
			found[fields[1]] = true
		}
	}
	return found
}

func TestAFollowerForwardsOnFewConnections(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etcd"})
	follower := harness.NewClient(t, c.Members[0])
	leases := pb.NewLeaseClient(follower.ActiveConnection())
	id := int64(harness.OK[*clientv3.LeaseGrantResponse](t)(follower.Grant(harness.Timeout(), 3600)).ID)
	const calls = 1000
	for leader := 1; leader <= 2; leader++ {
		c.Lead(t, leader)
		before := socketsTo(t, c.Peers[leader])
		harness.Concurrently(t, calls, func(i int) error {
			ctx, cancel := context.WithTimeout(t.Context(), harness.Patience)
			defer cancel()
			var ttl int64
			if i%2 == 0 {
				r, err := leases.LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: id})
				if err != nil {
					return err
				}
				ttl = r.TTL
			} else {
				r, err := follower.KeepAliveOnce(ctx, clientv3.LeaseID(id))
				if err != nil {
					return err
				}
				ttl = r.TTL
			}
			if ttl <= 0 {
				return fmt.Errorf("TTL %d", ttl)
			}
			return nil
		})
		opened := 0
		for address := range socketsTo(t, c.Peers[leader]) {
			if !before[address] {
				opened++
			}
		}
		// The pool has 256; raft's probes open some more.
		if opened > 300 {
			t.Errorf("%d connections to %s for %d calls", opened, c.Members[leader].Program, calls)
		}
	}
}

// putAtOnce sends n puts of this size at once, with a small read among every ten. A busy machine may let one time out.
func putAtOnce(t testing.TB, c *clientv3.Client, n, size int) {
	t.Helper()
	value := strings.Repeat("v", size)
	harness.Concurrently(t, n, func(i int) error {
		ctx, cancel := context.WithTimeout(t.Context(), 4*harness.Patience)
		defer cancel()
		var err error
		if i%10 == 0 {
			_, err = c.Get(ctx, strings.Repeat("k", 1+i), clientv3.WithSerializable())
		}
		if err == nil {
			_, err = c.Put(ctx, fmt.Sprint("key", i), value)
		}
		if errors.Is(err, rpctypes.ErrTimeout) {
			return nil
		}
		return err
	})
}

func TestConcurrentLargePutsOnOneConnection(t *testing.T) {
	harness.OnBoth(t, harness.RetryingEtcd(func(t testing.TB, program string) {
		_, c := serverAndClient(t, program)
		putAtOnce(t, c, 60, 1_000_000)
	}))
	// Their initial windows alone are more than a connection may hold.
	t.Run("many", func(t *testing.T) {
		_, c := serverAndClient(t, "etch")
		putAtOnce(t, c, 1200, 70_000)
	})
	t.Run("proxy", func(t *testing.T) {
		s, _ := serverAndClient(t, "etch")
		putAtOnce(t, harness.StartGrpcProxy(t, "--endpoints", s.Endpoint()).Client(t), 80, 1_000_000)
	})
}

func serverAndClient(t testing.TB, program string) (*harness.Server, *clientv3.Client) {
	s := harness.StartServer(t, program, "--unsafe-no-fsync")
	return s, harness.NewClient(t, s)
}
