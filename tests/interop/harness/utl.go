package harness

// The offline tools: snapshots, restores and the doctor.

import (
	"bytes"
	"encoding/json"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// SavedSnapshot saves a snapshot through this client, and returns its path.
func SavedSnapshot(t testing.TB, client *clientv3.Client) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "saved.db")
	snapshot := OK[*clientv3.SnapshotResponse](t)(client.SnapshotWithVersion(t.Context())).Snapshot
	Fine(t, os.WriteFile(path, OK[[]byte](t)(io.ReadAll(snapshot)), 0o600))
	return path
}

func SaveSnapshot(t testing.TB, s *Server, path string) []byte {
	t.Helper()
	data := OK[[]byte](t)(io.ReadAll(OK[io.ReadCloser](t)(NewClient(t, s).Snapshot(t.Context()))))
	Fine(t, os.WriteFile(path, data, 0o600))
	return data
}

func RestoreTo(t testing.TB, backup, dir string, args ...string) {
	t.Helper()
	args = append([]string{"snapshot", "restore", backup, "--data-dir=" + dir}, args...)
	if out := Utl(AsEtcdutl(t), ".", args...); !strings.HasSuffix(out, "exit status 0") {
		t.Fatal(out)
	}
}

// BackupWith is a snapshot of a server that has had these values for one key. It is compacted if there are several.
func BackupWith(t testing.TB, program string, values ...string) string {
	t.Helper()
	s, path := StartServer(t, program), filepath.Join(t.TempDir(), "s.db")
	client := NewClient(t, s)
	for _, value := range values {
		OK[*clientv3.PutResponse](t)(client.Put(Timeout(), "a", value))
	}
	if len(values) > 1 {
		OK[*clientv3.CompactResponse](t)(client.Compact(Timeout(), int64(len(values))))
	}
	SaveSnapshot(t, s, path)
	s.Stop(t, syscall.SIGKILL)
	return path
}

// RestoredCluster prepares members from these snapshots; one without a snapshot is empty.
func RestoredCluster(t testing.TB, programs []string, backups ...string) *Cluster {
	t.Helper()
	c := NewCluster(t, programs)
	var initial []string
	for i := range programs {
		initial = append(initial, c.Initial(i))
	}
	for i, backup := range backups {
		if backup != "" {
			RestoreTo(t, backup, c.Members[i].Dir, "--name="+c.Name(i), "--initial-cluster="+strings.Join(initial, ","),
				"--initial-advertise-peer-urls="+c.Peers[i], "--initial-cluster-token="+c.Token)
		}
	}
	return c
}

// Damaging forwards connections to an address, and changes runs of z in the answers.
func Damaging(t testing.TB, address string) string {
	damage := func(piece []byte) []byte { return bytes.ReplaceAll(piece, []byte("zzzzzzzz"), []byte("zzzzzzzy")) }
	return StartRelay(t, AnyPort, func(RelayClient) RelayRoute { return RelayRoute{Target: address, Answers: damage} }).Addr
}

// Diagnosis is what the doctor says as JSON.
type Diagnosis struct {
	Findings []struct {
		Code, Severity, What string
		CanRepair            bool
	}
}

func (d Diagnosis) SeverityOf(code string) string {
	for _, f := range d.Findings {
		if f.Code == code {
			return f.Severity
		}
	}
	return ""
}

// Doctor runs it, and gives its exit code.
func Doctor(t testing.TB, args ...string) (d Diagnosis, code int) {
	t.Helper()
	cmd := exec.Command(Programs["etch"], append([]string{"utl", "doctor", "-w", "json"}, args...)...)
	out, err := cmd.Output()
	if len(out) == 0 {
		t.Fatalf("doctor %v: %v\n%s", args, err, err.(*exec.ExitError).Stderr)
	}
	Fine(t, json.Unmarshal(out, &d))
	return d, cmd.ProcessState.ExitCode()
}

// InspectedCopy is a row of `etchutl inspect`.
type InspectedCopy struct {
	Path, Order         string
	History             int
	LastRaise, Revision int64
}

// InspectCopies runs `etchutl inspect` on several copies, and returns its rows and its warnings.
func InspectCopies(t testing.TB, paths ...string) (rows []InspectedCopy, warnings string) {
	t.Helper()
	var errs bytes.Buffer
	cmd := exec.Command(Programs["etch"], slices.Concat([]string{"utl", "inspect", "-w", "json"}, paths)...)
	cmd.Stderr = &errs
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("inspect: %v\n%s%s", err, out, &errs)
	}
	Fine(t, json.Unmarshal(out, &rows))
	return rows, errs.String()
}

// RestoreServer replaces the data directory of a stopped server with a snapshot, and returns the tool's output.
func RestoreServer(t testing.TB, s *Server, tool, snapshot string, flags ...string) string {
	t.Helper()
	Fine(t, os.RemoveAll(s.Dir))
	return Utl(tool, ".", slices.Concat([]string{
		"snapshot", "restore", snapshot, "--data-dir=" + s.Dir,
		"--initial-cluster=default=" + PeerURL, "--initial-advertise-peer-urls=" + PeerURL,
	}, flags)...)
}

// AsEtcdutl is etch under the name that makes it etcdutl.
func AsEtcdutl(t testing.TB) string {
	t.Helper()
	return LinkTo(t, "etcdutl")
}

// Utl runs one of the tools in a directory: its output, its errors and its exit
// code. Lines of its log are left out, and stack traces in them.
func Utl(program, dir string, args ...string) string {
	var out, errs bytes.Buffer
	cmd := exec.Command(program, args...)
	cmd.Dir, cmd.Stdout, cmd.Stderr = dir, &out, &errs
	cmd.Run()
	plain := logLine.ReplaceAllString(errs.String(), "")
	return strings.Join([]string{out.String(), plain, cmd.ProcessState.String()}, "--\n")
}

var logLine = regexp.MustCompile(`(?m)^(\d{4}-\d\d-\d\dT\S+\t.*|[a-z./]+(go\.|/v3).*|(main|runtime|github)\.\S*|\t/\S+\.go:\d+)\n`)

// SnapshotOf fills a server and saves a snapshot of it.
func SnapshotOf(t testing.TB, s *Server, path string) Record {
	t.Helper()
	side := Connect(t, s)
	WriteSome(t, side, 1)
	WriteSome(t, side, 2)
	file := OK[*os.File](t)(os.Create(path))
	defer file.Close()
	reader, err := NewClient(t, s).Snapshot(t.Context())
	Fine(t, err)
	OK[int64](t)(file.ReadFrom(reader))
	return TakeRecord(t, side)
}

// Whole lets `etchutl verify` look at a directory.
func Whole(t testing.TB, tool, dir string) {
	t.Helper()
	if out := Utl(tool, ".", "verify", dir); !strings.HasSuffix(out, "exit status 0") {
		t.Errorf("verify %s: %s", dir, out)
	}
}
