package cluster

// A member without data creates no cluster while it can see the data that was meant.

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"etch.test/interop/harness"
)

// privateRoot returns a command that runs a program in the directory work, and in a mount namespace with another root.
// That root has the machine's directories, except that /bitnami is the returned directory.
func privateRoot(t *testing.T, work string) (wrapper []string, bitnami string) {
	t.Helper()
	root, script := t.TempDir(), "set -e;"
	for _, entry := range harness.OK[[]os.DirEntry](t)(os.ReadDir("/")) {
		path := "/" + entry.Name()
		switch {
		case path == "/bitnami" || path == "/lost+found":
		case entry.Type()&os.ModeSymlink != 0:
			harness.Fine(t, os.Symlink(harness.OK[string](t)(os.Readlink(path)), root+path))
		case entry.IsDir():
			harness.Fine(t, os.Mkdir(root+path, 0o700))
			script += fmt.Sprintf(` mount --rbind '%s' "$0"'%[1]s';`, path)
		}
	}
	wrapper = []string{"unshare", "--mount", "--propagation=private"}
	if os.Getuid() != 0 {
		wrapper = append(wrapper, "--map-root-user")
	}
	wrapper = append(wrapper, "sh", "-c", script+` exec unshare --root="$0" "$@"`, root, "--wd="+work)
	if out, err := harness.Run(t, "", append(slices.Clip(wrapper), "true")...); err != nil {
		t.Skipf("no private root: %v\n%s", err, out)
	}
	return wrapper, filepath.Join(root, "bitnami")
}

// withoutDataDir returns a server whose configuration file has these lines, and otherwise only its ports.
func withoutDataDir(t *testing.T, wrapper []string, lines string) *harness.Server {
	t.Helper()
	s := harness.NewServer(t, "etch")
	s.Wrapper, s.Own = wrapper, []string{"--config-file=" + harness.FileWith(t,
		fmt.Sprintf("listen-client-urls: http://%s\nlisten-peer-urls: http://127.0.0.1:0\n%s\n", s.OwnEndpoint(), lines))}
	return s
}

// dataAt leaves the data of a stopped server with the key "a" in dir.
func dataAt(t *testing.T, dir string) *harness.Server {
	t.Helper()
	s := harness.NewServer(t, "etch", "--heartbeat-interval=10", "--election-timeout=100")
	s.Dir = dir
	s.Start(t)
	putKey(t, s, "a")
	s.Stop(t, syscall.SIGTERM)
	return s
}

func TestNoEmptyClusterBesideAHiddenDataDir(t *testing.T) {
	t.Parallel()
	work := t.TempDir()
	wrapper, _ := privateRoot(t, work)
	old := dataAt(t, filepath.Join(t.TempDir(), "data"))
	hidden := []string{"ETCD_DATA_DIR=" + old.Dir}
	for _, row := range []struct {
		lines, cause string
		env, flags   []string
	}{
		{env: hidden, cause: "ETCD_DATA_DIR has no effect beside a configuration file"},
		{flags: []string{"--data-dir=" + old.Dir}, cause: "--data-dir has no effect beside a configuration file"},
		{lines: "data_dir: " + old.Dir, cause: "data_dir is unknown"},
	} {
		s := withoutDataDir(t, wrapper, row.lines)
		s.Env, s.Own = row.env, append(s.Own, row.flags...)
		harness.EndsWith(t, s, "set data-dir to "+old.Dir)
		harness.HasParts(t, "the refusal", s.Log.String(), "has data (", row.cause)
	}
	if _, err := os.Stat(filepath.Join(work, "default.etcd", "member")); err == nil {
		t.Error("a refused start has left a directory")
	}

	// Both ways of the message work.
	s := withoutDataDir(t, wrapper, "data-dir: "+old.Dir)
	s.Env = hidden
	s.Start(t)
	hasKey(t, s, "a")
	s.Stop(t, syscall.SIGTERM)
	s = withoutDataDir(t, wrapper, "data-dir: "+filepath.Join(t.TempDir(), "empty"))
	s.Env = hidden
	s.Start(t)

	// The variable may be meant for another server, which runs. A member that has data starts in any case.
	old.Start(t)
	s = withoutDataDir(t, wrapper, "")
	s.Env = hidden
	s.Start(t)
	old.Stop(t, syscall.SIGTERM)
	s.Restart(t, syscall.SIGTERM)
}

func TestNoEmptyClusterBesideBitnamisVolume(t *testing.T) {
	t.Parallel()
	work := t.TempDir()
	wrapper, bitnami := privateRoot(t, work)
	volume := filepath.Join(bitnami, "etcd", "data")
	// A link to itself cannot be read, even by root.
	harness.Fine(t, os.MkdirAll(filepath.Dir(volume), 0o700))
	harness.Fine(t, os.Symlink("data", volume))
	s := withoutDataDir(t, wrapper, "")
	s.Start(t)
	s.Says(t, "cannot be read", "/bitnami/etcd/data")
	harness.Fine(t, os.Remove(volume))
	dataAt(t, volume)
	s.Restart(t, syscall.SIGTERM)
	s.Stop(t, syscall.SIGTERM)

	harness.Fine(t, os.RemoveAll(filepath.Join(work, "default.etcd")))
	harness.EndsWith(t, s, "set data-dir to /bitnami/etcd/data")
	out, _ := harness.Run(t, "", slices.Concat(wrapper, []string{harness.Programs["etch"], "utl", "doctor", volume}, s.Own)...)
	harness.HasParts(t, "doctor", out, "error: data-dir: ", "Bitnami's image keeps its data there")

	s = withoutDataDir(t, wrapper, "data-dir: /bitnami/etcd/data")
	s.Start(t)
	hasKey(t, s, "a")
	s.Stop(t, syscall.SIGTERM)
	withoutDataDir(t, wrapper, "data-dir: empty").Start(t)
}

func TestDefaultDirectoryOfAnotherNameIsAWarning(t *testing.T) {
	t.Parallel()
	work := t.TempDir()
	wrapper, _ := privateRoot(t, work)
	dataAt(t, filepath.Join(work, "first.etcd"))
	s := withoutDataDir(t, wrapper, "name: second")
	s.Start(t)
	s.Says(t, `"warn"`, "another directory has", "first.etcd")

	// A name that the file hides says which directory was meant.
	s = withoutDataDir(t, wrapper, "")
	s.Env = []string{"ETCD_NAME=first"}
	harness.EndsWith(t, s, "set data-dir to first.etcd")
}

func TestNoEmptyClusterBehindALink(t *testing.T) {
	t.Parallel()
	s := dataAt(t, filepath.Join(harness.OK[string](t)(filepath.EvalSymlinks(t.TempDir())), "data"))
	data, link := s.Dir, filepath.Join(t.TempDir(), "link")
	harness.Fine(t, os.Mkdir(filepath.Join(data, "default"), 0o700))
	harness.Fine(t, os.Symlink(filepath.Join(data, "default"), link))
	s.Dir = link
	harness.EndsWith(t, s, "Set --data-dir (ETCD_DATA_DIR) to "+data+".")
	if d, _ := harness.Doctor(t, data, "--config-file", harness.FileWith(t, strings.Join(s.Flags(), "\n"))); d.SeverityOf("data-dir") != "error" {
		t.Errorf("doctor: %+v", d)
	}

	// A nested instance has another peer URL.
	harness.NewMember(t, "etch", "nested", "--data-dir="+link).Start(t)
	s.Dir = filepath.Join(t.TempDir(), "link")
	harness.Fine(t, os.Symlink(data, s.Dir))
	s.Start(t)
	hasKey(t, s, "a")
}

// `mv restored/member DIR/` gives this layout if DIR does not exist.
func TestNoEmptyClusterOnTheContentsOfMember(t *testing.T) {
	t.Parallel()
	s := dataAt(t, filepath.Join(t.TempDir(), "restored"))
	moved := filepath.Join(t.TempDir(), "data")
	harness.Fine(t, os.Rename(filepath.Join(s.Dir, "member"), moved))
	s.Dir = moved
	harness.Refuses(t, s, "has the database snap/db")
}
