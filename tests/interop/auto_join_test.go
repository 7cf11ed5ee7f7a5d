package interop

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
)

var (
	faultsFlag         = flag.Int("faults", 30, "how many pages TestAutoJoinRepairs damages; with -short and without -nightly it has three rounds")
	repairClustersFlag = flag.Int("repair-clusters", 1, "over how many parallel clusters TestAutoJoinRepairs spreads them")
	repairAnywhereFlag = flag.Bool("repair-anywhere", false, "TestAutoJoinRepairs also flips bytes at random offsets")
)

// autoJoinPace keeps the load light: the tests mostly wait for the seconds that a change of members takes.
const autoJoinPace = 40 * time.Millisecond

// diskFault is damage to a member's directory, after a signal. With SIGSTOP, the same process goes on afterwards.
type diskFault struct {
	name   string
	signal syscall.Signal
	cause  func(t testing.TB, s *Server)
	// A byte at a random offset can be unused, and then needs no repair.
	mayBeHarmless bool
}

var (
	wipedDisk       = diskFault{name: "wiped", signal: syscall.SIGKILL, cause: func(t testing.TB, s *Server) { s.wipe(t) }}
	flippedLogEntry = diskFault{name: "a flipped byte in a log entry", signal: syscall.SIGKILL, cause: flipLogEntry}
	// After SIGTERM the database file is sure to have values.
	diskFaults = []diskFault{
		flippedLogEntry,
		{name: "a value that bbolt has changed", signal: syscall.SIGTERM, cause: alterStoredValue},
		wipedDisk,
	}
	faultsAnywhere = []diskFault{
		{"a flipped byte anywhere in the log", syscall.SIGKILL, func(t testing.TB, s *Server) { flipAnywhere(t, lastSegment(t, s)) }, true},
		{"a flipped byte anywhere in the database", syscall.SIGKILL, func(t testing.TB, s *Server) { flipAnywhere(t, databaseOf(s)) }, true},
	}
	// trafficValue matches what traffic.write puts.
	trafficValue = regexp.MustCompile(`\d+ of [12]`)
)

func databaseOf(s *Server) string { return filepath.Join(s.Dir, "member", "snap", "db") }

func lastSegment(t testing.TB, s *Server) string {
	return slices.Max(ok[[]string](t)(filepath.Glob(filepath.Join(s.Dir, "member", "wal", "*.wal"))))
}

// flipLogEntry damages an entry in the older half of the log, which no incomplete write explains.
func flipLogEntry(t testing.TB, s *Server) {
	path := lastSegment(t, s)
	content := writtenPart(t, path)
	values := trafficValue.FindAllIndex(content, -1)
	if len(values) < 2 {
		t.Fatalf("%s has %d values", path, len(values))
	}
	at := values[randomN(t, "damage", len(values)/2)][0]
	damage(t, path, int64(at), []byte{content[at] ^ 0xff})
}

// alterStoredValue damages one value so that only a comparison with other members shows it.
func alterStoredValue(t testing.TB, s *Server) { alterWithBbolt(t, s, " of 1", " of 7") }

func flipAnywhere(t testing.TB, path string) {
	content := writtenPart(t, path)
	at := randomN(t, "damage", len(content))
	t.Logf("offset %d of %d in %s", at, len(content), filepath.Base(path))
	damage(t, path, int64(at), []byte{content[at] ^ 0xff})
}

// writtenPart reads a file without the zeros that were allocated at its end.
func writtenPart(t testing.TB, path string) []byte {
	return bytes.TrimRight(ok[[]byte](t)(os.ReadFile(path)), "\x00")
}

// advances waits for more acknowledged writes.
func (l *traffic) advances(t testing.TB, c *cluster) {
	t.Helper()
	count := func() int {
		l.mu.Lock()
		defer l.mu.Unlock()
		return len(l.acked)
	}
	wanted := count() + 30
	c.poll(t, "writes go on", func() error {
		if missing := wanted - count(); missing > 0 {
			return fmt.Errorf("%d are missing", missing)
		}
		return nil
	})
}

// survives causes a fault on a member, lets it go on with the same flags, and waits until it votes with the right data.
func (c *cluster) survives(t testing.TB, l *traffic, i int, fault diskFault) (isRepaired bool) {
	t.Helper()
	s, before := c.members[i], c.awaitVoters(t, c.places())
	l.advances(t, c)
	c.caughtUp(t, i)
	fine(t, os.RemoveAll(filepath.Join(s.Dir, "member.old")))
	if fault.signal == syscall.SIGSTOP {
		s.Pause(t)
		fault.cause(t, s)
		fine(t, s.cmd.Process.Signal(syscall.SIGCONT))
		// These reads reach the damage before the scrubber does.
		var reads sync.WaitGroup
		client := c.clientOf(t, s.own())
		for range 8 {
			reads.Go(func() { l.audit(t.Context(), t, client) })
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
		c.caughtUp(t, i)
	} else {
		c.awaitVoters(t, c.places(), before[i])
	}
	after := c.awaitVoters(t, c.places())
	t.Logf("%s, %s: ID %x -> %x after %v", c.name(i), fault.name, before[i], after[i], time.Since(start).Round(100*time.Millisecond))
	t.Log(s.joinStates(start))
	for other, id := range before {
		if other != i && after[other] != id {
			t.Errorf("%s was replaced too%s", c.name(other), c.tails())
		}
	}
	if after[i] != before[i] && fault.name != wipedDisk.name {
		if _, err := os.Stat(filepath.Join(s.Dir, "member.old", "snap", "db")); err != nil {
			t.Errorf("the damaged copy is not kept: %v", err)
		}
	}
	if c.agree(t); t.Failed() {
		t.Fatal(c.tails())
	}
	return after[i] != before[i]
}

// joinStates lists the states in a member's log, with their times since start.
func (s *Server) joinStates(start time.Time) (text string) {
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

// hasNoAlarm demands that no member has raised an alarm.
func (c *cluster) hasNoAlarm(t testing.TB) {
	t.Helper()
	client := c.client(t)
	until(t, "no alarm", func() error {
		r, err := client.AlarmList(timeout())
		if err == nil && len(r.Alarms) > 0 {
			t.Errorf("alarms: %v", r.Alarms)
		}
		return err
	})
}

// isHealthy waits until `cluster status` succeeds, and shows a scrub, a comparison and all checksums for each member.
func (c *cluster) isHealthy(t testing.TB) {
	t.Helper()
	checked := regexp.MustCompile(`ago +\w+ ago +100%`)
	c.poll(t, "cluster status", func() error {
		out, errs, code := clusterCommand(t, "status", "--peer-url="+c.peers[0])
		if code != 0 || len(checked.FindAllString(out, -1)) != len(c.members) {
			return errors.New(out + errs)
		}
		return nil
	})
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
	if r.pages >= *faultsFlag || !includesNightly() && r.rounds == 3 {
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
	kind, n := (r.rounds-1)%3, min(1+randomN(t, "pages", 7), *faultsFlag-r.pages)
	name := []string{"flipped bits", "zeroed sectors", "misplaced pages"}[kind]
	signal := []syscall.Signal{syscall.SIGTERM, syscall.SIGSTOP, syscall.SIGKILL, syscall.SIGSTOP}[r.rounds%4]
	r.pages += n
	r.counts[name] += n
	return diskFault{name: fmt.Sprintf("%d %s, %v", n, name, signal), signal: signal, cause: func(t testing.TB, s *Server) {
		damagePages(t, s, []pageFault{flippedBit, zeroedSector, misplacedPage}[kind], n)
	}}, true
}

func (r *repairRounds) run(t *testing.T) {
	t.Parallel()
	c := runAutoCluster(t, 3, "--scrub-interval=3s")
	c.pace = autoJoinPace * time.Duration(1+*repairClustersFlag/2)
	l := c.startTraffic(t, false)
	l.burst(t, c.client(t), 120, 700)
	l.burst(t, c.client(t), 10, 9000)
	l.startAudits(t, c)
	for fault, isLeft := r.next(t); isLeft; fault, isLeft = r.next(t) {
		c.isHealthy(t)
		// The leader in half of the rounds.
		distance := max(0, randomN(t, "member", 4)-1)
		i := (c.leader(t) + distance) % 3
		// A hash commits the database, so that the file has pages to damage.
		c.agree(t)
		if distance == 0 {
			r.count("rounds on a leader")
		}
		if c.survives(t, l, i, fault) {
			r.count("repairs")
		}
		if fault.signal == syscall.SIGSTOP {
			r.count("rounds on a running member")
			metricIs(t, c.members[i], "etch_integrity_repairs_total", "1")
		}
		c.hasNoAlarm(t)
		// The same process would wait before its next repair.
		ids := c.awaitVoters(t, c.places())
		c.members[i].Restart(t, syscall.SIGKILL)
		if c.awaitVoters(t, c.places())[i] != ids[i] {
			t.Fatalf("%s was replaced after a restart%s", c.name(i), c.tails())
		}
	}
	l.advances(t, c)
	l.end(t, c)
	c.isHealthy(t)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.counts["acknowledged writes"] += len(l.acked)
	r.counts["checked ranges and watches"] += len(l.audits)
	if len(l.audits) == 0 {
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
	for _, login := range plusNightly([]string{"password"}, "certificate") {
		t.Run(login, func(t *testing.T) {
			t.Parallel()
			ca := newAuthority(t, "ca")
			member, root := ca.sign(t, "member", nil), ca.sign(t, "root", nil)
			flags := slices.Concat(ca.mutual(member), papers{member.cert, member.key, ca.file}.flags(), []string{"--bcrypt-cost=4"})
			c := newSecureCluster(t, []string{"etcd", "etcd", "etch"}, func(int) []string { return flags })
			c.access.TLS, c.args, c.pace = ca.tlsConfig(t, root), flags, autoJoinPace
			for _, s := range c.members {
				s.setFlag("listen-client-urls", "https://"+s.own())
				s.setFlag("advertise-client-urls", "https://"+s.own())
			}
			c.start(t)
			c.enableAuth(t, "secret")

			credentials := []string{"--auto-join-cert=" + root.cert, "--auto-join-key=" + root.key}
			if login == "password" {
				file := filepath.Join(t.TempDir(), "password")
				renew(t, file, []byte("secret\n"))
				credentials = []string{"--auto-join-password-file=" + file}
			}
			ids := c.awaitVoters(t, c.places())
			c.configureAuto(2, append(credentials, "--initial-cluster="+c.list(0, 1, 2))...)
			c.members[2].Restart(t, syscall.SIGTERM)
			if id := c.awaitVoters(t, c.places())[2]; id != ids[2] {
				t.Errorf("a member with intact data has changed its ID from %x to %x", ids[2], id)
			}

			l := c.startTraffic(t, false)
			for _, fault := range diskFaults {
				c.survives(t, l, 2, fault)
			}
			l.end(t, c)
			c.hasNoAlarm(t)
		})
	}
}

// TestAutoJoinStartsBesideDamage: a member that runs with a flipped value keeps no intact one from starting.
func TestAutoJoinStartsBesideDamage(t *testing.T) {
	t.Parallel()
	c := runAutoCluster(t, 3)
	ids, list, client := c.awaitVoters(t, c.places()), "--initial-cluster="+c.list(c.places()...), c.client(t)
	retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(timeout(), "key", "1 of 1") })
	c.agree(t)
	c.members[1].Stop(t, syscall.SIGTERM)
	alterStoredValue(t, c.members[1])
	c.relaunch(t, 1, list, "--integrity-checks=off")
	c.caughtUp(t, 1)

	c.relaunch(t, 0, list, "--feature-gates=InitialCorruptCheck=true")
	c.caughtUp(t, 0)
	c.finds(t, 0, "a majority of the voters have this member's", false)
	c.relaunch(t, 1, list)
	if id := c.awaitVoters(t, c.places(), ids[1])[0]; id != ids[0] {
		t.Errorf("%s was replaced too", c.name(0))
	}
	c.agree(t)
}

// enableAuth adds root and turns authentication on.
func (c *cluster) enableAuth(t testing.TB, password string) {
	t.Helper()
	client := c.client(t)
	until(t, "enabling authentication", func() error {
		// These two fail if an earlier try has done them. AuthEnable checks both.
		client.UserAdd(timeout(), "root", password)
		client.UserGrantRole(timeout(), "root", "root")
		_, err := client.AuthEnable(timeout())
		return err
	})
}

// TestAutoJoinGrowsAndShrinks: 3 -> 5 -> 3 by the file alone. The founder is one of the two that leave.
func TestAutoJoinGrowsAndShrinks(t *testing.T) {
	t.Parallel()
	c := newAutoCluster(t, 3)
	c.pace = autoJoinPace
	file := c.listFile(t, 0, 1, 2)
	configure := func(places ...int) {
		for _, i := range places {
			c.configureAuto(i, "--auto-join-file="+file)
		}
	}
	configure(0, 1, 2)
	c.launch(t, 0, 1, 2)
	c.found(t)
	configure(c.place(t, "etch"), c.place(t, "etch"))
	l := c.startTraffic(t, false)
	l.advances(t, c)

	renew(t, file, []byte(c.list(c.places()...)))
	c.launch(t, 3, 4)
	five := c.awaitVoters(t, c.places())
	l.advances(t, c)

	renew(t, file, []byte(c.list(2, 3, 4)))
	for i, id := range c.awaitVoters(t, []int{2, 3, 4}) {
		if id != five[i] {
			t.Errorf("%s was replaced", c.name(i))
		}
	}
	for i := range 2 {
		c.awaitPeerStatus(t, i, "stays up without a member", inState("removed"))
	}
	l.advances(t, c)
	l.end(t, &cluster{members: c.members[2:]})
}

func inState(state string) func(map[string]any) bool {
	return func(status map[string]any) bool { return status["state"] == state }
}

// writeUntilKilled puts new keys through these members and kills them meanwhile. It returns the acknowledged keys.
func (c *cluster) writeUntilKilled(t testing.TB, places ...int) (acknowledged []string) {
	t.Helper()
	var mu sync.Mutex
	var writers sync.WaitGroup
	ctx, cancel := context.WithCancel(t.Context())
	defer writers.Wait()
	defer cancel()
	for _, i := range places {
		client := c.clientOf(t, c.members[i].own())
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
	c.poll(t, "writes", func() error {
		mu.Lock()
		defer mu.Unlock()
		if len(acknowledged) < 100 {
			return errors.New("too few")
		}
		return nil
	})
	for _, i := range places {
		c.members[i].Stop(t, syscall.SIGKILL)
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
	c := runAutoCluster(t, 3)
	ids := c.awaitVoters(t, c.places())
	clusterOf := func(i int) any {
		return c.awaitPeerStatus(t, i, "votes", inState("voter"))["member"].(map[string]any)["cluster"]
	}
	clusterID := clusterOf(0)
	c.members[0].Stop(t, syscall.SIGKILL)
	lost := c.leader(t, 0)
	survivor := 3 - lost
	acknowledged := c.writeUntilKilled(t, survivor, lost)
	c.members[0].wipe(t)
	c.members[lost].wipe(t)

	foundsNothing := func() {
		t.Helper()
		if out, errs, code := clusterCommand(t, "init", "--peer-url="+c.peers[0], "--wait-timeout=2s"); strings.Contains(out, "Founded") {
			t.Fatalf("init, exit code %d:\n%s%s", code, out, errs)
		}
		for _, i := range []int{0, lost} {
			c.awaitPeerStatus(t, i, "waits", func(status map[string]any) bool { return status["reason"] != nil })
			if _, err := os.Stat(filepath.Join(c.members[i].Dir, "member", "wal")); err == nil {
				t.Fatalf("%s has a log%s", c.name(i), c.tails())
			}
		}
	}
	c.launch(t, 0, lost)
	foundsNothing()
	c.launch(t, survivor)
	foundsNothing()

	confirm := regexp.MustCompile(`--confirm (\w+)`)
	c.poll(t, "cluster recover", func() error {
		plan, errs, code := clusterCommand(t, "recover", "--peer-url="+c.peers[0])
		found := confirm.FindStringSubmatch(plan)
		if code != 1 || found == nil {
			return fmt.Errorf("without --confirm, exit code %d:\n%s%s", code, plan, errs)
		}
		if out, errs, code := clusterCommand(t, "recover", "--peer-url="+c.peers[0], "--confirm="+found[1]); code != 0 {
			return fmt.Errorf("exit code %d:\n%s%s", code, out, errs)
		}
		return nil
	})
	if id := c.awaitVoters(t, c.places(), ids[0], ids[lost])[survivor]; id != ids[survivor] {
		t.Errorf("the survivor has changed its ID from %x to %x", ids[survivor], id)
	}
	for i := range c.members {
		if id := clusterOf(i); id != clusterID || id == nil {
			t.Errorf("%s is in the cluster %v, not in %v", c.name(i), id, clusterID)
		}
	}
	client := c.client(t)
	until(t, "a write", func() error { return putWithin(client, patience/3, "after", "the recovery") })
	r := ok[*clientv3.GetResponse](t)(client.Get(timeout(), "key-", clientv3.WithPrefix()))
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
	c.agree(t)
}

// TestMeasureRepair logs how long a wiped member of a store of 100 MB takes to vote again, under load.
func TestMeasureRepair(t *testing.T) {
	if testing.Short() {
		t.Skip("-short runs no measurements")
	}
	c := runAutoCluster(t, 3)
	client, value := c.client(t), strings.Repeat("x", 2000)
	for batch := range 500 {
		var puts []clientv3.Op
		for n := range 100 {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("key-%d-%d", batch, n), value))
		}
		until(t, "filling the store", func() error {
			_, err := client.Txn(timeout()).Then(puts...).Commit()
			return err
		})
	}
	ctx, cancel := context.WithCancel(t.Context())
	l := &traffic{pace: 2 * time.Millisecond, acked: map[int64]string{}, errs: map[string]int{}}
	l.busy.Go(func() { l.write(ctx, client, 1) })
	defer l.busy.Wait()
	defer cancel()
	for i := range c.members {
		c.survives(t, l, i, wipedDisk)
	}
	t.Logf("50,000 values of 2,000 bytes; the database file has %d MB", c.status(t, client, 0).DbSize/1e6)
}
