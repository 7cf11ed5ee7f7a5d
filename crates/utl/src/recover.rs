//! `recover`: makes a stopped member the only member of its cluster after a loss of quorum. It does
//! once what `--force-new-cluster` does at each start.

use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use etch_cli::{Args, Command, Failure, Flag, Matches, print_line};
use etch_disk::fs::Open;
use etch_disk::wal;
use etch_gotext as go;
use etch_raft_node::{Forced, Identity, MemoryShares, Recovered, Recovery};

use crate::{doctor, exit, failed, files};

const LONG: &str = "\
Removes all other members from the cluster of a stopped member, which keeps its keys and all writes in its log. It then
starts as a cluster of one, with its usual settings. Use this if half of the members or more are lost for good.

It cannot be undone: copy the directory first. The other members are not asked. Stop them, and never start them with
their old data again.
";

/// Defines the `recover` command.
pub fn command() -> Command {
    let short = "Makes a stopped member the only one of its cluster, after the quorum was lost";
    let wal_dir = "Path to the WAL directory (use <data-dir> if none given)";
    Command::new("recover <data-dir>", short, run)
        .args(Args::Exactly(1))
        .flags(vec![Flag::text("wal-dir", "", wal_dir)])
        .example("  etchutl recover /var/lib/etcd")
        .long(LONG)
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let dir = Path::new(&matches.args[0]);
    files::must_exist(dir)?;
    if !files::is_dir(dir)? || !files::is_dir(&dir.join("member"))? {
        return Err(Failure::new(exit::ERROR, doctor::no_member(dir)));
    }
    let given = Some(matches.text("wal-dir")).filter(|given| !given.is_empty());
    let wal_dir = given.map_or_else(|| files::wal_dir(dir), PathBuf::from);
    // Waits for a server that is still stopping. Recovery takes the lock again.
    drop(files::hold(&files::db_path(dir), matches, Open::Write)?);
    // Fail if the WAL is missing, because recovery would create an empty WAL.
    if !wal::exists(files::disk().as_ref(), &wal_dir).map_err(failed)? {
        let why = format!("there is no WAL in {}; see --wal-dir", wal_dir.display());
        return Err(Failure::new(exit::ERROR, why));
    }
    let recovery = Recovery {
        may_create: false,
        force_new_cluster: true,
        // Keep as few applied entries in memory as possible.
        memory: MemoryShares(0),
        ..Recovery::new(&wal_dir, dir.join("member").join("snap"))
    };
    let recovered = recovery.open(&files::disk());
    let Recovered { identity, forced, wal, .. } =
        recovered.map_err(|why| Failure::new(exit::ERROR, why.to_string()))?;
    wal.close().map_err(|why| Failure::new(exit::ERROR, why.to_string()))?;
    keep_owner(&wal_dir)
        .map_err(|why| Failure::new(exit::ERROR, go::io_error("chown", &wal_dir, &why)))?;
    forced.map_or(Ok(()), |forced| print(identity, &forced))
}

/// Changes the owner of root-owned WAL files to the directory's owner. Recovery may have created a
/// segment, which the server must be able to write.
fn keep_owner(wal_dir: &Path) -> io::Result<()> {
    let owner = fs::metadata(wal_dir)?;
    for entry in fs::read_dir(wal_dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if metadata.is_file() && metadata.uid() == 0 && owner.uid() != 0 {
            chown(entry.path(), Some(owner.uid()), Some(owner.gid()))?;
        }
    }
    Ok(())
}

fn print(Identity { member, cluster }: Identity, forced: &Forced) -> Result<(), Failure> {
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
    print_line(&format!(
        "Member {member:x} is the only member of cluster {cluster:x}. Start it with its usual settings."
    ))
}
