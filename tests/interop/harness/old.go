package harness

// Older releases of etcd and etch.

import (
	"os"
	"path/filepath"
	"sync"
	"testing"
)

// ReleasedEtch is the name of the program in ETCH_RELEASED_BIN.
const ReleasedEtch = "etch-released"

// old are the old etcds: Server starts them as "etcd-3.5" and so on. They are
// built, when a test wants them, from the modules under old/, unless a variable
// names one.
var old = map[string]struct {
	env  string
	once *sync.Once
}{
	"etcd-3.4":    {env: "ETCD_3_4_BIN", once: new(sync.Once)},
	"etcd-3.5":    {env: "ETCD_3_5_BIN", once: new(sync.Once)},
	"etcd-3.5.19": {env: "ETCD_3_5_19_BIN", once: new(sync.Once)},
	"etcd-3.6":    {env: "ETCD_3_6_BIN", once: new(sync.Once)},
}

var (
	OldBin      string // where those that the tests build are
	onceEtcdctl sync.Once
)

// findOld says where the old etcds are, or will be.
func findOld(bin string) {
	OldBin = bin
	for name, o := range old {
		Programs[name] = os.Getenv(o.env)
		if Programs[name] == "" {
			Programs[name] = filepath.Join(bin, name)
		}
	}
}

// OldEtcd is the name of an old etcd, which is there after this.
func OldEtcd(t testing.TB, version string) string {
	t.Helper()
	name := "etcd-" + version
	o := old[name]
	o.once.Do(func() {
		if os.Getenv(o.env) == "" {
			dir := filepath.Join("old", "v"+version)
			pkg := "go.etcd.io/etcd/server/v3"
			if version == "3.4" {
				pkg = "go.etcd.io/etcd"
			}
			err := BuildIn(dir, filepath.Dir(Programs[name]), name, pkg)
			if err != nil && version == "3.4" {
				t.Log(err)
			} else if err != nil {
				t.Error(err)
			}
		}
	})
	// Its sources are under a version that their authors never gave it, so that not every registry has them.
	if _, err := os.Stat(Programs[name]); err != nil && version == "3.4" {
		t.Skip("no etcd 3.4: ETCD_3_4_BIN names none, and it could not be built")
	}
	return name
}

// OldEtcdctl is the etcdctl of 3.4, which is there after this.
func OldEtcdctl(t testing.TB) string {
	t.Helper()
	if path := os.Getenv("ETCDCTL_3_4_BIN"); path != "" {
		return path
	}
	onceEtcdctl.Do(func() {
		if err := BuildIn(filepath.Join("old", "v3.4"), OldBin, "etcdctl-3.4", "go.etcd.io/etcd/etcdctl"); err != nil {
			t.Log(err)
		}
	})
	path := filepath.Join(OldBin, "etcdctl-3.4")
	if _, err := os.Stat(path); err != nil {
		t.Skip("no etcdctl 3.4: ETCDCTL_3_4_BIN names none, and it could not be built")
	}
	return path
}

// ManySnapshots makes several raft snapshots and segments of a few hundred writes.
var ManySnapshots = []string{"--snapshot-count=100"}
