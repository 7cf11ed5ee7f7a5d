package cluster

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

	"etch.test/interop/harness"
)

func setPassword(s *harness.Side, t testing.TB, token, user, password string) {
	t.Helper()
	s.Must(t, token, "Auth/UserChangePassword", &pb.AuthUserChangePasswordRequest{Name: user, Password: password})
}

// rightsOf returns the result of several calls with an administrator's token: "ok", or the error. Lease 1 must have a key.
func rightsOf(s *harness.Side, t testing.TB, token string) (forAnyUser, forAdmins map[string]string) {
	call := func(requests map[string]proto.Message) map[string]string {
		results := map[string]string{}
		for name, request := range requests {
			if results[name] = s.CallAs(token, name, request); !strings.HasPrefix(results[name], "error") {
				results[name] = "ok"
			}
		}
		return results
	}
	s.CallAs(token, "Lease/LeaseGrant", harness.Grant(2, 1000))
	forAdmins = call(map[string]proto.Message{
		"Auth/UserList": &pb.AuthUserListRequest{}, "Auth/UserGrantRole": &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"},
		"Maintenance/HashKV": &pb.HashKVRequest{}, "Lease/LeaseRevoke": &pb.LeaseRevokeRequest{ID: 2},
		"Lease/LeaseTimeToLive": &pb.LeaseTimeToLiveRequest{ID: 1, Keys: true},
	})
	forAdmins["snapshot"] = begin(s, t, token, harness.Services+"Maintenance/Snapshot", &pb.SnapshotRequest{})()
	forAnyUser = call(map[string]proto.Message{"Maintenance/Status": &pb.StatusRequest{}, "Cluster/MemberList": &pb.MemberListRequest{}})
	forAnyUser["renewal"] = begin(s, t, token, harness.Services+"Lease/LeaseKeepAlive", &pb.LeaseKeepAliveRequest{ID: 1})()
	return forAnyUser, forAdmins
}

func TestOldSignedTokenOfAnAdministrator(t *testing.T) {
	t.Parallel()
	const invalid = "invalid auth token"
	s := harness.StartServer(t, "etch", tokenFlags(t)["jwt"], "--bcrypt-cost=4", "--backend-batch-interval=1ms")
	side := harness.Connect(t, s)
	expect := func(when, token, ofAnyUser, ofAdmins string) {
		t.Helper()
		forAnyUser, forAdmins := rightsOf(side, t, token)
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
	first := side.EnableAuth(t)
	side.Must(t, first, "Lease/LeaseGrant", harness.Grant(1, 1000))
	side.Must(t, first, "KV/Put", harness.PutWith("key", 1, false))
	side.AddUser(t, first, "ann", nil)
	side.Must(t, first, "Auth/UserGrantRole", &pb.AuthUserGrantRoleRequest{User: "ann", Role: "root"})
	ann := side.Login(t, "ann", "ann")
	side.Must(t, first, "Auth/UserDelete", &pb.AuthUserDeleteRequest{Name: "ann"})
	harness.HasParts(t, "a deleted user", side.CallAs(ann, "Maintenance/Status", &pb.StatusRequest{}), invalid)
	side.AddUser(t, first, "ann", nil)
	harness.HasParts(t, "a new user of that name", side.CallAs(ann, "Maintenance/Status", &pb.StatusRequest{}), invalid)
	setPassword(side, t, first, "root", "root")
	expect("after changes for others and the same password", first, "ok", "ok")

	setPassword(side, t, first, "root", "new")
	expect("after a new password", first, invalid, invalid)
	harness.HasParts(t, "the next password", side.CallAs(first, "Auth/UserChangePassword", &pb.AuthUserChangePasswordRequest{Name: "root", Password: "x"}), invalid)
	second := side.Login(t, "root", "new")
	expect("with a new token", second, "ok", "ok")

	side.Must(t, second, "Auth/RoleAdd", &pb.AuthRoleAddRequest{Name: "other"})
	third := side.Login(t, "root", "new")
	s.Restart(t, syscall.SIGTERM)
	side = harness.Connect(t, s)
	expect("with the newest token after a restart", third, "ok", "ok")
	for _, token := range []string{first, second} {
		expect("with an older token after a restart", token, "ok", invalid)
	}
	setPassword(side, t, third, "root", "newer")
	expect("after a restart and a new password", first, invalid, invalid)
}

func TestNewPasswordEndsADownload(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch", "--bcrypt-cost=4", "--unsafe-no-fsync")
	side := harness.Connect(t, s)
	root := side.EnableAuth(t)
	side.AddUser(t, root, "ann", nil)
	for i := range 8 {
		side.Must(t, root, "KV/Put", harness.Put(fmt.Sprint(i), strings.Repeat("x", 1<<20)))
	}
	for _, user := range []string{"ann", "root"} {
		slow := harness.DialAt(t, s.Endpoint(), grpc.WithStaticStreamWindowSize(64<<10), grpc.WithStaticConnWindowSize(64<<10))
		stream := harness.OK[pb.Maintenance_SnapshotClient](t)(pb.NewMaintenanceClient(slow).Snapshot(side.AsUser(root), &pb.SnapshotRequest{}))
		_, err := stream.Recv()
		setPassword(side, t, root, user, "new")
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
	s := harness.StartServer(t, "etch", tokenFlags(t)["jwt"], "--bcrypt-cost=4")
	admin := harness.Connect(t, s)
	for _, user := range []string{"ann", "bob"} {
		admin.AddUser(t, "", user, onlyOwnKey)
	}
	root := admin.EnableAuth(t)
	proxy := &harness.Side{Server: s, Conn: harness.DialAt(t, harness.StartGrpcProxy(t, "--endpoints", s.Endpoint()).Addr)}
	ann, bob := proxy.Login(t, "ann", "ann"), proxy.Login(t, "bob", "bob")
	proxy.Must(t, bob, "Lease/LeaseGrant", harness.Grant(1, 1000))
	proxy.Must(t, bob, "KV/Put", harness.PutWith("own", 1, false))
	renewals := harness.OK[pb.Lease_LeaseKeepAliveClient](t)(pb.NewLeaseClient(proxy.Conn).LeaseKeepAlive(proxy.AsUser(bob)))
	ended, kept := proxy.WatchKey(t, ann, "own"), proxy.WatchKey(t, bob, "own")

	setPassword(admin, t, root, "ann", "new")
	admin.Must(t, admin.Login(t, "root", "root"), "KV/Put", harness.PutWith("own", 1, false))
	for {
		got, err := ended.Recv()
		if status.Code(err) == codes.Unavailable {
			break
		} else if err != nil || len(got.Events) > 0 {
			t.Fatalf("the watch with the old password: %v, %v", got, err)
		}
	}
	if got := harness.OK[*pb.WatchResponse](t)(kept.Recv()); len(got.Events) != 1 {
		t.Errorf("the other watch: %v", got)
	}
	harness.Fine(t, renewals.Send(&pb.LeaseKeepAliveRequest{ID: 1}))
	if got := harness.OK[*pb.LeaseKeepAliveResponse](t)(renewals.Recv()); got.TTL <= 0 {
		t.Errorf("the other renewal: %v", got)
	}
}

func TestWatchWithValidCredentialsMissesNoEvent(t *testing.T) {
	t.Parallel()
	ca := harness.NewAuthority(t, "ca")
	s := harness.SecureServer(t, "etch", append(ca.Mutual(ca.Sign(t, "server", nil)), "--bcrypt-cost=4")...)
	s.Start(t)
	admin := ca.ConnectAs(t, ca.Sign(t, "root", nil), s.Endpoint())
	admin.AddUser(t, "", "ann", onlyOwnKey)
	admin.EnableAuth(t)
	byCertificate := ca.ConnectAs(t, ca.Sign(t, "ann", nil), s.Endpoint()).WatchKey(t, "", "own")
	client := harness.OpenClient(t, clientv3.Config{Endpoints: []string{"https://" + s.Endpoint()}, DialTimeout: harness.Patience, Logger: zap.NewNop(),
		TLS: ca.TLSConfig(t, ca.Sign(t, "", nil)), Username: "ann", Password: "ann"})
	byPassword := client.Watch(harness.Timeout(), "own", clientv3.WithCreatedNotify())
	<-byPassword
	// An empty password stands for the hash in the request, here a new hash of the same password.
	hash := base64.StdEncoding.EncodeToString([]byte("$2a$04$rE9CY644gj1qD7pSlPA1wu2kMZObEjkL2wbaW4arJBFe6TdKr1pqS"))
	admin.Must(t, "", "Auth/UserChangePassword", &pb.AuthUserChangePasswordRequest{Name: "ann", HashedPassword: hash})
	admin.Must(t, "", "KV/Put", harness.Put("own", "later"))
	harness.GetsValue(t, byCertificate, "later")
	for got := range byPassword {
		if len(got.Events) == 1 {
			return
		}
		harness.Fine(t, got.Err())
	}
	t.Error("the watch with a valid password ends")
}
