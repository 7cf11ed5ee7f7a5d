package interop

// Members with --avoid-leadership.

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
)

const (
	avoidLeadership = "--avoid-leadership"
	avoidedLine     = "handing over the leadership because of --avoid-leadership"
)

// moveAway puts a relay before each peer port. The relays delay raft's connections to and from the member far.
func (c *cluster) moveAway(t *testing.T, far int, roundTrip time.Duration) {
	for i := range c.members {
		advertised, hidden := c.hidePeerPort(t, i)
		distant := fleetLink{Listen: fmt.Sprint("127.0.0.1:", freePort(t)), Target: hidden, Delay: roundTrip / 2}
		distant.start(t)
		startRelay(t, advertised, func(peer relayClient) relayRoute {
			// The headers of the first request have the sender's peer URL.
			peer.input.Peek(1)
			if head, _ := peer.input.Peek(peer.input.Buffered()); i == far || bytes.Contains(head, []byte(c.peers[far]+"\r\n")) {
				return relayRoute{target: distant.Listen}
			}
			return relayRoute{target: hidden}
		})
	}
}

// logPutLatency writes through a member, and logs the median latency.
func (c *cluster) logPutLatency(t *testing.T, through int, when string) {
	t.Helper()
	client, times := newClient(t, c.members[through]), make([]time.Duration, 11)
	defer client.Close()
	for i := range times {
		began := time.Now()
		until(t, "a put "+when, func() error { return putWithin(client, patience/3, "key", when) })
		times[i] = time.Since(began)
	}
	slices.Sort(times)
	t.Logf("%s: the median put takes %v", when, times[len(times)/2].Round(100*time.Microsecond))
}

// awaitLeaderAmong writes until one of the wanted members leads.
func (c *cluster) awaitLeaderAmong(t *testing.T, wanted []int, down ...int) {
	t.Helper()
	client := c.clientExcept(t, down...)
	defer client.Close()
	until(t, fmt.Sprint("a leader among ", wanted), func() error {
		err := putWithin(client, time.Second, "key", "waiting")
		if leader := c.leader(t, down...); !slices.Contains(wanted, leader) {
			return fmt.Errorf("member %d leads\n%s", leader, c.members[leader].Log.Tail())
		}
		return err
	})
}

func TestDistantMemberAvoidsLeadership(t *testing.T) {
	t.Parallel()
	for _, program := range plusNightly([]string{"etch"}, "etcd") {
		t.Run("beside "+program, func(t *testing.T) {
			const far = 2
			near := []int{0, 1}
			c := newCluster(t, []string{program, program, program})
			c.moveAway(t, far, 50*time.Millisecond)
			c.start(t)
			c.lead(t, far)
			c.logPutLatency(t, 0, "while the distant member leads without the flag")

			c.members[far].Own = append(c.members[far].Own, avoidLeadership)
			c.exchange(t, far, "etch")
			c.lead(t, far)
			began := time.Now()
			c.awaitLeaderAmong(t, near)
			t.Log("the distant member hands over after", time.Since(began))
			logs(t, c.members[far].Log, avoidedLine)
			c.logPutLatency(t, 0, "with the flag")

			// The near follower is lost first, and then each leader.
			leader := c.leader(t) % far
			for _, lost := range plusNightly([]int{1 - leader, leader}, 1-leader) {
				c.members[lost].Stop(t, syscall.SIGKILL)
				began = time.Now()
				c.awaitLeaderAmong(t, near, lost)
				t.Log("the other near member leads after", time.Since(began))
				c.logPutLatency(t, 1-lost, "without "+c.name(lost))
				c.members[lost].Start(t)
				c.caughtUp(t, lost)
				c.awaitLeaderAmong(t, near)
				c.logPutLatency(t, 1-lost, "after the return of "+c.name(lost))
			}
			c.agree(t)
		})
	}
}

func TestLeadershipGoesToMembersThatDoNotAvoidIt(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etch", "etch"}, avoidLeadership, "--unsafe-no-fsync")
	removeFlag := func(i int) {
		c.members[i].Own = append(c.members[i].Own, avoidLeadership+"=false")
		c.exchange(t, i, "etch")
	}
	peer := "--peer-url=" + c.peers[2]
	clusterPrints(t, c, 0, "Members with --avoid-leadership: m0, m1, m2\n", "status", peer)
	removeFlag(0)
	c.awaitLeaderAmong(t, []int{0})

	// Without the flag, the stopping leader would choose m2, which has been connected longest.
	removeFlag(1)
	clusterPrints(t, c, 0, "Members with --avoid-leadership: m2\n", "status", peer)
	const field = `"avoids_leadership"`
	if out := clusterPrints(t, c, 0, field, "status", peer, "-w", "json"); strings.Count(out, field) != 1 {
		t.Errorf("only m2 has the flag:\n%s", out)
	}
	c.lead(t, 0)
	preferred := c.id(t, 1)
	c.members[0].Stop(t, syscall.SIGTERM)
	logs(t, c.members[0].Log, fmt.Sprintf(`"transferee-member-id":"%x"`, preferred))
}
