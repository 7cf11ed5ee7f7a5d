package tools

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

	"etch.test/interop/harness"
)

func valuesBelow(t testing.TB, s *harness.Server, prefix string, revision int64) map[string]string {
	values := map[string]string{}
	for _, kv := range harness.OK[*clientv3.GetResponse](t)(harness.NewClient(t, s).Get(harness.Timeout(), prefix, clientv3.WithPrefix(), clientv3.WithRev(revision))).Kvs {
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
	harness.OnBoth(t, func(t *testing.T, program string) {
		s := harness.StartServer(t, program, "--max-txn-ops=50", "--max-request-bytes=20000")
		client, random := harness.NewClient(t, s), rand.New(rand.NewSource(1))
		bytes := func(most int) string {
			out := make([]byte, random.Intn(most))
			random.Read(out)
			return string(out)
		}
		harness.PutAll(t, client, "r0=outside", "r/empty=", "r/ü=\"😀\\\r\n", "r/a="+strings.Repeat("a", 15000), "r/b="+strings.Repeat("b", 15000))
		for range 200 {
			harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "r/"+bytes(8), bytes(100)))
		}
		want := valuesBelow(t, s, "r/", 0)
		export := harness.RunWithInput(t, s, fmt.Sprint("ctl export r/ --rev ", harness.PutAll(t, client, "r/later=x")-1), "", 0, "")
		harness.RunWithInput(t, s, "ctl del r/later", "", 0, "1")
		response := string(harness.OK[[]byte](t)(exec.Command(harness.Programs["etcdctl"], "--endpoints", s.Endpoint(), "get", "r/", "--prefix", "-w", "json").Output()))
		for at, text := range []string{export, "\ufeff" + export, asPowerShellSaves(export), response, asPowerShellSaves(response)} {
			harness.RunWithInput(t, s, "ctl del r/ --prefix", "", 0, "")
			harness.RunWithInput(t, s, "ctl import -", text[:len(text)-8], 3, "truncated")
			harness.RunWithInput(t, s, "ctl import "+harness.File(t, t.TempDir(), "keys", text), "", 0, fmt.Sprint("Done: ", len(want), " created, 0 replaced, 0 equal"))
			if !maps.Equal(valuesBelow(t, s, "r/", 0), want) {
				t.Errorf("file %d gives other keys", at)
			}
		}

		// It fits in a put, and not in a transaction, which has the key twice.
		key, value := "large/"+strings.Repeat("k", 1000), strings.Repeat("v", 18500)
		harness.PutAll(t, client, key+"="+value)
		export = harness.RunWithInput(t, s, "ctl export large/", "", 0, "")
		harness.RunWithInput(t, s, "ctl del "+key, "", 0, "1")
		harness.RunWithInput(t, s, "ctl import -", export, 1, "with --overwrite")
		harness.RunWithInput(t, s, "ctl import - --overwrite", export, 0, "1 created")
		harness.ReadsValue(t, client, key, value)
	})
}

func TestImportChangesOnlyWhatItIsTold(t *testing.T) {
	harness.OnBoth(t, func(t *testing.T, program string) {
		s := harness.StartServer(t, program, "--bcrypt-cost=4")
		ctl := func(line string) string { return harness.RunWithInput(t, s, "ctl "+line, "", 0, "") }
		lease := strings.Fields(ctl("lease grant 3600"))[1]
		harness.PutAll(t, harness.NewClient(t, s), "k/a=1", "k/b=2")
		ctl("put k/c 3 --lease " + lease)
		export := ctl("export k/")
		for _, flag := range []string{"--keys-only", "--limit"} {
			harness.RunWithInput(t, s, "ctl import - --overwrite", ctl("get k/ --prefix -w json "+flag+"=1"), 3, flag)
		}
		ctl("del k/ --prefix")
		ctl("put k/b new --lease " + lease)
		harness.RunWithInput(t, s, "ctl import -", strings.Replace(export, "k/c", "k/a", 1), 3, "k/a is repeated")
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
			harness.RunWithInput(t, s, "ctl import - "+step.flags, export, step.status, step.part)
			if got := fmt.Sprint(valuesBelow(t, s, "k/", 0)); got != "map["+step.keys+"]" {
				t.Fatalf("%q: %s", step.flags, got)
			}
		}
		harness.RunWithInput(t, s, "ctl lease timetolive --keys "+lease, "", 0, "[k/b]")
		for _, line := range []string{"del k/ --prefix", "user add root:r", "user add u:u", "role add u", "role grant-permission u readwrite k/a", "user grant-role u u", "auth enable"} {
			ctl(line)
		}
		harness.RunWithInput(t, s, "ctl --user u:u import - --leases=skip", export, 1, "failed to import k/b")
	})
}

func hashesOfFiles(t testing.TB, dir string) map[string][32]byte {
	hashes := map[string][32]byte{}
	harness.Fine(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() {
			hashes[path] = sha256.Sum256(harness.OK[[]byte](t)(os.ReadFile(path)))
		}
		return err
	}))
	return hashes
}

func TestExportWithoutAServer(t *testing.T) {
	harness.OnBoth(t, func(t *testing.T, program string) {
		s := harness.StartServer(t, program, "--backend-batch-interval=1h")
		run := func(line string) string { return harness.RunWithInput(t, s, line, "", 0, "") }
		lease := strings.Fields(run("ctl lease grant 3600"))[1]
		run("ctl put k/leased x --lease " + lease)
		harness.PutAll(t, harness.NewClient(t, s), "k/a=1", "k/gone=1", `k/s={"apiVersion":"v1","kind":"Secret","data":{"a":"eA=="}}`)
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
		harness.RunWithInput(t, s, "utl --timeout 1ms export "+s.Dir+" k/", "", 1, "in use")

		saved := harness.OK[[]byte](t)(os.ReadFile(snapshot))
		run("ctl lease revoke " + lease)
		run("ctl del k/gone")
		run("ctl compaction 4")
		run("ctl put k/a 2")
		db := filepath.Join(s.Dir, "member", "snap", "db")
		compare(s.Dir, func() {
			s.Stop(t, syscall.SIGKILL)
			// As if it had not been committed since, so that the last writes are only in the log.
			harness.Fine(t, os.WriteFile(db, saved[:len(saved)-sha256.Size], 0o600))
		})
		harness.RunWithInput(t, s, "utl get "+db+" k/a", "", 1, "lacks the newest writes")
		harness.RunWithInput(t, s, "utl get "+db+" k/a --skip-hash-check", "", 0, "k/a\n1\n")
		harness.RunWithInput(t, s, "utl get "+s.Dir+" k/a --rev 3", "", 1, "compacted")
		harness.RunWithInput(t, s, "utl get "+s.Dir+" k/a --wal-dir "+t.TempDir(), "", 1, "there is no WAL in")
		other := harness.StartServer(t, "etch", "--initial-cluster-token=other")
		other.Stop(t, syscall.SIGKILL)
		harness.RunWithInput(t, s, "utl get "+s.Dir+" k/a --wal-dir "+filepath.Join(other.Dir, "member", "wal"), "", 1, "files of two members")
		damaged := harness.File(t, t.TempDir(), "damaged", strings.ReplaceAll(string(saved), "eA==", "eQ=="))
		harness.RunWithInput(t, s, "utl export "+damaged+" k/", "", 1, "sha256")
	})
}

func TestExportOfKubernetes(t *testing.T) {
	harness.SkipUnlessNightly(t, "builds an API server")
	t.Parallel()
	store := harness.StartServer(t, "etch")
	k := harness.StartNewestAPIServer(t, "http://"+store.Endpoint())
	k.Define(t, "shop.test", "Cart")
	for _, object := range kubernetesObjects() {
		harness.Fine(t, k.Call("POST", object[0], `{"metadata": {"name": "web"}, `+object[1]+"}", nil))
	}
	revision := harness.PutAll(t, harness.NewClient(t, store), "mark=")
	export := harness.RunWithInput(t, store, fmt.Sprint("ctl export /registry/ --rev ", revision), "", 0, "/registry/pods/default/web")
	for program, text := range map[string]string{"etch": asPowerShellSaves(export), "etcd": export} {
		s := harness.StartServer(t, program)
		t.Log(harness.RunWithInput(t, s, "ctl import - --leases=permanent", text, 0, "Done"))
		if !maps.Equal(valuesBelow(t, s, "/registry/", 0), valuesBelow(t, store, "/registry/", revision)) {
			t.Errorf("%s has other keys", program)
		}
	}
}

// TestExportOfGrowingValues: etcd 3.5 has no RangeStream, so the export reads pages. The small values make the pages long
// before the large values begin.
func TestExportOfGrowingValues(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, harness.OldEtcd(t, "3.5"), "--unsafe-no-fsync")
	client := harness.NewClient(t, s)
	var want strings.Builder
	for at := range 1300 {
		key, value := fmt.Sprintf("k/%04d", at), "small"
		if at >= 700 {
			value = strings.Repeat("x", 200_000)
		}
		harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), key, value))
		fmt.Fprintf(&want, `{"key":"%s","value":"%s"}`+"\n", key, value)
	}
	want.WriteString(`{"count":1300}` + "\n")
	if _, got, _ := strings.Cut(outputWithin100MB(t, harness.FileCommand(t, s, "ctl export k/"), ""), "\n"); got != want.String() {
		t.Error("the export differs from the keys")
	}
}

// TestExportMemory: ETCH_EXPORT_KEYS sets another number than a million.
func TestExportMemory(t *testing.T) {
	harness.SkipUnlessNightly(t, "writes a million keys")
	count := 1_000_000
	if given := os.Getenv("ETCH_EXPORT_KEYS"); given != "" {
		count = harness.OK[int](t)(strconv.Atoi(given))
	}
	var body strings.Builder
	for at := range count {
		fmt.Fprintf(&body, `{"key":"k/%040d","value":"%0128d"}`+"\n", at, at)
	}
	fmt.Fprintf(&body, `{"count":%d}`+"\n", count)
	harness.OnBoth(t, func(t *testing.T, program string) {
		s := harness.StartServer(t, program)
		imported := outputWithin100MB(t, harness.FileCommand(t, s, "ctl import -"), `{"format":"etch-export","version":1}`+body.String())
		if _, got, _ := strings.Cut(outputWithin100MB(t, harness.FileCommand(t, s, "ctl export k/"), ""), "\n"); got != body.String() {
			t.Errorf("the export differs after %s", imported)
		}
		response := harness.RunWithInput(t, s, "ctl get k/ --prefix -w json", "", 0, "")
		if out := outputWithin100MB(t, harness.FileCommand(t, s, "ctl import -"), response); !strings.Contains(out, fmt.Sprint(count, " equal")) {
			t.Error(out)
		}
	})
}

// outputWithin100MB polls the peak of the process: its rusage would include the memory of this one.
func outputWithin100MB(t *testing.T, cmd *exec.Cmd, input string) string {
	var out, errs strings.Builder
	cmd.Stdin, cmd.Stdout, cmd.Stderr = strings.NewReader(input), &out, &errs
	harness.Fine(t, cmd.Start())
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
				kilobytes = harness.OK[int](t)(strconv.Atoi(strings.Fields(peak)[0]))
			}
		}
	}
}
