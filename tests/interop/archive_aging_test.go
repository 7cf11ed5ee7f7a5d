package interop

// The archive with a long interval, with the delete markers of a bucket with versioning, and beside foreign objects.

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

// A base cannot be restored until the segment with its last entry is uploaded.
func TestArchiveBaseDoesNotWaitForTheInterval(t *testing.T) {
	t.Parallel()
	a := archiveInDirectory(t)
	// Each trial restore needs a new base.
	client := newClient(t, a.startServer(t, "--archive-interval=1h", "--archive-verify-interval=1s"))
	a.reaches(t, 1)
	base := fmt.Sprintf("*/base/*-%d-*", putAll(t, client, "key=later"))
	until(t, "a base with the put is uploaded", holds(func() bool { return a.objects(t, base+".db.*") != nil }))
	// Whatever the interval, a member uploads its entries after a minute.
	if !holdsWithin(patience/2, func() bool { return a.objects(t, base+".json.*") != nil }) {
		t.Fatal("the base gets no manifest")
	}
	if keys := keysInSnapshot(t, a.restore(t, "latest")); keys["key"] != "later" {
		t.Errorf("the archive has %v", keys)
	}
}

// No listing passes the first segment that was pruned, which stands for months of delete markers.
func TestArchiveWithDeleteMarkers(t *testing.T) {
	skipUnlessNightly(t, "it waits for several prunings")
	t.Parallel()
	direct := archiveInBucket(t, startS3(t))
	a := direct
	front := a.putBehindFront(t)
	var mu sync.Mutex
	var pruned []string // the first segment of each request that deletes segments
	segmentKey := regexp.MustCompile(`<Key>([^<]*/log/[^<]*)</Key>`)
	front.serve(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		r.Body = io.NopCloser(bytes.NewReader(body))
		query := r.URL.Query()
		mu.Lock()
		if found := segmentKey.FindSubmatch(body); found != nil && query.Has("delete") {
			pruned = append(pruned, string(found[1]))
		}
		if strings.Contains(query.Get("prefix"), "/log/") && len(pruned) >= 3 && query.Get("start-after") < pruned[0] {
			t.Errorf("this listing passes the delete marker of %s: %v", pruned[0], query)
		}
		mu.Unlock()
		front.store.ServeHTTP(w, r)
	})
	s := a.startServer(t, "--archive-base-interval=1s", "--archive-verify-interval=1s", "--archive-retention=2s")
	client := newClient(t, s)
	for count := range 6 {
		if count == 4 {
			s.Restart(t, syscall.SIGTERM)
		}
		until(t, "the member prunes", holds(func() bool {
			direct.reaches(t, putAll(t, client, "key=value"))
			mu.Lock()
			defer mu.Unlock()
			return len(pruned) > count
		}))
	}
	direct.reaches(t, putAll(t, client, "key=last"))
	s.Stop(t, syscall.SIGTERM)
	timeline := a.reaches(t, 1)[0]
	a.prints(t, "verify --all")
	a.prints(t, "diff "+timeline.From.Time.Format(time.RFC3339Nano)+" latest")
	a.prints(t, fmt.Sprintf("diff rev:%d rev:%d", timeline.From.Revision, timeline.To.Revision))
}

// archiveForeignName: S3 allows a doubled slash in a name, but the S3 library refuses a page that has such a name. The
// listing of the directories is still needed, to find a timeline whose description is lost.
func archiveForeignName(t *testing.T, a archive) {
	writeSegments(t, a).Stop(t, syscall.SIGTERM)
	front := a.putBehindFront(t)
	foreign := strings.TrimPrefix(a.url, "s3://backups/") + "//"
	front.serve(func(w http.ResponseWriter, r *http.Request) {
		prefix := r.URL.Query().Get("prefix")
		switch {
		case strings.HasSuffix(prefix, "/timelines/"):
			io.WriteString(w, "<ListBucketResult></ListBucketResult>")
		case r.URL.Query().Has("delimiter") && strings.HasPrefix(foreign, prefix):
			page, end := httptest.NewRecorder(), "</ListBucketResult>"
			front.store.ServeHTTP(page, r)
			io.WriteString(w, strings.Replace(page.Body.String(), end, "<CommonPrefixes><Prefix>"+foreign+"</Prefix></CommonPrefixes>"+end, 1))
		default:
			front.store.ServeHTTP(w, r)
		}
	})
	a.prints(t, "restore latest --output "+t.TempDir()+"/out.db", "has revision 5 ")
}
