// This program imitates etcd's failpoints for a server that has none. The robustness suite starts the program as
// `etcd`. The program starts a child that serves the failpoint protocol on $GOFAIL_HTTP, and then replaces itself with
// the file `server` in its directory, so that the suite's signals reach the server.
//
// A "sleep" stops the whole server with SIGSTOP. A "panic" sends SIGKILL within 100 ms after the failpoint's event, so
// the server crashes near the named place and not at that place.
package main

import (
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"syscall"
	"time"
)

const childArgument = "serve-failpoints"

var (
	defragmentation = regexp.MustCompile(`(?m)^grpc_server_started_total\{.*"Defragment".*`)
	compaction      = regexp.MustCompile(`(?m)^grpc_server_started_total\{.*"Compact".*`)
	snapshot        = regexp.MustCompile(`(?m)^etcd_network_snapshot_receive_.*`)
)

// failpoints has the metrics that show each failpoint's event. Under load, an event without metrics happens all the time.
var failpoints = map[string]*regexp.Regexp{
	"raftBeforeSave":                  nil,
	"raftBeforeLeaderSend":            nil,
	"raftBeforeFollowerSend":          nil,
	"beforeSendWatchResponse":         nil,
	"defragBeforeCopy":                defragmentation,
	"defragBeforeRename":              defragmentation,
	"compactBeforeCommitBatch":        compaction,
	"compactBeforeSetFinishedCompact": compaction,
	"raftBeforeApplySnap":             snapshot,
	"raftAfterApplySnap":              snapshot,
	"applyBeforeOpenSnapshot":         snapshot,
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// The child is killed when the thread that started it ends, and only the thread that calls exec survives.
func init() { runtime.LockOSThread() }

func main() {
	if len(os.Args) == 3 && os.Args[1] == childArgument {
		log.Fatal(serve(os.Getppid(), os.Args[2]))
	}
	self := must(os.Executable())
	for _, flag := range os.Args {
		if url, found := strings.CutPrefix(flag, "--listen-client-urls="); found && os.Getenv("GOFAIL_HTTP") != "" {
			child := exec.Command(self, childArgument, url)
			child.ExtraFiles = []*os.File{must(listen(os.Getenv("GOFAIL_HTTP")))}
			child.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
			if err := child.Start(); err != nil {
				log.Fatal(err)
			}
		}
	}
	os.Unsetenv("GOFAIL_HTTP")
	log.Fatal(syscall.Exec(filepath.Join(filepath.Dir(self), "server"), os.Args, os.Environ()))
}

// listen tries for 10 s, because the child of a server that was just killed may still have the port.
func listen(address string) (*os.File, error) {
	for end := time.Now().Add(10 * time.Second); ; time.Sleep(10 * time.Millisecond) {
		listener, err := net.Listen("tcp", address)
		if err == nil {
			return listener.(*net.TCPListener).File()
		}
		if time.Now().After(end) {
			return nil, err
		}
	}
}

func serve(server int, url string) error {
	http.HandleFunc("GET /{$}", func(w http.ResponseWriter, _ *http.Request) {
		for name := range failpoints {
			fmt.Fprintf(w, "%s=\n", name)
		}
	})
	http.HandleFunc("PUT /{name}", func(w http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(string(must(io.ReadAll(r.Body))), "sleep") {
			syscall.Kill(server, syscall.SIGSTOP)
		} else {
			// The suite causes the event as soon as it has the response, so the metrics are read first.
			awaitEvent := watch(url, failpoints[r.PathValue("name")])
			go func() {
				awaitEvent()
				time.Sleep(rand.N(100 * time.Millisecond))
				syscall.Kill(server, syscall.SIGKILL)
			}()
		}
		w.WriteHeader(http.StatusNoContent)
	})
	http.HandleFunc("DELETE /{name}", func(w http.ResponseWriter, _ *http.Request) {
		syscall.Kill(server, syscall.SIGCONT)
		w.WriteHeader(http.StatusNoContent)
	})
	return http.Serve(must(net.FileListener(os.NewFile(3, "listener"))), nil)
}

// watch reads the metrics, and returns a function that waits up to 20 s for a change.
func watch(url string, metrics *regexp.Regexp) func() {
	if metrics == nil {
		return func() {}
	}
	before, firstErr := read(url, metrics)
	return func() {
		for end := time.Now().Add(20 * time.Second); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
			now, err := read(url, metrics)
			if firstErr != nil {
				before, firstErr = now, err
			} else if err == nil && now != before {
				return
			}
		}
	}
}

func read(url string, metrics *regexp.Regexp) (string, error) {
	response, err := (&http.Client{Timeout: time.Second}).Get(url + "/metrics")
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	page, err := io.ReadAll(response.Body)
	return strings.Join(metrics.FindAllString(string(page), -1), "\n"), err
}
