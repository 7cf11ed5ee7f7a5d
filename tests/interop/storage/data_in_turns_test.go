package storage

// etcd and etch in turn on one directory.

import (
	"context"
	"fmt"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etch.test/interop/harness"
)

func TestTurns(t *testing.T) {
	t.Parallel()
	s := harness.NewServer(t, "etcd", "--snapshot-count=100", "--snapshot-catchup-entries=50")
	s.Env = []string{"ETCD_VERIFY=all"}
	var before harness.Record
	var atRest *harness.FileHash
	for turn := range 10 {
		s.Program = []string{"etcd", "etch"}[turn%2]
		who := fmt.Sprintf("turn %d, %s", turn, s.Program)
		s.Start(t)
		side := &harness.Side{Server: s, Conn: harness.Dial(t, s), Vars: map[string]int64{}}
		if turn > 0 {
			harness.TakeRecord(t, side).Same(t, before, who)
			checkAtRest(t, side, atRest, who)
		}
		harness.WriteSome(t, side, turn)
		before = harness.TakeRecord(t, side)
		if !strings.Contains(s.Log.String(), "saved snapshot") {
			t.Errorf("%s saved no raft snapshot", who)
		}
		// Ends of both kinds come for both programs.
		sig := syscall.SIGTERM
		if turn%4 >= 2 {
			sig = syscall.SIGKILL
		}
		side.Conn.Close()
		s.Stop(t, sig)
		h := harness.CheckFiles(t, s.Dir)
		atRest = &h
		if sig == syscall.SIGTERM && (h.Hash != before.Hash.Hash || h.HashRevision != before.Hash.HashRevision) {
			t.Errorf("%s: etcdutl hashkv says %+v after a clean stop, the server had said %s", who, h, harness.Text(before.Hash))
		}
		if t.Failed() {
			t.Fatalf("%s\n%s", who, s.Log.Tail())
		}
	}
	s.Program = "etcd"
	s.Start(t)
	side := &harness.Side{Server: s, Conn: harness.Dial(t, s), Vars: map[string]int64{}}
	harness.TakeRecord(t, side).Same(t, before, "etcd at the end")
}

// checkAtRest compares what etcdutl read from the file at rest with what the
// next server says of that revision. After a kill the file may be behind.
func checkAtRest(t testing.TB, s *harness.Side, h *harness.FileHash, who string) {
	t.Helper()
	r, err := pb.NewMaintenanceClient(s.Conn).HashKV(context.Background(), &pb.HashKVRequest{Revision: h.HashRevision})
	if err != nil || r.CompactRevision != h.CompactRevision {
		return
	}
	if r.Hash != h.Hash {
		t.Errorf("%s: at revision %d the file's hash was %d, the server says %d", who, h.HashRevision, h.Hash, r.Hash)
	}
}
