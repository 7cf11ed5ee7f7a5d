package storage

// Bases that differ from the archived log, while no checksum shows which side is wrong.

import (
	"bytes"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"

	"etch.test/interop/harness"
)

// balanceIs restores `latest`, which must print these parts.
func balanceIs(a harness.Archive, t *testing.T, wanted string, parts ...string) {
	t.Helper()
	path := t.TempDir() + "/out.db"
	a.Prints(t, "restore latest --output "+path, parts...)
	if keys := harness.KeysInSnapshot(t, path); keys["account"] != wanted {
		t.Errorf("the archive has %v", keys)
	}
}

func TestArchiveSuspectBase(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	s := a.StartServer(t, "--archive-verify-interval=1s", "--archive-retention=1s")
	written := harness.PutAll(t, harness.NewClient(t, s), "account=balance 1")
	a.Await(t, "a good base", func(l harness.ArchivedTimeline) bool { return l.Good.Revision == written })
	s.Stop(t, syscall.SIGTERM)
	harness.AlterWithBbolt(t, s, "balance 1", "balance 9")
	s.Start(t)
	client := harness.NewClient(t, s)
	first := a.Await(t, "a suspect base", func(l harness.ArchivedTimeline) bool { return len(l.Suspect) > 0 })[0].Suspect[0]
	a.Await(t, "further trials, and pruning", func(l harness.ArchivedTimeline) bool {
		harness.PutAll(t, client, "other=x")
		return len(l.Suspect) > 0 && l.Suspect[0].Revision > first.Revision
	})
	harness.MetricIsPositive(t, s, "etch_archive_suspect_bases")
	s.Stop(t, syscall.SIGTERM)
	a.Prints(t, "list", "FAILED", "is suspect")
	a.Refuses(t, "verify", "does not reach")
	balanceIs(a, t, "balance 1", "is suspect", "replaying from an older base")

	// In a copy, the good base is lost, and the operator takes what is left.
	b := harness.Archive{Key: a.Key, Dir: t.TempDir()}
	b.URL = "file://" + b.Dir
	harness.Fine(t, os.CopyFS(b.Dir, os.DirFS(a.Dir)))
	flipMiddle(t, b.Objects(t, "*/base/*.db.*")[0])
	b.Refuses(t, "verify", "is damaged")
	b.Refuses(t, "verify", "is suspect")
	b.Refuses(t, "restore latest --output "+t.TempDir()+"/out.db", "--accept")
	b.Prints(t, "verify --accept", "was not compared")
	balanceIs(b, t, "balance 9")
	b.Refuses(t, "verify --accept", "nothing to accept")

	s.Start(t)
	a.Prints(t, "put-back latest --prefix=a --overwrite --delete-extra --apply --endpoints="+s.OwnEndpoint(), "account", "1 to change")
	a.Await(t, "retention goes on", func(l harness.ArchivedTimeline) bool { return l.From.Revision > written && len(l.Suspect) == 0 })
	s.Stop(t, syscall.SIGTERM)
	a.Prints(t, "verify")
	balanceIs(a, t, "balance 1")
}

// TestArchiveOverruledByMembers: the members agree with each other, and not with the older base.
func TestArchiveOverruledByMembers(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	c := harness.NewCluster(t, []string{"etch", "etch"}, "--archive-verify-interval=2s")
	for _, s := range c.Members {
		s.Env = a.Variables()
	}
	c.Start(t)
	a.Reaches(t, 1)
	written := harness.PutAll(t, c.Client(t), "account=balance 9")
	a.Await(t, "a good base", func(l harness.ArchivedTimeline) bool { return l.Good.Revision == written })
	c.Agree(t)
	for _, s := range c.Members {
		s.Stop(t, syscall.SIGTERM)
		harness.AlterWithBbolt(t, s, "balance 9", "balance 1")
	}
	c.Start(t)
	later := harness.PutAll(t, c.Client(t), "other=x")
	a.Await(t, "a confirmed base", func(l harness.ArchivedTimeline) bool { return l.Good.Revision == later })
	balanceIs(a, t, "balance 1")
	a.Prints(t, fmt.Sprintf("diff rev:%d latest", written), "this moment may be wrong", "account")
}

// TestArchiveOfDamagedMember: a sole member that knows of its damage shows it, and archives only its log.
func TestArchiveOfDamagedMember(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	c := harness.NewCluster(t, []string{"etch"}, "--archive-base-interval=1s")
	s := c.Members[0]
	s.Env = a.Variables()
	c.Start(t)
	// With more than a page of rows, each has a checksum of its own.
	a.Reaches(t, harness.PutAll(t, c.Client(t), "account=balance 1", "filling="+strings.Repeat("x", 5000)))
	if out, errs, code := harness.ClusterCommand(t, "status", "--peer-url="+c.Peers[0]); code != 0 {
		t.Errorf("an intact member: %s%s", out, errs)
	}
	s.Stop(t, syscall.SIGTERM)
	file := harness.OK[[]byte](t)(os.ReadFile(harness.DatabaseOf(s)))
	harness.Damage(t, harness.DatabaseOf(s), 0, bytes.ReplaceAll(file, []byte("balance 1"), []byte("balance 9")))
	c.Start(t)
	a.Reaches(t, harness.PutAll(t, c.Client(t), "other=x"))
	harness.Logs(t, s.Log, "this member takes no base")
	harness.MetricIs(t, s, "etch_integrity_damaged", "1")
	if out, _, code := harness.ClusterCommand(t, "status", "--peer-url="+c.Peers[0]); code != 1 || !strings.Contains(out, "checksum") {
		t.Errorf("exit code %d: %s", code, out)
	}
	balanceIs(a, t, "balance 1")
}
