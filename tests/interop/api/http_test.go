package api

// What HTTP answers on the client port.

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/version"

	"etch.test/interop/harness"
)

// fetch makes one HTTP request and writes down what matters of the answer.
func fetch(s *harness.Side, client *http.Client, method, path, body string) string {
	req, err := http.NewRequest(method, "http://"+s.Endpoint()+path, strings.NewReader(body))
	if err != nil {
		return err.Error()
	}
	resp, err := client.Do(req)
	if err != nil {
		return strings.ReplaceAll(err.Error(), s.Endpoint(), "ENDPOINT")
	}
	defer resp.Body.Close()
	content, _ := io.ReadAll(resp.Body)
	head := ""
	for _, name := range []string{"Content-Type", "Allow", "Access-Control-Allow-Origin", "Access-Control-Allow-Methods", "Access-Control-Allow-Headers", "X-Content-Type-Options", "Location"} {
		head += fmt.Sprintf("%s=%q ", name, resp.Header.Get(name))
	}
	// The checks of /livez and /readyz come in the order of a Go map.
	lines := strings.SplitAfter(string(content), "\n")
	checks := 0
	for checks < len(lines) && strings.HasPrefix(lines[checks], "[") {
		checks++
	}
	slices.Sort(lines[:checks])
	return fmt.Sprintf("%d %s%q", resp.StatusCode, head, strings.Join(lines, ""))
}

var paths = []string{
	"/health", "/health?serializable=true", "/health?serializable=false", "/health?exclude=NOSPACE", "/health?exclude=NOSPACE&exclude=CORRUPT",
	"/health?exclude=nonsense", "/health?verbose", "/health/", "/livez", "/livez?verbose", "/livez?verbose=true", "/livez?verbose=false",
	"/livez?exclude=serializable_read", "/livez?verbose&exclude=serializable_read", "/livez?exclude=nonsense", "/livez/", "/livez/serializable_read",
	"/livez/serializable_read?verbose", "/livez/linearizable_read", "/livez/nothing", "/readyz", "/readyz?verbose", "/readyz?verbose&exclude=data_corruption",
	"/readyz?exclude=data_corruption&exclude=linearizable_read&verbose", "/readyz?exclude=nonsense&verbose", "/readyz/data_corruption", "/readyz/serializable_read",
	"/readyz/linearizable_read", "/readyz/linearizable_read?verbose", "/readyz/non_learner", "/readyz/nothing", "/version", "/version/", "/version?x=y",
	"/", "/nothing", "/v2keys", "/debug/pprof", "/debug/pprof/", "/members", "/raft",
	"/%76ersion", "/livez/serializable%5Fread", "/livez%2Fserializable_read", "/vers+ion", "/%2e/version", "/debug%2Fvars",
}

func httpSteps() []harness.Step {
	client := &http.Client{Timeout: harness.Patience, CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}
	var steps []harness.Step
	for _, path := range paths {
		for _, method := range []string{"GET", "HEAD", "POST", "PUT", "DELETE"} {
			if method != "GET" && !slices.Contains([]string{"/health", "/livez", "/readyz", "/version", "/nothing", "/readyz/data_corruption"}, path) {
				continue
			}
			steps = append(steps, harness.Step{Name: method + strings.ReplaceAll(path, "/", "|"), Do: func(s *harness.Side) string { return fetch(s, client, method, path, "") }})
		}
	}
	return steps
}

func TestHTTP(t *testing.T) {
	t.Parallel()
	harness.RunSteps(t, harness.NewPair(t), httpSteps())
}

// TestHTTPProfiles has the pages of --enable-pprof, as far as they are the same. They are also there for who debugs.
func TestHTTPProfiles(t *testing.T) {
	t.Parallel()
	for _, flag := range []string{"--enable-pprof", "--log-level=debug"} {
		p := harness.NewPair(t, flag)
		for _, path := range []string{"/debug/pprof", "/debug/pprof?x=y", "/debug/ppro", "/debug/pprof/nothing"} {
			p.Both(t, func(s *harness.Side) string { return flag + " " + path + " " + askJSON(s, "GET", path, "") })
		}
	}
}

// headerNames makes one request and gives the first line and the names of the answer's headers, as they are written.
func headerNames(t *testing.T, address, request string) string {
	t.Helper()
	conn := harness.OK[net.Conn](t)(net.Dial("tcp", address))
	defer conn.Close()
	harness.Fine(t, conn.SetDeadline(time.Now().Add(harness.Patience)))
	fmt.Fprintf(conn, request, address)
	var names []string
	in := bufio.NewScanner(conn)
	for in.Scan() && in.Text() != "" {
		name, _, _ := strings.Cut(in.Text(), ":")
		names = append(names, name)
	}
	harness.Fine(t, in.Err())
	slices.Sort(names)
	return strings.Join(names, "\n")
}

// TestHTTPHeaderNames: scripts look for them as etcd writes them.
func TestHTTPHeaderNames(t *testing.T) {
	t.Parallel()
	answers := map[string][]string{}
	for _, program := range []string{"etcd", "etch"} {
		peer, metrics := fmt.Sprintf("127.0.0.1:%d", harness.FreePort(t)), fmt.Sprintf("127.0.0.1:%d", harness.FreePort(t))
		s := harness.StartServer(t, program, "--listen-peer-urls=http://"+peer, "--listen-metrics-urls=http://"+metrics, "--cors=*")
		for _, row := range [][2]string{
			{s.OwnEndpoint(), "GET /health"}, {s.OwnEndpoint(), "GET /livez"}, {s.OwnEndpoint(), "GET /version"}, {s.OwnEndpoint(), "POST /version"}, {s.OwnEndpoint(), "GET //version"},
			{s.OwnEndpoint(), "OPTIONS /v3/kv/range"}, {s.OwnEndpoint(), "GET /v3/kv/range"}, {metrics, "GET /health"}, {metrics, "GET /nothing"},
			{peer, "GET /members"}, {peer, "GET /version"}, {peer, "GET /nothing"},
		} {
			origin := "Origin: http://a.example\r\n"
			if row[0] == peer {
				// etch refuses web pages there.
				origin = ""
			}
			names := headerNames(t, row[0], row[1]+" HTTP/1.1\r\nHost: %s\r\n"+origin+"\r\n")
			answers[program] = append(answers[program], row[1]+"\n"+names)
		}
	}
	for i, want := range answers["etcd"] {
		if got := answers["etch"][i]; got != want {
			t.Errorf("etcd: %s\netch: %s", want, got)
		}
	}
}

// TestHTTPBadPaths: what is not properly escaped is refused whatever it begins with.
func TestHTTPBadPaths(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	for _, path := range []string{"/%zz", "/v3/kv/range%2", "/health%"} {
		p.Both(t, func(s *harness.Side) string {
			conn := harness.OK[net.Conn](t)(net.Dial("tcp", s.Endpoint()))
			defer conn.Close()
			harness.Fine(t, conn.SetDeadline(time.Now().Add(harness.Patience)))
			fmt.Fprintf(conn, "GET %s HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n", path)
			resp := harness.OK[*http.Response](t)(http.ReadResponse(bufio.NewReader(conn), nil))
			body := harness.OK[[]byte](t)(io.ReadAll(resp.Body))
			return fmt.Sprintf("%s: %s %q %s", path, resp.Status, resp.Header.Get("Content-Type"), body)
		})
	}
}

// TestHTTPAlarms asks again while an alarm is on.
func TestHTTPAlarms(t *testing.T) {
	t.Parallel()
	for _, kind := range []pb.AlarmType{pb.AlarmType_NOSPACE, pb.AlarmType_CORRUPT} {
		t.Run(kind.String(), func(t *testing.T) {
			t.Parallel()
			p := harness.NewPair(t)
			on := harness.Step{Name: "alarm", Do: func(s *harness.Side) string {
				m, err := s.Call("Maintenance/Status", &pb.StatusRequest{})
				if err != nil {
					return harness.ErrText(err)
				}
				id := m.(*pb.StatusResponse).Header.MemberId
				return s.Text("Maintenance/Alarm", &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: kind, MemberID: id})
			}}
			harness.RunSteps(t, p, append([]harness.Step{on}, httpSteps()...))
		})
	}
}

// missingMetrics are families of etcd that etch need not have, and why.
func missingMetrics(name string) bool {
	// The runtime of Go: what has no meaning elsewhere is not made up.
	return strings.HasPrefix(name, "go_")
}

func TestMetricFamilies(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	a, _ := p.A.Families(t)
	b, _ := p.B.Families(t)
	for name, kind := range a {
		if got, has := b[name]; !has && !missingMetrics(name) {
			t.Errorf("%s (%s) is missing", name, kind)
		} else if has && got != kind {
			t.Errorf("%s is a %s, etcd's is a %s", name, got, kind)
		}
	}
	for name := range b {
		if _, has := a[name]; !has && !strings.HasPrefix(name, "etch_") {
			t.Errorf("%s is no metric of etcd", name)
		}
	}
}

// countedMetrics must have equal values after equal work.
var countedMetrics = []string{
	"etcd_mvcc_put_total", "etcd_mvcc_delete_total", "etcd_mvcc_range_total", "etcd_mvcc_txn_total",
	"etcd_debugging_mvcc_put_total", "etcd_debugging_mvcc_delete_total", "etcd_debugging_mvcc_range_total", "etcd_debugging_mvcc_txn_total",
	"etcd_debugging_mvcc_keys_total", "etcd_debugging_mvcc_current_revision", "etcd_debugging_mvcc_compact_revision",
	"etcd_debugging_mvcc_watcher_total", "etcd_debugging_mvcc_watch_stream_total", "etcd_debugging_mvcc_slow_watcher_total",
	"etcd_debugging_lease_granted_total", "etcd_debugging_lease_revoked_total", "etcd_debugging_lease_renewed_total",
	"etcd_server_has_leader", "etcd_server_is_leader", "etcd_server_is_learner", "etcd_server_leader_changes_seen_total",
	"etcd_server_proposals_pending", "etcd_server_proposals_failed_total", "etcd_server_quota_backend_bytes",
	"etcd_server_health_success", "etcd_server_health_failures",
	`etcd_cluster_version{cluster_version="` + version.APIVersion + `"}`, `etcd_server_version{server_version="` + version.Version + `"}`,
	`grpc_server_handled_total{grpc_code="OK",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}`,
	`grpc_server_handled_total{grpc_code="OK",grpc_method="Range",grpc_service="etcdserverpb.KV",grpc_type="unary"}`,
	`grpc_server_handled_total{grpc_code="InvalidArgument",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}`,
	`grpc_server_handled_total{grpc_code="DataLoss",grpc_method="Txn",grpc_service="etcdserverpb.KV",grpc_type="unary"}`,
	`grpc_server_started_total{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}`,
	`grpc_server_started_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}`,
	`grpc_server_msg_received_total{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}`,
	`grpc_server_msg_sent_total{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}`,
	"etcd_debugging_mvcc_total_put_size_in_bytes", "etcd_debugging_server_lease_expired_total",
}

// countedSeries are families whose series must be the same, with equal values, after equal work.
var countedSeries = []string{
	"etcd_server_request_duration_seconds_count{", "etcd_server_apply_duration_seconds_count{", "etcd_server_range_duration_seconds_count{",
	"etcd_server_client_requests_total{", "etcd_debugging_server_alarms{",
}

// countedOf names what must be equal: countedMetrics, and the series that either side has of countedSeries.
func countedOf(sides ...map[string]string) []string {
	names := slices.Clone(countedMetrics)
	for _, side := range sides {
		for name := range side {
			if slices.ContainsFunc(countedSeries, func(family string) bool { return strings.HasPrefix(name, family) }) {
				names = append(names, name)
			}
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// countedSteps are requests that are refused, that read for a write, or that end in an unusual way.
func countedSteps() []harness.Step {
	alarm := func(name string, action pb.AlarmRequest_AlarmAction) harness.Step {
		// Of a member that there is not.
		return harness.Call(name, "Maintenance/Alarm", &pb.AlarmRequest{Action: action, MemberID: 0xabc, Alarm: pb.AlarmType_NOSPACE})
	}
	yes := []*pb.Compare{harness.Compare("a", "", pb.Compare_GREATER, pb.Compare_VERSION, 0), harness.Compare("b", "", pb.Compare_GREATER, pb.Compare_VERSION, 0)}
	return []harness.Step{
		harness.Call("previous", "KV/Put", &pb.PutRequest{Key: []byte("a"), Value: []byte("2"), PrevKv: true}),
		harness.Call("same-value", "KV/Put", &pb.PutRequest{Key: []byte("a"), IgnoreValue: true}),
		harness.Call("no-value", "KV/Put", &pb.PutRequest{Key: []byte("nothing"), IgnoreValue: true}),
		harness.Call("no-lease", "KV/Put", &pb.PutRequest{Key: []byte("a"), Lease: 99}),
		harness.Call("previous", "KV/DeleteRange", &pb.DeleteRangeRequest{Key: []byte("a"), PrevKv: true}),
		harness.Call("back", "KV/Put", harness.Put("a", "3")), harness.Call("back", "KV/Put", harness.Put("b", "3")),
		harness.Call("compares", "KV/Txn", harness.Txn(yes, harness.Ops(harness.OpPut(harness.Put("a", "4"))), nil)),
		harness.Call("two-ranges", "KV/Txn", harness.Txn(nil, harness.Ops(harness.OpRange(harness.Rng("a", "")), harness.OpRange(harness.Rng("b", ""))), nil)),
		harness.Call("future", "KV/Txn", harness.Txn(nil, harness.Ops(harness.OpRange(&pb.RangeRequest{Key: []byte("a"), Revision: 1 << 40})), nil)),
		harness.Call("future", "KV/Range", &pb.RangeRequest{Key: []byte("a"), Revision: 1 << 40}),
		harness.Call("bad", "KV/Range", harness.Rng("", "")),
		{Name: "KV/RangeStream/all", Do: func(s *harness.Side) string { return stream(s, harness.Rng("a", "z")) }},
		{Name: "KV/RangeStream/one", Do: func(s *harness.Side) string {
			return stream(s, &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z"), Limit: 1})
		}},
		harness.Call("two-keys", "Lease/LeaseGrant", harness.Grant(9, 600)),
		harness.Call("leased", "KV/Put", &pb.PutRequest{Key: []byte("l1"), Lease: 9}), harness.Call("leased", "KV/Put", &pb.PutRequest{Key: []byte("l2"), Lease: 9}),
		harness.Call("two-keys", "Lease/LeaseRevoke", &pb.LeaseRevokeRequest{ID: 9}), harness.Call("again", "Lease/LeaseRevoke", &pb.LeaseRevokeRequest{ID: 9}),
		harness.Call("once", "KV/Compact", harness.CompactTo(10)), harness.Call("twice", "KV/Compact", harness.CompactTo(10)),
		harness.Call("nobody", "Auth/UserGet", &pb.AuthUserGetRequest{Name: "nobody"}),
		harness.Call("off", "Auth/Authenticate", &pb.AuthenticateRequest{Name: "nobody", Password: "x"}),
		harness.Call("short", "Lease/LeaseGrant", harness.Grant(10, 1)),
		harness.Call("large", "KV/Put", harness.Put("a", strings.Repeat("x", 1600<<10))),
		alarm("on", pb.AlarmRequest_ACTIVATE), harness.Call("no-space", "KV/Put", harness.Put("a", "5")), harness.Call("alarm", "Maintenance/Status", &pb.StatusRequest{}),
		alarm("off", pb.AlarmRequest_DEACTIVATE), alarm("on-again", pb.AlarmRequest_ACTIVATE),
		// With ENABLE, a timer in each program would decide whether the cluster version changes before the cancellation.
		harness.Call("downgrade", "Maintenance/Downgrade", &pb.DowngradeRequest{Action: pb.DowngradeRequest_VALIDATE, Version: "3.6.0"}),
		harness.Call("downgrade", "Maintenance/Downgrade", &pb.DowngradeRequest{Action: pb.DowngradeRequest_CANCEL}),
	}
}

// requestsSince are a server's metrics, without the requests of clients before a reading.
func requestsSince(s *harness.Side, t testing.TB, before map[string]string) map[string]string {
	t.Helper()
	_, values := s.Families(t)
	for name, value := range values {
		if old, has := before[name]; has && strings.HasPrefix(name, "etcd_server_client_requests_total{") {
			values[name] = fmt.Sprint(harness.OK[int](t)(strconv.Atoi(value)) - harness.OK[int](t)(strconv.Atoi(old)))
		}
	}
	return values
}

func TestMetricValues(t *testing.T) {
	t.Parallel()
	p := harness.NewPair(t)
	// How often each was asked until it was ready is left out.
	_, a0 := p.A.Families(t)
	_, b0 := p.B.Families(t)
	steps := append(seedKV(),
		harness.Call("bad", "KV/Put", harness.Put("", "x")),
		harness.Call("txn", "KV/Txn", harness.Txn(nil, harness.Ops(harness.OpPut(harness.Put("a", "1")), harness.OpDel(harness.Del("b", "")), harness.OpRange(harness.Rng("a", ""))), nil)),
		harness.Call("read-txn", "KV/Txn", harness.Txn(nil, harness.Ops(harness.OpRange(harness.Rng("a", ""))), nil)),
		harness.Call("range", "KV/Range", harness.Rng("a", "z")),
		harness.Call("grant", "Lease/LeaseGrant", harness.Grant(8, 600)), keepAlive(7),
		harness.Call("revoke", "Lease/LeaseRevoke", &pb.LeaseRevokeRequest{ID: 8}),
		harness.Call("compact", "KV/Compact", harness.CompactTo(9)))
	harness.RunSteps(t, p, append(steps, countedSteps()...))
	for _, s := range []*harness.Side{p.A, p.B} {
		w := s.OpenWatch()
		defer w.Cancel()
		for range 3 {
			w.Create(harness.Wreq("a", "", 0))
			w.Want(1)
		}
	}
	// Some gauges follow a moment later, and a lease has to expire.
	var a, b map[string]string
	for end := time.Now().Add(harness.Patience); time.Now().Before(end); {
		a, b = requestsSince(p.A, t, a0), requestsSince(p.B, t, b0)
		if a["etcd_debugging_server_lease_expired_total"] == "1" && !slices.ContainsFunc(countedOf(a, b), func(n string) bool { return a[n] != b[n] }) {
			break
		}
		time.Sleep(100 * time.Millisecond)
	}
	for _, name := range countedOf(a, b) {
		t.Run(strings.ReplaceAll(name, "/", "|"), func(t *testing.T) {
			if a[name] != b[name] {
				t.Errorf("etcd has %q, etch %q", a[name], b[name])
			}
		})
	}
}

// TestHTTP2 asks over HTTP/2 with prior knowledge, as curl can. etcd takes that
// for gRPC and refuses; etch serves it.
func TestHTTP2(t *testing.T) {
	t.Parallel()
	if harness.TestingEtcd() {
		t.Skip("ETCH_BIN is an etcd, which takes all of HTTP/2 for gRPC")
	}
	s := harness.StartServer(t, "etch")
	only := new(http.Protocols)
	only.SetUnencryptedHTTP2(true)
	client := &http.Client{Transport: &http.Transport{Protocols: only}, Timeout: harness.Patience}
	for path, want := range map[string]string{"/version": `"etcdserver":"` + version.Version + `"`, "/health": `{"health":"true","reason":""}`, "/metrics": "etcd_server_has_leader 1"} {
		resp, err := client.Get("http://" + s.Endpoint() + path)
		if err != nil {
			t.Errorf("%s: %v", path, err)
			continue
		}
		body, _ := io.ReadAll(resp.Body)
		resp.Body.Close()
		if resp.StatusCode != 200 || resp.ProtoMajor != 2 || !strings.Contains(string(body), want) {
			t.Errorf("%s: %s %s %.200q", path, resp.Proto, resp.Status, body)
		}
	}
}

// raftStatus is what /debug/vars says of raft.
type raftStatus struct {
	ID, Vote, Lead, LeadTransferee, RaftState string
	Term, Commit, Applied                     uint64
	Progress                                  map[string]struct {
		Match, Next uint64
		State       string
	}
}

func raftStatusOf(t *testing.T, s *harness.Server) (status raftStatus) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.Patience)
	defer cancel()
	req := harness.OK[*http.Request](t)(http.NewRequestWithContext(ctx, "GET", "http://"+s.OwnEndpoint()+"/debug/vars", nil))
	resp := harness.OK[*http.Response](t)(http.DefaultClient.Do(req))
	defer resp.Body.Close()
	vars := struct {
		Status json.RawMessage `json:"raft.status"`
	}{}
	harness.Fine(t, json.NewDecoder(resp.Body).Decode(&vars))
	fields := json.NewDecoder(bytes.NewReader(vars.Status))
	fields.DisallowUnknownFields()
	harness.Fine(t, fields.Decode(&status))
	return status
}

// TestDebugVars asks every member of a cluster of both, each of which leads once.
func TestDebugVars(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etcd", "etch", "etch"})
	for leader := range c.Members[:2] {
		id := fmt.Sprintf("%x", c.ID(t, leader))
		for i, s := range c.Members {
			harness.Until(t, s.Program+" tells of the leader and what it knows of the others", func() error {
				c.Lead(t, leader)
				got := raftStatusOf(t, s)
				own := fmt.Sprintf("%x", c.ID(t, i))
				state, members := "StateFollower", 0
				if i == leader {
					state, members = "StateLeader", len(c.Members)
				}
				// A follower need not have voted for the leader: the other's vote was enough.
				good := got.ID == own && (got.Vote == id || i != leader) && got.Lead == id && got.LeadTransferee == "0" && got.RaftState == state &&
					got.Term > 1 && got.Commit > 0 && got.Applied == got.Commit && len(got.Progress) == members
				for _, p := range got.Progress {
					good = good && p.State == "StateReplicate" && p.Match == got.Commit && p.Next == p.Match+1
				}
				if !good {
					return fmt.Errorf("%+v", got)
				}
				return nil
			})
		}
	}
}
