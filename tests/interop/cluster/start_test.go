package cluster

// How members find their cluster at the first start, and what becomes of them
// at later ones: etch alone, and with a real etcd among them.

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etch.test/interop/harness"
)

// mixes returns the programs of three members, by the name of the mix.
func mixes() map[string][]string {
	all := map[string][]string{"with-etcd": {"etch", "etcd", "etch"}}
	if harness.IncludesNightly() {
		all["etch"] = []string{"etch", "etch", "etch"}
	}
	return all
}

// newMembers makes members that do not know of each other yet: m0, m1, ...
func newMembers(t testing.TB, mix []string) []*harness.Server {
	t.Helper()
	var members []*harness.Server
	for i, program := range mix {
		members = append(members, harness.NewMember(t, program, fmt.Sprint("m", i)))
	}
	return members
}

// startAll starts members at once and waits for all: none is ready without a majority.
func startAll(t testing.TB, members []*harness.Server, args ...string) {
	t.Helper()
	for _, m := range members {
		m.Own = append(m.Own, args...)
		m.Launch(t)
	}
	for _, m := range members {
		if err := m.AwaitReady(); err != nil {
			t.Fatalf("%s %s: %v\n%s", m.Program, m.Name(), err, m.Log.Tail())
		}
	}
}

// startCluster starts a cluster by a static list.
func startCluster(t testing.TB, mix []string) []*harness.Server {
	t.Helper()
	members := newMembers(t, mix)
	startAll(t, members, harness.Listed(members...))
	return members
}

// agrees writes through each member and reads through all of them.
func agrees(t testing.TB, members ...*harness.Server) {
	t.Helper()
	for _, writer := range members {
		value := fmt.Sprint("by ", writer.Name(), " at ", time.Now().UnixNano())
		if _, err := harness.Connect(t, writer).Call("KV/Put", harness.Put("agreed", value)); err != nil {
			t.Fatalf("put through %s: %v\n%s", writer.Name(), err, writer.Log.Tail())
		}
		for _, reader := range members {
			r, err := harness.Connect(t, reader).Call("KV/Range", &pb.RangeRequest{Key: []byte("agreed")})
			if err != nil {
				t.Fatalf("read through %s: %v\n%s", reader.Name(), err, reader.Log.Tail())
			}
			if kvs := r.(*pb.RangeResponse).Kvs; len(kvs) != 1 || string(kvs[0].Value) != value {
				t.Errorf("%s has %v, written was %q", reader.Name(), kvs, value)
			}
		}
	}
}

// admit adds a member to the cluster. It is tried until the cluster takes it: etcd
// wants every member to have been connected for five seconds.
func admit(t testing.TB, through, joiner *harness.Server) {
	t.Helper()
	add := &pb.MemberAddRequest{PeerURLs: []string{joiner.Peer()}}
	side := harness.Connect(t, through)
	harness.Until(t, "the member is added", func() error {
		_, err := side.Call("Cluster/MemberAdd", add)
		return err
	})
}

// expel removes a member from the cluster.
func expel(t testing.TB, through *harness.Server, name string) {
	t.Helper()
	side := harness.Connect(t, through)
	r, err := side.Call("Cluster/MemberList", &pb.MemberListRequest{})
	harness.Fine(t, err)
	for _, m := range r.(*pb.MemberListResponse).Members {
		if m.Name == name {
			harness.Until(t, name+" is removed", func() error {
				_, err := side.Call("Cluster/MemberRemove", &pb.MemberRemoveRequest{ID: m.ID})
				return err
			})
			return
		}
	}
	t.Fatalf("%s is not a member", name)
}

// founderCheckTimeout is how long a founder waits for the other members to say whether it has run before. No flag changes it.
const founderCheckTimeout = time.Second

// refusesToFound demands that a founder without data exits with code 1 and these words, and creates no WAL. A founder that
// gets no answer in time rightly starts, so the test is skipped if the machine was too slow to tell the difference. The
// nightly run fails instead, so that a check which always times out is noticed.
func refusesToFound(t testing.TB, s *harness.Server, words string) {
	t.Helper()
	hasWAL := func() bool {
		_, err := os.Stat(filepath.Join(s.Dir, "member", "wal"))
		return err == nil
	}
	began := time.Now()
	s.Launch(t)
	harness.Until(t, "the founder exits or creates a WAL", func() error {
		select {
		case <-s.Exited:
		default:
			if !hasWAL() {
				return errors.New(s.Log.Tail())
			}
		}
		return nil
	})
	if hasWAL() {
		if took := time.Since(began); took >= founderCheckTimeout && !harness.IncludesNightly() {
			t.Skipf("NOT CHECKED: the founder started after %v, so the other members may have answered too late", took)
		}
		t.Fatalf("the founder has created a WAL\n%s", s.Log.Tail())
	}
	if code := s.AwaitExit(t); code != 1 || !strings.Contains(s.Log.String(), words) {
		t.Fatalf("exit code %d, wanted 1 and %q\n%s", code, words, s.Log.Tail())
	}
}

func TestStartStatic(t *testing.T) {
	t.Parallel()
	for name, mix := range mixes() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			members := startCluster(t, mix)
			agrees(t, members...)
			if got := harness.Names(t, members[0]); !slices.Equal(got, []string{"m0", "m1", "m2"}) {
				t.Errorf("members: %v", got)
			}
			// Once there is data, none of these flags is read.
			wrong := members[0]
			wrong.Own = append(wrong.Own, "--initial-cluster=x=http://127.0.0.1:9", "--initial-cluster-token=other", "--initial-cluster-state=existing")
			wrong.Restart(t, syscall.SIGTERM)
			agrees(t, members...)
		})
	}
}

// TestStartDiscovery has the members find each other in another cluster.
func TestStartDiscovery(t *testing.T) {
	t.Parallel()
	for _, service := range harness.PlusNightly([]string{"etch"}, "etcd") {
		for name, mix := range mixes() {
			t.Run(service+"/"+name, func(t *testing.T) {
				t.Parallel()
				registry := harness.StartServer(t, service)
				side := harness.Connect(t, registry)
				flags := []string{"--discovery-endpoints=http://" + registry.OwnEndpoint(), "--discovery-token=three"}
				harness.EndsWith(t, harness.NewMember(t, "etch", "early", flags...), "discovery: size key not found")
				_, err := side.Call("KV/Put", harness.Put("/_etcd/registry/three/_config/size", "3"))
				harness.Fine(t, err)
				members := newMembers(t, mix)
				startAll(t, members, flags...)
				agrees(t, members...)
				harness.EndsWith(t, harness.NewMember(t, "etch", "late", flags...), "discovery: cluster is full")
				// With data the service is not needed any more.
				registry.Stop(t, syscall.SIGTERM)
				members[0].Restart(t, syscall.SIGTERM)
				agrees(t, members...)
			})
		}
	}
}

// TestStartDNS has the members find each other through SRV records of their own
// name server.
func TestStartDNS(t *testing.T) {
	if !harness.HasOwnNames(t) {
		return
	}
	zone := harness.Zone{}
	clusters := map[string][]*harness.Server{}
	for name, mix := range mixes() {
		clusters[name] = newMembers(t, mix)
		for _, m := range clusters[name] {
			url := harness.OK[*url.URL](t)(url.Parse(m.Peer()))
			port := harness.OK[int](t)(strconv.Atoi(url.Port()))
			service := "_etcd-server-" + name + "._tcp.start.test"
			zone[service] = append(zone[service], harness.SRV{Host: "host." + m.Name() + ".test", Port: port})
		}
	}
	zone.Serve(t)
	stranger := harness.NewMember(t, "etch", "stranger", "--discovery-srv=start.test", "--discovery-srv-name=with-etcd")
	harness.EndsWith(t, stranger, "cannot find local etcd member \\\"stranger\\\" in SRV records")
	harness.EndsWith(t, harness.NewMember(t, "etch", "lost", "--discovery-srv=nowhere.test"), "lookup _etcd-server._tcp.nowhere.test on 127.0.0.1:53: no such host")
	for name, members := range clusters {
		startAll(t, members, "--discovery-srv=start.test", "--discovery-srv-name="+name)
		agrees(t, members...)
	}
}

// TestStartJoin has a fourth member join a running cluster.
func TestStartJoin(t *testing.T) {
	t.Parallel()
	type join struct{ cluster, joiner string }
	for _, c := range harness.PlusNightly([]join{{"etcd", "etch"}}, join{"etch", "etch"}, join{"etch", "etcd"}) {
		t.Run(c.joiner+" into "+c.cluster, func(t *testing.T) {
			t.Parallel()
			members := startCluster(t, []string{c.cluster, c.cluster, c.cluster})
			joiner := harness.NewMember(t, c.joiner, "joiner", "--initial-cluster-state=existing")
			joiner.Own = append(joiner.Own, harness.Listed(append(members, joiner)...))
			harness.EndsWith(t, joiner, "member count is unequal")
			admit(t, members[0], joiner)
			// Cut short at any point, it can be started again with the same flags.
			joiner.Launch(t)
			awaitFile(t, filepath.Join(joiner.Dir, "member", "wal"))
			joiner.Restart(t, syscall.SIGKILL)
			all := append(members, joiner)
			agrees(t, all...)
			if got := harness.Names(t, joiner); !slices.Equal(got, []string{"joiner", "m0", "m1", "m2"}) {
				t.Errorf("members: %v", got)
			}
			joiner.Restart(t, syscall.SIGTERM)
			agrees(t, all...)
		})
	}
}

func awaitFile(t testing.TB, path string) {
	t.Helper()
	harness.Fine(t, harness.RepeatFor(harness.Patience, time.Millisecond, func() error {
		_, err := os.Stat(path)
		return err
	}))
}

// TestStartWithoutDisk: a member that has lost its data must not vote under its
// old id. It is replaced instead.
func TestStartWithoutDisk(t *testing.T) {
	t.Parallel()
	for name, mix := range mixes() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			members := startCluster(t, mix)
			agrees(t, members...) // The other members must know that the first member has run.
			lost := members[0]
			lost.Stop(t, syscall.SIGKILL)
			harness.Fine(t, os.RemoveAll(lost.Dir))
			refusesToFound(t, lost, "has already been bootstrapped")
			lost.Own = append(lost.Own, "--initial-cluster-state=existing")
			harness.EndsWith(t, lost, "has already been bootstrapped")
			if _, err := os.Stat(filepath.Join(lost.Dir, "member", "wal")); err == nil {
				t.Error("a refused start has made a WAL")
			}
			expel(t, members[1], "m0")
			admit(t, members[1], lost)
			harness.Fine(t, os.RemoveAll(lost.Dir))
			lost.Start(t)
			agrees(t, members...)
		})
	}
}

// TestStartRemoved: a member that was removed while it was away learns so, and ends (etcd issue 7512).
func TestStartRemoved(t *testing.T) {
	t.Parallel()
	for name, mix := range mixes() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			members := startCluster(t, mix)
			removed := members[0]
			removed.Stop(t, syscall.SIGTERM)
			expel(t, members[1], "m0")
			removed.Launch(t)
			removed.AwaitExit(t)
			if !strings.Contains(removed.Log.String(), "the member has been permanently removed from the cluster") {
				t.Errorf("it does not say why it ends:\n%s", removed.Log.Tail())
			}
			agrees(t, members[1:]...)
		})
	}
}

// TestStartRestored starts three members from one snapshot.
func TestStartRestored(t *testing.T) {
	t.Parallel()
	old := harness.StartServer(t, "etch")
	_, err := harness.Connect(t, old).Call("KV/Put", harness.Put("kept", "since before"))
	harness.Fine(t, err)
	snapshot := filepath.Join(t.TempDir(), "snapshot")
	harness.SnapshotOf(t, old, snapshot)
	for _, tool := range []string{harness.Programs["etcdutl"], harness.AsEtcdutl(t)} {
		for name, mix := range mixes() {
			t.Run(filepath.Base(filepath.Dir(tool))+"/"+name, func(t *testing.T) {
				t.Parallel()
				members := newMembers(t, mix)
				for _, m := range members {
					out := harness.Utl(tool, t.TempDir(), "snapshot", "restore", snapshot, "--data-dir="+m.Dir, "--name="+m.Name(),
						harness.Listed(members...), "--initial-cluster-token=restored", "--initial-advertise-peer-urls="+m.Peer())
					if _, err := os.Stat(m.Dir); err != nil {
						t.Fatalf("%v\n%s", err, out)
					}
				}
				// The restored data knows its cluster; the token of the flags counts for nothing.
				startAll(t, members, harness.Listed(members...))
				agrees(t, members...)
				r, err := harness.Connect(t, members[2]).Call("KV/Range", &pb.RangeRequest{Key: []byte("kept")})
				harness.Fine(t, err)
				if kvs := r.(*pb.RangeResponse).Kvs; len(kvs) != 1 || string(kvs[0].Value) != "since before" {
					t.Errorf("restored: %v", kvs)
				}
			})
		}
	}
}

// TestStartRefused compares how etcd and etch refuse to start: etch says what
// etcd says, and may add to it (etcd issues 13757, 5244).
func TestStartRefused(t *testing.T) {
	t.Parallel()
	running := harness.StartServer(t, "etcd")
	side := harness.Connect(t, running)
	for key, value := range map[string]string{"bad": "three", "one": "1"} {
		_, err := side.Call("KV/Put", harness.Put("/_etcd/registry/"+key+"/_config/size", value))
		harness.Fine(t, err)
	}
	_, err := side.Call("KV/Put", harness.Put("/_etcd/registry/one/members/1", "x=http://127.0.0.1:9"))
	harness.Fine(t, err)
	service := "--discovery-endpoints=" + running.OwnEndpoint()
	own := "m=http://127.0.0.1:9"
	for _, flags := range [][]string{
		{"--initial-cluster=a=http://127.0.0.1:9"},
		{"--initial-cluster=" + own + ",b=http://127.0.0.1:9"},
		{"--initial-cluster=m=http://127.0.0.1:10"},
		{"--initial-cluster=m=http://127.0.0.1:9,m=http://127.0.0.1:10"},
		{"--initial-cluster=" + own, "--initial-advertise-peer-urls=http://127.0.0.1:9,http://127.0.0.1:10"},
		{"--initial-cluster=m=127.0.0.1:9"},
		{"--initial-cluster=m"},
		{"--initial-cluster=m=http://127.0.0.1"},
		{"--initial-cluster=" + own, "--initial-cluster-state=existing"},
		{"--initial-cluster=" + own + ",b=http://127.0.0.1:10", "--initial-cluster-state=existing"},
		{"--initial-cluster=" + own + ",b=http://127.0.0.1:9", "--initial-cluster-state=existing"},
		{"--initial-cluster=b=http://127.0.0.1:10", "--initial-cluster-state=existing"},
		{"--initial-cluster=" + own, "--initial-cluster-state=maybe"},
		{"--initial-cluster=" + own, service, "--discovery-token=t"},
		{"--initial-cluster=" + own, "--discovery-srv=example.test"},
		{"--discovery-token=t"},
		{service},
		{service, "--discovery-token=none"},
		{service, "--discovery-token=bad"},
		{service, "--discovery-token=one"},
		{service, "--discovery-token=one", "--initial-cluster-state=existing"},
	} {
		t.Run(strings.Join(flags, " "), func(t *testing.T) {
			t.Parallel()
			want, wantCode := refusal(t, "etcd", flags)
			got, code := refusal(t, "etch", flags)
			// Here etcd shows what is advertised, in which nothing is missing.
			start, _, _ := strings.Cut(want, " but missing from --initial-cluster=")
			if code != wantCode || !strings.HasPrefix(got, strings.TrimSuffix(start, ")")) {
				t.Errorf("etcd (exit code %d): %s\netch (exit code %d): %s", wantCode, want, code, got)
			}
		})
	}
}

// refusal is the error of a start that fails, and the exit code.
func refusal(t testing.TB, program string, flags []string) (string, int) {
	t.Helper()
	dir := t.TempDir()
	s := &harness.Server{Program: program, Dir: dir, Own: append([]string{
		"--name=m", "--data-dir=" + dir, "--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:9",
		"--listen-peer-urls=http://127.0.0.1:0", "--initial-advertise-peer-urls=http://127.0.0.1:9",
	}, flags...)}
	s.Launch(t)
	code := s.AwaitExit(t)
	last := ""
	for line := range strings.Lines(s.Log.String()) {
		var fields struct{ Error string }
		if json.Unmarshal([]byte(line), &fields) == nil && fields.Error != "" {
			last = fields.Error
		}
	}
	if last == "" {
		// What is wrong on the command line is said in plain words.
		last, _, _ = strings.Cut(s.Log.String(), "\n")
	}
	return last, code
}
