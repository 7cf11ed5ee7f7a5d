package interop

// Forwarded writes that are lost with the leader or arrive after its term. Each must be applied exactly once.

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// startPut begins a put that no client library repeats. The channel gets its result.
func startPut(t *testing.T, s *Server, key string) chan error {
	kv, result := pb.NewKVClient(dial(t, s)), make(chan error, 1)
	go func() {
		_, err := kv.Put(timeout(), &pb.PutRequest{Key: []byte(key)})
		result <- err
	}()
	return result
}

// timesWritten returns the version of a key, which is 0 if the key does not exist.
func timesWritten(t testing.TB, s *Server, key string) (version int64) {
	t.Helper()
	conn := dial(t, s)
	defer conn.Close()
	until(t, "reading "+key, func() error {
		found, err := pb.NewKVClient(conn).Range(timeout(), &pb.RangeRequest{Key: []byte(key)})
		for _, kv := range found.GetKvs() {
			version = kv.Version
		}
		return err
	})
	return version
}

func wasWritten(t *testing.T, s *Server, key string, want int64) {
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
			c := runMixedSources(t, []string{leader, "etch", "etch"}, sourceFlags...)
			c.lead(t, 0)
			replica := startReplica(t, "replica", c.peers[1:2])
			through := map[string]*Server{
				"follower":           c.members[2],
				"replica":            replica.Server,
				"replica of replica": startReplica(t, "below", []string{replica.feed}).Server,
			}
			c.members[0].Pause(t)
			results := map[string]chan error{}
			for key, s := range through {
				results[key] = startPut(t, s, key)
				until(t, "the put has left the "+key, holds(func() bool {
					return s.metricSum(t, "etcd_server_proposals_pending") > 0 || len(results[key]) > 0
				}))
			}
			c.members[0].Stop(t, syscall.SIGKILL)
			for key, result := range results {
				if err := <-result; err != nil {
					t.Errorf("the put through the %s: %v", key, err)
				}
				wasWritten(t, c.members[1], key, 1)
			}
		})
	}
}

// A forwarded put reaches the old leader only after the follower has applied entries of the next term.
func TestLateProposalIsAppliedOnce(t *testing.T) {
	t.Parallel()
	pairs := plusNightly([][2]string{{"etch", "etch"}, {"etcd", "etch"}}, [2]string{"etch", "etcd"})
	if programs[releasedEtch] != "" {
		pairs = append(pairs, [2]string{releasedEtch, "etch"}, [2]string{"etch", releasedEtch})
	}
	for _, pair := range pairs {
		t.Run(fmt.Sprintf("%s leads %s", pair[0], pair[1]), func(t *testing.T) {
			t.Parallel()
			c := newCluster(t, []string{pair[0], pair[1], "etch"}, sourceFlags...)
			links, follower := c.relayPeers(t), c.members[1]
			c.start(t)
			c.lead(t, 0)
			c.caughtUp(t, 1)
			stall := links.stallAt(t, "delayed-key")
			result := startPut(t, follower, "delayed-key")
			until(t, "the put is forwarded", holds(stall.hasBegun.Load))
			c.lead(t, 2)
			c.caughtUp(t, 1)
			fine(t, <-startPut(t, follower, "in the next term"))
			stall.end()
			fine(t, <-result)
			// This put follows the late proposal on its connection.
			c.lead(t, 0)
			c.caughtUp(t, 1)
			fine(t, <-startPut(t, follower, "behind the late proposal"))
			wasWritten(t, c.members[2], "delayed-key", 1)
		})
	}
}

// etch relies on this behaviour of etcd, which etcd's own members never use.
func TestProposalWithATermIsAppendedOnlyInThatTerm(t *testing.T) {
	t.Parallel()
	for _, program := range plusNightly([]string{"etch", "etcd"}, "3.5", "3.6") {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			if strings.HasPrefix(program, "3.") {
				program = oldEtcd(t, program)
			}
			c := runCluster(t, []string{program, program, program}, sourceFlags...)
			c.lead(t, 0)
			first := ok[*pb.StatusResponse](t)(pb.NewMaintenanceClient(dial(t, c.members[0])).Status(timeout(), &pb.StatusRequest{}))
			check := func(key string, term uint64, want int64) {
				// A proposal without a term is always applied, and does not overtake the first proposal.
				c.caughtUp(t, 0)
				c.postProposal(t, first.Header, key, term)
				c.postProposal(t, first.Header, "after "+key, 0)
				until(t, "a proposal without a term is applied", holds(func() bool { return timesWritten(t, c.members[2], "after "+key) > 0 }))
				wasWritten(t, c.members[2], key, want)
			}
			check("the current term, to the leader", first.RaftTerm, 1)
			c.lead(t, 2)
			check("the old term, to the deposed leader", first.RaftTerm, 0)
			c.lead(t, 0)
			check("the old term, to the leader after its second election", first.RaftTerm, 0)
		})
	}
}

// msgProp is the type of a raft message with a proposal.
const msgProp = 2

// postProposal sends member 0 a MsgProp with a put, in the name of member 1. The header is from a response of member 0.
func (c *cluster) postProposal(t *testing.T, to *pb.ResponseHeader, key string, term uint64) {
	t.Helper()
	put := join(inField(4, field(1, key)), inField(100, varint(1, rand.Uint64())))
	if err := c.postMessage(t, to, c.id(t, 1), join(varint(1, msgProp), varint(4, term), inField(7, inField(4, put)))); err != nil {
		t.Fatalf("the proposal of %q: %v", key, err)
	}
}

// postMessage sends member 0 a raft message with these fields. The header is from a response of member 0.
func (c *cluster) postMessage(t *testing.T, to *pb.ResponseHeader, from uint64, fields []byte) error {
	t.Helper()
	message := join(varint(2, to.MemberId), varint(3, from), fields)
	request := ok[*http.Request](t)(http.NewRequestWithContext(timeout(), "POST", c.peers[0]+"/raft", bytes.NewReader(message)))
	request.Header.Set("X-Server-From", fmt.Sprintf("%x", from))
	request.Header.Set("X-Etcd-Cluster-ID", fmt.Sprintf("%x", to.ClusterId))
	request.Header.Set("X-Server-Version", "3.7.0")
	request.Header.Set("X-Min-Cluster-Version", "3.0.0")
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	response.Body.Close()
	if response.StatusCode != http.StatusNoContent {
		return fmt.Errorf("status %s", response.Status)
	}
	return nil
}

// Followers and replicas keep writing while their leader changes between the earlier release and this one.
func TestWritesPassALeaderThatIsRolledBack(t *testing.T) {
	if programs[releasedEtch] == "" {
		t.Skip("ETCH_RELEASED_BIN names no earlier etch")
	}
	t.Parallel()
	c := runSources(t, 3)
	through := []*Server{c.members[1], startReplica(t, "of-leader", c.peers[:1]).Server, startReplica(t, "of-follower", c.peers[1:2]).Server}
	for round, program := range []string{releasedEtch, "etch", releasedEtch} {
		c.exchange(t, 0, program)
		c.lead(t, 0)
		for i, s := range through {
			key := fmt.Sprint("key-", round, "-", i)
			wasWritten(t, s, key, 0)
			fine(t, <-startPut(t, s, key))
			wasWritten(t, s, key, 1)
		}
	}
}
