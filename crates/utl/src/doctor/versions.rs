//! Checks whether the data is too new or too old for the target release, whether the WAL has v2
//! requests that newer releases reject, and what changes for clients.

use etch_state::version::{ETCD, Version};

use super::facts::{Data, Log};
use super::finding::{Finding, OLDEST, Severity, Target};

/// The code of the finding for a version change that the database has not applied yet.
pub const PENDING: &str = "version-change-pending";

/// Runs the version checks, and adds the findings to `out`.
pub fn check(data: &Data, log: Option<&Log>, targets: &[Target], out: &mut Vec<Finding>) {
    let written = data.version;
    out.push(too_new(written, log.is_some(), targets));
    out.push(too_old(written, targets));
    if data.is_auth_enabled {
        out.push(stricter_auth(written, targets));
    }
    let downgrade = data.members.downgrade();
    if downgrade.enabled {
        let what = format!("a downgrade to {} is under way", downgrade.target_version);
        let action = "complete the downgrade, or run `downgrade cancel` once the cluster runs";
        let effect = "keeps the cluster at the lower version";
        let finding = Finding::new("downgrade", what, action);
        out.push(finding.on(targets, |_| Some((Severity::Note, effect))));
    }
    if let Some(log) = log {
        out.extend(pending_change(data, log, targets));
    }
}

fn too_new(written: Version, is_member: bool, targets: &[Target]) -> Finding {
    let short = format!("{}.{}", written.major, written.minor);
    let what = format!("the data is of version {short}");
    let can_lower = is_member && written <= ETCD.cluster();
    let action = match can_lower {
        true => {
            "run `downgrade enable` while the cluster runs, or stop all members and repair each of them"
        }
        false => "start the release that wrote the data, and run `downgrade enable` there",
    };
    let finding = Finding::new("version-too-new", what, action).on(targets, |target| {
        let text = match target.minor() {
            ..=OLDEST => "does not start: invalid downgrade; server version is lower than determined cluster version".to_owned(),
            _ => format!("does not start: version \"{written}\" is not supported"),
        };
        (written > target.version()).then_some((Severity::Error, text))
    });
    if can_lower { finding.repairable() } else { finding }
}

/// Returns the finding for unapplied entries that set the cluster version or a downgrade. The target
/// would apply such an entry after its start, and so undo a repair. The entry cannot be dropped,
/// because other members may have applied it.
fn pending_change(data: &Data, log: &Log, targets: &[Target]) -> Option<Finding> {
    let changes = log.start.version_changes_after(&log.summary, data.applied);
    let (index, _) = changes.first()?;
    let newest = changes.iter().filter_map(|(_, version)| *version).fold(data.version, Ord::max);
    let what = format!(
        "entry {index} of the log sets the cluster version or a downgrade, and the database ends at entry {}",
        data.applied
    );
    let action = "start all members with the release that they ran last, including the repaired members. Wait until all \
     have been healthy for a minute, so that the version settles. Then stop them, and repair each member again";
    Some(Finding::new(PENDING, what, action).on(targets, |target| {
        let effect = "can stop when it applies the entry";
        (newest.cluster() > target.version()).then_some((Severity::Error, effect))
    }))
}

/// Returns the finding for an upgrade that skips a minor version, which etcd does not support.
fn too_old(written: Version, targets: &[Target]) -> Finding {
    let what = format!("the data is of version {}.{}", written.major, written.minor);
    let next = written.minor + 1;
    let action = format!("upgrade to etcd 3.{next} first");
    Finding::new("version-skipped", what, action).on(targets, |target| match target {
        Target::Etcd(minor) if minor > next => {
            Some((Severity::Warning, "does not support this upgrade, because it skips a release"))
        }
        _ => None,
    })
}

/// Returns the finding for the calls that etcd left open to all clients before 3.5.28 and 3.6.9. The
/// data does not tell the patch release that wrote it.
fn stricter_auth(written: Version, targets: &[Target]) -> Finding {
    const FIRST_ALWAYS_STRICT: u32 = 7;
    let what = "authentication is on, and etcd before 3.5.28 and 3.6.9 answered some calls without a login";
    let action = "if you run such a release, first make sure that all clients log in for these calls. Patroni 4.0 and 4.1.0 do not, and demote their primary: upgrade Patroni";
    let effect = "needs a login for the member list, the status, the alarms and leases, and the role root for a compaction";
    Finding::new("login-required", what, action).on(targets, |target| {
        let is_affected = written.minor < target.minor().min(FIRST_ALWAYS_STRICT);
        is_affected.then_some((Severity::Warning, effect))
    })
}

/// Reports v2 data and v2 requests. etcd 3.6 removed the v2 API, but members of 3.5 and older
/// publish their names through v2 requests. `may_drop` says whether etch starts on v2 data.
pub fn old_requests(log: &Log, may_drop: bool, targets: &[Target], out: &mut Vec<Finding>) {
    let (any, by_client) = log.summary.old_requests();
    let index = |position: u64| log.start.note.index() + position + 1;
    if log.start.has_v2_content || by_client.is_some() {
        let keep =
            "if they are needed, write them as v3 keys while etcd 3.5 runs; a repair drops them";
        let (what, action) = match (log.summary.old_write(), by_client) {
            (Some(write), _) => (
                format!("v2 keys, users or roles: in the log from entry {} on", index(write)),
                keep,
            ),
            (None, Some(read)) if !log.start.has_v2_content => (
                format!(
                    "v2 reads (such as health checks of etcd 3.4), but no v2 keys: in the log from entry {} on",
                    index(read)
                ),
                "a repair drops them, and no data is lost",
            ),
            (None, _) => ("v2 keys, users or roles: in the newest snapshot file".to_owned(), keep),
        };
        let finding = Finding::new("v2-data", what, action).repairable();
        let has_content = log.start.has_v2_content || log.summary.old_write().is_some();
        out.push(finding.on(targets, |target| match target {
            Target::Etch if has_content && may_drop => Some((Severity::Warning, "drops them")),
            Target::Etch if has_content => Some((
                Severity::Error,
                "does not start, unless --v2-deprecation=write-only-drop-data permits it to drop them",
            )),
            Target::Etch => Some((Severity::Note, "leaves them out")),
            Target::Etcd(..=5) => {
                Some((Severity::Note, "is the last release that serves the v2 data"))
            }
            Target::Etcd(6) if by_client.is_some() => {
                Some((Severity::Error, "stops: detected disallowed v2 WAL"))
            }
            Target::Etcd(6) => Some((
                Severity::Error,
                "does not start: detected disallowed custom content in v2store",
            )),
            Target::Etcd(_) => None,
        }));
    }
    if let Some(position) = any {
        let what =
            format!("requests of etcd 3.5 or older in the log, from entry {} on", index(position));
        let action = "repair the data directory, or run etcd 3.6 until its next raft snapshot (--snapshot-count=1 \
         makes one soon)";
        let finding = Finding::new("old-requests", what, action).repairable();
        // A target has no patch number, so report the severity for the oldest patch release.
        let effect = match by_client {
            Some(_) => {
                "stops: unmarshal should never fail (from 3.7.4 on: unexpected non-metadata legacy v2 request)"
            }
            None => "stops: unmarshal should never fail (from 3.7.4 on, it starts)",
        };
        out.push(finding.on(targets, |target| match target {
            Target::Etcd(7..) => Some((Severity::Error, effect)),
            _ => None,
        }));
    }
}
