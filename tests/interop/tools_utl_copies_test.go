package interop

// The offline tools for a disaster: ordering copies, and recording a raised revision.

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// inspectedCopy is a row of `etchutl inspect`.
type inspectedCopy struct {
	Path, Order         string
	History             int
	LastRaise, Revision int64
}

// inspectCopies runs `etchutl inspect` on several copies, and returns its rows and its warnings.
func inspectCopies(t testing.TB, paths ...string) (rows []inspectedCopy, warnings string) {
	t.Helper()
	var errs bytes.Buffer
	cmd := exec.Command(programs["etch"], slices.Concat([]string{"utl", "inspect", "-w", "json"}, paths)...)
	cmd.Stderr = &errs
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("inspect: %v\n%s%s", err, out, &errs)
	}
	fine(t, json.Unmarshal(out, &rows))
	return rows, errs.String()
}

// restoreMember replaces the data of a stopped member with a snapshot. The cluster keeps its token, and so its IDs.
func (c *cluster) restoreMember(t testing.TB, i int, tool, snapshot string, flags ...string) {
	t.Helper()
	fine(t, os.RemoveAll(c.members[i].Dir))
	hasParts(t, "the restore", utl(tool, ".", append([]string{
		"snapshot", "restore", snapshot, "--data-dir=" + c.members[i].Dir, "--name=" + c.name(i), "--initial-cluster-token=" + c.token,
		"--initial-cluster=" + c.list(c.places()...), "--initial-advertise-peer-urls=" + c.peers[i],
	}, flags...)...), "exit status 0")
}

func TestInspectOrdersCopies(t *testing.T) {
	t.Parallel()
	c, tool := runSources(t, 1), asEtcdutl(t)
	s, r, client := c.members[0], startReplica(t, "r", c.peers), c.client(t)
	orders := func(want string, paths ...string) {
		t.Helper()
		rows, warnings := inspectCopies(t, paths...)
		var got []string
		for _, row := range rows {
			got = append(got, strings.TrimSpace(fmt.Sprint(row.History, " ", row.Order)))
		}
		if strings.Join(got, ", ") != want || (warnings != "") != strings.ContainsAny(want, "2c") {
			t.Errorf("want %s, got %v\n%s", want, rows, warnings)
		}
	}
	addUsers := func(names ...string) {
		for _, name := range names {
			ok[*clientv3.AuthUserAddResponse](t)(client.UserAdd(timeout(), name, "secret"))
		}
	}
	putAll(t, client, "key=1")
	addUsers(strings.Split("abcdefgh", "")...)
	backup := savedSnapshot(t, client)
	addUsers("replicated")
	readsValue(t, newClient(t, r.Server), "key", "1")
	r.Stop(t, syscall.SIGTERM)
	addUsers("last")
	s.Stop(t, syscall.SIGKILL)
	orders("1, 1 newest", backup, r.Dir)
	orders("1, 1 newest, 1", backup, s.Dir, r.Dir)
	hasParts(t, "a broken copy", utl(tool, ".", "inspect", file(t, t.TempDir(), "broken.db", "no database"), backup), "newest", "broken.db: ", "exit status 1")
	flipped := ok[[]byte](t)(os.ReadFile(backup))
	flipped[len(flipped)-1] ^= 1
	hasParts(t, "a wrong checksum", utl(tool, ".", "inspect", file(t, t.TempDir(), "flipped.db", string(flipped)), backup),
		"flipped.db: expected sha256", "exit status 1")

	// The restored log is shorter than that of the backup, and all IDs are the same.
	c.restoreMember(t, 0, programs["etcdutl"], backup)
	c.start(t)
	client = c.client(t)
	addUsers("restored")
	s.Stop(t, syscall.SIGTERM)
	orders("1 cannot be ordered, 1 cannot be ordered", backup, s.Dir)

	for _, program := range []string{tool, programs["etcdutl"]} {
		c.restoreMember(t, 0, program, backup, "--bump-revision=3000000000", "--mark-compacted")
		salvaged := filepath.Join(t.TempDir(), "salvaged.db")
		hasParts(t, "salvage", utl(tool, ".", "salvage", s.Dir, salvaged), "exit status 0")
		orders("1 newest, 2 newest, 2 newest", backup, s.Dir, salvaged)
	}
}

// TestInspectNoticesAForcedCluster: the forced member has the higher term and index, but lacks a write.
func TestInspectNoticesAForcedCluster(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etch", "etch"})
	forced := c.members[0]
	forced.Stop(t, syscall.SIGTERM)
	others := c.clientExcept(t, 0)
	until(t, "a write without the member", func() error { _, err := others.Put(timeout(), "key", "lost"); return err })
	for _, s := range c.members[1:] {
		s.Stop(t, syscall.SIGKILL)
	}
	hasParts(t, "recover", utl(asEtcdutl(t), ".", "recover", forced.Dir, "--raise-revision=false"), "exit status 0")
	forced.Start(t)
	client := newClient(t, forced)
	var revision int64
	for range 30 {
		revision = putValue(t, client, "key", "later")
	}
	ok[*clientv3.CompactResponse](t)(client.Compact(timeout(), revision, clientv3.WithCompactPhysical()))
	forced.Stop(t, syscall.SIGTERM)
	if rows, warnings := inspectCopies(t, forced.Dir, c.members[1].Dir); !strings.Contains(warnings, "has removed the other voters") {
		t.Errorf("the copies are ordered: %v\n%s", rows, warnings)
	}
}

// TestInspectNoticesAnotherInstallation: both servers have the same IDs, and have compacted their history. They have
// no row at the same revision.
func TestInspectNoticesAnotherInstallation(t *testing.T) {
	t.Parallel()
	var backups []string
	for _, keys := range []string{"kept a a a a a a a a", "b b b"} {
		_, client := etch(t)
		var revision int64
		for _, key := range strings.Fields(keys) {
			revision = putValue(t, client, key, "")
		}
		ok[*clientv3.CompactResponse](t)(client.Compact(timeout(), revision, clientv3.WithCompactPhysical()))
		backups = append(backups, savedSnapshot(t, client))
	}
	if rows, warnings := inspectCopies(t, backups...); !strings.Contains(warnings, "cannot come from one log") {
		t.Errorf("the copies are ordered: %v\n%s", rows, warnings)
	}
}

// TestInspectAfterReplacedMembers: the table of members looks as after a recovery that has kept the revision.
func TestInspectAfterReplacedMembers(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch", "etch"}, "--strict-reconfig-check=false")
	client := newClient(t, c.members[0])
	backUp := func(value string) string { putValue(t, client, "key", value); return savedSnapshot(t, client) }
	orders := func(want string, paths ...string) {
		t.Helper()
		rows, warnings := inspectCopies(t, paths...)
		var got []string
		for _, row := range rows {
			got = append(got, row.Order)
		}
		if strings.Join(got, ",") != want || (warnings != "") != strings.Contains(want, "cannot") {
			t.Errorf("want %s, got %v\n%s", want, rows, warnings)
		}
	}
	monday := backUp("monday")
	c.remove(t, 1)
	orders(",newest", monday, backUp("tuesday"))
	ok[*clientv3.CompactResponse](t)(client.Compact(timeout(), putValue(t, client, "key", ""), clientv3.WithCompactPhysical()))
	wednesday := backUp("wednesday")
	orders("cannot be ordered,cannot be ordered", monday, wednesday)
	orders("cannot be ordered,,newest", monday, wednesday, backUp("thursday"))
}

// TestSmallBumpAfterALargeBump: a compaction deletes the row of the first bump, and the members must still
// count the same recoveries.
func TestSmallBumpAfterALargeBump(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch"})
	s := c.members[0]
	restore := func(tool, backup, bump string) *clientv3.Client {
		s.Stop(t, syscall.SIGTERM)
		c.restoreMember(t, 0, tool, backup, "--bump-revision="+bump, "--mark-compacted")
		c.start(t)
		client := c.client(t)
		ok[*clientv3.CompactResponse](t)(client.Compact(timeout(), putValue(t, client, bump, ""), clientv3.WithCompactPhysical()))
		return client
	}
	putValue(t, c.client(t), "key", "1")
	backup := savedSnapshot(t, restore(programs["etcdutl"], savedSnapshot(t, c.client(t)), "6000000000000"))
	var paths []string
	var recoveries []any
	for _, tool := range []string{asEtcdutl(t), programs["etcdutl"]} {
		paths = append(paths, savedSnapshot(t, restore(tool, backup, "5")))
		status := c.awaitPeerStatus(t, 0, "runs", func(status map[string]any) bool { return status["member"] != nil })
		recoveries = append(recoveries, status["member"].(map[string]any)["recoveries"])
	}
	if recoveries[0] != recoveries[1] {
		t.Errorf("the tools leave different counts of recoveries: %v", recoveries)
	}
	if rows, _ := inspectCopies(t, backup, paths[0]); rows[1].LastRaise != rows[0].Revision+5 {
		t.Errorf("the small bump is not recorded: %v", rows)
	}
}

// TestBumpOfASalvagedFile: all keys of the file are older than its last raise.
func TestBumpOfASalvagedFile(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch"})
	s, tool := c.members[0], asEtcdutl(t)
	putValue(t, c.client(t), "key", "1")
	backup := savedSnapshot(t, c.client(t))
	s.Stop(t, syscall.SIGTERM)
	c.restoreMember(t, 0, tool, backup, "--bump-revision=6000000000000", "--mark-compacted")
	salvaged := filepath.Join(t.TempDir(), "salvaged.db")
	hasParts(t, "salvage", utl(tool, ".", "salvage", s.Dir, salvaged), "exit status 0")
	for _, s.Program = range []string{"etch", "etcd"} {
		c.restoreMember(t, 0, programs["etcdutl"], salvaged, "--bump-revision=1000000000", "--mark-compacted")
		s.Start(t)
		client := newClient(t, s)
		readsValue(t, client, "key", "1")
		if revision := putValue(t, client, "key", "2"); revision != 6001000000003 {
			t.Errorf("%s continues at revision %d", s.Program, revision)
		}
		s.Stop(t, syscall.SIGTERM)
	}
}

// TestMembersOfDifferentRestoreTools: only our tool records the raise, and all members find the same raise.
func TestMembersOfDifferentRestoreTools(t *testing.T) {
	t.Parallel()
	source, client := etch(t)
	putAll(t, client, "key=1")
	backup := savedSnapshot(t, client)
	source.Stop(t, syscall.SIGKILL)
	c := newAutoCluster(t, 3)
	c.token = "restored"
	for i, tool := range []string{asEtcdutl(t), programs["etcdutl"], asEtcdutl(t)} {
		c.restoreMember(t, i, tool, backup, "--bump-revision=6000000000000", "--mark-compacted")
	}
	c.members[2].Program = "etcd"
	c.configure(2, "new", []string{c.list(c.places()...)})
	c.members[2].Launch(t)
	c.launch(t, 0, 1)
	c.awaitVoters(t, c.places())
	putValue(t, c.client(t), "key", "2")
	c.agree(t)
	var raises []string
	for i := range 2 {
		member := c.awaitPeerStatus(t, i, "runs", func(status map[string]any) bool { return status["member"] != nil })["member"].(map[string]any)
		raises = append(raises, fmt.Sprint(member["recoveries"], " ", member["raised_to"], " ", member["alarms"]))
	}
	if want := "6000 6000000000002 []"; raises[0] != want || raises[1] != want {
		t.Errorf("the members have %q, want %q", raises, want)
	}
}

// TestRecoverNamesTheFlagThatKeepsTheRevision: a directory is in the way of the database's copy.
func TestRecoverNamesTheFlagThatKeepsTheRevision(t *testing.T) {
	t.Parallel()
	c, tool := runCluster(t, []string{"etch", "etch"}), asEtcdutl(t)
	s := c.members[0]
	seen := putValue(t, newClient(t, s), "key", "1")
	for _, member := range c.members {
		member.Stop(t, syscall.SIGTERM)
	}
	before, obstacle := utl(tool, ".", "inspect", s.Dir), filepath.Join(s.Dir, "member", "snap", "tmp.recovered")
	fine(t, os.Mkdir(obstacle, 0o700))
	hasParts(t, "recover", utl(tool, ".", "recover", s.Dir), "cannot raise", "--raise-revision=false", "exit status 1")
	fine(t, os.Remove(obstacle))
	if after := utl(tool, ".", "inspect", s.Dir); after != before {
		t.Errorf("the failed recovery has changed the member from\n%s\nto\n%s", before, after)
	}
	hasParts(t, "recover", utl(tool, ".", "recover", s.Dir, "--raise-revision=false"), "Removed member", "exit status 0")
	s.Start(t)
	if revision := putValue(t, newClient(t, s), "key", "2"); revision != seen+1 {
		t.Errorf("the revision after %d is %d", seen, revision)
	}
}

func TestRecoverRaisesTheRevision(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etcd", "etch"})
	s, lost := c.members[0], c.id(t, 1)
	seen := putValue(t, newClient(t, s), "key", "1")
	for _, member := range c.members {
		member.Stop(t, syscall.SIGKILL)
	}
	const owner = 12345
	eachFile := func(visit func(path string)) {
		for _, path := range ok[[]string](t)(filepath.Glob(filepath.Join(s.Dir, "member", "*", "*"))) {
			visit(path)
			visit(filepath.Dir(path))
		}
	}
	isRoot := os.Getuid() == 0
	if isRoot {
		eachFile(func(path string) { fine(t, os.Chown(path, owner, owner)) })
	} else {
		t.Log("NOT CHECKED: the owner of new files, which needs root")
	}
	hasParts(t, "recover", utl(asEtcdutl(t), ".", "recover", s.Dir),
		fmt.Sprintf("Removed member %x", lost), "Raised the revision", "exit status 0")
	eachFile(func(path string) {
		if uid := ok[os.FileInfo](t)(os.Stat(path)).Sys().(*syscall.Stat_t).Uid; isRoot && uid != owner {
			t.Errorf("%s belongs to user %d", path, uid)
		}
	})
	for _, s.Program = range []string{"etch", "etcd"} {
		s.Start(t)
		client := newClient(t, s)
		readsValue(t, client, "key", "1")
		if w := next(t, client.Watch(t.Context(), "key", clientv3.WithRev(seen+1))); w.CompactRevision < 1e9 || len(names(t, s)) != 1 {
			t.Errorf("%s: a watch gets %v, and the members are %v", s.Program, w, names(t, s))
		}
		s.Stop(t, syscall.SIGTERM)
	}
}
