package packaging

// The examples of the guides for developers run as the pages show them. Each example follows the code with
// which connecting.md connects to a local server. crates/client/tests/it/manual.rs runs the Rust examples.

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"etch.test/interop/harness"
)

// guideChecks has a check for each guide with one example in each language. The example has a new server.
var guideChecks = map[string]func(*guideRun){
	"keys": func(g *guideRun) {
		g.start()
		g.awaitEnd("shop/cart/7: apples")
		g.awaitKeys("shop/", 0)
	},
	"transactions": func(g *guideRun) {
		for _, count := range []string{"1", "2"} {
			g.start()
			g.awaitEnd()
			g.awaitValue("shop/orders", count)
		}
	},
	"watches": checkWatchGuide,
	"leases": func(g *guideRun) {
		g.start()
		g.awaitValue("shop/workers/7", "ready")
		g.revokeLeaseOf("shop/workers/")
		g.awaitEnd("the lease is lost")
	},
	"locks": func(g *guideRun) {
		g.startBehindHolder("shop/locks/report", "shop/report")
		g.awaitEnd("written: ")
		g.awaitValue("shop/report", "done")
		g.awaitKeys("shop/locks/", 0)
	},
	"elections": func(g *guideRun) {
		g.startBehindHolder("shop/elections/mailer", "shop/mailer")
		g.awaitValue("shop/mailer", "worker-7")
		g.revokeLeaseOf("shop/elections/")
		g.awaitEnd("the lease is lost")
	},
	"service-discovery": func(g *guideRun) {
		service := harness.OK[endpoints.Manager](g.t)(endpoints.NewManager(g.client, "shop/services/cart"))
		harness.Fine(g.t, service.AddEndpoint(g.t.Context(), "shop/services/cart/1", endpoints.Endpoint{Addr: "cart-1:8080"}))
		g.start()
		g.awaitEnd("cart-1:8080", "cart-2:8080")
	},
}

// secureConnection connects to the secure cluster, and creates a user with a password.
var secureConnection = walk{parts: []string{
	"docs/getting-started/secure-cluster.md#start-a-cluster", "docs/developers/connecting.md#connect-to-the-secure-cluster",
}}

// hasExample reports whether a page of guideChecks has an example in a language. locks.md says why Python has none.
func hasExample(page, language string) bool {
	return guideChecks[page] != nil && (language == "go" || language == "python" && page != "locks")
}

func TestGuides(t *testing.T) {
	t.Parallel()
	goCommand := buildGoExamples(t)
	for language, prepare := range map[string]func(*testing.T) exampleCommand{
		"go": func(*testing.T) exampleCommand { return goCommand }, "python": writePythonExamples,
	} {
		t.Run(language, func(t *testing.T) {
			t.Parallel()
			command := prepare(t)
			for page, check := range guideChecks {
				if !hasExample(page, language) {
					continue
				}
				t.Run(page, func(t *testing.T) {
					t.Parallel()
					server, client := harness.Etch(t)
					check(&guideRun{t: t, server: server, client: client, command: command(page, fmt.Sprint(server.Port))})
				})
			}
			t.Run("secure", func(t *testing.T) {
				t.Parallel()
				checkSecureConnection(t, language, command)
			})
		})
	}
	t.Run("resolver", func(t *testing.T) {
		t.Parallel()
		server, client := harness.Etch(t)
		checkResolverGuide(&guideRun{t: t, server: server, client: client, command: goCommand("resolver", fmt.Sprint(server.Port))})
	})
	for _, client := range harness.PlusNightly(nil, javaClient, nodeClient) {
		t.Run(client.language, func(t *testing.T) {
			t.Parallel()
			client.check(t)
		})
	}
	for _, fault := range memberFaults() {
		t.Run(fault.name, func(t *testing.T) {
			t.Parallel()
			checkMemberFault(t, fault, goCommand)
		})
	}
}

// checkSecureConnection runs the example with the certificate alone, and in Go also with a right and a wrong password.
func checkSecureConnection(t *testing.T, language string, command exampleCommand) {
	s := harness.NewSite(t)
	harness.Fine(t, runCommands(t, s, secureConnection.commands(t)))
	logins := map[string]bool{"": false}
	if language == "go" {
		logins["SHOP_USER=shop-web SHOP_PASSWORD=secret"] = false
		logins["SHOP_USER=shop-web SHOP_PASSWORD=wrong"] = true
	}
	// The command has real paths. They are in a script, because Run would move those below /var into the workstation.
	harness.File(t, filepath.Join(s.Dir, "bin"), "example", "'"+strings.Join(command("secure", s.Port("2379")), "' '")+"'\n")
	for login, isRefused := range logins {
		printed, failed := s.Run(harness.Workstation, login+" bash example")
		if failed != isRefused || isRefused && !strings.Contains(printed, "authentication failed") {
			t.Errorf("with %q (failed: %t):\n%s", login, failed, printed)
		}
	}
}

// checkWatchGuide changes keys while the example watches, while it is disconnected, and before a compaction that it misses.
func checkWatchGuide(g *guideRun) {
	t, ctx := g.t, g.t.Context()
	watchedKey := regexp.MustCompile(`shop/config/(\w)`)
	// replace puts one key in the place of another.
	replace := func(old, name string) int64 {
		harness.OK[*clientv3.DeleteResponse](t)(g.client.Delete(ctx, "shop/config/"+old))
		return harness.OK[*clientv3.PutResponse](t)(g.client.Put(ctx, "shop/config/"+name, "1")).Header.Revision
	}
	awaitCopy := func(name string) {
		harness.Until(t, "the copy has only "+name, func() error {
			lines := strings.Split(strings.TrimSpace(g.output.String()), "\n")
			if keys := watchedKey.FindAllStringSubmatch(lines[len(lines)-1], -1); len(keys) != 1 || keys[0][1] != name {
				return fmt.Errorf("the example has printed:\n%s", g.output)
			}
			return nil
		})
	}
	replace("none", "a")
	g.start()
	awaitCopy("a")
	replace("a", "b")
	awaitCopy("b")
	g.whileDisconnected(func() { replace("b", "c") })
	awaitCopy("c")
	g.whileDisconnected(func() { harness.OK[*clientv3.CompactResponse](t)(g.client.Compact(ctx, replace("c", "d"))) })
	awaitCopy("d")
}

// resolverCalls follows the example of a resolver. It calls the service, and prints which instance has answered.
const resolverCalls = `for ; ctx.Err() == nil; time.Sleep(20 * time.Millisecond) {
	var instance peer.Peer
	if _, err := healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{}, grpc.Peer(&instance)); err == nil {
		fmt.Println(instance.Addr)
	}
}
`

// checkResolverGuide replaces the only instance of a service while the example watches, and before a compaction that it
// misses. The replaced instances keep running, so only the list can lead the calls away from them.
func checkResolverGuide(g *guideRun) {
	t, ctx := g.t, g.t.Context()
	const service = "shop/services/cart"
	var address string
	replaceInstance := func() {
		listener := harness.OK[net.Listener](t)(net.Listen("tcp", "127.0.0.1:0"))
		instance := grpc.NewServer()
		healthpb.RegisterHealthServer(instance, health.NewServer())
		go instance.Serve(listener)
		t.Cleanup(instance.Stop)
		address = listener.Addr().String()
		harness.OK[*clientv3.DeleteResponse](t)(g.client.Delete(ctx, service+"/", clientv3.WithPrefix()))
		manager := harness.OK[endpoints.Manager](t)(endpoints.NewManager(g.client, service))
		harness.Fine(t, manager.AddEndpoint(ctx, service+"/"+address, endpoints.Endpoint{Addr: address}))
	}
	awaitCalls := func() {
		harness.Until(t, "all calls go to "+address, func() error {
			if output := g.output.String(); !strings.HasSuffix(output, strings.Repeat(address+"\n", 5)) {
				return fmt.Errorf("the last calls went to:\n%s", output[max(0, len(output)-100):])
			}
			return nil
		})
	}
	replaceInstance()
	g.start()
	awaitCalls()
	replaceInstance()
	awaitCalls()
	g.whileDisconnected(func() {
		replaceInstance()
		harness.OK[*clientv3.CompactResponse](t)(g.client.Compact(ctx, g.get(service).Header.Revision))
	})
	awaitCalls()
}

// guideExamples returns the code of the guides in one language by page. connecting.md has "local" and "secure".
// service-discovery.md also has "resolver" in Go. "secure-PAGE" is the example of a page after the connection to the secure cluster.
func guideExamples(t *testing.T, language string) map[string]string {
	block := regexp.MustCompile("(?ms)^```" + language + "\n(.*?)^```$")
	examples := map[string]string{}
	for _, path := range harness.OK[[]string](t)(filepath.Glob(filepath.Join(harness.Repository, "docs/developers/*.md"))) {
		page := strings.TrimSuffix(filepath.Base(path), ".md")
		var names []string
		if page == "connecting" {
			names = []string{"local", "secure"}
		} else if page == "service-discovery" && language == "go" {
			names = []string{page, "resolver"}
		} else if hasExample(page, language) {
			names = []string{page}
		}
		blocks := block.FindAllStringSubmatch(string(harness.OK[[]byte](t)(os.ReadFile(path))), -1)
		if len(blocks) != len(names) {
			t.Fatalf("%s has %d examples in %s, but %d checks", path, len(blocks), language, len(names))
		}
		for i, name := range names {
			examples[name] = strings.ReplaceAll(blocks[i][1], "10.0.0.", "127.0.0.")
		}
	}
	for page := range guideChecks {
		if hasExample(page, language) {
			examples["secure-"+page] = examples["secure"] + examples[page]
		}
	}
	return examples
}

// exampleCommand returns the command line that runs an example with this port in place of 2379. After its own code,
// each example reads a key, which shows that its client works. The variable GUIDE_ROOT is a prefix for all keys.
type exampleCommand func(name, port string) []string

const goExamplesProgram = `package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
)

func main() {
	if err := run(context.Background(), os.Args[1], os.Args[2]); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, name, port string) error {
%s
	switch name {
%s
	}
	return fmt.Errorf("no example %%s", name)
}
`

// buildGoExamples builds one program with all examples, against the client of this module.
func buildGoExamples(t *testing.T) exampleCommand {
	examples := guideExamples(t, "go")
	examples["resolver"] += resolverCalls
	var cases strings.Builder
	for name, code := range examples {
		fmt.Fprintf(&cases, "case %q:\n%s_, readErr := cli.Get(ctx, \"shop/greeting\")\nreturn readErr\n", name, code)
	}
	source := strings.ReplaceAll(fmt.Sprintf(goExamplesProgram, examples["local"], &cases), `:2379"`, `:"+port`)
	source = strings.ReplaceAll(source, `"shop/`, `os.Getenv("GUIDE_ROOT")+"shop/`)
	program := filepath.Join(t.TempDir(), "examples")
	harness.Fine(t, os.WriteFile(program+".go", []byte(source), 0o644))
	if output, err := exec.Command("go", "build", "-ldflags=-s -w", "-o", program, program+".go").CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s\n%s", err, output, source)
	}
	return func(name, port string) []string { return []string{program, name, port} }
}

// pythonPrelude also replaces pyetcd's random choice of its first endpoint with the lowest address.
const pythonPrelude = `import os, random, sys
random.choice = min
root = os.getenv("GUIDE_ROOT", "")
`

func writePythonExamples(t *testing.T) exampleCommand {
	python := harness.Installed(t, "python-with-pyetcd")
	dir, examples, key := t.TempDir(), guideExamples(t, "python"), regexp.MustCompile(`f?"shop/`)
	for name, code := range examples {
		source := pythonPrelude + examples["local"] + key.ReplaceAllString(code, `f"{root}shop/`) + "client.get('shop/greeting')\n"
		harness.Fine(t, os.WriteFile(filepath.Join(dir, name), []byte(strings.ReplaceAll(source, "2379", "int(sys.argv[1])")), 0o644))
	}
	return func(name, port string) []string { return []string{python, "-u", filepath.Join(dir, name), port} }
}

// guideRun is one example with its server, and another client of that server.
type guideRun struct {
	t       *testing.T
	server  *harness.Server
	client  *clientv3.Client
	command []string
	process *exec.Cmd
	output  *harness.Log
	ended   chan error
}

func (g *guideRun) start() {
	process, ended := exec.CommandContext(g.t.Context(), g.command[0], g.command[1:]...), make(chan error, 1)
	output, errors := &harness.Log{}, &harness.Log{}
	process.Stdout, process.Stderr = output, errors
	harness.Fine(g.t, process.Start())
	go func() { ended <- process.Wait() }()
	g.t.Cleanup(func() { g.t.Logf("%s has printed:\n%s%s", g.command, output, errors) })
	g.process, g.output, g.ended = process, output, ended
}

// whileDisconnected makes a change that the example cannot see until it has connected again.
func (g *guideRun) whileDisconnected(change func()) {
	harness.Fine(g.t, g.process.Process.Signal(syscall.SIGSTOP))
	g.server.Restart(g.t, syscall.SIGKILL)
	g.client = harness.NewClient(g.t, g.server)
	change()
	harness.Fine(g.t, g.process.Process.Signal(syscall.SIGCONT))
}

// startBehindHolder starts the example while another client has the lock or leads, and then makes way for the example.
// The example must not have written its result by then.
func (g *guideRun) startBehindHolder(name, result string) {
	session := harness.OK[*concurrency.Session](g.t)(concurrency.NewSession(g.client))
	harness.Fine(g.t, concurrency.NewMutex(session, name).Lock(g.t.Context()))
	g.start()
	g.awaitKeys(name+"/", 2)
	if len(g.get(result).Kvs) > 0 {
		g.t.Errorf("the example has written %s without waiting", result)
	}
	harness.Fine(g.t, session.Close())
}

// awaitEnd waits until the example has succeeded, and checks that it has printed these texts.
func (g *guideRun) awaitEnd(texts ...string) {
	harness.Until(g.t, "the example ends", func() error {
		if len(g.ended) == 0 {
			return fmt.Errorf("%s still runs", g.command)
		}
		return nil
	})
	harness.Fine(g.t, <-g.ended)
	for _, text := range texts {
		if !strings.Contains(g.output.String(), text) {
			g.t.Errorf("the example has not printed %q", text)
		}
	}
}

func (g *guideRun) get(key string, options ...clientv3.OpOption) *clientv3.GetResponse {
	return harness.OK[*clientv3.GetResponse](g.t)(g.client.Get(g.t.Context(), key, options...))
}

func (g *guideRun) awaitKeys(prefix string, count int) {
	harness.Until(g.t, fmt.Sprintf("%s has %d keys", prefix, count), func() error {
		if found := g.get(prefix, clientv3.WithPrefix()).Kvs; len(found) != count {
			return fmt.Errorf("found %v", found)
		}
		return nil
	})
}

func (g *guideRun) awaitValue(key, value string) {
	harness.Until(g.t, key+" is "+value, func() error {
		if found := g.get(key).Kvs; len(found) == 0 || string(found[0].Value) != value {
			return fmt.Errorf("found %v", found)
		}
		return nil
	})
}

// revokeLeaseOf revokes the lease of the only key with this prefix.
func (g *guideRun) revokeLeaseOf(prefix string) {
	g.awaitKeys(prefix, 1)
	lease := clientv3.LeaseID(g.get(prefix, clientv3.WithPrefix()).Kvs[0].Lease)
	harness.OK[*clientv3.LeaseRevokeResponse](g.t)(g.client.Revoke(g.t.Context(), lease))
}
