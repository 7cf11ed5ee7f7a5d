package storage

// An operator's mistakes do not end or spoil the archive unnoticed: wrong settings of some members, a check with one
// key of several, the deletion of the wrong timeline, and objects that the store denies.

import (
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"etch.test/interop/harness"
)

// TestArchiveOfSomeMembers: one member uploads, one has a wrong key, and one has no archive.
func TestArchiveOfSomeMembers(t *testing.T) {
	t.Parallel()
	a, c := harness.ArchiveInDirectory(t), harness.NewAutoCluster(t, 3)
	c.Members[0].Env = a.Variables()
	c.Launch(t, c.Places()...)
	c.Found(t)
	a.Reaches(t, 1)
	status := []string{"status", "-w", "json", "--peer-url=" + c.Peers[0]}
	restartWith := func(place int, settings harness.Archive) {
		c.Members[place].Stop(t, syscall.SIGTERM)
		c.Members[place].Env = settings.Variables()
		c.Launch(t, place)
	}

	restartWith(1, harness.Archive{URL: a.URL, Key: harness.NewArchiveKey(t)})
	printed := harness.ClusterPrints(t, c, 0, "cannot archive: the key does not decrypt", status...)
	if count := strings.Count(printed, "does not write to the archive"); count != 1 {
		t.Errorf("%d members are said to have no archive:\n%s", count, printed)
	}
	harness.MetricIsPositive(t, c.Members[1], "etch_archive_failing_seconds")

	restartWith(1, a)
	restartWith(2, a)
	harness.ClusterPrints(t, c, 0, `"findings":[]`, status...)
}

// archiveStandbyMayNotWrite: a member that only reads the archive is reported until the store accepts its writes.
func archiveStandbyMayNotWrite(t *testing.T, a harness.Archive) {
	limited := a
	front := putBehindFront(&limited, t)
	front.serve(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodPut {
			front.store.ServeHTTP(w, r)
			return
		}
		io.Copy(io.Discard, r.Body)
		http.Error(w, "<Error><Code>AccessDenied</Code><Token>the-session-token</Token></Error>", http.StatusForbidden)
	})
	// The short base interval also shortens the time between two attempts to write.
	c := harness.NewAutoCluster(t, 2, "--archive-base-interval=2s", "--archive-verify-interval=0")
	c.Members[0].Env = a.Variables()
	c.Members[1].Env = limited.Variables()
	c.Launch(t, c.Places()...)
	c.Found(t)
	a.Reaches(t, 1)
	status := []string{"status", "-w", "json", "--peer-url=" + c.Peers[0]}
	if printed := harness.ClusterPrints(t, c, 0, "AccessDenied", status...); strings.Contains(printed, "the-session-token") {
		t.Errorf("the status quotes the whole response:\n%s", printed)
	}

	front.serve(front.store.ServeHTTP)
	harness.ClusterPrints(t, c, 0, `"findings":[]`, status...)
}

// TestArchiveVerifyWithOneKey: the members have two keys, and the operator tests the copy of the new key.
func TestArchiveVerifyWithOneKey(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	s := writeSegments(t, a, "--archive-verify-interval=0")
	renewed := harness.Archive{URL: a.URL, Key: harness.NewArchiveKey(t)}
	harness.Renew(t, a.Key, append(harness.OK[[]byte](t)(os.ReadFile(renewed.Key)), harness.OK[[]byte](t)(os.ReadFile(a.Key))...))
	s.Restart(t, syscall.SIGTERM)
	a.Await(t, "a new base", func(l harness.ArchivedTimeline) bool { return l.Bases[len(l.Bases)-1].Revision == 5 })
	renewed.Refuses(t, "verify", "the wrong key", "the result is not stored")
	if results := a.Objects(t, "*/verified/*"); len(results) > 0 {
		t.Errorf("it has stored %v", results)
	}
	a.Prints(t, "verify")
	a.Await(t, "a trial that has passed", func(l harness.ArchivedTimeline) bool { return l.Trial != nil && l.Trial.Failure == "" })
}

// TestArchiveDeleteAfterARestore: only the old timeline can be deleted without --force.
func TestArchiveDeleteAfterARestore(t *testing.T) {
	t.Parallel()
	a, c := harness.ArchiveInDirectory(t), harness.NewAutoCluster(t, 1)
	s := c.Members[0]
	s.Env = a.Variables()
	for _, flags := range [][]string{nil, {"--from-archive"}} {
		c.Launch(t, 0)
		c.Found(t, flags...)
		a.Reaches(t, harness.PutAll(t, harness.NewClient(t, s), "key=value"))
		s.Stop(t, syscall.SIGKILL)
		s.Wipe(t)
	}
	a.Prints(t, "delete 2", "timeline 2 is the current timeline", "repeat with --apply --force")
	a.Refuses(t, "delete 2 --apply", "nothing was deleted")

	// Until the new timeline has a base, the old one has the only backup.
	bases, aside := a.Dir+"/00000002/base", filepath.Join(t.TempDir(), "base")
	harness.Fine(t, os.Rename(bases, aside))
	a.Refuses(t, "delete 1 --apply", "--force")
	a.Refuses(t, "delete 2 --apply", "--force")
	harness.Fine(t, os.Rename(aside, bases))

	if printed := a.Prints(t, "delete 1 --apply", "Deleted timeline 1"); strings.Contains(printed, "Warning") {
		t.Errorf("the old timeline:\n%s", printed)
	}
	a.Restore(t, "latest")
	a.Prints(t, "delete 2 --apply --force", "Deleted timeline 2")
}

// archiveDeniedObject: a restore goes around one object that the store denies, and a trial does not call it damaged.
func archiveDeniedObject(t *testing.T, direct harness.Archive) {
	s := writeSegments(t, direct, "--archive-verify-interval=0")
	s.Args = append(s.Args, "--archive-base-interval=1s")
	s.Restart(t, syscall.SIGTERM)
	direct.Await(t, "a second base", func(l harness.ArchivedTimeline) bool { return l.Bases[len(l.Bases)-1].Revision == 5 })
	s.Stop(t, syscall.SIGTERM)

	// A trial of all bases reads every object, and writes its result.
	a := direct
	front := putBehindFront(&a, t)
	read := make(chan string, 1000)
	front.serve(func(w http.ResponseWriter, r *http.Request) {
		read <- r.URL.Path
		front.store.ServeHTTP(w, r)
	})
	a.Prints(t, "verify --all")
	var paths []string
	for len(read) > 0 {
		paths = append(paths, <-read)
	}
	slices.Sort(paths)
	denyLast := func(pattern string) {
		isWanted := regexp.MustCompile(pattern).MatchString
		matching := slices.DeleteFunc(slices.Clone(paths), func(path string) bool { return !isWanted(path) })
		front.serve(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == matching[len(matching)-1] {
				w.WriteHeader(http.StatusForbidden)
			} else {
				front.store.ServeHTTP(w, r)
			}
		})
	}
	restore := func(moment string) string { return "restore " + moment + " --output " + t.TempDir() + "/db" }

	denyLast(`/base/.*\.db\.`)
	a.Prints(t, restore("latest"), "has revision 5 ", "403", "replaying from an older base")
	a.Refuses(t, "verify", "the archive's store fails")
	denyLast(`/base/.*\.json\.`)
	a.Prints(t, restore("latest"), "has revision 5 ", "403", "replaying from an older base")
	denyLast("/timelines/")
	a.Prints(t, restore("latest"), "has revision 5 ")
	denyLast("/verified/")
	a.Prints(t, restore("latest"), "has revision 5 ", "a suspect base may be used")
	denyLast("/log/")
	a.Prints(t, restore("rev:4"), "has revision 4 ", "may have later writes")
	a.Refuses(t, restore("latest"), "403", "the last moment before that is rev:5")
	direct.Await(t, "no failed trial", func(l harness.ArchivedTimeline) bool { return l.Trial.Failure == "" })
}

// archiveEmptyPageToken: the store ends each listing with an empty continuation token.
func archiveEmptyPageToken(t *testing.T, a harness.Archive) {
	writeSegments(t, a).Stop(t, syscall.SIGTERM)
	front := putBehindFront(&a, t)
	front.serve(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Query().Has("continuation-token") {
			http.Error(w, "there is no further page", http.StatusBadRequest)
			return
		}
		if !r.URL.Query().Has("list-type") {
			front.store.ServeHTTP(w, r)
			return
		}
		page, end := httptest.NewRecorder(), "</ListBucketResult>"
		front.store.ServeHTTP(page, r)
		listing := regexp.MustCompile(`<NextContinuationToken>[^<]*</NextContinuationToken>`).ReplaceAllString(page.Body.String(), "")
		io.WriteString(w, strings.Replace(listing, end, "<NextContinuationToken></NextContinuationToken>"+end, 1))
	})
	a.Restore(t, "latest")
}
