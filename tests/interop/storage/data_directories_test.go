package storage

// Each kind of data directory, against the start and against every command that reads a directory.

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/bbolt"

	"etch.test/interop/harness"
)

// directory is a stopped server whose log is in a directory of its own.
type directory struct {
	*harness.Server
	t   *testing.T
	log string
}

// serve runs a program, writes the key count times, and ends the program with sig.
func (d *directory) serve(program, value string, count int, sig syscall.Signal, flags ...string) {
	d.t.Helper()
	d.Program, d.Args = program, append(flags, "--wal-dir="+d.log, "--heartbeat-interval=20", "--election-timeout=200")
	d.Start(d.t)
	client := harness.NewClient(d.t, d.Server)
	for range count {
		harness.PutValue(d.t, client, "key", value)
	}
	client.Close()
	d.Stop(d.t, sig)
}

func (d *directory) write(program, value string, count int, flags ...string) {
	d.t.Helper()
	d.serve(program, value, count, syscall.SIGTERM, flags...)
}

// backup writes the value "saved", and returns a snapshot.
func (d *directory) backup(program string) string {
	d.t.Helper()
	d.write(program, "saved", 1)
	d.Start(d.t)
	path := filepath.Join(d.t.TempDir(), "backup.db")
	harness.SaveSnapshot(d.t, d.Server, path)
	d.Stop(d.t, syscall.SIGTERM)
	return path
}

// restore replaces the data directory, and returns the directory of the restore's log. The server keeps its own log.
func (d *directory) restore(tool, backup string, flags ...string) string {
	d.t.Helper()
	log := filepath.Join(d.t.TempDir(), "wal")
	harness.HasParts(d.t, "restore", harness.RestoreServer(d.t, d.Server, tool, backup, append(flags, "--wal-dir="+log)...), "exit status 0")
	return log
}

// reinstall removes the data directory, gives the server a new place for its log, and returns the old place.
func (d *directory) reinstall() (old string) {
	harness.Fine(d.t, os.RemoveAll(d.Dir))
	old, d.log = d.log, filepath.Join(d.t.TempDir(), "wal")
	return old
}

func (d *directory) at(path string) string { return filepath.Join(d.Dir, "member", path) }

func (d *directory) copyOf(path string) string {
	d.t.Helper()
	to := filepath.Join(d.t.TempDir(), "copy")
	copyOver(d.t, path, to)
	return to
}

// copyOver copies a file or merges a directory, as operators do.
func copyOver(t testing.TB, from, to string) {
	t.Helper()
	if out, err := exec.Command("cp", "-aT", "--sparse=always", from, to).CombinedOutput(); err != nil {
		t.Fatalf("cp: %v: %s", err, out)
	}
}

func (d *directory) alter(change func(*bbolt.Tx) error) {
	d.t.Helper()
	db := harness.OK[*bbolt.DB](d.t)(bbolt.Open(d.at("snap/db"), 0o600, nil))
	harness.Fine(d.t, db.Update(change))
	harness.Fine(d.t, db.Close())
}

// withOlderDatabase leaves a database from before the log's newest snapshot, and returns a copy of the newer database.
func (d *directory) withOlderDatabase() string {
	d.write("etch", "old", 1)
	older := d.copyOf(d.at("snap/db"))
	d.write("etch", "new", 15, "--snapshot-count=5")
	newer := d.copyOf(d.at("snap/db"))
	copyOver(d.t, older, d.at("snap/db"))
	return newer
}

// servedByOldEtcd lets etcd 3.4 write to a restore by etcdutl. That release leaves the restore's term in the database.
func (d *directory) servedByOldEtcd() {
	old := harness.OldEtcd(d.t, "3.4")
	d.log = d.restore(harness.Programs["etcdutl"], d.backup(old))
	d.write(old, "new", 1)
}

// refused stands for the value that a command gives if it must fail.
const refused = ""

type directoryKind struct {
	name    string
	prepare func(d *directory)
	// The code of the finding of `doctor`, and the words in which all commands name that finding.
	code, says string
	// The value of the key after a start, after `recover`, for `get` and `export`, and after `salvage`.
	start, recover, read, salvage string
	// Whether `salvage` says that it has left out writes.
	leavesOut bool
	// What the operator does after a refused start, and the value afterwards.
	remedy   func(d *directory)
	remedied string
}

func usable(name, value string, prepare func(d *directory)) directoryKind {
	return directoryKind{name: name, prepare: prepare, start: value, recover: value, read: value, salvage: value}
}

// badLog is a directory in which only the database, with this value, can be used.
func badLog(name, code, says, value string, prepare func(d *directory)) directoryKind {
	return directoryKind{name: name, prepare: prepare, code: code, says: says, salvage: value, leavesOut: true}
}

func oldLog(name string, prepare func(d *directory)) directoryKind {
	kind := badLog(name, "old-log", "is older than the restore", "saved", prepare)
	kind.remedy, kind.remedied = func(d *directory) { harness.Fine(d.t, os.RemoveAll(d.log)) }, "saved"
	return kind
}

func marked(name, code, says string) directoryKind {
	return directoryKind{
		name: "the mark " + name, code: code, says: says, read: "new", salvage: "new", remedied: "new",
		prepare: func(d *directory) { d.write("etch", "new", 1); harness.File(d.t, d.at(""), name, "a reason") },
		remedy:  func(d *directory) { harness.Fine(d.t, os.Remove(d.at(name))) },
	}
}

func restoredByOldTool(server string) directoryKind {
	kind := usable("a backup of "+server+" that etcdctl 3.4 has restored", "saved", func(d *directory) {
		if version, isOld := strings.CutPrefix(server, "etcd-"); isOld {
			harness.OldEtcd(d.t, version)
		}
		d.log = d.restore(harness.OldEtcdctl(d.t), d.backup(server), "--initial-cluster-token=other")
	})
	kind.code = "old-restore"
	return kind
}

func directoryKinds() []directoryKind {
	etcdutl := harness.Programs["etcdutl"]
	const noCommit = "--backend-batch-interval=1h"
	outvoted := marked("outvoted", "outvoted", "a majority of the voters had other data")
	outvoted.start, outvoted.remedy = "new", nil
	killedAtOnce := oldLog("a restore on which etcd was killed before its first commit", func(d *directory) {
		d.log = d.restore(etcdutl, d.backup("etcd"))
		restored := d.copyOf(d.at("snap/db"))
		d.write("etcd", "new", 1)
		copyOver(d.t, restored, d.at("snap/db"))
	})
	killedAtOnce.remedy, killedAtOnce.remedied = func(d *directory) { d.write("etcd", "", 0) }, "new"
	return []directoryKind{
		usable("writes of etch that are only in the log", "new", func(d *directory) {
			d.write("etch", "old", 1)
			d.serve("etch", "new", 3, syscall.SIGKILL, noCommit)
		}),
		usable("a killed etcd", "new", func(d *directory) { d.serve("etcd", "new", 12, syscall.SIGKILL, "--snapshot-count=5") }),
		usable("etch, then etcd, then a forced etcd", "new", func(d *directory) {
			d.write("etch", "old", 3)
			d.serve("etcd", "old", 3, syscall.SIGKILL)
			d.serve("etcd", "new", 1, syscall.SIGKILL, "--force-new-cluster")
		}),
		usable("a killed and forced etcd 3.5", "new", func(d *directory) {
			old := harness.OldEtcd(d.t, "3.5.19")
			d.serve(old, "old", 3, syscall.SIGKILL)
			d.serve(old, "new", 3, syscall.SIGKILL, "--force-new-cluster")
		}),
		usable("a restore on which etch was killed before its first commit", "new", func(d *directory) {
			d.log = d.restore(etcdutl, d.backup("etch"))
			d.serve("etch", "new", 1, syscall.SIGKILL, noCommit)
		}),
		usable("a restore for which etcd has begun a new log", "new", func(d *directory) {
			d.restore(etcdutl, d.backup("etcd"))
			harness.Fine(d.t, os.RemoveAll(d.log))
			d.write("etcd", "new", 1)
		}),
		usable("a directory that was copied back over a restore", "new", func(d *directory) {
			backup := d.backup("etch")
			d.write("etch", "new", 1)
			saved, log := d.copyOf(d.Dir), d.copyOf(d.log)
			d.log = d.restore(harness.AsEtcdutl(d.t), backup)
			d.write("etch", "restored", 1)
			copyOver(d.t, saved, d.Dir)
			copyOver(d.t, log, d.log)
		}),
		usable("a recovery that a crash has interrupted", "new", func(d *directory) {
			d.write("etch", "old", 1)
			d.serve("etch", "new", 1, syscall.SIGKILL, noCommit)
			other := d.copyOf(d.Dir)
			harness.HasParts(d.t, "recover", harness.Utl(harness.AsEtcdutl(d.t), ".", "recover", other, "--wal-dir="+d.copyOf(d.log)), "exit status 0")
			copyOver(d.t, other+"/member/snap/db", d.at("snap/db.recovered"))
		}),
		usable("a database that waits for its installation", "new", func(d *directory) {
			newer := d.withOlderDatabase()
			newest := slices.Max(harness.OK[[]string](d.t)(filepath.Glob(d.at("snap/*.snap"))))
			copyOver(d.t, newer, d.at("snap/"+strings.Split(filepath.Base(newest), "-")[1]+".db"))
		}),
		usable("a restore on which etcd 3.4 has served", "new", func(d *directory) {
			d.servedByOldEtcd()
			// etcd 3.4 does not count the entries of this start as applied.
			d.write("etcd-3.4", "", 0)
		}),
		{
			name: "a backup of term 1 that etcdctl 3.4 has restored", code: "old-restore",
			start: "saved", recover: "saved", read: "saved", salvage: "saved",
			prepare: func(d *directory) {
				d.servedByOldEtcd()
				d.log = d.restore(harness.OldEtcdctl(d.t), d.backup("etcd-3.4"), "--initial-cluster-token=other")
			},
		},
		restoredByOldTool("etch"),
		restoredByOldTool("etcd-3.4"),
		restoredByOldTool("etcd-3.5"),
		{
			name: "a restore with another --wal-dir", code: "missing-log", start: "saved", read: "saved", salvage: "saved",
			says: "the restore has written no log",
			prepare: func(d *directory) {
				d.restore(etcdutl, d.backup("etch"))
				harness.Fine(d.t, os.RemoveAll(d.log))
			},
		},

		oldLog("the log from before a restore by etch", func(d *directory) { d.restore(harness.AsEtcdutl(d.t), d.backup("etch")) }),
		oldLog("a log with snapshots from before a restore by etcd", func(d *directory) {
			backup := d.backup("etch")
			d.write("etch", "old", 12, "--snapshot-count=5")
			d.restore(etcdutl, backup)
		}),
		oldLog("the log of an earlier restore", func(d *directory) {
			backup := d.backup("etch")
			d.log = d.restore(etcdutl, backup)
			d.write("etch", "old", 1)
			d.restore(etcdutl, backup)
		}),
		killedAtOnce,
		badLog("the log from before a restore that has served", "other-log", "does not belong to", "new", func(d *directory) {
			backup := d.backup("etch")
			d.write("etch", "old", 20, "--snapshot-count=15")
			old := d.log
			d.log = d.restore(etcdutl, backup)
			d.write("etch", "new", 3)
			d.log = old
		}),
		badLog("the log of an earlier installation", "other-log", "has applied another request", "new", func(d *directory) {
			d.write("etch", "old", 10)
			old := d.reinstall()
			d.write("etch", "new", 1)
			d.log = old
		}),
		badLog("the log of another etcd", "other-log", "no member in common", "new", func(d *directory) {
			d.write("etcd", "old", 10, "--initial-cluster-token=other")
			old := d.reinstall()
			d.write("etcd", "new", 1)
			d.log = old
		}),
		badLog("the log of an earlier etcd with other elections", "other-log", "has term", "new", func(d *directory) {
			d.write("etcd", "old", 10)
			old := d.reinstall()
			d.write("etcd", "new", 1)
			d.write("etcd", "new", 1)
			d.log = old
		}),
		badLog("no log", "missing-log", "there is no WAL in", "new", func(d *directory) {
			d.write("etch", "new", 1)
			harness.Fine(d.t, os.RemoveAll(d.log))
		}),
		badLog("a log that was rolled back", "short-log", "has lost its end", "new", func(d *directory) {
			d.write("etch", "old", 1)
			older := d.copyOf(d.log)
			d.write("etch", "new", 1)
			d.log = older
		}),
		badLog("a damaged log", "damaged-log", "is corrupt at byte", "new", func(d *directory) {
			d.write("etch", "old", 1)
			older := d.copyOf(d.at("snap/db"))
			d.write("etch", "new", 1)
			d.write("etch", "spoilt", 1)
			copyOver(d.t, older, d.at("snap/db"))
			segment := harness.Only(d.t, d.log+"/*.wal")
			harness.Damage(d.t, segment, int64(bytes.Index(harness.OK[[]byte](d.t)(os.ReadFile(segment)), []byte("spoilt"))), []byte("S"))
		}),
		{
			name: "a database that was rolled back", code: "old-database", says: "failed to find database snapshot file",
			read: "new", salvage: "new", prepare: func(d *directory) { d.withOlderDatabase() },
		},
		{
			name: "a changed member ID in etcd's database", code: "unknown-member", says: "does not know member",
			read: "new", salvage: "new",
			prepare: func(d *directory) {
				d.write("etcd", "old", 1)
				older := d.copyOf(d.at("snap/db"))
				d.write("etcd", "new", 1)
				copyOver(d.t, older, d.at("snap/db"))
				d.alter(func(tx *bbolt.Tx) error {
					members := tx.Bucket([]byte("members"))
					id, row := members.Cursor().First()
					harness.Fine(d.t, members.Put([]byte("1234"), bytes.Clone(row)))
					return members.Delete(id)
				})
			},
		},
		marked("replace", "marked", "is marked as damaged: a reason"),
		marked("diverged", "marked", "has diverged from its cluster: a reason"),
		outvoted,
		{
			name: "an interrupted restore", code: "unfinished-restore", says: "was left by a restore",
			prepare: func(d *directory) {
				d.write("etch", "new", 1)
				harness.Fine(d.t, os.RemoveAll(d.log))
				harness.Fine(d.t, os.Mkdir(d.Dir+"/member.restoring", 0o700))
			},
		},
	}
}

// expect runs a command of etchutl, and demands its success, or its failure with the finding's words.
func (kind directoryKind) expect(t *testing.T, succeeds bool, args ...string) string {
	t.Helper()
	out := harness.Utl(harness.AsEtcdutl(t), ".", args...)
	if succeeds {
		harness.HasParts(t, args[0], out, "exit status 0")
	} else {
		harness.HasParts(t, args[0], out, kind.says, "exit status 1")
	}
	return out
}

func (d *directory) serves(value string) {
	d.t.Helper()
	d.Program, d.Args = "etch", []string{"--wal-dir=" + d.log}
	// The second start reads what the first start has written.
	for range 2 {
		d.Start(d.t)
		harness.ReadsValue(d.t, harness.NewClient(d.t, d.Server), "key", value)
		d.Stop(d.t, syscall.SIGKILL)
	}
}

func TestDataDirectories(t *testing.T) {
	t.Parallel()
	for _, kind := range directoryKinds() {
		t.Run(kind.name, func(t *testing.T) {
			t.Parallel()
			d := &directory{Server: harness.NewServer(t, "etch"), t: t, log: filepath.Join(t.TempDir(), "wal")}
			kind.prepare(d)
			log, before := "--wal-dir="+d.log, harness.Fingerprint(t, d.Dir)

			diagnosis, _ := harness.Doctor(t, d.Dir, log, "--target=etch")
			for _, finding := range diagnosis.Findings {
				if finding.Severity == "error" && kind.start != refused {
					t.Errorf("doctor says that etch does not start: %+v", finding)
				}
			}
			if severity := diagnosis.SeverityOf(kind.code); kind.code != "" && (severity == "" || kind.start == refused && severity != "error") {
				t.Errorf("doctor lacks the finding %q: %+v", kind.code, diagnosis)
			}
			kind.expect(t, kind.start != refused && kind.code != "outvoted", "verify", d.Dir, log)
			kind.expect(t, kind.recover != refused, "inspect", d.Dir, log)
			kind.expect(t, kind.read != refused, "export", d.Dir, "key", log)
			if out := kind.expect(t, kind.read != refused, "get", d.Dir, "key", log); kind.read != refused {
				harness.HasParts(t, "get", out, fmt.Sprintf("key\n%s\n", kind.read))
			}
			saved := filepath.Join(t.TempDir(), "salvaged.db")
			if out := kind.expect(t, kind.salvage != refused, "salvage", d.Dir, saved, log); kind.salvage != refused {
				if strings.Contains(out, "Left out") != kind.leavesOut || kind.leavesOut && !strings.Contains(out, kind.says) {
					t.Errorf("salvage: %s", out)
				}
				harness.HasParts(t, "the salvaged key", kind.expect(t, true, "get", saved, "key"), fmt.Sprintf("key\n%s\n", kind.salvage))
			}
			if kind.recover == refused {
				kind.expect(t, false, "recover", d.Dir, log)
				kind.expect(t, false, "recover", d.Dir, log, "--raise-revision=false")
			} else {
				other := &directory{Server: harness.NewServer(t, "etch"), t: t, log: d.copyOf(d.log)}
				other.Dir = d.copyOf(d.Dir)
				kind.expect(t, true, "recover", other.Dir, "--wal-dir="+other.log)
				other.serves(kind.recover)
			}
			if after := harness.Fingerprint(t, d.Dir); fmt.Sprint(after) != fmt.Sprint(before) {
				t.Errorf("a command has changed the directory:\n%v\n%v", before, after)
			}

			if kind.start != refused {
				d.serves(kind.start)
				return
			}
			d.Program, d.Args = "etch", []string{log}
			harness.Refuses(t, d.Server, strings.ToLower(kind.says))
			if kind.remedy != nil {
				kind.remedy(d)
				d.serves(kind.remedied)
			}
		})
	}
}

// TestNewClusterOnTheRestOfARestore: the files that a restore leaves beside the database must not refuse a new log.
func TestNewClusterOnTheRestOfARestore(t *testing.T) {
	t.Parallel()
	d := &directory{Server: harness.NewServer(t, "etch"), t: t, log: filepath.Join(t.TempDir(), "wal")}
	d.restore(harness.AsEtcdutl(t), d.backup("etch"))
	harness.Fine(t, os.Remove(d.at("snap/db")))
	harness.Fine(t, os.RemoveAll(d.log))
	d.write("etch", "new", 1)
	d.serves("new")
}
