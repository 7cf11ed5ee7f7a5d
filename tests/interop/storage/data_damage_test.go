package storage

// What members do about damage in their own database.

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"etch.test/interop/harness"
)

func TestDamagedLeaderSendsItsClientsAway(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"}, "--scrub-interval=0")
	client, s := c.Client(t), c.Members[0]
	c.Lead(t, 0)
	harness.PutPrecious(t, client)
	c.CaughtUp(t, 0)
	// Streams go to the members in turn.
	var watches []clientv3.WatchChan
	for range 6 {
		watches = append(watches, clientv3.NewWatcher(client).Watch(t.Context(), "later"))
	}
	harness.SpoilPrecious(t, s, false)
	for range 6 {
		kvs := harness.OK[*clientv3.GetResponse](t)(client.Get(harness.Timeout(), "k/", clientv3.WithPrefix())).Kvs
		if len(kvs) != 41 || string(kvs[40].Value) != harness.PreciousValue {
			t.Fatalf("a wrong list of %d keys", len(kvs))
		}
	}
	harness.AwaitPageCode(t, s, "/health", 503)
	harness.AwaitPageCode(t, s, "/readyz/data_corruption", 503)
	harness.AwaitPageCode(t, s, "/livez", 200)
	harness.Logs(t, s.Log, `"key":"k/precious"`)
	c.Leader(t, 0)

	// It cannot apply this, and the quorum still has its vote.
	c.Members[2].Stop(t, syscall.SIGTERM)
	isSame := clientv3.Compare(clientv3.Value("k/precious"), "=", harness.PreciousValue)
	for range 2 {
		harness.Retried(t, "a transaction", func() (*clientv3.TxnResponse, error) {
			return client.Txn(harness.Timeout()).If(isSame).Then(clientv3.OpPut("later", "1")).Commit()
		})
	}
	for _, watch := range watches {
		select {
		case got := <-watch:
			harness.Fine(t, got.Err())
		case <-harness.Timeout().Done():
			t.Fatal("a watch has stayed with the damaged member")
		}
	}
	if alarms := harness.OK[*clientv3.AlarmResponse](t)(client.AlarmList(harness.Timeout())).Alarms; len(alarms) > 0 {
		t.Error(alarms)
	}
}

func TestDamagedMembersRepairThemselves(t *testing.T) {
	t.Parallel()
	for _, size := range []int{2, 3} {
		t.Run(fmt.Sprint("all but one of ", size), func(t *testing.T) {
			t.Parallel()
			c := harness.RunAutoCluster(t, size, "--scrub-interval=1s")
			ids, former := c.AwaitVoters(t, c.Places()), []uint64{}
			harness.PutPrecious(t, c.Client(t))
			c.Agree(t)
			for i := range size - 1 {
				harness.SpoilPrecious(t, c.Members[i], i == 0)
				former = append(former, ids[i])
			}
			if c.AwaitVoters(t, c.Places(), former...)[size-1] != ids[size-1] {
				t.Error("the intact member was replaced")
			}
			c.Agree(t)
		})
	}
}

func TestDamagedMembersGoOnIfNoneIsIntact(t *testing.T) {
	t.Parallel()
	c := harness.RunAutoCluster(t, 2)
	harness.PutPrecious(t, c.Client(t))
	c.Agree(t)
	for _, s := range c.Members {
		harness.SpoilPrecious(t, s, false)
	}
	for _, s := range c.Members {
		s.Stop(t, syscall.SIGKILL)
	}
	c.Launch(t, c.Places()...)
	client := c.Client(t)
	harness.Retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(harness.Timeout(), "k/precious", "new") })
	for _, s := range c.Members {
		harness.Logs(t, s.Log, "no intact voter can take its place")
		harness.AwaitPageCode(t, s, "/readyz", 200)
	}
}

func TestDamagedSingleMemberServesWhatIsIntact(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch", "--scrub-interval=0")
	client := harness.NewClient(t, s)
	harness.PutPrecious(t, client)
	harness.SpoilPrecious(t, s, false)
	for range 2 {
		isSame := clientv3.Compare(clientv3.Value("k/precious"), "=", harness.PreciousValue)
		_, txnErr := client.Txn(harness.Timeout()).If(isSame).Then(clientv3.OpPut("never", "1")).Commit()
		_, getErr := client.Get(harness.Timeout(), "k/precious")
		if _, err := client.Get(harness.Timeout(), "k/", clientv3.WithPrefix()); err == nil {
			t.Error("a list with the damaged key is served")
		}
		for i, err := range []error{txnErr, getErr} {
			if status.Code(err) != codes.DataLoss {
				t.Errorf("request %d: %v", i, err)
			}
		}
		harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "k/20", "new", clientv3.WithPrevKV()))
		ctx, cancel := context.WithCancel(harness.Timeout())
		if got := <-client.Watch(ctx, "k/3", clientv3.WithPrefix(), clientv3.WithRev(1)); len(got.Events) != 10 {
			t.Errorf("%d events: %v", len(got.Events), got.Err())
		}
		cancel()
		harness.Logs(t, s.Log, `"key":"k/precious"`)
		harness.AwaitPageCode(t, s, "/health", 503)
		for _, probe := range []string{"/livez", "/readyz", "/health?serializable=true"} {
			harness.AwaitPageCode(t, s, probe, 200)
		}
		s.Restart(t, syscall.SIGKILL)
		client = harness.NewClient(t, s)
	}
	revision := harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "k/precious", "new")).Header.Revision
	harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), revision, clientv3.WithCompactPhysical()))
	harness.AwaitPageCode(t, s, "/health", 200)
	harness.NewOperator(t, s.OwnEndpoint()).Once("snapshot save "+filepath.Join(t.TempDir(), "db"), "Snapshot saved")
}

func TestDamagedKeysAreLeftOutOnRequest(t *testing.T) {
	t.Parallel()
	for _, isWholePage := range []bool{false, true} {
		s, dir := harness.StartServer(t, "etch", "--backend-batch-interval=1h"), t.TempDir()
		client := harness.NewClient(t, s)
		harness.PutPrecious(t, client)
		harness.SpoilPrecious(t, s, isWholePage)
		// It checks the output of a command, and restores the file with both programs.
		saves := func(file, line, precious, last string, args ...string) {
			t.Helper()
			file = filepath.Join(dir, file)
			out, err := exec.Command(harness.Programs["etch"], append(args, file)...).CombinedOutput()
			if err != nil || !strings.Contains(string(out), line) {
				t.Fatalf("%v: %v\n%s", args, err, out)
			}
			for program, utl := range map[string][]string{"etch": {harness.Programs["etch"], "utl"}, "etcd": {harness.Programs["etcdutl"]}} {
				restored := harness.NewServer(t, program)
				harness.OK[[]byte](t)(exec.Command(utl[0], append(utl[1:], "snapshot", "restore", file, "--data-dir="+restored.Dir)...).Output())
				restored.Start(t)
				values := map[string]string{}
				for _, kv := range harness.OK[*clientv3.GetResponse](t)(harness.NewClient(t, restored).Get(harness.Timeout(), "", clientv3.WithPrefix())).Kvs {
					values[string(kv.Key)] = string(kv.Value)
				}
				if values["k/precious"] != precious || values["last"] != last || len(values["k/00"]+values["k/39"]) != 16000 {
					t.Errorf("%v, %s: %.20q", args, program, values)
				}
				restored.Stop(t, syscall.SIGKILL)
			}
		}
		leftOut := `Left out: key "k/precious"`
		saves("running", leftOut, "", "", "ctl", "--endpoints="+s.OwnEndpoint(), "snapshot", "save", "--skip-damaged")
		harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "last", "only in the WAL"))
		s.Stop(t, syscall.SIGKILL)
		if !isWholePage {
			saves("stopped", leftOut, "", "only in the WAL", "utl", "salvage", s.Dir)
			continue
		}
		s.Launch(t)
		s.AwaitExit(t)
		harness.Logs(t, s.Log, "etchutl salvage")
		saves("stopped", `may be outdated: key "k/precious"`, "outdated", "only in the WAL", "utl", "salvage", s.Dir)
	}
}

// TestSalvageWithADamagedLog: the database and the log before the damage are saved.
func TestSalvageWithADamagedLog(t *testing.T) {
	t.Parallel()
	for _, sig := range []syscall.Signal{syscall.SIGTERM, syscall.SIGKILL} {
		s := harness.StartServer(t, "etch", "--backend-batch-interval=1h")
		client := harness.NewClient(t, s)
		for _, key := range []string{"first", "second", "third", "spoilt", "fifth", "last"} {
			harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), key, key+strings.Repeat("x", 2000)))
		}
		s.Stop(t, sig)
		log, file := harness.Only(t, s.Dir+"/member/wal/*.wal"), filepath.Join(t.TempDir(), "intact.db")
		harness.Damage(t, log, int64(bytes.Index(harness.OK[[]byte](t)(os.ReadFile(log)), []byte("spoiltx"))), []byte("S"))
		harness.RunWithInput(t, s, "utl doctor "+s.Dir, "", 3, "etchutl salvage")
		harness.RunWithInput(t, s, "utl salvage "+s.Dir+" "+file, "", 0, "Left out: any writes after log entry")
		kept := map[syscall.Signal]string{syscall.SIGTERM: "last", syscall.SIGKILL: "first"}[sig]
		harness.RunWithInput(t, s, "utl get "+file+" "+kept, "", 0, kept+"x")
	}
}

// TestDamageBeforeTheNewestSnapshot: only the checks read the log files that a start does not need.
func TestDamageBeforeTheNewestSnapshot(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch", "--snapshot-count=3")
	client := harness.NewClient(t, s)
	for n := range 72 {
		revision := harness.PutAll(t, client, "large="+strings.Repeat("x", 1<<20))
		if n >= 62 {
			// The compaction waits for a commit, and commits save the raft snapshots.
			harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), revision, clientv3.WithCompactPhysical()))
		}
	}
	harness.PutAll(t, client, "last=acknowledged")
	s.Stop(t, syscall.SIGKILL)
	oldest := harness.Only(t, s.Dir+"/member/wal/0000000000000000-*.wal")
	harness.Damage(t, oldest, 20_000, []byte("damage"))
	newest := harness.Only(t, s.Dir+"/member/wal/0000000000000001-*.wal")
	harness.RunWithInput(t, s, "utl doctor "+s.Dir, "", 3, "move the .wal files whose names sort before "+newest)
	file := filepath.Join(t.TempDir(), "intact.db")
	harness.RunWithInput(t, s, "utl salvage "+s.Dir+" "+file, "", 0, "Snapshot saved")
	for _, source := range []string{s.Dir, file} {
		harness.RunWithInput(t, s, "utl get "+source+" last", "", 0, "acknowledged")
	}
	s.Start(t)
	harness.RunWithInput(t, s, "ctl get last", "", 0, "acknowledged")

	// An old file that cannot be deleted does not prevent a start.
	s.Stop(t, syscall.SIGKILL)
	harness.Fine(t, os.Rename(oldest, s.Dir+"/aside"))
	harness.Fine(t, os.Mkdir(oldest, 0o700))
	s.Args = []string{"--max-wals=1"}
	s.Start(t)
	s.Says(t, "failed to delete old WAL files", oldest)

	// etcd starts once the advice is followed.
	s.Stop(t, syscall.SIGKILL)
	harness.Fine(t, os.Remove(oldest))
	s.Program = "etcd"
	s.Start(t)
	harness.RunWithInput(t, s, "ctl get last", "", 0, "acknowledged")
	s.Stop(t, syscall.SIGKILL)
	s.Program = "etch"
	harness.Fine(t, os.Rename(s.Dir+"/aside", oldest))

	// The old damage hides no other fault.
	harness.Damage(t, newest, 20_000, []byte("damage"))
	harness.RunWithInput(t, s, "utl doctor "+s.Dir, "", 3, filepath.Base(newest))
	harness.RunWithInput(t, s, "utl doctor "+s.Dir, "", 3, "replace the member")
	harness.Fine(t, os.Remove(s.Dir+"/member/snap/db"))
	harness.RunWithInput(t, s, "utl doctor "+s.Dir, "", 3, "the log is unreadable")
}

// TestMarkedDataIsNotServed: without --auto-join, the member starts only after the operator has deleted the marker.
func TestMarkedDataIsNotServed(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	harness.PutAll(t, harness.NewClient(t, s), "a=kept")
	s.Stop(t, syscall.SIGTERM)
	marker := s.Dir + "/member/replace"
	harness.Fine(t, os.WriteFile(marker, []byte("entries are lost"), 0o600))
	harness.EndsWith(t, s, "marked as damaged: entries are lost")
	harness.Logs(t, s.Log, "delete "+marker)
	harness.Fine(t, os.Remove(marker))
	s.Start(t)
	harness.RunWithInput(t, s, "ctl get a", "", 0, "kept")
}

// TestSingleMemberEndsIfItsLogNeedsDamagedData: no other member can apply the entry, so waiting would not help.
func TestSingleMemberEndsIfItsLogNeedsDamagedData(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch", "--backend-batch-interval=1h")
	harness.PutPrecious(t, harness.NewClient(t, s))
	s.Stop(t, syscall.SIGTERM)
	before := harness.OK[[]byte](t)(os.ReadFile(harness.DatabaseOf(s)))
	s.Start(t)
	isSame := clientv3.Compare(clientv3.Value("k/precious"), "=", harness.PreciousValue)
	harness.OK[*clientv3.TxnResponse](t)(harness.NewClient(t, s).Txn(harness.Timeout()).If(isSame).Then(clientv3.OpPut("later", "1")).Commit())
	s.Stop(t, syscall.SIGKILL)
	harness.Fine(t, os.WriteFile(harness.DatabaseOf(s), bytes.ReplaceAll(before, []byte("balance=1"), []byte("balance=9")), 0o600))
	harness.EndsWith(t, s, "a write needs a damaged part of the database")
	harness.RunWithInput(t, s, "utl salvage "+s.Dir+" "+filepath.Join(t.TempDir(), "db"), "", 0, "which depends on a damaged key")
}

// TestSoleVoterThatStartsDamagedPromotesNoLearner: the learner cannot be compared until the damaged keys are gone.
func TestSoleVoterThatStartsDamagedPromotesNoLearner(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch"}, "--feature-gates=InitialCorruptCheck=true", "--strict-reconfig-check=false")
	id := c.Enter(t, c.Place(t, "etch"), "etch", true)
	s, learner := c.Members[0], c.Members[1]
	harness.PutPrecious(t, harness.NewClient(t, s))
	harness.PutAll(t, harness.NewClient(t, s), "second="+harness.PreciousValue)
	harness.SpoilPrecious(t, s, false)
	s.Restart(t, syscall.SIGKILL)
	c.AwaitPeerStatus(t, 0, "counts both keys", func(status map[string]any) bool {
		return strings.Contains(fmt.Sprint(status["member"]), ", and 1 more")
	})
	client, reader := harness.NewClient(t, s), harness.NewClient(t, learner)
	harness.PutAll(t, client, "last=1")
	harness.Until(t, "the learner has caught up", harness.Holds(func() bool {
		r, err := reader.Get(harness.Timeout(), "last", clientv3.WithSerializable())
		return err == nil && r.Count == 1
	}))
	promote := func() error { _, err := client.MemberPromote(harness.Timeout(), id); return err }
	if err := promote(); !errors.Is(err, rpctypes.ErrMemberLearnerNotReady) {
		t.Fatalf("the promotion: %v", err)
	}

	// An empty learner gets no copy of the damaged database.
	learner.Stop(t, syscall.SIGKILL)
	harness.Fine(t, os.RemoveAll(learner.Dir))
	// A restart drops the entries before the raft snapshot.
	s.Own = append(s.Own, "--snapshot-count=5", "--snapshot-catchup-entries=1")
	s.Restart(t, syscall.SIGTERM)
	s.Says(t, "saved snapshot")
	s.Restart(t, syscall.SIGTERM)
	client = harness.NewClient(t, s)
	learner.Launch(t)
	s.Says(t, "failed to send database snapshot", "checksum")

	revision := harness.PutAll(t, client, "k/precious=new", "second=new")
	harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), revision, clientv3.WithCompactPhysical()))
	c.Ready(t, 1)
	harness.Until(t, "promoting the learner", promote)
	c.Agree(t)
}
