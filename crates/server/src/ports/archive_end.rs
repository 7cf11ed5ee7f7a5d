//! Finds the archive's latest restorable point in time, for `cluster recover` and `cluster init`.

use std::mem::DropGuard;
use std::sync::Arc;
use std::thread::Builder;
use std::time::Duration;

use anyhow::anyhow;
use etch_archive::{Archive, Error, Mark, format_time};
use etch_archive_store::{Access, Cancel};
use etch_cluster::{ArchiveEnd, ArchivedMoment};
use etch_config::Config;
use etch_member::clock::unix_ms;
use tokio::sync::{Mutex, oneshot};

use crate::process::join_state::JoinState;

/// The timeout for reading the archive, so that an unavailable object store does not hold up a
/// recovery.
const TIMEOUT: Duration = Duration::from_secs(8);

/// Converts a timestamped position in the archive to the form that is shown to the operator.
pub fn archived_moment(
    timeline: u32,
    Mark { index, revision, time_ms, .. }: Mark,
) -> ArchivedMoment {
    let time = format_time(time_ms);
    let age_seconds = unix_ms().saturating_sub(time_ms) / 1000;
    ArchivedMoment { timeline, index, revision, time, age_seconds, ..ArchivedMoment::default() }
}

pub(super) async fn read(join: &JoinState, cluster: u64) -> ArchiveEnd {
    let query = move |archive: &Archive| last(archive, Some(cluster));
    look_up(&join.process.config, &join.archive_reader, query).await.map_err(|why| why.to_string())
}

/// Runs `query` on the archive, and gives up after [`TIMEOUT`]. The query holds the lock `reader`.
pub async fn look_up<T: Send + 'static>(
    config: &Config,
    reader: &Arc<Mutex<()>>,
    query: impl FnOnce(&Archive) -> Result<T, Error> + Send + 'static,
) -> anyhow::Result<T> {
    let flags = config.archive.store.clone();
    let cancel = Cancel::default();
    let _guard = DropGuard::new(cancel.clone(), |cancel| cancel.cancel());
    let read = async {
        // Allow only one archive read at a time, since this endpoint needs no login.
        let reader = Arc::clone(reader).lock_owned().await;
        let (sender, end) = oneshot::channel();
        let work = move || {
            let archive = Access::new(&flags).and_then(|access| access.open(&cancel));
            let _ = sender.send(archive.and_then(|archive| Ok(query(&archive)?)));
            drop(reader);
        };
        // The thread is never joined: it may hang in a network file system, which must not keep a
        // recovery from stopping the member.
        Builder::new().name("archive-end".into()).spawn(work)?;
        end.await?
    };
    let end = tokio::time::timeout(TIMEOUT, read).await;
    end.unwrap_or_else(|_| Err(anyhow!("the store does not answer in time")))
}

/// Returns the end of the newest timeline. Fails if that timeline is not of `cluster`.
pub fn last(archive: &Archive, cluster: Option<u64>) -> Result<Option<ArchivedMoment>, Error> {
    let timelines = archive.timelines()?;
    if let Some(problem) = timelines.problems().next() {
        return Err(Error::Damaged(problem.into()));
    }
    let Some(newest) = timelines.iter().next_back() else { return Ok(None) };
    let number = newest.number;
    let range = archive.range(newest)?;
    // The surviving member's data may predate a restore, and so have another cluster ID.
    if cluster.is_some_and(|cluster| cluster != newest.cluster) {
        return Err(Error::Refused(format!(
            "its newest timeline, {number}, is of a restored or another cluster"
        )));
    }
    if range.bases.is_empty() {
        return Err(Error::Refused(format!("its newest timeline, {number}, has no base")));
    }
    let position = Some(archive.position(&range)?);
    Ok(Some(ArchivedMoment { position, ..archived_moment(number, range.last()) }))
}
