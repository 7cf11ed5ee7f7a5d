package harness

// Control groups with a CPU limit, as a container has, in version 1 or 2. They need root.

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"testing"
)

// CPUCgroup is a control group whose processes get their CPU time before the other processes of the machine.
type CPUCgroup struct {
	dir  string
	isV1 bool
}

// NewCPUCgroup creates a group without a limit, and skips the test if the machine does not allow that. Call it before
// starting the group's processes, so that the test ends them before it removes the group.
func NewCPUCgroup(t testing.TB) *CPUCgroup {
	t.Helper()
	root, weightFile, weight := "/sys/fs/cgroup/cpu", "cpu.shares", 16384
	_, err := os.Stat(filepath.Join(root, weightFile))
	g := &CPUCgroup{isV1: err == nil}
	if !g.isV1 {
		root, weightFile, weight = "/sys/fs/cgroup", "cpu.weight", 1600
	}
	if g.dir, err = os.MkdirTemp(root, "etch-test-"); err != nil {
		t.Skip("NOT CHECKED: a CPU limit needs root and control groups: ", err)
	}
	t.Cleanup(func() {
		Until(t, "removing the control group", func() error { return os.Remove(g.dir) })
	})
	if _, err := os.Stat(filepath.Join(g.dir, weightFile)); err != nil {
		t.Skip("NOT CHECKED: new control groups have no CPU controller: ", err)
	}
	setCgroup(t, g.dir, weightFile, weight)
	return g
}

// Limit sets the number of cores that the group's processes may use together.
func (g *CPUCgroup) Limit(t testing.TB, cores float64) {
	t.Helper()
	file := "cpu.max"
	if g.isV1 {
		file = "cpu.cfs_quota_us"
	}
	// The kernel's default period is 100,000 µs.
	setCgroup(t, g.dir, file, int(cores*100_000))
}

// Wrapper returns a command for Server.Wrapper, which starts the program in the group.
func (g *CPUCgroup) Wrapper() []string { return cgroupWrapper(g.dir) }

// Enter moves the process of the tests into the group, until the test ends.
func (g *CPUCgroup) Enter(t testing.TB) {
	t.Helper()
	controllers := ""
	if g.isV1 {
		controllers = `(?:\w+,)*cpu(?:,\w+)*`
	}
	groups := OK[[]byte](t)(os.ReadFile("/proc/self/cgroup"))
	home := regexp.MustCompile(fmt.Sprintf(`(?m)^\d+:%s:(.*)$`, controllers)).FindSubmatch(groups)[1]
	setCgroup(t, g.dir, "cgroup.procs", os.Getpid())
	t.Cleanup(func() { setCgroup(t, filepath.Join(filepath.Dir(g.dir), string(home)), "cgroup.procs", os.Getpid()) })
}
