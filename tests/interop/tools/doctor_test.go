package tools

// etchutl doctor: each bad state is made by the releases that make it. The test shows what the next etcd says of it, that
// the doctor names it and changes nothing, and that after a repair the next etcd serves the same data.

import (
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

	"etch.test/interop/harness"
)

// patient is a directory that old releases have left, with what they said of its data.
type patient struct {
	*harness.Server
	was     harness.Record
	members string
}

// rest stops a server in order and remembers what it had.
func rest(t testing.TB, s *harness.Server) *patient {
	t.Helper()
	return end(t, s, syscall.SIGTERM)
}

// end does so with any signal.
func end(t testing.TB, s *harness.Server, sig syscall.Signal) *patient {
	t.Helper()
	side := harness.Connect(t, s)
	p := &patient{Server: s, was: harness.TakeRecord(t, side), members: membersOf(t, side)}
	s.Stop(t, sig)
	return p
}

func membersOf(t testing.TB, side *harness.Side) string {
	t.Helper()
	return harness.RaftTerm.ReplaceAllString(side.Text("Cluster/MemberList", &pb.MemberListRequest{}), "")
}

// copied is another one with a copy of the directory.
func (p *patient) copied(t testing.TB, program string) *patient {
	t.Helper()
	s := harness.NewServer(t, program, p.Args...)
	harness.Fine(t, os.CopyFS(s.Dir, os.DirFS(p.Dir)))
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
	before := harness.Fingerprint(t, p.Dir)
	d, exit := harness.Doctor(t, p.Dir, "--target", target)
	if got := d.SeverityOf(code); got != severity || exit != map[string]int{"warning": 2, "error": 3}[severity] {
		t.Errorf("%s is %q for %s, want %q; exit code %d: %+v", code, got, target, severity, exit, d)
	}
	for path, sum := range harness.Fingerprint(t, p.Dir) {
		if before[path] != sum {
			t.Errorf("%s was changed", path)
		}
	}
}

// repair lets the doctor repair the directory; the old files stay.
func (p *patient) repair(t testing.TB, target, code string) {
	t.Helper()
	before := harness.Fingerprint(t, filepath.Join(p.Dir, "member"))
	d, exit := harness.Doctor(t, p.Dir, "--target", target, "--repair", "--yes")
	if exit == 1 || exit == 3 || d.SeverityOf(code) == "error" {
		t.Fatalf("after the repair: exit code %d, %+v", exit, d)
	}
	kept := map[string]string{}
	for path, sum := range harness.Fingerprint(t, filepath.Join(p.Dir, "member.before-repair")) {
		kept[strings.Replace(path, "member.before-repair", "member", 1)] = sum
	}
	if !maps.Equal(kept, before) {
		t.Errorf("the old files are not kept as they were: %v, before %v", kept, before)
	}
	harness.Whole(t, harness.AsEtcdutl(t), p.Dir)
}

// serves starts a program on the directory, which must have the same data and members.
func (p *patient) serves(t testing.TB, program string) {
	t.Helper()
	p.Program = program
	p.Start(t)
	side := harness.Connect(t, p.Server)
	now := harness.TakeRecord(t, side)
	if now.Hash.HashRevision == 0 {
		p.was.Hash.HashRevision = 0 // etcd 3.5 does not say it.
	}
	now.Same(t, p.was, program)
	if now := membersOf(t, side); now != p.members {
		t.Errorf("%s has the members\n%s, before\n%s", program, now, p.members)
	}
	harness.Answer(t, side, "KV/Put", harness.Put("after", "the repair"))
	p.Stop(t, syscall.SIGTERM)
}

// v2Key writes a key of the v2 store.
func v2Key(t testing.TB, s *harness.Server) {
	t.Helper()
	ask := harness.OK[*http.Request](t)(http.NewRequest(http.MethodPut, "http://"+s.OwnEndpoint()+"/v2/keys/greeting", strings.NewReader("value=hello")))
	ask.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	reply := harness.OK[*http.Response](t)(http.DefaultClient.Do(ask))
	reply.Body.Close()
	if reply.StatusCode != http.StatusCreated {
		t.Fatal(reply.Status)
	}
}

// A member that joins has no data directory in which it or `doctor` could find the v2 keys.
func TestJoiningMemberWarnsOfV2Keys(t *testing.T) {
	t.Parallel()
	c := harness.NewCluster(t, []string{harness.OldEtcd(t, "3.5")})
	c.Members[0].Env = []string{"ETCD_ENABLE_V2=true", "ETCD_V2_DEPRECATION=not-yet"}
	c.Start(t)
	v2Key(t, c.Members[0])
	joined := c.Place(t, "etch")
	c.Enter(t, joined, "etch", true)
	harness.Logs(t, c.Members[joined].Log, "the cluster has keys, users or roles of the v2 API")
	c.Members[joined].Restart(t, syscall.SIGKILL)
}

func TestDoctorRepairs(t *testing.T) {
	t.Parallel()
	storage := func(t testing.TB, s *harness.Server, version string) {
		harness.AwaitStatus(t, harness.Connect(t, s), func(s *pb.StatusResponse) bool { return s.StorageVersion == version })
	}
	for _, state := range []struct {
		name, next, target, why, code string
		make                          func(t testing.TB) *harness.Server
	}{
		{"v2 keys in the log", "etcd-3.6", "3.6", "detected disallowed v2 WAL", "v2-data", func(t testing.TB) *harness.Server {
			s := harness.StartServer(t, harness.OldEtcd(t, "3.5"))
			s.Stop(t, syscall.SIGTERM)
			s.Env = []string{"ETCD_ENABLE_V2=true", "ETCD_V2_DEPRECATION=not-yet"}
			s.Start(t)
			v2Key(t, s)
			s.Env = nil
			return s
		}},
		{"v2 keys in a snapshot", "etcd-3.6", "3.6", "detected disallowed custom content in v2store", "v2-data", func(t testing.TB) *harness.Server {
			s := harness.NewServer(t, harness.OldEtcd(t, "3.5"), "--snapshot-count=20")
			s.Env = []string{"ETCD_ENABLE_V2=true", "ETCD_V2_DEPRECATION=not-yet"}
			s.Start(t)
			v2Key(t, s)
			s.Env = nil
			return s
		}},
		{"3.7, and back to 3.6", "etcd-3.6", "3.6", `version \"3.7.0\" is not supported`, "version-too-new", func(t testing.TB) *harness.Server {
			s := harness.StartServer(t, "etcd")
			storage(t, s, "3.7.0")
			return s
		}},
		{"etch, and back to 3.5", "etcd-3.5", "3.5", "server version is lower than determined cluster version", "version-too-new", func(t testing.TB) *harness.Server {
			s := harness.StartServer(t, "etch")
			storage(t, s, "3.7.0")
			return s
		}},
	} {
		t.Run(state.name, func(t *testing.T) {
			t.Parallel()
			s := state.make(t)
			side := harness.Connect(t, s)
			for i := range 40 {
				harness.Answer(t, side, "KV/Put", harness.Put(fmt.Sprint("k", i%7), fmt.Sprint(i)))
			}
			harness.Answer(t, side, "Lease/LeaseGrant", harness.Grant(7, 1000))
			p := rest(t, s)
			harness.OldEtcd(t, state.target)
			p.refuses(t, state.next, state.why)
			if state.code != "version-too-new" {
				moved := p.copied(t, "etch")
				moved.found(t, "etch", state.code, "error")
				harness.EndsWith(t, moved.Server, "--v2-deprecation=write-only-drop-data")
				// The offline tools neither drop the keys nor count as a start.
				harness.HasParts(t, "defrag", harness.Utl(harness.AsEtcdutl(t), ".", "defrag", "--data-dir", moved.Dir), "exit status 0")
				harness.HasParts(t, "recover", harness.Utl(harness.AsEtcdutl(t), ".", "recover", moved.Dir), "v2store", "exit status 1")
				harness.EndsWith(t, moved.Server, "--v2-deprecation=write-only-drop-data")
				moved.Env = []string{"ETCD_V2_DEPRECATION=write-only-drop-data"}
				moved.Start(t)
				moved.Says(t, `"warn"`, "v2 API")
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
		s := harness.StartServer(t, harness.OldEtcd(t, "3.5"))
		harness.Answer(t, harness.Connect(t, s), "KV/Put", harness.Put("by", "3.5"))
		s.Stop(t, syscall.SIGTERM)
		s.Program = harness.OldEtcd(t, "3.6")
		s.Start(t)
		harness.AwaitStatus(t, harness.Connect(t, s), func(s *pb.StatusResponse) bool { return s.StorageVersion == "3.6.0" })
		harness.Answer(t, harness.Connect(t, s), "KV/Put", harness.Put("by", "3.6"))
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
		s := harness.NewServer(t, harness.OldEtcd(t, "3.5"))
		s.Env = []string{"ETCD_ENABLE_V2=true", "ETCD_V2_DEPRECATION=not-yet"}
		s.Start(t)
		v2Key(t, s)
		harness.Answer(t, harness.Connect(t, s), "KV/Put", harness.Put("by", "3.5"))
		p := rest(t, s)
		p.refuses(t, "etcd", "unexpected non-metadata legacy v2 request")
		p.found(t, "3.7", "old-requests", "error")
	})
}

// TestDoctorRemovedMembers: etcdctl 3.4 leaves the members of the old cluster in what it restores. They are back in etcd
// 3.6, and etcd 3.7 waits for their votes.
func TestDoctorRemovedMembers(t *testing.T) {
	harness.SkipUnlessNightly(t, "it needs a build of etcd 3.5.19")
	t.Parallel()
	old := harness.NewCluster(t, slices.Repeat([]string{harness.OldEtcd(t, "3.5")}, 3))
	old.Start(t)
	client := old.Client(t)
	harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "a", "1"))
	path := filepath.Join(t.TempDir(), "s.db")
	file := harness.OK[*os.File](t)(os.Create(path))
	reader, err := harness.NewClient(t, old.Members[0]).Snapshot(t.Context())
	harness.Fine(t, err)
	harness.OK[int64](t)(file.ReadFrom(reader))
	harness.Fine(t, file.Close())

	s := harness.NewServer(t, harness.OldEtcd(t, "3.5.19"))
	restore := exec.Command(harness.OldEtcdctl(t), "snapshot", "restore", path, "--data-dir", s.Dir,
		"--initial-cluster=default="+harness.PeerURL, "--initial-advertise-peer-urls="+harness.PeerURL)
	restore.Env = append(os.Environ(), "ETCDCTL_API=3")
	if out, err := restore.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	s.Start(t)
	p := rest(t, s)
	copied := p.copied(t, harness.OldEtcd(t, "3.6"))
	copied.Start(t)
	if n := len(harness.ListOf(t, harness.Connect(t, copied.Server))); n != 4 {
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
	if n := len(harness.ListOf(t, harness.Connect(t, copied.Server))); n != 1 {
		t.Errorf("etch lists %d members", n)
	}
}

// TestDoctorFlags gives every flag that any release knows to the releases themselves and to the doctor.
func TestDoctorFlags(t *testing.T) {
	t.Parallel()
	known := map[string]bool{}
	for _, program := range []string{harness.OldEtcd(t, "3.4"), harness.OldEtcd(t, "3.5"), harness.OldEtcd(t, "3.6"), "etcd", "etch"} {
		maps.Copy(known, harness.HelpFlags(t, program))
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
	harness.Fine(t, os.WriteFile(path, []byte(unit), 0o600))
	s := harness.StartServer(t, "etch")
	s.Stop(t, syscall.SIGTERM)
	for target, program := range map[string]string{"3.5": "etcd-3.5", "3.6": "etcd-3.6", "3.7": "etcd", "etch": "etch"} {
		d, _ := harness.Doctor(t, s.Dir, "--target", target, "--config-file", path)
		var named []string
		for _, f := range d.Findings {
			if strings.HasSuffix(f.Code, "-flag") && f.Code != "missing-flag" {
				_, name, _ := strings.Cut(f.What, "--")
				named = append(named, name)
			}
		}
		slices.Sort(named)
		if refused := harness.RefusedFlags(t, program, known); !slices.Equal(refused, named) {
			t.Errorf("%s refuses\n%v, and the doctor names\n%v", program, refused, named)
		}
	}
}

func TestDoctorReadsUnits(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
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
		harness.Fine(t, os.RemoveAll(path+".d"))
		for i, file := range []string{path, path + ".d/10.conf", path + ".d/20.conf"} {
			if lines[i] != "" {
				harness.Fine(t, os.MkdirAll(filepath.Dir(file), 0o700))
				harness.Fine(t, os.WriteFile(file, []byte("[Service]\n"+lines[i]+"\n"), 0o600))
			}
		}
		d, status := harness.Doctor(t, s.Dir, "--target", "etch", "--config-file", path)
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
		s := harness.StartServer(t, harness.OldEtcd(t, "3.6"), "--max-learners=2", "--strict-reconfig-check=false")
		side := harness.Connect(t, s)
		for _, url := range []string{"http://127.0.0.1:1", "http://127.0.0.1:2"} {
			harness.Answer(t, side, "Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{url}, IsLearner: true})
		}
		p := rest(t, s)
		p.Args = nil
		p.refuses(t, "etcd", "too many learner members in cluster")
		p.found(t, "3.7", "learner", "error")
		p.found(t, "etch", "learner", "warning")
		config := filepath.Join(t.TempDir(), "etcd.yml")
		harness.Fine(t, os.WriteFile(config, []byte("max-learners: 2\n"), 0o600))
		if d, _ := harness.Doctor(t, p.Dir, "--target=3.7", "--config-file", config); d.SeverityOf("learner") != "warning" {
			t.Errorf("two are allowed, but: %+v", d)
		}
	})
	t.Run("alarm and quota", func(t *testing.T) {
		t.Parallel()
		s := harness.StartServer(t, harness.OldEtcd(t, "3.6"), "--quota-backend-bytes=100000")
		side := harness.Connect(t, s)
		harness.Until(t, "the quota is used up", func() error {
			if _, err := side.Call("KV/Put", harness.Put("big", strings.Repeat("x", 50_000))); err == nil {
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
		harness.Fine(t, os.WriteFile(config, []byte("ETCD_QUOTA_BACKEND_BYTES=50000\n"), 0o600))
		d, exit := harness.Doctor(t, s.Dir, "--config-file", config)
		if d.SeverityOf("alarm") != "warning" || d.SeverityOf("quota") != "warning" || exit != 2 {
			t.Errorf("exit code %d: %+v", exit, d)
		}
		s.Program = "etcd"
		s.Start(t)
		if _, err := harness.Connect(t, s).Call("KV/Put", harness.Put("a", "b")); err == nil {
			t.Error("etcd 3.7 takes writes")
		}
	})
	t.Run("damage", func(t *testing.T) {
		t.Parallel()
		path := filepath.Join(t.TempDir(), "s.db")
		s := harness.StartServer(t, harness.OldEtcd(t, "3.6"), "--snapshot-count=50")
		harness.SnapshotOf(t, s, path)
		s.Stop(t, syscall.SIGTERM)
		if d, exit := harness.Doctor(t, s.Dir, "--target=3.7"); exit != 0 {
			t.Errorf("nothing is wrong, but: exit code %d, %+v", exit, d)
		}
		if d, exit := harness.Doctor(t, path, "--target=3.7"); exit != 0 {
			t.Errorf("nothing is wrong, but: exit code %d, %+v", exit, d)
		}
		junk := []byte(strings.Repeat("\xde\xad", 32))
		for code, hurt := range map[string]func(dir string){
			"damaged-log":           func(dir string) { harness.Damage(t, harness.Only(t, dir+"/member/wal/0*.wal"), 20_000, junk) },
			"damaged-snapshot-file": func(dir string) { harness.Damage(t, harness.Only(t, dir+"/member/snap/*.snap"), 30, junk) },
			"missing-log":           func(dir string) { harness.Fine(t, os.RemoveAll(dir+"/member/wal")) },
			"missing-database":      func(dir string) { harness.Fine(t, os.Remove(dir+"/member/snap/db")) },
			"damaged-database":      func(dir string) { harness.Fine(t, os.Truncate(dir+"/member/snap/db", 9000)) },
		} {
			dir := filepath.Join(t.TempDir(), "data")
			harness.Fine(t, os.CopyFS(dir, os.DirFS(s.Dir)))
			hurt(dir)
			if d, exit := harness.Doctor(t, dir, "--target=3.6"); d.SeverityOf(code) == "" || exit < 2 {
				t.Errorf("%s: exit code %d, %+v", code, exit, d)
			}
		}
		content := harness.OK[[]byte](t)(os.ReadFile(path))
		content[len(content)-1] ^= 1
		harness.Fine(t, os.WriteFile(path, content, 0o600))
		if d, exit := harness.Doctor(t, path); d.SeverityOf("wrong-digest") != "error" || exit != 3 {
			t.Errorf("exit code %d, %+v", exit, d)
		}
	})
}
