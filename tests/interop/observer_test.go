package interop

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
)

// observed is a cluster of etcd whose last place is an observer.
type observed struct {
	*cluster
	voters *clientv3.Client
	at     int
	us     *Server
}

// runObserved starts one or three members of etcd with these flags, and prepares an observer. Three keep their leader on
// a machine that stalls: only the first has a short election timeout, and the others refuse its pre-votes.
func runObserved(t *testing.T, voters int, flags ...string) *observed {
	t.Helper()
	c := newCluster(t, slices.Repeat([]string{"etcd"}, voters), flags...)
	c.members[0].Own = append(c.members[0].Own, "--election-timeout=3000")
	for _, s := range c.members[1:] {
		s.Own = append(s.Own, "--election-timeout=20000", "--initial-election-tick-advance=false")
	}
	c.start(t)
	if voters > 1 {
		c.lead(t, 1)
	}
	o := &observed{cluster: c, voters: c.client(t), at: c.place(t, "etch")}
	o.us = c.members[o.at]
	return o
}

// launchObserver starts the observer with these flags.
func (o *observed) launchObserver(t *testing.T, flags ...string) {
	t.Helper()
	o.us.Own = append([]string{
		"--observer", "--name=" + o.name(o.at), "--data-dir=" + o.us.Dir,
		"--listen-client-urls=http://" + o.us.own(), "--advertise-client-urls=http://" + o.us.own(),
		"--listen-peer-urls=" + o.peers[o.at], "--initial-advertise-peer-urls=" + o.peers[o.at],
		"--initial-cluster=" + o.list(o.places()[:o.at]...),
	}, flags...)
	o.us.Launch(t)
}

// observe starts the observer with these flags, and waits until it serves.
func (o *observed) observe(t *testing.T, flags ...string) {
	t.Helper()
	o.launchObserver(t, flags...)
	o.ready(t, o.at)
}

// put writes through a voter, and returns the revision.
func (o *observed) put(t *testing.T, key, value string) int64 {
	t.Helper()
	return retried(t, "a put", func() (*clientv3.PutResponse, error) { return o.voters.Put(timeout(), key, value) }).Header.Revision
}

// retried repeats a call that can fail while a member is without its leader.
func retried[T any](t *testing.T, what string, call func() (T, error)) (answer T) {
	t.Helper()
	until(t, what, func() (err error) {
		if answer, err = call(); err != nil && !repeated(err) {
			t.Fatalf("%s: %v", what, err)
		}
		return err
	})
	return answer
}

// unharmed demands that the voters have no alarm and take a write.
func (o *observed) unharmed(t *testing.T) {
	t.Helper()
	o.put(t, "unharmed", "yes")
	list := retried(t, "alarms", func() (*clientv3.AlarmResponse, error) { return o.voters.AlarmList(timeout()) })
	if len(list.Alarms) > 0 {
		t.Fatalf("alarms: %v", list.Alarms)
	}
}

// shows waits until a page of the observer has this text.
func (o *observed) shows(t *testing.T, path, text string) (page string) {
	t.Helper()
	until(t, path+" shows "+text, func() error {
		if page = (&Side{Server: o.us}).page(path); !strings.Contains(page, text) {
			return errors.New(page)
		}
		return nil
	})
	return page
}

// The steps share a cluster, and run in this order.
func TestObserver(t *testing.T) {
	t.Parallel()
	o := runObserved(t, 3, "--corrupt-check-time=1s", "--bcrypt-cost=4")
	o.put(t, "key", "as it was written")
	for _, step := range []struct {
		name string
		run  func(*testing.T, *observed)
	}{
		{"serves reads and refuses writes", observerServes},
		{"notices a lost leader", observerLosesLeader},
		{"replaces data that differs", observerDiffers},
		{"stops beyond its quota", observerOutOfSpace},
		{"votes if it is promoted", observerPromoted},
	} {
		// Each step starts the observer, and its end kills it.
		if !t.Run(step.name, func(t *testing.T) { step.run(t, o); o.unharmed(t) }) {
			t.Fatal(o.tails())
		}
	}
}

func observerServes(t *testing.T, o *observed) {
	console := &Server{Port: freePort(t)}
	o.observe(t, "--listen-console-urls=http://"+console.own())
	o.us.says(t, "warn", "--max-learners")
	client := newClient(t, o.us)
	revision := o.put(t, "a", "1")
	got := retried(t, "a range", func() (*clientv3.GetResponse, error) { return client.Get(timeout(), "a") })
	if len(got.Kvs) != 1 || got.Header.Revision < revision {
		t.Errorf("a range after the put of revision %d: %v", revision, got)
	}
	txn := retried(t, "a transaction", func() (*clientv3.TxnResponse, error) {
		return client.Txn(timeout()).If(clientv3.Compare(clientv3.Value("a"), "=", "1")).Then(clientv3.OpGet("a")).Commit()
	})
	if !txn.Succeeded {
		t.Errorf("a transaction: %v", txn)
	}
	watch := client.Watch(timeout(), "b", clientv3.WithRev(revision))
	o.put(t, "b", "2")
	if r := <-watch; len(r.Events) == 0 || string(r.Events[0].Kv.Value) != "2" {
		t.Errorf("a watch: %v, %v", r.Events, r.Err())
	}
	lease := retried(t, "a grant", func() (*clientv3.LeaseGrantResponse, error) { return o.voters.Grant(timeout(), 3600) }).ID
	o.caughtUp(t, o.at)
	life := retried(t, "a TTL", func() (*clientv3.LeaseTimeToLiveResponse, error) { return client.TimeToLive(timeout(), lease) })
	if life.TTL <= 0 || life.GrantedTTL != 3600 {
		t.Errorf("the time of a lease: %v", life)
	}
	for words, want := range map[string]string{
		"member list": o.peers[o.at], "lease list": fmt.Sprintf("%x", lease), "endpoint health": "is healthy",
		"top --interval=0": "127.0.0.1", "snapshot save " + t.TempDir() + "/db": "Snapshot saved",
	} {
		until(t, words, func() error {
			if out, fine := etchctl(t, o.us.own(), strings.Fields(words)...); !fine || !strings.Contains(out, want) {
				return errors.New(out)
			}
			return nil
		})
	}
	if page := (&Side{Server: console}).page("/api/overview"); !strings.HasPrefix(page, "200 ") {
		t.Errorf("the console: %s", page)
	}
	if page := o.shows(t, "/readyz?verbose", "200 "); strings.Contains(page, "non_learner") {
		t.Errorf("/readyz: %s", page)
	}
	o.agree(t)
	side, refused := o.sideOf(t, o.at), errText(rpctypes.ErrGRPCNotSupportedForLearner)
	kv, leases := pb.NewKVClient(side.Conn), pb.NewLeaseClient(side.Conn)
	failure := func(_ any, err error) error { return err }
	for name, err := range map[string]error{
		"put":         failure(kv.Put(timeout(), put("a", "3"))),
		"delete":      failure(kv.DeleteRange(timeout(), del("a", ""))),
		"transaction": failure(kv.Txn(timeout(), &pb.TxnRequest{Failure: ops(opPut(put("a", "3")))})),
		"compaction":  failure(kv.Compact(timeout(), compactTo(revision))),
		"grant":       failure(leases.LeaseGrant(timeout(), grant(0, 5))),
		"alarm": failure(pb.NewMaintenanceClient(side.Conn).Alarm(timeout(),
			&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE})),
		"removal": failure(pb.NewClusterClient(side.Conn).MemberRemove(timeout(), &pb.MemberRemoveRequest{ID: 1})),
	} {
		if err == nil || errText(err) != refused {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// A learner of etcd reports a leader for ever, and its watches wait.
func observerLosesLeader(t *testing.T, o *observed) {
	o.observe(t, "--heartbeat-interval=100", "--election-timeout=500")
	client := newClient(t, o.us)
	var watch clientv3.WatchChan
	until(t, "a watch that requires a leader", func() error {
		watch = client.Watch(clientv3.WithRequireLeader(t.Context()), "silent", clientv3.WithCreatedNotify())
		created := <-watch
		return created.Err()
	})
	for _, s := range o.members[:o.at] {
		s.Pause(t)
	}
	o.shows(t, "/metrics", "\netcd_server_has_leader 0\n")
	select {
	case r := <-watch:
		if !errors.Is(r.Err(), rpctypes.ErrNoLeader) {
			t.Errorf("the watch ends with %v", r.Err())
		}
	case <-time.After(patience):
		t.Error("the watch does not end")
	}
	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	if _, err := client.Get(ctx, "key"); err == nil {
		t.Error("a linearizable read is answered without the voters")
	}
	for _, s := range o.members[:o.at] {
		fine(t, s.cmd.Process.Signal(syscall.SIGCONT))
	}
	o.caughtUp(t, o.at)
}

// The leader would raise CORRUPT for any other learner with this database.
func observerDiffers(t *testing.T, o *observed) {
	o.observe(t)
	o.caughtUp(t, o.at)
	o.us.Stop(t, syscall.SIGTERM)
	falsify(t, o.us, "as it was written", "as it was damaged")
	o.observe(t, "--integrity-checks=off")
	const skipped = "an observer compares its hash by itself"
	count := func() (n int) {
		for _, s := range o.members[:o.at] {
			n += s.Log.of(skipped)
		}
		return n
	}
	// The second check begins after the first has judged its answers.
	wanted := count() + 2
	until(t, "the leader asks for the hash", func() error {
		if count() < wanted {
			return errors.New(o.tails())
		}
		return nil
	})
	o.unharmed(t)
	o.us.Stop(t, syscall.SIGKILL)
	o.launchObserver(t, "--corrupt-check-time=500ms")
	o.us.says(t, "the hash of its keys differs")
	o.us.says(t, "they are equal")
	o.agree(t)
}

// Any other learner would raise NOSPACE, and the whole cluster would refuse writes.
func observerOutOfSpace(t *testing.T, o *observed) {
	o.observe(t, "--quota-backend-bytes=1000000")
	for n := range 3 {
		o.put(t, fmt.Sprint("large", n), strings.Repeat("x", 500_000))
	}
	if code := o.us.AwaitExit(t); code == 0 {
		t.Error("it ends with exit code 0")
	}
	o.us.says(t, "raise --quota-backend-bytes")
}

func observerPromoted(t *testing.T, o *observed) {
	o.observe(t)
	id := o.id(t, o.at)
	until(t, "the promotion", func() error {
		if _, err := o.voters.MemberPromote(timeout(), id); !errors.Is(err, rpctypes.ErrMemberNotLearner) {
			return err
		}
		return nil
	})
	o.us.says(t, "warn", "this observer was promoted, and works as a voter")
	client := newClient(t, o.us)
	retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(timeout(), "promoted", "yes") })
	var answer struct{ Hash uint32 }
	if err := o.peerPage(o.at, "/members/hashkv", &answer); err != nil && strings.HasPrefix(err.Error(), "503") {
		t.Error("it keeps out of the corruption checks")
	}
	o.agree(t)
}

// A user logs in at the observer, whichever kind of token that has.
func TestObserverLogin(t *testing.T) {
	t.Parallel()
	o := runObserved(t, 1, "--bcrypt-cost=4")
	o.put(t, "shop/a", "1")
	o.observe(t)
	withUsers(t, o.voters, "ann", "shop/")
	voter := o.sideOf(t, 0)
	for kind, flag := range tokenFlags(t) {
		o.us.Stop(t, syscall.SIGKILL)
		o.observe(t, flag)
		side := o.sideOf(t, o.at)
		token := retried(t, "a login", func() (*pb.AuthenticateResponse, error) {
			return pb.NewAuthClient(side.Conn).Authenticate(timeout(), &pb.AuthenticateRequest{Name: "ann", Password: "ann"})
		}).Token
		kv := pb.NewKVClient(side.Conn)
		got := retried(t, "a range", func() (*pb.RangeResponse, error) { return kv.Range(side.asUser(token), rng("shop/a", "")) })
		if len(got.Kvs) != 1 {
			t.Errorf("%s: %v", kind, got)
		}
		if _, err := kv.Range(side.asUser(token), &pb.RangeRequest{Key: []byte("other"), Serializable: true}); !errors.Is(rpctypes.Error(err), rpctypes.ErrPermissionDenied) {
			t.Errorf("%s: a key of others: %v", kind, err)
		}
		// The voter makes a simple token of the entry's prefix and index, so the prefix must never be empty.
		status := ok[*pb.StatusResponse](t)(pb.NewMaintenanceClient(side.Conn).Status(side.asUser(token), &pb.StatusRequest{}))
		for index := status.RaftAppliedIndex - 2; index <= status.RaftAppliedIndex; index++ {
			if _, err := pb.NewKVClient(voter.Conn).Range(voter.asUser(fmt.Sprint(".", index)), rng("shop/a", "")); err == nil {
				t.Errorf("%s: the voter accepts a token without a prefix", kind)
			}
		}
	}
}

// Each member checks --max-learners when it applies an addition, so an observer with another value gets other members.
func TestObserverWithOtherMaxLearners(t *testing.T) {
	t.Parallel()
	o := runObserved(t, 1, "--max-learners=2")
	o.observe(t, "--corrupt-check-time=200ms")
	o.us.says(t, "they are equal")
	unhealthy(t, "adding a learner", func() error {
		_, err := o.voters.MemberAddAsLearner(timeout(), []string{fmt.Sprintf("http://127.0.0.1:%d", freePort(t))})
		return err
	})
	o.us.says(t, "its member list differs", "--max-learners")
	o.unharmed(t)
}

func TestObserverStartedAfterItsRemoval(t *testing.T) {
	t.Parallel()
	o := runObserved(t, 1)
	o.observe(t)
	id := o.id(t, o.at)
	o.us.Stop(t, syscall.SIGTERM)
	unhealthy(t, "removing the observer", func() error {
		_, err := o.voters.MemberRemove(timeout(), id)
		return err
	})
	o.observe(t)
	if o.id(t, o.at) == id {
		t.Error("the observer has the ID of the removed member")
	}
}

// The second machine cannot join, because the list of the first does not name it.
func TestObserverBesideAMachineThatCannotJoin(t *testing.T) {
	t.Parallel()
	c := runAutoCluster(t, 1)
	waiting := c.place(t, "etch")
	c.configureAuto(waiting, "--initial-cluster="+c.list(0, waiting))
	c.members[waiting].Launch(t)
	c.members[waiting].says(t, "the lists differ")
	o := &observed{cluster: c, at: c.place(t, "etch")}
	o.us = c.members[o.at]
	o.observe(t)
}

// Under load, every other kill comes while the observer serves, and the others at some point of its start.
func TestObserverKilled(t *testing.T) {
	t.Parallel()
	kills := 100
	if testing.Short() {
		kills = 3
	}
	o := runObserved(t, 3, "--corrupt-check-time=3s", "--snapshot-count=500", "--snapshot-catchup-entries=100")
	terms := func() (all []uint64) {
		for i := range o.at {
			all = append(all, o.status(t, o.voters, i).RaftTerm)
		}
		return all
	}
	term := slices.Max(terms())
	o.observe(t)
	load := o.startTraffic(t, false, o.at)
	load.watch(t, "a watcher at the observer", newClient(t, o.us))
	for n := range kills {
		if n%2 == 0 {
			o.ready(t, o.at)
			client := newClient(t, o.us)
			load.mu.Lock()
			revision := load.highest
			load.mu.Unlock()
			got := retried(t, "a range", func() (*clientv3.GetResponse, error) { return client.Get(timeout(), "count") })
			if got.Header.Revision < revision {
				t.Fatalf("a linearizable read at revision %d, after the put of %d", got.Header.Revision, revision)
			}
			client.Close()
		}
		time.Sleep(randomN(t, "delay", 300*time.Millisecond))
		o.us.Stop(t, syscall.SIGKILL)
		if o.us.Log.of("found different hash values") > 0 {
			t.Fatalf("the observer has found a difference\n%s", o.us.Log.String())
		}
		o.us.Launch(t)
	}
	o.ready(t, o.at)
	load.end(t, o.cluster)
	o.unharmed(t)
	if now := terms(); slices.Max(now) != term {
		t.Errorf("the term was %d, and the terms are %v%s", term, now, o.tails())
	}
}
