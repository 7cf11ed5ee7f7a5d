package interop

// etchutl doctor on what etcd 3.4 leaves, and on clusters of old releases.

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// TestDoctorOldest: nothing is wrong with what etcd 3.4 leaves, however it ended, and the next release and etch start on it
// with the same data.
func TestDoctorOldest(t *testing.T) {
	t.Parallel()
	for _, sig := range plusNightly([]syscall.Signal{syscall.SIGKILL}, syscall.SIGTERM) {
		for _, args := range [][]string{nil, manySnapshots} {
			t.Run(fmt.Sprint(sig, args), func(t *testing.T) {
				t.Parallel()
				s := startServer(t, oldEtcd(t, "3.4"), args...)
				writeSome(t, connect(t, s), 1)
				writeSome(t, connect(t, s), 2)
				p := end(t, s, sig)
				if d, exit := doctor(t, p.Dir); exit != 0 || len(d.Findings) > 0 {
					t.Errorf("exit code %d, %+v", exit, d)
				}
				// etcd 3.4 announces progress before the events that it has to send.
				judge := p.copied(t, oldEtcd(t, "3.5"))
				judge.Start(t)
				p.was.history = takeRecord(t, connect(t, judge.Server)).history
				judge.Stop(t, syscall.SIGTERM)
				p.copied(t, "etch").serves(t, "etch")
				p.serves(t, oldEtcd(t, "3.5"))
			})
		}
	}
}

// TestDoctorOldestLearner: a learner of etcd 3.4 stays one.
func TestDoctorOldestLearner(t *testing.T) {
	t.Parallel()
	old := oldEtcd(t, "3.4")
	c := runCluster(t, []string{old})
	c.place(t, old)
	c.enter(t, 1, old, true)
	p := c.rest(t)
	for _, s := range c.members {
		(&patient{Server: s}).found(t, "3.5", "learner", "warning")
		(&patient{Server: s}).found(t, "etch", "learner", "warning")
	}
	copies := p.copies(t)
	p.serves(t, oldEtcd(t, "3.5"))
	p.goBack(t, copies)
	p.serves(t, "etch")
}

// TestDoctorLostPromotions: up to 3.5.19 a promotion is not in the database. etcd 3.6 then counts too many learners; etch
// goes by the log.
func TestDoctorLostPromotions(t *testing.T) {
	skipUnlessNightly(t, "it needs a build of etcd 3.5.19")
	t.Parallel()
	old := oldEtcd(t, "3.5.19")
	c := runCluster(t, []string{old}, "--strict-reconfig-check=false")
	for i := 1; i < 3; i++ {
		c.place(t, old)
		c.join(t, i, old, true)
	}
	p := c.rest(t)
	copies := p.copies(t)
	next := oldEtcd(t, "3.6")
	one := c.members[0]
	one.Program = next
	one.Launch(t)
	one.AwaitExit(t)
	if why := "too many learner members in cluster"; !strings.Contains(one.Log.String(), why) {
		t.Errorf("etcd 3.6 does not say %q:\n%s", why, one.Log.Tail())
	}
	for _, s := range c.members {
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
	*cluster
	said []string
}

// says is what a member has. A learner tells no more than its keys.
func (c *cluster) says(t testing.TB, i int) string {
	t.Helper()
	s := c.members[i]
	client := newClient(t, s)
	defer client.Close()
	status := ok[*clientv3.StatusResponse](t)(client.Status(timeout(), s.own()))
	out := fmt.Sprintln("learner:", status.IsLearner)
	for _, kv := range ok[*clientv3.GetResponse](t)(client.Get(timeout(), "", clientv3.WithPrefix(), clientv3.WithSerializable())).Kvs {
		out += fmt.Sprintf("%s=%s at %d\n", kv.Key, kv.Value, kv.ModRevision)
	}
	if !status.IsLearner {
		hash := ok[*clientv3.HashKVResponse](t)(client.HashKV(timeout(), s.own(), 0)).Hash
		out += fmt.Sprintln("hash:", hash) + c.memberList(t, i)
	}
	return out
}

// rest writes a little, stops all members in order and remembers what they had.
func (c *cluster) rest(t testing.TB) *patients {
	t.Helper()
	client := newClient(t, c.members[0])
	var last int64
	for i := range 20 {
		last = ok[*clientv3.PutResponse](t)(client.Put(timeout(), fmt.Sprint("k", i%7), fmt.Sprint(i))).Header.Revision
	}
	p := &patients{cluster: c}
	for i, s := range c.members {
		until(t, "all have all keys", func() error {
			status, err := client.Status(timeout(), s.own())
			if err == nil && status.Header.Revision != last {
				err = fmt.Errorf("member %d has revision %d of %d", i, status.Header.Revision, last)
			}
			return err
		})
		p.said = append(p.said, c.says(t, i))
	}
	for _, s := range c.members {
		s.Stop(t, syscall.SIGTERM)
	}
	return p
}

// copies are the directories as they are.
func (p *patients) copies(t testing.TB) (copies []string) {
	t.Helper()
	for _, s := range p.members {
		to := filepath.Join(t.TempDir(), "data")
		fine(t, os.CopyFS(to, os.DirFS(s.Dir)))
		copies = append(copies, to)
	}
	return copies
}

// goBack puts the copies in the place of the directories.
func (p *patients) goBack(t testing.TB, copies []string) {
	t.Helper()
	for i, s := range p.members {
		fine(t, os.RemoveAll(s.Dir))
		fine(t, os.Rename(copies[i], s.Dir))
	}
}

// serves starts a program on all directories, which must have the same data and members.
func (p *patients) serves(t testing.TB, program string) {
	t.Helper()
	for _, s := range p.members {
		s.Program = program
	}
	p.start(t)
	for i := range p.members {
		until(t, "all is as it was", func() error {
			if now := p.says(t, i); now != p.said[i] {
				return fmt.Errorf("%s has\n%s, before\n%s", program, now, p.said[i])
			}
			return nil
		})
	}
	for _, s := range p.members {
		s.Stop(t, syscall.SIGTERM)
	}
}

// TestUsersOfTheOldest: doctor warns that clients must log in, and a member that replays the log has the passwords.
func TestUsersOfTheOldest(t *testing.T) {
	t.Parallel()
	s := startServer(t, oldEtcd(t, "3.4"), "--bcrypt-cost=4")
	connect(t, s).enableAuth(t)
	s.Stop(t, syscall.SIGTERM)
	(&patient{Server: s}).found(t, "etch", "login-required", "warning")
	fine(t, os.Remove(databaseOf(s)))
	s.Program = "etch"
	s.Start(t)
	connect(t, s).login(t, "root", "root")
}
