package api

// Distributed tracing of slow writes, with a collector that fails, and with wrong settings.

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"etch.test/interop/harness"
)

const droppedSpans = "etch_tracing_spans_dropped_total"

func TestTracingShowsWhereAWriteIsStuck(t *testing.T) {
	t.Parallel()
	c := newCollector(t).start(t)
	// The leader must stay in office until it has the write for the phase "commit".
	members := harness.RunCluster(t, []string{"etch", "etch"}, c.flags("--election-timeout=3000")...)
	at := members.Leader(t)
	leader, follower := members.Members[at], members.Members[1-at]
	forwarded := newTraceID()
	harness.OK[*pb.PutResponse](t)(pb.NewKVClient(harness.Dial(t, follower)).Put(forwarded.context(), harness.Put("a", "1")))
	c.await(t, forwarded, writePhases...)

	kv := pb.NewKVClient(harness.Dial(t, leader))
	traces, stuckAt := map[string]traceID{}, map[string]uint64{}
	// The metric grows once the write has reached the phase.
	write := func(phase, metric string) {
		before := leader.MetricSum(t, metric)
		traces[phase] = newTraceID()
		go kv.Put(traces[phase].context(), harness.Put(phase, "1"))
		harness.Until(t, metric+" grows", harness.Holds(func() bool { return leader.MetricSum(t, metric) > before }))
		stuckAt[phase] = uint64(time.Now().UnixNano())
	}
	follower.Pause(t)
	write("commit", "etcd_disk_wal_write_bytes_total")
	harness.Until(t, "the leader steps down", harness.Holds(func() bool { return leader.MetricSum(t, "etcd_server_has_leader") == 0 }))
	write("wait", "grpc_server_started_total")
	harness.Fine(t, follower.Cmd.Process.Signal(syscall.SIGCONT))
	for phase, id := range traces {
		spans := c.await(t, id, putSpan, phase)
		if span := spans.named(phase)[0]; span.StartTimeUnixNano > stuckAt[phase] || span.EndTimeUnixNano < stuckAt[phase] {
			t.Errorf("the write was not in the phase %s at %d: %v", phase, stuckAt[phase], spans)
		}
	}
}

func TestTracingShowsASlowApply(t *testing.T) {
	t.Parallel()
	s, c := startTraced(t, "etch")
	var puts, reads []*pb.RequestOp
	for i := range 120 {
		puts = append(puts, harness.OpPut(harness.Put(fmt.Sprint("k", i), "v")))
		reads = append(reads, harness.OpRange(harness.Rng("k", "l")))
	}
	s.Must(t, "", "KV/Txn", harness.Txn(nil, puts, nil))
	applying := func() (sum time.Duration) {
		_, values := s.Families(t)
		for series, value := range values {
			var seconds float64
			if fmt.Sscan(value, &seconds); strings.HasPrefix(series, "etcd_server_apply_duration_seconds_sum") && strings.Contains(series, "Txn") {
				sum += time.Duration(seconds * 1e9)
			}
		}
		return sum
	}
	before, id := applying(), newTraceID()
	harness.OK[*pb.TxnResponse](t)(pb.NewKVClient(s.Conn).Txn(id.context(), harness.Txn(nil, append(reads, puts[0]), nil)))
	span := c.await(t, id, writePhases...).named("apply")[0]
	// The span encloses the work that the metric measures, however slow the machine is.
	if got, work := time.Duration(span.EndTimeUnixNano-span.StartTimeUnixNano), applying()-before; work == 0 || got < work {
		t.Errorf("the span apply lasts %v, but applying took %v", got, work)
	}
}

// overflowSpans makes more spans than the server can keep.
func overflowSpans(t *testing.T, s *harness.Side) {
	key := strings.Repeat("\xff", 512)
	var group sync.WaitGroup
	for range 100 {
		group.Go(func() {
			for range 24 {
				if _, err := pb.NewKVClient(s.Conn).Range(harness.Timeout(), harness.Rng(key, key)); err != nil {
					t.Error(err)
				}
			}
		})
	}
	group.Wait()
	harness.MetricIsPositive(t, s.Server, droppedSpans)
}

func TestTracingResumesWhenTheCollectorIsBack(t *testing.T) {
	t.Parallel()
	c := newCollector(t)
	s := harness.Connect(t, harness.StartServer(t, "etch", c.flags(sampleAll)...))
	overflowSpans(t, s)
	harness.Seen(t, s.Server, "failed to export spans")
	c.start(t)
	harness.Until(t, "the queued spans arrive", harness.Holds(func() bool { return len(c.all()) > 512 }))
	// Each of these spans has 3 KiB of keys. The queue holds 4 MiB, and one batch was being sent.
	if kept := len(flushSpans(t, s, c).named("range")); kept > 4096/3+512 {
		t.Errorf("the server has kept the spans of %d reads", kept)
	}
}

func TestTracingDoesNotWaitForAHangingCollector(t *testing.T) {
	t.Parallel()
	c := newCollector(t)
	var running atomic.Int32
	c.admit = func(ctx context.Context) error {
		running.Add(1)
		defer running.Add(-1)
		<-ctx.Done()
		return ctx.Err()
	}
	s := harness.Connect(t, harness.StartServer(t, "etch", c.start(t).flags(sampleAll)...))
	overflowSpans(t, s)
	s.Conn.Close()
	harness.Until(t, "an export hangs", harness.Holds(func() bool { return running.Load() > 0 }))
	logged, began := len(s.Log.String()), time.Now()
	s.Stop(t, syscall.SIGTERM)
	t.Log("the stop took ", time.Since(began))
	// A stop that waits for the export logs the export's timeout.
	if log := s.Log.String()[logged:]; !strings.Contains(log, "closed etcd server") || strings.Contains(log, "failed to export") {
		t.Error(log)
	}
}

func TestTracingSendsTheLastSpansAtAStop(t *testing.T) {
	t.Parallel()
	// A busy machine can miss the short time that the last export has.
	harness.Until(t, "the span of the last call arrives", harness.Holds(func() bool {
		s, c := startTraced(t, "etch", sampleAll)
		s.Must(t, "", "KV/Put", harness.Put("a", "1"))
		s.Conn.Close()
		s.Stop(t, syscall.SIGTERM)
		return len(c.all().named(putSpan)) == 1
	}))
}

func TestTracingRetriesOnlyTransientErrors(t *testing.T) {
	t.Parallel()
	c := newCollector(t)
	var exports atomic.Int32
	c.admit = func(ctx context.Context) error {
		if got := metadata.ValueFromIncomingContext(ctx, "tenant"); !slices.Equal(got, []string{"a b"}) {
			t.Errorf("the header tenant is %q", got)
		}
		return status.Error(map[int32]codes.Code{1: codes.InvalidArgument, 2: codes.Unavailable}[exports.Add(1)], "not today")
	}
	server := harness.NewServer(t, "etch", c.start(t).flags(sampleAll)...)
	server.Env = []string{"OTEL_EXPORTER_OTLP_HEADERS=x=1, Tenant=a%20b"}
	server.Start(t)
	s := harness.Connect(t, server)
	s.Must(t, "", "Maintenance/Status", &pb.StatusRequest{})
	harness.Seen(t, server, "not today")
	if kept := flushSpans(t, s, c).named("etcdserverpb.Maintenance/Status"); len(kept) > 0 {
		t.Errorf("a refused span was sent again: %v", kept)
	}
	harness.MetricIs(t, server, droppedSpans, "1")
}

func TestTracingIsOffWithUnusableSettings(t *testing.T) {
	t.Parallel()
	c := newCollector(t)
	for _, wrong := range []struct{ address, variable, want string }{
		{c.address + "x", "", "is not HOST:PORT"},
		{"https://" + c.address, "", "asks for TLS"},
		{c.address, "OTEL_EXPORTER_OTLP_TRACES_CERTIFICATE=ca.pem", "asks for TLS"},
		{c.address, "OTEL_EXPORTER_OTLP_HEADERS=key", "NAME=VALUE"},
	} {
		s := harness.NewServer(t, "etch", c.flags("--distributed-tracing-address="+wrong.address)...)
		s.Env = strings.Fields(wrong.variable)
		s.Start(t)
		harness.Seen(t, s, "distributed tracing is off")
		harness.Seen(t, s, wrong.want)
	}
}
