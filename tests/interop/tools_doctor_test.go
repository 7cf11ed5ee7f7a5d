package interop

// etchutl doctor: each bad state is made by the releases that make it. The test shows what the next etcd says of it, that
// the doctor names it and changes nothing, and that after a repair the next etcd serves the same data.

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// diagnosis is what the doctor says as JSON.
type diagnosis struct {
	Findings []struct {
		Code, Severity, What string
		CanRepair            bool
	}
}

func (d diagnosis) severity(code string) string {
	for _, f := range d.Findings {
		if f.Code == code {
			return f.Severity
		}
	}
	return ""
}

// doctor runs it, and gives its exit code.
func doctor(t testing.TB, args ...string) (d diagnosis, code int) {
	t.Helper()
	cmd := exec.Command(programs["etch"], append([]string{"utl", "doctor", "-w", "json"}, args...)...)
	out, err := cmd.Output()
	if len(out) == 0 {
		t.Fatalf("doctor %v: %v\n%s", args, err, err.(*exec.ExitError).Stderr)
	}
	fine(t, json.Unmarshal(out, &d))
	return d, cmd.ProcessState.ExitCode()
}

// patient is a directory that old releases have left, with what they said of its data.
type patient struct {
	*Server
	was     record
	members string
}

// rest stops a server in order and remembers what it had.
func rest(t testing.TB, s *Server) *patient {
	t.Helper()
	return end(t, s, syscall.SIGTERM)
}

// end does so with any signal.
func end(t testing.TB, s *Server, sig syscall.Signal) *patient {
	t.Helper()
	side := connect(t, s)
	p := &patient{Server: s, was: takeRecord(t, side), members: membersOf(t, side)}
	s.Stop(t, sig)
	return p
}

func membersOf(t testing.TB, side *Side) string {
	t.Helper()
	return raftTerm.ReplaceAllString(side.Text("Cluster/MemberList", &pb.MemberListRequest{}), "")
}

// copied is another one with a copy of the directory.
func (p *patient) copied(t testing.TB, program string) *patient {
	t.Helper()
	s := newServer(t, program, p.Args...)
	fine(t, os.CopyFS(s.Dir, os.DirFS(p.Dir)))
	return &patient{Server: s, was: p.was, members: p.members}
}

// refuses shows that a program does not serve a copy of the directory, and why.
func (p *patient) refuses(t testing.TB, program, why string) {
	t.Helper()
	s := p.copied(t, program)
	s.Launch(t)
	s.AwaitExit(t)
	if !strings.Contains(s.Log.String(), why) {
		t.Errorf("%s does not say %q:\n%s", program, why, s.Log.Tail())
	}
}

// found demands that the doctor names the state and changes nothing.
func (p *patient) found(t testing.TB, target, code, severity string) {
	t.Helper()
	before := fingerprint(t, p.Dir)
	d, exit := doctor(t, p.Dir, "--target", target)
	if got := d.severity(code); got != severity || exit != map[string]int{"warning": 2, "error": 3}[severity] {
		t.Errorf("%s is %q for %s, want %q; exit code %d: %+v", code, got, target, severity, exit, d)
	}
	for path, sum := range fingerprint(t, p.Dir) {
		if before[path] != sum {
			t.Errorf("%s was changed", path)
		}
	}
}

// repair lets the doctor repair the directory; the old files stay.
func (p *patient) repair(t testing.TB, target, code string) {
	t.Helper()
	before := fingerprint(t, filepath.Join(p.Dir, "member"))
	d, exit := doctor(t, p.Dir, "--target", target, "--repair", "--yes")
	if exit == 1 || exit == 3 || d.severity(code) == "error" {
		t.Fatalf("after the repair: exit code %d, %+v", exit, d)
	}
	kept := map[string]string{}
	for path, sum := range fingerprint(t, filepath.Join(p.Dir, "member.before-repair")) {
		kept[strings.Replace(path, "member.before-repair", "member", 1)] = sum
	}
	if !maps.Equal(kept, before) {
		t.Errorf("the old files are not kept as they were: %v, before %v", kept, before)
	}
	whole(t, asEtcdutl(t), p.Dir)
}

// serves starts a program on the directory, which must have the same data and members.
func (p *patient) serves(t testing.TB, program string) {
	t.Helper()
	p.Program = program
	p.Start(t)
	side := connect(t, p.Server)
	now := takeRecord(t, side)
	if now.hash.HashRevision == 0 {
		p.was.hash.HashRevision = 0 // etcd 3.5 does not say it.
	}
	now.same(t, p.was, program)
	if now := membersOf(t, side); now != p.members {
		t.Errorf("%s has the members\n%s, before\n%s", program, now, p.members)
	}
	answer(t, side, "KV/Put", put("after", "the repair"))
	p.Stop(t, syscall.SIGTERM)
}

// v2Key writes a key of the v2 store.
func v2Key(t testing.TB, s *Server) {
	t.Helper()
	ask := ok[*http.Request](t)(http.NewRequest(http.MethodPut, "http://"+s.own()+"/v2/keys/greeting", strings.NewReader("value=hello")))
	ask.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	reply := ok[*http.Response](t)(http.DefaultClient.Do(ask))
	reply.Body.Close()
	if reply.StatusCode != http.StatusCreated {
		t.Fatal(reply.Status)
	}
}

// A member that joins has no data directory in which it or `doctor` could find the v2 keys.
func TestJoiningMemberWarnsOfV2Keys(t *testing.T) {
	t.Parallel()
	c := newCluster(t, []string{oldEtcd(t, "3.5")})
	c.members[0].Env = []string{"ETCD_ENABLE_V2=true", "ETCD_V2_DEPRECATION=not-yet"}
	c.start(t)
	v2Key(t, c.members[0])
	joined := c.place(t, "etch")
	c.enter(t, joined, "etch", true)
	logs(t, c.members[joined].Log, "the cluster has keys, users or roles of the v2 API")
	c.members[joined].Restart(t, syscall.SIGKILL)
}

func TestDoctorRepairs(t *testing.T) {
	t.Parallel()
	storage := func(t testing.TB, s *Server, version string) {
		awaitStatus(t, connect(t, s), func(s *pb.StatusResponse) bool { return s.StorageVersion == version })
	}
	for _, state := range []struct {
		name, next, target, why, code string
		make                          func(t testing.TB) *Server
	}{
		{"v2 keys in the log", "etcd-3.6", "3.6", "detected disallowed v2 WAL", "v2-data", func(t testing.TB) *Server {
			s := startServer(t, oldEtcd(t, "3.5"))
			s.Stop(t, syscall.SIGTERM)
			s.Env = []string{"ETCD_ENABLE_V2=true", "ETCD_V2_DEPRECATION=not-yet"}
			s.Start(t)
			v2Key(t, s)
			s.Env = nil
			return s
		}},
		{"v2 keys in a snapshot", "etcd-3.6", "3.6", "detected disallowed custom content in v2store", "v2-data", func(t testing.TB) *Server {
			s := newServer(t, oldEtcd(t, "3.5"), "--snapshot-count=20")
			s.Env = []string{"ETCD_ENABLE_V2=true", "ETCD_V2_DEPRECATION=not-yet"}
			s.Start(t)
			v2Key(t, s)
			s.Env = nil
			return s
		}},
		{"3.7, and back to 3.6", "etcd-3.6", "3.6", `version \"3.7.0\" is not supported`, "version-too-new", func(t testing.TB) *Server {
			s := startServer(t, "etcd")
			storage(t, s, "3.7.0")
			return s
		}},
		{"etch, and back to 3.5", "etcd-3.5", "3.5", "server version is lower than determined cluster version", "version-too-new", func(t testing.TB) *Server {
			s := startServer(t, "etch")
			storage(t, s, "3.7.0")
			return s
		}},
	} {
		t.Run(state.name, func(t *testing.T) {
			t.Parallel()
			s := state.make(t)
			side := connect(t, s)
			for i := range 40 {
				answer(t, side, "KV/Put", put(fmt.Sprint("k", i%7), fmt.Sprint(i)))
			}
			answer(t, side, "Lease/LeaseGrant", grant(7, 1000))
			p := rest(t, s)
			oldEtcd(t, state.target)
			p.refuses(t, state.next, state.why)
			if state.code != "version-too-new" {
				moved := p.copied(t, "etch")
				moved.found(t, "etch", state.code, "error")
				endsWith(t, moved.Server, "--v2-deprecation=write-only-drop-data")
				// The offline tools neither drop the keys nor count as a start.
				hasParts(t, "defrag", utl(asEtcdutl(t), ".", "defrag", "--data-dir", moved.Dir), "exit status 0")
				hasParts(t, "recover", utl(asEtcdutl(t), ".", "recover", moved.Dir), "v2store", "exit status 1")
				endsWith(t, moved.Server, "--v2-deprecation=write-only-drop-data")
				moved.Env = []string{"ETCD_V2_DEPRECATION=write-only-drop-data"}
				moved.Start(t)
				moved.says(t, `"warn"`, "v2 API")
				moved.Stop(t, syscall.SIGTERM)
				// A member that has run etch needs no permission.
				moved.Env = nil
				moved.serves(t, "etch")
			}
			p.found(t, state.target, state.code, "error")
			p.repair(t, state.target, state.code)
			p.serves(t, state.next)
		})
	}
}

// TestDoctorOldRequests: etcd 3.6 has run for a short time after 3.5, whose requests are still in the log. etcd 3.7 stops
// at them up to 3.7.3. Later releases drop those of members, and stop at those of v2 clients.
func TestDoctorOldRequests(t *testing.T) {
	t.Parallel()
	t.Run("of members", func(t *testing.T) {
		t.Parallel()
		s := startServer(t, oldEtcd(t, "3.5"))
		answer(t, connect(t, s), "KV/Put", put("by", "3.5"))
		s.Stop(t, syscall.SIGTERM)
		s.Program = oldEtcd(t, "3.6")
		s.Start(t)
		awaitStatus(t, connect(t, s), func(s *pb.StatusResponse) bool { return s.StorageVersion == "3.6.0" })
		answer(t, connect(t, s), "KV/Put", put("by", "3.6"))
		p := rest(t, s)
		meetsThem := func(p *patient) bool {
			p.serves(t, "etcd")
			return strings.Contains(p.Log.String(), "dropping legacy v2 WAL request")
		}
		if !meetsThem(p.copied(t, "etcd")) {
			t.Error("etcd finds no old request")
		}
		p.copied(t, "etch").serves(t, "etch")
		p.found(t, "3.7", "old-requests", "error")
		p.repair(t, "3.7", "old-requests")
		if meetsThem(p) {
			t.Error("etcd finds an old request after the repair")
		}
	})
	t.Run("of a client", func(t *testing.T) {
		t.Parallel()
		s := newServer(t, oldEtcd(t, "3.5"))
		s.Env = []string{"ETCD_ENABLE_V2=true", "ETCD_V2_DEPRECATION=not-yet"}
		s.Start(t)
		v2Key(t, s)
		answer(t, connect(t, s), "KV/Put", put("by", "3.5"))
		p := rest(t, s)
		p.refuses(t, "etcd", "unexpected non-metadata legacy v2 request")
		p.found(t, "3.7", "old-requests", "error")
	})
}

// TestDoctorRemovedMembers: etcdctl 3.4 leaves the members of the old cluster in what it restores. They are back in etcd
// 3.6, and etcd 3.7 waits for their votes.
func TestDoctorRemovedMembers(t *testing.T) {
	skipUnlessNightly(t, "it needs a build of etcd 3.5.19")
	t.Parallel()
	old := newCluster(t, slices.Repeat([]string{oldEtcd(t, "3.5")}, 3))
	old.start(t)
	client := old.client(t)
	ok[*clientv3.PutResponse](t)(client.Put(timeout(), "a", "1"))
	path := filepath.Join(t.TempDir(), "s.db")
	file := ok[*os.File](t)(os.Create(path))
	reader, err := newClient(t, old.members[0]).Snapshot(t.Context())
	fine(t, err)
	ok[int64](t)(file.ReadFrom(reader))
	fine(t, file.Close())

	s := newServer(t, oldEtcd(t, "3.5.19"))
	restore := exec.Command(oldEtcdctl(t), "snapshot", "restore", path, "--data-dir", s.Dir,
		"--initial-cluster=default="+peerURL, "--initial-advertise-peer-urls="+peerURL)
	restore.Env = append(os.Environ(), "ETCDCTL_API=3")
	if out, err := restore.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	s.Start(t)
	p := rest(t, s)
	copied := p.copied(t, oldEtcd(t, "3.6"))
	copied.Start(t)
	if n := len(listOf(t, connect(t, copied.Server))); n != 4 {
		t.Errorf("etcd 3.6 lists %d members, not those of the old cluster as well", n)
	}
	copied.Stop(t, syscall.SIGTERM)
	copied.found(t, "3.7", "removed-member", "error")
	p.found(t, "3.6", "removed-member", "warning")
	p.repair(t, "3.6", "removed-member")
	p.serves(t, "etcd-3.6")
	// etch needs no repair.
	copied.Program = "etch"
	copied.Start(t)
	if n := len(listOf(t, connect(t, copied.Server))); n != 1 {
		t.Errorf("etch lists %d members", n)
	}
}

// TestDoctorFlags gives every flag that any release knows to the releases themselves and to the doctor.
func TestDoctorFlags(t *testing.T) {
	t.Parallel()
	known := map[string]bool{}
	for _, program := range []string{oldEtcd(t, "3.4"), oldEtcd(t, "3.5"), oldEtcd(t, "3.6"), "etcd", "etch"} {
		maps.Copy(known, helpFlags(t, program))
	}
	// The help texts leave some out.
	for _, name := range []string{"experimental-snapshot-catchup-entries", "debug", "log-output", "log-package-levels"} {
		known[name] = true
	}
	unit := "ExecStart=/usr/bin/etcd"
	for name := range known {
		unit += " \\\n  --" + name + "=x"
	}
	path := filepath.Join(t.TempDir(), "etcd.service")
	fine(t, os.WriteFile(path, []byte(unit), 0o600))
	s := startServer(t, "etch")
	s.Stop(t, syscall.SIGTERM)
	for target, program := range map[string]string{"3.5": "etcd-3.5", "3.6": "etcd-3.6", "3.7": "etcd", "etch": "etch"} {
		d, _ := doctor(t, s.Dir, "--target", target, "--config-file", path)
		var named []string
		for _, f := range d.Findings {
			if strings.HasSuffix(f.Code, "-flag") && f.Code != "missing-flag" {
				_, name, _ := strings.Cut(f.What, "--")
				named = append(named, name)
			}
		}
		slices.Sort(named)
		if refused := refusedFlags(t, program, known); !slices.Equal(refused, named) {
			t.Errorf("%s refuses\n%v, and the doctor names\n%v", program, refused, named)
		}
	}
}

func TestDoctorReadsUnits(t *testing.T) {
	t.Parallel()
	s := startServer(t, "etch")
	s.Stop(t, syscall.SIGTERM)
	path := filepath.Join(t.TempDir(), "etcd.service")
	start := "ExecStart=/usr/bin/etcd --data-dir " + s.Dir + "\n"
	filter, number := "SystemCallFilter=@system-service\n", "SystemCallErrorNumber=ENOSYS"
	// Each case has the lines of the unit, and then those of its drop-ins.
	for lines, want := range map[[3]string]string{
		{"ExecStart=/usr/bin/etcd $OPTIONS\nEnvironmentFile=-/etc/etcd.conf"}: "other-file",
		{start + "SystemCallFilter=~@privileged @resources"}:                  "system-call-filter",
		{start + filter + number}:                                             "",
		{start + filter + number + " # for etch"}:                             "system-call-filter",
		{start + filter + "[Install]\n" + number}:                             "system-call-filter",
		{start, filter}:                      "system-call-filter",
		{start + filter, number}:             "",
		{start, filter, "SystemCallFilter="}: "",
		{"ExecStart=/usr/bin/etcd", "EnvironmentFile=/etc/etcd.conf"}: "other-file",
		{start, "Environment=ETCD_ENABLE_V2=true"}:                    "other-file",
	} {
		fine(t, os.RemoveAll(path+".d"))
		for i, file := range []string{path, path + ".d/10.conf", path + ".d/20.conf"} {
			if lines[i] != "" {
				fine(t, os.MkdirAll(filepath.Dir(file), 0o700))
				fine(t, os.WriteFile(file, []byte("[Service]\n"+lines[i]+"\n"), 0o600))
			}
		}
		d, status := doctor(t, s.Dir, "--target", "etch", "--config-file", path)
		var codes []string
		for _, f := range d.Findings {
			codes = append(codes, f.Code)
		}
		if strings.Join(codes, " ") != want || (status == 2) != (want != "") {
			t.Errorf("%s\nexit status %d: %v", lines, status, d.Findings)
		}
	}
}

// TestDoctorNames are states that no repair takes away, and files that are damaged.
func TestDoctorNames(t *testing.T) {
	t.Parallel()
	t.Run("too many learners", func(t *testing.T) {
		t.Parallel()
		s := startServer(t, oldEtcd(t, "3.6"), "--max-learners=2", "--strict-reconfig-check=false")
		side := connect(t, s)
		for _, url := range []string{"http://127.0.0.1:1", "http://127.0.0.1:2"} {
			answer(t, side, "Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{url}, IsLearner: true})
		}
		p := rest(t, s)
		p.Args = nil
		p.refuses(t, "etcd", "too many learner members in cluster")
		p.found(t, "3.7", "learner", "error")
		p.found(t, "etch", "learner", "warning")
		config := filepath.Join(t.TempDir(), "etcd.yml")
		fine(t, os.WriteFile(config, []byte("max-learners: 2\n"), 0o600))
		if d, _ := doctor(t, p.Dir, "--target=3.7", "--config-file", config); d.severity("learner") != "warning" {
			t.Errorf("two are allowed, but: %+v", d)
		}
	})
	t.Run("alarm and quota", func(t *testing.T) {
		t.Parallel()
		s := startServer(t, oldEtcd(t, "3.6"), "--quota-backend-bytes=100000")
		side := connect(t, s)
		until(t, "the quota is used up", func() error {
			if _, err := side.Call("KV/Put", put("big", strings.Repeat("x", 50_000))); err == nil {
				return errors.New("it takes writes")
			}
			if !strings.Contains(side.Text("Maintenance/Alarm", &pb.AlarmRequest{}), "NOSPACE") {
				return errors.New("no alarm is raised")
			}
			return nil
		})
		s.Stop(t, syscall.SIGTERM)
		config := filepath.Join(t.TempDir(), "etcd.env")
		// etcd may refuse a write before the file has reached the quota, but it has taken the first one.
		fine(t, os.WriteFile(config, []byte("ETCD_QUOTA_BACKEND_BYTES=50000\n"), 0o600))
		d, exit := doctor(t, s.Dir, "--config-file", config)
		if d.severity("alarm") != "warning" || d.severity("quota") != "warning" || exit != 2 {
			t.Errorf("exit code %d: %+v", exit, d)
		}
		s.Program = "etcd"
		s.Start(t)
		if _, err := connect(t, s).Call("KV/Put", put("a", "b")); err == nil {
			t.Error("etcd 3.7 takes writes")
		}
	})
	t.Run("damage", func(t *testing.T) {
		t.Parallel()
		path := filepath.Join(t.TempDir(), "s.db")
		s := startServer(t, oldEtcd(t, "3.6"), "--snapshot-count=50")
		snapshotOf(t, s, path)
		s.Stop(t, syscall.SIGTERM)
		if d, exit := doctor(t, s.Dir, "--target=3.7"); exit != 0 {
			t.Errorf("nothing is wrong, but: exit code %d, %+v", exit, d)
		}
		if d, exit := doctor(t, path, "--target=3.7"); exit != 0 {
			t.Errorf("nothing is wrong, but: exit code %d, %+v", exit, d)
		}
		junk := []byte(strings.Repeat("\xde\xad", 32))
		for code, hurt := range map[string]func(dir string){
			"damaged-log":           func(dir string) { damage(t, only(t, dir+"/member/wal/0*.wal"), 20_000, junk) },
			"damaged-snapshot-file": func(dir string) { damage(t, only(t, dir+"/member/snap/*.snap"), 30, junk) },
			"missing-log":           func(dir string) { fine(t, os.RemoveAll(dir+"/member/wal")) },
			"missing-database":      func(dir string) { fine(t, os.Remove(dir+"/member/snap/db")) },
			"damaged-database":      func(dir string) { fine(t, os.Truncate(dir+"/member/snap/db", 9000)) },
		} {
			dir := filepath.Join(t.TempDir(), "data")
			fine(t, os.CopyFS(dir, os.DirFS(s.Dir)))
			hurt(dir)
			if d, exit := doctor(t, dir, "--target=3.6"); d.severity(code) == "" || exit < 2 {
				t.Errorf("%s: exit code %d, %+v", code, exit, d)
			}
		}
		content := ok[[]byte](t)(os.ReadFile(path))
		content[len(content)-1] ^= 1
		fine(t, os.WriteFile(path, content, 0o600))
		if d, exit := doctor(t, path); d.severity("wrong-digest") != "error" || exit != 3 {
			t.Errorf("exit code %d, %+v", exit, d)
		}
	})
}
