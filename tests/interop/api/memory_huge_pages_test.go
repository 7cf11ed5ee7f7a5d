package api

// Which processes run without transparent huge pages.

import (
	"fmt"
	"os"
	"regexp"
	"testing"

	"etch.test/interop/harness"
)

// thpSetting finds "1" in /proc/PID/status if the process may get transparent huge pages, and otherwise "0".
var thpSetting = regexp.MustCompile(`THP_enabled:\s*(\d)`)

func TestHugePagesAreOffOnlyInServersAndProxies(t *testing.T) {
	t.Parallel()
	mayGet := func(pid int) bool {
		found := thpSetting.FindSubmatch(harness.OK[[]byte](t)(os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))))
		return found != nil && string(found[1]) == "1"
	}
	if !mayGet(os.Getpid()) {
		t.Skip("NOT CHECKED: the tests themselves run without transparent huge pages")
	}
	s := harness.StartServer(t, "etch")
	for name, pid := range map[string]int{
		"member":     s.Cmd.Process.Pid,
		"gRPC proxy": harness.StartGrpcProxy(t, "--endpoints", s.Endpoint()).Cmd.Process.Pid,
		"gateway":    harness.StartGateway(t, s.Endpoint()).Cmd.Process.Pid,
	} {
		if mayGet(pid) {
			t.Errorf("the %s may get huge pages", name)
		}
	}
	status := harness.OK[string](t)(harness.Run(t, "", harness.Programs["etch"], "ctl", "--endpoints", s.Endpoint(), "lock", "name", "cat", "/proc/self/status"))
	if found := thpSetting.FindStringSubmatch(status); found == nil || found[1] != "1" {
		t.Errorf("the command of etchctl lock gets no huge pages:\n%s", status)
	}
}
