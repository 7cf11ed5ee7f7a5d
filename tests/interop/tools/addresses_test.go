package tools

// One table of addresses, given to every command that takes addresses: etch's and etcd's.

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"etch.test/interop/harness"
)

// PORT and SOCKET are those of a running member. `differs` names the commands that deliberately differ from etcd's.
// No two rows are the same URL: etcd would give both members one ID if they were added in the same second.
var addressTable = []struct{ text, differs string }{
	{"http://127.0.0.1:PORT", ""},
	{"HTTP://localhost:PORT", ""},
	{"http://127.0.0.1:238O", ""},
	{"unix://SOCKET", ""},
	// etcd's gateway refuses to start. etch's gateway treats the second host as a name that does not resolve.
	{"http://127.0.0.1:PORT,http://[::g]:1", "gateway"},
	{"unix:SOCKET", ""},
	{"http://LOCALHOST:PORT", ""},
	{"http://[::ffff:127.0.0.1]:PORT", ""},
	{"http://127.0.0.1:PORT/", ""},
	{"http://127.0.0.1:PORT?a", ""},
	{"127.0.0.1:PORT", ""},
	{"localhost:PORT", ""},
	{"http://127.0.0.1", ""},
	{"http://[::1:PORT", ""},
	{"ftp://127.0.0.1:PORT", ""},
	{"http://[::g]:PORT", ""},
	{"http://127.0.0.1:PORT#a", ""},
	{"unix://SOCKET,http://127.0.0.1:1", ""},
	{"127.0.0.1:PORT,", ""},
	// etcd's clients ignore the user, and so do not log in.
	{"http://user:hunter2@127.0.0.1:PORT", "get grpc-proxy"},
	// etcd adds a member that can never be reached.
	{"http://127.0.0.1:99999", "add update"},
}

// shortAddressRows is the number of rows that run with -short.
const shortAddressRows = 5

var addedMemberID = regexp.MustCompile(`Member +(\w+) added`)

// addressCommands are the programs of etch or etcd, and a member for them to reach.
type addressCommands struct {
	*harness.Server
	ctlPath, utlPath, socket, snapshot string
}

func newAddressCommands(t *testing.T, program string) addressCommands {
	dir := t.TempDir()
	c := addressCommands{harness.NewServer(t, program), harness.Programs["etcdctl"], harness.Programs["etcdutl"], dir + "/s", dir + "/s.db"}
	if program == "etch" {
		c.ctlPath, c.utlPath = dir+"/etcdctl", harness.AsEtcdutl(t)
		harness.Fine(t, os.Symlink(c.utlPath, c.ctlPath))
	}
	c.Args = []string{"--listen-client-urls=http://" + c.OwnEndpoint() + ",unix://" + c.socket, "--strict-reconfig-check=false"}
	c.Start(t)
	c.ctl("snapshot", "save", c.snapshot)
	return c
}

func (c addressCommands) ctl(words ...string) string {
	return harness.Utl(c.ctlPath, "", append(words, "--endpoints="+c.OwnEndpoint(), "--dial-timeout=1m", "--command-timeout=1m")...)
}

func (c addressCommands) get(endpoint string) bool {
	return harness.ExitedWell(harness.Utl(c.ctlPath, "", "get", "k", "--endpoints="+endpoint, "--dial-timeout=5s"))
}

// comesUp starts a process, and reports whether it listens on its port, instead of ending, and passes the check.
func comesUp(t *testing.T, s *harness.Server, check func(endpoint string) bool) (isUp bool) {
	s.Launch(t)
	defer s.Stop(t, syscall.SIGKILL)
	harness.Until(t, "it listens or ends", func() error {
		select {
		case <-s.Exited:
			return nil
		default:
			conn, err := net.Dial("tcp", s.OwnEndpoint())
			isUp = err == nil && conn.Close() == nil
			return err
		}
	})
	return isUp && check(s.OwnEndpoint())
}

func (c addressCommands) restore(t *testing.T, cluster, advertised string) bool {
	return harness.ExitedWell(harness.Utl(c.utlPath, t.TempDir(), "snapshot", "restore", c.snapshot,
		"--initial-cluster="+cluster, "--initial-advertise-peer-urls="+advertised))
}

func (c addressCommands) serve(t *testing.T, cluster, advertised string) bool {
	s := harness.NewServer(t, c.Program, "--initial-cluster="+cluster, "--initial-advertise-peer-urls="+advertised,
		"--heartbeat-interval=10", "--election-timeout=100")
	return comesUp(t, s, func(string) bool { return s.AwaitReady() == nil })
}

// try reports for each command whether it works with the address.
func (c addressCommands) try(t *testing.T, text string) map[string]bool {
	address := strings.NewReplacer("PORT", fmt.Sprint(c.Port), "SOCKET", c.socket).Replace(text)
	proxy := func(words ...string) bool {
		s := harness.NewServer(t, c.Program)
		s.Own = append(words, "--endpoints="+address, "--listen-addr="+s.OwnEndpoint())
		defer func() {
			if c.Program == "etch" && s.Log.Of("hunter2") > 0 {
				t.Error(s.Log.Tail())
			}
		}()
		return comesUp(t, s, c.get)
	}
	learner := func(url, updated string) bool {
		id := addedMemberID.FindStringSubmatch(c.ctl("member", "add", "b", "--learner", "--peer-urls="+url))
		if id == nil {
			return false
		}
		defer c.ctl("member", "remove", id[1])
		return updated == "" || harness.ExitedWell(c.ctl("member", "update", id[1], "--peer-urls="+updated))
	}
	return map[string]bool{
		"server":     c.serve(t, "default="+address, address),
		"restore":    c.restore(t, "default="+harness.PeerURL+",b="+address, harness.PeerURL),
		"add":        learner(address, ""),
		"update":     learner(fmt.Sprint("http://127.0.0.1:", harness.FreePort(t)), address),
		"get":        c.get(address),
		"gateway":    proxy("gateway", "start"),
		"grpc-proxy": proxy("grpc-proxy", "start", "--data-dir="+t.TempDir()),
	}
}

func TestAddressTable(t *testing.T) {
	t.Parallel()
	ours, theirs := newAddressCommands(t, "etch"), newAddressCommands(t, "etcd")
	peer := fmt.Sprint(harness.FreePort(t))
	socket := filepath.Join(t.TempDir(), "p")
	harness.StartServer(t, "etch", "--listen-peer-urls=http://127.0.0.1:"+peer+",unix://"+socket,
		"--initial-advertise-peer-urls=unix://"+socket, "--initial-cluster=default=unix://"+socket)
	for i, row := range addressTable {
		if !harness.IncludesNightly() && i == shortAddressRows {
			break
		}
		got, want := ours.try(t, row.text), theirs.try(t, row.text)
		for command := range want {
			if (got[command] != want[command]) != slices.Contains(strings.Fields(row.differs), command) || i == 0 && !got[command] {
				t.Errorf("%s with %s: etch %v, etcd %v", command, row.text, got[command], want[command])
			}
		}
		if strings.Contains(row.text, ",") {
			continue
		}
		// What etcd lacks: a URL that a member may have is fit for --auto-join, and can be dialed.
		url := strings.NewReplacer("PORT", peer, "SOCKET", socket).Replace(row.text)
		out := harness.Utl(harness.Programs["etch"], t.TempDir(), "--check-config", "--auto-join", "--name=a", "--initial-cluster=a="+harness.PeerURL+",b="+url)
		if harness.ExitedWell(out) != got["add"] {
			t.Errorf("--auto-join with %s: %s", url, out)
		}
		if got["add"] {
			if out := ours.ctl("cluster", "status", "--peer-url="+url); !strings.Contains(out, "default") {
				t.Errorf("cluster status with %s: %s", url, out)
			}
		}
	}
	// Only the name in lower case is exempt from being resolved.
	for list, want := range map[string]bool{
		"default=http://LOCALHOST:2380":                           true,
		"default=http://LOCALHOST:2381":                           false,
		",default=" + harness.PeerURL + ",,":                      true,
		"default=" + harness.PeerURL + ",b=HTTP://127.0.0.1:2380": false,
	} {
		for _, c := range []addressCommands{ours, theirs} {
			if restores, serves := c.restore(t, list, harness.PeerURL), c.serve(t, list, harness.PeerURL); restores != want || serves != want {
				t.Errorf("%s with %s: restores %v, serves %v", c.Program, list, restores, serves)
			}
		}
	}
}

// etcd's members panic at a peer URL that they cannot parse, so etch proposes none.
func TestPeerURLsThatEtcdCannotParse(t *testing.T) {
	harness.OnBoth(t, func(t *testing.T, program string) {
		c := newAddressCommands(t, program)
		side := harness.Connect(t, c.Server)
		for _, url := range []string{
			"http://[::1%lo]:1", "http://[127.0.0.1]:1", "http://[localhost]:1", "http://a b@localhost:1", "unix:///a#%zz", "unix://a[:1",
		} {
			request := &pb.MemberAddRequest{PeerURLs: []string{url}, IsLearner: true}
			harness.HasParts(t, url, side.CallAs("", "Cluster/MemberAdd", request), "URLs are invalid")
		}
		side.Must(t, "", "Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{"http://[::1%25lo]:1", "unix://a:b:1"}, IsLearner: true})
		if program == "etcd" {
			return
		}
		// A cluster that was founded with one can still replace its members.
		s := harness.StartServer(t, program, "--initial-advertise-peer-urls=http://[127.0.0.1]:1", "--initial-cluster=default=http://[127.0.0.1]:1")
		harness.Connect(t, s).Must(t, "", "Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{"http://[127.0.0.1]:2"}, IsLearner: true})
		s.Stop(t, syscall.SIGTERM)
		harness.HasParts(t, "doctor", harness.Utl(c.utlPath, "", "doctor", s.Dir, "--target=3.7"), "panics when it connects")

		// So can a cluster of only etch whose list has one.
		peers := []string{harness.FreeURL(t), fmt.Sprint("http://[127.0.0.1]:", harness.FreePort(t))}
		for i, name := range []string{"a", "b"} {
			s = harness.NewServer(t, program)
			s.Own = []string{"--auto-join", "--name=" + name, "--data-dir=" + s.Dir, "--initial-cluster=a=" + peers[0] + ",b=" + peers[1],
				"--listen-peer-urls=" + peers[i], "--listen-client-urls=http://" + s.OwnEndpoint(), "--advertise-client-urls=http://" + s.OwnEndpoint()}
			s.Launch(t)
		}
		harness.NewOperator(t, s.OwnEndpoint()).Once("cluster init --peer-url="+peers[0], harness.Succeeds)
	})
}

func TestWaitEndsOnlyAtPermanentDialFaults(t *testing.T) {
	t.Parallel()
	ca := harness.NewAuthority(t, "ca")
	s, plain := harness.SecureServer(t, "etch", ca.Mutual(ca.Sign(t, "server", nil))...), harness.StartServer(t, "etch")
	s.Start(t)
	untrusted, closed := "https://"+s.OwnEndpoint(), fmt.Sprintf("http://127.0.0.1:%d", harness.FreePort(t))
	const waits, ends = `(?m)^Waiting: `, `^--\n(\{.*\n)*Error: .*\nCause: `
	for _, row := range [][3]string{
		{"member promote 1234567890abcdef", untrusted, ends},
		{"member promote 1234567890abcdef --user=a:b", untrusted, ends},
		{"member promote 1234567890abcdef", untrusted + "," + closed, waits},
		// The text of the error has no say.
		{"member promote 1234567890abcdef", "unix://" + t.TempDir() + "/tls", waits},
		{"cluster init --peer-url=" + untrusted, closed, ends},
		{"cluster init --peer-url=" + plain.OwnEndpoint(), closed, ends},
		{"cluster init --peer-url=" + closed, closed, waits},
	} {
		harness.NewOperator(t, row[1]).Soon(row[0]+" --wait-timeout=2s"+briefly, row[2])
	}
	harness.NewOperator(t, untrusted).Soon("get k --command-timeout=2s", "give the server's CA with --cacert")
	harness.NewOperator(t, closed).Soon("cluster status --peer-url="+untrusted, "give the server's CA with --peer-cacert")
	harness.NewOperator(t, untrusted).Soon("get k --command-timeout=2s --cacert="+ca.File, "give a client certificate")
	// The end of the connection may overtake the alert, and is then taken for temporary.
	for _, line := range []string{"member promote 1234567890abcdef", "cluster init --peer-url=" + untrusted} {
		out := harness.NewOperator(t, untrusted).Run(line + " --wait-timeout=2s --cacert=" + ca.File + briefly)
		if regexp.MustCompile(`Waiting: .*fatal alert`).MatchString(out) {
			t.Errorf("%s:\n%s", line, out)
		}
	}
}
