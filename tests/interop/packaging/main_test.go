// Package packaging tests what is shipped beside the program: the packages, the image, the chart and the manual.
package packaging

import (
	"testing"

	"etch.test/interop/harness"
)

func TestMain(m *testing.M) { harness.Main(m) }
