package interop

// Bases that differ from the archived log, while no checksum shows which side is wrong.

import (
	"bytes"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"
)

// balanceIs restores `latest`, which must print these parts.
func (a archive) balanceIs(t *testing.T, wanted string, parts ...string) {
	t.Helper()
	path := t.TempDir() + "/out.db"
	a.prints(t, "restore latest --output "+path, parts...)
	if keys := keysInSnapshot(t, path); keys["account"] != wanted {
		t.Errorf("the archive has %v", keys)
	}
}

func TestArchiveSuspectBase(t *testing.T) {
	t.Parallel()
	a := archiveInDirectory(t)
	s := a.startServer(t, "--archive-verify-interval=1s", "--archive-retention=1s")
	written := putAll(t, newClient(t, s), "account=balance 1")
	a.await(t, "a good base", func(l archivedTimeline) bool { return l.Good.Revision == written })
	s.Stop(t, syscall.SIGTERM)
	alterWithBbolt(t, s, "balance 1", "balance 9")
	s.Start(t)
	client := newClient(t, s)
	first := a.await(t, "a suspect base", func(l archivedTimeline) bool { return len(l.Suspect) > 0 })[0].Suspect[0]
	a.await(t, "further trials, and pruning", func(l archivedTimeline) bool {
		putAll(t, client, "other=x")
		return len(l.Suspect) > 0 && l.Suspect[0].Revision > first.Revision
	})
	metricIsPositive(t, s, "etch_archive_suspect_bases")
	s.Stop(t, syscall.SIGTERM)
	a.prints(t, "list", "FAILED", "is suspect")
	a.refuses(t, "verify", "does not reach")
	a.balanceIs(t, "balance 1", "is suspect", "replaying from an older base")

	// In a copy, the good base is lost, and the operator takes what is left.
	b := archive{key: a.key, dir: t.TempDir()}
	b.url = "file://" + b.dir
	fine(t, os.CopyFS(b.dir, os.DirFS(a.dir)))
	flipMiddle(t, b.objects(t, "*/base/*.db.*")[0])
	b.refuses(t, "verify", "is damaged")
	b.refuses(t, "verify", "is suspect")
	b.refuses(t, "restore latest --output "+t.TempDir()+"/out.db", "--accept")
	b.prints(t, "verify --accept", "was not compared")
	b.balanceIs(t, "balance 9")
	b.refuses(t, "verify --accept", "nothing to accept")

	s.Start(t)
	a.prints(t, "put-back latest --prefix=a --overwrite --delete-extra --apply --endpoints="+s.own(), "account", "1 to change")
	a.await(t, "retention goes on", func(l archivedTimeline) bool { return l.From.Revision > written && len(l.Suspect) == 0 })
	s.Stop(t, syscall.SIGTERM)
	a.prints(t, "verify")
	a.balanceIs(t, "balance 1")
}

// TestArchiveOverruledByMembers: the members agree with each other, and not with the older base.
func TestArchiveOverruledByMembers(t *testing.T) {
	t.Parallel()
	a := archiveInDirectory(t)
	c := newCluster(t, []string{"etch", "etch"}, "--archive-verify-interval=2s")
	for _, s := range c.members {
		s.Env = a.variables()
	}
	c.start(t)
	a.reaches(t, 1)
	written := putAll(t, c.client(t), "account=balance 9")
	a.await(t, "a good base", func(l archivedTimeline) bool { return l.Good.Revision == written })
	c.agree(t)
	for _, s := range c.members {
		s.Stop(t, syscall.SIGTERM)
		alterWithBbolt(t, s, "balance 9", "balance 1")
	}
	c.start(t)
	later := putAll(t, c.client(t), "other=x")
	a.await(t, "a confirmed base", func(l archivedTimeline) bool { return l.Good.Revision == later })
	a.balanceIs(t, "balance 1")
	a.prints(t, fmt.Sprintf("diff rev:%d latest", written), "this moment may be wrong", "account")
}

// TestArchiveOfDamagedMember: a sole member that knows of its damage shows it, and archives only its log.
func TestArchiveOfDamagedMember(t *testing.T) {
	t.Parallel()
	a := archiveInDirectory(t)
	c := newCluster(t, []string{"etch"}, "--archive-base-interval=1s")
	s := c.members[0]
	s.Env = a.variables()
	c.start(t)
	// With more than a page of rows, each has a checksum of its own.
	a.reaches(t, putAll(t, c.client(t), "account=balance 1", "filling="+strings.Repeat("x", 5000)))
	if out, errs, code := clusterCommand(t, "status", "--peer-url="+c.peers[0]); code != 0 {
		t.Errorf("an intact member: %s%s", out, errs)
	}
	s.Stop(t, syscall.SIGTERM)
	file := ok[[]byte](t)(os.ReadFile(databaseOf(s)))
	damage(t, databaseOf(s), 0, bytes.ReplaceAll(file, []byte("balance 1"), []byte("balance 9")))
	c.start(t)
	a.reaches(t, putAll(t, c.client(t), "other=x"))
	logs(t, s.Log, "this member takes no base")
	metricIs(t, s, "etch_integrity_damaged", "1")
	if out, _, code := clusterCommand(t, "status", "--peer-url="+c.peers[0]); code != 1 || !strings.Contains(out, "checksum") {
		t.Errorf("exit code %d: %s", code, out)
	}
	a.balanceIs(t, "balance 1")
}
