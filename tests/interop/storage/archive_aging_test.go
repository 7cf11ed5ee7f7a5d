package storage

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

	"etch.test/interop/harness"
)

// A base cannot be restored until the segment with its last entry is uploaded.
func TestArchiveBaseDoesNotWaitForTheInterval(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	// Each trial restore needs a new base.
	client := harness.NewClient(t, a.StartServer(t, "--archive-interval=1h", "--archive-verify-interval=1s"))
	a.Reaches(t, 1)
	base := fmt.Sprintf("*/base/*-%d-*", harness.PutAll(t, client, "key=later"))
	harness.Until(t, "a base with the put is uploaded", harness.Holds(func() bool { return a.Objects(t, base+".db.*") != nil }))
	// Whatever the interval, a member uploads its entries after a minute.
	if !harness.HoldsWithin(harness.Patience/2, func() bool { return a.Objects(t, base+".json.*") != nil }) {
		t.Fatal("the base gets no manifest")
	}
	if keys := harness.KeysInSnapshot(t, a.Restore(t, "latest")); keys["key"] != "later" {
		t.Errorf("the archive has %v", keys)
	}
}

// No listing passes the first segment that was pruned, which stands for months of delete markers.
func TestArchiveWithDeleteMarkers(t *testing.T) {
	harness.SkipUnlessNightly(t, "it waits for several prunings")
	t.Parallel()
	direct := harness.ArchiveInBucket(t, harness.StartS3(t))
	a := direct
	front := putBehindFront(&a, t)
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
	s := a.StartServer(t, "--archive-base-interval=1s", "--archive-verify-interval=1s", "--archive-retention=2s")
	client := harness.NewClient(t, s)
	for count := range 6 {
		if count == 4 {
			s.Restart(t, syscall.SIGTERM)
		}
		harness.Until(t, "the member prunes", harness.Holds(func() bool {
			direct.Reaches(t, harness.PutAll(t, client, "key=value"))
			mu.Lock()
			defer mu.Unlock()
			return len(pruned) > count
		}))
	}
	direct.Reaches(t, harness.PutAll(t, client, "key=last"))
	s.Stop(t, syscall.SIGTERM)
	timeline := a.Reaches(t, 1)[0]
	a.Prints(t, "verify --all")
	a.Prints(t, "diff "+timeline.From.Time.Format(time.RFC3339Nano)+" latest")
	a.Prints(t, fmt.Sprintf("diff rev:%d rev:%d", timeline.From.Revision, timeline.To.Revision))
}

// archiveForeignName: S3 allows a doubled slash in a name, but the S3 library refuses a page that has such a name. The
// listing of the directories is still needed, to find a timeline whose description is lost.
func archiveForeignName(t *testing.T, a harness.Archive) {
	writeSegments(t, a).Stop(t, syscall.SIGTERM)
	front := putBehindFront(&a, t)
	foreign := strings.TrimPrefix(a.URL, "s3://backups/") + "//"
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
	a.Prints(t, "restore latest --output "+t.TempDir()+"/out.db", "has revision 5 ")
}
