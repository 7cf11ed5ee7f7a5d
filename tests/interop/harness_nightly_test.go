package interop

// The split between the tests for every change (-short) and the nightly tests (-short -nightly).

import (
	"flag"
	"slices"
	"testing"
)

var nightlyFlag = flag.Bool("nightly", false, "with -short, also run the other arrangements, etcd's side of the stress tests, and slow tests")

// includesNightly reports whether this run includes the nightly tests. A run without -short always does.
func includesNightly() bool { return *nightlyFlag || !testing.Short() }

// plusNightly returns the cases for every run, followed by the nightly cases if this run includes them.
func plusNightly[T any](always []T, nightly ...T) []T {
	if includesNightly() {
		return slices.Concat(always, nightly)
	}
	return always
}

// skipUnlessNightly leaves a whole test function to the nightly run. For subtests use plusNightly, which reports no skips.
func skipUnlessNightly(t *testing.T, reason string) {
	t.Helper()
	if !includesNightly() {
		t.Skip("runs with -nightly: ", reason)
	}
}
