package packaging

// Reads the commands of the manual and runs them. Each machine that a prompt names is a shell with a directory and a
// loopback address of its own; testdata/machine.sh stands in for its service manager. TestBoot runs pages on
// booted machines instead (harness_boot_test.go).

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"etch.test/interop/harness"
)

// pageCommand is one command of a page, and the output that the page shows.
type pageCommand struct {
	place, section string
	machines       []string
	text, shown    string
	// A command in an HTML comment only prepares the situation that the page describes. Its output does not count.
	hidden bool
}

var (
	commandLine   = regexp.MustCompile(`^(?:\$|(m\d(?:,m\d)*)#) (.*)`)
	hiddenCommand = regexp.MustCompile(`^<!-- (.*) -->$`)
	followedLink  = regexp.MustCompile(`^<!-- follow "(.*)"(?: on (\S+))? -->$`)
	notInAnchors  = regexp.MustCompile(`[^\w -]`)
	cargoRun      = regexp.MustCompile(`^cargo run *(#.*)?$`)
)

func anchor(heading string) string {
	words := strings.TrimSpace(notInAnchors.ReplaceAllString(heading, ""))
	return strings.ToLower(strings.ReplaceAll(words, " ", "-"))
}

// pageCommands reads a page, or with `page#section` one section of the second level.
func pageCommands(t *testing.T, part string) (commands []pageCommand) {
	name, wanted, _ := strings.Cut(part, "#")
	page := string(harness.OK[[]byte](t)(os.ReadFile(filepath.Join(harness.Repository, name))))
	var section, kind, file, indent string
	for i, line := range strings.Split(page, "\n") {
		trimmed := strings.TrimLeft(line, " ")
		add := func(prompted string, hidden bool) {
			c := pageCommand{place: fmt.Sprintf("%s:%d", name, i+1), section: section, hidden: hidden}
			found := commandLine.FindStringSubmatch(prompted)
			if c.machines, c.text = strings.Split(found[1], ","), found[2]; found[1] == "" {
				c.machines = []string{harness.Workstation}
			}
			commands = append(commands, c)
		}
		last := len(commands) - 1
		info, isFence := strings.CutPrefix(trimmed, "```")
		comment := hiddenCommand.FindStringSubmatch(trimmed)
		switch {
		case isFence:
			if file != "" {
				commands[last].text += "\nEOF"
			}
			kind, file, _ = strings.Cut(info, " ")
			indent = strings.TrimSuffix(line, trimmed)
			if machine, path, isRemote := strings.Cut(file, ":"); isRemote {
				add(machine+"# cat > "+path+" <<'EOF'", false)
			} else if file != "" {
				add("$ cat > "+file+" <<'EOF'", false)
			}
		case file != "":
			commands[last].text += "\n" + strings.TrimPrefix(line, indent)
		case kind == "" && strings.HasPrefix(line, "## "):
			section = anchor(line)
		case followedLink.MatchString(trimmed):
			found := followedLink.FindStringSubmatch(trimmed)
			for _, c := range pageCommands(t, linkTarget(t, name, page, found[1])) {
				if c.section = section; found[2] != "" {
					c.machines = strings.Split(found[2], ",")
				}
				commands = append(commands, c)
			}
		case comment != nil && commandLine.MatchString(comment[1]):
			add(comment[1], true)
		case cargoRun.MatchString(line):
			// The server that it builds is the one that is tested here.
			add("$ etch &", false)
		case kind != "console":
		case commandLine.MatchString(trimmed):
			add(trimmed, false)
		case isUnfinished(commands[last].text):
			commands[last].text += "\n" + strings.TrimPrefix(line, indent)
		default:
			commands[last].shown += strings.TrimPrefix(line, indent) + "\n"
		}
	}
	commands = slices.DeleteFunc(commands, func(c pageCommand) bool { return wanted != "" && c.section != wanted })
	if wanted != "" && len(commands) == 0 {
		t.Fatalf("%s has no commands", part)
	}
	return commands
}

// linkTarget is the section of another page to which the first link with this text leads.
func linkTarget(t *testing.T, name, page, text string) string {
	words := strings.ReplaceAll(regexp.QuoteMeta(text), " ", `\s+`)
	found := regexp.MustCompile(`\[` + words + `\]\(([^)#]+#[^)]+)\)`).FindStringSubmatch(page)
	if found == nil {
		t.Fatalf("%s has no link %q to a section of another page", name, text)
	}
	return filepath.Join(filepath.Dir(name), found[1])
}

// isUnfinished reports whether the next line belongs to the command, after a backslash or within a here-document.
func isUnfinished(command string) bool {
	hasDocument := strings.Contains(command, "<<EOF") || strings.Contains(command, "<<'EOF'")
	return strings.HasSuffix(command, `\`) || hasDocument && !strings.HasSuffix(command, "\nEOF")
}

var (
	// Log lines, and lines that come only if a command had to wait or a member was behind.
	toolLogLine = regexp.MustCompile(`(?m)^(\{"level":|\d{4}-\S+\t(info|warn)\t|Waiting: |Kept \d+ log entr).*\n?`)
	// A busy test machine can cause this finding. The match includes its indented advice.
	cpuFinding = regexp.MustCompile(`(?m)^\S+: the member has waited for a CPU for \d+ % of the last 30 s$(\n  .*)*\n?`)
	// The manual leaves out the messages of these. Only their exit status counts.
	systemCommand  = regexp.MustCompile(`^(apt|systemctl (enable|disable)) `)
	memberListLine = regexp.MustCompile(`(?m)^ETCD_INITIAL_CLUSTER=".*"$`)
	// What differs from run to run in the output of any command.
	varyingValue = regexp.MustCompile(strings.Join([]string{
		`(\d+[smhd] ago|-) +(\d+[smhd] ago|-) +\d+%`,      // the checks of a member
		`\d{4}-?\d\d-?\d\d[T-]\d\d:?\d\d:?\d\d(\.\d+)?Z?`, // a time
		`\b[0-9a-fA-F]{11,}\b`,                            // an ID
		`\b(\d+m)?\d+(\.\d+)? ?(ns|µs|ms|s)\b`,            // a duration
		`\b\d+(\.\d+)? (B|[kM]B|[KM]iB)\b`,                // a size
		`"(address|duration_us|response_bytes|raft_term)":[^,}]+`,
		`age1\w+`,            // a key
		`\) from \S+`,        // the member that a backup chose
		`started, [^,]+, , `, // the host name of a proxy
	}, "|"))
	// Commands whose output also has counters, hashes or who leads; these values; and those that only look like them.
	measuringCommand = regexp.MustCompile(`\b(status|hashkv|top|inspect|compaction|metrics|cluster recover)\b`)
	measuredValue    = regexp.MustCompile(`\b(\d+(\.\d+){2,3}(:\d+)?|[0-9a-f]{6,}|\d+(\.\d+)?(e-\d+)?|leader|follower|voter)\b`)
	addressOrVersion = regexp.MustCompile(`\..*\.`)
	// The widths of columns follow from their values, and Go's JSON has spaces at random. `Members:` is before
	// whichever member has the lowest ID.
	padding = regexp.MustCompile(` +|--+|─+|Members:`)
	// Commands whose lines come in the order of IDs, answers or threads.
	unorderedCommand = regexp.MustCompile(`\b(endpoint|member|alarm|defrag|inspect|cluster init|recover|metrics|access\.log)\b`)
)

// comparable is the output of a command without log lines and without all that differs from run to run.
func comparable(command, output string) string {
	if systemCommand.MatchString(command) {
		return ""
	}
	output = toolLogLine.ReplaceAllString(output, "")
	output = cpuFinding.ReplaceAllString(output, "")
	output = memberListLine.ReplaceAllStringFunc(output, func(line string) string {
		items := strings.FieldsFunc(line, func(r rune) bool { return r == ',' || r == '"' })
		return strings.Join(slices.Sorted(slices.Values(items)), ",")
	})
	output = varyingValue.ReplaceAllString(output, "*")
	if measuringCommand.MatchString(command) {
		output = measuredValue.ReplaceAllStringFunc(output, func(value string) string {
			if addressOrVersion.MatchString(value) {
				return value
			}
			return "*"
		})
	}
	lines := strings.Split(padding.ReplaceAllString(strings.TrimSpace(output), ""), "\n")
	if unorderedCommand.MatchString(command) {
		// Any number of members can raise the same alarm.
		lines = slices.Compact(slices.Sorted(slices.Values(lines)))
	}
	return strings.Join(lines, "\n")
}

// walk is a sequence of pages or sections that run on the same machines.
type walk struct {
	setup, parts []string
	// The setup starts the service of etcd where it says etch.
	setupWithEtcd bool
	// After the setup, root logs in with its password instead of being known by its certificate.
	withPassword bool
	// A program of .ci/setup that the pages call.
	needs string
}

// name is the first part that is not the common beginning of several walks.
func (w walk) name() string {
	return w.parts[slices.IndexFunc(w.parts, func(part string) bool { return !strings.Contains(part, "#start-a") })]
}

var (
	// A command that only reads is repeated until the cluster has reached the state that the page shows.
	readingCommand = regexp.MustCompile(`^(\w+=\S+ )?(cat [^<>]*$|curl [^\n]*/(metrics|health|readyz|watch)|etc[hd]ctl .*\b(status|health|hashkv|list|get|top)\b)`)
)

// check runs the walk.
func (w walk) check(t *testing.T) {
	if w.needs != "" {
		harness.Installed(t, w.needs)
	}
	s := harness.NewSite(t)
	defer s.Close()
	harness.Fine(t, runCommands(t, s, w.commands(t)))
}

// shells are those of the machines that prompts name.
type shells interface {
	Run(machine, command string) (printed string, failed bool)
	// Timeout is how long a command that only reads is repeated.
	Timeout() time.Duration
}

var (
	shownError   = regexp.MustCompile(`(?m)^Error: `)
	shownFinding = regexp.MustCompile(`(?m)^(error|warning): [a-z-]+: `)
)

// allowsStatus wants a command to fail exactly if its page shows an error.
func (c pageCommand) allowsStatus(failed bool) bool {
	if shownError.MatchString(c.shown) {
		// A pipeline has the status of its last command.
		return failed || strings.Contains(c.text, " | ")
	}
	// `doctor` fails for a finding unless it has repaired the finding, and curl ends a watch with a timeout.
	return !failed || shownFinding.MatchString(c.shown) || strings.Contains(c.text, "--max-time")
}

// runCommands stops at the first command that does not do what its page shows.
func runCommands(t *testing.T, s shells, commands []pageCommand) error {
	for _, c := range commands {
		for _, machine := range c.machines {
			for end := time.Now().Add(s.Timeout()); ; time.Sleep(200 * time.Millisecond) {
				printed, failed := s.Run(machine, c.text)
				isSame := c.hidden || comparable(c.text, c.shown) == comparable(c.text, printed)
				if isSame && c.allowsStatus(failed) {
					t.Logf("%s: %s: %s\n%s", c.place, machine, c.text, printed)
					break
				}
				if !readingCommand.MatchString(c.text) || time.Now().After(end) {
					return fmt.Errorf("%s: %s: %s\nshown:\n%s\nprinted (failed: %t):\n%s", c.place, machine, c.text, c.shown, failed, printed)
				}
			}
		}
	}
	return nil
}

func (w walk) commands(t *testing.T) (all []pageCommand) {
	read := func(parts []string) {
		for _, part := range parts {
			commands := pageCommands(t, part)
			if len(commands) == 0 {
				t.Fatalf("%s has no commands", part)
			}
			all = append(all, commands...)
		}
	}
	read(w.setup)
	for i, c := range all {
		if w.setupWithEtcd {
			all[i].text = strings.Replace(c.text, "--no-block etch", "--no-block etcd", 1)
			all[i].shown = strings.ReplaceAll(c.shown, " etch ", " etcd ")
		}
	}
	if w.withPassword {
		all = append(all, pageCommand{machines: []string{harness.Workstation}, text: "export ETCDCTL_USER=root:change-me"})
	}
	read(w.parts)
	return all
}
