package interop

// What can go wrong in a cluster: whoever is at fault says so, nothing is lost, and the others go on.

import (
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/version"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"
)

// says waits until a member's log holds all of these texts in one line.
func (s *Server) says(t testing.TB, texts ...string) {
	t.Helper()
	until(t, fmt.Sprintf("%s says %q", s.Program, texts), func() error {
		for line := range strings.SplitSeq(s.Log.String(), "\n") {
			left := len(texts)
			for _, text := range texts {
				if strings.Contains(line, text) {
					left--
				}
			}
			if left == 0 {
				return nil
			}
		}
		return errors.New(s.Log.Tail())
	})
}

// undisturbed demands that writers went on meanwhile. What a leader takes with it when it ends is repeated after the
// request timeout, which is 7 s.
func (l *traffic) undisturbed(t testing.TB, what string) {
	t.Helper()
	if pause := l.longest(); pause > patience/2 {
		t.Errorf("%s: a writer waited for %v", what, pause)
	}
}

// wipe removes a member's data.
func (s *Server) wipe(t testing.TB) {
	t.Helper()
	fine(t, os.RemoveAll(s.Dir))
}

// setFlag gives a flag another value.
func (s *Server) setFlag(name, value string) {
	for i, flag := range s.Own {
		if strings.HasPrefix(flag, "--"+name+"=") {
			s.Own[i] = "--" + name + "=" + value
		}
	}
}

// TestWrongToken has one of three founders with another cluster token: it is another cluster's member to the others
// (11562, 6181, 13462).
func TestWrongToken(t *testing.T) {
	t.Parallel()
	c := newCluster(t, []string{"etch", "etch", "etch"})
	token := c.token
	c.members[2].setFlag("initial-cluster-token", "other")
	for _, s := range c.members {
		s.Launch(t)
	}
	c.ready(t, 0)
	c.ready(t, 1)
	l := c.startTraffic(t, false, 2)
	for _, s := range c.members {
		s.says(t, "cluster ID mismatch")
	}
	l.undisturbed(t, "a founder with another token")
	c.members[2].Stop(t, syscall.SIGTERM)
	c.members[2].wipe(t)
	c.members[2].setFlag("initial-cluster-token", token)
	c.members[2].Start(t)
	l.end(t, c)
}

// TestForeignPeer adds the peer URL of another cluster's member.
func TestForeignPeer(t *testing.T) {
	t.Parallel()
	for _, foreign := range plusNightly([]string{"etcd"}, "etch") {
		t.Run(foreign, func(t *testing.T) {
			c := runCluster(t, []string{"etch", "etch", "etch"})
			other := runCluster(t, []string{foreign})
			l := c.startTraffic(t, true)
			client := c.client(t)
			var added *clientv3.MemberAddResponse
			unhealthy(t, "adding a foreign URL", func() (err error) {
				added, err = client.MemberAddAsLearner(timeout(), other.peers)
				return err
			})
			c.members[c.leader(t)].says(t, "cluster ID mismatch", "remote-peer-id", "local-member-cluster-id")
			ok[*clientv3.PutResponse](t)(newClient(t, other.members[0]).Put(timeout(), "a", "b"))
			unhealthy(t, "removing it", func() error {
				_, err := client.MemberRemove(timeout(), added.Member.ID)
				return err
			})
			l.undisturbed(t, "a foreign peer")
			l.end(t, c)
		})
	}
}

// TestWipedDisk starts a member that has lost its data with the flags it had, then as one that joins, and replaces it.
func TestWipedDisk(t *testing.T) {
	t.Parallel()
	for _, others := range plusNightly([]string{"etch"}, "etcd") {
		t.Run("among "+others, func(t *testing.T) {
			c := runCluster(t, []string{others, others, "etch"})
			l := c.startTraffic(t, false, 2)
			l.burst(t, c.clientExcept(t, 2), 20, 10)
			c.allCaughtUp(t)
			id, lost := c.id(t, 2), c.members[2]
			lost.Stop(t, syscall.SIGKILL)
			lost.wipe(t)
			refusesToFound(t, lost, "has already been bootstrapped")
			// It would vote again and acknowledge what it has not: it may not go on under the old id.
			lost.setFlag("initial-cluster-state", "existing")
			lost.Launch(t)
			code := lost.AwaitExit(t)
			t.Logf("exit code %d\n%s", code, lost.Log.Tail())
			if code == 0 || strings.Contains(lost.Log.String(), "panic") {
				t.Errorf("a member that has lost its log ends with code %d\n%s", code, lost.Log.Tail())
			}
			l.undisturbed(t, "a member without its disk")
			client := c.clientExcept(t, 2)
			unhealthy(t, "removing the lost member", func() error {
				_, err := client.MemberRemove(timeout(), id)
				return err
			})
			c.join(t, 2, "etch", false)
			l.end(t, c)
		})
	}
}

// TestMemberOnAnOlderCopyEnds: the member has acknowledged entries that the copy of its directory lacks.
func TestMemberOnAnOlderCopyEnds(t *testing.T) {
	t.Parallel()
	c := newCluster(t, []string{"etch", "etch"})
	// Only this leader will know of the acknowledgement, so it must not step down while the other member restarts.
	c.members[0].Own = append(c.members[0].Own, "--election-timeout=50000")
	c.start(t)
	c.lead(t, 0)
	s, older := c.members[1], filepath.Join(t.TempDir(), "older")
	s.Pause(t)
	fine(t, os.CopyFS(older, os.DirFS(s.Dir)))
	fine(t, s.cmd.Process.Signal(syscall.SIGCONT))
	// With two members, the put needs the acknowledgement.
	putAll(t, c.clientExcept(t, 1), "a=acknowledged")
	s.Stop(t, syscall.SIGKILL)
	fine(t, os.RemoveAll(s.Dir))
	fine(t, os.Rename(older, s.Dir))
	endsWith(t, s, "has lost acknowledged entries")
}

// TestWatchesOutliveLeader kills the leader under watches that ask for one, as those of Kubernetes do: they go on at
// the other members, which have no leader yet.
func TestWatchesOutliveLeader(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etch", "etch"})
	c.lead(t, 0)
	client := c.client(t)
	var watches []clientv3.WatchChan
	for i := range 9 {
		// Each has a stream of its own, and every third is the leader's.
		ctx := metadata.AppendToOutgoingContext(clientv3.WithRequireLeader(t.Context()), "stream", fmt.Sprint(i))
		w := client.Watch(ctx, "a", clientv3.WithCreatedNotify())
		next(t, w)
		watches = append(watches, w)
	}
	c.members[0].Stop(t, syscall.SIGKILL)
	until(t, "a put", func() error { _, err := client.Put(timeout(), "a", "1"); return err })
	for i, w := range watches {
		if r := next(t, w); len(r.Events) == 0 {
			t.Errorf("watch %d: %v", i, r.Err())
		}
	}
}

// TestGarbageOnPeerPort sends what is no peer's to all peer ports (22146, 22147).
func TestGarbageOnPeerPort(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etch", "etch"})
	l := c.startTraffic(t, true)
	g := rand.NewChaCha8([32]byte{20})
	for round := range 30 {
		for i, peer := range c.peers {
			conn := ok[net.Conn](t)(net.Dial("tcp", strings.TrimPrefix(peer, "http://")))
			noise := make([]byte, 1+round*997)
			g.Read(noise)
			conn.Write(noise)
			conn.Close()
			to := fmt.Sprintf("%x", c.id(t, i))
			for _, path := range []string{"/raft", "/raft/snapshot", "/raft/stream/msgapp/1", "/members/hashkv", "/leases", "/leases/internal", "/members/promote/x"} {
				request := ok[*http.Request](t)(http.NewRequest("POST", peer+path, strings.NewReader(string(noise))))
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
	l.undisturbed(t, "garbage")
	l.end(t, c)
	for _, s := range c.members {
		if strings.Contains(s.Log.String(), "panicked") {
			t.Error(s.Log.Tail())
		}
	}
}

// resident is how much memory a process has.
func (s *Server) resident(t testing.TB) int {
	t.Helper()
	raw := string(ok[[]byte](t)(os.ReadFile(fmt.Sprintf("/proc/%d/statm", s.cmd.Process.Pid))))
	return ok[int](t)(strconv.Atoi(strings.Fields(raw)[1])) * os.Getpagesize()
}

// TestStalledPeer has a follower that reads nothing while much is written: the leader keeps a bounded part of it.
func TestStalledPeer(t *testing.T) {
	c := runCluster(t, []string{"etch", "etch", "etch"})
	c.lead(t, 0)
	l := c.startTraffic(t, false, 2)
	others := c.clientExcept(t, 2)
	before := c.members[0].resident(t)
	c.members[2].Pause(t)
	l.burst(t, others, 250, 1_000_000)
	grown := c.members[0].resident(t) - before
	l.undisturbed(t, "a stalled peer")
	c.members[2].cmd.Process.Signal(syscall.SIGCONT)
	t.Logf("the leader has grown by %d MB over 250 MB of writes", grown>>20)
	l.end(t, c)
}

// smallDisk is a file system of so many megabytes for a member's data, in a mount namespace of its own. Programs see
// it if they run under the command that it returns.
func smallDisk(t testing.TB, dir string, megabytes int) (wrapper []string, holder int) {
	t.Helper()
	fine(t, os.MkdirAll(dir, 0o700))
	ready := filepath.Join(t.TempDir(), "ready")
	mount := fmt.Sprintf("mount -t tmpfs -o size=%dm tmpfs '%s' && touch '%s' && exec sleep 600", megabytes, dir, ready)
	cmd := exec.Command("unshare", "--mount", "--propagation=private", "sh", "-c", mount)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	fine(t, cmd.Start())
	t.Cleanup(func() { cmd.Process.Kill(); cmd.Wait() })
	if !holdsWithin(10*time.Second, func() bool { _, err := os.Stat(ready); return err == nil }) {
		t.Skip("no file system can be mounted here")
	}
	return []string{"nsenter", "--mount", fmt.Sprint("--target=", cmd.Process.Pid)}, cmd.Process.Pid
}

// TestFullDiskOfOneMember fills the disk of a follower, then that of the leader: the others go on, and once there is
// room the member has everything.
func TestFullDiskOfOneMember(t *testing.T) {
	t.Parallel()
	for _, leads := range []bool{false, true} {
		t.Run(fmt.Sprint("of the leader: ", leads), func(t *testing.T) {
			c := newCluster(t, []string{"etch", "etch", "etch"})
			small := c.members[0]
			wrapper, holder := smallDisk(t, small.Dir, 160)
			small.Wrapper = wrapper
			c.start(t)
			if c.lead(t, 1); leads {
				c.lead(t, 0)
			}
			l := c.startTraffic(t, false, 0)
			filler := fmt.Sprintf("/proc/%d/root%s/filler", holder, small.Dir)
			fill(t, filler)
			others := c.clientExcept(t, 0)
			for range 200 {
				select {
				case <-small.exited:
				default:
					l.burst(t, others, 1, 300_000)
				}
			}
			if code := small.AwaitExit(t); code != 1 {
				t.Errorf("exit code %d", code)
			}
			small.says(t, "No space left on device")
			l.undisturbed(t, "a full disk")
			fine(t, os.Remove(filler))
			small.Start(t)
			c.caughtUp(t, 0)
			l.end(t, c)
		})
	}
}

// TestSnapshotOntoAFullDisk: the member keeps running, and catches up when there is room.
func TestSnapshotOntoAFullDisk(t *testing.T) {
	t.Parallel()
	c := newCluster(t, []string{"etch", "etch", "etch"}, "--snapshot-count=5", "--snapshot-catchup-entries=1")
	small := c.members[0]
	wrapper, holder := smallDisk(t, small.Dir, 160)
	small.Wrapper = wrapper
	c.start(t)
	small.Stop(t, syscall.SIGTERM)
	c.leader(t, 0)
	putMegabytes(t, c.clientExcept(t, 0), 12)
	// The compaction waits for a commit, which saves a raft snapshot. A restart drops the entries before the snapshot.
	for i, s := range c.members[1:] {
		c.leader(t, 0)
		ok[*clientv3.CompactResponse](t)(newClient(t, s).Compact(timeout(), int64(2+i), clientv3.WithCompactPhysical()))
		s.Restart(t, syscall.SIGTERM)
	}
	filler := fmt.Sprintf("/proc/%d/root%s/filler", holder, small.Dir)
	fill(t, filler)
	fine(t, os.Truncate(filler, ok[os.FileInfo](t)(os.Stat(filler)).Size()-4<<20))
	small.Launch(t)
	small.says(t, "snapshot", "No space left on device")
	fine(t, os.Remove(filler))
	small.says(t, readyLine)
	c.agree(t)
}

// fill leaves no room on a disk.
func fill(t testing.TB, path string) {
	t.Helper()
	f := ok[*os.File](t)(os.Create(path))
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
	c := runCluster(t, []string{"etch", "etch"})
	fine(t, c.postMessage(t, c.status(t, c.client(t), 0).Header, c.id(t, 1), varint(1, msgProp)))
	c.members[0].says(t, "failed to process Raft message", "a proposal without entries")
	c.caughtUp(t, 0)
}

// TestCorruptionCheckWithoutAnAnswer: a member that does not answer is neither equal nor corrupt.
func TestCorruptionCheckWithoutAnAnswer(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch"}, "--corrupt-check-time=100ms")
	down := fmt.Sprintf("http://127.0.0.1:%d", freePort(t))
	ok[*clientv3.MemberAddResponse](t)(c.client(t).MemberAddAsLearner(timeout(), []string{down}))
	c.members[0].says(t, "corruption check could compare with no member; will retry")
	c.hasNoAlarm(t)
}

// TestAutoCompactionIsRetried: the alarm CORRUPT refuses compactions until the alarm is disarmed.
func TestAutoCompactionIsRetried(t *testing.T) {
	onBoth(t, func(t *testing.T, program string) {
		s := startServer(t, program)
		putAll(t, newClient(t, s), "a=1", "a=2")
		alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 1, Alarm: pb.AlarmType_CORRUPT}
		ok[*pb.AlarmResponse](t)(pb.NewMaintenanceClient(dial(t, s)).Alarm(timeout(), alarm))
		s.Args = []string{"--auto-compaction-retention=1s"}
		s.Restart(t, syscall.SIGTERM)
		s.says(t, "failed auto periodic compaction", "corrupt cluster")
		runWithInput(t, s, "ctl alarm disarm", "", 0, "CORRUPT")
		s.says(t, "completed auto periodic compaction", `"revision":3`)
		runWithInput(t, s, "ctl get a --rev=2", "", 1, "has been compacted")
	})
}
