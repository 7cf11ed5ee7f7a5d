package cluster

// Starts and recoveries that would split a cluster or hide its data, each beside its nearest legitimate case.

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

const separateClusters = "would serve as separate clusters"

func hasKey(t testing.TB, s *harness.Server, key string) {
	t.Helper()
	harness.Until(t, "reading "+key, func() error {
		r, err := harness.NewClient(t, s).Get(harness.Timeout(), key)
		if err == nil && r.Count != 1 {
			t.Fatalf("%s is missing\n%s", key, s.Log.Tail())
		}
		return err
	})
}

func putKey(t testing.TB, s *harness.Server, key string) {
	t.Helper()
	client := harness.NewClient(t, s)
	harness.Until(t, "writing "+key, func() error {
		_, err := client.Put(harness.Timeout(), key, "1")
		return err
	})
}

// TestRestoredWithoutClusterFlags: each member is a cluster of its own then, and all have the same IDs (kubeadm 2641).
func TestRestoredWithoutClusterFlags(t *testing.T) {
	// Not parallel: the other member has only a few seconds to answer.
	backup, c := harness.BackupWith(t, "etch", "1"), harness.NewCluster(t, []string{"etch", "etch"})
	first, second := c.Members[0], c.Members[1]
	harness.RestoreTo(t, backup, first.Dir)
	harness.RestoreTo(t, backup, second.Dir)
	settings := filepath.Join(t.TempDir(), "settings")
	harness.Fine(t, os.WriteFile(settings, []byte(strings.Join(first.Own, "\n")), 0o600))
	if d, _ := harness.Doctor(t, first.Dir, "--config-file", settings); d.SeverityOf("separate-cluster") != "warning" {
		t.Errorf("doctor: %+v", d)
	}

	first.Launch(t)
	second.Launch(t)
	if first.AwaitReady() == nil && second.AwaitReady() == nil {
		t.Fatalf("both serve after starting together\n%s\n%s", first.Log.Tail(), second.Log.Tail())
	}
	first.Stop(t, syscall.SIGKILL)
	second.Stop(t, syscall.SIGKILL)

	first.Start(t)
	first.Says(t, `"warn"`, "differ from the flags", "localhost:2380", c.Initial(1))
	harness.EndsWith(t, second, separateClusters)

	// A member that is restored with the right flags is refused too.
	harness.Fine(t, os.RemoveAll(second.Dir))
	harness.RestoreTo(t, backup, second.Dir, "--name="+c.Name(1), "--initial-cluster="+c.List(0, 1), "--initial-advertise-peer-urls="+c.Peers[1])
	harness.EndsWith(t, second, "already runs as the only member")

	// So is a founder, which can then be added.
	harness.Fine(t, os.RemoveAll(second.Dir))
	refusesToFound(t, second, separateClusters)
	harness.OK[*clientv3.MemberUpdateResponse](t)(harness.NewClient(t, first).MemberUpdate(harness.Timeout(), c.ID(t, 0), []string{c.Peers[0]}))
	c.Enter(t, 1, "etch", true)
	first.Restart(t, syscall.SIGTERM)
	hasKey(t, first, "a")
}

// TestSoleVoterBesideItsCluster: a member of a working cluster has lost its data, and comes back as a cluster of one.
func TestSoleVoterBesideItsCluster(t *testing.T) {
	t.Parallel()
	const secondCluster = "would serve as a second cluster"
	c := harness.NewCluster(t, []string{"etch", "etcd", "etch"})
	all := configureFirst(c, 0, 1, 2)
	c.Configure(1, "new", all)
	c.Configure(2, "new", all)
	c.Start(t)
	s, backup := c.Members[0], filepath.Join(t.TempDir(), "s.db")
	putKey(t, s, "a")
	c.AllCaughtUp(t)
	harness.SaveSnapshot(t, s, backup)
	restore := func(flags ...string) {
		s.Stop(t, syscall.SIGKILL)
		harness.Fine(t, os.RemoveAll(s.Dir))
		harness.RestoreTo(t, backup, s.Dir, flags...)
	}
	alone := []string{"--name=" + c.Name(0), "--initial-cluster=" + c.Initial(0), "--initial-advertise-peer-urls=" + c.Peers[0]}
	listsAll := slices.Clip(s.Own)
	configureFirst(c, 0)
	listsItself := slices.Clip(s.Own)
	// The calls of the other members must arrive while the member listens, also on a busy machine.
	const listens = "--election-timeout=3000"
	refuses := func(flags ...string) {
		t.Helper()
		s.Own = flags
		harness.EndsWith(t, s, secondCluster)
	}

	restore(alone...)
	refuses(listsAll...)
	refuses(append(listsAll, "--force-new-cluster")...)
	restore()
	refuses(append(listsItself, listens)...)

	// A practice copy runs at another peer URL.
	practice := harness.NewMember(t, "etch", "practice")
	harness.RestoreTo(t, backup, practice.Dir)
	practice.Start(t)
	hasKey(t, practice, "a")

	harness.Fine(t, os.RemoveAll(s.Dir))
	refuses(append(listsItself, listens, "--initial-cluster-token=another")...)
	if _, err := os.Stat(filepath.Join(s.Dir, "member")); err == nil {
		t.Error("a refused start has left a directory")
	}

	// Kubespray and RKE2 restore a cluster of one on purpose, and RKE2 forces it too.
	for _, flags := range [][]string{listsItself, append(listsItself, "--force-new-cluster")} {
		restore(alone...)
		s.Own = flags
		s.Start(t)
		hasKey(t, s, "a")
	}

	// The old list is no obstacle once the cluster has lost its quorum.
	c.Members[1].Stop(t, syscall.SIGKILL)
	restore(alone...)
	s.Own = listsAll
	s.Start(t)
	hasKey(t, s, "a")
}

// TestRestoredOneAfterTheOther: the first restored member starts while the old cluster still has a leader.
func TestRestoredOneAfterTheOther(t *testing.T) {
	t.Parallel()
	c, backup := harness.RunCluster(t, []string{"etch", "etch", "etch"}), filepath.Join(t.TempDir(), "s.db")
	putKey(t, c.Members[0], "a")
	harness.SaveSnapshot(t, c.Members[0], backup)
	for i, s := range c.Members {
		s.Stop(t, syscall.SIGKILL)
		harness.Fine(t, os.RemoveAll(s.Dir))
		harness.RestoreTo(t, backup, s.Dir, "--name="+c.Name(i), "--initial-cluster="+c.List(0, 1, 2), "--initial-advertise-peer-urls="+c.Peers[i])
		s.Launch(t)
		harness.Until(t, "the restored member runs", func() error { return c.PeerPage(i, "/etch/status", new(any)) })
	}
	for i, s := range c.Members {
		c.Ready(t, i)
		hasKey(t, s, "a")
	}
}

// TestOldListAfterShrinking: the machine of a former member runs an unrelated cluster, and is still in the list.
func TestOldListAfterShrinking(t *testing.T) {
	t.Parallel()
	for _, way := range []string{"remove", "force"} {
		t.Run(way, func(t *testing.T) {
			t.Parallel()
			c := harness.RunCluster(t, []string{"etch", "etch"})
			s, freed := c.Members[0], c.Members[1]
			plain := slices.Clip(s.Own)
			putKey(t, s, "a")
			if way == "remove" {
				c.Remove(t, 1)
			} else {
				s.Own = append(plain, "--force-new-cluster")
			}
			s.Stop(t, syscall.SIGTERM)
			freed.Stop(t, syscall.SIGKILL)
			harness.Fine(t, os.RemoveAll(freed.Dir))
			c.Configure(1, "new", []string{c.Initial(1)})
			freed.Start(t)
			s.Start(t)
			s.Own = plain
			s.Restart(t, syscall.SIGKILL)
			hasKey(t, s, "a")
		})
	}
}

// TestRepeatedForce: the flag stays in the settings while the cluster grows again.
func TestRepeatedForce(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch"}, "--strict-reconfig-check=false")
	s, plain := c.Members[0], slices.Clip(c.Members[0].Own)
	forced := append(plain, "--force-new-cluster")
	restartsWith := func(flags []string, members int) {
		t.Helper()
		s.Own = flags
		s.Restart(t, syscall.SIGTERM)
		if got := harness.Names(t, s); len(got) != members {
			t.Fatalf("wanted %d members: %v\n%s", members, got, s.Log.Tail())
		}
	}
	restartsWith(forced, 1)

	// With two voters the flag is obeyed, unless the other voter answers.
	c.Join(t, c.Place(t, "etch"), "etch", true)
	restartsWith(forced, 2)
	putKey(t, c.Members[1], "a")
	c.Members[1].Stop(t, syscall.SIGKILL)
	restartsWith(forced, 1)
	hasKey(t, s, "a")

	// Two other voters may have newer writes.
	c.Join(t, 1, "etch", true)
	c.Join(t, c.Place(t, "etch"), "etch", true)
	c.AllCaughtUp(t)
	for _, member := range c.Members {
		member.Stop(t, syscall.SIGKILL)
	}
	copied := harness.NewMember(t, "etch", "copy", "--force-new-cluster")
	harness.Fine(t, os.CopyFS(copied.Dir, os.DirFS(s.Dir)))
	copied.Start(t)
	hasKey(t, copied, "a")
	s.Launch(t)
	s.Says(t, `"warn"`, "--force-new-cluster is ignored")
	harness.ClusterPrints(t, c, 1, "has ignored --force-new-cluster", "status", "--peer-url="+c.Peers[0])
	c.Members[1].Start(t)
	c.Ready(t, 0)
	var status struct{ Reason string }
	if harness.Fine(t, c.PeerPage(0, "/etch/status", &status)); status.Reason != "" {
		t.Errorf("with a quorum: %s", status.Reason)
	}

	// A start without the flag makes it count again.
	restartsWith(plain, 3)
	c.Members[1].Stop(t, syscall.SIGKILL)
	restartsWith(forced, 1)
}

// TestForceOnARemovedMember: the member was stopped before its removal, so only the other member knows of that.
func TestForceOnARemovedMember(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"}, "--strict-reconfig-check=false")
	s, id, saved := c.Members[0], c.ID(t, 0), filepath.Join(t.TempDir(), "s.db")
	putKey(t, s, "a")
	s.Stop(t, syscall.SIGTERM)
	client := c.ClientExcept(t, 0)
	harness.Unhealthy(t, "removing the member", func() error {
		_, err := client.MemberRemove(harness.Timeout(), id)
		return err
	})
	c.CaughtUp(t, 1)
	c.CaughtUp(t, 2)
	s.Own = append(s.Own, "--force-new-cluster")
	harness.EndsWith(t, s, fmt.Sprintf("has removed member %x", id))

	// The way on to a separate cluster.
	harness.HasParts(t, "salvage", harness.Utl(harness.AsEtcdutl(t), ".", "salvage", s.Dir, saved), "exit status 0")
	harness.Fine(t, os.RemoveAll(s.Dir))
	harness.RestoreTo(t, saved, s.Dir, "--name="+c.Name(0), "--initial-cluster="+c.Initial(0), "--initial-advertise-peer-urls="+c.Peers[0])
	c.Configure(0, "new", []string{c.Initial(0)})
	s.Start(t)
	hasKey(t, s, "a")
}

// TestRecoveryKeepsAWorkingQuorum: one other voter has no leader, but is a majority together with the recovered member.
func TestRecoveryKeepsAWorkingQuorum(t *testing.T) {
	t.Parallel()
	for _, way := range []string{"--force-new-cluster", "--raise-revision=true", "--raise-revision=false"} {
		t.Run(way, func(t *testing.T) {
			t.Parallel()
			c := harness.RunCluster(t, []string{"etch", "etcd", "etch"})
			s, flags, tool := c.Members[0], c.Members[0].Own, harness.AsEtcdutl(t)
			putKey(t, s, "a")
			if out := harness.Utl(tool, ".", "recover", s.Dir, "--timeout=10ms"); !strings.Contains(out, "in use by another process") {
				t.Errorf("beside its server: %s", out)
			}
			lost := fmt.Sprintf("Removed member %x (%s)\n", c.ID(t, 1), c.Initial(1))
			c.AllCaughtUp(t)
			s.Stop(t, syscall.SIGTERM)
			c.Members[2].Stop(t, syscall.SIGKILL)

			if way == "--force-new-cluster" {
				flags = append(slices.Clip(flags), way)
			} else {
				for _, wrong := range [][]string{{filepath.Dir(s.Dir)}, {s.Dir, "--wal-dir=" + t.TempDir()}} {
					if out := harness.Utl(tool, ".", append([]string{"recover"}, wrong...)...); !strings.HasSuffix(out, "exit status 1") {
						t.Errorf("%v: %s", wrong, out)
					}
				}
				for _, isFirst := range []bool{true, false} {
					if out := harness.Utl(tool, ".", "recover", s.Dir, way); strings.Contains(out, lost) != isFirst || !strings.HasSuffix(out, "exit status 0") {
						t.Fatalf("first time: %v\n%s", isFirst, out)
					}
				}
			}
			s.Own = append(slices.Clip(flags), longTimeouts)
			for range 2 {
				harness.EndsWith(t, s, "are a majority together with this member")
			}

			// A copy at another peer URL starts, and leaves the other members alone.
			copied := harness.NewMember(t, "etch", "copy")
			harness.Fine(t, os.CopyFS(copied.Dir, os.DirFS(s.Dir)))
			if way == "--force-new-cluster" {
				copied.Own = append(copied.Own, way)
			}
			copied.Start(t)
			hasKey(t, copied, "a")
			harness.OK[*clientv3.StatusResponse](t)(harness.NewClient(t, c.Members[1]).Status(harness.Timeout(), c.Members[1].OwnEndpoint()))

			// That start does not use up the check of a start with the member's own settings.
			copied.Stop(t, syscall.SIGTERM)
			s.Own = append(s.Own, "--data-dir="+copied.Dir)
			harness.EndsWith(t, s, "are a majority together with this member")

			c.Members[1].Stop(t, syscall.SIGKILL)
			s.Own = flags
			s.Start(t)
			hasKey(t, s, "a")
			if got := harness.Names(t, s); len(got) != 1 {
				t.Errorf("members: %v", got)
			}
			if _, err := os.Stat(filepath.Join(s.Dir, "member", "removed-peers")); err == nil {
				t.Error("later starts would be checked too")
			}
		})
	}
}

// TestTwoRecoveredSurvivors: each survivor waits for a silent member, and meanwhile answers the other survivor.
func TestTwoRecoveredSurvivors(t *testing.T) {
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"})
	c.AllCaughtUp(t)
	for _, s := range c.Members {
		s.Stop(t, syscall.SIGTERM)
	}
	silent := harness.OK[net.Listener](t)(net.Listen("tcp", strings.TrimPrefix(c.Peers[2], "http://")))
	defer silent.Close()
	survivors := c.Members[:2]
	for _, s := range survivors {
		harness.HasParts(t, "recover", harness.Utl(harness.AsEtcdutl(t), ".", "recover", s.Dir, "--raise-revision=false"), "exit status 0")
	}
	for _, s := range survivors {
		s.Launch(t)
	}
	if survivors[0].AwaitReady() == nil && survivors[1].AwaitReady() == nil {
		t.Errorf("both serve\n%s", c.Tails())
	}
}

// TestRecoveredCopyRestartsBesideTheOriginal: the copy has stored its own peer URL, so it no longer looks like a copy.
func TestRecoveredCopyRestartsBesideTheOriginal(t *testing.T) {
	t.Parallel()
	c, copied := harness.RunCluster(t, []string{"etch", "etch", "etch"}), harness.NewCluster(t, []string{"etch"})
	c.AllCaughtUp(t)
	s := copied.Members[0]
	c.Members[0].Stop(t, syscall.SIGTERM)
	harness.Fine(t, os.CopyFS(s.Dir, os.DirFS(c.Members[0].Dir)))
	harness.HasParts(t, "recover", harness.Utl(harness.AsEtcdutl(t), ".", "recover", s.Dir), "exit status 0")
	copied.Start(t)
	harness.OK[*clientv3.MemberUpdateResponse](t)(copied.Client(t).MemberUpdate(t.Context(), copied.ID(t, 0), copied.Peers))
	s.Stop(t, syscall.SIGTERM)
	s.Start(t)
	putKey(t, s, "a")
}

// TestNoEmptyClusterBesideTheData: Debian's etcd has its data in /var/lib/etcd/default, and etch's service in /var/lib/etcd.
func TestNoEmptyClusterBesideTheData(t *testing.T) {
	t.Parallel()
	right := harness.NewServer(t, "etcd")
	right.Dir = filepath.Join(right.Dir, "default")
	right.Start(t)
	right.Stop(t, syscall.SIGTERM)
	above, below := filepath.Dir(right.Dir), filepath.Join(right.Dir, "nested")
	for _, dir := range []string{above, below} {
		s := harness.NewServer(t, "etch")
		s.Dir = dir
		harness.EndsWith(t, s, "Set --data-dir (ETCD_DATA_DIR) to "+right.Dir)
		s.Own = []string{"--data-dir=" + dir, "--listen-peer-urls=http://127.0.0.1:0", "--listen-client-urls=http://" + s.OwnEndpoint(),
			"--advertise-client-urls=http://" + s.OwnEndpoint()}
		harness.EndsWith(t, s, "has the data of this member")
		if _, err := os.Stat(filepath.Join(dir, "member")); err == nil {
			t.Error("a refused start has left a directory")
		}
	}

	// A restore without the member flags stores the default peer URL. The log may be in another place.
	restored := harness.NewMember(t, "etch", "restored")
	harness.RestoreTo(t, harness.BackupWith(t, "etch", "1"), filepath.Join(restored.Dir, "default.etcd"), "--wal-dir="+filepath.Join(t.TempDir(), "wal"))
	harness.EndsWith(t, restored, "has the data of this member")

	// Debian's package leaves an unused directory with the default peer URL.
	fresh, leftover := harness.NewMember(t, "etch", "fresh"), harness.NewServer(t, "etcd")
	leftover.Dir = filepath.Join(fresh.Dir, "default")
	leftover.Args = []string{"--initial-advertise-peer-urls=http://localhost:2380", "--initial-cluster=default=http://localhost:2380"}
	leftover.Start(t)
	leftover.Stop(t, syscall.SIGTERM)
	fresh.Start(t)
	fresh.Stop(t, syscall.SIGTERM)
	harness.Fine(t, os.RemoveAll(filepath.Join(fresh.Dir, "member")))
	single := harness.NewServer(t, "etch")
	single.Dir, single.Args = fresh.Dir, leftover.Args
	single.Start(t)
	single.Stop(t, syscall.SIGTERM)
	harness.Fine(t, os.RemoveAll(filepath.Join(single.Dir, "member")))
	// A user counts as data too, also while authentication is off.
	leftover.Start(t)
	harness.OK[*clientv3.AuthUserAddResponse](t)(harness.NewClient(t, leftover).UserAdd(t.Context(), "ann", "ann"))
	leftover.Stop(t, syscall.SIGTERM)
	harness.EndsWith(t, single, "has the data of this member")

	// A member with --auto-join waits for `cluster init`, which is refused.
	c := harness.NewCluster(t, []string{"etch"})
	c.Start(t)
	c.Members[0].Stop(t, syscall.SIGTERM)
	c.Members[0].Dir = filepath.Dir(c.Members[0].Dir)
	c.ConfigureAuto(0, "--initial-cluster="+c.List(0))
	c.Launch(t, 0)
	if _, out, code := harness.ClusterCommand(t, "init", "--peer-url="+c.Peers[0]); code == 0 || !strings.Contains(out, "has the data of this member") {
		t.Errorf("cluster init: exit code %d\n%s", code, out)
	}

	// A nested instance has another peer URL.
	nested := harness.NewMember(t, "etch", "nested")
	nested.Own = append(nested.Own, "--data-dir="+below)
	nested.Start(t)
}
