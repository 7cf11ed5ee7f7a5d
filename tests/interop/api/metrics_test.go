package api

// What moves in /metrics: every series that some work moves in etcd moves in
// etch, under the same name and the same labels.

import (
	"io"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etch.test/interop/harness"
)

// moved gives the series that differ between two readings: of a histogram its
// count, since how long something takes is nobody else's matter.
func moved(before, after map[string]string) []string {
	var names []string
	for name, v := range after {
		base, _, _ := strings.Cut(name, "{")
		if strings.HasSuffix(base, "_bucket") || strings.HasSuffix(base, "_sum") || before[name] == v {
			continue
		}
		names = append(names, name)
	}
	slices.Sort(names)
	return names
}

// movesElsewhere says why a series that moves in etcd need not move in etch.
func movesElsewhere(name string) bool {
	for _, prefix := range []string{
		// Go's own, and the process's.
		"go_", "process_", "os_fd_",
		// How large the file is, and when it was opened by whom.
		"etcd_mvcc_db_", "etcd_debugging_mvcc_db_total", "etcd_mvcc_hash_duration",
		// Bytes between members: there are none.
		"etcd_network_peer_",
	} {
		if strings.HasPrefix(name, prefix) {
			return true
		}
	}
	return harness.CountsWaiting(name)
}

func work(s *harness.Side, t testing.TB) {
	t.Helper()
	for _, st := range []harness.Step{
		harness.Call("put", "KV/Put", harness.Put("a", "1")), harness.Call("put", "KV/Put", harness.Put("a", "2")), harness.Call("bad", "KV/Put", harness.Put("", "2")),
		harness.Call("range", "KV/Range", harness.Rng("a", "z")), harness.Call("delete", "KV/DeleteRange", harness.Del("a", "")),
		harness.Call("txn", "KV/Txn", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("b", "1"))), nil)), harness.Call("put", "KV/Put", harness.Put("a", "3")),
		harness.Call("grant", "Lease/LeaseGrant", harness.Grant(7, 600)), keepAlive(7),
		harness.Call("revoke", "Lease/LeaseRevoke", &pb.LeaseRevokeRequest{ID: 7}),
		harness.Call("compact", "KV/Compact", &pb.CompactionRequest{Revision: 4, Physical: true}),
		harness.Call("defrag", "Maintenance/Defragment", &pb.DefragmentRequest{}),
		harness.Call("hash", "Maintenance/Hash", &pb.HashRequest{}), harness.Call("hashkv", "Maintenance/HashKV", &pb.HashKVRequest{}),
		harness.Call("status", "Maintenance/Status", &pb.StatusRequest{}), harness.Call("list", "Cluster/MemberList", &pb.MemberListRequest{}),
		harness.Call("alarms", "Maintenance/Alarm", &pb.AlarmRequest{}),
	} {
		st.Do(s)
	}
	w := s.OpenWatch()
	w.Create(harness.Wreq("a", "", 5))
	w.Want(2)
	w.Cancel()
	snap := harness.OK[pb.Maintenance_SnapshotClient](t)(pb.NewMaintenanceClient(s.Conn).Snapshot(t.Context(), &pb.SnapshotRequest{}))
	for {
		if _, err := snap.Recv(); err == io.EOF {
			break
		} else if err != nil {
			t.Fatal(err)
		}
	}
	s.Page("/health")
}

func TestMetricsThatMove(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	read := func(s *harness.Side) map[string]string { _, values := s.Families(t); return values }
	a0, b0 := read(p.A), read(p.B)
	work(p.A, t)
	work(p.B, t)
	var a, b []string
	missing := func() (names []string) {
		a, b = moved(a0, read(p.A)), moved(b0, read(p.B))
		for _, name := range a {
			if !slices.Contains(b, name) && !movesElsewhere(name) {
				names = append(names, name)
			}
		}
		return names
	}
	// Commits and some gauges follow a moment later.
	harness.HoldsWithin(harness.Patience, func() bool { return len(missing()) == 0 })
	for _, name := range missing() {
		t.Errorf("%s moves in etcd and stands still in etch", name)
	}
	if len(a) < 60 {
		t.Errorf("only %d series move in etcd", len(a))
	}
}
