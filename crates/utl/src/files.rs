//! Locates, locks and opens the files that the commands work on.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use etch_cli::{Failure, Matches, Value};
use etch_disk::backend::{self, Bolt, Damage, Snapshot};
use etch_disk::fs::{Disk, File, Open, RealDisk, absent_as_none};
use etch_gotext as go;
use etch_raft_node::directory::{Finding, Mark, Purpose, Report, Verdict};
use etch_raft_node::restore::digest;
use etch_raft_node::{RecoverError, Recovery};

use crate::{exit, failed, torn};

/// How often a lock that another process holds is tried again.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for a lock before printing a notice, in commands without `--timeout`.
const LOCK_NOTICE_DELAY: Duration = Duration::from_secs(1);
/// The advice shown when the database is locked.
const LOCK_ADVICE: &str = "a server is probably running on it. Stop the server, or use a snapshot: `etchctl snapshot save FILE`";

/// Returns the real file system. Its writes do not hold up a member that runs on the same disk.
pub fn disk() -> Arc<dyn Disk> {
    Arc::new(RealDisk::new().piecewise())
}

/// `DATA-DIR/member`. The directory `member.old`, in which `--auto-join` keeps replaced data, can be
/// given in place of a data directory.
fn member_dir(data_dir: &Path) -> PathBuf {
    let member = data_dir.join("member");
    let is_set_aside = data_dir.ends_with("member.old") && matches!(member.try_exists(), Ok(false));
    if is_set_aside { data_dir.into() } else { member }
}

/// Whether a directory has the files of a member. A permission error counts as yes, because opening
/// the database reports it more clearly.
pub fn has_member(data_dir: &Path) -> bool {
    !matches!(member_dir(data_dir).try_exists(), Ok(false))
}

/// `DATA-DIR/member/snap`.
pub fn snap_dir(data_dir: &Path) -> PathBuf {
    member_dir(data_dir).join("snap")
}

/// `DATA-DIR/member/snap/db`.
pub fn db_path(data_dir: &Path) -> PathBuf {
    snap_dir(data_dir).join("db")
}

/// `DATA-DIR/member/wal`.
pub fn wal_dir(data_dir: &Path) -> PathBuf {
    member_dir(data_dir).join("wal")
}

/// The files of a stopped member.
pub struct Member {
    pub report: Report,
    /// The content of the report's database.
    pub database: Snapshot,
    /// Keeps servers from opening the database.
    pub lock: Arc<dyn File>,
}

/// Returns the paths of a member's files. The log may be in `--wal-dir`.
pub fn member_files(data_dir: &Path, matches: &Matches) -> Recovery {
    Recovery::new(given_wal_dir(data_dir, matches), snap_dir(data_dir))
}

/// Locks and examines the files of a stopped member.
pub fn examine_member(data_dir: &Path, matches: &Matches) -> Result<Member, Failure> {
    let path = db_path(data_dir);
    let lock = hold(&path, matches, Open::Read)?;
    let report = member_files(data_dir, matches).examine(disk().as_ref());
    let report = report.map_err(|error| match error {
        RecoverError::Io(_, error) if Damage::of(&error).is_some() => unreadable(&error, &*lock),
        error => failed(error),
    })?;
    let database = report.database.snapshot.clone();
    let database =
        database.ok_or_else(|| failed(format!("invalid database: {} is empty", path.display())))?;
    Ok(Member { report, database, lock })
}

/// Like [`examine_member`], but fails unless the findings allow `purpose`, and prints their warnings.
pub fn open_member(
    data_dir: &Path,
    matches: &Matches,
    purpose: Purpose,
) -> Result<Member, Failure> {
    let member = examine_member(data_dir, matches)?;
    let report = &member.report;
    report.allows(purpose).map_err(failed)?;
    for finding in report.with_verdict(purpose, Verdict::Warn) {
        eprintln!("Warning: {}", finding.what);
    }
    if let Some(note) = unproven_log(report, matches) {
        eprintln!("Note: {note}.");
    }
    Ok(member)
}

/// Returns a note if `--wal-dir` has named a log that would change the database, and nothing proves that the log
/// belongs to the database.
pub fn unproven_log(report: &Report, matches: &Matches) -> Option<String> {
    let log = report.own_log().filter(|log| log.last > report.database.applied)?;
    (!report.is_proven && !matches.text("wal-dir").is_empty()).then(|| {
        format!(
            "the files do not prove that the log in {} belongs to this database, so check --wal-dir",
            log.dir.display()
        )
    })
}

/// Returns the directory of `--wal-dir`, or else `DATA-DIR/member/wal`.
pub fn given_wal_dir(data_dir: &Path, matches: &Matches) -> PathBuf {
    match matches.text("wal-dir") {
        "" => wal_dir(data_dir),
        given => given.into(),
    }
}

/// Fails with etcd's error message if `path` does not exist.
pub fn must_exist(path: &Path) -> Result<(), Failure> {
    std::fs::metadata(path)
        .map(drop)
        .map_err(|e| Failure::new(exit::ERROR, go::io_error("stat", path, &e)))
}

/// Formats a path as one word of a shell command that a message suggests.
pub fn shell_word(path: &Path) -> String {
    go::shell_word(&path.to_string_lossy())
}

/// Whether `path` is a directory. False if it does not exist.
pub fn is_dir(path: &Path) -> Result<bool, Failure> {
    let metadata = absent_as_none(std::fs::metadata(path))
        .map_err(|e| Failure::new(exit::ERROR, go::io_error("stat", path, &e)))?;
    Ok(metadata.is_some_and(|metadata| metadata.is_dir()))
}

/// Whether `path` exists.
pub fn exists(path: &Path) -> Result<bool, Failure> {
    path.try_exists().map_err(|e| Failure::new(exit::ERROR, go::io_error("stat", path, &e)))
}

/// Opens a database read-only. If a server has locked the file, waits for at most `--timeout`. The
/// lock is held until the returned file is dropped.
pub fn open_to_read(path: &Path, matches: &Matches) -> Result<(Snapshot, Arc<dyn File>), Failure> {
    // Lossy: a snapshot file may lie below directories of other users.
    if let Some(member_dir) = path.parent().and_then(Path::parent)
        && Mark::Outvoted.is_set(disk().as_ref(), member_dir).unwrap_or(false)
    {
        eprintln!("Warning: {}", Finding::outvoted(member_dir).what);
    }
    let file = hold(path, matches, Open::Read)?;
    let snapshot = backend::open_read_only(disk().as_ref(), path);
    Ok((snapshot.map_err(|error| unreadable(&error, &*file))?, file))
}

/// Converts the error from opening the database in `file`.
fn unreadable(error: &io::Error, file: &dyn File) -> Failure {
    // A file without a valid meta page is no database at all.
    let is_root_damaged = Damage::of(error).is_some_and(|damage| damage.page > 0);
    if is_root_damaged && file.len().is_ok_and(|len| !digest::split(len).1) {
        torn::advise();
    }
    invalid(error)
}

/// Locks a database against servers until the returned file is dropped. With `Open::Write`, the
/// lock also excludes readers. Waits for a running server for at most `--timeout`.
pub fn hold(path: &Path, matches: &Matches, how: Open) -> Result<Arc<dyn File>, Failure> {
    must_exist(path)?;
    hold_in(path, how, Wait::new(path, matches))
}

fn hold_in(path: &Path, how: Open, mut wait: Wait) -> Result<Arc<dyn File>, Failure> {
    loop {
        // Reopen the file for each attempt, because a defragmenting server replaces it.
        let file = disk()
            .open(path, how)
            .map_err(|e| Failure::new(exit::ERROR, go::io_error("open", path, &e)))?;
        let locked = match how {
            Open::Read => file.try_lock_shared(),
            Open::Write | Open::Create => file.try_lock(),
        };
        let locked = locked.and_then(|is_ours| Ok(is_ours && file.is_at(path)?));
        match locked {
            Ok(true) => return Ok(file),
            Ok(false) if wait.goes_on() => {}
            Ok(false) => {
                let why = format!("{}: the database is in use by another process", path.display());
                return Err(Failure::new(exit::ERROR, why).because(LOCK_ADVICE));
            }
            Err(e) => return Err(Failure::new(exit::ERROR, go::io_error("flock", path, &e))),
        }
    }
}

/// Like [`hold`] with `Open::Read`, but takes the timeout directly.
#[cfg(test)]
pub fn hold_for(path: &Path, limit: Option<Duration>) -> Result<Arc<dyn File>, Failure> {
    hold_in(path, Open::Read, Wait { since: Instant::now(), limit, note: None })
}

/// Opens and locks a database for writing. Waits for a running server for at most `--timeout`.
pub fn open_to_write(path: &Path, matches: &Matches) -> Result<Arc<Bolt>, Failure> {
    must_exist(path)?;
    let mut wait = Wait::new(path, matches);
    loop {
        match Bolt::open(disk(), path, backend::Options::default()) {
            Ok(bolt) => return Ok(bolt),
            Err(e) if e.kind() == io::ErrorKind::ResourceBusy && wait.goes_on() => {}
            Err(e) => return Err(Failure::new(exit::ERROR, e.to_string())),
        }
    }
}

/// The state of waiting for a database lock. `etchutl` waits for at most `--timeout`. The old
/// `etcdctl` commands lack that flag, so they print a notice and wait indefinitely.
struct Wait {
    since: Instant,
    limit: Option<Duration>,
    /// How long to wait before telling the user that the database is locked, and the notice to print on standard error.
    note: Option<(Duration, String)>,
}

impl Wait {
    fn new(path: &Path, matches: &Matches) -> Self {
        let timeout = matches.flags.iter().find(|flag| flag.name == "timeout");
        let limit = timeout.and_then(|flag| match flag.value {
            Value::Duration(ns) => u64::try_from(ns).ok().filter(|ns| *ns > 0),
            _ => None,
        });
        let limit = limit.map(Duration::from_nanos);
        let note = if timeout.is_none() {
            let path = go::quote(path.to_string_lossy().as_ref());
            Some((
                LOCK_NOTICE_DELAY,
                format!("waiting for etcd to close and release its lock on {path}"),
            ))
        } else {
            let note = format!("Waiting for the lock on {}: {LOCK_ADVICE}", path.display());
            matches.program.explains().then_some((Duration::ZERO, note))
        };
        Self { since: Instant::now(), limit, note }
    }

    /// Sleeps before the next attempt. Returns false if the timeout has expired.
    fn goes_on(&mut self) -> bool {
        let waited = self.since.elapsed();
        if self.limit.is_some_and(|limit| waited >= limit) {
            return false;
        }
        if let Some((_, note)) = self.note.take_if(|(after, _)| waited >= *after) {
            eprintln!("{note}");
        }
        thread::sleep(LOCK_RETRY_INTERVAL);
        true
    }
}

/// Converts an error from reading a database to a failure. For invalid data, the message starts
/// with etcd's "invalid database", which scripts may match.
pub fn invalid(error: &io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
            Failure::new(exit::ERROR, format!("invalid database: {error}"))
        }
        _ => Failure::new(exit::ERROR, error.to_string()),
    }
}
