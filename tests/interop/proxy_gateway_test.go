package interop

// The gateway before etch and before the real etcd: clients that know its
// address alone, endpoints that fail, halves of connections, TLS that passes
// untouched, and the command line beside `etcd gateway`.

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"io"
	"math/big"
	"net"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const gatewayReady = "ready to proxy client requests"

// frontend is a proxy process: `gateway` or `grpc-proxy`.
type frontend struct {
	cmd  *exec.Cmd
	log  *Log
	addr string
}

// startFrontend runs `<program> <words...>` until the test ends; it listens on
// a free port, and ready is the line that says so.
func startFrontend(t testing.TB, program, ready string, words ...string) *frontend {
	t.Helper()
	f := &frontend{log: &Log{waits: map[string]chan struct{}{}}}
	f.addr = fmt.Sprintf("127.0.0.1:%d", freePort(t))
	f.cmd = exec.Command(programs[program], append(words, "--listen-addr", f.addr)...)
	f.cmd.Dir = t.TempDir()
	f.cmd.Env = append(f.cmd.Environ(), threadsEnv(program)...)
	f.cmd.Stdout, f.cmd.Stderr = f.log, f.log
	fine(t, f.cmd.Start())
	t.Cleanup(func() {
		f.cmd.Process.Kill()
		f.cmd.Wait()
	})
	f.await(t, ready)
	return f
}

func startGateway(t testing.TB, endpoints ...string) *frontend {
	t.Helper()
	return startFrontend(t, "etch", gatewayReady,
		"gateway", "start", "--endpoints", strings.Join(endpoints, ","), "--retry-delay", "100ms")
}

func (f *frontend) await(t testing.TB, line string) {
	t.Helper()
	logs(t, f.log, line)
}

func (f *frontend) client(t testing.TB) *clientv3.Client {
	t.Helper()
	return openClient(t, clientv3.Config{
		Endpoints: []string{f.addr}, DialTimeout: patience, Logger: zap.NewNop(),
	})
}

func (f *frontend) ctl(t testing.TB, words ...string) string {
	t.Helper()
	limits := []string{"--dial-timeout", patience.String(), "--command-timeout", patience.String()}
	cmd := exec.Command(programs["etcdctl"], slices.Concat([]string{"--endpoints", f.addr}, limits, words)...)
	cmd.Env = []string{"PATH=" + os.Getenv("PATH")}
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("etcdctl %v: %v\n%s", words, err, out)
	}
	return string(out)
}

func TestGatewayCarriesClients(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etch", "etcd"} {
		t.Run(program, func(t *testing.T) {
			s := startServer(t, program)
			g := startGateway(t, "http://"+s.Endpoint())
			if out := g.ctl(t, "put", "k", "v"); out != "OK\n" {
				t.Fatal(out)
			}
			if out := g.ctl(t, "get", "k"); out != "k\nv\n" {
				t.Fatal(out)
			}
			c := g.client(t)
			ctx, cancel := context.WithTimeout(context.Background(), patience)
			defer cancel()
			w := c.Watch(ctx, "big", clientv3.WithCreatedNotify())
			next(t, w)
			value := strings.Repeat("x", 1<<20)
			ok[*clientv3.PutResponse](t)(c.Put(ctx, "big", value))
			if events := collect(t, w, 1); string(events[0].Kv.Value) != value {
				t.Fatal("the value came out changed")
			}
			got := ok[*clientv3.GetResponse](t)(c.Get(ctx, "big"))
			if string(got.Kvs[0].Value) != value {
				t.Fatal("the value came out changed")
			}
		})
	}
}

func TestGatewayGoesOnWithTheEndpointsThatAreLeft(t *testing.T) {
	t.Parallel()
	one, two := startServer(t, "etch"), startServer(t, "etcd")
	g := startGateway(t, one.Endpoint(), two.Endpoint())
	reach := func(n int) {
		for range n {
			g.ctl(t, "get", "k")
		}
	}
	reach(4)
	one.Stop(t, syscall.SIGKILL)
	reach(4)
	g.await(t, fmt.Sprintf("\"deactivated endpoint\",\"address\":\"%s\",\"interval\":\"100ms\",\"error\":\"dial tcp %[1]s: connect: connection refused\"", one.Endpoint()))
	g.await(t, "failed to activate endpoint (stay inactive for another interval)")
	one.Start(t)
	g.await(t, fmt.Sprintf("\"activated\",\"address\":\"%s\"", one.Endpoint()))
	two.Stop(t, syscall.SIGKILL)
	reach(4)
}

// After a rolling restart every endpoint has failed once. etcd's gateway then refuses all clients until its next retry.
func TestGatewayTriesInactiveEndpointsWhenNoneIsLeft(t *testing.T) {
	t.Parallel()
	endpoints := []string{fmt.Sprint("127.0.0.1:", freePort(t)), fmt.Sprint("127.0.0.1:", freePort(t))}
	g := startFrontend(t, "etch", gatewayReady, "gateway", "start", "--endpoints", strings.Join(endpoints, ","), "--retry-delay", "1h")
	greeting := func() string {
		c := ok[net.Conn](t)(net.Dial("tcp", g.addr))
		defer c.Close()
		c.SetDeadline(time.Now().Add(patience))
		said, _ := io.ReadAll(c)
		return string(said)
	}
	if said := greeting(); said != "" {
		t.Fatalf("no endpoint runs, and the client got %q", said)
	}
	for _, endpoint := range endpoints {
		l := ok[net.Listener](t)(net.Listen("tcp", endpoint))
		defer l.Close()
		go func() {
			for c, err := l.Accept(); err == nil; c, err = l.Accept() {
				io.WriteString(c, "hello")
				c.Close()
			}
		}()
	}
	if said := greeting(); said != "hello" {
		t.Fatalf("all endpoints run, and the client got %q", said)
	}
	for _, endpoint := range endpoints {
		g.await(t, fmt.Sprintf("\"activated\",\"address\":\"%s\"", endpoint))
	}
}

// echo answers each connection with what it was sent once the sender is done.
func echo(t testing.TB) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	fine(t, err)
	t.Cleanup(func() { l.Close() })
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go func() {
				defer c.Close()
				said, _ := io.ReadAll(c)
				c.Write(said)
			}()
		}
	}()
	return l.Addr().String()
}

func TestGatewayKeepsTheOtherHalfOfAConnection(t *testing.T) {
	t.Parallel()
	g := startGateway(t, echo(t))
	said := []byte(strings.Repeat("half", 1<<20))
	c, err := net.Dial("tcp", g.addr)
	fine(t, err)
	defer c.Close()
	_, err = c.Write(said)
	fine(t, err)
	fine(t, c.(*net.TCPConn).CloseWrite())
	heard, err := io.ReadAll(c)
	fine(t, err)
	if string(heard) != string(said) {
		t.Fatalf("%d bytes came back of %d", len(heard), len(said))
	}
}

// In a rolling restart, the clients of the next member must be able to use the member that has just returned.
func TestGatewayRetriesEverySecondByDefault(t *testing.T) {
	t.Parallel()
	one, two := startServer(t, "etch"), startServer(t, "etch")
	g := startFrontend(t, "etch", gatewayReady, "gateway", "start", "--endpoints", one.Endpoint()+","+two.Endpoint())
	one.Stop(t, syscall.SIGTERM)
	for range 2 {
		g.ctl(t, "get", "k")
	}
	g.await(t, fmt.Sprintf(`"deactivated endpoint","address":"%s","interval":"1s"`, one.Endpoint()))
	one.Start(t)
	g.await(t, fmt.Sprintf(`"activated","address":"%s"`, one.Endpoint()))
}

func TestGatewayDoesNotLookIntoTLS(t *testing.T) {
	t.Parallel()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	fine(t, err)
	form := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "behind"}, DNSNames: []string{"behind"},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
	}
	der, err := x509.CreateCertificate(rand.Reader, form, form, &key.PublicKey, key)
	fine(t, err)
	cert := tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}
	l, err := tls.Listen("tcp", "127.0.0.1:0", &tls.Config{Certificates: []tls.Certificate{cert}})
	fine(t, err)
	defer l.Close()
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go func() { io.Copy(c, c); c.Close() }()
		}
	}()
	g := startGateway(t, "https://"+l.Addr().String())
	pool := x509.NewCertPool()
	leaf, err := x509.ParseCertificate(der)
	fine(t, err)
	pool.AddCert(leaf)
	c, err := tls.Dial("tcp", g.addr, &tls.Config{RootCAs: pool, ServerName: "behind"})
	fine(t, err)
	defer c.Close()
	_, err = c.Write([]byte("hello"))
	fine(t, err)
	heard := make([]byte, 5)
	if _, err := io.ReadFull(c, heard); err != nil || string(heard) != "hello" {
		t.Fatal(err, string(heard))
	}
}

// spoken is what a start that ends by itself prints, without its log and its
// program's name, and its exit status.
func spoken(t testing.TB, program string, words ...string) string {
	t.Helper()
	cmd := exec.Command(programs[program], words...)
	cmd.Dir = t.TempDir()
	ctx := time.AfterFunc(patience, func() { cmd.Process.Kill() })
	defer ctx.Stop()
	out, _ := cmd.CombinedOutput()
	var kept []string
	for _, line := range strings.Split(strings.TrimSpace(string(out)), "\n") {
		// etch has further flags, and retries sooner.
		line = strings.Replace(line, "failed endpoints (default 1s)", "failed endpoints (default 1m0s)", 1)
		if !strings.HasPrefix(line, "{\"level\"") && !strings.Contains(line, "--drain-timeout") && !strings.Contains(line, "--threads") {
			kept = append(kept, strings.ReplaceAll(line, "  etcd ", "  etch "))
		}
	}
	text := strings.ReplaceAll(strings.Join(kept, "\n"), "\"etcd gateway", "\"etch gateway")
	return fmt.Sprintf("%s\nexit %d", text, cmd.ProcessState.ExitCode())
}

func TestGatewayCommandLineBesideEtcds(t *testing.T) {
	t.Parallel()
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	fine(t, err)
	defer taken.Close()
	for _, words := range []string{
		"", "start --help", "start -h", "--help", "start --foo", "start --retry-delay x",
		"start --endpoints abc", "start --endpoints a:b:c", "start --endpoints=",
		"start --listen-addr abc", "start --listen-addr nosuch.invalid:1", "start --listen-addr :23790",
		"start --endpoints 127.0.0.1:23790", "start --endpoints localhost:23790 --listen-addr 127.0.0.1:23790",
		"start --endpoints nosuch.invalid:1", "start --listen-addr " + taken.Addr().String(),
	} {
		line := append([]string{"gateway"}, strings.Fields(words)...)
		if ours, theirs := spoken(t, "etch", line...), spoken(t, "etcd", line...); ours != theirs {
			t.Errorf("gateway %s:\netch: %s\netcd: %s", words, ours, theirs)
		}
	}
}

// Each idle connection costs the gateway little: 2,000 of them tell.
func TestGatewayIdleConnectionsAreSmall(t *testing.T) {
	g := startGateway(t, echo(t))
	resident := func() int {
		text, err := os.ReadFile(fmt.Sprintf("/proc/%d/smaps_rollup", g.cmd.Process.Pid))
		fine(t, err)
		var kib int
		for _, line := range strings.Split(string(text), "\n") {
			fmt.Sscanf(line, "Pss_Anon: %d kB", &kib)
		}
		return kib
	}
	const count = 2000
	before := resident()
	for range count {
		c, err := net.Dial("tcp", g.addr)
		fine(t, err)
		defer c.Close()
	}
	// The last one is answered after all others were taken.
	c, err := net.Dial("tcp", g.addr)
	fine(t, err)
	defer c.Close()
	fine(t, c.(*net.TCPConn).CloseWrite())
	_, err = io.ReadAll(c)
	fine(t, err)
	each := float64(resident()-before) / count
	t.Logf("%.2f KiB for each of %d idle connections", each, count)
	if each > 8 {
		t.Fatalf("%.2f KiB for each idle connection", each)
	}
}
