package harness

// Records of all that a server holds, which are compared after another program has taken its directory.

import (
	"encoding/json"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Record is what a server said of its store before it ended.
type Record struct {
	Hash    *pb.HashKVResponse
	all     string
	leases  []int64
	History string
}

func TakeRecord(t testing.TB, s *Side) Record {
	t.Helper()
	ctx := Timeout()
	hash, err := pb.NewMaintenanceClient(s.Conn).HashKV(ctx, &pb.HashKVRequest{})
	if err != nil {
		t.Fatalf("%s: %v\n%s", s.Program, err, s.Log.Tail())
	}
	kvs, err := pb.NewKVClient(s.Conn).Range(ctx, Rng("\x00", "\x00"))
	if err != nil {
		t.Fatal(err)
	}
	leases, err := pb.NewLeaseClient(s.Conn).LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
	if err != nil {
		t.Fatal(err)
	}
	r := Record{Hash: hash}
	// The term grows with every start; all else stays.
	hash.Header.RaftTerm, kvs.Header.RaftTerm = 0, 0
	r.all = Text(kvs)
	for _, l := range leases.Leases {
		r.leases = append(r.leases, l.ID)
	}
	slices.Sort(r.leases)
	for _, id := range r.leases {
		// How much time is left starts anew with the server.
		_, keys, _ := strings.Cut(TimeToLive(id, true).Do(s), `"grantedTTL"`)
		r.all += fmt.Sprintf("\nlease %d %s", id, keys)
	}
	w := s.OpenWatch()
	defer w.Cancel()
	w.Create(Wreq("\x00", "\x00", hash.CompactRevision+1, Prev))
	w.Want(1)
	w.Out.Reset()
	w.Drain()
	r.History = w.Out.String()
	return r
}

func (r Record) Same(t testing.TB, before Record, who string) {
	t.Helper()
	if before.Hash.HashRevision == 0 {
		// etcd 3.5 does not say it
		r.Hash.HashRevision = 0
	}
	if a, b := Text(before.Hash), Text(r.Hash); a != b {
		t.Errorf("%s has another hash\nbefore %s\nnow    %s", who, a, b)
	}
	if r.all != before.all {
		t.Errorf("%s has other keys\nbefore %s\nnow    %s", who, Clip(before.all, r.all), Clip(r.all, before.all))
	}
	if !slices.Equal(r.leases, before.leases) {
		t.Errorf("%s has other leases: %v, before %v", who, r.leases, before.leases)
	}
	if r.History != before.History {
		t.Errorf("%s has another history\nbefore %s\nnow    %s", who, Clip(before.History, r.History), Clip(r.History, before.History))
	}
}

// WriteSome is one turn's work: enough entries for several raft snapshots.
func WriteSome(t testing.TB, s *Side, turn int) {
	t.Helper()
	check := func(_ any, err error) {
		if err != nil {
			t.Errorf("%s: %v", s.Program, err)
		}
	}
	base := int64(1000 + turn*100)
	for i := range int64(4) {
		check(s.Call("Lease/LeaseGrant", Grant(base+i, 100_000)))
	}
	var wg sync.WaitGroup
	for c := range 6 {
		wg.Go(func() {
			for i := range 60 {
				r := Put(fmt.Sprintf("k%d-%02d", c, (i+turn*7)%30), fmt.Sprintf("turn %d of %s: %s", turn, s.Program, strings.Repeat("x", i*i%900)))
				if i%5 == 0 {
					r.Lease = base + int64(i%4)
				}
				check(s.Call("KV/Put", r))
				if i%11 == 0 {
					check(s.Call("KV/DeleteRange", Del(fmt.Sprintf("k%d-%02d", c, (i+5)%30), fmt.Sprintf("k%d-%02d", c, (i+9)%30))))
				}
				if i%13 == 0 {
					check(s.Call("KV/Txn", Txn(nil, Ops(OpPut(Put(fmt.Sprintf("t%d-%d", c, i), "a")), OpPut(Put(fmt.Sprintf("u%d-%d", c, i), "b")), OpDel(Del(fmt.Sprintf("t%d-%d", c, i-13), ""))), nil)))
				}
			}
		})
	}
	wg.Wait()
	check(s.Call("Lease/LeaseRevoke", &pb.LeaseRevokeRequest{ID: base + 1}))
	if turn%2 == 1 {
		m, err := s.Call("KV/Range", Rng("x", ""))
		check(m, err)
		if err == nil {
			check(s.Call("KV/Compact", CompactTo(m.(*pb.RangeResponse).Header.Revision-50)))
		}
	}
	if turn%4 == 3 {
		check(s.Call("Maintenance/Defragment", &pb.DefragmentRequest{}))
	}
	check(s.Call("KV/Put", Put("last", fmt.Sprint(turn))))
}

// FileHash is what `etcdutl hashkv` prints.
type FileHash struct {
	Hash            uint32 `json:"hash"`
	HashRevision    int64  `json:"hashRevision"`
	CompactRevision int64  `json:"compactRevision"`
}

// CheckFiles lets bbolt and etcdutl look at the files of a server at rest.
func CheckFiles(t testing.TB, dir string) FileHash {
	t.Helper()
	db := filepath.Join(dir, "member", "snap", "db")
	if out, err := exec.Command(Programs["bbolt"], "check", db).CombinedOutput(); err != nil || !strings.Contains(string(out), "OK") {
		t.Fatalf("bbolt check: %v\n%s", err, out)
	}
	out, err := exec.Command(Programs["etcdutl"], "hashkv", db, "-w", "json").Output()
	if err != nil {
		t.Fatalf("etcdutl hashkv: %v\n%s", err, out)
	}
	var h FileHash
	if err := json.Unmarshal(out, &h); err != nil {
		t.Fatalf("etcdutl hashkv: %v\n%s", err, out)
	}
	return h
}
