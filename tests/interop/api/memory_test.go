package api

// The memory limit against requests that need much more than their own size. etcd has no such limit.

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

const nearLimit = "the memory limit is near"

// doTogether runs requests at the same time, and gives their errors.
func doTogether(c *clientv3.Client, ops ...clientv3.Op) []error {
	errs := make([]error, len(ops))
	var running sync.WaitGroup
	for n, op := range ops {
		running.Go(func() { _, errs[n] = c.Do(harness.Timeout(), op) })
	}
	running.Wait()
	return errs
}

func inTxn(ops ...clientv3.Op) clientv3.Op { return clientv3.OpTxn(nil, ops, nil) }

// TestMemoryLimitComesAfterPermissions: whether a request is too large depends on keys that its client may not see.
func TestMemoryLimitComesAfterPermissions(t *testing.T) {
	t.Parallel()
	s, anonymous := harness.Etch(t, "--memory-limit=1", "--bcrypt-cost=4")
	ctx := harness.Timeout()
	harness.PutKeys(t, anonymous, "secret/", 2, 600<<10)
	harness.OK[*clientv3.AuthUserAddResponse](t)(anonymous.UserAdd(ctx, "guest", "guest"))
	harness.OK[*clientv3.AuthUserAddResponse](t)(anonymous.UserAdd(ctx, "root", "root"))
	harness.OK[*clientv3.AuthUserGrantRoleResponse](t)(anonymous.UserGrantRole(ctx, "root", "root"))
	harness.OK[*clientv3.AuthEnableResponse](t)(anonymous.AuthEnable(ctx))
	guest := harness.OK[*clientv3.Client](t)(clientv3.New(clientv3.Config{
		Endpoints: []string{s.Endpoint()}, DialTimeout: harness.Patience, Username: "guest", Password: "guest"}))
	defer guest.Close()
	get := clientv3.OpGet("secret/", clientv3.WithPrefix())
	remove := clientv3.OpDelete("secret/", clientv3.WithPrefix(), clientv3.WithPrevKV())
	for c, want := range map[*clientv3.Client]error{anonymous: rpctypes.ErrUserEmpty, guest: rpctypes.ErrPermissionDenied} {
		for n, err := range doTogether(c, get, inTxn(get), inTxn(clientv3.OpPut("a", ""), get), remove, inTxn(remove)) {
			if err != want {
				t.Errorf("request %d: %v, want %v", n, err, want)
			}
		}
	}
}

// TestMemoryLimitForDeletes: over the limit large deletes are refused, and small ones and compactions free memory.
func TestMemoryLimitForDeletes(t *testing.T) {
	t.Parallel()
	_, c := harness.Etch(t, "--memory-limit=1")
	harness.PutKeys(t, c, "large/", 2, 600<<10)
	harness.PutKeys(t, c, "many/", 10_500, 1)
	large := clientv3.OpDelete("large/", clientv3.WithPrefix(), clientv3.WithPrevKV())
	many := clientv3.OpDelete("many/", clientv3.WithPrefix())
	keep := func(key string) clientv3.Op { return clientv3.OpPut(key, "", clientv3.WithIgnoreValue()) }
	for _, err := range doTogether(c, large, many, inTxn(many), inTxn(keep("large/000000"), keep("large/000001"))) {
		harness.Limited(t, err, "more than the whole limit: about")
	}
	for _, err := range doTogether(c, clientv3.OpDelete("large/", clientv3.WithPrefix()),
		clientv3.OpDelete("many/", clientv3.WithRange("many/010000"))) {
		harness.Fine(t, err)
	}
	rest := harness.OK[*clientv3.DeleteResponse](t)(c.Delete(harness.Timeout(), "many/", clientv3.WithPrefix()))
	if rest.Deleted != 500 {
		t.Errorf("%d keys were left", rest.Deleted)
	}
	harness.OK[*clientv3.CompactResponse](t)(c.Compact(harness.Timeout(), rest.Header.Revision, clientv3.WithCompactPhysical()))
}

// TestMemoryLimitForSmallAnswers: values that a read does not answer with do not count.
func TestMemoryLimitForSmallAnswers(t *testing.T) {
	t.Parallel()
	s, c := harness.Etch(t, "--memory-limit=134217728")
	harness.PutKeys(t, c, "a/", 10_100, 6000)
	encode := func(key string) string { return base64.StdEncoding.EncodeToString([]byte(key)) }
	for _, more := range []string{`"keys_only":true`, `"limit":1,"sort_target":"MOD","sort_order":"DESCEND"`} {
		request := fmt.Sprintf(`{"key":%q,"range_end":%q,%s}`, encode("a/"), encode("a0"), more)
		answer := harness.OK[*http.Response](t)(http.Post("http://"+s.Endpoint()+"/v3/kv/range", "application/json", strings.NewReader(request)))
		answer.Body.Close()
		if answer.StatusCode != http.StatusOK {
			t.Errorf("%s: %s", more, answer.Status)
		}
	}
}
