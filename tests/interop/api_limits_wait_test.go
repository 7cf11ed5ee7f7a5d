package interop

// Clients that have used up a rate of the limits file: their requests wait, and they can release what they hold. Also
// limits files that are large, or whose aliases are.

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// limitedServer is a server with a limits file, and a client of it.
type limitedServer struct {
	*Server
	admin *clientv3.Client
	file  string
}

func startLimited(t testing.TB, limits string) *limitedServer {
	t.Helper()
	s := &limitedServer{file: filepath.Join(t.TempDir(), "limits.yaml")}
	s.replaceLimits(t, limits)
	s.Server, s.admin = etch(t, "--bcrypt-cost=4", "--limits-file="+s.file)
	return s
}

func (s *limitedServer) replaceLimits(t testing.TB, limits string) {
	t.Helper()
	fine(t, os.WriteFile(s.file+".new", []byte(limits), 0o600))
	fine(t, os.Rename(s.file+".new", s.file))
}

// enableUsers adds the users root and jobs, and logs the admin in as root. Only the limit of a user has long debts.
func (s *limitedServer) enableUsers(t testing.TB) {
	t.Helper()
	for _, user := range []string{"root", "jobs"} {
		ok[*clientv3.AuthUserAddResponse](t)(s.admin.UserAdd(timeout(), user, user))
		ok[*clientv3.AuthUserGrantRoleResponse](t)(s.admin.UserGrantRole(timeout(), user, "root"))
	}
	ok[*clientv3.AuthEnableResponse](t)(s.admin.AuthEnable(timeout()))
	s.admin = s.login(t, "root")
}

func (s *limitedServer) login(t testing.TB, user string) *clientv3.Client {
	t.Helper()
	config := clientv3.Config{Endpoints: []string{s.Endpoint()}, DialTimeout: patience, Username: user, Password: user}
	return openClient(t, config)
}

func (s *limitedServer) count(t testing.TB, prefix string) int64 {
	t.Helper()
	return ok[*clientv3.GetResponse](t)(s.admin.Get(timeout(), prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())).Count
}

func (s *limitedServer) awaitMetric(t testing.TB, series, want string) {
	t.Helper()
	until(t, series+" is "+want, holds(func() bool {
		_, values := (&Side{Server: s.Server}).families(t)
		return values[series] == want
	}))
}

func TestLimitsLetLocksBeReleased(t *testing.T) {
	t.Parallel()
	s := startLimited(t, "limits: [{name: jobs, user: jobs, bytes-per-second: 4KiB}]")
	s.enableUsers(t)
	jobs := s.login(t, "jobs")
	session := func() *concurrency.Session { return ok[*concurrency.Session](t)(concurrency.NewSession(jobs)) }
	holder, waiter, expiring := session(), session(), session()
	mutex, expired := concurrency.NewMutex(holder, "held/lock"), concurrency.NewMutex(expiring, "held/expired")
	election := concurrency.NewElection(holder, "held/election")
	fine(t, mutex.Lock(timeout()))
	fine(t, expired.Lock(timeout()))
	fine(t, election.Campaign(timeout(), "leader"))
	waited := make(chan error, 1)
	go func() { waited <- concurrency.NewMutex(waiter, "held/lock").Lock(timeout()) }()
	until(t, "the second client is in the queue", holds(func() bool { return s.count(t, "held/lock/") == 2 }))

	// A debt of four minutes.
	const rate = `the limit "jobs" allows 4096 bytes a second`
	ok[*clientv3.PutResponse](t)(jobs.Put(timeout(), "result", strings.Repeat("x", 1<<20)))
	_, err := jobs.Delete(timeout(), "result")
	limited(t, err, rate)
	_, err = jobs.Delete(timeout(), "held/", clientv3.WithPrefix())
	limited(t, err, rate)
	_, err = jobs.Txn(timeout()).Then(clientv3.OpDelete(mutex.Key())).Else(clientv3.OpPut(mutex.Key(), "x")).Commit()
	limited(t, err, rate)

	fine(t, mutex.Unlock(timeout()))
	fine(t, election.Resign(timeout()))
	fine(t, expiring.Close())
	fine(t, expired.Unlock(timeout()))
	// The waiter's next request is refused, and it leaves the queue.
	if err := <-waited; err == nil || !strings.Contains(err.Error(), rate) {
		t.Errorf("the waiter: %v", err)
	}
	if left := s.count(t, "held/"); left != 0 {
		t.Errorf("%d keys are left", left)
	}
}

func TestLimitsLetContendersTakeTurns(t *testing.T) {
	t.Parallel()
	s := startLimited(t, "limits: [{prefix: lock/, requests-per-second: 20}]")
	const contenders = 10
	done := make(chan error, contenders)
	for range contenders {
		mutex := concurrency.NewMutex(ok[*concurrency.Session](t)(concurrency.NewSession(s.admin)), "lock")
		go func() {
			var err error
			for range 2 {
				err = errors.Join(err, mutex.Lock(timeout()), mutex.Unlock(timeout()))
			}
			done <- err
		}()
	}
	for range contenders {
		fine(t, <-done)
	}
}

// The list and the watch of Kubernetes' watch cache. Each page is worth two seconds.
func TestLimitsLetAListInPagesFinish(t *testing.T) {
	t.Parallel()
	s := startLimited(t, "limits: []")
	for n := range 3 {
		ok[*clientv3.PutResponse](t)(s.admin.Put(timeout(), fmt.Sprint("pods/", n), strings.Repeat("x", 20_000)))
	}
	s.replaceLimits(t, "limits: [{prefix: pods/, bytes-per-second: 10KB}]")
	seen(t, s.Server, "read the limits file again")
	for _, key := range []string{"pods/0", "pods/1"} {
		page := ok[*clientv3.GetResponse](t)(s.admin.Get(timeout(), key, clientv3.WithRange("pods0"), clientv3.WithLimit(1)))
		if len(page.Kvs) != 1 || string(page.Kvs[0].Key) != key {
			t.Fatalf("the page from %s has %d keys", key, len(page.Kvs))
		}
	}
	last := ok[pb.KV_RangeStreamClient](t)(pb.NewKVClient(s.admin.ActiveConnection()).RangeStream(timeout(), rng("pods/2", "pods0")))
	for chunks := 0; ; chunks++ {
		_, err := last.Recv()
		if err == io.EOF && chunks > 0 {
			break
		}
		fine(t, err)
	}
	if events := next(t, s.admin.Watch(timeout(), "pods/2", clientv3.WithRev(1))); len(events.Events) != 1 {
		t.Errorf("the watch after the list: %v", events.Err())
	}
}

func TestLimitsNeverRunACallThatEndedWhileItWaited(t *testing.T) {
	t.Parallel()
	const delayed = `etch_limits_delayed_total{limit="jobs"}`
	s := startLimited(t, "limits: [{name: jobs, user: jobs, bytes-per-second: 1KB}]")
	s.enableUsers(t)
	jobs, closing := s.login(t, "jobs"), s.login(t, "jobs")
	token := ok[*clientv3.AuthenticateResponse](t)(jobs.Authenticate(timeout(), "jobs", "jobs")).Token
	// A debt of 55 seconds: calls without a deadline wait for that.
	ok[*clientv3.PutResponse](t)(jobs.Put(timeout(), "large", strings.Repeat("x", 55_000)))
	_, err := jobs.Put(timeout(), "ended/deadline", "x")
	limited(t, err, `the limit "jobs" allows 1000 bytes a second`)

	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	request := ok[*http.Request](t)(http.NewRequestWithContext(ctx, http.MethodPost, "http://"+s.Endpoint()+"/v3/kv/put",
		strings.NewReader(`{"key":"ZW5kZWQvanNvbg=="}`)))
	request.Header.Set("Authorization", token)
	ended, stays := make(chan error, 3), make(chan error, 1)
	go func() { _, err := jobs.Put(ctx, "ended/canceled", "x"); ended <- err }()
	go func() { _, err := closing.Put(context.Background(), "ended/closed", "x"); ended <- err }()
	go func() { _, err := http.DefaultClient.Do(request); ended <- err }()
	s.awaitMetric(t, delayed, "3")
	go func() { _, err := jobs.Put(context.Background(), "large", strings.Repeat("x", 55_000)); stays <- err }()
	s.awaitMetric(t, delayed, "4")
	cancel()
	closing.Close()
	for range 3 {
		if <-ended == nil {
			t.Error("a call has not waited")
		}
	}
	s.awaitMetric(t, `grpc_server_handled_total{grpc_code="Canceled",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}`, "3")

	// A changed rate starts without a debt.
	s.replaceLimits(t, "limits: [{name: jobs, user: jobs, bytes-per-second: 1001}]")
	fine(t, <-stays)
	if written := s.count(t, "ended/"); written != 0 {
		t.Errorf("%d calls ran after they had ended", written)
	}

	go func() {
		_, err := pb.NewKVClient(jobs.ActiveConnection()).Put(context.Background(), &pb.PutRequest{Key: []byte("k")})
		stays <- err
	}()
	s.awaitMetric(t, delayed, "5")
	s.Stop(t, syscall.SIGTERM)
	if err := <-stays; status.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), "server stopped") {
		t.Errorf("a call that waited at the stop: %v", err)
	}
}

func TestLimitsFileOfManyEntriesOrAliases(t *testing.T) {
	t.Parallel()
	var many, chain strings.Builder
	many.WriteString("limits:\n")
	chain.WriteString("a0: &a0 [x]\n")
	for n := range 20_000 {
		fmt.Fprintf(&many, "- {prefix: t/%d/, stored-bytes: 1}\n", n)
		fmt.Fprintf(&chain, "a%d: &a%d [*a%d]\n", n+1, n+1, n)
	}
	const why = "limits.yaml:999: lists, groups and aliases are nested more than 1000 deep"
	s := startLimited(t, many.String())
	s.replaceLimits(t, chain.String())
	seen(t, s.Server, why)
	_, err := s.admin.Put(timeout(), "t/12345/key", "x")
	limited(t, err, `the limit "prefix t/12345/" allows 1 bytes`)
	ok[*clientv3.PutResponse](t)(s.admin.Put(timeout(), "t/123456/key", "x"))

	asConfig := exec.CommandContext(timeout(), s.cmd.Path, "--config-file="+s.file)
	asConfig.Dir = t.TempDir()
	if out, _ := asConfig.CombinedOutput(); asConfig.ProcessState.ExitCode() != 1 || !strings.Contains(string(out), why) {
		t.Errorf("as the configuration file: %v\n%s", asConfig.ProcessState, out)
	}
}
