package cluster

// Clusters of etch and older etcds.

import (
	"errors"
	"fmt"
	"strings"
	"syscall"
	"testing"

	"etch.test/interop/harness"
)

// TestOldMembers: whichever kind leads, a member of the other kind gets the store from it, and all have the same keys,
// members and cluster version.
func TestOldMembers(t *testing.T) {
	t.Parallel()
	for _, version := range harness.PlusNightly([]string{"3.5"}, "3.6") {
		old := harness.OldEtcd(t, version)
		for leader, behind := range []int{1, 0} {
			programs := []string{"etch", old, old}
			t.Run(fmt.Sprint(programs[leader], " leads ", programs[behind]), func(t *testing.T) {
				c := harness.NewCluster(t, programs, "--snapshot-count=100")
				for _, s := range c.Members {
					flag := "--snapshot-catchup-entries=10"
					if s.Program == "etcd-3.5" {
						flag = "--experimental-snapshot-catchup-entries=10"
					}
					s.Own = append(s.Own, flag)
				}
				c.Start(t)
				c.Lead(t, leader)
				client := c.ClientExcept(t, behind)
				c.Members[behind].Stop(t, syscall.SIGKILL)
				for i := range 400 {
					harness.Until(t, "a put", func() error {
						_, err := client.Put(harness.Timeout(), fmt.Sprint("k", i%50), fmt.Sprint(i))
						return err
					})
				}
				c.Members[behind].Start(t)
				c.CaughtUp(t, behind)
				gotSnapshot(c, t, behind)
				c.Agree(t)
				for i := range c.Members {
					harness.Until(t, "all know the same members", func() error {
						if a, b := c.MemberList(t, 0), c.MemberList(t, i); a != b {
							return fmt.Errorf("member 0 lists\n%smember %d lists\n%s", a, i, b)
						}
						return nil
					})
					harness.Until(t, "all know the cluster version", func() error {
						page := c.SideOf(t, i).Page("/version")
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
