package storage

// Each system call on a file fails once. Afterwards no acknowledged write is missing, no command has reported false
// success, and a plain restart works. A process that gives up must exit with the error, and must not panic or hang.
// Not here: choosing and injecting the faults (harness_sweep_test.go), and the loss of unsynced writes (tests/torture).

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"regexp"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

func TestSyscallSweep(t *testing.T) {
	harness.SkipUnlessNightly(t, "it starts thousands of processes")
	library := buildFaultLibrary(t)
	var injected atomic.Int64
	t.Cleanup(func() { t.Logf("%d injections", injected.Load()) })
	for name, scenario := range map[string]sweepScenario{
		"first-start":         sweepFirstStart(false),
		"first-start-wal-dir": sweepFirstStart(true),
		"restart-after-kill":  sweepRestart(syscall.SIGKILL, false),
		"restart-auto-join":   sweepRestart(syscall.SIGTERM, true),
		"commit":              sweepCommit,
		"new-segment":         sweepNewSegment,
		"defragment":          sweepDefragment,
		"defragment-offline":  sweepOfflineDefragment,
		"stop":                sweepStop,
		"restore":             sweepRestore(false),
		"restore-wal-dir":     sweepRestore(true),
		"receive-snapshot":    sweepReceivedSnapshot,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			injected.Add(int64(sweepCalls(t, library, scenario)))
		})
	}
}

// sweptServer is the server whose calls fail, with the writes that it must have.
type sweptServer struct {
	*harness.Server
	// leader takes the writes. It is the server itself, unless that is a learner.
	leader       *harness.Server
	acknowledged map[string]string
}

func newSweptServer(t *testing.T, root string, hasWalDir bool, args ...string) sweptServer {
	s := harness.NewServer(t, "etch", args...)
	s.Dir = root + "/data"
	if hasWalDir {
		s.Args = append(s.Args, "--wal-dir="+root+"/wal")
	}
	return sweptServer{s, s, map[string]string{}}
}

// forRun returns a copy whose later writes do not count for other runs.
func (s sweptServer) forRun() sweptServer {
	s.acknowledged = maps.Clone(s.acknowledged)
	return s
}

func (s sweptServer) hasExited() bool {
	select {
	case <-s.Exited:
		return true
	default:
		return false
	}
}

// request makes calls to a server, and ends them if the swept server exits.
func (s sweptServer) request(t testing.TB, to *harness.Server, calls func(context.Context, *clientv3.Client) error) error {
	client, exited := harness.NewClient(t, to), s.Exited
	defer client.Close()
	ctx, cancel := context.WithCancel(harness.Timeout())
	defer cancel()
	go func() {
		select {
		case <-exited:
			cancel()
		case <-ctx.Done():
		}
	}()
	return calls(ctx, client)
}

// write puts new keys, until a put fails.
func (s sweptServer) write(t testing.TB, count int) error {
	return s.request(t, s.leader, func(ctx context.Context, client *clientv3.Client) error {
		for range count {
			key := fmt.Sprint("key/", len(s.acknowledged))
			value := strings.Repeat(key, 200)
			if _, err := client.Put(ctx, key, value); err != nil {
				return err
			}
			s.acknowledged[key] = value
		}
		return nil
	})
}

// commit returns when the server has committed its database: a physical compaction waits for that.
func (s sweptServer) commit(t testing.TB) error {
	return s.request(t, s.leader, func(ctx context.Context, client *clientv3.Client) error {
		written, err := client.Put(ctx, "compacted", "")
		if err == nil {
			_, err = client.Compact(ctx, written.Header.Revision, clientv3.WithCompactPhysical())
		}
		return err
	})
}

// growLog writes to the log and not to the database. A segment has 64 MB.
func (s sweptServer) growLog(t testing.TB, megabytes int) error {
	return s.request(t, s.leader, func(ctx context.Context, client *clientv3.Client) (err error) {
		for i := 0; i < megabytes && err == nil; i++ {
			_, err = client.Txn(ctx).Else(clientv3.OpPut("unused", strings.Repeat("x", 1_000_000))).Commit()
		}
		return err
	})
}

// fill gives the server keys in its database, newer keys that are only in its log, and a lease.
func (s sweptServer) fill(t *testing.T) {
	harness.Fine(t, s.write(t, 12))
	harness.Fine(t, s.commit(t))
	harness.Fine(t, s.request(t, s.leader, func(ctx context.Context, client *clientv3.Client) error {
		lease, err := client.Grant(ctx, 36000)
		if err == nil {
			_, err = client.KeepAliveOnce(ctx, lease.ID)
		}
		return err
	}))
	harness.Fine(t, s.write(t, 3))
}

// checkKeys waits until the server has applied a new write, and then requires all acknowledged writes. It returns
// early if the server exits.
func (s sweptServer) checkKeys(t testing.TB) {
	t.Helper()
	stored := map[string]string{}
	harness.Until(t, "the server applies a write", func() error {
		err := s.request(t, s.leader, func(ctx context.Context, client *clientv3.Client) error {
			written, err := client.Put(ctx, "probe", "")
			if err != nil {
				return err
			}
			return s.readAll(t, written.Header.Revision, stored)
		})
		if err != nil && !s.hasExited() {
			return fmt.Errorf("%w\n%s", err, s.Log.Tail())
		}
		return nil
	})
	for key, value := range s.acknowledged {
		if len(stored) > 0 && stored[key] != value {
			t.Fatalf("the acknowledged key %s is lost; the server has %d keys\n%s", key, len(stored), s.Log.Tail())
		}
	}
}

// readAll reads the server's own keys, as soon as the server has the revision.
func (s sweptServer) readAll(t testing.TB, revision int64, into map[string]string) error {
	return s.request(t, s.Server, func(ctx context.Context, client *clientv3.Client) error {
		var read *clientv3.GetResponse
		var err error
		harness.Until(t, "the server catches up", func() error {
			read, err = client.Get(ctx, "", clientv3.WithPrefix(), clientv3.WithSerializable())
			if err == nil && read.Header.Revision < revision {
				return errors.New("the server is behind")
			}
			return nil
		})
		if err != nil {
			return err
		}
		for _, kv := range read.Kvs {
			into[string(kv.Key)] = string(kv.Value)
		}
		return nil
	})
}

// launch starts the server with the fault, and waits until the server is ready or has exited.
func (s sweptServer) launch(in *injection) {
	s.Env = in.env
	s.Launch(in)
	s.Env = nil
	if err := s.AwaitReady(); err != nil && !s.hasExited() {
		in.Fatalf("%v\n%s", err, s.Log.Tail())
	}
}

// storingCall matches the calls whose failure can mean that data is not on the disk.
var storingCall = regexp.MustCompile(`^(p?write|fsync|fdatasync|rename)`)

// finish requires that the server works or has exited with the error, and that it works after a plain restart.
func (s sweptServer) finish(in *injection) {
	in.awaitFault()
	mustReport := in.hasFailed() && storingCall.MatchString(in.fault.pattern)
	s.checkKeys(in)
	harness.Until(in, "the server reports the error", func() error {
		if mustReport && !s.hasExited() && !in.isNamedIn(s.Log.String()) {
			return errors.New(s.Log.Tail())
		}
		return nil
	})
	s.Stop(in, syscall.SIGKILL)
	s.checkEnd(in, syscall.SIGKILL)
	s.checkPlainStart(in)
}

// checkEnd requires that the server has ended by the signal, or else because of the fault.
func (s sweptServer) checkEnd(in *injection, signal syscall.Signal) {
	in.Helper()
	if s.Cmd.ProcessState.Sys().(syscall.WaitStatus).Signal() != signal || strings.Contains(s.Log.String(), "panicked") {
		in.checkFailure(s.Cmd.ProcessState, s.Log.String())
	}
}

func (s sweptServer) checkPlainStart(t testing.TB) {
	t.Helper()
	s.Start(t)
	if s.checkKeys(t); s.hasExited() {
		t.Errorf("the server has exited after a start without a fault\n%s", s.Log.Tail())
	}
	s.Stop(t, syscall.SIGKILL)
}

func sweepFirstStart(hasWalDir bool) sweepScenario {
	return func(t *testing.T, root string) func(*injection) {
		prepared := newSweptServer(t, root, hasWalDir)
		return func(in *injection) {
			s := prepared.forRun()
			if hasWalDir {
				in.only = " ./wal"
			}
			s.launch(in)
			_ = s.write(in, 1)
			s.finish(in)
		}
	}
}

// filledServer prepares the data directory of a server that has ended by the signal.
func filledServer(t *testing.T, root string, signal syscall.Signal) sweptServer {
	s := newSweptServer(t, root, false, "--snapshot-count=10")
	s.Start(t)
	s.fill(t)
	s.Stop(t, signal)
	return s
}

func sweepRestart(signal syscall.Signal, hasAutoJoin bool) sweepScenario {
	return func(t *testing.T, root string) func(*injection) {
		prepared := filledServer(t, root, signal)
		if hasAutoJoin {
			url := fmt.Sprint("http://127.0.0.1:", harness.FreePort(t))
			prepared.Own = []string{
				"--auto-join", "--name=m1", "--initial-cluster=m1=" + url, "--data-dir=" + prepared.Dir,
				"--listen-client-urls=http://" + prepared.OwnEndpoint(),
			}
			prepared.Start(t)
			prepared.Stop(t, signal)
		}
		return func(in *injection) {
			s := prepared.forRun()
			s.launch(in)
			s.finish(in)
		}
	}
}

// sweepCommit covers writes to the log, a commit of the database, a raft snapshot and the removal of the older snapshot.
func sweepCommit(t *testing.T, root string) func(*injection) {
	prepared := newSweptServer(t, root, false, "--snapshot-count=2")
	prepared.Start(t)
	// The server keeps five snapshots.
	for range 6 {
		harness.Fine(t, errors.Join(prepared.write(t, 3), prepared.commit(t)))
	}
	prepared.Stop(t, syscall.SIGTERM)
	return func(in *injection) {
		s := prepared.forRun()
		s.launch(in)
		in.begin()
		if s.write(in, 3) == nil {
			_ = s.commit(in)
		}
		in.awaitCall(`^fdatasync .*/db$`)
		in.awaitCall(`^unlink.*\.snap$`)
		s.finish(in)
	}
}

// sweepNewSegment covers the end of a log segment, the beginning of the next, and the removal of the older segment.
func sweepNewSegment(t *testing.T, root string) func(*injection) {
	prepared := newSweptServer(t, root, false, "--snapshot-count=2", "--max-wals=1")
	prepared.Start(t)
	harness.Fine(t, prepared.growLog(t, 63))
	prepared.fill(t)
	prepared.Stop(t, syscall.SIGTERM)
	return func(in *injection) {
		s := prepared.forRun()
		s.launch(in)
		in.begin()
		in.only = "/wal"
		if s.growLog(in, 1) == nil && s.write(in, 3) == nil {
			_ = s.commit(in)
		}
		in.awaitCall(`^unlink.*\.wal$`)
		s.finish(in)
	}
}

// compactedServer prepares the data directory of a stopped server whose database has removed values in its free pages.
func compactedServer(t *testing.T, root string) sweptServer {
	s := newSweptServer(t, root, false, "--snapshot-count=10")
	s.Start(t)
	client := harness.NewClient(t, s.Server)
	for i := range 3 {
		harness.PutAll(t, client, fmt.Sprint("removed/", i, "=", strings.Repeat("REMOVED-swept ", 1000)))
		s.fill(t)
	}
	harness.OK[*clientv3.DeleteResponse](t)(client.Delete(harness.Timeout(), "removed/", clientv3.WithPrefix()))
	harness.Fine(t, s.commit(t))
	s.Stop(t, syscall.SIGTERM)
	if len(marksIn(t, harness.DatabaseOf(s.Server))) == 0 {
		t.Fatal("the file has no removed value")
	}
	return s
}

// checkErased requires that a defragmentation that has reported success has erased the removed values.
func (s sweptServer) checkErased(in *injection) {
	in.Helper()
	if found := marksIn(in.T, harness.DatabaseOf(s.Server)); len(found) > 0 {
		in.Errorf("the defragmentation has succeeded, but the file has removed values: %v", found)
	}
}

// sweepDefragment also requires that a lack of space fails only the call.
func sweepDefragment(t *testing.T, root string) func(*injection) {
	prepared := compactedServer(t, root)
	return func(in *injection) {
		s := prepared.forRun()
		s.launch(in)
		defragment := func(ctx context.Context, client *clientv3.Client) error {
			_, err := client.Defragment(ctx, s.OwnEndpoint())
			return err
		}
		// A hash commits the entries of the start, so that the following commits are the defragmentation's own.
		_ = s.request(in, s.Server, func(ctx context.Context, client *clientv3.Client) error {
			_, err := pb.NewMaintenanceClient(client.ActiveConnection()).Hash(ctx, &pb.HashRequest{})
			return err
		})
		in.begin()
		hasFailedBefore := in.hasFailed()
		err := s.request(in, s.Server, defragment)
		if err != nil && !hasFailedBefore && in.fault.errno == syscall.ENOSPC {
			harness.Fine(in, s.write(in, 1))
			err = s.request(in, s.Server, defragment)
			harness.Fine(in, err)
		}
		if err == nil {
			s.checkErased(in)
		}
		in.awaitCall(`^fdatasync .*/db`)
		s.finish(in)
	}
}

// sweepOfflineDefragment requires that a failed `etchutl defrag` can be repeated.
func sweepOfflineDefragment(t *testing.T, root string) func(*injection) {
	prepared := compactedServer(t, root)
	line := "utl defrag --data-dir=" + prepared.Dir
	return func(in *injection) {
		s := prepared.forRun()
		defrag := harness.FileCommand(in, s.Server, line)
		defrag.Env = in.env
		if output, err := defrag.CombinedOutput(); err != nil {
			in.checkFailure(defrag.ProcessState, string(output))
			harness.RunWithInput(in, s.Server, line, "", 0, "")
		} else if in.hasFailed() && storingCall.MatchString(in.fault.pattern) {
			in.Errorf("the defragmentation has succeeded although a write has failed:\n%s", output)
		}
		s.checkErased(in)
		s.checkPlainStart(in)
	}
}

func sweepStop(t *testing.T, root string) func(*injection) {
	prepared := filledServer(t, root, syscall.SIGTERM)
	return func(in *injection) {
		s := prepared.forRun()
		s.launch(in)
		_ = s.write(in, 1)
		in.begin()
		s.Stop(in, syscall.SIGTERM)
		s.checkEnd(in, syscall.SIGTERM)
		s.checkPlainStart(in)
	}
}

// sweepRestore requires that a failed restore can be repeated without other steps.
func sweepRestore(hasWalDir bool) sweepScenario {
	return func(t *testing.T, root string) func(*injection) {
		prepared := newSweptServer(t, root, hasWalDir)
		prepared.Start(t)
		prepared.fill(t)
		harness.SaveSnapshot(t, prepared.Server, root+"/saved.db")
		prepared.Stop(t, syscall.SIGKILL)
		harness.Fine(t, errors.Join(os.RemoveAll(prepared.Dir), os.RemoveAll(root+"/wal")))
		line := fmt.Sprintf("utl snapshot restore %s/saved.db --data-dir=%s %s", root, prepared.Dir, strings.Join(prepared.Args, " "))
		return func(in *injection) {
			s := prepared.forRun()
			if hasWalDir {
				in.only = " ./wal"
			}
			restore := harness.FileCommand(in, s.Server, line)
			restore.Env = in.env
			if output, err := restore.CombinedOutput(); err != nil {
				in.checkFailure(restore.ProcessState, string(output))
				harness.RunWithInput(in, s.Server, line, "", 0, "")
			} else if in.hasFailed() && storingCall.MatchString(in.fault.pattern) {
				in.Errorf("the restore has succeeded although its data may not be on the disk:\n%s", output)
			}
			s.checkPlainStart(in)
		}
	}
}

// sweepReceivedSnapshot has a learner that has missed entries which its leader no longer has.
func sweepReceivedSnapshot(t *testing.T, root string) func(*injection) {
	c := harness.NewCluster(t, []string{"etch"}, "--snapshot-count=10", "--snapshot-catchup-entries=1")
	leader := c.Members[0]
	c.Start(t)
	c.Enter(t, c.Place(t, "etch"), "etch", true)
	prepared := sweptServer{c.Members[1], leader, map[string]string{}}
	prepared.fill(t)
	prepared.checkKeys(t)
	prepared.Stop(t, syscall.SIGTERM)
	missed := sweptServer{leader, leader, prepared.acknowledged}
	missed.fill(t)
	leader.Stop(t, syscall.SIGTERM)
	for i, s := range c.Members {
		dir := root + "/" + c.Name(i)
		harness.Fine(t, os.Rename(s.Dir, dir))
		s.SetFlag("data-dir", dir)
	}
	return func(in *injection) {
		s := prepared.forRun()
		leader.Start(in)
		s.launch(in)
		in.awaitCall(`^rename.*\.snap\.db$`)
		s.finish(in)
		leader.Stop(in, syscall.SIGKILL)
	}
}
