package tools

// Who fills the store, and who keeps it busy: etchctl beside an etch, an etcd and a proxy. What the commands print is in
// the manual (docs/operators/usage.md).

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	epb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"

	"etch.test/interop/harness"
)

type keyUsage struct {
	Keys      uint64 `json:"keys"`
	LiveBytes uint64 `json:"live_bytes"`
	Versions  uint64 `json:"versions"`
}

// usage is the groups of a prefix.
func usage(t testing.TB, endpoint string, words ...string) map[string]keyUsage {
	t.Helper()
	out, fine := harness.Etchctl(t, endpoint, append([]string{"usage", "-w", "json"}, words...)...)
	var answer struct {
		Groups []struct {
			Prefix []byte   `json:"prefix"`
			Usage  keyUsage `json:"usage"`
		} `json:"groups"`
	}
	_, body, _ := strings.Cut(out, "{")
	if err := json.Unmarshal([]byte("{"+body), &answer); !fine || err != nil {
		t.Fatalf("%s %v", out, err)
	}
	groups := map[string]keyUsage{}
	for _, g := range answer.Groups {
		groups[string(g.Prefix)] = g.Usage
	}
	return groups
}

// TestUsageBesideEtcd: an etcd is counted by reading all of its keys, and what both can tell is the same.
func TestUsageBesideEtcd(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	for i := range 30 {
		kind := []string{"pods", "leases", "events"}[i%3]
		p.Both(t, func(s *harness.Side) string {
			out, _ := harness.Etchctl(t, s.Endpoint(), "put", fmt.Sprintf("/registry/%s/ns/%d", kind, i%17), strings.Repeat("x", i*10))
			return out
		})
	}
	for _, words := range [][]string{{}, {"/registry/"}, {"/registry/pods/", "--depth=2"}, {"/registry/", "--sort=keys", "--limit=1"}} {
		theirs, ours := usage(t, p.A.Endpoint(), words...), usage(t, p.B.Endpoint(), words...)
		if len(ours) == 0 || len(ours) != len(theirs) {
			t.Errorf("%v: %v and %v", words, theirs, ours)
		}
		for prefix, usage := range ours {
			if usage.Versions = 0; usage != theirs[prefix] {
				t.Errorf("%v: %s takes %v of an etcd and %v of an etch", words, prefix, theirs[prefix], usage)
			}
		}
	}
	if out, fine := harness.Etchctl(t, p.A.Endpoint(), "top", "--once"); fine || !strings.Contains(out, "grpc_server_handled_total") {
		t.Errorf("an etcd has no counts of requests: %s", out)
	}
}

// TestTopAndUsageAskForPermission: who may read a prefix sees what it takes; only administrators see who uses the store.
func TestTopAndUsageAskForPermission(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch", "--bcrypt-cost=4")
	for _, line := range []string{
		"put shop/cart apples", "put secret x", "user add root:r", "user grant-role root root", "role add shop",
		"role grant-permission shop readwrite shop/ --prefix", "user add ann:a", "user grant-role ann shop", "auth enable",
	} {
		if out, fine := harness.Etchctl(t, s.Endpoint(), strings.Fields(line)...); !fine {
			t.Fatal(out)
		}
	}
	for _, c := range []struct {
		line string
		may  bool
	}{
		{"--user=ann:a usage shop/", true}, {"--user=ann:a usage", false}, {"--user=ann:a top --interval=0", false},
		{"usage", false}, {"top --interval=0", false}, {"--user=root:r usage", true}, {"--user=root:r top --interval=0", true},
	} {
		if out, fine := harness.Etchctl(t, s.Endpoint(), strings.Fields(c.line)...); fine != c.may {
			t.Errorf("%s: %s", c.line, out)
		}
	}
	out, _ := harness.Etchctl(t, s.Endpoint(), "--user=root:r", "top", "--interval=0", "--by=user")
	if !strings.Contains(out, "ann") || !strings.Contains(out, "root") {
		t.Errorf("no users: %s", out)
	}
}

// TestUsageThroughProxy: a proxy passes the questions on, and with a namespace shows that alone.
func TestUsageThroughProxy(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	for _, key := range []string{"ns/a/1", "ns/b/1", "other/1"} {
		harness.Etchctl(t, s.Endpoint(), "put", key, "x")
	}
	whole := harness.StartGrpcProxy(t, "--endpoints="+s.Endpoint())
	if groups := usage(t, whole.Addr, "--depth=1"); len(groups) != 2 || groups["ns/"].Keys != 2 {
		t.Errorf("%v", groups)
	}
	if out, fine := harness.Etchctl(t, whole.Addr, "top", "--interval=0"); !fine || !strings.Contains(out, "127.0.0.1") {
		t.Errorf("%s", out)
	}
	part := harness.StartGrpcProxy(t, "--endpoints="+s.Endpoint(), "--namespace=ns/")
	if groups := usage(t, part.Addr, "--depth=1"); len(groups) != 2 || groups["a/"].Keys != 1 {
		t.Errorf("%v", groups)
	}
	if out, fine := harness.Etchctl(t, part.Addr, "top", "--interval=0"); fine {
		t.Errorf("a namespace shows who uses all keys: %s", out)
	}
}

// TestTopThroughProxies: a proxy before several members shows the rates of one of them. Where one of the two is an etcd,
// the answer says what is missing.
func TestTopThroughProxies(t *testing.T) {
	t.Parallel()
	var endpoints []string
	for _, s := range harness.RunCluster(t, []string{"etch", "etch"}).Members {
		endpoints = append(endpoints, s.Endpoint())
	}
	p := harness.StartGrpcProxy(t, "--endpoints="+strings.Join(endpoints, ","))
	ctx, cancel := context.WithCancel(harness.Timeout())
	ended := make(chan struct{})
	c := p.Client(t)
	harness.OK[*clientv3.PutResponse](t)(c.Put(ctx, "shop/carts/1", "x"))
	go func() {
		defer close(ended)
		for ctx.Err() == nil {
			c.Put(ctx, "shop/carts/1", "x")
		}
	}()
	out, fine := harness.Etchctl(t, p.Addr, "top", "--once", "--interval=2s")
	cancel()
	<-ended
	if !fine || !strings.Contains(out, "shop/carts/") || strings.Contains(out, "left out") {
		t.Errorf("no rates of one member: %s", out)
	}

	etcd := harness.StartServer(t, "etcd")
	theirs := harness.StartFrontend(t, "etcd", harness.ProxyReady, "grpc-proxy", "start", "--endpoints="+endpoints[0])
	for _, address := range []string{harness.StartGrpcProxy(t, "--endpoints="+etcd.Endpoint()).Addr, theirs.Addr} {
		if out, fine := harness.Etchctl(t, address, "top", "--once"); fine || !strings.Contains(out, "grpc_server_handled_total") {
			t.Errorf("nothing is missing: %s", out)
		}
	}
}

// TestTopWithoutCounts: a server that counts no requests says so, instead of showing zeros.
func TestTopWithoutCounts(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch", "--usage-depth=0")
	if out, fine := harness.Etchctl(t, s.Endpoint(), "top", "--once"); fine || !strings.Contains(out, "does not count requests") {
		t.Errorf("%s", out)
	}
	harness.Etchctl(t, s.Endpoint(), "put", "shop/carts/1", "x")
	if groups := usage(t, s.Endpoint()); groups["shop/carts/"].Keys != 1 {
		t.Errorf("space is told without it: %v", groups)
	}
}

// TestCountsByTheFlags: the tables of the console and of etchctl have the prefixes that the server's flags make.
func TestCountsByTheFlags(t *testing.T) {
	t.Parallel()
	console := fmt.Sprintf("http://127.0.0.1:%d", harness.FreePort(t))
	s, c := harness.Etch(t, "--listen-console-urls="+console, "--usage-depth=1", "--usage-separators=:")
	for _, key := range []string{"shop:carts:1", "shop:carts:2", "shop:users:1", "jobs:1/2/3"} {
		harness.OK[*clientv3.PutResponse](t)(c.Put(harness.Timeout(), key, "x"))
	}
	ask := func(path string, answer any) {
		t.Helper()
		got := harness.OK[*http.Response](t)(http.Get(console + path))
		defer got.Body.Close()
		harness.Fine(t, json.NewDecoder(got.Body).Decode(answer))
	}
	var largest struct {
		Levels [][]struct {
			Prefix []byte
			Keys   uint64
		}
	}
	var busiest struct {
		Prefixes []struct {
			Name   []byte
			Writes uint64
		}
	}
	ask("/api/usage", &largest)
	ask("/api/top", &busiest)
	keys, writes := map[string]uint64{}, map[string]uint64{}
	for _, row := range slices.Concat(largest.Levels...) {
		keys[string(row.Prefix)] = row.Keys
	}
	for _, row := range busiest.Prefixes {
		writes[string(row.Name)] = row.Writes
	}
	want := map[string]uint64{"shop:": 3, "jobs:": 1}
	if !maps.Equal(keys, want) || !maps.Equal(writes, want) {
		t.Errorf("keys %v and writes %v, not %v", keys, writes, want)
	}
	counted := func(words ...string) map[string]uint64 {
		keys := map[string]uint64{}
		for prefix, usage := range usage(t, s.Endpoint(), words...) {
			keys[prefix] = usage.Keys
		}
		return keys
	}
	if got := counted(); !maps.Equal(got, want) {
		t.Errorf("etchctl usage tells %v, not %v", got, want)
	}
	if got := counted("--separators=/", "--depth=2"); got["jobs:1/2/"] != 1 {
		t.Errorf("etchctl usage has its own flags, and tells %v", got)
	}
}

// TestWaitersAreWatchers: who waits for a lock or to lead takes a place of a limit on watchers, and who need not wait none.
func TestWaitersAreWatchers(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "limits.yaml")
	harness.Fine(t, os.WriteFile(file, []byte("limits: [{prefix: queue/, watchers: 1}]"), 0o600))
	_, c := harness.Etch(t, "--limits-file="+file)
	ctx := harness.Timeout()
	locks, elections := lpb.NewLockClient(c.ActiveConnection()), epb.NewElectionClient(c.ActiveConnection())
	lock := func() (*lpb.LockResponse, error) { return locks.Lock(ctx, &lpb.LockRequest{Name: []byte("queue")}) }
	held := harness.OK[*lpb.LockResponse](t)(lock())
	granted := make(chan error, 1)
	go func() {
		_, err := lock()
		granted <- err
	}()
	const full = `the limit "prefix queue/" allows 1 watchers`
	watch := func() error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		first := harness.Next(t, c.Watch(ctx, "queue/", clientv3.WithPrefix(), clientv3.WithCreatedNotify()))
		return first.Err()
	}
	queued := func(want int64) func() bool {
		return func() bool {
			return harness.OK[*clientv3.GetResponse](t)(c.Get(ctx, "queue/", clientv3.WithPrefix())).Count == want
		}
	}
	harness.Until(t, "somebody waits", harness.Holds(queued(2)))
	_, err := lock()
	harness.Limited(t, err, full)
	_, err = elections.Campaign(ctx, &epb.CampaignRequest{Name: []byte("queue")})
	harness.Limited(t, err, full)
	if err := watch(); err == nil || !strings.Contains(err.Error(), full) {
		t.Errorf("there is room for a watcher beside the one who waits: %v", err)
	}
	harness.Until(t, "who was refused has left the queue", harness.Holds(queued(2)))
	harness.OK[*lpb.UnlockResponse](t)(locks.Unlock(ctx, &lpb.UnlockRequest{Key: held.Key}))
	harness.Fine(t, <-granted)
	harness.Fine(t, watch())
}
