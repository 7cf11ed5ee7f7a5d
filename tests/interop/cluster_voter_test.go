package interop

// A voter is added to a cluster of one and never comes: the whole story, on
// etcd and on etch, and on the directory that the other has left.

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
)

const strangerURL = "http://127.0.0.1:9"

// voterArgs make elections, and so the whole story, shorter.
var voterArgs = []string{"--heartbeat-interval=50", "--election-timeout=500"}

// fewElections is how long a watch stays open that might end for want of a leader.
const fewElections = 5 * time.Second

// named hides the ids that were made from the time, and what a client makes of
// its own deadline.
func (s *Side) named(out string) string {
	return sortMembers(strings.ReplaceAll(oneDeadline(out), fmt.Sprint(uint64(s.Get("voter"))), "VOTER"))
}

// ids gives this member's id and that of the voter that never comes.
func (s *Side) ids() (self, voter uint64) {
	m, err := s.Call("Cluster/MemberList", &pb.MemberListRequest{})
	if err != nil {
		return 0, 0
	}
	list := m.(*pb.MemberListResponse)
	for _, m := range list.Members {
		if m.Name == "" {
			voter = m.ID
		}
	}
	return list.Header.MemberId, voter
}

func addVoter(s *Side) string {
	out := s.Text("Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{strangerURL}})
	_, voter := s.ids()
	s.Set("voter", int64(voter))
	return s.named(out)
}

// awaitNoLeader waits until the member has found out that nobody follows it, and that it reaches nobody: what it
// answers depends on both.
func awaitNoLeader(t testing.TB, s *Side) {
	t.Helper()
	until(t, s.Program+" loses its leader", func() error {
		r, err := pb.NewMaintenanceClient(s.Conn).Status(t.Context(), &pb.StatusRequest{})
		if err == nil && (r.Leader != 0 || s.reachesOthers(t)) {
			return errors.New(s.Log.Tail())
		}
		return err
	})
}

// reachesOthers says whether a member has connections to others.
func (s *Side) reachesOthers(t testing.TB) bool {
	t.Helper()
	_, values := s.families(t)
	for name, value := range values {
		if strings.HasPrefix(name, "etcd_network_active_peers{") && value != "0" {
			return true
		}
	}
	return false
}

// page fetches a page of the client port.
func (s *Side) page(path string) string {
	client := http.Client{Timeout: patience}
	resp, err := client.Get("http://" + s.Endpoint() + path)
	if err != nil {
		return err.Error()
	}
	defer resp.Body.Close()
	body, _ := io.ReadAll(resp.Body)
	// etcd makes its checks in any order.
	lines := strings.Split(string(body), "\n")
	slices.Sort(lines)
	return fmt.Sprintf("%d %s", resp.StatusCode, strings.Join(lines, "\n"))
}

// watchUntilEnd opens a watch that asks for a leader or does not, and writes
// down what comes of it until so long after its first event.
func (s *Side) watchUntilEnd(wantsLeader bool, open time.Duration) string {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	if wantsLeader {
		ctx = metadata.AppendToOutgoingContext(ctx, "hasleader", "true")
	}
	w, err := pb.NewWatchClient(s.Conn).Watch(ctx)
	if err != nil {
		return errText(err)
	}
	// Where it has ended by now, this says no more than that, and the next answer why.
	err = w.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: wreq("a", "", 1)}})
	if err != nil && !errors.Is(err, io.EOF) {
		return errText(err)
	}
	out := ""
	for {
		r, err := w.Recv()
		if err != nil {
			return out + errText(err)
		}
		out += text(r) + "\n"
		if len(r.Events) > 0 {
			time.AfterFunc(open, cancel)
		}
	}
}

func (s *Side) keepAliveOnce(id int64) string {
	k, err := pb.NewLeaseClient(s.Conn).LeaseKeepAlive(timeout())
	if err != nil {
		return errText(err)
	}
	if err := k.Send(&pb.LeaseKeepAliveRequest{ID: id}); err != nil && !errors.Is(err, io.EOF) {
		return errText(err)
	}
	r, err := k.Recv()
	if err != nil {
		return errText(err)
	}
	return text(r)
}

// withoutMajority is what is asked while there is none, all at once: most of it
// waits until its time is up.
func withoutMajority() []step {
	onVoter := func(rpc string, req func(id uint64) proto.Message) step {
		return step{rpc + "/voter", func(s *Side) string { return s.Text(rpc, req(uint64(s.Get("voter")))) }}
	}
	onSelf := func(rpc string, req func(id uint64) proto.Message) step {
		return step{rpc + "/self", func(s *Side) string { self, _ := s.ids(); return s.Text(rpc, req(self)) }}
	}
	serializable := rng("a", "z")
	serializable.Serializable = true
	readTxn := txn(nil, ops(opRange(rng("a", ""))), nil)
	localTxn := txn(nil, ops(opRange(serializable)), nil)
	list := &pb.MemberListRequest{Linearizable: true}
	return []step{
		call("linearizable", "KV/Range", rng("a", "")),
		call("serializable", "KV/Range", serializable),
		call("put", "KV/Put", put("a", "2")),
		call("bad", "KV/Put", put("", "2")),
		call("delete", "KV/DeleteRange", del("a", "")),
		call("read", "KV/Txn", readTxn),
		call("read-serializable", "KV/Txn", localTxn),
		call("write", "KV/Txn", txn(nil, ops(opPut(put("a", "3"))), nil)),
		call("compact", "KV/Compact", compactTo(2)),
		call("grant", "Lease/LeaseGrant", grant(8, 600)),
		call("revoke", "Lease/LeaseRevoke", &pb.LeaseRevokeRequest{ID: 7}),
		call("ttl", "Lease/LeaseTimeToLive", &pb.LeaseTimeToLiveRequest{ID: 7}),
		call("leases", "Lease/LeaseLeases", &pb.LeaseLeasesRequest{}),
		{"Lease/LeaseKeepAlive", func(s *Side) string { return s.keepAliveOnce(7) }},
		call("list", "Cluster/MemberList", &pb.MemberListRequest{}),
		call("list-linearizable", "Cluster/MemberList", list),
		call("another", "Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{"http://127.0.0.1:8"}}),
		call("same", "Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{strangerURL}}),
		call("learner", "Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{"http://127.0.0.1:8"}, IsLearner: true}),
		onVoter("Cluster/MemberRemove", func(id uint64) proto.Message { return &pb.MemberRemoveRequest{ID: id} }),
		onSelf("Cluster/MemberRemove", func(id uint64) proto.Message { return &pb.MemberRemoveRequest{ID: id} }),
		call("unknown", "Cluster/MemberRemove", &pb.MemberRemoveRequest{ID: 99}),
		onVoter("Cluster/MemberUpdate", func(id uint64) proto.Message {
			return &pb.MemberUpdateRequest{ID: id, PeerURLs: []string{"http://127.0.0.1:7"}}
		}),
		call("unknown", "Cluster/MemberUpdate", &pb.MemberUpdateRequest{ID: 99, PeerURLs: []string{"http://127.0.0.1:7"}}),
		onVoter("Cluster/MemberPromote", func(id uint64) proto.Message { return &pb.MemberPromoteRequest{ID: id} }),
		call("unknown", "Cluster/MemberPromote", &pb.MemberPromoteRequest{ID: 99}),
		onVoter("Maintenance/MoveLeader", func(id uint64) proto.Message { return &pb.MoveLeaderRequest{TargetID: id} }),
		onSelf("Maintenance/MoveLeader", func(id uint64) proto.Message { return &pb.MoveLeaderRequest{TargetID: id} }),
		call("status", "Maintenance/Status", &pb.StatusRequest{}),
		call("alarms", "Maintenance/Alarm", &pb.AlarmRequest{}),
		call("defrag", "Maintenance/Defragment", &pb.DefragmentRequest{}),
		call("hash", "Maintenance/HashKV", &pb.HashKVRequest{}),
		call("downgrade", "Maintenance/Downgrade", &pb.DowngradeRequest{Action: pb.DowngradeRequest_VALIDATE, Version: "3.6.0"}),
		{"watch", func(s *Side) string { return s.watchUntilEnd(false, fewElections) }},
		{"watch-with-leader", func(s *Side) string { return s.watchUntilEnd(true, fewElections) }},
		{"/health", func(s *Side) string { return s.page("/health") }},
		{"/health-serializable", func(s *Side) string { return s.page("/health?serializable=true") }},
		{"/livez", func(s *Side) string { return s.page("/livez?verbose") }},
		{"/readyz", func(s *Side) string { return s.page("/readyz?verbose") }},
	}
}

func TestVoterThatNeverComes(t *testing.T) {
	t.Parallel()
	p := newPair(t, voterArgs...)
	runSteps(t, p, []step{
		call("first", "KV/Put", put("a", "1")),
		call("grant", "Lease/LeaseGrant", grant(7, 600)),
		call("leased", "KV/Put", &pb.PutRequest{Key: []byte("b"), Value: []byte("1"), Lease: 7}),
	})
	// These were open before, one of them for as long as there is a leader.
	open := map[string]*struct {
		sync.WaitGroup
		out string
	}{}
	for _, s := range []*Side{p.A, p.B} {
		w := &struct {
			sync.WaitGroup
			out string
		}{}
		open[s.Program] = w
		w.Add(1)
		go func() { defer w.Done(); w.out = s.watchUntilEnd(true, patience) }()
		until(t, "the watch has its event", holds(func() bool {
			_, values := s.families(t)
			return values["etcd_debugging_mvcc_watcher_total"] == "1" && values["etcd_debugging_mvcc_slow_watcher_total"] == "0"
		}))
	}
	runSteps(t, p, []step{{"Cluster/MemberAdd", addVoter}})
	for _, s := range []*Side{p.A, p.B} {
		awaitNoLeader(t, s)
		open[s.Program].Wait()
	}
	if a, b := open["etcd"].out, open["etch"].out; a != b || !strings.Contains(a, "no leader") {
		t.Errorf("a watch that was open\n--- etcd\n%s\n--- etch\n%s", a, b)
	}
	logs(t, p.B.Log, "has two voting members now")
	compareAtOnce(t, p, withoutMajority())
	// Each goes on where the other has stopped: the state stays, and the way
	// out is the same.
	p.A.Stop(t, syscall.SIGKILL)
	p.B.Stop(t, syscall.SIGTERM)
	p.A.Dir, p.B.Dir = p.B.Dir, p.A.Dir
	a, b := p.A.Get("voter"), p.B.Get("voter")
	p.A.Set("voter", b)
	p.B.Set("voter", a)
	for _, s := range []*Side{p.A, p.B} {
		// With pages of its own, which answer while clients have to wait.
		pages := fmt.Sprintf("127.0.0.1:%d", freePort(t))
		s.Args = append(append([]string{}, voterArgs...), "--listen-metrics-urls=http://"+pages)
		s.Launch(t)
		select {
		case <-s.Log.Seen("failed to publish local member to cluster through raft"):
		case <-s.exited:
			t.Fatalf("%s ended: %v\n%s", s.Program, s.err, s.Log.Tail())
		case <-time.After(patience):
			t.Fatalf("%s says nothing\n%s", s.Program, s.Log.Tail())
		}
		resp := ok[*http.Response](t)(http.Get("http://" + pages + "/health"))
		body, _ := io.ReadAll(resp.Body)
		resp.Body.Close()
		if resp.StatusCode != 503 || !strings.Contains(string(body), "RAFT NO LEADER") {
			t.Errorf("%s: /health is %s %s", s.Program, resp.Status, body)
		}
		if strings.Contains(s.Log.String(), readyLine) {
			t.Errorf("%s serves clients without a majority", s.Program)
		}
		s.Stop(t, syscall.SIGTERM)
		s.Args = append(append([]string{}, voterArgs...), "--force-new-cluster")
		s.Start(t)
		s.Conn.Close()
		s.Conn = dial(t, s.Server)
	}
	all := []step{
		call("all", "KV/Range", rng("\x00", "\x00")),
		call("list", "Cluster/MemberList", &pb.MemberListRequest{Linearizable: true}),
		call("leases", "Lease/LeaseLeases", &pb.LeaseLeasesRequest{}),
		{"/health", func(s *Side) string { return s.page("/health") }},
		call("put", "KV/Put", put("after", "1")),
		call("hash", "Maintenance/HashKV", &pb.HashKVRequest{}),
	}
	runSteps(t, p, all)
	for _, s := range []*Side{p.A, p.B} {
		s.Args = voterArgs
		s.Restart(t, syscall.SIGTERM)
		s.Conn.Close()
		s.Conn = dial(t, s.Server)
	}
	runSteps(t, p, all)
}

// compareAtOnce asks both members everything at the same time, since most of it
// only waits, and then compares. No step may change a member's state.
func compareAtOnce(t *testing.T, p *Pair, steps []step) {
	t.Helper()
	answers := make([][2]string, len(steps))
	var asked sync.WaitGroup
	for i, st := range steps {
		for j, s := range []*Side{p.A, p.B} {
			asked.Go(func() { answers[i][j] = s.named(st.do(s)) })
		}
	}
	asked.Wait()
	for i, st := range steps {
		t.Run(st.name, func(t *testing.T) {
			a, b := answers[i][0], answers[i][1]
			// Several timeouts of etcd end at the same moment, and the first one decides the error.
			retryEtcd(t, p.A.Program, func() string { return reasonIf(a != b, "its answer differs: "+a) },
				func() { a = p.A.named(st.do(p.A)) })
			if a != b {
				t.Errorf("different answers\n--- etcd\n%s\n--- etch\n%s", a, b)
			}
		})
	}
}

// TestLearner adds a learner that never comes: it takes nothing away.
func TestLearner(t *testing.T) {
	t.Parallel()
	p := newPair(t)
	add := &pb.MemberAddRequest{PeerURLs: []string{strangerURL}, IsLearner: true}
	onVoter := func(rpc string, req func(id uint64) proto.Message) step {
		return step{rpc, func(s *Side) string { return s.named(s.Text(rpc, req(uint64(s.Get("voter"))))) }}
	}
	list := step{"list", func(s *Side) string {
		return s.named(s.Text("Cluster/MemberList", &pb.MemberListRequest{Linearizable: true}))
	}}
	runSteps(t, p, []step{
		{"add", func(s *Side) string {
			out := s.Text("Cluster/MemberAdd", add)
			_, learner := s.ids()
			s.Set("voter", int64(learner))
			return s.named(out)
		}},
		list,
		call("second", "Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{"http://127.0.0.1:8"}, IsLearner: true}),
		onVoter("Cluster/MemberPromote", func(id uint64) proto.Message { return &pb.MemberPromoteRequest{ID: id} }),
		onVoter("Maintenance/MoveLeader", func(id uint64) proto.Message { return &pb.MoveLeaderRequest{TargetID: id} }),
		onVoter("Cluster/MemberUpdate", func(id uint64) proto.Message {
			return &pb.MemberUpdateRequest{ID: id, PeerURLs: []string{"http://127.0.0.1:7"}}
		}),
		list, call("put", "KV/Put", put("a", "1")), call("get", "KV/Range", rng("a", "")),
	})
	for _, s := range []*Side{p.A, p.B} {
		s.Stop(t, syscall.SIGTERM)
	}
	p.A.Dir, p.B.Dir = p.B.Dir, p.A.Dir
	a, b := p.A.Get("voter"), p.B.Get("voter")
	p.A.Set("voter", b)
	p.B.Set("voter", a)
	for _, s := range []*Side{p.A, p.B} {
		s.Start(t)
		s.Conn.Close()
		s.Conn = dial(t, s.Server)
	}
	runSteps(t, p, []step{
		list, call("put", "KV/Put", put("a", "2")),
		onVoter("Cluster/MemberRemove", func(id uint64) proto.Message { return &pb.MemberRemoveRequest{ID: id} }),
		list, call("put", "KV/Put", put("a", "3")),
		onVoter("Cluster/MemberRemove", func(id uint64) proto.Message { return &pb.MemberRemoveRequest{ID: id} }),
	})
}

// TestPromotionLogsNoAdviceToForceACluster: the warning about a second voter that has not started is not for a
// promoted learner, with which every cluster of --auto-join begins.
func TestPromotionLogsNoAdviceToForceACluster(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch"})
	first := newClient(t, c.members[0])
	id := c.enter(t, c.place(t, "etch"), "etch", true)
	until(t, "the learner is promoted", func() error {
		_, err := first.MemberPromote(timeout(), id)
		return err
	})
	// The log is complete when the process has ended.
	c.members[0].Stop(t, syscall.SIGTERM)
	if log := c.members[0].Log; strings.Contains(log.String(), "has two voting members now") {
		t.Errorf("a warning after a promotion\n%s", log.Tail())
	}
}
