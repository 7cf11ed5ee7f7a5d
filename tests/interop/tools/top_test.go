package tools

// What `etchctl top` says that each client holds and costs.

import (
	"context"
	"fmt"
	"net"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"etch.test/interop/harness"
)

var columnGap = regexp.MustCompile(`  +`)

// topRows runs `top`, and returns the rows of its last table without the total. A row has its cells by heading.
func topRows(t testing.TB, endpoints, flags string) (rows []map[string]string, out string) {
	t.Helper()
	out = harness.NewOperator(t, endpoints).Once("top "+flags, harness.Succeeds)
	tables, _, _ := strings.Cut(out, "\n--\n")
	lines := strings.Split(tables[strings.LastIndex(tables, "\n\n")+2:], "\n")
	headings := strings.Fields(lines[0])
	for _, line := range lines[1 : len(lines)-1] {
		row := map[string]string{}
		for i, cell := range columnGap.Split(strings.TrimSpace(line), -1) {
			row[headings[i]] = cell
		}
		rows = append(rows, row)
	}
	return rows, out
}

// awaitFirst waits until the first row of the last table has these cells.
func awaitFirst(t testing.TB, endpoints, flags string, want map[string]string) {
	t.Helper()
	harness.Until(t, "top "+flags, func() error {
		rows, out := topRows(t, endpoints, flags)
		for heading, cell := range want {
			if len(rows) == 0 || rows[0][heading] != cell {
				return fmt.Errorf("the first row does not have %v:\n%s", want, out)
			}
		}
		return nil
	})
}

// awaitZero waits until a user or an address has no row, or has 0 in a column.
func awaitZero(t testing.TB, endpoints, flags, name, heading string) {
	t.Helper()
	harness.Until(t, "top "+flags, func() error {
		rows, out := topRows(t, endpoints, flags)
		for _, row := range rows {
			if (row["USER"] == name || row["CLIENT"] == name) && strings.Fields(row[heading])[0] != "0" {
				return fmt.Errorf("%s still has %s:\n%s", name, heading, out)
			}
		}
		return nil
	})
}

// clientFrom returns a client whose connection comes from this loopback address.
func clientFrom(t testing.TB, address string, config clientv3.Config) *clientv3.Client {
	t.Helper()
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(address)}}
	dial := func(ctx context.Context, to string) (net.Conn, error) { return dialer.DialContext(ctx, "tcp", to) }
	config.DialTimeout, config.Logger, config.DialOptions = harness.Patience, zap.NewNop(), []grpc.DialOption{grpc.WithContextDialer(dial)}
	return harness.OpenClient(t, config)
}

// openWatchers creates watchers on one stream. They end with the returned function.
func openWatchers(t testing.TB, c *clientv3.Client, key string, count int) context.CancelFunc {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	for range count {
		harness.Next(t, c.Watch(ctx, key, clientv3.WithCreatedNotify()))
	}
	return cancel
}

// TestTopShowsWhatClientsHold: a client that has gone quiet is named with its watchers and connections, by its address
// and by the user of its token, until it closes them.
func TestTopShowsWhatClientsHold(t *testing.T) {
	t.Parallel()
	s, admin := harness.Etch(t, "--bcrypt-cost=4")
	harness.WithUsers(t, admin, "ann", "a/")
	config := clientv3.Config{Endpoints: []string{s.Endpoint()}, Username: "ann", Password: "ann"}
	var clients []*clientv3.Client
	for range 3 {
		c := clientFrom(t, "127.0.0.7", config)
		harness.PutAll(t, c, "a/key=x")
		clients = append(clients, c)
	}
	cancel := openWatchers(t, clients[0], "a/key", 20)
	defer openWatchers(t, clients[0], "a/key", 5)()

	const flags = "--user=root:r --interval=50ms --sort=watchers"
	awaitFirst(t, s.Endpoint(), flags, map[string]string{"CLIENT": "127.0.0.7", "WATCHERS": "25", "CONNECTIONS": "3", "REQUESTS": "0"})
	cancel()
	clients[2].Close()
	awaitFirst(t, s.Endpoint(), flags+" --by=user", map[string]string{"USER": "ann", "WATCHERS": "5", "CONNECTIONS": "2"})
	operator := harness.NewOperator(t, s.Endpoint())
	operator.Once("top --user=root:r --interval=0 --by=user --filter=ann -w json", `"name":"ann".*"time_us":[1-9]\d*,"connections":2,"watchers":5`)
	operator.Once("top --by=prefix --sort=watchers", "not by prefix")
	clients[0].Close()
	awaitZero(t, s.Endpoint(), flags, "127.0.0.7", "WATCHERS")
}

func TestTopShowsWhoseRequestsFail(t *testing.T) {
	t.Parallel()
	s, busy := harness.Etch(t)
	harness.PutAll(t, busy, "a=1", "b=2", "c=3")
	c := clientFrom(t, "127.0.0.7", clientv3.Config{Endpoints: []string{s.Endpoint()}})
	if _, err := c.Put(harness.Timeout(), "key", "value", clientv3.WithLease(7)); err == nil {
		t.Fatal("a put with an unknown lease has succeeded")
	}
	awaitFirst(t, s.Endpoint(), "--interval=0 --sort=failed", map[string]string{"CLIENT": "127.0.0.7"})
	harness.NewOperator(t, s.Endpoint()).Once("top --interval=0 --by=address --filter=127.0.0.7 -w json", `"name":"127.0.0.7".*"failed":1\b`)
}

// TestTopInAnUpgrade: either release of etchctl works with either release of a member, and numbers that a member
// has not reported do not look complete.
func TestTopInAnUpgrade(t *testing.T) {
	if harness.Programs[harness.ReleasedEtch] == "" {
		t.Skip("ETCH_RELEASED_BIN names no earlier etch")
	}
	t.Parallel()
	c := harness.RunCluster(t, []string{harness.ReleasedEtch, "etch"})
	for _, s := range c.Members {
		defer openWatchers(t, clientFrom(t, "127.0.0.7", clientv3.Config{Endpoints: []string{s.Endpoint()}}), "key", 3)()
	}
	old, both := c.Members[0].Endpoint(), strings.Join(c.Endpoints(), ",")
	const flags = "--interval=0 --sort=watchers --filter=127.0.0.7"
	awaitFirst(t, old, flags, map[string]string{"WATCHERS": "3"})
	awaitFirst(t, both, flags, map[string]string{"WATCHERS": "6"})
	released := exec.Command(harness.Programs[harness.ReleasedEtch], "ctl", "top", "--interval=0", "--endpoints="+both)
	if out, err := released.CombinedOutput(); err != nil || !strings.Contains(string(out), "127.0.0.7") {
		t.Errorf("the earlier etchctl: %v: %s", err, out)
	}
}
