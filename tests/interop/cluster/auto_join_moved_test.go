package cluster

// A member with --auto-join whose data is moved away while it runs.

import (
	"net"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"etch.test/interop/harness"
)

// TestAutoJoinWithMovedDirectory: the process waits for a signal only if its restart would create an empty cluster.
func TestAutoJoinWithMovedDirectory(t *testing.T) {
	t.Parallel()
	s, away := harness.NewServer(t, "etch"), filepath.Join(t.TempDir(), "member")
	peer, member := harness.NewServer(t, "etch").OwnEndpoint(), filepath.Join(s.Dir, "member")
	s.Own = []string{"--name=m", "--data-dir=" + s.Dir, "--listen-client-urls=http://" + s.OwnEndpoint(),
		"--initial-cluster=m=http://" + peer, "--auto-join", "--auto-join-init"}
	s.Start(t)
	harness.Fine(t, os.Rename(member, away))
	harness.Logs(t, s.Log, "waiting for a signal")
	for _, address := range []string{s.OwnEndpoint(), peer} {
		harness.Until(t, "the port closes", harness.Holds(func() bool {
			connection, err := net.Dial("tcp", address)
			if err == nil {
				connection.Close()
			}
			return err != nil
		}))
	}
	harness.Fine(t, s.Cmd.Process.Signal(syscall.SIGTERM))
	afterSignal := s.AwaitExit(t)

	harness.Fine(t, os.Rename(away, member))
	s.Own = s.Own[:len(s.Own)-1]
	s.Start(t)
	harness.Fine(t, os.Rename(member, away))
	if byItself := s.AwaitExit(t); afterSignal != 1 || byItself != 1 {
		t.Errorf("exit status %d after a signal, and %d without --auto-join-init", afterSignal, byItself)
	}
}
