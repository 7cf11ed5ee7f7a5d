package interop

// Archives for tests: a directory, or a prefix in SeaweedFS on loopback. Every process gets fixed keys and no other
// AWS_* variable of the test's, so none looks for credentials at a metadata address.

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

const (
	s3KeyID  = "test-key"
	s3Secret = "test-secret"
)

// installed is the path of a program that .ci/setup installs.
func installed(t testing.TB, name string) string {
	t.Helper()
	path, err := exec.LookPath(name)
	if err != nil && os.Getenv("CI") == "" {
		t.Skipf("NOT CHECKED: there is no %s; .ci/setup installs it", name)
	}
	fine(t, err)
	return path
}

// startS3 starts SeaweedFS with the bucket "backups", and returns its endpoint.
func startS3(t testing.TB) string {
	t.Helper()
	args := []string{
		"server", "-dir=.", "-ip=127.0.0.1", "-master.telemetry=false", "-s3", "-s3.port.iceberg=0", "-volume.max=64",
		"-master.volumeSizeLimitMB=256", "-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock",
	}
	endpoint := ""
	for _, part := range []string{"master", "volume", "filer", "s3"} {
		port := freePort(t)
		args = append(args, fmt.Sprintf("-%s.port=%d", part, port), fmt.Sprintf("-%s.port.grpc=%d", part, freePort(t)))
		endpoint = fmt.Sprint("http://127.0.0.1:", port)
	}
	log := daemon(t, t.TempDir(), []string{"AWS_ACCESS_KEY_ID=" + s3KeyID, "AWS_SECRET_ACCESS_KEY=" + s3Secret}, "weed", args...)
	// An object of this size needs a volume, which the first write creates.
	for _, request := range [][]string{{endpoint + "/backups"}, {endpoint + "/backups/ready", "-d", strings.Repeat("x", 5000)}} {
		until(t, "SeaweedFS takes a write", func() error {
			sign := []string{"-q", "-sf", "-m30", "--noproxy", "*", "-XPUT", "--aws-sigv4", "aws:amz:us-east-1:s3",
				"-u", s3KeyID + ":" + s3Secret, "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"}
			if err := exec.Command("curl", append(sign, request...)...).Run(); err != nil {
				time.Sleep(200 * time.Millisecond)
				return fmt.Errorf("%w\n%s", err, log.Tail())
			}
			return nil
		})
	}
	return endpoint
}

// archive is the place of an archive, and its key.
type archive struct {
	url, key string
	dir      string // only of a directory
	env      []string
}

func newArchiveKey(t testing.TB, flags ...string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "archive.key")
	fine(t, exec.Command(installed(t, "age-keygen"), append(flags, "-o", path)...).Run())
	return path
}

func archiveInDirectory(t testing.TB) archive {
	dir := t.TempDir()
	return archive{url: "file://" + dir, key: newArchiveKey(t), dir: dir}
}

func archiveInBucket(t testing.TB, endpoint string) archive {
	metadata := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		t.Errorf("a request for credentials: %s", r.URL)
	}))
	t.Cleanup(metadata.Close)
	return archive{url: fmt.Sprint("s3://backups/cluster-", freePort(t)), key: newArchiveKey(t), env: []string{
		"AWS_ACCESS_KEY_ID=" + s3KeyID, "AWS_SECRET_ACCESS_KEY=" + s3Secret, "AWS_REGION=us-east-1",
		"AWS_ENDPOINT_URL=" + endpoint, "AWS_METADATA_ENDPOINT=" + metadata.URL,
	}}
}

// variables are those of a member that writes the archive, and of the tool.
func (a archive) variables() []string {
	return append([]string{"ETCD_ARCHIVE_URL=" + a.url, "ETCD_ARCHIVE_KEY_FILE=" + a.key}, a.env...)
}

// startServer starts a single member that writes the archive.
func (a archive) startServer(t testing.TB, flags ...string) *Server {
	t.Helper()
	s := newServer(t, "etch", append([]string{"--archive-interval=50ms"}, flags...)...)
	s.Env = a.variables()
	s.Start(t)
	return s
}

// command is a call of `etch archive`.
func (a archive) command(t testing.TB, args ...string) *exec.Cmd {
	ctx, cancel := context.WithTimeout(t.Context(), 5*patience)
	t.Cleanup(cancel)
	cmd := exec.CommandContext(ctx, programs["etch"], append([]string{"archive"}, args...)...)
	cmd.Env = append(a.variables(), "TMPDIR="+os.TempDir())
	return cmd
}

// try runs `etch archive`, and returns all that it prints.
func (a archive) try(t testing.TB, args ...string) (string, error) {
	out, err := a.command(t, args...).CombinedOutput()
	if err != nil {
		err = fmt.Errorf("etch archive %s: %w\n%s", strings.Join(args, " "), err, out)
	}
	return string(out), err
}

// prints demands that a command succeeds, and prints these parts.
func (a archive) prints(t testing.TB, command string, parts ...string) string {
	t.Helper()
	out := ok[string](t)(a.try(t, strings.Fields(command)...))
	hasParts(t, command, out, parts...)
	return out
}

// refuses demands that a command fails with these parts in its message.
func (a archive) refuses(t testing.TB, command string, parts ...string) {
	t.Helper()
	out, err := a.try(t, strings.Fields(command)...)
	if err == nil || !strings.Contains(err.Error(), "exit status 1\n") {
		t.Errorf("%s: %v\n%s", command, err, out)
	}
	hasParts(t, command, out, parts...)
}

func hasParts(t testing.TB, what, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("%s: no %q in:\n%s", what, part, text)
		}
	}
}

type archivedMoment struct {
	Revision int64
	Time     time.Time
}

// archivedTimeline is a line of `etch archive list`.
type archivedTimeline struct {
	Timeline, Parent int
	Reason           string
	From, To         archivedMoment
	Good             archivedMoment
	Bases, Suspect   []archivedMoment
	Trial            *struct{ Failure string }
}

// await waits until the newest timeline is as wanted, and returns all timelines.
func (a archive) await(t testing.TB, what string, wanted func(archivedTimeline) bool) []archivedTimeline {
	t.Helper()
	var list struct{ Timelines []archivedTimeline }
	until(t, what, func() error {
		out, err := a.try(t, "list", "-w", "json")
		list.Timelines = nil
		if err == nil {
			fine(t, json.Unmarshal([]byte(out), &list))
			if n := len(list.Timelines); n > 0 && wanted(list.Timelines[n-1]) {
				return nil
			}
		}
		time.Sleep(100 * time.Millisecond)
		return fmt.Errorf("the archive has %s", out)
	})
	return list.Timelines
}

// reaches waits until a revision can be restored from the newest timeline.
func (a archive) reaches(t testing.TB, revision int64) []archivedTimeline {
	t.Helper()
	return a.await(t, fmt.Sprint("the archive reaches revision ", revision), func(l archivedTimeline) bool {
		return l.To.Revision >= revision
	})
}

// restore writes the snapshot of a moment, and returns its path.
func (a archive) restore(t testing.TB, moment string, flags ...string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "restored.db")
	ok[string](t)(a.try(t, append([]string{"restore", moment, "--output", path}, flags...)...))
	return path
}

// objects lists the files of an archive in a directory.
func (a archive) objects(t testing.TB, pattern string) []string {
	return ok[[]string](t)(filepath.Glob(filepath.Join(a.dir, pattern)))
}

// keysInSnapshot reads the keys that exist with bbolt.
func keysInSnapshot(t testing.TB, path string) map[string]string {
	t.Helper()
	db, keys := ok[*bbolt.DB](t)(bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true})), map[string]string{}
	defer db.Close()
	fine(t, db.View(func(tx *bbolt.Tx) error {
		return tx.Bucket([]byte("key")).ForEach(func(revision, row []byte) error {
			var kv mvccpb.KeyValue
			err := proto.Unmarshal(row, &kv)
			keys[string(kv.Key)] = string(kv.Value)
			if isDeleted := len(revision) == 18 && bytes.HasSuffix(revision, []byte("t")); isDeleted || len(kv.Key) == 0 {
				delete(keys, string(kv.Key))
			}
			return err
		})
	}))
	return keys
}

// awaitRevision waits until the watcher has seen a revision.
func (o *observer) awaitRevision(t testing.TB, revision int64) {
	t.Helper()
	until(t, o.name+" catches up", func() error {
		o.mu.Lock()
		defer o.mu.Unlock()
		if last := int64(len(o.events) + 1); last < revision {
			return fmt.Errorf("it is at revision %d of %d: %s", last, revision, o.wrong)
		}
		return nil
	})
}

// hasSeen demands that these are the keys that the watcher had at a revision.
func (o *observer) hasSeen(t testing.TB, revision int64, keys map[string]string) {
	t.Helper()
	o.awaitRevision(t, revision)
	o.mu.Lock()
	defer o.mu.Unlock()
	seen := map[string]string{}
	for _, event := range o.events[:revision-1] {
		key, value, _ := strings.Cut(event, "=")
		seen[key] = value
	}
	if !maps.Equal(seen, keys) {
		differing := slices.DeleteFunc(slices.Collect(maps.Keys(seen)), func(key string) bool { return seen[key] == keys[key] })
		t.Errorf("revision %d has %d keys, and the watcher saw %d; these differ: %v", revision, len(keys), len(seen), differing)
	}
}
