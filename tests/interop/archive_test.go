package interop

// Continuous backup to a real S3 server: lost clusters, any moment, and keys that are put back. Not here: bad input and
// failing stores (archive_faults_test.go).

import (
	"context"
	cryptorand "crypto/rand"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func TestArchiveInS3(t *testing.T) {
	t.Parallel()
	endpoint := startS3(t)
	for name, run := range map[string]func(*testing.T, archive){
		"all disks are lost":       archiveAllDisksLost,
		"an observer of etcd":      archiveByObserver,
		"a large base":             archiveLargeBase,
		"alerts":                   archiveAlertsOfTheStore,
		"an odd listing":           archiveOddListing,
		"a full store":             archiveFull,
		"the store fails":          archiveStoreFails,
		"an upload arrives late":   archiveLateUpload,
		"two clusters at one URL":  archiveTwoClusters,
		"a prefix is put back":     archivePutBack,
		"a restore is interrupted": archiveInterrupted,
		"a denied object":          archiveDeniedObject,
		"a standby may not write":  archiveStandbyMayNotWrite,
		"an empty page token":      archiveEmptyPageToken,
		"a foreign name":           archiveForeignName,
		"a strict store":           archiveStrictStore,
		"a practice restore":       archivePractice,
		"a leftover practice":      archiveLeftoverPractice,
		"the plan of a recovery":   archiveInRecoveryPlan,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			run(t, archiveInBucket(t, endpoint))
		})
	}
}

// highestAcked is the revision of the last acknowledged write.
func (l *traffic) highestAcked() int64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.highest
}

// restoresAnyRevision compares random revisions with what the traffic's watcher has recorded.
func (a archive) restoresAnyRevision(t *testing.T, l *traffic, timeline archivedTimeline) {
	t.Helper()
	count := 200
	if testing.Short() {
		count = 8
	}
	for range count {
		revision := timeline.From.Revision + randomN(t, "revision", timeline.To.Revision-timeline.From.Revision+1)
		path := a.restore(t, fmt.Sprint("rev:", revision))
		l.watching[0].hasSeen(t, revision, keysInSnapshot(t, path))
		fine(t, os.Remove(path))
	}
	t.Logf("%d revisions from %d to %d, with %d bases", count, timeline.From.Revision, timeline.To.Revision, len(timeline.Bases))
}

// uploader waits until a member says that it uploads, and returns its place.
func (c *cluster) uploader(t *testing.T) (place int) {
	c.poll(t, "a member uploads", func() error {
		for i, s := range c.members {
			if _, values := (&Side{Server: s}).families(t); values["etch_archive_is_uploader"] == "1" {
				place = i
				return nil
			}
		}
		return errors.New("none does")
	})
	return place
}

func archiveAllDisksLost(t *testing.T, a archive) {
	c := newAutoCluster(t, 3, "--archive-base-interval=4s")
	for _, s := range c.members {
		s.Env = a.variables()
	}
	c.launch(t, c.places()...)
	c.found(t)
	c.pace = 10 * time.Millisecond
	l := c.startTraffic(t, false)
	l.advances(t, c)
	a.reaches(t, l.highestAcked())

	// Another member goes on, in the same timeline.
	first := c.uploader(t)
	c.members[first].Stop(t, syscall.SIGKILL)
	l.advances(t, c)
	a.reaches(t, l.highestAcked())
	c.launch(t, first)
	l.advances(t, c)
	timelines := a.reaches(t, l.highestAcked())
	if len(timelines) != 1 {
		t.Fatalf("timelines: %+v%s", timelines, c.tails())
	}
	a.restoresAnyRevision(t, l, timelines[0])

	acknowledged := map[time.Time]int64{}
	for end := time.Now().Add(3*time.Second + randomN(t, "delay", time.Second)); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
		acknowledged[time.Now()] = l.highestAcked()
	}
	for _, s := range c.members {
		fine(t, s.cmd.Process.Kill())
	}
	killed := time.Now()
	l.stop()
	for _, s := range c.members {
		s.AwaitExit(t)
		s.wipe(t)
	}
	last := a.reaches(t, timelines[0].To.Revision)[0].To
	var lost time.Duration
	for at, revision := range acknowledged {
		if revision > last.Revision {
			lost = max(lost, killed.Sub(at))
		}
	}
	// With -short the machine is busy with other tests.
	if t.Logf("the writes of the last %v are lost", lost); lost > 2*time.Second && !testing.Short() {
		t.Error("that is too long")
	}

	c.launch(t, c.places()...)
	inGap := time.Now().UTC().Format(time.RFC3339Nano)
	for flag, refusal := range map[string]string{
		"--enable-auth=false":                 "give --from-archive to restore it, or --empty",
		"--from-archive=rev:99999999":         "is after the end of the archive",
		"--from-archive=2999-01-01T00:00:00Z": "is in the future",
	} {
		out, errs, code := clusterCommand(t, "init", "--peer-url="+c.peers[0], flag)
		if hasParts(t, flag, out+errs, refusal); code == 0 {
			t.Fatalf("%s has founded a cluster", flag)
		}
	}
	c.found(t, "--from-archive")
	// The chart's Job can run again.
	clusterPrints(t, c, 0, "exists already", "init", "--peer-url="+c.peers[0], "--from-archive")
	client := c.client(t)
	all := retried(t, "the keys", func() (*clientv3.GetResponse, error) { return client.Get(timeout(), "", clientv3.WithPrefix()) })
	if all.Header.Revision < last.Revision+1e9 {
		t.Errorf("the revision is %d, and the archive ends at %d", all.Header.Revision, last.Revision)
	}
	// The watcher can miss the last events before the kill, which the archive has.
	kept := a.restore(t, fmt.Sprint("rev:", last.Revision), "--timeline=1")
	keys := keysInSnapshot(t, kept)
	for _, kv := range all.Kvs {
		if keys[string(kv.Key)] != string(kv.Value) || len(keys) != len(all.Kvs) {
			t.Fatalf("the cluster has %s=%s, among %d keys of %d", kv.Key, kv.Value, len(all.Kvs), len(keys))
		}
	}
	c.agree(t)

	after := retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(timeout(), "after", "the restore") })
	if next := a.reaches(t, after.Header.Revision); len(next) != 2 || next[1].Reason != "restore" || next[1].Parent != 1 {
		t.Errorf("timelines: %+v", next)
	}
	a.refuses(t, "diff latest "+inGap, "is in a gap: timeline 1 ends at")
	a.prints(t, fmt.Sprintf("diff rev:%d latest", last.Revision), "+ after  created", "1 created, 0 changed, 0 deleted")
}

// startRestored starts etcd on a snapshot that etcdutl has restored.
func startRestored(t *testing.T, snapshot string) *Server {
	t.Helper()
	s := newServer(t, "etcd")
	out := utl(programs["etcdutl"], ".", "snapshot", "restore", snapshot, "--data-dir", s.Dir,
		"--initial-cluster=default="+peerURL, "--initial-advertise-peer-urls="+peerURL)
	if !strings.HasSuffix(out, "exit status 0") {
		t.Fatal(out)
	}
	s.Start(t)
	return s
}

func archiveByObserver(t *testing.T, a archive) {
	o := runObserved(t, 3, "--bcrypt-cost=4")
	o.us.Env, o.pace = a.variables(), 10*time.Millisecond
	o.observe(t, "--archive-base-interval=2s", "--archive-verify-interval=3s")
	l := o.startTraffic(t, false, o.at)
	l.advances(t, o.cluster)
	a.reaches(t, l.highestAcked())
	o.us.Restart(t, syscall.SIGKILL)
	o.lead(t, 2)
	l.advances(t, o.cluster)
	revision := l.highestAcked()
	timelines := a.await(t, "a trial of several bases", func(l archivedTimeline) bool {
		return l.To.Revision >= revision && len(l.Bases) > 1 && l.Trial != nil
	})
	if len(timelines) != 1 || timelines[0].Trial.Failure != "" {
		t.Fatalf("timelines: %+v\n%s", timelines, o.us.Log.Tail())
	}
	l.stop()
	for _, client := range l.clients[:2] {
		client.Close()
	}
	a.restoresAnyRevision(t, l, timelines[0])

	lease := retried(t, "a lease", func() (*clientv3.LeaseGrantResponse, error) { return o.voters.Grant(timeout(), 3600) })
	ok[*clientv3.AuthUserAddResponse](t)(o.voters.UserAdd(timeout(), "alice", "secret"))
	leased := ok[*clientv3.PutResponse](t)(o.voters.Put(timeout(), "leased", "v", clientv3.WithLease(lease.ID))).Header.Revision
	ok[*clientv3.LeaseRevokeResponse](t)(o.voters.Revoke(timeout(), lease.ID))
	highest := a.reaches(t, leased+1)[0].To.Revision
	a.prints(t, "verify --all", "Timeline 1 restores from revision")

	client := newClient(t, startRestored(t, a.restore(t, fmt.Sprint("rev:", leased))))
	ttl := ok[*clientv3.LeaseTimeToLiveResponse](t)(client.TimeToLive(timeout(), lease.ID, clientv3.WithAttachedKeys()))
	if ttl.GrantedTTL != 3600 || len(ttl.Keys) != 1 || ttl.Revision < highest+1e9 {
		t.Errorf("the lease: %v; the archive ends at revision %d", ttl, highest)
	}
	ok[*clientv3.AuthUserGetResponse](t)(client.UserGet(timeout(), "alice"))
	if w := next(t, client.Watch(t.Context(), "leased", clientv3.WithRev(leased))); w.CompactRevision != ttl.Revision {
		t.Errorf("an old watch gets %v", w)
	}
	o.unharmed(t)
}

// archiveLargeBase has a base that is uploaded in parts, and read in ranges.
func archiveLargeBase(t *testing.T, a archive) {
	front := a.putBehindFront(t)
	front.serve(front.strict)
	s, value := startServer(t, "etch"), make([]byte, 1<<20)
	client, keys := newClient(t, s), map[string]string{}
	for n := range 18 {
		cryptorand.Read(value)
		keys[fmt.Sprint(n)] = string(value)
		ok[*clientv3.PutResponse](t)(client.Put(timeout(), fmt.Sprint(n), string(value)))
	}
	s.Env = a.variables()
	s.Restart(t, syscall.SIGTERM)
	a.reaches(t, 19)
	for key, restored := range keysInSnapshot(t, a.restore(t, "latest")) {
		if keys[key] == restored {
			delete(keys, key)
		}
	}
	if len(keys) > 0 {
		t.Errorf("%d keys are wrong or missing", len(keys))
	}
}

func putAll(t testing.TB, client *clientv3.Client, pairs ...string) (revision int64) {
	t.Helper()
	for _, pair := range pairs {
		key, value, _ := strings.Cut(pair, "=")
		revision = ok[*clientv3.PutResponse](t)(client.Put(timeout(), key, value)).Header.Revision
	}
	return revision
}

// archiveTwoClusters: the same flags give the second cluster the ID of the first.
func archiveTwoClusters(t *testing.T, a archive) {
	one := newClient(t, a.startServer(t))
	a.reaches(t, putAll(t, one, "a=1", "who=one"))
	second := a.startServer(t, "--archive-retention=1s", "--archive-base-interval=1s")
	revision := putAll(t, newClient(t, second), "who=two")
	a.await(t, "a second timeline", func(l archivedTimeline) bool { return l.Reason == "other-cluster" && l.To.Revision == revision })
	metricIs(t, second, "etch_archive_foreign_timelines", "1")

	a.refuses(t, "verify", "the timelines 1, 2 are of different histories", "--timeline")
	for timeline, who := range map[int]string{1: "one", 2: "two"} {
		if keys := keysInSnapshot(t, a.restore(t, "latest", fmt.Sprint("--timeline=", timeline))); keys["who"] != who {
			t.Errorf("timeline %d has %v", timeline, keys)
		}
	}
	second.Stop(t, syscall.SIGTERM)
	a.prints(t, "delete 2", "has several histories", "repeat with --apply\n")
	a.prints(t, "verify --timeline 2")
	a.prints(t, "delete 2 --apply", "Deleted timeline 2")
	a.refuses(t, "delete 3", "there is no timeline 3")
	a.reaches(t, putAll(t, one, "who=still one"))
	if keys := keysInSnapshot(t, a.restore(t, "latest")); keys["who"] != "still one" {
		t.Errorf("the archive has %v", keys)
	}
}

func archivePutBack(t *testing.T, a archive) {
	s := a.startServer(t)
	client, ctx := newClient(t, s), t.Context()
	a.reaches(t, 1)
	// More than one transaction takes.
	for batch := range 3 {
		var puts []clientv3.Op
		for n := range 100 {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("/r/pods/shop/%d-%d", batch, n), "pod"))
		}
		ok[*clientv3.TxnResponse](t)(client.Txn(ctx).Then(puts...).Commit())
	}
	ended, alive := ok[*clientv3.LeaseGrantResponse](t)(client.Grant(ctx, 3600)), ok[*clientv3.LeaseGrantResponse](t)(client.Grant(ctx, 3600))
	ok[*clientv3.PutResponse](t)(client.Put(ctx, "/r/locks/shop/ended", "held", clientv3.WithLease(ended.ID)))
	ok[*clientv3.PutResponse](t)(client.Put(ctx, "/r/pods/shop/alive", "held", clientv3.WithLease(alive.ID)))
	before := putAll(t, client, "/r/pods/other/1=pod", "/r/maps/shop/prices=old", "/r/maps/shop/equal=same", "/r/pods/shop/busy=0")
	deleted := ok[*clientv3.DeleteResponse](t)(client.Delete(ctx, "/r/pods/", clientv3.WithPrefix())).Header.Revision
	ok[*clientv3.LeaseRevokeResponse](t)(client.Revoke(ctx, ended.ID))
	a.reaches(t, putAll(t, client, "/r/maps/shop/prices=new", "/r/maps/shop/extra=new"))
	a.prints(t, fmt.Sprintf("diff rev:%d latest --prefix /r/*/shop/ --values", before),
		fmt.Sprintf("- /r/pods/shop/2-99  deleted at revision %d, 20", deleted), "    old: old\n    new: new\n",
		"1 created, 1 changed, 303 deleted")

	a.refuses(t, "put-back latest --prefix= --endpoints "+s.Endpoint(), "--prefix must not be empty")
	a.prints(t, fmt.Sprintf("diff rev:%d latest --prefix /r/,a", before), "0 created, 0 changed, 0 deleted")

	putBack := fmt.Sprintf("put-back rev:%d --prefix /r/*/shop/ --endpoints %s", before, s.Endpoint())
	plan := a.prints(t, putBack, "302 to create, 0 to change, 0 to delete; 1 equal, 3 skipped", "its lease has ended")
	planned := regexp.MustCompile(`--unchanged-since (\d+)`).FindStringSubmatch(plan)[1]
	if now := ok[*clientv3.GetResponse](t)(client.Get(ctx, "x")).Header.Revision; fmt.Sprint(now) != planned {
		t.Fatalf("the plan is of revision %s, and has moved it to %d", planned, now)
	}

	// A client counts in one of the keys, and would notice any other write to it.
	events := client.Watch(ctx, "/r/pods/shop/2-99", clientv3.WithRev(deleted+1))
	counting, stop := context.WithCancel(ctx)
	counted := make(chan error, 1)
	putAll(t, client, "/r/pods/shop/busy=1")
	go func() {
		for n := 2; counting.Err() == nil; n++ {
			r, err := client.Put(ctx, "/r/pods/shop/busy", strconv.Itoa(n), clientv3.WithPrevKV())
			if err != nil || string(r.PrevKv.Value) != strconv.Itoa(n-1) {
				counted <- fmt.Errorf("before %d: %v, %w", n, r, err)
				return
			}
			time.Sleep(2 * time.Millisecond)
		}
		counted <- nil
	}()
	a.refuses(t, putBack+" --overwrite --apply --unchanged-since "+planned,
		"! /r/pods/shop/busy  left alone: it has changed meanwhile", "Done: 302 of 303.")
	stop()
	fine(t, <-counted)
	if w := next(t, events); len(w.Events) != 1 || string(w.Events[0].Kv.Value) != "pod" {
		t.Errorf("a watcher gets %v", w)
	}
	if kvs := ok[*clientv3.GetResponse](t)(client.Get(ctx, "/r/pods/shop/alive")).Kvs; len(kvs) != 1 || kvs[0].Lease != int64(alive.ID) {
		t.Errorf("the key with a lease: %v", kvs)
	}
	a.prints(t, putBack+" --overwrite --delete-extra --apply", "0 to create, 1 to change, 1 to delete")
	a.prints(t, putBack, "304 equal, 1 skipped", "There is nothing to do.")

	etcd := startServer(t, "etcd", "--max-txn-ops=50")
	a.prints(t, fmt.Sprintf("put-back rev:%d --prefix /r/pods/ --apply --endpoints %s", before, etcd.Endpoint()), "Done: 302 of 302.")
	if n := ok[*clientv3.GetResponse](t)(newClient(t, etcd).Get(ctx, "/r/", clientv3.WithPrefix())).Count; n != 302 {
		t.Errorf("etcd has %d keys", n)
	}
}

// TestArchiveWithoutEtch: age, zstd and etcdutl restore a base, with either kind of key.
func TestArchiveWithoutEtch(t *testing.T) {
	t.Parallel()
	for _, flags := range [][]string{nil, {"-pq"}} {
		a, s := archiveInDirectory(t), startServer(t, "etch")
		a.key = newArchiveKey(t, flags...)
		revision := putAll(t, newClient(t, s), "a=1", "b=2")
		live := ok[*clientv3.HashKVResponse](t)(newClient(t, s).HashKV(timeout(), s.Endpoint(), revision)).Hash
		s.Env = a.variables()
		s.Restart(t, syscall.SIGTERM)
		a.reaches(t, revision)
		s.Stop(t, syscall.SIGTERM)

		installed(t, "zstd")
		base, snapshot := a.objects(t, "*/base/*.db.zst.age")[0], t.TempDir()+"/base.db"
		shell := func(script string) {
			if out, err := exec.Command("bash", "-eo", "pipefail", "-c", script, "-", a.key, base, snapshot).CombinedOutput(); err != nil {
				t.Fatalf("%s: %v\n%s", script, err, out)
			}
		}
		shell(`age -d -i "$1" "$2" | zstd -d >"$3"`)
		etcd := startRestored(t, snapshot)
		if r := ok[*clientv3.HashKVResponse](t)(newClient(t, etcd).HashKV(timeout(), etcd.Endpoint(), revision)); r.Hash != live {
			t.Errorf("etcd has the hash %d, not %d", r.Hash, live)
		}
		// And the other way round.
		shell(`zstd <"$3" | age -e -i "$1" >"$2"`)
		a.prints(t, "verify --all")
	}
}
