package interop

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
)

// tokenFlags are the flags for each kind of token.
func tokenFlags(t testing.TB) map[string]string {
	secret, _, _ := keyFiles(t, "HS256")
	return map[string]string{"simple": "--auth-token=simple", "jwt": "--auth-token=jwt,sign-method=HS256,priv-key=" + secret}
}

// begin sends a request without waiting for the server. The result waits for the first answer, and gives "ok" or the error.
func (s *Side) begin(t testing.TB, token, path string, request proto.Message) func() string {
	t.Helper()
	stream := ok[grpc.ClientStream](t)(s.Conn.NewStream(s.asUser(token), &grpc.StreamDesc{ServerStreams: true}, path))
	fine(t, stream.SendMsg(request))
	return func() string {
		if err := stream.RecvMsg(&emptypb.Empty{}); err != nil {
			return errText(err)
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
		{services + "KV/Range", rng("e/1", "")},
		{services + "KV/Txn", txn(nil, []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: rng("e/1", "")}}}, nil)},
		{services + "KV/RangeStream", rng("e/1", "")},
		{"/v3electionpb.Election/Leader", &epb.LeaderRequest{Name: []byte("e")}},
		{services + "Cluster/MemberList", &pb.MemberListRequest{Linearizable: true}},
	}
	for kind, flag := range tokenFlags(t) {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			c := runCluster(t, []string{"etch", "etch", "etcd"}, flag, "--bcrypt-cost=4", "--unsafe-no-fsync", "--election-timeout=5000")
			c.lead(t, 0)
			leader := c.sideOf(t, 0)
			leader.enableAuth(t)
			// Each change of users ends root's signed token as well.
			root := func() string { return leader.login(t, "root", "root") }
			for _, revoke := range []string{"UserChangePassword", "UserDelete"} {
				var answers [3]string
				for member := 1; member <= 2; member++ {
					behind, user := c.sideOf(t, member), fmt.Sprint(revoke, member)
					leader.addUser(t, root(), user, [][]perm{{{readPerm, "e/", "e0"}}})
					token := leader.login(t, user, user)
					behind.must(t, token, "KV/Range", rng("e/1", ""))

					behind.Pause(t)
					// These keep the member behind for a moment when it goes on.
					for admin, i := root(), 0; i < 3; i++ {
						leader.must(t, admin, "KV/Put", put("ballast", strings.Repeat("x", 1<<20)))
					}
					var change proto.Message = &pb.AuthUserChangePasswordRequest{Name: user, Password: "new"}
					if revoke == "UserDelete" {
						change = &pb.AuthUserDeleteRequest{Name: user}
					}
					leader.must(t, root(), "Auth/"+revoke, change)
					var pending []func() string
					for _, read := range reads {
						pending = append(pending, behind.begin(t, token, read.path, read.request))
					}
					leader.must(t, root(), "KV/Put", put("e/1", "secret"))
					fine(t, behind.cmd.Process.Signal(syscall.SIGCONT))

					for i, read := range reads {
						got := pending[i]()
						if strings.Contains(got, "leader changed") || strings.Contains(got, "timed out") {
							got = behind.begin(t, token, read.path, read.request)()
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
func (s *Side) lockDuring(t testing.TB, name, method string, change proto.Message) string {
	t.Helper()
	root := func() string { return s.login(t, "root", "root") }
	watchers := func(isWanted bool) {
		until(t, "the number of watchers changes", func() error {
			if _, values := s.families(t); (values["etcd_debugging_mvcc_watcher_total"] != "0") != isWanted {
				return errors.New("it has not")
			}
			return nil
		})
	}
	watchers(false)
	locks, request := lpb.NewLockClient(s.Conn), &lpb.LockRequest{Name: []byte(name)}
	held := ok[*lpb.LockResponse](t)(locks.Lock(s.asUser(root()), request))
	answer := s.begin(t, s.login(t, "ann", "ann"), "/v3lockpb.Lock/Lock", request)
	watchers(true)
	s.must(t, root(), method, change)
	ok[*lpb.UnlockResponse](t)(locks.Unlock(s.asUser(root()), &lpb.UnlockRequest{Key: held.Key}))
	return answer()
}

func TestRevokedTokenGetsNoLock(t *testing.T) {
	t.Parallel()
	for kind, flag := range tokenFlags(t) {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			p := newPair(t, flag, "--bcrypt-cost=4", "--unsafe-no-fsync")
			var answers []string
			for _, s := range []*Side{p.A, p.B} {
				s.addUser(t, s.enableAuth(t), "ann", [][]perm{{{bothPerm, "l/", "l0"}}})
				// etcd ends the wait of a signed token at any change of users.
				if s == p.B || kind == "simple" {
					if got := s.lockDuring(t, "l/kept", "Auth/RoleAdd", &pb.AuthRoleAddRequest{Name: "other"}); got != "ok" {
						t.Errorf("%s, after a change that is not about the user: %s", s.Program, got)
					}
				}
				change := &pb.AuthUserChangePasswordRequest{Name: "ann", Password: "new"}
				answers = append(answers, s.lockDuring(t, "l/lost", "Auth/UserChangePassword", change))
			}
			if answers[1] == "ok" || answers[0] != answers[1] {
				t.Fatalf("after a new password etcd says %s, and etch %s", answers[0], answers[1])
			}
			// Her key does not block the queue until its lease ends.
			root := p.B.asUser(p.B.login(t, "root", "root"))
			ok[*lpb.LockResponse](t)(lpb.NewLockClient(p.B.Conn).Lock(root, &lpb.LockRequest{Name: []byte("l/lost")}))
		})
	}
}
