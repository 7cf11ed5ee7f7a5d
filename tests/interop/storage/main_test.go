// Package storage tests the data directory, backups and the archive.
package storage

import (
	"testing"

	"etch.test/interop/harness"
)

func TestMain(m *testing.M) { harness.Main(m) }
