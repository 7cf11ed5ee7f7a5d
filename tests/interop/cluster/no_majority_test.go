package cluster

// What members answer that cannot answer for their cluster: one that is left of three, and a learner. etcd and etch
// must say the same.

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"etch.test/interop/harness"
)

var (
	termOf   = regexp.MustCompile(`"raft_?[tT]erm":"[0-9]+"`)
	memberOf = regexp.MustCompile(`\{"ID":[^}]*\}`)
)

// masksOf hide by what two clusters of the same form differ: ids, ports and terms.
func masksOf(c *harness.Cluster, t testing.TB) func(string) string {
	t.Helper()
	var pairs []string
	for i, s := range c.Members {
		r := harness.OK[*pb.StatusResponse](t)(pb.NewMaintenanceClient(harness.DialAt(t, s.OwnEndpoint())).Status(harness.Timeout(), &pb.StatusRequest{}))
		for _, id := range []struct {
			id   uint64
			name string
		}{{r.GetHeader().MemberId, fmt.Sprint("ID", i)}, {r.GetHeader().ClusterId, "CLUSTER"}} {
			pairs = append(pairs, fmt.Sprint(id.id), id.name, fmt.Sprintf("%x", id.id), id.name)
		}
		pairs = append(pairs, c.Peers[i], fmt.Sprint("PEER", i), s.OwnEndpoint(), fmt.Sprint("CLIENTS", i))
	}
	ids := strings.NewReplacer(pairs...)
	return func(out string) string {
		return sortMembers(termOf.ReplaceAllString(ids.Replace(harness.OneDeadline(out)), "TERM"))
	}
}

// sortMembers orders the members of an answer by their masked ids. Servers order them by the real ones.
func sortMembers(out string) string {
	members := memberOf.FindAllString(out, -1)
	slices.Sort(members)
	return memberOf.ReplaceAllStringFunc(out, func(string) string {
		first := members[0]
		members = members[1:]
		return first
	})
}

// compareMembers asks two members everything at once, and compares what they say.
func compareMembers(t *testing.T, sides [2]*harness.Side, masks [2]func(string) string, steps []harness.Step) {
	t.Helper()
	hidden := make([]harness.Step, len(steps))
	for i, st := range steps {
		hidden[i] = harness.Step{Name: st.Name, Do: func(s *harness.Side) string {
			if s == sides[0] {
				return masks[0](st.Do(s))
			}
			return masks[1](st.Do(s))
		}}
	}
	compareAtOnce(t, &harness.Pair{A: sides[0], B: sides[1]}, hidden)
}

// prepare leaves a key and a lease on a member's cluster. Leaders may change while it does.
func prepare(s *harness.Side, t testing.TB) {
	t.Helper()
	never := []*pb.Compare{harness.Compare("a", "", pb.Compare_EQUAL, pb.Compare_VERSION, 0)}
	harness.Until(t, "a put, once", func() error {
		_, err := pb.NewKVClient(s.Conn).Txn(harness.Timeout(), harness.Txn(never, harness.Ops(harness.OpPut(harness.Put("a", "1"))), nil))
		return err
	})
	harness.Until(t, "a lease", func() error {
		_, err := pb.NewLeaseClient(s.Conn).LeaseGrant(harness.Timeout(), harness.Grant(7, 600))
		if errors.Is(rpctypes.Error(err), rpctypes.ErrLeaseExist) {
			return nil
		}
		return err
	})
}

// TestLeftOfThree takes two members of three away: from their leader, and from a follower.
func TestLeftOfThree(t *testing.T) {
	t.Parallel()
	for _, left := range []int{0, 1} {
		t.Run([]string{"leader", "follower"}[left], func(t *testing.T) {
			t.Parallel()
			var sides [2]*harness.Side
			var masks [2]func(string) string
			for i, program := range []string{"etcd", "etch"} {
				// No member waits for a disk longer than for its leader.
				c := harness.RunCluster(t, []string{program, program, program}, slices.Concat(voterArgs, []string{"--unsafe-no-fsync"})...)
				client := c.Client(t)
				s := c.SideOf(t, left)
				prepare(s, t)
				harness.Until(t, "the cluster has a version", func() error {
					r, err := client.Status(harness.Timeout(), c.Members[left].OwnEndpoint())
					if err == nil && r.StorageVersion != "3.7.0" {
						err = fmt.Errorf("%v", r)
					}
					return err
				})
				masks[i], sides[i] = masksOf(c, t), s
				s.Set("voter", int64(c.ID(t, 2)))
				c.Lead(t, 0)
				others := slices.Delete(slices.Clone(c.Members), left, left+1)
				// All at once: nobody who is left votes for another.
				for _, other := range others {
					other.Cmd.Process.Signal(syscall.SIGKILL)
				}
				for _, other := range others {
					other.AwaitExit(t)
				}
			}
			for _, s := range sides {
				awaitNoLeader(t, s)
			}
			compareMembers(t, sides, masks, withoutMajority())
		})
	}
}

// TestLearnerServes asks a learner that has caught up for everything.
func TestLearnerServes(t *testing.T) {
	t.Parallel()
	var sides [2]*harness.Side
	var masks [2]func(string) string
	for i, program := range []string{"etcd", "etch"} {
		c := harness.RunCluster(t, []string{program}, voterArgs...)
		client := c.Client(t)
		harness.OK[any](t)(client.Put(harness.Timeout(), "a", "1"))
		at := c.Place(t, program)
		c.Enter(t, at, program, true)
		s := c.SideOf(t, at)
		harness.Until(t, "the learner catches up", func() error {
			r, err := client.Status(harness.Timeout(), c.Members[at].OwnEndpoint())
			if err == nil && (r.StorageVersion != "3.7.0" || r.Header.Revision != 2) {
				err = fmt.Errorf("%v", r)
			}
			return err
		})
		masks[i], sides[i] = masksOf(c, t), s
		s.Set("voter", int64(c.ID(t, 0)))
	}
	compareMembers(t, sides, masks, append(withoutMajority(),
		harness.Call("leases", "Lease/LeaseLeases", &pb.LeaseLeasesRequest{}),
		harness.Step{Name: "grpc-health", Do: (*harness.Side).GRPCHealth},
		harness.Step{Name: "snapshot", Do: func(s *harness.Side) string { _, problem := s.Snapshot(); return problem }},
		harness.Step{Name: "stream", Do: func(s *harness.Side) string {
			r, err := pb.NewKVClient(s.Conn).RangeStream(harness.Timeout(), harness.Rng("a", "z"))
			if err == nil {
				_, err = r.Recv()
			}
			return harness.ErrText(err)
		}},
	))
}

// TestLateWrite: a write whose client has given up counts as failed, also if it is carried out after that.
func TestLateWrite(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etcd", "etch"} {
		c := harness.RunCluster(t, []string{program, program, program}, "--election-timeout=5000")
		c.Lead(t, 0)
		s := c.SideOf(t, 0)
		kv := pb.NewKVClient(s.Conn)
		roundTrip := func() {
			harness.OK[any](t)(kv.Range(harness.Timeout(), &pb.RangeRequest{Key: []byte("late"), Serializable: true}))
		}
		roundTrip()
		for _, other := range c.Members[1:] {
			other.Pause(t)
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		_, err := kv.Put(ctx, harness.Put("late", "1"))
		cancel()
		// The member must have read the put's reset before the others commit it, or the put succeeds there.
		roundTrip()
		for _, other := range c.Members[1:] {
			harness.Fine(t, other.Cmd.Process.Signal(syscall.SIGCONT))
		}
		if err == nil {
			t.Errorf("%s: one member of three accepts a write", program)
		}
		harness.Until(t, program+" counts it", func() error {
			_, values := s.Families(t)
			for name, value := range values {
				isPut := strings.HasPrefix(name, "grpc_server_handled_total{") && strings.Contains(name, `grpc_method="Put"`)
				if isPut && !strings.Contains(name, `grpc_code="OK"`) && value != "0" && values["etcd_server_proposals_failed_total"] != "0" {
					return nil
				}
			}
			return errors.New("no write has failed")
		})
	}
}

// counted are the series of a member that are not 0, without what two clusters of the same form differ in.
func counted(c *harness.Cluster, t testing.TB, i int, mask func(string) string) map[string]bool {
	t.Helper()
	_, values := c.SideOf(t, i).Families(t)
	found := map[string]bool{}
	for name, value := range values {
		base, _, _ := strings.Cut(name, "{")
		if value != "0" && !strings.HasSuffix(base, "_bucket") && !strings.HasSuffix(base, "_sum") {
			found[mask(name)] = true
		}
	}
	return found
}

// countedElsewhere says why a member of etcd may count what one of etch does not.
func countedElsewhere(name string) bool {
	for _, prefix := range []string{
		"go_", "process_", "os_fd_", "etcd_server_go_version",
		"etcd_debugging_store_",                            // The v2 store.
		`etcd_network_peer_received_bytes_total{From="0"}`, // Probes, which name no member.
		"etcd_network_disconnected_peers_total",            // It connects anew after a snapshot.
		// When it starts, it applies again what follows its last raft snapshot.
		`etcd_server_apply_duration_seconds_count{op="ClusterVersionSet"`,
		// The first leader has asked for it, whichever member that was.
		`etcd_server_request_duration_seconds_count{success="true",type="ClusterVersionSet"`,
		// What was asked for while a leader changed, and is asked for again.
		"etcd_server_proposals_failed_total", `etcd_server_request_duration_seconds_count{success="false"`,
	} {
		if strings.HasPrefix(name, prefix) {
			return true
		}
	}
	failed := strings.HasPrefix(name, "grpc_server_handled_total{") && !strings.Contains(name, `grpc_code="OK"`)
	return failed || harness.CountsWaiting(name)
}

// TestMetricsOfMembers has a member fall behind, leaders change and a leader stand still: what etcd's members count of it,
// etch's do.
func TestMetricsOfMembers(t *testing.T) {
	t.Parallel()
	var counts [2]func(i int) map[string]bool
	var all sync.WaitGroup
	for side, program := range []string{"etcd", "etch"} {
		c := harness.NewCluster(t, []string{program, program, program}, "--snapshot-count=50", "--snapshot-catchup-entries=5", "--election-timeout=2000")
		// Member 2 wins the first election. Later the others refuse its pre-votes, so a pause causes no election.
		for _, s := range c.Members[:2] {
			s.Own = append(s.Own, longTimeouts, "--initial-election-tick-advance=false")
		}
		c.Start(t)
		mask := masksOf(c, t)
		counts[side] = func(i int) map[string]bool { return counted(c, t, i, mask) }
		all.Go(func() {
			c.Lead(t, 0)
			client := c.ClientExcept(t, 2)
			c.Members[2].Stop(t, syscall.SIGKILL)
			for i := range 300 {
				harness.Until(t, "a put", func() error { _, err := client.Put(harness.Timeout(), "a", fmt.Sprint(i)); return err })
			}
			c.Members[2].Start(t)
			c.CaughtUp(t, 2)
			// A transfer ends with its leader's term, so the leader must have read the response first.
			c.Members[0].Says(t, "sent database snapshot")
			c.Lead(t, 1)
			c.Lead(t, 0)
			// A heartbeat can only be late after an earlier heartbeat of the same term, which this read causes.
			c.CaughtUp(t, 0)
			leader := c.Members[0]
			leader.Pause(t)
			time.Sleep(500 * time.Millisecond) // At least a few heartbeat intervals.
			harness.Fine(t, leader.Cmd.Process.Signal(syscall.SIGCONT))
			c.CaughtUp(t, 0)
		})
	}
	all.Wait()
	for i := range 3 {
		missing := func() (names []string) {
			etch := counts[1](i)
			for name := range counts[0](i) {
				// Only the first stands still for certain; others do when the machine is busy.
				late := i > 0 && name == "etcd_server_heartbeat_send_failures_total"
				// Only the leader's messages to the killed member must fail. Other messages fail if a connection is not ready yet.
				isFailure := strings.HasPrefix(name, "etcd_network_") && strings.Contains(name, "_failures")
				byChance := isFailure && (i > 0 || name != `etcd_network_peer_sent_failures_total{To="ID2"}`)
				if !etch[name] && !late && !byChance && !countedElsewhere(name) {
					names = append(names, name)
				}
			}
			slices.Sort(names)
			return names
		}
		harness.HoldsWithin(harness.Patience, func() bool { return len(missing()) == 0 })
		for _, name := range missing() {
			t.Errorf("member %d: %s counts in etcd and is 0 in etch", i, name)
		}
	}
}
