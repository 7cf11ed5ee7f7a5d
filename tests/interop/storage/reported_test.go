package storage

// Problems with quotas, restores and the archive that users have reported.

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"etch.test/interop/harness"
)

// The usual way out of a NOSPACE alarm is to compact, defragment and disarm. With any quota, the next small put must succeed.
func TestWritesAfterRecoveryFromNoSpace(t *testing.T) {
	t.Parallel()
	for _, quota := range []int{53248, 61440, 73728, 98304, 131072, 262144} {
		t.Run(fmt.Sprint(quota), func(t *testing.T) {
			s, client := harness.Etch(t, fmt.Sprint("--quota-backend-bytes=", quota))
			var err error
			for i := 0; i < 200 && err == nil; i++ {
				_, err = client.Put(harness.Timeout(), "big", strings.Repeat("0", 4096))
			}
			if !errors.Is(err, rpctypes.ErrNoSpace) {
				t.Fatalf("the last put: %v", err)
			}
			operator := harness.NewOperator(t, s.Endpoint())
			operator.Soon("alarm list", "NOSPACE")
			revision := harness.OK[*clientv3.GetResponse](t)(client.Get(harness.Timeout(), "x")).Header.Revision
			for _, line := range []string{fmt.Sprint("compaction --physical ", revision), "defrag", "alarm disarm", "put small x"} {
				operator.Once(line, harness.Succeeds)
			}
		})
	}
}

// The root of an ext4 volume holds lost+found. A restore into it must work, although etcd 3.7.1 refuses it
// (clastix/kamaji-etcd 141, etcd-io/etcd 11618).
func TestRestoreBesideLostAndFound(t *testing.T) {
	t.Parallel()
	volume := t.TempDir()
	harness.Fine(t, os.Mkdir(filepath.Join(volume, "lost+found"), 0o700))
	harness.RestoreTo(t, harness.BackupWith(t, "etch", "value"), volume)
	harness.Only(t, filepath.Join(volume, "member/snap/db"))
}

// An `archive restore` that fails in its last steps must leave no output, which would block the next attempt.
func TestArchiveRestoreThatFailsLeavesNoOutput(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	harness.OnHost(t, "tar", "-xJf", "../compat/archive-f3fb951c.tar.xz", "-C", dir, "--no-same-owner")
	a := harness.Archive{URL: "file://" + dir + "/archive", Env: []string{"ETCD_ARCHIVE_UNENCRYPTED=true"}}
	restore := []string{"restore", "latest", "--output", filepath.Join(dir, "restored.db")}
	full := harness.OK[*os.File](t)(os.OpenFile("/dev/full", os.O_WRONLY, 0))
	defer full.Close()
	var messages strings.Builder
	first := a.Command(t, restore...)
	first.Stdout, first.Stderr = full, &messages
	if err := first.Run(); err == nil || !strings.Contains(messages.String(), "write /dev/stdout") {
		t.Fatalf("a restore that cannot write its report: %v\n%s", err, &messages)
	}
	harness.OK[string](t)(a.Try(t, restore...))
}

// A single member does not know the lease of a damaged key, so the key outlives the lease. A replay of the archive deletes
// the key, and has other revisions from there on. A restore must not pass that off as the member's state.
func TestArchiveAfterDamageToALeasedKey(t *testing.T) {
	t.Parallel()
	a := harness.ArchiveInDirectory(t)
	s := a.StartServer(t, "--archive-verify-interval=0")
	s.Says(t, "archived a base")
	client := harness.NewClient(t, s)
	lease := clientv3.LeaseID(harness.NewLease(t, client, 999))
	harness.OK[*clientv3.PutResponse](t)(client.Put(harness.Timeout(), "account", "balance=1", clientv3.WithLease(lease)))
	s.Stop(t, syscall.SIGTERM)
	database := harness.OK[[]byte](t)(os.ReadFile(harness.DatabaseOf(s)))
	harness.Fine(t, os.WriteFile(harness.DatabaseOf(s), bytes.ReplaceAll(database, []byte("balance=1"), []byte("balance=9")), 0o600))
	s.Start(t)
	client = harness.NewClient(t, s)
	harness.OK[*clientv3.LeaseRevokeResponse](t)(client.Revoke(harness.Timeout(), lease))

	restorePrints := func(text string, succeeds bool) error {
		out, err := a.Try(t, "restore", "latest", "--output", filepath.Join(t.TempDir(), "restored.db"))
		if (err == nil) != succeeds || !strings.Contains(out, text) {
			return fmt.Errorf("the restore says: %s", out)
		}
		return nil
	}
	harness.Until(t, "a restore is refused", func() error {
		harness.PutAll(t, client, "other=value")
		return restorePrints("the replay differs", false)
	})

	// The member takes a base again once the damaged row is gone.
	revision := harness.PutAll(t, client, "account=new")
	harness.OK[*clientv3.CompactResponse](t)(client.Compact(harness.Timeout(), revision, clientv3.WithCompactPhysical()))
	harness.Until(t, "the new base is restored", func() error { return restorePrints(fmt.Sprintf("has revision %d ", revision), true) })
}
