package harness

// Single calls and pages of a server, through a Side.

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"io"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/proto"
)

// LeaveIdle opens n connections that send this request and nothing more. The result closes them.
func LeaveIdle(t testing.TB, address, request string, n int) func() {
	var conns []net.Conn
	closeAll := func() {
		for _, c := range conns {
			c.Close()
		}
	}
	t.Cleanup(closeAll)
	for range n {
		c := OK[net.Conn](t)(net.DialTimeout("tcp", address, Patience))
		conns = append(conns, c)
		OK[int](t)(io.WriteString(c, request))
	}
	return closeAll
}

const VersionRequest = "GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n"

// AwaitKeys waits until so many keys stand in a line.
func AwaitKeys(t *testing.T, c *clientv3.Client, prefix string, n int64) {
	t.Helper()
	w := c.Watch(t.Context(), prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	late := time.After(Patience)
	for {
		select {
		case <-w:
		case <-late:
			t.Fatalf("there are never %d keys below %s", n, prefix)
		}
		r := OK[*clientv3.GetResponse](t)(c.Get(t.Context(), prefix, clientv3.WithPrefix(), clientv3.WithCountOnly()))
		if r.Count == n {
			return
		}
	}
}

// Must makes a call of a test's preparation.
func (s *Side) Must(t testing.TB, token, name string, req proto.Message) {
	t.Helper()
	if got := s.CallAs(token, name, req); strings.HasPrefix(got, "error") {
		t.Fatalf("%s: %s: %s", s.Program, name, got)
	}
}

// RawCodec sends bytes as they are under the name of protobuf.
type RawCodec struct{}

func (RawCodec) Marshal(v any) ([]byte, error) { return *v.(*[]byte), nil }

func (RawCodec) Unmarshal(data []byte, v any) error { *v.(*[]byte) = data; return nil }

func (RawCodec) Name() string { return "proto" }

// Raw sends the bytes as the body of a call; the reply is written in hex.
func (s *Side) Raw(path string, body []byte, opts ...grpc.CallOption) string {
	var reply []byte
	err := s.Conn.Invoke(Timeout(), path, &body, &reply, append(opts, grpc.ForceCodec(RawCodec{}))...)
	if err != nil {
		return ErrText(err)
	}
	return fmt.Sprintf("%x", reply)
}

const Services = "/etcdserverpb."

// TimeToLive hides the seconds that are left, but for their sign.
func TimeToLive(id int64, keys bool) Step {
	return Step{fmt.Sprintf("Lease/LeaseTimeToLive/%d-%v", id, keys), func(s *Side) string {
		m, err := s.Call("Lease/LeaseTimeToLive", &pb.LeaseTimeToLiveRequest{ID: id, Keys: keys})
		if err != nil {
			return ErrText(err)
		}
		r := m.(*pb.LeaseTimeToLiveResponse)
		if r.TTL > 0 {
			if r.TTL > r.GrantedTTL || r.TTL < r.GrantedTTL-60 {
				return fmt.Sprintf("%d seconds left of %d", r.TTL, r.GrantedTTL)
			}
			r.TTL = 1
		}
		// The order of a lease's keys is that of a Go map.
		slices.SortFunc(r.Keys, slices.Compare[[]byte])
		return Text(r)
	}}
}

// Snapshot reads a whole snapshot and checks what must hold of any: blocks that
// count down, and the hash at the end.
func (s *Side) Snapshot() (content []byte, problem string) {
	c, err := pb.NewMaintenanceClient(s.Conn).Snapshot(Timeout(), &pb.SnapshotRequest{})
	if err != nil {
		return nil, ErrText(err)
	}
	for {
		m, err := c.Recv()
		if err == io.EOF {
			break
		}
		if err != nil {
			return nil, ErrText(err)
		}
		content = append(content, m.Blob...)
		if m.Version != "3.7.0" {
			problem += "version " + m.Version + "; "
		}
		if len(m.Blob) > 32*1024 {
			problem += fmt.Sprintf("a block of %d; ", len(m.Blob))
		}
	}
	if len(content)%512 != sha256.Size {
		return nil, problem + fmt.Sprintf("%d bytes", len(content))
	}
	data, sum := content[:len(content)-sha256.Size], content[len(content)-sha256.Size:]
	if want := sha256.Sum256(data); !bytes.Equal(want[:], sum) {
		problem += "the hash is another; "
	}
	return data, problem
}

// SideOf is one member of a cluster, as a side of a comparison.
func (c *Cluster) SideOf(t testing.TB, i int) *Side {
	return &Side{Server: c.Members[i], Conn: DialAt(t, c.Members[i].OwnEndpoint()), Vars: map[string]int64{}}
}

func (s *Side) GRPCHealth() string {
	r, err := grpc_health_v1.NewHealthClient(s.Conn).Check(Timeout(), &grpc_health_v1.HealthCheckRequest{})
	if err != nil {
		return ErrText(err)
	}
	return r.Status.String()
}

// Tables are a member's leases, users and roles.
func (s *Side) Tables() string {
	lines := []string{s.CallAs("", "Auth/AuthStatus", &pb.AuthStatusRequest{}), s.CallAs("", "Lease/LeaseLeases", &pb.LeaseLeasesRequest{})}
	for _, name := range []string{"ann", "bob"} {
		lines = append(lines, s.CallAs("", "Auth/UserGet", &pb.AuthUserGetRequest{Name: name}), s.CallAs("", "Auth/RoleGet", &pb.AuthRoleGetRequest{Role: name}))
	}
	return responseHeader.ReplaceAllString(strings.Join(lines, "\n"), "")
}

// AlarmSet is a member's alarms, which come in any order.
func (s *Side) AlarmSet() string {
	r, err := pb.NewMaintenanceClient(s.Conn).Alarm(Timeout(), &pb.AlarmRequest{})
	lines := []string{fmt.Sprint(err)}
	for _, alarm := range r.GetAlarms() {
		lines = append(lines, Text(alarm))
	}
	slices.Sort(lines)
	return strings.Join(lines, "\n")
}

var responseHeader = regexp.MustCompile(`"header":\{[^}]*\}`)

const StrangerURL = "http://127.0.0.1:9"

// IDs gives this member's id and that of the voter that never comes.
func (s *Side) IDs() (self, voter uint64) {
	m, err := s.Call("Cluster/MemberList", &pb.MemberListRequest{})
	if err != nil {
		return 0, 0
	}
	list := m.(*pb.MemberListResponse)
	for _, m := range list.Members {
		if m.Name == "" {
			voter = m.ID
		}
	}
	return list.Header.MemberId, voter
}

// Page fetches a page of the client port.
func (s *Side) Page(path string) string {
	client := http.Client{Timeout: Patience}
	resp, err := client.Get("http://" + s.Endpoint() + path)
	if err != nil {
		return err.Error()
	}
	defer resp.Body.Close()
	body, _ := io.ReadAll(resp.Body)
	// etcd makes its checks in any order.
	lines := strings.Split(string(body), "\n")
	slices.Sort(lines)
	return fmt.Sprintf("%d %s", resp.StatusCode, strings.Join(lines, "\n"))
}

// RaftTerm grows with every start.
var RaftTerm = regexp.MustCompile(`,?"raft_term":"\d+"`)

// Answer is a call that must not fail.
func Answer(t testing.TB, s *Side, method string, ask proto.Message) {
	t.Helper()
	if _, err := s.Call(method, ask); err != nil {
		t.Errorf("%s: %s: %v", s.Program, method, err)
	}
}

// Raise raises an alarm, behind the last write that there is to be.
func Raise(t testing.TB, s *Side) {
	t.Helper()
	member, _ := s.IDs()
	Answer(t, s, "Maintenance/Alarm", &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: member, Alarm: pb.AlarmType_NOSPACE})
}

func ListOf(t testing.TB, side *Side) []*pb.Member {
	t.Helper()
	m, err := side.Call("Cluster/MemberList", &pb.MemberListRequest{Linearizable: true})
	if err != nil {
		t.Fatal(err)
	}
	return m.(*pb.MemberListResponse).Members
}

func AwaitStatus(t testing.TB, side *Side, wanted func(*pb.StatusResponse) bool) {
	t.Helper()
	Until(t, "the status", func() error {
		m, err := side.Call("Maintenance/Status", &pb.StatusRequest{})
		if err == nil && !wanted(m.(*pb.StatusResponse)) {
			return fmt.Errorf("%v", m)
		}
		return err
	})
}

func HTTPGet(t testing.TB, url string) (int, string) {
	t.Helper()
	response := OK[*http.Response](t)(http.Get(url))
	defer response.Body.Close()
	return response.StatusCode, string(OK[[]byte](t)(io.ReadAll(response.Body)))
}
