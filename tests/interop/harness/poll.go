package harness

// Polling. Tests call Until. The helpers for slower systems, such as settles, give RepeatFor their own pace.

import (
	"errors"
	"testing"
	"time"
)

// Until repeats a step until it succeeds. If the time is over first, the test fails with the step's last error.
func Until(t testing.TB, what string, try func() error) {
	t.Helper()
	if err := RepeatFor(Patience, 20*time.Millisecond, try); err != nil {
		t.Fatalf("%s: %v", what, err)
	}
}

// Holds turns a condition into a step for Until.
func Holds(condition func() bool) func() error {
	return func() error {
		if !condition() {
			return errors.New("this has not happened in time")
		}
		return nil
	}
}

// HoldsWithin waits for a condition and reports whether it came true, for callers that must not end the test.
func HoldsWithin(limit time.Duration, condition func() bool) bool {
	return RepeatFor(limit, 20*time.Millisecond, Holds(condition)) == nil
}

// RepeatFor repeats a step until it succeeds or the time is over, and returns its last result.
func RepeatFor(limit, pause time.Duration, try func() error) error {
	for end := time.Now().Add(limit); ; time.Sleep(pause) {
		if err := try(); err == nil || time.Now().After(end) {
			return err
		}
	}
}
