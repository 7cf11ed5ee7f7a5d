package storage

// Backups that are damaged, restores that went wrong, and the recovery from a lost quorum.

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// TestRestoredFromDifferentData (etcd issues 9630, 9096). etcd alone does not notice.
func TestRestoredFromDifferentData(t *testing.T) {
	t.Parallel()
	old := harness.OldEtcd(t, "3.5")
	one, other := harness.BackupWith(t, old, "1"), harness.BackupWith(t, old, "2")
	for name, test := range map[string]struct{ programs, backups []string }{
		"etcd is empty":       {[]string{"etch", "etcd"}, []string{one, ""}},
		"etcd 3.5 is empty":   {[]string{"etch", old}, []string{one, ""}},
		"etch is empty":       {[]string{"etch", "etcd"}, []string{"", one}},
		"the same revision":   {[]string{"etch", "etch"}, []string{one, other}},
		"one that comes late": {[]string{"etch", "etch", "etcd"}, []string{one, one, other}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := harness.RestoredCluster(t, test.programs, test.backups...)
			if len(c.Members) == 3 {
				// The others have taken writes and were restarted before they meet it.
				for range 2 {
					c.Members[0].Launch(t)
					c.Members[1].Start(t)
					c.Ready(t, 0)
					harness.Until(t, "a put", func() error {
						_, err := harness.NewClient(t, c.Members[0]).Put(harness.Timeout(), "b", "1")
						return err
					})
					c.Members[0].Stop(t, syscall.SIGKILL)
					c.Members[1].Stop(t, syscall.SIGKILL)
				}
			}
			c.Start(t)
			awaitCorruptAlarm(c, t)
		})
	}
}

func awaitCorruptAlarm(c *harness.Cluster, t testing.TB) {
	t.Helper()
	client := c.Client(t)
	harness.Until(t, "an alarm", func() error {
		r, err := client.AlarmList(harness.Timeout())
		if err == nil && (len(r.Alarms) != 1 || r.Alarms[0].Alarm != pb.AlarmType_CORRUPT) {
			err = fmt.Errorf("%v\n%s", r.Alarms, c.Members[0].Log.Tail())
		}
		return err
	})
}

// TestRestoredMemberWithTheSameRevision: a client creates a key that only the restored member already has, so that all
// members reach the same revision.
func TestRestoredMemberWithTheSameRevision(t *testing.T) {
	t.Parallel()
	backup := harness.BackupWith(t, "etch", "restored")
	for _, program := range []string{"etch", "etcd"} {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			c := harness.RestoredCluster(t, []string{"etch", "etch", program}, "", "", backup)
			c.Members[0].Launch(t)
			c.Members[1].Start(t)
			client := harness.NewClient(t, c.Members[1])
			harness.Retried(t, "creating the key", func() (*clientv3.TxnResponse, error) {
				isAbsent := clientv3.Compare(clientv3.CreateRevision("a"), "=", 0)
				return client.Txn(harness.Timeout()).If(isAbsent).Then(clientv3.OpPut("a", "default")).Commit()
			})
			c.Members[2].Launch(t)
			awaitCorruptAlarm(c, t)
		})
	}
}

// TestDamageBeforeTheFirstComparison: members that all began empty do not take later damage for a failed restore,
// which would stop all writes. The third member starts after the damage, so it cannot have compared earlier.
func TestDamageBeforeTheFirstComparison(t *testing.T) {
	t.Parallel()
	c := harness.NewCluster(t, []string{"etch", "etch", "etch"})
	damaged := c.Members[1]
	c.Members[0].Launch(t)
	damaged.Start(t)
	harness.OK[*clientv3.PutResponse](t)(harness.NewClient(t, damaged).Put(t.Context(), "account", "honest"))
	damaged.Stop(t, syscall.SIGTERM)
	harness.Falsify(t, damaged, "honest", "forged")
	c.Members[2].Start(t)
	damaged.Launch(t)
	c.Compared(t)
	c.Finds(t, 1, "(keys)", true)
	client := harness.NewClient(t, c.Members[0])
	harness.Retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(harness.Timeout(), "a", "1") })
}

// TestRestoredFromTheSameData: no alarm under writes and compactions, with a member that is behind; and no second
// comparison after a restart.
func TestRestoredFromTheSameData(t *testing.T) {
	t.Parallel()
	backup := harness.BackupWith(t, harness.OldEtcd(t, "3.5"), "1", "2", "3")
	for _, programs := range harness.PlusNightly([][]string{{"etch", harness.OldEtcd(t, "3.5"), harness.OldEtcd(t, "3.6")}}, []string{"etch", "etcd", "etch"}) {
		t.Run(fmt.Sprint(programs), func(t *testing.T) {
			t.Parallel()
			c := harness.RestoredCluster(t, programs, backup, backup, backup)
			first := c.Members[0]
			first.Launch(t)
			c.Members[1].Start(t)
			c.Ready(t, 0)
			client := c.ClientExcept(t, 2)
			for i := 0; !strings.Contains(first.Log.String(), "they are equal") || i < 200; i++ {
				if i == 100 {
					c.Members[2].Launch(t)
				}
				harness.Until(t, "a put", func() error {
					r, err := client.Put(harness.Timeout(), fmt.Sprint("k", i%7), "v")
					if err == nil && i%20 == 0 && i < 200 {
						_, err = client.Compact(harness.Timeout(), r.Header.Revision-1)
					}
					return err
				})
				if i > 20_000 {
					t.Fatalf("no comparison\n%s", first.Log.Tail())
				}
			}
			c.Ready(t, 2)
			c.Compared(t)
			if r := harness.OK[*clientv3.AlarmResponse](t)(client.AlarmList(harness.Timeout())); len(r.Alarms) > 0 {
				t.Errorf("%v\n%s", r.Alarms, first.Log.Tail())
			}
			if strings.Contains(first.Log.String(), "differ from the flags") {
				t.Error(first.Log.Tail())
			}
			first.Restart(t, syscall.SIGTERM)
			if _, err := os.Stat(filepath.Join(first.Dir, "member", "uncompared")); err == nil {
				t.Error("it compares again")
			}
		})
	}
}

func TestForcedNewClusterNamesTheRemoved(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch"})
	lost, s := fmt.Sprintf("%x", c.ID(t, 1)), c.Members[0]
	c.Members[1].Stop(t, syscall.SIGKILL)
	s.Own = append(s.Own, "--force-new-cluster")
	s.Restart(t, syscall.SIGKILL)
	s.Says(t, `"info"`, "forcing restart member", "wal-commit-index")
	s.Says(t, `"warn"`, "removes all other members", lost)
}

func TestDamagedBackupFailsItsChecks(t *testing.T) {
	t.Parallel()
	s, dir, tool := harness.StartServer(t, "etch"), t.TempDir(), harness.AsEtcdutl(t)
	harness.OK[*clientv3.PutResponse](t)(harness.NewClient(t, s).Put(harness.Timeout(), "a", strings.Repeat("z", 1000)))
	out := harness.Utl(harness.AsEtcdctl(t), dir, "snapshot", "save", "bad.db", "--endpoints="+harness.Damaging(t, s.OwnEndpoint()))
	if left, _ := os.ReadDir(dir); len(left) > 0 || !strings.Contains(out, "checksum does not match") {
		t.Errorf("%v\n%s", left, out)
	}

	path := filepath.Join(dir, "s.db")
	good := harness.SaveSnapshot(t, s, path)
	s.Stop(t, syscall.SIGTERM)
	copied := harness.OK[[]byte](t)(os.ReadFile(filepath.Join(s.Dir, "member", "snap", "db")))
	for name, test := range map[string]struct {
		data                  []byte
		status, verify, plain bool
	}{
		"whole":              {good, true, true, true},
		"a changed value":    {bytes.Replace(good, []byte("zzzzzzzz"), []byte("zzzzzzzy"), 1), false, false, false},
		"one byte is cut":    {good[:len(good)-1], false, false, false},
		"the digest is cut":  {good[:len(good)-32], true, false, true},
		"most pages are cut": {good[:3*4096], false, false, false},
		"a copied database":  {copied, true, false, true},
	} {
		harness.Fine(t, os.WriteFile(path, test.data, 0o600))
		for words, passes := range map[string]bool{"snapshot status": test.status, "verify": test.verify, "verify --skip-hash-check": test.plain} {
			if out := harness.Utl(tool, dir, append(strings.Fields(words), path)...); strings.HasSuffix(out, "exit status 0") != passes {
				t.Errorf("%s, %s:\n%s", name, words, out)
			}
		}
	}
}
