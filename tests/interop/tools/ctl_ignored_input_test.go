package tools

// Under etch's own names, a command fails instead of ignoring a part of its input. As `etcdctl`, it ignores that part.

import (
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"etch.test/interop/harness"
)

func TestCtlRefusesIgnoredInput(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch", "--unsafe-no-fsync", "--bcrypt-cost=4")
	etchctl, etcdctl := harness.NewOperator(t, s.Endpoint()), harness.NewOperator(t, s.Endpoint())
	etcdctl.Tool = harness.AsEtcdctl(t)
	run := func(tool harness.Operator, line, input, pattern string) string {
		t.Helper()
		tool.Stdin = input
		return tool.Once(line, pattern)
	}
	state := func() string {
		return etchctl.Once("get '' --prefix -w json", harness.Succeeds) + etchctl.Once("auth status", harness.Succeeds)
	}
	// etchctl succeeds without a message.
	accepted := func(line, input string) {
		t.Helper()
		run(etchctl, line, input, `--\n`+harness.Succeeds)
	}
	// etchctl fails with this status and message, and changes nothing.
	refused := func(line, input string, status int, message string) {
		t.Helper()
		before := state()
		run(etchctl, line, input, fmt.Sprintf(`(?s)--\n.*%s.*--\nexit status %d$`, regexp.QuoteMeta(message), status))
		if after := state(); after != before {
			t.Errorf("%s has changed the state from\n%s\nto\n%s", line, before, after)
		}
	}
	// The same, and etcdctl succeeds with this input.
	surplus := func(line, input string, status int, message string) {
		t.Helper()
		refused(line, input, status, message)
		run(etcdctl, line, input, harness.Succeeds)
	}

	accepted("put a hello~world", "")
	surplus("put a hello world", "", 128, `put quotes around the value of "a"`)
	etchctl.Once("get a --print-value-only", "^hello\n")
	surplus("get x y z", "", 128, "got 3 keys")
	refused("watch x y z", "", 128, "got 3 keys")
	refused("watch -i", "watch x y z\n", 128, "got 3 keys")
	refused("watch -i x", "", 128, "takes no arguments")
	for _, command := range []string{"defrag", "lease list", "member list", "endpoint health", "endpoint status", "endpoint hashkv", "version"} {
		surplus(command+" other", "", 1, `unknown command "other"`)
	}

	accepted("txn", "mod(\"a\") > \"0\"\n\nput a \"x y\"\n\nget a\n\n\n \n")
	surplus("txn", "\nput a {\"x\": 1}\n\n\n", 128, `put quotes around the value of "a"`)
	surplus("txn", "\nget x y z\n", 128, "got 3 keys")
	surplus("txn", "\nput a \"open\n", 3, "a quote is not closed")
	surplus("txn", "mod(\"a\") > \"0\" && mod(\"b\") > \"0\"\n\nput a 1\n", 3, `text follows the comparison of "a"`)
	surplus("txn", "create(\"b\") = \"0\"\n\n\nput b 1\n\n\nget b\n\n", 3, "text follows the third block")
	// The third block ends exactly with the first 8 KiB, which are read at once.
	surplus("txn", "\nput a "+strings.Repeat("0", 8182)+"\n\n\nput b 1\n", 3, "text follows the third block")

	accepted("txn", "\uFEFF\r\nput a 1\r\n\r\n\r\n")
	accepted("txn", "\uFEFFmod(\"a\") > \"0\"\r\n\r\nput b 1\r\n")

	// Only a flag selects keys that the command does not name.
	refused("txn", "\ndel a c\n", 128, "add --range")
	refused("txn", "\ndel \"\" --prefix\n", 128, "--from-key ''")
	accepted("del x y --range", "")
	surplus("del a b", "", 128, "add --range")
	surplus("del --prefix ''", "", 128, "--from-key ''")
	accepted("put a 1", "")
	etchctl.Once("del --from-key ''", "^1\n--\n"+harness.Succeeds)

	accepted("role add r", "")
	accepted("role grant-permission r read --from-key ''", "")
	accepted("role revoke-permission r --prefix ''", "")
	surplus("role grant-permission r read --prefix ''", "", 128, "--from-key ''")
	accepted("role grant-permission r read a c", "")
	surplus("role revoke-permission r a c d", "", 128, "got 3 keys")
	surplus("role grant-permission r read a c d", "", 128, "got 3 keys")
	surplus("role grant-permission r read '' z", "", 128, "with an empty key")
	accepted("user add ann --interactive=false", "word\n")
	accepted("user passwd ann", "my pass phrase\nmy pass phrase\n")
	surplus("user passwd ann --interactive=false", "my pass phrase\n", 3, "must be one word")
	surplus("user add bob --interactive=false", "caf\xe9\n", 3, "cannot read the password")
	surplus("user add eve --no-password --new-user-password word", "", 128, "excludes --new-user-password")
	noted := " --new-user-password-file " + harness.FileWith(t, "word\nuser: root\n")
	refused("user add root"+noted, "", 128, "has several lines")
	refused("user passwd ann"+noted, "", 128, "has several lines")
	accepted("user passwd ann --new-user-password-file "+harness.FileWith(t, "a new phrase\n"), "")
	for _, line := range []string{"user add root:r", "user grant-role root root", "auth enable"} {
		etchctl.Once(line, harness.Succeeds)
	}
	etchctl.Once("user get ann --user ann --password a~new~phrase", harness.Succeeds)
}

// etchctl looks for text after the third block of a transaction, but does not wait for such text.
func TestCtlTxnFromAnOpenPipe(t *testing.T) {
	t.Parallel()
	input, writer, err := os.Pipe()
	harness.Fine(t, err)
	defer input.Close()
	defer writer.Close()
	harness.OK[int](t)(writer.WriteString("\nput a 2\n\n\n"))
	txn := harness.FileCommand(t, harness.StartServer(t, "etch"), "ctl txn")
	txn.Stdin = input
	giveUp := time.AfterFunc(harness.Patience, func() { writer.Close() })
	out, err := txn.CombinedOutput()
	if !giveUp.Stop() {
		t.Error("the command has waited for the end of its input")
	}
	if err != nil || string(out) != "SUCCESS\n\nOK\n" {
		t.Errorf("%v\n%s", err, out)
	}
}
