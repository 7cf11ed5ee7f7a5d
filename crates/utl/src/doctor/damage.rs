//! Reports the findings about the directory, and summarizes the checks of `verify`.

use std::io;
use std::path::{Path, PathBuf};

use etch_disk::backend::{Checked, Snapshot};
use etch_disk::fs::{Open, RealDisk};
use etch_disk::wal;
use etch_raft_node::directory::{self, Kind as Found, Purpose, Report, Verdict};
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
pub fn check(
    input: &Input,
    report: Option<&Report>,
    database: &Snapshot,
    targets: &[Target],
    out: &mut Vec<Finding>,
) -> Option<Checked> {
    let mut log = None;
    let mut log_faults = 0;
    let mut files = None;
    if let (Input::Member { snap, .. }, Some(report)) = (input, report) {
        log = faults(|found| {
            verify::check_log(report, found);
            log_faults = found.count;
        })
        .0;
        // A missing snapshot file is reported separately, by `missing`.
        files = faults(|found| verify::check_snapshots(snap, None, found)).0;
    }
    let mut checked = None;
    let (data, leases) = faults(|found| {
        checked = verify::check_database(database, found);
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
        out.push(match report.and_then(first_needed_after_damage).filter(|_| is_only_fault) {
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
        check_digest(path, targets, out);
    }
    checked
}

/// Returns the oldest segment that a start needs, if the start's segments are intact and an older segment is not.
fn first_needed_after_damage(report: &Report) -> Option<PathBuf> {
    let log = report.own_log().filter(|_| report.allows(Purpose::Start).is_ok())?;
    wal::valid_snapshots(&RealDisk::new(), &log.dir).err()?;
    let segments = wal::segments(&RealDisk::new(), &log.dir).ok()?;
    Some(segments.into_iter().skip(1).rfind(|segment| segment.index <= log.start.index())?.path)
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
fn check_digest(path: &Path, targets: &[Target], out: &mut Vec<Finding>) {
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

/// Returns the finding for an unreadable database. A missing database is harmless if the report allows a start, because
/// the server then rebuilds it from the first entry of the log.
pub fn no_data(report: Option<&Report>, why: &io::Error, targets: &[Target]) -> Finding {
    let Some(report) = report.filter(|report| report.database.snapshot.is_none()) else {
        let finding = Finding::new("damaged-database", why.to_string(), REPLACE);
        return finding.on(targets, |_| Some((Severity::Error, "does not start")));
    };
    let what = format!("{} is missing", report.database.path.display());
    let (severity, effect, action) = if report.has(Found::Gap) || report.has(Found::OldDatabase) {
        (Severity::Error, "does not start: failed to find database snapshot file", REPLACE)
    } else if report.log.as_ref().is_none_or(|log| log.fault.is_some()) {
        (Severity::Error, "cannot rebuild the database: the log is unreadable", REPLACE)
    } else {
        (Severity::Note, "rebuilds the database from the log", "nothing")
    };
    Finding::new("missing-database", what, action).on(targets, |_| Some((severity, effect)))
}

/// Converts a finding about the directory. The effect on etch is the start's own verdict.
pub fn of_directory(found: &directory::Finding, targets: &[Target]) -> Finding {
    use Severity::{Error, Note, Warning};

    const REFUSES: &str = "does not start";
    let (code, severity, on_etcd) = match found.kind {
        Found::UnfinishedRestore => {
            ("unfinished-restore", Error, "starts without the restored data")
        }
        Found::OtherHistory => ("other-log", Error, "does not start, or mixes two histories"),
        Found::OlderThanRestore => ("old-log", Error, "does not start, or undoes the restore"),
        Found::RestoredWithoutLog => ("missing-log", Warning, "begins a new log from its flags"),
        Found::RestoredByOldTool => {
            ("old-restore", Warning, "does not serve from 3.6 on, if the member IDs have changed")
        }
        Found::MissingLog => (
            "missing-log",
            Error,
            "begins a new log, and loses all writes until the new log is as long as the old log",
        ),
        Found::UnreadableLog | Found::DamagedLog => {
            ("damaged-log", Error, "does not start, or loses the log entries after the damage")
        }
        Found::LogEndsEarly => ("short-log", Error, "does not start, or loses writes"),
        Found::OldDatabase | Found::Gap => ("old-database", Error, REFUSES),
        Found::UnknownMember => ("unknown-member", Error, "does not start, or does not serve"),
        Found::Marked => ("marked", Error, "ignores the mark, and serves the data"),
        Found::Outvoted => ("outvoted", Error, "ignores the mark, and serves the data"),
        Found::Removed => ("removed", Error, REFUSES),
    };
    let finding = Finding::new(code, &found.what, &found.advice).on(targets, |target| {
        Some(match (target, found.kind.verdict(Purpose::Start)) {
            (Target::Etcd(_), _) => (severity, on_etcd),
            (Target::Etch, Verdict::Allow) => (Note, "corrects it"),
            (Target::Etch, Verdict::Warn) => (Warning, "serves only while a majority has its keys"),
            (Target::Etch, _) => (Error, REFUSES),
        })
    });
    if found.kind == Found::RestoredByOldTool { finding.repairable() } else { finding }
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
