package interop

// Many connections and many large requests of ordinary clients: descriptors, the pool of connections to the leader, and
// flow control.

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// fewFiles is the limit of open files in these tests.
const fewFiles = 300

// withFewFiles registers a program that runs another with that limit. Call it before t.Parallel.
func withFewFiles(t *testing.T, program string) string {
	name, path := program+" in "+t.Name(), filepath.Join(t.TempDir(), program)
	script := fmt.Sprintf("#!/bin/sh\nulimit -n %d && exec '%s' \"$@\"\n", fewFiles, programs[program])
	fine(t, os.WriteFile(path, []byte(script), 0o755))
	programs[name] = path
	return name
}

// leaveIdle opens n connections that send this request and nothing more. The result closes them.
func leaveIdle(t testing.TB, address, request string, n int) func() {
	var conns []net.Conn
	closeAll := func() {
		for _, c := range conns {
			c.Close()
		}
	}
	t.Cleanup(closeAll)
	for range n {
		c := ok[net.Conn](t)(net.DialTimeout("tcp", address, patience))
		conns = append(conns, c)
		ok[int](t)(io.WriteString(c, request))
	}
	return closeAll
}

const versionRequest = "GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n"

// awaitOpenFiles waits until a process has at least so many descriptors.
func awaitOpenFiles(t testing.TB, pid, least int) {
	t.Helper()
	until(t, "connections are accepted", func() error {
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
		until(t, "a put", func() error {
			_, err := c.Put(timeout(), "key", strconv.Itoa(i))
			return err
		})
	}
}

func TestIdleClientsDoNotEndTheServer(t *testing.T) {
	limited := map[string]string{"etcd": withFewFiles(t, "etcd"), "etch": withFewFiles(t, "etch")}
	onBoth(t, retryingEtcd(func(t testing.TB, program string) {
		s := startServer(t, limited[program], "--snapshot-count=10")
		writer := newClient(t, s)
		putMany(t, writer)
		leave := leaveIdle(t, s.own(), versionRequest, fewFiles+20)
		awaitOpenFiles(t, s.cmd.Process.Pid, 40)
		putMany(t, writer)
		leave()
		putMany(t, newClient(t, s))
		if strings.Contains(strings.ToLower(s.Log.String()), "too many open files") {
			t.Fatal(s.Log.Tail())
		}
	}))
}

func TestMembersAndProbesConnectDespiteIdleConnectionsOnAllPorts(t *testing.T) {
	limited := withFewFiles(t, "etch")
	t.Parallel()
	c := newCluster(t, []string{limited, "etch"}, "--snapshot-count=10")
	s := c.members[0]
	metrics, console := fmt.Sprint("127.0.0.1:", freePort(t)), fmt.Sprint("127.0.0.1:", freePort(t))
	s.Own = append(s.Own, "--listen-metrics-urls=http://"+metrics, "--listen-console-urls=http://"+console)
	c.start(t)
	writer := newClient(t, s)
	putMany(t, writer)
	c.members[1].Stop(t, syscall.SIGKILL)
	for address, n := range map[string]int{
		s.own(): fewFiles, strings.TrimPrefix(c.peers[0], "http://"): fewFiles, metrics: 40, console: 40,
	} {
		leaveIdle(t, address, versionRequest, n)
	}
	awaitOpenFiles(t, s.cmd.Process.Pid, 100)

	// No write is committed unless the other member gets through.
	c.members[1].Start(t)
	putMany(t, writer)
	probe := http.Client{Timeout: patience}
	for _, url := range []string{"http://" + metrics + "/livez", "http://" + console + "/"} {
		ok[*http.Response](t)(probe.Get(url)).Body.Close()
	}
	seen(t, s, "too many connections")
	if strings.Contains(s.Log.String(), "Too many open files") {
		t.Fatal(s.Log.Tail())
	}
}

func TestGatewayKeepsItsEndpointsAtItsFileLimit(t *testing.T) {
	limited := withFewFiles(t, "etch")
	t.Parallel()
	s := startServer(t, "etch")
	gateway := startFrontend(t, limited, "ready to proxy client requests",
		"gateway", "start", "--endpoints", s.Endpoint(), "--retry-delay", "1h")
	writer := gateway.client(t)
	putMany(t, writer)
	leave := leaveIdle(t, gateway.addr, versionRequest, fewFiles+20)
	awaitOpenFiles(t, gateway.cmd.Process.Pid, 40)
	putMany(t, writer)
	leave()
	putMany(t, gateway.client(t))
	if strings.Contains(strings.ToLower(gateway.log.String()), "too many open files") {
		t.Fatal(gateway.log.Tail())
	}
}

func TestGrpcProxyReconnectsAtItsFileLimit(t *testing.T) {
	limited := withFewFiles(t, "etch")
	t.Parallel()
	s := startServer(t, "etch")
	metrics := fmt.Sprint("http://127.0.0.1:", freePort(t))
	proxy := startFrontend(t, limited, proxyReady,
		"grpc-proxy", "start", "--endpoints", s.Endpoint(), "--metrics-addr", metrics)
	writer := proxy.client(t)
	putMany(t, writer)
	leaveIdle(t, proxy.addr, versionRequest, fewFiles+20)
	awaitOpenFiles(t, proxy.cmd.Process.Pid, 200)
	s.Restart(t, syscall.SIGKILL)
	putMany(t, writer)
	ok[*http.Response](t)((&http.Client{Timeout: patience}).Get(metrics + "/health")).Body.Close()
}

// concurrently runs n steps at once, and fails the test if any of them fails.
func concurrently(t testing.TB, n int, step func(i int) error) {
	t.Helper()
	failures := make(chan error, n)
	var wg sync.WaitGroup
	for i := range n {
		wg.Add(1)
		go func() {
			defer wg.Done()
			if err := step(i); err != nil {
				failures <- err
			}
		}()
	}
	wg.Wait()
	if failed := len(failures); failed > 0 {
		t.Fatalf("%d of %d failed, the first with: %v", failed, n, <-failures)
	}
}

// socketsTo returns the local addresses of the connections to this URL's port, those in TIME_WAIT included.
func socketsTo(t *testing.T, url string) map[string]bool {
	port := ok[int](t)(strconv.Atoi(url[strings.LastIndex(url, ":")+1:]))
	found := map[string]bool{}
	for line := range strings.Lines(string(ok[[]byte](t)(os.ReadFile("/proc/net/tcp")))) {
		if fields := strings.Fields(line); strings.HasSuffix(fields[2], fmt.Sprintf(":%04X", port)) {
			found[fields[1]] = true
		}
	}
	return found
}

func TestAFollowerForwardsOnFewConnections(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etch", "etcd"})
	follower := newClient(t, c.members[0])
	leases := pb.NewLeaseClient(follower.ActiveConnection())
	id := int64(ok[*clientv3.LeaseGrantResponse](t)(follower.Grant(timeout(), 3600)).ID)
	const calls = 1000
	for leader := 1; leader <= 2; leader++ {
		c.lead(t, leader)
		before := socketsTo(t, c.peers[leader])
		concurrently(t, calls, func(i int) error {
			ctx, cancel := context.WithTimeout(t.Context(), patience)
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
		for address := range socketsTo(t, c.peers[leader]) {
			if !before[address] {
				opened++
			}
		}
		// The pool has 256; raft's probes open some more.
		if opened > 300 {
			t.Errorf("%d connections to %s for %d calls", opened, c.members[leader].Program, calls)
		}
	}
}

// putAtOnce sends n puts of this size at once, with a small read among every ten. A busy machine may let one time out.
func putAtOnce(t testing.TB, c *clientv3.Client, n, size int) {
	t.Helper()
	value := strings.Repeat("v", size)
	concurrently(t, n, func(i int) error {
		ctx, cancel := context.WithTimeout(t.Context(), 4*patience)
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
	onBoth(t, retryingEtcd(func(t testing.TB, program string) {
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
		putAtOnce(t, startGrpcProxy(t, "--endpoints", s.Endpoint()).client(t), 80, 1_000_000)
	})
}

func serverAndClient(t testing.TB, program string) (*Server, *clientv3.Client) {
	s := startServer(t, program, "--unsafe-no-fsync")
	return s, newClient(t, s)
}
