package harness

// Operations on the members of a running cluster.

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Relaunch starts a member with --auto-join and these flags, in place of its process if it has one.
func (c *Cluster) Relaunch(t testing.TB, i int, flags ...string) {
	t.Helper()
	if c.Members[i].Cmd != nil {
		c.Members[i].Stop(t, syscall.SIGTERM)
	}
	c.ConfigureAuto(i, flags...)
	c.Launch(t, i)
}

// RelaunchAll restarts these members, one after the other, with a list of all places.
func (c *Cluster) RelaunchAll(t testing.TB, places ...int) {
	t.Helper()
	for _, i := range places {
		c.Relaunch(t, i, "--initial-cluster="+c.List(c.Places()...))
	}
}

// AutoJoinPace keeps the load light: the tests mostly wait for the seconds that a change of members takes.
const AutoJoinPace = 40 * time.Millisecond

// HasNoAlarm demands that no member has raised an alarm.
func (c *Cluster) HasNoAlarm(t testing.TB) {
	t.Helper()
	client := c.Client(t)
	Until(t, "no alarm", func() error {
		r, err := client.AlarmList(Timeout())
		if err == nil && len(r.Alarms) > 0 {
			t.Errorf("alarms: %v", r.Alarms)
		}
		return err
	})
}

// IsHealthy waits until `cluster status` succeeds, and shows a scrub, a comparison and all checksums for each member.
func (c *Cluster) IsHealthy(t testing.TB) {
	t.Helper()
	checked := regexp.MustCompile(`ago +\w+ ago +100%`)
	c.Poll(t, "cluster status", func() error {
		out, errs, code := ClusterCommand(t, "status", "--peer-url="+c.Peers[0])
		if code != 0 || len(checked.FindAllString(out, -1)) != len(c.Members) {
			return errors.New(out + errs)
		}
		return nil
	})
}

// EnableAuth adds root and turns authentication on.
func (c *Cluster) EnableAuth(t testing.TB, password string) {
	t.Helper()
	client := c.Client(t)
	Until(t, "enabling authentication", func() error {
		// These two fail if an earlier try has done them. AuthEnable checks both.
		client.UserAdd(Timeout(), "root", password)
		client.UserGrantRole(Timeout(), "root", "root")
		_, err := client.AuthEnable(Timeout())
		return err
	})
}

// comparison is that part of a member's status page.
type comparison struct {
	ComparedAt             uint64 `json:"compared_at"`
	IsWithheld             bool   `json:"is_withheld"`
	Difference, Uncompared string
}

// Finds waits until a member has a result with this text in its difference; without a text, until it is found equal.
func (c *Cluster) Finds(t testing.TB, i int, text string, isWithheld bool) {
	t.Helper()
	c.Poll(t, fmt.Sprintf("member %d finds %q", i, text), func() error {
		var status struct {
			Member struct{ Integrity comparison }
		}
		err := c.PeerPage(i, "/etch/status", &status)
		got := status.Member.Integrity
		isEqual := got.ComparedAt > 0 && got.Difference+got.Uncompared == ""
		if err == nil && (got.IsWithheld != isWithheld || !strings.Contains(got.Difference, text) || isEqual != (text == "")) {
			err = fmt.Errorf("%+v", got)
		}
		return err
	})
}

// Outvote starts three members, and changes the value of "account" on the first one, which then refuses clients.
func Outvote(t *testing.T, programs []string, flags ...string) *Cluster {
	c := RunCluster(t, programs, flags...)
	client, wrong := c.ClientExcept(t, 0), c.Members[0]
	Retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(Timeout(), "account", "intact") })
	c.Agree(t)
	c.Compared(t)
	wrong.Stop(t, syscall.SIGTERM)
	Falsify(t, wrong, "intact", "forged")
	wrong.Launch(t)
	c.Finds(t, 0, "all other voters agree", true)
	return c
}

// PostMessage sends member 0 a raft message with these fields. The header is from a response of member 0.
func (c *Cluster) PostMessage(t *testing.T, to *pb.ResponseHeader, from uint64, fields []byte) error {
	t.Helper()
	message := Join(Varint(2, to.MemberId), Varint(3, from), fields)
	request := OK[*http.Request](t)(http.NewRequestWithContext(Timeout(), "POST", c.Peers[0]+"/raft", bytes.NewReader(message)))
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

// MemberList is what a member says of all members.
func (c *Cluster) MemberList(t testing.TB, i int) (lines string) {
	t.Helper()
	client := NewClient(t, c.Members[i])
	defer client.Close()
	r := OK[*clientv3.MemberListResponse](t)(client.MemberList(Timeout()))
	slices.SortFunc(r.Members, func(a, b *pb.Member) int { return cmp.Compare(a.ID, b.ID) })
	for _, m := range r.Members {
		lines += fmt.Sprintln(m.ID, m.Name, m.PeerURLs, m.ClientURLs, m.IsLearner)
	}
	return lines
}

// StartTraffic starts writers, a reader and a watcher that talk to all members but these; with pinned, a watcher at each
// member more.
func (c *Cluster) StartTraffic(t testing.TB, pinned bool, except ...int) *Traffic {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	l := &Traffic{Stop: cancel, Pace: 2*time.Millisecond + c.Pace, Acked: map[int64]string{}, Errs: map[string]int{}}
	t.Cleanup(func() { cancel(); l.Busy.Wait() })
	client := func() *clientv3.Client {
		client := c.ClientExcept(t, except...)
		l.Clients = append(l.Clients, client)
		return client
	}
	writes, reads := client(), client()
	for writer := range 3 {
		l.Busy.Go(func() { l.Write(ctx, writes, writer) })
	}
	l.Busy.Go(func() { l.read(t, ctx, reads) })
	l.Watch(t, "a watcher", client())
	for i, s := range c.Members {
		if pinned {
			l.Watch(t, fmt.Sprint("a watcher at member ", i), NewClient(t, s))
			l.Busy.Go(func() { l.look(t, ctx, i, NewClient(t, s)) })
		}
	}
	return l
}

// AllCaughtUp waits for all members but these. etcd checks a change of members against what the asked member has applied,
// and its leader drops one until it has applied the first entry of its term.
func (c *Cluster) AllCaughtUp(t testing.TB, except ...int) {
	t.Helper()
	for i := range c.Members {
		if !slices.Contains(except, i) {
			c.CaughtUp(t, i)
		}
	}
}

// NewMember makes a member with a peer port of its own. How it finds its cluster
// is left to args.
func NewMember(t testing.TB, program, name string, args ...string) *Server {
	t.Helper()
	peer := fmt.Sprintf("http://127.0.0.1:%d", FreePort(t))
	s := &Server{Program: program, Dir: filepath.Join(t.TempDir(), "data"), Port: FreePort(t)}
	s.Own = append([]string{
		"--name=" + name, "--data-dir=" + s.Dir,
		"--listen-client-urls=http://" + s.OwnEndpoint(), "--advertise-client-urls=http://" + s.OwnEndpoint(),
		"--listen-peer-urls=" + peer, "--initial-advertise-peer-urls=" + peer,
		"--heartbeat-interval=50", "--election-timeout=500",
	}, args...)
	return s
}

// Peer is where other members reach it.
func (s *Server) Peer() string {
	flag := "--initial-advertise-peer-urls="
	at := slices.IndexFunc(s.Own, func(f string) bool { return strings.HasPrefix(f, flag) })
	return strings.TrimPrefix(s.Own[at], flag)
}

func (s *Server) Name() string { return strings.TrimPrefix(s.Own[0], "--name=") }

// Listed is --initial-cluster for these members.
func Listed(members ...*Server) string {
	var list []string
	for _, m := range members {
		list = append(list, m.Name()+"="+m.Peer())
	}
	return "--initial-cluster=" + strings.Join(list, ",")
}

// Names are those of the cluster's members, as one of them lists them.
func Names(t testing.TB, s *Server) []string {
	t.Helper()
	r, err := Connect(t, s).Call("Cluster/MemberList", &pb.MemberListRequest{Linearizable: true})
	Fine(t, err)
	var names []string
	for _, m := range r.(*pb.MemberListResponse).Members {
		names = append(names, m.Name)
	}
	slices.Sort(names)
	return names
}

// OnBoth runs a test with etch, and in the nightly run also with etcd, which shows that the test expects the right behaviour.
func OnBoth(t *testing.T, test func(t *testing.T, program string)) {
	t.Parallel()
	for _, program := range PlusNightly([]string{"etch"}, "etcd") {
		t.Run(program, func(t *testing.T) { test(t, program) })
	}
}

func (c *Cluster) Status(t testing.TB, client *clientv3.Client, i int) *clientv3.StatusResponse {
	t.Helper()
	return OK[*clientv3.StatusResponse](t)(client.Status(Timeout(), c.Members[i].OwnEndpoint()))
}

// Compared waits until each member of etch has found its keys equal to those of all others.
func (c *Cluster) Compared(t testing.TB) {
	t.Helper()
	for _, s := range c.Members {
		Until(t, "the first members are compared", func() error {
			if _, err := os.Stat(filepath.Join(s.Dir, "member", "uncompared")); err == nil {
				return fmt.Errorf("not yet\n%s", s.Log.Tail())
			}
			return nil
		})
	}
}

// RestoreMember replaces the data of a stopped member with a snapshot. The cluster keeps its token, and so its IDs.
func (c *Cluster) RestoreMember(t testing.TB, i int, tool, snapshot string, flags ...string) {
	t.Helper()
	Fine(t, os.RemoveAll(c.Members[i].Dir))
	HasParts(t, "the restore", Utl(tool, ".", append([]string{
		"snapshot", "restore", snapshot, "--data-dir=" + c.Members[i].Dir, "--name=" + c.Name(i), "--initial-cluster-token=" + c.Token,
		"--initial-cluster=" + c.List(c.Places()...), "--initial-advertise-peer-urls=" + c.Peers[i],
	}, flags...)...), "exit status 0")
}
