package cluster

// What clients get from a member around its restart, where etcd fails them.

import (
	"errors"
	"fmt"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// etcd-io/etcd#13785: etcd answers nothing. The member comes back with a peer certificate of the wrong CA, so the
// others have a quorum, and clients that know all three must not fail through it.
func TestRestartWithoutQuorum(t *testing.T) {
	t.Parallel()
	right, wrong := harness.NewAuthority(t, "right"), harness.NewAuthority(t, "wrong")
	files := []harness.Papers{newPapers(t), newPapers(t), newPapers(t)}
	issue := func(i int, ca *harness.Authority) {
		files[i].Show(t, ca.Sign(t, fmt.Sprint("m", i), nil))
		files[i].Trust(t, ca)
	}
	for i := range files {
		issue(i, right)
	}
	c := harness.NewSecureCluster(t, []string{"etch", "etch", "etch"}, func(i int) []string {
		// No election is wanted here; the member opens its ports after two of these timeouts and five seconds.
		return append(files[i].Flags(), "--unsafe-no-fsync", "--election-timeout=3000")
	})
	c.Start(t)
	member, alone := c.Members[0], harness.NewClient(t, c.Members[0])
	c.Lead(t, 1)
	harness.OK[*clientv3.PutResponse](t)(alone.Put(harness.Timeout(), "a", "before"))
	member.Stop(t, syscall.SIGTERM)
	issue(0, wrong)
	member.Launch(t)
	member.Says(t, "no quorum since the start")

	// gRPC clients get no connection, also on the member's own machine. etch's tools get the member's own state.
	attractsNoClient(t, member.OwnEndpoint())
	for _, command := range [][]string{{"endpoint", "status"}, {"get", "a", "--consistency=s"}, {"member", "list", "--consistency=s"}} {
		if out, good := harness.Etchctl(t, member.OwnEndpoint(), append(command, "--command-timeout=60s")...); !good {
			t.Errorf("%v: %s", command, out)
		}
	}
	if strings.Contains(member.Log.String(), harness.ReadyLine) {
		t.Error("the member says that it is ready")
	}

	endpoints := strings.Join(c.Endpoints(), ",")
	direct, proxied := c.Client(t), harness.StartGrpcProxy(t, "--endpoints="+endpoints).Client(t)
	for i := range 18 {
		key, all := fmt.Sprint("k", i), direct
		if i >= 12 {
			all = proxied
		}
		events := c.Client(t).Watch(clientv3.WithRequireLeader(harness.Timeout()), key, clientv3.WithRev(1))
		harness.OK[*clientv3.PutResponse](t)(all.Put(harness.Timeout(), key, "v"))
		harness.OK[*clientv3.GetResponse](t)(all.Get(harness.Timeout(), key))
		if got := <-events; len(got.Events) != 1 {
			t.Fatalf("watch %d: %v", i, got.Err())
		}
	}
	for range 6 {
		if out, good := harness.Etchctl(t, endpoints, "put", "a", "meanwhile", "--command-timeout=60s"); !good {
			t.Fatalf("etchctl: %s", out)
		}
	}

	issue(0, right)
	c.Ready(t, 0)
	harness.OK[*clientv3.PutResponse](t)(harness.NewClient(t, member).Put(harness.Timeout(), "a", "after"))
}

// etcd-io/etcd#20262: the keys of a watch have not changed since before the compaction.
func TestQuietWatchOverARestart(t *testing.T) {
	t.Parallel()
	for program, want := range map[string]error{"etch": nil, "etcd": rpctypes.ErrCompacted} {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			s := harness.StartServer(t, program, "--unsafe-no-fsync")
			client := harness.NewClient(t, s)
			put := func(key string) int64 {
				return harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), key, "v")).Header.Revision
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
			harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), put("busy")))
			<-busy
			s.Restart(t, syscall.SIGTERM)
			for key, events := range map[string]clientv3.WatchChan{"silent": silent, "quiet": quiet} {
				harness.Until(t, "a put", func() error { return harness.PutWithin(client, harness.Patience/3, key, "v") })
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
	ca := harness.NewAuthority(t, "ca")
	flags := append(ca.Mutual(ca.Sign(t, "server", nil)), "--unsafe-no-fsync", "--strict-reconfig-check=false", "--election-timeout=3000")
	c := harness.NewCluster(t, []string{"etch", "etch", "etcd"}, flags...)
	as := func(user string, i int) *clientv3.Client {
		return harness.SecureClient(t, c.Members[i], ca.TLSConfig(t, ca.Sign(t, user, nil)))
	}
	secure := func(s *harness.Server) {
		s.SetFlag("listen-client-urls", "https://"+s.OwnEndpoint())
		s.SetFlag("advertise-client-urls", "https://"+s.OwnEndpoint())
	}
	for _, s := range c.Members {
		secure(s)
	}
	c.Start(t)
	roots := []*clientv3.Client{as("root", 0), as("root", 1), as("root", 2)}
	root := roots[0]
	statusOf := func(i int) *clientv3.StatusResponse {
		return harness.OK[*clientv3.StatusResponse](t)(roots[i].Status(harness.Timeout(), roots[i].Endpoints()[0]))
	}
	lead := func(leader int) {
		id := statusOf(leader).Header.MemberId
		harness.Until(t, "leadership moves", func() error {
			if statusOf(0).Leader == id && statusOf(leader).Leader == id {
				return nil
			}
			for _, client := range roots {
				// All but the leader refuse.
				_, _ = client.MoveLeader(harness.Timeout(), id)
			}
			return errors.New("it has another leader")
		})
	}
	harness.OK[*clientv3.AuthUserAddResponse](t)(root.UserAddWithOptions(harness.Timeout(), "root", "", &clientv3.UserAddOptions{NoPassword: true}))
	harness.OK[*clientv3.AuthUserGrantRoleResponse](t)(root.UserGrantRole(harness.Timeout(), "root", "root"))
	harness.OK[*clientv3.AuthEnableResponse](t)(root.AuthEnable(harness.Timeout()))
	at := c.Place(t, "etch")
	learner := harness.OK[*clientv3.MemberAddResponse](t)(root.MemberAddAsLearner(harness.Timeout(), []string{c.Peers[at]})).Member.ID
	promote := func(client *clientv3.Client, id uint64) error {
		_, err := client.MemberPromote(harness.Timeout(), id)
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
		harness.Until(t, want.Error(), func() error {
			if err := promote(root, id); !errors.Is(err, want) {
				return fmt.Errorf("got %w", err)
			}
			return nil
		})
	}
	c.Configure(at, "existing", []string{c.Initial(0), c.Initial(1), c.Initial(2), c.Initial(at)})
	secure(c.Members[at])
	c.Members[at].Start(t)
	if promote(as("stranger", 0), learner) == nil {
		t.Fatal("a user without the root role has promoted the learner")
	}
	harness.Until(t, "promoting the learner", func() error { return promote(root, learner) })
	for _, m := range harness.OK[*clientv3.MemberListResponse](t)(root.MemberList(harness.Timeout())).Members {
		if m.IsLearner {
			t.Errorf("%s is still a learner", m.Name)
		}
	}
}
