//! Reports damaged or missing files, by summarizing the checks of `verify`.

use std::io;
use std::path::Path;

use etch_disk::backend::{Checked, Snapshot};
use etch_disk::fs::{Open, RealDisk};
use etch_disk::wal;
use etch_raft_node::RecoverError;
use etch_raft_node::restore::digest;

use super::facts::{Input, Log};
use super::finding::{Finding, Severity, Target};
use crate::verify::{self, Findings, Kind};
use crate::{files, torn};

/// The maximum number of faults shown per file. A file can have a fault in every page.
const SHOWN: usize = 3;
/// The advice shown when a member's data is lost.
const REPLACE: &str = "replace the member, if the cluster has other members. Otherwise, restore a backup. `etchutl \
    verify DIR` lists every fault";

/// The advice shown when a part of a member's data can still be read.
const SALVAGE: &str = "replace the member, if the cluster has other members. Otherwise, save the intact keys with \
    `etchutl salvage DIR FILE` and restore that file, or restore a backup. `etchutl verify DIR` lists every fault";

/// The first few messages and the total count for one kind of fault.
#[derive(Default)]
struct Faults {
    shown: Vec<String>,
    count: usize,
}

impl Faults {
    fn add(&mut self, what: &str) {
        self.count += 1;
        if self.count <= SHOWN {
            self.shown.push(what.to_owned());
        }
    }

    fn text(mut self) -> Option<String> {
        if self.count > SHOWN {
            self.shown.push(format!("and {} more", self.count - SHOWN));
        }
        (self.count > 0).then(|| self.shown.join("\n"))
    }
}

/// Runs the check `read`. Returns a summary of the damage, and a summary of the keys whose lease is
/// missing.
fn faults(read: impl FnOnce(&mut Findings<'_>)) -> (Option<String>, Option<String>) {
    let mut damage = Faults::default();
    let mut leases = Faults::default();
    let mut say = |kind, what: &str| match kind {
        Kind::Note => {}
        Kind::Damage => damage.add(what),
        Kind::LostLease => leases.add(what),
    };
    read(&mut Findings { count: 0, say: &mut say });
    (damage.text(), leases.text())
}

/// Verifies all files, and adds findings for the damaged ones to `out`. Returns the counts of
/// the database's pages, unless they are damaged.
pub fn look(
    input: &Input,
    database: &Snapshot,
    targets: &[Target],
    out: &mut Vec<Finding>,
) -> Option<Checked> {
    let mut read = None;
    let mut log = None;
    let mut log_faults = 0;
    let mut files = None;
    if let Input::Member { snap, wal } = input {
        if let Some(place) =
            etch_raft_node::Recovery::new(wal, snap).misplaced_log(&RealDisk::new())
        {
            out.push(misplaced_log(&place, wal, targets));
        } else if is_empty(wal) {
            out.push(no_log(wal, targets));
        } else if let Err(why) = crate::files::check_log_fits(snap, wal, database) {
            out.push(old_log(&why, targets));
        } else {
            log = faults(|found| {
                read = verify::check_log(wal, snap, found);
                log_faults = found.count;
            })
            .0;
        }
        // A missing snapshot file is reported separately, by `missing`.
        files = faults(|found| verify::check_snapshots(snap, None, found)).0;
    }
    let mut checked = None;
    let (data, leases) = faults(|found| {
        checked = verify::check_database(database, read.as_ref(), found);
        if let Some(checked) = &checked {
            found.take("tree", torn::check_pages(database, checked));
        }
    });
    let action = if matches!(input, Input::Member { .. }) { SALVAGE } else { REPLACE };
    let error = |code, what: String, effect: &str| {
        Finding::new(code, what, action).on(targets, |_| Some((Severity::Error, effect)))
    };
    if let Some(what) = log {
        // Beside any other damage, the old files may have the last copy of some data.
        let is_only_fault = log_faults == 1 && data.is_none();
        out.push(match read.and_then(|log| log.intact_from).filter(|_| is_only_fault) {
            Some(first) => damaged_old_log(what, &first, targets),
            None => error(
                "damaged-log",
                what,
                "does not start, or loses the log entries after the damage",
            ),
        });
    }
    if let Some(what) = data {
        let effect = "does not start, or fails where it reads the damage; etcd may also serve the damaged data";
        out.push(error("damaged-database", what, effect));
    }
    if let Some(what) = leases {
        let action = "delete the keys, or write them again, either with a lease or, to keep them, without a lease";
        let finding = Finding::new("lost-lease", what, action);
        out.push(
            finding.on(targets, |_| Some((Severity::Warning, "never lets these keys expire"))),
        );
    }
    if let Some(what) = files {
        let action = "--repair writes a new snapshot file. `etchutl verify DIR` lists every fault";
        let finding = Finding::new("damaged-snapshot-file", what, action).repairable();
        out.push(finding.on(targets, |target| match target {
            Target::Etcd(..=6) => {
                Some((Severity::Warning, "uses an older snapshot file, if there is one"))
            }
            _ => Some((Severity::Note, "does not read the file")),
        }));
    }
    if let Input::Snapshot(path) = input {
        look_at_digest(path, targets, out);
    }
    checked
}

/// Returns the finding for damage before `first`, the oldest WAL segment that a start needs.
fn damaged_old_log(what: String, first: &Path, targets: &[Target]) -> Finding {
    let action = format!(
        "move the .wal files whose names sort before {} to another directory, and run `doctor` again. This loses no \
         data, because those files are older than the newest raft snapshot",
        first.display()
    );
    Finding::new("damaged-log", what, action).on(targets, |target| match target {
        Target::Etcd(_) => Some((Severity::Error, "does not start")),
        Target::Etch => {
            Some((Severity::Warning, "starts, because it does not read the damaged file"))
        }
    })
}

/// Checks the SHA-256 at the end of a snapshot file, which a restore would verify.
fn look_at_digest(path: &Path, targets: &[Target], out: &mut Vec<Finding>) {
    let verify = || -> anyhow::Result<bool> {
        let file = files::disk().open(path, Open::Read)?;
        let (_, has_digest) = digest::split(file.len()?);
        if has_digest {
            digest::read(file.as_ref(), path, true, |_, _| Ok(()))?;
        }
        Ok(has_digest)
    };
    let has_digest = verify();
    if matches!(has_digest, Ok(false)) {
        let what = "the file has no digest: it was not written by `snapshot save`, or is truncated";
        let action = "if the file is a database that was copied from a stopped member, restore it with `snapshot \
         restore --skip-hash-check`";
        let finding = Finding::new("no-digest", what, action);
        out.push(finding.on(targets, |_| Some((Severity::Warning, "refuses to restore the file"))));
    } else if let Err(why) = has_digest {
        let finding = Finding::new("wrong-digest", why.to_string(), "take another snapshot");
        out.push(finding.on(targets, |_| Some((Severity::Error, "refuses to restore the file"))));
    }
}

/// Returns the finding for an unreadable database. A missing database is harmless if the WAL has no
/// snapshot, because the server then rebuilds it from the first entry.
pub fn no_data(input: &Input, why: &io::Error, targets: &[Target]) -> Finding {
    let (io::ErrorKind::NotFound, Input::Member { snap, wal }) = (why.kind(), input) else {
        let finding = Finding::new("damaged-database", why.to_string(), REPLACE);
        return finding.on(targets, |_| Some((Severity::Error, "does not start")));
    };
    let what = format!("{} is missing", snap.join("db").display());
    let newest = wal::newest_snapshot(&RealDisk::new(), wal);
    let (severity, effect, action) = match newest.map(|note| note.map_or(0, |note| note.index())) {
        Ok(0) => (Severity::Note, "rebuilds the database from the log", "nothing"),
        Ok(_) => {
            (Severity::Error, "does not start: failed to find database snapshot file", REPLACE)
        }
        Err(_) => (Severity::Error, "cannot rebuild the database: the log is unreadable", REPLACE),
    };
    Finding::new("missing-database", what, action).on(targets, |_| Some((severity, effect)))
}

fn is_empty(wal: &Path) -> bool {
    matches!(wal::exists(&RealDisk::new(), wal), Ok(false))
}

/// Returns the finding for a restore that has written its log to `place` instead of `wal`.
fn misplaced_log(place: &Path, wal: &Path, targets: &[Target]) -> Finding {
    let (place, wal) = (place.display(), wal.display());
    let what = format!("the data was restored without --wal-dir, so its log is in {place}");
    let action = format!("move the files in {wal} away, and move the files of {place} there");
    Finding::new("missing-log", what, action).on(targets, |target| match target {
        Target::Etch => Some((Severity::Error, "does not start")),
        Target::Etcd(_) => Some((Severity::Error, "does not start, or undoes the restore")),
    })
}

/// Returns the finding for a log from before a restore. `why` also says what to do.
fn old_log(why: &RecoverError, targets: &[Target]) -> Finding {
    let what = "the log may be older than the restored database";
    Finding::new("old-log", what, why.to_string()).on(targets, |target| match target {
        Target::Etch => Some((Severity::Error, "does not start")),
        Target::Etcd(_) => Some((Severity::Error, "undoes the restore")),
    })
}

/// Returns the finding for a WAL directory that is missing or empty.
fn no_log(wal: &Path, targets: &[Target]) -> Finding {
    let what = format!("no log in {}", wal.display());
    let action = "give the directory of the log with --wal-dir. If the log is lost, create a new member from the \
     database with `snapshot restore --skip-hash-check`";
    Finding::new("missing-log", what, action).on(targets, |target| match target {
        Target::Etch => Some((Severity::Error, "does not start: there is no WAL")),
        Target::Etcd(_) => Some((
            Severity::Error,
            "begins a new log, and loses all writes until the new log is as long as the old log",
        )),
    })
}

/// Reports a WAL whose first entries have been purged and that has no snapshot file to start from.
pub fn missing(wal: &Path, log: &Log, targets: &[Target], out: &mut Vec<Finding>) {
    let segments = wal::segments(&RealDisk::new(), wal);
    let is_whole = segments.is_ok_and(|s| s.first().is_some_and(|first| first.index == 0));
    if log.start.lacks_file && !is_whole {
        let index = log.start.note.index();
        let what = format!("no snapshot file for the log, which begins after entry {index}");
        let finding = Finding::new("missing-snapshot-file", what, "repair it").repairable();
        out.push(finding.on(targets, |target| match target {
            Target::Etcd(..=6) => Some((Severity::Error, "does not start: wal: file not found")),
            _ => None,
        }));
    }
}
