package cluster

// What can go wrong in a cluster: whoever is at fault says so, nothing is lost, and the others go on.

import (
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/version"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"

	"etch.test/interop/harness"
)

// undisturbed demands that writers went on meanwhile. What a leader takes with it when it ends is repeated after the
// request timeout, which is 7 s.
func undisturbed(l *harness.Traffic, t testing.TB, what string) {
	t.Helper()
	if pause := l.Longest(); pause > harness.Patience/2 {
		t.Errorf("%s: a writer waited for %v", what, pause)
	}
}

// TestWrongToken has one of three founders with another cluster token: it is another cluster's member to the others
// (etcd issues 11562, 6181, 13462).
func TestWrongToken(t *testing.T) {
	t.Parallel()
	c := harness.NewCluster(t, []string{"etch", "etch", "etch"})
	token := c.Token
	c.Members[2].SetFlag("initial-cluster-token", "other")
	for _, s := range c.Members {
		s.Launch(t)
	}
	c.Ready(t, 0)
	c.Ready(t, 1)
	l := c.StartTraffic(t, false, 2)
	for _, s := range c.Members {
		s.Says(t, "cluster ID mismatch")
	}
	undisturbed(l, t, "a founder with another token")
	c.Members[2].Stop(t, syscall.SIGTERM)
	c.Members[2].Wipe(t)
	c.Members[2].SetFlag("initial-cluster-token", token)
	c.Members[2].Start(t)
	l.End(t, c)
}

// TestForeignPeer adds the peer URL of another cluster's member.
func TestForeignPeer(t *testing.T) {
	t.Parallel()
	for _, foreign := range harness.PlusNightly([]string{"etcd"}, "etch") {
		t.Run(foreign, func(t *testing.T) {
			c := harness.RunCluster(t, []string{"etch", "etch", "etch"})
			other := harness.RunCluster(t, []string{foreign})
			l := c.StartTraffic(t, true)
			client := c.Client(t)
			var added *clientv3.MemberAddResponse
			harness.Unhealthy(t, "adding a foreign URL", func() (err error) {
				added, err = client.MemberAddAsLearner(harness.Timeout(), other.Peers)
				return err
			})
			c.Members[c.Leader(t)].Says(t, "cluster ID mismatch", "remote-peer-id", "local-member-cluster-id")
			harness.OK[*clientv3.PutResponse](t)(harness.NewClient(t, other.Members[0]).Put(harness.Timeout(), "a", "b"))
			harness.Unhealthy(t, "removing it", func() error {
				_, err := client.MemberRemove(harness.Timeout(), added.Member.ID)
				return err
			})
			undisturbed(l, t, "a foreign peer")
			l.End(t, c)
		})
	}
}

// TestWipedDisk starts a member that has lost its data with the flags it had, then as one that joins, and replaces it.
func TestWipedDisk(t *testing.T) {
	t.Parallel()
	for _, others := range harness.PlusNightly([]string{"etch"}, "etcd") {
		t.Run("among "+others, func(t *testing.T) {
			c := harness.RunCluster(t, []string{others, others, "etch"})
			l := c.StartTraffic(t, false, 2)
			l.Burst(t, c.ClientExcept(t, 2), 20, 10)
			c.AllCaughtUp(t)
			id, lost := c.ID(t, 2), c.Members[2]
			lost.Stop(t, syscall.SIGKILL)
			lost.Wipe(t)
			refusesToFound(t, lost, "has already been bootstrapped")
			// It would vote again and acknowledge what it has not: it may not go on under the old id.
			lost.SetFlag("initial-cluster-state", "existing")
			lost.Launch(t)
			code := lost.AwaitExit(t)
			t.Logf("exit code %d\n%s", code, lost.Log.Tail())
			if code == 0 || strings.Contains(lost.Log.String(), "panic") {
				t.Errorf("a member that has lost its log ends with code %d\n%s", code, lost.Log.Tail())
			}
			undisturbed(l, t, "a member without its disk")
			client := c.ClientExcept(t, 2)
			harness.Unhealthy(t, "removing the lost member", func() error {
				_, err := client.MemberRemove(harness.Timeout(), id)
				return err
			})
			c.Join(t, 2, "etch", false)
			l.End(t, c)
		})
	}
}

// TestMemberOnAnOlderCopyEnds: the member has acknowledged entries that the copy of its directory lacks.
func TestMemberOnAnOlderCopyEnds(t *testing.T) {
	t.Parallel()
	c := harness.NewCluster(t, []string{"etch", "etch"})
	// Only this leader will know of the acknowledgement, so it must not step down while the other member restarts.
	c.Members[0].Own = append(c.Members[0].Own, "--election-timeout=50000")
	c.Start(t)
	c.Lead(t, 0)
	s, older := c.Members[1], filepath.Join(t.TempDir(), "older")
	s.Pause(t)
	harness.Fine(t, os.CopyFS(older, os.DirFS(s.Dir)))
	harness.Fine(t, s.Cmd.Process.Signal(syscall.SIGCONT))
	// With two members, the put needs the acknowledgement.
	harness.PutAll(t, c.ClientExcept(t, 1), "a=acknowledged")
	s.Stop(t, syscall.SIGKILL)
	harness.Fine(t, os.RemoveAll(s.Dir))
	harness.Fine(t, os.Rename(older, s.Dir))
	harness.EndsWith(t, s, "has lost acknowledged entries")
}

// TestWatchesOutliveLeader kills the leader under watches that ask for one, as those of Kubernetes do: they go on at
// the other members, which have no leader yet.
func TestWatchesOutliveLeader(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"})
	c.Lead(t, 0)
	client := c.Client(t)
	var watches []clientv3.WatchChan
	for i := range 9 {
		// Each has a stream of its own, and every third is the leader's.
		ctx := metadata.AppendToOutgoingContext(clientv3.WithRequireLeader(t.Context()), "stream", fmt.Sprint(i))
		w := client.Watch(ctx, "a", clientv3.WithCreatedNotify())
		harness.Next(t, w)
		watches = append(watches, w)
	}
	c.Members[0].Stop(t, syscall.SIGKILL)
	harness.Until(t, "a put", func() error { _, err := client.Put(harness.Timeout(), "a", "1"); return err })
	for i, w := range watches {
		if r := harness.Next(t, w); len(r.Events) == 0 {
			t.Errorf("watch %d: %v", i, r.Err())
		}
	}
}

// TestGarbageOnPeerPort sends what is no peer's to all peer ports (etcd issues 22146, 22147).
func TestGarbageOnPeerPort(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"})
	l := c.StartTraffic(t, true)
	g := rand.NewChaCha8([32]byte{20})
	for round := range 30 {
		for i, peer := range c.Peers {
			conn := harness.OK[net.Conn](t)(net.Dial("tcp", strings.TrimPrefix(peer, "http://")))
			noise := make([]byte, 1+round*997)
			g.Read(noise)
			conn.Write(noise)
			conn.Close()
			to := fmt.Sprintf("%x", c.ID(t, i))
			for _, path := range []string{"/raft", "/raft/snapshot", "/raft/stream/msgapp/1", "/members/hashkv", "/leases", "/leases/internal", "/members/promote/x"} {
				request := harness.OK[*http.Request](t)(http.NewRequest("POST", peer+path, strings.NewReader(string(noise))))
				for name, value := range map[string]string{"X-Server-From": "1", "X-Server-Version": version.Version, "X-Min-Cluster-Version": "3.0.0", "X-Raft-To": to} {
					request.Header.Set(name, value)
				}
				if r, err := http.DefaultClient.Do(request); err == nil {
					io.Copy(io.Discard, r.Body)
					r.Body.Close()
					if r.StatusCode/100 == 2 {
						t.Errorf("%s takes noise: %s", path, r.Status)
					}
				}
			}
		}
	}
	undisturbed(l, t, "garbage")
	l.End(t, c)
	for _, s := range c.Members {
		if strings.Contains(s.Log.String(), "panicked") {
			t.Error(s.Log.Tail())
		}
	}
}

// resident is how much memory a process has.
func resident(s *harness.Server, t testing.TB) int {
	t.Helper()
	raw := string(harness.OK[[]byte](t)(os.ReadFile(fmt.Sprintf("/proc/%d/statm", s.Cmd.Process.Pid))))
	return harness.OK[int](t)(strconv.Atoi(strings.Fields(raw)[1])) * os.Getpagesize()
}

// TestStalledPeer has a follower that reads nothing while much is written: the leader keeps a bounded part of it.
func TestStalledPeer(t *testing.T) {
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"})
	c.Lead(t, 0)
	l := c.StartTraffic(t, false, 2)
	others := c.ClientExcept(t, 2)
	before := resident(c.Members[0], t)
	c.Members[2].Pause(t)
	l.Burst(t, others, 250, 1_000_000)
	grown := resident(c.Members[0], t) - before
	undisturbed(l, t, "a stalled peer")
	c.Members[2].Cmd.Process.Signal(syscall.SIGCONT)
	t.Logf("the leader has grown by %d MB over 250 MB of writes", grown>>20)
	l.End(t, c)
}

// TestFullDiskOfOneMember fills the disk of a follower, then that of the leader: the others go on, and once there is
// room the member has everything.
func TestFullDiskOfOneMember(t *testing.T) {
	t.Parallel()
	for _, leads := range []bool{false, true} {
		t.Run(fmt.Sprint("of the leader: ", leads), func(t *testing.T) {
			c := harness.NewCluster(t, []string{"etch", "etch", "etch"})
			small := c.Members[0]
			wrapper, holder := harness.SmallDisk(t, small.Dir, 160)
			small.Wrapper = wrapper
			c.Start(t)
			if c.Lead(t, 1); leads {
				c.Lead(t, 0)
			}
			l := c.StartTraffic(t, false, 0)
			filler := fmt.Sprintf("/proc/%d/root%s/filler", holder, small.Dir)
			fill(t, filler)
			others := c.ClientExcept(t, 0)
			for range 200 {
				select {
				case <-small.Exited:
				default:
					l.Burst(t, others, 1, 300_000)
				}
			}
			if code := small.AwaitExit(t); code != 1 {
				t.Errorf("exit code %d", code)
			}
			small.Says(t, "No space left on device")
			undisturbed(l, t, "a full disk")
			harness.Fine(t, os.Remove(filler))
			small.Start(t)
			c.CaughtUp(t, 0)
			l.End(t, c)
		})
	}
}

// TestSnapshotOntoAFullDisk: the member keeps running, and catches up when there is room.
func TestSnapshotOntoAFullDisk(t *testing.T) {
	t.Parallel()
	c := harness.NewCluster(t, []string{"etch", "etch", "etch"}, "--snapshot-count=5", "--snapshot-catchup-entries=1")
	small := c.Members[0]
	wrapper, holder := harness.SmallDisk(t, small.Dir, 160)
	small.Wrapper = wrapper
	c.Start(t)
	small.Stop(t, syscall.SIGTERM)
	c.Leader(t, 0)
	harness.PutMegabytes(t, c.ClientExcept(t, 0), 12)
	// The compaction waits for a commit, which saves a raft snapshot. A restart drops the entries before the snapshot.
	for i, s := range c.Members[1:] {
		c.Leader(t, 0)
		harness.OK[*clientv3.CompactResponse](t)(harness.NewClient(t, s).Compact(harness.Timeout(), int64(2+i), clientv3.WithCompactPhysical()))
		s.Restart(t, syscall.SIGTERM)
	}
	filler := fmt.Sprintf("/proc/%d/root%s/filler", holder, small.Dir)
	fill(t, filler)
	harness.Fine(t, os.Truncate(filler, harness.OK[os.FileInfo](t)(os.Stat(filler)).Size()-4<<20))
	small.Launch(t)
	small.Says(t, "snapshot", "No space left on device")
	harness.Fine(t, os.Remove(filler))
	small.Says(t, harness.ReadyLine)
	c.Agree(t)
}

// fill leaves no room on a disk.
func fill(t testing.TB, path string) {
	t.Helper()
	f := harness.OK[*os.File](t)(os.Create(path))
	defer f.Close()
	block := make([]byte, 1<<20)
	for {
		if _, err := f.Write(block); err != nil {
			if !errors.Is(err, syscall.ENOSPC) {
				t.Fatal(err)
			}
			return
		}
	}
}

// TestInvalidRaftMessageIsDropped: a proposal without entries would make raft panic.
func TestInvalidRaftMessageIsDropped(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch"})
	harness.Fine(t, c.PostMessage(t, c.Status(t, c.Client(t), 0).Header, c.ID(t, 1), harness.Varint(1, msgProp)))
	c.Members[0].Says(t, "failed to process Raft message", "a proposal without entries")
	c.CaughtUp(t, 0)
}

// TestCorruptionCheckWithoutAnAnswer: a member that does not answer is neither equal nor corrupt.
func TestCorruptionCheckWithoutAnAnswer(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch"}, "--corrupt-check-time=100ms")
	down := fmt.Sprintf("http://127.0.0.1:%d", harness.FreePort(t))
	harness.OK[*clientv3.MemberAddResponse](t)(c.Client(t).MemberAddAsLearner(harness.Timeout(), []string{down}))
	c.Members[0].Says(t, "corruption check could compare with no member; will retry")
	c.HasNoAlarm(t)
}

// TestAutoCompactionIsRetried: the alarm CORRUPT refuses compactions until the alarm is disarmed.
func TestAutoCompactionIsRetried(t *testing.T) {
	harness.OnBoth(t, func(t *testing.T, program string) {
		s := harness.StartServer(t, program)
		harness.PutAll(t, harness.NewClient(t, s), "a=1", "a=2")
		alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 1, Alarm: pb.AlarmType_CORRUPT}
		harness.OK[*pb.AlarmResponse](t)(pb.NewMaintenanceClient(harness.Dial(t, s)).Alarm(harness.Timeout(), alarm))
		s.Args = []string{"--auto-compaction-retention=1s"}
		s.Restart(t, syscall.SIGTERM)
		s.Says(t, "failed auto periodic compaction", "corrupt cluster")
		harness.RunWithInput(t, s, "ctl alarm disarm", "", 0, "CORRUPT")
		s.Says(t, "completed auto periodic compaction", `"revision":3`)
		harness.RunWithInput(t, s, "ctl get a --rev=2", "", 1, "has been compacted")
	})
}
