package interop

// Backups that are damaged, restores that went wrong, and the recovery from a lost quorum.

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func saveSnapshot(t testing.TB, s *Server, path string) []byte {
	t.Helper()
	data := ok[[]byte](t)(io.ReadAll(ok[io.ReadCloser](t)(newClient(t, s).Snapshot(t.Context()))))
	fine(t, os.WriteFile(path, data, 0o600))
	return data
}

func restoreTo(t testing.TB, backup, dir string, args ...string) {
	t.Helper()
	args = append([]string{"snapshot", "restore", backup, "--data-dir=" + dir}, args...)
	if out := utl(asEtcdutl(t), ".", args...); !strings.HasSuffix(out, "exit status 0") {
		t.Fatal(out)
	}
}

// backupWith is a snapshot of a server that has had these values for one key. It is compacted if there are several.
func backupWith(t testing.TB, program string, values ...string) string {
	t.Helper()
	s, path := startServer(t, program), filepath.Join(t.TempDir(), "s.db")
	client := newClient(t, s)
	for _, value := range values {
		ok[*clientv3.PutResponse](t)(client.Put(timeout(), "a", value))
	}
	if len(values) > 1 {
		ok[*clientv3.CompactResponse](t)(client.Compact(timeout(), int64(len(values))))
	}
	saveSnapshot(t, s, path)
	s.Stop(t, syscall.SIGKILL)
	return path
}

// restoredCluster prepares members from these snapshots; one without a snapshot is empty.
func restoredCluster(t testing.TB, programs []string, backups ...string) *cluster {
	t.Helper()
	c := newCluster(t, programs)
	var initial []string
	for i := range programs {
		initial = append(initial, c.initial(i))
	}
	for i, backup := range backups {
		if backup != "" {
			restoreTo(t, backup, c.members[i].Dir, "--name="+c.name(i), "--initial-cluster="+strings.Join(initial, ","),
				"--initial-advertise-peer-urls="+c.peers[i], "--initial-cluster-token="+c.token)
		}
	}
	return c
}

// compared waits until each member of etch has found its keys equal to those of all others.
func (c *cluster) compared(t testing.TB) {
	t.Helper()
	for _, s := range c.members {
		until(t, "the first members are compared", func() error {
			if _, err := os.Stat(filepath.Join(s.Dir, "member", "uncompared")); err == nil {
				return fmt.Errorf("not yet\n%s", s.Log.Tail())
			}
			return nil
		})
	}
}

// TestRestoredFromDifferentData (9630, 9096). etcd alone does not notice.
func TestRestoredFromDifferentData(t *testing.T) {
	t.Parallel()
	old := oldEtcd(t, "3.5")
	one, other := backupWith(t, old, "1"), backupWith(t, old, "2")
	for name, test := range map[string]struct{ programs, backups []string }{
		"etcd is empty":       {[]string{"etch", "etcd"}, []string{one, ""}},
		"etcd 3.5 is empty":   {[]string{"etch", old}, []string{one, ""}},
		"etch is empty":       {[]string{"etch", "etcd"}, []string{"", one}},
		"the same revision":   {[]string{"etch", "etch"}, []string{one, other}},
		"one that comes late": {[]string{"etch", "etch", "etcd"}, []string{one, one, other}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := restoredCluster(t, test.programs, test.backups...)
			if len(c.members) == 3 {
				// The others have taken writes and were restarted before they meet it.
				for range 2 {
					c.members[0].Launch(t)
					c.members[1].Start(t)
					c.ready(t, 0)
					until(t, "a put", func() error { _, err := newClient(t, c.members[0]).Put(timeout(), "b", "1"); return err })
					c.members[0].Stop(t, syscall.SIGKILL)
					c.members[1].Stop(t, syscall.SIGKILL)
				}
			}
			c.start(t)
			c.awaitCorruptAlarm(t)
		})
	}
}

func (c *cluster) awaitCorruptAlarm(t testing.TB) {
	t.Helper()
	client := c.client(t)
	until(t, "an alarm", func() error {
		r, err := client.AlarmList(timeout())
		if err == nil && (len(r.Alarms) != 1 || r.Alarms[0].Alarm != pb.AlarmType_CORRUPT) {
			err = fmt.Errorf("%v\n%s", r.Alarms, c.members[0].Log.Tail())
		}
		return err
	})
}

// TestRestoredMemberWithTheSameRevision: a client creates a key that only the restored member already has, so that all
// members reach the same revision.
func TestRestoredMemberWithTheSameRevision(t *testing.T) {
	t.Parallel()
	backup := backupWith(t, "etch", "restored")
	for _, program := range []string{"etch", "etcd"} {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			c := restoredCluster(t, []string{"etch", "etch", program}, "", "", backup)
			c.members[0].Launch(t)
			c.members[1].Start(t)
			client := newClient(t, c.members[1])
			retried(t, "creating the key", func() (*clientv3.TxnResponse, error) {
				isAbsent := clientv3.Compare(clientv3.CreateRevision("a"), "=", 0)
				return client.Txn(timeout()).If(isAbsent).Then(clientv3.OpPut("a", "default")).Commit()
			})
			c.members[2].Launch(t)
			c.awaitCorruptAlarm(t)
		})
	}
}

// TestDamageBeforeTheFirstComparison: members that all began empty do not take later damage for a failed restore,
// which would stop all writes. The third member starts after the damage, so it cannot have compared earlier.
func TestDamageBeforeTheFirstComparison(t *testing.T) {
	t.Parallel()
	c := newCluster(t, []string{"etch", "etch", "etch"})
	damaged := c.members[1]
	c.members[0].Launch(t)
	damaged.Start(t)
	ok[*clientv3.PutResponse](t)(newClient(t, damaged).Put(t.Context(), "account", "honest"))
	damaged.Stop(t, syscall.SIGTERM)
	falsify(t, damaged, "honest", "forged")
	c.members[2].Start(t)
	damaged.Launch(t)
	c.compared(t)
	c.finds(t, 1, "(keys)", true)
	client := newClient(t, c.members[0])
	retried(t, "a put", func() (*clientv3.PutResponse, error) { return client.Put(timeout(), "a", "1") })
}

// TestRestoredFromTheSameData: no alarm under writes and compactions, with a member that is behind; and no second
// comparison after a restart.
func TestRestoredFromTheSameData(t *testing.T) {
	t.Parallel()
	backup := backupWith(t, oldEtcd(t, "3.5"), "1", "2", "3")
	for _, programs := range plusNightly([][]string{{"etch", oldEtcd(t, "3.5"), oldEtcd(t, "3.6")}}, []string{"etch", "etcd", "etch"}) {
		t.Run(fmt.Sprint(programs), func(t *testing.T) {
			t.Parallel()
			c := restoredCluster(t, programs, backup, backup, backup)
			first := c.members[0]
			first.Launch(t)
			c.members[1].Start(t)
			c.ready(t, 0)
			client := c.clientExcept(t, 2)
			for i := 0; !strings.Contains(first.Log.String(), "they are equal") || i < 200; i++ {
				if i == 100 {
					c.members[2].Launch(t)
				}
				until(t, "a put", func() error {
					r, err := client.Put(timeout(), fmt.Sprint("k", i%7), "v")
					if err == nil && i%20 == 0 && i < 200 {
						_, err = client.Compact(timeout(), r.Header.Revision-1)
					}
					return err
				})
				if i > 20_000 {
					t.Fatalf("no comparison\n%s", first.Log.Tail())
				}
			}
			c.ready(t, 2)
			c.compared(t)
			if r := ok[*clientv3.AlarmResponse](t)(client.AlarmList(timeout())); len(r.Alarms) > 0 {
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
	c := runCluster(t, []string{"etch", "etch"})
	lost, s := fmt.Sprintf("%x", c.id(t, 1)), c.members[0]
	c.members[1].Stop(t, syscall.SIGKILL)
	s.Own = append(s.Own, "--force-new-cluster")
	s.Restart(t, syscall.SIGKILL)
	s.says(t, `"info"`, "forcing restart member", "wal-commit-index")
	s.says(t, `"warn"`, "removes all other members", lost)
}

// damaging forwards connections to an address, and changes runs of z in the answers.
func damaging(t testing.TB, address string) string {
	damage := func(piece []byte) []byte { return bytes.ReplaceAll(piece, []byte("zzzzzzzz"), []byte("zzzzzzzy")) }
	return startRelay(t, anyPort, func(relayClient) relayRoute { return relayRoute{target: address, answers: damage} }).addr
}

func TestDamagedBackupFailsItsChecks(t *testing.T) {
	t.Parallel()
	s, dir, tool := startServer(t, "etch"), t.TempDir(), asEtcdutl(t)
	ok[*clientv3.PutResponse](t)(newClient(t, s).Put(timeout(), "a", strings.Repeat("z", 1000)))
	out := utl(asEtcdctl(t), dir, "snapshot", "save", "bad.db", "--endpoints="+damaging(t, s.own()))
	if left, _ := os.ReadDir(dir); len(left) > 0 || !strings.Contains(out, "checksum does not match") {
		t.Errorf("%v\n%s", left, out)
	}

	path := filepath.Join(dir, "s.db")
	good := saveSnapshot(t, s, path)
	s.Stop(t, syscall.SIGTERM)
	copied := ok[[]byte](t)(os.ReadFile(filepath.Join(s.Dir, "member", "snap", "db")))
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
		fine(t, os.WriteFile(path, test.data, 0o600))
		for words, passes := range map[string]bool{"snapshot status": test.status, "verify": test.verify, "verify --skip-hash-check": test.plain} {
			if out := utl(tool, dir, append(strings.Fields(words), path)...); strings.HasSuffix(out, "exit status 0") != passes {
				t.Errorf("%s, %s:\n%s", name, words, out)
			}
		}
	}
}
