package cluster

// A token that is revoked while its call waits: for a member to catch up, or for a lock.

import (
	"errors"
	"fmt"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	epb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"etch.test/interop/harness"
)

// tokenFlags are the flags for each kind of token.
func tokenFlags(t testing.TB) map[string]string {
	secret, _, _ := harness.KeyFiles(t, "HS256")
	return map[string]string{"simple": "--auth-token=simple", "jwt": "--auth-token=jwt,sign-method=HS256,priv-key=" + secret}
}

// begin sends a request without waiting for the server. The result waits for the first answer, and gives "ok" or the error.
func begin(s *harness.Side, t testing.TB, token, path string, request proto.Message) func() string {
	t.Helper()
	stream := harness.OK[grpc.ClientStream](t)(s.Conn.NewStream(s.AsUser(token), &grpc.StreamDesc{ServerStreams: true}, path))
	harness.Fine(t, stream.SendMsg(request))
	return func() string {
		if err := stream.RecvMsg(&emptypb.Empty{}); err != nil {
			return harness.ErrText(err)
		}
		return "ok"
	}
}

// A linearizable read is judged by the tokens that are valid after the member has caught up.
func TestRevokedTokenOnAMemberThatIsBehind(t *testing.T) {
	t.Parallel()
	reads := []struct {
		path    string
		request proto.Message
	}{
		{harness.Services + "KV/Range", harness.Rng("e/1", "")},
		{harness.Services + "KV/Txn", harness.Txn(nil, []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: harness.Rng("e/1", "")}}}, nil)},
		{harness.Services + "KV/RangeStream", harness.Rng("e/1", "")},
		{"/v3electionpb.Election/Leader", &epb.LeaderRequest{Name: []byte("e")}},
		{harness.Services + "Cluster/MemberList", &pb.MemberListRequest{Linearizable: true}},
	}
	for kind, flag := range tokenFlags(t) {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			c := harness.RunCluster(t, []string{"etch", "etch", "etcd"}, flag, "--bcrypt-cost=4", "--unsafe-no-fsync", "--election-timeout=5000")
			c.Lead(t, 0)
			leader := c.SideOf(t, 0)
			leader.EnableAuth(t)
			// Each change of users ends root's signed token as well.
			root := func() string { return leader.Login(t, "root", "root") }
			for _, revoke := range []string{"UserChangePassword", "UserDelete"} {
				var answers [3]string
				for member := 1; member <= 2; member++ {
					behind, user := c.SideOf(t, member), fmt.Sprint(revoke, member)
					leader.AddUser(t, root(), user, [][]harness.Perm{{{Kind: harness.ReadPerm, Key: "e/", End: "e0"}}})
					token := leader.Login(t, user, user)
					behind.Must(t, token, "KV/Range", harness.Rng("e/1", ""))

					behind.Pause(t)
					// These keep the member behind for a moment when it goes on.
					for admin, i := root(), 0; i < 3; i++ {
						leader.Must(t, admin, "KV/Put", harness.Put("ballast", strings.Repeat("x", 1<<20)))
					}
					var change proto.Message = &pb.AuthUserChangePasswordRequest{Name: user, Password: "new"}
					if revoke == "UserDelete" {
						change = &pb.AuthUserDeleteRequest{Name: user}
					}
					leader.Must(t, root(), "Auth/"+revoke, change)
					var pending []func() string
					for _, read := range reads {
						pending = append(pending, begin(behind, t, token, read.path, read.request))
					}
					leader.Must(t, root(), "KV/Put", harness.Put("e/1", "secret"))
					harness.Fine(t, behind.Cmd.Process.Signal(syscall.SIGCONT))

					for i, read := range reads {
						got := pending[i]()
						if strings.Contains(got, "leader changed") || strings.Contains(got, "timed out") {
							got = begin(behind, t, token, read.path, read.request)()
						}
						// In etcd, a signed token is enough for what any user may do until it expires.
						isStricter := kind == "jwt" && strings.HasSuffix(read.path, "MemberList")
						if got == "ok" && !(isStricter && behind.Program == "etcd") {
							t.Errorf("%s answers %s after %s", behind.Program, read.path, revoke)
						}
						if !isStricter {
							answers[member] += fmt.Sprintln(read.path, got)
						}
					}
				}
				if answers[1] != answers[2] {
					t.Errorf("after %s\n--- etcd\n%s--- etch\n%s", revoke, answers[2], answers[1])
				}
			}
		})
	}
}

// lockDuring has ann wait for a lock that root releases after a change of users, and gives her answer.
func lockDuring(s *harness.Side, t testing.TB, name, method string, change proto.Message) string {
	t.Helper()
	root := func() string { return s.Login(t, "root", "root") }
	watchers := func(isWanted bool) {
		harness.Until(t, "the number of watchers changes", func() error {
			if _, values := s.Families(t); (values["etcd_debugging_mvcc_watcher_total"] != "0") != isWanted {
				return errors.New("it has not")
			}
			return nil
		})
	}
	watchers(false)
	locks, request := lpb.NewLockClient(s.Conn), &lpb.LockRequest{Name: []byte(name)}
	held := harness.OK[*lpb.LockResponse](t)(locks.Lock(s.AsUser(root()), request))
	answer := begin(s, t, s.Login(t, "ann", "ann"), "/v3lockpb.Lock/Lock", request)
	watchers(true)
	s.Must(t, root(), method, change)
	harness.OK[*lpb.UnlockResponse](t)(locks.Unlock(s.AsUser(root()), &lpb.UnlockRequest{Key: held.Key}))
	return answer()
}

func TestRevokedTokenGetsNoLock(t *testing.T) {
	t.Parallel()
	for kind, flag := range tokenFlags(t) {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			p := harness.NewPair(t, flag, "--bcrypt-cost=4", "--unsafe-no-fsync")
			var answers []string
			for _, s := range []*harness.Side{p.A, p.B} {
				s.AddUser(t, s.EnableAuth(t), "ann", [][]harness.Perm{{{Kind: harness.BothPerm, Key: "l/", End: "l0"}}})
				// etcd ends the wait of a signed token at any change of users.
				if s == p.B || kind == "simple" {
					if got := lockDuring(s, t, "l/kept", "Auth/RoleAdd", &pb.AuthRoleAddRequest{Name: "other"}); got != "ok" {
						t.Errorf("%s, after a change that is not about the user: %s", s.Program, got)
					}
				}
				change := &pb.AuthUserChangePasswordRequest{Name: "ann", Password: "new"}
				answers = append(answers, lockDuring(s, t, "l/lost", "Auth/UserChangePassword", change))
			}
			if answers[1] == "ok" || answers[0] != answers[1] {
				t.Fatalf("after a new password etcd says %s, and etch %s", answers[0], answers[1])
			}
			// Her key does not block the queue until its lease ends.
			root := p.B.AsUser(p.B.Login(t, "root", "root"))
			harness.OK[*lpb.LockResponse](t)(lpb.NewLockClient(p.B.Conn).Lock(root, &lpb.LockRequest{Name: []byte("l/lost")}))
		})
	}
}
