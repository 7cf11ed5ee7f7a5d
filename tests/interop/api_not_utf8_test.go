package interop

// Paths and settings that are not UTF-8 are refused. Keys, values and commands can have any bytes.

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestSettingsThatAreNotUTF8(t *testing.T) {
	t.Parallel()
	s := newServer(t, "etch")
	s.Dir = filepath.Join(t.TempDir(), "数据")
	s.Env = []string{"ETCD_DESCRIPTION=" + notUTF8, "OTHER=" + notUTF8}
	s.Start(t)
	dir := t.TempDir()
	path := filepath.Join(dir, notUTF8)
	etch, endpoint := programs["etch"], "--endpoints="+s.Endpoint()
	archive := "--archive-unencrypted"
	for _, words := range [][]string{
		{etch, "--check-config", "--data-dir", path},
		{etch, "--check-config", "--wal-dir=" + path},
		{"ETCD_DATA_DIR=" + path, etch, "--check-config"},
		{etch, "grpc-proxy", "start", endpoint, "--listen-addr=127.0.0.1:0", "--data-dir=" + path},
		{etch, "certs", "create", "--dir", path},
		{etch, "utl", "snapshot", "restore", "a.db", "--data-dir", path},
		{"ETCD_ARCHIVE_URL=file://" + path, etch, "archive", "list", archive},
		{etch, "archive", "list", archive, "--archive-url=file://" + dir + "/%D4%CB%CE%AC"},
		{etch, "ctl", endpoint, "snapshot", "save", path},
		{etch, "ctl", endpoint, "backup", path},
		{etch, "ctl", endpoint, "snapshot", "restore", "a.db", "--data-dir", path},
		{etch, "ctl", endpoint, "role", "grant-permission", notUTF8, "read", "key"},
		{etch, "ctl", endpoint, "user", "add", "ann:" + marked + notUTF8},
		{etch, "ctl", endpoint, "--user=ann:" + marked + notUTF8, "get", "key"},
		{"ETCDCTL_CACERT=" + path, etch, "ctl", endpoint, "get", "key"},
	} {
		out, err := run(t, "", append([]string{"env"}, words...)...)
		if err == nil || !strings.Contains(out, "is not valid UTF-8") {
			t.Errorf("%q: %v\n%s", words, err, out)
		}
		checkNotPrinted(t, "a refusal", out)
	}
	if created := ok[[]os.DirEntry](t)(os.ReadDir(dir)); len(created) > 0 {
		t.Errorf("a refused command has created %v", created)
	}

	ctl := func(words ...string) string {
		t.Helper()
		return ok[string](t)(run(t, "", append([]string{etch, "ctl", endpoint}, words...)...))
	}
	ctl("put", notUTF8, notUTF8)
	hasParts(t, "get", ctl("get", notUTF8), notUTF8+"\n"+notUTF8+"\n")
	hasParts(t, "lock", ctl("lock", notUTF8, "echo", notUTF8), notUTF8+"\n")
	ctl("role", "add", "readers")
	ctl("role", "grant-permission", "readers", "read", notUTF8)
	ctl("snapshot", "save", filepath.Join(dir, "数据.db"))
	ok[os.FileInfo](t)(os.Stat(filepath.Join(dir, "数据.db")))
}
