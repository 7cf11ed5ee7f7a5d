package harness

import (
	"strings"
	"testing"
)

// unlogged keeps made-up retries out of CI's count.
type unlogged struct{ testing.TB }

func (unlogged) Logf(string, ...any) {}

func TestOnlyEtcdIsRetried(t *testing.T) {
	for program, want := range map[string]int{"etch": 1, "etcd": etcdAttempts, "etcd-3.5": etcdAttempts} {
		ended, failure := 0, ""
		run := func() {
			failure = FailureOf(t, func(t testing.TB) {
				t.Cleanup(func() { ended++ })
				t.Fatal("wrong")
			})
		}
		run()
		RetryEtcd(unlogged{t}, program, func() string { return failure }, run)
		if ended != want || !strings.HasPrefix(failure, "wrong") {
			t.Errorf("%s: %d attempts, the last with %q", program, ended, failure)
		}
	}
}
