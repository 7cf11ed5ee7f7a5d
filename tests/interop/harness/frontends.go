package harness

// Gateways, gRPC proxies and load balancers in front of servers.

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// Front is a gateway, a gRPC proxy or a replica.
type Front struct {
	*Server
	ReadyLine string
}

func (f Front) Start(t testing.TB) {
	f.Launch(t)
	Logs(t, f.Log, f.ReadyLine)
}

// BalancerFile writes a configuration file. In config, LISTEN stands for the balancer's address and DIR for its directory.
func BalancerFile(t testing.TB, config, address string) string {
	dir := t.TempDir()
	path := filepath.Join(dir, "config")
	Fine(t, os.WriteFile(path, []byte(strings.NewReplacer("LISTEN", address, "DIR", dir).Replace(config)), 0o600))
	return path
}

func NginxConfig(backends []string) string {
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

const GatewayReady = "ready to proxy client requests"

// Frontend is a proxy process: `gateway` or `grpc-proxy`.
type Frontend struct {
	Cmd  *exec.Cmd
	Log  *Log
	Addr string
}

// StartFrontend runs `<program> <words...>` until the test ends; it listens on
// a free port, and ready is the line that says so.
func StartFrontend(t testing.TB, program, ready string, words ...string) *Frontend {
	t.Helper()
	f := &Frontend{Log: &Log{Waits: map[string]chan struct{}{}}}
	f.Addr = fmt.Sprintf("127.0.0.1:%d", FreePort(t))
	f.Cmd = exec.Command(Programs[program], append(words, "--listen-addr", f.Addr)...)
	f.Cmd.Dir = t.TempDir()
	f.Cmd.Env = append(f.Cmd.Environ(), threadsEnv(program)...)
	f.Cmd.Stdout, f.Cmd.Stderr = f.Log, f.Log
	Fine(t, f.Cmd.Start())
	t.Cleanup(func() {
		f.Cmd.Process.Kill()
		f.Cmd.Wait()
	})
	f.Await(t, ready)
	return f
}

func StartGateway(t testing.TB, endpoints ...string) *Frontend {
	t.Helper()
	return StartFrontend(t, "etch", GatewayReady,
		"gateway", "start", "--endpoints", strings.Join(endpoints, ","), "--retry-delay", "100ms")
}

func (f *Frontend) Await(t testing.TB, line string) {
	t.Helper()
	Logs(t, f.Log, line)
}

func (f *Frontend) Client(t testing.TB) *clientv3.Client {
	t.Helper()
	return OpenClient(t, clientv3.Config{
		Endpoints: []string{f.Addr}, DialTimeout: Patience, Logger: zap.NewNop(),
	})
}

func (f *Frontend) Ctl(t testing.TB, words ...string) string {
	t.Helper()
	limits := []string{"--dial-timeout", Patience.String(), "--command-timeout", Patience.String()}
	cmd := exec.Command(Programs["etcdctl"], slices.Concat([]string{"--endpoints", f.Addr}, limits, words)...)
	cmd.Env = []string{"PATH=" + os.Getenv("PATH")}
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("etcdctl %v: %v\n%s", words, err, out)
	}
	return string(out)
}

// Spoken is what a start that ends by itself prints, without its log and its
// program's name, and its exit status.
func Spoken(t testing.TB, program string, words ...string) string {
	t.Helper()
	cmd := exec.Command(Programs[program], words...)
	cmd.Dir = t.TempDir()
	ctx := time.AfterFunc(Patience, func() { cmd.Process.Kill() })
	defer ctx.Stop()
	out, _ := cmd.CombinedOutput()
	var kept []string
	for line := range strings.SplitSeq(strings.TrimSpace(string(out)), "\n") {
		// etch has further flags, and retries sooner.
		line = strings.Replace(line, "failed endpoints (default 1s)", "failed endpoints (default 1m0s)", 1)
		if !strings.HasPrefix(line, "{\"level\"") && !strings.Contains(line, "--drain-timeout") && !strings.Contains(line, "--threads") {
			kept = append(kept, strings.ReplaceAll(line, "  etcd ", "  etch "))
		}
	}
	text := strings.ReplaceAll(strings.Join(kept, "\n"), "\"etcd gateway", "\"etch gateway")
	return fmt.Sprintf("%s\nexit %d", text, cmd.ProcessState.ExitCode())
}

const ProxyReady = "started gRPC proxy"

func StartGrpcProxy(t testing.TB, flags ...string) *Frontend {
	t.Helper()
	return StartFrontend(t, "etch", ProxyReady, append([]string{"grpc-proxy", "start"}, flags...)...)
}
