package interop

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
)

// startJSONCall sends a request on a connection of its own. The body has one %q, for the name in base64.
func startJSONCall(t *testing.T, address, path, body, name string) *net.TCPConn {
	conn := ok[net.Conn](t)(net.Dial("tcp", address)).(*net.TCPConn)
	t.Cleanup(func() { conn.Close() })
	fine(t, conn.SetDeadline(time.Now().Add(patience)))
	body = fmt.Sprintf(body, base64.StdEncoding.EncodeToString([]byte(name)))
	ok[int](t)(fmt.Fprintf(conn, "POST %s HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s", path, len(body), body))
	return conn
}

func awaitPendingProposals(t *testing.T, s *Server, count float64) {
	t.Helper()
	until(t, fmt.Sprint(count, " pending proposals"), holds(func() bool { return s.metricSum(t, "etcd_server_proposals_pending") == count }))
}

// The leader is frozen while the writes are sent, and killed when some of the clients have given up.
func TestAbandonedWritesAreNotRepeated(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etch", "etch"}, sourceFlags...)
	c.lead(t, 0)
	member, client := c.members[1], c.clientExcept(t, 0)
	lease, proxy := newLease(t, client, 600), startGrpcProxy(t, "--endpoints", member.Endpoint())
	before := putValue(t, c.clientOf(t, proxy.addr), "before", "")
	awaitPendingProposals(t, member, 0)
	c.members[0].Pause(t)

	var waiting, leaving []*net.TCPConn
	for _, address := range []string{member.Endpoint(), proxy.addr} {
		waiting = append(waiting, startJSONCall(t, address, "/v3/kv/put", `{"key":%q}`, "awaited"))
		leaving = append(leaving, startJSONCall(t, address, "/v3/kv/put", `{"key":%q}`, "abandoned"))
	}
	lock := startJSONCall(t, member.Endpoint(), "/v3/lock/lock", fmt.Sprintf(`{"name":%%q,"lease":%d}`, lease), "lock")
	ctx, giveUp := context.WithCancel(t.Context())
	go epb.NewElectionClient(dial(t, member)).Campaign(ctx, &epb.CampaignRequest{Name: []byte("election"), Lease: lease})
	awaitPendingProposals(t, member, 6)
	handled := member.metricSum(t, "grpc_server_handled_total")
	giveUp()
	for _, conn := range append(leaving, lock) {
		fine(t, conn.CloseWrite())
	}
	until(t, "the lock and the campaign have ended", holds(func() bool { return member.metricSum(t, "grpc_server_handled_total") >= handled+2 }))
	c.members[0].Stop(t, syscall.SIGKILL)

	for _, conn := range waiting {
		if answer, _ := io.ReadAll(conn); !strings.HasPrefix(string(answer), "HTTP/1.1 200") {
			t.Errorf("a client that waits at %s gets %q", conn.RemoteAddr(), answer)
		}
	}
	for _, conn := range leaving {
		io.Copy(io.Discard, conn)
	}
	wasWritten(t, member, "abandoned", 0)
	if writes := putValue(t, client, "after", "") - before - 1; writes != 2 {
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
			c := runMixedSources(t, []string{leader, "etch", "etch"}, sourceFlags...)
			c.lead(t, 0)
			client, through := c.clientExcept(t, 0), []*Server{c.members[2], startReplica(t, "replica", c.peers[1:2]).Server}
			putValue(t, client, "job/holder", "")
			ctx, giveUp := context.WithCancel(t.Context())
			for _, s := range through {
				go lpb.NewLockClient(dial(t, s)).Lock(ctx, &lpb.LockRequest{Name: []byte("job"), Lease: newLease(t, client, 600)})
			}
			for _, s := range through {
				awaitKeyCount(t, newClient(t, s), "job/", 3)
				awaitPendingProposals(t, s, 0)
			}
			c.members[0].Pause(t)
			giveUp()
			for _, s := range through {
				awaitPendingProposals(t, s, 1)
			}
			c.members[0].Stop(t, syscall.SIGKILL)
			for _, s := range through {
				until(t, "a put behind the deletion", func() error { return <-startPut(t, s, "after") })
			}
			if got := ok[*clientv3.GetResponse](t)(client.Get(timeout(), "job/", clientv3.WithPrefix())).Count; got != want {
				t.Errorf("the queue has %d keys, not %d", got, want)
			}
		})
	}
}

func TestLineBreakAfterARequestDoesNotHideTheClose(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etcd", "etch"} {
		s := startServer(t, program)
		client := newClient(t, s)
		putValue(t, client, "job/holder", "")
		body := fmt.Sprintf(`{"name":"am9i","lease":%d}`, newLease(t, client, 600))
		conn := ok[net.Conn](t)(net.Dial("tcp", s.Endpoint()))
		ok[int](t)(fmt.Fprintf(conn, "POST /v3/lock/lock HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%s\r\n", len(body), body))
		awaitKeyCount(t, client, "job/", 2)
		fine(t, conn.Close())
		awaitKeyCount(t, client, "job/", 1)
	}
}

func TestHalfClosedClientGetsAllPipelinedAnswers(t *testing.T) {
	t.Parallel()
	s := startServer(t, "etch")
	putValue(t, newClient(t, s), "before", "")
	conn := ok[net.Conn](t)(net.Dial("tcp", s.Endpoint())).(*net.TCPConn)
	defer conn.Close()
	ok[int](t)(io.WriteString(conn, strings.Repeat("POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 14\r\n\r\n"+`{"key":"am9i"}`, 5)))
	fine(t, conn.CloseWrite())
	if answers, _ := io.ReadAll(conn); strings.Count(string(answers), "HTTP/1.1 200") != 5 {
		t.Errorf("%s", answers)
	}
}

func TestAbandonedPromotionIsNotForwarded(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etch"})
	c.lead(t, 0)
	c.members[0].Stop(t, syscall.SIGKILL)
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	conn := dial(t, c.members[1])
	ok[any](t)(pb.NewMaintenanceClient(conn).Status(timeout(), &pb.StatusRequest{}))
	pb.NewClusterClient(conn).MemberPromote(ctx, &pb.MemberPromoteRequest{ID: 1})
	// A call that goes on waiting for a leader ends with Unavailable.
	until(t, "the member ends the call as canceled", holds(func() bool {
		_, values := (&Side{Server: c.members[1]}).families(t)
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
	s := startLimited(t, "limits: [{prefix: jobs/, bytes-per-second: 1KB}]")
	until(t, "a put waits for the limit, and is refused", holds(func() bool {
		// The debt is shorter than the second for which a half-closed client is served.
		putValue(t, s.admin, "jobs/large", strings.Repeat("x", 700))
		conn := startJSONCall(t, s.Endpoint(), "/v3/kv/put", `{"key":%q}`, "jobs/abandoned")
		fine(t, conn.CloseWrite())
		answer, _ := io.ReadAll(conn)
		return strings.Contains(string(answer), "etcdserver: too many requests")
	}))
}
