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

// TestComparisonAfterAPowerFailure: the wrong member and one other serve, since neither is known to be wrong. When the third
// is back, only the wrong one is replaced.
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
	for i := range 2 {
		c.finds(t, i, "(keys); no data has a majority", false)
		c.hasKey(t, i, "account")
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

// TestComparisonOfUsersAndLeases: the member serves, the logs name what differs, and their command settles a lease.
func TestComparisonOfUsersAndLeases(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etch", "etch"}, "--bcrypt-cost=4")
	// Only the member that answers a write is sure to have applied it.
	client, s := newClient(t, c.members[2]), c.members[2]
	lease := fmt.Sprintf("%016x", ok[*clientv3.LeaseGrantResponse](t)(client.Grant(timeout(), 1000)).ID)
	ok[*clientv3.AuthUserAddResponse](t)(client.UserAdd(timeout(), "ann", "secret"))
	ok[*clientv3.AuthRoleAddResponse](t)(client.RoleAdd(timeout(), "shop"))
	ok[*clientv3.AuthUserAddResponse](t)(client.UserAdd(timeout(), "bob", "secret"))
	ok[*clientv3.AuthRoleAddResponse](t)(client.RoleAdd(timeout(), "store"))
	ok[*clientv3.AuthRoleGrantPermissionResponse](t)(client.RoleGrantPermission(timeout(), "store", "/stock", "", 0))
	ok[*clientv3.AuthUserGrantRoleResponse](t)(client.UserGrantRole(timeout(), "bob", "shop"))
	s.Stop(t, syscall.SIGTERM)
	db := ok[*bbolt.DB](t)(bbolt.Open(databaseOf(s), 0o600, nil))
	for _, name := range []string{"lease", "authUsers", "authRoles"} {
		fine(t, db.Update(func(tx *bbolt.Tx) error {
			rows := tx.Bucket([]byte(name)).Cursor()
			rows.First()
			return rows.Delete()
		}))
	}
	replace := func(bucket, key, text, with string) {
		fine(t, db.Update(func(tx *bbolt.Tx) error {
			rows := tx.Bucket([]byte(bucket))
			return rows.Put([]byte(key), []byte(strings.Replace(string(rows.Get([]byte(key))), text, with, 1)))
		}))
	}
	replace("authUsers", "bob", "\x04shop", "\x04root")
	replace("authRoles", "store", "/stock", "/other")
	fine(t, db.Close())
	s.Start(t)
	c.finds(t, 2, "(leases, users or roles); a majority of the voters have this member's keys", false)
	c.finds(t, 0, "(leases, users or roles)", false)
	c.caughtUp(t, 2)
	c.members[0].says(t, `"what":"user ann"`, "etchctl member replace")
	c.members[0].says(t, `"what":"role shop"`, "etchctl member replace")
	c.members[0].says(t, `"what":"the roles of user bob"`, "etchctl user delete bob")
	c.members[0].says(t, `"what":"the permissions of role store"`, "etchctl role delete store")
	c.members[0].says(t, `"what":"lease `+lease, "etchctl lease revoke "+lease)
	if out, good := etchctl(t, c.members[0].own(), "lease", "revoke", lease, "--command-timeout=60s"); !good {
		t.Fatal(out)
	}
	c.finds(t, 2, "(users or roles)", false)
	c.hasNoAlarm(t)
}

// outvote starts three members, and changes the value of "account" on the first one, which then refuses clients.
func outvote(t *testing.T, programs []string, flags ...string) *cluster {
	c := runCluster(t, programs, flags...)
	client, wrong := c.clientExcept(t, 0), c.members[0]
	retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(timeout(), "account", "intact") })
	c.agree(t)
	c.compared(t)
	wrong.Stop(t, syscall.SIGTERM)
	falsify(t, wrong, "intact", "forged")
	wrong.Launch(t)
	c.finds(t, 0, "all other voters agree", true)
	return c
}

// TestComparisonEndsWhenTheKeysAreEqualAgain: HashKV is repeated after the compaction that removes the wrong version.
func TestComparisonEndsWhenTheKeysAreEqualAgain(t *testing.T) {
	t.Parallel()
	c := outvote(t, []string{"etch", "etcd", "etcd"})
	if page := c.sideOf(t, 0).page("/readyz"); !strings.Contains(page, "its data differs") {
		t.Error(page)
	}
	client := c.clientExcept(t, 0)
	put := retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(timeout(), "account", "new") })
	ok[*clientv3.CompactResponse](t)(client.Compact(timeout(), put.Header.Revision, clientv3.WithCompactPhysical()))
	c.finds(t, 0, "", false)
	c.hasKey(t, 0, "account")
}

// TestComparisonOffLetsAnOutvotedLeaderSend: a voter that is behind needs its snapshot.
func TestComparisonOffLetsAnOutvotedLeaderSend(t *testing.T) {
	t.Parallel()
	c := outvote(t, []string{"etch", "etch", "etch"}, "--snapshot-count=10", "--snapshot-catchup-entries=5")
	wrong := c.members[0]
	wrong.Own = append(wrong.Own, "--integrity-checks=off")
	wrong.Restart(t, syscall.SIGTERM)
	c.lead(t, 0)
	c.members[2].Stop(t, syscall.SIGKILL)
	client := newClient(t, wrong)
	for range 100 {
		retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(timeout(), "other", "") })
	}
	// The restart drops the entries that the leader has kept in memory.
	c.members[1].Stop(t, syscall.SIGKILL)
	wrong.Stop(t, syscall.SIGTERM)
	c.launch(t, 0, 2)
	wrong.says(t, "sent database snapshot")
	c.hasKey(t, 2, "other")
}

// TestComparisonAfterARefusedTransaction: etcd 3.5.19 lets a user who may only write use prev_kv in a transaction.
func TestComparisonAfterARefusedTransaction(t *testing.T) {
	t.Parallel()
	etcd := oldEtcd(t, "3.5.19")
	c := runCluster(t, []string{etcd, etcd, etcd}, "--bcrypt-cost=4")
	client := c.clientExcept(t, 0)
	ok[*clientv3.PutResponse](t)(client.Put(timeout(), "first", ""))
	ok[*clientv3.AuthUserAddResponse](t)(client.UserAdd(timeout(), "app", "secret"))
	ok[*clientv3.AuthRoleAddResponse](t)(client.RoleAdd(timeout(), "app"))
	ok[*clientv3.AuthRoleGrantPermissionResponse](t)(client.RoleGrantPermission(timeout(), "app", "log", "", clientv3.PermissionType(clientv3.PermWrite)))
	ok[*clientv3.AuthUserGrantRoleResponse](t)(client.UserGrantRole(timeout(), "app", "app"))
	c.enableAuth(t, "secret")
	s := c.members[0]
	s.Stop(t, syscall.SIGTERM)
	s.Program = "etch"
	s.Launch(t)
	c.finds(t, 0, "", false)

	send := func(member int) (*clientv3.TxnResponse, error) {
		app := openClient(t, clientv3.Config{Endpoints: []string{c.members[member].own()}, DialTimeout: patience, Username: "app", Password: "secret"})
		return app.Txn(timeout()).Then(clientv3.OpPut("log", "v", clientv3.WithPrevKV())).Commit()
	}
	if _, err := send(0); err == nil || !strings.Contains(err.Error(), "permission denied") {
		t.Fatalf("the transaction through etch: %v", err)
	}
	// etcd 3.5.19 does not look into a nested transaction, so it would carry this one out without a login.
	nested := clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpPut("log", "nested")}, nil)
	if _, err := c.clientOf(t, c.members[0].own()).Txn(timeout()).Then(nested).Commit(); err == nil {
		t.Fatal("etch has accepted a transaction without a login")
	}
	if previous := ok[*clientv3.TxnResponse](t)(send(1)).Responses[0].GetResponsePut().PrevKv; previous != nil {
		t.Fatal("etcd has carried out the transaction that etch denied")
	}
	c.finds(t, 0, "(keys); all other voters agree", true)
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
	c.finds(t, 2, "no data has a majority", false)
	c.finds(t, 1, "no data has a majority", false)
	if _, err := client.MemberPromote(timeout(), id); !errors.Is(err, rpctypes.ErrMemberLearnerNotReady) {
		t.Errorf("the promotion: %v", err)
	}
}

// TestComparisonKeepsAWrongLeaderFromSending: its snapshot would replace the data of an intact voter.
func TestComparisonKeepsAWrongLeaderFromSending(t *testing.T) {
	t.Parallel()
	c := outvote(t, []string{"etch", "etch", "etch"}, "--snapshot-count=10", "--snapshot-catchup-entries=5")
	client, wrong := c.clientExcept(t, 0, 2), c.members[0]
	put := func() {
		retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(timeout(), "other", "") })
	}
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
	c.hasKey(t, 2, "other")
	wrong.Stop(t, syscall.SIGTERM)
	if said, err := exec.Command(programs["etch"], "utl", "recover", wrong.Dir).CombinedOutput(); err == nil {
		t.Errorf("etchutl recover succeeds: %s", said)
	}
}
