package harness

// The flags that a program's help lists.

import (
	"maps"
	"os/exec"
	"regexp"
	"slices"
	"testing"
)

// flagInHelp is a flag as the servers' help texts list it.
var flagInHelp = regexp.MustCompile(`(?m)^ +--([a-z0-9-]+)`)

// wrongFlag is one that a server does not know, or one whose value it refuses.
var wrongFlag = regexp.MustCompile(`flag provided but not defined: -(\S+)|invalid (?:boolean )?value "0" for (?:flag )?-([a-z0-9-]+):`)

// HelpFlags are the flags that a server's help lists.
func HelpFlags(t testing.TB, program string) map[string]bool {
	t.Helper()
	help, _ := exec.Command(Programs[program], "--help").CombinedOutput()
	names := map[string]bool{}
	for _, found := range flagInHelp.FindAllStringSubmatch(string(help), -1) {
		names[found[1]] = true
	}
	if len(names) < 70 {
		t.Fatalf("%s lists %d flags:\n%s", program, len(names), help)
	}
	return names
}

// RefusedFlags gives a server many flags, and returns in order those that it does not know. It stops at the first one that
// is wrong, so it is asked again without that.
func RefusedFlags(t testing.TB, program string, names map[string]bool) (refused []string) {
	t.Helper()
	rest := slices.Sorted(maps.Keys(names))
	for {
		var args []string
		for _, name := range rest {
			args = append(args, "--"+name+"=0")
		}
		out, err := exec.Command(Programs[program], append(args, "--version")...).CombinedOutput()
		if err == nil {
			return refused
		}
		wrong := wrongFlag.FindSubmatch(out)
		if wrong == nil {
			t.Fatalf("%s: %v\n%s", program, err, out)
		}
		name := string(wrong[1]) + string(wrong[2])
		if len(wrong[1]) > 0 {
			refused = append(refused, name)
		}
		if !slices.Contains(rest, name) {
			t.Fatalf("%s does not say which flag is wrong:\n%s", program, out)
		}
		rest = slices.DeleteFunc(rest, func(other string) bool { return other == name })
	}
}
