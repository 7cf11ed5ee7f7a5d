package api

// The table: Maintenance, Cluster and Auth as a cluster of one answers them.

import (
	"fmt"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"etch.test/interop/harness"
)

func TestTableMaintenance(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	status := harness.Call("status", "Maintenance/Status", &pb.StatusRequest{})
	snapshot := harness.Step{Name: "Maintenance/Snapshot", Do: func(s *harness.Side) string {
		data, problem := s.Snapshot()
		return fmt.Sprint(problem, len(data) > 4096)
	}}
	hash := func(rev int64) harness.Step {
		return harness.Call(fmt.Sprint(rev), "Maintenance/HashKV", &pb.HashKVRequest{Revision: rev})
	}
	alarm := func(name string, r *pb.AlarmRequest) harness.Step { return harness.Call(name, "Maintenance/Alarm", r) }
	down := func(a pb.DowngradeRequest_DowngradeAction, v string) harness.Step {
		return harness.Call(fmt.Sprintf("%d-%q", a, v), "Maintenance/Downgrade", &pb.DowngradeRequest{Action: a, Version: v})
	}
	steps := []harness.Step{status, snapshot, hash(0), hash(1), hash(2), hash(-1)}
	steps = append(steps, seedKV()...)
	for rev := int64(-1); rev < 32; rev++ {
		steps = append(steps, hash(rev))
	}
	steps = append(steps, status, snapshot,
		harness.Call("hash", "Maintenance/Hash", &pb.HashRequest{}),
		harness.Call("14", "KV/Compact", harness.CompactTo(14)))
	for _, rev := range []int64{0, 1, 13, 14, 15, 20, 27, 28, 1 << 60} {
		steps = append(steps, hash(rev))
	}
	steps = append(steps,
		harness.Call("defragment", "Maintenance/Defragment", &pb.DefragmentRequest{}), status, hash(0), snapshot,
		harness.Call("move-0", "Maintenance/MoveLeader", &pb.MoveLeaderRequest{}),
		harness.Call("move-unknown", "Maintenance/MoveLeader", &pb.MoveLeaderRequest{TargetID: 12345}),
		harness.Step{Name: "Maintenance/MoveLeader/self", Do: func(s *harness.Side) string {
			m, err := s.Call("Maintenance/Status", &pb.StatusRequest{})
			if err != nil {
				return harness.ErrText(err)
			}
			return s.Text("Maintenance/MoveLeader", &pb.MoveLeaderRequest{TargetID: m.(*pb.StatusResponse).Leader})
		}},
		alarm("get", &pb.AlarmRequest{}),
		alarm("get-nospace", &pb.AlarmRequest{Alarm: pb.AlarmType_NOSPACE}),
		alarm("get-member", &pb.AlarmRequest{MemberID: 5}),
		alarm("off-nothing", &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, Alarm: pb.AlarmType_NOSPACE, MemberID: 5}),
		alarm("on-none", &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 7}),
		alarm("get", &pb.AlarmRequest{}),
		alarm("off-none", &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: 7}),
		down(0, ""), down(0, "3.6"), down(0, "3.6.0"), down(0, "3.7"), down(0, "3.5"), down(0, "4.0"), down(0, "abc"), down(0, "3"),
		down(0, "3.6.5"), down(0, "v3.6"), down(0, "-1.0"), down(1, "3.5"), down(1, "nonsense"), down(1, ""), down(2, ""), down(2, "3.6"), down(9, "3.6"),
		status)
	harness.RunSteps(t, p, steps)
}

// everyWrite is one request of each kind that an alarm may refuse.
func everyWrite() []harness.Step {
	bad := harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("q", "1"))), nil)
	return []harness.Step{
		harness.Call("put", "KV/Put", harness.Put("q", "1")),
		harness.Call("put-no-key", "KV/Put", harness.Put("", "1")),
		harness.Call("txn-put", "KV/Txn", bad),
		harness.Call("txn-nested-put", "KV/Txn", harness.Txn(nil, harness.Ops(harness.OpTxn(bad)), nil)),
		harness.Call("txn-else-put", "KV/Txn", harness.Txn(nil, nil, harness.Ops(harness.OpPut(harness.Put("q", "1"))))),
		harness.Call("txn-range", "KV/Txn", harness.Txn(nil, harness.Ops(harness.OpRange(harness.Rng("q", ""))), nil)),
		harness.Call("txn-delete", "KV/Txn", harness.Txn(nil, harness.Ops(harness.OpDel(harness.Del("q", ""))), nil)),
		harness.Call("delete", "KV/DeleteRange", harness.Del("q", "")),
		harness.Call("range", "KV/Range", harness.Rng("\x00", "\x00")),
		harness.Call("serializable", "KV/Range", &pb.RangeRequest{Key: []byte("a"), Serializable: true}),
		harness.Step{Name: "KV/RangeStream", Do: func(s *harness.Side) string { return stream(s, harness.Rng("a", "")) }},
		harness.Call("grant", "Lease/LeaseGrant", harness.Grant(70, 600)),
		harness.TimeToLive(7, true), keepAlive(7),
		harness.Call("leases", "Lease/LeaseLeases", &pb.LeaseLeasesRequest{}),
		harness.Call("revoke", "Lease/LeaseRevoke", &pb.LeaseRevokeRequest{ID: 70}),
		harness.Call("compact", "KV/Compact", harness.CompactTo(5)),
		harness.Call("status", "Maintenance/Status", &pb.StatusRequest{}),
		harness.Call("members", "Cluster/MemberList", &pb.MemberListRequest{Linearizable: true}),
		harness.Call("hash", "Maintenance/HashKV", &pb.HashKVRequest{}),
		harness.Call("alarms", "Maintenance/Alarm", &pb.AlarmRequest{}),
		harness.WatchOnce("watch", harness.Wreq("a", "", 0), 1),
	}
}

func TestTableAlarms(t *testing.T) {
	t.Parallel()
	for _, kind := range []pb.AlarmType{pb.AlarmType_NOSPACE, pb.AlarmType_CORRUPT} {
		t.Run(kind.String(), func(t *testing.T) {
			t.Parallel()
			p := harness.NewPair(t)
			set := func(action pb.AlarmRequest_AlarmAction) harness.Step {
				return harness.Step{Name: "Maintenance/Alarm/" + action.String(), Do: func(s *harness.Side) string {
					m, err := s.Call("Maintenance/Status", &pb.StatusRequest{})
					if err != nil {
						return harness.ErrText(err)
					}
					id := m.(*pb.StatusResponse).Header.MemberId
					return s.Text("Maintenance/Alarm", &pb.AlarmRequest{Action: action, Alarm: kind, MemberID: id})
				}}
			}
			steps := append(seedKV(), set(pb.AlarmRequest_ACTIVATE), set(pb.AlarmRequest_ACTIVATE))
			steps = append(steps, everyWrite()...)
			steps = append(steps, set(pb.AlarmRequest_DEACTIVATE), set(pb.AlarmRequest_DEACTIVATE))
			steps = append(steps, everyWrite()...)
			harness.RunSteps(t, p, steps)
		})
	}
}

// TestTableQuota fills a small store until it is full. How many puts fit may
// differ, what happens then may not.
func TestTableQuota(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t, "--quota-backend-bytes=1048576")
	steps := []harness.Step{
		harness.Call("grant", "Lease/LeaseGrant", harness.Grant(7, 600)),
		{Name: "fill", Do: func(s *harness.Side) string {
			for i := range 200 {
				if _, err := s.Call("KV/Put", harness.Put(fmt.Sprintf("fill%d", i), strings.Repeat("x", 50_000))); err != nil {
					return fmt.Sprintf("%v %s", i > 5, harness.ErrText(err))
				}
			}
			return "never full"
		}},
		{Name: "alarms", Do: func(s *harness.Side) string {
			m, err := s.Call("Maintenance/Alarm", &pb.AlarmRequest{})
			return fmt.Sprint(m.(*pb.AlarmResponse).Alarms, err)
		}},
		harness.Call("small", "KV/Put", harness.Put("a", "b")),
		harness.Call("grant", "Lease/LeaseGrant", harness.Grant(70, 600)),
		{Name: "status", Do: func(s *harness.Side) string {
			m, err := s.Call("Maintenance/Status", &pb.StatusRequest{})
			if err != nil {
				return harness.ErrText(err)
			}
			harness.Mask(m)
			return fmt.Sprint(m.(*pb.StatusResponse).Errors, m.(*pb.StatusResponse).DbSizeQuota)
		}},
		{Name: "delete", Do: func(s *harness.Side) string {
			_, err := s.Call("KV/DeleteRange", harness.Del("fill", "film"))
			return fmt.Sprint(err)
		}},
		{Name: "compact", Do: func(s *harness.Side) string {
			m, err := s.Call("KV/Range", harness.Rng("a", ""))
			if err != nil {
				return harness.ErrText(err)
			}
			_, err = s.Call("KV/Compact", harness.CompactTo(m.(*pb.RangeResponse).Header.Revision))
			return fmt.Sprint(err)
		}},
		{Name: "defragment", Do: func(s *harness.Side) string {
			_, err := s.Call("Maintenance/Defragment", &pb.DefragmentRequest{})
			return fmt.Sprint(err)
		}},
		{Name: "still-full", Do: func(s *harness.Side) string {
			_, err := s.Call("KV/Put", harness.Put("a", "b"))
			return fmt.Sprint(err)
		}},
		{Name: "disarm", Do: func(s *harness.Side) string {
			self, _ := s.IDs()
			_, err := s.Call("Maintenance/Alarm", &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, Alarm: pb.AlarmType_NOSPACE, MemberID: self})
			_, again := s.Call("KV/Put", harness.Put("a", "b"))
			return fmt.Sprint(err, again)
		}},
	}
	harness.RunSteps(t, p, steps)
}

// TestNoQuota: where there is none, tools and alerts must not take it for one that is used up.
func TestNoQuota(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t, "--quota-backend-bytes=-1")
	p.Both(t, func(s *harness.Side) string {
		r, err := s.Call("Maintenance/Status", &pb.StatusRequest{})
		harness.Fine(t, err)
		_, values := s.Families(t)
		return fmt.Sprint(r.(*pb.StatusResponse).DbSizeQuota, " ", values["etcd_server_quota_backend_bytes"])
	})
}

func TestTableCluster(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	list := harness.Call("list", "Cluster/MemberList", &pb.MemberListRequest{})
	// self is the id of the only member.
	self := func(s *harness.Side) uint64 {
		m, err := s.Call("Cluster/MemberList", &pb.MemberListRequest{})
		if err != nil {
			return 0
		}
		return m.(*pb.MemberListResponse).Members[0].ID
	}
	steps := []harness.Step{list, harness.Call("linearizable", "Cluster/MemberList", &pb.MemberListRequest{Linearizable: true})}
	for _, urls := range [][]string{
		nil, {}, {""}, {"nonsense"}, {"127.0.0.1:2381"}, {"http://127.0.0.1"}, {"mailto:a@b.c"}, {"http://127.0.0.1:2381/path"},
		{"ftp://127.0.0.1:2381"}, {"http://"}, {"http://127.0.0.1:2381", "x"}, {harness.PeerURL}, {" " + harness.PeerURL},
		{"http://127.0.0.1:9", harness.PeerURL}, {"://"}, {"http://[::1"}, {"HTTP://127.0.0.1"},
	} {
		for _, learner := range []bool{false, true} {
			steps = append(steps, harness.Call(fmt.Sprintf("%q-%v", urls, learner), "Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: urls, IsLearner: learner}))
		}
		steps = append(steps, harness.Call(fmt.Sprintf("unknown-%q", urls), "Cluster/MemberUpdate", &pb.MemberUpdateRequest{ID: 99, PeerURLs: urls}))
	}
	onSelf := func(rpc string, req func(id uint64) proto.Message) harness.Step {
		return harness.Step{Name: rpc + "/self", Do: func(s *harness.Side) string { return s.Text(rpc, req(self(s))) }}
	}
	steps = append(steps, list,
		harness.Call("unknown", "Cluster/MemberRemove", &pb.MemberRemoveRequest{ID: 99}),
		harness.Call("zero", "Cluster/MemberRemove", &pb.MemberRemoveRequest{}),
		harness.Call("unknown", "Cluster/MemberPromote", &pb.MemberPromoteRequest{ID: 99}),
		harness.Call("zero", "Cluster/MemberPromote", &pb.MemberPromoteRequest{}),
		onSelf("Cluster/MemberPromote", func(id uint64) proto.Message { return &pb.MemberPromoteRequest{ID: id} }),
		onSelf("Cluster/MemberUpdate", func(id uint64) proto.Message {
			return &pb.MemberUpdateRequest{ID: id, PeerURLs: []string{"http://127.0.0.1:2399", "http://127.0.0.1:2398"}}
		}), list,
		onSelf("Cluster/MemberUpdate", func(id uint64) proto.Message {
			return &pb.MemberUpdateRequest{ID: id, PeerURLs: []string{harness.PeerURL}}
		}), list,
		onSelf("Cluster/MemberUpdate", func(id uint64) proto.Message { return &pb.MemberUpdateRequest{ID: id} }),
		list, harness.Call("works", "KV/Put", harness.Put("a", "b")))
	harness.RunSteps(t, p, steps)
}

// TestTableAuth asks what can be asked of Auth while it is off and has no users.
func TestTableAuth(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	harness.RunSteps(t, p, []harness.Step{
		harness.Call("status", "Auth/AuthStatus", &pb.AuthStatusRequest{}),
		harness.Call("after-put", "KV/Put", harness.Put("a", "b")),
		harness.Call("status", "Auth/AuthStatus", &pb.AuthStatusRequest{}),
	})
}

// TestNoSpaceClearsItself: with a larger quota, a member disarms the alarm that its quota has raised, but not one that a
// client has raised too (etcd issue 20753).
func TestNoSpaceClearsItself(t *testing.T) {
	t.Parallel()
	var servers [2]*harness.Server
	for i := range servers {
		s := harness.StartServer(t, "etch", "--quota-backend-bytes=500000")
		side := harness.Connect(t, s)
		harness.Until(t, "the quota is reached", harness.Holds(func() bool {
			_, err := side.Call("KV/Put", harness.Put("big", strings.Repeat("x", 100_000)))
			return err != nil && strings.Contains(err.Error(), "space exceeded")
		}))
		if i == 0 {
			harness.Raise(t, side)
		}
		s.Args = nil
		s.Restart(t, syscall.SIGTERM)
		servers[i] = s
	}
	// The server with the client's alarm has had room for longer.
	servers[1].Says(t, "disarmed the alarm", "NOSPACE")
	harness.Answer(t, harness.Connect(t, servers[1]), "KV/Put", harness.Put("a", "b"))
	if _, err := harness.Connect(t, servers[0]).Call("KV/Put", harness.Put("a", "b")); err == nil {
		t.Error("the client's alarm was disarmed")
	}
}

// A restore gives the members new IDs, so the alarm in the snapshot names a member that no longer exists.
func TestNoSpaceClearsItselfAfterARestore(t *testing.T) {
	t.Parallel()
	full := harness.StartServer(t, "etch", "--quota-backend-bytes=500000")
	side := harness.Connect(t, full)
	harness.Until(t, "the quota is reached", harness.Holds(func() bool {
		_, err := side.Call("KV/Put", harness.Put("big", strings.Repeat("x", 100_000)))
		return err != nil && strings.Contains(err.Error(), "space exceeded")
	}))
	backup := filepath.Join(t.TempDir(), "s.db")
	harness.SaveSnapshot(t, full, backup)
	c := harness.RestoredCluster(t, []string{"etch"}, backup)
	c.Start(t)
	c.Members[0].Says(t, "disarmed the alarm of a removed member")
	harness.Answer(t, harness.Connect(t, c.Members[0]), "KV/Put", harness.Put("a", "b"))
}
