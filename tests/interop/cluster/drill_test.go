package cluster

// Disaster drills: a cluster loses its quorum beside lagging copies, and an operator does what the tools advise.

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// drillWrite is an acknowledged creation or deletion of a key, a user or a lease.
type drillWrite struct {
	item      string // the kind, a slash and a number that is never used again
	isDeleted bool
}

// drillCopy is a stopped server or a snapshot file that survives the disaster.
type drillCopy struct {
	path      string
	writes    int  // how many writes of the ledger it has at least
	isEarlier bool // whether it is from before the earlier restore
	isGivenUp bool // whether it has writes that the earlier restore has given up
}

type drill struct {
	*harness.Cluster
	t       *testing.T
	random  *rand.Rand
	kinds   []string // what the writes change
	ledger  []drillWrite
	created int
	copies  []drillCopy
	needed  int // how many writes of the ledger the running replica or the archive has
	replica harness.ReadReplica
	// hasReplica says that the replica runs during the recovery.
	hasReplica bool
}

// TestDisasterDrills fails if a surviving copy had an acknowledged write that the result lacks. -kill-seed varies the drills.
func TestDisasterDrills(t *testing.T) {
	harness.SkipUnlessNightly(t, "each drill creates several clusters")
	t.Parallel()
	for _, earlier := range []string{"none", "cluster init", "etchutl with a bump", "etcdutl with a bump", "etcdutl"} {
		for _, survivor := range []string{"follower", "former leader"} {
			for _, kinds := range []string{"key user lease", "user lease"} {
				t.Run(fmt.Sprintf("%s, %s, %s", earlier, survivor, kinds), func(t *testing.T) {
					t.Parallel()
					c := harness.RunCluster(t, []string{"etch", "etch", "etch"}, "--bcrypt-cost=4", "--archive-interval=50ms")
					d := &drill{Cluster: c, t: t, random: harness.RandomOf(t, "drill"), kinds: strings.Fields(kinds)}
					d.restoreEarlier(earlier)
					at := d.loseQuorum(survivor == "former leader")
					d.followAdvice(at)
					d.checkResult()
				})
			}
		}
	}
}

// itemsAfter returns the keys, users and leases that exist after these writes.
func itemsAfter(writes []drillWrite) []string {
	items := map[string]bool{}
	for _, w := range writes {
		if items[w.item] = true; w.isDeleted {
			delete(items, w.item)
		}
	}
	return slices.Sorted(maps.Keys(items))
}

// write makes a few writes of these kinds through all members but the given ones.
func (d *drill) write(kinds []string, except ...int) {
	client := d.ClientExcept(d.t, except...)
	defer client.Close()
	for range 2 + d.random.IntN(12) {
		kind := kinds[d.random.IntN(len(kinds))]
		d.created++
		w := drillWrite{item: fmt.Sprint(kind, "/", d.created)}
		existing := slices.DeleteFunc(itemsAfter(d.ledger), func(item string) bool { return !strings.HasPrefix(item, kind) })
		if len(existing) > 0 && d.random.IntN(3) == 0 {
			w = drillWrite{existing[d.random.IntN(len(existing))], true}
		}
		harness.Until(d.t, fmt.Sprint("the write ", w), func() error { return w.send(client) })
		d.ledger = append(d.ledger, w)
	}
}

// send makes the write. It succeeds too if an earlier attempt has taken effect.
func (w drillWrite) send(client *clientv3.Client) (err error) {
	kind, number, _ := strings.Cut(w.item, "/")
	id, _ := strconv.ParseInt(number, 10, 64)
	switch {
	case kind == "key" && w.isDeleted:
		_, err = client.Delete(harness.Timeout(), w.item)
	case kind == "key":
		_, err = client.Put(harness.Timeout(), w.item, "")
	case kind == "user" && w.isDeleted:
		_, err = client.UserDelete(harness.Timeout(), w.item)
	case kind == "user":
		_, err = client.UserAdd(harness.Timeout(), w.item, "secret")
	case w.isDeleted:
		_, err = client.Revoke(harness.Timeout(), clientv3.LeaseID(id))
	default:
		_, err = clientv3.RetryLeaseClient(client).LeaseGrant(harness.Timeout(), &pb.LeaseGrantRequest{ID: id, TTL: 3600})
		err = rpctypes.Error(err)
	}
	for _, repeated := range []error{rpctypes.ErrUserAlreadyExist, rpctypes.ErrUserNotFound, rpctypes.ErrLeaseExist, rpctypes.ErrLeaseNotFound} {
		if errors.Is(err, repeated) {
			return nil
		}
	}
	return err
}

// backUp saves a snapshot of a member that has all writes.
func (d *drill) backUp(at int) drillCopy {
	d.CaughtUp(d.t, at)
	return drillCopy{path: harness.SavedSnapshot(d.t, harness.NewClient(d.t, d.Members[at])), writes: len(d.ledger)}
}

// restoreEarlier gives the cluster a past, which may end with a restore. The offline tools keep all IDs. At the end, the
// members are stopped, and have the flags for --auto-join.
func (d *drill) restoreEarlier(tool string) {
	t, all := d.t, []string{"key", "user", "lease"}
	// The old log is often longer than the new log, and has a higher term.
	for range 1 + d.random.IntN(4) {
		d.write(all)
		d.Lead(t, d.random.IntN(3))
	}
	backup := d.backUp(0)
	backup.isEarlier = tool != "none"
	d.copies = append(d.copies, backup)
	if backup.isEarlier && d.random.IntN(2) == 0 {
		d.write([]string{"key"})
		later := d.backUp(0)
		d.copies = append(d.copies, drillCopy{path: later.path, isEarlier: true, isGivenUp: true})
		d.ledger = d.ledger[:backup.writes]
	}
	for i, s := range d.Members {
		s.Stop(t, syscall.SIGKILL)
		d.ConfigureAuto(i, "--initial-cluster="+d.List(d.Places()...))
	}
	switch tool {
	case "none":
		return
	case "cluster init":
		d.restoreWith("--snapshot=" + backup.path)
	default:
		program, flags := harness.Programs["etcdutl"], []string(nil)
		if strings.HasPrefix(tool, "etchutl") {
			program = harness.AsEtcdutl(t)
		}
		if strings.HasSuffix(tool, "with a bump") {
			flags = []string{"--mark-compacted", "--bump-revision=" + []string{"5", "2000000000"}[d.random.IntN(2)]}
		}
		for i := range d.Members {
			d.RestoreMember(t, i, program, backup.path, flags...)
		}
		d.Launch(t, d.Places()...)
	}
	// etcd's tool may leave no record of the restore. The tools can then notice it only by the keys or the users.
	d.write([]string{"key"})
	for _, s := range d.Members {
		s.Stop(t, syscall.SIGTERM)
	}
}

// loseQuorum stops the copies at random moments between writes, and then destroys two members. It returns the third.
func (d *drill) loseQuorum(isFormerLeader bool) (survivor int) {
	t, hasArchive := d.t, d.random.IntN(4) == 0
	if hasArchive {
		variables := harness.ArchiveInDirectory(t).Variables()
		for _, s := range d.Members {
			s.Env = variables
		}
	}
	for _, s := range d.Members {
		s.Env = append(slices.Clip(s.Env), harness.AnyPeer)
	}
	d.Launch(t, d.Places()...)
	d.replica, d.hasReplica = harness.StartReplica(t, "r", d.Peers), true
	survivor = d.Leader(t)
	if !isFormerLeader {
		survivor = (survivor + 1) % 3
	}
	var stopped []int
	stopSurvivor := func() {
		d.CaughtUp(t, survivor)
		d.copies = append(d.copies, drillCopy{path: d.Members[survivor].Dir, writes: len(d.ledger)})
		if isFormerLeader {
			d.deposeWithWrites(survivor)
		} else {
			d.Members[survivor].Stop(t, syscall.SIGKILL)
		}
		stopped = []int{survivor}
	}
	other := (survivor + 1) % 3
	events := []func(){stopSurvivor, func() { d.copies = append(d.copies, d.backUp(other)) }}
	if d.random.IntN(2) == 0 {
		events = append(events, func() {
			d.awaitReplica()
			d.replica.Stop(t, syscall.SIGTERM)
			d.copies, d.hasReplica = append(d.copies, drillCopy{path: d.replica.Dir, writes: len(d.ledger)}), false
		})
	}
	d.random.Shuffle(len(events), func(i, j int) { events[i], events[j] = events[j], events[i] })
	for _, event := range events {
		d.write(d.kinds, stopped...)
		event()
	}
	d.write(d.kinds, stopped...)
	if d.hasReplica {
		d.awaitReplica()
	}
	if hasArchive {
		d.awaitArchive(other)
	}
	if d.hasReplica || hasArchive {
		d.needed = len(d.ledger)
	}
	for _, i := range []int{other, (other + 1) % 3} {
		d.Members[i].Stop(t, syscall.SIGKILL)
		harness.Fine(t, os.RemoveAll(d.Members[i].Dir))
	}
	return survivor
}

// deposeWithWrites leaves a stopped member with a long log of writes that no other member has. The others go on.
func (d *drill) deposeWithWrites(at int) {
	d.Lead(d.t, at)
	client, others := harness.NewClient(d.t, d.Members[at]), []int{(at + 1) % 3, (at + 2) % 3}
	harness.OK[*clientv3.GetResponse](d.t)(client.Get(harness.Timeout(), "connect"))
	for _, i := range others {
		d.Members[i].Stop(d.t, syscall.SIGKILL)
	}
	var writers sync.WaitGroup
	for i := range 100 {
		writers.Go(func() { harness.PutWithin(client, 300*time.Millisecond, fmt.Sprint("unanswered/", i), "") })
	}
	writers.Wait()
	d.Members[at].Stop(d.t, syscall.SIGKILL)
	d.Launch(d.t, others...)
}

func (d *drill) awaitReplica() {
	client := harness.NewClient(d.t, d.replica.Server)
	harness.Until(d.t, "the replica has all writes", func() error { _, err := client.Get(harness.Timeout(), "x"); return err })
}

func (d *drill) awaitArchive(at int) {
	d.CaughtUp(d.t, at)
	status := d.Status(d.t, harness.NewClient(d.t, d.Members[at]), at)
	d.Poll(d.t, "the archive has all writes", func() error {
		var end struct{ Ok struct{ Index uint64 } }
		if err := d.PeerPage(at, fmt.Sprint("/etch/archive?cluster=", status.Header.ClusterId), &end); err != nil {
			return err
		}
		return harness.Holds(func() bool { return end.Ok.Index >= status.RaftAppliedIndex })()
	})
}

// newestStopped returns the stopped copy that `etchutl inspect` marks as the newest. Only copies from before the earlier
// restore may keep the command from choosing; the operator then leaves them out.
func (d *drill) newestStopped(preferred string) string {
	choose := func() (newest []string, isOrdered bool) {
		var paths []string
		for _, c := range d.copies {
			paths = append(paths, c.path)
		}
		rows, warnings := harness.InspectCopies(d.t, paths...)
		d.t.Log("inspect: ", rows, warnings)
		for _, row := range rows {
			if row.Order == "newest" {
				newest = append(newest, row.Path)
			}
		}
		return newest, !strings.Contains(warnings, "cannot be ordered")
	}
	newest, isOrdered := choose()
	if !isOrdered {
		d.copies = slices.DeleteFunc(d.copies, func(c drillCopy) bool { return c.isEarlier })
		newest, isOrdered = choose()
	}
	if !isOrdered || len(newest) == 0 {
		d.t.Fatal("the copies of one history are not ordered")
	}
	return newest[max(0, slices.Index(newest, preferred))]
}

// followAdvice recovers or restores the cluster as docs/operators/restore.md and the commands say.
func (d *drill) followAdvice(survivor int) {
	t, file := d.t, filepath.Join(d.t.TempDir(), "newest.db")
	newest := d.newestStopped(d.Members[survivor].Dir)
	if newest != d.Members[survivor].Dir {
		if !strings.HasSuffix(newest, ".db") {
			harness.HasParts(t, "salvage", harness.Utl(harness.AsEtcdutl(t), ".", "salvage", newest, file), "exit status 0")
			newest = file
		}
		d.restoreAndHeedWarnings("--snapshot=" + newest)
		return
	}
	d.Launch(t, d.Places()...)
	d.awaitSearchingReplica(survivor)
	peer := "--peer-url=" + d.Peers[survivor]
	plan := strings.Join(strings.Fields(harness.ClusterPrints(t, d.Cluster, 1, "--confirm", "recover", peer)), " ")
	t.Log("plan: ", plan)
	switch {
	case strings.Contains(plan, "cannot be"):
		t.Fatal("the plan does not order the copies of one history")
	case strings.Contains(plan, "run `etchctl snapshot save` on r "):
		d.restoreAndHeedWarnings("--snapshot=" + harness.SavedSnapshot(t, harness.NewClient(t, d.replica.Server)))
	case strings.Contains(plan, "do not recover"):
		d.restoreAndHeedWarnings("--from-archive")
	default:
		harness.ClusterPrints(t, d.Cluster, 0, "Recovered", "recover", peer, "--confirm="+regexp.MustCompile(`--confirm (\w+)`).FindStringSubmatch(plan)[1])
	}
}

func (d *drill) awaitSearchingReplica(at int) {
	if d.hasReplica {
		d.AwaitPeerStatus(d.t, at, "knows the replica", func(status map[string]any) bool {
			return strings.Contains(fmt.Sprint(status["checks"]), "searching_replicas")
		})
	}
}

// restoreWith gives up the data of all members, runs `cluster init` once, and returns its warnings.
func (d *drill) restoreWith(flags ...string) string {
	for _, s := range d.Members {
		s.Stop(d.t, syscall.SIGKILL)
		harness.Fine(d.t, os.RemoveAll(s.Dir))
	}
	d.Launch(d.t, d.Places()...)
	d.awaitSearchingReplica(0)
	out, warnings, code := harness.ClusterCommand(d.t, append([]string{"init", "--peer-url=" + d.Peers[0]}, flags...)...)
	if d.t.Log("init ", flags, ": ", warnings); code != 0 {
		d.t.Fatal(out, d.Tails())
	}
	return warnings
}

func (d *drill) restoreAndHeedWarnings(flag string) {
	warnings := d.restoreWith(flag)
	if strings.Contains(warnings, "cannot be") {
		d.t.Fatal("`cluster init` does not order the copies of one history")
	}
	if strings.Contains(warnings, "The replica r is newer") {
		d.replica.Says(d.t, "kept the replica's data")
		d.restoreWith("--snapshot=" + d.replica.KeptFiles(d.t)[0])
	} else if advice := regexp.MustCompile(`restore again with (--from-archive --timeline \d+)`).FindStringSubmatch(warnings); advice != nil {
		d.restoreWith(strings.Fields(advice[1])...)
	}
}

// checkResult wants the state after a part of the ledger that includes the writes of all surviving copies.
func (d *drill) checkResult() {
	t, client := d.t, d.ClientOf(d.t, d.Members[0].OwnEndpoint())
	for _, c := range d.copies {
		if c.isGivenUp {
			t.Errorf("the tools have ordered %s, although a restore has given up its writes", c.path)
		}
		d.needed = max(d.needed, c.writes)
	}
	d.CaughtUp(t, 0)
	items := harness.OK[*clientv3.AuthUserListResponse](t)(client.UserList(harness.Timeout())).Users
	for _, kv := range harness.OK[*clientv3.GetResponse](t)(client.Get(harness.Timeout(), "key/", clientv3.WithPrefix())).Kvs {
		items = append(items, string(kv.Key))
	}
	for _, lease := range harness.OK[*clientv3.LeaseLeasesResponse](t)(client.Leases(harness.Timeout())).Leases {
		items = append(items, fmt.Sprint("lease/", int64(lease.ID)))
	}
	slices.Sort(items)
	for n := d.needed; n <= len(d.ledger); n++ {
		if slices.Equal(items, itemsAfter(d.ledger[:n])) {
			return
		}
	}
	t.Errorf("the result has %v, but a surviving copy had %v", items, itemsAfter(d.ledger[:d.needed]))
}
