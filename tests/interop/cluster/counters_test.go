package cluster

// Clients increment counters through the followers while the leader is killed and frozen. The short form checks the counts.
// The measurement compares etch with etcd:
//
//	ETCH_MEASURE=1 cargo xtask interop --release 'TestCountersInFailovers$' -v

import (
	"context"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etch.test/interop/harness"
)

var (
	counterRoundsFlag   = flag.Int("counter-rounds", 20, "how often the measurement of TestCountersInFailovers kills the leader, and how often it freezes it")
	counterProgramsFlag = flag.String("counter-programs", "etch,etcd", "the programs that TestCountersInFailovers measures")
)

const counterClients = 64

// counter is a client with its own key. Each put increments the key's version.
type counter struct {
	kv            pb.KVClient
	key           string
	acked, failed int64
	longest       time.Duration // the longest put of this round, whether it succeeded or not
	// lastBegan is the time at which the last successful put began.
	lastBegan atomic.Pointer[time.Time]
}

// increment puts the key again and again. It lets the last put end, so that no outcome is unknown without a failure.
func (c *counter) increment(ctx context.Context, pace time.Duration) {
	for c.longest = 0; ctx.Err() == nil; time.Sleep(pace) {
		call, cancel := context.WithTimeout(context.Background(), harness.Patience/3)
		began := time.Now()
		_, err := c.kv.Put(call, &pb.PutRequest{Key: []byte(c.key)})
		c.longest = max(c.longest, time.Since(began))
		cancel()
		if err != nil {
			c.failed++
			continue
		}
		c.acked++
		c.lastBegan.Store(&began)
	}
}

// counterRun is a cluster whose member 0 leads at each fault. The clients use the other two members.
type counterRun struct {
	*harness.Cluster
	counters []*counter
	pace     time.Duration // the pause between two puts of a client
}

// allSucceed waits until each client has had success with a put that began after this call.
func (r *counterRun) allSucceed(t *testing.T) {
	now := time.Now()
	for _, c := range r.counters {
		harness.Until(t, "a put of "+c.key, harness.Holds(func() bool {
			began := c.lastBegan.Load()
			return began != nil && began.After(now)
		}))
	}
}

// round makes the leader fail once under load. It returns the longest put, and the time until a follower knew a new leader.
func (r *counterRun) round(t *testing.T, freezes bool) (longest, election time.Duration) {
	// The leadership moves without load, because a transfer fails puts on etcd.
	r.Lead(t, 0)
	r.AllCaughtUp(t)
	leader, old, conn := r.Members[0], r.ID(t, 0), harness.Dial(t, r.Members[1])
	defer conn.Close()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var clients sync.WaitGroup
	for _, c := range r.counters {
		clients.Go(func() { c.increment(ctx, r.pace) })
	}
	r.allSucceed(t)
	failed := time.Now()
	if freezes {
		leader.Pause(t)
	} else {
		leader.Stop(t, syscall.SIGKILL)
	}
	harness.Fine(t, harness.RepeatFor(harness.Patience, 5*time.Millisecond, func() error {
		status, err := pb.NewMaintenanceClient(conn).Status(harness.Timeout(), &pb.StatusRequest{})
		if err == nil && (status.Leader == 0 || status.Leader == old) {
			return fmt.Errorf("the leader is %x", status.Leader)
		}
		return err
	}))
	election = time.Since(failed)
	r.allSucceed(t)
	if freezes {
		// The old leader now reads the proposals that have waited in its sockets.
		harness.Fine(t, leader.Cmd.Process.Signal(syscall.SIGCONT))
		r.CaughtUp(t, 0)
	}
	stop()
	clients.Wait()
	if !freezes {
		r.restart(t, leader)
	}
	for _, c := range r.counters {
		longest = max(longest, c.longest)
	}
	return longest, election
}

// restart starts a killed member, and sends uncounted puts until the member is ready. After a snapshot from the leader,
// etcd refuses to publish its own URLs with "too many requests" until it has applied one more entry.
func (r *counterRun) restart(t *testing.T, member *harness.Server) {
	member.Launch(t)
	harness.Until(t, "the killed member is ready", func() error {
		_, err := r.counters[0].kv.Put(harness.Timeout(), &pb.PutRequest{Key: []byte("uncounted")})
		if err == nil && member.Log.Of(harness.ReadyLine) == 0 {
			return fmt.Errorf("the log has no line %q:\n%s", harness.ReadyLine, member.Log.Tail())
		}
		return err
	})
}

// countThroughFailovers runs the rounds of one fault on a new cluster, and returns a row of the table.
func countThroughFailovers(t *testing.T, program, fault string, rounds int, pace time.Duration) string {
	r := &counterRun{Cluster: harness.RunCluster(t, []string{program, program, program}), pace: pace}
	for i := range counterClients {
		r.counters = append(r.counters, &counter{kv: pb.NewKVClient(harness.Dial(t, r.Members[1+i%2])), key: fmt.Sprint("counter-", i)})
	}
	var longest, beyondElection []time.Duration
	for range rounds {
		put, election := r.round(t, fault == "freeze")
		longest, beyondElection = append(longest, put), append(beyondElection, put-election)
	}
	var acked, failed, twice, lost int64
	for _, c := range r.counters {
		version := timesWritten(t, r.Members[1], c.key)
		acked, failed = acked+c.acked, failed+c.failed
		// A failed put may have been applied once.
		twice, lost = twice+max(0, version-c.acked-c.failed), lost+max(0, c.acked-version)
	}
	if twice > 0 || lost > 0 || program == "etch" && failed > 0 {
		t.Errorf("%d puts succeeded, %d failed, %d were applied twice, %d were lost", acked, failed, twice, lost)
	}
	slices.Sort(longest)
	return fmt.Sprintf("| %s | %s | %d | %d | %d | %d | %d | %d |", fault, program, acked, failed, twice,
		longest[rounds/2].Milliseconds(), longest[rounds-1].Milliseconds(), slices.Max(beyondElection).Milliseconds())
}

func TestCountersInFailovers(t *testing.T) {
	rounds, measured, pace := *counterRoundsFlag, *counterProgramsFlag, time.Duration(0)
	if testing.Short() || os.Getenv("ETCH_MEASURE") == "" {
		t.Parallel()
		rounds, measured, pace = 2, "etch", 20*time.Millisecond
	}
	table := []string{
		"| Fault | Program | Successful puts | Failed | Applied twice | Longest put of the median round, ms | Longest put, ms | Longest put minus the election, ms |",
		"|---|---|--:|--:|--:|--:|--:|--:|",
	}
	for _, fault := range []string{"kill", "freeze"} {
		for program := range strings.SplitSeq(measured, ",") {
			t.Run(fault+" "+program, func(t *testing.T) {
				table = append(table, countThroughFailovers(t, program, fault, rounds, pace))
			})
		}
	}
	t.Logf("%d clients, %d rounds of each fault\n%s", counterClients, rounds, strings.Join(table, "\n"))
}
