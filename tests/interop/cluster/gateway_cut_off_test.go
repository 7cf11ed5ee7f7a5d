package cluster

// The gateway and a member that has no leader.

import (
	"fmt"
	"io"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

func TestGatewayDismissesTheClientsOfACutOffMember(t *testing.T) {
	t.Parallel()
	const dismissal = "dismissing the clients of an endpoint that has no leader"
	c := harness.NewCluster(t, []string{"etch", "etch", "etch"}, "--heartbeat-interval=50", "--election-timeout=500")
	links := c.RelayPeers(t)
	c.Start(t)
	ids := []uint64{c.ID(t, 0), c.ID(t, 1), c.ID(t, 2)}
	g := harness.StartGateway(t, c.Endpoints()...)
	client := g.Client(t)
	// place returns the member to which the client's connection leads.
	place := func() int {
		read := harness.Retried(t, "a local read", func() (*clientv3.GetResponse, error) {
			return client.Get(harness.Timeout(), "k", clientv3.WithSerializable())
		})
		for i, id := range ids {
			if id == read.Header.MemberId {
				return i
			}
		}
		t.Fatalf("member %x has answered", read.Header.MemberId)
		return 0
	}
	lonely := place()
	links.CutOff(lonely, ids[lonely])
	// Unlike a write, a serializable read succeeds at the member that is cut off.
	harness.Until(t, "the client moves", harness.Holds(func() bool { return place() != lonely }))
	g.Await(t, fmt.Sprintf(`%s","address":"%s"`, dismissal, c.Members[lonely].OwnEndpoint()))

	// Without a quorum no member serves, so the client stays.
	second := place()
	c.Members[3-lonely-second].Stop(t, syscall.SIGKILL)
	harness.Until(t, "the member reports its lost leader", harness.Holds(func() bool {
		conn := harness.OK[net.Conn](t)(net.Dial("tcp", c.Members[second].OwnEndpoint()))
		defer conn.Close()
		io.WriteString(conn, "GET /etch/leader HTTP/1.0\r\n\r\n")
		answer, _ := io.ReadAll(conn)
		return strings.Contains(string(answer), "No Leader")
	}))
	before := g.Log.Of(dismissal)
	if harness.HoldsWithin(2*time.Second, func() bool { return g.Log.Of(dismissal) > before }) {
		t.Errorf("the gateway has dismissed clients although no member serves:\n%s", g.Log.Tail())
	}
}
