package storage

// Data of older etcds: what 3.5 and 3.6 wrote, served by etch in place and out
// of a snapshot.

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"etch.test/interop/harness"
)

// TestOldReleases: each old etcd is of the release that the tests take it for. Run alone, it builds them in advance.
func TestOldReleases(t *testing.T) {
	for _, version := range harness.PlusNightly([]string{"3.4", "3.5", "3.6"}, "3.5.19") {
		t.Run(version, func(t *testing.T) {
			out := string(harness.OK[[]byte](t)(exec.Command(harness.Programs[harness.OldEtcd(t, version)], "--version").Output()))
			if !strings.Contains(out, "etcd Version: "+version) {
				t.Error(out)
			}
		})
	}
}

// writeAll is WriteSome with all else that a directory may hold: users, big
// values, a learner that never came, an alarm.
func writeAll(t testing.TB, s *harness.Side) {
	t.Helper()
	harness.WriteSome(t, s, 1)
	harness.WriteSome(t, s, 2)
	for _, call := range []struct {
		method string
		ask    proto.Message
	}{
		{"Auth/UserAdd", &pb.AuthUserAddRequest{Name: "root", Password: "pw"}},
		{"Auth/UserAdd", &pb.AuthUserAddRequest{Name: "u", Password: "pw2"}},
		{"Auth/RoleAdd", &pb.AuthRoleAddRequest{Name: "r"}},
		{"Auth/UserGrantRole", &pb.AuthUserGrantRoleRequest{User: "u", Role: "r"}},
	} {
		harness.Answer(t, s, call.method, call.ask)
	}
	for i := range 5 {
		harness.Answer(t, s, "KV/Put", harness.Put(fmt.Sprint("big", i), strings.Repeat(fmt.Sprint(i), 1_000_000)))
	}
	harness.Answer(t, s, "Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{harness.StrangerURL}, IsLearner: true})
}

// around is what a server says of all but its keys.
func around(t testing.TB, s *harness.Side) string {
	t.Helper()
	out := ""
	for _, call := range []struct {
		method string
		ask    proto.Message
	}{
		{"Auth/UserList", &pb.AuthUserListRequest{}}, {"Auth/UserGet", &pb.AuthUserGetRequest{Name: "u"}}, {"Auth/RoleList", &pb.AuthRoleListRequest{}},
		{"Cluster/MemberList", &pb.MemberListRequest{Linearizable: true}}, {"Maintenance/Alarm", &pb.AlarmRequest{Action: pb.AlarmRequest_GET}},
	} {
		out += call.method + " " + s.Text(call.method, call.ask) + "\n"
	}
	return harness.RaftTerm.ReplaceAllString(out, "")
}

func TestOldInPlace(t *testing.T) {
	t.Parallel()
	for _, version := range harness.PlusNightly([]string{"3.5"}, "3.6") {
		for _, sig := range []syscall.Signal{syscall.SIGTERM, syscall.SIGKILL} {
			t.Run(fmt.Sprint("etcd ", version, ", ", sig), func(t *testing.T) {
				t.Parallel()
				s := harness.NewServer(t, harness.OldEtcd(t, version), harness.ManySnapshots...)
				s.Start(t)
				side := harness.Connect(t, s)
				writeAll(t, side)
				harness.Raise(t, side)
				before, rest := harness.TakeRecord(t, side), around(t, side)
				segments := len(harness.OK[[]string](t)(filepath.Glob(filepath.Join(s.Dir, "member", "snap", "*.snap"))))
				if segments < 2 {
					t.Errorf("%d raft snapshots are not several", segments)
				}
				s.Stop(t, sig)
				s.Program = "etch"
				s.Start(t)
				side = harness.Connect(t, s)
				harness.TakeRecord(t, side).Same(t, before, "etch")
				if now := around(t, side); now != rest {
					t.Errorf("before\n%snow\n%s", rest, now)
				}
				member, _ := side.IDs()
				harness.Answer(t, side, "Maintenance/Alarm", &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: member, Alarm: pb.AlarmType_NOSPACE})
				harness.Answer(t, side, "KV/Put", harness.Put("by", "etch"))
				s.Restart(t, syscall.SIGKILL)
				s.Stop(t, syscall.SIGTERM)
				harness.Whole(t, harness.AsEtcdutl(t), s.Dir)
			})
		}
	}
}

// TestBackToOld lets etch write a directory and lower its version, and etcd 3.6
// start on it; then etch comes back, and the version rises again.
func TestBackToOld(t *testing.T) {
	t.Parallel()
	for _, sig := range []syscall.Signal{syscall.SIGTERM, syscall.SIGKILL} {
		t.Run(fmt.Sprint(sig), func(t *testing.T) {
			t.Parallel()
			s := harness.NewServer(t, "etch", "--snapshot-count=100")
			s.Start(t)
			side := harness.Connect(t, s)
			writeAll(t, side)
			// Nobody knows what the version of a member is that never started.
			for _, m := range harness.ListOf(t, side) {
				if m.Name == "" {
					harness.Answer(t, side, "Cluster/MemberRemove", &pb.MemberRemoveRequest{ID: m.ID})
				}
			}
			harness.Answer(t, side, "Maintenance/Downgrade", &pb.DowngradeRequest{Action: pb.DowngradeRequest_ENABLE, Version: "3.6"})
			harness.AwaitStatus(t, side, func(s *pb.StatusResponse) bool { return s.StorageVersion == "3.6.0" })
			before, rest := harness.TakeRecord(t, side), around(t, side)
			s.Stop(t, sig)
			tool := harness.AsEtcdutl(t)
			s.Program = harness.OldEtcd(t, "3.6")
			s.Start(t)
			side = harness.Connect(t, s)
			harness.TakeRecord(t, side).Same(t, before, "etcd 3.6")
			if now := around(t, side); now != rest {
				t.Errorf("before\n%snow\n%s", rest, now)
			}
			harness.Answer(t, side, "KV/Put", harness.Put("by", "etcd 3.6"))
			// The downgrade ends once all are of the lower version.
			harness.AwaitStatus(t, side, func(s *pb.StatusResponse) bool { return !s.DowngradeInfo.GetEnabled() })
			s.Stop(t, syscall.SIGTERM)
			s.Program = "etch"
			s.Start(t)
			harness.AwaitStatus(t, harness.Connect(t, s), func(s *pb.StatusResponse) bool { return s.StorageVersion == "3.7.0" })
			s.Stop(t, syscall.SIGTERM)
			harness.Whole(t, tool, s.Dir)
		})
	}
}

// TestOldSnapshots: an old etcd's snapshot is restored by our tool, and etch
// serves it.
func TestOldSnapshots(t *testing.T) {
	t.Parallel()
	for _, version := range harness.PlusNightly([]string{"3.6"}, "3.5") {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			path := filepath.Join(t.TempDir(), "s.db")
			want := harness.SnapshotOf(t, harness.StartServer(t, harness.OldEtcd(t, version)), path)
			s := harness.NewServer(t, "etch")
			out := harness.Utl(harness.AsEtcdutl(t), ".", "snapshot", "restore", path, "--data-dir", s.Dir,
				"--initial-cluster=default="+harness.PeerURL, "--initial-advertise-peer-urls="+harness.PeerURL)
			if !strings.HasSuffix(out, "exit status 0") {
				t.Fatal(out)
			}
			s.Start(t)
			harness.TakeRecord(t, harness.Connect(t, s)).Same(t, want, "etch")
			s.Stop(t, syscall.SIGTERM)
			harness.Whole(t, harness.AsEtcdutl(t), s.Dir)
		})
	}
}
