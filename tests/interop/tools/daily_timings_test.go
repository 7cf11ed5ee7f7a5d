package tools

// The time, requests and bytes of the daily commands with many keys, on loopback and with a round trip of 80 ms.

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"etch.test/interop/harness"
)

var (
	dailyKeys   = flag.Int("daily-keys", 0, "the number of keys for TestDailyTimings, such as 1000000; each folder has 100")
	dailyServer = flag.String("daily-server", "", "another etch program for the server of TestDailyTimings")
)

func TestDailyTimings(t *testing.T) {
	if *dailyKeys == 0 {
		t.Skip("a measurement: give -daily-keys")
	}
	var export, users strings.Builder
	export.WriteString(`{"format":"etch-export","version":1,"prefix":"k/"}` + "\n")
	for n := range *dailyKeys {
		fmt.Fprintf(&export, `{"key":"k/tenant-%05d/%02d","value":"%0100d"}`+"\n", n/100, n%100, n)
	}
	fmt.Fprintf(&export, `{"count":%d}`+"\n", *dailyKeys)
	users.WriteString("users: []\nroles:\n")
	for n := range 20 {
		fmt.Fprintf(&users, "- {name: r%d, permissions: [{prefix: k/tenant-%05[1]d/, access: read}]}\n", n)
	}
	files := directoryOf(t, "keys="+export.String(), "users="+users.String(), "config/a=1")
	for _, program := range []string{"etch", "etcd"} {
		for _, roundTrip := range []time.Duration{0, 80 * time.Millisecond} {
			t.Run(fmt.Sprint(program, " ", roundTrip), func(t *testing.T) {
				name := program
				if program == "etch" && *dailyServer != "" {
					name, harness.Programs["etch-server"] = "etch-server", *dailyServer
				}
				s := harness.StartServer(t, name)
				var received atomic.Int64
				_, counter := desk{T: t, server: s}.relay(func(piece []byte) { received.Add(int64(len(piece))) })
				link := harness.SlowLink{Listen: fmt.Sprint("127.0.0.1:", harness.FreePort(t)), Target: counter.Addr, Delay: roundTrip / 2}
				link.Start(t)
				for _, line := range []string{
					"import keys", "import keys", "ls", "ls k/", "ls k/tenant-00000/", "history --prefix k/ --since 1", "put k/a b --ttl 1h",
					"put k/b b --if-revision 0", "get k/a --raw", "get k/a --wait", "watch k/ --prefix --initial -- /bin/false",
					"auth apply users", "auth apply users", "auth export", "import config --prefix k/ --overwrite --delete-extra",
				} {
					cmd := harness.FileCommand(t, s, "ctl --endpoints "+link.Listen+" "+line)
					cmd.Dir, cmd.Stderr = files, os.Stderr
					received.Store(0)
					requests, began := requestsOf(t, s), time.Now()
					// The watch ends when its command fails for the first time.
					if err := cmd.Run(); (err != nil) != strings.HasSuffix(line, "false") {
						t.Errorf("%s: %v", line, err)
					}
					took, cpu := time.Since(began), cmd.ProcessState.UserTime()+cmd.ProcessState.SystemTime()
					t.Logf("%7.2f s %7.2f s of CPU %6d requests %8d kB  %s", took.Seconds(), cpu.Seconds(), requestsOf(t, s)-requests, received.Load()/1000, line)
				}
			})
		}
	}
}

// requestsOf returns the number of gRPC calls that a server has begun.
func requestsOf(t testing.TB, s *harness.Server) (count int) {
	_, page := harness.HTTPGet(t, "http://"+s.OwnEndpoint()+"/metrics")
	for line := range strings.Lines(page) {
		if strings.HasPrefix(line, "grpc_server_started_total") {
			var calls float64
			fmt.Sscan(line[strings.LastIndex(line, " "):], &calls)
			count += int(calls)
		}
	}
	return count
}
