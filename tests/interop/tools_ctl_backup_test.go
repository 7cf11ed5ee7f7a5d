package interop

// etchctl backup, and the last line of errors with TLS and authentication.

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// operator runs etchctl with the same endpoints and input each time.
type operator struct {
	t                      testing.TB
	tool, endpoints, stdin string
}

func newOperator(t testing.TB, endpoints ...string) operator {
	return operator{t: t, tool: linkTo(t, "etchctl"), endpoints: strings.Join(endpoints, ",")}
}

// run gives standard output, standard error and the exit status, with "--\n" between them.
func (o operator) run(line string) string {
	ctx, cancel := context.WithTimeout(context.Background(), 2*patience)
	defer cancel()
	// The flags of the line come later, and win.
	cmd := exec.CommandContext(ctx, o.tool, splitLine("--dial-timeout=30s --command-timeout=30s "+line)...)
	var out, errs strings.Builder
	cmd.Env, cmd.Stdin = []string{"ETCDCTL_ENDPOINTS=" + o.endpoints}, strings.NewReader(o.stdin)
	cmd.Stdout, cmd.Stderr = &out, &errs
	cmd.Run()
	return out.String() + "--\n" + errs.String() + "--\n" + cmd.ProcessState.String()
}

// once demands that the result matches a pattern.
func (o operator) once(line, pattern string) string {
	o.t.Helper()
	out := o.run(line)
	if !regexp.MustCompile(pattern).MatchString(out) {
		o.t.Fatalf("%s: not %q:\n%s", line, pattern, out)
	}
	return out
}

// soon repeats a command until the result matches: with short timeouts, a stall of the machine gives another one.
func (o operator) soon(line, pattern string) {
	o.t.Helper()
	until(o.t, line, func() error {
		if out := o.run(line); !regexp.MustCompile(pattern).MatchString(out) {
			return fmt.Errorf("not %q:\n%s", pattern, out)
		}
		return nil
	})
}

const (
	succeeds = `--\nexit status 0$`
	briefly  = " --dial-timeout=500ms --command-timeout=500ms"
)

// lastLine is the pattern of a failure whose last line matches.
func lastLine(pattern string, status int) string {
	return fmt.Sprintf(`(?m)^%s\n--\nexit status %d\z`, pattern, status)
}

func filesIn(t testing.TB, dir string) []string {
	return ok[[]string](t)(filepath.Glob(filepath.Join(dir, "*")))
}

func TestBackupWithTLSAndAuthentication(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t, "ca")
	s := secureServer(t, "etch", append(ca.mutual(ca.sign(t, "server", nil)), "--bcrypt-cost=4")...)
	s.Start(t)
	o, id, dir := newOperator(t, "https://"+s.own()), ca.sign(t, "ann", nil), t.TempDir()
	secure := fmt.Sprintf(" --cacert=%s --cert=%s --key=%s", ca.file, id.cert, id.key)
	o.soon("get a"+briefly, lastLine("Cause: .*unknown authority.*--cacert", 1))
	o.soon("get a --cacert="+ca.file+briefly, lastLine("Cause: .*--cert and --key", 1))
	o.once("endpoint health --wait --wait-timeout=1h --command-timeout=2s", `(?m)^Error: unhealthy cluster\nCause: .*--cacert\n`)
	for _, line := range []string{"put a 1", "user add root:r", "user grant-role root root", "auth enable"} {
		o.once(line+secure, succeeds)
	}
	for _, name := range []string{"etch-20010101-000000.db", "etch-20020101-000000.db", "etch-20030101-000000.db.part"} {
		fine(t, os.WriteFile(filepath.Join(dir, name), nil, 0o600))
	}
	metrics := filepath.Join(t.TempDir(), "backup.prom")
	backup := "backup " + dir + " --keep=2 --metrics-file=" + metrics + secure
	o.once(backup, lastLine("Error: no backup was saved: .*permission denied", 1))
	if _, err := os.Stat(metrics); err == nil || len(filesIn(t, dir)) != 2 {
		t.Fatalf("a failure has recorded a success, or deleted a backup: %v", filesIn(t, dir))
	}

	o.once(backup+" --user=root:r --quiet", `^--\n`+succeeds)
	files := filesIn(t, dir)
	if len(files) != 2 || !strings.Contains(files[0], "2002") || ok[os.FileInfo](t)(os.Stat(files[1])).Mode() != 0o600 {
		t.Fatal(files)
	}
	if out := utl(programs["etcdutl"], dir, "snapshot", "status", files[1]); !strings.Contains(out, ", 2, 1, ") {
		t.Error(out)
	}
	text := ok[[]byte](t)(os.ReadFile(metrics))
	// The alerts find the backup's cluster by this label.
	status := o.once("endpoint status --user=root:r"+secure, succeeds)
	source := strings.Split(status, ", ")[1]
	if !regexp.MustCompile(`\netch_backup_last_success_seconds\{server_id="` + source + `"\} \d{10}\n$`).Match(text) {
		t.Errorf("%s", text)
	}
}

// stalling forwards connections to an address, but only the first bytes of the answers.
func stalling(t testing.TB, address string, bytes int) string {
	return startRelay(t, anyPort, func(relayClient) relayRoute {
		left := bytes
		return relayRoute{target: address, answers: func(piece []byte) []byte {
			if left == 0 {
				<-t.Context().Done()
			}
			piece = piece[:min(len(piece), left)]
			left -= len(piece)
			return piece
		}}
	}).addr
}

func TestBackupGoesOnToAnotherMember(t *testing.T) {
	t.Parallel()
	s, dir := startServer(t, "etcd"), filepath.Join(t.TempDir(), "new")
	ok[*clientv3.PutResponse](t)(newClient(t, s).Put(timeout(), "a", strings.Repeat("z", 200_000)))
	stalls, damages, closed := stalling(t, s.own(), 100_000), damaging(t, s.own()), "unix://"+dir+".socket"
	// Both answer the read, so each is tried, in either order.
	both := `.*(checksum does not match.*stalled|stalled.*checksum does not match).*`
	newOperator(t, stalls, damages).soon("backup --stall-timeout=1s "+dir, lastLine("Error: no backup was saved: "+both, 1))
	newOperator(t, stalls).soon("backup --timeout=1s "+dir, lastLine("Error: no backup was saved: timed out after 1s", 1))

	l := live(t, s, linkTo(t, "etchctl"), []string{"ETCDCTL_ENDPOINTS=" + stalls}, "backup", dir, "--stall-timeout=1h", "--command-timeout=1m")
	until(t, "a temporary file appears", holds(func() bool { return len(filesIn(t, dir)) > 0 }))
	l.cmd.Process.Signal(syscall.SIGTERM)
	if out := l.end(); !strings.Contains(out, "interrupted") || len(filesIn(t, dir)) > 0 {
		t.Fatalf("%v\n%s", filesIn(t, dir), out)
	}
	newOperator(t, closed, damages, s.own()).once("backup "+dir, `^Saved \S+/etch-\d{8}-\d{6}\.db \(\d+ kB\) from `+s.own()+`\n--\n`)
}

func TestBackupRefusesADamagedDatabase(t *testing.T) {
	t.Parallel()
	s, dir := startServer(t, "etch"), t.TempDir()
	ok[*clientv3.PutResponse](t)(newClient(t, s).Put(timeout(), "a", "1"))
	s.Stop(t, syscall.SIGTERM)
	// A key that was created after its last change. The server sends it with a right checksum.
	falsify(t, s, "\x0a\x01a\x10\x02\x18\x02", "\x0a\x01a\x10\x09\x18\x02")
	s.Start(t)
	newOperator(t, s.own()).once("backup "+dir, lastLine("Error: no backup was saved: .*its database is damaged.*", 1))
	if files := filesIn(t, dir); len(files) > 0 {
		t.Error(files)
	}
}
