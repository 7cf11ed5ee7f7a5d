package tools

// What etchctl and etchutl offer an operator beyond etcd's tools: names, --wait, the state of members, causes of errors.

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"etch.test/interop/harness"
)

func TestReplaceAMemberByName(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etcd", "etch"})
	o := harness.NewOperator(t, c.Endpoints()...)
	o.Once("endpoint health --cluster --wait", `^(.* is healthy.*\n){3}--\n`)
	o.Soon("move-leader m0", fmt.Sprintf(`Leadership transferred from \w+ to %x`, c.ID(t, 0)))
	o.Soon("member status", ` leader +yes `)
	row := `m%d +%x +(leader|follower) +yes +\d+ +%s +3\.7\.\d+\n`
	harness.NewOperator(t, c.Members[1].OwnEndpoint()).Soon("member status", `^NAME +ID +ROLE +REACHED +LAG +SERVER +VERSION\n`+
		fmt.Sprintf(row+row+row, 0, c.ID(t, 0), "etch", 1, c.ID(t, 1), "etcd", 2, c.ID(t, 2), "etch")+`--\n`+harness.Succeeds)
	o.Once("member replace m2", lastLine("Error: m2 is running.*", 1))
	// Nor is one replaced whose certificate is not trusted.
	secure, own := fmt.Sprint("https://127.0.0.1:", harness.FreePort(t)), c.Members[2].Own
	c.Members[2].Own = append(own, "--auto-tls", "--advertise-client-urls="+secure, "--listen-client-urls=http://"+c.Members[2].OwnEndpoint()+","+secure)
	c.Members[2].Restart(t, syscall.SIGTERM)
	c.Members[2].Own = own
	harness.NewOperator(t, c.Members[0].OwnEndpoint()).Once("member replace m2 --dial-timeout=2s", lastLine("Error: m2 seems to be running.*", 1))
	o.Once("member remove m7 --wait", lastLine(`Cause: no member is named "m7"; the members are .*m2 \(.*`, 128))

	c.Members[2].Stop(t, syscall.SIGKILL)
	o.Soon("member status -w json"+briefly, `"name":"m2",[^}]*"reached":false}.*\n--\nError: m2: .*refused\n--\nexit status 1$`)
	// The addition would succeed at a member that has not noticed the loss yet.
	for _, s := range c.Members[:2] {
		harness.Until(t, "the member notices the loss", func() error {
			if log := s.Log.String(); strings.Count(log, "peer became active")-strings.Count(log, "peer became inactive") >= 2 {
				return errors.New(s.Log.Tail())
			}
			return nil
		})
	}
	unused := fmt.Sprintf(" --peer-urls=http://127.0.0.1:%d", harness.FreePort(t))
	o.Soon("member add m3 --dial-timeout=500ms"+unused, lastLine("Error: etcdserver: unhealthy cluster\nCause: m2 is down .*member remove m2`", 1))
	// A closed port is noticed without a timeout.
	out := o.Once("member replace m2 --dial-timeout=1h --command-timeout=1h", `^Member .* removed from .*\nMember .* added as learner to .*\n\nETCD_NAME="m2"\n`)

	// Before the learner starts, it has no name.
	s := c.Members[2]
	promote := harness.StartLive(t, c.Members[0], o.Tool, nil, "member", "promote", "m2", "--wait")
	s.Dir = filepath.Join(t.TempDir(), "data")
	c.Configure(2, "existing", regexp.MustCompile(`ETCD_INITIAL_CLUSTER="(.*)"`).FindStringSubmatch(out)[1:])
	s.Launch(t)
	if out := promote.End(); !strings.Contains(out, "promoted in cluster") {
		t.Fatal(out)
	}
	o.Once("member update m2 --wait --peer-urls="+c.Peers[2], `^Member .* updated in `)
	o.Once("member update m2 --peer-urls=http://127.0.0.1:99999", lastLine("Cause: URL port .*", 1))
}

// mockServer serves the services that a function registers, and gives its address.
func mockServer(t testing.TB, register func(*grpc.Server)) string {
	l, server := harness.OK[net.Listener](t)(net.Listen("tcp", "127.0.0.1:0")), grpc.NewServer()
	register(server)
	go server.Serve(l)
	t.Cleanup(server.Stop)
	return l.Addr().String()
}

// slowCluster applies a removal, but reports a timeout for it.
type slowCluster struct {
	pb.UnimplementedClusterServer
	removed atomic.Bool
}

func (c *slowCluster) MemberList(context.Context, *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	if c.removed.Load() {
		return &pb.MemberListResponse{}, nil
	}
	return &pb.MemberListResponse{Members: []*pb.Member{{ID: 7, Name: "db1"}}}, nil
}

func (c *slowCluster) MemberRemove(context.Context, *pb.MemberRemoveRequest) (*pb.MemberRemoveResponse, error) {
	if c.removed.Swap(true) {
		return nil, rpctypes.ErrGRPCMemberNotFound
	}
	return nil, rpctypes.ErrGRPCTimeout
}

func TestWaitNoticesAChangeThatTimedOut(t *testing.T) {
	t.Parallel()
	o := harness.NewOperator(t, mockServer(t, func(s *grpc.Server) { pb.RegisterClusterServer(s, &slowCluster{}) }))
	o.Once("member remove db1 --wait", `^Member +7 removed from .*\n--\nWaiting: etcdserver: request timed out\n`+harness.Succeeds)
	o.Once("member remove db1 --wait", lastLine("Error: etcdserver: member not found", 1))
}

// learnerFirst answers the first login as a learner does, whichever endpoint gets it.
type learnerFirst struct {
	pb.UnimplementedAuthServer
	asked atomic.Bool
}

func (a *learnerFirst) Authenticate(context.Context, *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	if !a.asked.Swap(true) {
		return nil, rpctypes.ErrGRPCNotSupportedForLearner
	}
	return &pb.AuthenticateResponse{Token: "token"}, nil
}

func TestLoginGoesOnFromALearner(t *testing.T) {
	t.Parallel()
	auth := &learnerFirst{}
	member := func(s *grpc.Server) {
		pb.RegisterAuthServer(s, auth)
		pb.RegisterClusterServer(s, &slowCluster{})
	}
	o := harness.NewOperator(t, mockServer(t, member), mockServer(t, member))
	o.Once("member list --user=root:secret --dial-timeout=1m", `db1.*\n--\n`+harness.Succeeds)
}

func TestToolsWithoutALeader(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch"})
	o, s, dir, etchutl := harness.NewOperator(t, c.Members[0].OwnEndpoint()), c.Members[0], t.TempDir(), harness.LinkTo(t, "etchutl")
	o.Soon("put a 1", harness.Succeeds)
	id := c.ID(t, 0)
	c.Members[1].Stop(t, syscall.SIGKILL)
	o.Soon("backup "+dir+briefly, lastLine("Error: no backup was saved: .*no leader", 1))
	o.Soon("member status"+briefly, lastLine("Error: m0: etcdserver: no leader; m1: .*refused", 1))
	if out := harness.Utl(etchutl, dir, "doctor", s.Dir, "--timeout=1s"); !strings.HasPrefix(out, "--\nWaiting for the lock") {
		t.Error(out)
	}

	status := harness.OK[*pb.StatusResponse](t)(pb.NewMaintenanceClient(harness.Dial(t, s)).Status(harness.Timeout(), &pb.StatusRequest{}))
	s.Stop(t, syscall.SIGTERM)
	want := fmt.Sprintf(`(?s)^Name: +m0\nMember ID: +%x\nCluster ID: +%x\nLast term: +[1-9]\d*\nLast index: +\d+\n.*Applied index: +%d\nRevision: +%d\n.* m1=%s\n`,
		id, status.Header.ClusterId, status.RaftAppliedIndex, status.Header.Revision, c.Peers[1])
	if out := harness.Utl(etchutl, dir, "inspect", s.Dir); !regexp.MustCompile(want).MatchString(out) {
		t.Errorf("not %q:\n%s", want, out)
	}
	o.Soon("get a"+briefly, lastLine("Error: context deadline exceeded\nCause: "+s.OwnEndpoint()+": connection refused", 1))
	o.Soon("get a --user=root:r"+briefly, lastLine("Cause: "+s.OwnEndpoint()+": connection refused", 2))
	o.Soon("endpoint status"+briefly, lastLine("Cause: "+s.OwnEndpoint()+": connection refused", 1))
}

// leaderless never answers a login.
type leaderless struct{ pb.UnimplementedAuthServer }

func (leaderless) Authenticate(ctx context.Context, _ *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

func TestALoginThatTimesOutSaysWhy(t *testing.T) {
	t.Parallel()
	o := harness.NewOperator(t, mockServer(t, func(s *grpc.Server) { pb.RegisterAuthServer(s, leaderless{}) }))
	o.Soon("endpoint status --user=root:r"+briefly, lastLine("Cause: .*needs a leader.*etchutl inspect.*", 2))
}

// ownLeader is a healthy member that leads in term 5, as each of two is that were forced into a new cluster.
type ownLeader struct {
	pb.UnimplementedKVServer
	pb.UnimplementedMaintenanceServer
	id uint64
}

func (ownLeader) Range(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
	return &pb.RangeResponse{}, nil
}

func (ownLeader) Alarm(context.Context, *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	return &pb.AlarmResponse{}, nil
}

func (m ownLeader) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	return &pb.StatusResponse{Header: &pb.ResponseHeader{ClusterId: 1, MemberId: m.id, RaftTerm: 5}, Leader: m.id}, nil
}

func TestHealthFailsForTwoLeaders(t *testing.T) {
	t.Parallel()
	member := func(id uint64) string {
		return mockServer(t, func(s *grpc.Server) {
			pb.RegisterKVServer(s, ownLeader{id: id})
			pb.RegisterMaintenanceServer(s, ownLeader{id: id})
		})
	}
	harness.NewOperator(t, member(1), member(2)).Once("endpoint health", lastLine("Error: .*their leaders in term 5 are 1 and 2", 1))
}

func TestCompactionNowAndTxnToTheEnd(t *testing.T) {
	t.Parallel()
	o := harness.NewOperator(t, harness.StartServer(t, "etch").Endpoint())
	for _, step := range [][2]string{
		{"\nput a b", "^SUCCESS\n\nOK\n"},
		{"value(\"a\") = \"b\"\n\nput a c\n", "^SUCCESS\n\nOK\n"},
		{"value(\"a\") = \"b\"\n\n\nget a\n", "^FAILURE\n\na\nc\n"},
		{"put(\"a\") = \"b\"", lastLine("Error: malformed comparison.*", 3)},
		{"value(\"a\") = \"b\"\n", lastLine("Error: EOF\nCause: the input has no request.*", 3)},
	} {
		o.Stdin = step[0]
		o.Once("txn", step[1])
	}
	o.Once("compaction now --physical", "^compacted revision 3\n")
	o.Once("compaction now", "^compacted revision 3\n")
	o.Once("get a --rev=2", "has been compacted")
}

func TestTopNamesItsMembersAndQuits(t *testing.T) {
	t.Parallel()
	script, err := exec.LookPath("script")
	if err != nil {
		t.Skip("no script(1) to make a terminal")
	}
	top := harness.LinkTo(t, "etchctl") + " top --interval=100ms --command-timeout=1m --endpoints=" + harness.StartServer(t, "etch").OwnEndpoint()
	cmd := exec.Command(script, "-qefc", top+"; echo status $?; stty -a", "/dev/null")
	log := &harness.Log{Waits: map[string]chan struct{}{}}
	cmd.Stdout, cmd.Stderr = log, log
	in, drawn := harness.OK[io.WriteCloser](t)(cmd.StdinPipe()), log.Seen("(total)")
	harness.Fine(t, cmd.Start())
	defer time.AfterFunc(harness.Patience, func() { cmd.Process.Kill() }).Stop()
	select {
	case <-drawn:
	case <-time.After(harness.Patience):
	}
	io.WriteString(in, "q")
	cmd.Wait()
	for _, want := range []string{" s on default", "status 0", " icanon ", " echo "} {
		if !strings.Contains(log.String(), want) {
			t.Errorf("no %q: %s", want, log.Tail())
		}
	}
}

func TestDoctorTellsV2ReadsFromKeys(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, harness.OldEtcd(t, "3.4"))
	harness.Until(t, "a health check", func() error {
		reply, err := http.Get("http://" + s.OwnEndpoint() + "/health")
		if err == nil && reply.Body.Close() == nil && reply.StatusCode != http.StatusOK {
			return fmt.Errorf("%s", reply.Status)
		}
		return err
	})
	s.Stop(t, syscall.SIGTERM)
	if out := harness.Utl(harness.LinkTo(t, "etchutl"), ".", "doctor", s.Dir); !strings.Contains(out, "v2-data: v2 reads") {
		t.Error(out)
	}
}
