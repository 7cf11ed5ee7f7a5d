//! `recover`: makes a stopped member the only member of its cluster after a loss of quorum. Unlike
//! `--force-new-cluster`, it raises the revision by default.

use std::fmt::Display;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;
use std::{fs, io};

use etch_cli::{Args, Command, Failure, Flag, Matches, print_line};
use etch_gotext as go;
use etch_raft_node::directory::{Purpose, Report};
use etch_raft_node::{Forced, Identity, MemoryShares, Recovered, Recovery};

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
    // Waits for a server that is still stopping. Recovery takes the lock again.
    let files::Member { report, lock, .. } = files::open_member(dir, matches, Purpose::Recover)?;
    drop(lock);
    let recovery = Recovery {
        may_create: false,
        may_drop_v2_content: false,
        // Keep as few applied entries in memory as possible.
        memory: MemoryShares(0),
        ..files::member_files(dir, matches)
    };
    let result = match matches.is_on("raise-revision") {
        true => recover_and_raise(report, recovery.clone()),
        false => force(recovery.clone()),
    };
    let result = result.and_then(|outcome| {
        recovery.save_removed_peers(files::disk().as_ref(), &outcome.1.removed).map_err(failed)?;
        Ok(outcome)
    });
    // A failed recovery may have left new files too.
    let owned =
        [recovery.wal_dir, recovery.snap_dir, dir.join("member")].iter().try_for_each(|dir| {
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
fn recover_and_raise(report: Report, recovery: Recovery) -> Result<Outcome, Failure> {
    let mut stored = report.stored_member().ok_or_else(|| failed("the log has no cluster"))?;
    // The database has only committed entries.
    let commit = report.log.as_ref().map_or(0, |log| log.commit).max(stored.applied);
    drop(report);
    let (_, last) = stored.last;
    let identity = Identity { member: stored.id, cluster: stored.cluster };
    let us = stored.members.remove(&stored.id).ok_or_else(|| {
        cannot_raise(format!(
            "member {:x} is not in its own list of members; save its data with `etchutl salvage`, and restore that file",
            stored.id
        ))
    })?;
    let recovery = Recovery { new_member: us, state: salvage::state_config(), ..recovery };
    let revision = recovery.recover_alone(&files::disk(), stored.last, time::unix_ms());
    let revision = revision.map_err(cannot_raise)?;
    let forced = Forced {
        wal_commit: commit,
        commit: last,
        uncommitted: last.saturating_sub(commit),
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
