package cluster

// `etchctl cluster`: founding from a snapshot with users, the status, and a recovery that needs root's password.

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

func TestClusterCommands(t *testing.T) {
	t.Parallel()
	source, dir := harness.RunCluster(t, []string{"etcd"}), t.TempDir()
	client := source.Client(t)
	harness.Until(t, "a put", func() error { return harness.PutWithin(client, harness.Patience/3, "saved", "by etcd") })
	snapshot, altered, password := filepath.Join(dir, "db"), filepath.Join(dir, "altered"), filepath.Join(dir, "password")
	harness.Until(t, "a snapshot", func() error {
		if out, saved := harness.Etchctl(t, source.Members[0].OwnEndpoint(), "snapshot", "save", snapshot); !saved {
			return errors.New(out)
		}
		return nil
	})
	content := harness.OK[[]byte](t)(os.ReadFile(snapshot))
	content[len(content)/2] ^= 1
	harness.Renew(t, altered, content)
	harness.Renew(t, password, []byte("secret\n"))

	c := harness.NewAutoCluster(t, 2, "--bcrypt-cost=4", "--auto-join-password-file="+password)
	peer := "--peer-url=" + c.Peers[1]
	c.Launch(t, 1)
	harness.ClusterPrints(t, c, 1, "m0 does not answer", "init", peer, "--wait-timeout=1s")
	c.Launch(t, 0)
	harness.ClusterPrints(t, c, 1, "the snapshot cannot be used", "init", peer, "--snapshot="+altered)
	harness.ClusterPrints(t, c, 1, "`etchctl cluster init` creates a cluster", "status", peer)
	c.Found(t, "--snapshot="+snapshot, "--enable-auth")
	harness.ClusterPrints(t, c, 0, "exists already. Nothing was changed.", "init", peer)
	harness.ClusterPrints(t, c, 0, "exists already", "init", peer, "--enable-auth")
	harness.ClusterPrints(t, c, 0, "An earlier command restored it from the snapshot", "init", peer, "--snapshot="+snapshot)
	harness.ClusterPrints(t, c, 1, "it was not restored from the archive at rev:2", "init", peer, "--from-archive=rev:2")
	harness.ClusterPrints(t, c, 1, `unknown command "stauts"`, "stauts", peer)
	harness.ClusterPrints(t, c, 1, "so the quorum is not lost", "recover", peer)

	anonymous := c.Client(t)
	harness.Until(t, "a read without a login is refused", func() error {
		if _, err := anonymous.Get(harness.Timeout(), "saved"); !errors.Is(err, rpctypes.ErrUserEmpty) {
			return fmt.Errorf("the error is %v", err)
		}
		return nil
	})
	c.Access.Username, c.Access.Password = "root", "secret"
	hasTheKey := func(revision int64, except ...int) int64 {
		t.Helper()
		root := c.ClientExcept(t, except...)
		got := harness.Retried(t, "a read", func() (*clientv3.GetResponse, error) { return root.Get(harness.Timeout(), "saved") })
		if len(got.Kvs) != 1 || string(got.Kvs[0].Value) != "by etcd" || got.Header.Revision < revision {
			t.Errorf("the key of the snapshot: %v", got)
		}
		return got.Header.Revision
	}
	restored := hasTheKey(1e9)

	c.Members[0].Stop(t, syscall.SIGKILL)
	harness.ClusterPrints(t, c, 1, "There is no leader: 1 of 2 voters answer with their data.", "status", peer)
	// The code changes with the survivor's log, which is still since it has no leader.
	plan := harness.ClusterPrints(t, c, 1, "Make sure that m0 is off", "recover", peer)
	confirm := "--confirm=" + regexp.MustCompile(`--confirm (\w+)`).FindStringSubmatch(plan)[1]
	harness.ClusterPrints(t, c, 1, "is not the code of these survivors", "recover", peer, "--confirm=00000000")
	harness.ClusterPrints(t, c, 1, "give root's password with --user root", "recover", peer, confirm)
	harness.ClusterPrints(t, c, 1, "authentication failed", "recover", peer, confirm, "--user=root:mistyped")
	harness.ClusterPrints(t, c, 0, "Recovered the cluster on m1.", "recover", peer, confirm, "--user=root:secret")
	hasTheKey(restored+1, 0)
}

func TestClusterStatusBesideEtcd(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etcd", "etch", "etcd"})
	// Without --peer-url, the endpoints name the peer ports.
	text := harness.ClusterPrints(t, c, 0, "leader", "status", "--endpoints="+c.Members[0].OwnEndpoint())
	for line := range strings.Lines(text) {
		if len(line) > 101 {
			t.Errorf("more than 100 columns: %s", line)
		}
	}
	c.Poll(t, "the status as JSON", func() error {
		var report struct {
			Members []struct {
				Name, Program, Version string
				Size                   int
			}
		}
		out, errs, _ := harness.ClusterCommand(t, "status", "--peer-url="+c.Peers[0], "-w", "json")
		err := json.Unmarshal([]byte(out), &report)
		var complete []string
		for _, m := range report.Members {
			if m.Version != "" && m.Size > 0 {
				complete = append(complete, m.Name+" "+m.Program)
			}
		}
		if !slices.Equal(complete, []string{"m0 etcd", "m1 etch", "m2 etcd"}) {
			return fmt.Errorf("%v\n%s%s", err, out, errs)
		}
		return nil
	})
}
