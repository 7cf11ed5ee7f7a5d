package tools

// etchutl doctor, etch --check-config and a start give the same verdict on the same settings.

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"etch.test/interop/harness"
)

// verdict is the exit status and the output of a command.
type verdict struct {
	code int
	out  string
}

func verdictOf(t *testing.T, args ...string) verdict {
	t.Helper()
	out, err := harness.Run(t, "", append([]string{harness.Programs["etch"]}, args...)...)
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		return verdict{exit.ExitCode(), out}
	}
	harness.Fine(t, err)
	return verdict{0, out}
}

// judged gives the settings of a server to doctor, which examines dir, and to --check-config.
func judged(t *testing.T, s *harness.Server, dir string) (doctor, check verdict) {
	t.Helper()
	file, flags := harness.FileWith(t, strings.Join(s.Flags(), "\n")), s.Flags()
	if len(s.Env) > 0 {
		file = harness.FileWith(t, strings.Join(s.Env, "\n"))
		flags = []string{"--env-file=" + file}
	} else if path, isFile := strings.CutPrefix(flags[0], "--config-file="); isFile {
		file = path
	}
	return verdictOf(t, "utl", "doctor", dir, "--target=etch", "--config-file="+file), verdictOf(t, append([]string{"--check-config"}, flags...)...)
}

// The exit statuses of doctor. It fails itself if it cannot parse the file that it is given.
const (
	passes     = 0
	unreadable = 1
	warns      = 2
	refuses    = 3
)

// settingsCase has the lines of an environment file or of a configuration file, beside a directory and ports.
type settingsCase struct {
	variables, keys string
	doctor          int
	// What all three print.
	text string
}

func (c settingsCase) run(t *testing.T, s *harness.Server, scheme string) {
	t.Helper()
	url := scheme + "://" + s.OwnEndpoint()
	s.Own, s.Env = []string{}, nil
	if c.variables != "" {
		s.Env = strings.Split(fmt.Sprintf("ETCD_DATA_DIR=%s\nETCD_LISTEN_CLIENT_URLS=%s\nETCD_ADVERTISE_CLIENT_URLS=%[2]s\n"+
			"ETCD_LISTEN_PEER_URLS=http://127.0.0.1:0\n%s", s.Dir, url, c.variables), "\n")
	} else {
		s.Own = []string{"--config-file=" + harness.FileWith(t, fmt.Sprintf("data-dir: %s\nlisten-client-urls: %s\n"+
			"advertise-client-urls: %[2]s\nlisten-peer-urls: http://127.0.0.1:0\n%s\n", s.Dir, url, c.keys))}
	}
	agree(t, s, c.doctor, c.text)
}

// agree demands that --check-config passes only if doctor passes, and that the server starts only after a warning or less.
func agree(t *testing.T, s *harness.Server, status int, text string) {
	t.Helper()
	doctor, check := judged(t, s, s.Dir)
	s.Launch(t)
	starts := s.AwaitReady() == nil
	s.Stop(t, syscall.SIGKILL)
	all := []string{doctor.out, check.out, s.Log.String()}
	if doctor.code != status || (check.code == 0) != (status == passes) || starts != (status == passes || status == warns) ||
		slices.ContainsFunc(all, func(out string) bool { return !strings.Contains(out, text) }) {
		t.Errorf("%q %q, wanted %d and %q\ndoctor: %+v\ncheck: %+v\nstarts: %v\n%s", s.Own, s.Env, status, text, doctor, check, starts, s.Log.Tail())
	}
}

// agreeOnData demands a refused start with valid settings. Only doctor reads the data, and it only warns if the refusal
// depends on other members.
func agreeOnData(t *testing.T, s *harness.Server, dir string, status int) {
	t.Helper()
	doctor, check := judged(t, s, dir)
	if doctor.code != status || check.code != 0 || !strings.Contains(check.out, "not checked: the data directory") {
		t.Errorf("doctor: %+v\ncheck: %+v", doctor, check)
	}
	harness.EndsWith(t, s, "failed to start")
}

func stoppedEtch(t *testing.T, args ...string) *harness.Server {
	t.Helper()
	s := harness.StartServer(t, "etch", args...)
	harness.PutAll(t, harness.NewClient(t, s), "a=1")
	s.Stop(t, syscall.SIGTERM)
	return s
}

// refusedStarts has a case for the beginning of each row of the changelog's table "etch does not start if" of 0.8.0.
var refusedStarts = map[string]func(t *testing.T){
	"`client-cert-auth` is true": func(t *testing.T) {
		s, ca := stoppedEtch(t), harness.NewAuthority(t, "ca")
		id := ca.Sign(t, "m1", nil)
		variables := fmt.Sprintf("ETCD_CERT_FILE=%s\nETCD_KEY_FILE=%s\n", id.Cert, id.Key)
		keys := fmt.Sprintf("client-transport-security:\n  cert-file: %s\n  key-file: %s\n", id.Cert, id.Key)
		file := harness.FileWith(t, "listen-client-urls: https://"+s.OwnEndpoint()+"\ndata-dir: "+s.Dir+"\n"+keys)
		const open = "would ask for no certificate"
		for _, c := range []settingsCase{
			{variables + "ETCD_CLIENT_CERT_AUTH=true", "", refuses, "every CA"},
			{variables + "etcd_client_cert_auth=true", "", refuses, open},
			{"ETCD_CLIENT_CERT_AUTH=true\nETCD_CONFIG_FILE=" + file, "", refuses, open},
			{"", keys + "client-cert-auth: true", refuses, open},
			{"", keys + "---\nclient-cert-auth: true", refuses, open},
			{"ETCD_CLIENT_CERT_AUTH=false", "", refuses, ""},
			{variables + "ETCD_CLIENT_CERT_AUTH=true\nETCD_TRUSTED_CA_FILE=" + ca.File, "", passes, ""},
		} {
			c.run(t, s, "https")
		}
	},
	"A path or a setting is not UTF-8": func(t *testing.T) {
		s := stoppedEtch(t)
		settingsCase{"ETCD_NAME=caf\xe9", "", refuses, "UTF-8"}.run(t, s, "http")
		settingsCase{"ETCD_NAME=café\n# caf\xe9", "", passes, ""}.run(t, s, "http")
	},
	"A configuration file or a limits file is in UTF-16": func(t *testing.T) {
		s := stoppedEtch(t)
		wide := func(text string) string {
			return harness.FileWith(t, strings.Join(strings.Split(text, ""), "\x00")+"\x00")
		}
		const limits = "limits: [{prefix: a/, watchers: 1}]\n"
		s.Args = []string{"--limits-file=" + wide(limits)}
		agree(t, s, refuses, "UTF-8")
		settingsCase{"ETCD_LIMITS_FILE=" + wide(limits), "", warns, "UTF-8"}.run(t, s, "http")
		settingsCase{"", "limits-file: " + harness.FileWith(t, limits), passes, ""}.run(t, s, "http")
		s.Own = []string{"--config-file=" + wide("data-dir: "+s.Dir+"\n")}
		agree(t, s, unreadable, "UTF-8")
	},
	"A mistake ends the YAML": func(t *testing.T) {
		s := stoppedEtch(t)
		s.Own = []string{"--config-file=" + harness.FileWith(t, "  data-dir: "+s.Dir+"\nname: a\n")}
		agree(t, s, unreadable, ":2: ")
	},
	"The member is a cluster of its own": func(t *testing.T) {
		backup, c := harness.BackupWith(t, "etch", "1"), harness.NewCluster(t, []string{"etch", "etch"})
		for _, member := range c.Members {
			harness.RestoreTo(t, backup, member.Dir)
		}
		c.Members[0].Start(t)
		agreeOnData(t, c.Members[1], c.Members[1].Dir, warns)
	},
	"It would create an empty cluster": func(t *testing.T) {
		s := stoppedEtch(t)
		data := s.Dir
		s.Dir = filepath.Dir(data)
		agreeOnData(t, s, data, refuses)
	},
	"It starts for the first time on etcd's data with v2 keys": func(t *testing.T) {
		s := harness.StartServer(t, harness.OldEtcd(t, "3.5"), "--enable-v2")
		v2Key(t, s)
		s.Stop(t, syscall.SIGTERM)
		s.Program, s.Args = "etch", nil
		agreeOnData(t, s, s.Dir, refuses)
	},
	"It has `--force-new-cluster`": func(t *testing.T) {
		c := harness.RunCluster(t, []string{"etch", "etch", "etch"})
		c.AllCaughtUp(t)
		s := c.Members[0]
		s.Stop(t, syscall.SIGTERM)
		s.Own = append(slices.Clip(s.Own), "--force-new-cluster")
		agreeOnData(t, s, s.Dir, warns)
	},
	"The data was restored": func(t *testing.T) {
		s := harness.StartServer(t, "etch", "--wal-dir="+filepath.Join(t.TempDir(), "wal"))
		client := harness.NewClient(t, s)
		backup := harness.SavedSnapshot(t, client)
		harness.PutAll(t, client, "after=1")
		s.Stop(t, syscall.SIGTERM)
		harness.HasParts(t, "restore", harness.RestoreServer(t, s, harness.AsEtcdutl(t), backup, "--wal-dir="+filepath.Join(t.TempDir(), "wal")), "exit status 0")
		agreeOnData(t, s, s.Dir, refuses)
	},
}

func TestDoctorCheckAndStartAgree(t *testing.T) {
	t.Parallel()
	changes := string(harness.OK[[]byte](t)(os.ReadFile(filepath.Join(harness.Repository, "CHANGELOG.md"))))
	_, table, _ := strings.Cut(changes, "\n## 0.8.0\n")
	_, table, _ = strings.Cut(table, "---|\n")
	table, _, _ = strings.Cut(table, "\n\n")
	if rows := strings.Count(table, "\n") + 1; rows != len(refusedStarts) {
		t.Errorf("%d rows, but %d cases", rows, len(refusedStarts))
	}
	for row, check := range refusedStarts {
		if !strings.Contains(table, "| "+row) {
			t.Errorf("no row begins with %q", row)
		}
		// The name becomes a part of the temporary paths.
		t.Run(strings.NewReplacer("`", "", "'", "", "--", "").Replace(row), func(t *testing.T) {
			t.Parallel()
			check(t)
		})
	}
	t.Run("other settings", func(t *testing.T) {
		t.Parallel()
		s := stoppedEtch(t)
		for _, c := range []settingsCase{
			{"ETCD_ELECTION_TIMEOUT=0", "", refuses, "must be >0"},
			{"ETCD_LOGGER=capnslog", "", refuses, "is removed"},
			{"ETCD_AUTO_JOIN=true", "", refuses, "needs the list of members"},
			{"", "certs-dir: [a]", refuses, "certs-dir: expected"},
			{"", "client-transport-security: {allowed-cns: [a]}", refuses, "unknown key"},
			{"ETCD_MEMORY_LIMIT=lots", "", warns, "expected a size"},
			{"", "auto_join: true", warns, "the setting is named auto-join"},
		} {
			c.run(t, s, "http")
		}
		for _, secret := range []string{"ETCD_DISCOVERY_PASSWORD=--s3cret", "TOKEN=-s3cret", "ETCD_MAX_WALS=1 ETCD_DISCOVERY_PASSWORD=s3cret"} {
			s.Env = []string{"ETCD_DATA_DIR=" + s.Dir, secret}
			if doctor, _ := judged(t, s, s.Dir); strings.Contains(doctor.out, "s3cret") {
				t.Errorf("doctor prints a password:\n%s", doctor.out)
			}
		}
	})
}
