//! Finding and opening the files that commands work on. Not here: what is read from them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use etch_cli::{Failure, Matches, Value};
use etch_disk::backend::{self, Bolt, Snapshot};
use etch_disk::fs::{Disk, File, Open, RealDisk};
use etch_gotext as go;

use crate::exit;

/// How often a lock that another process holds is tried again.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// After how long a wait without an end is told.
const LOCK_NOTICE_DELAY: Duration = Duration::from_secs(1);
/// What to do about a database that is locked.
const LOCK_ADVICE: &str = "a server is probably running on it. Stop the server, or use a snapshot: `etchctl snapshot save FILE`";

/// The machine's disk.
pub fn disk() -> Arc<dyn Disk> {
    Arc::new(RealDisk::new())
}

/// `DATA-DIR/member/snap/db`.
pub fn db_path(data_dir: &Path) -> PathBuf {
    data_dir.join("member").join("snap").join("db")
}

/// `DATA-DIR/member/wal`.
pub fn wal_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("member").join("wal")
}

/// The file is there, or etcd's word for it.
pub fn must_exist(path: &Path) -> Result<(), Failure> {
    std::fs::metadata(path)
        .map(drop)
        .map_err(|e| Failure::new(exit::ERROR, go::io_error("stat", path, &e)))
}

/// A database that is read and not changed, as its newest root has it. While a server holds the file this waits,
/// for at most `--timeout`. The lock lasts as long as the file that comes with it.
pub fn open_to_read(path: &Path, matches: &Matches) -> Result<(Snapshot, Arc<dyn File>), Failure> {
    if path.parent().is_some_and(is_outvoted) {
        eprintln!("Warning: a majority of the voters had other data than this member");
    }
    let file = hold(path, matches, Open::Read)?;
    let snapshot = backend::open_read_only(disk().as_ref(), path).map_err(|e| invalid(&e))?;
    Ok((snapshot, file))
}

/// Whether the member with this directory `snap` is known to have wrong data.
pub fn is_outvoted(snap_dir: &Path) -> bool {
    snap_dir.with_file_name(etch_node::comparison::OUTVOTED).exists()
}

/// Keeps servers away from a database for as long as the file that comes back is there; if it is opened for writing,
/// other readers as well. Waits for a server that runs, for at most `--timeout`.
pub fn hold(path: &Path, matches: &Matches, how: Open) -> Result<Arc<dyn File>, Failure> {
    must_exist(path)?;
    hold_in(path, how, Wait::new(path, matches))
}

fn hold_in(path: &Path, how: Open, mut wait: Wait) -> Result<Arc<dyn File>, Failure> {
    loop {
        // Opened anew each time: a server that defragments gives the name to another file.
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

/// The same for reading, without a command line.
#[cfg(test)]
pub fn hold_for(path: &Path, limit: Option<Duration>) -> Result<Arc<dyn File>, Failure> {
    hold_in(path, Open::Read, Wait { since: Instant::now(), limit, note: None })
}

/// A database that is changed.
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

/// A wait for a lock that a server holds. `etchutl` has `--timeout` for it; the old commands of `etcdctl` have
/// none, wait as long as it takes, and say so.
struct Wait {
    since: Instant,
    limit: Option<Duration>,
    /// A line for standard error, and after how long it is written.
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

    /// Waits a little, if there is time left.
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

/// What is no database, or a damaged one. etcd's own word comes first, for scripts.
pub fn invalid(error: &io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
            Failure::new(exit::ERROR, format!("invalid database: {error}"))
        }
        _ => Failure::new(exit::ERROR, error.to_string()),
    }
}
