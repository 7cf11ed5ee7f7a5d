package tools

// etchctl backup, and the last line of errors with TLS and authentication.

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

const (
	briefly = " --dial-timeout=500ms --command-timeout=500ms"
)

// lastLine is the pattern of a failure whose last line matches.
func lastLine(pattern string, status int) string {
	return fmt.Sprintf(`(?m)^%s\n--\nexit status %d\z`, pattern, status)
}

func TestBackupWithTLSAndAuthentication(t *testing.T) {
	t.Parallel()
	ca := harness.NewAuthority(t, "ca")
	s := harness.SecureServer(t, "etch", append(ca.Mutual(ca.Sign(t, "server", nil)), "--bcrypt-cost=4")...)
	s.Start(t)
	o, id, dir := harness.NewOperator(t, "https://"+s.OwnEndpoint()), ca.Sign(t, "ann", nil), t.TempDir()
	secure := fmt.Sprintf(" --cacert=%s --cert=%s --key=%s", ca.File, id.Cert, id.Key)
	o.Soon("get a"+briefly, lastLine("Cause: .*unknown authority.*--cacert", 1))
	o.Soon("get a --cacert="+ca.File+briefly, lastLine("Cause: .*--cert and --key", 1))
	o.Soon("snapshot save "+dir+"/a.db --dial-timeout=500ms --command-timeout=2s", lastLine("Cause: .*unknown authority.*--cacert", 5))
	o.Once("endpoint health --wait --wait-timeout=1h --command-timeout=2s", `(?m)^Error: unhealthy cluster\nCause: .*--cacert\n`)
	for _, line := range []string{"put a 1", "user add root:r", "user grant-role root root", "auth enable"} {
		o.Once(line+secure, harness.Succeeds)
	}
	for _, name := range []string{"etch-20010101-000000.db", "etch-20020101-000000.db", "etch-20030101-000000.db.etch-0123abcd.part"} {
		harness.Fine(t, os.WriteFile(filepath.Join(dir, name), nil, 0o600))
	}
	metrics := filepath.Join(t.TempDir(), "backup.prom")
	backup := "backup " + dir + " --keep=2 --metrics-file=" + metrics + secure
	o.Once(backup, lastLine("Error: no backup was saved: .*permission denied", 1))
	if _, err := os.Stat(metrics); err == nil || len(harness.FilesIn(t, dir)) != 2 {
		t.Fatalf("a failure has recorded a success, or deleted a backup: %v", harness.FilesIn(t, dir))
	}

	o.Once(backup+" --user=root:r --quiet", `^--\n`+harness.Succeeds)
	files := harness.FilesIn(t, dir)
	if len(files) != 2 || !strings.Contains(files[0], "2002") || harness.OK[os.FileInfo](t)(os.Stat(files[1])).Mode() != 0o600 {
		t.Fatal(files)
	}
	if out := harness.Utl(harness.Programs["etcdutl"], dir, "snapshot", "status", files[1]); !strings.Contains(out, ", 2, 1, ") {
		t.Error(out)
	}
	text := harness.OK[[]byte](t)(os.ReadFile(metrics))
	// The alerts find the backup's cluster by this label.
	status := o.Once("endpoint status --user=root:r"+secure, harness.Succeeds)
	source := strings.Split(status, ", ")[1]
	if !regexp.MustCompile(`\netch_backup_last_success_seconds\{server_id="` + source + `"\} \d{10}\n$`).Match(text) {
		t.Errorf("%s", text)
	}
}

// stalling forwards connections to an address, but only the first bytes of the answers.
func stalling(t testing.TB, address string, bytes int) string {
	return harness.StartRelay(t, harness.AnyPort, func(harness.RelayClient) harness.RelayRoute {
		left := bytes
		return harness.RelayRoute{Target: address, Answers: func(piece []byte) []byte {
			if left == 0 {
				<-t.Context().Done()
			}
			piece = piece[:min(len(piece), left)]
			left -= len(piece)
			return piece
		}}
	}).Addr
}

func TestBackupGoesOnToAnotherMember(t *testing.T) {
	t.Parallel()
	s, dir := harness.StartServer(t, "etcd"), filepath.Join(t.TempDir(), "new")
	harness.OK[*clientv3.PutResponse](t)(harness.NewClient(t, s).Put(harness.Timeout(), "a", strings.Repeat("z", 200_000)))
	stalls, damages, closed := stalling(t, s.OwnEndpoint(), 100_000), harness.Damaging(t, s.OwnEndpoint()), "unix://"+dir+".socket"
	// Both answer the read, so each is tried, in either order.
	both := `.*(checksum does not match.*stalled|stalled.*checksum does not match).*`
	harness.NewOperator(t, stalls, damages).Soon("backup --stall-timeout=1s "+dir, lastLine("Error: no backup was saved: "+both, 1))
	harness.NewOperator(t, stalls).Soon("backup --timeout=1s "+dir, lastLine("Error: no backup was saved: timed out after 1s", 1))

	l := harness.StartLive(t, s, harness.LinkTo(t, "etchctl"), []string{"ETCDCTL_ENDPOINTS=" + stalls}, "backup", dir, "--stall-timeout=1h", "--command-timeout=1m")
	harness.Until(t, "a temporary file appears", harness.Holds(func() bool { return len(harness.FilesIn(t, dir)) > 0 }))
	l.Cmd.Process.Signal(syscall.SIGTERM)
	if out := l.End(); !strings.Contains(out, "interrupted") || len(harness.FilesIn(t, dir)) > 0 {
		t.Fatalf("%v\n%s", harness.FilesIn(t, dir), out)
	}
	// The command waits for the closed endpoint until --command-timeout.
	harness.NewOperator(t, closed, damages, s.OwnEndpoint()).Soon("backup --command-timeout=1s "+dir, `^Saved \S+/etch-\d{8}-\d{6}\.db \(\d+ kB\) from `+s.OwnEndpoint()+`\n--\n`)
}

func TestBackupRefusesADamagedDatabase(t *testing.T) {
	t.Parallel()
	s, dir := harness.StartServer(t, "etch"), t.TempDir()
	harness.OK[*clientv3.PutResponse](t)(harness.NewClient(t, s).Put(harness.Timeout(), "a", "1"))
	s.Stop(t, syscall.SIGTERM)
	// A key that was created after its last change. The server sends it with a right checksum.
	harness.Falsify(t, s, "\x0a\x01a\x10\x02\x18\x02", "\x0a\x01a\x10\x09\x18\x02")
	s.Start(t)
	harness.NewOperator(t, s.OwnEndpoint()).Once("backup "+dir, lastLine("Error: no backup was saved: .*its database is damaged.*", 1))
	if files := harness.FilesIn(t, dir); len(files) > 0 {
		t.Error(files)
	}
}

// Without --command-timeout, only the connection has a time limit.
func TestSaveFailsWithoutAConnection(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	save := harness.StartLive(t, harness.NewServer(t, "etch"), harness.LinkTo(t, "etchctl"), nil, "snapshot", "save", dir+"/a.db")
	harness.HasParts(t, "snapshot save", save.End(), "Cause: ", "connection refused", "exit status 5")
	if files := harness.FilesIn(t, dir); len(files) > 0 {
		t.Error(files)
	}
}

func TestBackupKeepsWhatItCannotReplace(t *testing.T) {
	t.Parallel()
	s := harness.RunCluster(t, []string{"etch"}, "--unsafe-no-fsync").Members[0]
	other := harness.RunCluster(t, []string{"etch"}, "--unsafe-no-fsync").Members[0]
	o := harness.NewOperator(t, s.OwnEndpoint())
	put := func(pairs ...string) {
		for _, pair := range pairs {
			o.Once("put "+pair, harness.Succeeds)
		}
	}
	// setsAside checks that the first backup after the event moves both older backups, and that later runs leave them alone.
	setsAside := func(why, oldKey string, event func()) {
		t.Helper()
		dir := t.TempDir()
		metrics := filepath.Join(t.TempDir(), "backup.prom")
		backup := "backup --keep=2 " + dir
		o.Once(backup, harness.Succeeds)
		o.Once(backup, harness.Succeeds)
		event()
		o.Once(backup+" --quiet --metrics-file="+metrics, lastLine("Error: .* was saved, but does not continue 2 older .*"+why+"\nCause: .*", 1))
		if _, err := os.Stat(metrics); err == nil {
			t.Error("the failure has recorded a success")
		}
		harness.Only(t, dir+"/etch-*.db")
		o.Once(backup, harness.Succeeds)
		o.Once(backup, harness.Succeeds)
		kept := harness.FilesIn(t, harness.Only(t, dir+"/before-*"))
		if len(kept) != 2 || harness.KeysInSnapshot(t, kept[0])[oldKey] == "" || len(harness.FilesIn(t, dir)) != 3 {
			t.Errorf("%s: %v, and %v", why, kept, harness.FilesIn(t, dir))
		}
	}
	put("a 1", "a 2")
	setsAside("has revision 3, and the new snapshot only 1", "a", func() { emptyServer(t, s) })
	put("b 1")
	setsAside("has writes that the new snapshot lacks", "b", func() {
		emptyServer(t, s)
		put("c 1", "c 2")
	})

	setsAside("has writes that the new snapshot lacks", "c", func() {
		emptyServer(t, s)
		put("e 1", "e 2", "e 3", "c 1")
		o.Once("compaction --physical 5", harness.Succeeds)
	})

	// Compactions and deletions are no loss of data.
	dir := t.TempDir()
	for _, line := range []string{"put d 1", "del d", "compaction --physical 7", "put c 3", "compaction --physical 8"} {
		o.Once(line, harness.Succeeds)
		o.Once("backup "+dir, harness.Succeeds)
	}
	dir = t.TempDir()
	harness.NewOperator(t, s.OwnEndpoint(), other.OwnEndpoint()).Once("backup "+dir, lastLine("Error: no backup was saved: .* are not one cluster.*\nCause: .*", 1))
	if files := harness.FilesIn(t, dir); len(files) > 0 {
		t.Error(files)
	}
	setsAside("is from before a restore or recovery", "c", func() {
		s.Stop(t, syscall.SIGTERM)
		harness.RunWithInput(t, s, "utl recover "+s.Dir, "", 0, "")
		s.Start(t)
	})
	setsAside("is of another cluster", "c", func() { o.Endpoints = other.OwnEndpoint() })
}
