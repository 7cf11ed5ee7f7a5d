// Package cluster tests members together: starts, changes of members, faults, auto-join, replicas and observers.
package cluster

import (
	"testing"

	"etch.test/interop/harness"
)

func TestMain(m *testing.M) { harness.Main(m) }
