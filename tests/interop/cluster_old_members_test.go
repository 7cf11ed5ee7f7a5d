package interop

// Clusters of etch and older etcds.

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// memberList is what a member says of all members.
func (c *cluster) memberList(t testing.TB, i int) (lines string) {
	t.Helper()
	client := newClient(t, c.members[i])
	defer client.Close()
	r := ok[*clientv3.MemberListResponse](t)(client.MemberList(timeout()))
	slices.SortFunc(r.Members, func(a, b *pb.Member) int { return cmp.Compare(a.ID, b.ID) })
	for _, m := range r.Members {
		lines += fmt.Sprintln(m.ID, m.Name, m.PeerURLs, m.ClientURLs, m.IsLearner)
	}
	return lines
}

// TestOldMembers: whichever kind leads, a member of the other kind gets the store from it, and all have the same keys,
// members and cluster version.
func TestOldMembers(t *testing.T) {
	t.Parallel()
	for _, version := range plusNightly([]string{"3.5"}, "3.6") {
		old := oldEtcd(t, version)
		for leader, behind := range []int{1, 0} {
			programs := []string{"etch", old, old}
			t.Run(fmt.Sprint(programs[leader], " leads ", programs[behind]), func(t *testing.T) {
				c := newCluster(t, programs, "--snapshot-count=100")
				for _, s := range c.members {
					flag := "--snapshot-catchup-entries=10"
					if s.Program == "etcd-3.5" {
						flag = "--experimental-snapshot-catchup-entries=10"
					}
					s.Own = append(s.Own, flag)
				}
				c.start(t)
				c.lead(t, leader)
				client := c.clientExcept(t, behind)
				c.members[behind].Stop(t, syscall.SIGKILL)
				for i := range 400 {
					until(t, "a put", func() error {
						_, err := client.Put(timeout(), fmt.Sprint("k", i%50), fmt.Sprint(i))
						return err
					})
				}
				c.members[behind].Start(t)
				c.caughtUp(t, behind)
				c.gotSnapshot(t, behind)
				c.agree(t)
				for i := range c.members {
					until(t, "all know the same members", func() error {
						if a, b := c.memberList(t, 0), c.memberList(t, i); a != b {
							return fmt.Errorf("member 0 lists\n%smember %d lists\n%s", a, i, b)
						}
						return nil
					})
					until(t, "all know the cluster version", func() error {
						page := c.sideOf(t, i).page("/version")
						if !strings.Contains(page, `"etcdcluster":"`+version+`.0"`) {
							return errors.New(page)
						}
						return nil
					})
				}
			})
		}
	}
}
