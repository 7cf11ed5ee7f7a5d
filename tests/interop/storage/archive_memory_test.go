package storage

// The memory that uploads, bases and trial restores take in a member with a small limit.

import (
	"context"
	cryptorand "crypto/rand"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// archiveLoad is a kind of writes. Each round ends with a delete of all keys and a compaction, so the database stays small.
type archiveLoad struct {
	name                        string
	rounds, writers, requests   int // requests of each writer in each round
	putsPerRequest, valueLength int
}

// answered repeats a write until it has an answer. On a busy machine, a large write exceeds the server's own timeout.
func answered(ctx context.Context, client *clientv3.Client, write clientv3.Op) (clientv3.OpResponse, error) {
	for {
		response, err := client.Do(ctx, write)
		if err == nil || !harness.Repeated(err) || !harness.SleepWhileActive(ctx, harness.ShortBackoff) {
			return response, err
		}
	}
}

func (l archiveLoad) write(ctx context.Context, t *testing.T, client *clientv3.Client) (revision int64) {
	var keys atomic.Int64
	for range l.rounds {
		var writing sync.WaitGroup
		for range l.writers {
			writing.Go(func() {
				value := make([]byte, l.valueLength)
				for range l.requests {
					var puts []clientv3.Op
					for range l.putsPerRequest {
						cryptorand.Read(value)
						puts = append(puts, clientv3.OpPut(fmt.Sprint("key", keys.Add(1)), string(value)))
					}
					request := clientv3.OpTxn(nil, puts, nil)
					if len(puts) == 1 {
						request = puts[0]
					}
					if _, err := answered(ctx, client, request); err != nil {
						t.Error(err)
						return
					}
				}
			})
		}
		writing.Wait()
		revision = harness.OK[clientv3.OpResponse](t)(answered(ctx, client, clientv3.OpDelete("key", clientv3.WithPrefix()))).Del().Header.Revision
		repeat(ctx, t, func() error {
			// After a timeout, the next call waits for the running compaction, and then gets this error.
			if _, err := client.Compact(ctx, revision, clientv3.WithCompactPhysical()); !errors.Is(err, rpctypes.ErrCompacted) {
				return err
			}
			return nil
		})
	}
	return revision
}

// whileBusy runs work, and returns the most memory that the server has had meanwhile, in MiB.
//
// How long the work takes depends on the machine's load, so the context has no deadline. It ends when the server has
// stopped working, or has used far more processor time than any of these tasks needs.
func whileBusy(t *testing.T, s *harness.Server, work func(context.Context)) (highest int) {
	const leastProgress, mostWork = 2 * time.Second, 10 * time.Minute // of processor time
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan struct{})
	defer func() { cancel(); <-done }()
	go func() {
		defer close(done)
		work(ctx)
	}()
	start := s.CPUTime(t)
	last, check := start, time.Tick(harness.Patience)
	for {
		highest = max(highest, s.OwnMemory(t))
		select {
		case <-done:
			if t.Failed() {
				t.FailNow()
			}
			return highest
		case <-check:
			now := s.CPUTime(t)
			if now-last < leastProgress || now-start > mostWork {
				t.Fatalf("the server has worked for %v, and for %v in the last %v\n%s", now-start, now-last, harness.Patience, s.Log.Tail())
			}
			last = now
		case <-time.After(10 * time.Millisecond):
		}
	}
}

// repeat repeats a step until it succeeds. If the context ends first, the test fails with the step's last error.
func repeat(ctx context.Context, t *testing.T, try func() error) {
	t.Helper()
	for err := try(); err != nil; err = try() {
		if !harness.SleepWhileActive(ctx, 200*time.Millisecond) {
			t.Fatal(err)
		}
	}
}

// awaitTimeline waits until the newest timeline is as wanted.
func awaitTimeline(ctx context.Context, t *testing.T, a harness.Archive, wanted func(harness.ArchivedTimeline) bool) {
	t.Helper()
	repeat(ctx, t, func() error { _, err := a.Has(t, wanted); return err })
}

// awaitUpload waits until a revision can be restored.
func awaitUpload(ctx context.Context, t *testing.T, a harness.Archive, revision int64) {
	t.Helper()
	awaitTimeline(ctx, t, a, func(l harness.ArchivedTimeline) bool { return l.To.Revision >= revision })
}

func TestArchiveWithinMemoryLimit(t *testing.T) {
	harness.SkipUnlessNightly(t, "it measures memory")
	t.Parallel()
	const limitMiB = 256
	endpoint := harness.StartS3(t)
	for _, load := range []archiveLoad{
		{name: "large values", rounds: 8, writers: 4, requests: 16, putsPerRequest: 1, valueLength: 256 << 10},
		{name: "small puts", rounds: 3, writers: 100, requests: 300, putsPerRequest: 1, valueLength: 256},
		{name: "short-lived keys", rounds: 20, writers: 4, requests: 100, putsPerRequest: 100},
	} {
		t.Run(load.name, func(t *testing.T) {
			direct := harness.ArchiveInBucket(t, endpoint)
			// The test build encrypts too slowly for these amounts.
			direct.Key, direct.Env = "", append(direct.Env, "ETCD_ARCHIVE_UNENCRYPTED=true")
			a := direct
			front := putBehindFront(&a, t)
			s := a.StartServer(t, fmt.Sprintf("--memory-limit=%dMiB", limitMiB), "--max-wals=10", "--unsafe-no-fsync")
			client := harness.NewClient(t, s)
			direct.Await(t, "the first trial restore", func(l harness.ArchivedTimeline) bool { return l.Trial != nil })
			var revision int64
			staysWithin := func(what string, work func(context.Context)) {
				highest := whileBusy(t, s, work)
				t.Logf("%s: %d MiB", what, highest)
				if highest > limitMiB {
					t.Errorf("%s exceeded the limit of %d MiB", what, limitMiB)
				}
			}
			staysWithin("uploads and bases", func(ctx context.Context) { awaitUpload(ctx, t, direct, load.write(ctx, t, client)) })
			staysWithin("the backlog of an outage", func(ctx context.Context) {
				// The small segments before a backlog say nothing about the size of its segments.
				for range 3 {
					awaitUpload(ctx, t, direct, harness.OK[clientv3.OpResponse](t)(answered(ctx, client, clientv3.OpPut("small", "1"))).Put().Header.Revision)
				}
				front.serve(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusServiceUnavailable) })
				load.write(ctx, t, client)
				revision = load.write(ctx, t, client)
				front.serve(front.store.ServeHTTP)
				awaitUpload(ctx, t, direct, revision)
			})
			s.Args = append(s.Args, "--archive-verify-interval=1s")
			s.Restart(t, syscall.SIGTERM)
			staysWithin("the trial restore", func(ctx context.Context) {
				awaitTimeline(ctx, t, direct, func(l harness.ArchivedTimeline) bool { return l.Good.Revision >= revision })
			})
		})
	}
}

// The member has no keys when it estimates the memory for the trial restore, but the replay passes through many.
func TestArchiveTrialStopsNearMemoryLimit(t *testing.T) {
	harness.SkipUnlessNightly(t, "it measures memory")
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	s := a.StartServer(t, "--unsafe-no-fsync")
	a.Await(t, "the first trial restore", func(l harness.ArchivedTimeline) bool { return l.Trial != nil })
	load := archiveLoad{rounds: 1, writers: 4, requests: 2200, putsPerRequest: 100}
	whileBusy(t, s, func(ctx context.Context) { awaitUpload(ctx, t, a, load.write(ctx, t, harness.NewClient(t, s))) })
	s.Args = append(s.Args, "--memory-limit=224MiB", "--archive-verify-interval=1s")
	s.Restart(t, syscall.SIGTERM)
	whileBusy(t, s, func(ctx context.Context) {
		repeat(ctx, t, func() error {
			if !strings.Contains(s.Log.String(), "the trial restore has stopped, because the member is near its memory limit") {
				return errors.New("the trial restore has not stopped")
			}
			return nil
		})
	})
	harness.PutAll(t, harness.NewClient(t, s), "key=value")
}
