//! Archive access for `cluster init`: restores a snapshot of a point in time, or checks that the
//! archive is empty before an empty cluster is created.

use std::mem::DropGuard;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etch_archive::{Archive, Error, Moment, Step, Workspace, format_time};
use etch_archive_store::{Access, Cancel};
use etch_cluster::{ArchiveEnd, ArchivedMoment, CommandError, ReasonKind, Report};
use etch_disk::fs::{Disk as _, RealDisk};
use etch_gotext as go;
use etch_member::clock::unix_ms;
use etch_os::{log_info, log_warn};
use etch_state::copies::{CopyPosition, History};

use super::directory::snapshot_position;
use crate::ports::archive_end::{self, archived_moment, look_up};
use crate::process::commands::{InitialData, Upload};
use crate::process::host::blocking;
use crate::process::join_state::JoinState;

/// The time between two reports of a restore's progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Prepares the initial data of a new cluster, restoring the snapshot file from the archive if
/// requested. Refuses an unconfirmed empty start if the archive contains data.
pub(super) async fn prepare(
    join: &Arc<JoinState>,
    data: InitialData,
) -> Result<InitialData, CommandError> {
    join.current().restored = None;
    let join = Arc::clone(join);
    let cancel = Cancel::default();
    let _guard = DropGuard::new(cancel.clone(), |cancel| cancel.cancel());
    blocking(move || {
        match &data {
            InitialData::Archive(moment, timeline, file) => {
                let reporter = Arc::clone(&join);
                let access = Access::new(&join.process.config.archive.store)?;
                let archive = access.open_retrying(&cancel, move |line| report(&reporter, line))?;
                let restored = restore(&join, &archive, (*moment, *timeline), file, &cancel);
                join.process.set_report(Report::default());
                restored.map_err(refusal)?;
            }
            InitialData::Empty { is_confirmed: false } if join.process.config.archive.is_on() => {
                if has_timeline(&join, &cancel)? {
                    return Err("the archive has the data of a cluster: give --from-archive to restore it, or --empty to \
                                start without it. An empty cluster has no backup until the members get a new --archive-url"
                        .into());
                }
            }
            InitialData::Empty { .. } | InitialData::Snapshot(_) => {}
        }
        Ok(data)
    })
    .await
}

/// Selects the archive's latest state as the initial data. Returns `None` if no archive is
/// configured or the archive is empty.
pub(super) async fn latest(join: &Arc<JoinState>) -> Result<Option<InitialData>, CommandError> {
    let reader = Arc::clone(join);
    let cancel = Cancel::default();
    let _guard = DropGuard::new(cancel.clone(), |cancel| cancel.cancel());
    if !join.process.config.archive.has_url()
        || !blocking(move || has_timeline(&reader, &cancel)).await?
    {
        return Ok(None);
    }
    let file = Upload(Arc::clone(&join.upload_path).lock_owned().await);
    Ok(Some(InitialData::Archive(Moment::Latest, None, file)))
}

/// Reads the archive's highest revision and its end, before `data` is restored. Returns 0 and `None`
/// if the restore needs neither. An archive that cannot be read has no highest revision. It does not
/// prevent the restore, which then relies on the clock.
pub(super) async fn look_before_restore(
    join: &JoinState,
    data: &InitialData,
) -> (Option<i64>, Option<ArchiveEnd>) {
    let is_end = matches!(data, InitialData::Archive(Moment::Latest, None, _));
    if is_end || matches!(data, InitialData::Empty { .. }) || !join.process.config.archive.has_url()
    {
        return (Some(0), None);
    }
    let read = |archive: &Archive| {
        let end = archive_end::last(archive, None).map_err(|why| why.to_string());
        Ok((Some(archive.highest_revision()?), Some(end)))
    };
    look_up(&join.process.config, &join.archive_reader, read).await.unwrap_or_else(|why| {
        log_warn!(
            join.process.log,
            "cannot read the highest revision of the archive; raising the revision by the clock",
            "error" => why.to_string(),
        );
        (None, Some(Err(why.to_string())))
    })
}

/// Adds a warning to the output of `cluster init --from-archive`.
pub(super) fn warn(join: &JoinState, warning: &str) {
    if let Some(restored) = &mut join.current().restored {
        restored.warnings.push(warning.into());
    }
}

fn refusal(error: Error) -> CommandError {
    CommandError {
        is_temporary: matches!(error, Error::Store(_) | Error::Denied(_) | Error::Pruned(_)),
        why: error.to_string(),
    }
}

fn has_timeline(join: &JoinState, cancel: &Cancel) -> Result<bool, CommandError> {
    let archive =
        Access::new(&join.process.config.archive.store).and_then(|access| access.open(cancel));
    let timelines = archive?.timelines();
    Ok(!timelines.map_err(refusal)?.is_empty())
}

fn report(join: &JoinState, progress: &str) {
    join.process.set_report(Report {
        reason: Some(format!("{}: {progress}", ReasonKind::Restoring.prefix())),
        reason_kind: ReasonKind::Restoring,
        ..Report::default()
    });
}

fn restore(
    join: &JoinState,
    archive: &Archive,
    (moment, timeline): (Moment, Option<u32>),
    Upload(path): &Upload,
    cancel: &Cancel,
) -> Result<(), Error> {
    report(join, "looks for the moment");
    let mut target = archive.locate(moment, timeline)?;
    if join.process.config.archive.store.is_read_only {
        target.set_practice();
    }
    let disk = RealDisk::without_flush();
    disk.create_dir_all(join.process.config.data_dir.as_ref())
        .map_err(|why| Error::Local(format!("{}: {why}", join.process.config.data_dir)))?;
    let mut percent = 0;
    let mut entries = 0;
    let mut reported = Instant::now();
    let began = reported;
    let mut warnings = Vec::new();
    let mut watcher = |step: Step<'_>| {
        match step {
            Step::Downloaded { done, total } => percent = done * 100 / total,
            Step::Applied(count) => entries += count,
            Step::SkippedBase(why) => {
                log_warn!(join.process.log, "trying an older base", "error" => why.to_string());
                warnings.push(format!("{why}; replayed from an older base"));
            }
            Step::Doubt(why) => {
                warnings.push(why.to_string());
                log_warn!(join.process.log, "restoring a doubtful moment", "reason" => why);
            }
            _ => {}
        }
        if reported.elapsed() >= REPORT_INTERVAL {
            reported = Instant::now();
            // Include the elapsed time, so that the report changes even while neither counter
            // advances.
            let seconds = began.elapsed().as_secs();
            report(join, &format!("{percent} % of the base, {entries} entries, after {seconds} s"));
        }
        if cancel.is_canceled() { Err(Error::Interrupted) } else { Ok(()) }
    };
    let to = Workspace { disk: Arc::new(disk), path: path.to_path_buf() };
    let mark = archive.restore(&target, Some(unix_ms()), &to, &mut watcher)?.mark;
    log_info!(
        join.process.log,
        "restored from the archive",
        "timeline" => target.timeline.number,
        "revision" => mark.revision,
        "time" => format_time(mark.time_ms),
    );
    warnings.extend(quota_warning(join, path));
    // The file's revision has been raised already, so describe the data as it was in the archive.
    let position = snapshot_position(path).map(|file| CopyPosition {
        history: History { members: file.history.members, ..target.timeline.history() },
        revision: mark.revision,
        ..file
    });
    let moment =
        ArchivedMoment { warnings, position, ..archived_moment(target.timeline.number, mark) };
    join.current().restored = Some(Box::new(moment));
    Ok(())
}

fn quota_warning(join: &JoinState, restored: &Path) -> Option<String> {
    // A negative value disables the quota.
    let quota = u64::try_from(join.process.config.quota()).ok()?;
    // Lossy: the size only decides about a warning.
    let size = Some(restored.metadata().ok()?.len()).filter(|size| *size >= quota)?;
    log_warn!(join.process.log, "the restored database exceeds the quota", "size" => size, "quota" => quota);
    Some(format!(
        "the restored database has {}, and the quota is {}: writes fail until all members have a higher \
         --quota-backend-bytes",
        go::size(size),
        go::size(quota)
    ))
}
