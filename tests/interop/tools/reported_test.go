package tools

// Problems with etcdctl that its users have reported.

import (
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"etch.test/interop/harness"
)

// Environment files and Compose lists often keep the quotes in a value. etcdctl reads its endpoints as CSV, so that
// works (etcd-io/etcd 9406).
func TestCtlEndpointsInQuotes(t *testing.T) {
	t.Parallel()
	s, client := harness.Etch(t)
	harness.PutAll(t, client, "a=b")
	quoted := fmt.Sprintf(`"http://%s"`, s.Endpoint())
	operator := harness.NewOperator(t, quoted)
	operator.Tool = harness.AsEtcdctl(t)
	operator.Once("get a --print-value-only", "^b\n")
	list := fmt.Sprintf(`%s,"http://localhost:%d"`, quoted, s.Port)
	out, err := harness.Run(t, "", operator.Tool, "--endpoints", list, "--dial-timeout=30s", "--command-timeout=30s", "get", "a", "--print-value-only")
	if out != "b\n" {
		t.Errorf("--endpoints %s: %v\n%s", list, err, out)
	}
}

// `snapshot save` must not replace something that is not a regular file. etcd 3.7.1 does: as root, it replaces /dev/null
// for the whole machine.
func TestSnapshotSaveKeepsAPipe(t *testing.T) {
	t.Parallel()
	s, pipe := harness.StartServer(t, "etch"), filepath.Join(t.TempDir(), "pipe")
	harness.Fine(t, syscall.Mkfifo(pipe, 0o600))
	// With a reader, a tool that opens the pipe does not wait for ever. The snapshot fits into the pipe's buffer.
	reader := harness.OK[*os.File](t)(os.OpenFile(pipe, os.O_RDWR, 0))
	defer reader.Close()
	operator := harness.NewOperator(t, s.Endpoint())
	operator.Tool = harness.AsEtcdctl(t)
	out := operator.Run("snapshot save " + pipe)
	if mode := harness.OK[os.FileInfo](t)(os.Lstat(pipe)).Mode(); mode.Type() != os.ModeNamedPipe {
		t.Errorf("the pipe now has the mode %v:\n%s", mode, out)
	}
}
