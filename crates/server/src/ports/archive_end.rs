//! Reads the end of the archive for the plan of `cluster recover`. Not here: the page (`operator`).

use std::sync::Arc;
use std::thread::Builder;
use std::time::Duration;

use etch_archive::{Archive, Error, Mark, format_time};
use etch_archive_store::{Access, Cancel};
use etch_member::clock::unix_ms;
use etch_membership::{ArchiveEnd, ArchivedMoment};
use tokio::sync::oneshot;

use crate::join_state::JoinState;

/// A recovery must not wait long for a store that is down.
const TIMEOUT: Duration = Duration::from_secs(8);

/// Ends the requests to the archive when the future that waits for them is dropped.
pub struct CancelOnDrop(pub Cancel);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// A mark of a timeline, for the operator.
pub fn archived_moment(
    timeline: u32,
    Mark { index, revision, time_ms, .. }: Mark,
) -> ArchivedMoment {
    let (time, age_seconds) = (format_time(time_ms), unix_ms().saturating_sub(time_ms) / 1000);
    ArchivedMoment { timeline, index, revision, time, age_seconds, warnings: Vec::new() }
}

pub(super) async fn read(join: &JoinState, cluster: u64) -> ArchiveEnd {
    let (flags, cancel) = (join.config.archive.store.clone(), Cancel::default());
    let _guard = CancelOnDrop(cancel.clone());
    let read = async {
        // One at a time, since the page needs no login.
        let reader = Arc::clone(&join.archive_reader).lock_owned().await;
        let (sender, end) = oneshot::channel();
        let work = move || {
            let archive = Access::new(&flags).and_then(|access| access.open(&cancel));
            let _ =
                sender
                    .send(archive.and_then(|archive| {
                        last(&archive, cluster).map_err(|why| why.to_string())
                    }));
            drop(reader);
        };
        // It is never joined: it may hang in a network file system, and a recovery stops the member.
        Builder::new().name("archive-end".into()).spawn(work).map_err(|why| why.to_string())?;
        end.await.map_err(|why| why.to_string())?
    };
    let end = tokio::time::timeout(TIMEOUT, read).await;
    end.unwrap_or_else(|_| Err("the store does not answer in time".into()))
}

fn last(archive: &Archive, cluster: u64) -> Result<Option<ArchivedMoment>, Error> {
    let timelines = archive.timelines()?;
    if let Some(problem) = timelines.problems().next() {
        return Err(Error::Damaged(problem.into()));
    }
    let Some(newest) = timelines.iter().next_back() else { return Ok(None) };
    let (number, range) = (newest.number, archive.range(newest)?);
    // The survivor may have a disk from before a restore.
    if newest.cluster != cluster {
        return Err(Error::Refused(format!(
            "its newest timeline, {number}, is of a restored or another cluster"
        )));
    }
    if range.bases.is_empty() {
        return Err(Error::Refused(format!("its newest timeline, {number}, has no base")));
    }
    let last = archived_moment(number, range.last());
    range.end.map(|_| Some(last))
}
