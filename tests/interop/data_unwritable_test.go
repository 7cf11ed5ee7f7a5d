package interop

// Single files of a member that cannot be read, written or deleted. Permissions do not stop root, so the tests put a
// directory in the file's place.

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// obstruct puts a directory in the place of a file below `member`, and returns the path.
func obstruct(t testing.TB, s *Server, name string) string {
	t.Helper()
	path := filepath.Join(s.Dir, "member", name)
	fine(t, os.RemoveAll(path))
	fine(t, os.MkdirAll(path, 0o700))
	return path
}

// failsWith demands that a running member exits with code 1, and has logged these texts in one line.
func failsWith(t testing.TB, s *Server, texts ...string) {
	t.Helper()
	if code := s.AwaitExit(t); code != 1 {
		t.Errorf("exit code %d\n%s", code, s.Log.Tail())
	}
	s.says(t, texts...)
}

// TestUnwritableListOfFounders: no fault of the file `uncompared` makes a first member skip the comparison of its keys.
func TestUnwritableListOfFounders(t *testing.T) {
	t.Parallel()
	const equal = "compared keys with another first member; they are equal"
	c := newCluster(t, []string{"etch", "etch"})
	s := c.members[0]
	unfinished := obstruct(t, s, "uncompared.tmp")
	endsWith(t, s, "cannot write to "+s.Dir+"/member: ")
	fine(t, os.Remove(unfinished))
	fine(t, os.WriteFile(unfinished, []byte("left by a crash"), 0o600))
	c.start(t)
	s.says(t, equal)

	s.Stop(t, syscall.SIGTERM)
	list := obstruct(t, s, "uncompared")
	s.Start(t)
	s.says(t, "cannot read which first members are still to be compared")
	s.says(t, "failed to write file", list)
	s.says(t, equal, fmt.Sprintf("%x", c.id(t, 1)))
	c.hasNoAlarm(t)
}

// TestUnwritableLeaseTimes: the stop succeeds, and the lease keeps its key.
func TestUnwritableLeaseTimes(t *testing.T) {
	t.Parallel()
	s := startServer(t, "etch")
	client := newClient(t, s)
	lease := ok[*clientv3.LeaseGrantResponse](t)(client.Grant(timeout(), 1000)).ID
	ok[*clientv3.PutResponse](t)(client.Put(timeout(), "leased", "", clientv3.WithLease(lease)))
	// Only a lease whose countdown has started is saved.
	ok[*clientv3.LeaseKeepAliveResponse](t)(client.KeepAliveOnce(timeout(), lease))
	obstruct(t, s, "lease-times.tmp")
	s.Stop(t, syscall.SIGTERM)
	s.says(t, "leases will get their whole time again", "Is a directory")
	if code := s.AwaitExit(t); code > 0 {
		t.Errorf("exit code %d\n%s", code, s.Log.Tail())
	}
	s.Start(t)
	runWithInput(t, s, fmt.Sprintf("ctl lease timetolive --keys %x", lease), "", 0, "leased")
}

// TestUnwritableDivergedMarker: a sole voter still stops at the heartbeat of another leader with its cluster ID.
func TestUnwritableDivergedMarker(t *testing.T) {
	t.Parallel()
	const msgHeartbeat, outsider = 8, 0xabc
	c := runCluster(t, []string{"etch"})
	s, header := c.members[0], ok[*clientv3.PutResponse](t)(c.client(t).Put(timeout(), "a", "1")).Header
	marker := obstruct(t, s, "diverged")
	// The member may exit before it answers.
	_ = c.postMessage(t, header, outsider, join(varint(1, msgHeartbeat), varint(4, header.RaftTerm)))
	failsWith(t, s, "has diverged from its cluster: member abc")
	s.says(t, "failed to write file", marker)
}

// TestUnwritableOutvotedMarker: the member with the wrong data still refuses its clients.
func TestUnwritableOutvotedMarker(t *testing.T) {
	t.Parallel()
	c := outvote(t, []string{"etch", "etch", "etch"})
	s := c.members[0]
	s.Stop(t, syscall.SIGTERM)
	// A directory would count as the marker, and a broken link does not.
	marker := s.Dir + "/member/outvoted"
	fine(t, os.RemoveAll(marker))
	fine(t, os.Symlink("missing/file", marker))
	s.Launch(t)
	s.says(t, "failed to store the result of a comparison")
	c.finds(t, 0, "all other voters agree", true)
}

// TestUnwritableReceivedDatabase: a member that cannot save the leader's database waits for the next transfer. A member
// that cannot install the saved database exits, and its next start completes the installation.
func TestUnwritableReceivedDatabase(t *testing.T) {
	t.Parallel()
	c := runCluster(t, []string{"etch"}, "--snapshot-count=5", "--snapshot-catchup-entries=1")
	c.enter(t, c.place(t, "etch"), "etch", true)
	leader, s, client := c.members[0], c.members[1], c.clientExcept(t, 1)
	s.Stop(t, syscall.SIGTERM)
	for range 20 {
		putAll(t, client, "a=missed")
	}
	// The compaction waits for a commit, which saves a raft snapshot. A restart drops the entries before the snapshot.
	ok[*clientv3.CompactResponse](t)(client.Compact(timeout(), 2, clientv3.WithCompactPhysical()))
	leader.Restart(t, syscall.SIGTERM)
	origin := obstruct(t, s, "copied")
	s.Launch(t)
	s.says(t, "failed to save incoming database snapshot", "Is a directory")
	c.awaitPeerStatus(t, 1, "reports the failed transfer", func(status map[string]any) bool {
		return strings.Contains(fmt.Sprint(status["checks"]), "Is a directory")
	})

	aside := s.Dir + "/aside"
	fine(t, os.Rename(databaseOf(s), aside))
	database := obstruct(t, s, "snap/db")
	fine(t, os.Remove(origin))
	failsWith(t, s, "failed to install the snapshot", "Is a directory")

	// Without a leader, the key can only come from the saved database.
	leader.Stop(t, syscall.SIGKILL)
	fine(t, os.Remove(database))
	fine(t, os.Rename(aside, database))
	c.launch(t, 1)
	s.Stop(t, syscall.SIGTERM)
	runWithInput(t, s, "utl get --skip-hash-check "+database+" a", "", 0, "missed")
}
