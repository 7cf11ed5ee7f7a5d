package interop

// `etchctl export` and `import`, and `etchutl get` and `export`, with etch and etcd.

import (
	"crypto/sha256"
	"fmt"
	"io/fs"
	"maps"
	"math/rand"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"
	"unicode/utf16"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func fileCommand(t testing.TB, s *Server, line string) *exec.Cmd {
	cmd := exec.Command(programs["etch"], strings.Fields(line)...)
	cmd.Env = []string{"ETCDCTL_ENDPOINTS=" + s.Endpoint(), "ETCDCTL_COMMAND_TIMEOUT=60s", "ETCDCTL_DIAL_TIMEOUT=60s"}
	return cmd
}

// runWithInput runs `etch LINE`, checks its status and a part of its messages, and returns its standard output.
func runWithInput(t testing.TB, s *Server, line, input string, status int, part string) string {
	t.Helper()
	var errs strings.Builder
	cmd := fileCommand(t, s, line)
	cmd.Stdin, cmd.Stderr = strings.NewReader(input), &errs
	out, _ := cmd.Output()
	if got := cmd.ProcessState.ExitCode(); got != status || !strings.Contains(string(out)+errs.String(), part) {
		t.Fatalf("%s: status %d, not %d with %q:\n%.500s\n%s", line, got, status, part, out, &errs)
	}
	return string(out)
}

func valuesBelow(t testing.TB, s *Server, prefix string, revision int64) map[string]string {
	values := map[string]string{}
	for _, kv := range ok[*clientv3.GetResponse](t)(newClient(t, s).Get(timeout(), prefix, clientv3.WithPrefix(), clientv3.WithRev(revision))).Kvs {
		values[string(kv.Key)] = string(kv.Value)
	}
	return values
}

func asPowerShellSaves(text string) string {
	var out []byte
	for _, unit := range utf16.Encode([]rune("\ufeff" + strings.ReplaceAll(text, "\n", "\r\n"))) {
		out = append(out, byte(unit), byte(unit>>8))
	}
	return string(out)
}

func TestExportOfRandomBytes(t *testing.T) {
	onBoth(t, func(t *testing.T, program string) {
		s := startServer(t, program, "--max-txn-ops=50", "--max-request-bytes=20000")
		client, random := newClient(t, s), rand.New(rand.NewSource(1))
		bytes := func(most int) string {
			out := make([]byte, random.Intn(most))
			random.Read(out)
			return string(out)
		}
		putAll(t, client, "r0=outside", "r/empty=", "r/ü=\"😀\\\r\n", "r/a="+strings.Repeat("a", 15000), "r/b="+strings.Repeat("b", 15000))
		for range 200 {
			ok[*clientv3.PutResponse](t)(client.Put(timeout(), "r/"+bytes(8), bytes(100)))
		}
		want := valuesBelow(t, s, "r/", 0)
		export := runWithInput(t, s, fmt.Sprint("ctl export r/ --rev ", putAll(t, client, "r/later=x")-1), "", 0, "")
		runWithInput(t, s, "ctl del r/later", "", 0, "1")
		response := string(ok[[]byte](t)(exec.Command(programs["etcdctl"], "--endpoints", s.Endpoint(), "get", "r/", "--prefix", "-w", "json").Output()))
		for at, text := range []string{export, "\ufeff" + export, asPowerShellSaves(export), response, asPowerShellSaves(response)} {
			runWithInput(t, s, "ctl del r/ --prefix", "", 0, "")
			runWithInput(t, s, "ctl import -", text[:len(text)-8], 3, "truncated")
			runWithInput(t, s, "ctl import "+file(t, t.TempDir(), "keys", text), "", 0, fmt.Sprint("Done: ", len(want), " created, 0 replaced, 0 equal"))
			if !maps.Equal(valuesBelow(t, s, "r/", 0), want) {
				t.Errorf("file %d gives other keys", at)
			}
		}

		// It fits in a put, and not in a transaction, which has the key twice.
		key, value := "large/"+strings.Repeat("k", 1000), strings.Repeat("v", 18500)
		putAll(t, client, key+"="+value)
		export = runWithInput(t, s, "ctl export large/", "", 0, "")
		runWithInput(t, s, "ctl del "+key, "", 0, "1")
		runWithInput(t, s, "ctl import -", export, 1, "with --overwrite")
		runWithInput(t, s, "ctl import - --overwrite", export, 0, "1 created")
		readsValue(t, client, key, value)
	})
}

func TestImportChangesOnlyWhatItIsTold(t *testing.T) {
	onBoth(t, func(t *testing.T, program string) {
		s := startServer(t, program, "--bcrypt-cost=4")
		ctl := func(line string) string { return runWithInput(t, s, "ctl "+line, "", 0, "") }
		lease := strings.Fields(ctl("lease grant 3600"))[1]
		putAll(t, newClient(t, s), "k/a=1", "k/b=2")
		ctl("put k/c 3 --lease " + lease)
		export := ctl("export k/")
		for _, flag := range []string{"--keys-only", "--limit"} {
			runWithInput(t, s, "ctl import - --overwrite", ctl("get k/ --prefix -w json "+flag+"=1"), 3, flag)
		}
		ctl("del k/ --prefix")
		ctl("put k/b new --lease " + lease)
		runWithInput(t, s, "ctl import -", strings.Replace(export, "k/c", "k/a", 1), 3, "k/a is repeated")
		for _, step := range []struct {
			flags      string
			status     int
			part, keys string
		}{
			{"", 128, "1 of 3 key(s) had a lease", "k/b:new"},
			{"--leases=skip --dry-run --overwrite", 0, "+ k/a\n~ k/b\nDry run", "k/b:new"},
			{"--leases=skip", 1, "! k/b\n", "k/a:1 k/b:new"},
			{"--leases=permanent --overwrite", 0, "1 created, 1 replaced, 1 equal", "k/a:1 k/b:2 k/c:3"},
			{"--leases=skip", 0, "1 key(s) without a lease in the file have one here", "k/a:1 k/b:2 k/c:3"},
		} {
			runWithInput(t, s, "ctl import - "+step.flags, export, step.status, step.part)
			if got := fmt.Sprint(valuesBelow(t, s, "k/", 0)); got != "map["+step.keys+"]" {
				t.Fatalf("%q: %s", step.flags, got)
			}
		}
		runWithInput(t, s, "ctl lease timetolive --keys "+lease, "", 0, "[k/b]")
		for _, line := range []string{"del k/ --prefix", "user add root:r", "user add u:u", "role add u", "role grant-permission u readwrite k/a", "user grant-role u u", "auth enable"} {
			ctl(line)
		}
		runWithInput(t, s, "ctl --user u:u import - --leases=skip", export, 1, "failed to import k/b")
	})
}

func hashesOfFiles(t testing.TB, dir string) map[string][32]byte {
	hashes := map[string][32]byte{}
	fine(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() {
			hashes[path] = sha256.Sum256(ok[[]byte](t)(os.ReadFile(path)))
		}
		return err
	}))
	return hashes
}

func TestExportWithoutAServer(t *testing.T) {
	onBoth(t, func(t *testing.T, program string) {
		s := startServer(t, program, "--backend-batch-interval=1h")
		run := func(line string) string { return runWithInput(t, s, line, "", 0, "") }
		lease := strings.Fields(run("ctl lease grant 3600"))[1]
		run("ctl put k/leased x --lease " + lease)
		putAll(t, newClient(t, s), "k/a=1", "k/gone=1", `k/s={"apiVersion":"v1","kind":"Secret","data":{"a":"eA=="}}`)
		snapshot := filepath.Join(t.TempDir(), "snapshot")
		run("ctl snapshot save " + snapshot)
		compare := func(path string, stop func()) {
			live := map[string]string{}
			for _, line := range []string{"export %s k/", "export %s k/ --rev 4", "get %s k/a", "get %s k/ --prefix --keys-only", "get %s k/ --prefix --decode", "get %s k/s --decode --show-secrets -w json"} {
				live[line] = run("ctl " + fmt.Sprintf(line, ""))
			}
			stop()
			before := hashesOfFiles(t, path)
			for line, want := range live {
				if got := run("utl " + fmt.Sprintf(line, path)); got != want {
					t.Errorf("%s of %s:\n%s\nnot\n%s", line, path, got, want)
				}
			}
			if !maps.Equal(before, hashesOfFiles(t, path)) {
				t.Errorf("%s has changed", path)
			}
		}
		compare(snapshot, func() {})
		runWithInput(t, s, "utl --timeout 1ms export "+s.Dir+" k/", "", 1, "in use")

		saved := ok[[]byte](t)(os.ReadFile(snapshot))
		run("ctl lease revoke " + lease)
		run("ctl del k/gone")
		run("ctl compaction 4")
		run("ctl put k/a 2")
		db := filepath.Join(s.Dir, "member", "snap", "db")
		compare(s.Dir, func() {
			s.Stop(t, syscall.SIGKILL)
			// As if it had not been committed since, so that the last writes are only in the log.
			fine(t, os.WriteFile(db, saved[:len(saved)-sha256.Size], 0o600))
		})
		runWithInput(t, s, "utl get "+db+" k/a", "", 1, "lacks the newest writes")
		runWithInput(t, s, "utl get "+db+" k/a --skip-hash-check", "", 0, "k/a\n1\n")
		runWithInput(t, s, "utl get "+s.Dir+" k/a --rev 3", "", 1, "compacted")
		runWithInput(t, s, "utl get "+s.Dir+" k/a --wal-dir "+t.TempDir(), "", 1, "cannot read the WAL")
		other := startServer(t, "etch", "--initial-cluster-token=other")
		other.Stop(t, syscall.SIGKILL)
		runWithInput(t, s, "utl get "+s.Dir+" k/a --wal-dir "+filepath.Join(other.Dir, "member", "wal"), "", 1, "files of two members")
		damaged := file(t, t.TempDir(), "damaged", strings.ReplaceAll(string(saved), "eA==", "eQ=="))
		runWithInput(t, s, "utl export "+damaged+" k/", "", 1, "sha256")
	})
}

func TestExportOfKubernetes(t *testing.T) {
	skipUnlessNightly(t, "starts an API server")
	t.Parallel()
	store := startServer(t, "etch")
	k := startKubernetes(t, store)
	k.define(t, "shop.test", "Cart")
	for _, object := range kubernetesObjects() {
		fine(t, k.call("POST", object[0], `{"metadata": {"name": "web"}, `+object[1]+"}", nil))
	}
	revision := putAll(t, newClient(t, store), "mark=")
	export := runWithInput(t, store, fmt.Sprint("ctl export /registry/ --rev ", revision), "", 0, "/registry/pods/default/web")
	for program, text := range map[string]string{"etch": asPowerShellSaves(export), "etcd": export} {
		s := startServer(t, program)
		t.Log(runWithInput(t, s, "ctl import - --leases=permanent", text, 0, "Done"))
		if !maps.Equal(valuesBelow(t, s, "/registry/", 0), valuesBelow(t, store, "/registry/", revision)) {
			t.Errorf("%s has other keys", program)
		}
	}
}

// TestExportOfGrowingValues: etcd 3.5 has no RangeStream, so the export reads pages. The small values make the pages long
// before the large values begin.
func TestExportOfGrowingValues(t *testing.T) {
	t.Parallel()
	s := startServer(t, oldEtcd(t, "3.5"), "--unsafe-no-fsync")
	client := newClient(t, s)
	var want strings.Builder
	for at := range 1300 {
		key, value := fmt.Sprintf("k/%04d", at), "small"
		if at >= 700 {
			value = strings.Repeat("x", 200_000)
		}
		ok[*clientv3.PutResponse](t)(client.Put(timeout(), key, value))
		fmt.Fprintf(&want, `{"key":"%s","value":"%s"}`+"\n", key, value)
	}
	want.WriteString(`{"count":1300}` + "\n")
	if _, got, _ := strings.Cut(outputWithin100MB(t, fileCommand(t, s, "ctl export k/"), ""), "\n"); got != want.String() {
		t.Error("the export differs from the keys")
	}
}

// TestExportMemory: ETCH_EXPORT_KEYS sets another number than a million.
func TestExportMemory(t *testing.T) {
	skipUnlessNightly(t, "writes a million keys")
	count := 1_000_000
	if given := os.Getenv("ETCH_EXPORT_KEYS"); given != "" {
		count = ok[int](t)(strconv.Atoi(given))
	}
	var body strings.Builder
	for at := range count {
		fmt.Fprintf(&body, `{"key":"k/%040d","value":"%0128d"}`+"\n", at, at)
	}
	fmt.Fprintf(&body, `{"count":%d}`+"\n", count)
	onBoth(t, func(t *testing.T, program string) {
		s := startServer(t, program)
		imported := outputWithin100MB(t, fileCommand(t, s, "ctl import -"), `{"format":"etch-export","version":1}`+body.String())
		if _, got, _ := strings.Cut(outputWithin100MB(t, fileCommand(t, s, "ctl export k/"), ""), "\n"); got != body.String() {
			t.Errorf("the export differs after %s", imported)
		}
		response := runWithInput(t, s, "ctl get k/ --prefix -w json", "", 0, "")
		if out := outputWithin100MB(t, fileCommand(t, s, "ctl import -"), response); !strings.Contains(out, fmt.Sprint(count, " equal")) {
			t.Error(out)
		}
	})
}

// outputWithin100MB polls the peak of the process: its rusage would include the memory of this one.
func outputWithin100MB(t *testing.T, cmd *exec.Cmd, input string) string {
	var out, errs strings.Builder
	cmd.Stdin, cmd.Stdout, cmd.Stderr = strings.NewReader(input), &out, &errs
	fine(t, cmd.Start())
	ended, kilobytes := make(chan error), 0
	go func() { ended <- cmd.Wait() }()
	for {
		select {
		case err := <-ended:
			t.Logf("%v: %d kB", cmd.Args[1:], kilobytes)
			if err != nil || kilobytes == 0 || kilobytes*1024 > 100e6 {
				t.Fatal(err, errs.String())
			}
			return out.String()
		case <-time.After(10 * time.Millisecond):
			status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", cmd.Process.Pid))
			if _, peak, has := strings.Cut(string(status), "VmHWM:"); has {
				kilobytes = ok[int](t)(strconv.Atoi(strings.Fields(peak)[0]))
			}
		}
	}
}
