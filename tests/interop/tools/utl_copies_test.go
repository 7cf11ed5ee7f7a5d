package tools

// The offline tools for a disaster: ordering copies, and recording a raised revision.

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

func TestInspectOrdersCopies(t *testing.T) {
	t.Parallel()
	c, tool := harness.RunSources(t, 1), harness.AsEtcdutl(t)
	s, r, client := c.Members[0], harness.StartReplica(t, "r", c.Peers), c.Client(t)
	orders := func(want string, paths ...string) {
		t.Helper()
		rows, warnings := harness.InspectCopies(t, paths...)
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
			harness.OK[*clientv3.AuthUserAddResponse](t)(client.UserAdd(harness.Timeout(), name, "secret"))
		}
	}
	harness.PutAll(t, client, "key=1")
	addUsers(strings.Split("abcdefgh", "")...)
	backup := harness.SavedSnapshot(t, client)
	addUsers("replicated")
	harness.ReadsValue(t, harness.NewClient(t, r.Server), "key", "1")
	r.Stop(t, syscall.SIGTERM)
	addUsers("last")
	s.Stop(t, syscall.SIGKILL)
	orders("1, 1 newest", backup, r.Dir)
	orders("1, 1 newest, 1", backup, s.Dir, r.Dir)
	harness.HasParts(t, "a broken copy", harness.Utl(tool, ".", "inspect", harness.File(t, t.TempDir(), "broken.db", "no database"), backup), "newest", "broken.db: ", "exit status 1")
	flipped := harness.OK[[]byte](t)(os.ReadFile(backup))
	flipped[len(flipped)-1] ^= 1
	harness.HasParts(t, "a wrong checksum", harness.Utl(tool, ".", "inspect", harness.File(t, t.TempDir(), "flipped.db", string(flipped)), backup),
		"flipped.db: expected sha256", "exit status 1")

	// The restored log is shorter than that of the backup, and all IDs are the same.
	c.RestoreMember(t, 0, harness.Programs["etcdutl"], backup)
	c.Start(t)
	client = c.Client(t)
	addUsers("restored")
	s.Stop(t, syscall.SIGTERM)
	orders("1 cannot be ordered, 1 cannot be ordered", backup, s.Dir)

	for _, program := range []string{tool, harness.Programs["etcdutl"]} {
		c.RestoreMember(t, 0, program, backup, "--bump-revision=3000000000", "--mark-compacted")
		salvaged := filepath.Join(t.TempDir(), "salvaged.db")
		harness.HasParts(t, "salvage", harness.Utl(tool, ".", "salvage", s.Dir, salvaged), "exit status 0")
		orders("1 newest, 2 newest, 2 newest", backup, s.Dir, salvaged)
	}
}

// TestInspectNoticesAForcedCluster: the forced member has the higher term and index, but lacks a write.
func TestInspectNoticesAForcedCluster(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch", "etch"})
	forced := c.Members[0]
	forced.Stop(t, syscall.SIGTERM)
	others := c.ClientExcept(t, 0)
	harness.Until(t, "a write without the member", func() error { _, err := others.Put(harness.Timeout(), "key", "lost"); return err })
	for _, s := range c.Members[1:] {
		s.Stop(t, syscall.SIGKILL)
	}
	harness.HasParts(t, "recover", harness.Utl(harness.AsEtcdutl(t), ".", "recover", forced.Dir, "--raise-revision=false"), "exit status 0")
	forced.Start(t)
	client := harness.NewClient(t, forced)
	var revision int64
	for range 30 {
		revision = harness.PutValue(t, client, "key", "later")
	}
	harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), revision, clientv3.WithCompactPhysical()))
	forced.Stop(t, syscall.SIGTERM)
	if rows, warnings := harness.InspectCopies(t, forced.Dir, c.Members[1].Dir); !strings.Contains(warnings, "has removed the other voters") {
		t.Errorf("the copies are ordered: %v\n%s", rows, warnings)
	}
}

// TestInspectNoticesAnotherInstallation: both servers have the same IDs, and have compacted their history. They have
// no row at the same revision.
func TestInspectNoticesAnotherInstallation(t *testing.T) {
	t.Parallel()
	var backups []string
	for _, keys := range []string{"kept a a a a a a a a", "b b b"} {
		_, client := harness.Etch(t)
		var revision int64
		for key := range strings.FieldsSeq(keys) {
			revision = harness.PutValue(t, client, key, "")
		}
		harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), revision, clientv3.WithCompactPhysical()))
		backups = append(backups, harness.SavedSnapshot(t, client))
	}
	if rows, warnings := harness.InspectCopies(t, backups...); !strings.Contains(warnings, "cannot come from one log") {
		t.Errorf("the copies are ordered: %v\n%s", rows, warnings)
	}
}

// TestInspectAfterReplacedMembers: the table of members looks as after a recovery that has kept the revision.
func TestInspectAfterReplacedMembers(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch", "etch"}, "--strict-reconfig-check=false")
	client := harness.NewClient(t, c.Members[0])
	backUp := func(value string) string {
		harness.PutValue(t, client, "key", value)
		return harness.SavedSnapshot(t, client)
	}
	orders := func(want string, paths ...string) {
		t.Helper()
		rows, warnings := harness.InspectCopies(t, paths...)
		var got []string
		for _, row := range rows {
			got = append(got, row.Order)
		}
		if strings.Join(got, ",") != want || (warnings != "") != strings.Contains(want, "cannot") {
			t.Errorf("want %s, got %v\n%s", want, rows, warnings)
		}
	}
	monday := backUp("monday")
	c.Remove(t, 1)
	orders(",newest", monday, backUp("tuesday"))
	harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), harness.PutValue(t, client, "key", ""), clientv3.WithCompactPhysical()))
	wednesday := backUp("wednesday")
	orders("cannot be ordered,cannot be ordered", monday, wednesday)
	orders("cannot be ordered,,newest", monday, wednesday, backUp("thursday"))
}

// TestSmallBumpAfterALargeBump: a compaction deletes the row of the first bump, and the members must still
// count the same recoveries.
func TestSmallBumpAfterALargeBump(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch"})
	s := c.Members[0]
	restore := func(tool, backup, bump string) *clientv3.Client {
		s.Stop(t, syscall.SIGTERM)
		c.RestoreMember(t, 0, tool, backup, "--bump-revision="+bump, "--mark-compacted")
		c.Start(t)
		client := c.Client(t)
		harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), harness.PutValue(t, client, bump, ""), clientv3.WithCompactPhysical()))
		return client
	}
	harness.PutValue(t, c.Client(t), "key", "1")
	backup := harness.SavedSnapshot(t, restore(harness.Programs["etcdutl"], harness.SavedSnapshot(t, c.Client(t)), "6000000000000"))
	var paths []string
	var recoveries []any
	for _, tool := range []string{harness.AsEtcdutl(t), harness.Programs["etcdutl"]} {
		paths = append(paths, harness.SavedSnapshot(t, restore(tool, backup, "5")))
		status := c.AwaitPeerStatus(t, 0, "runs", func(status map[string]any) bool { return status["member"] != nil })
		recoveries = append(recoveries, status["member"].(map[string]any)["recoveries"])
	}
	if recoveries[0] != recoveries[1] {
		t.Errorf("the tools leave different counts of recoveries: %v", recoveries)
	}
	if rows, _ := harness.InspectCopies(t, backup, paths[0]); rows[1].LastRaise != rows[0].Revision+5 {
		t.Errorf("the small bump is not recorded: %v", rows)
	}
}

// TestBumpOfASalvagedFile: all keys of the file are older than its last raise.
func TestBumpOfASalvagedFile(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch"})
	s, tool := c.Members[0], harness.AsEtcdutl(t)
	harness.PutValue(t, c.Client(t), "key", "1")
	backup := harness.SavedSnapshot(t, c.Client(t))
	s.Stop(t, syscall.SIGTERM)
	c.RestoreMember(t, 0, tool, backup, "--bump-revision=6000000000000", "--mark-compacted")
	salvaged := filepath.Join(t.TempDir(), "salvaged.db")
	harness.HasParts(t, "salvage", harness.Utl(tool, ".", "salvage", s.Dir, salvaged), "exit status 0")
	for _, s.Program = range []string{"etch", "etcd"} {
		c.RestoreMember(t, 0, harness.Programs["etcdutl"], salvaged, "--bump-revision=1000000000", "--mark-compacted")
		s.Start(t)
		client := harness.NewClient(t, s)
		harness.ReadsValue(t, client, "key", "1")
		if revision := harness.PutValue(t, client, "key", "2"); revision != 6001000000003 {
			t.Errorf("%s continues at revision %d", s.Program, revision)
		}
		s.Stop(t, syscall.SIGTERM)
	}
}

// TestMembersOfDifferentRestoreTools: only our tool records the raise, and all members find the same raise.
func TestMembersOfDifferentRestoreTools(t *testing.T) {
	t.Parallel()
	source, client := harness.Etch(t)
	harness.PutAll(t, client, "key=1")
	backup := harness.SavedSnapshot(t, client)
	source.Stop(t, syscall.SIGKILL)
	c := harness.NewAutoCluster(t, 3)
	c.Token = "restored"
	for i, tool := range []string{harness.AsEtcdutl(t), harness.Programs["etcdutl"], harness.AsEtcdutl(t)} {
		c.RestoreMember(t, i, tool, backup, "--bump-revision=6000000000000", "--mark-compacted")
	}
	c.Members[2].Program = "etcd"
	c.Configure(2, "new", []string{c.List(c.Places()...)})
	c.Members[2].Launch(t)
	c.Launch(t, 0, 1)
	c.AwaitVoters(t, c.Places())
	harness.PutValue(t, c.Client(t), "key", "2")
	c.Agree(t)
	var raises []string
	for i := range 2 {
		member := c.AwaitPeerStatus(t, i, "runs", func(status map[string]any) bool { return status["member"] != nil })["member"].(map[string]any)
		raises = append(raises, fmt.Sprint(member["recoveries"], " ", member["raised_to"], " ", member["alarms"]))
	}
	if want := "6000 6000000000002 []"; raises[0] != want || raises[1] != want {
		t.Errorf("the members have %q, want %q", raises, want)
	}
}

// TestRecoverNamesTheFlagThatKeepsTheRevision: a directory is in the way of the database's copy.
func TestRecoverNamesTheFlagThatKeepsTheRevision(t *testing.T) {
	t.Parallel()
	c, tool := harness.RunCluster(t, []string{"etch", "etch"}), harness.AsEtcdutl(t)
	s := c.Members[0]
	seen := harness.PutValue(t, harness.NewClient(t, s), "key", "1")
	for _, member := range c.Members {
		member.Stop(t, syscall.SIGTERM)
	}
	before, obstacle := harness.Utl(tool, ".", "inspect", s.Dir), filepath.Join(s.Dir, "member", "snap", "tmp.recovered")
	harness.Fine(t, os.Mkdir(obstacle, 0o700))
	harness.HasParts(t, "recover", harness.Utl(tool, ".", "recover", s.Dir), "cannot raise", "--raise-revision=false", "exit status 1")
	harness.Fine(t, os.Remove(obstacle))
	if after := harness.Utl(tool, ".", "inspect", s.Dir); after != before {
		t.Errorf("the failed recovery has changed the member from\n%s\nto\n%s", before, after)
	}
	harness.HasParts(t, "recover", harness.Utl(tool, ".", "recover", s.Dir, "--raise-revision=false"), "Removed member", "exit status 0")
	s.Start(t)
	if revision := harness.PutValue(t, harness.NewClient(t, s), "key", "2"); revision != seen+1 {
		t.Errorf("the revision after %d is %d", seen, revision)
	}
}

func TestRecoverRaisesTheRevision(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etcd", "etch"})
	s, lost := c.Members[0], c.ID(t, 1)
	seen := harness.PutValue(t, harness.NewClient(t, s), "key", "1")
	for _, member := range c.Members {
		member.Stop(t, syscall.SIGKILL)
	}
	const owner = 12345
	eachFile := func(visit func(path string)) {
		for _, path := range harness.OK[[]string](t)(filepath.Glob(filepath.Join(s.Dir, "member", "*", "*"))) {
			visit(path)
			visit(filepath.Dir(path))
		}
	}
	isRoot := os.Getuid() == 0
	if isRoot {
		eachFile(func(path string) { harness.Fine(t, os.Chown(path, owner, owner)) })
	} else {
		t.Log("NOT CHECKED: the owner of new files, which needs root")
	}
	harness.HasParts(t, "recover", harness.Utl(harness.AsEtcdutl(t), ".", "recover", s.Dir),
		fmt.Sprintf("Removed member %x", lost), "Raised the revision", "exit status 0")
	eachFile(func(path string) {
		if uid := harness.OK[os.FileInfo](t)(os.Stat(path)).Sys().(*syscall.Stat_t).Uid; isRoot && uid != owner {
			t.Errorf("%s belongs to user %d", path, uid)
		}
	})
	for _, s.Program = range []string{"etch", "etcd"} {
		s.Start(t)
		client := harness.NewClient(t, s)
		harness.ReadsValue(t, client, "key", "1")
		if w := harness.Next(t, client.Watch(t.Context(), "key", clientv3.WithRev(seen+1))); w.CompactRevision < 1e9 || len(harness.Names(t, s)) != 1 {
			t.Errorf("%s: a watch gets %v, and the members are %v", s.Program, w, harness.Names(t, s))
		}
		s.Stop(t, syscall.SIGTERM)
	}
}
