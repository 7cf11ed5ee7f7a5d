package tools

// Commands of ours that take long: what they show on a terminal, and only
// there; and make-mirror, between clusters with users.

import (
	"bytes"
	"fmt"
	"io"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// TestCtlMirror copies a prefix to another name in a cluster that wants to know
// who writes, from one that wants to know who reads, as it is and as it changes.
func TestCtlMirror(t *testing.T) {
	t.Parallel()
	from, to := harness.StartServer(t, "etch"), harness.StartServer(t, "etcd")
	source, copied := harness.NewClient(t, from), harness.NewClient(t, to)
	put := func(key, value string) {
		t.Helper()
		_, err := source.Put(t.Context(), key, value)
		harness.Fine(t, err)
	}
	for i := range 300 {
		put(fmt.Sprintf("p/%03d", i), fmt.Sprint(i))
	}
	put("other", "not mine")
	harness.WithUsers(t, copied, "writer", "q/")
	harness.WithUsers(t, source, "reader", "p/")
	source = rootOf(t, from)
	copied = rootOf(t, to)

	l := harness.StartLive(t, from, harness.LinkTo(t, "etcdctl"), nil, "make-mirror", to.Endpoint(), "--prefix=p/", "--dest-prefix=q/", "--user=reader", "--dest-user=writer", "--max-txn-ops=5",
		fmt.Sprint("--dial-timeout=", harness.Patience))
	// As etcdctl asks: for the destination's password first.
	l.Say("writer\nreader\n")
	same := func() error {
		want := harness.OK[*clientv3.GetResponse](t)(source.Get(t.Context(), "p/", clientv3.WithPrefix()))
		got := harness.OK[*clientv3.GetResponse](t)(copied.Get(t.Context(), "", clientv3.WithPrefix()))
		var wanted, found []string
		for _, kv := range want.Kvs {
			wanted = append(wanted, "q/"+strings.TrimPrefix(string(kv.Key), "p/")+"="+string(kv.Value))
		}
		for _, kv := range got.Kvs {
			found = append(found, string(kv.Key)+"="+string(kv.Value))
		}
		if !slices.Equal(wanted, found) {
			return fmt.Errorf("%q, not %q; errors: %s", found, wanted, l.Errs.String())
		}
		return nil
	}
	harness.Until(t, "the mirror has the keys", same)
	put("p/new", "1")
	var ops []clientv3.Op
	for i := range 20 {
		ops = append(ops, clientv3.OpPut(fmt.Sprintf("p/txn%02d", i), "x"))
	}
	_, err := source.Txn(t.Context()).Then(ops...).Commit()
	harness.Fine(t, err)
	_, err = source.Delete(t.Context(), "p/00", clientv3.WithPrefix())
	harness.Fine(t, err)
	harness.Until(t, "the mirror has the keys", same)
	harness.Fine(t, l.Cmd.Process.Signal(syscall.SIGKILL))
	l.End()
}

func rootOf(t testing.TB, s *harness.Server) *clientv3.Client {
	t.Helper()
	return harness.OpenClient(t, clientv3.Config{Endpoints: []string{s.Endpoint()}, Username: "root", Password: "r", DialTimeout: harness.Patience})
}

// TestCtlReadsFromLearner: a learner answers reads of its own state, but has no streams, which are our way to read many
// keys.
func TestCtlReadsFromLearner(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch"})
	for i := range 5 {
		harness.OK[*clientv3.PutResponse](t)(c.Client(t).Put(t.Context(), fmt.Sprint("k", i), "v"))
	}
	c.Place(t, "etch")
	c.Enter(t, 1, "etch", true)
	read := func(tool, flags string) (string, error) {
		args := append([]string{"--endpoints=" + c.Members[1].OwnEndpoint(), "get", "k", "--prefix"}, strings.Fields(flags)...)
		out, err := exec.Command(tool, args...).Output()
		return string(out), err
	}
	harness.Until(t, "the learner has the keys", func() error {
		out, err := read(harness.Programs["etcdctl"], "--consistency=s")
		if err == nil && !strings.Contains(out, "k4") {
			err = fmt.Errorf("only %q", out)
		}
		return err
	})
	for _, flags := range []string{"--consistency=s", "--consistency=s -w json", "--consistency=s -w fields"} {
		want, err := read(harness.Programs["etcdctl"], flags)
		harness.Fine(t, err)
		if out, err := read(harness.AsEtcdctl(t), flags); out != want || err != nil {
			t.Errorf("%s: %v, %q, not %q", flags, err, out, want)
		}
	}
	if out, err := read(harness.AsEtcdctl(t), ""); err == nil {
		t.Errorf("a learner answers a linearizable read: %q", out)
	}
}

// TestCtlProgress: a line that says how far a job has come, where a terminal
// shows it, and nothing of it in a log.
func TestCtlProgress(t *testing.T) {
	t.Parallel()
	script, err := exec.LookPath("script")
	if err != nil {
		t.Skip("no script(1) to make a terminal")
	}
	s, other := harness.StartServer(t, "etch"), harness.StartServer(t, "etch")
	c := harness.NewClient(t, s)
	for i := range 50 {
		_, err := c.Put(t.Context(), fmt.Sprintf("k%02d", i), strings.Repeat("x", 10_000))
		harness.Fine(t, err)
	}
	dir, ctl, utl := t.TempDir(), harness.LinkTo(t, "etcdctl"), harness.LinkTo(t, "etcdutl")
	for i, line := range []struct{ command, shows string }{
		{ctl + " --endpoints=" + s.Endpoint() + " snapshot save s%d.db", "saving "},
		{utl + " snapshot restore s0.db --data-dir=r%d", "restoring "},
		{ctl + " --endpoints=" + s.Endpoint() + " defrag #%d", "defragmenting "},
		{utl + " defrag --data-dir=r1 #%d", "defragmenting "},
	} {
		run := func(n int, terminal bool) string {
			command := fmt.Sprintf(line.command, n)
			cmd := exec.Command("sh", "-c", command)
			if terminal {
				cmd = exec.Command(script, "-qec", command, "/dev/null")
			}
			var out bytes.Buffer
			cmd.Dir, cmd.Stdout, cmd.Stderr = dir, &out, &out
			if err := cmd.Run(); err != nil {
				t.Errorf("%s: %v: %s", command, err, out.String())
			}
			return out.String()
		}
		if text := run(i, true); !strings.Contains(text, "\r"+line.shows) {
			t.Errorf("a terminal does not see %q: %q", line.shows, text)
		}
		if text := run(i+10, false); strings.ContainsAny(text, "\r\x1b") || strings.Contains(text, line.shows+" ") {
			t.Errorf("a log sees a bar: %q", text)
		}
	}
	// One that goes on until it is ended.
	cmd := exec.Command(script, "-qefc", ctl+" --endpoints="+s.Endpoint()+" make-mirror "+other.Endpoint(), filepath.Join(dir, "typescript"))
	log := &harness.Log{Waits: map[string]chan struct{}{}}
	cmd.Stdout, cmd.Stderr = log, log
	seen := log.Seen("\rmirroring ")
	harness.Fine(t, cmd.Start())
	select {
	case <-seen:
	case <-time.After(harness.Patience):
		t.Errorf("a terminal does not see make-mirror's line: %q", log.String())
	}
	harness.Fine(t, cmd.Process.Signal(syscall.SIGTERM))
	cmd.Wait()
}

// TestCtlPasswordInterrupted: the terminal shows again what is typed when a prompt for a password is interrupted.
func TestCtlPasswordInterrupted(t *testing.T) {
	t.Parallel()
	script, err := exec.LookPath("script")
	if err != nil {
		t.Skip("no script(1) to make a terminal")
	}
	for _, key := range []string{"\x03", "abc\x03", "\x1c"} {
		// The shell must outlive the key to tell how the terminal is.
		command := "trap : INT QUIT; " + harness.LinkTo(t, "etcdctl") + " get a --user=root; echo status $?; stty -a"
		cmd := exec.Command(script, "-qefc", command, "/dev/null")
		log := &harness.Log{Waits: map[string]chan struct{}{}}
		cmd.Stdout, cmd.Stderr = log, log
		in := harness.OK[io.WriteCloser](t)(cmd.StdinPipe())
		asked := log.Seen("Password: ")
		harness.Fine(t, cmd.Start())
		late := time.AfterFunc(harness.Patience, func() { cmd.Process.Kill() })
		select {
		case <-asked:
		case <-time.After(harness.Patience):
		}
		io.WriteString(in, key)
		cmd.Wait()
		late.Stop()
		if said := log.String(); !strings.Contains(said, "status 255") || !strings.Contains(said, " echo ") {
			t.Errorf("%q: %s", key, said)
		}
	}
}
