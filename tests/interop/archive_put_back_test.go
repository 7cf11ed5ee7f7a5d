package interop

// `etch archive put-back` with signals, single keys, and keys that the cluster refuses.

import (
	"bytes"
	"fmt"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func TestArchivePutBackObeys(t *testing.T) {
	t.Parallel()
	const keys = 10_000
	a := archiveInDirectory(t)
	source := a.startServer(t, "--max-request-bytes=4000000", "--max-txn-ops=1000")
	client := ok[*clientv3.Client](t)(clientv3.New(clientv3.Config{Endpoints: []string{source.Endpoint()}, MaxCallSendMsgSize: 4 << 20}))
	t.Cleanup(func() { client.Close() })
	for from := 0; from < keys; from += 1000 {
		var puts []clientv3.Op
		for n := range 1000 {
			puts = append(puts, clientv3.OpPut(fmt.Sprint("/many/", from+n), "x"))
		}
		ok[*clientv3.TxnResponse](t)(client.Txn(timeout()).Then(puts...).Commit())
	}
	revision := putAll(t, client, "/size/a="+strings.Repeat("x", 3<<20), "/size/b="+strings.Repeat("x", 1600<<10), "/size/c=1", "/ns/shop=1", "/ns/shop-eu=1")
	a.reaches(t, revision)
	putBack := func(s *Server) string {
		return fmt.Sprintf("put-back rev:%d --apply --endpoints=%s ", revision, s.Endpoint())
	}
	ok[*clientv3.DeleteResponse](t)(client.Delete(timeout(), "/size/a"))
	a.prints(t, putBack(source)+"--exact-key=/size/a", "Done: 1 of 1.")
	a.refuses(t, putBack(source)+"--prefix=/size/*", "leave out the *", "no key matches")

	for _, program := range []string{"etch", "etcd"} {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			// With this limit each key is sent alone, so thousands of writes are left at the signal.
			s := startServer(t, program, "--max-txn-ops=2")
			events := newClient(t, s).Watch(t.Context(), "/many/0", clientv3.WithRev(1))
			var out bytes.Buffer
			cmd := a.command(t, strings.Fields(putBack(s)+"--prefix=/many/")...)
			cmd.Stdout = &out
			fine(t, cmd.Start())
			next(t, events)
			fine(t, cmd.Process.Signal(syscall.SIGINT))
			cmd.Wait()
			written := ok[*clientv3.GetResponse](t)(newClient(t, s).Get(timeout(), "/many/", clientv3.WithPrefix())).Count
			if cmd.ProcessState.ExitCode() != 130 || written == keys {
				t.Fatalf("%v after %d keys", cmd.ProcessState, written)
			}
			hasParts(t, "put-back", out.String(), fmt.Sprintf("Stopped after %d of", written), "--unchanged-since 1\n")

			s = startServer(t, program)
			client, resume := newClient(t, s), putBack(s)+"--prefix=/many/ --unchanged-since=1"
			index := func() uint64 {
				return ok[*clientv3.StatusResponse](t)(client.Status(timeout(), s.Endpoint())).RaftIndex
			}
			a.prints(t, putBack(s)+"--prefix=/many/1")
			ok[*clientv3.DeleteResponse](t)(client.Delete(timeout(), "/many/1"))
			last, before := putAll(t, client, "/ns/shop-new=1"), index()
			a.refuses(t, resume, "! /many/1  left alone", fmt.Sprintf("Done: %d of %d.", keys-1, keys))
			if entries := index() - before; entries > keys/100 {
				t.Errorf("the rest took %d entries", entries)
			}
			ok[*clientv3.CompactResponse](t)(client.Compact(timeout(), last))
			a.refuses(t, resume, "make a new plan")
			a.refuses(t, putBack(s)+"--prefix=/size/ --exact-key=/ns/shop --delete-extra", "! /size/a ", "! /size/b ", "Done: 2 of 4.")
		})
	}
}
