package cluster

// A voter is added to a cluster of one and never comes: the whole story, on
// etcd and on etch, and on the directory that the other has left.

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"etch.test/interop/harness"
)

// voterArgs make elections, and so the whole story, shorter.
var voterArgs = []string{"--heartbeat-interval=50", "--election-timeout=500"}

// fewElections is how long a watch stays open that might end for want of a leader.
const fewElections = 5 * time.Second

// named hides the ids that were made from the time, and what a client makes of
// its own deadline.
func named(s *harness.Side, out string) string {
	return sortMembers(strings.ReplaceAll(harness.OneDeadline(out), fmt.Sprint(uint64(s.Get("voter"))), "VOTER"))
}

func addVoter(s *harness.Side) string {
	out := s.Text("Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{harness.StrangerURL}})
	_, voter := s.IDs()
	s.Set("voter", int64(voter))
	return named(s, out)
}

// awaitNoLeader waits until the member has found out that nobody follows it, and that it reaches nobody: what it
// answers depends on both.
func awaitNoLeader(t testing.TB, s *harness.Side) {
	t.Helper()
	harness.Until(t, s.Program+" loses its leader", func() error {
		r, err := pb.NewMaintenanceClient(s.Conn).Status(t.Context(), &pb.StatusRequest{})
		if err == nil && (r.Leader != 0 || reachesOthers(s, t)) {
			return errors.New(s.Log.Tail())
		}
		return err
	})
}

// reachesOthers says whether a member has connections to others.
func reachesOthers(s *harness.Side, t testing.TB) bool {
	t.Helper()
	_, values := s.Families(t)
	for name, value := range values {
		if strings.HasPrefix(name, "etcd_network_active_peers{") && value != "0" {
			return true
		}
	}
	return false
}

// watchUntilEnd opens a watch that asks for a leader or does not, and writes
// down what comes of it until so long after its first event.
func watchUntilEnd(s *harness.Side, wantsLeader bool, open time.Duration) string {
	ctx, cancel := context.WithTimeout(context.Background(), harness.Patience)
	defer cancel()
	if wantsLeader {
		ctx = metadata.AppendToOutgoingContext(ctx, "hasleader", "true")
	}
	w, err := pb.NewWatchClient(s.Conn).Watch(ctx)
	if err != nil {
		return harness.ErrText(err)
	}
	// Where it has ended by now, this says no more than that, and the next answer why.
	err = w.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: harness.Wreq("a", "", 1)}})
	if err != nil && !errors.Is(err, io.EOF) {
		return harness.ErrText(err)
	}
	out := ""
	for {
		r, err := w.Recv()
		if err != nil {
			return out + harness.ErrText(err)
		}
		out += harness.Text(r) + "\n"
		if len(r.Events) > 0 {
			time.AfterFunc(open, cancel)
		}
	}
}

func keepAliveOnce(s *harness.Side, id int64) string {
	k, err := pb.NewLeaseClient(s.Conn).LeaseKeepAlive(harness.Timeout())
	if err != nil {
		return harness.ErrText(err)
	}
	if err := k.Send(&pb.LeaseKeepAliveRequest{ID: id}); err != nil && !errors.Is(err, io.EOF) {
		return harness.ErrText(err)
	}
	r, err := k.Recv()
	if err != nil {
		return harness.ErrText(err)
	}
	return harness.Text(r)
}

// withoutMajority is what is asked while there is none, all at once: most of it
// waits until its time is up.
func withoutMajority() []harness.Step {
	onVoter := func(rpc string, req func(id uint64) proto.Message) harness.Step {
		return harness.Step{Name: rpc + "/voter", Do: func(s *harness.Side) string { return s.Text(rpc, req(uint64(s.Get("voter")))) }}
	}
	onSelf := func(rpc string, req func(id uint64) proto.Message) harness.Step {
		return harness.Step{Name: rpc + "/self", Do: func(s *harness.Side) string { self, _ := s.IDs(); return s.Text(rpc, req(self)) }}
	}
	serializable := harness.Rng("a", "z")
	serializable.Serializable = true
	readTxn := harness.Txn(nil, harness.Ops(harness.OpRange(harness.Rng("a", ""))), nil)
	localTxn := harness.Txn(nil, harness.Ops(harness.OpRange(serializable)), nil)
	list := &pb.MemberListRequest{Linearizable: true}
	return []harness.Step{
		harness.Call("linearizable", "KV/Range", harness.Rng("a", "")),
		harness.Call("serializable", "KV/Range", serializable),
		harness.Call("put", "KV/Put", harness.Put("a", "2")),
		harness.Call("bad", "KV/Put", harness.Put("", "2")),
		harness.Call("delete", "KV/DeleteRange", harness.Del("a", "")),
		harness.Call("read", "KV/Txn", readTxn),
		harness.Call("read-serializable", "KV/Txn", localTxn),
		harness.Call("write", "KV/Txn", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("a", "3"))), nil)),
		harness.Call("compact", "KV/Compact", harness.CompactTo(2)),
		harness.Call("grant", "Lease/LeaseGrant", harness.Grant(8, 600)),
		harness.Call("revoke", "Lease/LeaseRevoke", &pb.LeaseRevokeRequest{ID: 7}),
		harness.Call("ttl", "Lease/LeaseTimeToLive", &pb.LeaseTimeToLiveRequest{ID: 7}),
		{Name: "Lease/LeaseKeepAlive", Do: func(s *harness.Side) string { return keepAliveOnce(s, 7) }},
		harness.Call("list", "Cluster/MemberList", &pb.MemberListRequest{}),
		harness.Call("list-linearizable", "Cluster/MemberList", list),
		harness.Call("another", "Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{"http://127.0.0.1:8"}}),
		harness.Call("same", "Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{harness.StrangerURL}}),
		harness.Call("learner", "Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{"http://127.0.0.1:8"}, IsLearner: true}),
		onVoter("Cluster/MemberRemove", func(id uint64) proto.Message { return &pb.MemberRemoveRequest{ID: id} }),
		onSelf("Cluster/MemberRemove", func(id uint64) proto.Message { return &pb.MemberRemoveRequest{ID: id} }),
		harness.Call("unknown", "Cluster/MemberRemove", &pb.MemberRemoveRequest{ID: 99}),
		onVoter("Cluster/MemberUpdate", func(id uint64) proto.Message {
			return &pb.MemberUpdateRequest{ID: id, PeerURLs: []string{"http://127.0.0.1:7"}}
		}),
		harness.Call("unknown", "Cluster/MemberUpdate", &pb.MemberUpdateRequest{ID: 99, PeerURLs: []string{"http://127.0.0.1:7"}}),
		onVoter("Cluster/MemberPromote", func(id uint64) proto.Message { return &pb.MemberPromoteRequest{ID: id} }),
		harness.Call("unknown", "Cluster/MemberPromote", &pb.MemberPromoteRequest{ID: 99}),
		onVoter("Maintenance/MoveLeader", func(id uint64) proto.Message { return &pb.MoveLeaderRequest{TargetID: id} }),
		onSelf("Maintenance/MoveLeader", func(id uint64) proto.Message { return &pb.MoveLeaderRequest{TargetID: id} }),
		harness.Call("status", "Maintenance/Status", &pb.StatusRequest{}),
		harness.Call("alarms", "Maintenance/Alarm", &pb.AlarmRequest{}),
		harness.Call("defrag", "Maintenance/Defragment", &pb.DefragmentRequest{}),
		harness.Call("hash", "Maintenance/HashKV", &pb.HashKVRequest{}),
		harness.Call("downgrade", "Maintenance/Downgrade", &pb.DowngradeRequest{Action: pb.DowngradeRequest_VALIDATE, Version: "3.6.0"}),
		{Name: "watch", Do: func(s *harness.Side) string { return watchUntilEnd(s, false, fewElections) }},
		{Name: "watch-with-leader", Do: func(s *harness.Side) string { return watchUntilEnd(s, true, fewElections) }},
		{Name: "/health", Do: func(s *harness.Side) string { return s.Page("/health") }},
		{Name: "/health-serializable", Do: func(s *harness.Side) string { return s.Page("/health?serializable=true") }},
		{Name: "/livez", Do: func(s *harness.Side) string { return s.Page("/livez?verbose") }},
		{Name: "/readyz", Do: func(s *harness.Side) string { return s.Page("/readyz?verbose") }},
	}
}

func TestVoterThatNeverComes(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t, voterArgs...)
	harness.RunSteps(t, p, []harness.Step{
		harness.Call("first", "KV/Put", harness.Put("a", "1")),
		harness.Call("grant", "Lease/LeaseGrant", harness.Grant(7, 600)),
		harness.Call("leased", "KV/Put", &pb.PutRequest{Key: []byte("b"), Value: []byte("1"), Lease: 7}),
	})
	// These were open before, one of them for as long as there is a leader.
	open := map[string]*struct {
		sync.WaitGroup
		out string
	}{}
	for _, s := range []*harness.Side{p.A, p.B} {
		w := &struct {
			sync.WaitGroup
			out string
		}{}
		open[s.Program] = w
		w.Go(func() { w.out = watchUntilEnd(s, true, harness.Patience) })
		harness.Until(t, "the watch has its event", harness.Holds(func() bool {
			_, values := s.Families(t)
			return values["etcd_debugging_mvcc_watcher_total"] == "1" && values["etcd_debugging_mvcc_slow_watcher_total"] == "0"
		}))
	}
	harness.RunSteps(t, p, []harness.Step{{Name: "Cluster/MemberAdd", Do: addVoter}})
	for _, s := range []*harness.Side{p.A, p.B} {
		awaitNoLeader(t, s)
		open[s.Program].Wait()
	}
	if a, b := open["etcd"].out, open["etch"].out; a != b || !strings.Contains(a, "no leader") {
		t.Errorf("a watch that was open\n--- etcd\n%s\n--- etch\n%s", a, b)
	}
	harness.Logs(t, p.B.Log, "has two voting members now")
	compareAtOnce(t, p, withoutMajority())
	// Each goes on where the other has stopped: the state stays, and the way
	// out is the same.
	p.A.Stop(t, syscall.SIGKILL)
	p.B.Stop(t, syscall.SIGTERM)
	p.A.Dir, p.B.Dir = p.B.Dir, p.A.Dir
	a, b := p.A.Get("voter"), p.B.Get("voter")
	p.A.Set("voter", b)
	p.B.Set("voter", a)
	for _, s := range []*harness.Side{p.A, p.B} {
		// With pages of its own, which answer while clients have to wait.
		pages := fmt.Sprintf("127.0.0.1:%d", harness.FreePort(t))
		s.Args = append(append([]string{}, voterArgs...), "--listen-metrics-urls=http://"+pages)
		s.Launch(t)
		select {
		case <-s.Log.Seen("failed to publish local member to cluster through raft"):
		case <-s.Exited:
			t.Fatalf("%s ended: %v\n%s", s.Program, s.Err, s.Log.Tail())
		case <-time.After(harness.Patience):
			t.Fatalf("%s says nothing\n%s", s.Program, s.Log.Tail())
		}
		resp := harness.OK[*http.Response](t)(http.Get("http://" + pages + "/health"))
		body, _ := io.ReadAll(resp.Body)
		resp.Body.Close()
		if resp.StatusCode != 503 || !strings.Contains(string(body), "RAFT NO LEADER") {
			t.Errorf("%s: /health is %s %s", s.Program, resp.Status, body)
		}
		if strings.Contains(s.Log.String(), harness.ReadyLine) {
			t.Errorf("%s serves clients without a majority", s.Program)
		}
		s.Stop(t, syscall.SIGTERM)
		s.Args = append(append([]string{}, voterArgs...), "--force-new-cluster")
		s.Start(t)
		s.Conn.Close()
		s.Conn = harness.Dial(t, s.Server)
	}
	all := []harness.Step{
		harness.Call("all", "KV/Range", harness.Rng("\x00", "\x00")),
		harness.Call("list", "Cluster/MemberList", &pb.MemberListRequest{Linearizable: true}),
		harness.Call("leases", "Lease/LeaseLeases", &pb.LeaseLeasesRequest{}),
		{Name: "/health", Do: func(s *harness.Side) string { return s.Page("/health") }},
		harness.Call("put", "KV/Put", harness.Put("after", "1")),
		harness.Call("hash", "Maintenance/HashKV", &pb.HashKVRequest{}),
	}
	harness.RunSteps(t, p, all)
	for _, s := range []*harness.Side{p.A, p.B} {
		s.Args = voterArgs
		s.Restart(t, syscall.SIGTERM)
		s.Conn.Close()
		s.Conn = harness.Dial(t, s.Server)
	}
	harness.RunSteps(t, p, all)
}

// compareAtOnce asks both members everything at the same time, since most of it
// only waits, and then compares. No step may change a member's state.
func compareAtOnce(t *testing.T, p *harness.Pair, steps []harness.Step) {
	t.Helper()
	answers := make([][2]string, len(steps))
	var asked sync.WaitGroup
	for i, st := range steps {
		for j, s := range []*harness.Side{p.A, p.B} {
			asked.Go(func() { answers[i][j] = named(s, st.Do(s)) })
		}
	}
	asked.Wait()
	for i, st := range steps {
		t.Run(st.Name, func(t *testing.T) {
			a, b := answers[i][0], answers[i][1]
			// Several timeouts of etcd end at the same moment, and the first one decides the error.
			harness.RetryEtcd(t, p.A.Program, func() string { return harness.ReasonIf(a != b, "its answer differs: "+a) },
				func() { a = named(p.A, st.Do(p.A)) })
			if a != b {
				t.Errorf("different answers\n--- etcd\n%s\n--- etch\n%s", a, b)
			}
		})
	}
}

// TestLearner adds a learner that never comes: it takes nothing away.
func TestLearner(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	add := &pb.MemberAddRequest{PeerURLs: []string{harness.StrangerURL}, IsLearner: true}
	onVoter := func(rpc string, req func(id uint64) proto.Message) harness.Step {
		return harness.Step{Name: rpc, Do: func(s *harness.Side) string { return named(s, s.Text(rpc, req(uint64(s.Get("voter"))))) }}
	}
	list := harness.Step{Name: "list", Do: func(s *harness.Side) string {
		return named(s, s.Text("Cluster/MemberList", &pb.MemberListRequest{Linearizable: true}))
	}}
	harness.RunSteps(t, p, []harness.Step{
		{Name: "add", Do: func(s *harness.Side) string {
			out := s.Text("Cluster/MemberAdd", add)
			_, learner := s.IDs()
			s.Set("voter", int64(learner))
			return named(s, out)
		}},
		list,
		harness.Call("second", "Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{"http://127.0.0.1:8"}, IsLearner: true}),
		onVoter("Cluster/MemberPromote", func(id uint64) proto.Message { return &pb.MemberPromoteRequest{ID: id} }),
		onVoter("Maintenance/MoveLeader", func(id uint64) proto.Message { return &pb.MoveLeaderRequest{TargetID: id} }),
		onVoter("Cluster/MemberUpdate", func(id uint64) proto.Message {
			return &pb.MemberUpdateRequest{ID: id, PeerURLs: []string{"http://127.0.0.1:7"}}
		}),
		list, harness.Call("put", "KV/Put", harness.Put("a", "1")), harness.Call("get", "KV/Range", harness.Rng("a", "")),
	})
	for _, s := range []*harness.Side{p.A, p.B} {
		s.Stop(t, syscall.SIGTERM)
	}
	p.A.Dir, p.B.Dir = p.B.Dir, p.A.Dir
	a, b := p.A.Get("voter"), p.B.Get("voter")
	p.A.Set("voter", b)
	p.B.Set("voter", a)
	for _, s := range []*harness.Side{p.A, p.B} {
		s.Start(t)
		s.Conn.Close()
		s.Conn = harness.Dial(t, s.Server)
	}
	harness.RunSteps(t, p, []harness.Step{
		list, harness.Call("put", "KV/Put", harness.Put("a", "2")),
		onVoter("Cluster/MemberRemove", func(id uint64) proto.Message { return &pb.MemberRemoveRequest{ID: id} }),
		list, harness.Call("put", "KV/Put", harness.Put("a", "3")),
		onVoter("Cluster/MemberRemove", func(id uint64) proto.Message { return &pb.MemberRemoveRequest{ID: id} }),
	})
}

// TestPromotionLogsNoAdviceToForceACluster: the warning about a second voter that has not started is not for a
// promoted learner, with which every cluster of --auto-join begins.
func TestPromotionLogsNoAdviceToForceACluster(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch"})
	first := harness.NewClient(t, c.Members[0])
	id := c.Enter(t, c.Place(t, "etch"), "etch", true)
	harness.Until(t, "the learner is promoted", func() error {
		_, err := first.MemberPromote(harness.Timeout(), id)
		return err
	})
	// The log is complete when the process has ended.
	c.Members[0].Stop(t, syscall.SIGTERM)
	if log := c.Members[0].Log; strings.Contains(log.String(), "has two voting members now") {
		t.Errorf("a warning after a promotion\n%s", log.Tail())
	}
}
