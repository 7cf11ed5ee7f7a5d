package storage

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

	"etch.test/interop/harness"
)

// obstruct puts a directory in the place of a file below `member`, and returns the path.
func obstruct(t testing.TB, s *harness.Server, name string) string {
	t.Helper()
	path := filepath.Join(s.Dir, "member", name)
	harness.Fine(t, os.RemoveAll(path))
	harness.Fine(t, os.MkdirAll(path, 0o700))
	return path
}

// failsWith demands that a running member exits with code 1, and has logged these texts in one line.
func failsWith(t testing.TB, s *harness.Server, texts ...string) {
	t.Helper()
	if code := s.AwaitExit(t); code != 1 {
		t.Errorf("exit code %d\n%s", code, s.Log.Tail())
	}
	s.Says(t, texts...)
}

// TestUnwritableListOfFounders: no fault of the file `uncompared` makes a first member skip the comparison of its keys.
func TestUnwritableListOfFounders(t *testing.T) {
	t.Parallel()
	const equal = "compared keys with another first member; they are equal"
	c := harness.NewCluster(t, []string{"etch", "etch"})
	s := c.Members[0]
	unfinished := obstruct(t, s, "uncompared.tmp")
	harness.EndsWith(t, s, "cannot write to "+s.Dir+"/member: ")
	harness.Fine(t, os.Remove(unfinished))
	harness.Fine(t, os.WriteFile(unfinished, []byte("left by a crash"), 0o600))
	c.Start(t)
	s.Says(t, equal)

	s.Stop(t, syscall.SIGTERM)
	list := obstruct(t, s, "uncompared")
	s.Start(t)
	s.Says(t, "cannot read which first members are still to be compared")
	s.Says(t, "failed to write file", list)
	s.Says(t, equal, fmt.Sprintf("%x", c.ID(t, 1)))
	c.HasNoAlarm(t)
}

// TestUnwritableLeaseTimes: the stop succeeds, and the lease keeps its key.
func TestUnwritableLeaseTimes(t *testing.T) {
	t.Parallel()
	s := harness.StartServer(t, "etch")
	client := harness.NewClient(t, s)
	lease := harness.OK[*clientv3.LeaseGrantResponse](t)(client.Grant(harness.Timeout(), 1000)).ID
	harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "leased", "", clientv3.WithLease(lease)))
	// Only a lease whose countdown has started is saved.
	harness.OK[*clientv3.LeaseKeepAliveResponse](t)(client.KeepAliveOnce(harness.Timeout(), lease))
	obstruct(t, s, "lease-times.tmp")
	s.Stop(t, syscall.SIGTERM)
	s.Says(t, "leases will get their whole time again", "Is a directory")
	if code := s.AwaitExit(t); code > 0 {
		t.Errorf("exit code %d\n%s", code, s.Log.Tail())
	}
	s.Start(t)
	harness.RunWithInput(t, s, fmt.Sprintf("ctl lease timetolive --keys %x", lease), "", 0, "leased")
}

// TestUnwritableDivergedMarker: a sole voter still stops at the heartbeat of another leader with its cluster ID.
func TestUnwritableDivergedMarker(t *testing.T) {
	t.Parallel()
	const msgHeartbeat, outsider = 8, 0xabc
	c := harness.RunCluster(t, []string{"etch"})
	s, header := c.Members[0], harness.OK[*clientv3.PutResponse](t)(c.Client(t).Put(harness.Timeout(), "a", "1")).Header
	obstruct(t, s, "diverged.tmp")
	// The member may exit before it answers.
	_ = c.PostMessage(t, header, outsider, harness.Join(harness.Varint(1, msgHeartbeat), harness.Varint(4, header.RaftTerm)))
	failsWith(t, s, "has diverged from its cluster: member abc")
	s.Says(t, "failed to write file", s.Dir+"/member/diverged")
}

// TestUnwritableOutvotedMarker: the member with the wrong data still refuses its clients.
func TestUnwritableOutvotedMarker(t *testing.T) {
	t.Parallel()
	c := harness.Outvote(t, []string{"etch", "etch", "etch"})
	s := c.Members[0]
	s.Stop(t, syscall.SIGTERM)
	harness.Fine(t, os.RemoveAll(s.Dir+"/member/outvoted"))
	obstruct(t, s, "outvoted.tmp")
	s.Launch(t)
	s.Says(t, "failed to store the result of a comparison")
	c.Finds(t, 0, "all other voters agree", true)
}

// TestUnwritableReceivedDatabase: a member that cannot save the leader's database waits for the next transfer. A member
// that cannot install the saved database exits, and its next start completes the installation.
func TestUnwritableReceivedDatabase(t *testing.T) {
	t.Parallel()
	c := harness.RunCluster(t, []string{"etch"}, "--snapshot-count=5", "--snapshot-catchup-entries=1")
	c.Enter(t, c.Place(t, "etch"), "etch", true)
	leader, s, client := c.Members[0], c.Members[1], c.ClientExcept(t, 1)
	s.Stop(t, syscall.SIGTERM)
	for range 20 {
		harness.PutAll(t, client, "a=missed")
	}
	// The compaction waits for a commit, which saves a raft snapshot. A restart drops the entries before the snapshot.
	harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), 2, clientv3.WithCompactPhysical()))
	leader.Restart(t, syscall.SIGTERM)
	origin := obstruct(t, s, "copied")
	s.Launch(t)
	s.Says(t, "failed to save incoming database snapshot", "Is a directory")
	c.AwaitPeerStatus(t, 1, "reports the failed transfer", func(status map[string]any) bool {
		return strings.Contains(fmt.Sprint(status["checks"]), "Is a directory")
	})

	aside := s.Dir + "/aside"
	harness.Fine(t, os.Rename(harness.DatabaseOf(s), aside))
	database := obstruct(t, s, "snap/db")
	harness.Fine(t, os.Remove(origin))
	failsWith(t, s, "failed to install the snapshot", "Is a directory")

	// Without a leader, the key can only come from the saved database.
	leader.Stop(t, syscall.SIGKILL)
	harness.Fine(t, os.Remove(database))
	harness.Fine(t, os.Rename(aside, database))
	c.Launch(t, 1)
	s.Stop(t, syscall.SIGTERM)
	harness.RunWithInput(t, s, "utl get --skip-hash-check "+database+" a", "", 0, "missed")
}
