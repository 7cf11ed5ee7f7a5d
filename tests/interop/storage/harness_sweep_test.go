package storage

// Runs a scenario once for each of its system calls on files, and lets that call fail. The fault library of
// tests/torture records the calls and injects the errors. The scenarios are in data_sweep_test.go.

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"etch.test/interop/harness"
)

// callFault selects the call that fails: the nth call of the process whose line "CALL PATH" matches the shell pattern.
// Counting for each call and file keeps the choice independent of the order in which the threads run.
type callFault struct {
	pattern string
	nth     int
	errno   syscall.Errno
}

// String returns a name that `go test -run` accepts without quoting of special characters.
func (f callFault) String() string {
	name := strings.NewReplacer(" ./", "-", " ", "-", "/", ":", "*", "N", "[0-9a-f]", "").Replace(f.pattern)
	return fmt.Sprintf("%s-%d-errno%d", name, f.nth, int(f.errno))
}

// callErrors has the errors of the calls that do not fail with EIO alone.
var callErrors = map[string][]syscall.Errno{
	"mkdir": {syscall.ENOSPC}, "mkdirat": {syscall.ENOSPC}, "write": {syscall.ENOSPC}, "pwrite64": {syscall.ENOSPC},
	"fallocate": {syscall.ENOSPC, syscall.EIO}, "flock": {syscall.ENOLCK}, "mmap": {syscall.ENOMEM},
}

// varyingName matches the parts of file names that can differ between runs: terms, indexes, process IDs and times.
var varyingName = regexp.MustCompile(`[0-9a-f]{16}|\d{3,}`)

// faults returns the faults for the calls of this run.
func (in *injection) faults() (faults []callFault) {
	counts := map[string]int{}
	for i, line := range in.calls() {
		pattern := varyingName.ReplaceAllString(line, "[0-9a-f]*")
		if counts[pattern]++; i < in.first || !strings.Contains(line, in.only) {
			continue
		}
		call, _, _ := strings.Cut(line, " ")
		errnos := callErrors[call]
		if errnos == nil {
			errnos = []syscall.Errno{syscall.EIO}
		}
		for _, errno := range errnos {
			faults = append(faults, callFault{pattern, counts[pattern], errno})
		}
	}
	return faults
}

// injection is one run of a scenario. The first run has no fault, and shows which calls there are.
type injection struct {
	*testing.T
	fault callFault
	// env makes a process record its calls and suffer the fault.
	env   []string
	trace string
	// first is the number of calls that belong to the scenario's preparation.
	first int
	// only limits the sweep to the calls whose line has this text.
	only string
}

// calls returns the recorded calls. The line of the call that has failed begins with "!".
func (in *injection) calls() []string {
	text, err := os.ReadFile(in.trace)
	if !errors.Is(err, fs.ErrNotExist) {
		harness.Fine(in, err)
	}
	return strings.FieldsFunc(string(text), func(r rune) bool { return r == '\n' })
}

// begin leaves the calls so far out of the sweep.
func (in *injection) begin() { in.first = len(in.calls()) }

func (in *injection) hasFailed() bool {
	return slices.ContainsFunc(in.calls(), func(line string) bool { return line[0] == '!' })
}

// awaitFault gives background threads time to make the call. Some calls depend on timing, and do not come in every run.
func (in *injection) awaitFault() {
	harness.HoldsWithin(3*time.Second, func() bool { return in.fault.nth == 0 || in.hasFailed() })
}

// awaitCall waits in the run without a fault for a call that the sweep must include.
func (in *injection) awaitCall(pattern string) {
	if in.fault.nth == 0 {
		harness.Until(in, "the scenario makes the call "+pattern, func() error {
			if calls := in.calls()[in.first:]; !slices.ContainsFunc(calls, regexp.MustCompile(pattern).MatchString) {
				return fmt.Errorf("the calls are:\n%s", strings.Join(calls, "\n"))
			}
			return nil
		})
	}
}

// isNamedIn reports whether a process has printed the injected error.
func (in *injection) isNamedIn(output string) bool {
	output = strings.ToLower(output)
	return strings.Contains(output, in.fault.errno.Error()) ||
		in.fault.errno == syscall.ENOSPC && strings.Contains(output, "no storage space")
}

// checkFailure requires that a process has exited in order, because of the fault, and has named the error.
func (in *injection) checkFailure(state *os.ProcessState, output string) {
	in.Helper()
	if state.ExitCode() <= 0 || strings.Contains(output, "panicked") || !in.hasFailed() || !in.isNamedIn(output) {
		in.Errorf("%v; wanted an exit with the injected error:\n%s", state, output[max(0, len(output)-2000):])
	}
}

// sweepScenario fills a directory, and returns the run. Each run begins with a fresh copy of that directory.
type sweepScenario func(t *testing.T, root string) func(*injection)

// buildFaultLibrary compiles the library that tests/torture also uses.
func buildFaultLibrary(t *testing.T) string {
	library := filepath.Join(t.TempDir(), "shim.so")
	harness.OnHost(t, harness.Installed(t, "cc"), "-O2", "-Wall", "-shared", "-fPIC", "-o", library, "../torture/src/shim.c", "-ldl", "-lpthread")
	return library
}

// sweepCalls runs the scenario with each fault, and returns the number of faults that were injected.
func sweepCalls(t *testing.T, library string, scenario sweepScenario) (injected int) {
	// The library compares the paths of open files, which have no symbolic links.
	dir := harness.OK[string](t)(filepath.EvalSymlinks(t.TempDir()))
	root, template, trace := dir+"/root", dir+"/template", dir+"/calls"
	harness.Fine(t, os.Mkdir(root, 0o700))
	run := scenario(t, root)
	harness.Fine(t, os.Rename(root, template))
	attempt := func(t *testing.T, fault callFault) *injection {
		harness.Fine(t, cmp.Or(os.RemoveAll(root), os.RemoveAll(trace)))
		harness.OnHost(t, "cp", "-a", "--sparse=always", template, root)
		in := &injection{T: t, fault: fault, trace: trace}
		in.env = []string{"LD_PRELOAD=" + library, "TORTURE_ROOT=" + root, "TORTURE_CALLS=" + trace}
		if fault.nth > 0 {
			in.env = append(in.env, fmt.Sprintf("TORTURE_FAIL=%d %d %s", int(fault.errno), fault.nth, fault.pattern))
		}
		run(in)
		return in
	}
	clean := attempt(t, callFault{})
	faults, tried := clean.faults(), 0
	if t.Failed() || len(faults) == 0 {
		t.Fatalf("the run without a fault has failed, or has recorded no call; %d faults", len(faults))
	}
	for _, fault := range faults {
		t.Run(fault.String(), func(t *testing.T) {
			tried++
			if attempt(t, fault).hasFailed() {
				injected++
			} else {
				t.Log("this run has not made the call")
			}
		})
	}
	t.Logf("%d of %d faults were injected", injected, tried)
	if injected < tried/2 {
		t.Error("most faults have missed their calls")
	}
	return injected
}
