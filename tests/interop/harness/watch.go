package harness

// One watch stream of a comparison. Servers may cut the same events into
// messages as they like, so what is compared is the order of the events per
// watch, and every other message whole.

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// stream is one open watch stream and what came on it, piece by piece.
type WatchStream struct {
	Side   *Side
	C      pb.Watch_WatchClient
	Cancel context.CancelFunc
	Pieces chan string
	Out    strings.Builder
	asked  bool // for progress more than once, so that an answer may be left over
}

func (s *Side) OpenWatch() *WatchStream {
	ctx, cancel := context.WithCancel(context.Background())
	w := &WatchStream{Side: s, Cancel: cancel, Pieces: make(chan string, 4096)}
	c, err := pb.NewWatchClient(s.Conn).Watch(ctx)
	if err != nil {
		w.Pieces <- ErrText(err)
		close(w.Pieces)
		return w
	}
	w.C = c
	go w.read()
	return w
}

func (w *WatchStream) read() {
	defer close(w.Pieces)
	lastRev := map[int64]int64{}
	for {
		m, err := w.C.Recv()
		if err != nil {
			w.Pieces <- ErrText(err)
			return
		}
		if len(m.Events) == 0 {
			w.Pieces <- Text(m)
			continue
		}
		for _, e := range m.Events {
			line := fmt.Sprintf("watch %d: %s", m.WatchId, Text(e))
			if e.Kv.ModRevision > m.Header.GetRevision() {
				line += fmt.Sprintf(" under a header of revision %d", m.Header.GetRevision())
			}
			if e.Kv.ModRevision < lastRev[m.WatchId] {
				line += " out of order"
			}
			lastRev[m.WatchId] = e.Kv.ModRevision
			w.Pieces <- line
		}
		rest := proto.Clone(m).(*pb.WatchResponse)
		if rest.Created || rest.Canceled || rest.CompactRevision != 0 || rest.CancelReason != "" {
			w.Pieces <- "with events: " + Text(rest)
		}
	}
}

func (w *WatchStream) Send(r *pb.WatchRequest) {
	if w.C == nil {
		return
	}
	if err := w.C.Send(r); err != nil {
		fmt.Fprintf(&w.Out, "send: %s\n", ErrText(err))
	}
}

func (w *WatchStream) Create(r *pb.WatchCreateRequest) {
	w.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}})
}

func (w *WatchStream) CancelID(id int64) {
	w.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}}})
}

func (w *WatchStream) Progress() {
	w.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}})
}

// Do makes a unary call on the way and writes down its answer.
func (w *WatchStream) Do(rpc string, req proto.Message) {
	fmt.Fprintf(&w.Out, "%s: %s\n", rpc, w.Side.Text(rpc, req))
}

// Want waits for n pieces.
func (w *WatchStream) Want(n int) {
	for n > 0 {
		select {
		case p, ok := <-w.Pieces:
			if !ok {
				w.Out.WriteString("(ended)\n")
				return
			}
			if w.asked && IsProgress(p) {
				continue
			}
			n--
			w.Out.WriteString(p + "\n")
		case <-time.After(10 * time.Second):
			w.Out.WriteString("(nothing more)\n")
			return
		}
	}
}

// Quiet shows that nothing more comes for a while.
func (w *WatchStream) Quiet(d time.Duration) {
	over := time.After(d)
	for {
		select {
		case p := <-w.Pieces:
			if w.asked && IsProgress(p) {
				continue
			}
			w.Out.WriteString("unasked: " + p + "\n")
			return
		case <-over:
			return
		}
	}
}

// IsProgress tells an answer to a wish for progress.
func IsProgress(piece string) bool {
	return strings.Contains(piece, `"watch_id":"-1"`) && !strings.Contains(piece, "cancel")
}

// WatchScript is a step that runs a script on a fresh watch stream.
func WatchScript(name string, script func(*WatchStream)) Step {
	return Step{"Watch/" + name, func(s *Side) string {
		w := s.OpenWatch()
		defer w.Cancel()
		script(w)
		w.Quiet(30 * time.Millisecond)
		return w.Out.String()
	}}
}

// WatchOnce creates one watch and wants n pieces: the created message and events.
func WatchOnce(name string, r *pb.WatchCreateRequest, n int) Step {
	return WatchScript(name, func(w *WatchStream) {
		w.Create(r)
		w.Want(n)
	})
}

// WatchKey returns a stream that has one running watcher.
func (s *Side) WatchKey(t testing.TB, token, key string) pb.Watch_WatchClient {
	t.Helper()
	stream := OK[pb.Watch_WatchClient](t)(pb.NewWatchClient(s.Conn).Watch(s.AsUser(token)))
	Fine(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: Wreq(key, "", 0)}}))
	if created := OK[*pb.WatchResponse](t)(stream.Recv()); created.Canceled {
		t.Fatal(created.CancelReason)
	}
	return stream
}

// GetsValue checks the next event of a stream.
func GetsValue(t testing.TB, stream pb.Watch_WatchClient, want string) {
	t.Helper()
	if events := OK[*pb.WatchResponse](t)(stream.Recv()).Events; len(events) != 1 || string(events[0].Kv.Value) != want {
		t.Errorf("the events are %v, not %q", events, want)
	}
}

func Wreq(key, end string, start int64, more ...func(*pb.WatchCreateRequest)) *pb.WatchCreateRequest {
	r := &pb.WatchCreateRequest{Key: []byte(key), RangeEnd: []byte(end), StartRevision: start}
	for _, f := range more {
		f(r)
	}
	return r
}

func Prev(r *pb.WatchCreateRequest) { r.PrevKv = true }

// Drain takes what comes until the stream reports progress, which says that all
// before has been delivered; a stream without watches cannot, so time ends it too.
func (w *WatchStream) Drain() {
	ask := time.NewTicker(50 * time.Millisecond)
	defer ask.Stop()
	deadline := time.After(Patience)
	last := time.Now()
	for {
		select {
		case p, ok := <-w.Pieces:
			if !ok {
				w.Out.WriteString("(ended)\n")
				return
			}
			if IsProgress(p) {
				w.Out.WriteString("progress\n")
				w.absorb()
				return
			}
			last = time.Now()
			w.Out.WriteString(p + "\n")
		case <-ask.C:
			w.asked = true
			w.Progress()
			if time.Since(last) > Patience/6 {
				w.Out.WriteString("no progress\n")
				return
			}
		case <-deadline:
			w.Out.WriteString("too long\n")
			return
		}
	}
}

// absorb drops answers to progress requests that were asked more than once.
func (w *WatchStream) absorb() {
	for {
		select {
		case p := <-w.Pieces:
			if !IsProgress(p) {
				w.Out.WriteString("late: " + p + "\n")
			}
		case <-time.After(30 * time.Millisecond):
			return
		}
	}
}
