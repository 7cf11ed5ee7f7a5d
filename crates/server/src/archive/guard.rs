//! Keeps copies, practice restores and stray servers from writing to a cluster's archive, and keeps an
//! empty cluster from taking the place of the archived one.

use std::sync::Arc;

use anyhow::{anyhow, ensure};
use etch_config::Config;
use etch_disk::backend::Backend as _;
use etch_member::{Member, may_run_at};
use etch_os::log_warn;
use etch_os::logging::Logger;
use etch_state::offline;
use tokio::runtime::Builder;
use tokio::sync::Mutex;

use crate::ports::archive_end::look_up;

/// Describes a refusal to write to the archive. `otherwise` is the next step for a cluster that
/// needs a backup.
pub fn refusal(cause: &str, otherwise: &str) -> anyhow::Error {
    anyhow!("{cause}. For a copy or a practice, set --archive-read-only. Otherwise {otherwise}")
}

/// Checks that a member may begin to upload. `is_foreign` says that the archive has only the data of
/// other clusters.
pub(super) fn check_may_upload(
    config: &Config,
    member: &Member,
    is_foreign: bool,
) -> anyhow::Result<()> {
    let members = member.members().clone();
    if let Some(us) = members.get(member.identity.member)
        && !may_run_at(config, &us.peer_urls)
    {
        let stored = us.peer_urls.join(",");
        return Err(refusal(
            &format!("its data is of a member at another address ({stored})"),
            &format!(
                "confirm the move with `etchctl member update {:x} --peer-urls URL`, or correct \
                 --initial-advertise-peer-urls",
                us.id
            ),
        ));
    }
    if !is_foreign {
        return Ok(());
    }
    let is_successor = match members.last_raise().restore_of(member.identity.cluster) {
        Some(restore) => restore.is_successor,
        // The tools for a restore by hand record only where the data comes from.
        None => {
            let former = offline::former_voters(&member.backend.snapshot())?;
            members.iter().flat_map(|row| &row.peer_urls).any(|url| former.contains(url))
        }
    };
    if is_successor {
        return Ok(());
    }
    Err(refusal(
        "the archive has only the data of other clusters, and this cluster is not known to replace one of them",
        "restore the archive if this cluster has lost its data, or give the members a new --archive-url",
    ))
}

/// Returns whether the archive has no data. See [`look_up`] for `reader`.
pub async fn is_empty(config: &Config, reader: &Arc<Mutex<()>>) -> anyhow::Result<bool> {
    look_up(config, reader, |archive| Ok(archive.timelines()?.is_empty())).await
}

/// Fails if the archive has data, beside which a server must not create an empty cluster. An archive
/// that cannot be read is no evidence. Must not be called from within a runtime.
pub fn check_may_begin_empty(config: &Config, log: &Logger) -> anyhow::Result<()> {
    if !config.archive.is_on() {
        return Ok(());
    }
    let runtime = Builder::new_current_thread().enable_time().build()?;
    let is_empty = runtime.block_on(is_empty(config, &Arc::default())).unwrap_or_else(|why| {
        log_warn!(log, "cannot read the archive; creating an empty cluster", "error" => why.to_string());
        true
    });
    ensure!(
        is_empty,
        "refusing to create an empty cluster in {}: the archive has the data of a cluster. If this server has lost \
         its data, correct --data-dir, or restore the result of `etch archive restore`. For a new cluster, set a new \
         --archive-url, or unset that flag and ETCD_ARCHIVE_URL",
        config.data_dir
    );
    Ok(())
}
