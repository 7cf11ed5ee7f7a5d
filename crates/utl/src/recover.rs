//! `recover`: makes a stopped member the only member of its cluster after a loss of quorum. Unlike
//! `--force-new-cluster`, it raises the revision by default.

use std::fmt::Display;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;
use std::{fs, io};

use etch_cli::{Args, Command, Failure, Flag, Matches, print_line};
use etch_disk::fs::Open;
use etch_disk::wal;
use etch_gotext as go;
use etch_raft_node::comparison::OUTVOTED_TEXT;
use etch_raft_node::{Forced, Identity, MemoryShares, RecoverError, Recovered, Recovery};

use crate::inspect::Inspected;
use crate::{doctor, exit, failed, files, salvage, time};

const LONG: &str = "\
Removes all other members from the cluster of a stopped member, which keeps its keys and all writes in its log. It then
starts as a cluster of one, with its usual settings. Use this if half of the members or more are lost for good.

The command raises the revision and compacts the history, because clients may have seen revisions that this member lacks.
That needs undamaged data, and room for a copy of the database.

It cannot be undone: copy the directory first. Stop the other members, and never start them with their old data again.
The first start of this member is refused if enough of them still run to form a majority with it.
";

/// Defines the `recover` command.
pub fn command() -> Command {
    let short = "Makes a stopped member the only one of its cluster, after the quorum was lost";
    let wal_dir = "Path to the WAL directory (use <data-dir> if none given)";
    let raise = "Raise the revision and compact the history, so that watching clients read everything again";
    Command::new("recover <data-dir>", short, run)
        .args(Args::Exactly(1))
        .flags(vec![
            Flag::text("wal-dir", "", wal_dir),
            Flag::switch_with("raise-revision", true, raise),
        ])
        .example("  etchutl recover /var/lib/etcd")
        .long(LONG)
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let dir = Path::new(&matches.args[0]);
    files::must_exist(dir)?;
    if !files::is_dir(dir)? || !files::is_dir(&dir.join("member"))? {
        return Err(Failure::new(exit::ERROR, doctor::no_member(dir)));
    }
    let wal_dir = files::given_wal_dir(dir, matches);
    // Waits for a server that is still stopping. Recovery takes the lock again.
    let lock = files::hold(&files::db_path(dir), matches, Open::Write)?;
    // Fail if the WAL is missing, because recovery would create an empty WAL.
    if !wal::exists(files::disk().as_ref(), &wal_dir).map_err(failed)? {
        let why = format!("there is no WAL in {}; see --wal-dir", wal_dir.display());
        return Err(Failure::new(exit::ERROR, why));
    }
    let snap_dir = files::snap_dir(dir);
    if files::is_outvoted(&snap_dir).map_err(failed)? {
        return Err(failed(OUTVOTED_TEXT));
    }
    drop(lock);
    let recovery = Recovery {
        may_create: false,
        may_drop_v2_content: false,
        // Keep as few applied entries in memory as possible.
        memory: MemoryShares(0),
        ..Recovery::new(&wal_dir, &snap_dir)
    };
    let result = match matches.is_on("raise-revision") {
        true => recover_and_raise(dir, recovery.clone(), matches),
        false => force(recovery.clone()),
    };
    let result = result.and_then(|outcome| {
        recovery.save_removed_peers(files::disk().as_ref(), &outcome.1.removed).map_err(failed)?;
        Ok(outcome)
    });
    // A failed recovery may have left new files too.
    let owned = [wal_dir, snap_dir, dir.join("member")].iter().try_for_each(|dir| {
        keep_owner(dir).map_err(|why| failed(go::io_error("chown", dir, &why)))
    });
    let (identity, forced, revision) = result?;
    owned?;
    print(identity, &forced, revision)
}

/// The member, what the recovery has done to its log, and the revision if it was raised.
type Outcome = (Identity, Forced, Option<i64>);

/// Appends the removal of the other members to the log, as `--force-new-cluster` does.
fn force(recovery: Recovery) -> Result<Outcome, Failure> {
    let recovered = Recovery { force_new_cluster: true, ..recovery }.open(&files::disk());
    let Recovered { identity, forced, wal, .. } = recovered.map_err(failed)?;
    wal.close().map_err(failed)?;
    Ok((identity, forced.ok_or_else(|| failed("the log has no cluster"))?, None))
}

/// Builds a new database with a raised revision, as `etchctl cluster recover` does.
fn recover_and_raise(
    dir: &Path,
    recovery: Recovery,
    matches: &Matches,
) -> Result<Outcome, Failure> {
    let member = files::open_member(dir, matches)?;
    files::check_trusted(dir).map_err(|why| cannot_raise(why.text))?;
    let disk = files::disk();
    // The closure releases the lock, which the recovery takes again.
    let inspected = Inspected::of_member(member).map(|it| (it.position, it.commit));
    let (position, commit) = inspected.map_err(|why| cannot_raise(why.text))?;
    let mut stored =
        recovery.inspect(disk.as_ref()).ok_or_else(|| cannot_raise("the log cannot be read"))?;
    let identity = Identity { member: stored.id, cluster: stored.cluster };
    let us = stored.members.remove(&stored.id).ok_or_else(|| {
        cannot_raise(format!(
            "member {:x} is not in its own list of members; save its data with `etchutl salvage`, and restore that file",
            stored.id
        ))
    })?;
    let recovery = Recovery { new_member: us, state: salvage::state_config(), ..recovery };
    let revision = recovery.recover_alone(&disk, (position.term, position.index), time::unix_ms());
    let revision = revision.map_err(|why| match why {
        // A recovery that keeps the revision would fail in the same way.
        RecoverError::Mismatch(_) => failed(why),
        _ => cannot_raise(why),
    })?;
    let forced = Forced {
        wal_commit: commit,
        commit: position.index,
        uncommitted: position.index.saturating_sub(commit),
        removed: stored.members.into_values().collect(),
    };
    Ok((identity, forced, Some(revision)))
}

fn cannot_raise(why: impl Display) -> Failure {
    failed(format!(
        "cannot raise the revision: {why}. To recover without raising the revision, add --raise-revision=false, and \
         afterwards restart all clients that watch or cache keys"
    ))
}

/// Changes the owner of root-owned files to the directory's owner. The server must be able to write
/// the files that the recovery has created.
fn keep_owner(dir: &Path) -> io::Result<()> {
    let owner = fs::metadata(dir)?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if metadata.is_file() && metadata.uid() == 0 && owner.uid() != 0 {
            chown(entry.path(), Some(owner.uid()), Some(owner.gid()))?;
        }
    }
    Ok(())
}

fn print(
    Identity { member, cluster }: Identity,
    forced: &Forced,
    revision: Option<i64>,
) -> Result<(), Failure> {
    for removed in &forced.removed {
        print_line(&format!("Removed member {:x} ({})", removed.id, removed.listed()))?;
    }
    match forced.uncommitted {
        0 => {}
        1 => print_line("Kept 1 log entry that was not known to be committed")?,
        count => {
            print_line(&format!("Kept {count} log entries that were not known to be committed"))?
        }
    }
    if let Some(revision) = revision {
        print_line(&format!("Raised the revision to {revision}"))?;
    }
    print_line(&format!(
        "Member {member:x} is the only member of cluster {cluster:x}. Start it with its usual settings."
    ))
}
