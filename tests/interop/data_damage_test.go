package interop

// What members do about damage in their own database.

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const preciousValue = "balance=1000000"

// putPrecious writes the key `k/precious` twice, between so many others that a list of all is sent in pieces.
func putPrecious(t *testing.T, client *clientv3.Client) {
	put := func(key, value string) {
		retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(timeout(), key, value) })
	}
	put("k/precious", "outdated")
	for i := range 40 {
		if put(fmt.Sprintf("k/%02d", i), strings.Repeat("x", 8000)); i == 20 {
			put("k/precious", preciousValue)
		}
	}
}

// spoilPrecious changes a byte of that value in the file of a running member, or zeroes its page.
func spoilPrecious(t *testing.T, s *Server, isWholePage bool) {
	// It commits first, and leaves no pages for later commits to move.
	retried(t, "defrag", func() (*clientv3.DefragmentResponse, error) { return newClient(t, s).Defragment(timeout(), s.own()) })
	for _, found := range regexp.MustCompile(preciousValue).FindAllIndex(ok[[]byte](t)(os.ReadFile(databaseOf(s))), -1) {
		at := found[0]
		if damage(t, databaseOf(s), int64(at+8), []byte("9")); isWholePage {
			damage(t, databaseOf(s), int64(at&^4095), make([]byte, 4096))
		}
	}
}

func awaitPageCode(t testing.TB, s *Server, path string, want int) {
	t.Helper()
	until(t, path, func() error {
		if code, text := httpGet(t, "http://"+s.own()+path); code != want {
			return fmt.Errorf("%d %s", code, text)
		}
		return nil
	})
}

func TestDamagedLeaderSendsItsClientsAway(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etch", "etch"}, "--scrub-interval=0")
	client, s := c.client(t), c.members[0]
	c.lead(t, 0)
	putPrecious(t, client)
	c.caughtUp(t, 0)
	// Streams go to the members in turn.
	var watches []clientv3.WatchChan
	for range 6 {
		watches = append(watches, clientv3.NewWatcher(client).Watch(t.Context(), "later"))
	}
	spoilPrecious(t, s, false)
	for range 6 {
		kvs := ok[*clientv3.GetResponse](t)(client.Get(timeout(), "k/", clientv3.WithPrefix())).Kvs
		if len(kvs) != 41 || string(kvs[40].Value) != preciousValue {
			t.Fatalf("a wrong list of %d keys", len(kvs))
		}
	}
	awaitPageCode(t, s, "/health", 503)
	awaitPageCode(t, s, "/readyz/data_corruption", 503)
	awaitPageCode(t, s, "/livez", 200)
	logs(t, s.Log, `"key":"k/precious"`)
	c.leader(t, 0)

	// It cannot apply this, and the quorum still has its vote.
	c.members[2].Stop(t, syscall.SIGTERM)
	isSame := clientv3.Compare(clientv3.Value("k/precious"), "=", preciousValue)
	for range 2 {
		retried(t, "a transaction", func() (*clientv3.TxnResponse, error) {
			return client.Txn(timeout()).If(isSame).Then(clientv3.OpPut("later", "1")).Commit()
		})
	}
	for _, watch := range watches {
		select {
		case got := <-watch:
			fine(t, got.Err())
		case <-timeout().Done():
			t.Fatal("a watch has stayed with the damaged member")
		}
	}
	if alarms := ok[*clientv3.AlarmResponse](t)(client.AlarmList(timeout())).Alarms; len(alarms) > 0 {
		t.Error(alarms)
	}
}

func TestDamagedMembersRepairThemselves(t *testing.T) {
	t.Parallel()
	for _, size := range []int{2, 3} {
		t.Run(fmt.Sprint("all but one of ", size), func(t *testing.T) {
			t.Parallel()
			c := runAutoCluster(t, size, "--scrub-interval=1s")
			ids, former := c.awaitVoters(t, c.places()), []uint64{}
			putPrecious(t, c.client(t))
			c.agree(t)
			for i := range size - 1 {
				spoilPrecious(t, c.members[i], i == 0)
				former = append(former, ids[i])
			}
			if c.awaitVoters(t, c.places(), former...)[size-1] != ids[size-1] {
				t.Error("the intact member was replaced")
			}
			c.agree(t)
		})
	}
}

func TestDamagedMembersGoOnIfNoneIsIntact(t *testing.T) {
	t.Parallel()
	c := runAutoCluster(t, 2)
	putPrecious(t, c.client(t))
	c.agree(t)
	for _, s := range c.members {
		spoilPrecious(t, s, false)
	}
	for _, s := range c.members {
		s.Stop(t, syscall.SIGKILL)
	}
	c.launch(t, c.places()...)
	client := c.client(t)
	retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(timeout(), "k/precious", "new") })
	for _, s := range c.members {
		logs(t, s.Log, "no intact voter can take its place")
		awaitPageCode(t, s, "/readyz", 200)
	}
}

func TestDamagedSingleMemberServesWhatIsIntact(t *testing.T) {
	t.Parallel()
	s := startServer(t, "etch", "--scrub-interval=0")
	client := newClient(t, s)
	putPrecious(t, client)
	spoilPrecious(t, s, false)
	for range 2 {
		isSame := clientv3.Compare(clientv3.Value("k/precious"), "=", preciousValue)
		_, txnErr := client.Txn(timeout()).If(isSame).Then(clientv3.OpPut("never", "1")).Commit()
		_, getErr := client.Get(timeout(), "k/precious")
		if _, err := client.Get(timeout(), "k/", clientv3.WithPrefix()); err == nil {
			t.Error("a list with the damaged key is served")
		}
		for i, err := range []error{txnErr, getErr} {
			if status.Code(err) != codes.DataLoss {
				t.Errorf("request %d: %v", i, err)
			}
		}
		ok[*clientv3.PutResponse](t)(client.Put(timeout(), "k/20", "new", clientv3.WithPrevKV()))
		ctx, cancel := context.WithCancel(timeout())
		if got := <-client.Watch(ctx, "k/3", clientv3.WithPrefix(), clientv3.WithRev(1)); len(got.Events) != 10 {
			t.Errorf("%d events: %v", len(got.Events), got.Err())
		}
		cancel()
		logs(t, s.Log, `"key":"k/precious"`)
		awaitPageCode(t, s, "/health", 503)
		for _, probe := range []string{"/livez", "/readyz", "/health?serializable=true"} {
			awaitPageCode(t, s, probe, 200)
		}
		s.Restart(t, syscall.SIGKILL)
		client = newClient(t, s)
	}
	revision := ok[*clientv3.PutResponse](t)(client.Put(timeout(), "k/precious", "new")).Header.Revision
	ok[*clientv3.CompactResponse](t)(client.Compact(timeout(), revision, clientv3.WithCompactPhysical()))
	awaitPageCode(t, s, "/health", 200)
	newOperator(t, s.own()).once("snapshot save "+filepath.Join(t.TempDir(), "db"), "Snapshot saved")
}

func TestDamagedKeysAreLeftOutOnRequest(t *testing.T) {
	t.Parallel()
	for _, isWholePage := range []bool{false, true} {
		s, dir := startServer(t, "etch", "--backend-batch-interval=1h"), t.TempDir()
		client := newClient(t, s)
		putPrecious(t, client)
		spoilPrecious(t, s, isWholePage)
		// It checks the output of a command, and restores the file with both programs.
		saves := func(file, line, precious, last string, args ...string) {
			t.Helper()
			file = filepath.Join(dir, file)
			out, err := exec.Command(programs["etch"], append(args, file)...).CombinedOutput()
			if err != nil || !strings.Contains(string(out), line) {
				t.Fatalf("%v: %v\n%s", args, err, out)
			}
			for program, utl := range map[string][]string{"etch": {programs["etch"], "utl"}, "etcd": {programs["etcdutl"]}} {
				restored := newServer(t, program)
				ok[[]byte](t)(exec.Command(utl[0], append(utl[1:], "snapshot", "restore", file, "--data-dir="+restored.Dir)...).Output())
				restored.Start(t)
				values := map[string]string{}
				for _, kv := range ok[*clientv3.GetResponse](t)(newClient(t, restored).Get(timeout(), "", clientv3.WithPrefix())).Kvs {
					values[string(kv.Key)] = string(kv.Value)
				}
				if values["k/precious"] != precious || values["last"] != last || len(values["k/00"]+values["k/39"]) != 16000 {
					t.Errorf("%v, %s: %.20q", args, program, values)
				}
				restored.Stop(t, syscall.SIGKILL)
			}
		}
		leftOut := `Left out: key "k/precious"`
		saves("running", leftOut, "", "", "ctl", "--endpoints="+s.own(), "snapshot", "save", "--skip-damaged")
		ok[*clientv3.PutResponse](t)(client.Put(timeout(), "last", "only in the WAL"))
		s.Stop(t, syscall.SIGKILL)
		if !isWholePage {
			saves("stopped", leftOut, "", "only in the WAL", "utl", "salvage", s.Dir)
			continue
		}
		s.Launch(t)
		s.AwaitExit(t)
		logs(t, s.Log, "etchutl salvage")
		saves("stopped", `may be outdated: key "k/precious"`, "outdated", "only in the WAL", "utl", "salvage", s.Dir)
	}
}

// TestSalvageWithADamagedLog: the database and the log before the damage are saved.
func TestSalvageWithADamagedLog(t *testing.T) {
	t.Parallel()
	for _, sig := range []syscall.Signal{syscall.SIGTERM, syscall.SIGKILL} {
		s := startServer(t, "etch", "--backend-batch-interval=1h")
		client := newClient(t, s)
		for _, key := range []string{"first", "second", "third", "spoilt", "fifth", "last"} {
			ok[*clientv3.PutResponse](t)(client.Put(timeout(), key, key+strings.Repeat("x", 2000)))
		}
		s.Stop(t, sig)
		log, file := only(t, s.Dir+"/member/wal/*.wal"), filepath.Join(t.TempDir(), "intact.db")
		damage(t, log, int64(bytes.Index(ok[[]byte](t)(os.ReadFile(log)), []byte("spoiltx"))), []byte("S"))
		runWithInput(t, s, "utl doctor "+s.Dir, "", 3, "etchutl salvage")
		runWithInput(t, s, "utl salvage "+s.Dir+" "+file, "", 0, "Left out: any writes after log entry")
		kept := map[syscall.Signal]string{syscall.SIGTERM: "last", syscall.SIGKILL: "first"}[sig]
		runWithInput(t, s, "utl get "+file+" "+kept, "", 0, kept+"x")
	}
}

// TestDamageBeforeTheNewestSnapshot: only the checks read the log files that a start does not need.
func TestDamageBeforeTheNewestSnapshot(t *testing.T) {
	t.Parallel()
	s := startServer(t, "etch", "--snapshot-count=3")
	client := newClient(t, s)
	for n := range 72 {
		revision := putAll(t, client, "large="+strings.Repeat("x", 1<<20))
		if n >= 62 {
			// The compaction waits for a commit, and commits save the raft snapshots.
			ok[*clientv3.CompactResponse](t)(client.Compact(timeout(), revision, clientv3.WithCompactPhysical()))
		}
	}
	putAll(t, client, "last=acknowledged")
	s.Stop(t, syscall.SIGKILL)
	oldest := only(t, s.Dir+"/member/wal/0000000000000000-*.wal")
	damage(t, oldest, 20_000, []byte("damage"))
	newest := only(t, s.Dir+"/member/wal/0000000000000001-*.wal")
	runWithInput(t, s, "utl doctor "+s.Dir, "", 3, "move the .wal files whose names sort before "+newest)
	file := filepath.Join(t.TempDir(), "intact.db")
	runWithInput(t, s, "utl salvage "+s.Dir+" "+file, "", 0, "Snapshot saved")
	for _, source := range []string{s.Dir, file} {
		runWithInput(t, s, "utl get "+source+" last", "", 0, "acknowledged")
	}
	s.Start(t)
	runWithInput(t, s, "ctl get last", "", 0, "acknowledged")

	// An old file that cannot be deleted does not prevent a start.
	s.Stop(t, syscall.SIGKILL)
	fine(t, os.Rename(oldest, s.Dir+"/aside"))
	fine(t, os.Mkdir(oldest, 0o700))
	s.Args = []string{"--max-wals=1"}
	s.Start(t)
	s.says(t, "failed to delete old WAL files", oldest)

	// etcd starts once the advice is followed.
	s.Stop(t, syscall.SIGKILL)
	fine(t, os.Remove(oldest))
	s.Program = "etcd"
	s.Start(t)
	runWithInput(t, s, "ctl get last", "", 0, "acknowledged")
	s.Stop(t, syscall.SIGKILL)
	s.Program = "etch"
	fine(t, os.Rename(s.Dir+"/aside", oldest))

	// The old damage hides no other fault.
	damage(t, newest, 20_000, []byte("damage"))
	runWithInput(t, s, "utl doctor "+s.Dir, "", 3, filepath.Base(newest))
	runWithInput(t, s, "utl doctor "+s.Dir, "", 3, "replace the member")
	fine(t, os.Remove(s.Dir+"/member/snap/db"))
	runWithInput(t, s, "utl doctor "+s.Dir, "", 3, "the log is unreadable")
}

// TestMarkedDataIsNotServed: without --auto-join, the member starts only after the operator has deleted the marker.
func TestMarkedDataIsNotServed(t *testing.T) {
	t.Parallel()
	s := startServer(t, "etch")
	putAll(t, newClient(t, s), "a=kept")
	s.Stop(t, syscall.SIGTERM)
	marker := s.Dir + "/member/replace"
	fine(t, os.WriteFile(marker, []byte("entries are lost"), 0o600))
	endsWith(t, s, "marked as damaged: entries are lost")
	logs(t, s.Log, "delete "+marker)
	fine(t, os.Remove(marker))
	s.Start(t)
	runWithInput(t, s, "ctl get a", "", 0, "kept")
}

// TestSingleMemberEndsIfItsLogNeedsDamagedData: no other member can apply the entry, so waiting would not help.
func TestSingleMemberEndsIfItsLogNeedsDamagedData(t *testing.T) {
	t.Parallel()
	s := startServer(t, "etch", "--backend-batch-interval=1h")
	putPrecious(t, newClient(t, s))
	s.Stop(t, syscall.SIGTERM)
	before := ok[[]byte](t)(os.ReadFile(databaseOf(s)))
	s.Start(t)
	isSame := clientv3.Compare(clientv3.Value("k/precious"), "=", preciousValue)
	ok[*clientv3.TxnResponse](t)(newClient(t, s).Txn(timeout()).If(isSame).Then(clientv3.OpPut("later", "1")).Commit())
	s.Stop(t, syscall.SIGKILL)
	fine(t, os.WriteFile(databaseOf(s), bytes.ReplaceAll(before, []byte("balance=1"), []byte("balance=9")), 0o600))
	endsWith(t, s, "a write needs a damaged part of the database")
	runWithInput(t, s, "utl salvage "+s.Dir+" "+filepath.Join(t.TempDir(), "db"), "", 0, "which depends on a damaged key")
}

// TestSoleVoterThatStartsDamagedPromotesNoLearner: the learner cannot be compared until the damaged keys are gone.
func TestSoleVoterThatStartsDamagedPromotesNoLearner(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch"}, "--feature-gates=InitialCorruptCheck=true", "--strict-reconfig-check=false")
	id := c.enter(t, c.place(t, "etch"), "etch", true)
	s, learner := c.members[0], c.members[1]
	putPrecious(t, newClient(t, s))
	putAll(t, newClient(t, s), "second="+preciousValue)
	spoilPrecious(t, s, false)
	s.Restart(t, syscall.SIGKILL)
	c.awaitPeerStatus(t, 0, "counts both keys", func(status map[string]any) bool {
		return strings.Contains(fmt.Sprint(status["member"]), ", and 1 more")
	})
	client, reader := newClient(t, s), newClient(t, learner)
	putAll(t, client, "last=1")
	until(t, "the learner has caught up", holds(func() bool {
		r, err := reader.Get(timeout(), "last", clientv3.WithSerializable())
		return err == nil && r.Count == 1
	}))
	promote := func() error { _, err := client.MemberPromote(timeout(), id); return err }
	if err := promote(); !errors.Is(err, rpctypes.ErrMemberLearnerNotReady) {
		t.Fatalf("the promotion: %v", err)
	}

	// An empty learner gets no copy of the damaged database.
	learner.Stop(t, syscall.SIGKILL)
	fine(t, os.RemoveAll(learner.Dir))
	// A restart drops the entries before the raft snapshot.
	s.Own = append(s.Own, "--snapshot-count=5", "--snapshot-catchup-entries=1")
	s.Restart(t, syscall.SIGTERM)
	s.says(t, "saved snapshot")
	s.Restart(t, syscall.SIGTERM)
	client = newClient(t, s)
	learner.Launch(t)
	s.says(t, "failed to send database snapshot", "checksum")

	revision := putAll(t, client, "k/precious=new", "second=new")
	ok[*clientv3.CompactResponse](t)(client.Compact(timeout(), revision, clientv3.WithCompactPhysical()))
	c.ready(t, 1)
	until(t, "promoting the learner", promote)
	c.agree(t)
}
