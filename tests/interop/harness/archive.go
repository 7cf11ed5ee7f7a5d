package harness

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
	"syscall"
	"testing"
	"time"

	"go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

const (
	S3KeyID  = "test-key"
	S3Secret = "test-secret"
)

// Installed is the path of a program that .ci/setup installs.
func Installed(t testing.TB, name string) string {
	t.Helper()
	path, err := exec.LookPath(name)
	if err != nil && os.Getenv("CI") == "" {
		t.Skipf("NOT CHECKED: there is no %s; .ci/setup installs it", name)
	}
	Fine(t, err)
	return path
}

// StartS3 starts SeaweedFS with the bucket "backups", and returns its endpoint.
func StartS3(t testing.TB) string {
	t.Helper()
	args := []string{
		"server", "-dir=.", "-ip=127.0.0.1", "-master.telemetry=false", "-s3", "-s3.port.iceberg=0", "-volume.max=64",
		"-master.volumeSizeLimitMB=256", "-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock",
	}
	endpoint := ""
	for _, part := range []string{"master", "volume", "filer", "s3"} {
		port := FreePort(t)
		args = append(args, fmt.Sprintf("-%s.port=%d", part, port), fmt.Sprintf("-%s.port.grpc=%d", part, FreePort(t)))
		endpoint = fmt.Sprint("http://127.0.0.1:", port)
	}
	log := Daemon(t, t.TempDir(), []string{"AWS_ACCESS_KEY_ID=" + S3KeyID, "AWS_SECRET_ACCESS_KEY=" + S3Secret}, "weed", args...)
	// An object of this size needs a volume, which the first write creates.
	for _, request := range [][]string{{endpoint + "/backups"}, {endpoint + "/backups/ready", "-d", strings.Repeat("x", 5000)}} {
		Until(t, "SeaweedFS takes a write", func() error {
			sign := []string{"-q", "-sf", "-m30", "--noproxy", "*", "-XPUT", "--aws-sigv4", "aws:amz:us-east-1:s3",
				"-u", S3KeyID + ":" + S3Secret, "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"}
			if err := exec.Command("curl", append(sign, request...)...).Run(); err != nil {
				time.Sleep(200 * time.Millisecond)
				return fmt.Errorf("%w\n%s", err, log.Tail())
			}
			return nil
		})
	}
	return endpoint
}

// Archive is the place of an archive, and its key.
type Archive struct {
	URL, Key string
	Dir      string // only of a directory
	Env      []string
}

func NewArchiveKey(t testing.TB, flags ...string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "archive.key")
	Fine(t, exec.Command(Installed(t, "age-keygen"), append(flags, "-o", path)...).Run())
	return path
}

func ArchiveInDirectory(t testing.TB) Archive {
	dir := t.TempDir()
	return Archive{URL: "file://" + dir, Key: NewArchiveKey(t), Dir: dir}
}

func ArchiveInBucket(t testing.TB, endpoint string) Archive {
	metadata := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		t.Errorf("a request for credentials: %s", r.URL)
	}))
	t.Cleanup(metadata.Close)
	return Archive{URL: fmt.Sprint("s3://backups/cluster-", FreePort(t)), Key: NewArchiveKey(t), Env: []string{
		"AWS_ACCESS_KEY_ID=" + S3KeyID, "AWS_SECRET_ACCESS_KEY=" + S3Secret, "AWS_REGION=us-east-1",
		"AWS_ENDPOINT_URL=" + endpoint, "AWS_METADATA_ENDPOINT=" + metadata.URL,
	}}
}

// Variables are those of a member that writes the archive, and of the tool.
func (a Archive) Variables() []string {
	return append([]string{"ETCD_ARCHIVE_URL=" + a.URL, "ETCD_ARCHIVE_KEY_FILE=" + a.Key}, a.Env...)
}

// StartServer starts a single member that writes the archive.
func (a Archive) StartServer(t testing.TB, flags ...string) *Server {
	t.Helper()
	s := NewServer(t, "etch", append([]string{"--archive-interval=50ms"}, flags...)...)
	s.Env = a.Variables()
	s.Start(t)
	return s
}

// AttachServer is like StartServer, but the member creates its cluster before it gets the archive, which may have data.
func (a Archive) AttachServer(t testing.TB, flags ...string) *Server {
	t.Helper()
	s := StartServer(t, "etch")
	s.Stop(t, syscall.SIGTERM)
	s.Env, s.Args = a.Variables(), append([]string{"--archive-interval=50ms"}, flags...)
	s.Start(t)
	return s
}

// Command is a call of `etch archive`.
func (a Archive) Command(t testing.TB, args ...string) *exec.Cmd {
	ctx, cancel := context.WithTimeout(t.Context(), 5*Patience)
	t.Cleanup(cancel)
	cmd := exec.CommandContext(ctx, Programs["etch"], append([]string{"archive"}, args...)...)
	cmd.Env = append(a.Variables(), "TMPDIR="+os.TempDir())
	return cmd
}

// Try runs `etch archive`, and returns all that it prints.
func (a Archive) Try(t testing.TB, args ...string) (string, error) {
	out, err := a.Command(t, args...).CombinedOutput()
	if err != nil {
		err = fmt.Errorf("etch archive %s: %w\n%s", strings.Join(args, " "), err, out)
	}
	return string(out), err
}

// Prints demands that a command succeeds, and prints these parts.
func (a Archive) Prints(t testing.TB, command string, parts ...string) string {
	t.Helper()
	out := OK[string](t)(a.Try(t, strings.Fields(command)...))
	HasParts(t, command, out, parts...)
	return out
}

// Refuses demands that a command fails with these parts in its message.
func (a Archive) Refuses(t testing.TB, command string, parts ...string) {
	t.Helper()
	out, err := a.Try(t, strings.Fields(command)...)
	if err == nil || !strings.Contains(err.Error(), "exit status 1\n") {
		t.Errorf("%s: %v\n%s", command, err, out)
	}
	HasParts(t, command, out, parts...)
}

func HasParts(t testing.TB, what, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("%s: no %q in:\n%s", what, part, text)
		}
	}
}

type ArchivedMoment struct {
	Revision int64
	Time     time.Time
}

// ArchivedTimeline is a line of `etch archive list`.
type ArchivedTimeline struct {
	Timeline, Parent int
	Reason           string
	From, To         ArchivedMoment
	Good             ArchivedMoment
	Bases, Suspect   []ArchivedMoment
	Trial            *struct{ Failure string }
}

// Has returns all timelines, and an error unless the newest timeline is as wanted.
func (a Archive) Has(t testing.TB, wanted func(ArchivedTimeline) bool) ([]ArchivedTimeline, error) {
	t.Helper()
	var list struct{ Timelines []ArchivedTimeline }
	out, err := a.Try(t, "list", "-w", "json")
	if err == nil {
		Fine(t, json.Unmarshal([]byte(out), &list))
		if n := len(list.Timelines); n > 0 && wanted(list.Timelines[n-1]) {
			return list.Timelines, nil
		}
	}
	return nil, fmt.Errorf("the archive has %s", out)
}

// Await waits until the newest timeline is as wanted, and returns all timelines.
func (a Archive) Await(t testing.TB, what string, wanted func(ArchivedTimeline) bool) (all []ArchivedTimeline) {
	t.Helper()
	Until(t, what, func() (err error) {
		if all, err = a.Has(t, wanted); err != nil {
			time.Sleep(100 * time.Millisecond)
		}
		return err
	})
	return all
}

// Reaches waits until a revision can be restored from the newest timeline.
func (a Archive) Reaches(t testing.TB, revision int64) []ArchivedTimeline {
	t.Helper()
	return a.Await(t, fmt.Sprint("the archive reaches revision ", revision), func(l ArchivedTimeline) bool {
		return l.To.Revision >= revision
	})
}

// Restore writes the snapshot of a moment, and returns its path.
func (a Archive) Restore(t testing.TB, moment string, flags ...string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "restored.db")
	OK[string](t)(a.Try(t, append([]string{"restore", moment, "--output", path}, flags...)...))
	return path
}

// Objects lists the files of an archive in a directory.
func (a Archive) Objects(t testing.TB, pattern string) []string {
	return OK[[]string](t)(filepath.Glob(filepath.Join(a.Dir, pattern)))
}

// KeysInSnapshot reads the keys that exist with bbolt.
func KeysInSnapshot(t testing.TB, path string) map[string]string {
	t.Helper()
	db, keys := OK[*bbolt.DB](t)(bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true})), map[string]string{}
	defer db.Close()
	Fine(t, db.View(func(tx *bbolt.Tx) error {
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
func (o *Observer) awaitRevision(t testing.TB, revision int64) {
	t.Helper()
	Until(t, o.name+" catches up", func() error {
		o.mu.Lock()
		defer o.mu.Unlock()
		if last := int64(len(o.events) + 1); last < revision {
			return fmt.Errorf("it is at revision %d of %d: %s", last, revision, o.wrong)
		}
		return nil
	})
}

// HasSeen demands that these are the keys that the watcher had at a revision.
func (o *Observer) HasSeen(t testing.TB, revision int64, keys map[string]string) {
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
