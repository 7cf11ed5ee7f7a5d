package cluster

// What members agree on: the version that they all speak, and that they have the same keys.

import (
	"errors"
	"fmt"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"etch.test/interop/harness"
)

// TestDowngradeIsAgreedOn prepares three members for an older release, and takes that back (etcd issues 17361, 17752, 19439).
func TestDowngradeIsAgreedOn(t *testing.T) {
	t.Parallel()
	likeEtcd(t, func(c *changing) {
		c.Lead(c.t, 0)
		versions := func(step, want string) {
			harness.Until(c.t, step, func() error {
				for i := range c.Members {
					page := c.SideOf(c.t, i).Page("/version")
					if strings.Count(page, want) != 2 {
						return errors.New(page)
					}
				}
				return nil
			})
			c.say(step, "all have "+want)
		}
		ask := func(i int, action pb.DowngradeRequest_DowngradeAction, version string) {
			answer := c.SideOf(c.t, i).Text("Maintenance/Downgrade", &pb.DowngradeRequest{Action: action, Version: version})
			_, body, _ := strings.Cut(answer, "}") // Behind the header.
			if strings.HasPrefix(answer, "error") {
				body = answer
			}
			c.say(fmt.Sprint(action, version), body)
		}
		info := func(step string) {
			for i, s := range c.Members {
				r := harness.OK[*clientv3.StatusResponse](c.t)(harness.NewClient(c.t, s).Status(harness.Timeout(), s.OwnEndpoint()))
				c.say(fmt.Sprint(step, i), fmt.Sprint(r.DowngradeInfo, r.StorageVersion))
			}
		}
		versions("at the start", `3.7.0`)
		ask(1, pb.DowngradeRequest_VALIDATE, "3.5")
		ask(1, pb.DowngradeRequest_VALIDATE, "3.6")
		ask(1, pb.DowngradeRequest_CANCEL, "")
		ask(1, pb.DowngradeRequest_ENABLE, "3.6")
		versions("prepared", `3.6.0`)
		info("prepared")
		ask(2, pb.DowngradeRequest_ENABLE, "3.6")
		ask(2, pb.DowngradeRequest_VALIDATE, "3.5")
		c.Members[1].Restart(c.t, syscall.SIGTERM)
		info("after a restart")
		ask(2, pb.DowngradeRequest_CANCEL, "")
		versions("taken back", `3.7.0`)
		info("taken back")
	})
}

// TestFalsifiedMember: each of the three checks finds the member whose keys are not those of the others, and no other one
// (etcd issue 15548).
func TestFalsifiedMember(t *testing.T) {
	t.Parallel()
	for _, programs := range harness.PlusNightly([][]string{{"etch", "etch", "etch"}}, []string{"etcd", "etch", "etch"}, []string{"etch", "etcd", "etcd"}) {
		for name, flags := range map[string][]string{
			"start":      {"--feature-gates=InitialCorruptCheck=true"},
			"periodic":   {"--corrupt-check-time=1s"},
			"compaction": {"--feature-gates=CompactHashCheck=true", "--compact-hash-check-time=1s"},
		} {
			t.Run(fmt.Sprint(name, programs), func(t *testing.T) {
				c := harness.RunCluster(t, programs, flags...)
				c.Compared(t) // Or the comparison of the first members may find it first.
				c.Lead(t, 0)
				client, id := c.ClientExcept(t, 2), c.ID(t, 2)
				harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "a", "honest"))
				c.CaughtUp(t, 2)
				c.Members[2].Stop(t, syscall.SIGTERM)
				harness.Falsify(t, c.Members[2], "honest", "forged")
				if name == "start" {
					harness.EndsWith(t, c.Members[2], "found data inconsistency with peers")
					return
				}
				c.Members[2].Launch(t)
				c.Members[2].Says(t, "ready to serve client requests")
				// The periodic check may have found it by now, and then nobody can write any more.
				if name == "compaction" {
					last := harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "b", "1")).Header.Revision
					harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), last, clientv3.WithCompactPhysical()))
				}
				harness.Until(t, "an alarm", func() error {
					r, err := client.AlarmList(harness.Timeout())
					if err == nil && (len(r.Alarms) != 1 || r.Alarms[0].MemberID != id || r.Alarms[0].Alarm != pb.AlarmType_CORRUPT) {
						err = fmt.Errorf("%v, and %d is false", r.Alarms, id)
					}
					return err
				})
				if _, err := client.Put(harness.Timeout(), "c", "1"); err == nil || !strings.Contains(err.Error(), "corrupt cluster") {
					t.Errorf("a put into a corrupt cluster: %v", err)
				}
			})
		}
	}
}

// TestUsersOnEveryMember: a token of one member is good at all of them at once, and so is the loss of a permission. Root
// may promote at a follower, too (etcd issues 7012, 13134, 14070, 20757).
func TestUsersOnEveryMember(t *testing.T) {
	t.Parallel()
	private, public, _ := harness.KeyFiles(t, "ES256")
	for name, token := range map[string]string{"simple": "simple", "signed": "jwt,sign-method=ES256,pub-key=" + public + ",priv-key=" + private} {
		for _, programs := range harness.PlusNightly([][]string{{"etch", "etcd", "etch"}}, []string{"etch", "etch", "etch"}) {
			t.Run(fmt.Sprint(name, programs), func(t *testing.T) {
				c := harness.RunCluster(t, programs, "--bcrypt-cost=4", "--auth-token="+token)
				c.Lead(t, 0)
				learner := c.Enter(t, c.Place(t, "etch"), "etch", true)
				var at []*harness.Side
				for i := range programs {
					at = append(at, c.SideOf(t, i))
				}
				root := at[0].EnableAuth(t)
				at[0].AddUser(t, root, "ann", [][]harness.Perm{{{Kind: harness.BothPerm, Key: "a", End: ""}}})
				for range 20 {
					for i, giver := range at {
						token := giver.Login(t, "ann", "ann")
						for j, taker := range at {
							if taker.Program == "etcd" && i != j {
								continue // It may not have heard of the login.
							}
							if got := taker.CallAs(token, "KV/Put", harness.Put("a", "1")); strings.HasPrefix(got, "error") {
								t.Fatalf("a token of member %d at member %d: %s", i, j, got)
							}
							if got := taker.CallAs(token, "KV/Range", harness.Rng("b", "")); !strings.Contains(got, "permission denied") {
								t.Fatalf("a token of member %d at member %d reads all: %s", i, j, got)
							}
						}
					}
				}
				ann, root := at[1].Login(t, "ann", "ann"), at[1].Login(t, "root", "root")
				caughtUpAs(c, t, at, root)
				promote := &pb.MemberPromoteRequest{ID: learner}
				if got := at[2].CallAs(ann, "Cluster/MemberPromote", promote); !strings.Contains(got, "permission denied") {
					t.Errorf("a user promotes a member: %s", got)
				}
				harness.Until(t, "root promotes a member at a follower", func() error {
					if got := at[2].CallAs(root, "Cluster/MemberPromote", promote); strings.HasPrefix(got, "error") {
						return errors.New(got)
					}
					return nil
				})
				at[2].Must(t, root, "Auth/UserRevokeRole", &pb.AuthUserRevokeRoleRequest{Name: "ann", Role: "ann-0"})
				for i, side := range at {
					for _, got := range []string{side.CallAs(ann, "KV/Range", harness.Rng("a", "")), side.CallAs(ann, "KV/Put", harness.Put("a", "2"))} {
						if !strings.Contains(got, "permission denied") && !strings.Contains(got, "revision of auth store is old") {
							t.Errorf("member %d lets in who has lost its permission: %s", i, got)
						}
					}
				}
			})
		}
	}
}

// TestUsersAreTurnedOnBehindAMember: a client that knows that users are on reads from a member that does not know it yet.
func TestUsersAreTurnedOnBehindAMember(t *testing.T) {
	t.Parallel()
	private, public, _ := harness.KeyFiles(t, "ES256")
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"}, "--bcrypt-cost=4", "--auth-token=jwt,sign-method=ES256,pub-key="+public+",priv-key="+private)
	c.Lead(t, 0)
	leader, behind := c.SideOf(t, 0), c.SideOf(t, 2)
	root := leader.EnableAuth(t)
	reads := map[string]proto.Message{"KV/Range": harness.Rng("a", ""), "Cluster/MemberList": &pb.MemberListRequest{Linearizable: true}}
	for range 20 {
		leader.Must(t, root, "Auth/AuthDisable", &pb.AuthDisableRequest{})
		behind.Must(t, "", "KV/Range", harness.Rng("a", ""))
		process := c.Members[2].Cmd.Process
		c.Members[2].Pause(t)
		leader.Must(t, "", "Auth/AuthEnable", &pb.AuthEnableRequest{})
		root = leader.Login(t, "root", "root")
		answers := make(chan string, len(reads))
		for name, request := range reads {
			go func() { answers <- name + ": " + behind.CallAs(root, name, request) }()
		}
		harness.Fine(t, process.Signal(syscall.SIGCONT))
		for range reads {
			if got := <-answers; strings.Contains(got, ": error ") {
				t.Fatal(got)
			}
		}
	}
}

// TestNewAdministrator adds users through a member that does not know yet that the caller has become an administrator.
func TestNewAdministrator(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"}, "--bcrypt-cost=4")
	c.Lead(t, 0)
	leader, behind := c.SideOf(t, 0), c.SideOf(t, 2)
	root := leader.EnableAuth(t)
	leader.AddUser(t, root, "ann", nil)
	ann := behind.Login(t, "ann", "ann")
	for i := range 20 {
		process := c.Members[2].Cmd.Process
		c.Members[2].Pause(t)
		leader.Must(t, root, "Auth/UserGrantRole", &pb.AuthUserGrantRoleRequest{User: "ann", Role: "root"})
		added := make(chan string, 1)
		add := &pb.AuthUserAddRequest{Name: fmt.Sprint("user", i), Password: "x"}
		go func() { added <- behind.CallAs(ann, "Auth/UserAdd", add) }()
		harness.Fine(t, process.Signal(syscall.SIGCONT))
		if got := <-added; strings.HasPrefix(got, "error") {
			t.Fatal(got)
		}
		leader.Must(t, root, "Auth/UserRevokeRole", &pb.AuthUserRevokeRoleRequest{Name: "ann", Role: "root"})
		behind.CallAs(ann, "KV/Range", harness.Rng("a", "")) // Then that member has heard of it.
	}
}

// caughtUpAs waits until all members know a user's token.
func caughtUpAs(c *harness.Cluster, t testing.TB, at []*harness.Side, token string) {
	t.Helper()
	for i, side := range at {
		harness.Until(t, fmt.Sprintf("member %d knows the token", i), func() error {
			if got := side.CallAs(token, "KV/Range", harness.Rng("a", "")); strings.HasPrefix(got, "error") {
				return errors.New(got)
			}
			return nil
		})
	}
}

// TestFullMember: one member with less room than the others stops writes everywhere, until its alarm is disarmed.
func TestFullMember(t *testing.T) {
	t.Parallel()
	said := map[string][]string{}
	for _, program := range []string{"etcd", "etch"} {
		c := harness.NewCluster(t, []string{program, program, program})
		c.Members[1].Own = append(c.Members[1].Own, "--quota-backend-bytes=1048576")
		c.Start(t)
		c.Lead(t, 0)
		id, at, client := c.ID(t, 1), []*harness.Side{c.SideOf(t, 0), c.SideOf(t, 1), c.SideOf(t, 2)}, c.Client(t)
		say := func(step string, answers ...any) {
			line := strings.ReplaceAll(fmt.Sprint(answers...), fmt.Sprint(id), "ID1")
			said[program] = append(said[program], step+": "+line)
		}
		alarms := func(want int) {
			harness.Until(t, "alarms", func() error {
				for i := range at {
					r, err := harness.NewClient(t, c.Members[i]).AlarmList(harness.Timeout())
					if err != nil || len(r.Alarms) != want {
						return fmt.Errorf("member %d: %v %v", i, r, err)
					}
				}
				return nil
			})
		}
		// Through one that has room itself.
		harness.Until(t, "a member is full", func() error {
			_, err := client.Put(harness.Timeout(), "fill", strings.Repeat("x", 100_000))
			if err == nil {
				r := harness.OK[*clientv3.AlarmResponse](t)(client.AlarmList(harness.Timeout()))
				if len(r.Alarms) == 0 {
					return errors.New("not yet")
				}
			}
			return nil
		})
		alarms(1)
		say("alarm", harness.OK[*clientv3.AlarmResponse](t)(client.AlarmList(harness.Timeout())).Alarms[0])
		for i, side := range at {
			put := side.Text("KV/Put", harness.Put("a", "1"))
			if !strings.HasPrefix(put, "error") {
				put = "taken"
			}
			say(fmt.Sprint("member ", i), put, side.Page("/health"), side.Page("/health?exclude=NOSPACE"), side.Page("/readyz"))
		}
		disarm := &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, Alarm: pb.AlarmType_NOSPACE, MemberID: id}
		at[2].Text("Maintenance/Alarm", disarm)
		alarms(0)
		say("afterwards", at[2].Page("/health"))
	}
	for i, etcd := range said["etcd"] {
		if etch := said["etch"][i]; etcd != etch {
			t.Errorf("etcd: %s\netch: %s", etcd, etch)
		}
	}
}
