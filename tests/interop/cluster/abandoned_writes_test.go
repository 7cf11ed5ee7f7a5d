package cluster

// Writes whose clients have given up must not be sent to a later leader.

import (
	"context"
	"encoding/base64"
	"fmt"
	"io"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	epb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"

	"etch.test/interop/harness"
)

// startJSONCall sends a request on a connection of its own. The body has one %q, for the name in base64.
func startJSONCall(t *testing.T, address, path, body, name string) *net.TCPConn {
	conn := harness.OK[net.Conn](t)(net.Dial("tcp", address)).(*net.TCPConn)
	t.Cleanup(func() { conn.Close() })
	harness.Fine(t, conn.SetDeadline(time.Now().Add(harness.Patience)))
	body = fmt.Sprintf(body, base64.StdEncoding.EncodeToString([]byte(name)))
	harness.OK[int](t)(fmt.Fprintf(conn, "POST %s HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s", path, len(body), body))
	return conn
}

func awaitPendingProposals(t *testing.T, s *harness.Server, count float64) {
	t.Helper()
	harness.Until(t, fmt.Sprint(count, " pending proposals"), harness.Holds(func() bool { return s.MetricSum(t, "etcd_server_proposals_pending") == count }))
}

// The leader is frozen while the writes are sent, and killed when some of the clients have given up.
func TestAbandonedWritesAreNotRepeated(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"}, harness.SourceFlags...)
	c.Lead(t, 0)
	member, client := c.Members[1], c.ClientExcept(t, 0)
	lease, proxy := harness.NewLease(t, client, 600), harness.StartGrpcProxy(t, "--endpoints", member.Endpoint())
	before := harness.PutValue(t, c.ClientOf(t, proxy.Addr), "before", "")
	awaitPendingProposals(t, member, 0)
	c.Members[0].Pause(t)

	var waiting, leaving []*net.TCPConn
	for _, address := range []string{member.Endpoint(), proxy.Addr} {
		waiting = append(waiting, startJSONCall(t, address, "/v3/kv/put", `{"key":%q}`, "awaited"))
		leaving = append(leaving, startJSONCall(t, address, "/v3/kv/put", `{"key":%q}`, "abandoned"))
	}
	lock := startJSONCall(t, member.Endpoint(), "/v3/lock/lock", fmt.Sprintf(`{"name":%%q,"lease":%d}`, lease), "lock")
	ctx, giveUp := context.WithCancel(t.Context())
	go epb.NewElectionClient(harness.Dial(t, member)).Campaign(ctx, &epb.CampaignRequest{Name: []byte("election"), Lease: lease})
	awaitPendingProposals(t, member, 6)
	handled := member.MetricSum(t, "grpc_server_handled_total")
	giveUp()
	for _, conn := range append(leaving, lock) {
		harness.Fine(t, conn.CloseWrite())
	}
	harness.Until(t, "the lock and the campaign have ended", harness.Holds(func() bool { return member.MetricSum(t, "grpc_server_handled_total") >= handled+2 }))
	c.Members[0].Stop(t, syscall.SIGKILL)

	for _, conn := range waiting {
		if answer, _ := io.ReadAll(conn); !strings.HasPrefix(string(answer), "HTTP/1.1 200") {
			t.Errorf("a client that waits at %s gets %q", conn.RemoteAddr(), answer)
		}
	}
	for _, conn := range leaving {
		io.Copy(io.Discard, conn)
	}
	wasWritten(t, member, "abandoned", 0)
	if writes := harness.PutValue(t, client, "after", "") - before - 1; writes != 2 {
		t.Errorf("there were %d writes, not only the two awaited puts", writes)
	}
}

// The deletion of a waiter's key is lost with the leader. etcd could grant that key without writing it, so beside etcd
// the key must stay. A replica learns the programs of the members from its source.
func TestLostDeletionOfAWaiterIsNotRepeatedBesideEtcd(t *testing.T) {
	t.Parallel()
	for leader, want := range map[string]int64{"etcd": 3, "etch": 1} {
		t.Run(leader, func(t *testing.T) {
			t.Parallel()
			c := harness.RunMixedSources(t, []string{leader, "etch", "etch"}, harness.SourceFlags...)
			c.Lead(t, 0)
			client, through := c.ClientExcept(t, 0), []*harness.Server{c.Members[2], harness.StartReplica(t, "replica", c.Peers[1:2]).Server}
			harness.PutValue(t, client, "job/holder", "")
			ctx, giveUp := context.WithCancel(t.Context())
			for _, s := range through {
				go lpb.NewLockClient(harness.Dial(t, s)).Lock(ctx, &lpb.LockRequest{Name: []byte("job"), Lease: harness.NewLease(t, client, 600)})
			}
			for _, s := range through {
				harness.AwaitKeyCount(t, harness.NewClient(t, s), "job/", 3)
				awaitPendingProposals(t, s, 0)
			}
			c.Members[0].Pause(t)
			giveUp()
			for _, s := range through {
				awaitPendingProposals(t, s, 1)
			}
			c.Members[0].Stop(t, syscall.SIGKILL)
			for _, s := range through {
				harness.Until(t, "a put behind the deletion", func() error { return <-startPut(t, s, "after") })
			}
			if got := harness.OK[*clientv3.GetResponse](t)(client.Get(harness.Timeout(), "job/", clientv3.WithPrefix())).Count; got != want {
				t.Errorf("the queue has %d keys, not %d", got, want)
			}
		})
	}
}

func TestLineBreakAfterARequestDoesNotHideTheClose(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etcd", "etch"} {
		s := harness.StartServer(t, program)
		client := harness.NewClient(t, s)
		harness.PutValue(t, client, "job/holder", "")
		body := fmt.Sprintf(`{"name":"am9i","lease":%d}`, harness.NewLease(t, client, 600))
		conn := harness.OK[net.Conn](t)(net.Dial("tcp", s.Endpoint()))
		harness.OK[int](t)(fmt.Fprintf(conn, "POST /v3/lock/lock HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%s\r\n", len(body), body))
		harness.AwaitKeyCount(t, client, "job/", 2)
		harness.Fine(t, conn.Close())
		harness.AwaitKeyCount(t, client, "job/", 1)
	}
}

func TestHalfClosedClientGetsAllPipelinedAnswers(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	harness.PutValue(t, harness.NewClient(t, s), "before", "")
	conn := harness.OK[net.Conn](t)(net.Dial("tcp", s.Endpoint())).(*net.TCPConn)
	defer conn.Close()
	harness.OK[int](t)(io.WriteString(conn, strings.Repeat("POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 14\r\n\r\n"+`{"key":"am9i"}`, 5)))
	harness.Fine(t, conn.CloseWrite())
	if answers, _ := io.ReadAll(conn); strings.Count(string(answers), "HTTP/1.1 200") != 5 {
		t.Errorf("%s", answers)
	}
}

func TestAbandonedPromotionIsNotForwarded(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch"})
	c.Lead(t, 0)
	c.Members[0].Stop(t, syscall.SIGKILL)
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	conn := harness.Dial(t, c.Members[1])
	harness.OK[any](t)(pb.NewMaintenanceClient(conn).Status(harness.Timeout(), &pb.StatusRequest{}))
	pb.NewClusterClient(conn).MemberPromote(ctx, &pb.MemberPromoteRequest{ID: 1})
	// A call that goes on waiting for a leader ends with Unavailable.
	harness.Until(t, "the member ends the call as canceled", harness.Holds(func() bool {
		_, values := (&harness.Side{Server: c.Members[1]}).Families(t)
		for name, value := range values {
			if strings.Contains(name, `"MemberPromote"`) && strings.Contains(name, `grpc_code="Canceled"`) {
				return value == "1"
			}
		}
		return false
	}))
}

func TestAbandonedWriteDoesNotOutwaitALimit(t *testing.T) {
	t.Parallel()
	s := harness.StartLimited(t, "limits: [{prefix: jobs/, bytes-per-second: 1KB}]")
	harness.Until(t, "a put waits for the limit, and is refused", harness.Holds(func() bool {
		// The debt is shorter than the second for which a half-closed client is served.
		harness.PutValue(t, s.Admin, "jobs/large", strings.Repeat("x", 700))
		conn := startJSONCall(t, s.Endpoint(), "/v3/kv/put", `{"key":%q}`, "jobs/abandoned")
		harness.Fine(t, conn.CloseWrite())
		answer, _ := io.ReadAll(conn)
		return strings.Contains(string(answer), "etcdserver: too many requests")
	}))
}
