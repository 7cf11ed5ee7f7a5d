package tools

// The commands of every day, with etch and with etcd 3.5 to 3.7: ls, the flags of put, get, watch and history, and the layout
// on a terminal. Not here: import (daily_import_test.go), auth apply (daily_auth_test.go).

import (
	"bytes"
	"fmt"
	"os/exec"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"unicode/utf8"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// desk is a server, and the commands that a user types for it.
type desk struct {
	*testing.T
	server *harness.Server
	client *clientv3.Client
}

// onAllServers runs a test with etch and etcd 3.5, and in the nightly run with etcd 3.6 and 3.7 too.
func onAllServers(t *testing.T, test func(desk), flags ...string) {
	t.Parallel()
	for _, program := range harness.PlusNightly([]string{"etch", "etcd-3.5"}, "etcd-3.6", "etcd") {
		t.Run(program, func(t *testing.T) {
			if version, isOld := strings.CutPrefix(program, "etcd-"); isOld {
				harness.OldEtcd(t, version)
			}
			server := harness.StartServer(t, program, append([]string{"--bcrypt-cost=4"}, flags...)...)
			test(desk{t, server, harness.NewClient(t, server)})
		})
	}
}

// ctl wants a command to end with this status and to print this part, and returns its standard output.
func (d desk) ctl(line string, status int, part string) string {
	d.Helper()
	return harness.RunWithInput(d, d.server, "ctl "+line, "", status, part)
}

// prints wants a command to succeed with exactly this output.
func (d desk) prints(line, want string) {
	d.Helper()
	if got := d.ctl(line, 0, ""); got != want {
		d.Fatalf("%s prints\n%s\nnot\n%s", line, got, want)
	}
}

func (d desk) put(pairs ...string) int64 { return harness.PutAll(d, d.client, pairs...) }

func (d desk) revision() int64 {
	return harness.OK[*clientv3.GetResponse](d)(d.client.Get(harness.Timeout(), "k")).Header.Revision
}

// relay returns a flag that connects through a relay, which shows each piece of the responses to see.
func (d desk) relay(see func(piece []byte)) (flag string, relay *harness.Relay) {
	relay = harness.StartRelay(d, harness.AnyPort, func(harness.RelayClient) harness.RelayRoute {
		return harness.RelayRoute{Target: d.server.OwnEndpoint(), Answers: func(piece []byte) []byte {
			see(piece)
			return piece
		}}
	})
	return " --endpoints=" + relay.Addr, relay
}

// meanwhile returns a flag with which act runs just before the command gets the first response that contains text.
func (d desk) meanwhile(text string, act func()) string {
	var mu sync.Mutex
	var seen []byte
	act = sync.OnceFunc(act)
	flag, _ := d.relay(func(piece []byte) {
		mu.Lock()
		defer mu.Unlock()
		// The text can begin in the previous piece.
		if seen = append(seen[max(0, len(seen)-len(text)):], piece...); bytes.Contains(seen, []byte(text)) {
			act()
		}
	})
	return flag
}

func TestDailyLs(t *testing.T) {
	onAllServers(t, func(d desk) {
		d.put("a=", "a/=", "a/b=", "a/c/d=", "a/c/e/f=", "a/c0=", "a/\x1b[2J=", "/x=")
		d.prints("ls", "/\na\na/\n")
		d.prints("ls a/", "a/\na/\\x1b[2J\na/b\na/c/\na/c0\n")
		d.prints("ls a/c -w json", `[{"key":"a/c/","folder":true},{"key":"a/c0","folder":false}]`+"\n")
		d.prints("ls missing/", "")

		var flat strings.Builder
		for batch := range 24 {
			var puts []clientv3.Op
			for n := range 125 {
				key := fmt.Sprintf("big/folder/%04d", batch*125+n)
				puts = append(puts, clientv3.OpPut(key, strings.Repeat("v", 100)))
				flat.WriteString(key + "\n")
			}
			harness.OK[*clientv3.TxnResponse](d)(d.client.Txn(harness.Timeout()).Then(puts...).Commit())
		}
		var received atomic.Int64
		counted, _ := d.relay(func(piece []byte) { received.Add(int64(len(piece))) })
		d.prints("ls big/"+counted, "big/folder/\n")
		if received.Load() > 20_000 {
			d.Errorf("a folder has cost %d bytes", received.Load())
		}
		// The list is that of one revision.
		d.prints("ls big/folder/"+d.meanwhile("big/folder/", func() { d.put("big/folder/z=") }), flat.String())

		harness.WithUsers(d, d.client, "u", "big/")
		d.prints("--user u:u ls big/", "big/folder/\n")
		d.ctl("--user u:u ls", 1, "permission denied")
	})
}

func TestDailyPutAndGet(t *testing.T) {
	onAllServers(t, func(d desk) {
		d.ctl("get --raw k", 1, "the key k does not exist")
		d.ctl("put k v --if-revision 5", 1, "the key does not exist")
		const value = "a\x00\xff\r\n"
		harness.RunWithInput(d, d.server, "ctl put k --if-revision 0", value, 0, "OK")
		d.prints("get --raw k", value)
		d.ctl("put k v --if-revision 0 --ttl 1h", 1, "the key has the revision 2")
		d.ctl("lease list", 0, "found 0 leases")
		d.ctl("put k v --if-revision 2 --ttl 1h -w json", 0, `"revision":3`)
		d.ctl("lease timetolive --keys "+strings.Fields(d.ctl("lease list", 0, "found 1 leases"))[3], 0, "TTL(3600s)")
		d.ctl("get k -w fields", 0, `"Value" : "v"`)
		if lease := harness.OK[*clientv3.GetResponse](d)(d.client.Get(harness.Timeout(), "k")).Kvs[0].Lease; lease == 0 {
			d.Error("the key has no lease")
		}
		for _, line := range []string{
			"put k v --ttl 0s", "put k v --ttl 1s --lease 1", "put k v --if-revision=-1", "get k --raw --prefix", "get k --raw --hex",
			"get k --wait --rev 2", "get k --wait-timeout 1s", "watch k --initial --rev 2", "history k --since 1",
		} {
			d.ctl(line, 128, "")
		}

		d.ctl("get missing --wait --wait-timeout 100ms", 1, "--wait-timeout has passed")
		d.prints("get k --wait --raw", "v")
		harness.WithUsers(d, d.client, "u", "mine/")
		d.ctl("--user u:u get other --wait", 1, "permission denied")
		d.ctl("--user u:u watch other --initial", 1, "permission denied")
	})
}

func TestDailyWaitAndInitial(t *testing.T) {
	onAllServers(t, func(d desk) {
		d.put("c/a=1", "c/b=2")
		var gate sync.RWMutex
		relay := harness.StartRelay(d, harness.AnyPort, func(harness.RelayClient) harness.RelayRoute {
			gate.RLock()
			defer gate.RUnlock()
			return harness.RelayRoute{Target: d.server.OwnEndpoint()}
		})
		start := func(args ...string) *harness.Live {
			return harness.StartLive(d, d.server, harness.Programs["etch"], nil, append([]string{"ctl", "--endpoints", relay.Addr}, args...)...)
		}
		const script = `echo run $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY`
		wait := start("get", "--wait", "--raw", "c/new")
		all, one := start("watch", "--initial", "--prefix", "c/", "--", "sh", "-c", script), start("watch", "--initial", "c/n", "--", "sh", "-c", script)
		all.Await(8)
		one.Await(1)

		// The commands miss changes, which are compacted before they can connect again.
		gate.Lock()
		relay.CloseConnections()
		d.ctl("del c/a", 0, "1")
		d.put("c/new=3", "other=")
		harness.OK[*clientv3.CompactResponse](d)(d.client.Compact(harness.Timeout(), d.revision()))
		gate.Unlock()
		all.Await(12)
		one.Await(1)
		d.put("c/n=4")
		all.Await(4)
		one.Await(4)

		event := func(kind, key, value string) string { return kind + "\n" + key + "\n" + value + "\n" }
		run := func(kind, key string) string { return fmt.Sprintf("run %q %q\n", kind, key) }
		last := event("PUT", "c/n", "4") + run("PUT", "c/n")
		want := event("PUT", "c/a", "1") + event("PUT", "c/b", "2") + run("PUT", "c/a") + run("PUT", "c/b") +
			event("DELETE", "c/a", "") + event("PUT", "c/b", "2") + event("PUT", "c/new", "3") +
			run("DELETE", "c/a") + run("PUT", "c/b") + run("PUT", "c/new") + last
		if all.Out.String() != want || one.Out.String() != run("DELETE", "c/n")+run("DELETE", "c/n")+last {
			d.Errorf("the prefix:\n%s\nthe key:\n%s", &all.Out, &one.Out)
		}
		if out := wait.End(); !strings.HasPrefix(out, "3\n--") || !harness.ExitedWell(out) {
			d.Error(out)
		}

		// A restore can keep the cluster's ID and revision, so each new connection reports the keys again.
		relay.CloseConnections()
		one.Await(4)
		if !strings.HasSuffix(one.Out.String(), last+last) {
			d.Errorf("after a lost connection:\n%s", &one.Out)
		}
		d.put("large=" + strings.Repeat("x", 140_000))
		d.ctl("watch --initial large -- /bin/false", 1, "ETCD_WATCH_VALUE is not set")
	})
}

func TestDailyHistoryOfAPrefix(t *testing.T) {
	onAllServers(t, func(d desk) {
		d.put("h/a=1", "h/\x1b=1", "other=", "h/a=2")
		d.ctl("del h/a", 0, "1")
		d.put("other=")
		const heading = "REVISION   CHANGE  KEY\n"
		d.prints("history --prefix h/ --since 2", heading+"       6  deleted  h/a\n       5  changed  h/a\n       3  created  h/\\x1b\n")
		d.ctl("history --prefix h/ --since 4 -w json", 0, `"value":"Mg=="}]`)
		d.prints("history --prefix h/ --since 7 -w json", "[]\n")
		d.ctl("history --prefix h/ --since 8", 1, "future revision")
		d.ctl("compaction 5", 0, "")
		d.ctl("history --prefix h/ --since 2", 1, "--since 5")
		d.prints("history --prefix h/", heading+"       6  deleted  h/a\n")
		harness.WithUsers(d, d.client, "u", "mine/")
		d.ctl("--user u:u history --prefix h/ --since 5", 1, "permission denied")
	})
}

func TestDailyEndpointsOfACertsDir(t *testing.T) {
	t.Parallel()
	s := newSecureSite(t)
	s.prints("etch certs add --user later && cat certs/later/endpoints && cmp certs/{shop,later}/endpoints", "https://10.0.0.11:2379\n")
	s.prints("etch --certs-dir certs/m1"+secureMember+" --initial-cluster m1=https://10.0.0.11:2380 &", "")
	s.prints(`printf '\xef\xbb\xbf# The cluster\r\n%s \r\n' https://10.0.0.11:2379 > certs/shop/endpoints; unset ETCDCTL_ENDPOINTS`, "")
	s.awaits("etchctl --certs-dir certs/shop put a b", "OK")
	s.prints("echo https://10.0.0.11:2380 > certs/root/endpoints; export ETCDCTL_COMMAND_TIMEOUT=30s", "")
	s.prints("ETCDCTL_ENDPOINTS=https://10.0.0.11:2379 etchctl --certs-dir certs/root get a", "a\nb")
	const twice = "ETCDCTL_ENDPOINTS=https://10.0.0.11:2380 %s --certs-dir certs/root --endpoints https://10.0.0.11:2379 get a"
	s.prints(fmt.Sprintf(twice, "etchctl"), "a\nb")
	s.prints("! "+fmt.Sprintf(twice, harness.AsEtcdctl(t)), "conflicting environment variable")
	s.prints(": > certs/root/endpoints; ! etchctl --certs-dir certs/root get a", "has no endpoints")

	// With a certificate, --prune knows the caller by its common name.
	const asShop = "etchctl --certs-dir certs/shop "
	s.prints(asShop+"user add root:r && "+asShop+"user add shop:s && "+asShop+"user grant-role shop root && "+asShop+"auth enable", "")
	s.prints("echo '{roles: [], users: []}' | "+asShop+"auth apply --prune - && "+asShop+"user list", "root\nshop")
}

func TestDailyOutputFitsATerminal(t *testing.T) {
	t.Parallel()
	harness.Installed(t, "script")
	s := harness.StartServer(t, "etch")
	harness.PutAll(t, harness.NewClient(t, s), strings.Repeat("long", 30)+"/a/b="+strings.Repeat("value ", 30))
	widest := func(tool, line string) (int, string) {
		cmd := exec.Command("script", "-qec", "stty cols 80; "+tool+" "+line+" 2>/dev/null", "/dev/null")
		cmd.Env = append(harness.FileCommand(t, s, "").Env, "PATH=/usr/bin:/bin")
		out, most := string(harness.OK[[]byte](t)(cmd.Output())), 0
		for line := range strings.Lines(out) {
			most = max(most, utf8.RuneCountInString(strings.TrimRight(line, "\r\n")))
		}
		return most, out
	}
	for _, line := range []string{
		"--help", "ctl --help", "ctl options", "ctl get --help", "ctl import --help", "ctl make-mirror --help", "utl snapshot restore --help",
		"archive put-back --help", "certs create --help", "grpc-proxy start --help", "ctl endpoint status -w table", "ctl member list -w table",
		"ctl member status", "ctl top --once --interval=0s --by=all", "ctl usage", "ctl history --prefix l",
	} {
		if most, out := widest(harness.LinkTo(t, "etch"), line); most > 80 || most < 20 {
			t.Errorf("%s has %d columns:\n%s", line, most, out)
		}
	}
	if most, out := widest(harness.AsEtcdctl(t), "endpoint status -w table"); most <= 80 {
		t.Errorf("etcdctl has lost its table:\n%s", out)
	}
}
