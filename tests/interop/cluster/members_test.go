package cluster

// The members of a cluster are changed: the same calls before three etcds and before three etches, with the same answers.

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"etch.test/interop/harness"
)

// changing is a cluster whose members are changed, and what it has answered.
type changing struct {
	*harness.Cluster
	t     testing.TB
	names map[string]string // of peer URLs that are no place's
	lines []string
}

// say notes what came of a step.
func (c *changing) say(step, answer string) {
	c.lines = append(c.lines, step+": "+answer)
}

// url is a peer URL at which nothing is.
func (c *changing) url(name string) string {
	for url, known := range c.names {
		if known == name {
			return url
		}
	}
	url := fmt.Sprintf("http://127.0.0.1:%d", harness.FreePort(c.t))
	c.names[url] = name
	return url
}

// at gives clients of one member.
func (c *changing) at(i int) (pb.ClusterClient, pb.MaintenanceClient) {
	conn := harness.DialAt(c.t, c.Members[i].OwnEndpoint())
	return pb.NewClusterClient(conn), pb.NewMaintenanceClient(conn)
}

// table writes down members without what differs between two clusters.
func (c *changing) table(members []*pb.Member) string {
	var lines []string
	for _, m := range members {
		line := m.Name
		for _, url := range m.PeerURLs {
			name := c.names[url]
			if at := slices.Index(c.Peers, url); at >= 0 {
				name = fmt.Sprint("place ", at)
			}
			line += " [" + name + "]"
		}
		if len(m.ClientURLs) > 0 {
			line += " serves"
		}
		if m.IsLearner {
			line += " learner"
		}
		lines = append(lines, line)
	}
	slices.Sort(lines)
	return strings.Join(lines, ", ")
}

// change is one call at a member; where wait is set, for as long as its members have not been connected for long enough.
func (c *changing) change(step string, wait bool, call func(context.Context) ([]*pb.Member, error)) {
	c.t.Helper()
	for end := time.Now().Add(harness.Patience); ; time.Sleep(50 * time.Millisecond) {
		members, err := call(harness.Timeout())
		// An etcd that has just begun to lead may lose a change, and says nothing.
		harness.RetryEtcd(c.t, c.Members[0].Program, func() string {
			return harness.ReasonIf(status.Code(err) == codes.DeadlineExceeded, "no answer to: "+step)
		}, func() { members, err = call(harness.Timeout()) })
		if wait && err != nil && strings.Contains(err.Error(), "unhealthy cluster") && time.Now().Before(end) {
			continue
		}
		if err != nil {
			c.say(step, harness.ErrText(err))
		} else {
			c.say(step, c.table(members))
		}
		return
	}
}

func (c *changing) add(step string, at int, learner, wait bool, urls ...string) (id uint64) {
	c.t.Helper()
	client, _ := c.at(at)
	c.change(step, wait, func(ctx context.Context) ([]*pb.Member, error) {
		r, err := client.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: urls, IsLearner: learner})
		id = r.GetMember().GetID()
		return r.GetMembers(), err
	})
	return id
}

func (c *changing) drop(step string, at int, id uint64, wait bool) {
	c.t.Helper()
	client, _ := c.at(at)
	c.change(step, wait, func(ctx context.Context) ([]*pb.Member, error) {
		r, err := client.MemberRemove(ctx, &pb.MemberRemoveRequest{ID: id})
		return r.GetMembers(), err
	})
}

func (c *changing) update(step string, at int, id uint64, urls ...string) {
	c.t.Helper()
	client, _ := c.at(at)
	c.change(step, false, func(ctx context.Context) ([]*pb.Member, error) {
		r, err := client.MemberUpdate(ctx, &pb.MemberUpdateRequest{ID: id, PeerURLs: urls})
		return r.GetMembers(), err
	})
}

func (c *changing) promote(step string, at int, id uint64) {
	c.t.Helper()
	client, _ := c.at(at)
	c.change(step, false, func(ctx context.Context) ([]*pb.Member, error) {
		r, err := client.MemberPromote(ctx, &pb.MemberPromoteRequest{ID: id})
		return r.GetMembers(), err
	})
}

func (c *changing) hand(step string, at int, id uint64) {
	c.t.Helper()
	_, client := c.at(at)
	c.change(step, false, func(ctx context.Context) ([]*pb.Member, error) {
		_, err := client.MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: id})
		return nil, err
	})
}

// likeEtcd runs the same steps before three etcds and three etches. An etcd can lose a change or its answer, so that side
// is repeated on a new cluster if it fails or differs.
func likeEtcd(t *testing.T, steps func(*changing)) {
	t.Helper()
	run := func(program string) (lines []string, failure string) {
		failure = harness.FailureOf(t, func(t testing.TB) {
			// The steps count on their leader, which a busy machine must not unseat.
			c := harness.RunCluster(t, []string{program, program, program}, "--election-timeout=2000")
			side := &changing{Cluster: c, t: t, names: map[string]string{}}
			steps(side)
			lines = side.lines
		})
		return lines, failure
	}
	var theirs []string
	var theirFailure string
	runEtcd := func() { theirs, theirFailure = run("etcd") }
	var first sync.WaitGroup
	first.Go(runEtcd)
	ours, failure := run("etch")
	first.Wait()
	if failure != "" {
		t.Fatal("etch: ", failure)
	}
	problem := func() string { return cmp.Or(theirFailure, differingLines(theirs, ours)) }
	harness.RetryEtcd(t, "etcd", problem, runEtcd)
	if theirFailure != "" {
		t.Fatal("etcd: ", theirFailure)
	}
	if differences := differingLines(theirs, ours); differences != "" {
		t.Error(differences)
	}
}

func differingLines(theirs, ours []string) (out string) {
	for i := range max(len(theirs), len(ours)) {
		a, b := "nothing", "nothing"
		if i < len(theirs) {
			a = theirs[i]
		}
		if i < len(ours) {
			b = ours[i]
		}
		if a != b {
			out += fmt.Sprintf("step %d\n  etcd: %s\n  etch: %s\n", i, a, b)
		}
	}
	return out
}

// TestMembersChange makes each change that there is, also those that are refused, and with one member down (etcd issues 10114, 10738).
func TestMembersChange(t *testing.T) {
	t.Parallel()
	likeEtcd(t, func(c *changing) {
		c.Lead(c.t, 0)
		ids := []uint64{c.ID(c.t, 0), c.ID(c.t, 1), c.ID(c.t, 2)}
		for _, bad := range [][]string{nil, {""}, {"x"}, {"127.0.0.1:1"}, {"http://127.0.0.1"}, {"ftp://127.0.0.1:1"}, {"http://127.0.0.1:1/path"}} {
			c.add(fmt.Sprintf("add %q", bad), 1, false, true, bad...)
		}
		for _, learner := range []bool{false, true} {
			c.add(fmt.Sprint("add a taken URL, as a learner: ", learner), 1, learner, true, c.Peers[2])
		}
		// Voters that never start: the third would leave too few that have.
		x := c.add("add x at a follower", 1, false, true, c.url("x"), c.url("x2"))
		y := c.add("add y", 0, false, true, c.url("y"))
		c.add("add z", 0, false, true, c.url("z"))
		c.promote("promote a voter", 0, y)
		c.update("update x", 2, x, c.url("x3"))
		c.update("update x to what it has", 2, x, c.url("x3"))
		c.update("update x to a taken URL", 2, x, c.Peers[0])
		c.update("update nobody", 2, 77, c.url("nobody"))
		c.drop("remove nobody", 2, 77, true)
		c.drop("remove y", 1, y, true)
		c.drop("remove y again", 0, y, true)
		c.update("update the removed y", 0, y, c.url("y"))
		c.promote("promote the removed y", 0, y)
		c.drop("remove x", 0, x, true)
		l := c.add("add a learner", 1, true, true, c.url("l"))
		c.add("add a second learner", 0, true, true, c.url("l2"))
		c.add("add a learner at a taken URL", 0, true, true, c.url("l"), c.url("l3"))
		c.promote("promote too early", 0, l)
		c.promote("promote too early, at a follower", 1, l)
		c.promote("promote nobody", 0, 77)
		c.promote("promote nobody, at a follower", 1, 77)
		c.promote("promote a voter, at a follower", 1, ids[2])
		c.hand("move leadership at a follower", 1, ids[2])
		c.hand("move leadership to nobody", 0, 77)
		c.hand("move leadership to a learner", 0, l)
		c.hand("move leadership to itself", 0, ids[0])
		c.hand("move leadership", 0, ids[1])
		c.hand("move leadership where it was", 0, ids[2])
		c.drop("remove the learner", 2, l, true)
		c.Lead(c.t, 0)
		// One of three is away: no change but its own removal.
		c.Members[2].Stop(c.t, syscall.SIGKILL)
		harness.Until(c.t, "the loss of a member is noticed", func() error {
			client, _ := c.at(0)
			_, err := client.MemberAdd(harness.Timeout(), &pb.MemberAddRequest{PeerURLs: []string{c.Peers[0]}})
			if err == nil || !strings.Contains(err.Error(), "unhealthy") {
				return fmt.Errorf("not yet: %v", err)
			}
			return nil
		})
		c.add("add while one is away", 0, false, false, c.url("w"))
		c.add("add a learner while one is away", 0, true, false, c.url("w"))
		c.drop("remove a healthy one while another is away", 0, ids[1], false)
		c.drop("remove itself while another is away", 0, ids[0], false)
		c.drop("remove the one that is away", 0, ids[2], false)
		// It is told when it comes back.
		c.Members[2].Launch(c.t)
		c.ends("the removed one comes back", 2)
		c.removedSays(2)
		c.add("add again", 0, false, true, c.Peers[2])
	})
}

// ends notes the exit code of a member that was removed.
func (c *changing) ends(step string, i int) {
	code := c.Members[i].AwaitExit(c.t)
	if c.Members[i].Program == "etcd" && code == 1 {
		code = 0 // Its listeners may hear of the end before it does.
	}
	c.say(step, fmt.Sprint("exit code ", code))
}

// removedSays notes what a member says that was removed.
func (c *changing) removedSays(i int) {
	for _, line := range []string{"the member has been permanently removed from the cluster", "data-dir used by this member must be removed"} {
		c.say("a removed member says", fmt.Sprint(line, ": ", strings.Contains(c.Members[i].Log.String(), line)))
	}
}

// TestLeaderIsRemoved removes the leader, asked of itself and of another, until one member is left (etcd issue 21966).
func TestLeaderIsRemoved(t *testing.T) {
	t.Parallel()
	likeEtcd(t, func(c *changing) {
		c.Lead(c.t, 2)
		c.drop("the leader removes itself", 2, c.ID(c.t, 2), true)
		if c.Members[2].Program == "etcd" && strings.Contains(c.lines[0], "server stopped") {
			c.lines[0] = "the leader removes itself: m0 [place 0] serves, m1 [place 1] serves" // Its answer is lost by chance.
		}
		c.ends("it ends", 2)
		c.removedSays(2)
		c.Lead(c.t, 1)
		c.drop("a follower removes the leader", 0, c.ID(c.t, 1), true)
		c.ends("it ends", 1)
		c.CaughtUp(c.t, 0)
		if c.Members[0].Program == "etch" { // etcd panics.
			client, _ := c.at(0)
			_, err := client.MemberRemove(harness.Timeout(), &pb.MemberRemoveRequest{ID: c.ID(c.t, 0)})
			if err == nil {
				c.t.Error("the last member can be removed")
			}
		}
	})
}

// TestMemberUpdateRefusesBadURLs: an etcd takes them and panics (etcd issue 9173).
func TestMemberUpdateRefusesBadURLs(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch"})
	side := &changing{Cluster: c, t: t, names: map[string]string{}}
	for _, bad := range []string{"", "x", "ftp://127.0.0.1:1", "http://127.0.0.1", "http://[::1:1"} {
		side.update("update", 0, c.ID(t, 1), bad)
	}
	for _, line := range side.lines {
		if !strings.Contains(line, "given member URLs are invalid") {
			t.Error(line)
		}
	}
	c.CaughtUp(t, 1)
}

// TestRemovedMemberExitsWithoutItsData: a script removes a member and deletes its data at once, as the log advises.
func TestRemovedMemberExitsWithoutItsData(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"}, "--strict-reconfig-check=false")
	removed := c.Members[2]
	_, err := harness.NewClient(t, c.Members[0]).MemberRemove(t.Context(), c.ID(t, 2))
	harness.Fine(t, err)
	removed.Says(t, "data-dir used by this member must be removed")
	harness.Fine(t, os.Rename(removed.Dir+"/member", removed.Dir+"/deleted"))
	if status := removed.AwaitExit(t); status != 0 {
		t.Errorf("exit status %d\n%s", status, removed.Log.Tail())
	}
}

// TestJoinWithAnUnreachablePeerURL: a firewall blocks the connections to a new member, but not those from the member.
func TestJoinWithAnUnreachablePeerURL(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etcd", "etch"} {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			c := harness.RunCluster(t, []string{program, program})
			c.Args = append(c.Args, fmt.Sprint("--listen-peer-urls=http://127.0.0.1:", harness.FreePort(t)))
			c.Enter(t, c.Place(t, program), program, false)
			client := harness.NewClient(t, c.Members[2])
			harness.Until(t, "a put", func() error { _, err := client.Put(harness.Timeout(), "a", "1"); return err })
		})
	}
}
