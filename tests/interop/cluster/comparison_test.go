package cluster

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

	"etch.test/interop/harness"
)

// neverServes asks a member that starts for the key "account", until stop is called.
func neverServes(t *testing.T, s *harness.Server, value string) (stop func()) {
	client, done := harness.NewClient(t, s), make(chan struct{})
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
	c := harness.RunAutoCluster(t, 3)
	ids, client := c.AwaitVoters(t, c.Places()), c.Client(t)
	harness.Retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(harness.Timeout(), "account", "honest") })
	c.Agree(t)
	c.Members[0].Stop(t, syscall.SIGTERM)
	c.Members[1].Stop(t, syscall.SIGKILL)
	c.Members[2].Stop(t, syscall.SIGKILL)
	harness.Falsify(t, c.Members[0], "honest", "forged")
	c.Launch(t, 0, 1)
	for i := range 2 {
		c.Finds(t, i, "(keys); no data has a majority", false)
		memberHasKey(c, t, i, "account")
		c.Members[i].Says(t, "a key differs", `"key":"account"`)
	}
	c.Launch(t, 2)
	if after := c.AwaitVoters(t, c.Places(), ids[0]); after[1] != ids[1] || after[2] != ids[2] {
		t.Errorf("an intact member was replaced%s", c.Tails())
	}
	c.Agree(t)
	c.Finds(t, 1, "", false)
	c.HasNoAlarm(t)
}

// TestComparisonOfUsersAndLeases: the member serves, the logs name what differs, and their command settles a lease.
func TestComparisonOfUsersAndLeases(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"}, "--bcrypt-cost=4")
	// Only the member that answers a write is sure to have applied it.
	client, s := harness.NewClient(t, c.Members[2]), c.Members[2]
	lease := fmt.Sprintf("%016x", harness.OK[*clientv3.LeaseGrantResponse](t)(client.Grant(harness.Timeout(), 1000)).ID)
	harness.OK[*clientv3.AuthUserAddResponse](t)(client.UserAdd(harness.Timeout(), "ann", "secret"))
	harness.OK[*clientv3.AuthRoleAddResponse](t)(client.RoleAdd(harness.Timeout(), "shop"))
	harness.OK[*clientv3.AuthUserAddResponse](t)(client.UserAdd(harness.Timeout(), "bob", "secret"))
	harness.OK[*clientv3.AuthRoleAddResponse](t)(client.RoleAdd(harness.Timeout(), "store"))
	harness.OK[*clientv3.AuthRoleGrantPermissionResponse](t)(client.RoleGrantPermission(harness.Timeout(), "store", "/stock", "", 0))
	harness.OK[*clientv3.AuthUserGrantRoleResponse](t)(client.UserGrantRole(harness.Timeout(), "bob", "shop"))
	s.Stop(t, syscall.SIGTERM)
	db := harness.OK[*bbolt.DB](t)(bbolt.Open(harness.DatabaseOf(s), 0o600, nil))
	for _, name := range []string{"lease", "authUsers", "authRoles"} {
		harness.Fine(t, db.Update(func(tx *bbolt.Tx) error {
			rows := tx.Bucket([]byte(name)).Cursor()
			rows.First()
			return rows.Delete()
		}))
	}
	replace := func(bucket, key, text, with string) {
		harness.Fine(t, db.Update(func(tx *bbolt.Tx) error {
			rows := tx.Bucket([]byte(bucket))
			return rows.Put([]byte(key), []byte(strings.Replace(string(rows.Get([]byte(key))), text, with, 1)))
		}))
	}
	replace("authUsers", "bob", "\x04shop", "\x04root")
	replace("authRoles", "store", "/stock", "/other")
	harness.Fine(t, db.Close())
	s.Start(t)
	c.Finds(t, 2, "(leases, users or roles); a majority of the voters have this member's keys", false)
	c.Finds(t, 0, "(leases, users or roles)", false)
	c.CaughtUp(t, 2)
	c.Members[0].Says(t, `"what":"user ann"`, "etchctl member replace")
	c.Members[0].Says(t, `"what":"role shop"`, "etchctl member replace")
	c.Members[0].Says(t, `"what":"the roles of user bob"`, "etchctl user delete bob")
	c.Members[0].Says(t, `"what":"the permissions of role store"`, "etchctl role delete store")
	c.Members[0].Says(t, `"what":"lease `+lease, "etchctl lease revoke "+lease)
	if out, good := harness.Etchctl(t, c.Members[0].OwnEndpoint(), "lease", "revoke", lease, "--command-timeout=60s"); !good {
		t.Fatal(out)
	}
	c.Finds(t, 2, "(users or roles)", false)
	c.HasNoAlarm(t)
}

// TestComparisonEndsWhenTheKeysAreEqualAgain: HashKV is repeated after the compaction that removes the wrong version.
func TestComparisonEndsWhenTheKeysAreEqualAgain(t *testing.T) {
	t.Parallel()
	c := harness.Outvote(t, []string{"etch", "etcd", "etcd"})
	if page := c.SideOf(t, 0).Page("/readyz"); !strings.Contains(page, "its data differs") {
		t.Error(page)
	}
	client := c.ClientExcept(t, 0)
	put := harness.Retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(harness.Timeout(), "account", "new") })
	harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), put.Header.Revision, clientv3.WithCompactPhysical()))
	c.Finds(t, 0, "", false)
	memberHasKey(c, t, 0, "account")
}

// TestComparisonOffLetsAnOutvotedLeaderSend: a voter that is behind needs its snapshot.
func TestComparisonOffLetsAnOutvotedLeaderSend(t *testing.T) {
	t.Parallel()
	c := harness.Outvote(t, []string{"etch", "etch", "etch"}, "--snapshot-count=10", "--snapshot-catchup-entries=5")
	wrong := c.Members[0]
	wrong.Own = append(wrong.Own, "--integrity-checks=off")
	wrong.Restart(t, syscall.SIGTERM)
	c.Lead(t, 0)
	c.Members[2].Stop(t, syscall.SIGKILL)
	client := harness.NewClient(t, wrong)
	for range 100 {
		harness.Retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(harness.Timeout(), "other", "") })
	}
	// The restart drops the entries that the leader has kept in memory.
	c.Members[1].Stop(t, syscall.SIGKILL)
	wrong.Stop(t, syscall.SIGTERM)
	c.Launch(t, 0, 2)
	wrong.Says(t, "sent database snapshot")
	memberHasKey(c, t, 2, "other")
}

// TestComparisonAfterARefusedTransaction: etcd 3.5.19 lets a user who may only write use prev_kv in a transaction.
func TestComparisonAfterARefusedTransaction(t *testing.T) {
	t.Parallel()
	etcd := harness.OldEtcd(t, "3.5.19")
	c := harness.RunCluster(t, []string{etcd, etcd, etcd}, "--bcrypt-cost=4")
	client := c.ClientExcept(t, 0)
	harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "first", ""))
	harness.OK[*clientv3.AuthUserAddResponse](t)(client.UserAdd(harness.Timeout(), "app", "secret"))
	harness.OK[*clientv3.AuthRoleAddResponse](t)(client.RoleAdd(harness.Timeout(), "app"))
	harness.OK[*clientv3.AuthRoleGrantPermissionResponse](t)(client.RoleGrantPermission(harness.Timeout(), "app", "log", "", clientv3.PermissionType(clientv3.PermWrite)))
	harness.OK[*clientv3.AuthUserGrantRoleResponse](t)(client.UserGrantRole(harness.Timeout(), "app", "app"))
	c.EnableAuth(t, "secret")
	s := c.Members[0]
	s.Stop(t, syscall.SIGTERM)
	s.Program = "etch"
	s.Launch(t)
	c.Finds(t, 0, "", false)

	send := func(member int) (*clientv3.TxnResponse, error) {
		app := harness.OpenClient(t, clientv3.Config{Endpoints: []string{c.Members[member].OwnEndpoint()}, DialTimeout: harness.Patience, Username: "app", Password: "secret"})
		return app.Txn(harness.Timeout()).Then(clientv3.OpPut("log", "v", clientv3.WithPrevKV())).Commit()
	}
	if _, err := send(0); err == nil || !strings.Contains(err.Error(), "permission denied") {
		t.Fatalf("the transaction through etch: %v", err)
	}
	// etcd 3.5.19 does not look into a nested transaction, so it would carry this one out without a login.
	nested := clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpPut("log", "nested")}, nil)
	if _, err := c.ClientOf(t, c.Members[0].OwnEndpoint()).Txn(harness.Timeout()).Then(nested).Commit(); err == nil {
		t.Fatal("etch has accepted a transaction without a login")
	}
	if previous := harness.OK[*clientv3.TxnResponse](t)(send(1)).Responses[0].GetResponsePut().PrevKv; previous != nil {
		t.Fatal("etcd has carried out the transaction that etch denied")
	}
	c.Finds(t, 0, "(keys); all other voters agree", true)
}

// TestComparisonBesideEtcd: rows that etcd wrote, other flags and load cause no alarm. A wrong value is found, also after a
// compaction that its member has missed.
func TestComparisonBesideEtcd(t *testing.T) {
	t.Parallel()
	c := harness.NewCluster(t, []string{"etcd", "etcd", "etch"}, "--bcrypt-cost=4")
	c.Members[2].Own = append(c.Members[2].Own, "--election-timeout=40000")
	c.Start(t)
	client, s := c.ClientExcept(t, 1), c.Members[1]
	lease := harness.OK[*clientv3.LeaseGrantResponse](t)(client.Grant(harness.Timeout(), 55)).ID
	harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "leased", "", clientv3.WithLease(lease)))
	harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "account", "honest"))
	harness.OK[*clientv3.AuthUserAddResponse](t)(client.UserAdd(harness.Timeout(), "ann", "secret"))
	harness.OK[*clientv3.AuthRoleAddResponse](t)(client.RoleAdd(harness.Timeout(), "shop"))
	harness.OK[*clientv3.AuthRoleGrantPermissionResponse](t)(client.RoleGrantPermission(harness.Timeout(), "shop", "a", "b", 0))
	harness.OK[*clientv3.AuthUserGrantRoleResponse](t)(client.UserGrantRole(harness.Timeout(), "ann", "shop"))
	c.Compared(t)
	c.Lead(t, 0)
	c.Pace = harness.AutoJoinPace
	l := c.StartTraffic(t, false)
	s.Program = "etch"
	s.Restart(t, syscall.SIGKILL)
	l.Advances(t, c)
	c.Finds(t, 1, "", false)
	c.Finds(t, 2, "", false)
	l.End(t, c)
	for _, member := range c.Members {
		if member.Log.Of("different data")+member.Log.Of("/etch/digest") > 0 {
			t.Fatal(c.Tails())
		}
	}
	s.Stop(t, syscall.SIGTERM)
	harness.Falsify(t, s, "honest", "forged")
	other := harness.NewClient(t, c.Members[2])
	last := harness.OK[*clientv3.DeleteResponse](t)(other.Delete(harness.Timeout(), "leased")).Header.Revision
	harness.OK[*clientv3.CompactResponse](t)(other.Compact(harness.Timeout(), last, clientv3.WithCompactPhysical()))
	c.CaughtUp(t, 0)
	s.Launch(t)
	defer neverServes(t, s, "forged")()
	c.Finds(t, 1, "all other voters agree", true)
	c.Finds(t, 2, "a majority of the voters have this member's", false)
}

// TestComparisonOfACopy: a learner with the snapshot of a wrong leader gets no vote, also after a restart.
func TestComparisonOfACopy(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch"}, "--snapshot-count=10", "--snapshot-catchup-entries=5", "--strict-reconfig-check=false")
	client, wrong := c.ClientExcept(t, 0), c.Members[0]
	harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "account", "honest"))
	c.CaughtUp(t, 0)
	c.Compared(t)
	wrong.Stop(t, syscall.SIGTERM)
	harness.Falsify(t, wrong, "honest", "forged")
	wrong.Own = append(wrong.Own, "--integrity-checks=off")
	wrong.Start(t)
	c.Lead(t, 0)
	for range 100 {
		harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "other", ""))
	}
	id := c.Enter(t, c.Place(t, "etch"), "etch", true)
	c.Members[2].Restart(t, syscall.SIGKILL)
	c.Finds(t, 2, "no data has a majority", false)
	c.Finds(t, 1, "no data has a majority", false)
	if _, err := client.MemberPromote(harness.Timeout(), id); !errors.Is(err, rpctypes.ErrMemberLearnerNotReady) {
		t.Errorf("the promotion: %v", err)
	}
}

// TestComparisonKeepsAWrongLeaderFromSending: its snapshot would replace the data of an intact voter.
func TestComparisonKeepsAWrongLeaderFromSending(t *testing.T) {
	t.Parallel()
	c := harness.Outvote(t, []string{"etch", "etch", "etch"}, "--snapshot-count=10", "--snapshot-catchup-entries=5")
	client, wrong := c.ClientExcept(t, 0, 2), c.Members[0]
	put := func() {
		harness.Retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(harness.Timeout(), "other", "") })
	}
	c.Members[2].Stop(t, syscall.SIGKILL)
	for range 100 {
		put()
	}
	c.Members[1].Stop(t, syscall.SIGKILL)
	wrong.Stop(t, syscall.SIGTERM)
	c.Launch(t, 0, 2)
	wrong.Says(t, "failed to send database snapshot", "member/outvoted")

	t.Log("it is no witness against the intact ones, and begins no cluster")
	c.Launch(t, 1)
	memberHasKey(c, t, 2, "other")
	wrong.Stop(t, syscall.SIGTERM)
	if said, err := exec.Command(harness.Programs["etch"], "utl", "recover", wrong.Dir).CombinedOutput(); err == nil {
		t.Errorf("etchutl recover succeeds: %s", said)
	}
}
