package storage

// Continuous backup with stores that fail, damaged objects and wrong input.

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// storeFront stands before an archive's store. A test replaces its handler.
type storeFront struct {
	store   http.Handler
	handler atomic.Pointer[http.Handler]
	hanging atomic.Int32
}

func putBehindFront(a *harness.Archive, t testing.TB) *storeFront {
	at := slices.IndexFunc(a.Env, func(v string) bool { return strings.HasPrefix(v, "AWS_ENDPOINT_URL=") })
	proxy := httputil.NewSingleHostReverseProxy(harness.OK[*url.URL](t)(url.Parse(strings.TrimPrefix(a.Env[at], "AWS_ENDPOINT_URL="))))
	proxy.Transport, proxy.ErrorHandler = &http.Transport{}, func(w http.ResponseWriter, _ *http.Request, _ error) { w.WriteHeader(502) }
	front := &storeFront{store: proxy}
	front.serve(proxy.ServeHTTP)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { (*front.handler.Load()).ServeHTTP(w, r) }))
	t.Cleanup(server.Close)
	a.Env = slices.Replace(slices.Clone(a.Env), at, at+1, "AWS_ENDPOINT_URL="+server.URL)
	return front
}

func (f *storeFront) serve(serve http.HandlerFunc) {
	var handler http.Handler = serve
	f.handler.Store(&handler)
}

// hang answers no request.
func (f *storeFront) hang(_ http.ResponseWriter, r *http.Request) {
	io.Copy(io.Discard, r.Body)
	f.hanging.Add(1)
	defer f.hanging.Add(-1)
	<-r.Context().Done()
}

func (f *storeFront) awaitHanging(t testing.TB) {
	t.Helper()
	harness.Until(t, "a request hangs", func() error {
		if f.hanging.Load() == 0 {
			return io.ErrNoProgress
		}
		return nil
	})
}

// archiveStoreFails: a member starts, writes and stops whatever the store does, and later uploads all of it.
func archiveStoreFails(t *testing.T, direct harness.Archive) {
	a := direct
	front := putBehindFront(&a, t)
	s := a.StartServer(t)
	client := harness.NewClient(t, s)
	direct.Reaches(t, harness.PutAll(t, client, "a=0"))

	front.serve(front.hang)
	harness.PutAll(t, client, "a=1")
	front.awaitHanging(t)
	harness.PutAll(t, client, "a=2", "a=3")
	harness.MetricIsPositive(t, s, "etch_archive_lag_seconds")
	s.Restart(t, syscall.SIGTERM)
	harness.PutAll(t, harness.NewClient(t, s), "a=4")
	s.Stop(t, syscall.SIGKILL)

	for why, serve := range map[string]http.HandlerFunc{
		"507":                                  func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusInsufficientStorage) },
		"409 Conflict":                         func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusConflict) },
		"if the store has no conditional puts": func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusNotImplemented) },
		"ignores conditional puts":             func(w http.ResponseWriter, _ *http.Request) { w.Header().Set("ETag", `"x"`) },
		"SignatureDoesNotMatch": func(w http.ResponseWriter, r *http.Request) {
			r.Header.Set("Authorization", r.Header.Get("Authorization")+"0")
			front.store.ServeHTTP(w, r)
		},
	} {
		front.serve(serve)
		s.Start(t)
		harness.PutAll(t, harness.NewClient(t, s), "a="+why)
		harness.Logs(t, s.Log, why)
		harness.MetricIsPositive(t, s, `etch_archive_errors_total{operation="segment"}`)
		if strings.Contains(s.Log.String(), harness.S3Secret) {
			t.Errorf("the log has the secret:\n%s", s.Log)
		}
		s.Stop(t, syscall.SIGKILL)
	}

	// The answer to each first upload of a segment is lost.
	var last atomic.Value
	front.serve(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPut && strings.Contains(r.URL.Path, "/log/") && last.Swap(r.URL.Path) != r.URL.Path {
			front.store.ServeHTTP(httptest.NewRecorder(), r)
			panic(http.ErrAbortHandler)
		}
		front.store.ServeHTTP(w, r)
	})
	s.Start(t)
	if timelines := direct.Reaches(t, harness.PutAll(t, harness.NewClient(t, s), "a=last")); len(timelines) != 1 {
		t.Errorf("timelines: %+v", timelines)
	}
	harness.MetricIs(t, s, "etch_archive_lag_seconds", "0")
	if keys := harness.KeysInSnapshot(t, direct.Restore(t, "rev:5")); keys["a"] != "3" {
		t.Errorf("revision 5 has %v", keys)
	}
}

// archiveLateUpload: without conditional puts, a request that has failed still replaces the object of its retry.
func archiveLateUpload(t *testing.T, direct harness.Archive) {
	a, held := direct, make(chan *http.Request, 1)
	front := putBehindFront(&a, t)
	client := harness.NewClient(t, a.StartServer(t, "--archive-single-writer"))
	direct.Reaches(t, harness.PutAll(t, client, "a=0"))
	front.serve(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodPut || !strings.Contains(r.URL.Path, "/log/") {
			front.store.ServeHTTP(w, r)
			return
		}
		body, _ := io.ReadAll(r.Body)
		late := r.Clone(context.Background())
		late.Body = io.NopCloser(bytes.NewReader(body))
		select {
		case held <- late:
		default:
		}
		w.WriteHeader(http.StatusForbidden)
	})
	harness.PutAll(t, client, "a=1")
	var late *http.Request
	select {
	case late = <-held:
	case <-time.After(harness.Patience):
		t.Fatal("no segment is uploaded")
	}
	revision := harness.PutAll(t, client, "a=2")
	front.serve(front.store.ServeHTTP)
	direct.Reaches(t, revision)
	direct.Reaches(t, harness.PutAll(t, client, "a=3"))
	answer := httptest.NewRecorder()
	front.store.ServeHTTP(answer, late)
	if keys := harness.KeysInSnapshot(t, direct.Restore(t, "latest")); answer.Code != http.StatusOK || keys["a"] != "3" {
		t.Errorf("the late request gets %d, and the archive has %v", answer.Code, keys)
	}
}

// archiveOddListing: a page that is no listing does not count as an empty one.
func archiveOddListing(t *testing.T, a harness.Archive) {
	writeSegments(t, a).Stop(t, syscall.SIGTERM)
	front := putBehindFront(&a, t)
	var listings atomic.Int32
	front.serve(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Query().Has("list-type") && listings.Add(1)%2 == 1 {
			io.WriteString(w, "<html><body>Maintenance</body></html>")
		} else {
			front.store.ServeHTTP(w, r)
		}
	})
	a.Prints(t, "restore latest --output "+t.TempDir()+"/out.db", "has revision 5 ")
}

func archiveInterrupted(t *testing.T, a harness.Archive) {
	a.Reaches(t, harness.PutAll(t, harness.NewClient(t, a.StartServer(t)), "a=1"))
	front, dir := putBehindFront(&a, t), t.TempDir()
	front.serve(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodGet && strings.Contains(r.URL.Path, ".db.") {
			front.hang(w, r)
		} else {
			front.store.ServeHTTP(w, r)
		}
	})
	// Under nohup, the command would inherit that the signal is ignored.
	if signal.Ignored(syscall.SIGHUP) {
		signal.Notify(make(chan os.Signal, 1), syscall.SIGHUP)
	}
	cmd := a.Command(t, "restore", "latest", "--output", dir+"/out.db")
	harness.Fine(t, cmd.Start())
	front.awaitHanging(t)
	harness.Fine(t, cmd.Process.Signal(syscall.SIGHUP))
	cmd.Wait()
	if left := harness.OK[[]os.DirEntry](t)(os.ReadDir(dir)); cmd.ProcessState.ExitCode() != 130 || len(left) > 0 {
		t.Errorf("%v; it has left %v", cmd.ProcessState, left)
	}
}

// writeSegments gives an archive a base at revision 1, and a segment for each of the revisions 2 to 5.
func writeSegments(t *testing.T, a harness.Archive, flags ...string) *harness.Server {
	s := a.StartServer(t, flags...)
	a.Reaches(t, 1)
	for n := range 4 {
		a.Reaches(t, harness.PutAll(t, harness.NewClient(t, s), fmt.Sprint("key=", n+2)))
	}
	return s
}

func flipMiddle(t testing.TB, path string) {
	content := harness.OK[[]byte](t)(os.ReadFile(path))
	harness.Damage(t, path, int64(len(content)-20), []byte{content[len(content)-20] ^ 1})
}

func TestArchiveBadInput(t *testing.T) {
	t.Parallel()
	intact := harness.ArchiveInDirectory(t)
	writeSegments(t, intact, "--archive-verify-interval=0").Stop(t, syscall.SIGTERM)
	fromEnd := func(a harness.Archive, n int) string {
		segments := a.Objects(t, "*/log/*/*")
		return segments[len(segments)-n]
	}
	base := func(a harness.Archive) string { return a.Objects(t, "*/base/*.db.*")[0] }
	const before = "the last moment before that is rev:3, "
	for _, row := range []struct {
		name, moment string
		change       func(*harness.Archive)
		parts        []string
	}{
		{"a wrong key", "latest", func(a *harness.Archive) { a.Key = harness.NewArchiveKey(t) }, []string{"it is the wrong key"}},
		{"no key", "latest", func(a *harness.Archive) { a.Key = "" }, []string{"give --archive-key-file"}},
		{"a key of another kind", "latest", func(a *harness.Archive) { a.Key = "/dev/null" }, []string{"it has no key"}},
		{"unencrypted", "latest --archive-unencrypted", func(a *harness.Archive) { a.Key = "" }, []string{"timeline 1 is encrypted"}},
		{"a wrong directory", "latest", func(a *harness.Archive) { a.URL += "/typo" }, []string{"/typo"}},
		{"an empty directory", "latest", func(a *harness.Archive) { a.URL = "file://" + t.TempDir() }, []string{"the archive is empty"}},
		{"a missing segment", "latest", func(a *harness.Archive) { os.Remove(fromEnd(*a, 2)) }, []string{"are missing", before}},
		{"a cut segment", "latest", func(a *harness.Archive) { os.Truncate(fromEnd(*a, 2), 300) }, []string{"is damaged", before}},
		{"an altered segment", "rev:5", func(a *harness.Archive) { flipMiddle(t, fromEnd(*a, 2)) }, []string{"is damaged", before}},
		{"an altered last segment", "latest", func(a *harness.Archive) { flipMiddle(t, fromEnd(*a, 1)) }, []string{"is damaged", "is rev:4"}},
		{"a moved segment", "rev:4", func(a *harness.Archive) { os.Rename(fromEnd(*a, 1), fromEnd(*a, 2)) }, []string{"a copy of another", before}},
		{"a missing base", "latest", func(a *harness.Archive) { os.Remove(base(*a)) }, []string{".db.zst.age is missing"}},
		{"a cut base", "latest", func(a *harness.Archive) { os.Truncate(base(*a), 400) }, []string{".db.zst.age is damaged"}},
		{"an altered base", "latest", func(a *harness.Archive) { flipMiddle(t, base(*a)) }, []string{".db.zst.age is damaged"}},
		{"a newer format", "latest", func(a *harness.Archive) { harness.Renew(t, a.Dir+"/timelines/00000001", []byte(`{"format":2}`)) }, []string{"needs a newer etch"}},
		{"the future", "2999-01-01T00:00:00Z", nil, []string{"is in the future"}},
		{"after the end", "rev:6", nil, []string{"is after the end of the archive, which is rev:5"}},
		{"before the beginning", "-10h", nil, []string{"is before the oldest base"}},
		{"no zone", "2026-12-27T10:51:00", nil, []string{"is not a moment"}},
		{"no such timeline", "latest --timeline 7", nil, []string{"there is no timeline 7"}},
	} {
		t.Run(row.name, func(t *testing.T) {
			a, out := harness.Archive{Key: intact.Key, Dir: t.TempDir()}, t.TempDir()
			a.URL = "file://" + a.Dir
			harness.Fine(t, os.CopyFS(a.Dir, os.DirFS(intact.Dir)))
			if row.change != nil {
				row.change(&a)
			}
			a.Refuses(t, fmt.Sprintf("restore %s --output %s/out.db", row.moment, out), row.parts...)
			if left := harness.OK[[]os.DirEntry](t)(os.ReadDir(out)); len(left) > 0 {
				t.Errorf("it has left %v", left)
			}
			if slices.Contains(row.parts, before) {
				a.Refuses(t, "verify", "the trial restore has failed")
				if keys := harness.KeysInSnapshot(t, a.Restore(t, "rev:3")); keys["key"] != "3" {
					t.Errorf("revision 3 has %v", keys)
				}
			}
		})
	}
	intact.Refuses(t, "restore latest --output "+intact.Key, "exists")

	// A member with a mistyped key must not begin a backup that the right key cannot read.
	s := harness.Archive{URL: intact.URL, Key: harness.NewArchiveKey(t)}.AttachServer(t)
	harness.Logs(t, s.Log, "it is the wrong key")
	if timelines := intact.Objects(t, "timelines/*"); len(timelines) != 1 {
		t.Errorf("timelines: %v", timelines)
	}
}

// TestArchiveTrialFindsDamage: the member reports the damage and takes a new base, from which later moments restore.
func TestArchiveTrialFindsDamage(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	s := writeSegments(t, a, "--archive-verify-interval=0")
	segments := a.Objects(t, "*/log/*/*")
	flipMiddle(t, segments[len(segments)-2])
	s.Args = append(s.Args, "--archive-verify-interval=1s")
	s.Restart(t, syscall.SIGTERM)
	harness.Logs(t, s.Log, filepath.Base(segments[len(segments)-2])+" is damaged")
	harness.MetricIsPositive(t, s, "etch_archive_verify_failures_total")
	harness.MetricIsPositive(t, s, "etch_archive_last_verified_timestamp_seconds")
	if keys := harness.KeysInSnapshot(t, a.Restore(t, "latest")); keys["key"] != "5" {
		t.Errorf("the archive has %v", keys)
	}
}

// writeWhileAway runs write while the member has no archive. It returns a command that restores a time of that absence.
func writeWhileAway(t *testing.T, a harness.Archive, write func(*clientv3.Client)) (s *harness.Server, command string) {
	s = writeSegments(t, a)
	s.Env = nil
	s.Args = nil
	s.Restart(t, syscall.SIGTERM)
	// Within a second of the last upload, a time is not in doubt.
	moment := time.Now().Add(1100 * time.Millisecond)
	write(harness.NewClient(t, s))
	time.Sleep(time.Until(moment))
	s.Env = a.Variables()
	s.Restart(t, syscall.SIGTERM)
	return s, fmt.Sprintf("restore %s --output %s/out.db", moment.Format(time.RFC3339Nano), t.TempDir())
}

// Writes that were made while the uploader was away have no known time, even if they fill several segments, and
// even if the first segment changes no key.
func TestArchiveRefusesATimeWithinALargeBacklog(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	var revision int64
	s, command := writeWhileAway(t, a, func(c *clientv3.Client) {
		large := strings.Repeat("x", 1<<20)
		for range 10 {
			_, err := c.UserGrantRole(harness.Timeout(), large, "role")
			harness.HasParts(t, "a grant to an unknown user", fmt.Sprint(err), "user name not found")
		}
		for range 12 {
			revision = harness.PutAll(t, c, "key="+large)
		}
	})
	a.Reaches(t, revision)
	a.Refuses(t, command, "is ambiguous", fmt.Sprintf("rev:%d --timeline 1: written at an unknown time", revision))

	// If a part of the backlog is damaged or missing, the error still names the revision before the backlog.
	s.Stop(t, syscall.SIGTERM)
	segments := a.Objects(t, "*/log/*/*")
	last := segments[len(segments)-1]
	flipMiddle(t, last)
	a.Refuses(t, command, "is ambiguous", "after rev:5", "is damaged")
	harness.Fine(t, os.Remove(last))
	a.Refuses(t, command, "is ambiguous", "rev:5")
}

// A change of users has no revision that could be offered, so the restore only warns.
func TestArchiveWarnsOfUsersWithinABacklog(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	_, command := writeWhileAway(t, a, func(c *clientv3.Client) {
		harness.OK[*clientv3.AuthRoleAddResponse](t)(c.RoleAdd(harness.Timeout(), "role"))
	})
	var out string
	harness.Until(t, "the archive reaches the time", harness.Holds(func() bool {
		var err error
		out, err = a.Try(t, strings.Fields(command)...)
		return err == nil
	}))
	harness.HasParts(t, command, out, "may have outdated users and roles")
}

// TestArchiveWithoutSegments: a time between two bases is not restored as the first of them.
func TestArchiveWithoutSegments(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	s := writeSegments(t, a, "--archive-base-interval=1s")
	first := a.Await(t, "a second base", func(l harness.ArchivedTimeline) bool { return len(l.Bases) > 1 })[0].Bases[0]
	s.Stop(t, syscall.SIGTERM)
	harness.Fine(t, os.RemoveAll(a.Objects(t, "*/log")[0]))
	moment := first.Time.Add(time.Millisecond).Format(time.RFC3339Nano)
	a.Refuses(t, fmt.Sprintf("restore %s --output %s/out.db", moment, t.TempDir()), "are missing")
}

// TestArchiveOfRestoredCopy: a rehearsal with a short retention leaves the history of the original cluster alone.
func TestArchiveOfRestoredCopy(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	writeSegments(t, a).Stop(t, syscall.SIGTERM)
	original := a.Objects(t, "00000001/*/*")
	s := harness.NewServer(t, "etch")
	harness.HasParts(t, "the restore", harness.Utl(harness.Programs["etcdutl"], ".", "snapshot", "restore", a.Restore(t, "latest"), "--data-dir", s.Dir,
		"--initial-cluster=default="+harness.PeerURL, "--initial-advertise-peer-urls="+harness.PeerURL), "exit status 0")
	s.Env, s.Args = a.Variables(), append(s.Args, "--archive-retention=1s", "--archive-interval=50ms", "--archive-verify-interval=2s")
	s.Start(t)
	client := harness.NewClient(t, s)
	a.Await(t, "a trial", func(l harness.ArchivedTimeline) bool { return l.Parent == 1 && l.Trial != nil })
	a.Prints(t, "put-back rev:3 --exact-key=key --overwrite --endpoints="+s.OwnEndpoint(), "repeat with rev:3 --timeline 1 --apply")
	for range 2 {
		revision := harness.PutAll(t, client, "key=copy")
		a.Await(t, "pruning", func(l harness.ArchivedTimeline) bool {
			harness.PutAll(t, client, "other=x")
			return l.From.Revision > revision
		})
	}
	s.Stop(t, syscall.SIGTERM)
	if left := a.Objects(t, "00000001/*/*"); len(left) == 0 || !slices.Equal(left, original) {
		t.Errorf("timeline 1 had %v, and has %v", original, left)
	}

	harness.Fine(t, os.RemoveAll(a.Objects(t, "00000002/base")[0]))
	a.Refuses(t, "restore latest --output "+t.TempDir()+"/out.db", "timeline 2 has later writes", "--timeline 1")
	harness.Fine(t, os.RemoveAll(a.Objects(t, "00000002/log")[0]))
	a.Refuses(t, "restore latest --output "+t.TempDir()+"/out.db", "a later restore", "--timeline 1")
}

// TestArchiveRetention: without further trials, old bases and segments go, and the verified base stays.
func TestArchiveRetention(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	s := a.StartServer(t, "--archive-base-interval=1s", "--archive-retention=1s", "--archive-verify-interval=0")
	client := harness.NewClient(t, s)
	a.Reaches(t, 1)
	a.Prints(t, "verify", "was not compared")
	verified := a.Await(t, "a trial", func(l harness.ArchivedTimeline) bool { return l.Trial != nil })[0].Bases[0]
	revision := harness.PutAll(t, client, "key=1", "key=2")
	last := a.Await(t, "pruning", func(l harness.ArchivedTimeline) bool {
		harness.PutAll(t, client, "other=x")
		return l.From.Revision > revision
	})[0]
	s.Stop(t, syscall.SIGTERM)
	if last.Bases[0] != verified {
		t.Errorf("the bases are %v, and the verified one was %v", last.Bases, verified)
	}
	a.Prints(t, "verify --all")
	a.Restore(t, fmt.Sprint("rev:", verified.Revision))
	a.Refuses(t, fmt.Sprintf("diff rev:%d latest", revision), "are missing")
}

// TestArchiveRestoreIsSmall: the file has neither the history nor its space, which could exceed the quota.
func TestArchiveRestoreIsSmall(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	client := harness.NewClient(t, a.StartServer(t))
	a.Reaches(t, harness.PutAll(t, client, slices.Repeat([]string{"key=" + strings.Repeat("x", 100_000)}, 50)...))
	path := a.Restore(t, "latest")
	if size := harness.OK[os.FileInfo](t)(os.Stat(path)).Size(); size > 1<<20 || len(harness.KeysInSnapshot(t, path)["key"]) != 100_000 {
		t.Errorf("the file has %d bytes", size)
	}
	if status := harness.Utl(harness.Programs["etcdutl"], ".", "snapshot", "status", path); !regexp.MustCompile(`, \d{13,}, `).MatchString(status) {
		t.Errorf("its status shows no raised revision: %s", status)
	}
}

// TestArchiveAfterASnapshotRestore: a cluster from an ordinary snapshot follows the newest timeline, each time.
func TestArchiveAfterASnapshotRestore(t *testing.T) {
	t.Parallel()
	a, c, path := harness.ArchiveInDirectory(t), harness.NewAutoCluster(t, 1), t.TempDir()+"/nightly.db"
	s := c.Members[0]
	s.Env = a.Variables()
	for n, flags := range [][]string{nil, {"--snapshot", path}, {"--from-archive"}, {"--snapshot", path}} {
		c.Launch(t, 0)
		c.Found(t, flags...)
		client := harness.NewClient(t, s)
		last := a.Reaches(t, harness.PutAll(t, client, fmt.Sprint("key=", n)))[n]
		if keys := harness.KeysInSnapshot(t, a.Restore(t, "latest")); last.Parent != n || keys["key"] != fmt.Sprint(n) {
			t.Fatalf("%+v has %v", last, keys)
		}
		snapshot := harness.OK[*clientv3.SnapshotResponse](t)(client.SnapshotWithVersion(t.Context())).Snapshot
		harness.Fine(t, os.WriteFile(path, harness.OK[[]byte](t)(io.ReadAll(snapshot)), 0o600))
		s.Stop(t, syscall.SIGKILL)
		harness.Fine(t, os.Rename(s.Dir, fmt.Sprint(path, n)))
	}

	// A disk that is rolled back is no restore, although its cluster began with one.
	for _, value := range []string{"key=new", "key=rolled back"} {
		harness.Fine(t, os.RemoveAll(s.Dir))
		harness.Fine(t, exec.Command("cp", "-a", "--sparse=always", path+"3", s.Dir).Run())
		s.Start(t)
		a.Reaches(t, harness.PutAll(t, harness.NewClient(t, s), value))
		a.Await(t, "its timeline", func(l harness.ArchivedTimeline) bool {
			return value == "key=new" || l.Timeline == 5 && l.To.Revision > 0
		})
		s.Stop(t, syscall.SIGKILL)
	}
	a.Refuses(t, "restore latest --output "+path+".out", "--timeline 4: ", "--timeline 5: ")
}

// TestArchiveNewKey: soon after a change of the key, the new one alone restores the latest state.
func TestArchiveNewKey(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	s, renewed := writeSegments(t, a), harness.Archive{URL: a.URL, Key: harness.NewArchiveKey(t)}
	harness.Renew(t, a.Key, append(harness.OK[[]byte](t)(os.ReadFile(renewed.Key)), harness.OK[[]byte](t)(os.ReadFile(a.Key))...))
	s.Restart(t, syscall.SIGTERM)
	a.Await(t, "a new base", func(l harness.ArchivedTimeline) bool { return l.Bases[len(l.Bases)-1].Revision == 5 })
	renewed.Restore(t, "latest")
	renewed.Refuses(t, "verify --all --archive-read-only", "the wrong key")
}

// TestArchiveKeepsAGivenRetention: a member without the setting takes it from the archive, not from the default.
func TestArchiveKeepsAGivenRetention(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	s := writeSegments(t, a, "--archive-retention=90d")
	s.Args = slices.DeleteFunc(s.Args, func(flag string) bool { return strings.Contains(flag, "retention") })
	s.Args = append(s.Args, "--archive-base-interval=1s")
	s.Restart(t, syscall.SIGTERM)
	a.Await(t, "a new base", func(l harness.ArchivedTimeline) bool { return l.Bases[len(l.Bases)-1].Revision == 5 })
	manifests := a.Objects(t, "*/base/*.json.*")
	read := exec.Command("sh", "-c", `age -d -i "$0" "$1" | zstd -d`, a.Key, manifests[len(manifests)-1])
	harness.HasParts(t, "its manifest", string(harness.OK[[]byte](t)(read.Output())), `"retention_ms":7776000000`)
}

// TestArchiveNotPrunedToADamagedBase: an older base stays while the one that would replace it cannot be read.
func TestArchiveNotPrunedToADamagedBase(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	s := writeSegments(t, a, "--archive-base-interval=1s", "--archive-verify-interval=0")
	a.Await(t, "a last base", func(l harness.ArchivedTimeline) bool { return l.Bases[len(l.Bases)-1].Revision == 5 })
	s.Stop(t, syscall.SIGTERM)
	for _, base := range a.Objects(t, "*/base/*.db.*")[1:] {
		flipMiddle(t, base)
	}
	s.Args = append(s.Args, "--archive-base-interval=1h", "--archive-retention=1s")
	s.Start(t)
	harness.MetricIsPositive(t, s, `etch_archive_errors_total{operation="prune"}`)
	a.Prints(t, "restore latest --output "+t.TempDir()+"/out.db", "has revision 5 ", "replaying from an older base")
}

// archiveFull: a shorter retention and `delete` free a store that takes nothing.
func archiveFull(t *testing.T, a harness.Archive) {
	front := putBehindFront(&a, t)
	s := writeSegments(t, a, "--archive-base-interval=1s", "--archive-verify-interval=0")
	a.Await(t, "a last base", func(l harness.ArchivedTimeline) bool { return l.Bases[len(l.Bases)-1].Revision == 5 })
	s.Stop(t, syscall.SIGTERM)
	var hasRoom atomic.Bool
	front.serve(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPut && !hasRoom.Load() {
			w.WriteHeader(http.StatusForbidden)
			return
		}
		hasRoom.CompareAndSwap(false, r.URL.Query().Has("delete"))
		front.store.ServeHTTP(w, r)
	})
	s.Args = append(s.Args, "--archive-retention=1s")
	s.Start(t)
	a.Reaches(t, harness.PutAll(t, harness.NewClient(t, s), "key=last"))
	s.Stop(t, syscall.SIGTERM)
	hasRoom.Store(false)
	a.Prints(t, "delete 1 --apply --force", "Deleted timeline 1")
}
