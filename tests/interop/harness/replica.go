package harness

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

// ReadReplica is a server with --replica-of.
type ReadReplica struct {
	*Server
	Feed string // its peer URL
}

func FreeURL(t testing.TB) string { return fmt.Sprint("http://127.0.0.1:", FreePort(t)) }

// SourceFlags keep replicas with their source on a machine that stalls.
var SourceFlags = []string{"--election-timeout=4000", "--bcrypt-cost=4"}

// AnyPeer makes a source accept replicas that have neither a certificate nor a password. etcd ignores the variable.
const AnyPeer = "ETCD_REPLICA_FEED=any-peer"

// NewSources prepares a cluster of n members that accept any replica.
func NewSources(t testing.TB, n int, flags ...string) *Cluster {
	return NewCluster(t, slices.Repeat([]string{"etch"}, n), slices.Concat(SourceFlags, []string{"--replica-feed=any-peer"}, flags)...)
}

// RunMixedSources starts a cluster with a member of each program. The etch members accept any replica.
func RunMixedSources(t testing.TB, programs []string, flags ...string) *Cluster {
	t.Helper()
	c := NewCluster(t, programs, flags...)
	for _, s := range c.Members {
		s.Env = append(s.Env, AnyPeer)
	}
	c.Start(t)
	return c
}

func RunSources(t testing.TB, n int, flags ...string) *Cluster {
	t.Helper()
	c := NewSources(t, n, flags...)
	c.Start(t)
	return c
}

func NewReplica(t testing.TB, name string, sources []string, flags ...string) ReadReplica {
	r := ReadReplica{NewServer(t, "etch"), FreeURL(t)}
	r.Own = append([]string{
		"--name=" + name, "--data-dir=" + r.Dir, "--replica-of=" + strings.Join(sources, ","), "--listen-peer-urls=" + r.Feed,
		"--listen-client-urls=http://" + r.OwnEndpoint(), "--advertise-client-urls=http://" + r.OwnEndpoint(), "--bcrypt-cost=4", "--replica-feed=any-peer",
	}, flags...)
	t.Cleanup(func() {
		if r.Log != nil && (t.Failed() || r.Log.Of("panicked") > 0) {
			t.Errorf("the log of %s:\n%s", name, r.Log.Tail())
		}
	})
	return r
}

func StartReplica(t testing.TB, name string, sources []string, flags ...string) ReadReplica {
	t.Helper()
	r := NewReplica(t, name, sources, flags...)
	r.Start(t)
	return r
}

// BecomeReplica makes a server that has not been started a replica of new members with these programs. It has a
// certificate, since the tests choose root's password.
func (s *Server) BecomeReplica(t testing.TB, programs []string) {
	source := &Server{Program: programs[0], Dir: filepath.Join(t.TempDir(), "data"), Port: FreePort(t)}
	feed := fmt.Sprint("https://127.0.0.1:", FreePort(t))
	listen := "--listen-peer-urls=" + feed
	if len(programs) > 1 {
		source.gather(t, programs[1:])
		listen = source.Member[1] + "," + feed
	}
	certificate := NewAuthority(t, "peers").PeerFlags(t, "peer")
	source.Member = slices.Concat(source.Member, certificate, []string{listen, "--peer-cert-allowed-cn=peer"})
	s.Member = append(certificate, "--replica-of="+feed, fmt.Sprint("--listen-peer-urls=https://127.0.0.1:", FreePort(t)))
	s.others, source.others = append(source.others, source), nil
}

// PeerFlags are those of a process that shows its peers a new certificate, and verifies theirs.
func (a *Authority) PeerFlags(t testing.TB, name string) []string {
	id := a.Sign(t, name, nil)
	return Papers{Trusted: a.File, Cert: id.Cert, Key: id.Key}.Flags()
}

// Files stands for the member's directory within the replica's.
func (r ReadReplica) Files() *Server {
	return &Server{Program: r.Program, Port: r.Port, Dir: filepath.Join(r.Dir, "replica")}
}

// IsUnready waits until /readyz fails, and names this cause.
func (r ReadReplica) IsUnready(t testing.TB, cause string) {
	t.Helper()
	Until(t, "/readyz fails with "+cause, func() error {
		if page := (&Side{Server: r.Server}).Page("/readyz"); !strings.HasPrefix(page, "503") || !strings.Contains(page, cause) {
			return fmt.Errorf("%s", page)
		}
		return nil
	})
}

// HasCopied checks how many copies of the database the replica has begun.
func (r ReadReplica) HasCopied(t testing.TB, want float64) {
	t.Helper()
	if got := r.MetricSum(t, "etch_replica_copies_total"); got != want {
		t.Errorf("%s has taken %v copies, not %v", r.Name(), got, want)
	}
}

// KeptFiles are the snapshot files in which the replica keeps discarded databases, oldest first.
func (r ReadReplica) KeptFiles(t testing.TB) []string {
	return OK[[]string](t)(filepath.Glob(filepath.Join(r.Files().Dir, "kept-*-rev-*.db")))
}

// HasKept waits for a kept file, and checks that the oldest one can be restored and has this value.
func (r ReadReplica) HasKept(t testing.TB, key, want string) {
	t.Helper()
	r.Says(t, "kept the replica's data")
	path := r.KeptFiles(t)[0]
	RestoreTo(t, path, filepath.Join(t.TempDir(), "restored"))
	if got := KeysInSnapshot(t, path)[key]; got != want {
		t.Errorf("in the kept file, %s is %q, not %q", key, got, want)
	}
}

// MetricSum adds up the series of a metric, which must exist.
func (s *Server) MetricSum(t testing.TB, name string) (sum float64) {
	t.Helper()
	types, values := (&Side{Server: s}).Families(t)
	if types[name] == "" {
		t.Fatalf("no metric %s", name)
	}
	for series, value := range values {
		if series == name || strings.HasPrefix(series, name+"{") {
			sum += OK[float64](t)(strconv.ParseFloat(value, 64))
		}
	}
	return sum
}

// Feeder waits until a member but these has a replica, and returns its place.
func (c *Cluster) Feeder(t testing.TB, except ...int) (at int) {
	t.Helper()
	Until(t, "a member has a replica", Holds(func() bool {
		at = slices.IndexFunc(c.Places(), func(i int) bool {
			return !slices.Contains(except, i) && c.Members[i].MetricSum(t, "etch_replica_feeds") > 0
		})
		return at >= 0
	}))
	return at
}

// PutValue writes a key, and returns the revision.
func PutValue(t *testing.T, client *clientv3.Client, key, value string, options ...clientv3.OpOption) int64 {
	t.Helper()
	put := func() (*clientv3.PutResponse, error) { return client.Put(Timeout(), key, value, options...) }
	return Retried(t, "a put of "+key, put).Header.Revision
}

// ReadsValue checks the first answer to a read. An empty value stands for no key.
func ReadsValue(t *testing.T, client *clientv3.Client, key, want string, options ...clientv3.OpOption) {
	t.Helper()
	var got strings.Builder
	for _, kv := range Retried(t, "a get of "+key, func() (*clientv3.GetResponse, error) { return client.Get(Timeout(), key, options...) }).Kvs {
		got.WriteString(string(kv.Value))
	}
	if got.String() != want {
		t.Fatalf("%s is %q, not %q", key, got.String(), want)
	}
}
