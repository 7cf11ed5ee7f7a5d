package harness

// What a server's process logs and uses, and how it refuses to start.

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"
)

// OwnMemory is what the process holds beside mapped files, in MiB.
func (s *Server) OwnMemory(t testing.TB) int {
	t.Helper()
	return s.ProcValue(t, "status", "RssAnon") >> 10
}

// CPUTime returns the time that the process has run in user and kernel mode.
func (s *Server) CPUTime(t testing.TB) time.Duration {
	const tick = 10 * time.Millisecond
	stat := string(OK[[]byte](t)(os.ReadFile(fmt.Sprintf("/proc/%d/stat", s.Cmd.Process.Pid))))
	// utime and stime are the 12th and 13th field after the program's name, which may contain spaces.
	fields := strings.Fields(stat[strings.LastIndexByte(stat, ')')+1:])
	return time.Duration(OK[int](t)(strconv.Atoi(fields[11]))+OK[int](t)(strconv.Atoi(fields[12]))) * tick
}

// TestingEtcd says that etcd stands in for etch, to prove the tests themselves.
func TestingEtcd() bool { return Programs["etch"] == Programs["etcd"] }

// Lines are the fields of each log line with this message, with what differs from run to run left out.
func (s *Server) Lines(t testing.TB, message string, leftOut ...string) []string {
	t.Helper()
	var found []string
	for line := range strings.SplitSeq(s.Log.String(), "\n") {
		fields := map[string]any{}
		if json.Unmarshal([]byte(line), &fields) != nil || fields["msg"] != message {
			continue
		}
		for _, name := range append(leftOut, "ts", "caller") {
			if _, there := fields[name]; !there {
				t.Errorf("%s: no %q in %s", s.Program, name, line)
			}
			delete(fields, name)
		}
		// Go's text of a message has one blank between two fields or two, by the build.
		text := strings.ReplaceAll(string(OK[[]byte](t)(json.Marshal(fields))), "  ", " ")
		found = append(found, text)
	}
	return found
}

// AwaitThreads waits until a process has exactly so many threads whose names have the prefix, and returns their ids.
func AwaitThreads(t testing.TB, pid int, prefix string, want int) (ids []int) {
	t.Helper()
	Until(t, fmt.Sprintf("%d threads named %s", want, prefix), func() error {
		ids = nil
		for _, task := range OK[[]string](t)(filepath.Glob(fmt.Sprintf("/proc/%d/task/*", pid))) {
			if name, _ := os.ReadFile(task + "/comm"); strings.HasPrefix(string(name), prefix) {
				ids = append(ids, OK[int](t)(strconv.Atoi(filepath.Base(task))))
			}
		}
		if len(ids) != want {
			return fmt.Errorf("there are %d", len(ids))
		}
		return nil
	})
	return ids
}

// Of says how often the log holds a text.
func (l *Log) Of(text string) int { return strings.Count(l.String(), text) }

// Says waits until a member's log holds all of these texts in one line.
func (s *Server) Says(t testing.TB, texts ...string) {
	t.Helper()
	Until(t, fmt.Sprintf("%s says %q", s.Program, texts), func() error {
		for line := range strings.SplitSeq(s.Log.String(), "\n") {
			left := len(texts)
			for _, text := range texts {
				if strings.Contains(line, text) {
					left--
				}
			}
			if left == 0 {
				return nil
			}
		}
		return errors.New(s.Log.Tail())
	})
}

// Wipe removes a member's data.
func (s *Server) Wipe(t testing.TB) {
	t.Helper()
	Fine(t, os.RemoveAll(s.Dir))
}

// SetFlag gives a flag another value.
func (s *Server) SetFlag(name, value string) {
	for i, flag := range s.Own {
		if strings.HasPrefix(flag, "--"+name+"=") {
			s.Own[i] = "--" + name + "=" + value
		}
	}
}

// Logs waits for a line.
func Logs(t testing.TB, log *Log, line string) {
	t.Helper()
	select {
	case <-log.Seen(line):
	case <-time.After(Patience):
		t.Fatalf("no %q:\n%s", line, log.Tail())
	}
}

// EndsWith demands that a start fails with exit code 1 and these words.
func EndsWith(t testing.TB, s *Server, words string) {
	t.Helper()
	s.Launch(t)
	if code := s.AwaitExit(t); code != 1 || !strings.Contains(s.Log.String(), words) {
		t.Errorf("exit code %d, wanted 1 and %q\n%s", code, words, s.Log.Tail())
	}
}

// Refuses starts the server and demands that it ends with exit code 1, says one
// of the words, and leaves the directory as it was.
func Refuses(t *testing.T, s *Server, words ...string) {
	t.Helper()
	before := Fingerprint(t, s.Dir)
	s.Launch(t)
	if code := s.AwaitExit(t); code != 1 {
		t.Errorf("exit code %d", code)
	}
	log := s.Log.String()
	if strings.Contains(log, "panicked at") {
		t.Errorf("it panicked")
	}
	found := false
	for _, w := range words {
		found = found || strings.Contains(strings.ToLower(log), w)
	}
	if !found {
		t.Errorf("none of %q in what it says", words)
	}
	after := Fingerprint(t, s.Dir)
	for path, sum := range before {
		if after[path] != sum {
			t.Errorf("%s was touched", path)
		}
	}
	for path := range after {
		if before[path] == "" {
			t.Errorf("%s is new", path)
		}
	}
	if t.Failed() {
		t.Logf("the log:\n%s", s.Log.Tail())
	}
}
