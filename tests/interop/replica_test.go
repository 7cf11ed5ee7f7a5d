package interop

// What read replicas serve. Not here: failures (replica_faults_test.go), users (replica_trust_test.go), the comparison
// with etcd (TestCarried).

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

// replicaTree is three members, a replica of a follower, and a replica of that replica.
type replicaTree struct {
	*cluster
	source        int
	parent, child readReplica
	consoles      []string // of the first member, and of the child
}

// The steps share the processes, and run in this order.
func TestReplicaTree(t *testing.T) {
	t.Parallel()
	tree := &replicaTree{cluster: newSources(t, 3), consoles: []string{freeURL(t), freeURL(t)}}
	setFlag(tree.members[0], "--listen-console-urls", tree.consoles[0])
	tree.start(t)
	putValue(t, tree.client(t), "copied", "yes")
	tree.source = (tree.leader(t) + 1) % 3
	tree.parent = startReplica(t, "parent", []string{tree.peers[tree.source]})
	tree.child = startReplica(t, "child", []string{tree.parent.feed}, "--listen-console-urls="+tree.consoles[1])
	t.Run("reads and writes", tree.readsAndWrites)
	t.Run("leases", tree.leases)
	t.Run("locks", tree.locks)
	t.Run("monitoring", tree.monitoring)
	t.Run("members", tree.memberChanges)
	tree.parent.hasCopied(t, 1)
	tree.child.hasCopied(t, 1)
}

func (tree *replicaTree) readsAndWrites(t *testing.T) {
	voters, child := tree.client(t), newClient(t, tree.child.Server)
	readsValue(t, child, "copied", "yes", clientv3.WithSerializable())
	for i := range 10 {
		putValue(t, voters, "theirs", fmt.Sprint(i))
		readsValue(t, child, "theirs", fmt.Sprint(i))
		revision := putValue(t, child, "ours", fmt.Sprint(i))
		readsValue(t, child, "ours", fmt.Sprint(i), clientv3.WithSerializable())
		readsValue(t, voters, "ours", fmt.Sprint(i), clientv3.WithRev(revision))
	}
	(&cluster{members: []*Server{tree.members[0], tree.parent.Server, tree.child.Server}}).agree(t)
}

func (tree *replicaTree) leases(t *testing.T) {
	voters, child := tree.client(t), newClient(t, tree.child.Server)
	long := ok[*clientv3.LeaseGrantResponse](t)(child.Grant(timeout(), 600)).ID
	short := ok[*clientv3.LeaseGrantResponse](t)(child.Grant(timeout(), 6)).ID
	revision := putValue(t, child, "leased", "yes", clientv3.WithLease(short))
	if r := <-child.Watch(timeout(), "leased", clientv3.WithRev(revision+1)); len(r.Events) != 1 || r.Events[0].Type != clientv3.EventTypeDelete {
		t.Fatalf("the lease does not expire: %v", r)
	}
	if _, err := child.KeepAliveOnce(timeout(), short); !errors.Is(err, rpctypes.ErrLeaseNotFound) {
		t.Errorf("renewing an expired lease: %v", err)
	}
	before := ok[*clientv3.LeaseTimeToLiveResponse](t)(child.TimeToLive(timeout(), long)).TTL
	if before <= 0 || before > 595 {
		t.Fatalf("%d s are left", before)
	}
	until(t, "a renewal reaches the leader", holds(func() bool {
		ok[*clientv3.LeaseKeepAliveResponse](t)(child.KeepAliveOnce(timeout(), long))
		return ok[*clientv3.LeaseTimeToLiveResponse](t)(voters.TimeToLive(timeout(), long)).TTL > before
	}))
}

func (tree *replicaTree) locks(t *testing.T) {
	voters := tree.client(t)
	request := func() *v3lockpb.LockRequest {
		return &v3lockpb.LockRequest{Name: []byte("lock"), Lease: int64(ok[*clientv3.LeaseGrantResponse](t)(voters.Grant(timeout(), 600)).ID)}
	}
	holder, waiter := v3lockpb.NewLockClient(dial(t, tree.parent.Server)), v3lockpb.NewLockClient(dial(t, tree.child.Server))
	held := ok[*v3lockpb.LockResponse](t)(holder.Lock(timeout(), request()))
	second, done := request(), make(chan error, 1)
	var next *v3lockpb.LockResponse
	go func() {
		var err error
		next, err = waiter.Lock(timeout(), second)
		done <- err
	}()
	until(t, "the second client waits", holds(func() bool {
		return ok[*clientv3.GetResponse](t)(voters.Get(timeout(), "lock/", clientv3.WithPrefix())).Count == 2
	}))
	freed := ok[*v3lockpb.UnlockResponse](t)(holder.Unlock(timeout(), &v3lockpb.UnlockRequest{Key: held.Key}))
	if fine(t, <-done); next.Header.Revision < freed.Header.Revision {
		t.Errorf("locked at revision %d, and freed at %d", next.Header.Revision, freed.Header.Revision)
	}
}

func (tree *replicaTree) monitoring(t *testing.T) {
	revision, source := putValue(t, tree.client(t), "last", "yes"), tree.name(tree.source)
	for _, s := range []*Server{tree.members[tree.source], tree.parent.Server} {
		until(t, s.name()+" counts its replica", holds(func() bool {
			return s.metricSum(t, "etch_replica_feeds") == 1 && s.metricSum(t, "etch_replica_sent_bytes_total") > 0
		}))
	}
	until(t, "no lag", holds(func() bool { return tree.child.metricSum(t, "etch_replica_lag_entries") == 0 }))
	want := fmt.Sprintf("[{child parent %d} {parent %s %[1]d}]", revision, source)
	lists := func(page string) error {
		var status struct {
			Replicas []struct {
				Name, Source string
				Revision     int64
			}
		}
		if json.Unmarshal([]byte(page), &status) != nil || fmt.Sprint(status.Replicas) != want {
			return fmt.Errorf("not %s: %s", want, page)
		}
		return nil
	}
	for _, url := range tree.consoles {
		until(t, "the console lists the replicas", func() error {
			_, page := httpGet(t, url+"/api/cluster")
			return lists(page)
		})
	}
	fine(t, lists(clusterPrints(t, tree.cluster, 0, "replicas", "status", "--peer-url", tree.peers[0], "-wjson")))
	table := clusterPrints(t, tree.cluster, 0, "REPLICA", "status", "--endpoints", tree.child.own())
	if !regexp.MustCompile(fmt.Sprintf(`\nchild +parent +\S+ +%d +\d+ +\d+ ms`, revision)).MatchString(table) {
		t.Error(table)
	}
}

func (tree *replicaTree) memberChanges(t *testing.T) {
	child := newClient(t, tree.child.Server)
	hasVoters := func(want int) {
		t.Helper()
		for _, client := range []*clientv3.Client{child, newClient(t, tree.members[0])} {
			list := retried(t, "the members", func() (*clientv3.MemberListResponse, error) { return client.MemberList(timeout()) }).Members
			for _, m := range list {
				if len(list) != want || m.IsLearner || slices.Equal(m.ClientURLs, []string{"http://" + tree.child.own()}) != (client == child) {
					t.Fatalf("the members at %s: %v", client.Endpoints(), list)
				}
			}
		}
	}
	hasVoters(3)
	// The calls of join and remove go to all other places, which is only the child here.
	through := &cluster{members: slices.Repeat([]*Server{tree.child.Server}, 3), peers: tree.peers, token: tree.token, args: tree.args}
	added := through.place(t, "etch")
	through.join(t, added, "etch", true)
	hasVoters(4)
	through.remove(t, added)
	hasVoters(3)
}

func TestReplicaBesideEtcd(t *testing.T) {
	t.Parallel()
	o := runObserved(t, 1, "--bcrypt-cost=4")
	password := "--auto-join-password-file=" + file(t, t.TempDir(), "password", "root")
	o.put(t, "copied", "yes")
	r := newReplica(t, "r", o.peers, password)
	r.Launch(t)
	r.isUnready(t, "beside etcd, follow an --observer")
	o.observe(t, "--election-timeout=4000", password)
	client := newClient(t, r.Server)
	readsValue(t, client, "copied", "yes")
	lease := retried(t, "a grant", func() (*clientv3.LeaseGrantResponse, error) { return client.Grant(timeout(), 600) }).ID
	putValue(t, client, "written", "yes", clientv3.WithLease(lease))
	readsValue(t, o.voters, "written", "yes")
	ok[*clientv3.LeaseKeepAliveResponse](t)(client.KeepAliveOnce(timeout(), lease))
	(&cluster{members: []*Server{o.members[0], r.Server}}).agree(t)
	o.unharmed(t)

	connect(t, o.members[0]).enableAuth(t)
	r.says(t, "authentication was turned on")
	putValue(t, userClient(t, r.Server, "root"), "written", "by root")
	readsValue(t, userClient(t, o.members[0], "root"), "written", "by root")
}

func TestReplicaDirectory(t *testing.T) {
	t.Parallel()
	c := runSources(t, 1)
	r := startReplica(t, "r", c.peers)
	endsWith(t, newReplica(t, "second", c.peers, "--data-dir="+r.Dir).Server, "in use by another process")
	putValue(t, newClient(t, r.Server), "key", "old")
	r.Stop(t, syscall.SIGKILL)
	putValue(t, c.client(t), "key", "new")
	c.members[0].Stop(t, syscall.SIGTERM)

	mistaken := newReplica(t, "mistaken", c.peers, "--data-dir="+c.members[0].Dir)
	mistaken.Dir = c.members[0].Dir
	refuses(t, mistaken.Server, "has the data of a member")

	r.Launch(t)
	r.isUnready(t, "no source")
	c.start(t)
	readsValue(t, newClient(t, r.Server), "key", "new", clientv3.WithSerializable())
}

func TestReplicaHasTheQuotaOfItsSource(t *testing.T) {
	t.Parallel()
	c := runSources(t, 1, "--quota-backend-bytes=1000000")
	r := startReplica(t, "r", c.peers)
	client := newClient(t, r.Server)
	until(t, "the voter raises NOSPACE", holds(func() bool {
		_, err := client.Put(timeout(), "key", strings.Repeat("x", 100_000))
		return errors.Is(err, rpctypes.ErrNoSpace)
	}))
	for _, alarm := range ok[*clientv3.AlarmResponse](t)(client.AlarmList(timeout())).Alarms {
		if alarm.MemberID != c.id(t, 0) {
			t.Errorf("an alarm of no member: %v", alarm)
		}
	}
	(&cluster{members: []*Server{c.members[0], r.Server}}).agree(t)
	restartWith := func(flag string) {
		c.members[0].Stop(t, syscall.SIGTERM)
		c.members[0].Own = append(c.members[0].Own, flag)
		c.members[0].Start(t)
	}
	r.hasCopied(t, 1)

	child := startReplica(t, "child", []string{r.feed})
	restartWith("--quota-backend-bytes=9000000")
	until(t, "it has the new quota", holds(func() bool {
		status, err := client.Status(timeout(), child.own())
		return err == nil && status.DbSizeQuota == 9_000_000
	}))
	restartWith("--max-learners=3")
	r.says(t, "discarding the replica's data", "--max-learners")
}

// The API server's watch must show each object once, through the loss of a source and of each replica.
func TestReplicasServeKubernetes(t *testing.T) {
	skipUnlessNightly(t, "the API server takes long to start")
	t.Parallel()
	c := runSources(t, 3)
	a, b := startReplica(t, "a", c.peers), startReplica(t, "b", c.peers)
	// The flag adds to the list.
	k := startKubernetes(t, a.Server, "--etcd-servers=http://"+b.own())
	const path = "/api/v1/namespaces/default/configmaps"
	request := ok[*http.Request](t)(http.NewRequestWithContext(t.Context(), "GET", k.url+path+"?watch=1&timeoutSeconds=300", nil))
	request.Header.Set("Authorization", "Bearer "+kubeToken)
	watch := ok[*http.Response](t)(k.client.Transport.RoundTrip(request))
	defer watch.Body.Close()
	events := json.NewDecoder(watch.Body)
	hasNoCalls := func() {
		for _, s := range c.members {
			if calls := s.metricSum(t, "grpc_server_started_total"); calls > 0 {
				t.Errorf("%s has had %v calls", s.name(), calls)
			}
		}
	}
	for i, victim := range []*Server{c.members[c.feeder(t)], a.Server, b.Server} {
		hasNoCalls()
		victim.Stop(t, syscall.SIGKILL)
		name := fmt.Sprint("object-", i)
		object := fmt.Sprintf(`{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": %q}, "data": {"a": "b"}}`, name)
		settles(t, "creating "+name, func() error {
			return k.call("PATCH", path+"/"+name+"?fieldManager=test", object, nil)
		})
		var event struct {
			Type   string
			Object struct{ Metadata struct{ Name string } }
		}
		if fine(t, events.Decode(&event)); event.Type != "ADDED" || event.Object.Metadata.Name != name {
			t.Fatalf("%+v, not %s", event, name)
		}
		var list struct{ Items []any }
		if settles(t, "a list", func() error { return k.call("GET", path, nil, &list) }); len(list.Items) != i+1 {
			t.Fatalf("after %s: %v", name, list.Items)
		}
		victim.Start(t)
	}
	if hasNoCalls(); a.metricSum(t, "grpc_server_started_total") == 0 {
		t.Error("the replica has counted no calls")
	}
}
