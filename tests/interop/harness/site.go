package harness

// The machines that the manual's pages name, as shells with loopback addresses.

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"
)

// Workstation is the machine behind the prompt `$`.
const Workstation = "workstation"

// Site is the machines of one walk.
type Site struct {
	T      *testing.T
	Dir    string
	ports  map[string]string
	shells map[string]*siteShell
}

type siteShell struct {
	process  *exec.Cmd
	commands io.Writer
	statuses *bufio.Scanner
}

func NewSite(t *testing.T) *Site {
	s := &Site{T: t, Dir: t.TempDir(), ports: map[string]string{}, shells: map[string]*siteShell{}}
	t.Cleanup(s.Close)
	Fine(t, os.Mkdir(filepath.Join(s.Dir, "bin"), 0o755))
	for link, program := range map[string]string{
		"etch": "etch", "etchctl": "etch", "etchutl": "etch", "etcd": "etcd", "etcdctl": "etcdctl", "etcdutl": "etcdutl",
	} {
		Fine(t, os.Symlink(OK[string](t)(filepath.Abs(Programs[program])), filepath.Join(s.Dir, "bin", link)))
	}
	for _, machine := range []string{Workstation, "m1", "m2", "m3", "m4", "m5", "m6"} {
		for _, dir := range []string{"root", "etc/default", "etc/cron.d", "var/lib", "var/backups"} {
			Fine(t, os.MkdirAll(filepath.Join(s.Dir, machine, dir), 0o755))
		}
	}
	return s
}

func (*Site) Timeout() time.Duration { return Patience }

func (s *Site) Close() {
	for _, shell := range s.shells {
		syscall.Kill(-shell.process.Process.Pid, syscall.SIGKILL)
		shell.process.Wait()
	}
	clear(s.shells)
}

func (s *Site) shell(machine string) *siteShell {
	if s.shells[machine] != nil {
		return s.shells[machine]
	}
	t, root := s.T, filepath.Join(s.Dir, machine)
	process := exec.Command("bash", OK[string](t)(filepath.Abs("testdata/machine.sh")))
	process.Dir = filepath.Join(root, "root")
	process.Env = []string{
		"PATH=" + filepath.Join(s.Dir, "bin") + ":" + os.Getenv("PATH"), "HOME=" + process.Dir, "LC_ALL=C.UTF-8",
		"MACHINE=" + root, "CLIENT_PORT=" + s.Port("2379"), "PEER_PORT=" + s.Port("2380"),
		"METRICS_PORT=" + s.Port("9379"),
	}
	process.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	commands, statuses := OK[io.WriteCloser](t)(process.StdinPipe()), OK[io.ReadCloser](t)(process.StdoutPipe())
	Fine(t, process.Start())
	s.shells[machine] = &siteShell{process, commands, bufio.NewScanner(statuses)}
	return s.shells[machine]
}

// Port is the free port that is used instead of one in the manual.
func (s *Site) Port(shown string) string {
	if s.ports[shown] == "" {
		s.ports[shown] = fmt.Sprint(FreePort(s.T))
	}
	return s.ports[shown]
}

var (
	pageAddress = regexp.MustCompile(`(127\.0\.0\.\d+|localhost|\$ip):(\d{4,5})\b`)
	systemPath  = regexp.MustCompile(`(^|[^\w:])(/etc/|/var/|/srv/)`)
)

// execute lets a shell run its command file, and returns the exit status. The status is empty if the shell has ended.
func (s *Site) execute(shell *siteShell) (status string) {
	fmt.Fprintln(shell.commands)
	for shell.statuses.Scan() {
		// The stand-in for ssh has written the command file of another machine, and waits for the status.
		machine, isRemote := strings.CutPrefix(shell.statuses.Text(), "ssh ")
		if !isRemote {
			return shell.statuses.Text()
		}
		fmt.Fprintln(shell.commands, s.execute(s.shell(machine)))
	}
	return ""
}

// Run runs a command with the addresses and paths of this site, and returns its output with those of the manual.
func (s *Site) Run(machine, command string) (printed string, failed bool) {
	shell, root := s.shell(machine), filepath.Join(s.Dir, machine)
	command = strings.ReplaceAll(command, "10.0.0.", "127.0.0.")
	// Each machine listens only on its own address, since all share the loopback interface.
	command = strings.ReplaceAll(command, "//0.0.0.0:", "//127.0.0.1"+strings.TrimPrefix(machine, "m")+":")
	command = pageAddress.ReplaceAllStringFunc(command, func(address string) string {
		host, port, _ := strings.Cut(address, ":")
		return host + ":" + s.Port(port)
	})
	command = systemPath.ReplaceAllString(command, "${1}"+root+"${2}")
	Fine(s.T, os.WriteFile(filepath.Join(root, "command"), []byte(command+"\n"), 0o644))

	timer := time.AfterFunc(3*Patience, func() { syscall.Kill(-shell.process.Process.Pid, syscall.SIGKILL) })
	defer timer.Stop()
	failed = s.execute(shell) != "0"

	printed = strings.ReplaceAll(string(OK[[]byte](s.T)(os.ReadFile(filepath.Join(root, "output")))), root, "")
	for shown, used := range s.ports {
		printed = regexp.MustCompile(`:`+used+`\b`).ReplaceAllString(printed, ":"+shown)
	}
	return regexp.MustCompile(`127\.0\.0\.(1\d)\b`).ReplaceAllString(printed, "10.0.0.$1"), failed
}
