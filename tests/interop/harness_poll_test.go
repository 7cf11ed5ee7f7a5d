package interop

// Polling. Tests call until. The helpers for slower systems, such as settles, give repeatFor their own pace.

import (
	"errors"
	"testing"
	"time"
)

// until repeats a step until it succeeds. If the time is over first, the test fails with the step's last error.
func until(t testing.TB, what string, try func() error) {
	t.Helper()
	if err := repeatFor(patience, 20*time.Millisecond, try); err != nil {
		t.Fatalf("%s: %v", what, err)
	}
}

// holds turns a condition into a step for until.
func holds(condition func() bool) func() error {
	return func() error {
		if !condition() {
			return errors.New("this has not happened in time")
		}
		return nil
	}
}

// holdsWithin waits for a condition and reports whether it came true, for callers that must not end the test.
func holdsWithin(limit time.Duration, condition func() bool) bool {
	return repeatFor(limit, 20*time.Millisecond, holds(condition)) == nil
}

// repeatFor repeats a step until it succeeds or the time is over, and returns its last result.
func repeatFor(limit, pause time.Duration, try func() error) error {
	for end := time.Now().Add(limit); ; time.Sleep(pause) {
		if err := try(); err == nil || time.Now().After(end) {
			return err
		}
	}
}
