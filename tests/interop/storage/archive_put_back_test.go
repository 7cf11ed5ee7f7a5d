package storage

// `etch archive put-back` with signals, single keys, and keys that the cluster refuses.

import (
	"bytes"
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

func TestArchivePutBackObeys(t *testing.T) {
	t.Parallel()
	const keys = 10_000
	a := harness.ArchiveInDirectory(t)
	source := a.StartServer(t, "--max-request-bytes=4000000", "--max-txn-ops=1000")
	client := harness.OK[*clientv3.Client](t)(clientv3.New(clientv3.Config{Endpoints: []string{source.Endpoint()}, MaxCallSendMsgSize: 4 << 20}))
	t.Cleanup(func() { client.Close() })
	for from := 0; from < keys; from += 1000 {
		var puts []clientv3.Op
		for n := range 1000 {
			puts = append(puts, clientv3.OpPut(fmt.Sprint("/many/", from+n), "x"))
		}
		harness.OK[*clientv3.TxnResponse](t)(client.Txn(harness.Timeout()).Then(puts...).Commit())
	}
	revision := harness.PutAll(t, client, "/size/a="+strings.Repeat("x", 3<<20), "/size/b="+strings.Repeat("x", 1600<<10), "/size/c=1", "/ns/shop=1", "/ns/shop-eu=1")
	a.Reaches(t, revision)
	putBack := func(s *harness.Server) string {
		return fmt.Sprintf("put-back rev:%d --apply --endpoints=%s ", revision, s.Endpoint())
	}
	harness.OK[*clientv3.DeleteResponse](t)(client.Delete(harness.Timeout(), "/size/a"))
	a.Prints(t, putBack(source)+"--exact-key=/size/a", "Done: 1 of 1.")
	a.Refuses(t, putBack(source)+"--prefix=/size/*", "leave out the *", "no key matches")

	for _, program := range []string{"etch", "etcd"} {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			// With this limit and this delay, the writes take many seconds, so most are left at the signal.
			s := harness.StartServer(t, program, "--max-txn-ops=2")
			events := harness.NewClient(t, s).Watch(t.Context(), "/many/0", clientv3.WithRev(1))
			var out bytes.Buffer
			link := harness.SlowLink{Listen: fmt.Sprint("127.0.0.1:", harness.FreePort(t)), Target: s.Endpoint(), Delay: 50 * time.Millisecond}
			link.Start(t)
			cmd := a.Command(t, strings.Fields(fmt.Sprintf("put-back rev:%d --apply --endpoints=%s --prefix=/many/", revision, link.Listen))...)
			cmd.Stdout = &out
			harness.Fine(t, cmd.Start())
			harness.Next(t, events)
			harness.Fine(t, cmd.Process.Signal(syscall.SIGINT))
			cmd.Wait()
			written := harness.OK[*clientv3.GetResponse](t)(harness.NewClient(t, s).Get(harness.Timeout(), "/many/", clientv3.WithPrefix())).Count
			if cmd.ProcessState.ExitCode() != 130 || written == keys {
				t.Fatalf("%v after %d keys", cmd.ProcessState, written)
			}
			harness.HasParts(t, "put-back", out.String(), fmt.Sprintf("Stopped after %d of", written), "--unchanged-since 1\n")

			s = harness.StartServer(t, program)
			client, resume := harness.NewClient(t, s), putBack(s)+"--prefix=/many/ --unchanged-since=1"
			index := func() uint64 {
				return harness.OK[*clientv3.StatusResponse](t)(client.Status(harness.Timeout(), s.Endpoint())).RaftIndex
			}
			a.Prints(t, putBack(s)+"--prefix=/many/1")
			harness.OK[*clientv3.DeleteResponse](t)(client.Delete(harness.Timeout(), "/many/1"))
			last, before := harness.PutAll(t, client, "/ns/shop-new=1"), index()
			a.Refuses(t, resume, "! /many/1  left alone", fmt.Sprintf("Done: %d of %d.", keys-1, keys))
			if entries := index() - before; entries > keys/100 {
				t.Errorf("the rest took %d entries", entries)
			}
			harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), last))
			a.Refuses(t, resume, "make a new plan")
			a.Refuses(t, putBack(s)+"--prefix=/size/ --exact-key=/ns/shop --delete-extra", "! /size/a ", "! /size/b ", "Done: 2 of 4.")
		})
	}
}
