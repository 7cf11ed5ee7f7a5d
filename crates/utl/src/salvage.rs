//! `salvage`: saves a snapshot of the intact keys of a stopped member.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use etch_api::pb::raftpb::Entry;
use etch_cli::{Args, Command, Failure, Flag, Matches};
use etch_disk::backend::{self, Backend, Bolt, Snapshot};
use etch_disk::fs::{Open, absent_as_none};
use etch_gotext as go;
use etch_raft_node::Recovery;
use etch_raft_node::directory::{Purpose, Verdict};
use etch_raft_node::restore::digest;
use etch_state::mvcc::salvage::{self, Losses};
use etch_state::{StateConfig, offline};

use crate::{failed, files, torn};

const LONG: &str = "\
Saves the newest version of each intact key of a stopped member, with all writes in its log, and lists what it leaves
out. `snapshot restore` takes the file. The data directory is not changed. It needs room for two copies of the database
beside the file.

If the member still runs, use `etchctl snapshot save --skip-damaged`: it knows which keys were on a destroyed page.
";

/// Defines the `salvage` command.
pub fn command() -> Command {
    let short = "Saves a snapshot of the intact keys in a damaged data directory";
    let wal_dir = "Path to the WAL directory (use <data-dir> if none given)";
    Command::new("salvage <data-dir> <filename>", short, run)
        .args(Args::Exactly(2))
        .flags(vec![Flag::text("wal-dir", "", wal_dir)])
        .example("  etchutl salvage /var/lib/etcd intact.db")
        .long(LONG)
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let dir = Path::new(&matches.args[0]);
    let target = &matches.args[1];
    let found = absent_as_none(fs::symlink_metadata(target));
    if found.map_err(|why| failed(go::io_error("stat", Path::new(target), &why)))?.is_some() {
        return Err(failed(format!("{target} exists already")));
    }
    let files::Member { report, database: root, lock: _lock } =
        files::open_member(dir, matches, Purpose::Salvage)?;
    if let Err(why) = torn::check_buckets(&root) {
        eprintln!(
            "Warning: {why}, so the snapshot may lack any keys, users and leases that are not in the log"
        );
    }
    let entries = report.unapplied(files::disk().as_ref()).map_err(failed)?;
    let last = entries.last().map_or(report.database.applied, Entry::index);
    let lost_entries: String = report
        .with_verdict(Purpose::Salvage, Verdict::LeaveOut)
        .map(|finding| format!("Left out: any writes after log entry {last}: {}\n", finding.what))
        .collect();
    let work = PathBuf::from(format!("{target}.part"));
    DirBuilder::new()
        .mode(0o700)
        .create(&work)
        .map_err(|why| failed(go::io_error("mkdir", &work, &why)))?;
    let saved = save(&root, &entries, &work, Path::new(target));
    // Ignore a cleanup error, so that it does not hide the result of `save`.
    let _ = fs::remove_dir_all(&work);
    let losses = saved.map_err(failed)?;
    etch_cli::print(format!("{losses}{lost_entries}Snapshot saved at {target}\n").as_bytes())
}

/// Fails if `database` is in a member's directory, and the WAL beside it has writes that the file
/// lacks. Files that cannot be read are no reason to fail.
pub fn check_needs_no_log(database: &Path) -> Result<(), Failure> {
    let find_data_dir = || {
        // Lossy: the caller reports a path that cannot be opened.
        let path = fs::canonicalize(database).ok().filter(|path| path.ends_with("snap/db"))?;
        let member = path.parent()?.parent()?;
        let data_dir = if member.ends_with("member") { member.parent()? } else { member };
        let disk = files::disk();
        let report =
            Recovery::new(member.join("wal"), path.parent()?).examine(disk.as_ref()).ok()?;
        let has_writes = report.unapplied(disk.as_ref()).ok()?.iter().any(offline::is_write);
        (has_writes || report.pending.is_some()).then(|| files::shell_word(data_dir))
    };
    find_data_dir().map_or(Ok(()), |data_dir| {
        Err(failed(format!(
            "{} lacks newer writes that are in the write-ahead log beside it. Save all writes with `etchutl salvage \
             {data_dir} FILE`, and restore that file",
            database.display()
        )))
    })
}

/// Returns the state machine settings for applying WAL entries offline, where the member's flags are unknown. The
/// number of learners is unlimited.
pub fn state_config() -> StateConfig {
    StateConfig { max_learners: usize::MAX, ..StateConfig::default() }
}

fn save(root: &Snapshot, entries: &[Entry], work: &Path, target: &Path) -> io::Result<Losses> {
    let disk = files::disk();
    let path = work.join("snapshot");
    let create = |path: &Path| Bolt::open(Arc::clone(&disk), path, backend::Options::default());
    let (history, copy): (Arc<dyn Backend>, _) = (create(&work.join("history"))?, create(&path)?);
    let losses = salvage::from_files(root, entries, &state_config(), &history, copy.as_ref())?;
    let len = copy.size();
    drop(copy);
    let file = disk.open(&path, Open::Write)?;
    file.set_len(len)?;
    digest::append(file.as_ref(), &path).map_err(io::Error::other)?;
    disk.rename(&path, target)?;
    disk.sync_dir(&work.join("..")).map(|()| losses)
}
