package cluster

// Forwarded writes that are lost with the leader or arrive after its term. Each must be applied exactly once.

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etch.test/interop/harness"
)

// startPut begins a put that no client library repeats. The channel gets its result.
func startPut(t *testing.T, s *harness.Server, key string) chan error {
	kv, result := pb.NewKVClient(harness.Dial(t, s)), make(chan error, 1)
	go func() {
		_, err := kv.Put(harness.Timeout(), &pb.PutRequest{Key: []byte(key)})
		result <- err
	}()
	return result
}

// timesWritten returns the version of a key, which is 0 if the key does not exist.
func timesWritten(t testing.TB, s *harness.Server, key string) (version int64) {
	t.Helper()
	conn := harness.Dial(t, s)
	defer conn.Close()
	harness.Until(t, "reading "+key, func() error {
		found, err := pb.NewKVClient(conn).Range(harness.Timeout(), &pb.RangeRequest{Key: []byte(key)})
		for _, kv := range found.GetKvs() {
			version = kv.Version
		}
		return err
	})
	return version
}

func wasWritten(t *testing.T, s *harness.Server, key string, want int64) {
	t.Helper()
	if got := timesWritten(t, s, key); got != want {
		t.Errorf("%q was written %d times, not %d", key, got, want)
	}
}

// The leader is killed before it has read the forwarded puts. etcd's followers let such puts time out.
func TestWriteLostWithTheLeaderIsProposedAgain(t *testing.T) {
	t.Parallel()
	for _, leader := range []string{"etch", "etcd"} {
		t.Run(leader, func(t *testing.T) {
			t.Parallel()
			c := harness.RunMixedSources(t, []string{leader, "etch", "etch"}, harness.SourceFlags...)
			c.Lead(t, 0)
			replica := harness.StartReplica(t, "replica", c.Peers[1:2])
			through := map[string]*harness.Server{
				"follower":           c.Members[2],
				"replica":            replica.Server,
				"replica of replica": harness.StartReplica(t, "below", []string{replica.Feed}).Server,
			}
			c.Members[0].Pause(t)
			results := map[string]chan error{}
			for key, s := range through {
				results[key] = startPut(t, s, key)
				harness.Until(t, "the put has left the "+key, harness.Holds(func() bool {
					return s.MetricSum(t, "etcd_server_proposals_pending") > 0 || len(results[key]) > 0
				}))
			}
			c.Members[0].Stop(t, syscall.SIGKILL)
			for key, result := range results {
				if err := <-result; err != nil {
					t.Errorf("the put through the %s: %v", key, err)
				}
				wasWritten(t, c.Members[1], key, 1)
			}
		})
	}
}

// A forwarded put reaches the old leader only after the follower has applied entries of the next term.
func TestLateProposalIsAppliedOnce(t *testing.T) {
	t.Parallel()
	pairs := harness.PlusNightly([][2]string{{"etch", "etch"}, {"etcd", "etch"}}, [2]string{"etch", "etcd"})
	if harness.Programs[harness.ReleasedEtch] != "" {
		pairs = append(pairs, [2]string{harness.ReleasedEtch, "etch"}, [2]string{"etch", harness.ReleasedEtch})
	}
	for _, pair := range pairs {
		t.Run(fmt.Sprintf("%s leads %s", pair[0], pair[1]), func(t *testing.T) {
			t.Parallel()
			c := harness.NewCluster(t, []string{pair[0], pair[1], "etch"}, harness.SourceFlags...)
			links, follower := c.RelayPeers(t), c.Members[1]
			c.Start(t)
			c.Lead(t, 0)
			c.CaughtUp(t, 1)
			stall := links.StallAt(t, "delayed-key")
			result := startPut(t, follower, "delayed-key")
			harness.Until(t, "the put is forwarded", harness.Holds(stall.HasBegun.Load))
			c.Lead(t, 2)
			c.CaughtUp(t, 1)
			harness.Fine(t, <-startPut(t, follower, "in the next term"))
			stall.End()
			harness.Fine(t, <-result)
			// This put follows the late proposal on its connection.
			c.Lead(t, 0)
			c.CaughtUp(t, 1)
			harness.Fine(t, <-startPut(t, follower, "behind the late proposal"))
			wasWritten(t, c.Members[2], "delayed-key", 1)
		})
	}
}

// etch relies on this behaviour of etcd, which etcd's own members never use.
func TestProposalWithATermIsAppendedOnlyInThatTerm(t *testing.T) {
	t.Parallel()
	for _, program := range harness.PlusNightly([]string{"etch", "etcd"}, "3.5", "3.6") {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			if strings.HasPrefix(program, "3.") {
				program = harness.OldEtcd(t, program)
			}
			c := harness.RunCluster(t, []string{program, program, program}, harness.SourceFlags...)
			c.Lead(t, 0)
			first := harness.OK[*pb.StatusResponse](t)(pb.NewMaintenanceClient(harness.Dial(t, c.Members[0])).Status(harness.Timeout(), &pb.StatusRequest{}))
			check := func(key string, term uint64, want int64) {
				// A proposal without a term is always applied, and does not overtake the first proposal.
				c.CaughtUp(t, 0)
				postProposal(c, t, first.Header, key, term)
				postProposal(c, t, first.Header, "after "+key, 0)
				harness.Until(t, "a proposal without a term is applied", harness.Holds(func() bool { return timesWritten(t, c.Members[2], "after "+key) > 0 }))
				wasWritten(t, c.Members[2], key, want)
			}
			check("the current term, to the leader", first.RaftTerm, 1)
			c.Lead(t, 2)
			check("the old term, to the deposed leader", first.RaftTerm, 0)
			c.Lead(t, 0)
			check("the old term, to the leader after its second election", first.RaftTerm, 0)
		})
	}
}

// msgProp is the type of a raft message with a proposal.
const msgProp = 2

// postProposal sends member 0 a MsgProp with a put, in the name of member 1. The header is from a response of member 0.
func postProposal(c *harness.Cluster, t *testing.T, to *pb.ResponseHeader, key string, term uint64) {
	t.Helper()
	put := harness.Join(harness.InField(4, harness.Field(1, key)), harness.InField(100, harness.Varint(1, rand.Uint64())))
	if err := c.PostMessage(t, to, c.ID(t, 1), harness.Join(harness.Varint(1, msgProp), harness.Varint(4, term), harness.InField(7, harness.InField(4, put)))); err != nil {
		t.Fatalf("the proposal of %q: %v", key, err)
	}
}

// Followers and replicas keep writing while their leader changes between the earlier release and this one.
func TestWritesPassALeaderThatIsRolledBack(t *testing.T) {
	if harness.Programs[harness.ReleasedEtch] == "" {
		t.Skip("ETCH_RELEASED_BIN names no earlier etch")
	}
	t.Parallel()
	c := harness.RunSources(t, 3)
	through := []*harness.Server{c.Members[1], harness.StartReplica(t, "of-leader", c.Peers[:1]).Server, harness.StartReplica(t, "of-follower", c.Peers[1:2]).Server}
	for round, program := range []string{harness.ReleasedEtch, "etch", harness.ReleasedEtch} {
		c.Exchange(t, 0, program)
		c.Lead(t, 0)
		for i, s := range through {
			key := fmt.Sprint("key-", round, "-", i)
			wasWritten(t, s, key, 0)
			harness.Fine(t, <-startPut(t, s, key))
			wasWritten(t, s, key, 1)
		}
	}
}
