package cluster

// Members with --auto-join repair, grow, shrink and recover their cluster while clients write. The tests start and kill
// processes and change files; they make no member call.

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

var (
	faultsFlag         = flag.Int("faults", 30, "how many pages TestAutoJoinRepairs damages; with -short and without -nightly it has three rounds")
	repairClustersFlag = flag.Int("repair-clusters", 1, "over how many parallel clusters TestAutoJoinRepairs spreads them")
	repairAnywhereFlag = flag.Bool("repair-anywhere", false, "TestAutoJoinRepairs also flips bytes at random offsets")
)

// diskFault is damage to a member's directory, after a signal. With SIGSTOP, the same process goes on afterwards.
type diskFault struct {
	name   string
	signal syscall.Signal
	cause  func(t testing.TB, s *harness.Server)
	// A byte at a random offset can be unused, and then needs no repair.
	mayBeHarmless bool
}

var (
	wipedDisk       = diskFault{name: "wiped", signal: syscall.SIGKILL, cause: func(t testing.TB, s *harness.Server) { s.Wipe(t) }}
	flippedLogEntry = diskFault{name: "a flipped byte in a log entry", signal: syscall.SIGKILL, cause: flipLogEntry}
	// After SIGTERM the database file is sure to have values.
	diskFaults = []diskFault{
		flippedLogEntry,
		{name: "a value that bbolt has changed", signal: syscall.SIGTERM, cause: alterStoredValue},
		wipedDisk,
	}
	faultsAnywhere = []diskFault{
		{"a flipped byte anywhere in the log", syscall.SIGKILL, func(t testing.TB, s *harness.Server) { flipAnywhere(t, lastSegment(t, s)) }, true},
		{"a flipped byte anywhere in the database", syscall.SIGKILL, func(t testing.TB, s *harness.Server) { flipAnywhere(t, harness.DatabaseOf(s)) }, true},
	}
	// trafficValue matches what traffic.write puts.
	trafficValue = regexp.MustCompile(`\d+ of [12]`)
)

func lastSegment(t testing.TB, s *harness.Server) string {
	return slices.Max(harness.OK[[]string](t)(filepath.Glob(filepath.Join(s.Dir, "member", "wal", "*.wal"))))
}

// flipLogEntry damages an entry in the older half of the log, which no incomplete write explains.
func flipLogEntry(t testing.TB, s *harness.Server) {
	path := lastSegment(t, s)
	content := writtenPart(t, path)
	values := trafficValue.FindAllIndex(content, -1)
	if len(values) < 2 {
		t.Fatalf("%s has %d values", path, len(values))
	}
	at := values[harness.RandomN(t, "damage", len(values)/2)][0]
	harness.Damage(t, path, int64(at), []byte{content[at] ^ 0xff})
}

// alterStoredValue damages one value so that only a comparison with other members shows it.
func alterStoredValue(t testing.TB, s *harness.Server) {
	harness.AlterWithBbolt(t, s, " of 1", " of 7")
}

func flipAnywhere(t testing.TB, path string) {
	content := writtenPart(t, path)
	at := harness.RandomN(t, "damage", len(content))
	t.Logf("offset %d of %d in %s", at, len(content), filepath.Base(path))
	harness.Damage(t, path, int64(at), []byte{content[at] ^ 0xff})
}

// writtenPart reads a file without the zeros that were allocated at its end.
func writtenPart(t testing.TB, path string) []byte {
	return bytes.TrimRight(harness.OK[[]byte](t)(os.ReadFile(path)), "\x00")
}

// survives causes a fault on a member, lets it go on with the same flags, and waits until it votes with the right data.
func survives(c *harness.Cluster, t testing.TB, l *harness.Traffic, i int, fault diskFault) (isRepaired bool) {
	t.Helper()
	s, before := c.Members[i], c.AwaitVoters(t, c.Places())
	l.Advances(t, c)
	c.CaughtUp(t, i)
	harness.Fine(t, os.RemoveAll(filepath.Join(s.Dir, "member.old")))
	if fault.signal == syscall.SIGSTOP {
		s.Pause(t)
		fault.cause(t, s)
		harness.Fine(t, s.Cmd.Process.Signal(syscall.SIGCONT))
		// These reads reach the damage before the scrubber does.
		var reads sync.WaitGroup
		client := c.ClientOf(t, s.OwnEndpoint())
		for range 8 {
			reads.Go(func() { l.Audit(t.Context(), t, client) })
		}
		reads.Wait()
		client.Close()
	} else {
		s.Stop(t, fault.signal)
		fault.cause(t, s)
		s.Launch(t)
	}
	start := time.Now()
	if fault.mayBeHarmless {
		c.CaughtUp(t, i)
	} else {
		c.AwaitVoters(t, c.Places(), before[i])
	}
	after := c.AwaitVoters(t, c.Places())
	t.Logf("%s, %s: ID %x -> %x after %v", c.Name(i), fault.name, before[i], after[i], time.Since(start).Round(100*time.Millisecond))
	t.Log(joinStates(s, start))
	for other, id := range before {
		if other != i && after[other] != id {
			t.Errorf("%s was replaced too%s", c.Name(other), c.Tails())
		}
	}
	if after[i] != before[i] && fault.name != wipedDisk.name {
		if _, err := os.Stat(filepath.Join(s.Dir, "member.old", "snap", "db")); err != nil {
			t.Errorf("the damaged copy is not kept: %v", err)
		}
	}
	if c.Agree(t); t.Failed() {
		t.Fatal(c.Tails())
	}
	return after[i] != before[i]
}

// joinStates lists the states in a member's log, with their times since start.
func joinStates(s *harness.Server, start time.Time) (text string) {
	for line := range strings.Lines(s.Log.String()) {
		var entry struct {
			Ts                 time.Time
			Msg, State, Reason string
		}
		if json.Unmarshal([]byte(line), &entry) == nil && entry.Msg == "auto-join state" {
			text += fmt.Sprintf("\n%5.1f s %s %s", entry.Ts.Sub(start).Seconds(), entry.State, entry.Reason)
		}
	}
	return text
}

// repairRounds deals out the rounds of TestAutoJoinRepairs to its clusters, and counts.
type repairRounds struct {
	mu            sync.Mutex
	rounds, pages int
	counts        map[string]int
}

func (r *repairRounds) count(what string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.counts[what]++
}

// next is the fault of the next round. Four of five damage up to seven pages, half of them in a running member.
func (r *repairRounds) next(t testing.TB) (fault diskFault, isLeft bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.pages >= *faultsFlag || !harness.IncludesNightly() && r.rounds == 3 {
		return fault, false
	}
	if r.rounds++; r.rounds%5 == 3 {
		others := []diskFault{flippedLogEntry, wipedDisk, wipedDisk}
		if *repairAnywhereFlag {
			others = append(others, faultsAnywhere...)
		}
		fault = others[r.rounds/5%len(others)]
		r.counts[fault.name]++
		return fault, true
	}
	kind, n := (r.rounds-1)%3, min(1+harness.RandomN(t, "pages", 7), *faultsFlag-r.pages)
	name := []string{"flipped bits", "zeroed sectors", "misplaced pages"}[kind]
	signal := []syscall.Signal{syscall.SIGTERM, syscall.SIGSTOP, syscall.SIGKILL, syscall.SIGSTOP}[r.rounds%4]
	r.pages += n
	r.counts[name] += n
	return diskFault{name: fmt.Sprintf("%d %s, %v", n, name, signal), signal: signal, cause: func(t testing.TB, s *harness.Server) {
		harness.DamagePages(t, s, []harness.PageFault{harness.FlippedBit, harness.ZeroedSector, harness.MisplacedPage}[kind], n)
	}}, true
}

func (r *repairRounds) run(t *testing.T) {
	t.Parallel()
	c := harness.RunAutoCluster(t, 3, "--scrub-interval=3s")
	c.Pace = harness.AutoJoinPace * time.Duration(1+*repairClustersFlag/2)
	l := c.StartTraffic(t, false)
	l.Burst(t, c.Client(t), 120, 700)
	l.Burst(t, c.Client(t), 10, 9000)
	l.StartAudits(t, c)
	for fault, isLeft := r.next(t); isLeft; fault, isLeft = r.next(t) {
		c.IsHealthy(t)
		// The leader in half of the rounds.
		distance := max(0, harness.RandomN(t, "member", 4)-1)
		i := (c.Leader(t) + distance) % 3
		// A hash commits the database, so that the file has pages to damage.
		c.Agree(t)
		if distance == 0 {
			r.count("rounds on a leader")
		}
		if survives(c, t, l, i, fault) {
			r.count("repairs")
		}
		if fault.signal == syscall.SIGSTOP {
			r.count("rounds on a running member")
			harness.MetricIs(t, c.Members[i], "etch_integrity_repairs_total", "1")
		}
		c.HasNoAlarm(t)
		// The same process would wait before its next repair.
		ids := c.AwaitVoters(t, c.Places())
		c.Members[i].Restart(t, syscall.SIGKILL)
		if c.AwaitVoters(t, c.Places())[i] != ids[i] {
			t.Fatalf("%s was replaced after a restart%s", c.Name(i), c.Tails())
		}
	}
	l.Advances(t, c)
	l.End(t, c)
	c.IsHealthy(t)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.counts["acknowledged writes"] += len(l.Acked)
	r.counts["checked ranges and watches"] += len(l.Audits)
	if len(l.Audits) == 0 {
		t.Error("no range or watch was answered")
	}
}

// TestAutoJoinRepairs damages or wipes the data of members under load. For a long run:
//
//	cargo xtask interop --release 'TestAutoJoinRepairs$' -v -parallel 8 -faults 1000 -repair-clusters 8
func TestAutoJoinRepairs(t *testing.T) {
	t.Parallel()
	r := &repairRounds{counts: map[string]int{}}
	t.Cleanup(func() { t.Logf("%d damaged pages, %d rounds: %v", r.pages, r.rounds, r.counts) })
	for n := range *repairClustersFlag {
		t.Run(fmt.Sprint("cluster ", n), r.run)
	}
}

// TestAutoJoinRepairsBesideEtcd: a member of an ordinary cluster with TLS and users gets the flag, and then the faults.
func TestAutoJoinRepairsBesideEtcd(t *testing.T) {
	t.Parallel()
	for _, login := range harness.PlusNightly([]string{"password"}, "certificate") {
		t.Run(login, func(t *testing.T) {
			t.Parallel()
			ca := harness.NewAuthority(t, "ca")
			member, root := ca.Sign(t, "member", nil), ca.Sign(t, "root", nil)
			flags := slices.Concat(ca.Mutual(member), harness.Papers{Cert: member.Cert, Key: member.Key, Trusted: ca.File}.Flags(), []string{"--bcrypt-cost=4"})
			c := harness.NewSecureCluster(t, []string{"etcd", "etcd", "etch"}, func(int) []string { return flags })
			c.Access.TLS, c.Args, c.Pace = ca.TLSConfig(t, root), flags, harness.AutoJoinPace
			for _, s := range c.Members {
				s.SetFlag("listen-client-urls", "https://"+s.OwnEndpoint())
				s.SetFlag("advertise-client-urls", "https://"+s.OwnEndpoint())
			}
			c.Start(t)
			c.EnableAuth(t, "secret")

			credentials := []string{"--auto-join-cert=" + root.Cert, "--auto-join-key=" + root.Key}
			if login == "password" {
				file := filepath.Join(t.TempDir(), "password")
				harness.Renew(t, file, []byte("secret\n"))
				credentials = []string{"--auto-join-password-file=" + file}
			}
			ids := c.AwaitVoters(t, c.Places())
			c.ConfigureAuto(2, append(credentials, "--initial-cluster="+c.List(0, 1, 2))...)
			c.Members[2].Restart(t, syscall.SIGTERM)
			if id := c.AwaitVoters(t, c.Places())[2]; id != ids[2] {
				t.Errorf("a member with intact data has changed its ID from %x to %x", ids[2], id)
			}

			l := c.StartTraffic(t, false)
			for _, fault := range diskFaults {
				survives(c, t, l, 2, fault)
			}
			l.End(t, c)
			c.HasNoAlarm(t)
		})
	}
}

// TestAutoJoinStartsBesideDamage: a member that runs with a flipped value keeps no intact one from starting.
func TestAutoJoinStartsBesideDamage(t *testing.T) {
	t.Parallel()
	c := harness.RunAutoCluster(t, 3)
	ids, list, client := c.AwaitVoters(t, c.Places()), "--initial-cluster="+c.List(c.Places()...), c.Client(t)
	harness.Retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(harness.Timeout(), "key", "1 of 1") })
	c.Agree(t)
	c.Members[1].Stop(t, syscall.SIGTERM)
	alterStoredValue(t, c.Members[1])
	c.Relaunch(t, 1, list, "--integrity-checks=off")
	c.CaughtUp(t, 1)

	c.Relaunch(t, 0, list, "--feature-gates=InitialCorruptCheck=true")
	c.CaughtUp(t, 0)
	c.Finds(t, 0, "a majority of the voters have this member's", false)
	c.Relaunch(t, 1, list)
	if id := c.AwaitVoters(t, c.Places(), ids[1])[0]; id != ids[0] {
		t.Errorf("%s was replaced too", c.Name(0))
	}
	c.Agree(t)
}

// TestAutoJoinGrowsAndShrinks: 3 -> 5 -> 3 by the file alone. The founder is one of the two that leave.
func TestAutoJoinGrowsAndShrinks(t *testing.T) {
	t.Parallel()
	c := harness.NewAutoCluster(t, 3)
	c.Pace = harness.AutoJoinPace
	file := c.ListFile(t, 0, 1, 2)
	configure := func(places ...int) {
		for _, i := range places {
			c.ConfigureAuto(i, "--auto-join-file="+file)
		}
	}
	configure(0, 1, 2)
	c.Launch(t, 0, 1, 2)
	c.Found(t)
	configure(c.Place(t, "etch"), c.Place(t, "etch"))
	l := c.StartTraffic(t, false)
	l.Advances(t, c)

	harness.Renew(t, file, []byte(c.List(c.Places()...)))
	c.Launch(t, 3, 4)
	five := c.AwaitVoters(t, c.Places())
	l.Advances(t, c)

	harness.Renew(t, file, []byte(c.List(2, 3, 4)))
	for i, id := range c.AwaitVoters(t, []int{2, 3, 4}) {
		if id != five[i] {
			t.Errorf("%s was replaced", c.Name(i))
		}
	}
	for i := range 2 {
		c.AwaitPeerStatus(t, i, "stays up without a member", inState("removed"))
	}
	l.Advances(t, c)
	l.End(t, &harness.Cluster{Members: c.Members[2:]})
}

func inState(state string) func(map[string]any) bool {
	return func(status map[string]any) bool { return status["state"] == state }
}

// writeUntilKilled puts new keys through these members and kills them meanwhile. It returns the acknowledged keys.
func writeUntilKilled(c *harness.Cluster, t testing.TB, places ...int) (acknowledged []string) {
	t.Helper()
	var mu sync.Mutex
	var writers sync.WaitGroup
	ctx, cancel := context.WithCancel(t.Context())
	defer writers.Wait()
	defer cancel()
	for _, i := range places {
		client := c.ClientOf(t, c.Members[i].OwnEndpoint())
		writers.Go(func() {
			defer client.Close()
			for n := 0; ctx.Err() == nil; n++ {
				key := fmt.Sprintf("key-%d-%d", i, n)
				if _, err := client.Put(ctx, key, key); err == nil {
					mu.Lock()
					acknowledged = append(acknowledged, key)
					mu.Unlock()
				}
			}
		})
	}
	c.Poll(t, "writes", func() error {
		mu.Lock()
		defer mu.Unlock()
		if len(acknowledged) < 100 {
			return errors.New("too few")
		}
		return nil
	})
	for _, i := range places {
		c.Members[i].Stop(t, syscall.SIGKILL)
	}
	cancel()
	writers.Wait()
	return acknowledged
}

// TestAutoJoinLostQuorum: two of three lose their disks, the founder among them. They found nothing, and `cluster
// recover` brings back three. The founder is down during the writes, so the survivor's log has each acknowledged one,
// the last ones behind its commit index.
func TestAutoJoinLostQuorum(t *testing.T) {
	t.Parallel()
	c := harness.RunAutoCluster(t, 3)
	ids := c.AwaitVoters(t, c.Places())
	clusterOf := func(i int) any {
		return c.AwaitPeerStatus(t, i, "votes", inState("voter"))["member"].(map[string]any)["cluster"]
	}
	clusterID := clusterOf(0)
	c.Members[0].Stop(t, syscall.SIGKILL)
	lost := c.Leader(t, 0)
	survivor := 3 - lost
	acknowledged := writeUntilKilled(c, t, survivor, lost)
	c.Members[0].Wipe(t)
	c.Members[lost].Wipe(t)

	foundsNothing := func() {
		t.Helper()
		if out, errs, code := harness.ClusterCommand(t, "init", "--peer-url="+c.Peers[0], "--wait-timeout=2s"); strings.Contains(out, "Founded") {
			t.Fatalf("init, exit code %d:\n%s%s", code, out, errs)
		}
		for _, i := range []int{0, lost} {
			c.AwaitPeerStatus(t, i, "waits", func(status map[string]any) bool { return status["reason"] != nil })
			if _, err := os.Stat(filepath.Join(c.Members[i].Dir, "member", "wal")); err == nil {
				t.Fatalf("%s has a log%s", c.Name(i), c.Tails())
			}
		}
	}
	c.Launch(t, 0, lost)
	foundsNothing()
	c.Launch(t, survivor)
	foundsNothing()

	confirm := regexp.MustCompile(`--confirm (\w+)`)
	c.Poll(t, "cluster recover", func() error {
		plan, errs, code := harness.ClusterCommand(t, "recover", "--peer-url="+c.Peers[0])
		found := confirm.FindStringSubmatch(plan)
		if code != 1 || found == nil {
			return fmt.Errorf("without --confirm, exit code %d:\n%s%s", code, plan, errs)
		}
		if out, errs, code := harness.ClusterCommand(t, "recover", "--peer-url="+c.Peers[0], "--confirm="+found[1]); code != 0 {
			return fmt.Errorf("exit code %d:\n%s%s", code, out, errs)
		}
		return nil
	})
	if id := c.AwaitVoters(t, c.Places(), ids[0], ids[lost])[survivor]; id != ids[survivor] {
		t.Errorf("the survivor has changed its ID from %x to %x", ids[survivor], id)
	}
	for i := range c.Members {
		if id := clusterOf(i); id != clusterID || id == nil {
			t.Errorf("%s is in the cluster %v, not in %v", c.Name(i), id, clusterID)
		}
	}
	client := c.Client(t)
	harness.Until(t, "a write", func() error { return harness.PutWithin(client, harness.Patience/3, "after", "the recovery") })
	r := harness.OK[*clientv3.GetResponse](t)(client.Get(harness.Timeout(), "key-", clientv3.WithPrefix()))
	stored := map[string]string{}
	for _, kv := range r.Kvs {
		stored[string(kv.Key)] = string(kv.Value)
	}
	if missing := slices.DeleteFunc(acknowledged, func(key string) bool { return stored[key] == key }); len(missing) > 0 {
		t.Errorf("acknowledged writes are lost: %v", missing)
	}
	if r.Header.Revision < 1e9 {
		t.Errorf("the revision %d was not raised", r.Header.Revision)
	}
	c.Agree(t)
}

// TestMeasureRepair logs how long a wiped member of a store of 100 MB takes to vote again, under load.
func TestMeasureRepair(t *testing.T) {
	if testing.Short() {
		t.Skip("-short runs no measurements")
	}
	c := harness.RunAutoCluster(t, 3)
	client, value := c.Client(t), strings.Repeat("x", 2000)
	for batch := range 500 {
		var puts []clientv3.Op
		for n := range 100 {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("key-%d-%d", batch, n), value))
		}
		harness.Until(t, "filling the store", func() error {
			_, err := client.Txn(harness.Timeout()).Then(puts...).Commit()
			return err
		})
	}
	ctx, cancel := context.WithCancel(t.Context())
	l := &harness.Traffic{Pace: 2 * time.Millisecond, Acked: map[int64]string{}, Errs: map[string]int{}}
	l.Busy.Go(func() { l.Write(ctx, client, 1) })
	defer l.Busy.Wait()
	defer cancel()
	for i := range c.Members {
		survives(c, t, l, i, wipedDisk)
	}
	t.Logf("50,000 values of 2,000 bytes; the database file has %d MB", c.Status(t, client, 0).DbSize/1e6)
}
