package cluster

// Members are exchanged one by one, etcd for etch and back, while clients go on.

import (
	"errors"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// everywhere has each member run a program, one by one.
func everywhere(program string) []harness.Move {
	return []harness.Move{{Member: 0, Program: program}, {Member: 1, Program: program}, {Member: 2, Program: program}}
}

// onlyOneLeft goes to etch, with a step back: one member of an old etcd keeps the cluster's version down, and as long as it
// is there the others may return to it.
func onlyOneLeft(old string) []harness.Move {
	return []harness.Move{{Member: 0, Program: "etch"}, {Member: 1, Program: "etch"}, {Member: 1, Program: old}, {Member: 1, Program: "etch"}, {Member: 2, Program: "etch"}}
}

// fromEachRelease runs a test with a cluster of each release of etcd, under traffic. They wait more than they work, so all
// run at once. Only the release `always` runs for every change; the others are nightly.
func fromEachRelease(t *testing.T, always string, pinned bool, test func(t *testing.T, c *harness.Cluster, l *harness.Traffic, old string)) {
	for _, release := range []string{"3.5", "3.6", "3.7"} {
		if release != always && !harness.IncludesNightly() {
			continue
		}
		t.Run("from "+release, func(t *testing.T) {
			t.Parallel()
			old := "etcd"
			if release != "3.7" {
				old = harness.OldEtcd(t, release)
			}
			c := harness.RunCluster(t, []string{old, old, old})
			l := c.StartTraffic(t, pinned)
			test(t, c, l, old)
			l.End(t, c)
		})
	}
}

// lower prepares all members for an older release.
func lower(c *harness.Cluster, t testing.TB, release string) {
	t.Helper()
	client := c.Client(t)
	defer client.Close()
	harness.Until(t, "a downgrade begins", func() error {
		_, err := client.Downgrade(harness.Timeout(), clientv3.DowngradeEnable, release)
		return err
	})
	for i := range c.Members {
		harness.Until(t, "a member is ready for the older release", func() error {
			if page := c.SideOf(t, i).Page("/version"); !strings.Contains(page, `"storage":"`+release+`.0"`) {
				return errors.New(page)
			}
			return nil
		})
	}
}

func TestRollingInPlace(t *testing.T) {
	t.Parallel()
	fromEachRelease(t, "3.6", true, func(t *testing.T, c *harness.Cluster, l *harness.Traffic, old string) {
		exchange := func(m harness.Move) { c.Exchange(t, m.Member, m.Program) }
		if old == "etcd-3.5" {
			l.Make(t, onlyOneLeft(old), exchange)
			return
		}
		l.Make(t, everywhere("etch"), exchange)
		if old == "etcd-3.6" {
			lower(c, t, "3.6")
		}
		l.Make(t, everywhere(old), exchange)
	})
}

func TestRollingByRemoval(t *testing.T) {
	t.Parallel()
	fromEachRelease(t, "3.7", false, func(t *testing.T, c *harness.Cluster, l *harness.Traffic, old string) {
		learner := false
		exchange := func(m harness.Move) {
			// A removed etcd stops in the middle of its calls, with all kinds of errors. A removed etch keeps its clients.
			if c.Members[m.Member].Program != "etch" {
				for _, client := range l.Clients {
					client.SetEndpoints(c.Endpoints(m.Member)...)
				}
			}
			c.AllCaughtUp(t)
			c.Remove(t, m.Member)
			c.AllCaughtUp(t, m.Member)
			l.Follow(t)
			learner = !learner
			c.Join(t, m.Member, m.Program, learner)
			l.Follow(t)
		}
		if old != "etcd" {
			l.Make(t, onlyOneLeft(old), exchange)
			return
		}
		l.Make(t, everywhere("etch"), exchange)
		l.Make(t, everywhere(old), exchange)
	})
}
