package api

// Paths and settings that are not UTF-8 are refused. Keys, values and commands can have any bytes.

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"etch.test/interop/harness"
)

func TestSettingsThatAreNotUTF8(t *testing.T) {
	t.Parallel()
	s := harness.NewServer(t, "etch")
	s.Dir = filepath.Join(t.TempDir(), "数据")
	s.Env = []string{"ETCD_DESCRIPTION=" + harness.NotUTF8, "OTHER=" + harness.NotUTF8}
	s.Start(t)
	dir := t.TempDir()
	path := filepath.Join(dir, harness.NotUTF8)
	etch, endpoint := harness.Programs["etch"], "--endpoints="+s.Endpoint()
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
		{etch, "ctl", endpoint, "role", "grant-permission", harness.NotUTF8, "read", "key"},
		{etch, "ctl", endpoint, "user", "add", "ann:" + marked + harness.NotUTF8},
		{etch, "ctl", endpoint, "--user=ann:" + marked + harness.NotUTF8, "get", "key"},
		{"ETCDCTL_CACERT=" + path, etch, "ctl", endpoint, "get", "key"},
	} {
		out, err := harness.Run(t, "", append([]string{"env"}, words...)...)
		if err == nil || !strings.Contains(out, "is not valid UTF-8") {
			t.Errorf("%q: %v\n%s", words, err, out)
		}
		checkNotPrinted(t, "a refusal", out)
	}
	if created := harness.OK[[]os.DirEntry](t)(os.ReadDir(dir)); len(created) > 0 {
		t.Errorf("a refused command has created %v", created)
	}

	ctl := func(words ...string) string {
		t.Helper()
		return harness.OK[string](t)(harness.Run(t, "", append([]string{etch, "ctl", endpoint}, words...)...))
	}
	ctl("put", harness.NotUTF8, harness.NotUTF8)
	harness.HasParts(t, "get", ctl("get", harness.NotUTF8), harness.NotUTF8+"\n"+harness.NotUTF8+"\n")
	harness.HasParts(t, "lock", ctl("lock", harness.NotUTF8, "echo", harness.NotUTF8), harness.NotUTF8+"\n")
	ctl("role", "add", "readers")
	ctl("role", "grant-permission", "readers", "read", harness.NotUTF8)
	ctl("snapshot", "save", filepath.Join(dir, "数据.db"))
	harness.OK[os.FileInfo](t)(os.Stat(filepath.Join(dir, "数据.db")))
}
