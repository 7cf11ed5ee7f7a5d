//! `salvage`: saves a snapshot of the intact keys of a stopped member.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{anyhow, ensure};
use etch_api::pb::etcdserverpb::Metadata;
use etch_api::pb::raftpb::{ConfChange, Entry, EntryType, HardState};
use etch_api::pb::walpb;
use etch_cli::{Args, Command, Failure, Flag, Matches};
use etch_disk::backend::{self, Backend, Bolt, Snapshot};
use etch_disk::fs::{Open, absent_as_none};
use etch_disk::wal::{self, RecordKind};
use etch_gotext as go;
use etch_raft_node::restore::digest;
use etch_state::members::Members;
use etch_state::mvcc::salvage::{self, Losses};
use etch_state::{StateConfig, offline};
use prost::Message as _;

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
    let files::Member { database: root, lock: _lock, wal_dir, .. } =
        files::open_member(dir, matches)?;
    if let Err(why) = torn::check_buckets(&root) {
        eprintln!(
            "Warning: {why}, so the snapshot may lack any keys, users and leases that are not in the log"
        );
    }
    let applied = offline::consistent_index(&root).map_err(|why| files::invalid(&why))?;
    let unreadable = |why| format!("cannot read the WAL in {}: {why}", wal_dir.display());
    let (mut log, mut lost_entries) = match log_after(dir, &wal_dir, applied) {
        Ok(log) => (log, String::new()),
        // A directory without a log is more likely a wrong --wal-dir than damage.
        Err(why) if !wal::exists(files::disk().as_ref(), &wal_dir).map_err(failed)? => {
            return Err(failed(unreadable(why)));
        }
        Err(why) => {
            let log = log_before_damage(&wal_dir, applied);
            let last = log.entries.last().map_or(applied, Entry::index);
            (log, format!("Left out: any writes after log entry {last}: {}\n", unreadable(why)))
        }
    };
    // A damaged table of members is no evidence against the log. Nor is the table of etcd 3.4, which a restore does not
    // update.
    let members = Members::load(&root).unwrap_or_default();
    if members.version().is_none_or(|version| (version.major, version.minor) >= (3, 5))
        && let Err(why) = check_owner(&members, &log)
    {
        log.entries.clear();
        lost_entries =
            format!("Left out: any writes after log entry {applied}: {}\n", unreadable(why));
    }
    let work = PathBuf::from(format!("{target}.part"));
    DirBuilder::new()
        .mode(0o700)
        .create(&work)
        .map_err(|why| failed(go::io_error("mkdir", &work, &why)))?;
    let saved = save(&root, &log.entries, &work, Path::new(target));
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
        let root = backend::open_read_only(files::disk().as_ref(), &path).ok()?;
        let applied = offline::consistent_index(&root).ok()?;
        let wal_dir = member.join("wal");
        let log = log_after(data_dir, &wal_dir, applied)
            .unwrap_or_else(|_| log_before_damage(&wal_dir, applied));
        log.entries.iter().any(offline::is_write).then(|| files::shell_word(data_dir))
    };
    find_data_dir().map_or(Ok(()), |data_dir| {
        Err(failed(format!(
            "{} lacks newer writes that are in the write-ahead log beside it. Save all writes with `etchutl salvage \
             {data_dir} FILE`, and restore that file",
            database.display()
        )))
    })
}

/// Reads the WAL entries after the index `applied`. Includes entries beyond the recorded commit
/// index, which can lag behind acknowledged writes.
pub fn log_after(data_dir: &Path, wal_dir: &Path, applied: u64) -> anyhow::Result<wal::Recovered> {
    let disk = files::disk();
    let snapshots = files::snapshots(data_dir);
    let start = snapshots.newest_record(wal_dir, |snapshot| Ok(snapshot.index() <= applied))?;
    let start = start.ok_or_else(|| anyhow!("it begins after the database's index {applied}"))?;
    let mut log = wal::read(disk.as_ref(), wal_dir, &start)?;
    ensure!(
        log.last_index >= applied,
        "it ends at entry {}, but the database has entries up to {applied}: files of two members, or a WAL that has \
         lost its end. Check that --wal-dir is not missing or wrong",
        log.last_index
    );
    log.entries.retain(|entry| entry.index() > applied);
    Ok(log)
}

/// Fails if `log` belongs to a member that neither the database nor the entries after it know.
pub fn check_owner(members: &Members, log: &wal::Recovered) -> anyhow::Result<()> {
    // A damaged log may not name its owner.
    let Some(owner) = Metadata::decode(log.metadata.clone())?.node_id else { return Ok(()) };
    // The addition of a new member may be only in the log.
    let names_owner = |entry: &Entry| {
        entry.r#type() == EntryType::EntryConfChange
            && ConfChange::decode(entry.data()).is_ok_and(|change| change.node_id() == owner)
    };
    let is_known = members.is_empty() || members.get(owner).is_some() || members.is_removed(owner);
    // A read replica is no member, so the snapshots in its own log do not list it either.
    let is_replica = log.conf_state.as_ref().is_some_and(|listed| {
        !listed.voters.is_empty()
            && !listed.voters.iter().chain(&listed.learners).any(|id| *id == owner)
    });
    ensure!(
        is_known || is_replica || log.entries.iter().any(names_owner),
        "it is that of member {owner:x}, which the database does not know: files of two members, or of one that has \
         not caught up"
    );
    Ok(())
}

/// Reads the committed entries after the index `applied` from a damaged WAL, up to the first damage.
/// Uncommitted entries are left out, because the unreadable part may have replaced them.
fn log_before_damage(wal_dir: &Path, applied: u64) -> wal::Recovered {
    let (mut metadata, mut snapshot) = (None, None);
    let mut entries: Vec<Entry> = Vec::new();
    let mut commit = 0;
    // Reading stops with an error at the damaged record. Ignore that error, because the caller reports the damage.
    let _ = wal::records(files::disk().as_ref(), wal_dir, applied, |_, kind, data| {
        if kind == RecordKind::Metadata {
            metadata.get_or_insert_with(|| data.to_vec());
        } else if kind == RecordKind::Snapshot {
            snapshot = walpb::Snapshot::decode(data).ok();
        } else if kind == RecordKind::State {
            commit = HardState::decode(data).map_or(commit, |state| state.commit());
        } else if kind == RecordKind::Entry
            && let Ok(entry) = Entry::decode(data)
        {
            entries.truncate(entries.partition_point(|kept| kept.index() < entry.index()));
            if entry.index() == entries.last().map_or(applied, Entry::index) + 1 {
                entries.push(entry);
            }
        }
    });
    entries.retain(|entry| entry.index() <= commit);
    wal::Recovered {
        // Without a snapshot record, an unknown owner may be a replica, so the owner is left out.
        metadata: metadata.filter(|_| snapshot.is_some()).unwrap_or_default().into(),
        conf_state: snapshot.and_then(|record| record.conf_state),
        entries,
        ..wal::Recovered::default()
    }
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
