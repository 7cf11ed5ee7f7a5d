package api

// Single requests that could pass a limit of the limits file, or take much of a member's memory.

import (
	"bytes"
	"fmt"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	epb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/protobuf/encoding/protowire"

	"etch.test/interop/harness"
)

const txnPath = "/etcdserverpb.KV/Txn"

func TestLimitsCountTheBytesOfLocksAndElections(t *testing.T) {
	t.Parallel()
	s := harness.StartLimited(t, "limits: [{prefix: a/, stored-bytes: 100KiB}]")
	const full = "bytes in the database"
	elections, locks := epb.NewElectionClient(s.Admin.ActiveConnection()), lpb.NewLockClient(s.Admin.ActiveConnection())
	campaign := func(size int) (*epb.CampaignResponse, error) {
		return elections.Campaign(harness.Timeout(), &epb.CampaignRequest{Name: []byte("a/leader"), Value: make([]byte, size)})
	}
	_, err := campaign(200_000)
	harness.Limited(t, err, full)
	_, err = locks.Lock(harness.Timeout(), &lpb.LockRequest{Name: []byte("a/" + strings.Repeat("n", 200_000))})
	harness.Limited(t, err, full)
	leader := harness.OK[*epb.CampaignResponse](t)(campaign(0)).Leader

	// A candidate counts only once while it waits.
	elected := make(chan error)
	go func() {
		_, err := campaign(40_000)
		elected <- err
	}()
	harness.Until(t, "the candidate waits", harness.Holds(func() bool {
		return harness.OK[*clientv3.GetResponse](t)(s.Admin.Get(harness.Timeout(), "a/leader/", clientv3.WithPrefix())).Count == 2
	}))
	proclaim := &epb.ProclaimRequest{Leader: leader, Value: make([]byte, 40_000)}
	harness.OK[*epb.ProclaimResponse](t)(elections.Proclaim(harness.Timeout(), proclaim))
	_, err = elections.Proclaim(harness.Timeout(), proclaim)
	harness.Limited(t, err, full)
	harness.OK[*epb.ResignResponse](t)(elections.Resign(harness.Timeout(), &epb.ResignRequest{Leader: leader}))
	harness.Fine(t, <-elected)
}

// TestLimitsSeeALockWithAMistypedField: the limits see the same keys of a request as the access log.
func TestLimitsSeeALockWithAMistypedField(t *testing.T) {
	t.Parallel()
	access := filepath.Join(t.TempDir(), "access.log")
	s := harness.StartServer(t, "etch", "--access-log="+access)
	// The field 1 comes again as a number, which the decoder skips.
	harness.Connect(t, s).Raw("/v3lockpb.Lock/Lock", []byte("\x0a\x04jobs\x08\x01"))
	s.Stop(t, syscall.SIGTERM)
	harness.HasParts(t, "the access log", strings.Join(accessLines(t, access), "\n"), "jobs/", "code=OK")
}

// nestedOperations returns a transaction that has `width` operations at each of three levels. `innermost` is the encoded
// operation of the last level.
func nestedOperations(width int, innermost []byte) []byte {
	field := func(number protowire.Number, value []byte) []byte {
		return protowire.AppendBytes(protowire.AppendTag(nil, number, protowire.BytesType), value)
	}
	var txn []byte
	for operation, level := innermost, 0; level < 3; level++ {
		txn = bytes.Repeat(append(field(2, operation), field(3, operation)...), width/2)
		operation = field(4, txn)
	}
	return txn
}

func TestLongListsGetTheAnswersOfEtcd(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	get := []byte("\x0a\x03\x0a\x01k")
	for _, body := range [][]byte{
		bytes.Repeat([]byte("\x12\x00"), 5_000), bytes.Repeat([]byte("\x0a\x00"), 5_000), nestedOperations(20, nil), nestedOperations(88, nil),
	} {
		p.Both(t, func(s *harness.Side) string { return s.Raw(txnPath, body) })
	}
	p.Both(t, func(s *harness.Side) string {
		return fmt.Sprint(strings.HasPrefix(s.Raw(txnPath, nestedOperations(20, get)), "error"))
	})
	p.Both(t, func(s *harness.Side) string {
		return s.Text("Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: make([]string, 5_000)})
	})
}

func TestLongListsTakeLittleMemory(t *testing.T) {
	t.Parallel()
	// At this log level, each request is also described in the log.
	server, client := harness.Etch(t, "--bcrypt-cost=4", "--memory-limit=128MiB", "--log-level=debug")
	s := harness.Connect(t, server)
	before := s.ProcValue(t, "status", "VmHWM") >> 10
	const tooMany = "too many operations"
	harness.HasParts(t, "operations", s.Raw(txnPath, bytes.Repeat([]byte("\x12\x00"), 1_000_000)), tooMany)
	harness.HasParts(t, "JSON", askJSON(s, "POST", "/v3/kv/txn", `{"success":[`+strings.Repeat("{},", 500_000)+"{}]}"), tooMany)
	// These 592,704 operations are within --max-txn-ops.
	nested := nestedOperations(84, nil)
	harness.HasParts(t, "nested operations", s.Raw(txnPath, nested), nearLimit)
	harness.HasParts(t, "URLs", s.Raw("/etcdserverpb.Cluster/MemberUpdate", bytes.Repeat([]byte("\x12\x00"), 1_000_000)), "URLs are invalid")
	harness.OK[*clientv3.AuthUserAddResponse](t)(client.UserAdd(harness.Timeout(), "root", "root"))
	harness.OK[*clientv3.AuthUserGrantRoleResponse](t)(client.UserGrantRole(harness.Timeout(), "root", "root"))
	harness.OK[*clientv3.AuthEnableResponse](t)(client.AuthEnable(harness.Timeout()))
	harness.HasParts(t, "nested operations without a login", s.Raw(txnPath, nested), "user name is empty")
	if grown := s.ProcValue(t, "status", "VmHWM")>>10 - before; grown > 60 {
		t.Errorf("the peak memory has grown by %d MiB", grown)
	}
}

func TestProfileNeedsRoomBelowTheMemoryLimit(t *testing.T) {
	t.Parallel()
	for limit, want := range map[string]string{"128MiB": "503 Could not enable CPU profiling: a profile needs 200 MiB", "1GiB": "200 "} {
		s := harness.StartServer(t, "etch", "--enable-pprof", "--memory-limit="+limit)
		status, body := harness.HTTPGet(t, "http://"+s.OwnEndpoint()+"/debug/pprof/profile?seconds=1")
		if got := fmt.Sprint(status, " ", body); !strings.HasPrefix(got, want) {
			t.Errorf("with a limit of %s: %.200q", limit, got)
		}
	}
}
