package interop

// What members agree on: the version that they all speak, and that they have the same keys.

import (
	"bytes"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"
)

// TestDowngradeIsAgreedOn prepares three members for an older release, and takes that back (17361, 17752, 19439).
func TestDowngradeIsAgreedOn(t *testing.T) {
	t.Parallel()
	likeEtcd(t, func(c *changing) {
		c.lead(c.t, 0)
		versions := func(step, want string) {
			until(c.t, step, func() error {
				for i := range c.members {
					page := c.sideOf(c.t, i).page("/version")
					if strings.Count(page, want) != 2 {
						return errors.New(page)
					}
				}
				return nil
			})
			c.say(step, "all have "+want)
		}
		ask := func(i int, action pb.DowngradeRequest_DowngradeAction, version string) {
			answer := c.sideOf(c.t, i).Text("Maintenance/Downgrade", &pb.DowngradeRequest{Action: action, Version: version})
			_, body, _ := strings.Cut(answer, "}") // Behind the header.
			if strings.HasPrefix(answer, "error") {
				body = answer
			}
			c.say(fmt.Sprint(action, version), body)
		}
		info := func(step string) {
			for i, s := range c.members {
				r := ok[*clientv3.StatusResponse](c.t)(newClient(c.t, s).Status(timeout(), s.own()))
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
		c.members[1].Restart(c.t, syscall.SIGTERM)
		info("after a restart")
		ask(2, pb.DowngradeRequest_CANCEL, "")
		versions("taken back", `3.7.0`)
		info("taken back")
	})
}

// falsify changes a value in the database of a member that is stopped.
func falsify(t testing.TB, s *Server, from, to string) {
	t.Helper()
	db := ok[*bbolt.DB](t)(bbolt.Open(filepath.Join(s.Dir, "member", "snap", "db"), 0o600, nil))
	changed := 0
	fine(t, db.Update(func(tx *bbolt.Tx) error {
		keys := tx.Bucket([]byte("key"))
		rows := map[string][]byte{}
		keys.ForEach(func(k, v []byte) error {
			if bytes.Contains(v, []byte(from)) {
				rows[string(k)] = bytes.ReplaceAll(v, []byte(from), []byte(to))
			}
			return nil
		})
		changed = len(rows)
		for k, v := range rows {
			if err := keys.Put([]byte(k), v); err != nil {
				return err
			}
		}
		return nil
	}))
	fine(t, db.Close())
	if changed != 1 {
		t.Fatalf("%d rows have %q", changed, from)
	}
}

// TestFalsifiedMember: each of the three checks finds the member whose keys are not those of the others, and no other one
// (15548).
func TestFalsifiedMember(t *testing.T) {
	t.Parallel()
	for _, programs := range plusNightly([][]string{{"etch", "etch", "etch"}}, []string{"etcd", "etch", "etch"}, []string{"etch", "etcd", "etcd"}) {
		for name, flags := range map[string][]string{
			"start":      {"--feature-gates=InitialCorruptCheck=true"},
			"periodic":   {"--corrupt-check-time=1s"},
			"compaction": {"--feature-gates=CompactHashCheck=true", "--compact-hash-check-time=1s"},
		} {
			t.Run(fmt.Sprint(name, programs), func(t *testing.T) {
				c := runCluster(t, programs, flags...)
				c.compared(t) // Or the comparison of the first members may find it first.
				c.lead(t, 0)
				client, id := c.clientExcept(t, 2), c.id(t, 2)
				ok[*clientv3.PutResponse](t)(client.Put(timeout(), "a", "honest"))
				c.caughtUp(t, 2)
				c.members[2].Stop(t, syscall.SIGTERM)
				falsify(t, c.members[2], "honest", "forged")
				if name == "start" {
					endsWith(t, c.members[2], "found data inconsistency with peers")
					return
				}
				c.members[2].Launch(t)
				c.members[2].says(t, "ready to serve client requests")
				// The periodic check may have found it by now, and then nobody can write any more.
				if name == "compaction" {
					last := ok[*clientv3.PutResponse](t)(client.Put(timeout(), "b", "1")).Header.Revision
					ok[*clientv3.CompactResponse](t)(client.Compact(timeout(), last, clientv3.WithCompactPhysical()))
				}
				until(t, "an alarm", func() error {
					r, err := client.AlarmList(timeout())
					if err == nil && (len(r.Alarms) != 1 || r.Alarms[0].MemberID != id || r.Alarms[0].Alarm != pb.AlarmType_CORRUPT) {
						err = fmt.Errorf("%v, and %d is false", r.Alarms, id)
					}
					return err
				})
				if _, err := client.Put(timeout(), "c", "1"); err == nil || !strings.Contains(err.Error(), "corrupt cluster") {
					t.Errorf("a put into a corrupt cluster: %v", err)
				}
			})
		}
	}
}

// TestUsersOnEveryMember: a token of one member is good at all of them at once, and so is the loss of a permission. Root
// may promote at a follower, too (7012, 13134, 14070, 20757).
func TestUsersOnEveryMember(t *testing.T) {
	t.Parallel()
	private, public, _ := keyFiles(t, "ES256")
	for name, token := range map[string]string{"simple": "simple", "signed": "jwt,sign-method=ES256,pub-key=" + public + ",priv-key=" + private} {
		for _, programs := range plusNightly([][]string{{"etch", "etcd", "etch"}}, []string{"etch", "etch", "etch"}) {
			t.Run(fmt.Sprint(name, programs), func(t *testing.T) {
				c := runCluster(t, programs, "--bcrypt-cost=4", "--auth-token="+token)
				c.lead(t, 0)
				learner := c.enter(t, c.place(t, "etch"), "etch", true)
				var at []*Side
				for i := range programs {
					at = append(at, c.sideOf(t, i))
				}
				root := at[0].enableAuth(t)
				at[0].addUser(t, root, "ann", [][]perm{{{bothPerm, "a", ""}}})
				for range 20 {
					for i, giver := range at {
						token := giver.login(t, "ann", "ann")
						for j, taker := range at {
							if taker.Program == "etcd" && i != j {
								continue // It may not have heard of the login.
							}
							if got := taker.callAs(token, "KV/Put", put("a", "1")); strings.HasPrefix(got, "error") {
								t.Fatalf("a token of member %d at member %d: %s", i, j, got)
							}
							if got := taker.callAs(token, "KV/Range", rng("b", "")); !strings.Contains(got, "permission denied") {
								t.Fatalf("a token of member %d at member %d reads all: %s", i, j, got)
							}
						}
					}
				}
				ann, root := at[1].login(t, "ann", "ann"), at[1].login(t, "root", "root")
				c.caughtUpAs(t, at, root)
				promote := &pb.MemberPromoteRequest{ID: learner}
				if got := at[2].callAs(ann, "Cluster/MemberPromote", promote); !strings.Contains(got, "permission denied") {
					t.Errorf("a user promotes a member: %s", got)
				}
				until(t, "root promotes a member at a follower", func() error {
					if got := at[2].callAs(root, "Cluster/MemberPromote", promote); strings.HasPrefix(got, "error") {
						return errors.New(got)
					}
					return nil
				})
				at[2].must(t, root, "Auth/UserRevokeRole", &pb.AuthUserRevokeRoleRequest{Name: "ann", Role: "ann-0"})
				for i, side := range at {
					for _, got := range []string{side.callAs(ann, "KV/Range", rng("a", "")), side.callAs(ann, "KV/Put", put("a", "2"))} {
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
	private, public, _ := keyFiles(t, "ES256")
	c := runCluster(t, []string{"etch", "etch", "etch"}, "--bcrypt-cost=4", "--auth-token=jwt,sign-method=ES256,pub-key="+public+",priv-key="+private)
	c.lead(t, 0)
	leader, behind := c.sideOf(t, 0), c.sideOf(t, 2)
	root := leader.enableAuth(t)
	reads := map[string]proto.Message{"KV/Range": rng("a", ""), "Cluster/MemberList": &pb.MemberListRequest{Linearizable: true}}
	for range 20 {
		leader.must(t, root, "Auth/AuthDisable", &pb.AuthDisableRequest{})
		behind.must(t, "", "KV/Range", rng("a", ""))
		process := c.members[2].cmd.Process
		c.members[2].Pause(t)
		leader.must(t, "", "Auth/AuthEnable", &pb.AuthEnableRequest{})
		root = leader.login(t, "root", "root")
		answers := make(chan string, len(reads))
		for name, request := range reads {
			go func() { answers <- name + ": " + behind.callAs(root, name, request) }()
		}
		fine(t, process.Signal(syscall.SIGCONT))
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
	c := runCluster(t, []string{"etch", "etch", "etch"}, "--bcrypt-cost=4")
	c.lead(t, 0)
	leader, behind := c.sideOf(t, 0), c.sideOf(t, 2)
	root := leader.enableAuth(t)
	leader.addUser(t, root, "ann", nil)
	ann := behind.login(t, "ann", "ann")
	for i := range 20 {
		process := c.members[2].cmd.Process
		c.members[2].Pause(t)
		leader.must(t, root, "Auth/UserGrantRole", &pb.AuthUserGrantRoleRequest{User: "ann", Role: "root"})
		added := make(chan string, 1)
		add := &pb.AuthUserAddRequest{Name: fmt.Sprint("user", i), Password: "x"}
		go func() { added <- behind.callAs(ann, "Auth/UserAdd", add) }()
		fine(t, process.Signal(syscall.SIGCONT))
		if got := <-added; strings.HasPrefix(got, "error") {
			t.Fatal(got)
		}
		leader.must(t, root, "Auth/UserRevokeRole", &pb.AuthUserRevokeRoleRequest{Name: "ann", Role: "root"})
		behind.callAs(ann, "KV/Range", rng("a", "")) // Then that member has heard of it.
	}
}

// caughtUpAs waits until all members know a user's token.
func (c *cluster) caughtUpAs(t testing.TB, at []*Side, token string) {
	t.Helper()
	for i, side := range at {
		until(t, fmt.Sprintf("member %d knows the token", i), func() error {
			if got := side.callAs(token, "KV/Range", rng("a", "")); strings.HasPrefix(got, "error") {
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
		c := newCluster(t, []string{program, program, program})
		c.members[1].Own = append(c.members[1].Own, "--quota-backend-bytes=1048576")
		c.start(t)
		c.lead(t, 0)
		id, at, client := c.id(t, 1), []*Side{c.sideOf(t, 0), c.sideOf(t, 1), c.sideOf(t, 2)}, c.client(t)
		say := func(step string, answers ...any) {
			line := strings.ReplaceAll(fmt.Sprint(answers...), fmt.Sprint(id), "ID1")
			said[program] = append(said[program], step+": "+line)
		}
		alarms := func(want int) {
			until(t, "alarms", func() error {
				for i := range at {
					r, err := newClient(t, c.members[i]).AlarmList(timeout())
					if err != nil || len(r.Alarms) != want {
						return fmt.Errorf("member %d: %v %v", i, r, err)
					}
				}
				return nil
			})
		}
		// Through one that has room itself.
		until(t, "a member is full", func() error {
			_, err := client.Put(timeout(), "fill", strings.Repeat("x", 100_000))
			if err == nil {
				r := ok[*clientv3.AlarmResponse](t)(client.AlarmList(timeout()))
				if len(r.Alarms) == 0 {
					return errors.New("not yet")
				}
			}
			return nil
		})
		alarms(1)
		say("alarm", ok[*clientv3.AlarmResponse](t)(client.AlarmList(timeout())).Alarms[0])
		for i, side := range at {
			put := side.Text("KV/Put", put("a", "1"))
			if !strings.HasPrefix(put, "error") {
				put = "taken"
			}
			say(fmt.Sprint("member ", i), put, side.page("/health"), side.page("/health?exclude=NOSPACE"), side.page("/readyz"))
		}
		disarm := &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, Alarm: pb.AlarmType_NOSPACE}
		at[2].Text("Maintenance/Alarm", disarm) // That of nobody.
		alarms(1)
		disarm.MemberID = id
		at[2].Text("Maintenance/Alarm", disarm)
		alarms(0)
		say("afterwards", at[2].page("/health"))
	}
	for i, etcd := range said["etcd"] {
		if etch := said["etch"][i]; etcd != etch {
			t.Errorf("etcd: %s\netch: %s", etcd, etch)
		}
	}
}
