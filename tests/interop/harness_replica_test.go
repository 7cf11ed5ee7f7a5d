package interop

// Read replicas and their sources as processes.

import (
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// readReplica is a server with --replica-of.
type readReplica struct {
	*Server
	feed string // its peer URL
}

func freeURL(t testing.TB) string { return fmt.Sprint("http://127.0.0.1:", freePort(t)) }

// sourceFlags keep replicas with their source on a machine that stalls.
var sourceFlags = []string{"--election-timeout=4000", "--bcrypt-cost=4"}

// anyPeer makes a source accept replicas that have neither a certificate nor a password. etcd ignores the variable.
const anyPeer = "ETCD_REPLICA_FEED=any-peer"

// newSources prepares a cluster of n members that accept any replica.
func newSources(t testing.TB, n int, flags ...string) *cluster {
	return newCluster(t, slices.Repeat([]string{"etch"}, n), slices.Concat(sourceFlags, []string{"--replica-feed=any-peer"}, flags)...)
}

// runMixedSources starts a cluster with a member of each program. The etch members accept any replica.
func runMixedSources(t testing.TB, programs []string, flags ...string) *cluster {
	t.Helper()
	c := newCluster(t, programs, flags...)
	for _, s := range c.members {
		s.Env = append(s.Env, anyPeer)
	}
	c.start(t)
	return c
}

func runSources(t testing.TB, n int, flags ...string) *cluster {
	t.Helper()
	c := newSources(t, n, flags...)
	c.start(t)
	return c
}

func newReplica(t testing.TB, name string, sources []string, flags ...string) readReplica {
	r := readReplica{newServer(t, "etch"), freeURL(t)}
	r.Own = append([]string{
		"--name=" + name, "--data-dir=" + r.Dir, "--replica-of=" + strings.Join(sources, ","), "--listen-peer-urls=" + r.feed,
		"--listen-client-urls=http://" + r.own(), "--advertise-client-urls=http://" + r.own(), "--bcrypt-cost=4", "--replica-feed=any-peer",
	}, flags...)
	t.Cleanup(func() {
		if r.Log != nil && (t.Failed() || r.Log.of("panicked") > 0) {
			t.Errorf("the log of %s:\n%s", name, r.Log.Tail())
		}
	})
	return r
}

func startReplica(t testing.TB, name string, sources []string, flags ...string) readReplica {
	t.Helper()
	r := newReplica(t, name, sources, flags...)
	r.Start(t)
	return r
}

// becomeReplica makes a server that has not been started a replica of new members with these programs. It has a
// certificate, since the tests choose root's password.
func (s *Server) becomeReplica(t testing.TB, programs []string) {
	source := &Server{Program: programs[0], Dir: filepath.Join(t.TempDir(), "data"), Port: freePort(t)}
	feed := fmt.Sprint("https://127.0.0.1:", freePort(t))
	listen := "--listen-peer-urls=" + feed
	if len(programs) > 1 {
		source.gather(t, programs[1:])
		listen = source.Member[1] + "," + feed
	}
	certificate := newAuthority(t, "peers").peerFlags(t, "peer")
	source.Member = slices.Concat(source.Member, certificate, []string{listen, "--peer-cert-allowed-cn=peer"})
	s.Member = append(certificate, "--replica-of="+feed, fmt.Sprint("--listen-peer-urls=https://127.0.0.1:", freePort(t)))
	s.others, source.others = append(source.others, source), nil
}

// peerFlags are those of a process that shows its peers a new certificate, and verifies theirs.
func (a *authority) peerFlags(t testing.TB, name string) []string {
	id := a.sign(t, name, nil)
	return papers{trusted: a.file, cert: id.cert, key: id.key}.flags()
}

// files stands for the member's directory within the replica's.
func (r readReplica) files() *Server {
	return &Server{Program: r.Program, Port: r.Port, Dir: filepath.Join(r.Dir, "replica")}
}

// isUnready waits until /readyz fails, and names this cause.
func (r readReplica) isUnready(t testing.TB, cause string) {
	t.Helper()
	until(t, "/readyz fails with "+cause, func() error {
		if page := (&Side{Server: r.Server}).page("/readyz"); !strings.HasPrefix(page, "503") || !strings.Contains(page, cause) {
			return fmt.Errorf("%s", page)
		}
		return nil
	})
}

// hasCopied checks how many copies of the database the replica has begun.
func (r readReplica) hasCopied(t testing.TB, want float64) {
	t.Helper()
	if got := r.metricSum(t, "etch_replica_copies_total"); got != want {
		t.Errorf("%s has taken %v copies, not %v", r.name(), got, want)
	}
}

// keptFiles are the snapshot files in which the replica keeps discarded databases, oldest first.
func (r readReplica) keptFiles(t testing.TB) []string {
	return ok[[]string](t)(filepath.Glob(filepath.Join(r.files().Dir, "kept-*-rev-*.db")))
}

// hasKept waits for a kept file, and checks that the oldest one can be restored and has this value.
func (r readReplica) hasKept(t testing.TB, key, want string) {
	t.Helper()
	r.says(t, "kept the replica's data")
	path := r.keptFiles(t)[0]
	restoreTo(t, path, filepath.Join(t.TempDir(), "restored"))
	if got := keysInSnapshot(t, path)[key]; got != want {
		t.Errorf("in the kept file, %s is %q, not %q", key, got, want)
	}
}

// metricSum adds up the series of a metric, which must exist.
func (s *Server) metricSum(t testing.TB, name string) (sum float64) {
	t.Helper()
	types, values := (&Side{Server: s}).families(t)
	if types[name] == "" {
		t.Fatalf("no metric %s", name)
	}
	for series, value := range values {
		if series == name || strings.HasPrefix(series, name+"{") {
			sum += ok[float64](t)(strconv.ParseFloat(value, 64))
		}
	}
	return sum
}

// feeder waits until a member but these has a replica, and returns its place.
func (c *cluster) feeder(t testing.TB, except ...int) (at int) {
	t.Helper()
	until(t, "a member has a replica", holds(func() bool {
		at = slices.IndexFunc(c.places(), func(i int) bool {
			return !slices.Contains(except, i) && c.members[i].metricSum(t, "etch_replica_feeds") > 0
		})
		return at >= 0
	}))
	return at
}

// putValue writes a key, and returns the revision.
func putValue(t *testing.T, client *clientv3.Client, key, value string, options ...clientv3.OpOption) int64 {
	t.Helper()
	put := func() (*clientv3.PutResponse, error) { return client.Put(timeout(), key, value, options...) }
	return retried(t, "a put of "+key, put).Header.Revision
}

// readsValue checks the first answer to a read. An empty value stands for no key.
func readsValue(t *testing.T, client *clientv3.Client, key, want string, options ...clientv3.OpOption) {
	t.Helper()
	got := ""
	for _, kv := range retried(t, "a get of "+key, func() (*clientv3.GetResponse, error) { return client.Get(timeout(), key, options...) }).Kvs {
		got += string(kv.Value)
	}
	if got != want {
		t.Fatalf("%s is %q, not %q", key, got, want)
	}
}
