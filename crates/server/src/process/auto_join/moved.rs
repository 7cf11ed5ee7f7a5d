//! Finds the moves to other addresses that the operator must confirm, because a copy would look the
//! same. `archive::guard` lets no member upload until then.

use etch_cluster::{CommandError, Row};
use etch_disk::backend::open_read_only;
use etch_disk::fs::RealDisk;
use etch_member::{Member, may_run_at};
use etch_state::offline::voter_urls;

use crate::archive::guard::{is_empty, refusal};
use crate::process::commands::{Init, InitialData, Upload};
use crate::process::host::blocking;
use crate::process::join_state::JoinState;

/// Returns whether this is a restore at the old addresses, or a confirmed move. `highest_archived` is
/// the archive's highest revision, if the archive can be read.
///
/// # Errors
/// The restore is neither, and the archive is not known to be empty. The new cluster would then upload
/// nothing, and the operator could no longer confirm the move.
pub(super) async fn is_successor(
    join: &JoinState,
    init: &Init,
    highest_archived: Option<i64>,
) -> Result<bool, CommandError> {
    let (path, may_have_data) = match &init.data {
        InitialData::Empty { .. } => return Ok(false),
        InitialData::Archive(.., Upload(path)) => (path.to_path_buf(), true),
        InitialData::Snapshot(Upload(path)) => (path.to_path_buf(), highest_archived != Some(0)),
    };
    let old = blocking(move || voter_urls(&open_read_only(&RealDisk::new(), &path)?)).await;
    // Lossy: the restore itself reports a file that cannot be read.
    let old = old.unwrap_or_default();
    let is_successor = init.is_move || join.list().has_any_url(&old);
    if is_successor || old.is_empty() || !may_have_data || !join.process.config.archive.is_on() {
        return Ok(is_successor);
    }
    let cause = format!("the restored data is of members at other addresses ({})", old.join(","));
    let step =
        "make sure that those members are off, and give --confirm-move to `etchctl cluster init`";
    Err(refusal(&cause, step).into())
}

/// Returns whether `member` may run on a copy of a cluster that has a backup in the archive, and so
/// must not store its new peer URL by itself. Another voter that stays at its address shows that the
/// cluster is the original.
pub(super) async fn may_be_copy(join: &JoinState, member: &Member) -> bool {
    let config = &join.process.config;
    let is_in_place = |row: &Row| match row.id == member.identity.member {
        true => may_run_at(config, &row.peer_urls),
        false => !row.is_learner && join.list().has_any_url(&row.peer_urls),
    };
    let has_moved = !member.members().iter().any(is_in_place);
    has_moved
        && config.archive.is_on()
        && !matches!(is_empty(config, &join.archive_reader).await, Ok(true))
}
