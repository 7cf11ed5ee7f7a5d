//! Keeps a restore at other addresses, such as a practice restore, from becoming the latest backup
//! in the archive.

use etch_cluster::CommandError;
use etch_disk::backend::open_read_only;
use etch_disk::fs::RealDisk;
use etch_state::members::{Member, Members};

use crate::process::commands::{Init, InitialData, Upload};
use crate::process::host::blocking;
use crate::process::join_state::JoinState;

/// Refuses an unconfirmed restore of data whose voters were all at other peer URLs, if the new cluster
/// would write to an archive that is not known to be empty. `highest_archived` is the archive's highest
/// revision, if the archive can be read.
pub(super) async fn check_confirmed(
    join: &JoinState,
    init: &Init,
    highest_archived: Option<i64>,
) -> Result<(), CommandError> {
    let path = match &init.data {
        _ if init.is_move || !join.process.config.archive.is_on() => return Ok(()),
        InitialData::Archive(.., Upload(path)) => path.to_path_buf(),
        InitialData::Snapshot(Upload(path)) if highest_archived != Some(0) => path.to_path_buf(),
        InitialData::Snapshot(_) | InitialData::Empty { .. } => return Ok(()),
    };
    let old = blocking(move || Members::load(&open_read_only(&RealDisk::new(), &path)?)).await;
    // The restore itself reports a file that cannot be read.
    let Ok(old) = old else { return Ok(()) };
    // Learners do not count, because an observer may have run on the machine for the practice.
    let voters: Vec<&Member> = old.iter().filter(|member| !member.is_learner).collect();
    let list = join.list();
    if voters.is_empty() || voters.iter().any(|voter| list.has_any_url(&voter.peer_urls)) {
        return Ok(());
    }
    let voters: Vec<String> = voters.into_iter().map(Member::listed).collect();
    Err(format!(
        "the restored data is of members at other addresses ({}), and the new cluster would become the latest backup \
         in the archive. For a practice restore, restart the members with --archive-read-only. If the new cluster \
         replaces the old members, make sure that they are off, and give --confirm-move to `etchctl cluster init`",
        voters.join(",")
    )
    .into())
}
