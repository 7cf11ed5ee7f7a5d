package harness

// Running command-line tools.

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// Run runs a program with a time limit and gives what it said and whether it succeeded.
func Run(t testing.TB, stdin string, args ...string) (string, error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), Patience)
	defer cancel()
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	// etcdctl warns of the variables that name programs for these tests, with the time in the line.
	cmd.Env = slices.DeleteFunc(cmd.Environ(), func(variable string) bool {
		return strings.HasPrefix(variable, "ETCDCTL_") && strings.Contains(variable, "_BIN=")
	})
	cmd.Stdin = strings.NewReader(stdin)
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// ClusterPrints repeats a command until it ends with this exit code and its output has this text.
func ClusterPrints(t testing.TB, c *Cluster, code int, text string, args ...string) (stdout string) {
	t.Helper()
	c.Poll(t, fmt.Sprintf("cluster %s prints %q", args[0], text), func() error {
		out, errs, got := ClusterCommand(t, args...)
		if stdout = out; got != code || !strings.Contains(out+errs, text) {
			return fmt.Errorf("exit code %d\n%s%s", got, out, errs)
		}
		return nil
	})
	return stdout
}

// OnHost runs a program outside of the machines, and returns its output.
func OnHost(t *testing.T, program string, args ...string) string {
	t.Helper()
	var messages strings.Builder
	command := exec.Command(program, args...)
	command.Stderr = &messages
	printed, err := command.Output()
	if err != nil {
		t.Fatalf("%s: %v\n%s", command, err, &messages)
	}
	return strings.TrimSpace(string(printed))
}

func ExitedWell(output string) bool { return strings.HasSuffix(output, "exit status 0") }

// Operator runs etchctl with the same endpoints and input each time.
type Operator struct {
	t                      testing.TB
	Tool, Endpoints, Stdin string
}

func NewOperator(t testing.TB, endpoints ...string) Operator {
	return Operator{t: t, Tool: LinkTo(t, "etchctl"), Endpoints: strings.Join(endpoints, ",")}
}

// Run gives standard output, standard error and the exit status, with "--\n" between them.
func (o Operator) Run(line string) string {
	ctx, cancel := context.WithTimeout(context.Background(), 2*Patience)
	defer cancel()
	// The flags of the line come later, and win.
	cmd := exec.CommandContext(ctx, o.Tool, splitLine("--dial-timeout=30s --command-timeout=30s "+line)...)
	var out, errs strings.Builder
	cmd.Env, cmd.Stdin = []string{"ETCDCTL_ENDPOINTS=" + o.Endpoints}, strings.NewReader(o.Stdin)
	cmd.Stdout, cmd.Stderr = &out, &errs
	cmd.Run()
	return out.String() + "--\n" + errs.String() + "--\n" + cmd.ProcessState.String()
}

// Once demands that the result matches a pattern.
func (o Operator) Once(line, pattern string) string {
	o.t.Helper()
	out := o.Run(line)
	if !regexp.MustCompile(pattern).MatchString(out) {
		o.t.Fatalf("%s: not %q:\n%s", line, pattern, out)
	}
	return out
}

// Soon repeats a command until the result matches: with short timeouts, a stall of the machine gives another one.
func (o Operator) Soon(line, pattern string) {
	o.t.Helper()
	Until(o.t, line, func() error {
		if out := o.Run(line); !regexp.MustCompile(pattern).MatchString(out) {
			return fmt.Errorf("not %q:\n%s", pattern, out)
		}
		return nil
	})
}

const Succeeds = `--\nexit status 0$`

// AsEtcdctl is etch under the name that makes it etcdctl.
func AsEtcdctl(t testing.TB) string {
	t.Helper()
	return LinkTo(t, "etcdctl")
}

// Line is one call: words by spaces (” is an empty one), and its input.
type Line struct{ Words, Stdin string }

// splitLine cuts a line into words. ~ stands for a space within one.
func splitLine(words string) []string {
	var out []string
	for w := range strings.FieldsSeq(words) {
		out = append(out, strings.ReplaceAll(strings.ReplaceAll(w, "''", ""), "~", " "))
	}
	return out
}

// what the real etcdctl says besides: its library's log, and gRPC's address of it
var CtlNoise = regexp.MustCompile(`(?m)^\{"level":.*\n`)

// how long a health check took, with what a table makes of its width
var CtlTook = regexp.MustCompile(` *\d+(\.\d+)?(ms|µs|s)\b *|─+[┬┼┴]─+[┬┼┴]─+[┬┼┴]─+| *TOOK *`)

// RunTool runs one call in a directory: both outputs, and the exit code.
func RunTool(s *Side, tool, dir string, env []string, l Line) string {
	ctx, cancel := context.WithTimeout(context.Background(), Patience)
	defer cancel()
	cmd := exec.CommandContext(ctx, tool, splitLine(l.Words)...)
	var out, errs bytes.Buffer
	cmd.Dir, cmd.Stdin, cmd.Stdout, cmd.Stderr = dir, strings.NewReader(l.Stdin), &out, &errs
	cmd.Env = append([]string{"PATH=" + os.Getenv("PATH")}, env...)
	cmd.Run()
	text := "stdout:\n" + out.String() + "stderr:\n" + CtlNoise.ReplaceAllString(errs.String(), "") + cmd.ProcessState.String()
	text = strings.ReplaceAll(text, dir, "DIR")
	text = CtlTook.ReplaceAllString(text, "T")
	return s.Mask(text)
}

// what differs between two runs of etcdctl without meaning anything
var ctlMasks = []struct {
	what *regexp.Regexp
	with string
}{
	{regexp.MustCompile(`lease [0-9a-f]{16}`), "lease LEASE"},
	{regexp.MustCompile(`"(dbSize|dbSizeInUse|raftIndex|raftAppliedIndex)":\d+`), `"$1":N`},
	{regexp.MustCompile(`"(DBSize|DBSizeInUse|RaftIndex|RaftAppliedIndex|RaftAppliedIndex)" : \d+`), `"$1" : N`},
	{regexp.MustCompile(`took = \S+`), "took = T"},
	{regexp.MustCompile(`took \S+`), "took T"},
	{regexp.MustCompile(`"took":"[^"]*"`), `"took":"T"`},
	{regexp.MustCompile(`remaining\(\d+s\)`), "remaining(Ns)"},
	{regexp.MustCompile(`"ttl":\d+`), `"ttl":N`},
	{regexp.MustCompile(`\d+(\.\d+)? [kM]B`), "SIZE"},
	// the client's own log
	{regexp.MustCompile(`(?m)^\{"level":.*\n`), ""},
}

func (s *Side) Mask(out string) string {
	out = strings.ReplaceAll(out, s.Endpoint(), "ENDPOINT")
	out = strings.ReplaceAll(out, filepath.Dir(s.Dir), "DIR")
	for _, m := range ctlMasks {
		out = m.what.ReplaceAllString(out, m.with)
	}
	return oneCluster(out)
}

func FileCommand(t testing.TB, s *Server, line string) *exec.Cmd {
	cmd := exec.Command(Programs["etch"], strings.Fields(line)...)
	cmd.Env = []string{"ETCDCTL_ENDPOINTS=" + s.Endpoint(), "ETCDCTL_COMMAND_TIMEOUT=60s", "ETCDCTL_DIAL_TIMEOUT=60s"}
	return cmd
}

// RunWithInput runs `etch LINE`, checks its status and a part of its messages, and returns its standard output.
func RunWithInput(t testing.TB, s *Server, line, input string, status int, part string) string {
	t.Helper()
	var errs strings.Builder
	cmd := FileCommand(t, s, line)
	cmd.Stdin, cmd.Stderr = strings.NewReader(input), &errs
	out, _ := cmd.Output()
	if got := cmd.ProcessState.ExitCode(); got != status || !strings.Contains(string(out)+errs.String(), part) {
		t.Fatalf("%s: status %d, not %d with %q:\n%.500s\n%s", line, got, status, part, out, &errs)
	}
	return string(out)
}

// Etchctl runs our tool: what it printed, and whether it went well.
func Etchctl(t testing.TB, endpoint string, words ...string) (string, bool) {
	t.Helper()
	cmd := exec.Command(LinkTo(t, "etchctl"), words...)
	cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "ETCDCTL_ENDPOINTS=" + endpoint}
	out, err := cmd.CombinedOutput()
	return string(out), err == nil
}
