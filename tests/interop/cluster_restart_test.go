package interop

// What clients get from a member around its restart, where etcd fails them.

import (
	"errors"
	"fmt"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// etcd-io/etcd#13785: etcd answers nothing. The member comes back with a peer certificate of the wrong CA, so the
// others have a quorum, and clients that know all three must not fail through it.
func TestRestartWithoutQuorum(t *testing.T) {
	t.Parallel()
	right, wrong := newAuthority(t, "right"), newAuthority(t, "wrong")
	files := []papers{newPapers(t), newPapers(t), newPapers(t)}
	issue := func(i int, ca *authority) {
		files[i].show(t, ca.sign(t, fmt.Sprint("m", i), nil))
		files[i].trust(t, ca)
	}
	for i := range files {
		issue(i, right)
	}
	c := newSecureCluster(t, []string{"etch", "etch", "etch"}, func(i int) []string {
		// No election is wanted here; the member opens its ports after two of these timeouts and five seconds.
		return append(files[i].flags(), "--unsafe-no-fsync", "--election-timeout=3000")
	})
	c.start(t)
	member, alone := c.members[0], newClient(t, c.members[0])
	c.lead(t, 1)
	ok[*clientv3.PutResponse](t)(alone.Put(timeout(), "a", "before"))
	member.Stop(t, syscall.SIGTERM)
	issue(0, wrong)
	member.Launch(t)
	member.says(t, "no quorum since the start")

	// gRPC clients get no connection, also on the member's own machine. etch's tools get the member's own state.
	attractsNoClient(t, member.own())
	for _, command := range [][]string{{"endpoint", "status"}, {"get", "a", "--consistency=s"}, {"member", "list", "--consistency=s"}} {
		if out, good := etchctl(t, member.own(), append(command, "--command-timeout=60s")...); !good {
			t.Errorf("%v: %s", command, out)
		}
	}
	if strings.Contains(member.Log.String(), readyLine) {
		t.Error("the member says that it is ready")
	}

	endpoints := strings.Join(c.endpoints(), ",")
	direct, proxied := c.client(t), startGrpcProxy(t, "--endpoints="+endpoints).client(t)
	for i := range 18 {
		key, all := fmt.Sprint("k", i), direct
		if i >= 12 {
			all = proxied
		}
		events := c.client(t).Watch(clientv3.WithRequireLeader(timeout()), key, clientv3.WithRev(1))
		ok[*clientv3.PutResponse](t)(all.Put(timeout(), key, "v"))
		ok[*clientv3.GetResponse](t)(all.Get(timeout(), key))
		if got := <-events; len(got.Events) != 1 {
			t.Fatalf("watch %d: %v", i, got.Err())
		}
	}
	for range 6 {
		if out, good := etchctl(t, endpoints, "put", "a", "meanwhile", "--command-timeout=60s"); !good {
			t.Fatalf("etchctl: %s", out)
		}
	}

	issue(0, right)
	c.ready(t, 0)
	ok[*clientv3.PutResponse](t)(newClient(t, member).Put(timeout(), "a", "after"))
}

// etcd-io/etcd#20262: the keys of a watch have not changed since before the compaction.
func TestQuietWatchOverARestart(t *testing.T) {
	t.Parallel()
	for program, want := range map[string]error{"etch": nil, "etcd": rpctypes.ErrCompacted} {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			s := startServer(t, program, "--unsafe-no-fsync")
			client := newClient(t, s)
			put := func(key string) int64 {
				return ok[*clientv3.PutResponse](t)(client.Put(timeout(), key, "v")).Header.Revision
			}
			watch := func(key string) clientv3.WatchChan {
				events := client.Watch(t.Context(), key, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
				<-events
				return events
			}
			silent, quiet, busy := watch("silent"), watch("quiet"), watch("busy")
			put("quiet")
			<-quiet
			put("other")
			put("other")
			ok[*clientv3.CompactResponse](t)(client.Compact(timeout(), put("busy")))
			<-busy
			s.Restart(t, syscall.SIGTERM)
			for key, events := range map[string]clientv3.WatchChan{"silent": silent, "quiet": quiet} {
				until(t, "a put", func() error { return putWithin(client, patience/3, key, "v") })
				got := <-events
				if got.IsProgressNotify() {
					got = <-events
				}
				if !errors.Is(got.Err(), want) || (len(got.Events) == 0) != (want != nil) {
					t.Errorf("%s: %d events, %v", key, len(got.Events), got.Err())
				}
			}
			put("busy")
			if got := <-busy; len(got.Events) != 1 {
				t.Errorf("a watcher that can resume got a response without events: %+v", got)
			}
		})
	}
}

// There is no token that a follower could forward to the leader. etcd's follower tries until its timeout.
func TestPromotionByCertificate(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t, "ca")
	flags := append(ca.mutual(ca.sign(t, "server", nil)), "--unsafe-no-fsync", "--strict-reconfig-check=false", "--election-timeout=3000")
	c := newCluster(t, []string{"etch", "etch", "etcd"}, flags...)
	as := func(user string, i int) *clientv3.Client {
		return secureClient(t, c.members[i], ca.tlsConfig(t, ca.sign(t, user, nil)))
	}
	secure := func(s *Server) {
		s.setFlag("listen-client-urls", "https://"+s.own())
		s.setFlag("advertise-client-urls", "https://"+s.own())
	}
	for _, s := range c.members {
		secure(s)
	}
	c.start(t)
	roots := []*clientv3.Client{as("root", 0), as("root", 1), as("root", 2)}
	root := roots[0]
	statusOf := func(i int) *clientv3.StatusResponse {
		return ok[*clientv3.StatusResponse](t)(roots[i].Status(timeout(), roots[i].Endpoints()[0]))
	}
	lead := func(leader int) {
		id := statusOf(leader).Header.MemberId
		until(t, "leadership moves", func() error {
			if statusOf(0).Leader == id && statusOf(leader).Leader == id {
				return nil
			}
			for _, client := range roots {
				// All but the leader refuse.
				_, _ = client.MoveLeader(timeout(), id)
			}
			return errors.New("it has another leader")
		})
	}
	ok[*clientv3.AuthUserAddResponse](t)(root.UserAddWithOptions(timeout(), "root", "", &clientv3.UserAddOptions{NoPassword: true}))
	ok[*clientv3.AuthUserGrantRoleResponse](t)(root.UserGrantRole(timeout(), "root", "root"))
	ok[*clientv3.AuthEnableResponse](t)(root.AuthEnable(timeout()))
	at := c.place(t, "etch")
	learner := ok[*clientv3.MemberAddResponse](t)(root.MemberAddAsLearner(timeout(), []string{c.peers[at]})).Member.ID
	promote := func(client *clientv3.Client, id uint64) error {
		_, err := client.MemberPromote(timeout(), id)
		return err
	}

	lead(2)
	if err := promote(root, learner); err == nil || !strings.Contains(err.Error(), "send the promotion to the leader") {
		t.Errorf("with etcd as the leader: %v", err)
	}
	lead(1)
	for id, want := range map[uint64]error{
		learner: rpctypes.ErrMemberLearnerNotReady, 1: rpctypes.ErrMemberNotFound, statusOf(0).Header.MemberId: rpctypes.ErrMemberNotLearner,
	} {
		// A new leader does not know at once how far a voter is.
		until(t, want.Error(), func() error {
			if err := promote(root, id); !errors.Is(err, want) {
				return fmt.Errorf("got %w", err)
			}
			return nil
		})
	}
	c.configure(at, "existing", []string{c.initial(0), c.initial(1), c.initial(2), c.initial(at)})
	secure(c.members[at])
	c.members[at].Start(t)
	if promote(as("stranger", 0), learner) == nil {
		t.Fatal("a user without the root role has promoted the learner")
	}
	until(t, "promoting the learner", func() error { return promote(root, learner) })
	for _, m := range ok[*clientv3.MemberListResponse](t)(root.MemberList(timeout())).Members {
		if m.IsLearner {
			t.Errorf("%s is still a learner", m.Name)
		}
	}
}
