package cluster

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

	"etch.test/interop/harness"
)

const unreachableLine = "handing over the leadership because no other voter can connect to this member"

// listenElsewhere makes a member listen at another port than that of its stored peer URL, and returns the real URL.
func listenElsewhere(c *harness.Cluster, t *testing.T, i int) string {
	url := fmt.Sprint("http://127.0.0.1:", harness.FreePort(t))
	setFlag(c.Members[i], "--listen-peer-urls", url)
	return url
}

// leadBriefly is like lead, for a member that may return the leadership before the test can see it lead.
func leadBriefly(c *harness.Cluster, t *testing.T, i int) {
	t.Helper()
	id := c.ID(t, i)
	harness.Until(t, "leadership moves", func() error {
		client := harness.NewClient(t, c.Members[c.Leader(t)])
		defer client.Close()
		_, err := client.MoveLeader(harness.Timeout(), id)
		return err
	})
}

func TestUnreachableMemberHandsOverAndIsReported(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etch", "etcd"} {
		t.Run("beside "+program, func(t *testing.T) {
			t.Parallel()
			const odd = 2
			c := harness.NewCluster(t, []string{program, program, "etch"}, "--unsafe-no-fsync")
			route := "--peer-url=" + listenElsewhere(c, t, odd)
			c.Start(t)
			leadBriefly(c, t, odd)
			harness.Logs(t, c.Members[odd].Log, unreachableLine)
			awaitLeaderAmong(c, t, []int{0, 1})
			var lease *clientv3.LeaseGrantResponse
			client := c.Client(t)
			harness.Until(t, "a lease", func() (err error) { lease, err = client.Grant(harness.Timeout(), 600); return err })
			for i := range c.Members {
				through := harness.NewClient(t, c.Members[i])
				harness.Until(t, "a renewal through "+c.Name(i), func() error {
					_, err := through.KeepAliveOnce(harness.Timeout(), lease.ID)
					return err
				})
			}

			harness.ClusterPrints(t, c, 1, "m0: the member has no connection with m2 at its stored peer URL "+c.Peers[odd], "status", route)
			harness.MetricIs(t, c.Members[odd], "etch_cluster_healthy", "0")
			setFlag(c.Members[odd], "--listen-peer-urls", c.Peers[odd])
			c.Exchange(t, odd, "etch")
			harness.ClusterPrints(t, c, 0, "leader", "status", "--peer-url="+c.Peers[odd])
			harness.MetricIs(t, c.Members[odd], "etch_cluster_healthy", "1")
		})
	}
}

func TestRepeatedMovesToUnreachableMemberKeepLeases(t *testing.T) {
	t.Parallel()
	for _, program := range harness.PlusNightly([]string{"etch"}, "etcd") {
		t.Run("beside "+program, func(t *testing.T) {
			t.Parallel()
			c := harness.NewCluster(t, []string{program, "etch"}, "--unsafe-no-fsync")
			listenElsewhere(c, t, 1)
			c.Start(t)
			awaitLeaderAmong(c, t, []int{0})
			client := harness.NewClient(t, c.Members[0])
			var lease *clientv3.LeaseGrantResponse
			harness.Until(t, "a lease", func() (err error) { lease, err = client.Grant(harness.Timeout(), 30); return err })
			harness.OK[<-chan *clientv3.LeaseKeepAliveResponse](t)(client.KeepAlive(t.Context(), lease.ID))
			// With a backoff that doubles, the member would lead for longer than the TTL after the fifth move.
			for move := range 5 {
				leadBriefly(c, t, 1)
				awaitLeaderAmong(c, t, []int{0})
				harness.Until(t, fmt.Sprint("a renewal after move ", move), func() error {
					_, err := client.KeepAliveOnce(harness.Timeout(), lease.ID)
					return err
				})
			}
		})
	}
}

func TestPortThatClosesLaterIsReported(t *testing.T) {
	t.Parallel()
	c := harness.NewCluster(t, []string{"etch", "etch"}, "--unsafe-no-fsync")
	advertised, hidden := c.HidePeerPort(t, 1)
	var isClosed atomic.Bool
	harness.StartRelay(t, advertised, func(harness.RelayClient) harness.RelayRoute {
		if isClosed.Load() {
			return harness.RelayRoute{}
		}
		return harness.RelayRoute{Target: hidden}
	})
	c.Start(t)
	harness.MetricIs(t, c.Members[0], "etch_cluster_healthy", "1")
	isClosed.Store(true)
	harness.MetricIs(t, c.Members[0], "etch_cluster_healthy", "0")
}

func TestRestartsOfFollowersCauseNoHandover(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etcd"}, "--unsafe-no-fsync")
	c.Lead(t, 0)
	for _, signal := range []syscall.Signal{syscall.SIGKILL, syscall.SIGTERM} {
		followers := c.Members[1:]
		for _, s := range followers {
			s.Stop(t, signal)
		}
		for _, s := range followers {
			s.Launch(t)
		}
		c.Ready(t, 1)
		c.Ready(t, 2)
		c.Agree(t)
	}
	for _, s := range c.Members {
		if strings.Contains(s.Log.String(), unreachableLine) {
			t.Errorf("a needless handover:\n%s", s.Log.Tail())
		}
	}
}

// endingStreams puts a proxy before each peer port that ends all raft streams together, like Envoy with a route timeout.
// The proxy closes the member's side first, and the caller's side 2 s later.
func endingStreams(c *harness.Cluster, t *testing.T, period time.Duration) {
	const lateClose = 2 * time.Second
	began := time.Now()
	for i := range c.Members {
		advertised, hidden := c.HidePeerPort(t, i)
		harness.StartRelay(t, advertised, func(client harness.RelayClient) harness.RelayRoute {
			const stream = "GET /raft/stream"
			if start, _ := client.Input.Peek(len(stream)); string(start) != stream {
				return harness.RelayRoute{Target: hidden}
			}
			if member, err := net.Dial("tcp", hidden); err == nil {
				member.SetDeadline(time.Now().Add(period - time.Since(began)%period))
				go io.Copy(member, client.Input)
				_, err = io.Copy(client, member)
				member.Close()
				if errors.Is(err, os.ErrDeadlineExceeded) {
					time.Sleep(lateClose)
				}
			}
			return harness.RelayRoute{}
		})
	}
}

func TestAbandonedLeaseExpiresWhileAProxyEndsTheStreams(t *testing.T) {
	t.Parallel()
	for _, programs := range harness.PlusNightly([][]string{{"etch", "etch", "etch"}}, []string{"etch", "etch", "etcd"}, []string{"etcd", "etcd", "etcd"}) {
		t.Run(strings.Join(programs, " "), func(t *testing.T) {
			t.Parallel()
			c := harness.NewCluster(t, programs, "--unsafe-no-fsync")
			endingStreams(c, t, 4*time.Second)
			c.Start(t)
			client := c.Client(t)
			var lease *clientv3.LeaseGrantResponse
			harness.Until(t, "a lease", func() (err error) { lease, err = client.Grant(harness.Timeout(), 9); return err })
			harness.Until(t, "a key", func() error {
				_, err := client.Put(harness.Timeout(), "held", "", clientv3.WithLease(lease.ID))
				return err
			})
			harness.Until(t, "the lease expires", harness.Holds(func() bool {
				found, err := client.Get(harness.Timeout(), "held")
				return err == nil && found.Count == 0
			}))
		})
	}
}
