package interop

// What the tokens and streams from before a change of a password can still do.

import (
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

func (s *Side) setPassword(t testing.TB, token, user, password string) {
	t.Helper()
	s.must(t, token, "Auth/UserChangePassword", &pb.AuthUserChangePasswordRequest{Name: user, Password: password})
}

// rightsOf returns the result of several calls with an administrator's token: "ok", or the error. Lease 1 must have a key.
func (s *Side) rightsOf(t testing.TB, token string) (forAnyUser, forAdmins map[string]string) {
	call := func(requests map[string]proto.Message) map[string]string {
		results := map[string]string{}
		for name, request := range requests {
			if results[name] = s.callAs(token, name, request); !strings.HasPrefix(results[name], "error") {
				results[name] = "ok"
			}
		}
		return results
	}
	s.callAs(token, "Lease/LeaseGrant", grant(2, 1000))
	forAdmins = call(map[string]proto.Message{
		"Auth/UserList": &pb.AuthUserListRequest{}, "Auth/UserGrantRole": &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"},
		"Maintenance/HashKV": &pb.HashKVRequest{}, "Lease/LeaseRevoke": &pb.LeaseRevokeRequest{ID: 2},
		"Lease/LeaseTimeToLive": &pb.LeaseTimeToLiveRequest{ID: 1, Keys: true},
	})
	forAdmins["snapshot"] = s.begin(t, token, services+"Maintenance/Snapshot", &pb.SnapshotRequest{})()
	forAnyUser = call(map[string]proto.Message{"Maintenance/Status": &pb.StatusRequest{}, "Cluster/MemberList": &pb.MemberListRequest{}})
	forAnyUser["renewal"] = s.begin(t, token, services+"Lease/LeaseKeepAlive", &pb.LeaseKeepAliveRequest{ID: 1})()
	return forAnyUser, forAdmins
}

func TestOldSignedTokenOfAnAdministrator(t *testing.T) {
	t.Parallel()
	const invalid = "invalid auth token"
	s := startServer(t, "etch", tokenFlags(t)["jwt"], "--bcrypt-cost=4", "--backend-batch-interval=1ms")
	side := connect(t, s)
	expect := func(when, token, ofAnyUser, ofAdmins string) {
		t.Helper()
		forAnyUser, forAdmins := side.rightsOf(t, token)
		for _, group := range []struct {
			results map[string]string
			want    string
		}{{forAnyUser, ofAnyUser}, {forAdmins, ofAdmins}} {
			for name, got := range group.results {
				if (got == "ok") != (group.want == "ok") || !strings.Contains(got, group.want) {
					t.Errorf("%s %s: %s", name, when, got)
				}
			}
		}
	}
	first := side.enableAuth(t)
	side.must(t, first, "Lease/LeaseGrant", grant(1, 1000))
	side.must(t, first, "KV/Put", putWith("key", 1, false))
	side.addUser(t, first, "ann", nil)
	side.must(t, first, "Auth/UserGrantRole", &pb.AuthUserGrantRoleRequest{User: "ann", Role: "root"})
	ann := side.login(t, "ann", "ann")
	side.must(t, first, "Auth/UserDelete", &pb.AuthUserDeleteRequest{Name: "ann"})
	hasParts(t, "a deleted user", side.callAs(ann, "Maintenance/Status", &pb.StatusRequest{}), invalid)
	side.addUser(t, first, "ann", nil)
	hasParts(t, "a new user of that name", side.callAs(ann, "Maintenance/Status", &pb.StatusRequest{}), invalid)
	side.setPassword(t, first, "root", "root")
	expect("after changes for others and the same password", first, "ok", "ok")

	side.setPassword(t, first, "root", "new")
	expect("after a new password", first, invalid, invalid)
	hasParts(t, "the next password", side.callAs(first, "Auth/UserChangePassword", &pb.AuthUserChangePasswordRequest{Name: "root", Password: "x"}), invalid)
	second := side.login(t, "root", "new")
	expect("with a new token", second, "ok", "ok")

	side.must(t, second, "Auth/RoleAdd", &pb.AuthRoleAddRequest{Name: "other"})
	third := side.login(t, "root", "new")
	s.Restart(t, syscall.SIGTERM)
	side = connect(t, s)
	expect("with the newest token after a restart", third, "ok", "ok")
	for _, token := range []string{first, second} {
		expect("with an older token after a restart", token, "ok", invalid)
	}
	side.setPassword(t, third, "root", "newer")
	expect("after a restart and a new password", first, invalid, invalid)
}

func TestNewPasswordEndsADownload(t *testing.T) {
	t.Parallel()
	s := startServer(t, "etch", "--bcrypt-cost=4", "--unsafe-no-fsync")
	side := connect(t, s)
	root := side.enableAuth(t)
	side.addUser(t, root, "ann", nil)
	for i := range 8 {
		side.must(t, root, "KV/Put", put(fmt.Sprint(i), strings.Repeat("x", 1<<20)))
	}
	for _, user := range []string{"ann", "root"} {
		slow := dialAt(t, s.Endpoint(), grpc.WithStaticStreamWindowSize(64<<10), grpc.WithStaticConnWindowSize(64<<10))
		stream := ok[pb.Maintenance_SnapshotClient](t)(pb.NewMaintenanceClient(slow).Snapshot(side.asUser(root), &pb.SnapshotRequest{}))
		_, err := stream.Recv()
		side.setPassword(t, root, user, "new")
		for err == nil {
			_, err = stream.Recv()
		}
		if isComplete := errors.Is(err, io.EOF); isComplete != (user == "ann") {
			t.Errorf("root's download after a new password for %s: %v", user, err)
		}
	}
}

// Behind the proxy, both users share one watch. The member has it under the token of the user who came first.
func TestNewPasswordDisturbsNoOtherUser(t *testing.T) {
	t.Parallel()
	s := startServer(t, "etch", tokenFlags(t)["jwt"], "--bcrypt-cost=4")
	admin := connect(t, s)
	for _, user := range []string{"ann", "bob"} {
		admin.addUser(t, "", user, onlyOwnKey)
	}
	root := admin.enableAuth(t)
	proxy := &Side{Server: s, Conn: dialAt(t, startGrpcProxy(t, "--endpoints", s.Endpoint()).addr)}
	ann, bob := proxy.login(t, "ann", "ann"), proxy.login(t, "bob", "bob")
	proxy.must(t, bob, "Lease/LeaseGrant", grant(1, 1000))
	proxy.must(t, bob, "KV/Put", putWith("own", 1, false))
	renewals := ok[pb.Lease_LeaseKeepAliveClient](t)(pb.NewLeaseClient(proxy.Conn).LeaseKeepAlive(proxy.asUser(bob)))
	ended, kept := proxy.watchKey(t, ann, "own"), proxy.watchKey(t, bob, "own")

	admin.setPassword(t, root, "ann", "new")
	admin.must(t, admin.login(t, "root", "root"), "KV/Put", putWith("own", 1, false))
	for {
		got, err := ended.Recv()
		if status.Code(err) == codes.Unavailable {
			break
		} else if err != nil || len(got.Events) > 0 {
			t.Fatalf("the watch with the old password: %v, %v", got, err)
		}
	}
	if got := ok[*pb.WatchResponse](t)(kept.Recv()); len(got.Events) != 1 {
		t.Errorf("the other watch: %v", got)
	}
	fine(t, renewals.Send(&pb.LeaseKeepAliveRequest{ID: 1}))
	if got := ok[*pb.LeaseKeepAliveResponse](t)(renewals.Recv()); got.TTL <= 0 {
		t.Errorf("the other renewal: %v", got)
	}
}

func TestWatchWithValidCredentialsMissesNoEvent(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t, "ca")
	s := secureServer(t, "etch", append(ca.mutual(ca.sign(t, "server", nil)), "--bcrypt-cost=4")...)
	s.Start(t)
	admin := ca.connectAs(t, ca.sign(t, "root", nil), s.Endpoint())
	admin.addUser(t, "", "ann", onlyOwnKey)
	admin.enableAuth(t)
	byCertificate := ca.connectAs(t, ca.sign(t, "ann", nil), s.Endpoint()).watchKey(t, "", "own")
	client := openClient(t, clientv3.Config{Endpoints: []string{"https://" + s.Endpoint()}, DialTimeout: patience, Logger: zap.NewNop(),
		TLS: ca.tlsConfig(t, ca.sign(t, "", nil)), Username: "ann", Password: "ann"})
	byPassword := client.Watch(timeout(), "own", clientv3.WithCreatedNotify())
	<-byPassword
	// An empty password stands for the hash in the request, here a new hash of the same password.
	hash := base64.StdEncoding.EncodeToString([]byte("$2a$04$rE9CY644gj1qD7pSlPA1wu2kMZObEjkL2wbaW4arJBFe6TdKr1pqS"))
	admin.must(t, "", "Auth/UserChangePassword", &pb.AuthUserChangePasswordRequest{Name: "ann", HashedPassword: hash})
	admin.must(t, "", "KV/Put", put("own", "later"))
	getsValue(t, byCertificate, "later")
	for got := range byPassword {
		if len(got.Events) == 1 {
			return
		}
		fine(t, got.Err())
	}
	t.Error("the watch with a valid password ends")
}
