//! `verify`: reads a whole data directory or snapshot of etch or etcd, and reports what is wrong
//! and where. It changes nothing.
//!
//! Memory does not grow with the file, except for five bits per page: entries and rows are checked
//! one by one, and findings are printed at once.

use std::ops::ControlFlow;
use std::path::Path;

use anyhow::anyhow;
use etch_api::internal::decode_entry;
use etch_api::pb::raftpb::{Entry, EntryType};
use etch_api::pb::walpb;
use etch_cli::{Args, Command, Failure, Flag, Matches, print_line};
use etch_disk::backend::{Bucket, Checked, Damage, Snapshot, open_read_only};
use etch_disk::snap::{self, decode_v2};
use etch_disk::wal::{self, Entries, Torn};
use etch_gotext as go;
use etch_raft_node::directory::{self, Log, Pending, Purpose, Report, Verdict};
use etch_raft_node::restore::digest;
use etch_state::alarm::Alarms;
use etch_state::members::Members;
use etch_state::mvcc::Revision;
use etch_state::mvcc::file_scan::{FileScan, KEYS_PER_PASS, Row};
use etch_state::offline;

use crate::{exit, files, tables, torn};

/// Defines the `verify` command.
pub fn command() -> Command {
    Command::new(
        "verify <data-dir or snapshot>",
        "Reads a whole data directory or snapshot and says what is wrong with it; changes nothing",
        run,
    )
    .args(Args::Exactly(1))
    .flags(vec![
        Flag::text("wal-dir", "", "Path to the WAL directory (use <data-dir> if none given)"),
        Flag::switch(
            "skip-hash-check",
            "Accept a file without a checksum, such as the database of a stopped member",
        ),
    ])
}

/// The category of a message from `verify`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Information that does not count as a fault.
    Note,
    Damage,
    /// A key is attached to a lease that does not exist. This does not prevent a server from
    /// starting.
    LostLease,
}

/// Counts faults, and passes each to the callback `say` as soon as it is found.
pub struct Findings<'s> {
    pub count: u64,
    pub say: &'s mut dyn FnMut(Kind, &str),
}

impl Findings<'_> {
    fn add(&mut self, what: impl AsRef<str>) {
        self.add_as(Kind::Damage, what.as_ref());
    }

    fn add_as(&mut self, kind: Kind, what: &str) {
        self.count += 1;
        (self.say)(kind, what);
    }

    /// Returns the value of `outcome`, or reports its error as damage with the prefix `what`.
    pub fn take<T, E: std::fmt::Display>(
        &mut self,
        what: &str,
        outcome: Result<T, E>,
    ) -> Option<T> {
        outcome.map_err(|e| self.add(format!("{what}: {e}"))).ok()
    }
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let path = Path::new(&matches.args[0]);
    let is_snapshot = files::exists(path)? && !files::is_dir(path)?;
    let (report, (snapshot, file)) = if is_snapshot {
        (None, files::open_to_read(path, matches)?)
    } else {
        let files::Member { report, database, lock } = files::examine_member(path, matches)?;
        (Some(report), (database, lock))
    };
    let mut printed = Ok(());
    let mut say = |_, what: &str| {
        if printed.is_ok() {
            printed = print_line(what);
        }
    };
    let mut findings = Findings { count: 0, say: &mut say };
    let mut has_digest = Some(false);
    if let Some(report) = &report {
        check_files(report, &files::snap_dir(path), &mut findings);
        if let Some(note) = files::unproven_log(report, matches) {
            (findings.say)(Kind::Note, &format!("note: {note}"));
        }
    } else {
        has_digest = findings.take("checksum", digest::check(file.as_ref(), path));
        if has_digest == Some(false) && !matches.is_on("skip-hash-check") {
            findings.add(
                "checksum: there is none, so the snapshot is truncated; use --skip-hash-check for a database that \
                 was copied from a data directory",
            );
        }
    }
    let checked = check_database(&snapshot, &mut findings);
    if let Some(checked) = checked.filter(|_| has_digest != Some(true)) {
        findings.take("tree", torn::check_pages(&snapshot, &checked));
    }
    if is_snapshot && has_digest == Some(false) {
        let note = format!(
            "note: without a snapshot's hash, a torn copy cannot be excluded: {}",
            torn::ADVICE
        );
        (findings.say)(Kind::Note, &note);
    }
    let count = findings.count;
    printed?;
    if count == 0 {
        return print_line(&format!("{} is whole", path.display()));
    }
    Err(Failure::new(exit::ERROR, format!("{}: {count} finding(s)", path.display())))
}

/// Checks the database in a snapshot file whose checksum the caller has checked.
///
/// # Errors
/// Returns the first damage found. A key with a missing lease is not damage, because servers start
/// anyway.
pub fn snapshot(path: &Path) -> anyhow::Result<()> {
    let snapshot = open_read_only(files::disk().as_ref(), path)?;
    let mut damage = None;
    let mut say = |kind, what: &str| {
        if kind == Kind::Damage {
            damage.get_or_insert_with(|| anyhow!("{what}"));
        }
    };
    check_database(&snapshot, &mut Findings { count: 0, say: &mut say });
    damage.map_or(Ok(()), Err)
}

/// Prints the findings of `report`, and checks the files of its directory other than the database.
fn check_files(report: &Report, snap_dir: &Path, findings: &mut Findings<'_>) {
    for finding in &report.findings {
        match finding.kind.verdict(Purpose::Start) {
            Verdict::Allow => (findings.say)(Kind::Note, &format!("note: {finding}")),
            _ => findings.add(finding.to_string()),
        }
    }
    if let Some(Torn { path, offset, what, .. }) = check_log(report, findings) {
        let note = format!(
            "note: {} ends in a torn record at byte {offset} ({what}), which the next start cuts off",
            path.display()
        );
        (findings.say)(Kind::Note, &note);
    }
    let start = intact_log(report).map(|log| &log.start).filter(|start| start.index() > 0);
    check_snapshots(snap_dir, start, findings);
}

/// Returns the log, if it continues the database without a fault.
fn intact_log(report: &Report) -> Option<&Log> {
    let is_recorded = report.pending != Some(Pending::Recovery);
    report
        .own_log()
        .filter(|log| is_recorded && log.fault.is_none() && !report.has(directory::Kind::Gap))
}

/// Checks WAL entries as they are replayed.
struct EntryChecker<'f, 's> {
    findings: &'f mut Findings<'s>,
    /// The `(first index, term)` of each term, starting with the term of the last committed entry.
    terms: Vec<(u64, u64)>,
    commit: u64,
    /// The index of the snapshot that the entries follow.
    start: u64,
    last: u64,
}

impl Entries for EntryChecker<'_, '_> {
    fn truncate(&mut self, count: u64) {
        self.last = self.start + count;
        if self.last < self.commit {
            let from = self.last + 1;
            let commit = self.commit;
            self.findings.add(format!(
                "log: entries from {from} on are replaced, but committed up to {commit}"
            ));
        }
        while self.terms.len() > 1 && self.terms.last().is_some_and(|(from, _)| *from > self.last) {
            self.terms.pop();
        }
    }

    fn push(&mut self, entry: Entry) {
        let index = entry.index();
        let term = entry.term();
        let before = self.terms.last().map_or(0, |(_, term)| *term);
        if term < before {
            self.findings.add(format!("log: the term falls from {before} at entry {index}"));
        }
        if term != before {
            self.terms.push((index, term));
        }
        self.last = index;
        let is_request = entry.r#type() == EntryType::EntryNormal;
        if is_request && let Err(e) = decode_entry(&entry.data.unwrap_or_default()) {
            self.findings.add(format!("log: entry {index} is no request: {e}"));
        }
    }

    fn committed(&mut self, index: u64) {
        self.commit = index;
        let settled = self.terms.iter().rposition(|(from, _)| *from <= index).unwrap_or(0);
        self.terms.drain(..settled);
    }
}

/// Looks for the faults of the WAL that the report does not have: damage in the segments that a start does not read,
/// entries that do not decode, and terms that decrease. Returns the incomplete last record, which is no fault.
pub fn check_log(report: &Report, findings: &mut Findings<'_>) -> Option<Torn> {
    let (disk, log) = (files::disk(), report.own_log()?);
    let reported = log.fault.as_ref().map(ToString::to_string);
    if let Err(why) = wal::valid_snapshots(disk.as_ref(), &log.dir)
        && Some(why.to_string()) != reported
    {
        findings.add(format!("log: {why}"));
    }
    let at = &intact_log(report)?.start;
    let (start, terms) = (at.index(), vec![(at.index(), at.term())]);
    let mut checker =
        EntryChecker { findings: &mut *findings, terms, commit: 0, start, last: start };
    let found = wal::replay(disk.as_ref(), &log.dir, at, &mut checker);
    let torn = findings.take("log", found)?.torn;
    let Log { commit, last, .. } = log;
    if commit > last {
        findings.add(format!("log: entries up to {commit} are committed, but it ends at {last}"));
    }
    torn
}

/// Checks the checksum and content of every snapshot file, and that the WAL's snapshot `start` has a file.
pub fn check_snapshots(dir: &Path, start: Option<&walpb::Snapshot>, findings: &mut Findings<'_>) {
    let disk = files::disk();
    let Some(names) = findings.take("snapshots", disk.list(dir)) else { return };
    let mut missing = start.map(|start| (start.index(), start.term()));
    for name in names.iter().filter(|name| name.ends_with(".snap")) {
        let Some(file) = findings.take("snapshot", snap::read(disk.as_ref(), &dir.join(name)))
        else {
            continue;
        };
        let metadata = file.metadata.clone().unwrap_or_default();
        missing.take_if(|place| *place == (metadata.index(), metadata.term()));
        if decode_v2(&file.data.unwrap_or_default()).is_none() {
            findings.add(format!("snapshot: {name}: its data is no tree of members"));
        }
    }
    if let Some((index, term)) = missing {
        findings.add(format!("snapshot: no file for the log's note at index {index}, term {term}"));
    }
}

/// Checks every page of the database, and then the rows of etcd's buckets. Returns `None` if the
/// tree is damaged.
pub fn check_database(snapshot: &Snapshot, findings: &mut Findings<'_>) -> Option<Checked> {
    let checked = check_tree(snapshot, findings)?;
    findings.take("db", torn::check_buckets(snapshot))?;
    let _ = findings.take("db: consistent_index", offline::consistent_index(snapshot));
    let _ = findings.take("db: members", Members::load(snapshot));
    let _ = findings.take("db: alarms", Alarms::load(snapshot));
    tables::faults(snapshot).for_each(|fault| findings.add(fault));
    let keys = check_keys(snapshot, findings);
    let _ = findings.take("db: keys", keys);
    Some(checked)
}

/// Checks the structure and checksums of all pages. Returns `None` if there is damage.
fn check_tree(snapshot: &Snapshot, findings: &mut Findings<'_>) -> Option<Checked> {
    let error = match snapshot.check() {
        Ok(checked @ Checked { bare_nodes: 0, .. }) => return Some(checked),
        Ok(checked @ Checked { nodes, bare_nodes, .. }) => {
            let note = format!(
                "note: {bare_nodes} of {nodes} pages have no checksums yet, so a changed value in them is not found"
            );
            (findings.say)(Kind::Note, &note);
            return Some(checked);
        }
        Err(error) => error,
    };
    let describe = |damage: &Damage| match &damage.row {
        Some(row) => format!("tree: {damage}; its key is \"{}\"", row.name.escape_ascii()),
        None => format!("tree: {damage}"),
    };
    let first = Damage::of(&error);
    findings.add(first.map_or_else(|| format!("tree: {error}"), describe));
    for bucket in Bucket::ALL {
        // List all other damaged rows of the bucket. If that fails, ignore the error, because the first damage is
        // already reported.
        let _ = snapshot.salvage(bucket, &mut |row| {
            if let Some(damage) = row.err().filter(|damage| Some(damage) != first) {
                findings.add(describe(&damage));
            }
            Ok(())
        });
    }
    None
}

/// Checks every stored key version, the compaction revisions, and that the keys' leases exist.
fn check_keys(snapshot: &Snapshot, findings: &mut Findings<'_>) -> std::io::Result<()> {
    let file_scan = FileScan::new(snapshot.clone(), KEYS_PER_PASS)?;
    file_scan.rows(Revision::default(), |row| {
        if let Some(why) = wrong(row) {
            let Revision { main, sub } = row.revision;
            let key = go::quote(row.kv.key);
            findings.add(format!("db: key {key} at revision {main}_{sub}: {why}"));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    let (scheduled, finished) = file_scan.compactions();
    if let (Some(finished), Some(scheduled)) = (finished, scheduled.or(Some(0)))
        && finished > scheduled
    {
        findings.add(format!(
            "db: compacted to {finished}, but the last compaction was asked for at {scheduled}"
        ));
    }
    file_scan.lost_leases(|row| {
        let key = go::quote(row.kv.key);
        let lease = row.kv.lease;
        let what = format!("db: key {key} is attached to lease {lease:x}, which is not there");
        findings.add_as(Kind::LostLease, &what);
        Ok(())
    })
}

/// Returns a description of the problem if a key version's revisions or version number are
/// inconsistent.
fn wrong(row: &Row<'_>) -> Option<String> {
    let kv = &row.kv;
    // There is nothing to check in a tombstone, or in the empty row that a revision bump leaves.
    if row.tombstone || row.stored_value.is_empty() {
        return None;
    }
    if kv.modified != row.revision.main {
        return Some(format!("it says that it was written at {}", kv.modified));
    }
    if !(1..=kv.modified).contains(&kv.created) || kv.version < 1 {
        return Some(format!("created at {}, version {}", kv.created, kv.version));
    }
    None
}

#[cfg(test)]
mod tests {
    use etch_api::internal::{RequestKind, encode_entry};
    use etch_state::mvcc::KeyValue;

    use super::*;

    #[test]
    fn a_log_whose_terms_fall_or_that_replaces_what_is_committed_is_found() {
        let mut findings = Findings { count: 0, say: &mut |_, _| {} };
        let terms = vec![(10, 2)];
        let start = 10;
        let last = 10;
        let mut log = EntryChecker { findings: &mut findings, terms, commit: 0, start, last };
        let data = encode_entry(1, RequestKind::Put, &[]);
        let entries = |log: &mut EntryChecker<'_, '_>, list: &[(u64, u64)]| {
            for (index, term) in list {
                log.push(Entry::normal(*term, *index, data.clone()));
            }
            log.findings.count
        };
        assert_eq!(entries(&mut log, &[(11, 2), (12, 3), (13, 5)]), 0);
        log.committed(11);
        // Uncommitted entries may be replaced by entries with a lower term.
        log.truncate(1);
        assert_eq!(entries(&mut log, &[(12, 4), (13, 4)]), 0);
        log.committed(13);
        assert_eq!(log.terms.len(), 1, "what is settled is not held");
        assert_eq!(entries(&mut log, &[(14, 3)]), 1, "the term falls");
        log.truncate(2);
        assert_eq!(log.findings.count, 2, "13 was committed");
        log.push(Entry::normal(6, 13, vec![0xff].into()));
        assert_eq!(findings.count, 3, "no request");
    }

    #[test]
    fn changes_that_contradict_their_place_are_found() {
        let stored_key = Revision::new(7, 0).encode();
        let found = |created, modified, version, stored_value: &[u8]| {
            let kv = KeyValue { key: b"k", created, modified, version, value: b"", lease: 0 };
            let revision = Revision::new(7, 0);
            let stored_key = &stored_key[..];
            wrong(&Row { revision, tombstone: false, kv, stored_key, stored_value }).is_some()
        };
        assert!(!found(5, 7, 2, b"x"));
        assert!(!found(0, 0, 0, b""), "the mark of a jump");
        assert!(found(5, 6, 2, b"x") && found(8, 7, 1, b"x") && found(0, 7, 1, b"x"));
        assert!(found(5, 7, 0, b"x"));
    }
}
