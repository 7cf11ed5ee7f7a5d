package cluster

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

	"etch.test/interop/harness"
)

// replicaTree is three members, a replica of a follower, and a replica of that replica.
type replicaTree struct {
	*harness.Cluster
	source        int
	parent, child harness.ReadReplica
	consoles      []string // of the first member, and of the child
}

// The steps share the processes, and run in this order.
func TestReplicaTree(t *testing.T) {
	t.Parallel()
	tree := &replicaTree{Cluster: harness.NewSources(t, 3), consoles: []string{harness.FreeURL(t), harness.FreeURL(t)}}
	setFlag(tree.Members[0], "--listen-console-urls", tree.consoles[0])
	tree.Start(t)
	harness.PutValue(t, tree.Client(t), "copied", "yes")
	tree.source = (tree.Leader(t) + 1) % 3
	tree.parent = harness.StartReplica(t, "parent", []string{tree.Peers[tree.source]})
	tree.child = harness.StartReplica(t, "child", []string{tree.parent.Feed}, "--listen-console-urls="+tree.consoles[1])
	t.Run("reads and writes", tree.readsAndWrites)
	t.Run("leases", tree.leases)
	t.Run("locks", tree.locks)
	t.Run("monitoring", tree.monitoring)
	t.Run("members", tree.memberChanges)
	tree.parent.HasCopied(t, 1)
	tree.child.HasCopied(t, 1)
}

func (tree *replicaTree) readsAndWrites(t *testing.T) {
	voters, child := tree.Client(t), harness.NewClient(t, tree.child.Server)
	harness.ReadsValue(t, child, "copied", "yes", clientv3.WithSerializable())
	for i := range 10 {
		harness.PutValue(t, voters, "theirs", fmt.Sprint(i))
		harness.ReadsValue(t, child, "theirs", fmt.Sprint(i))
		revision := harness.PutValue(t, child, "ours", fmt.Sprint(i))
		harness.ReadsValue(t, child, "ours", fmt.Sprint(i), clientv3.WithSerializable())
		harness.ReadsValue(t, voters, "ours", fmt.Sprint(i), clientv3.WithRev(revision))
	}
	(&harness.Cluster{Members: []*harness.Server{tree.Members[0], tree.parent.Server, tree.child.Server}}).Agree(t)
}

func (tree *replicaTree) leases(t *testing.T) {
	voters, child := tree.Client(t), harness.NewClient(t, tree.child.Server)
	long := harness.OK[*clientv3.LeaseGrantResponse](t)(child.Grant(harness.Timeout(), 600)).ID
	short := harness.OK[*clientv3.LeaseGrantResponse](t)(child.Grant(harness.Timeout(), 6)).ID
	revision := harness.PutValue(t, child, "leased", "yes", clientv3.WithLease(short))
	if r := <-child.Watch(harness.Timeout(), "leased", clientv3.WithRev(revision+1)); len(r.Events) != 1 || r.Events[0].Type != clientv3.EventTypeDelete {
		t.Fatalf("the lease does not expire: %v", r)
	}
	if _, err := child.KeepAliveOnce(harness.Timeout(), short); !errors.Is(err, rpctypes.ErrLeaseNotFound) {
		t.Errorf("renewing an expired lease: %v", err)
	}
	before := harness.OK[*clientv3.LeaseTimeToLiveResponse](t)(child.TimeToLive(harness.Timeout(), long)).TTL
	if before <= 0 || before > 595 {
		t.Fatalf("%d s are left", before)
	}
	harness.Until(t, "a renewal reaches the leader", harness.Holds(func() bool {
		harness.OK[*clientv3.LeaseKeepAliveResponse](t)(child.KeepAliveOnce(harness.Timeout(), long))
		return harness.OK[*clientv3.LeaseTimeToLiveResponse](t)(voters.TimeToLive(harness.Timeout(), long)).TTL > before
	}))
}

func (tree *replicaTree) locks(t *testing.T) {
	voters := tree.Client(t)
	request := func() *v3lockpb.LockRequest {
		return &v3lockpb.LockRequest{Name: []byte("lock"), Lease: int64(harness.OK[*clientv3.LeaseGrantResponse](t)(voters.Grant(harness.Timeout(), 600)).ID)}
	}
	holder, waiter := v3lockpb.NewLockClient(harness.Dial(t, tree.parent.Server)), v3lockpb.NewLockClient(harness.Dial(t, tree.child.Server))
	held := harness.OK[*v3lockpb.LockResponse](t)(holder.Lock(harness.Timeout(), request()))
	second, done := request(), make(chan error, 1)
	var next *v3lockpb.LockResponse
	go func() {
		var err error
		next, err = waiter.Lock(harness.Timeout(), second)
		done <- err
	}()
	harness.Until(t, "the second client waits", harness.Holds(func() bool {
		return harness.OK[*clientv3.GetResponse](t)(voters.Get(harness.Timeout(), "lock/", clientv3.WithPrefix())).Count == 2
	}))
	freed := harness.OK[*v3lockpb.UnlockResponse](t)(holder.Unlock(harness.Timeout(), &v3lockpb.UnlockRequest{Key: held.Key}))
	if harness.Fine(t, <-done); next.Header.Revision < freed.Header.Revision {
		t.Errorf("locked at revision %d, and freed at %d", next.Header.Revision, freed.Header.Revision)
	}
}

func (tree *replicaTree) monitoring(t *testing.T) {
	revision, source := harness.PutValue(t, tree.Client(t), "last", "yes"), tree.Name(tree.source)
	for _, s := range []*harness.Server{tree.Members[tree.source], tree.parent.Server} {
		harness.Until(t, s.Name()+" counts its replica", harness.Holds(func() bool {
			return s.MetricSum(t, "etch_replica_feeds") == 1 && s.MetricSum(t, "etch_replica_sent_bytes_total") > 0
		}))
	}
	harness.Until(t, "no lag", harness.Holds(func() bool { return tree.child.MetricSum(t, "etch_replica_lag_entries") == 0 }))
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
		harness.Until(t, "the console lists the replicas", func() error {
			_, page := harness.HTTPGet(t, url+"/api/cluster")
			return lists(page)
		})
	}
	harness.Fine(t, lists(harness.ClusterPrints(t, tree.Cluster, 0, "replicas", "status", "--peer-url", tree.Peers[0], "-wjson")))
	table := harness.ClusterPrints(t, tree.Cluster, 0, "REPLICA", "status", "--endpoints", tree.child.OwnEndpoint())
	if !regexp.MustCompile(fmt.Sprintf(`\nchild +parent +\S+ +%d +\d+ +\d+ ms`, revision)).MatchString(table) {
		t.Error(table)
	}
}

func (tree *replicaTree) memberChanges(t *testing.T) {
	child := harness.NewClient(t, tree.child.Server)
	hasVoters := func(want int) {
		t.Helper()
		for _, client := range []*clientv3.Client{child, harness.NewClient(t, tree.Members[0])} {
			list := harness.Retried(t, "the members", func() (*clientv3.MemberListResponse, error) { return client.MemberList(harness.Timeout()) }).Members
			for _, m := range list {
				if len(list) != want || m.IsLearner || slices.Equal(m.ClientURLs, []string{"http://" + tree.child.OwnEndpoint()}) != (client == child) {
					t.Fatalf("the members at %s: %v", client.Endpoints(), list)
				}
			}
		}
	}
	hasVoters(3)
	// The calls of join and remove go to all other places, which is only the child here.
	through := &harness.Cluster{Members: slices.Repeat([]*harness.Server{tree.child.Server}, 3), Peers: tree.Peers, Token: tree.Token, Args: tree.Args}
	added := through.Place(t, "etch")
	through.Join(t, added, "etch", true)
	hasVoters(4)
	through.Remove(t, added)
	hasVoters(3)
}

func TestReplicaBesideEtcd(t *testing.T) {
	t.Parallel()
	o := harness.RunObserved(t, 1, "--bcrypt-cost=4")
	password := "--auto-join-password-file=" + harness.File(t, t.TempDir(), "password", "root")
	o.Put(t, "copied", "yes")
	r := harness.NewReplica(t, "r", o.Peers, password)
	r.Launch(t)
	r.IsUnready(t, "beside etcd, follow an --observer")
	o.Observe(t, "--election-timeout=4000", password)
	client := harness.NewClient(t, r.Server)
	harness.ReadsValue(t, client, "copied", "yes")
	lease := harness.Retried(t, "a grant", func() (*clientv3.LeaseGrantResponse, error) { return client.Grant(harness.Timeout(), 600) }).ID
	harness.PutValue(t, client, "written", "yes", clientv3.WithLease(lease))
	harness.ReadsValue(t, o.Voters, "written", "yes")
	harness.OK[*clientv3.LeaseKeepAliveResponse](t)(client.KeepAliveOnce(harness.Timeout(), lease))
	(&harness.Cluster{Members: []*harness.Server{o.Members[0], r.Server}}).Agree(t)
	o.Unharmed(t)

	harness.Connect(t, o.Members[0]).EnableAuth(t)
	r.Says(t, "authentication was turned on")
	harness.PutValue(t, harness.UserClient(t, r.Server, "root"), "written", "by root")
	harness.ReadsValue(t, harness.UserClient(t, o.Members[0], "root"), "written", "by root")
}

func TestReplicaDirectory(t *testing.T) {
	t.Parallel()
	c := harness.RunSources(t, 1)
	r := harness.StartReplica(t, "r", c.Peers)
	harness.EndsWith(t, harness.NewReplica(t, "second", c.Peers, "--data-dir="+r.Dir).Server, "in use by another process")
	harness.PutValue(t, harness.NewClient(t, r.Server), "key", "old")
	r.Stop(t, syscall.SIGKILL)
	harness.PutValue(t, c.Client(t), "key", "new")
	c.Members[0].Stop(t, syscall.SIGTERM)

	mistaken := harness.NewReplica(t, "mistaken", c.Peers, "--data-dir="+c.Members[0].Dir)
	mistaken.Dir = c.Members[0].Dir
	harness.Refuses(t, mistaken.Server, "has the data of a member")

	r.Launch(t)
	r.IsUnready(t, "no source")
	c.Start(t)
	harness.ReadsValue(t, harness.NewClient(t, r.Server), "key", "new", clientv3.WithSerializable())
}

func TestReplicaHasTheQuotaOfItsSource(t *testing.T) {
	t.Parallel()
	c := harness.RunSources(t, 1, "--quota-backend-bytes=1000000")
	r := harness.StartReplica(t, "r", c.Peers)
	client := harness.NewClient(t, r.Server)
	harness.Until(t, "the voter raises NOSPACE", harness.Holds(func() bool {
		_, err := client.Put(harness.Timeout(), "key", strings.Repeat("x", 100_000))
		return errors.Is(err, rpctypes.ErrNoSpace)
	}))
	for _, alarm := range harness.OK[*clientv3.AlarmResponse](t)(client.AlarmList(harness.Timeout())).Alarms {
		if alarm.MemberID != c.ID(t, 0) {
			t.Errorf("an alarm of no member: %v", alarm)
		}
	}
	(&harness.Cluster{Members: []*harness.Server{c.Members[0], r.Server}}).Agree(t)
	restartWith := func(flag string) {
		c.Members[0].Stop(t, syscall.SIGTERM)
		c.Members[0].Own = append(c.Members[0].Own, flag)
		c.Members[0].Start(t)
	}
	r.HasCopied(t, 1)

	child := harness.StartReplica(t, "child", []string{r.Feed})
	restartWith("--quota-backend-bytes=9000000")
	harness.Until(t, "it has the new quota", harness.Holds(func() bool {
		status, err := client.Status(harness.Timeout(), child.OwnEndpoint())
		return err == nil && status.DbSizeQuota == 9_000_000
	}))
	restartWith("--max-learners=3")
	r.Says(t, "discarding the replica's data", "--max-learners")
}

// The API server's watch must show each object once, through the loss of a source and of each replica.
func TestReplicasServeKubernetes(t *testing.T) {
	harness.SkipUnlessNightly(t, "builds an API server")
	t.Parallel()
	c := harness.RunSources(t, 3)
	a, b := harness.StartReplica(t, "a", c.Peers), harness.StartReplica(t, "b", c.Peers)
	k := harness.StartNewestAPIServer(t, "http://"+a.Server.Endpoint()+",http://"+b.OwnEndpoint())
	const path = "/api/v1/namespaces/default/configmaps"
	request := harness.OK[*http.Request](t)(http.NewRequestWithContext(t.Context(), "GET", k.URL+path+"?watch=1&timeoutSeconds=300", nil))
	request.Header.Set("Authorization", "Bearer "+harness.KubeToken)
	watch := harness.OK[*http.Response](t)(k.Client.Transport.RoundTrip(request))
	defer watch.Body.Close()
	events := json.NewDecoder(watch.Body)
	hasNoCalls := func() {
		for _, s := range c.Members {
			if calls := s.MetricSum(t, "grpc_server_started_total"); calls > 0 {
				t.Errorf("%s has had %v calls", s.Name(), calls)
			}
		}
	}
	for i, victim := range []*harness.Server{c.Members[c.Feeder(t)], a.Server, b.Server} {
		hasNoCalls()
		victim.Stop(t, syscall.SIGKILL)
		name := fmt.Sprint("object-", i)
		object := fmt.Sprintf(`{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": %q}, "data": {"a": "b"}}`, name)
		harness.Settles(t, "creating "+name, func() error {
			return k.Call("PATCH", path+"/"+name+"?fieldManager=test", object, nil)
		})
		var event struct {
			Type   string
			Object struct{ Metadata struct{ Name string } }
		}
		if harness.Fine(t, events.Decode(&event)); event.Type != "ADDED" || event.Object.Metadata.Name != name {
			t.Fatalf("%+v, not %s", event, name)
		}
		var list struct{ Items []any }
		if harness.Settles(t, "a list", func() error { return k.Call("GET", path, nil, &list) }); len(list.Items) != i+1 {
			t.Fatalf("after %s: %v", name, list.Items)
		}
		victim.Start(t)
	}
	if hasNoCalls(); a.MetricSum(t, "grpc_server_started_total") == 0 {
		t.Error("the replica has counted no calls")
	}
}
