// Package tools tests etchctl and etchutl.
package tools

import (
	"testing"

	"etch.test/interop/harness"
)

func TestMain(m *testing.M) { harness.Main(m) }
