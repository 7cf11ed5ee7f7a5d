package cluster

// Commands and settings that would take a replica for a member.

import (
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"etch.test/interop/harness"
)

func TestReplicaIsNotTakenForAMember(t *testing.T) {
	t.Parallel()
	c := harness.RunSources(t, 1)
	r := harness.StartReplica(t, "r", c.Peers)
	refused := func(text string, args ...string) {
		t.Helper()
		cmd := exec.CommandContext(harness.Timeout(), harness.Programs["etch"], args...)
		cmd.Dir = t.TempDir()
		if out, err := cmd.CombinedOutput(); err == nil || !strings.Contains(string(out), text) {
			t.Errorf("%v: %v: %s", args, err, out)
		}
	}
	for _, command := range []string{"member replace m0", "member status", "endpoint health --cluster", "defrag --cluster", "cluster status --peer-url=" + r.Feed} {
		refused("is a read replica", append([]string{"ctl", "--endpoints=" + r.OwnEndpoint()}, strings.Fields(command)...)...)
	}
	r.Stop(t, syscall.SIGTERM)
	refused("is the directory of a replica", "--data-dir="+r.Dir)
	refused("failed to verify flags", "--config-file="+harness.File(t, t.TempDir(), "list.yaml", "replica-of: ["+c.Peers[0]+"]"))
	refused("no effect beside a configuration file", "--replica-of="+c.Peers[0], "--config-file="+harness.File(t, t.TempDir(), "other.yaml", "name: r"))
}

// TestFirstStartBesideUnreadableReplica: etcd does not care about a foreign directory of that name.
func TestFirstStartBesideUnreadableReplica(t *testing.T) {
	t.Parallel()
	s := harness.NewServer(t, "etch")
	harness.Fine(t, os.MkdirAll(s.Dir, 0o700))
	harness.Fine(t, os.Mkdir(s.Dir+"/replica", 0))
	if os.Geteuid() == 0 {
		// With these capabilities, root may enter any directory.
		s.Wrapper = []string{"setpriv", "--bounding-set=-dac_override,-dac_read_search"}
	}
	s.Start(t)
	harness.Answer(t, harness.Connect(t, s), "KV/Put", harness.Put("a", "1"))
}
