package interop

// Members compare their data all the time. These differences are made with bbolt, so no checksum shows them.

import (
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// comparison is that part of a member's status page.
type comparison struct {
	ComparedAt             uint64 `json:"compared_at"`
	IsWithheld             bool   `json:"is_withheld"`
	Difference, Uncompared string
}

// finds waits until a member has a result with this text in its difference; without a text, until it is found equal.
func (c *cluster) finds(t testing.TB, i int, text string, isWithheld bool) {
	t.Helper()
	c.poll(t, fmt.Sprintf("member %d finds %q", i, text), func() error {
		var status struct {
			Member struct{ Integrity comparison }
		}
		err := c.peerPage(i, "/etch/status", &status)
		got := status.Member.Integrity
		isEqual := got.ComparedAt > 0 && got.Difference+got.Uncompared == ""
		if err == nil && (got.IsWithheld != isWithheld || !strings.Contains(got.Difference, text) || isEqual != (text == "")) {
			err = fmt.Errorf("%+v", got)
		}
		return err
	})
}

// neverServes asks a member that starts for the key "account", until stop is called.
func neverServes(t *testing.T, s *Server, value string) (stop func()) {
	client, done := newClient(t, s), make(chan struct{})
	go func() {
		defer close(done)
		for client.Ctx().Err() == nil {
			r, err := client.Get(client.Ctx(), "account", clientv3.WithSerializable())
			if err == nil {
				if len(r.Kvs) == 1 && string(r.Kvs[0].Value) == value {
					t.Errorf("%q is served", value)
				}
				return
			}
		}
	}()
	return func() { client.Close(); <-done }
}

// TestComparisonAfterAPowerFailure: the wrong member and one other wait for the third, and only the wrong one is replaced.
func TestComparisonAfterAPowerFailure(t *testing.T) {
	t.Parallel()
	c := runAutoCluster(t, 3)
	ids, client := c.awaitVoters(t, c.places()), c.client(t)
	retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(timeout(), "account", "honest") })
	c.agree(t)
	c.members[0].Stop(t, syscall.SIGTERM)
	c.members[1].Stop(t, syscall.SIGKILL)
	c.members[2].Stop(t, syscall.SIGKILL)
	falsify(t, c.members[0], "honest", "forged")
	c.launch(t, 0, 1)
	defer neverServes(t, c.members[0], "forged")()
	for i := range 2 {
		c.finds(t, i, "(keys); no data has a majority", true)
		c.members[i].says(t, "a key differs", `"key":"account"`)
	}
	c.launch(t, 2)
	if after := c.awaitVoters(t, c.places(), ids[0]); after[1] != ids[1] || after[2] != ids[2] {
		t.Errorf("an intact member was replaced%s", c.tails())
	}
	c.agree(t)
	c.finds(t, 1, "", false)
	c.hasNoAlarm(t)
}

// TestComparisonOfUsersAndLeases: without --auto-join the member refuses clients, until the operator turns that off.
func TestComparisonOfUsersAndLeases(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etch", "etch"}, "--bcrypt-cost=4")
	// Only the member that answers a write is sure to have applied it.
	client, s := newClient(t, c.members[2]), c.members[2]
	ok[*clientv3.LeaseGrantResponse](t)(client.Grant(timeout(), 1000))
	ok[*clientv3.AuthUserAddResponse](t)(client.UserAdd(timeout(), "ann", "secret"))
	s.Stop(t, syscall.SIGTERM)
	db := ok[*bbolt.DB](t)(bbolt.Open(databaseOf(s), 0o600, nil))
	for _, name := range []string{"lease", "authUsers"} {
		fine(t, db.Update(func(tx *bbolt.Tx) error {
			rows := tx.Bucket([]byte(name)).Cursor()
			rows.First()
			return rows.Delete()
		}))
	}
	fine(t, db.Close())
	s.Launch(t)
	c.finds(t, 2, "(leases, users or roles); all other voters agree", true)
	c.finds(t, 0, "(leases, users or roles)", false)
	if page := c.sideOf(t, 2).page("/readyz"); !strings.Contains(page, "its data differs") {
		t.Error(page)
	}
	s.Own = append(s.Own, "--integrity-checks=off")
	s.Restart(t, syscall.SIGKILL)
	c.caughtUp(t, 2)
	c.hasNoAlarm(t)
}

// TestComparisonBesideEtcd: rows that etcd wrote, other flags and load cause no alarm. A wrong value is found, also after a
// compaction that its member has missed.
func TestComparisonBesideEtcd(t *testing.T) {
	t.Parallel()
	c := newCluster(t, []string{"etcd", "etcd", "etch"}, "--bcrypt-cost=4")
	c.members[2].Own = append(c.members[2].Own, "--election-timeout=40000")
	c.start(t)
	client, s := c.clientExcept(t, 1), c.members[1]
	lease := ok[*clientv3.LeaseGrantResponse](t)(client.Grant(timeout(), 55)).ID
	ok[*clientv3.PutResponse](t)(client.Put(timeout(), "leased", "", clientv3.WithLease(lease)))
	ok[*clientv3.PutResponse](t)(client.Put(timeout(), "account", "honest"))
	ok[*clientv3.AuthUserAddResponse](t)(client.UserAdd(timeout(), "ann", "secret"))
	ok[*clientv3.AuthRoleAddResponse](t)(client.RoleAdd(timeout(), "shop"))
	ok[*clientv3.AuthRoleGrantPermissionResponse](t)(client.RoleGrantPermission(timeout(), "shop", "a", "b", 0))
	ok[*clientv3.AuthUserGrantRoleResponse](t)(client.UserGrantRole(timeout(), "ann", "shop"))
	c.compared(t)
	c.lead(t, 0)
	c.pace = autoJoinPace
	l := c.startTraffic(t, false)
	s.Program = "etch"
	s.Restart(t, syscall.SIGKILL)
	l.advances(t, c)
	c.finds(t, 1, "", false)
	c.finds(t, 2, "", false)
	l.end(t, c)
	for _, member := range c.members {
		if member.Log.of("different data")+member.Log.of("/etch/digest") > 0 {
			t.Fatal(c.tails())
		}
	}
	s.Stop(t, syscall.SIGTERM)
	falsify(t, s, "honest", "forged")
	other := newClient(t, c.members[2])
	last := ok[*clientv3.DeleteResponse](t)(other.Delete(timeout(), "leased")).Header.Revision
	ok[*clientv3.CompactResponse](t)(other.Compact(timeout(), last, clientv3.WithCompactPhysical()))
	c.caughtUp(t, 0)
	s.Launch(t)
	defer neverServes(t, s, "forged")()
	c.finds(t, 1, "all other voters agree", true)
	c.finds(t, 2, "a majority of the voters have this member's", false)
}

// TestComparisonOfACopy: a learner with the snapshot of a wrong leader gets no vote, also after a restart.
func TestComparisonOfACopy(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etch"}, "--snapshot-count=10", "--snapshot-catchup-entries=5", "--strict-reconfig-check=false")
	client, wrong := c.clientExcept(t, 0), c.members[0]
	ok[*clientv3.PutResponse](t)(client.Put(timeout(), "account", "honest"))
	c.caughtUp(t, 0)
	c.compared(t)
	wrong.Stop(t, syscall.SIGTERM)
	falsify(t, wrong, "honest", "forged")
	wrong.Own = append(wrong.Own, "--integrity-checks=off")
	wrong.Start(t)
	c.lead(t, 0)
	for range 100 {
		ok[*clientv3.PutResponse](t)(client.Put(timeout(), "other", ""))
	}
	id := c.enter(t, c.place(t, "etch"), "etch", true)
	c.members[2].Restart(t, syscall.SIGKILL)
	c.finds(t, 2, "no data has a majority", true)
	c.finds(t, 1, "no data has a majority", false)
	if _, err := client.MemberPromote(timeout(), id); !errors.Is(err, rpctypes.ErrMemberLearnerNotReady) {
		t.Errorf("the promotion: %v", err)
	}
}

// TestComparisonKeepsAWrongLeaderFromSending: its snapshot would replace the data of an intact voter.
func TestComparisonKeepsAWrongLeaderFromSending(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etch", "etch"}, "--snapshot-count=10", "--snapshot-catchup-entries=5")
	client, wrong := c.clientExcept(t, 0, 2), c.members[0]
	put := func() {
		retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(timeout(), "account", "honest") })
	}
	retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(timeout(), "other", "intact") })
	c.agree(t)
	c.compared(t)
	wrong.Stop(t, syscall.SIGTERM)
	falsify(t, wrong, "intact", "forged")
	wrong.Launch(t)
	c.finds(t, 0, "all other voters agree", true)
	c.members[2].Stop(t, syscall.SIGKILL)
	for range 100 {
		put()
	}
	c.members[1].Stop(t, syscall.SIGKILL)
	wrong.Stop(t, syscall.SIGTERM)
	c.launch(t, 0, 2)
	wrong.says(t, "failed to send database snapshot", "member/outvoted")

	t.Log("it is no witness against the intact ones, and begins no cluster")
	c.launch(t, 1)
	c.hasKey(t, 2, "account")
	wrong.Stop(t, syscall.SIGTERM)
	if said, err := exec.Command(programs["etch"], "utl", "recover", wrong.Dir).CombinedOutput(); err == nil {
		t.Errorf("etchutl recover succeeds: %s", said)
	}
}
