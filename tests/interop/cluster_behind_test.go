package interop

// A member that is behind gets the whole store from the leader, and serves meanwhile.

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"syscall"
	"testing"
	"time"
)

// shortLog has leaders forget entries soon, so that a member which was away for a moment needs the store.
var shortLog = []string{"--snapshot-count=200", "--snapshot-catchup-entries=20"}

// of says how often the log holds a text.
func (l *Log) of(text string) int { return strings.Count(l.String(), text) }

// leaveBehind stalls member 0 until the others have given it up and have forgotten what it needs.
func (c *cluster) leaveBehind(t testing.TB, l *traffic, leader int) {
	t.Helper()
	const lost = "lost TCP streaming connection with remote peer"
	others := c.clientExcept(t, 0)
	defer others.Close()
	before := c.members[leader].Log.of(lost)
	c.members[0].Pause(t)
	defer c.members[0].cmd.Process.Signal(syscall.SIGCONT)
	until(t, "the others give up a member that does not read", func() error {
		l.burst(t, others, 10, 50_000)
		if c.members[leader].Log.of(lost) == before {
			return fmt.Errorf("%d streams are lost", before)
		}
		return nil
	})
	l.burst(t, others, 400, 10)
}

// gotSnapshot waits for a member's log to say so: the line may be read later than the member's first answers.
func (c *cluster) gotSnapshot(t testing.TB, i int) {
	t.Helper()
	select {
	case <-c.members[i].Log.Seen("applied snapshot"):
	case <-time.After(patience):
		t.Errorf("member %d has caught up without a snapshot", i)
	}
}

func TestBehindWhileServing(t *testing.T) {
	t.Parallel()
	for _, programs := range plusNightly([][]string{{"etch", "etcd", "etcd"}}, []string{"etch", "etch", "etch"}, []string{"etcd", "etch", "etch"}) {
		t.Run(fmt.Sprint(programs[1], " to ", programs[0]), func(t *testing.T) {
			c := runCluster(t, programs, shortLog...)
			c.lead(t, 1)
			l := c.startTraffic(t, true, 0)
			c.leaveBehind(t, l, 1)
			c.caughtUp(t, 0)
			c.gotSnapshot(t, 0)
			l.end(t, c)
		})
	}
}

// TestBehindKilled kills a member at any moment while it takes in the store, and starts it again.
func TestBehindKilled(t *testing.T) {
	t.Parallel()
	for _, programs := range plusNightly([][]string{{"etch", "etch", "etch"}}, []string{"etch", "etcd", "etcd"}) {
		t.Run(fmt.Sprint("from ", programs[1]), func(t *testing.T) {
			c := runCluster(t, programs, shortLog...)
			c.lead(t, 1)
			l := c.startTraffic(t, true, 0)
			others := c.clientExcept(t, 0)
			g := rand.New(rand.NewPCG(*killSeed, 20))
			l.burst(t, others, 20, 1_000_000)
			installed := 0
			for range 7 {
				c.members[0].Stop(t, syscall.SIGKILL)
				installed += c.members[0].Log.of("applied snapshot")
				l.burst(t, others, 300, 10)
				c.members[0].Launch(t)
				time.Sleep(time.Duration(g.IntN(3000)) * time.Millisecond)
			}
			c.ready(t, 0)
			c.caughtUp(t, 0)
			t.Logf("%d snapshots were installed before a kill", installed)
			l.end(t, c)
			// What came from the leader is a store for any program.
			c.members[0].Stop(t, syscall.SIGKILL)
			c.members[0].Start(t)
			c.exchange(t, 0, "etcd")
			c.agree(t)
		})
	}
}
