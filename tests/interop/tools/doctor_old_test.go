package tools

// etchutl doctor on what etcd 3.4 leaves, and on clusters of old releases.

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// TestDoctorOldest: nothing is wrong with what etcd 3.4 leaves, however it ended, and the next release and etch start on it
// with the same data.
func TestDoctorOldest(t *testing.T) {
	t.Parallel()
	for _, sig := range harness.PlusNightly([]syscall.Signal{syscall.SIGKILL}, syscall.SIGTERM) {
		for _, args := range [][]string{nil, harness.ManySnapshots} {
			t.Run(fmt.Sprint(sig, args), func(t *testing.T) {
				t.Parallel()
				s := harness.StartServer(t, harness.OldEtcd(t, "3.4"), args...)
				harness.WriteSome(t, harness.Connect(t, s), 1)
				harness.WriteSome(t, harness.Connect(t, s), 2)
				p := end(t, s, sig)
				if d, exit := harness.Doctor(t, p.Dir); exit != 0 || len(d.Findings) > 0 {
					t.Errorf("exit code %d, %+v", exit, d)
				}
				// etcd 3.4 announces progress before the events that it has to send.
				judge := p.copied(t, harness.OldEtcd(t, "3.5"))
				judge.Start(t)
				p.was.History = harness.TakeRecord(t, harness.Connect(t, judge.Server)).History
				judge.Stop(t, syscall.SIGTERM)
				p.copied(t, "etch").serves(t, "etch")
				p.serves(t, harness.OldEtcd(t, "3.5"))
			})
		}
	}
}

// TestDoctorOldestLearner: a learner of etcd 3.4 stays one.
func TestDoctorOldestLearner(t *testing.T) {
	t.Parallel()
	old := harness.OldEtcd(t, "3.4")
	c := harness.RunCluster(t, []string{old})
	c.Place(t, old)
	c.Enter(t, 1, old, true)
	p := comeToRest(c, t)
	for _, s := range c.Members {
		(&patient{Server: s}).found(t, "3.5", "learner", "warning")
		(&patient{Server: s}).found(t, "etch", "learner", "warning")
	}
	copies := p.copies(t)
	p.serves(t, harness.OldEtcd(t, "3.5"))
	p.goBack(t, copies)
	p.serves(t, "etch")
}

// TestDoctorLostPromotions: up to 3.5.19 a promotion is not in the database. etcd 3.6 then counts too many learners; etch
// goes by the log.
func TestDoctorLostPromotions(t *testing.T) {
	harness.SkipUnlessNightly(t, "it needs a build of etcd 3.5.19")
	t.Parallel()
	old := harness.OldEtcd(t, "3.5.19")
	c := harness.RunCluster(t, []string{old}, "--strict-reconfig-check=false")
	for i := 1; i < 3; i++ {
		c.Place(t, old)
		c.Join(t, i, old, true)
	}
	p := comeToRest(c, t)
	copies := p.copies(t)
	next := harness.OldEtcd(t, "3.6")
	one := c.Members[0]
	one.Program = next
	one.Launch(t)
	one.AwaitExit(t)
	if why := "too many learner members in cluster"; !strings.Contains(one.Log.String(), why) {
		t.Errorf("etcd 3.6 does not say %q:\n%s", why, one.Log.Tail())
	}
	for _, s := range c.Members {
		p := &patient{Server: s}
		p.found(t, "3.6", "lost-promotion", "error")
		p.repair(t, "3.6", "lost-promotion")
	}
	p.serves(t, next)
	p.goBack(t, copies)
	p.serves(t, "etch")
}

// patients are the directories of a cluster that was stopped, with what each member said before.
type patients struct {
	*harness.Cluster
	said []string
}

// memberSays is what a member has. A learner tells no more than its keys.
func memberSays(c *harness.Cluster, t testing.TB, i int) string {
	t.Helper()
	s := c.Members[i]
	client := harness.NewClient(t, s)
	defer client.Close()
	status := harness.OK[*clientv3.StatusResponse](t)(client.Status(harness.Timeout(), s.OwnEndpoint()))
	out := fmt.Sprintln("learner:", status.IsLearner)
	for _, kv := range harness.OK[*clientv3.GetResponse](t)(client.Get(harness.Timeout(), "", clientv3.WithPrefix(), clientv3.WithSerializable())).Kvs {
		out += fmt.Sprintf("%s=%s at %d\n", kv.Key, kv.Value, kv.ModRevision)
	}
	if !status.IsLearner {
		hash := harness.OK[*clientv3.HashKVResponse](t)(client.HashKV(harness.Timeout(), s.OwnEndpoint(), 0)).Hash
		out += fmt.Sprintln("hash:", hash) + c.MemberList(t, i)
	}
	return out
}

// comeToRest writes a little, stops all members in order and remembers what they had.
func comeToRest(c *harness.Cluster, t testing.TB) *patients {
	t.Helper()
	client := harness.NewClient(t, c.Members[0])
	var last int64
	for i := range 20 {
		last = harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), fmt.Sprint("k", i%7), fmt.Sprint(i))).Header.Revision
	}
	p := &patients{Cluster: c}
	for i, s := range c.Members {
		harness.Until(t, "all have all keys", func() error {
			status, err := client.Status(harness.Timeout(), s.OwnEndpoint())
			if err == nil && status.Header.Revision != last {
				err = fmt.Errorf("member %d has revision %d of %d", i, status.Header.Revision, last)
			}
			return err
		})
		p.said = append(p.said, memberSays(c, t, i))
	}
	for _, s := range c.Members {
		s.Stop(t, syscall.SIGTERM)
	}
	return p
}

// copies are the directories as they are.
func (p *patients) copies(t testing.TB) (copies []string) {
	t.Helper()
	for _, s := range p.Members {
		to := filepath.Join(t.TempDir(), "data")
		harness.Fine(t, os.CopyFS(to, os.DirFS(s.Dir)))
		copies = append(copies, to)
	}
	return copies
}

// goBack puts the copies in the place of the directories.
func (p *patients) goBack(t testing.TB, copies []string) {
	t.Helper()
	for i, s := range p.Members {
		harness.Fine(t, os.RemoveAll(s.Dir))
		harness.Fine(t, os.Rename(copies[i], s.Dir))
	}
}

// serves starts a program on all directories, which must have the same data and members.
func (p *patients) serves(t testing.TB, program string) {
	t.Helper()
	for _, s := range p.Members {
		s.Program = program
	}
	p.Start(t)
	for i := range p.Members {
		harness.Until(t, "all is as it was", func() error {
			if now := memberSays(p.Cluster, t, i); now != p.said[i] {
				return fmt.Errorf("%s has\n%s, before\n%s", program, now, p.said[i])
			}
			return nil
		})
	}
	for _, s := range p.Members {
		s.Stop(t, syscall.SIGTERM)
	}
}

// TestUsersOfTheOldest: doctor warns that clients must log in, and a member that replays the log has the passwords.
func TestUsersOfTheOldest(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, harness.OldEtcd(t, "3.4"), "--bcrypt-cost=4")
	harness.Connect(t, s).EnableAuth(t)
	s.Stop(t, syscall.SIGTERM)
	(&patient{Server: s}).found(t, "etch", "login-required", "warning")
	harness.Fine(t, os.Remove(harness.DatabaseOf(s)))
	s.Program = "etch"
	s.Start(t)
	harness.Connect(t, s).Login(t, "root", "root")
}
