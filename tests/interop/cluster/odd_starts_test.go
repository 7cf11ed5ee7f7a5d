package cluster

// Starts out of the usual order, with settings that are left over, or in the wrong place; and what the log says of them.

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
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
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// longTimeouts makes the request timeout 45 s, for a start whose result must not depend on it.
const longTimeouts = "--election-timeout=20000"

// logAlike demands that two members come to have the same lines with these messages, apart from their own ID.
func logAlike(t *testing.T, ours, theirs *harness.Server, messages ...string) {
	t.Helper()
	distinct := func(s *harness.Server, message string) []string {
		lines := s.Lines(t, message)
		for i, line := range lines {
			lines[i] = localID.ReplaceAllString(line, `"local-member-id"`)
		}
		slices.Sort(lines)
		return slices.Compact(lines)
	}
	for _, message := range messages {
		harness.Until(t, message, func() error {
			if a, b := distinct(theirs, message), distinct(ours, message); len(a) == 0 || !slices.Equal(a, b) {
				return fmt.Errorf("\netcd: %v\netch: %v", a, b)
			}
			return nil
		})
	}
}

var localID = regexp.MustCompile(`"local-member-id":"[0-9a-f]+"`)

// TestLateFounderAndLinesOfMembership: installers write "existing" as soon as two of three members are healthy
// (kubespray 272). An etcd and an etch apply the same entries meanwhile, and log them alike.
func TestLateFounderAndLinesOfMembership(t *testing.T) {
	t.Parallel()
	c := harness.NewCluster(t, []string{"etch", "etcd", "etch"}, "--strict-reconfig-check=false")
	ours, theirs, late := c.Members[0], c.Members[1], c.Members[2]
	startAll(t, c.Members[:2])
	late.Own = append(late.Own, "--initial-cluster-state=existing")
	late.Start(t)
	c.CaughtUp(t, 2)
	logAlike(t, ours, theirs, "set initial cluster version", "updated cluster version", "enabled capabilities for version")

	added := c.Place(t, "etch")
	c.Join(t, added, "etch", true)
	id, client := c.ID(t, added), c.ClientExcept(t, added)
	harness.Until(t, "updating a member", func() error {
		_, err := client.MemberUpdate(harness.Timeout(), id, []string{c.Peers[added]})
		return err
	})
	c.Remove(t, added)
	logAlike(t, ours, theirs, "added member", "promote member", "updated member", "removed member")

	for _, s := range []*harness.Server{ours, theirs} {
		s.Says(t, `"raft"`, "became follower at term")
		s.Restart(t, syscall.SIGTERM)
	}
	logAlike(t, ours, theirs, "recovered/added member from store", "set cluster version from store")
}

// TestLinesOfAnElection compares a single member's way to the leadership.
func TestLinesOfAnElection(t *testing.T) {
	t.Parallel()
	wanted := regexp.MustCompile(`"msg":"([^"]*(became|new election|elected leader)[^"]* at term [1-9]\d*)"`)
	var lines [2][]string
	for i, program := range []string{"etcd", "etch"} {
		s := harness.StartServer(t, program)
		s.Says(t, "elected leader")
		for _, found := range wanted.FindAllStringSubmatch(s.Log.String(), 6) {
			lines[i] = append(lines[i], found[1])
		}
	}
	want := []string{"became follower at term 1", "is starting a new election at term 1", "became pre-candidate at term 1",
		"became candidate at term 2", "became leader at term 2", "elected leader"}
	// etcd may campaign twice if its disk is slow, so only its first three lines are certain.
	for i, text := range want {
		if i >= len(lines[1]) || !strings.Contains(lines[1][i], text) || i < 3 && lines[0][i] != lines[1][i] {
			t.Fatalf("line %d is not %q\netcd: %q\netch: %q", i, text, lines[0], lines[1])
		}
	}
}

// TestVersionIsDecidedWhenReady: Patroni reads the first answer of /version as numbers (etcd issue 9007).
func TestVersionIsDecidedWhenReady(t *testing.T) {
	t.Parallel()
	began := time.Now()
	c := harness.NewCluster(t, []string{"etch", "etch", "etch"})
	for _, s := range c.Members {
		s.Launch(t)
	}
	for _, s := range c.Members {
		// The request waits at the bound port, and is answered as early as possible.
		s.Says(t, "listening for client traffic")
		response := harness.OK[*http.Response](t)((&http.Client{Timeout: harness.Patience}).Get("http://" + s.OwnEndpoint() + "/version"))
		body := string(harness.OK[[]byte](t)(io.ReadAll(response.Body)))
		response.Body.Close()
		// After the request timeout a member serves without a version.
		if !strings.Contains(body, `"etcdcluster":"3.`) && time.Since(began) < 7*time.Second {
			t.Errorf("%s\n%s", body, s.Log.Tail())
		}
	}
}

// TestLearnerOnANewDisk: it catches up under a leader that remembers its lost entries. Once it votes, it is refused.
func TestLearnerOnANewDisk(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch"})
	client := c.Client(t)
	harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "a", "1"))
	id := c.Enter(t, c.Place(t, "etch"), "etch", true)
	learner := c.Members[1]
	wipe := func() {
		learner.Stop(t, syscall.SIGKILL)
		harness.Fine(t, os.RemoveAll(learner.Dir))
	}
	wipe()
	learner.Start(t)
	if r := harness.OK[*clientv3.GetResponse](t)(harness.NewClient(t, learner).Get(harness.Timeout(), "a", clientv3.WithSerializable())); r.Count != 1 {
		t.Errorf("the learner has %v", r.Kvs)
	}
	harness.Until(t, "promoting the learner", func() error {
		_, err := client.MemberPromote(harness.Timeout(), id)
		if errors.Is(err, rpctypes.ErrMemberNotLearner) {
			return nil // The answer to an earlier try was lost.
		}
		return err
	})
	wipe()
	refusesToServe(t, learner, "has already been bootstrapped")
}

// TestStartBesideASilentMember: a member answers with its hash while it waits for that of another, as all do after a
// power failure. Without a quorum it still warns of a peer URL that is only in its flags.
func TestStartBesideASilentMember(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch"})
	s, flags := c.Members[0], c.Members[0].Own
	// A stop commits the members to the database.
	s.Stop(t, syscall.SIGTERM)
	c.Members[1].Stop(t, syscall.SIGKILL)
	silent := harness.OK[net.Listener](t)(net.Listen("tcp", strings.TrimPrefix(c.Peers[1], "http://")))
	defer silent.Close()
	s.Own = slices.Concat(flags, []string{"--feature-gates=InitialCorruptCheck=true", longTimeouts})
	s.Launch(t)
	s.Says(t, "starting initial corruption check")
	request := harness.OK[*http.Request](t)(http.NewRequestWithContext(harness.Timeout(), "GET", c.Peers[0]+"/members/hashkv", strings.NewReader("{}")))
	response := harness.OK[*http.Response](t)(http.DefaultClient.Do(request))
	defer response.Body.Close()
	body := string(harness.OK[[]byte](t)(io.ReadAll(response.Body)))
	if !strings.Contains(body, `"hash":`) || strings.Contains(s.Log.String(), "failed hash kv request") {
		t.Errorf("%s %s\n%s", response.Status, body, s.Log.Tail())
	}
	silent.Close()
	s.Says(t, "initial corruption check could compare with no member")

	s.Stop(t, syscall.SIGKILL)
	moved := fmt.Sprintf("http://127.0.0.1:%d", harness.FreePort(t))
	s.Own = slices.Concat(flags, []string{"--initial-advertise-peer-urls=" + moved, "--heartbeat-interval=20", "--election-timeout=100"})
	s.Launch(t)
	s.Says(t, `"warn"`, "differ from the flags", moved)
}

// TestRemovedFounderWithItsOldSettings: it writes no directory that would keep it from joining.
func TestRemovedFounderWithItsOldSettings(t *testing.T) {
	// Not parallel: the other member has only a second to answer the founder.
	c := harness.RunCluster(t, []string{"etch", "etch"}, "--strict-reconfig-check=false")
	s := c.Members[1]
	c.Remove(t, 1)
	harness.Unhealthy(t, "adding it again", func() error {
		_, err := c.ClientExcept(t, 1).MemberAddAsLearner(harness.Timeout(), []string{c.Peers[1]})
		return err
	})
	s.Wipe(t)
	refusesToFound(t, s, "--initial-cluster-state=existing is missing")
	s.Own = append(s.Own, "--initial-cluster-state=existing")
	s.Start(t)
}

// TestAlarmOfARemovedMember: NOSPACE is disarmed, CORRUPT and the alarms of other members are not.
func TestAlarmOfARemovedMember(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	client := harness.NewClient(t, s)
	added := harness.OK[*clientv3.MemberAddResponse](t)(client.MemberAddAsLearner(harness.Timeout(), []string{fmt.Sprintf("http://127.0.0.1:%d", harness.FreePort(t))}))
	us, gone := added.Header.MemberId, added.Member.ID
	maintenance := pb.NewMaintenanceClient(client.ActiveConnection())
	for _, alarm := range []*pb.AlarmRequest{
		{MemberID: us, Alarm: pb.AlarmType_NOSPACE}, {MemberID: gone, Alarm: pb.AlarmType_NOSPACE}, {MemberID: gone, Alarm: pb.AlarmType_CORRUPT},
	} {
		alarm.Action = pb.AlarmRequest_ACTIVATE
		harness.OK[*pb.AlarmResponse](t)(maintenance.Alarm(harness.Timeout(), alarm))
	}
	harness.OK[*clientv3.MemberRemoveResponse](t)(client.MemberRemove(harness.Timeout(), gone))
	s.Says(t, "disarmed the alarm of a removed member")
	left := harness.OK[*clientv3.AlarmResponse](t)(client.AlarmList(harness.Timeout())).Alarms
	if len(left) != 2 || left[0].MemberID != us || left[1].Alarm != pb.AlarmType_CORRUPT {
		t.Errorf("left: %v", left)
	}
}

// TestStartsInTheWrongPlace: a data directory that is one level off of another member gets a warning, and a port in use is named last.
func TestStartsInTheWrongPlace(t *testing.T) {
	t.Parallel()
	right := harness.StartServer(t, "etch")
	if strings.Contains(right.Log.String(), "found-data-dirs") {
		t.Errorf("a warning without a cause\n%s", right.Log.Tail())
	}
	for _, dir := range []string{filepath.Dir(right.Dir), filepath.Join(right.Dir, "member"), filepath.Join(right.Dir, "default")} {
		s := harness.NewServer(t, "etch")
		s.Dir, s.Port = dir, right.Port
		harness.EndsWith(t, s, `"msg":"discovery failed"`)
		s.Says(t, `"warn"`, fmt.Sprintf(`"found-data-dirs":[%q]`, right.Dir))
		var last struct{ Msg string }
		lines := strings.Split(strings.TrimSpace(s.Log.String()), "\n")
		harness.Fine(t, json.Unmarshal([]byte(lines[len(lines)-1]), &last))
		if !strings.HasSuffix(last.Msg, "bind: address already in use") {
			t.Errorf("the last line says %q", last.Msg)
		}
	}
}
