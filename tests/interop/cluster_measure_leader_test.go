package interop

// How long clients notice that a leader has died, compared with etcd: run only when it is asked for.
//
//	ETCH_MEASURE=1 go test -count=1 -run TestMeasureLostLeader -v .

import (
	"context"
	"os"
	"slices"
	"syscall"
	"testing"
	"time"
)

// loseLeader kills the leader, starts it again, and gives the time until another member had taken a write.
func (c *cluster) loseLeader(t testing.TB) time.Duration {
	t.Helper()
	lost := c.leader(t)
	others := c.clientExcept(t, lost)
	defer others.Close()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	c.members[lost].Stop(t, syscall.SIGKILL)
	began, taken := time.Now(), make(chan time.Duration, 1)
	// A write that was passed on to the lost leader is never answered: there is a new one every 50 ms.
	for next := time.NewTicker(50 * time.Millisecond); ; {
		go func() {
			if _, err := others.Put(ctx, "a", "1"); err == nil {
				select {
				case taken <- time.Since(began):
				default:
				}
			}
		}()
		select {
		case pause := <-taken:
			next.Stop()
			c.members[lost].Start(t)
			c.caughtUp(t, lost)
			return pause.Round(time.Millisecond)
		case <-next.C:
		case <-ctx.Done():
			t.Fatal("no write was taken")
		}
	}
}

func TestMeasureLostLeader(t *testing.T) {
	if os.Getenv("ETCH_MEASURE") == "" {
		t.Skip("a measurement, which runs only if ETCH_MEASURE is set")
	}
	programs := []string{"etcd", "etch"}
	var clusters []*cluster
	for _, program := range programs {
		clusters = append(clusters, runCluster(t, []string{program, program, program}))
	}
	pauses := make([][]time.Duration, len(programs))
	for range 10 {
		for i, c := range clusters {
			pauses[i] = append(pauses[i], c.loseLeader(t))
		}
	}
	for i, all := range pauses {
		slices.Sort(all)
		t.Logf("%s: median %v of %v", programs[i], (all[4]+all[5])/2, all)
	}
}
