// Package load has the long measurements: the fleet, endurance, a Kubernetes control plane and quiet clusters.
package load

import (
	"testing"

	"etch.test/interop/harness"
)

func TestMain(m *testing.M) { harness.Main(m) }
