package api

// A receiver of traces, built on OpenTelemetry's Go packages.

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/hex"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"

	exportpb "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	commonpb "go.opentelemetry.io/proto/otlp/common/v1"
	tracepb "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"etch.test/interop/harness"
)

const (
	putSpan = "etcdserverpb.KV/Put"
	// clientSpanID is the parent span in the traceparent headers of the tests.
	clientSpanID = "00f067aa0ba902b7"
)

// collector keeps the spans that it receives over OTLP.
type collector struct {
	exportpb.UnimplementedTraceServiceServer
	address string
	// admit, if set, runs before each export, and can delay or refuse the export.
	admit func(context.Context) error
	mu    sync.Mutex
	spans spanList
}

// receivedSpan is a span with the attributes of its process.
type receivedSpan struct {
	*tracepb.Span
	resource string
}

type spanList []receivedSpan

// newCollector reserves a port, which refuses connections until the collector is started.
func newCollector(t testing.TB) *collector {
	return &collector{address: fmt.Sprint("127.0.0.1:", harness.FreePort(t))}
}

func (c *collector) start(t testing.TB) *collector {
	server := grpc.NewServer()
	exportpb.RegisterTraceServiceServer(server, c)
	go server.Serve(harness.OK[net.Listener](t)(net.Listen("tcp", c.address)))
	t.Cleanup(server.Stop)
	return c
}

// flags returns the flags with which a server sends its spans to this collector.
func (c *collector) flags(more ...string) []string {
	return append([]string{"--enable-distributed-tracing", "--distributed-tracing-address=" + c.address}, more...)
}

func (c *collector) Export(ctx context.Context, request *exportpb.ExportTraceServiceRequest) (*exportpb.ExportTraceServiceResponse, error) {
	if c.admit != nil {
		if err := c.admit(ctx); err != nil {
			return nil, err
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, process := range request.ResourceSpans {
		resource := attributesText(process.Resource.Attributes)
		for _, scope := range process.ScopeSpans {
			for _, span := range scope.Spans {
				c.spans = append(c.spans, receivedSpan{span, resource})
			}
		}
	}
	return &exportpb.ExportTraceServiceResponse{}, nil
}

func (c *collector) all() spanList {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.spans)
}

// await waits until a trace has spans with all these names, and returns the trace's spans.
func (c *collector) await(t testing.TB, id traceID, names ...string) (spans spanList) {
	t.Helper()
	harness.Until(t, "the collector has the trace", func() error {
		spans = c.all().of(id)
		for _, name := range names {
			if len(spans.named(name)) == 0 {
				return fmt.Errorf("no span %s among %d", name, len(spans))
			}
		}
		return nil
	})
	return spans
}

func (spans spanList) where(keep func(receivedSpan) bool) spanList {
	return slices.DeleteFunc(slices.Clone(spans), func(s receivedSpan) bool { return !keep(s) })
}

func (spans spanList) of(id traceID) spanList {
	return spans.where(func(s receivedSpan) bool { return bytes.Equal(s.TraceId, id[:]) })
}

func (spans spanList) named(name string) spanList {
	return spans.where(func(s receivedSpan) bool { return s.Name == name })
}

// tree prints the descendants of the span with the hexadecimal ID parent, one on each line.
func (spans spanList) tree(parent, indent string, describe func(receivedSpan) string) string {
	var children []string
	for _, s := range spans {
		if hex.EncodeToString(s.ParentSpanId) == parent {
			children = append(children, indent+describe(s)+"\n"+spans.tree(hex.EncodeToString(s.SpanId), indent+"  ", describe))
		}
	}
	slices.Sort(children)
	return strings.Join(children, "")
}

func attributesText(attributes []*commonpb.KeyValue) string {
	var texts []string
	for _, attribute := range attributes {
		texts = append(texts, fmt.Sprintf("%s=%v", attribute.Key, attribute.Value))
	}
	slices.Sort(texts)
	return strings.Join(texts, " ")
}

type traceID [16]byte

func newTraceID() (id traceID) {
	rand.Read(id[:])
	return id
}

// header returns the traceparent header of a sampled call.
func (id traceID) header() string { return fmt.Sprintf("00-%x-%s-01", id[:], clientSpanID) }

// context returns the context of a sampled call.
func (id traceID) context() context.Context {
	return metadata.AppendToOutgoingContext(harness.Timeout(), "traceparent", id.header(), "tracestate", "shop=1")
}
