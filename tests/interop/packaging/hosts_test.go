package packaging

// Hosts on which etcd runs: with a system call filter, without IPv6, under gVisor, and with wide permissions.

import (
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// underFilter returns a wrapper that applies these rules, which are in the form of testdata/filter.c.
func underFilter(t *testing.T, rules string) []string {
	dir := t.TempDir()
	file, program := filepath.Join(dir, "rules.h"), filepath.Join(dir, "filter")
	harness.Fine(t, os.WriteFile(file, []byte(rules), 0o600))
	harness.OnHost(t, harness.Installed(t, "cc"), "-Wall", fmt.Sprintf("-DRULES=%q", file), "-o", program, "testdata/filter.c")
	return []string{program}
}

// systemdRules translates a value of SystemCallFilter=, with the groups of the installed systemd.
func systemdRules(t *testing.T, filter, forbidden string) string {
	groups, group := map[string][]string{}, ""
	listing := harness.OK[[]byte](t)(exec.Command(harness.Installed(t, "systemd-analyze"), "syscall-filter").Output())
	for line := range strings.Lines(string(listing)) {
		if name := strings.TrimSpace(line); strings.HasPrefix(line, "@") {
			group = name
		} else if name != "" && !strings.HasPrefix(name, "#") {
			groups[group] = append(groups[group], name)
		}
	}
	listed, others := "ALLOW", forbidden
	filter, denies := strings.CutPrefix(filter, "~")
	if denies {
		listed, others = others, listed
	}
	var rules strings.Builder
	for names := strings.Fields(filter); len(names) > 0; names = names[1:] {
		if strings.HasPrefix(names[0], "@") {
			names = append(names, groups[names[0]]...)
		} else {
			fmt.Fprintf(&rules, "#ifdef __NR_%s\nCALL(__NR_%[1]s, %s)\n#endif\n", names[0], listed)
		}
	}
	return rules.String() + "OTHERS(" + others + ")\n"
}

// TestHardenedUnit: what a member does only now and then must not get it killed.
func TestHardenedUnit(t *testing.T) {
	t.Parallel()
	for _, unit := range [][2]string{{"~@privileged @resources", "KILL"}, {"~@privileged", "KILL"}, {"@system-service", "FAIL(ENOSYS)"}} {
		t.Run(unit[0], func(t *testing.T) {
			t.Parallel()
			wrapper, backups, logDir := underFilter(t, systemdRules(t, unit[0], unit[1])), harness.ArchiveInDirectory(t), t.TempDir()
			// A full log is rotated at its first line.
			logFile := filepath.Join(logDir, "etcd.log")
			harness.Fine(t, os.WriteFile(logFile, make([]byte, 1<<20), 0o644))
			first := harness.NewMember(t, "etch", "first", "--snapshot-count=5", "--snapshot-catchup-entries=1", "--log-outputs=stderr,"+logFile,
				"--enable-log-rotation", `--log-rotation-config-json={"maxsize": 1, "compress": true}`)
			first.Wrapper, first.Env = wrapper, backups.Variables()
			first.Start(t)
			harness.Until(t, "the rotated log is compressed", harness.Holds(func() bool {
				files := harness.FilesIn(t, logDir)
				return len(files) == 2 && strings.HasSuffix(files[0], ".gz")
			}))

			client := harness.NewClient(t, first)
			revision := harness.PutAll(t, client, slices.Repeat([]string{"key=value"}, 20)...)
			backups.Reaches(t, revision)
			late := harness.NewMember(t, "etch", "late", "--initial-cluster-state=existing")
			harness.OK[*clientv3.MemberAddResponse](t)(client.MemberAddAsLearner(harness.Timeout(), []string{late.Peer()}))
			late.Wrapper, late.Own = wrapper, append(late.Own, harness.Listed(first, late))
			late.Start(t)
			late.Says(t, "applied snapshot")

			harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), revision, clientv3.WithCompactPhysical()))
			harness.OK[*clientv3.DefragmentResponse](t)(client.Defragment(harness.Timeout(), first.OwnEndpoint()))
			harness.NewOperator(t, first.OwnEndpoint()).Once("backup "+t.TempDir(), harness.Succeeds)
			for _, s := range []*harness.Server{late, first} {
				s.Stop(t, syscall.SIGTERM)
				s.Says(t, "closed etcd server")
			}
		})
	}
}

// TestFilterWithoutMincore: the move from etcd stops at its first member, which can go back to etcd.
func TestFilterWithoutMincore(t *testing.T) {
	t.Parallel()
	s := harness.NewServer(t, "etch")
	s.Wrapper = underFilter(t, "CALL(__NR_mincore, KILL) OTHERS(ALLOW)")
	s.Launch(t)
	s.AwaitExit(t)
	if signal := s.Cmd.ProcessState.Sys().(syscall.WaitStatus).Signal(); signal != syscall.SIGSYS {
		t.Errorf("%v\n%s", s.Err, s.Log.Tail())
	}
	if _, err := os.Stat(s.Dir); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("the data directory was touched: %v", err)
	}
}

// TestUnitOnRHEL8: @system-service of systemd 239 has no call from number 424 on, such as clone3.
func TestUnitOnRHEL8(t *testing.T) {
	harness.OnBoth(t, func(t *testing.T, program string) {
		unit := string(harness.OK[[]byte](t)(os.ReadFile("../../packaging/etch.service")))
		setting := func(name string) string {
			return regexp.MustCompile("(?m)^" + name + "=(.*)").FindStringSubmatch(unit)[1]
		}
		forbidden := "FAIL(" + setting("SystemCallErrorNumber") + ")"
		s := harness.NewServer(t, program)
		s.Wrapper = underFilter(t, "CALLS_FROM(424, "+forbidden+")\n"+systemdRules(t, setting("SystemCallFilter"), forbidden))
		s.Start(t)
		harness.PutAll(t, harness.NewClient(t, s), "key=value")
	})
}

func TestWildcardsWithoutIPv6(t *testing.T) {
	if os.Getenv(harness.Inside) == "" {
		t.Parallel()
		harness.Apart(t)
		return
	}
	harness.SetApart(t)
	wrapper := underFilter(t, "SOCKETS(AF_INET6, FAIL(EAFNOSUPPORT)) OTHERS(ALLOW)")
	for _, program := range harness.PlusNightly([]string{"etch"}, "etcd") {
		member := "--data-dir=data --advertise-client-urls=http://127.0.0.1:2379 --listen-client-urls=http://[::]:2379 " +
			"--listen-peer-urls=http://[::]:2380 --listen-metrics-urls=http://[::]:2381 --listen-client-http-urls=http://0.0.0.0:2382"
		if program == "etch" {
			member += " --listen-console-urls=http://[::]:2383"
		}
		var servers []*harness.Server
		for _, command := range [][2]string{
			{member, harness.ReadyLine},
			{"gateway start --listen-addr=[::]:2384", harness.GatewayReady},
			{"grpc-proxy start --data-dir=data --listen-addr=:2385 --metrics-addr=http://[::]:2386", harness.ProxyReady},
		} {
			s := &harness.Server{Program: program, Wrapper: wrapper}
			s.Own = strings.Fields(strings.Replace(command[0], "=data", "="+t.TempDir(), 1))
			s.Launch(t)
			s.Says(t, command[1])
			for _, port := range regexp.MustCompile(`:\d{4}`).FindAllString(command[0], -1) {
				harness.Until(t, "port "+port+" accepts IPv4", func() error {
					conn, err := net.Dial("tcp", "127.0.0.1"+port)
					if err != nil {
						return err
					}
					return conn.Close()
				})
			}
			servers = append(servers, s)
		}
		for _, s := range servers {
			s.Stop(t, syscall.SIGKILL)
		}
	}
}

// TestWatchUnderGVisor: gVisor counts the mapped database as resident, and reports no shared pages.
func TestWatchUnderGVisor(t *testing.T) {
	if os.Getenv(harness.Inside) == "" {
		t.Parallel()
		harness.Apart(t)
		return
	}
	harness.SetApart(t)
	statm := filepath.Join(t.TempDir(), "statm")
	harness.Fine(t, os.WriteFile(statm, []byte("892436 290371 0 0 0 0 0\n"), 0o644))
	s := harness.NewServer(t, "etch", "--memory-limit=512MiB")
	s.Wrapper = []string{"sh", "-c", `mount --bind "$0" /proc/$$/statm && exec "$@"`, statm}
	s.Start(t)
	client := harness.NewClient(t, s)
	revision := harness.PutAll(t, client, "key=value")
	if response := <-client.Watch(harness.Timeout(), "key", clientv3.WithRev(revision)); len(response.Events) != 1 {
		t.Errorf("the watch has no event: %v", response.Err())
	}
	if count := s.Log.Of("does not report the memory in use"); count != 1 {
		t.Errorf("%d warnings\n%s", count, s.Log.Tail())
	}
}

func TestWidePermissionsOfTheDataDirectory(t *testing.T) {
	t.Parallel()
	warning := regexp.MustCompile(`"msg":"check file permission",("error":.*)`)
	warnings := map[string][]string{}
	for _, program := range []string{"etcd", "etch"} {
		s := harness.StartServer(t, program)
		harness.Fine(t, os.Chmod(s.Dir, 0o755))
		harness.Fine(t, os.Chmod(filepath.Join(s.Dir, "member", "snap"), 0o770|os.ModeSetgid))
		if program == "etch" && warning.MatchString(s.Log.String()) {
			t.Errorf("a warning without a cause\n%s", s.Log.Tail())
		}
		s.Restart(t, syscall.SIGKILL)
		for _, found := range warning.FindAllStringSubmatch(s.Log.String(), -1) {
			warnings[program] = append(warnings[program], strings.ReplaceAll(found[1], s.Dir, "DATA"))
		}
		slices.Sort(warnings[program])
	}
	if len(warnings["etcd"]) == 0 || !slices.Equal(warnings["etch"], warnings["etcd"]) {
		t.Errorf("etcd warns\n%s\nand etch\n%s", warnings["etcd"], warnings["etch"])
	}
}
