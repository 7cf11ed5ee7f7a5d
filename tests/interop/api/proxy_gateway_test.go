package api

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
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

func TestGatewayCarriesClients(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etch", "etcd"} {
		t.Run(program, func(t *testing.T) {
			s := harness.StartServer(t, program)
			g := harness.StartGateway(t, "http://"+s.Endpoint())
			if out := g.Ctl(t, "put", "k", "v"); out != "OK\n" {
				t.Fatal(out)
			}
			if out := g.Ctl(t, "get", "k"); out != "k\nv\n" {
				t.Fatal(out)
			}
			c := g.Client(t)
			ctx, cancel := context.WithTimeout(context.Background(), harness.Patience)
			defer cancel()
			w := c.Watch(ctx, "big", clientv3.WithCreatedNotify())
			harness.Next(t, w)
			value := strings.Repeat("x", 1<<20)
			harness.OK[*clientv3.PutResponse](t)(c.Put(ctx, "big", value))
			if events := collect(t, w, 1); string(events[0].Kv.Value) != value {
				t.Fatal("the value came out changed")
			}
			got := harness.OK[*clientv3.GetResponse](t)(c.Get(ctx, "big"))
			if string(got.Kvs[0].Value) != value {
				t.Fatal("the value came out changed")
			}
		})
	}
}

func TestGatewayGoesOnWithTheEndpointsThatAreLeft(t *testing.T) {
	t.Parallel()
	one, two := harness.StartServer(t, "etch"), harness.StartServer(t, "etcd")
	g := harness.StartGateway(t, one.Endpoint(), two.Endpoint())
	reach := func(n int) {
		for range n {
			g.Ctl(t, "get", "k")
		}
	}
	reach(4)
	one.Stop(t, syscall.SIGKILL)
	reach(4)
	g.Await(t, fmt.Sprintf("\"deactivated endpoint\",\"address\":\"%s\",\"interval\":\"100ms\",\"error\":\"dial tcp %[1]s: connect: connection refused\"", one.Endpoint()))
	g.Await(t, "failed to activate endpoint (stay inactive for another interval)")
	one.Start(t)
	g.Await(t, fmt.Sprintf("\"activated\",\"address\":\"%s\"", one.Endpoint()))
	two.Stop(t, syscall.SIGKILL)
	reach(4)
}

// After a rolling restart every endpoint has failed once. etcd's gateway then refuses all clients until its next retry.
func TestGatewayTriesInactiveEndpointsWhenNoneIsLeft(t *testing.T) {
	t.Parallel()
	endpoints := []string{fmt.Sprint("127.0.0.1:", harness.FreePort(t)), fmt.Sprint("127.0.0.1:", harness.FreePort(t))}
	g := harness.StartFrontend(t, "etch", harness.GatewayReady, "gateway", "start", "--endpoints", strings.Join(endpoints, ","), "--retry-delay", "1h")
	greeting := func() string {
		c := harness.OK[net.Conn](t)(net.Dial("tcp", g.Addr))
		defer c.Close()
		c.SetDeadline(time.Now().Add(harness.Patience))
		said, _ := io.ReadAll(c)
		return string(said)
	}
	if said := greeting(); said != "" {
		t.Fatalf("no endpoint runs, and the client got %q", said)
	}
	for _, endpoint := range endpoints {
		l := harness.OK[net.Listener](t)(net.Listen("tcp", endpoint))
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
		g.Await(t, fmt.Sprintf("\"activated\",\"address\":\"%s\"", endpoint))
	}
}

// echo answers each connection with what it was sent once the sender is done.
func echo(t testing.TB) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	harness.Fine(t, err)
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
	g := harness.StartGateway(t, echo(t))
	said := []byte(strings.Repeat("half", 1<<20))
	c, err := net.Dial("tcp", g.Addr)
	harness.Fine(t, err)
	defer c.Close()
	_, err = c.Write(said)
	harness.Fine(t, err)
	harness.Fine(t, c.(*net.TCPConn).CloseWrite())
	heard, err := io.ReadAll(c)
	harness.Fine(t, err)
	if string(heard) != string(said) {
		t.Fatalf("%d bytes came back of %d", len(heard), len(said))
	}
}

// In a rolling restart, the clients of the next member must be able to use the member that has just returned.
func TestGatewayRetriesEverySecondByDefault(t *testing.T) {
	t.Parallel()
	one, two := harness.StartServer(t, "etch"), harness.StartServer(t, "etch")
	g := harness.StartFrontend(t, "etch", harness.GatewayReady, "gateway", "start", "--endpoints", one.Endpoint()+","+two.Endpoint())
	one.Stop(t, syscall.SIGTERM)
	for range 2 {
		g.Ctl(t, "get", "k")
	}
	g.Await(t, fmt.Sprintf(`"deactivated endpoint","address":"%s","interval":"1s"`, one.Endpoint()))
	one.Start(t)
	g.Await(t, fmt.Sprintf(`"activated","address":"%s"`, one.Endpoint()))
}

func TestGatewayDoesNotLookIntoTLS(t *testing.T) {
	t.Parallel()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	harness.Fine(t, err)
	form := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "behind"}, DNSNames: []string{"behind"},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
	}
	der, err := x509.CreateCertificate(rand.Reader, form, form, &key.PublicKey, key)
	harness.Fine(t, err)
	cert := tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}
	l, err := tls.Listen("tcp", "127.0.0.1:0", &tls.Config{Certificates: []tls.Certificate{cert}})
	harness.Fine(t, err)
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
	g := harness.StartGateway(t, "https://"+l.Addr().String())
	pool := x509.NewCertPool()
	leaf, err := x509.ParseCertificate(der)
	harness.Fine(t, err)
	pool.AddCert(leaf)
	c, err := tls.Dial("tcp", g.Addr, &tls.Config{RootCAs: pool, ServerName: "behind"})
	harness.Fine(t, err)
	defer c.Close()
	_, err = c.Write([]byte("hello"))
	harness.Fine(t, err)
	heard := make([]byte, 5)
	if _, err := io.ReadFull(c, heard); err != nil || string(heard) != "hello" {
		t.Fatal(err, string(heard))
	}
}

func TestGatewayCommandLineBesideEtcds(t *testing.T) {
	t.Parallel()
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	harness.Fine(t, err)
	defer taken.Close()
	for _, words := range []string{
		"", "start --help", "start -h", "--help", "start --foo", "start --retry-delay x",
		"start --endpoints abc", "start --endpoints a:b:c", "start --endpoints=",
		"start --listen-addr abc", "start --listen-addr nosuch.invalid:1", "start --listen-addr :23790",
		"start --endpoints 127.0.0.1:23790", "start --endpoints localhost:23790 --listen-addr 127.0.0.1:23790",
		"start --endpoints nosuch.invalid:1", "start --listen-addr " + taken.Addr().String(),
	} {
		line := append([]string{"gateway"}, strings.Fields(words)...)
		if ours, theirs := harness.Spoken(t, "etch", line...), harness.Spoken(t, "etcd", line...); ours != theirs {
			t.Errorf("gateway %s:\netch: %s\netcd: %s", words, ours, theirs)
		}
	}
}

// Each idle connection costs the gateway little: 2,000 of them tell.
func TestGatewayIdleConnectionsAreSmall(t *testing.T) {
	g := harness.StartGateway(t, echo(t))
	resident := func() int {
		text, err := os.ReadFile(fmt.Sprintf("/proc/%d/smaps_rollup", g.Cmd.Process.Pid))
		harness.Fine(t, err)
		var kib int
		for line := range strings.SplitSeq(string(text), "\n") {
			fmt.Sscanf(line, "Pss_Anon: %d kB", &kib)
		}
		return kib
	}
	const count = 2000
	before := resident()
	for range count {
		c, err := net.Dial("tcp", g.Addr)
		harness.Fine(t, err)
		defer c.Close()
	}
	// The last one is answered after all others were taken.
	c, err := net.Dial("tcp", g.Addr)
	harness.Fine(t, err)
	defer c.Close()
	harness.Fine(t, c.(*net.TCPConn).CloseWrite())
	_, err = io.ReadAll(c)
	harness.Fine(t, err)
	each := float64(resident()-before) / count
	t.Logf("%.2f KiB for each of %d idle connections", each, count)
	if each > 8 {
		t.Fatalf("%.2f KiB for each idle connection", each)
	}
}
