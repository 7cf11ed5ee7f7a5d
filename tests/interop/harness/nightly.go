package harness

// The split between the tests for every change (-short) and the nightly tests (-short -nightly).

import (
	"flag"
	"slices"
	"testing"
)

var nightlyFlag = flag.Bool("nightly", false, "with -short, also run the other arrangements, etcd's side of the stress tests, and slow tests")

// IncludesNightly reports whether this run includes the nightly tests. A run without -short always does.
func IncludesNightly() bool { return *nightlyFlag || !testing.Short() }

// PlusNightly returns the cases for every run, followed by the nightly cases if this run includes them.
func PlusNightly[T any](always []T, nightly ...T) []T {
	if IncludesNightly() {
		return slices.Concat(always, nightly)
	}
	return always
}

// SkipUnlessNightly leaves a whole test function to the nightly run. For subtests use PlusNightly, which reports no skips.
func SkipUnlessNightly(t *testing.T, reason string) {
	t.Helper()
	if !IncludesNightly() {
		t.Skip("runs with -nightly: ", reason)
	}
}
