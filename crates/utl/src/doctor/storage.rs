//! Checks free disk space, the backend quota and alarms.

use std::path::Path;

use etch_api::pb::etcdserverpb::AlarmType;
use etch_disk::fs::space::free_space;
use etch_disk::wal::SEGMENT_BYTES;
use etch_gotext as go;

use super::facts::Data;
use super::finding::{Finding, Severity, Target};
use super::settings::Settings;

/// etcd's default for `--quota-backend-bytes`.
const DEFAULT_QUOTA: u64 = 2 << 30;

/// Checks the quota and the alarms. `in_use` is the size of the database without free pages.
pub fn check(
    data: &Data,
    in_use: u64,
    settings: &Settings,
    targets: &[Target],
    out: &mut Vec<Finding>,
) {
    let quota = match settings.size("quota-backend-bytes") {
        None | Some(0) => Some(DEFAULT_QUOTA),
        Some(bytes) => u64::try_from(bytes).ok(),
    };
    let full = |size: u64| quota.is_some_and(|quota| size >= quota);
    let quota = go::size(quota.unwrap_or_default());
    let what = format!(
        "the database has {}, {} of it in use; the quota is {quota}",
        go::size(data.size),
        go::size(in_use)
    );
    let effect = "raises the alarm NOSPACE at the first write";
    let action = match full(in_use) {
        true => {
            "raise --quota-backend-bytes on every member, or compact the history. With etcd, also defragment afterwards"
        }
        false => "`etchutl defrag --data-dir DIR` makes the file smaller",
    };
    out.push(Finding::new("quota", what, action).on(targets, |target| {
        let size = if target == Target::Etch { in_use } else { data.size };
        full(size).then_some((Severity::Warning, effect))
    }));
    for alarm in data.alarms.list(AlarmType::None) {
        let (name, effect, action) = match alarm.alarm == i32::from(AlarmType::Corrupt) {
            true => (
                "CORRUPT",
                "refuses writes: corrupt cluster",
                "replace the member that differs, and then run `alarm disarm`",
            ),
            false => (
                "NOSPACE",
                "refuses writes: database space exceeded",
                "once the member runs, use `compaction`, then `defrag` if the member is etcd, and then `alarm disarm`",
            ),
        };
        let what = format!("the alarm {name} of member {:x} is raised", alarm.member_id);
        let finding = Finding::new("alarm", what, action);
        out.push(finding.on(targets, |_| Some((Severity::Warning, effect))));
    }
}

/// Checks the free space on the file systems of the database and the WAL.
pub fn check_free_space(
    snap: &Path,
    wal: &Path,
    data: Option<&Data>,
    targets: &[Target],
    out: &mut Vec<Finding>,
) {
    let free = |path: &Path| free_space(path).unwrap_or(u64::MAX);
    out.extend(no_room(free(wal), free(snap), data.map_or(0, |data| data.size), targets));
}

/// Returns a finding if the free bytes `wal` cannot hold another 64 MB segment, or the free bytes
/// `snap` cannot hold the second database that etcd's defragmentation writes.
fn no_room(wal: u64, snap: u64, size: u64, targets: &[Target]) -> Option<Finding> {
    let segment = wal < SEGMENT_BYTES;
    let database = snap < size;
    if !segment && !database {
        return None;
    }
    let what = match segment {
        true => format!("{} free where the log is written", go::size(wal)),
        false => {
            format!("{} free where the database is, which has {}", go::size(snap), go::size(size))
        }
    };
    Some(Finding::new("free-space", what, "make room").on(targets, |target| match target {
        _ if segment => Some((Severity::Warning, "stops when the log needs its next 64 MB")),
        Target::Etcd(_) => Some((Severity::Note, "cannot be defragmented")),
        Target::Etch => None,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_for_a_segment_and_for_a_second_database_is_needed() {
        let targets = [Target::Etcd(7), Target::Etch];
        let severity =
            |wal, snap, size| no_room(wal, snap, size, &targets).and_then(|f| f.severity());
        assert_eq!(severity(SEGMENT_BYTES, 100, 100), None);
        assert_eq!(severity(SEGMENT_BYTES - 1, 100, 100), Some(Severity::Warning));
        assert_eq!(severity(SEGMENT_BYTES, 99, 100), Some(Severity::Note));
    }
}
