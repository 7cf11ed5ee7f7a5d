package harness

// Control groups with a memory limit, as a container has, in version 1 or 2. They need root.

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
)

// cgroupFiles names the parent group and the files of the memory controller in one version of control groups.
type cgroupFiles struct{ root, limit, swapLimit, events string }

var (
	cgroupV1 = cgroupFiles{"/sys/fs/cgroup/memory", "memory.limit_in_bytes", "memory.swappiness", "memory.oom_control"}
	cgroupV2 = cgroupFiles{"/sys/fs/cgroup", "memory.max", "memory.swap.max", "memory.events"}
)

// MemoryCgroup is a control group that limits the memory of its processes, including their page cache.
type MemoryCgroup struct {
	dir   string
	files cgroupFiles
}

// NewMemoryCgroup creates a group without swap, and skips the test if the machine does not allow that. Call it
// before starting the group's processes, so that the test ends them before it removes the group.
func NewMemoryCgroup(t testing.TB, limitMiB int) *MemoryCgroup {
	t.Helper()
	files := cgroupV2
	if _, err := os.Stat(filepath.Join(cgroupV1.root, cgroupV1.limit)); err == nil {
		files = cgroupV1
	}
	dir, err := os.MkdirTemp(files.root, "etch-test-")
	if err != nil {
		t.Skip("NOT CHECKED: a memory limit needs root and control groups: ", err)
	}
	t.Cleanup(func() {
		Until(t, "removing the control group", func() error { return os.Remove(dir) })
	})
	if _, err := os.Stat(filepath.Join(dir, files.limit)); err != nil {
		t.Skip("NOT CHECKED: new control groups have no memory controller: ", err)
	}
	g := &MemoryCgroup{dir: dir, files: files}
	setCgroup(t, dir, files.limit, limitMiB<<20)
	// A kernel without swap accounting lacks this file.
	if _, err := os.Stat(filepath.Join(dir, files.swapLimit)); err == nil {
		setCgroup(t, dir, files.swapLimit, 0)
	}
	return g
}

func setCgroup(t testing.TB, dir, name string, value int) {
	t.Helper()
	Fine(t, os.WriteFile(filepath.Join(dir, name), []byte(strconv.Itoa(value)), 0))
}

// Wrapper returns a command for Server.Wrapper. The command enters the group and then becomes the program that
// follows it, so the program has the limit from its start.
func (g *MemoryCgroup) Wrapper() []string { return cgroupWrapper(g.dir) }

func cgroupWrapper(dir string) []string {
	return []string{"sh", "-c", `echo $$ >"$0" && exec "$@"`, filepath.Join(dir, "cgroup.procs")}
}

// Add moves a running server into the group.
func (g *MemoryCgroup) Add(t testing.TB, s *Server) {
	t.Helper()
	setCgroup(t, g.dir, "cgroup.procs", s.Cmd.Process.Pid)
}

// oomKills returns the number of the group's processes that the kernel has killed for lack of memory.
func (g *MemoryCgroup) oomKills(t testing.TB) (kills int) {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(g.dir, g.files.events))
	Fine(t, err)
	_, rest, _ := strings.Cut(string(text), "\noom_kill ")
	_, err = fmt.Sscan(rest, &kills)
	Fine(t, err)
	return kills
}
