package cluster

// An observer beside members of etcd: what it serves, and that it cannot harm them.

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// The steps share a cluster, and run in this order.
func TestObserver(t *testing.T) {
	t.Parallel()
	o := harness.RunObserved(t, 3, "--corrupt-check-time=1s", "--bcrypt-cost=4")
	o.Put(t, "key", "as it was written")
	for _, step := range []struct {
		name string
		run  func(*testing.T, *harness.Observed)
	}{
		{"serves reads and refuses writes", observerServes},
		{"notices a lost leader", observerLosesLeader},
		{"replaces data that differs", observerDiffers},
		{"stops beyond its quota", observerOutOfSpace},
		{"votes if it is promoted", observerPromoted},
	} {
		// Each step starts the observer, and its end kills it.
		if !t.Run(step.name, func(t *testing.T) { step.run(t, o); o.Unharmed(t) }) {
			t.Fatal(o.Tails())
		}
	}
}

func observerServes(t *testing.T, o *harness.Observed) {
	console := &harness.Server{Port: harness.FreePort(t)}
	o.Observe(t, "--listen-console-urls=http://"+console.OwnEndpoint())
	o.Us.Says(t, "warn", "--max-learners")
	client := harness.NewClient(t, o.Us)
	revision := o.Put(t, "a", "1")
	got := harness.Retried(t, "a range", func() (*clientv3.GetResponse, error) { return client.Get(harness.Timeout(), "a") })
	if len(got.Kvs) != 1 || got.Header.Revision < revision {
		t.Errorf("a range after the put of revision %d: %v", revision, got)
	}
	txn := harness.Retried(t, "a transaction", func() (*clientv3.TxnResponse, error) {
		return client.Txn(harness.Timeout()).If(clientv3.Compare(clientv3.Value("a"), "=", "1")).Then(clientv3.OpGet("a")).Commit()
	})
	if !txn.Succeeded {
		t.Errorf("a transaction: %v", txn)
	}
	watch := client.Watch(harness.Timeout(), "b", clientv3.WithRev(revision))
	o.Put(t, "b", "2")
	if r := <-watch; len(r.Events) == 0 || string(r.Events[0].Kv.Value) != "2" {
		t.Errorf("a watch: %v, %v", r.Events, r.Err())
	}
	lease := harness.Retried(t, "a grant", func() (*clientv3.LeaseGrantResponse, error) { return o.Voters.Grant(harness.Timeout(), 3600) }).ID
	o.CaughtUp(t, o.At)
	life := harness.Retried(t, "a TTL", func() (*clientv3.LeaseTimeToLiveResponse, error) { return client.TimeToLive(harness.Timeout(), lease) })
	if life.TTL <= 0 || life.GrantedTTL != 3600 {
		t.Errorf("the time of a lease: %v", life)
	}
	for words, want := range map[string]string{
		"member list": o.Peers[o.At], "lease list": fmt.Sprintf("%x", lease), "endpoint health": "is healthy",
		"top --interval=0": "127.0.0.1", "snapshot save " + t.TempDir() + "/db": "Snapshot saved",
	} {
		harness.Until(t, words, func() error {
			if out, fine := harness.Etchctl(t, o.Us.OwnEndpoint(), strings.Fields(words)...); !fine || !strings.Contains(out, want) {
				return errors.New(out)
			}
			return nil
		})
	}
	if page := (&harness.Side{Server: console}).Page("/api/overview"); !strings.HasPrefix(page, "200 ") {
		t.Errorf("the console: %s", page)
	}
	if page := o.Shows(t, "/readyz?verbose", "200 "); strings.Contains(page, "non_learner") {
		t.Errorf("/readyz: %s", page)
	}
	o.Agree(t)
	side, refused := o.SideOf(t, o.At), harness.ErrText(rpctypes.ErrGRPCNotSupportedForLearner)
	kv, leases := pb.NewKVClient(side.Conn), pb.NewLeaseClient(side.Conn)
	failure := func(_ any, err error) error { return err }
	for name, err := range map[string]error{
		"put":         failure(kv.Put(harness.Timeout(), harness.Put("a", "3"))),
		"delete":      failure(kv.DeleteRange(harness.Timeout(), harness.Del("a", ""))),
		"transaction": failure(kv.Txn(harness.Timeout(), &pb.TxnRequest{Failure: harness.Ops(harness.OpPut(harness.Put("a", "3")))})),
		"compaction":  failure(kv.Compact(harness.Timeout(), harness.CompactTo(revision))),
		"grant":       failure(leases.LeaseGrant(harness.Timeout(), harness.Grant(0, 5))),
		"alarm": failure(pb.NewMaintenanceClient(side.Conn).Alarm(harness.Timeout(),
			&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE})),
		"removal": failure(pb.NewClusterClient(side.Conn).MemberRemove(harness.Timeout(), &pb.MemberRemoveRequest{ID: 1})),
	} {
		if err == nil || harness.ErrText(err) != refused {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// A learner of etcd reports a leader for ever, and its watches wait.
func observerLosesLeader(t *testing.T, o *harness.Observed) {
	o.Observe(t, "--heartbeat-interval=100", "--election-timeout=500")
	client := harness.NewClient(t, o.Us)
	var watch clientv3.WatchChan
	harness.Until(t, "a watch that requires a leader", func() error {
		watch = client.Watch(clientv3.WithRequireLeader(t.Context()), "silent", clientv3.WithCreatedNotify())
		created := <-watch
		return created.Err()
	})
	for _, s := range o.Members[:o.At] {
		s.Pause(t)
	}
	o.Shows(t, "/metrics", "\netcd_server_has_leader 0\n")
	select {
	case r := <-watch:
		if !errors.Is(r.Err(), rpctypes.ErrNoLeader) {
			t.Errorf("the watch ends with %v", r.Err())
		}
	case <-time.After(harness.Patience):
		t.Error("the watch does not end")
	}
	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	if _, err := client.Get(ctx, "key"); err == nil {
		t.Error("a linearizable read is answered without the voters")
	}
	for _, s := range o.Members[:o.At] {
		harness.Fine(t, s.Cmd.Process.Signal(syscall.SIGCONT))
	}
	o.CaughtUp(t, o.At)
}

// The leader would raise CORRUPT for any other learner with this database.
func observerDiffers(t *testing.T, o *harness.Observed) {
	o.Observe(t)
	o.CaughtUp(t, o.At)
	o.Us.Stop(t, syscall.SIGTERM)
	harness.Falsify(t, o.Us, "as it was written", "as it was damaged")
	o.Observe(t, "--integrity-checks=off")
	const skipped = "an observer compares its hash by itself"
	count := func() (n int) {
		for _, s := range o.Members[:o.At] {
			n += s.Log.Of(skipped)
		}
		return n
	}
	// The second check begins after the first has judged its answers.
	wanted := count() + 2
	harness.Until(t, "the leader asks for the hash", func() error {
		if count() < wanted {
			return errors.New(o.Tails())
		}
		return nil
	})
	o.Unharmed(t)
	o.Us.Stop(t, syscall.SIGKILL)
	o.LaunchObserver(t, "--corrupt-check-time=500ms")
	o.Us.Says(t, "the hash of its keys differs")
	o.Us.Says(t, "they are equal")
	o.Agree(t)
}

// Any other learner would raise NOSPACE, and the whole cluster would refuse writes.
func observerOutOfSpace(t *testing.T, o *harness.Observed) {
	o.Observe(t, "--quota-backend-bytes=1000000")
	for n := range 3 {
		o.Put(t, fmt.Sprint("large", n), strings.Repeat("x", 500_000))
	}
	if code := o.Us.AwaitExit(t); code == 0 {
		t.Error("it ends with exit code 0")
	}
	o.Us.Says(t, "raise --quota-backend-bytes")
}

func observerPromoted(t *testing.T, o *harness.Observed) {
	o.Observe(t)
	id := o.ID(t, o.At)
	harness.Until(t, "the promotion", func() error {
		if _, err := o.Voters.MemberPromote(harness.Timeout(), id); !errors.Is(err, rpctypes.ErrMemberNotLearner) {
			return err
		}
		return nil
	})
	o.Us.Says(t, "warn", "this observer was promoted, and works as a voter")
	client := harness.NewClient(t, o.Us)
	harness.Retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(harness.Timeout(), "promoted", "yes") })
	var answer struct{ Hash uint32 }
	if err := o.PeerPage(o.At, "/members/hashkv", &answer); err != nil && strings.HasPrefix(err.Error(), "503") {
		t.Error("it keeps out of the corruption checks")
	}
	o.Agree(t)
}

// A user logs in at the observer, whichever kind of token that has.
func TestObserverLogin(t *testing.T) {
	t.Parallel()
	o := harness.RunObserved(t, 1, "--bcrypt-cost=4")
	o.Put(t, "shop/a", "1")
	o.Observe(t)
	harness.WithUsers(t, o.Voters, "ann", "shop/")
	voter := o.SideOf(t, 0)
	for kind, flag := range tokenFlags(t) {
		o.Us.Stop(t, syscall.SIGKILL)
		o.Observe(t, flag)
		side := o.SideOf(t, o.At)
		token := harness.Retried(t, "a login", func() (*pb.AuthenticateResponse, error) {
			return pb.NewAuthClient(side.Conn).Authenticate(harness.Timeout(), &pb.AuthenticateRequest{Name: "ann", Password: "ann"})
		}).Token
		kv := pb.NewKVClient(side.Conn)
		got := harness.Retried(t, "a range", func() (*pb.RangeResponse, error) { return kv.Range(side.AsUser(token), harness.Rng("shop/a", "")) })
		if len(got.Kvs) != 1 {
			t.Errorf("%s: %v", kind, got)
		}
		if _, err := kv.Range(side.AsUser(token), &pb.RangeRequest{Key: []byte("other"), Serializable: true}); !errors.Is(rpctypes.Error(err), rpctypes.ErrPermissionDenied) {
			t.Errorf("%s: a key of others: %v", kind, err)
		}
		// The voter makes a simple token of the entry's prefix and index, so the prefix must never be empty.
		status := harness.OK[*pb.StatusResponse](t)(pb.NewMaintenanceClient(side.Conn).Status(side.AsUser(token), &pb.StatusRequest{}))
		for index := status.RaftAppliedIndex - 2; index <= status.RaftAppliedIndex; index++ {
			if _, err := pb.NewKVClient(voter.Conn).Range(voter.AsUser(fmt.Sprint(".", index)), harness.Rng("shop/a", "")); err == nil {
				t.Errorf("%s: the voter accepts a token without a prefix", kind)
			}
		}
	}
}

// Each member checks --max-learners when it applies an addition, so an observer with another value gets other members.
func TestObserverWithOtherMaxLearners(t *testing.T) {
	t.Parallel()
	o := harness.RunObserved(t, 1, "--max-learners=2")
	o.Observe(t, "--corrupt-check-time=200ms")
	o.Us.Says(t, "they are equal")
	harness.Unhealthy(t, "adding a learner", func() error {
		_, err := o.Voters.MemberAddAsLearner(harness.Timeout(), []string{fmt.Sprintf("http://127.0.0.1:%d", harness.FreePort(t))})
		return err
	})
	o.Us.Says(t, "its member list differs", "--max-learners")
	o.Unharmed(t)
}

func TestObserverStartedAfterItsRemoval(t *testing.T) {
	t.Parallel()
	o := harness.RunObserved(t, 1)
	o.Observe(t)
	id := o.ID(t, o.At)
	o.Us.Stop(t, syscall.SIGTERM)
	harness.Unhealthy(t, "removing the observer", func() error {
		_, err := o.Voters.MemberRemove(harness.Timeout(), id)
		return err
	})
	o.Observe(t)
	if o.ID(t, o.At) == id {
		t.Error("the observer has the ID of the removed member")
	}
}

// The second machine cannot join, because the list of the first does not name it.
func TestObserverBesideAMachineThatCannotJoin(t *testing.T) {
	t.Parallel()
	c := harness.RunAutoCluster(t, 1)
	waiting := c.Place(t, "etch")
	c.ConfigureAuto(waiting, "--initial-cluster="+c.List(0, waiting))
	c.Members[waiting].Launch(t)
	c.Members[waiting].Says(t, "the lists differ")
	o := &harness.Observed{Cluster: c, At: c.Place(t, "etch")}
	o.Us = c.Members[o.At]
	o.Observe(t)
}

// Under load, every other kill comes while the observer serves, and the others at some point of its start.
func TestObserverKilled(t *testing.T) {
	t.Parallel()
	kills := 100
	if testing.Short() {
		kills = 3
	}
	o := harness.RunObserved(t, 3, "--corrupt-check-time=3s", "--snapshot-count=500", "--snapshot-catchup-entries=100")
	terms := func() (all []uint64) {
		for i := range o.At {
			all = append(all, o.Status(t, o.Voters, i).RaftTerm)
		}
		return all
	}
	term := slices.Max(terms())
	o.Observe(t)
	load := o.StartTraffic(t, false, o.At)
	load.Watch(t, "a watcher at the observer", harness.NewClient(t, o.Us))
	for n := range kills {
		if n%2 == 0 {
			o.Ready(t, o.At)
			client := harness.NewClient(t, o.Us)
			load.Mu.Lock()
			revision := load.Highest
			load.Mu.Unlock()
			got := harness.Retried(t, "a range", func() (*clientv3.GetResponse, error) { return client.Get(harness.Timeout(), "count") })
			if got.Header.Revision < revision {
				t.Fatalf("a linearizable read at revision %d, after the put of %d", got.Header.Revision, revision)
			}
			client.Close()
		}
		time.Sleep(harness.RandomN(t, "delay", 300*time.Millisecond))
		o.Us.Stop(t, syscall.SIGKILL)
		if o.Us.Log.Of("found different hash values") > 0 {
			t.Fatalf("the observer has found a difference\n%s", o.Us.Log.String())
		}
		o.Us.Launch(t)
	}
	o.Ready(t, o.At)
	load.End(t, o.Cluster)
	o.Unharmed(t)
	if now := terms(); slices.Max(now) != term {
		t.Errorf("the term was %d, and the terms are %v%s", term, now, o.Tails())
	}
}
