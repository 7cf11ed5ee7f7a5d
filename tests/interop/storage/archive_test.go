package storage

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

	"etch.test/interop/harness"
)

func TestArchiveInS3(t *testing.T) {
	t.Parallel()
	endpoint := harness.StartS3(t)
	for name, run := range map[string]func(*testing.T, harness.Archive){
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
			run(t, harness.ArchiveInBucket(t, endpoint))
		})
	}
}

// highestAcked is the revision of the last acknowledged write.
func highestAcked(l *harness.Traffic) int64 {
	l.Mu.Lock()
	defer l.Mu.Unlock()
	return l.Highest
}

// restoresAnyRevision compares random revisions with what the traffic's watcher has recorded.
func restoresAnyRevision(a harness.Archive, t *testing.T, l *harness.Traffic, timeline harness.ArchivedTimeline) {
	t.Helper()
	count := 200
	if testing.Short() {
		count = 8
	}
	for range count {
		revision := timeline.From.Revision + harness.RandomN(t, "revision", timeline.To.Revision-timeline.From.Revision+1)
		path := a.Restore(t, fmt.Sprint("rev:", revision))
		l.Watching[0].HasSeen(t, revision, harness.KeysInSnapshot(t, path))
		harness.Fine(t, os.Remove(path))
	}
	t.Logf("%d revisions from %d to %d, with %d bases", count, timeline.From.Revision, timeline.To.Revision, len(timeline.Bases))
}

// uploader waits until a member says that it uploads, and returns its place.
func uploader(c *harness.Cluster, t *testing.T) (place int) {
	c.Poll(t, "a member uploads", func() error {
		for i, s := range c.Members {
			if _, values := (&harness.Side{Server: s}).Families(t); values["etch_archive_is_uploader"] == "1" {
				place = i
				return nil
			}
		}
		return errors.New("none does")
	})
	return place
}

func archiveAllDisksLost(t *testing.T, a harness.Archive) {
	c := harness.NewAutoCluster(t, 3, "--archive-base-interval=4s")
	for _, s := range c.Members {
		s.Env = a.Variables()
	}
	c.Launch(t, c.Places()...)
	c.Found(t)
	c.Pace = 10 * time.Millisecond
	l := c.StartTraffic(t, false)
	l.Advances(t, c)
	a.Reaches(t, highestAcked(l))

	// Another member goes on, in the same timeline.
	first := uploader(c, t)
	c.Members[first].Stop(t, syscall.SIGKILL)
	l.Advances(t, c)
	a.Reaches(t, highestAcked(l))
	c.Launch(t, first)
	l.Advances(t, c)
	timelines := a.Reaches(t, highestAcked(l))
	if len(timelines) != 1 {
		t.Fatalf("timelines: %+v%s", timelines, c.Tails())
	}
	restoresAnyRevision(a, t, l, timelines[0])

	acknowledged := map[time.Time]int64{}
	for end := time.Now().Add(3*time.Second + harness.RandomN(t, "delay", time.Second)); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
		acknowledged[time.Now()] = highestAcked(l)
	}
	for _, s := range c.Members {
		harness.Fine(t, s.Cmd.Process.Kill())
	}
	killed := time.Now()
	l.Stop()
	for _, s := range c.Members {
		s.AwaitExit(t)
		s.Wipe(t)
	}
	last := a.Reaches(t, timelines[0].To.Revision)[0].To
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

	c.Launch(t, c.Places()...)
	inGap := time.Now().UTC().Format(time.RFC3339Nano)
	for flag, refusal := range map[string]string{
		"--enable-auth=false":                 "give --from-archive to restore it, or --empty",
		"--from-archive=rev:99999999":         "is after the end of the archive",
		"--from-archive=2999-01-01T00:00:00Z": "is in the future",
	} {
		out, errs, code := harness.ClusterCommand(t, "init", "--peer-url="+c.Peers[0], flag)
		if harness.HasParts(t, flag, out+errs, refusal); code == 0 {
			t.Fatalf("%s has founded a cluster", flag)
		}
	}
	c.Found(t, "--from-archive")
	// The chart's Job can run again.
	harness.ClusterPrints(t, c, 0, "exists already", "init", "--peer-url="+c.Peers[0], "--from-archive")
	client := c.Client(t)
	all := harness.Retried(t, "the keys", func() (*clientv3.GetResponse, error) { return client.Get(harness.Timeout(), "", clientv3.WithPrefix()) })
	if all.Header.Revision < last.Revision+1e9 {
		t.Errorf("the revision is %d, and the archive ends at %d", all.Header.Revision, last.Revision)
	}
	// The watcher can miss the last events before the kill, which the archive has.
	kept := a.Restore(t, fmt.Sprint("rev:", last.Revision), "--timeline=1")
	keys := harness.KeysInSnapshot(t, kept)
	for _, kv := range all.Kvs {
		if keys[string(kv.Key)] != string(kv.Value) || len(keys) != len(all.Kvs) {
			t.Fatalf("the cluster has %s=%s, among %d keys of %d", kv.Key, kv.Value, len(all.Kvs), len(keys))
		}
	}
	c.Agree(t)

	after := harness.Retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(harness.Timeout(), "after", "the restore") })
	if next := a.Reaches(t, after.Header.Revision); len(next) != 2 || next[1].Reason != "restore" || next[1].Parent != 1 {
		t.Errorf("timelines: %+v", next)
	}
	a.Refuses(t, "diff latest "+inGap, "is in a gap: timeline 1 ends at")
	a.Prints(t, fmt.Sprintf("diff rev:%d latest", last.Revision), "+ after  created", "1 created, 0 changed, 0 deleted")
}

// startRestored starts etcd on a snapshot that etcdutl has restored.
func startRestored(t *testing.T, snapshot string) *harness.Server {
	t.Helper()
	s := harness.NewServer(t, "etcd")
	out := harness.Utl(harness.Programs["etcdutl"], ".", "snapshot", "restore", snapshot, "--data-dir", s.Dir,
		"--initial-cluster=default="+harness.PeerURL, "--initial-advertise-peer-urls="+harness.PeerURL)
	if !strings.HasSuffix(out, "exit status 0") {
		t.Fatal(out)
	}
	s.Start(t)
	return s
}

func archiveByObserver(t *testing.T, a harness.Archive) {
	o := harness.RunObserved(t, 3, "--bcrypt-cost=4")
	o.Us.Env, o.Pace = a.Variables(), 10*time.Millisecond
	o.Observe(t, "--archive-base-interval=2s", "--archive-verify-interval=3s")
	l := o.StartTraffic(t, false, o.At)
	l.Advances(t, o.Cluster)
	a.Reaches(t, highestAcked(l))
	o.Us.Restart(t, syscall.SIGKILL)
	o.Lead(t, 2)
	l.Advances(t, o.Cluster)
	revision := highestAcked(l)
	timelines := a.Await(t, "a trial of several bases", func(l harness.ArchivedTimeline) bool {
		return l.To.Revision >= revision && len(l.Bases) > 1 && l.Trial != nil
	})
	if len(timelines) != 1 || timelines[0].Trial.Failure != "" {
		t.Fatalf("timelines: %+v\n%s", timelines, o.Us.Log.Tail())
	}
	l.Stop()
	for _, client := range l.Clients[:2] {
		client.Close()
	}
	restoresAnyRevision(a, t, l, timelines[0])

	lease := harness.Retried(t, "a lease", func() (*clientv3.LeaseGrantResponse, error) { return o.Voters.Grant(harness.Timeout(), 3600) })
	harness.OK[*clientv3.AuthUserAddResponse](t)(o.Voters.UserAdd(harness.Timeout(), "alice", "secret"))
	leased := harness.OK[*clientv3.PutResponse](t)(o.Voters.Put(harness.Timeout(), "leased", "v", clientv3.WithLease(lease.ID))).Header.Revision
	harness.OK[*clientv3.LeaseRevokeResponse](t)(o.Voters.Revoke(harness.Timeout(), lease.ID))
	highest := a.Reaches(t, leased+1)[0].To.Revision
	a.Prints(t, "verify --all", "Timeline 1 restores from revision")

	client := harness.NewClient(t, startRestored(t, a.Restore(t, fmt.Sprint("rev:", leased))))
	ttl := harness.OK[*clientv3.LeaseTimeToLiveResponse](t)(client.TimeToLive(harness.Timeout(), lease.ID, clientv3.WithAttachedKeys()))
	if ttl.GrantedTTL != 3600 || len(ttl.Keys) != 1 || ttl.Revision < highest+1e9 {
		t.Errorf("the lease: %v; the archive ends at revision %d", ttl, highest)
	}
	harness.OK[*clientv3.AuthUserGetResponse](t)(client.UserGet(harness.Timeout(), "alice"))
	if w := harness.Next(t, client.Watch(t.Context(), "leased", clientv3.WithRev(leased))); w.CompactRevision != ttl.Revision {
		t.Errorf("an old watch gets %v", w)
	}
	o.Unharmed(t)
}

// archiveLargeBase has a base that is uploaded in parts, and read in ranges.
func archiveLargeBase(t *testing.T, a harness.Archive) {
	front := putBehindFront(&a, t)
	front.serve(front.strict)
	s, value := harness.StartServer(t, "etch"), make([]byte, 1<<20)
	client, keys := harness.NewClient(t, s), map[string]string{}
	for n := range 18 {
		cryptorand.Read(value)
		keys[fmt.Sprint(n)] = string(value)
		harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), fmt.Sprint(n), string(value)))
	}
	s.Env = a.Variables()
	s.Restart(t, syscall.SIGTERM)
	a.Reaches(t, 19)
	for key, restored := range harness.KeysInSnapshot(t, a.Restore(t, "latest")) {
		if keys[key] == restored {
			delete(keys, key)
		}
	}
	if len(keys) > 0 {
		t.Errorf("%d keys are wrong or missing", len(keys))
	}
}

// archiveTwoClusters: the same flags give the second cluster the ID of the first.
func archiveTwoClusters(t *testing.T, a harness.Archive) {
	one := harness.NewClient(t, a.StartServer(t))
	a.Reaches(t, harness.PutAll(t, one, "a=1", "who=one"))
	second := a.AttachServer(t, "--archive-retention=1s", "--archive-base-interval=1s")
	revision := harness.PutAll(t, harness.NewClient(t, second), "who=two")
	a.Await(t, "a second timeline", func(l harness.ArchivedTimeline) bool { return l.Reason == "other-cluster" && l.To.Revision == revision })
	harness.MetricIs(t, second, "etch_archive_foreign_timelines", "1")

	a.Refuses(t, "verify", "the timelines 1, 2 are of different histories", "--timeline")
	for timeline, who := range map[int]string{1: "one", 2: "two"} {
		if keys := harness.KeysInSnapshot(t, a.Restore(t, "latest", fmt.Sprint("--timeline=", timeline))); keys["who"] != who {
			t.Errorf("timeline %d has %v", timeline, keys)
		}
	}
	second.Stop(t, syscall.SIGTERM)
	a.Prints(t, "delete 2", "has several histories", "repeat with --apply\n")
	a.Prints(t, "verify --timeline 2")
	a.Prints(t, "delete 2 --apply", "Deleted timeline 2")
	a.Refuses(t, "delete 3", "there is no timeline 3")
	a.Reaches(t, harness.PutAll(t, one, "who=still one"))
	if keys := harness.KeysInSnapshot(t, a.Restore(t, "latest")); keys["who"] != "still one" {
		t.Errorf("the archive has %v", keys)
	}
}

func archivePutBack(t *testing.T, a harness.Archive) {
	s := a.StartServer(t)
	client, ctx := harness.NewClient(t, s), t.Context()
	a.Reaches(t, 1)
	// More than one transaction takes.
	for batch := range 3 {
		var puts []clientv3.Op
		for n := range 100 {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("/r/pods/shop/%d-%d", batch, n), "pod"))
		}
		harness.OK[*clientv3.TxnResponse](t)(client.Txn(ctx).Then(puts...).Commit())
	}
	ended, alive := harness.OK[*clientv3.LeaseGrantResponse](t)(client.Grant(ctx, 3600)), harness.OK[*clientv3.LeaseGrantResponse](t)(client.Grant(ctx, 3600))
	harness.OK[*clientv3.PutResponse](t)(client.Put(ctx, "/r/locks/shop/ended", "held", clientv3.WithLease(ended.ID)))
	harness.OK[*clientv3.PutResponse](t)(client.Put(ctx, "/r/pods/shop/alive", "held", clientv3.WithLease(alive.ID)))
	before := harness.PutAll(t, client, "/r/pods/other/1=pod", "/r/maps/shop/prices=old", "/r/maps/shop/equal=same", "/r/pods/shop/busy=0")
	deleted := harness.OK[*clientv3.DeleteResponse](t)(client.Delete(ctx, "/r/pods/", clientv3.WithPrefix())).Header.Revision
	harness.OK[*clientv3.LeaseRevokeResponse](t)(client.Revoke(ctx, ended.ID))
	a.Reaches(t, harness.PutAll(t, client, "/r/maps/shop/prices=new", "/r/maps/shop/extra=new"))
	a.Prints(t, fmt.Sprintf("diff rev:%d latest --prefix /r/*/shop/ --values", before),
		fmt.Sprintf("- /r/pods/shop/2-99  deleted at revision %d, 20", deleted), "    old: old\n    new: new\n",
		"1 created, 1 changed, 303 deleted")

	a.Prints(t, "diff -1d latest --prefix /r/maps/shop/extra", "earlier changes are not shown", "1 created, 0 changed, 0 deleted")

	a.Refuses(t, "put-back latest --prefix= --endpoints "+s.Endpoint(), "--prefix must not be empty")
	a.Prints(t, fmt.Sprintf("diff rev:%d latest --prefix /r/,a", before), "0 created, 0 changed, 0 deleted")

	putBack := fmt.Sprintf("put-back rev:%d --prefix /r/*/shop/ --endpoints %s", before, s.Endpoint())
	plan := a.Prints(t, putBack, "302 to create, 0 to change, 0 to delete; 1 equal, 3 skipped", "its lease has ended")
	planned := regexp.MustCompile(`--unchanged-since (\d+)`).FindStringSubmatch(plan)[1]
	if now := harness.OK[*clientv3.GetResponse](t)(client.Get(ctx, "x")).Header.Revision; fmt.Sprint(now) != planned {
		t.Fatalf("the plan is of revision %s, and has moved it to %d", planned, now)
	}

	// A client counts in one of the keys, and would notice any other write to it.
	events := client.Watch(ctx, "/r/pods/shop/2-99", clientv3.WithRev(deleted+1))
	counting, stop := context.WithCancel(ctx)
	counted := make(chan error, 1)
	harness.PutAll(t, client, "/r/pods/shop/busy=1")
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
	a.Refuses(t, putBack+" --overwrite --apply --unchanged-since "+planned,
		"! /r/pods/shop/busy  left alone: it has changed meanwhile", "Done: 302 of 303.")
	stop()
	harness.Fine(t, <-counted)
	if w := harness.Next(t, events); len(w.Events) != 1 || string(w.Events[0].Kv.Value) != "pod" {
		t.Errorf("a watcher gets %v", w)
	}
	if kvs := harness.OK[*clientv3.GetResponse](t)(client.Get(ctx, "/r/pods/shop/alive")).Kvs; len(kvs) != 1 || kvs[0].Lease != int64(alive.ID) {
		t.Errorf("the key with a lease: %v", kvs)
	}
	a.Prints(t, putBack+" --overwrite --delete-extra --apply", "0 to create, 1 to change, 1 to delete")
	a.Prints(t, putBack, "304 equal, 1 skipped", "There is nothing to do.")

	etcd := harness.StartServer(t, "etcd", "--max-txn-ops=50")
	a.Prints(t, fmt.Sprintf("put-back rev:%d --prefix /r/pods/ --apply --endpoints %s", before, etcd.Endpoint()), "Done: 302 of 302.")
	if n := harness.OK[*clientv3.GetResponse](t)(harness.NewClient(t, etcd).Get(ctx, "/r/", clientv3.WithPrefix())).Count; n != 302 {
		t.Errorf("etcd has %d keys", n)
	}
}

// TestArchiveWithoutEtch: age, zstd and etcdutl restore a base, with either kind of key.
func TestArchiveWithoutEtch(t *testing.T) {
	t.Parallel()
	for _, flags := range [][]string{nil, {"-pq"}} {
		a, s := harness.ArchiveInDirectory(t), harness.StartServer(t, "etch")
		a.Key = harness.NewArchiveKey(t, flags...)
		revision := harness.PutAll(t, harness.NewClient(t, s), "a=1", "b=2")
		live := harness.OK[*clientv3.HashKVResponse](t)(harness.NewClient(t, s).HashKV(harness.Timeout(), s.Endpoint(), revision)).Hash
		s.Env = a.Variables()
		s.Restart(t, syscall.SIGTERM)
		a.Reaches(t, revision)
		s.Stop(t, syscall.SIGTERM)

		harness.Installed(t, "zstd")
		base, snapshot := a.Objects(t, "*/base/*.db.zst.age")[0], t.TempDir()+"/base.db"
		shell := func(script string) {
			if out, err := exec.Command("bash", "-eo", "pipefail", "-c", script, "-", a.Key, base, snapshot).CombinedOutput(); err != nil {
				t.Fatalf("%s: %v\n%s", script, err, out)
			}
		}
		shell(`age -d -i "$1" "$2" | zstd -d >"$3"`)
		etcd := startRestored(t, snapshot)
		if r := harness.OK[*clientv3.HashKVResponse](t)(harness.NewClient(t, etcd).HashKV(harness.Timeout(), etcd.Endpoint(), revision)); r.Hash != live {
			t.Errorf("etcd has the hash %d, not %d", r.Hash, live)
		}
		// And the other way round.
		shell(`zstd <"$3" | age -e -i "$1" >"$2"`)
		a.Prints(t, "verify --all")
	}
}
