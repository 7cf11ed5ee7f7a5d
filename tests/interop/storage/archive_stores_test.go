package storage

// The archive in stores with rules and faults of their own, and what `etchctl cluster` says about it.

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"etch.test/interop/harness"
)

// strict demands checksums, as AWS does with Object Lock, and has no bulk deletes.
func (f *storeFront) strict(w http.ResponseWriter, r *http.Request) {
	switch {
	case r.Method == http.MethodPut && r.Header.Get("x-amz-checksum-sha256") == "":
		io.Copy(io.Discard, r.Body)
		http.Error(w, "Content-MD5 OR x-amz-checksum- HTTP header is required", http.StatusBadRequest)
	case r.URL.Query().Has("delete"):
		http.Error(w, "NotImplemented", http.StatusBadRequest)
	default:
		f.store.ServeHTTP(w, r)
	}
}

func archiveStrictStore(t *testing.T, a harness.Archive) {
	front := putBehindFront(&a, t)
	front.serve(front.strict)
	for i := range a.Env {
		a.Env[i] += "\n"
	}
	s := a.StartServer(t)
	a.Reaches(t, harness.PutAll(t, harness.NewClient(t, s), "a=1"))
	s.Stop(t, syscall.SIGKILL)
	a.Prints(t, "delete 1 --apply --force", "Deleted timeline 1")
	a.Prints(t, "delete 1 --apply", ": 0 objects")
}

// archivePractice: restores outlast more failures than a member's retries, and send nothing but reads.
func archivePractice(t *testing.T, a harness.Archive) {
	writeSegments(t, a).Stop(t, syscall.SIGTERM)
	a.Env = append(a.Env, "ETCD_ARCHIVE_READ_ONLY=true")
	front := putBehindFront(&a, t)
	var resets, refusals atomic.Int32
	front.serve(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case r.Method != http.MethodGet && r.Method != http.MethodHead:
			t.Errorf("%s %s", r.Method, r.URL)
		case r.Header.Get("Range") != "" && resets.Add(-1) >= 0:
			w.(http.Flusher).Flush()
			panic(http.ErrAbortHandler)
		case strings.Contains(r.URL.Path, "/log/") && refusals.Add(-1) >= 0:
			w.WriteHeader(http.StatusServiceUnavailable)
		default:
			front.store.ServeHTTP(w, r)
		}
	})
	resets.Store(5)
	a.Prints(t, "restore latest --output "+t.TempDir()+"/db", "has broken); retrying", "has revision 5 ", "s old.")
	a.Prints(t, "verify", "not stored")
	a.Refuses(t, "delete 1 --apply --force", "--archive-read-only")

	c := harness.NewAutoCluster(t, 1, "--quota-backend-bytes=1000")
	s := c.Members[0]
	s.Env = a.Variables()
	c.Launch(t, 0)
	refusals.Store(1 << 20)
	var printed string
	done := make(chan int)
	go func() {
		out, errs, code := harness.ClusterCommand(t, "init", "--peer-url="+c.Peers[0], "--from-archive")
		printed = out + errs
		done <- code
	}()
	harness.Logs(t, s.Log, "503 Service Unavailable); retrying")
	refusals.Store(0)
	if code := <-done; code != 0 {
		t.Errorf("exit code %d", code)
	}
	harness.HasParts(t, "init", printed, "Restored revision 5 of timeline 1, written by ", "s ago.", "Warning: the restored database")
	harness.Logs(t, s.Log, "makes no backup")
}

// archiveLeftoverPractice: a practice cluster that later starts with write access does not replace the newer data,
// even if it may upload.
func archiveLeftoverPractice(t *testing.T, a harness.Archive) {
	original := a.StartServer(t)
	client := harness.NewClient(t, original)
	a.Reaches(t, harness.PutAll(t, client, "a=old"))

	c := harness.NewAutoCluster(t, 1)
	practice := c.Members[0]
	practice.Env = append(a.Variables(), "ETCD_ARCHIVE_READ_ONLY=true")
	c.Launch(t, 0)
	c.Found(t, "--from-archive", "--confirm-move")
	practice.Stop(t, syscall.SIGTERM)

	a.Reaches(t, harness.PutAll(t, client, "a=new"))
	original.Stop(t, syscall.SIGKILL)
	practice.Env = a.Variables()
	c.Launch(t, 0)
	harness.Until(t, "the archive has two histories", func() error {
		printed, err := a.Try(t, "diff", "latest", "latest")
		if err == nil || !strings.Contains(printed, "are of different histories") {
			return fmt.Errorf("etch archive diff printed: %s", printed)
		}
		return nil
	})
}

func archiveInRecoveryPlan(t *testing.T, a harness.Archive) {
	front, c := putBehindFront(&a, t), harness.NewAutoCluster(t, 3, "--archive-interval=50ms")
	for _, s := range c.Members {
		s.Env = a.Variables()
	}
	c.Launch(t, c.Places()...)
	c.Found(t)
	a.Reaches(t, 1)
	c.Members[2].Stop(t, syscall.SIGTERM)
	client := harness.NewClient(t, c.Members[0])
	harness.Until(t, "a write without the third member", func() error {
		_, err := client.Put(harness.Timeout(), "a", "1")
		return err
	})
	a.Reaches(t, 2)
	c.Members[0].Stop(t, syscall.SIGKILL)
	c.Members[1].Stop(t, syscall.SIGKILL)
	c.Launch(t, 2)
	peer := "--peer-url=" + c.Peers[2]
	plan := harness.ClusterPrints(t, c, 1, "The archive has writes that", "recover", peer)
	// A restore at another site begins a newer timeline.
	restored := harness.NewAutoCluster(t, 1)
	restored.Members[0].Env = a.Variables()
	restored.Launch(t, 0)
	restored.Found(t, "--from-archive", "--confirm-move")
	a.Await(t, "a newer timeline", func(l harness.ArchivedTimeline) bool { return l.Timeline == 2 })
	restored.Members[0].Stop(t, syscall.SIGKILL)
	harness.ClusterPrints(t, c, 1, "may have more", "recover", peer)
	front.serve(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusForbidden) })
	code := regexp.MustCompile(`--confirm (\w+)`).FindStringSubmatch(plan)[1]
	harness.ClusterPrints(t, c, 0, "The archive cannot be read", "recover", peer, "--confirm="+code)
}

// TestArchiveUnmounted: a link that leads to another file system looks like an empty mount point.
func TestArchiveUnmounted(t *testing.T) {
	t.Parallel()
	a, link := harness.ArchiveInDirectory(t), t.TempDir()+"/volume"
	other := "/dev/shm"
	if strings.HasPrefix(a.Dir, other) {
		other = "/tmp"
	}
	beneath, err := os.MkdirTemp(other, "")
	t.Cleanup(func() { os.RemoveAll(beneath) })
	if err != nil || fileStatus(t, beneath).Dev == fileStatus(t, a.Dir).Dev {
		t.Skip("NOT CHECKED: there is no second file system")
	}
	mount := func(dir string) {
		harness.Fine(t, errors.Join(os.Symlink(dir, link+".new"), os.Rename(link+".new", link)))
	}
	mount(a.Dir)
	a.URL = "file://" + link
	s := writeSegments(t, a, "--archive-verify-interval=0")
	mount(beneath)
	revision := harness.PutAll(t, harness.NewClient(t, s), "key=last")
	harness.Logs(t, s.Log, "mount its volume")
	mount(a.Dir)
	if timelines := a.Reaches(t, revision); len(timelines) != 1 || harness.KeysInSnapshot(t, a.Restore(t, "latest"))["key"] != "last" {
		t.Errorf("timelines: %+v", timelines)
	}
}

func fileStatus(t testing.TB, path string) *syscall.Stat_t {
	return harness.OK[os.FileInfo](t)(os.Stat(path)).Sys().(*syscall.Stat_t)
}

// TestArchiveTouchedByOperator: neither a foreign file nor a trial by root harms a directory.
func TestArchiveTouchedByOperator(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	writeSegments(t, a, "--archive-verify-interval=0").Stop(t, syscall.SIGTERM)
	harness.Fine(t, os.WriteFile(a.Dir+"/00000001/base/SHA256SUMS", nil, 0o600))
	a.Restore(t, "latest")
	if err := os.Chown(a.Dir+"/timelines", 12345, 12345); err != nil {
		t.Skip("NOT CHECKED: the owner of root's files: ", err)
	}
	a.Prints(t, "verify")
	var owners []uint32
	for _, path := range append(a.Objects(t, "*/verified"), a.Objects(t, "*/verified/*")...) {
		owners = append(owners, fileStatus(t, path).Uid)
	}
	if fmt.Sprint(owners) != "[12345 12345]" {
		t.Errorf("the owners of the result and its directory: %v", owners)
	}
}
