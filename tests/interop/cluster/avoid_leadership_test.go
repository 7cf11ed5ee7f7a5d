package cluster

// Members with --avoid-leadership.

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"etch.test/interop/harness"
)

const (
	avoidLeadership = "--avoid-leadership"
	avoidedLine     = "handing over the leadership because of --avoid-leadership"
)

// moveAway puts a relay before each peer port. The relays delay raft's connections to and from the member far.
func moveAway(c *harness.Cluster, t *testing.T, far int, roundTrip time.Duration) {
	for i := range c.Members {
		advertised, hidden := c.HidePeerPort(t, i)
		distant := harness.SlowLink{Listen: fmt.Sprint("127.0.0.1:", harness.FreePort(t)), Target: hidden, Delay: roundTrip / 2}
		distant.Start(t)
		harness.StartRelay(t, advertised, func(peer harness.RelayClient) harness.RelayRoute {
			// The headers of the first request have the sender's peer URL.
			peer.Input.Peek(1)
			if head, _ := peer.Input.Peek(peer.Input.Buffered()); i == far || bytes.Contains(head, []byte(c.Peers[far]+"\r\n")) {
				return harness.RelayRoute{Target: distant.Listen}
			}
			return harness.RelayRoute{Target: hidden}
		})
	}
}

// logPutLatency writes through a member, and logs the median latency.
func logPutLatency(c *harness.Cluster, t *testing.T, through int, when string) {
	t.Helper()
	client, times := harness.NewClient(t, c.Members[through]), make([]time.Duration, 11)
	defer client.Close()
	for i := range times {
		began := time.Now()
		harness.Until(t, "a put "+when, func() error { return harness.PutWithin(client, harness.Patience/3, "key", when) })
		times[i] = time.Since(began)
	}
	slices.Sort(times)
	t.Logf("%s: the median put takes %v", when, times[len(times)/2].Round(100*time.Microsecond))
}

// awaitLeaderAmong writes until one of the wanted members leads.
func awaitLeaderAmong(c *harness.Cluster, t *testing.T, wanted []int, down ...int) {
	t.Helper()
	client := c.ClientExcept(t, down...)
	defer client.Close()
	harness.Until(t, fmt.Sprint("a leader among ", wanted), func() error {
		err := harness.PutWithin(client, time.Second, "key", "waiting")
		if leader := c.Leader(t, down...); !slices.Contains(wanted, leader) {
			return fmt.Errorf("member %d leads\n%s", leader, c.Members[leader].Log.Tail())
		}
		return err
	})
}

func TestDistantMemberAvoidsLeadership(t *testing.T) {
	t.Parallel()
	for _, program := range harness.PlusNightly([]string{"etch"}, "etcd") {
		t.Run("beside "+program, func(t *testing.T) {
			const far = 2
			near := []int{0, 1}
			c := harness.NewCluster(t, []string{program, program, program})
			moveAway(c, t, far, 50*time.Millisecond)
			c.Start(t)
			c.Lead(t, far)
			logPutLatency(c, t, 0, "while the distant member leads without the flag")

			c.Members[far].Own = append(c.Members[far].Own, avoidLeadership)
			c.Exchange(t, far, "etch")
			c.Lead(t, far)
			began := time.Now()
			awaitLeaderAmong(c, t, near)
			t.Log("the distant member hands over after", time.Since(began))
			harness.Logs(t, c.Members[far].Log, avoidedLine)
			logPutLatency(c, t, 0, "with the flag")

			// The near follower is lost first, and then each leader.
			leader := c.Leader(t) % far
			for _, lost := range harness.PlusNightly([]int{1 - leader, leader}, 1-leader) {
				c.Members[lost].Stop(t, syscall.SIGKILL)
				began = time.Now()
				awaitLeaderAmong(c, t, near, lost)
				t.Log("the other near member leads after", time.Since(began))
				logPutLatency(c, t, 1-lost, "without "+c.Name(lost))
				c.Members[lost].Start(t)
				c.CaughtUp(t, lost)
				awaitLeaderAmong(c, t, near)
				logPutLatency(c, t, 1-lost, "after the return of "+c.Name(lost))
			}
			c.Agree(t)
		})
	}
}

func TestLeadershipGoesToMembersThatDoNotAvoidIt(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"}, avoidLeadership, "--unsafe-no-fsync")
	removeFlag := func(i int) {
		c.Members[i].Own = append(c.Members[i].Own, avoidLeadership+"=false")
		c.Exchange(t, i, "etch")
	}
	peer := "--peer-url=" + c.Peers[2]
	harness.ClusterPrints(t, c, 0, "Members with --avoid-leadership: m0, m1, m2\n", "status", peer)
	removeFlag(0)
	awaitLeaderAmong(c, t, []int{0})

	// Without the flag, the stopping leader would choose m2, which has been connected longest.
	removeFlag(1)
	harness.ClusterPrints(t, c, 0, "Members with --avoid-leadership: m2\n", "status", peer)
	const field = `"avoids_leadership"`
	if out := harness.ClusterPrints(t, c, 0, field, "status", peer, "-w", "json"); strings.Count(out, field) != 1 {
		t.Errorf("only m2 has the flag:\n%s", out)
	}
	c.Lead(t, 0)
	preferred := c.ID(t, 1)
	c.Members[0].Stop(t, syscall.SIGTERM)
	harness.Logs(t, c.Members[0].Log, fmt.Sprintf(`"transferee-member-id":"%x"`, preferred))
}
