package tools

// The tools keep their leases, and keep reading, while their output or their destination is blocked.

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// startBlocked starts a tool whose standard output and standard error are one full pipe. It returns the other end.
func startBlocked(t *testing.T, tool, endpoint, input string, args ...string) *os.File {
	out, full, err := os.Pipe()
	harness.Fine(t, err)
	defer full.Close()
	for written := 1; written > 0; {
		harness.Fine(t, full.SetWriteDeadline(time.Now().Add(100*time.Millisecond)))
		written, _ = full.Write(bytes.Repeat([]byte("\n"), 1<<20))
	}
	cmd := exec.Command(tool, args...)
	cmd.Env = []string{"ETCDCTL_ENDPOINTS=" + endpoint, "ETCDCTL_COMMAND_TIMEOUT=60s"}
	cmd.Stdout, cmd.Stderr = full, full
	in := harness.OK[io.WriteCloser](t)(cmd.StdinPipe())
	harness.Fine(t, cmd.Start())
	io.WriteString(in, input)
	t.Cleanup(func() { cmd.Process.Kill(); cmd.Wait(); out.Close() })
	return out
}

// markedRelay relays to a server. The returned function waits until the server has sent markedValue(word).
func markedRelay(t *testing.T, s *harness.Server, words ...string) (string, func(word string)) {
	seen := map[string]*atomic.Bool{}
	for _, word := range words {
		seen[word] = new(atomic.Bool)
	}
	r := harness.StartRelay(t, harness.AnyPort, func(harness.RelayClient) harness.RelayRoute {
		return harness.RelayRoute{Target: s.OwnEndpoint(), Answers: func(piece []byte) []byte {
			for word, is := range seen {
				if bytes.Contains(piece, []byte("<"+word+">")) {
					is.Store(true)
				}
			}
			return piece
		}}
	})
	return r.Addr, func(word string) {
		harness.Until(t, "the tool receives the value "+word, harness.Holds(seen[word].Load))
	}
}

// markedValue repeats its mark, because a read can end within the mark.
func markedValue(word string) string { return strings.Repeat("<"+word+">", 3) }

// changeManyKeys makes more changes than the client library's watch buffer holds. The last key is k/z.
func changeManyKeys(t *testing.T, c *clientv3.Client) (changes int) {
	for batch := range 60 {
		var puts []clientv3.Op
		for i := range 100 {
			puts = append(puts, clientv3.OpPut(fmt.Sprint("k/", i), fmt.Sprint(batch)))
		}
		harness.OK[*clientv3.TxnResponse](t)(c.Txn(harness.Timeout()).Then(puts...).Commit())
	}
	harness.PutAll(t, c, "k/z="+markedValue("last"))
	return 60*100 + 1
}

func compactEverything(t *testing.T, c *clientv3.Client) {
	harness.OK[*clientv3.CompactResponse](t)(c.Compact(harness.Timeout(), harness.PutAll(t, c, "other=1", "other=2"), clientv3.WithCompactPhysical()))
}

// keysUpToTheLast counts the lines with a key, up to the last value.
func keysUpToTheLast(t *testing.T, out *os.File) (keys int) {
	harness.Fine(t, out.SetReadDeadline(time.Now().Add(harness.Patience)))
	for in, previous := bufio.NewReader(out), ""; previous != markedValue("last")+"\n"; {
		line, err := in.ReadString('\n')
		if err != nil {
			t.Fatalf("%v after %d keys and the line %.200q", err, keys, previous)
		}
		if previous = line; strings.HasPrefix(line, "k/") {
			keys++
		}
	}
	return keys
}

func TestBlockedOutputKeepsALease(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	c := harness.NewClient(t, s)
	grant := func(ttl int64) clientv3.LeaseID {
		return harness.OK[*clientv3.LeaseGrantResponse](t)(c.Grant(harness.Timeout(), ttl)).ID
	}
	isAlive := func(lease clientv3.LeaseID) bool {
		return harness.OK[*clientv3.LeaseTimeToLiveResponse](t)(c.TimeToLive(harness.Timeout(), lease)).TTL >= 0
	}
	kept := grant(5)
	startBlocked(t, harness.LinkTo(t, "etchctl"), s.Endpoint(), "", "lease", "keep-alive", fmt.Sprintf("%x", kept))
	longer := grant(8)
	harness.Until(t, "a longer lease expires", harness.Holds(func() bool { return !isAlive(longer) }))
	if !isAlive(kept) {
		t.Error("the kept lease has expired")
	}
}

func TestSlowReaderSurvivesACompaction(t *testing.T) {
	t.Parallel()
	for input, command := range map[string]string{"": "watch k/ --prefix --rev=1", "watch k/ --prefix --rev=1\n": "watch -i"} {
		t.Run(command, func(t *testing.T) {
			t.Parallel()
			s := harness.StartServer(t, "etch", "--unsafe-no-fsync")
			c := harness.NewClient(t, s)
			endpoint, awaitValue := markedRelay(t, s, "first", "last")
			out := startBlocked(t, harness.AsEtcdctl(t), endpoint, input, strings.Fields(command)...)
			harness.PutAll(t, c, "k/a="+markedValue("first"))
			awaitValue("first")
			want := 1 + changeManyKeys(t, c)
			awaitValue("last")
			compactEverything(t, c)
			if got := keysUpToTheLast(t, out); got != want {
				t.Errorf("%d of %d events", got, want)
			}
		})
	}
	t.Run("get", func(t *testing.T) {
		t.Parallel()
		s := harness.StartServer(t, "etch", "--unsafe-no-fsync")
		c := harness.NewClient(t, s)
		for i := range 32 {
			harness.PutAll(t, c, fmt.Sprint("k/", i, "=", strings.Repeat("x", 1<<20)))
		}
		harness.PutAll(t, c, "k/z="+markedValue("last"))
		endpoint, awaitValue := markedRelay(t, s, "last")
		out := startBlocked(t, harness.AsEtcdctl(t), endpoint, "", "get", "k/", "--prefix")
		awaitValue("last")
		compactEverything(t, c)
		if got := keysUpToTheLast(t, out); got != 33 {
			t.Errorf("%d of 33 keys", got)
		}
	})
}

// TestMirrorSurvivesACompaction: the destination is down from the start, so the first copy is not complete either.
// The message about the missing connection goes to the full pipe.
func TestMirrorSurvivesACompaction(t *testing.T) {
	t.Parallel()
	from, to := harness.StartServer(t, "etch", "--unsafe-no-fsync"), harness.NewServer(t, "etch", "--unsafe-no-fsync")
	c := harness.NewClient(t, from)
	harness.PutAll(t, c, "k/retired="+markedValue("first"))
	endpoint, awaitValue := markedRelay(t, from, "first", "last")
	startBlocked(t, harness.AsEtcdctl(t), endpoint, "", "make-mirror", "--prefix=k/", to.Endpoint())
	awaitValue("first")
	harness.OK[*clientv3.DeleteResponse](t)(c.Delete(harness.Timeout(), "k/retired"))
	changeManyKeys(t, c)
	awaitValue("last")
	compactEverything(t, c)
	to.Start(t)
	harness.AwaitKeys(t, harness.NewClient(t, to), "k/z", 1)
	if want, got := valuesBelow(t, from, "k/", 0), valuesBelow(t, to, "k/", 0); !maps.Equal(got, want) {
		t.Errorf("the destination has %v, not %v", got, want)
	}
}
