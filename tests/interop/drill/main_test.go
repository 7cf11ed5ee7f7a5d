// Package drill gives etcd and etch the same steps of an operator, and lets etcd judge the refusals of etch.
//
// steps_test.go has the vocabulary, run_test.go runs a script on one program, and judge_test.go has the rules.
// The scripts are in procedures_test.go, and sequences_test.go makes random scripts.
package drill

import (
	"testing"

	"etch.test/interop/harness"
)

func TestMain(m *testing.M) { harness.Main(m) }
