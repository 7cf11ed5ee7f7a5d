package interop

// However a client encodes a request, etch proposes the entry that etcd would, and every etcd applies it as etch does.

import (
	"bytes"
	"flag"
	"fmt"
	"math/rand/v2"
	"net/http"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	epb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.etcd.io/etcd/server/v3/storage/wal"
	"go.etcd.io/etcd/server/v3/storage/wal/walpb"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

var (
	encodingSeed  = flag.Uint64("encoding-seed", 1, "seed of TestOddEncodings")
	encodingCount = flag.Int("encoding-requests", 600, "requests about keys and leases for each cluster of TestOddEncodings")
)

// The methods that propose, in the order of the test: alarms stop all writes.
var (
	keyMethods = []string{
		"KV.Put", "KV.Put", "KV.Put", "KV.Put", "KV.DeleteRange", "KV.DeleteRange", "KV.Txn", "KV.Txn", "KV.Txn", "KV.Txn",
		"KV.Txn", "KV.Txn", "KV.Compact", "Lease.LeaseGrant", "Lease.LeaseGrant", "Lease.LeaseRevoke",
	}
	lockMethods = []string{
		"v3lockpb.Lock.Lock", "v3lockpb.Lock.Unlock",
		"v3electionpb.Election.Campaign", "v3electionpb.Election.Proclaim", "v3electionpb.Election.Resign",
	}
	authMethods = []string{
		"Auth.AuthEnable", "Auth.AuthDisable", "Auth.AuthStatus", "Auth.UserAdd", "Auth.UserGet", "Auth.UserList",
		"Auth.UserDelete", "Auth.UserChangePassword", "Auth.UserGrantRole", "Auth.UserRevokeRole", "Auth.RoleAdd",
		"Auth.RoleGet", "Auth.RoleList", "Auth.RoleDelete", "Auth.RoleGrantPermission", "Auth.RoleRevokePermission",
	}
	alarmMethods = []string{"Maintenance.Alarm"}
	jsonRoutes   = map[string]string{"KV.Put": "put", "KV.DeleteRange": "deleterange", "KV.Txn": "txn"}
)

// oddClient sends random requests in odd encodings, and keeps those that the log must contain.
type oddClient struct {
	*Side
	random *rand.Rand
	token  string
	sent   map[protoreflect.FullName]bool // kinds of requests
	logged []proto.Message
}

func (c *oddClient) send(t testing.TB, name string) {
	t.Helper()
	d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(name))
	if err != nil {
		d = ok[protoreflect.Descriptor](t)(protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName("etcdserverpb." + name)))
	}
	input := d.(protoreflect.MethodDescriptor).Input().FullName()
	m := ok[protoreflect.MessageType](t)(protoregistry.GlobalTypes.FindMessageByName(input)).New()
	// A low rate gives requests with a single irregularity, which no other one hides.
	e := oddEncoder{c.random, []float64{0, 0.02, 0.1, 0.3}[c.random.IntN(4)]}
	e.fill(m, 0)
	request, isLogged := m.Interface(), !slices.Contains(lockMethods, name)
	c.sent[input] = isLogged
	switch r := request.(type) {
	case *pb.TxnRequest:
		isLogged = slices.ContainsFunc(slices.Concat(r.Success, r.Failure), func(op *pb.RequestOp) bool { return op.GetRequestRange() == nil })
	case *pb.LeaseGrantRequest:
		r.TTL, isLogged = 3600, r.ID != 0
	case *pb.AuthUserAddRequest, *pb.AuthUserChangePasswordRequest:
		// Their entries have a hash in place of the password.
		isLogged = false
	case *lpb.LockRequest:
		r.Name = fmt.Append(nil, "lock", c.random.Int())
	case *epb.CampaignRequest:
		r.Name = fmt.Append(nil, "election", c.random.Int())
	}
	var isDone bool
	if route := jsonRoutes[name]; route != "" && c.random.IntN(8) == 0 {
		body := ok[[]byte](t)(protojson.MarshalOptions{EmitUnpopulated: true}.Marshal(request))
		post := ok[*http.Request](t)(http.NewRequest("POST", "http://"+c.Endpoint()+"/v3/kv/"+route, bytes.NewReader(body)))
		if c.token != "" {
			post.Header.Set("Authorization", c.token)
		}
		r := ok[*http.Response](t)(http.DefaultClient.Do(post))
		r.Body.Close()
		isDone = r.StatusCode == http.StatusOK
	} else {
		body, decoded := e.encode(m), m.New().Interface()
		if err := (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(body, decoded); err != nil || !proto.Equal(decoded, request) {
			t.Fatalf("%x is no encoding of %v: %v", body, request, err)
		}
		path := fmt.Sprintf("/%s/%s", d.Parent().FullName(), d.Name())
		err := c.Conn.Invoke(c.asUser(c.token), path, &body, new([]byte), grpc.ForceCodec(rawCodec{}))
		if code := status.Code(err); code == codes.Internal || code == codes.DeadlineExceeded {
			t.Fatalf("%s %x: %v", name, body, err)
		}
		isDone = err == nil
	}
	if isDone && isLogged {
		c.logged = append(c.logged, request)
	}
}

// loggedRequests reads the log of a stopped member, and demands the canonical encoding of each entry.
func loggedRequests(t testing.TB, s *Server) (requests []proto.Message) {
	t.Helper()
	log := ok[*wal.WAL](t)(wal.OpenForRead(zap.NewNop(), filepath.Join(s.Dir, "member", "wal"), &walpb.Snapshot{}))
	defer log.Close()
	_, _, entries, err := log.ReadAll()
	fine(t, err)
	for _, entry := range entries {
		r := &pb.InternalRaftRequest{}
		// Changes of the membership, and etcd 3.5's own entries, are other messages.
		if entry.GetType() != 0 || (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(entry.Data, r) != nil || r.Header == nil {
			continue
		}
		// Go's encoder is the judge of the length alone: unlike that of etcd 3.6 it writes a oneof last.
		if want := (oddEncoder{}).encode(r.ProtoReflect()); !bytes.Equal(entry.Data, want) || len(want) != proto.Size(r) {
			t.Fatalf("entry %d, %v, is\n%x, not\n%x", entry.GetIndex(), r, entry.Data, want)
		}
		r.Header = nil
		if r.Txn != nil {
			r.Txn.Success, r.Txn.Failure = withoutGuard(r.Txn.Success), withoutGuard(r.Txn.Failure)
		}
		r.ProtoReflect().Range(func(_ protoreflect.FieldDescriptor, v protoreflect.Value) bool {
			requests = append(requests, v.Message().Interface())
			return true
		})
	}
	return requests
}

// withoutGuard removes the operation that makes old etcds check a branch's ranges.
func withoutGuard(ops []*pb.RequestOp) []*pb.RequestOp {
	return slices.DeleteFunc(ops, func(op *pb.RequestOp) bool {
		mark := op.GetRequestTxn().GetFailure()
		return len(mark) > 0 && mark[len(mark)-1].Request == nil
	})
}

// tables are a member's leases, users and roles.
func (s *Side) tables() string {
	lines := []string{s.callAs("", "Auth/AuthStatus", &pb.AuthStatusRequest{}), s.callAs("", "Lease/LeaseLeases", &pb.LeaseLeasesRequest{})}
	for _, name := range []string{"ann", "bob"} {
		lines = append(lines, s.callAs("", "Auth/UserGet", &pb.AuthUserGetRequest{Name: name}), s.callAs("", "Auth/RoleGet", &pb.AuthRoleGetRequest{Role: name}))
	}
	return responseHeader.ReplaceAllString(strings.Join(lines, "\n"), "")
}

// alarmSet is a member's alarms, which come in any order.
func (s *Side) alarmSet() string {
	r, err := pb.NewMaintenanceClient(s.Conn).Alarm(timeout(), &pb.AlarmRequest{})
	lines := []string{fmt.Sprint(err)}
	for _, alarm := range r.GetAlarms() {
		lines = append(lines, text(alarm))
	}
	slices.Sort(lines)
	return strings.Join(lines, "\n")
}

var responseHeader = regexp.MustCompile(`"header":\{[^}]*\}`)

func TestOddEncodings(t *testing.T) {
	t.Parallel()
	for i, other := range plusNightly([]string{oldEtcd(t, "3.5")}, oldEtcd(t, "3.6"), "etcd") {
		t.Run(other, func(t *testing.T) {
			t.Parallel()
			c := runCluster(t, []string{"etch", other}, "--unsafe-no-fsync", "--bcrypt-cost=4", "--snapshot-count=1000000", "--election-timeout=3000")
			t.Cleanup(func() {
				if t.Failed() {
					t.Logf("-encoding-seed=%d\n%s", *encodingSeed, c.members[1].Log.Tail())
				}
			})
			ours, theirs := c.sideOf(t, 0), c.sideOf(t, 1)
			client := &oddClient{Side: ours, random: rand.New(rand.NewPCG(*encodingSeed, uint64(i))), sent: map[protoreflect.FullName]bool{}}
			send := func(methods []string, count int) {
				for range count {
					client.send(t, methods[client.random.IntN(len(methods))])
				}
			}
			same := func(read func(*Side) string) {
				until(t, "both members have the same", func() error {
					if a, b := read(ours), read(theirs); a != b || strings.Contains(a, "timed out") {
						return fmt.Errorf("etch has\n%s\n%s has\n%s", a, other, b)
					}
					return nil
				})
			}
			ours.addUser(t, "", "some", [][]perm{{{bothPerm, "a", "m"}, {readPerm, "m", "n"}, {writePerm, "n", "o"}}})
			ours.must(t, ours.enableAuth(t), "Auth/AuthDisable", &pb.AuthDisableRequest{})
			for sent := 0; sent < *encodingCount && !t.Failed(); sent += 100 {
				send(keyMethods, 50)
				send(lockMethods, 5)
				// A user's permissions are checked by each member.
				ours.must(t, "", "Auth/AuthEnable", &pb.AuthEnableRequest{})
				client.token = ours.login(t, "some", "some")
				send(keyMethods, 50)
				client.token = ""
				ours.must(t, ours.login(t, "root", "root"), "Auth/AuthDisable", &pb.AuthDisableRequest{})
				// etcd has no hash of the revision that it has compacted.
				until(t, "a put", func() error { _, err := ours.Call("KV/Put", put("z", "")); return err })
				c.agree(t)
			}
			if t.Failed() {
				return
			}
			// From here on AuthEnable fails.
			ours.must(t, "", "Auth/UserDelete", &pb.AuthUserDeleteRequest{Name: "root"})
			send(authMethods, 200)
			same((*Side).tables)
			send(alarmMethods, 30)
			same((*Side).alarmSet)

			c.members[1].Stop(t, syscall.SIGTERM)
			for _, request := range loggedRequests(t, c.members[1]) {
				delete(client.sent, request.ProtoReflect().Descriptor().FullName())
				if len(client.logged) > 0 && proto.Equal(request, client.logged[0]) {
					client.logged = client.logged[1:]
				}
			}
			if len(client.logged) > 0 {
				t.Errorf("no entry has the meaning of %T %v", client.logged[0], client.logged[0])
			}
			for kind, hasEntry := range client.sent {
				if hasEntry {
					t.Errorf("the log has no %s", kind)
				}
			}
		})
	}
}

// Each of these is valid protobuf, and ends etcd 3.5 or changes its keys if it is proposed as it is.
func TestEntriesThatOldMembersMisapply(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", oldEtcd(t, "3.5")}, "--unsafe-no-fsync", "--bcrypt-cost=4", "--election-timeout=5000")
	ours, long := c.sideOf(t, 0), strings.Repeat("n", 32769)
	readAndPut := func(revision int64) *pb.TxnRequest {
		read := &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("a"), Revision: revision}}
		return txn(nil, ops(&pb.RequestOp{Request: read}, opPut(put("a", "1"))), nil)
	}
	for _, refused := range []struct {
		method  string
		request proto.Message
		text    string
	}{
		{"KV/Txn", readAndPut(100), "future revision"},
		{"Maintenance/Alarm", &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: 9}, "unknown alarm type 9"},
		{"Auth/UserAdd", &pb.AuthUserAddRequest{Name: long}, "invalid auth management"},
		{"Auth/RoleAdd", &pb.AuthRoleAddRequest{Name: long}, "invalid auth management"},
	} {
		if got := ours.Text(refused.method, refused.request); !strings.Contains(got, refused.text) {
			t.Fatalf("%s: %s", refused.method, got)
		}
	}
	if r := ok[*pb.TxnResponse](t)(pb.NewKVClient(ours.Conn).Txn(timeout(), readAndPut(1))); len(r.Responses) != 2 {
		t.Errorf("the answer to two operations: %v", r)
	}
	if r := ok[*pb.RangeResponse](t)(pb.NewKVClient(c.sideOf(t, 1).Conn).Range(timeout(), rng("a", ""))); r.Header.Revision != 2 {
		t.Errorf("after one write etcd has %v", r)
	}

	ours.addUser(t, ours.enableAuth(t), "ann", [][]perm{{{writePerm, "a", ""}}})
	if got := ours.callAs(ours.login(t, "ann", "ann"), "KV/Txn", readAndPut(0)); !strings.Contains(got, "permission denied") {
		t.Errorf("a read without permission: %s", got)
	}
	root := ours.asUser(ours.login(t, "root", "root"))
	if r := ok[*pb.RangeResponse](t)(pb.NewKVClient(c.sideOf(t, 1).Conn).Range(root, rng("a", ""))); r.Header.Revision != 2 {
		t.Errorf("after a refused write etcd has %v", r)
	}
}
