package interop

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
					if _, err := client.Do(timeout(), request); err != nil {
						t.Error(err)
						return
					}
				}
			})
		}
		writing.Wait()
		revision = ok[*clientv3.DeleteResponse](t)(client.Delete(timeout(), "key", clientv3.WithPrefix())).Header.Revision
		ok[*clientv3.CompactResponse](t)(client.Compact(timeout(), revision, clientv3.WithCompactPhysical()))
	}
	return revision
}

// highestMemory runs work, and returns the most memory that the server has had meanwhile, in MiB.
func (s *Server) highestMemory(t *testing.T, work func()) (highest int) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		work()
	}()
	for {
		highest = max(highest, s.ownMemory(t))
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
	skipUnlessNightly(t, "it measures memory")
	t.Parallel()
	const limitMiB = 256
	endpoint := startS3(t)
	for _, load := range []archiveLoad{
		{name: "large values", rounds: 8, writers: 4, requests: 16, putsPerRequest: 1, valueLength: 256 << 10},
		{name: "small puts", rounds: 3, writers: 100, requests: 300, putsPerRequest: 1, valueLength: 256},
		{name: "short-lived keys", rounds: 20, writers: 4, requests: 100, putsPerRequest: 100},
	} {
		t.Run(load.name, func(t *testing.T) {
			direct := archiveInBucket(t, endpoint)
			// The test build encrypts too slowly for these amounts.
			direct.key, direct.env = "", append(direct.env, "ETCD_ARCHIVE_UNENCRYPTED=true")
			a := direct
			front := a.putBehindFront(t)
			s := a.startServer(t, fmt.Sprintf("--memory-limit=%dMiB", limitMiB), "--max-wals=10", "--unsafe-no-fsync")
			client := newClient(t, s)
			direct.await(t, "the first trial restore", func(l archivedTimeline) bool { return l.Trial != nil })
			var revision int64
			staysWithin := func(what string, work func()) {
				highest := s.highestMemory(t, work)
				t.Logf("%s: %d MiB", what, highest)
				if highest > limitMiB {
					t.Errorf("%s exceeded the limit of %d MiB", what, limitMiB)
				}
			}
			staysWithin("uploads and bases", func() { direct.reaches(t, load.write(t, client)) })
			staysWithin("the backlog of an outage", func() {
				// The small segments before a backlog say nothing about the size of its segments.
				for range 3 {
					direct.reaches(t, putAll(t, client, "small=1"))
				}
				front.serve(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusServiceUnavailable) })
				load.write(t, client)
				revision = load.write(t, client)
				front.serve(front.store.ServeHTTP)
				direct.reaches(t, revision)
			})
			s.Args = append(s.Args, "--archive-verify-interval=1s")
			s.Restart(t, syscall.SIGTERM)
			staysWithin("the trial restore", func() {
				direct.await(t, "all writes are verified", func(l archivedTimeline) bool { return l.Good.Revision >= revision })
			})
		})
	}
}

// The member has no keys when it estimates the memory for the trial restore, but the replay passes through many.
func TestArchiveTrialStopsNearMemoryLimit(t *testing.T) {
	skipUnlessNightly(t, "it measures memory")
	t.Parallel()
	a := archiveInDirectory(t)
	s := a.startServer(t, "--unsafe-no-fsync")
	a.await(t, "the first trial restore", func(l archivedTimeline) bool { return l.Trial != nil })
	load := archiveLoad{rounds: 1, writers: 4, requests: 2200, putsPerRequest: 100}
	a.reaches(t, load.write(t, newClient(t, s)))
	s.Args = append(s.Args, "--memory-limit=224MiB", "--archive-verify-interval=1s")
	s.Restart(t, syscall.SIGTERM)
	s.says(t, "the trial restore has stopped, because the member is near its memory limit")
	putAll(t, newClient(t, s), "key=value")
}
