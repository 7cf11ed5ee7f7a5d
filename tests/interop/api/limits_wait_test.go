package api

// Clients that have used up a rate of the limits file: their requests wait, and they can release what they hold. Also
// limits files that are large, or whose aliases are.

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"etch.test/interop/harness"
)

func TestLimitsLetLocksBeReleased(t *testing.T) {
	t.Parallel()
	s := harness.StartLimited(t, "limits: [{name: jobs, user: jobs, bytes-per-second: 4KiB}]")
	s.EnableUsers(t)
	jobs := s.Login(t, "jobs")
	session := func() *concurrency.Session { return harness.OK[*concurrency.Session](t)(concurrency.NewSession(jobs)) }
	holder, waiter, expiring := session(), session(), session()
	mutex, expired := concurrency.NewMutex(holder, "held/lock"), concurrency.NewMutex(expiring, "held/expired")
	election := concurrency.NewElection(holder, "held/election")
	harness.Fine(t, mutex.Lock(harness.Timeout()))
	harness.Fine(t, expired.Lock(harness.Timeout()))
	harness.Fine(t, election.Campaign(harness.Timeout(), "leader"))
	waited := make(chan error, 1)
	go func() { waited <- concurrency.NewMutex(waiter, "held/lock").Lock(harness.Timeout()) }()
	harness.Until(t, "the second client is in the queue", harness.Holds(func() bool { return s.Count(t, "held/lock/") == 2 }))

	// A debt of four minutes.
	const rate = `the limit "jobs" allows 4096 bytes a second`
	harness.OK[*clientv3.PutResponse](t)(jobs.Put(harness.Timeout(), "result", strings.Repeat("x", 1<<20)))
	_, err := jobs.Delete(harness.Timeout(), "result")
	harness.Limited(t, err, rate)
	_, err = jobs.Delete(harness.Timeout(), "held/", clientv3.WithPrefix())
	harness.Limited(t, err, rate)
	_, err = jobs.Txn(harness.Timeout()).Then(clientv3.OpDelete(mutex.Key())).Else(clientv3.OpPut(mutex.Key(), "x")).Commit()
	harness.Limited(t, err, rate)

	harness.Fine(t, mutex.Unlock(harness.Timeout()))
	harness.Fine(t, election.Resign(harness.Timeout()))
	harness.Fine(t, expiring.Close())
	harness.Fine(t, expired.Unlock(harness.Timeout()))
	// The waiter's next request is refused, and it leaves the queue.
	if err := <-waited; err == nil || !strings.Contains(err.Error(), rate) {
		t.Errorf("the waiter: %v", err)
	}
	if left := s.Count(t, "held/"); left != 0 {
		t.Errorf("%d keys are left", left)
	}
}

func TestLimitsLetContendersTakeTurns(t *testing.T) {
	t.Parallel()
	s := harness.StartLimited(t, "limits: [{prefix: lock/, requests-per-second: 20}]")
	const contenders = 10
	done := make(chan error, contenders)
	for range contenders {
		mutex := concurrency.NewMutex(harness.OK[*concurrency.Session](t)(concurrency.NewSession(s.Admin)), "lock")
		go func() {
			var err error
			for range 2 {
				err = errors.Join(err, mutex.Lock(harness.Timeout()), mutex.Unlock(harness.Timeout()))
			}
			done <- err
		}()
	}
	for range contenders {
		harness.Fine(t, <-done)
	}
}

// The list and the watch of Kubernetes' watch cache. Each page is worth two seconds.
func TestLimitsLetAListInPagesFinish(t *testing.T) {
	t.Parallel()
	s := harness.StartLimited(t, "limits: []")
	for n := range 3 {
		harness.OK[*clientv3.PutResponse](t)(s.Admin.Put(harness.Timeout(), fmt.Sprint("pods/", n), strings.Repeat("x", 20_000)))
	}
	s.ReplaceLimits(t, "limits: [{prefix: pods/, bytes-per-second: 10KB}]")
	harness.Seen(t, s.Server, "read the limits file again")
	for _, key := range []string{"pods/0", "pods/1"} {
		page := harness.OK[*clientv3.GetResponse](t)(s.Admin.Get(harness.Timeout(), key, clientv3.WithRange("pods0"), clientv3.WithLimit(1)))
		if len(page.Kvs) != 1 || string(page.Kvs[0].Key) != key {
			t.Fatalf("the page from %s has %d keys", key, len(page.Kvs))
		}
	}
	last := harness.OK[pb.KV_RangeStreamClient](t)(pb.NewKVClient(s.Admin.ActiveConnection()).RangeStream(harness.Timeout(), harness.Rng("pods/2", "pods0")))
	for chunks := 0; ; chunks++ {
		_, err := last.Recv()
		if err == io.EOF && chunks > 0 {
			break
		}
		harness.Fine(t, err)
	}
	if events := harness.Next(t, s.Admin.Watch(harness.Timeout(), "pods/2", clientv3.WithRev(1))); len(events.Events) != 1 {
		t.Errorf("the watch after the list: %v", events.Err())
	}
}

func TestLimitsNeverRunACallThatEndedWhileItWaited(t *testing.T) {
	t.Parallel()
	const delayed = `etch_limits_delayed_total{limit="jobs"}`
	s := harness.StartLimited(t, "limits: [{name: jobs, user: jobs, bytes-per-second: 1KB}]")
	s.EnableUsers(t)
	jobs, closing := s.Login(t, "jobs"), s.Login(t, "jobs")
	token := harness.OK[*clientv3.AuthenticateResponse](t)(jobs.Authenticate(harness.Timeout(), "jobs", "jobs")).Token
	// A debt of 55 seconds: calls without a deadline wait for that.
	harness.OK[*clientv3.PutResponse](t)(jobs.Put(harness.Timeout(), "large", strings.Repeat("x", 55_000)))
	_, err := jobs.Put(harness.Timeout(), "ended/deadline", "x")
	harness.Limited(t, err, `the limit "jobs" allows 1000 bytes a second`)

	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	request := harness.OK[*http.Request](t)(http.NewRequestWithContext(ctx, http.MethodPost, "http://"+s.Endpoint()+"/v3/kv/put",
		strings.NewReader(`{"key":"ZW5kZWQvanNvbg=="}`)))
	request.Header.Set("Authorization", token)
	ended, stays := make(chan error, 3), make(chan error, 1)
	go func() { _, err := jobs.Put(ctx, "ended/canceled", "x"); ended <- err }()
	go func() { _, err := closing.Put(context.Background(), "ended/closed", "x"); ended <- err }()
	go func() { _, err := http.DefaultClient.Do(request); ended <- err }()
	s.AwaitMetric(t, delayed, "3")
	go func() { _, err := jobs.Put(context.Background(), "large", strings.Repeat("x", 55_000)); stays <- err }()
	s.AwaitMetric(t, delayed, "4")
	cancel()
	closing.Close()
	for range 3 {
		if <-ended == nil {
			t.Error("a call has not waited")
		}
	}
	s.AwaitMetric(t, `grpc_server_handled_total{grpc_code="Canceled",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}`, "3")

	// A changed rate starts without a debt.
	s.ReplaceLimits(t, "limits: [{name: jobs, user: jobs, bytes-per-second: 1001}]")
	harness.Fine(t, <-stays)
	if written := s.Count(t, "ended/"); written != 0 {
		t.Errorf("%d calls ran after they had ended", written)
	}

	go func() {
		_, err := pb.NewKVClient(jobs.ActiveConnection()).Put(context.Background(), &pb.PutRequest{Key: []byte("k")})
		stays <- err
	}()
	s.AwaitMetric(t, delayed, "5")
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
	s := harness.StartLimited(t, many.String())
	s.ReplaceLimits(t, chain.String())
	harness.Seen(t, s.Server, why)
	_, err := s.Admin.Put(harness.Timeout(), "t/12345/key", "x")
	harness.Limited(t, err, `the limit "prefix t/12345/" allows 1 bytes`)
	harness.OK[*clientv3.PutResponse](t)(s.Admin.Put(harness.Timeout(), "t/123456/key", "x"))

	asConfig := exec.CommandContext(harness.Timeout(), s.Cmd.Path, "--config-file="+s.File)
	asConfig.Dir = t.TempDir()
	if out, _ := asConfig.CombinedOutput(); asConfig.ProcessState.ExitCode() != 1 || !strings.Contains(string(out), why) {
		t.Errorf("as the configuration file: %v\n%s", asConfig.ProcessState, out)
	}
}
