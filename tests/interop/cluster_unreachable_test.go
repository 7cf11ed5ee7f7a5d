package interop

// A member that no other member can connect to. Raft still works, because that member opens its own connections.

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const unreachableLine = "handing over the leadership because no other voter can connect to this member"

// listenElsewhere makes a member listen at another port than that of its stored peer URL, and returns the real URL.
func (c *cluster) listenElsewhere(t *testing.T, i int) string {
	url := fmt.Sprint("http://127.0.0.1:", freePort(t))
	setFlag(c.members[i], "--listen-peer-urls", url)
	return url
}

// leadBriefly is like lead, for a member that may return the leadership before the test can see it lead.
func (c *cluster) leadBriefly(t *testing.T, i int) {
	t.Helper()
	id := c.id(t, i)
	until(t, "leadership moves", func() error {
		client := newClient(t, c.members[c.leader(t)])
		defer client.Close()
		_, err := client.MoveLeader(timeout(), id)
		return err
	})
}

func TestUnreachableMemberHandsOverAndIsReported(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etch", "etcd"} {
		t.Run("beside "+program, func(t *testing.T) {
			t.Parallel()
			const odd = 2
			c := newCluster(t, []string{program, program, "etch"}, "--unsafe-no-fsync")
			route := "--peer-url=" + c.listenElsewhere(t, odd)
			c.start(t)
			c.leadBriefly(t, odd)
			logs(t, c.members[odd].Log, unreachableLine)
			c.awaitLeaderAmong(t, []int{0, 1})
			var lease *clientv3.LeaseGrantResponse
			client := c.client(t)
			until(t, "a lease", func() (err error) { lease, err = client.Grant(timeout(), 600); return err })
			for i := range c.members {
				through := newClient(t, c.members[i])
				until(t, "a renewal through "+c.name(i), func() error {
					_, err := through.KeepAliveOnce(timeout(), lease.ID)
					return err
				})
			}

			clusterPrints(t, c, 1, "m0: the member has no connection with m2 at its stored peer URL "+c.peers[odd], "status", route)
			metricIs(t, c.members[odd], "etch_cluster_healthy", "0")
			setFlag(c.members[odd], "--listen-peer-urls", c.peers[odd])
			c.exchange(t, odd, "etch")
			clusterPrints(t, c, 0, "leader", "status", "--peer-url="+c.peers[odd])
			metricIs(t, c.members[odd], "etch_cluster_healthy", "1")
		})
	}
}

func TestRepeatedMovesToUnreachableMemberKeepLeases(t *testing.T) {
	t.Parallel()
	for _, program := range plusNightly([]string{"etch"}, "etcd") {
		t.Run("beside "+program, func(t *testing.T) {
			t.Parallel()
			c := newCluster(t, []string{program, "etch"}, "--unsafe-no-fsync")
			c.listenElsewhere(t, 1)
			c.start(t)
			c.awaitLeaderAmong(t, []int{0})
			client := newClient(t, c.members[0])
			var lease *clientv3.LeaseGrantResponse
			until(t, "a lease", func() (err error) { lease, err = client.Grant(timeout(), 30); return err })
			ok[<-chan *clientv3.LeaseKeepAliveResponse](t)(client.KeepAlive(t.Context(), lease.ID))
			// With a backoff that doubles, the member would lead for longer than the TTL after the fifth move.
			for move := range 5 {
				c.leadBriefly(t, 1)
				c.awaitLeaderAmong(t, []int{0})
				until(t, fmt.Sprint("a renewal after move ", move), func() error {
					_, err := client.KeepAliveOnce(timeout(), lease.ID)
					return err
				})
			}
		})
	}
}

func TestPortThatClosesLaterIsReported(t *testing.T) {
	t.Parallel()
	c := newCluster(t, []string{"etch", "etch"}, "--unsafe-no-fsync")
	advertised, hidden := c.hidePeerPort(t, 1)
	var isClosed atomic.Bool
	startRelay(t, advertised, func(relayClient) relayRoute {
		if isClosed.Load() {
			return relayRoute{}
		}
		return relayRoute{target: hidden}
	})
	c.start(t)
	metricIs(t, c.members[0], "etch_cluster_healthy", "1")
	isClosed.Store(true)
	metricIs(t, c.members[0], "etch_cluster_healthy", "0")
}

func TestRestartsOfFollowersCauseNoHandover(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etch", "etcd"}, "--unsafe-no-fsync")
	c.lead(t, 0)
	for _, signal := range []syscall.Signal{syscall.SIGKILL, syscall.SIGTERM} {
		followers := c.members[1:]
		for _, s := range followers {
			s.Stop(t, signal)
		}
		for _, s := range followers {
			s.Launch(t)
		}
		c.ready(t, 1)
		c.ready(t, 2)
		c.agree(t)
	}
	for _, s := range c.members {
		if strings.Contains(s.Log.String(), unreachableLine) {
			t.Errorf("a needless handover:\n%s", s.Log.Tail())
		}
	}
}

// endingStreams puts a proxy before each peer port that ends all raft streams together, like Envoy with a route timeout.
// The proxy closes the member's side first, and the caller's side 2 s later.
func (c *cluster) endingStreams(t *testing.T, period time.Duration) {
	const lateClose = 2 * time.Second
	began := time.Now()
	for i := range c.members {
		advertised, hidden := c.hidePeerPort(t, i)
		startRelay(t, advertised, func(client relayClient) relayRoute {
			const stream = "GET /raft/stream"
			if start, _ := client.input.Peek(len(stream)); string(start) != stream {
				return relayRoute{target: hidden}
			}
			if member, err := net.Dial("tcp", hidden); err == nil {
				member.SetDeadline(time.Now().Add(period - time.Since(began)%period))
				go io.Copy(member, client.input)
				_, err = io.Copy(client, member)
				member.Close()
				if errors.Is(err, os.ErrDeadlineExceeded) {
					time.Sleep(lateClose)
				}
			}
			return relayRoute{}
		})
	}
}

func TestAbandonedLeaseExpiresWhileAProxyEndsTheStreams(t *testing.T) {
	t.Parallel()
	for _, programs := range plusNightly([][]string{{"etch", "etch", "etch"}}, []string{"etch", "etch", "etcd"}, []string{"etcd", "etcd", "etcd"}) {
		t.Run(strings.Join(programs, " "), func(t *testing.T) {
			t.Parallel()
			c := newCluster(t, programs, "--unsafe-no-fsync")
			c.endingStreams(t, 4*time.Second)
			c.start(t)
			client := c.client(t)
			var lease *clientv3.LeaseGrantResponse
			until(t, "a lease", func() (err error) { lease, err = client.Grant(timeout(), 9); return err })
			until(t, "a key", func() error { _, err := client.Put(timeout(), "held", "", clientv3.WithLease(lease.ID)); return err })
			until(t, "the lease expires", holds(func() bool {
				found, err := client.Get(timeout(), "held")
				return err == nil && found.Count == 0
			}))
		})
	}
}
