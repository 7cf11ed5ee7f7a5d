package interop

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
)

const separateClusters = "would serve as separate clusters"

func hasKey(t testing.TB, s *Server, key string) {
	t.Helper()
	until(t, "reading "+key, func() error {
		r, err := newClient(t, s).Get(timeout(), key)
		if err == nil && r.Count != 1 {
			t.Fatalf("%s is missing\n%s", key, s.Log.Tail())
		}
		return err
	})
}

func putKey(t testing.TB, s *Server, key string) {
	t.Helper()
	client := newClient(t, s)
	until(t, "writing "+key, func() error {
		_, err := client.Put(timeout(), key, "1")
		return err
	})
}

// TestRestoredWithoutClusterFlags: each member is a cluster of its own then, and all have the same IDs (kubeadm 2641).
func TestRestoredWithoutClusterFlags(t *testing.T) {
	// Not parallel: the other member has only a few seconds to answer.
	backup, c := backupWith(t, "etch", "1"), newCluster(t, []string{"etch", "etch"})
	first, second := c.members[0], c.members[1]
	restoreTo(t, backup, first.Dir)
	restoreTo(t, backup, second.Dir)
	settings := filepath.Join(t.TempDir(), "settings")
	fine(t, os.WriteFile(settings, []byte(strings.Join(first.Own, "\n")), 0o600))
	if d, _ := doctor(t, first.Dir, "--config-file", settings); d.severity("separate-cluster") != "warning" {
		t.Errorf("doctor: %+v", d)
	}

	first.Launch(t)
	second.Launch(t)
	if first.awaitReady() == nil && second.awaitReady() == nil {
		t.Fatalf("both serve after starting together\n%s\n%s", first.Log.Tail(), second.Log.Tail())
	}
	first.Stop(t, syscall.SIGKILL)
	second.Stop(t, syscall.SIGKILL)

	first.Start(t)
	first.says(t, `"warn"`, "differ from the flags", "localhost:2380", c.initial(1))
	endsWith(t, second, separateClusters)

	// A member that is restored with the right flags is refused too.
	fine(t, os.RemoveAll(second.Dir))
	restoreTo(t, backup, second.Dir, "--name="+c.name(1), "--initial-cluster="+c.list(0, 1), "--initial-advertise-peer-urls="+c.peers[1])
	endsWith(t, second, "already runs as the only member")

	// So is a founder, which can then be added.
	fine(t, os.RemoveAll(second.Dir))
	refusesToFound(t, second, separateClusters)
	ok[*clientv3.MemberUpdateResponse](t)(newClient(t, first).MemberUpdate(timeout(), c.id(t, 0), []string{c.peers[0]}))
	c.enter(t, 1, "etch", true)
	first.Restart(t, syscall.SIGTERM)
	hasKey(t, first, "a")
}

// TestRestoredBesideItsOldCluster: the others answer for a cluster in which the member has run, so the restore is deliberate.
func TestRestoredBesideItsOldCluster(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etcd"})
	s, backup := c.members[0], filepath.Join(t.TempDir(), "s.db")
	putKey(t, s, "a")
	c.allCaughtUp(t)
	saveSnapshot(t, s, backup)
	s.Stop(t, syscall.SIGKILL)
	fine(t, os.RemoveAll(s.Dir))
	restoreTo(t, backup, s.Dir, "--name="+c.name(0), "--initial-cluster="+c.initial(0), "--initial-advertise-peer-urls="+c.peers[0])
	s.Start(t)
	hasKey(t, s, "a")
}

// TestForgottenForceActsOnce: the flag stays in the settings while the cluster grows again.
func TestForgottenForceActsOnce(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch"}, "--strict-reconfig-check=false")
	s, plain := c.members[0], c.members[0].Own
	forced := append(slices.Clip(plain), "--force-new-cluster")
	s.Own = forced
	s.Restart(t, syscall.SIGTERM)
	c.join(t, c.place(t, "etch"), "etch", true)
	other := c.members[1]
	other.Stop(t, syscall.SIGKILL)
	s.Stop(t, syscall.SIGKILL)

	s.Launch(t)
	s.says(t, `"warn"`, "--force-new-cluster is ignored")
	other.Start(t)
	c.ready(t, 0)
	if got := names(t, s); len(got) != 2 {
		t.Fatalf("members: %v", got)
	}

	s.Own = plain
	s.Restart(t, syscall.SIGTERM)
	other.Stop(t, syscall.SIGKILL)
	s.Own = forced
	s.Restart(t, syscall.SIGKILL)
	if got := names(t, s); len(got) != 1 {
		t.Errorf("members after a second recovery: %v", got)
	}
}

// TestRecoveryKeepsAWorkingQuorum: one other voter has no leader, but is a majority together with the recovered member.
func TestRecoveryKeepsAWorkingQuorum(t *testing.T) {
	t.Parallel()
	for _, way := range []string{"--force-new-cluster", "--raise-revision=true", "--raise-revision=false"} {
		t.Run(way, func(t *testing.T) {
			t.Parallel()
			c := runCluster(t, []string{"etch", "etcd", "etch"})
			s, flags, tool := c.members[0], c.members[0].Own, asEtcdutl(t)
			putKey(t, s, "a")
			if out := utl(tool, ".", "recover", s.Dir, "--timeout=10ms"); !strings.Contains(out, "in use by another process") {
				t.Errorf("beside its server: %s", out)
			}
			lost := fmt.Sprintf("Removed member %x (%s)\n", c.id(t, 1), c.initial(1))
			c.allCaughtUp(t)
			s.Stop(t, syscall.SIGTERM)
			c.members[2].Stop(t, syscall.SIGKILL)

			if way == "--force-new-cluster" {
				flags = append(slices.Clip(flags), way)
			} else {
				for _, wrong := range [][]string{{filepath.Dir(s.Dir)}, {s.Dir, "--wal-dir=" + t.TempDir()}} {
					if out := utl(tool, ".", append([]string{"recover"}, wrong...)...); !strings.HasSuffix(out, "exit status 1") {
						t.Errorf("%v: %s", wrong, out)
					}
				}
				for _, isFirst := range []bool{true, false} {
					if out := utl(tool, ".", "recover", s.Dir, way); strings.Contains(out, lost) != isFirst || !strings.HasSuffix(out, "exit status 0") {
						t.Fatalf("first time: %v\n%s", isFirst, out)
					}
				}
			}
			s.Own = append(slices.Clip(flags), longTimeouts)
			for range 2 {
				endsWith(t, s, "are a majority together with this member")
			}

			// A copy at another peer URL starts, and leaves the other members alone.
			copied := newMember(t, "etch", "copy")
			fine(t, os.CopyFS(copied.Dir, os.DirFS(s.Dir)))
			if way == "--force-new-cluster" {
				copied.Own = append(copied.Own, way)
			}
			copied.Start(t)
			hasKey(t, copied, "a")
			ok[*clientv3.StatusResponse](t)(newClient(t, c.members[1]).Status(timeout(), c.members[1].own()))

			// That start does not use up the check of a start with the member's own settings.
			copied.Stop(t, syscall.SIGTERM)
			s.Own = append(s.Own, "--data-dir="+copied.Dir)
			endsWith(t, s, "are a majority together with this member")

			c.members[1].Stop(t, syscall.SIGKILL)
			s.Own = flags
			s.Start(t)
			hasKey(t, s, "a")
			if got := names(t, s); len(got) != 1 {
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
	c := runCluster(t, []string{"etch", "etch", "etch"})
	c.allCaughtUp(t)
	for _, s := range c.members {
		s.Stop(t, syscall.SIGTERM)
	}
	silent := ok[net.Listener](t)(net.Listen("tcp", strings.TrimPrefix(c.peers[2], "http://")))
	defer silent.Close()
	survivors := c.members[:2]
	for _, s := range survivors {
		hasParts(t, "recover", utl(asEtcdutl(t), ".", "recover", s.Dir, "--raise-revision=false"), "exit status 0")
	}
	for _, s := range survivors {
		s.Launch(t)
	}
	if survivors[0].awaitReady() == nil && survivors[1].awaitReady() == nil {
		t.Errorf("both serve\n%s", c.tails())
	}
}

// TestOldLogBesideARestoreElsewhere: the restore has got another --wal-dir than the server, which still has its old log.
func TestOldLogBesideARestoreElsewhere(t *testing.T) {
	t.Parallel()
	old, restored := filepath.Join(t.TempDir(), "wal"), filepath.Join(t.TempDir(), "wal")
	s := startServer(t, "etch", "--wal-dir="+old)
	putKey(t, s, "a")
	backup := savedSnapshot(t, newClient(t, s))
	s.Stop(t, syscall.SIGTERM)
	hasParts(t, "restore", restoreServer(t, s, asEtcdutl(t), backup, "--wal-dir="+restored), "exit status 0")
	if d, _ := doctor(t, s.Dir, "--wal-dir", old); d.severity("old-log") != "error" {
		t.Errorf("doctor: %+v", d)
	}
	endsWith(t, s, "is older than the restore")
	s.Args = []string{"--wal-dir=" + restored}
	s.Start(t)
	hasKey(t, s, "a")
}

// TestNoEmptyClusterBesideTheData: Debian's etcd has its data in /var/lib/etcd/default, and etch's service in /var/lib/etcd.
func TestNoEmptyClusterBesideTheData(t *testing.T) {
	t.Parallel()
	right := newServer(t, "etcd")
	right.Dir = filepath.Join(right.Dir, "default")
	right.Start(t)
	right.Stop(t, syscall.SIGTERM)
	above, below := filepath.Dir(right.Dir), filepath.Join(right.Dir, "nested")
	for _, dir := range []string{above, below} {
		s := newServer(t, "etch")
		s.Dir = dir
		endsWith(t, s, "Set --data-dir (ETCD_DATA_DIR) to "+right.Dir)
		s.Own = []string{"--data-dir=" + dir, "--listen-peer-urls=http://127.0.0.1:0", "--listen-client-urls=http://" + s.own(),
			"--advertise-client-urls=http://" + s.own()}
		endsWith(t, s, "has the data of this member")
		if _, err := os.Stat(filepath.Join(dir, "member")); err == nil {
			t.Error("a refused start has left a directory")
		}
	}

	// A restore without the member flags stores the default peer URL. The log may be in another place.
	restored := newMember(t, "etch", "restored")
	restoreTo(t, backupWith(t, "etch", "1"), filepath.Join(restored.Dir, "default.etcd"), "--wal-dir="+filepath.Join(t.TempDir(), "wal"))
	endsWith(t, restored, "has the data of this member")

	// Debian's package leaves an unused directory with the default peer URL.
	fresh, leftover := newMember(t, "etch", "fresh"), newServer(t, "etcd")
	leftover.Dir = filepath.Join(fresh.Dir, "default")
	leftover.Args = []string{"--initial-advertise-peer-urls=http://localhost:2380", "--initial-cluster=default=http://localhost:2380"}
	leftover.Start(t)
	leftover.Stop(t, syscall.SIGTERM)
	fresh.Start(t)

	// A member with --auto-join waits for `cluster init`, which is refused.
	c := newCluster(t, []string{"etch"})
	c.start(t)
	c.members[0].Stop(t, syscall.SIGTERM)
	c.members[0].Dir = filepath.Dir(c.members[0].Dir)
	c.configureAuto(0, "--initial-cluster="+c.list(0))
	c.launch(t, 0)
	if _, out, code := clusterCommand(t, "init", "--peer-url="+c.peers[0]); code == 0 || !strings.Contains(out, "has the data of this member") {
		t.Errorf("cluster init: exit code %d\n%s", code, out)
	}

	// A nested instance has another peer URL.
	nested := newMember(t, "etch", "nested")
	nested.Own = append(nested.Own, "--data-dir="+below)
	nested.Start(t)
}
