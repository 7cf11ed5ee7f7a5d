package interop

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

func archiveStrictStore(t *testing.T, a archive) {
	front := a.putBehindFront(t)
	front.serve(front.strict)
	for i := range a.env {
		a.env[i] += "\n"
	}
	s := a.startServer(t)
	a.reaches(t, putAll(t, newClient(t, s), "a=1"))
	s.Stop(t, syscall.SIGKILL)
	a.prints(t, "delete 1 --apply --force", "Deleted timeline 1")
	a.prints(t, "delete 1 --apply", ": 0 objects")
}

// archivePractice: restores outlast more failures than a member's retries, and send nothing but reads.
func archivePractice(t *testing.T, a archive) {
	writeSegments(t, a).Stop(t, syscall.SIGTERM)
	a.env = append(a.env, "ETCD_ARCHIVE_READ_ONLY=true")
	front := a.putBehindFront(t)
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
	a.prints(t, "restore latest --output "+t.TempDir()+"/db", "has broken); retrying", "has revision 5 ", "s old.")
	a.prints(t, "verify", "not stored")
	a.refuses(t, "delete 1 --apply --force", "--archive-read-only")

	c := newAutoCluster(t, 1, "--quota-backend-bytes=1000")
	s := c.members[0]
	s.Env = a.variables()
	c.launch(t, 0)
	refusals.Store(1 << 20)
	var printed string
	done := make(chan int)
	go func() {
		out, errs, code := clusterCommand(t, "init", "--peer-url="+c.peers[0], "--from-archive")
		printed = out + errs
		done <- code
	}()
	logs(t, s.Log, "503 Service Unavailable); retrying")
	refusals.Store(0)
	if code := <-done; code != 0 {
		t.Errorf("exit code %d", code)
	}
	hasParts(t, "init", printed, "Restored revision 5 of timeline 1, written by ", "s ago.", "Warning: the restored database")
	logs(t, s.Log, "makes no backup")
}

// archiveLeftoverPractice: a practice cluster that later starts with write access does not replace the newer data.
func archiveLeftoverPractice(t *testing.T, a archive) {
	original := a.startServer(t)
	client := newClient(t, original)
	a.reaches(t, putAll(t, client, "a=old"))

	c := newAutoCluster(t, 1)
	practice := c.members[0]
	practice.Env = append(a.variables(), "ETCD_ARCHIVE_READ_ONLY=true")
	c.launch(t, 0)
	c.found(t, "--from-archive")
	practice.Stop(t, syscall.SIGTERM)

	a.reaches(t, putAll(t, client, "a=new"))
	original.Stop(t, syscall.SIGKILL)
	practice.Env = a.variables()
	c.launch(t, 0)
	until(t, "the archive has two histories", func() error {
		printed, err := a.try(t, "diff", "latest", "latest")
		if err == nil || !strings.Contains(printed, "are of different histories") {
			return fmt.Errorf("etch archive diff printed: %s", printed)
		}
		return nil
	})
}

func archiveInRecoveryPlan(t *testing.T, a archive) {
	front, c := a.putBehindFront(t), newAutoCluster(t, 3, "--archive-interval=50ms")
	for _, s := range c.members {
		s.Env = a.variables()
	}
	c.launch(t, c.places()...)
	c.found(t)
	a.reaches(t, 1)
	c.members[2].Stop(t, syscall.SIGTERM)
	client := newClient(t, c.members[0])
	until(t, "a write without the third member", func() error {
		_, err := client.Put(timeout(), "a", "1")
		return err
	})
	a.reaches(t, 2)
	c.members[0].Stop(t, syscall.SIGKILL)
	c.members[1].Stop(t, syscall.SIGKILL)
	c.launch(t, 2)
	peer := "--peer-url=" + c.peers[2]
	plan := clusterPrints(t, c, 1, "The archive has writes that", "recover", peer)
	a.startServer(t)
	a.await(t, "a newer timeline", func(l archivedTimeline) bool { return l.Timeline == 2 })
	clusterPrints(t, c, 1, "may have more", "recover", peer)
	front.serve(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusForbidden) })
	code := regexp.MustCompile(`--confirm (\w+)`).FindStringSubmatch(plan)[1]
	clusterPrints(t, c, 0, "The archive cannot be read", "recover", peer, "--confirm="+code)
}

// TestArchiveUnmounted: a link that leads to another file system looks like an empty mount point.
func TestArchiveUnmounted(t *testing.T) {
	t.Parallel()
	a, link := archiveInDirectory(t), t.TempDir()+"/volume"
	other := "/dev/shm"
	if strings.HasPrefix(a.dir, other) {
		other = "/tmp"
	}
	beneath, err := os.MkdirTemp(other, "")
	t.Cleanup(func() { os.RemoveAll(beneath) })
	if err != nil || fileStatus(t, beneath).Dev == fileStatus(t, a.dir).Dev {
		t.Skip("NOT CHECKED: there is no second file system")
	}
	mount := func(dir string) { fine(t, errors.Join(os.Symlink(dir, link+".new"), os.Rename(link+".new", link))) }
	mount(a.dir)
	a.url = "file://" + link
	s := writeSegments(t, a, "--archive-verify-interval=0")
	mount(beneath)
	revision := putAll(t, newClient(t, s), "key=last")
	logs(t, s.Log, "mount its volume")
	mount(a.dir)
	if timelines := a.reaches(t, revision); len(timelines) != 1 || keysInSnapshot(t, a.restore(t, "latest"))["key"] != "last" {
		t.Errorf("timelines: %+v", timelines)
	}
}

func fileStatus(t testing.TB, path string) *syscall.Stat_t {
	return ok[os.FileInfo](t)(os.Stat(path)).Sys().(*syscall.Stat_t)
}

// TestArchiveTouchedByOperator: neither a foreign file nor a trial by root harms a directory.
func TestArchiveTouchedByOperator(t *testing.T) {
	t.Parallel()
	a := archiveInDirectory(t)
	writeSegments(t, a, "--archive-verify-interval=0").Stop(t, syscall.SIGTERM)
	fine(t, os.WriteFile(a.dir+"/00000001/base/SHA256SUMS", nil, 0o600))
	a.restore(t, "latest")
	if err := os.Chown(a.dir+"/timelines", 12345, 12345); err != nil {
		t.Skip("NOT CHECKED: the owner of root's files: ", err)
	}
	a.prints(t, "verify")
	var owners []uint32
	for _, path := range append(a.objects(t, "*/verified"), a.objects(t, "*/verified/*")...) {
		owners = append(owners, fileStatus(t, path).Uid)
	}
	if fmt.Sprint(owners) != "[12345 12345]" {
		t.Errorf("the owners of the result and its directory: %v", owners)
	}
}
