package interop

// The manual does what it says: the `console` blocks of a page run in one shell, from top to bottom, in an empty
// directory, and print what the page shows. Blocks of another kind (`sh`, for what needs root or a service manager) do
// not run. A block whose kind is followed by a name is written to that file first.

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"
)

// manual is all pages with commands that run, and nothing else may have a console block.
var manual = []string{
	"README.md", "docs/access-log.md", "docs/backup.md", "docs/clusters.md", "docs/doctor.md", "docs/json-api.md", "docs/monitoring.md", "docs/proxies.md", "docs/replace-etcd.md",
	"docs/tls-and-auth.md", "docs/troubleshooting.md", "docs/usage.md",
}

// pageCommand is one command of a page and what the page says that it prints.
type pageCommand struct {
	line      int
	text, out string
}

// transcript reads the blocks of a page: a command stands behind `$ `, its further lines behind `> `.
func transcript(page string) (commands []pageCommand) {
	const end = "END OF THE FILE"
	kind, file, indent := "", "", ""
	for i, line := range strings.Split(page, "\n") {
		last := len(commands) - 1
		trimmed := strings.TrimLeft(line, " ")
		if info, fence := strings.CutPrefix(trimmed, "```"); fence {
			if file != "" {
				commands[last].text += end
			}
			kind, file, _ = strings.Cut(info, " ")
			indent = strings.TrimSuffix(line, trimmed)
			if file != "" {
				commands = append(commands, pageCommand{line: i + 1, text: fmt.Sprintf("cat > %s <<'%s'\n", file, end)})
			}
			continue
		}
		switch {
		case file != "":
			commands[last].text += line + "\n"
		case strings.HasPrefix(trimmed, "cargo run --release "):
			// The server that it builds is the one that is tested here.
			commands = append(commands, pageCommand{line: i + 1, text: "etch &"})
		case kind != "console":
		case strings.HasPrefix(trimmed, "$ "):
			commands = append(commands, pageCommand{line: i + 1, text: trimmed[2:]})
		case strings.HasPrefix(trimmed, "> ") && commands[last].out == "":
			commands[last].text += "\n" + trimmed[2:]
		default:
			commands[last].out += strings.TrimPrefix(line, indent) + "\n"
		}
	}
	return commands
}

// matches compares what was printed with what a page shows, where `...` stands for anything.
func matches(want, got string) bool {
	parts := strings.Split(regexp.QuoteMeta(strings.TrimSpace(want)), `\.\.\.`)
	return regexp.MustCompile(`^(?s:` + strings.Join(parts, ".*") + `)$`).MatchString(strings.TrimSpace(got))
}

// ready is said by a server, a gateway and a proxy once they can be used.
const ready = "ready to serve client requests|ready to proxy client requests|started gRPC proxy"

// prelude is what the shell knows besides: await waits for a process in the background to be ready.
const prelude = `
await() {
	for _ in {1..1200}; do
		grep -qE '` + ready + `' "$1" && return
		kill -0 "$2" 2>/dev/null || break
		sleep 0.05
	done
	echo "not ready:"; tail -n 5 "$1"
}
trap 'kill -9 $(jobs -p) 2>/dev/null' EXIT
`

// script makes one shell script of a page's commands; each writes to a file of its own.
func script(commands []pageCommand, client, peer int) string {
	var b strings.Builder
	b.WriteString(prelude)
	var started []string
	exported := ""
	for i, c := range commands {
		out := fmt.Sprintf(".out/%d", i)
		// What a page leaves to the defaults comes from the environment, for the ports are others here.
		for variable, v := range map[string]struct{ flag, value string }{
			"ETCDCTL_ENDPOINTS":                {"--endpoints", fmt.Sprintf("127.0.0.1:%d", client)},
			"ETCD_LISTEN_CLIENT_URLS":          {"--listen-client-urls", fmt.Sprintf("http://127.0.0.1:%d", client)},
			"ETCD_ADVERTISE_CLIENT_URLS":       {"--advertise-client-urls", fmt.Sprintf("http://127.0.0.1:%d", client)},
			"ETCD_LISTEN_PEER_URLS":            {"--listen-peer-urls", fmt.Sprintf("http://127.0.0.1:%d", peer)},
			"ETCD_INITIAL_ADVERTISE_PEER_URLS": {"--initial-advertise-peer-urls", "http://localhost:2380"},
		} {
			switch {
			case strings.Contains(exported, variable):
			case strings.Contains(c.text, v.flag):
				fmt.Fprintf(&b, "unset %s\n", variable)
			default:
				fmt.Fprintf(&b, "export %s=%s\n", variable, v.value)
			}
		}
		if strings.HasPrefix(c.text, "export ") {
			exported += c.text
		}
		command, background := strings.CutSuffix(c.text, " &")
		if background {
			fmt.Fprintf(&b, "%s >.log/%d 2>&1 &\nstarted%d=$!\n:>%s\n", command, i, i, out)
			started = append(started, fmt.Sprintf("await .log/%d $started%d >>%s\n", i, i, out))
			continue
		}
		b.WriteString(strings.Join(started, ""))
		started = nil
		if job, is := strings.CutPrefix(c.text, "kill "); is {
			fmt.Fprintf(&b, "{ kill %s; wait %s; } 2>/dev/null\n:>%s\n", job, job, out)
			continue
		}
		fmt.Fprintf(&b, "{ %s\n} >%s 2>&1 </dev/null\n", c.text, out)
	}
	return b.String()
}

var address = regexp.MustCompile(`(127\.0\.0\.1|localhost):(\d{4,5})\b`)

func runPage(t *testing.T, name string) {
	page := string(ok[[]byte](t)(os.ReadFile(filepath.Join("..", "..", name))))
	ports := map[string]int{"2379": freePort(t), "2380": freePort(t)}
	page = address.ReplaceAllStringFunc(page, func(at string) string {
		host, port, _ := strings.Cut(at, ":")
		if ports[port] == 0 {
			ports[port] = freePort(t)
		}
		return fmt.Sprintf("%s:%d", host, ports[port])
	})
	commands := transcript(page)
	if len(commands) == 0 {
		t.Fatalf("%s has no commands", name)
	}
	dir, bin := t.TempDir(), t.TempDir()
	for link, program := range map[string]string{
		"etch": "etch", "etchctl": "etch", "etchutl": "etch", "etcd": "etcd", "etcdctl": "etcdctl", "etcdutl": "etcdutl",
	} {
		target := ok[string](t)(filepath.Abs(programs[program]))
		if err := os.Symlink(target, filepath.Join(bin, link)); err != nil {
			t.Fatal(err)
		}
	}
	for _, sub := range []string{".out", ".log"} {
		if err := os.Mkdir(filepath.Join(dir, sub), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	shell := exec.Command("bash", "-c", script(commands, ports["2379"], ports["2380"]))
	shell.Dir = dir
	shell.Env = []string{"PATH=" + bin + ":" + os.Getenv("PATH"), "HOME=" + dir, "LC_ALL=C.UTF-8"}
	shell.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if err := shell.Start(); err != nil {
		t.Fatal(err)
	}
	end := func() { syscall.Kill(-shell.Process.Pid, syscall.SIGKILL) }
	timer := time.AfterFunc(3*patience, end)
	shell.Wait()
	timer.Stop()
	end()
	for i, c := range commands {
		got, _ := os.ReadFile(filepath.Join(dir, ".out", fmt.Sprint(i)))
		if !matches(c.out, string(got)) {
			t.Errorf("%s:%d: $ %s\nshown:\n%s\nprinted:\n%s", name, c.line, c.text, c.out, got)
		}
	}
}

func TestManual(t *testing.T) {
	t.Parallel()
	for _, name := range manual {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			runPage(t, name)
		})
	}
}

// TestManualIsWhole wants each page with commands to be among those that run, and each link between pages to lead
// somewhere.
func TestManualIsWhole(t *testing.T) {
	t.Parallel()
	root := filepath.Join("..", "..")
	pages := ok[[]string](t)(filepath.Glob(filepath.Join(root, "*.md")))
	for _, deep := range []string{"*", "*/*"} {
		pages = append(pages, ok[[]string](t)(filepath.Glob(filepath.Join(root, "docs", deep+".md")))...)
	}
	if len(pages) < 20 {
		t.Fatalf("only %d pages", len(pages))
	}
	link := regexp.MustCompile(`\]\(([^):#]+)(#[^)]*)?\)`)
	for _, path := range pages {
		name := ok[string](t)(filepath.Rel(root, path))
		text := string(ok[[]byte](t)(os.ReadFile(path)))
		if strings.Contains(text, "```console\n") && !strings.Contains(strings.Join(manual, "\n")+"\n", name+"\n") {
			t.Errorf("%s has console blocks and is not in the list of pages that run", name)
		}
		for _, to := range link.FindAllStringSubmatch(text, -1) {
			if _, err := os.Stat(filepath.Join(filepath.Dir(path), to[1])); err != nil {
				t.Errorf("%s links to %s, which is not there", name, to[1])
			}
		}
	}
}
