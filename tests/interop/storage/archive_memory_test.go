package storage

// The memory that uploads, bases and trial restores take in a member with a small limit.

import (
	cryptorand "crypto/rand"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// archiveLoad is a kind of writes. Each round ends with a delete of all keys and a compaction, so the database stays small.
type archiveLoad struct {
	name                        string
	rounds, writers, requests   int // requests of each writer in each round
	putsPerRequest, valueLength int
}

func (l archiveLoad) write(t *testing.T, client *clientv3.Client) (revision int64) {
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
					if _, err := client.Do(harness.Timeout(), request); err != nil {
						t.Error(err)
						return
					}
				}
			})
		}
		writing.Wait()
		revision = harness.OK[*clientv3.DeleteResponse](t)(client.Delete(harness.Timeout(), "key", clientv3.WithPrefix())).Header.Revision
		harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), revision, clientv3.WithCompactPhysical()))
	}
	return revision
}

// highestMemory runs work, and returns the most memory that the server has had meanwhile, in MiB.
func highestMemory(s *harness.Server, t *testing.T, work func()) (highest int) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		work()
	}()
	for {
		highest = max(highest, s.OwnMemory(t))
		select {
		case <-done:
			if t.Failed() {
				t.FailNow()
			}
			return highest
		case <-time.After(10 * time.Millisecond):
		}
	}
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
			staysWithin := func(what string, work func()) {
				highest := highestMemory(s, t, work)
				t.Logf("%s: %d MiB", what, highest)
				if highest > limitMiB {
					t.Errorf("%s exceeded the limit of %d MiB", what, limitMiB)
				}
			}
			staysWithin("uploads and bases", func() { direct.Reaches(t, load.write(t, client)) })
			staysWithin("the backlog of an outage", func() {
				// The small segments before a backlog say nothing about the size of its segments.
				for range 3 {
					direct.Reaches(t, harness.PutAll(t, client, "small=1"))
				}
				front.serve(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusServiceUnavailable) })
				load.write(t, client)
				revision = load.write(t, client)
				front.serve(front.store.ServeHTTP)
				direct.Reaches(t, revision)
			})
			s.Args = append(s.Args, "--archive-verify-interval=1s")
			s.Restart(t, syscall.SIGTERM)
			staysWithin("the trial restore", func() {
				direct.Await(t, "all writes are verified", func(l harness.ArchivedTimeline) bool { return l.Good.Revision >= revision })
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
	a.Reaches(t, load.write(t, harness.NewClient(t, s)))
	s.Args = append(s.Args, "--memory-limit=224MiB", "--archive-verify-interval=1s")
	s.Restart(t, syscall.SIGTERM)
	s.Says(t, "the trial restore has stopped, because the member is near its memory limit")
	harness.PutAll(t, harness.NewClient(t, s), "key=value")
}
