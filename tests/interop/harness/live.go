package harness

// Commands that keep running, such as a watch or a lock.

import (
	"bufio"
	"io"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"time"
)

// Live is a command that runs.
type Live struct {
	T     testing.TB
	Cmd   *exec.Cmd
	In    io.WriteCloser
	lines chan string
	Out   strings.Builder
	Errs  strings.Builder
}

// StartLive starts a command. Nothing may be left of it when the test ends.
func StartLive(t testing.TB, s *Server, tool string, env []string, args ...string) *Live {
	t.Helper()
	cmd := exec.Command(tool, args...)
	cmd.Env = append([]string{"PATH=" + os.Getenv("PATH"), "ETCDCTL_ENDPOINTS=" + s.Endpoint()}, env...)
	l := &Live{T: t, Cmd: cmd, lines: make(chan string, 1000)}
	cmd.Stderr = &l.Errs
	l.In = OK[io.WriteCloser](t)(cmd.StdinPipe())
	out := OK[io.ReadCloser](t)(cmd.StdoutPipe())
	Fine(t, cmd.Start())
	go func() {
		defer close(l.lines)
		for in := bufio.NewScanner(out); in.Scan(); {
			l.lines <- in.Text()
		}
	}()
	t.Cleanup(func() { cmd.Process.Kill() })
	return l
}

// Await waits for so many lines more.
func (l *Live) Await(n int) {
	l.T.Helper()
	late := time.After(Patience)
	for ; n > 0; n-- {
		select {
		case line, more := <-l.lines:
			if !more {
				l.T.Fatalf("it ended; before that: %q, errors: %q", l.Out.String(), l.Errs.String())
			}
			l.Out.WriteString(line + "\n")
		case <-late:
			l.T.Fatalf("%d lines more did not come; before that: %q", n, l.Out.String())
		}
	}
}

func (l *Live) Say(text string) { io.WriteString(l.In, text) }

// End waits for the command's end: all that it printed, its errors, its status.
func (l *Live) End() string {
	l.T.Helper()
	late := time.AfterFunc(Patience, func() { l.Cmd.Process.Kill() })
	defer late.Stop()
	for line := range l.lines {
		l.Out.WriteString(line + "\n")
	}
	l.Cmd.Wait()
	errs := regexp.MustCompile(`(?m)^\{"level":.*\n`).ReplaceAllString(l.Errs.String(), "")
	return l.Out.String() + "--\n" + errs + "--\n" + l.Cmd.ProcessState.String()
}

// what differs from one run to the next
var liveMasks = []struct {
	what *regexp.Regexp
	with string
}{
	// A lease ID begins with the last four digits of the member's ID, and is printed without leading zeros.
	{regexp.MustCompile(`\b[0-9a-f]{12,16}\b`), "ID"},
	{regexp.MustCompile(`(evision"?(:| : )|progress notify: |REVISION=|LOCK_REV=)\d+`), "${1}N"},
	{regexp.MustCompile(`(ersion"(:| : )|"PUT" |l/ID )\d+`), "${1}N"},
	{regexp.MustCompile(`"lease":\d+`), `"lease":N`},
	{regexp.MustCompile(`"kvs":\[\{"key":"[^"]*"`), `"kvs":[{"key":"KEY"`},
}

func LiveMask(text string) string {
	for _, m := range liveMasks {
		text = m.what.ReplaceAllString(text, m.with)
	}
	return oneCluster(text)
}
