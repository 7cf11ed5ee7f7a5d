package cluster

// A member that is behind gets the whole store from the leader, and serves meanwhile.

import (
	"fmt"
	"math/rand/v2"
	"syscall"
	"testing"
	"time"

	"etch.test/interop/harness"
)

// shortLog has leaders forget entries soon, so that a member which was away for a moment needs the store.
var shortLog = []string{"--snapshot-count=200", "--snapshot-catchup-entries=20"}

// leaveBehind stalls member 0 until the others have given it up and have forgotten what it needs.
func leaveBehind(c *harness.Cluster, t testing.TB, l *harness.Traffic, leader int) {
	t.Helper()
	const lost = "lost TCP streaming connection with remote peer"
	others := c.ClientExcept(t, 0)
	defer others.Close()
	before := c.Members[leader].Log.Of(lost)
	c.Members[0].Pause(t)
	defer c.Members[0].Cmd.Process.Signal(syscall.SIGCONT)
	harness.Until(t, "the others give up a member that does not read", func() error {
		l.Burst(t, others, 10, 50_000)
		if c.Members[leader].Log.Of(lost) == before {
			return fmt.Errorf("%d streams are lost", before)
		}
		return nil
	})
	l.Burst(t, others, 400, 10)
}

// gotSnapshot waits for a member's log to say so: the line may be read later than the member's first answers.
func gotSnapshot(c *harness.Cluster, t testing.TB, i int) {
	t.Helper()
	select {
	case <-c.Members[i].Log.Seen("applied snapshot"):
	case <-time.After(harness.Patience):
		t.Errorf("member %d has caught up without a snapshot", i)
	}
}

func TestBehindWhileServing(t *testing.T) {
	t.Parallel()
	for _, programs := range harness.PlusNightly([][]string{{"etch", "etcd", "etcd"}}, []string{"etch", "etch", "etch"}, []string{"etcd", "etch", "etch"}) {
		t.Run(fmt.Sprint(programs[1], " to ", programs[0]), func(t *testing.T) {
			c := harness.RunCluster(t, programs, shortLog...)
			c.Lead(t, 1)
			l := c.StartTraffic(t, true, 0)
			leaveBehind(c, t, l, 1)
			c.CaughtUp(t, 0)
			gotSnapshot(c, t, 0)
			l.End(t, c)
		})
	}
}

// TestBehindKilled kills a member at any moment while it takes in the store, and starts it again.
func TestBehindKilled(t *testing.T) {
	t.Parallel()
	for _, programs := range harness.PlusNightly([][]string{{"etch", "etch", "etch"}}, []string{"etch", "etcd", "etcd"}) {
		t.Run(fmt.Sprint("from ", programs[1]), func(t *testing.T) {
			c := harness.RunCluster(t, programs, shortLog...)
			c.Lead(t, 1)
			l := c.StartTraffic(t, true, 0)
			others := c.ClientExcept(t, 0)
			g := rand.New(rand.NewPCG(*harness.KillSeed, 20))
			l.Burst(t, others, 20, 1_000_000)
			installed := 0
			for range 7 {
				c.Members[0].Stop(t, syscall.SIGKILL)
				installed += c.Members[0].Log.Of("applied snapshot")
				l.Burst(t, others, 300, 10)
				c.Members[0].Launch(t)
				time.Sleep(time.Duration(g.IntN(3000)) * time.Millisecond)
			}
			c.Ready(t, 0)
			c.CaughtUp(t, 0)
			t.Logf("%d snapshots were installed before a kill", installed)
			l.End(t, c)
			// What came from the leader is a store for any program.
			c.Members[0].Stop(t, syscall.SIGKILL)
			c.Members[0].Start(t)
			c.Exchange(t, 0, "etcd")
			c.Agree(t)
		})
	}
}
