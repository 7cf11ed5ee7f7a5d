package api

// What clients see of etch's limits for clients and of its memory ceiling. etcd has neither.

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	epb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"

	"etch.test/interop/harness"
)

// TestLimits has clients use up what a file allows them: they are told which limit it was, they do not ask again by
// themselves, and what keeps the store healthy passes all the same.
func TestLimits(t *testing.T) {
	t.Parallel()
	file, access := filepath.Join(t.TempDir(), "limits.yaml"), filepath.Join(t.TempDir(), "access.log")
	write := func(text string) { harness.Fine(t, os.WriteFile(file, []byte(text), 0o600)) }
	// One request, and the next after a day.
	write("limits:\n- {name: slow, user: slow, requests-per-second: 1, bytes-per-second: 1}\n" +
		"- {prefix: watched/, watchers: 1}\n- {prefix: large/, large-ranges: 0}\n- {prefix: big/, large-ranges: 1}\n" +
		"- {prefix: full/, stored-bytes: 1000}\n")
	s, admin := harness.Etch(t, "--bcrypt-cost=4", "--limits-file="+file, "--access-log="+access)
	ctx := harness.Timeout()
	for _, user := range []string{"root", "slow"} {
		harness.OK[*clientv3.AuthUserAddResponse](t)(admin.UserAdd(ctx, user, user))
		harness.OK[*clientv3.AuthUserGrantRoleResponse](t)(admin.UserGrantRole(ctx, user, "root"))
	}
	harness.OK[*clientv3.AuthEnableResponse](t)(admin.AuthEnable(ctx))
	as := func(user string) clientv3.Config {
		return clientv3.Config{Endpoints: []string{s.Endpoint()}, DialTimeout: harness.Patience, Username: user, Password: user}
	}
	c := harness.OK[*clientv3.Client](t)(clientv3.New(as("root")))
	defer c.Close()
	slow := harness.OK[*clientv3.Client](t)(clientv3.New(as("slow")))
	defer slow.Close()
	harness.OK[*clientv3.PutResponse](t)(slow.Put(ctx, "slow/1", strings.Repeat("x", 100_000)))
	_, err := slow.Put(ctx, "slow/2", "x")
	harness.Limited(t, err, `the limit "slow" allows 1 `)
	_, err = slow.Get(ctx, "slow/2")
	harness.Limited(t, err, `the limit "slow" allows 1 `)
	kube := harness.OK[*kubernetes.Client](t)(kubernetes.New(as("slow")))
	defer kube.Close()
	_, err = kube.Kubernetes.Get(ctx, "slow/3", kubernetes.GetOptions{})
	harness.Limited(t, err, `the limit "slow" allows 1 `)
	_, err = kube.Kubernetes.List(ctx, "slow/", kubernetes.ListOptions{})
	harness.Limited(t, err, `the limit "slow" allows 1 `)
	_, err = kube.Kubernetes.OptimisticPut(ctx, "slow/4", []byte("x"), 0, kubernetes.PutOptions{})
	harness.Limited(t, err, `the limit "slow" allows 1 `)

	// Others, and what always passes.
	harness.OK[*clientv3.PutResponse](t)(c.Put(ctx, "other", "x"))
	lease := harness.OK[*clientv3.LeaseGrantResponse](t)(c.Grant(ctx, 100))
	harness.OK[*clientv3.LeaseKeepAliveResponse](t)(c.KeepAliveOnce(ctx, lease.ID))
	harness.OK[*clientv3.CompactResponse](t)(c.Compact(ctx, 2))

	// A large answer.
	for _, key := range []string{"large/1", "large/2"} {
		harness.OK[*clientv3.PutResponse](t)(c.Put(ctx, key, strings.Repeat("x", 1<<20)))
	}
	harness.OK[*clientv3.GetResponse](t)(c.Get(ctx, "large/", clientv3.WithPrefix(), clientv3.WithKeysOnly()))
	_, err = c.Get(ctx, "large/", clientv3.WithPrefix())
	harness.Limited(t, err, `the limit "prefix large/" allows 0 large ranges at a time`)
	both := clientv3.OpGet("large/", clientv3.WithPrefix())
	for _, ops := range [][]clientv3.Op{{both}, {clientv3.OpPut("unwritten", "x"), both}, {clientv3.OpGet("large/1"), clientv3.OpGet("large/2")}} {
		_, err = c.Txn(ctx).Then(ops...).Commit()
		harness.Limited(t, err, `the limit "prefix large/" allows 0 large ranges at a time`)
	}
	if got := harness.OK[*clientv3.GetResponse](t)(c.Get(ctx, "unwritten")); got.Count != 0 {
		t.Error("a refused transaction has written")
	}
	heldByJSON(t, s, c)

	// Space: what is there can be read and deleted.
	harness.OK[*clientv3.PutResponse](t)(c.Put(ctx, "full/1", strings.Repeat("x", 500)))
	_, err = c.Put(ctx, "full/2", strings.Repeat("x", 500))
	harness.Limited(t, err, `the limit "prefix full/" allows 1000 bytes in the database`)
	harness.OK[*clientv3.DeleteResponse](t)(c.Delete(ctx, "full/1"))

	// Watchers, all of one stream: the second is refused and the first goes on; when that has ended, there is room.
	stream := harness.OK[pb.Watch_WatchClient](t)(pb.NewWatchClient(c.ActiveConnection()).Watch(ctx))
	ask := func(request *pb.WatchRequest) *pb.WatchResponse {
		harness.Fine(t, stream.Send(request))
		return harness.OK[*pb.WatchResponse](t)(stream.Recv())
	}
	watch := func(key string) *pb.WatchResponse {
		create := &pb.WatchCreateRequest{Key: []byte(key)}
		return ask(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
	}
	const full = `the limit "prefix watched/" allows 1 watchers`
	first := watch("watched/1")
	if refused := watch("watched/2"); first.Canceled || !refused.Canceled || !strings.Contains(refused.CancelReason, full) {
		t.Errorf("two watchers: %v, %v", first, refused)
	}
	observed := harness.OK[epb.Election_ObserveClient](t)(epb.NewElectionClient(c.ActiveConnection()).Observe(ctx, &epb.LeaderRequest{Name: []byte("watched")}))
	_, err = observed.Recv()
	harness.Limited(t, err, full)
	harness.OK[*clientv3.PutResponse](t)(c.Put(ctx, "watched/1", "x"))
	if event := harness.OK[*pb.WatchResponse](t)(stream.Recv()); len(event.Events) != 1 {
		t.Errorf("the first watcher got %v", event)
	}
	cancel := &pb.WatchCancelRequest{WatchId: first.WatchId}
	if ended := ask(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: cancel}}); !ended.Canceled {
		t.Errorf("canceled: %v", ended)
	}
	if third := watch("watched/3"); third.Canceled {
		t.Errorf("no room when the first has ended: %v", third)
	}

	// A wrong file changes nothing, a good one counts at once.
	write("limits:\n- {name: slow, prefix: slow/, requests: 1}\n")
	harness.Seen(t, s, "limits.yaml:2: unknown key")
	_, err = slow.Get(ctx, "slow/2")
	harness.Limited(t, err, `the limit "slow"`)
	write("limits: []")
	harness.Seen(t, s, "read the limits file again")
	harness.OK[*clientv3.GetResponse](t)(slow.Get(ctx, "slow/2"))

	harness.Fine(t, s.Cmd.Process.Signal(os.Interrupt))
	s.AwaitExit(t)
	asked := 0
	for _, line := range accessLines(t, access) {
		if strings.Contains(line, "key=slow/") && strings.HasSuffix(line, "code=ResourceExhausted") {
			asked++
		}
	}
	if asked != 6 {
		t.Errorf("%d requests were refused, and 6 made: a client asks again by itself", asked)
	}
}

// heldByJSON has a client read a large answer in JSON and stop: until it has it, there is no place for another.
func heldByJSON(t testing.TB, s *harness.Server, c *clientv3.Client) {
	t.Helper()
	ctx := harness.Timeout()
	// More than the sockets hold.
	for n := range 16 {
		harness.OK[*clientv3.PutResponse](t)(c.Put(ctx, fmt.Sprintf("big/%d", n), strings.Repeat("x", 1<<20)))
	}
	token := harness.OK[*clientv3.AuthenticateResponse](t)(c.Authenticate(ctx, "root", "root")).Token
	request := harness.OK[*http.Request](t)(http.NewRequestWithContext(ctx, http.MethodPost, "http://"+s.Endpoint()+"/v3/kv/range",
		strings.NewReader(`{"key":"YmlnLw==","range_end":"YmlnMA=="}`)))
	request.Header.Set("Authorization", token)
	answer := harness.OK[*http.Response](t)(http.DefaultClient.Do(request))
	defer answer.Body.Close()
	_, err := c.Get(ctx, "big/", clientv3.WithPrefix())
	harness.Limited(t, err, `the limit "prefix big/" allows 1 large ranges at a time`)
}

// TestLimitsByCertificate: the name in a certificate counts in JSON as well, where it proves no user.
func TestLimitsByCertificate(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "limits.yaml")
	harness.Fine(t, os.WriteFile(file, []byte("limits: [{certificate: web, bytes-per-second: 1}]"), 0o600))
	ca := harness.NewAuthority(t, "ca")
	server, web := ca.Sign(t, "server", nil), ca.Sign(t, "web", nil)
	s := harness.SecureServer(t, "etch", append(ca.Mutual(server), "--limits-file="+file)...)
	s.Start(t)
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: ca.TLSConfig(t, web), DisableKeepAlives: true}, Timeout: harness.Patience}
	var answers []int
	for range 2 {
		// The debt of the first is too long for the second to wait.
		body := `{"key":"` + strings.Repeat("YWFh", 1000) + `"}`
		answer := harness.OK[*http.Response](t)(client.Post("https://"+s.Endpoint()+"/v3/kv/range", "application/json", strings.NewReader(body)))
		answer.Body.Close()
		answers = append(answers, answer.StatusCode)
	}
	if !slices.Equal(answers, []int{http.StatusOK, http.StatusTooManyRequests}) {
		t.Errorf("two requests: %v", answers)
	}
}

// TestMemoryCeiling: above 90 % of the memory for good, large reads are refused after a while, and all else goes on.
func TestMemoryCeiling(t *testing.T) {
	t.Parallel()
	access := filepath.Join(t.TempDir(), "access.log")
	s, c := harness.Etch(t, "--memory-limit=2MiB", "--access-log="+access)
	ctx := harness.Timeout()
	for _, key := range []string{"large/1", "large/2"} {
		harness.OK[*clientv3.PutResponse](t)(c.Put(ctx, key, strings.Repeat("x", 600<<10)))
	}
	harness.OK[*clientv3.PutResponse](t)(c.Put(ctx, "small", "x"))
	// Who does not wait for so long finds that in the access log, and not what the server made of it later.
	begun := func() string {
		_, values := (&harness.Side{Server: s}).Families(t)
		return values[`grpc_server_started_total{grpc_method="Range",grpc_service="etcdserverpb.KV",grpc_type="unary"}`]
	}
	before, short := begun(), make(chan error, 1)
	shortCtx, leave := context.WithCancel(ctx)
	defer leave()
	go func() { _, err := c.Get(shortCtx, "large/", clientv3.WithPrefix()); short <- err }()
	harness.Until(t, "the server has the read", harness.Holds(func() bool { return begun() != before }))
	leave()
	if <-short == nil {
		t.Error("a large read has not waited")
	}
	all := clientv3.OpGet("large/", clientv3.WithPrefix())
	refused := make(chan error)
	for _, ask := range []func() error{
		func() error { _, err := c.Do(ctx, all); return err },
		func() error { _, err := c.Txn(ctx).Then(all).Commit(); return err },
		func() error { _, err := c.Txn(ctx).Then(clientv3.OpPut("small", "y"), all).Commit(); return err },
		func() error { answer := <-c.Watch(ctx, "small"); return answer.Err() },
	} {
		go func() { refused <- ask() }()
	}
	for range 4 {
		harness.Limited(t, <-refused, "the memory limit is near")
	}
	if got := harness.OK[*clientv3.GetResponse](t)(c.Get(ctx, "small")); string(got.Kvs[0].Value) != "x" {
		t.Error("a refused transaction has written")
	}
	harness.OK[*clientv3.GetResponse](t)(c.Get(ctx, "large/1"))
	harness.OK[*clientv3.GetResponse](t)(c.Get(ctx, "large/", clientv3.WithPrefix(), clientv3.WithLimit(1)))
	s.Stop(t, syscall.SIGTERM)
	const read = "/etcdserverpb.KV/Range key=large/ range_end=large0 code="
	if lines := accessLines(t, access); !slices.Contains(lines, read+"Canceled") && !slices.Contains(lines, read+"DeadlineExceeded") {
		t.Errorf("no end of the short read in\n%s", strings.Join(lines, "\n"))
	}
}
