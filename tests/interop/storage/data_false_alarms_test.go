package storage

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

	"etch.test/interop/harness"
)

var roundsFlag = flag.Int("rounds", 6, "in how many rounds of TestNoFalseAlarm etch takes the directory back; 3 with -short")

// awkwardValue is of any size up to several pages. Half of them are parts of a database of etch, with its checksums.
func awkwardValue(random *rand.Rand, ownFile []byte) string {
	size := []int{random.IntN(100), random.IntN(2000), 3950 + random.IntN(200), 8050 + random.IntN(200), random.IntN(60_000)}[random.IntN(5)]
	if ownFile != nil && random.IntN(2) == 0 {
		nodes, pageSize := harness.TreeNodes(ownFile)
		node := nodes[random.IntN(len(nodes))]
		end := node.Offset + (node.Used+pageSize-1)/pageSize*pageSize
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
	*harness.Server
	keys    map[string]string
	ownFile []byte
	counts  map[string]int
}

func (r *sharedDirectory) chance(t testing.TB, what string, oneIn int) bool {
	happens := harness.RandomN(t, "step", oneIn) == 0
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
	client := harness.NewClient(t, r.Server)
	defer client.Close()
	stored := harness.Retried(t, "a read", func() (*clientv3.GetResponse, error) {
		return client.Get(harness.Timeout(), "key", clientv3.WithPrefix())
	})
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
		harness.AwaitScrub(t, r.Server)
		r.counts["complete scrubs"]++
	}
	if alarms := harness.OK[*clientv3.AlarmResponse](t)(client.AlarmList(harness.Timeout())).Alarms; len(alarms) > 0 {
		t.Fatalf("%s has the alarms %v", program, alarms)
	}
	r.stop(t, client, program == "etch" && !completes || harness.RandomN(t, "step", 2) == 0)
	if completes {
		r.ownFile = harness.OK[[]byte](t)(os.ReadFile(harness.DatabaseOf(r.Server)))
	}
}

func (r *sharedDirectory) write(t *testing.T, client *clientv3.Client) {
	var revision int64
	for range 1 + harness.RandomN(t, "step", 80) {
		key := fmt.Sprint("key", harness.RandomN(t, "step", 400))
		r.keys[key] = awkwardValue(harness.RandomOf(t, "value"), r.ownFile)
		revision = harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), key, r.keys[key])).Header.Revision
		if harness.RandomN(t, "step", 8) == 0 {
			delete(r.keys, key)
			harness.OK[*clientv3.DeleteResponse](t)(client.Delete(harness.Timeout(), key))
		}
	}
	harness.OK[*clientv3.LeaseGrantResponse](t)(client.Grant(harness.Timeout(), 100_000))
	if r.chance(t, "compactions", 3) {
		harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), revision))
	}
	if r.chance(t, "defragmentations", 4) {
		harness.OK[*clientv3.DefragmentResponse](t)(client.Defragment(harness.Timeout(), r.OwnEndpoint()))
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
			client.Put(ctx, "unchecked", awkwardValue(harness.RandomOf(t, "unchecked value"), r.ownFile))
		}
	})
	time.Sleep(harness.RandomN(t, "delay", 300*time.Millisecond))
	if r.Program == "etch" {
		harness.IsIntact(t, r.Server)
		if _, values := (&harness.Side{Server: r.Server}).Families(t); values["etch_integrity_checksummed_percent"] != "100" {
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
	others, rounds := []string{harness.OldEtcd(t, "3.5"), harness.OldEtcd(t, "3.6"), "etcd"}, *roundsFlag
	if harness.Programs[harness.ReleasedEtch] != "" {
		others = append(others, harness.ReleasedEtch)
	}
	if testing.Short() {
		rounds = len(others)
	}
	s := harness.StartServer(t, others[0], "--snapshot-count=100", "--heartbeat-interval=20", "--election-timeout=200")
	// A learner that never starts keeps the cluster at version 3.5, so that each program can follow any other.
	harness.Logs(t, s.Log, "cluster version is updated")
	absent := fmt.Sprint("http://127.0.0.1:", harness.FreePort(t))
	harness.Answer(t, harness.Connect(t, s), "Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{absent}, IsLearner: true})
	s.Stop(t, syscall.SIGTERM)
	r := sharedDirectory{Server: s, keys: map[string]string{}, counts: map[string]int{}}
	defer func() { t.Log(r.counts) }()
	r.turn(t, "etch", true)
	for round := range rounds {
		r.turn(t, others[round%len(others)], false)
		r.turn(t, "etch", round == rounds-1 || round > 0 && harness.RandomN(t, "step", 2) == 0)
	}
	harness.CheckFiles(t, s.Dir)
}

// TestNoFalseAlarmInUpgrade: members with --auto-join go from a released etch to this one, back, and forth again. Both
// continue one archive.
func TestNoFalseAlarmInUpgrade(t *testing.T) {
	if harness.Programs[harness.ReleasedEtch] == "" {
		t.Skip("ETCH_RELEASED_BIN names no earlier etch")
	}
	t.Parallel()
	a, c := harness.ArchiveInDirectory(t), harness.NewAutoCluster(t, 3, "--archive-verify-interval=3s")
	c.Pace = harness.AutoJoinPace
	for _, s := range c.Members {
		s.Program, s.Env = harness.ReleasedEtch, append(a.Variables(), "ETCD_SCRUB_INTERVAL=1s")
	}
	c.Launch(t, c.Places()...)
	c.Found(t)
	ids, l := c.AwaitVoters(t, c.Places()), c.StartTraffic(t, false)
	l.Burst(t, c.Client(t), 100, 3000)
	l.StartAudits(t, c)
	for _, program := range []string{"etch", harness.ReleasedEtch, "etch"} {
		for i := range c.Members {
			c.Exchange(t, i, program)
			l.Advances(t, c)
			for _, s := range c.Members {
				if s.Program == "etch" {
					harness.AwaitScrub(t, s)
				}
			}
			if id := c.AwaitVoters(t, c.Places())[i]; id != ids[i] {
				t.Fatalf("%s was replaced%s", c.Name(i), c.Tails())
			}
		}
	}
	l.End(t, c)
	c.HasNoAlarm(t)
	c.IsHealthy(t)
	if all := a.Await(t, "a trial", func(at harness.ArchivedTimeline) bool { return at.Good.Revision >= l.Highest }); len(all) != 1 {
		t.Errorf("timelines: %+v", all)
	}
	a.Prints(t, "verify --all")
}
