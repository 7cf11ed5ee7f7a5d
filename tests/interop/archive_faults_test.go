package interop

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
)

// storeFront stands before an archive's store. A test replaces its handler.
type storeFront struct {
	store   http.Handler
	handler atomic.Pointer[http.Handler]
	hanging atomic.Int32
}

func (a *archive) putBehindFront(t testing.TB) *storeFront {
	at := slices.IndexFunc(a.env, func(v string) bool { return strings.HasPrefix(v, "AWS_ENDPOINT_URL=") })
	proxy := httputil.NewSingleHostReverseProxy(ok[*url.URL](t)(url.Parse(strings.TrimPrefix(a.env[at], "AWS_ENDPOINT_URL="))))
	proxy.Transport, proxy.ErrorHandler = &http.Transport{}, func(w http.ResponseWriter, _ *http.Request, _ error) { w.WriteHeader(502) }
	front := &storeFront{store: proxy}
	front.serve(proxy.ServeHTTP)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { (*front.handler.Load()).ServeHTTP(w, r) }))
	t.Cleanup(server.Close)
	a.env = slices.Replace(slices.Clone(a.env), at, at+1, "AWS_ENDPOINT_URL="+server.URL)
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
	until(t, "a request hangs", func() error {
		if f.hanging.Load() == 0 {
			return io.ErrNoProgress
		}
		return nil
	})
}

// metricIsPositive waits until a series is above 0.
func metricIsPositive(t testing.TB, s *Server, series string) {
	t.Helper()
	until(t, series, func() error {
		if _, values := (&Side{Server: s}).families(t); values[series] == "" || values[series] == "0" {
			return fmt.Errorf("it is %q", values[series])
		}
		return nil
	})
}

// archiveStoreFails: a member starts, writes and stops whatever the store does, and later uploads all of it.
func archiveStoreFails(t *testing.T, direct archive) {
	a := direct
	front := a.putBehindFront(t)
	s := a.startServer(t)
	client := newClient(t, s)
	direct.reaches(t, putAll(t, client, "a=0"))

	front.serve(front.hang)
	putAll(t, client, "a=1")
	front.awaitHanging(t)
	putAll(t, client, "a=2", "a=3")
	metricIsPositive(t, s, "etch_archive_lag_seconds")
	s.Restart(t, syscall.SIGTERM)
	putAll(t, newClient(t, s), "a=4")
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
		putAll(t, newClient(t, s), "a="+why)
		logs(t, s.Log, why)
		metricIsPositive(t, s, `etch_archive_errors_total{operation="segment"}`)
		if strings.Contains(s.Log.String(), s3Secret) {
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
	if timelines := direct.reaches(t, putAll(t, newClient(t, s), "a=last")); len(timelines) != 1 {
		t.Errorf("timelines: %+v", timelines)
	}
	metricIs(t, s, "etch_archive_lag_seconds", "0")
	if keys := keysInSnapshot(t, direct.restore(t, "rev:5")); keys["a"] != "3" {
		t.Errorf("revision 5 has %v", keys)
	}
}

// archiveLateUpload: without conditional puts, a request that has failed still replaces the object of its retry.
func archiveLateUpload(t *testing.T, direct archive) {
	a, held := direct, make(chan *http.Request, 1)
	front := a.putBehindFront(t)
	client := newClient(t, a.startServer(t, "--archive-single-writer"))
	direct.reaches(t, putAll(t, client, "a=0"))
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
	putAll(t, client, "a=1")
	var late *http.Request
	select {
	case late = <-held:
	case <-time.After(patience):
		t.Fatal("no segment is uploaded")
	}
	revision := putAll(t, client, "a=2")
	front.serve(front.store.ServeHTTP)
	direct.reaches(t, revision)
	direct.reaches(t, putAll(t, client, "a=3"))
	answer := httptest.NewRecorder()
	front.store.ServeHTTP(answer, late)
	if keys := keysInSnapshot(t, direct.restore(t, "latest")); answer.Code != http.StatusOK || keys["a"] != "3" {
		t.Errorf("the late request gets %d, and the archive has %v", answer.Code, keys)
	}
}

// archiveOddListing: a page that is no listing does not count as an empty one.
func archiveOddListing(t *testing.T, a archive) {
	writeSegments(t, a).Stop(t, syscall.SIGTERM)
	front := a.putBehindFront(t)
	var listings atomic.Int32
	front.serve(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Query().Has("list-type") && listings.Add(1)%2 == 1 {
			io.WriteString(w, "<html><body>Maintenance</body></html>")
		} else {
			front.store.ServeHTTP(w, r)
		}
	})
	a.prints(t, "restore latest --output "+t.TempDir()+"/out.db", "has revision 5 ")
}

func archiveInterrupted(t *testing.T, a archive) {
	a.reaches(t, putAll(t, newClient(t, a.startServer(t)), "a=1"))
	front, dir := a.putBehindFront(t), t.TempDir()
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
	cmd := a.command(t, "restore", "latest", "--output", dir+"/out.db")
	fine(t, cmd.Start())
	front.awaitHanging(t)
	fine(t, cmd.Process.Signal(syscall.SIGHUP))
	cmd.Wait()
	if left := ok[[]os.DirEntry](t)(os.ReadDir(dir)); cmd.ProcessState.ExitCode() != 130 || len(left) > 0 {
		t.Errorf("%v; it has left %v", cmd.ProcessState, left)
	}
}

// writeSegments gives an archive a base at revision 1, and a segment for each of the revisions 2 to 5.
func writeSegments(t *testing.T, a archive, flags ...string) *Server {
	s := a.startServer(t, flags...)
	a.reaches(t, 1)
	for n := range 4 {
		a.reaches(t, putAll(t, newClient(t, s), fmt.Sprint("key=", n+2)))
	}
	return s
}

func flipMiddle(t testing.TB, path string) {
	content := ok[[]byte](t)(os.ReadFile(path))
	damage(t, path, int64(len(content)-20), []byte{content[len(content)-20] ^ 1})
}

func TestArchiveBadInput(t *testing.T) {
	t.Parallel()
	intact := archiveInDirectory(t)
	writeSegments(t, intact, "--archive-verify-interval=0").Stop(t, syscall.SIGTERM)
	fromEnd := func(a archive, n int) string {
		segments := a.objects(t, "*/log/*/*")
		return segments[len(segments)-n]
	}
	base := func(a archive) string { return a.objects(t, "*/base/*.db.*")[0] }
	const before = "the last moment before that is rev:3, "
	for _, row := range []struct {
		name, moment string
		change       func(*archive)
		parts        []string
	}{
		{"a wrong key", "latest", func(a *archive) { a.key = newArchiveKey(t) }, []string{"it is the wrong key"}},
		{"no key", "latest", func(a *archive) { a.key = "" }, []string{"give --archive-key-file"}},
		{"a key of another kind", "latest", func(a *archive) { a.key = "/dev/null" }, []string{"it has no key"}},
		{"unencrypted", "latest --archive-unencrypted", func(a *archive) { a.key = "" }, []string{"timeline 1 is encrypted"}},
		{"a wrong directory", "latest", func(a *archive) { a.url += "/typo" }, []string{"/typo"}},
		{"an empty directory", "latest", func(a *archive) { a.url = "file://" + t.TempDir() }, []string{"the archive is empty"}},
		{"a missing segment", "latest", func(a *archive) { os.Remove(fromEnd(*a, 2)) }, []string{"are missing", before}},
		{"a cut segment", "latest", func(a *archive) { os.Truncate(fromEnd(*a, 2), 300) }, []string{"is damaged", before}},
		{"an altered segment", "rev:5", func(a *archive) { flipMiddle(t, fromEnd(*a, 2)) }, []string{"is damaged", before}},
		{"an altered last segment", "latest", func(a *archive) { flipMiddle(t, fromEnd(*a, 1)) }, []string{"is damaged", "is rev:4"}},
		{"a moved segment", "rev:4", func(a *archive) { os.Rename(fromEnd(*a, 1), fromEnd(*a, 2)) }, []string{"a copy of another", before}},
		{"a missing base", "latest", func(a *archive) { os.Remove(base(*a)) }, []string{".db.zst.age is missing"}},
		{"a cut base", "latest", func(a *archive) { os.Truncate(base(*a), 400) }, []string{".db.zst.age is damaged"}},
		{"an altered base", "latest", func(a *archive) { flipMiddle(t, base(*a)) }, []string{".db.zst.age is damaged"}},
		{"a newer format", "latest", func(a *archive) { renew(t, a.dir+"/timelines/00000001", []byte(`{"format":2}`)) }, []string{"needs a newer etch"}},
		{"the future", "2999-01-01T00:00:00Z", nil, []string{"is in the future"}},
		{"after the end", "rev:6", nil, []string{"is after the end of the archive, which is rev:5"}},
		{"before the beginning", "-10h", nil, []string{"is before the oldest base"}},
		{"no zone", "2026-12-27T10:51:00", nil, []string{"is not a moment"}},
		{"no such timeline", "latest --timeline 7", nil, []string{"there is no timeline 7"}},
	} {
		t.Run(row.name, func(t *testing.T) {
			a, out := archive{key: intact.key, dir: t.TempDir()}, t.TempDir()
			a.url = "file://" + a.dir
			fine(t, os.CopyFS(a.dir, os.DirFS(intact.dir)))
			if row.change != nil {
				row.change(&a)
			}
			a.refuses(t, fmt.Sprintf("restore %s --output %s/out.db", row.moment, out), row.parts...)
			if left := ok[[]os.DirEntry](t)(os.ReadDir(out)); len(left) > 0 {
				t.Errorf("it has left %v", left)
			}
			if slices.Contains(row.parts, before) {
				a.refuses(t, "verify", "the trial restore has failed")
				if keys := keysInSnapshot(t, a.restore(t, "rev:3")); keys["key"] != "3" {
					t.Errorf("revision 3 has %v", keys)
				}
			}
		})
	}
	intact.refuses(t, "restore latest --output "+intact.key, "exists")

	// A member with a mistyped key must not begin a backup that the right key cannot read.
	s := newServer(t, "etch")
	s.Env = archive{url: intact.url, key: newArchiveKey(t)}.variables()
	s.Start(t)
	logs(t, s.Log, "it is the wrong key")
	if timelines := intact.objects(t, "timelines/*"); len(timelines) != 1 {
		t.Errorf("timelines: %v", timelines)
	}
}

// TestArchiveTrialFindsDamage: the member reports the damage and takes a new base, from which later moments restore.
func TestArchiveTrialFindsDamage(t *testing.T) {
	t.Parallel()
	a := archiveInDirectory(t)
	s := writeSegments(t, a, "--archive-verify-interval=0")
	segments := a.objects(t, "*/log/*/*")
	flipMiddle(t, segments[len(segments)-2])
	s.Args = append(s.Args, "--archive-verify-interval=1s")
	s.Restart(t, syscall.SIGTERM)
	logs(t, s.Log, filepath.Base(segments[len(segments)-2])+" is damaged")
	metricIsPositive(t, s, "etch_archive_verify_failures_total")
	metricIsPositive(t, s, "etch_archive_last_verified_timestamp_seconds")
	if keys := keysInSnapshot(t, a.restore(t, "latest")); keys["key"] != "5" {
		t.Errorf("the archive has %v", keys)
	}
}

// writeWhileAway runs write while the member has no archive. It returns a command that restores a time of that absence.
func writeWhileAway(t *testing.T, a archive, write func(*clientv3.Client)) (s *Server, command string) {
	s = writeSegments(t, a)
	s.Env = nil
	s.Args = nil
	s.Restart(t, syscall.SIGTERM)
	// Within a second of the last upload, a time is not in doubt.
	moment := time.Now().Add(1100 * time.Millisecond)
	write(newClient(t, s))
	time.Sleep(time.Until(moment))
	s.Env = a.variables()
	s.Restart(t, syscall.SIGTERM)
	return s, fmt.Sprintf("restore %s --output %s/out.db", moment.Format(time.RFC3339Nano), t.TempDir())
}

// Writes that were made while the uploader was away have no known time, even if they fill several segments, and
// even if the first segment changes no key.
func TestArchiveRefusesATimeWithinALargeBacklog(t *testing.T) {
	t.Parallel()
	a := archiveInDirectory(t)
	var revision int64
	s, command := writeWhileAway(t, a, func(c *clientv3.Client) {
		large := strings.Repeat("x", 1<<20)
		for range 10 {
			_, err := c.UserGrantRole(timeout(), large, "role")
			hasParts(t, "a grant to an unknown user", fmt.Sprint(err), "user name not found")
		}
		for range 12 {
			revision = putAll(t, c, "key="+large)
		}
	})
	a.reaches(t, revision)
	a.refuses(t, command, "is ambiguous", fmt.Sprintf("rev:%d --timeline 1: written at an unknown time", revision))

	// If a part of the backlog is damaged or missing, the error still names the revision before the backlog.
	s.Stop(t, syscall.SIGTERM)
	segments := a.objects(t, "*/log/*/*")
	last := segments[len(segments)-1]
	flipMiddle(t, last)
	a.refuses(t, command, "is ambiguous", "after rev:5", "is damaged")
	fine(t, os.Remove(last))
	a.refuses(t, command, "is ambiguous", "rev:5")
}

// A change of users has no revision that could be offered, so the restore only warns.
func TestArchiveWarnsOfUsersWithinABacklog(t *testing.T) {
	t.Parallel()
	a := archiveInDirectory(t)
	_, command := writeWhileAway(t, a, func(c *clientv3.Client) {
		ok[*clientv3.AuthRoleAddResponse](t)(c.RoleAdd(timeout(), "role"))
	})
	var out string
	until(t, "the archive reaches the time", holds(func() bool {
		var err error
		out, err = a.try(t, strings.Fields(command)...)
		return err == nil
	}))
	hasParts(t, command, out, "may have outdated users and roles")
}

// TestArchiveWithoutSegments: a time between two bases is not restored as the first of them.
func TestArchiveWithoutSegments(t *testing.T) {
	t.Parallel()
	a := archiveInDirectory(t)
	s := writeSegments(t, a, "--archive-base-interval=1s")
	first := a.await(t, "a second base", func(l archivedTimeline) bool { return len(l.Bases) > 1 })[0].Bases[0]
	s.Stop(t, syscall.SIGTERM)
	fine(t, os.RemoveAll(a.objects(t, "*/log")[0]))
	moment := first.Time.Add(time.Millisecond).Format(time.RFC3339Nano)
	a.refuses(t, fmt.Sprintf("restore %s --output %s/out.db", moment, t.TempDir()), "are missing")
}

// TestArchiveOfRestoredCopy: a rehearsal with a short retention leaves the history of the original cluster alone.
func TestArchiveOfRestoredCopy(t *testing.T) {
	t.Parallel()
	a := archiveInDirectory(t)
	writeSegments(t, a).Stop(t, syscall.SIGTERM)
	original := a.objects(t, "00000001/*/*")
	s := newServer(t, "etch")
	hasParts(t, "the restore", utl(programs["etcdutl"], ".", "snapshot", "restore", a.restore(t, "latest"), "--data-dir", s.Dir,
		"--initial-cluster=default="+peerURL, "--initial-advertise-peer-urls="+peerURL), "exit status 0")
	s.Env, s.Args = a.variables(), append(s.Args, "--archive-retention=1s", "--archive-interval=50ms", "--archive-verify-interval=2s")
	s.Start(t)
	client := newClient(t, s)
	a.await(t, "a trial", func(l archivedTimeline) bool { return l.Parent == 1 && l.Trial != nil })
	a.prints(t, "put-back rev:3 --exact-key=key --overwrite --endpoints="+s.own(), "repeat with rev:3 --timeline 1 --apply")
	for range 2 {
		revision := putAll(t, client, "key=copy")
		a.await(t, "pruning", func(l archivedTimeline) bool {
			putAll(t, client, "other=x")
			return l.From.Revision > revision
		})
	}
	s.Stop(t, syscall.SIGTERM)
	if left := a.objects(t, "00000001/*/*"); len(left) == 0 || !slices.Equal(left, original) {
		t.Errorf("timeline 1 had %v, and has %v", original, left)
	}

	fine(t, os.RemoveAll(a.objects(t, "00000002/base")[0]))
	a.refuses(t, "restore latest --output "+t.TempDir()+"/out.db", "timeline 2 has later writes", "--timeline 1")
	fine(t, os.RemoveAll(a.objects(t, "00000002/log")[0]))
	a.refuses(t, "restore latest --output "+t.TempDir()+"/out.db", "a later restore", "--timeline 1")
}

// TestArchiveRetention: without further trials, old bases and segments go, and the verified base stays.
func TestArchiveRetention(t *testing.T) {
	t.Parallel()
	a := archiveInDirectory(t)
	s := a.startServer(t, "--archive-base-interval=1s", "--archive-retention=1s", "--archive-verify-interval=0")
	client := newClient(t, s)
	a.reaches(t, 1)
	a.prints(t, "verify", "was not compared")
	verified := a.await(t, "a trial", func(l archivedTimeline) bool { return l.Trial != nil })[0].Bases[0]
	revision := putAll(t, client, "key=1", "key=2")
	last := a.await(t, "pruning", func(l archivedTimeline) bool {
		putAll(t, client, "other=x")
		return l.From.Revision > revision
	})[0]
	s.Stop(t, syscall.SIGTERM)
	if last.Bases[0] != verified {
		t.Errorf("the bases are %v, and the verified one was %v", last.Bases, verified)
	}
	a.prints(t, "verify --all")
	a.restore(t, fmt.Sprint("rev:", verified.Revision))
	a.refuses(t, fmt.Sprintf("diff rev:%d latest", revision), "are missing")
}

// TestArchiveRestoreIsSmall: the file has neither the history nor its space, which could exceed the quota.
func TestArchiveRestoreIsSmall(t *testing.T) {
	t.Parallel()
	a := archiveInDirectory(t)
	client := newClient(t, a.startServer(t))
	a.reaches(t, putAll(t, client, slices.Repeat([]string{"key=" + strings.Repeat("x", 100_000)}, 50)...))
	path := a.restore(t, "latest")
	if size := ok[os.FileInfo](t)(os.Stat(path)).Size(); size > 1<<20 || len(keysInSnapshot(t, path)["key"]) != 100_000 {
		t.Errorf("the file has %d bytes", size)
	}
	if status := utl(programs["etcdutl"], ".", "snapshot", "status", path); !regexp.MustCompile(`, \d{13,}, `).MatchString(status) {
		t.Errorf("its status shows no raised revision: %s", status)
	}
}

// TestArchiveAfterASnapshotRestore: a cluster from an ordinary snapshot follows the newest timeline, each time.
func TestArchiveAfterASnapshotRestore(t *testing.T) {
	t.Parallel()
	a, c, path := archiveInDirectory(t), newAutoCluster(t, 1), t.TempDir()+"/nightly.db"
	s := c.members[0]
	s.Env = a.variables()
	for n, flags := range [][]string{nil, {"--snapshot", path}, {"--from-archive"}, {"--snapshot", path}} {
		c.launch(t, 0)
		c.found(t, flags...)
		client := newClient(t, s)
		last := a.reaches(t, putAll(t, client, fmt.Sprint("key=", n)))[n]
		if keys := keysInSnapshot(t, a.restore(t, "latest")); last.Parent != n || keys["key"] != fmt.Sprint(n) {
			t.Fatalf("%+v has %v", last, keys)
		}
		snapshot := ok[*clientv3.SnapshotResponse](t)(client.SnapshotWithVersion(t.Context())).Snapshot
		fine(t, os.WriteFile(path, ok[[]byte](t)(io.ReadAll(snapshot)), 0o600))
		s.Stop(t, syscall.SIGKILL)
		fine(t, os.Rename(s.Dir, fmt.Sprint(path, n)))
	}

	// A disk that is rolled back is no restore, although its cluster began with one.
	for _, value := range []string{"key=new", "key=rolled back"} {
		fine(t, os.RemoveAll(s.Dir))
		fine(t, exec.Command("cp", "-a", "--sparse=always", path+"3", s.Dir).Run())
		s.Start(t)
		a.reaches(t, putAll(t, newClient(t, s), value))
		a.await(t, "its timeline", func(l archivedTimeline) bool { return value == "key=new" || l.Timeline == 5 && l.To.Revision > 0 })
		s.Stop(t, syscall.SIGKILL)
	}
	a.refuses(t, "restore latest --output "+path+".out", "--timeline 4: ", "--timeline 5: ")
}

// TestArchiveNewKey: soon after a change of the key, the new one alone restores the latest state.
func TestArchiveNewKey(t *testing.T) {
	t.Parallel()
	a := archiveInDirectory(t)
	s, renewed := writeSegments(t, a), archive{url: a.url, key: newArchiveKey(t)}
	renew(t, a.key, append(ok[[]byte](t)(os.ReadFile(renewed.key)), ok[[]byte](t)(os.ReadFile(a.key))...))
	s.Restart(t, syscall.SIGTERM)
	a.await(t, "a new base", func(l archivedTimeline) bool { return l.Bases[len(l.Bases)-1].Revision == 5 })
	renewed.restore(t, "latest")
	renewed.refuses(t, "verify --all --archive-read-only", "the wrong key")
}

// TestArchiveKeepsAGivenRetention: a member without the setting takes it from the archive, not from the default.
func TestArchiveKeepsAGivenRetention(t *testing.T) {
	t.Parallel()
	a := archiveInDirectory(t)
	s := writeSegments(t, a, "--archive-retention=90d")
	s.Args = slices.DeleteFunc(s.Args, func(flag string) bool { return strings.Contains(flag, "retention") })
	s.Args = append(s.Args, "--archive-base-interval=1s")
	s.Restart(t, syscall.SIGTERM)
	a.await(t, "a new base", func(l archivedTimeline) bool { return l.Bases[len(l.Bases)-1].Revision == 5 })
	manifests := a.objects(t, "*/base/*.json.*")
	read := exec.Command("sh", "-c", `age -d -i "$0" "$1" | zstd -d`, a.key, manifests[len(manifests)-1])
	hasParts(t, "its manifest", string(ok[[]byte](t)(read.Output())), `"retention_ms":7776000000`)
}

// TestArchiveNotPrunedToADamagedBase: an older base stays while the one that would replace it cannot be read.
func TestArchiveNotPrunedToADamagedBase(t *testing.T) {
	t.Parallel()
	a := archiveInDirectory(t)
	s := writeSegments(t, a, "--archive-base-interval=1s", "--archive-verify-interval=0")
	a.await(t, "a last base", func(l archivedTimeline) bool { return l.Bases[len(l.Bases)-1].Revision == 5 })
	s.Stop(t, syscall.SIGTERM)
	for _, base := range a.objects(t, "*/base/*.db.*")[1:] {
		flipMiddle(t, base)
	}
	s.Args = append(s.Args, "--archive-base-interval=1h", "--archive-retention=1s")
	s.Start(t)
	metricIsPositive(t, s, `etch_archive_errors_total{operation="prune"}`)
	a.prints(t, "restore latest --output "+t.TempDir()+"/out.db", "has revision 5 ", "replaying from an older base")
}

// archiveFull: a shorter retention and `delete` free a store that takes nothing.
func archiveFull(t *testing.T, a archive) {
	front := a.putBehindFront(t)
	s := writeSegments(t, a, "--archive-base-interval=1s", "--archive-verify-interval=0")
	a.await(t, "a last base", func(l archivedTimeline) bool { return l.Bases[len(l.Bases)-1].Revision == 5 })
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
	a.reaches(t, putAll(t, newClient(t, s), "key=last"))
	s.Stop(t, syscall.SIGTERM)
	hasRoom.Store(false)
	a.prints(t, "delete 1 --apply --force", "Deleted timeline 1")
}
