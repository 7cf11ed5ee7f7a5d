package tools

// Incidents that one client causes on a shared cluster. The tools must name that client, although a harmless client
// sends more requests, and must stop naming it when the incident ends.

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"etch.test/interop/harness"
)

// sharedCluster has three members with access logs, and the users `harmless` and `culprit`.
type sharedCluster struct {
	*harness.Cluster
	endpoints string
	logs      []string
}

const culpritAddress = "127.0.0.7"

func startSharedCluster(t *testing.T) *sharedCluster {
	c := &sharedCluster{Cluster: harness.NewCluster(t, []string{"etch", "etch", "etch"}, "--bcrypt-cost=4")}
	for _, s := range c.Members {
		file := filepath.Join(t.TempDir(), "access.log")
		c.logs, s.Own = append(c.logs, file), append(s.Own, "--access-log="+file)
	}
	c.Start(t)
	c.endpoints = strings.Join(c.Endpoints(), ",")
	harness.PutKeys(t, c.Client(t), "culprit/many/", 30_000, 100)
	for _, line := range []string{
		"user add root:root", "user grant-role root root", "user add harmless:harmless --grant-prefix harmless/",
		"user add culprit:culprit --grant-prefix culprit/", "auth enable",
	} {
		harness.NewOperator(t, c.endpoints).Once(line, harness.Succeeds)
	}
	return c
}

func (c *sharedCluster) login(t *testing.T, address, user string) *clientv3.Client {
	return clientFrom(t, address, clientv3.Config{Endpoints: c.Endpoints()[1:2], Username: user, Password: user})
}

// awaitLine waits until an access log has a line with this text, and returns the line.
func (c *sharedCluster) awaitLine(t *testing.T, text string) (line string) {
	t.Helper()
	pattern := regexp.MustCompile(`.*` + text + `.*`)
	harness.Until(t, "an access log has "+text, harness.Holds(func() bool {
		for _, file := range c.logs {
			if line = string(pattern.Find(harness.OK[[]byte](t)(os.ReadFile(file)))); line != "" {
				return true
			}
		}
		return false
	}))
	return line
}

// repeat runs a step with pauses, until the returned function is called or the test ends.
func repeat(t *testing.T, pause time.Duration, step func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		for harness.SleepWhileActive(ctx, pause) {
			step(ctx)
		}
	})
	stop = func() { cancel(); running.Wait() }
	t.Cleanup(stop)
	return stop
}

func TestClientIncidents(t *testing.T) {
	harness.SkipUnlessNightly(t, "it keeps a cluster busy for many seconds")
	t.Parallel()
	c := startSharedCluster(t)
	harmless := c.login(t, "127.0.0.8", "harmless")
	defer openWatchers(t, harmless, "harmless/key", 10)()
	repeat(t, 5*time.Millisecond, func(ctx context.Context) {
		harmless.Get(ctx, "harmless/key", clientv3.WithSerializable())
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		<-harmless.Watch(ctx, "harmless/key", clientv3.WithCreatedNotify())
	})
	const pause = 50 * time.Millisecond
	for _, row := range []struct {
		name, sort string
		// The prefix that `top` must name too, if the incident has one.
		prefix string
		cause  func(t *testing.T, culprit *clientv3.Client) (end func())
	}{
		{"leaked watchers", "watchers", "", func(t *testing.T, culprit *clientv3.Client) func() {
			return openWatchers(t, culprit, "culprit/key", 500)
		}},
		{"leaked leases", "leases", "", func(t *testing.T, culprit *clientv3.Client) func() {
			return repeat(t, pause, func(ctx context.Context) { culprit.Grant(ctx, 3600) })
		}},
		{"leaked connections", "connections", "", func(t *testing.T, culprit *clientv3.Client) func() {
			leaked := []*clientv3.Client{culprit}
			for i := range 50 {
				leaked = append(leaked, c.login(t, culpritAddress, "culprit"))
				harness.PutAll(t, leaked[i+1], "culprit/key=x")
			}
			return func() {
				for _, client := range leaked {
					client.Close()
				}
			}
		}},
		{"hot key", "received", "culprit/hot/", func(t *testing.T, culprit *clientv3.Client) func() {
			return repeat(t, pause, func(ctx context.Context) { culprit.Put(ctx, "culprit/hot/key", strings.Repeat("x", 100<<10)) })
		}},
		{"lists", "sent", "culprit/many/", func(t *testing.T, culprit *clientv3.Client) func() {
			return repeat(t, pause, func(ctx context.Context) { culprit.Get(ctx, "culprit/many/", clientv3.WithPrefix()) })
		}},
		{"scans with small responses", "time", "culprit/many/", func(t *testing.T, culprit *clientv3.Client) func() {
			return repeat(t, pause, func(ctx context.Context) {
				culprit.Get(ctx, "culprit/many/", clientv3.WithPrefix(), clientv3.WithLimit(1), clientv3.WithSort(clientv3.SortByValue, clientv3.SortDescend))
			})
		}},
	} {
		t.Run(row.name, func(t *testing.T) {
			end := row.cause(t, c.login(t, culpritAddress, "culprit"))
			flags := "--user=root:root --interval=500ms --sort=" + row.sort
			awaitFirst(t, c.endpoints, flags+" --by=user", map[string]string{"USER": "culprit"})
			awaitFirst(t, c.endpoints, flags, map[string]string{"CLIENT": culpritAddress})
			if row.prefix != "" {
				awaitFirst(t, c.endpoints, flags+" --by=prefix", map[string]string{"PREFIX": row.prefix})
			}
			end()
			awaitZero(t, c.endpoints, flags+" --by=user", "culprit", strings.ToUpper(row.sort))
		})
	}
	t.Run("crowd of logins", func(t *testing.T) { crowdOfLogins(t, c) })
	t.Run("lock that is never released", func(t *testing.T) { lockThatIsNeverReleased(t, c) })
	t.Run("deleted key", func(t *testing.T) { deletedKey(t, c) })
}

// A login has no user yet, so `top` names the address.
func crowdOfLogins(t *testing.T, c *sharedCluster) {
	auth := pb.NewAuthClient(c.login(t, culpritAddress, "").ActiveConnection())
	var stops []func()
	for range 20 {
		stops = append(stops, repeat(t, 50*time.Millisecond, func(ctx context.Context) {
			auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: "culprit", Password: "culprit"})
		}))
	}
	const flags = "--user=root:root --interval=500ms --sort=time"
	awaitFirst(t, c.endpoints, flags, map[string]string{"CLIENT": culpritAddress})
	for _, stop := range stops {
		stop()
	}
	awaitZero(t, c.endpoints, flags, culpritAddress, "TIME")
}

// The oldest key of the lock has the holder's lease in its name, and the access log has the client of that lease.
func lockThatIsNeverReleased(t *testing.T, c *sharedCluster) {
	session := harness.OK[*concurrency.Session](t)(concurrency.NewSession(c.login(t, culpritAddress, "culprit")))
	harness.Fine(t, concurrency.NewMutex(session, "culprit/lock").Lock(harness.Timeout()))
	const holder = "--user=root:root get culprit/lock/ --prefix --sort-by=CREATE --limit=1 --keys-only"
	operator := harness.NewOperator(t, c.endpoints)
	lease := strings.TrimPrefix(strings.Fields(operator.Once(holder, "^culprit/lock/"))[0], "culprit/lock/")
	if line := c.awaitLine(t, `"lease":"0*`+lease+`"`); !namesCulprit(line) {
		t.Errorf("the line of the lease does not name the holder: %s", line)
	}
	harness.Fine(t, session.Close())
	operator.Once(holder, "^--\n"+harness.Succeeds)
}

// The history has the revision of the delete, and the access log has the client of that revision.
func deletedKey(t *testing.T, c *sharedCluster) {
	culprit, root := c.login(t, culpritAddress, "culprit"), c.login(t, "127.0.0.8", "root")
	harness.OK[*clientv3.DeleteResponse](t)(root.Delete(harness.Timeout(), "culprit/gone/key"))
	harness.PutAll(t, root, "culprit/gone/key=x")
	harness.OK[*clientv3.DeleteResponse](t)(culprit.Delete(harness.Timeout(), "culprit/gone/", clientv3.WithPrefix()))
	harness.OK[*clientv3.DeleteResponse](t)(root.Delete(harness.Timeout(), "culprit/gone/key"))
	deletion := regexp.MustCompile(`(\d+) .*\(deleted\)`)
	history := harness.NewOperator(t, c.endpoints).Once("--user=root:root history culprit/gone/key", deletion.String())
	if line := c.awaitLine(t, fmt.Sprintf(`"revision":%s,`, deletion.FindStringSubmatch(history)[1])); !namesCulprit(line) {
		t.Errorf("the line of the revision does not name the client: %s", line)
	}
}

func namesCulprit(line string) bool {
	return strings.Contains(line, `"user":"culprit","address":"`+culpritAddress+":")
}
