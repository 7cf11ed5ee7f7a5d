//! What `cluster init` needs of the archive: a snapshot of a moment, or the proof that there is no data to lose. Not
//! here: founding from that snapshot (`directory`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use etch_archive::{Archive, Error, Moment, Step, Workspace, format_time};
use etch_archive_store::{Access, Cancel};
use etch_disk::fs::{Disk as _, RealDisk};
use etch_host::{log_info, log_warn};
use etch_membership::Report;

use super::directory::blocking;
use crate::join_state::{Data, JoinState, Upload};

/// The time between two reports of a restore's progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Cancels when the process stops, which drops the future that has it.
struct CancelOnDrop(Cancel);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// Returns the data once its file is complete.
pub(super) async fn prepare(join: &Arc<JoinState>, data: Data) -> Result<Data, String> {
    if !join.config.archive.is_on()
        || matches!(data, Data::Snapshot(_) | Data::Empty { is_confirmed: true })
    {
        return Ok(data);
    }
    let (join, cancel) = (Arc::clone(join), Cancel::default());
    let _guard = CancelOnDrop(cancel.clone());
    blocking(move || {
        let archive = Access::new(&join.config.archive.store)?.open(&cancel)?;
        match &data {
            Data::Archive(moment, timeline, file) => {
                let restored = restore(&join, &archive, (*moment, *timeline), file, &cancel);
                join.set_report(Report::default());
                restored.map_err(|why| why.to_string())?;
            }
            _ if archive.timelines().map_err(|why| why.to_string())?.is_empty() => {}
            _ => {
                return Err("the archive has the data of a cluster: give --from-archive to restore it, or --empty to \
                            start without it"
                    .into());
            }
        }
        Ok(data)
    })
    .await
}

fn restore(
    join: &JoinState,
    archive: &Archive,
    (moment, timeline): (Moment, Option<u32>),
    Upload(path): &Upload,
    cancel: &Cancel,
) -> Result<(), Error> {
    let target = archive.locate(moment, timeline)?;
    let disk = RealDisk::without_flush();
    disk.create_dir_all(join.config.data_dir.as_ref())
        .map_err(|why| Error::Local(format!("{}: {why}", join.config.data_dir)))?;
    let (mut percent, mut entries, mut reported) = (0, 0, Instant::now());
    let mut watcher = |step: Step<'_>| {
        match step {
            Step::Downloaded { done, total } => percent = done * 100 / total,
            Step::Applied(count) => entries += count,
            Step::SkippedBase(why) => {
                log_warn!(join.log, "trying an older base", "error" => why.to_string())
            }
            Step::Doubt(why) => log_warn!(join.log, "restoring a doubtful moment", "reason" => why),
            _ => {}
        }
        if reported.elapsed() >= REPORT_INTERVAL {
            reported = Instant::now();
            let reason =
                format!("restores from the archive: {percent} % of the base, {entries} entries");
            join.set_report(Report { reason: Some(reason), ..Report::default() });
        }
        if cancel.is_canceled() { Err(Error::Interrupted) } else { Ok(()) }
    };
    let to = Workspace { disk: Arc::new(disk), path: path.to_path_buf() };
    let mark = archive.restore(&target, true, &to, &mut watcher)?.mark;
    log_info!(join.log, "restored from the archive", "timeline" => target.timeline.number, "revision" => mark.revision, "time" => format_time(mark.time_ms));
    Ok(())
}
