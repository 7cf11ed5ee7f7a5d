package harness

// Retries. etcd has races of its own, so its side of a comparison may be repeated. That of etch never is.

import (
	"context"
	"fmt"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
)

// etcdAttempts is how often etcd's side runs at most.
const etcdAttempts = 5

// RetryEtcd calls again for as long as problem returns a reason, if the program is an etcd. The caller has made the first
// attempt, and judges the last one.
func RetryEtcd(t testing.TB, program string, problem func() string, again func()) {
	t.Helper()
	if !strings.HasPrefix(program, "etcd") {
		return
	}
	for range etcdAttempts - 1 {
		reason := problem()
		if reason == "" {
			return
		}
		logRetry(t, fmt.Sprintf("%s: %.400s", program, strings.Join(strings.Fields(reason), " ")))
		again()
	}
}

// logRetry writes the line that CI counts.
func logRetry(t testing.TB, reason string) {
	t.Helper()
	t.Logf("RETRY: %s", reason)
}

// ReasonIf returns the reason for a retry if the condition holds.
func ReasonIf(condition bool, reason string) string {
	if condition {
		return reason
	}
	return ""
}

// RetryingEtcd repeats a test that fails with etcd. The test must start no program but the one that it is given.
func RetryingEtcd(test func(t testing.TB, program string)) func(*testing.T, string) {
	return func(t *testing.T, program string) {
		var failure string
		run := func() { failure = FailureOf(t, func(t testing.TB) { test(t, program) }) }
		run()
		RetryEtcd(t, program, func() string { return failure }, run)
		if failure != "" {
			t.Fatal(failure)
		}
	}
}

// FailureOf runs a part of a test with its cleanups, and returns its failures instead of reporting them.
func FailureOf(t testing.TB, part func(testing.TB)) string {
	ctx, cancel := context.WithCancel(t.Context())
	a := &trial{TB: t, ctx: ctx}
	// Fatal ends its goroutine.
	var running sync.WaitGroup
	running.Go(func() { part(a) })
	running.Wait()
	cancel()
	for _, cleanup := range slices.Backward(a.cleanups) {
		running.Go(cleanup)
		running.Wait()
	}
	if a.skipped != "" && !a.Failed() {
		t.Skip(a.skipped)
	}
	return strings.Join(a.failures, "\n")
}

// trial is a test that keeps its failures and cleanups to itself.
type trial struct {
	testing.TB
	ctx      context.Context
	mu       sync.Mutex
	failures []string
	cleanups []func()
	skipped  string // the reason
}

func (a *trial) Context() context.Context          { return a.ctx }
func (a *trial) Fail()                             { a.Error("failed") }
func (a *trial) FailNow()                          { a.Fatal("failed") }
func (a *trial) Fatal(args ...any)                 { a.Error(args...); runtime.Goexit() }
func (a *trial) Fatalf(format string, args ...any) { a.Fatal(fmt.Sprintf(format, args...)) }
func (a *trial) Errorf(format string, args ...any) { a.Error(fmt.Sprintf(format, args...)) }
func (a *trial) Skip(args ...any)                  { a.skipped = fmt.Sprint(args...); runtime.Goexit() }
func (a *trial) Skipf(format string, args ...any)  { a.Skip(fmt.Sprintf(format, args...)) }

func (a *trial) Error(args ...any) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.failures = append(a.failures, fmt.Sprintf("%s (at %s)", fmt.Sprint(args...), testCallers()))
}

func (a *trial) Failed() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return len(a.failures) > 0
}

func (a *trial) Cleanup(f func()) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.cleanups = append(a.cleanups, f)
}

// testCallers lists the lines of this module's other files that are on the stack.
func testCallers() string {
	_, own, _, _ := runtime.Caller(0)
	module := filepath.Dir(filepath.Dir(own))
	var places []string
	for depth := 1; ; depth++ {
		_, file, line, found := runtime.Caller(depth)
		if !found {
			return strings.Join(places, ", ")
		}
		if file != own && strings.HasPrefix(file, module) {
			places = append(places, fmt.Sprint(filepath.Base(file), ":", line))
		}
	}
}

// ReportChild reports the retries, skips and failure of a child process that ran tests with -test.v.
func ReportChild(t *testing.T, output string, err error) {
	t.Helper()
	var current, shown string
	lastLog := map[string]string{}
	var skipped []string
	for line := range strings.Lines(output) {
		text, fields := strings.TrimSpace(line), strings.Fields(line)
		_, reason, isRetry := strings.Cut(text, ": RETRY: ")
		switch {
		case isRetry:
			logRetry(t, current+": "+reason)
		case strings.HasPrefix(line, "=== "):
			current = fields[len(fields)-1]
		case strings.HasPrefix(text, "--- SKIP: "):
			skipped = append(skipped, fields[2])
		case !strings.HasPrefix(text, "--- PASS: "):
			if strings.Contains(text, ".go:") {
				lastLog[current] = text
				line = current + ":" + line
			}
			shown += line
		}
	}
	if err != nil {
		t.Fatalf("%v\n%s", err, shown)
	}
	for _, name := range skipped {
		if name == t.Name() {
			t.Skip(lastLog[name])
		}
		t.Run(strings.TrimPrefix(name, t.Name()+"/"), func(t *testing.T) { t.Skip(lastLog[name]) })
	}
}
