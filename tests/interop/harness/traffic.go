package harness

// Clients that write, read and watch while a cluster changes, and check that nothing is lost.

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Advances waits for more acknowledged writes.
func (l *Traffic) Advances(t testing.TB, c *Cluster) {
	t.Helper()
	count := func() int {
		l.Mu.Lock()
		defer l.Mu.Unlock()
		return len(l.Acked)
	}
	wanted := count() + 30
	c.Poll(t, "writes go on", func() error {
		if missing := wanted - count(); missing > 0 {
			return fmt.Errorf("%d are missing", missing)
		}
		return nil
	})
}

// Traffic is clients that write, read and watch for as long as a test lasts.
type Traffic struct {
	Clients  []*clientv3.Client
	Watching []*Observer
	Stop     context.CancelFunc
	Busy     sync.WaitGroup
	Pace     time.Duration // the pause between two calls of a client

	Mu      sync.Mutex
	Acked   map[int64]string // by revision
	Highest int64            // of those revisions
	counted int              // the last acknowledged value of the key "count"
	Errs    map[string]int
	reads   int
	Audits  []Audited
	bursts  int           // values that were written in bursts
	pause   time.Duration // the longest time without an acknowledged write
}

// Observer is a watcher of everything from revision 1 on.
type Observer struct {
	name   string
	mu     sync.Mutex
	events []string // the n-th is of revision n+2
	wrong  string
	gone   context.CancelFunc
}

// Write counts upwards, in a key of its own and over some others, and never writes a value twice.
func (l *Traffic) Write(ctx context.Context, client *clientv3.Client, writer int) {
	last := time.Now()
	for n := 1; ctx.Err() == nil; n++ {
		key, value := fmt.Sprintf("w%d-%d", writer, n%50), fmt.Sprintf("%d of %d", n, writer)
		if writer == 0 {
			key, value = "count", strconv.Itoa(n)
		}
		call, cancel := context.WithTimeout(ctx, Patience/3)
		r, err := client.Put(call, key, value)
		cancel()
		if ctx.Err() != nil {
			return
		}
		l.Mu.Lock()
		if err == nil {
			l.Acked[r.Header.Revision] = key + "=" + value
			l.Highest = max(l.Highest, r.Header.Revision)
			if writer == 0 {
				l.counted = n
			}
			l.pause = max(l.pause, time.Since(last))
			last = time.Now()
		} else {
			l.Errs["put: "+err.Error()]++
			if !Repeated(err) {
				l.Errs["NOT REPEATED put: "+err.Error()]++
			}
		}
		l.Mu.Unlock()
		time.Sleep(l.Pace)
	}
}

// read makes linearizable reads: each shows at least what was acknowledged before it began.
func (l *Traffic) read(t testing.TB, ctx context.Context, client *clientv3.Client) {
	for ctx.Err() == nil {
		l.Mu.Lock()
		counted, highest := l.counted, l.Highest
		l.Mu.Unlock()
		call, cancel := context.WithTimeout(ctx, Patience/3)
		r, err := client.Get(call, "count")
		cancel()
		if ctx.Err() != nil {
			return
		}
		l.Mu.Lock()
		l.reads++
		if err != nil {
			l.Errs["get: "+err.Error()]++
			if !Repeated(err) {
				l.Errs["NOT REPEATED get: "+err.Error()]++
			}
		}
		l.Mu.Unlock()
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
		time.Sleep(l.Pace)
	}
}

// look reads what one member holds, as it is: it never goes back, not even while its store is exchanged.
func (l *Traffic) look(t testing.TB, ctx context.Context, member int, client *clientv3.Client) {
	rev, counted := int64(0), 0
	for ctx.Err() == nil {
		call, cancel := context.WithTimeout(ctx, Patience/3)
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
		time.Sleep(l.Pace)
	}
}

// Burst writes so many values of some size.
func (l *Traffic) Burst(t testing.TB, client *clientv3.Client, n, size int) {
	t.Helper()
	filling := strings.Repeat("x", size)
	for i := range n {
		l.Mu.Lock()
		l.bursts++
		key, value := fmt.Sprint("burst", i), fmt.Sprint(l.bursts, filling)
		l.Mu.Unlock()
		r, err := client.Put(Timeout(), key, value)
		l.Mu.Lock()
		if err == nil {
			l.Acked[r.Header.Revision] = key + "=" + value
		} else if !Repeated(err) {
			l.Errs["NOT REPEATED burst: "+err.Error()]++
		}
		l.Mu.Unlock()
	}
}

// Watch follows everything from revision 1 on. All changes are single puts, so that each has the next revision.
func (l *Traffic) Watch(t testing.TB, name string, client *clientv3.Client) {
	ctx, cancel := context.WithCancel(context.Background())
	o := &Observer{name: name, gone: cancel}
	l.Watching = append(l.Watching, o)
	l.Busy.Go(func() {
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

// Longest is the longest time without an acknowledged write since it was last asked for.
func (l *Traffic) Longest() time.Duration {
	l.Mu.Lock()
	defer l.Mu.Unlock()
	pause := l.pause
	l.pause = 0
	return pause.Round(time.Millisecond)
}

// Follow has the clients learn where the members are now, as those with an automatic synchronisation do.
func (l *Traffic) Follow(t testing.TB) {
	t.Helper()
	for _, client := range l.Clients {
		Until(t, "learning the members", func() error { return client.Sync(Timeout()) })
	}
}

// End stops the traffic and compares what clients were told with what is there.
func (l *Traffic) End(t testing.TB, c *Cluster) {
	t.Helper()
	l.Stop()
	all := c.Client(t)
	defer all.Close()
	r := OK[*clientv3.GetResponse](t)(all.Get(Timeout(), "", clientv3.WithPrefix()))
	rev := r.Header.Revision
	for _, o := range l.Watching {
		Until(t, o.name+" hears of everything", func() error {
			o.mu.Lock()
			defer o.mu.Unlock()
			if got := int64(len(o.events) + 1); got < rev && o.wrong == "" {
				return fmt.Errorf("it is at revision %d, the store at %d", got, rev)
			}
			return nil
		})
		o.gone()
	}
	l.Busy.Wait()
	for _, err := range slices.Sorted(maps.Keys(l.Errs)) {
		if strings.HasPrefix(err, "NOT") {
			t.Errorf("%d times %s", l.Errs[err], err)
		} else {
			t.Logf("%d times %s", l.Errs[err], err)
		}
	}
	for _, o := range l.Watching {
		if o.wrong != "" {
			t.Errorf("%s: %s", o.name, o.wrong)
			continue
		}
		l.compare(t, o)
	}
	l.checkAudits(t, l.Watching[0])
	held := map[string]string{}
	// A write that was under way when its client left may follow the list.
	for _, event := range l.Watching[0].events[:min(int(rev-1), len(l.Watching[0].events))] {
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
	c.Agree(t)
	t.Logf("%d writes acknowledged, %d reads, %d events", len(l.Acked), l.reads, len(l.Watching[0].events))
}

// compare looks for each acknowledged write at its revision, and for values that were written twice.
func (l *Traffic) compare(t testing.TB, o *Observer) {
	t.Helper()
	lost := 0
	for rev, write := range l.Acked {
		if at := int(rev - 2); at >= len(o.events) || o.events[at] != write {
			if lost++; lost < 5 {
				t.Errorf("%s: the acknowledged write %q of revision %d is not there", o.name, write, rev)
			}
		}
	}
	if lost > 0 {
		t.Errorf("%s: %d of %d acknowledged writes are lost", o.name, lost, len(l.Acked))
	}
	seen := map[string]bool{}
	for _, event := range o.events {
		if seen[event] {
			t.Errorf("%s: %q was written twice", o.name, event)
		}
		seen[event] = true
	}
}

// Move is one member that gets another program.
type Move struct {
	Member  int
	Program string
}

// Make carries out moves one by one, and says how long each took.
func (l *Traffic) Make(t testing.TB, moves []Move, exchange func(Move)) {
	t.Helper()
	for _, m := range moves {
		began := time.Now()
		exchange(m)
		t.Logf("member %d is %s after %v; longest pause of a writer %v", m.Member, m.Program, time.Since(began).Round(time.Millisecond), l.Longest())
	}
}
