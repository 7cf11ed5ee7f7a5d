//! Decides what becomes of a database whose node has ended, in this process or in an earlier one.
//!
//! After a disaster, that database may be the last copy of the newest writes. So it is deleted only
//! after a source has shown the same history, and is otherwise kept as a snapshot file. All
//! functions perform blocking I/O.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use anyhow::{anyhow, ensure};
use etch_config::Config;
use etch_disk::backend::{Bucket, Snapshot, open_read_only};
use etch_disk::fs::{Disk, RealDisk};
use etch_member::start;
use etch_os::logging::Logger;
use etch_os::{log_info, log_warn};
use etch_raft_node::MemoryShares;
use etch_raft_node::replica::Position;
use etch_state::{auth, offline};

use super::directory::Directory;

/// How many starts try to apply a log. An attempt may itself end the process, for example for lack
/// of memory.
const LOG_ATTEMPTS_MAX: u64 = 3;

/// What a source has shown of its history.
#[derive(Clone, Copy)]
pub(super) enum Evidence {
    /// The source's database, which has been downloaded.
    Database,
    /// Only the source's position, because the disk has no room for both databases.
    Position(Option<Position>),
}

/// How the history of a source relates to the previous database.
#[derive(PartialEq)]
enum History {
    Continued,
    /// No difference was found, but the source has compacted the newest write of the previous database.
    Uncompared,
    Different,
}

/// Makes the database of the stopped node the previous database, with the writes of the node's log.
/// Then deletes the node's other files. `config` is the node's configuration.
pub(super) fn set_aside(directory: &Directory, config: &Config, log: &Logger) -> io::Result<()> {
    if directory.has_complete_database()? {
        if let Err(error) = apply_log(directory, config) {
            log_warn!(
                log,
                "cannot apply the replica's whole log; its previous data may lack the newest writes",
                "error" => error.to_string(),
            );
        }
        // Both databases exist if an older release has run in between.
        keep(directory, log)?;
        fs::rename(directory.database(), directory.previous())?;
    }
    directory.clear()
}

fn apply_log(directory: &Directory, config: &Config) -> anyhow::Result<()> {
    // A full disk may refuse the count, although the database file has room for the writes.
    let attempts = directory.count_log_attempt().unwrap_or(0);
    ensure!(attempts < LOG_ATTEMPTS_MAX, "the process has ended during {attempts} attempts");
    let mut files = start::recovery(config, MemoryShares::UNLIMITED)?;
    // The source's limits are no longer known, and the replica's own must refuse no entry.
    (files.state.quota_bytes, files.state.max_learners) = (0, usize::MAX);
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
    let applied = catch_unwind(AssertUnwindSafe(|| files.apply_replica_log(&disk)));
    Ok(applied.map_err(|_| anyhow!("an entry has caused a panic"))??)
}

/// Prepares the previous database for a restore, and returns its revision. Returns `None` if there
/// is no previous database. An ordinary restart skips this step, which reads the whole file.
pub(super) fn offer(directory: &Directory, log: &Logger) -> Option<i64> {
    if matches!(directory.previous().try_exists(), Ok(false)) {
        return None;
    }
    let path = directory.previous().display().to_string();
    let revision = revision(directory);
    match directory.make_snapshot() {
        Ok(()) => {
            log_warn!(
                log,
                "the replica's previous data is a snapshot file; copy the file if the cluster is lost",
                "path" => path,
                "revision" => revision,
            );
        }
        Err(error) => {
            log_warn!(
                log,
                "cannot add a checksum to the replica's previous data",
                "path" => path,
                "error" => error.to_string(),
            );
        }
    }
    Some(revision)
}

/// Deletes the previous database if the source in `cluster` continues its history. Keeps the
/// database if the histories differ, or cannot be compared.
pub(super) fn delete_or_keep(
    directory: &Directory,
    cluster: u64,
    evidence: Evidence,
    log: &Logger,
) -> io::Result<()> {
    let is_same_cluster = directory.cluster()?.is_none_or(|ours| ours == cluster);
    let history = match is_same_cluster {
        true => compare(directory, evidence).unwrap_or(History::Different),
        false => History::Different,
    };
    if history == History::Continued {
        log_info!(
            log,
            "deleting the replica's previous data, because the source continues its history",
            "compared-writes" => matches!(evidence, Evidence::Database),
        );
        return fs::remove_file(directory.previous());
    }
    keep_as(directory, history, log)
}

/// Keeps the previous database for the operator, if there is one.
pub(super) fn keep(directory: &Directory, log: &Logger) -> io::Result<()> {
    keep_as(directory, History::Different, log)
}

fn keep_as(directory: &Directory, history: History, log: &Logger) -> io::Result<()> {
    if !directory.previous().try_exists()? {
        return Ok(());
    }
    let revision = revision(directory);
    let path = directory.keep_previous(revision, history == History::Uncompared)?;
    log_warn!(
        log,
        "kept the replica's data as a snapshot file; delete the file if the cluster has lost no writes",
        "path" => path.display().to_string(),
        "revision" => revision,
    );
    for path in directory.surplus_files()? {
        fs::remove_file(&path)?;
        log_warn!(
            log,
            "deleted a kept snapshot file, because the replica has too many",
            "path" => path.display().to_string(),
        );
    }
    Ok(())
}

fn compare(directory: &Directory, evidence: Evidence) -> io::Result<History> {
    let (previous, ours) = open(&directory.previous())?;
    if let Evidence::Position(theirs) = evidence {
        let follows = theirs.is_some_and(|theirs| theirs.may_follow(ours));
        return Ok(if follows { History::Continued } else { History::Different });
    }
    let (copy, theirs) = open(&directory.database())?;
    let agrees = theirs.may_follow(ours)
        && auth::revision_in(&copy)? >= auth::revision_in(&previous)?
        && offline::has_last_writes(&copy, &previous, ours.revision)?
        && offline::has_last_writes(&previous, &copy, ours.revision)?;
    Ok(match agrees {
        true if has_newest_row(&copy, &previous)? => History::Continued,
        true => History::Uncompared,
        false => History::Different,
    })
}

/// Whether `copy` still has the revision of the newest write of `previous`. Otherwise the histories may
/// have forked after the last write that can be compared.
fn has_newest_row(copy: &Snapshot, previous: &Snapshot) -> io::Result<bool> {
    match previous.cursor(Bucket::Key)?.last()? {
        Some((revision, _)) => Ok(copy.get(Bucket::Key, revision)?.is_some()),
        None => Ok(true),
    }
}

/// Returns the revision of the previous database, or 0 if the file cannot be read.
fn revision(directory: &Directory) -> i64 {
    open(&directory.previous()).map_or(0, |(_, position)| position.revision)
}

fn open(path: &Path) -> io::Result<(Snapshot, Position)> {
    let database = open_read_only(&RealDisk::new(), path)?;
    let index = offline::consistent_index(&database)?;
    let revision = offline::revision(&database)?;
    Ok((database, Position { index, revision }))
}
