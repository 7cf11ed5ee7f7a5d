package harness

// Assertions and small helpers that are not about servers.

import (
	"context"
	"encoding/base64"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Concurrently runs n steps at once, and fails the test if any of them fails.
func Concurrently(t testing.TB, n int, step func(i int) error) {
	t.Helper()
	failures := make(chan error, n)
	var wg sync.WaitGroup
	for i := range n {
		wg.Go(func() {
			if err := step(i); err != nil {
				failures <- err
			}
		})
	}
	wg.Wait()
	if failed := len(failures); failed > 0 {
		t.Fatalf("%d of %d failed, the first with: %v", failed, n, <-failures)
	}
}

func B64(s string) string { return base64.StdEncoding.EncodeToString([]byte(s)) }

// OK gives the value or ends the test.
func OK[T any](t testing.TB) func(T, error) T {
	return func(v T, err error) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

func Fine(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// Next takes the next watch response, or ends the test.
func Next(t testing.TB, w clientv3.WatchChan) clientv3.WatchResponse {
	t.Helper()
	select {
	case r, open := <-w:
		if !open {
			t.Fatal("the watch ended")
		}
		return r
	case <-time.After(Patience):
		t.Fatal("nothing from the watch")
	}
	return clientv3.WatchResponse{}
}

// Repeated says whether clients repeat a call that failed so: it did not come through, or nobody knows.
func Repeated(err error) bool {
	if known, ok := errors.AsType[rpctypes.EtcdError](err); ok {
		return known.Code() == codes.Unavailable
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return true
	}
	// What an etcd says that is handing on its leadership, was removed, or had no leader until the call's timeout.
	ends := slices.ContainsFunc([]string{"raft proposal dropped", "raft: stopped", "context deadline exceeded"},
		func(text string) bool { return strings.Contains(err.Error(), text) })
	return ends && status.Code(err) == codes.Unknown || slices.Contains([]codes.Code{codes.Unavailable, codes.DeadlineExceeded}, status.Code(err))
}

// SleepWhileActive waits for a duration, and reports whether the context is still active.
func SleepWhileActive(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-time.After(duration):
	}
	return ctx.Err() == nil
}

// Retried repeats a call that can fail while a member is without its leader.
func Retried[T any](t *testing.T, what string, call func() (T, error)) (answer T) {
	t.Helper()
	Until(t, what, func() (err error) {
		if answer, err = call(); err != nil && !Repeated(err) {
			t.Fatalf("%s: %v", what, err)
		}
		return err
	})
	return answer
}
