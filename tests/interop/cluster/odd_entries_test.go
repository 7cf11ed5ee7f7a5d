package cluster

// However a client encodes a request, etch proposes the entry that etcd would, and every etcd applies it as etch does.

import (
	"bytes"
	"flag"
	"fmt"
	"math/rand/v2"
	"net/http"
	"path/filepath"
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

	"etch.test/interop/harness"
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
	*harness.Side
	random *rand.Rand
	token  string
	sent   map[protoreflect.FullName]bool // kinds of requests
	logged []proto.Message
}

func (c *oddClient) send(t testing.TB, name string) {
	t.Helper()
	d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(name))
	if err != nil {
		d = harness.OK[protoreflect.Descriptor](t)(protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName("etcdserverpb." + name)))
	}
	input := d.(protoreflect.MethodDescriptor).Input().FullName()
	m := harness.OK[protoreflect.MessageType](t)(protoregistry.GlobalTypes.FindMessageByName(input)).New()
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
		body := harness.OK[[]byte](t)(protojson.MarshalOptions{EmitUnpopulated: true}.Marshal(request))
		post := harness.OK[*http.Request](t)(http.NewRequest("POST", "http://"+c.Endpoint()+"/v3/kv/"+route, bytes.NewReader(body)))
		if c.token != "" {
			post.Header.Set("Authorization", c.token)
		}
		r := harness.OK[*http.Response](t)(http.DefaultClient.Do(post))
		r.Body.Close()
		isDone = r.StatusCode == http.StatusOK
	} else {
		body, decoded := e.encode(m), m.New().Interface()
		if err := (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(body, decoded); err != nil || !proto.Equal(decoded, request) {
			t.Fatalf("%x is no encoding of %v: %v", body, request, err)
		}
		path := fmt.Sprintf("/%s/%s", d.Parent().FullName(), d.Name())
		err := c.Conn.Invoke(c.AsUser(c.token), path, &body, new([]byte), grpc.ForceCodec(harness.RawCodec{}))
		if code := status.Code(err); code == codes.Internal || code == codes.DeadlineExceeded {
			t.Fatalf("%s %x: %v", name, body, err)
		}
		isDone = err == nil
	}
	if isDone && isLogged {
		if txn, isTxn := request.(*pb.TxnRequest); isTxn {
			clearNegativeRevisions(txn)
		}
		c.logged = append(c.logged, request)
	}
}

// clearNegativeRevisions does what etch does before it proposes a transaction, since etcd would refuse them as compacted.
func clearNegativeRevisions(txn *pb.TxnRequest) {
	for _, op := range slices.Concat(txn.Success, txn.Failure) {
		if read := op.GetRequestRange(); read != nil {
			read.Revision = max(read.Revision, 0)
		} else if nested := op.GetRequestTxn(); nested != nil {
			clearNegativeRevisions(nested)
		}
	}
}

// loggedRequests reads the log of a stopped member, and demands the canonical encoding of each entry.
func loggedRequests(t testing.TB, s *harness.Server) (requests []proto.Message) {
	t.Helper()
	log := harness.OK[*wal.WAL](t)(wal.OpenForRead(zap.NewNop(), filepath.Join(s.Dir, "member", "wal"), &walpb.Snapshot{}))
	defer log.Close()
	_, _, entries, err := log.ReadAll()
	harness.Fine(t, err)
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

func TestOddEncodings(t *testing.T) {
	t.Parallel()
	for i, other := range harness.PlusNightly([]string{harness.OldEtcd(t, "3.5")}, harness.OldEtcd(t, "3.6"), "etcd") {
		t.Run(other, func(t *testing.T) {
			t.Parallel()
			c := harness.RunCluster(t, []string{"etch", other}, "--unsafe-no-fsync", "--bcrypt-cost=4", "--snapshot-count=1000000", "--election-timeout=3000")
			t.Cleanup(func() {
				if t.Failed() {
					t.Logf("-encoding-seed=%d\n%s", *encodingSeed, c.Members[1].Log.Tail())
				}
			})
			ours, theirs := c.SideOf(t, 0), c.SideOf(t, 1)
			client := &oddClient{Side: ours, random: rand.New(rand.NewPCG(*encodingSeed, uint64(i))), sent: map[protoreflect.FullName]bool{}}
			send := func(methods []string, count int) {
				for range count {
					client.send(t, methods[client.random.IntN(len(methods))])
				}
			}
			same := func(read func(*harness.Side) string) {
				harness.Until(t, "both members have the same", func() error {
					if a, b := read(ours), read(theirs); a != b || strings.Contains(a, "timed out") {
						return fmt.Errorf("etch has\n%s\n%s has\n%s", a, other, b)
					}
					return nil
				})
			}
			ours.AddUser(t, "", "some", [][]harness.Perm{{{Kind: harness.BothPerm, Key: "a", End: "m"}, {Kind: harness.ReadPerm, Key: "m", End: "n"}, {Kind: harness.WritePerm, Key: "n", End: "o"}}})
			ours.Must(t, ours.EnableAuth(t), "Auth/AuthDisable", &pb.AuthDisableRequest{})
			for sent := 0; sent < *encodingCount && !t.Failed(); sent += 100 {
				send(keyMethods, 50)
				send(lockMethods, 5)
				// A user's permissions are checked by each member.
				ours.Must(t, "", "Auth/AuthEnable", &pb.AuthEnableRequest{})
				client.token = ours.Login(t, "some", "some")
				send(keyMethods, 50)
				client.token = ""
				ours.Must(t, ours.Login(t, "root", "root"), "Auth/AuthDisable", &pb.AuthDisableRequest{})
				// etcd has no hash of the revision that it has compacted.
				harness.Until(t, "a put", func() error { _, err := ours.Call("KV/Put", harness.Put("z", "")); return err })
				c.Agree(t)
			}
			if t.Failed() {
				return
			}
			// From here on AuthEnable fails.
			ours.Must(t, "", "Auth/UserDelete", &pb.AuthUserDeleteRequest{Name: "root"})
			send(authMethods, 200)
			same((*harness.Side).Tables)
			send(alarmMethods, 30)
			same((*harness.Side).AlarmSet)

			c.Members[1].Stop(t, syscall.SIGTERM)
			for _, request := range loggedRequests(t, c.Members[1]) {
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
	c := harness.RunCluster(t, []string{"etch", harness.OldEtcd(t, "3.5")}, "--unsafe-no-fsync", "--bcrypt-cost=4", "--election-timeout=5000")
	ours, long := c.SideOf(t, 0), strings.Repeat("n", 32769)
	readAndPut := func(revision int64) *pb.TxnRequest {
		read := &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("a"), Revision: revision}}
		return harness.Txn(nil, harness.Ops(&pb.RequestOp{Request: read}, harness.OpPut(harness.Put("a", "1"))), nil)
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
	if r := harness.OK[*pb.TxnResponse](t)(pb.NewKVClient(ours.Conn).Txn(harness.Timeout(), readAndPut(1))); len(r.Responses) != 2 {
		t.Errorf("the answer to two operations: %v", r)
	}
	if r := harness.OK[*pb.RangeResponse](t)(pb.NewKVClient(c.SideOf(t, 1).Conn).Range(harness.Timeout(), harness.Rng("a", ""))); r.Header.Revision != 2 {
		t.Errorf("after one write etcd has %v", r)
	}

	ours.AddUser(t, ours.EnableAuth(t), "ann", [][]harness.Perm{{{Kind: harness.WritePerm, Key: "a", End: ""}}})
	if got := ours.CallAs(ours.Login(t, "ann", "ann"), "KV/Txn", readAndPut(0)); !strings.Contains(got, "permission denied") {
		t.Errorf("a read without permission: %s", got)
	}
	root := ours.AsUser(ours.Login(t, "root", "root"))
	if r := harness.OK[*pb.RangeResponse](t)(pb.NewKVClient(c.SideOf(t, 1).Conn).Range(root, harness.Rng("a", ""))); r.Header.Revision != 2 {
		t.Errorf("after a refused write etcd has %v", r)
	}
}
