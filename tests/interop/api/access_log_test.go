package api

// The access log of etch: etcd has none, so that there is nothing to compare.

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// accessLines are the lines of an access log, as far as they are the same in each run: method, user, keys and code.
func accessLines(t testing.TB, path string) []string {
	t.Helper()
	var lines []string
	for line := range strings.SplitSeq(strings.TrimSpace(string(harness.OK[[]byte](t)(os.ReadFile(path)))), "\n") {
		fields := map[string]any{}
		if err := json.Unmarshal([]byte(line), &fields); err != nil {
			t.Fatalf("%v: %s", err, line)
		}
		for _, name := range []string{"ts", "address", "request_bytes", "response_bytes", "duration_us"} {
			if fields[name] == nil {
				t.Errorf("no %s in %s", name, line)
			}
		}
		parts := []string{fields["method"].(string)}
		for _, name := range []string{"stream", "user", "key", "key_base64", "range_end", "about_user", "about_role", "count", "code"} {
			if value, there := fields[name]; there {
				parts = append(parts, fmt.Sprintf("%s=%v", name, value))
			}
		}
		lines = append(lines, strings.Join(parts, " "))
	}
	return lines
}

// TestAccessLog: each request leaves a line that says who did what, by whichever way it came, and none has a value, a
// password or a token.
func TestAccessLog(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "access.log")
	s, root := harness.Etch(t, "--access-log="+path)
	ctx := harness.Timeout()
	for user, password := range map[string]string{"root": "secret-r", "ann": "secret-a"} {
		harness.OK[*clientv3.AuthUserAddResponse](t)(root.UserAdd(ctx, user, password))
	}
	harness.OK[*clientv3.AuthUserGrantRoleResponse](t)(root.UserGrantRole(ctx, "root", "root"))
	harness.OK[*clientv3.AuthRoleAddResponse](t)(root.RoleAdd(ctx, "a"))
	harness.OK[*clientv3.AuthRoleGrantPermissionResponse](t)(root.RoleGrantPermission(ctx, "a", "a", "b", clientv3.PermissionType(clientv3.PermReadWrite)))
	harness.OK[*clientv3.AuthUserGrantRoleResponse](t)(root.UserGrantRole(ctx, "ann", "a"))
	harness.OK[*clientv3.AuthEnableResponse](t)(root.AuthEnable(ctx))
	ann := harness.OK[*clientv3.Client](t)(clientv3.New(clientv3.Config{Endpoints: []string{s.Endpoint()}, Username: "ann", Password: "secret-a", DialTimeout: harness.Patience}))
	defer ann.Close()
	harness.OK[*clientv3.PutResponse](t)(ann.Put(ctx, "a/1", "secret-1"))
	harness.OK[*clientv3.PutResponse](t)(ann.Put(ctx, "a\xff", "secret-2"))
	harness.OK[*clientv3.GetResponse](t)(ann.Get(ctx, "a", clientv3.WithRange("b")))
	if _, err := ann.Put(ctx, "c", "secret-3"); err == nil {
		t.Error("ann may write c")
	}
	harness.OK[*clientv3.TxnResponse](t)(ann.Txn(ctx).If(clientv3.Compare(clientv3.Value("a/1"), "=", "secret-1")).Then(clientv3.OpPut("a/1", "secret-4")).Commit())
	lease := harness.OK[*clientv3.LeaseGrantResponse](t)(ann.Grant(ctx, 100))
	harness.OK[*clientv3.LeaseKeepAliveResponse](t)(ann.KeepAliveOnce(ctx, lease.ID))
	harness.Next(t, ann.Watch(ctx, "a/1", clientv3.WithRev(1)))
	if _, err := ann.UserDelete(ctx, "root"); err == nil {
		t.Error("ann may delete root")
	}
	if _, err := ann.Authenticate(ctx, "bob", "secret-b"); err == nil {
		t.Error("bob is no user")
	}
	response := harness.OK[*http.Response](t)(http.Post("http://"+s.Endpoint()+"/v3/kv/range", "application/json", strings.NewReader(`{"key":"YQ=="}`)))
	response.Body.Close()
	token := harness.OK[*clientv3.AuthenticateResponse](t)(ann.Authenticate(ctx, "ann", "secret-a")).Token
	request := harness.OK[*http.Request](t)(http.NewRequest(http.MethodPost, "http://"+s.Endpoint()+"/v3/kv/range", strings.NewReader(`{"key":"YS8x"}`)))
	request.Header.Set("Authorization", token)
	response = harness.OK[*http.Response](t)(http.DefaultClient.Do(request))
	response.Body.Close()
	ann.Close()
	harness.Until(t, "the watch ends with its client", harness.Holds(func() bool {
		_, values := (&harness.Side{Server: s}).Families(t)
		return values[`grpc_server_handled_total{grpc_code="Canceled",grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}`] == "1"
	}))
	s.Stop(t, syscall.SIGTERM)

	lines := accessLines(t, path)
	for _, want := range []string{
		"/etcdserverpb.Auth/UserAdd about_user=ann code=OK",
		"/etcdserverpb.Auth/UserGrantRole about_user=ann about_role=a code=OK",
		"/etcdserverpb.Auth/RoleGrantPermission about_role=a code=OK",
		"/etcdserverpb.Auth/Authenticate about_user=ann code=OK",
		"/etcdserverpb.Auth/Authenticate about_user=bob code=InvalidArgument",
		"/etcdserverpb.Auth/UserDelete user=ann about_user=root code=PermissionDenied",
		"/etcdserverpb.KV/Put user=ann key=a/1 code=OK",
		"/etcdserverpb.KV/Put user=ann key_base64=Yf8= code=OK",
		"/etcdserverpb.KV/Range user=ann key=a range_end=b count=2 code=OK",
		"/etcdserverpb.KV/Put user=ann key=c code=PermissionDenied",
		"/etcdserverpb.KV/Txn user=ann key=a/1 code=OK",
		"/etcdserverpb.Lease/LeaseGrant user=ann code=OK",
		"/etcdserverpb.Lease/LeaseKeepAlive stream=request user=ann code=OK",
		"/etcdserverpb.Watch/Watch stream=request user=ann key=a/1 code=OK",
		"/etcdserverpb.Watch/Watch stream=end user=ann code=Canceled",
		"/etcdserverpb.KV/Range key=a code=InvalidArgument",
		"/etcdserverpb.KV/Range user=ann key=a/1 count=1 code=OK",
	} {
		if !slices.Contains(lines, want) {
			t.Errorf("no line %q", want)
		}
	}
	if text := string(harness.OK[[]byte](t)(os.ReadFile(path))); t.Failed() || strings.Contains(text, "secret") || strings.Contains(text, token) {
		t.Errorf("the access log:\n%s", text)
	}
}
