package interop

// Lines of the log that operators search: the same requests leave the same
// lines, but for times and addresses.

import (
	"encoding/json"
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// lines are the fields of each log line with this message, with what differs from run to run left out.
func (s *Server) lines(t testing.TB, message string, leftOut ...string) []string {
	t.Helper()
	var found []string
	for _, line := range strings.Split(s.Log.String(), "\n") {
		fields := map[string]any{}
		if json.Unmarshal([]byte(line), &fields) != nil || fields["msg"] != message {
			continue
		}
		for _, name := range append(leftOut, "ts", "caller") {
			if _, there := fields[name]; !there {
				t.Errorf("%s: no %q in %s", s.Program, name, line)
			}
			delete(fields, name)
		}
		// Go's text of a message has one blank between two fields or two, by the build.
		text := strings.ReplaceAll(string(ok[[]byte](t)(json.Marshal(fields))), "  ", " ")
		found = append(found, text)
	}
	return found
}

func TestLinesOfSlowRequests(t *testing.T) {
	t.Parallel()
	p := newPair(t, "--warning-unary-request-duration=1ns", "--warning-apply-duration=1ns", "--bootstrap-defrag-threshold-megabytes=10")
	foo := []byte("foo")
	put := func(key, value string) *pb.RequestOp {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Value: []byte(value)}}}
	}
	get := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: foo}}}
	p.Both(t, func(s *Side) string {
		kv := pb.NewKVClient(s.Conn)
		ok[*pb.PutResponse](t)(kv.Put(timeout(), &pb.PutRequest{Key: foo, Value: []byte("secret"), PrevKv: true}))
		ok[*pb.PutResponse](t)(kv.Put(timeout(), &pb.PutRequest{Key: []byte("a\x01\xff\"é"), Value: make([]byte, 100000)}))
		for _, r := range []*pb.RangeRequest{
			{Key: foo}, {Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true}, {Key: []byte("a"), RangeEnd: []byte("z"), Limit: 1, SortOrder: pb.RangeRequest_DESCEND, SortTarget: pb.RangeRequest_MOD},
		} {
			ok[*pb.RangeResponse](t)(kv.Range(timeout(), r))
		}
		ok[*pb.TxnResponse](t)(kv.Txn(timeout(), &pb.TxnRequest{Success: []*pb.RequestOp{get}}))
		ok[*pb.TxnResponse](t)(kv.Txn(timeout(), &pb.TxnRequest{
			Compare: []*pb.Compare{
				{Target: pb.Compare_VALUE, Key: foo, TargetUnion: &pb.Compare_Value{Value: []byte("other")}},
				{Result: pb.Compare_GREATER, Target: pb.Compare_MOD, Key: foo, TargetUnion: &pb.Compare_ModRevision{}},
			},
			Success: []*pb.RequestOp{put("k", "vvv"), get}, Failure: []*pb.RequestOp{put("z", "secret")},
		}))
		ok[*pb.DeleteRangeResponse](t)(kv.DeleteRange(timeout(), &pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte("b")}))
		ok[*pb.LeaseGrantResponse](t)(pb.NewLeaseClient(s.Conn).LeaseGrant(timeout(), &pb.LeaseGrantRequest{TTL: 100}))
		if _, err := kv.Range(timeout(), &pb.RangeRequest{}); err == nil {
			t.Errorf("%s: a range of nothing", s.Program)
		}
		// All lines before this one are there once it is.
		ok[*pb.LeaseLeasesResponse](t)(pb.NewLeaseClient(s.Conn).LeaseLeases(timeout(), &pb.LeaseLeasesRequest{}))
		logs(t, s.Log, "/etcdserverpb.Lease/LeaseLeases")
		var all []string
		for _, line := range s.lines(t, "request stats", "start time", "time spent", "remote") {
			// Each side asked for its status until it was ready.
			if !strings.Contains(line, "Maintenance") {
				all = append(all, line)
			}
		}
		for _, line := range s.lines(t, "apply request took too long", "took") {
			if strings.Contains(line, `"read-only`) {
				all = append(all, line)
			}
		}
		all = append(all, s.lines(t, "Skipping defragmentation", "current-db-size-bytes", "current-db-size", "current-db-size-in-use-bytes", "current-db-size-in-use")...)
		text := strings.Join(all, "\n")
		if strings.Contains(text, "secret") || len(all) < 12 {
			t.Errorf("%s: %s", s.Program, text)
		}
		return fmt.Sprint(text)
	})
}

// TestLineOfReadThatIsNotConfirmed: what a read waited for the other members counts, also if they never answered.
func TestLineOfReadThatIsNotConfirmed(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etcd", "etch"} {
		c := runCluster(t, []string{program, program})
		c.members[1].Stop(t, syscall.SIGKILL)
		if _, err := pb.NewKVClient(dial(t, c.members[0])).Range(timeout(), &pb.RangeRequest{Key: []byte("foo")}); err == nil {
			t.Errorf("%s: one member of two answers", program)
		}
		logs(t, c.members[0].Log, `"request":"key:\"foo\""`)
		line := strings.Join(c.members[0].lines(t, "apply request took too long", "took"), "\n")
		if !strings.Contains(line, `"error":"etcdserver: `) || !strings.Contains(line, `"prefix":"read-only range "`) {
			t.Errorf("%s: %s", program, line)
		}
		if !strings.Contains(c.members[0].Log.String(), "waiting for ReadIndex response took too long, retrying") {
			t.Errorf("%s does not say that it waits\n%s", program, c.members[0].Log.Tail())
		}
	}
}

// TestLinesOfAutoCompaction: by these lines people see that history is removed as they asked.
func TestLinesOfAutoCompaction(t *testing.T) {
	t.Parallel()
	p := newPair(t, "--auto-compaction-retention=1s")
	p.Both(t, func(s *Side) string {
		const start, end = "starting auto periodic compaction", "completed auto periodic compaction"
		select {
		case <-s.Log.Seen(end):
		case <-time.After(patience):
			t.Errorf("%s does not say that it compacts\n%s", s.Program, s.Log.Tail())
			return ""
		}
		return s.lines(t, start, "revision")[0] + "\n" + s.lines(t, end, "revision", "took")[0]
	})
}

// TestLineOfFinishedCompaction: diagnostic scripts read the duration from this line.
func TestLineOfFinishedCompaction(t *testing.T) {
	t.Parallel()
	newPair(t).Both(t, func(s *Side) string {
		const line = "finished scheduled compaction"
		s.Text("KV/Put", put("a", "1"))
		s.Text("KV/Compact", compactTo(2))
		logs(t, s.Log, line)
		var fields struct {
			Level, Took string
			Revision    int64 `json:"compact-revision"`
		}
		fine(t, json.Unmarshal([]byte(s.lines(t, line)[0]), &fields))
		if took, err := time.ParseDuration(fields.Took); err != nil || took <= 0 {
			t.Errorf("%s: took is %q", s.Program, fields.Took)
		}
		return fmt.Sprint(fields.Level, fields.Revision)
	})
}

// TestLineOfClusterMismatch: Hydra finds a wrong list of peers by the level and the text of this line.
func TestLineOfClusterMismatch(t *testing.T) {
	t.Parallel()
	const line = "request sent was ignored due to cluster ID mismatch"
	c := newCluster(t, []string{"etcd", "etch"})
	c.members[1].setFlag("initial-cluster-token", "other")
	for _, s := range c.members {
		s.Launch(t)
	}
	for _, s := range c.members {
		logs(t, s.Log, line)
		said := s.lines(t, line, "remote-peer-id", "remote-peer-cluster-id", "local-member-cluster-id")[0]
		if !strings.Contains(said, `"level":"error"`) {
			t.Errorf("%s: %s", s.Program, said)
		}
	}
}

// TestLineOfOpenPorts: scripts wait for this line. It comes before there is a majority.
func TestLineOfOpenPorts(t *testing.T) {
	t.Parallel()
	const line = "now serving peer/client/metrics"
	said := map[string]string{}
	for _, program := range []string{"etcd", "etch"} {
		first, second := newMember(t, program, "first"), newMember(t, program, "second")
		first.Own = append(first.Own, listed(first, second))
		first.Launch(t)
		logs(t, first.Log, line)
		urls := []string{"initial-advertise-peer-urls", "listen-peer-urls", "advertise-client-urls", "listen-client-urls"}
		said[program] = fmt.Sprint(first.lines(t, line, append(urls, "local-member-id")...))
	}
	if said["etcd"] != said["etch"] {
		t.Errorf("etcd: %s\netch: %s", said["etcd"], said["etch"])
	}
}
