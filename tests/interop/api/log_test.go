package api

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

	"etch.test/interop/harness"
)

func TestLinesOfSlowRequests(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t, "--warning-unary-request-duration=1ns", "--warning-apply-duration=1ns", "--bootstrap-defrag-threshold-megabytes=10")
	foo := []byte("foo")
	put := func(key, value string) *pb.RequestOp {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Value: []byte(value)}}}
	}
	get := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: foo}}}
	p.Both(t, func(s *harness.Side) string {
		kv := pb.NewKVClient(s.Conn)
		harness.OK[*pb.PutResponse](t)(kv.Put(harness.Timeout(), &pb.PutRequest{Key: foo, Value: []byte("secret"), PrevKv: true}))
		harness.OK[*pb.PutResponse](t)(kv.Put(harness.Timeout(), &pb.PutRequest{Key: []byte("a\x01\xff\"é"), Value: make([]byte, 100000)}))
		for _, r := range []*pb.RangeRequest{
			{Key: foo}, {Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true}, {Key: []byte("a"), RangeEnd: []byte("z"), Limit: 1, SortOrder: pb.RangeRequest_DESCEND, SortTarget: pb.RangeRequest_MOD},
		} {
			harness.OK[*pb.RangeResponse](t)(kv.Range(harness.Timeout(), r))
		}
		harness.OK[*pb.TxnResponse](t)(kv.Txn(harness.Timeout(), &pb.TxnRequest{Success: []*pb.RequestOp{get}}))
		harness.OK[*pb.TxnResponse](t)(kv.Txn(harness.Timeout(), &pb.TxnRequest{
			Compare: []*pb.Compare{
				{Target: pb.Compare_VALUE, Key: foo, TargetUnion: &pb.Compare_Value{Value: []byte("other")}},
				{Result: pb.Compare_GREATER, Target: pb.Compare_MOD, Key: foo, TargetUnion: &pb.Compare_ModRevision{}},
			},
			Success: []*pb.RequestOp{put("k", "vvv"), get}, Failure: []*pb.RequestOp{put("z", "secret")},
		}))
		harness.OK[*pb.DeleteRangeResponse](t)(kv.DeleteRange(harness.Timeout(), &pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte("b")}))
		harness.OK[*pb.LeaseGrantResponse](t)(pb.NewLeaseClient(s.Conn).LeaseGrant(harness.Timeout(), &pb.LeaseGrantRequest{TTL: 100}))
		if _, err := kv.Range(harness.Timeout(), &pb.RangeRequest{}); err == nil {
			t.Errorf("%s: a range of nothing", s.Program)
		}
		// All lines before this one are there once it is.
		harness.OK[*pb.LeaseLeasesResponse](t)(pb.NewLeaseClient(s.Conn).LeaseLeases(harness.Timeout(), &pb.LeaseLeasesRequest{}))
		harness.Logs(t, s.Log, "/etcdserverpb.Lease/LeaseLeases")
		var all []string
		for _, line := range s.Lines(t, "request stats", "start time", "time spent", "remote") {
			// Each side asked for its status until it was ready.
			if !strings.Contains(line, "Maintenance") {
				all = append(all, line)
			}
		}
		for _, line := range s.Lines(t, "apply request took too long", "took") {
			if strings.Contains(line, `"read-only`) {
				all = append(all, line)
			}
		}
		all = append(all, s.Lines(t, "Skipping defragmentation", "current-db-size-bytes", "current-db-size", "current-db-size-in-use-bytes", "current-db-size-in-use")...)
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
		c := harness.RunCluster(t, []string{program, program})
		c.Members[1].Stop(t, syscall.SIGKILL)
		if _, err := pb.NewKVClient(harness.Dial(t, c.Members[0])).Range(harness.Timeout(), &pb.RangeRequest{Key: []byte("foo")}); err == nil {
			t.Errorf("%s: one member of two answers", program)
		}
		harness.Logs(t, c.Members[0].Log, `"request":"key:\"foo\""`)
		line := strings.Join(c.Members[0].Lines(t, "apply request took too long", "took"), "\n")
		if !strings.Contains(line, `"error":"etcdserver: `) || !strings.Contains(line, `"prefix":"read-only range "`) {
			t.Errorf("%s: %s", program, line)
		}
		if !strings.Contains(c.Members[0].Log.String(), "waiting for ReadIndex response took too long, retrying") {
			t.Errorf("%s does not say that it waits\n%s", program, c.Members[0].Log.Tail())
		}
	}
}

// TestLinesOfAutoCompaction: by these lines people see that history is removed as they asked.
func TestLinesOfAutoCompaction(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t, "--auto-compaction-retention=1s")
	p.Both(t, func(s *harness.Side) string {
		const start, end = "starting auto periodic compaction", "completed auto periodic compaction"
		select {
		case <-s.Log.Seen(end):
		case <-time.After(harness.Patience):
			t.Errorf("%s does not say that it compacts\n%s", s.Program, s.Log.Tail())
			return ""
		}
		return s.Lines(t, start, "revision")[0] + "\n" + s.Lines(t, end, "revision", "took")[0]
	})
}

// TestLineOfFinishedCompaction: diagnostic scripts read the duration from this line.
func TestLineOfFinishedCompaction(t *testing.T) {
	t.Parallel()
	harness.NewPair(t).Both(t, func(s *harness.Side) string {
		const line = "finished scheduled compaction"
		s.Text("KV/Put", harness.Put("a", "1"))
		s.Text("KV/Compact", harness.CompactTo(2))
		harness.Logs(t, s.Log, line)
		var fields struct {
			Level, Took string
			Revision    int64 `json:"compact-revision"`
		}
		harness.Fine(t, json.Unmarshal([]byte(s.Lines(t, line)[0]), &fields))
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
	c := harness.NewCluster(t, []string{"etcd", "etch"})
	c.Members[1].SetFlag("initial-cluster-token", "other")
	for _, s := range c.Members {
		s.Launch(t)
	}
	for _, s := range c.Members {
		harness.Logs(t, s.Log, line)
		said := s.Lines(t, line, "remote-peer-id", "remote-peer-cluster-id", "local-member-cluster-id")[0]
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
		first, second := harness.NewMember(t, program, "first"), harness.NewMember(t, program, "second")
		first.Own = append(first.Own, harness.Listed(first, second))
		first.Launch(t)
		harness.Logs(t, first.Log, line)
		urls := []string{"initial-advertise-peer-urls", "listen-peer-urls", "advertise-client-urls", "listen-client-urls"}
		said[program] = fmt.Sprint(first.Lines(t, line, append(urls, "local-member-id")...))
	}
	if said["etcd"] != said["etch"] {
		t.Errorf("etcd: %s\netch: %s", said["etcd"], said["etch"])
	}
}
