package interop

// Members are exchanged one by one, etcd for etch and back, while clients go on.

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// repeated says whether clients repeat a call that failed so: it did not come through, or nobody knows.
func repeated(err error) bool {
	var known rpctypes.EtcdError
	if errors.As(err, &known) {
		return known.Code() == codes.Unavailable
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return true
	}
	// What an etcd says that is handing on its leadership, was removed, or had no leader until the call's timeout.
	ends := slices.ContainsFunc([]string{"raft proposal dropped", "raft: stopped", "context deadline exceeded"},
		func(text string) bool { return strings.Contains(err.Error(), text) })
	return ends && status.Code(err) == codes.Unknown || slices.Contains([]codes.Code{codes.Unavailable, codes.DeadlineExceeded}, status.Code(err))
}

// traffic is clients that write, read and watch for as long as a test lasts.
type traffic struct {
	clients  []*clientv3.Client
	watching []*observer
	stop     context.CancelFunc
	busy     sync.WaitGroup
	pace     time.Duration // the pause between two calls of a client

	mu      sync.Mutex
	acked   map[int64]string // by revision
	highest int64            // of those revisions
	counted int              // the last acknowledged value of the key "count"
	errs    map[string]int
	reads   int
	audits  []audited
	bursts  int           // values that were written in bursts
	pause   time.Duration // the longest time without an acknowledged write
}

// observer is a watcher of everything from revision 1 on.
type observer struct {
	name   string
	mu     sync.Mutex
	events []string // the n-th is of revision n+2
	wrong  string
	gone   context.CancelFunc
}

// startTraffic starts writers, a reader and a watcher that talk to all members but these; with pinned, a watcher at each
// member more.
func (c *cluster) startTraffic(t testing.TB, pinned bool, except ...int) *traffic {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	l := &traffic{stop: cancel, pace: 2*time.Millisecond + c.pace, acked: map[int64]string{}, errs: map[string]int{}}
	t.Cleanup(func() { cancel(); l.busy.Wait() })
	client := func() *clientv3.Client {
		client := c.clientExcept(t, except...)
		l.clients = append(l.clients, client)
		return client
	}
	writes, reads := client(), client()
	for writer := range 3 {
		l.busy.Go(func() { l.write(ctx, writes, writer) })
	}
	l.busy.Go(func() { l.read(t, ctx, reads) })
	l.watch(t, "a watcher", client())
	for i, s := range c.members {
		if pinned {
			l.watch(t, fmt.Sprint("a watcher at member ", i), newClient(t, s))
			l.busy.Go(func() { l.look(t, ctx, i, newClient(t, s)) })
		}
	}
	return l
}

// write counts upwards, in a key of its own and over some others, and never writes a value twice.
func (l *traffic) write(ctx context.Context, client *clientv3.Client, writer int) {
	last := time.Now()
	for n := 1; ctx.Err() == nil; n++ {
		key, value := fmt.Sprintf("w%d-%d", writer, n%50), fmt.Sprintf("%d of %d", n, writer)
		if writer == 0 {
			key, value = "count", strconv.Itoa(n)
		}
		call, cancel := context.WithTimeout(ctx, patience/3)
		r, err := client.Put(call, key, value)
		cancel()
		if ctx.Err() != nil {
			return
		}
		l.mu.Lock()
		if err == nil {
			l.acked[r.Header.Revision] = key + "=" + value
			l.highest = max(l.highest, r.Header.Revision)
			if writer == 0 {
				l.counted = n
			}
			l.pause = max(l.pause, time.Since(last))
			last = time.Now()
		} else {
			l.errs["put: "+err.Error()]++
			if !repeated(err) {
				l.errs["NOT REPEATED put: "+err.Error()]++
			}
		}
		l.mu.Unlock()
		time.Sleep(l.pace)
	}
}

// read makes linearizable reads: each shows at least what was acknowledged before it began.
func (l *traffic) read(t testing.TB, ctx context.Context, client *clientv3.Client) {
	for ctx.Err() == nil {
		l.mu.Lock()
		counted, highest := l.counted, l.highest
		l.mu.Unlock()
		call, cancel := context.WithTimeout(ctx, patience/3)
		r, err := client.Get(call, "count")
		cancel()
		if ctx.Err() != nil {
			return
		}
		l.mu.Lock()
		l.reads++
		if err != nil {
			l.errs["get: "+err.Error()]++
			if !repeated(err) {
				l.errs["NOT REPEATED get: "+err.Error()]++
			}
		}
		l.mu.Unlock()
		if err == nil {
			n := 0
			if len(r.Kvs) > 0 {
				n, _ = strconv.Atoi(string(r.Kvs[0].Value))
			}
			if n < counted || r.Header.Revision < highest {
				t.Errorf("a linearizable read gives %d at revision %d; %d and revision %d were acknowledged before",
					n, r.Header.Revision, counted, highest)
			}
		}
		time.Sleep(l.pace)
	}
}

// look reads what one member holds, as it is: it never goes back, not even while its store is exchanged.
func (l *traffic) look(t testing.TB, ctx context.Context, member int, client *clientv3.Client) {
	rev, counted := int64(0), 0
	for ctx.Err() == nil {
		call, cancel := context.WithTimeout(ctx, patience/3)
		r, err := client.Get(call, "count", clientv3.WithSerializable())
		cancel()
		if err != nil {
			continue
		}
		n := 0
		if len(r.Kvs) > 0 {
			n, _ = strconv.Atoi(string(r.Kvs[0].Value))
		}
		if n < counted || r.Header.Revision < rev {
			t.Errorf("member %d went back from %d at revision %d to %d at revision %d", member, counted, rev, n, r.Header.Revision)
		}
		rev, counted = r.Header.Revision, n
		time.Sleep(l.pace)
	}
}

// burst writes so many values of some size.
func (l *traffic) burst(t testing.TB, client *clientv3.Client, n, size int) {
	t.Helper()
	filling := strings.Repeat("x", size)
	for i := range n {
		l.mu.Lock()
		l.bursts++
		key, value := fmt.Sprint("burst", i), fmt.Sprint(l.bursts, filling)
		l.mu.Unlock()
		r, err := client.Put(timeout(), key, value)
		l.mu.Lock()
		if err == nil {
			l.acked[r.Header.Revision] = key + "=" + value
		} else if !repeated(err) {
			l.errs["NOT REPEATED burst: "+err.Error()]++
		}
		l.mu.Unlock()
	}
}

// watch follows everything from revision 1 on. All changes are single puts, so that each has the next revision.
func (l *traffic) watch(t testing.TB, name string, client *clientv3.Client) {
	ctx, cancel := context.WithCancel(context.Background())
	o := &observer{name: name, gone: cancel}
	l.watching = append(l.watching, o)
	l.busy.Go(func() {
		for r := range client.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(1)) {
			o.mu.Lock()
			if err := r.Err(); err != nil && ctx.Err() == nil {
				o.wrong = err.Error()
			}
			for _, e := range r.Events {
				if next := int64(len(o.events) + 2); e.Kv.ModRevision != next && o.wrong == "" {
					o.wrong = fmt.Sprintf("revision %d comes where %d is next", e.Kv.ModRevision, next)
				}
				o.events = append(o.events, string(e.Kv.Key)+"="+string(e.Kv.Value))
			}
			o.mu.Unlock()
		}
		o.mu.Lock()
		defer o.mu.Unlock()
		if ctx.Err() == nil && o.wrong == "" {
			o.wrong = "it ended by itself"
		}
	})
	t.Cleanup(cancel)
}

// longest is the longest time without an acknowledged write since it was last asked for.
func (l *traffic) longest() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	pause := l.pause
	l.pause = 0
	return pause.Round(time.Millisecond)
}

// follow has the clients learn where the members are now, as those with an automatic synchronisation do.
func (l *traffic) follow(t testing.TB) {
	t.Helper()
	for _, client := range l.clients {
		until(t, "learning the members", func() error { return client.Sync(timeout()) })
	}
}

// end stops the traffic and compares what clients were told with what is there.
func (l *traffic) end(t testing.TB, c *cluster) {
	t.Helper()
	l.stop()
	all := c.client(t)
	defer all.Close()
	r := ok[*clientv3.GetResponse](t)(all.Get(timeout(), "", clientv3.WithPrefix()))
	rev := r.Header.Revision
	for _, o := range l.watching {
		until(t, o.name+" hears of everything", func() error {
			o.mu.Lock()
			defer o.mu.Unlock()
			if got := int64(len(o.events) + 1); got < rev && o.wrong == "" {
				return fmt.Errorf("it is at revision %d, the store at %d", got, rev)
			}
			return nil
		})
		o.gone()
	}
	l.busy.Wait()
	for _, err := range slices.Sorted(maps.Keys(l.errs)) {
		if strings.HasPrefix(err, "NOT") {
			t.Errorf("%d times %s", l.errs[err], err)
		} else {
			t.Logf("%d times %s", l.errs[err], err)
		}
	}
	for _, o := range l.watching {
		if o.wrong != "" {
			t.Errorf("%s: %s", o.name, o.wrong)
			continue
		}
		l.compare(t, o)
	}
	l.checkAudits(t, l.watching[0])
	held := map[string]string{}
	// A write that was under way when its client left may follow the list.
	for _, event := range l.watching[0].events[:min(int(rev-1), len(l.watching[0].events))] {
		key, value, _ := strings.Cut(event, "=")
		held[key] = value
	}
	for _, kv := range r.Kvs {
		if held[string(kv.Key)] != string(kv.Value) {
			t.Errorf("%s holds %q, and its last event was %q", kv.Key, kv.Value, held[string(kv.Key)])
		}
	}
	if len(r.Kvs) != len(held) {
		t.Errorf("%d keys, and events of %d", len(r.Kvs), len(held))
	}
	c.agree(t)
	t.Logf("%d writes acknowledged, %d reads, %d events", len(l.acked), l.reads, len(l.watching[0].events))
}

// compare looks for each acknowledged write at its revision, and for values that were written twice.
func (l *traffic) compare(t testing.TB, o *observer) {
	t.Helper()
	lost := 0
	for rev, write := range l.acked {
		if at := int(rev - 2); at >= len(o.events) || o.events[at] != write {
			if lost++; lost < 5 {
				t.Errorf("%s: the acknowledged write %q of revision %d is not there", o.name, write, rev)
			}
		}
	}
	if lost > 0 {
		t.Errorf("%s: %d of %d acknowledged writes are lost", o.name, lost, len(l.acked))
	}
	seen := map[string]bool{}
	for _, event := range o.events {
		if seen[event] {
			t.Errorf("%s: %q was written twice", o.name, event)
		}
		seen[event] = true
	}
}

// move is one member that gets another program.
type move struct {
	member  int
	program string
}

// everywhere has each member run a program, one by one.
func everywhere(program string) []move { return []move{{0, program}, {1, program}, {2, program}} }

// onlyOneLeft goes to etch, with a step back: one member of an old etcd keeps the cluster's version down, and as long as it
// is there the others may return to it.
func onlyOneLeft(old string) []move {
	return []move{{0, "etch"}, {1, "etch"}, {1, old}, {1, "etch"}, {2, "etch"}}
}

// make carries out moves one by one, and says how long each took.
func (l *traffic) make(t testing.TB, moves []move, exchange func(move)) {
	t.Helper()
	for _, m := range moves {
		began := time.Now()
		exchange(m)
		t.Logf("member %d is %s after %v; longest pause of a writer %v", m.member, m.program, time.Since(began).Round(time.Millisecond), l.longest())
	}
}

// fromEachRelease runs a test with a cluster of each release of etcd, under traffic. They wait more than they work, so all
// run at once. Only the release `always` runs for every change; the others are nightly.
func fromEachRelease(t *testing.T, always string, pinned bool, test func(t *testing.T, c *cluster, l *traffic, old string)) {
	for _, release := range []string{"3.5", "3.6", "3.7"} {
		if release != always && !includesNightly() {
			continue
		}
		t.Run("from "+release, func(t *testing.T) {
			t.Parallel()
			old := "etcd"
			if release != "3.7" {
				old = oldEtcd(t, release)
			}
			c := runCluster(t, []string{old, old, old})
			l := c.startTraffic(t, pinned)
			test(t, c, l, old)
			l.end(t, c)
		})
	}
}

// lower prepares all members for an older release.
func (c *cluster) lower(t testing.TB, release string) {
	t.Helper()
	client := c.client(t)
	defer client.Close()
	until(t, "a downgrade begins", func() error {
		_, err := client.Downgrade(timeout(), clientv3.DowngradeEnable, release)
		return err
	})
	for i := range c.members {
		until(t, "a member is ready for the older release", func() error {
			if page := c.sideOf(t, i).page("/version"); !strings.Contains(page, `"storage":"`+release+`.0"`) {
				return errors.New(page)
			}
			return nil
		})
	}
}

func TestRollingInPlace(t *testing.T) {
	t.Parallel()
	fromEachRelease(t, "3.6", true, func(t *testing.T, c *cluster, l *traffic, old string) {
		exchange := func(m move) { c.exchange(t, m.member, m.program) }
		if old == "etcd-3.5" {
			l.make(t, onlyOneLeft(old), exchange)
			return
		}
		l.make(t, everywhere("etch"), exchange)
		if old == "etcd-3.6" {
			c.lower(t, "3.6")
		}
		l.make(t, everywhere(old), exchange)
	})
}

// allCaughtUp waits for all members but these. etcd checks a change of members against what the asked member has applied,
// and its leader drops one until it has applied the first entry of its term.
func (c *cluster) allCaughtUp(t testing.TB, except ...int) {
	t.Helper()
	for i := range c.members {
		if !slices.Contains(except, i) {
			c.caughtUp(t, i)
		}
	}
}

func TestRollingByRemoval(t *testing.T) {
	t.Parallel()
	fromEachRelease(t, "3.7", false, func(t *testing.T, c *cluster, l *traffic, old string) {
		learner := false
		exchange := func(m move) {
			// A removed etcd stops in the middle of its calls, with all kinds of errors. A removed etch keeps its clients.
			if c.members[m.member].Program != "etch" {
				for _, client := range l.clients {
					client.SetEndpoints(c.endpoints(m.member)...)
				}
			}
			c.allCaughtUp(t)
			c.remove(t, m.member)
			c.allCaughtUp(t, m.member)
			l.follow(t)
			learner = !learner
			c.join(t, m.member, m.program, learner)
			l.follow(t)
		}
		if old != "etcd" {
			l.make(t, onlyOneLeft(old), exchange)
			return
		}
		l.make(t, everywhere("etch"), exchange)
		l.make(t, everywhere(old), exchange)
	})
}
