//! `inspect` with several copies: prints a row for each copy, and marks the newest copy of each
//! history.

use std::cmp::Ordering;
use std::io;
use std::path::{Path, PathBuf};

use etch_cli::columns::left_aligned;
use etch_cli::table::table;
use etch_cli::{Failure, Matches, print_line};
use etch_disk::backend::Snapshot;
use etch_state::copies::{CopyPosition, Unordered};
use etch_state::members::Members;
use etch_state::{auth, offline};
use serde_json::Value;

use super::{Fact, Inspected, fields, object, text};
use crate::{doctor, failed, files, print};

/// A copy whose position is known.
struct StoredCopy {
    path: PathBuf,
    position: CopyPosition,
    database: Snapshot,
}

/// Prints the table for the paths on the command line. Fails at the end if a copy cannot be used.
pub(super) fn run(matches: &Matches) -> Result<(), Failure> {
    let mut copies = Vec::new();
    let mut locks = Vec::new();
    let mut errors = Vec::new();
    for given in &matches.args {
        for path in copies_in(Path::new(given))? {
            match read(&path, matches) {
                Ok(Inspected { position, database, lock, .. }) => {
                    copies.push(StoredCopy { path, position, database });
                    locks.push(lock);
                }
                Err(failure) => errors.push(format!("{}: {}", path.display(), failure.text)),
            }
        }
    }
    let histories = group_by_history(&copies);
    let mut rows = Vec::new();
    let mut warnings = Vec::new();
    for (history, number) in histories.iter().zip(1..) {
        let (marks, warning) = rank(history);
        warnings.extend(warning);
        rows.extend(history.iter().zip(marks).map(|(copy, mark)| facts(copy, number, mark)));
    }
    if histories.len() > 1 {
        warnings.push(format!(
            "copies of different histories cannot be ordered: {}. Choose the history that you want",
            Unordered::Histories
        ));
    }
    show(matches, &rows)?;
    warnings.iter().for_each(|warning| eprintln!("Warning: {warning}"));
    if errors.is_empty() {
        return Ok(());
    }
    Err(failed(format!("these copies were not compared:\n{}", errors.join("\n"))))
}

/// Returns the copies at a path. The data directory of a replica has its running database, and may
/// have snapshot files of earlier databases.
fn copies_in(path: &Path) -> Result<Vec<PathBuf>, Failure> {
    files::must_exist(path)?;
    if !files::is_dir(path)? || files::has_member(path) {
        return Ok(vec![path.into()]);
    }
    let replica = path.join("replica");
    let mut found = Vec::new();
    if files::is_dir(&replica)? {
        let mut names = files::disk().list(&replica).map_err(failed)?;
        names.retain(|name| Path::new(name).extension().is_some_and(|ending| ending == "db"));
        names.sort();
        // A replica creates its WAL when it has downloaded the whole database.
        found.extend(files::exists(&files::wal_dir(&replica))?.then(|| replica.clone()));
        found.extend(names.iter().map(|name| replica.join(name)));
    }
    if found.is_empty() { Err(failed(doctor::no_member(path))) } else { Ok(found) }
}

fn read(path: &Path, matches: &Matches) -> Result<Inspected, Failure> {
    if !files::is_dir(path)? {
        return Inspected::of_file(path, matches);
    }
    Inspected::of_member(path, matches)
}

/// Groups the copies so that all copies of a group have matching histories.
fn group_by_history(copies: &[StoredCopy]) -> Vec<Vec<&StoredCopy>> {
    let mut groups: Vec<Vec<&StoredCopy>> = Vec::new();
    for copy in copies {
        let matches = |other: &&StoredCopy| other.position.history.matches(&copy.position.history);
        match groups.iter_mut().find(|group| group.iter().all(matches)) {
            Some(group) => group.push(copy),
            None => groups.push(vec![copy]),
        }
    }
    groups
}

/// Compares the positions of two copies. Both databases are at hand here, so their content can also
/// reveal a restore or recovery that has left no record.
fn compare(a: &StoredCopy, b: &StoredCopy) -> Result<Ordering, Unordered> {
    let order = a.position.compare(&b.position)?;
    let (first, last) = if a.position.applied < b.position.applied { (a, b) } else { (b, a) };
    let revision = first.position.revision;
    let continues = || -> io::Result<bool> {
        Ok(auth::revision_in(&last.database)? >= auth::revision_in(&first.database)?
            && offline::has_last_writes(&last.database, &first.database, revision)?
            && offline::has_last_writes(&first.database, &last.database, revision)?)
    };
    // Data that cannot be read does not confirm the order.
    if !continues().unwrap_or(false) {
        return Err(Unordered::Contradiction);
    }
    // Replaced members look like a recovery. That does not matter if the check above has found the
    // very last write of `first` in `last`.
    let has_all_writes = first.position.index == first.position.applied
        && offline::compacted_revision(&last.database).is_ok_and(|compacted| compacted < revision);
    if has_all_writes {
        return Ok(order);
    }
    match has_removed_voters(&last.database, &first.database) {
        Ok(false) => Ok(order),
        Ok(true) => Err(Unordered::RemovedVoters),
        Err(_) => Err(Unordered::Contradiction),
    }
}

/// Whether `later` has removed voters of `earlier`, and has kept at most one of them.
fn has_removed_voters(later: &Snapshot, earlier: &Snapshot) -> io::Result<bool> {
    let (later, earlier) = (Members::load(later)?, Members::load(earlier)?);
    let voters = || earlier.iter().filter(|member| !member.is_learner);
    let removed = voters().filter(|voter| later.removed().any(|id| id == voter.id)).count();
    Ok(removed > 0 && voters().count() - removed <= 1)
}

/// Returns the mark of each copy of one history, and a warning if a copy cannot be ordered.
fn rank(copies: &[&StoredCopy]) -> (Vec<&'static str>, Option<String>) {
    let orders: Vec<Vec<_>> =
        copies.iter().map(|a| copies.iter().map(|b| (b, compare(a, b))).collect()).collect();
    let mut marks = vec![""; copies.len()];
    let mut warning = None;
    let others = |at: usize| orders[at].iter().enumerate().filter(move |(i, _)| *i != at);
    let is_newest = |at: usize| {
        // A copy from before the removal of its voters leaves the order of the later copies intact.
        let mut rivals = others(at)
            .filter(|(_, (other, order))| {
                *order != Err(Unordered::RemovedVoters)
                    || other.position.applied >= copies[at].position.applied
            })
            .peekable();
        (copies.len() == 1 || rivals.peek().is_some())
            && rivals.all(|(_, (_, order))| order.is_ok_and(Ordering::is_ge))
    };
    let has_newest = (0..copies.len()).any(is_newest);
    for (at, copy) in copies.iter().enumerate() {
        if is_newest(at) {
            marks[at] = "newest";
        } else if let Some((_, (other, Err(why)))) =
            others(at).find(|(i, (_, order))| order.is_err() && (!has_newest || is_newest(*i)))
        {
            marks[at] = "cannot be ordered";
            let (a, b) = (copy.path.display(), other.path.display());
            warning.get_or_insert(format!("{a} and {b} cannot be ordered: {why}"));
        }
    }
    (marks, warning)
}

fn facts(copy: &StoredCopy, history: u32, mark: &str) -> Vec<Fact> {
    let CopyPosition { history: known, term, index, applied, revision } = &copy.position;
    vec![
        ("Copy", "path", copy.path.to_string_lossy().into()),
        ("History", "history", history.into()),
        ("Cluster ID", "clusterID", known.cluster.map(|id| format!("{id:x}")).into()),
        ("Last raise", "lastRaise", (*known.raised_to.end()).into()),
        ("Term", "lastTerm", (*term).into()),
        ("Index", "lastIndex", (*index).into()),
        ("Applied", "appliedIndex", (*applied).into()),
        ("Revision", "revision", (*revision).into()),
        ("Order", "order", mark.into()),
    ]
}

fn show(matches: &Matches, rows: &[Vec<Fact>]) -> Result<(), Failure> {
    let Some(first) = rows.first() else { return Ok(()) };
    let headings: Vec<String> = first.iter().map(|(heading, ..)| heading.to_uppercase()).collect();
    let headings: Vec<&str> = headings.iter().map(String::as_str).collect();
    let cells: Vec<Vec<String>> =
        rows.iter().map(|row| row.iter().map(|(.., value)| text(value)).collect()).collect();
    match matches.text("write-out") {
        "simple" => etch_cli::print(left_aligned(&headings, cells).as_bytes()),
        "table" => etch_cli::print(table(&headings, &cells).as_bytes()),
        "json" => print_line(&rows.iter().map(|row| object(row)).collect::<Value>().to_string()),
        "fields" => {
            print_line(&rows.iter().map(|row| fields(row)).collect::<Vec<_>>().join("\n\n"))
        }
        other => Err(print::unsupported(other)),
    }
}
