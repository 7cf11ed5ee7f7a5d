package interop

// What other programs write into etch's file is never taken for damage.

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"sync"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var roundsFlag = flag.Int("rounds", 6, "in how many rounds of TestNoFalseAlarm etch takes the directory back; 3 with -short")

// releasedEtch is the name of the program in ETCH_RELEASED_BIN.
const releasedEtch = "etch-released"

// awkwardValue is of any size up to several pages. Half of them are parts of a database of etch, with its checksums.
func awkwardValue(random *rand.Rand, ownFile []byte) string {
	size := []int{random.IntN(100), random.IntN(2000), 3950 + random.IntN(200), 8050 + random.IntN(200), random.IntN(60_000)}[random.IntN(5)]
	if ownFile != nil && random.IntN(2) == 0 {
		nodes, pageSize := treeNodes(ownFile)
		node := nodes[random.IntN(len(nodes))]
		end := node.offset + (node.used+pageSize-1)/pageSize*pageSize
		return string(ownFile[max(0, end-size):end])
	}
	value := make([]byte, size)
	for i := range value {
		value[i] = byte(random.IntN(256))
	}
	return string(value)
}

// sharedDirectory is one directory, and the keys that it must have.
type sharedDirectory struct {
	*Server
	keys    map[string]string
	ownFile []byte
	counts  map[string]int
}

func (r *sharedDirectory) chance(t testing.TB, what string, oneIn int) bool {
	happens := randomN(t, "step", oneIn) == 0
	if happens {
		r.counts[what]++
	}
	return happens
}

// turn runs one program. With `completes`, that is etch, and it ends with checksums on all pages and a scrub.
func (r *sharedDirectory) turn(t *testing.T, program string, completes bool) {
	r.Program, r.Env = program, []string{"ETCD_SCRUB_INTERVAL=1s"}
	r.counts[program]++
	r.Start(t)
	client := newClient(t, r.Server)
	defer client.Close()
	stored := retried(t, "a read", func() (*clientv3.GetResponse, error) { return client.Get(timeout(), "key", clientv3.WithPrefix()) })
	for _, kv := range stored.Kvs {
		if r.keys[string(kv.Key)] != string(kv.Value) {
			t.Fatalf("%s has another value of %s", program, kv.Key)
		}
	}
	if len(stored.Kvs) != len(r.keys) {
		t.Fatalf("%s has %d of %d keys", program, len(stored.Kvs), len(r.keys))
	}
	r.write(t, client)
	if completes {
		awaitScrub(t, r.Server)
		r.counts["complete scrubs"]++
	}
	if alarms := ok[*clientv3.AlarmResponse](t)(client.AlarmList(timeout())).Alarms; len(alarms) > 0 {
		t.Fatalf("%s has the alarms %v", program, alarms)
	}
	r.stop(t, client, program == "etch" && !completes || randomN(t, "step", 2) == 0)
	if completes {
		r.ownFile = ok[[]byte](t)(os.ReadFile(databaseOf(r.Server)))
	}
}

func (r *sharedDirectory) write(t *testing.T, client *clientv3.Client) {
	var revision int64
	for range 1 + randomN(t, "step", 80) {
		key := fmt.Sprint("key", randomN(t, "step", 400))
		r.keys[key] = awkwardValue(randomOf(t, "value"), r.ownFile)
		revision = ok[*clientv3.PutResponse](t)(client.Put(timeout(), key, r.keys[key])).Header.Revision
		if randomN(t, "step", 8) == 0 {
			delete(r.keys, key)
			ok[*clientv3.DeleteResponse](t)(client.Delete(timeout(), key))
		}
	}
	ok[*clientv3.LeaseGrantResponse](t)(client.Grant(timeout(), 100_000))
	if r.chance(t, "compactions", 3) {
		ok[*clientv3.CompactResponse](t)(client.Compact(timeout(), revision))
	}
	if r.chance(t, "defragmentations", 4) {
		ok[*clientv3.DefragmentResponse](t)(client.Defragment(timeout(), r.own()))
	}
}

// stop ends the program at a random moment, while a client writes.
func (r *sharedDirectory) stop(t *testing.T, client *clientv3.Client, kills bool) {
	var writer sync.WaitGroup
	defer writer.Wait()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	writer.Go(func() {
		for ; ctx.Err() == nil; time.Sleep(10 * time.Millisecond) {
			client.Put(ctx, "unchecked", awkwardValue(randomOf(t, "unchecked value"), r.ownFile))
		}
	})
	time.Sleep(randomN(t, "delay", 300*time.Millisecond))
	if r.Program == "etch" {
		isIntact(t, r.Server)
		if _, values := (&Side{Server: r.Server}).families(t); values["etch_integrity_checksummed_percent"] != "100" {
			r.counts["ends of etch with checksums missing"]++
		}
	}
	signal := syscall.SIGTERM
	if kills {
		signal = syscall.SIGKILL
		r.counts["kills"]++
	}
	r.Stop(t, signal)
}

// TestNoFalseAlarm: in each round another program has the directory, and then etch. etch must never report damage.
// For a long run:
//
//	ETCH_RELEASED_BIN=/usr/bin/etch cargo xtask interop --release TestNoFalseAlarm -v -rounds 200
func TestNoFalseAlarm(t *testing.T) {
	t.Parallel()
	others, rounds := []string{oldEtcd(t, "3.5"), oldEtcd(t, "3.6"), "etcd"}, *roundsFlag
	if programs[releasedEtch] != "" {
		others = append(others, releasedEtch)
	}
	if testing.Short() {
		rounds = len(others)
	}
	s := startServer(t, others[0], "--snapshot-count=100", "--heartbeat-interval=20", "--election-timeout=200")
	// A learner that never starts keeps the cluster at version 3.5, so that each program can follow any other.
	logs(t, s.Log, "cluster version is updated")
	absent := fmt.Sprint("http://127.0.0.1:", freePort(t))
	answer(t, connect(t, s), "Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{absent}, IsLearner: true})
	s.Stop(t, syscall.SIGTERM)
	r := sharedDirectory{Server: s, keys: map[string]string{}, counts: map[string]int{}}
	defer func() { t.Log(r.counts) }()
	r.turn(t, "etch", true)
	for round := range rounds {
		r.turn(t, others[round%len(others)], false)
		r.turn(t, "etch", round == rounds-1 || round > 0 && randomN(t, "step", 2) == 0)
	}
	checkFiles(t, s.Dir)
}

// TestNoFalseAlarmInUpgrade: members with --auto-join go from a released etch to this one, back, and forth again. Both
// continue one archive.
func TestNoFalseAlarmInUpgrade(t *testing.T) {
	if programs[releasedEtch] == "" {
		t.Skip("ETCH_RELEASED_BIN names no earlier etch")
	}
	t.Parallel()
	a, c := archiveInDirectory(t), newAutoCluster(t, 3, "--archive-verify-interval=3s")
	c.pace = autoJoinPace
	for _, s := range c.members {
		s.Program, s.Env = releasedEtch, append(a.variables(), "ETCD_SCRUB_INTERVAL=1s")
	}
	c.launch(t, c.places()...)
	c.found(t)
	ids, l := c.awaitVoters(t, c.places()), c.startTraffic(t, false)
	l.burst(t, c.client(t), 100, 3000)
	l.startAudits(t, c)
	for _, program := range []string{"etch", releasedEtch, "etch"} {
		for i := range c.members {
			c.exchange(t, i, program)
			l.advances(t, c)
			for _, s := range c.members {
				if s.Program == "etch" {
					awaitScrub(t, s)
				}
			}
			if id := c.awaitVoters(t, c.places())[i]; id != ids[i] {
				t.Fatalf("%s was replaced%s", c.name(i), c.tails())
			}
		}
	}
	l.end(t, c)
	c.hasNoAlarm(t)
	c.isHealthy(t)
	if all := a.await(t, "a trial", func(at archivedTimeline) bool { return at.Good.Revision >= l.highest }); len(all) != 1 {
		t.Errorf("timelines: %+v", all)
	}
	a.prints(t, "verify --all")
}
