//! `migrate`: sets the storage version, so that an older or newer etcd accepts the data directory.

use std::path::Path;

use anyhow::{anyhow, bail};
use etch_api::internal::{RequestKind, decode_entry};
use etch_api::pb::etcdserverpb::DowngradeVersionTestRequest;
use etch_api::pb::raftpb::{Entry, EntryType};
use etch_api::pb::walpb;
use etch_cli::{Command, Failure, Flag, Matches};
use etch_disk::backend::{Backend as _, Batch, Snapshot};
use etch_disk::wal::{self, Entries};
use etch_gotext as go;
use etch_state::offline::{self, FIRST_WRITTEN};
use etch_state::version::{ETCD, Version};
use prost::Message as _;
use serde_json::json;

use crate::{exit, failed, files, log};

/// The oldest supported target version. etcd 3.5 stores no storage version.
const OLDEST: Version = Version { major: 3, minor: 5, patch: 0 };

/// Defines the `migrate` command.
pub fn command() -> Command {
    let target = "Target etcd version to migrate contents of data dir. Minimal value 3.5. Format \"X.Y\" for example 3.6.";
    let force =
        "Ignore migration failure and forcefully override storage version. Not recommended.";
    Command::new(
        "migrate",
        "Migrates schema of etcd data dir files to make them compatible with different etcd version",
        run,
    )
    .flags(vec![
        Flag::text("data-dir", "", "Path to the etcd data dir").required(),
        Flag::text("target-version", "", target).required(),
        Flag::switch("force", force),
    ])
}

fn run(matches: &Matches) -> Result<(), Failure> {
    let target =
        parse(matches.text("target-version")).map_err(|why| Failure::new(exit::BAD_ARGS, why))?;
    let dir = Path::new(matches.text("data-dir"));
    let bolt = files::open_to_write(&files::db_path(dir), matches)?;
    let snapshot = bolt.snapshot();
    let current = detect(&snapshot).map_err(failed)?;
    if current == target {
        let fields = [("storage-version", json!(short(current)))];
        log::info("utl/migrate.rs", "storage version up-to-date", &fields);
        return Ok(());
    }
    let from_log = version_of_log(&files::wal_dir(dir)).map_err(failed)?;
    match check(current, target, from_log) {
        Ok(()) => {}
        Err(why) if matches.is_on("force") => {
            let fields = [("error", json!(why.to_string()))];
            log::info("utl/migrate.rs", "normal migrate failed, trying with force", &fields);
        }
        Err(why) => return Err(failed(why)),
    }
    let mut batch = Batch::new();
    offline::set_storage_version(&mut batch, target);
    bolt.commit(&mut batch).map_err(failed)?;
    report(target, matches.is_on("force"));
    Ok(())
}

fn report(target: Version, forced: bool) {
    match (forced, target >= FIRST_WRITTEN) {
        (true, false) => log::warn("utl/migrate.rs", "forcefully cleared storage version", &[]),
        (true, true) => {
            let fields = [("storage-version", json!(short(target)))];
            log::warn("utl/migrate.rs", "forcefully set storage version", &fields);
        }
        (false, _) => {
            let fields = [("new-storage-version", json!(target.to_string()))];
            log::info("utl/migrate.rs", "updated storage version", &fields);
        }
    }
}

fn short(version: Version) -> String {
    format!("{}.{}", version.major, version.minor)
}

fn parse(text: &str) -> anyhow::Result<Version> {
    let Some((major, minor)) = text.split_once('.').filter(|(_, minor)| !minor.contains('.'))
    else {
        bail!("wrong target version format, expected \"X.Y\", got {}", go::quote(text));
    };
    let number = |part: &str| {
        let number = go::parse_int(part, 0).ok().and_then(|n| u32::try_from(n).ok());
        number.ok_or_else(|| {
            let part = go::quote(part);
            anyhow!(
                "failed to parse target version: strconv.ParseInt: parsing {part}: invalid syntax"
            )
        })
    };
    let version = Version { major: number(major)?, minor: number(minor)?, patch: 0 };
    if version < OLDEST {
        bail!("target version \"{}\" not supported. Minimal \"3.5\"", short(version));
    }
    Ok(version)
}

/// Detects the storage version of a database. etcd 3.5 stores a term but no version, and older
/// releases store neither.
fn detect(snapshot: &Snapshot) -> anyhow::Result<Version> {
    if let Some(version) = offline::storage_version(snapshot)? {
        return Ok(version.cluster());
    }
    match offline::term(snapshot)? {
        0 => Err(anyhow!("missing term information")),
        _ => Ok(OLDEST),
    }
}

/// Checks that migrating from `current` to `target` is supported. `from_log` is the minimum version
/// that the WAL requires.
fn check(current: Version, target: Version, from_log: Option<Version>) -> anyhow::Result<()> {
    let plan = |why: String| anyhow!("cannot create migration plan: {why}");
    if current.major != target.major {
        return Err(plan("changing major storage version is not supported".into()));
    }
    let newest = ETCD.cluster();
    if target > current && target > newest {
        let next = current.minor.max(newest.minor) + 1;
        let next = Version { minor: next, ..newest };
        return Err(plan(format!("version \"{next}\" is not supported")));
    }
    if target < current && current > newest {
        return Err(plan(format!("version \"{current}\" is not supported")));
    }
    if let Some(needed) = from_log.filter(|needed| target < current && target < *needed) {
        bail!(
            "cannot downgrade storage, WAL contains newer entries, as the target version ({target}) is \
             lower than the version ({needed}) detected from WAL logs"
        );
    }
    Ok(())
}

/// Computes the minimum etcd version that can read the replayed WAL entries.
#[derive(Default)]
struct RequiredVersions {
    /// Each increase of the required version, with the position of the entry that caused it.
    versions: Vec<(u64, Version)>,
    count: u64,
    broken: Option<anyhow::Error>,
}

impl RequiredVersions {
    /// Records the version that `entry` requires. Only a `DowngradeVersionTest` request needs a
    /// release after 3.5, and it names that release itself. The bodies of other requests are not
    /// decoded.
    fn see(&mut self, entry: &Entry) -> Result<(), prost::DecodeError> {
        if entry.r#type() != EntryType::EntryNormal {
            return Ok(());
        }
        let request = decode_entry(&entry.data.clone().unwrap_or_default())?;
        if request.kind == Some(RequestKind::DowngradeVersionTest) {
            let test = DowngradeVersionTestRequest::decode(request.body)?;
            let named = test.ver.parse().unwrap_or(FIRST_WRITTEN).max(FIRST_WRITTEN);
            if self.versions.last().is_none_or(|(_, needed)| *needed < named) {
                self.versions.push((self.count, named));
            }
        }
        Ok(())
    }
}

impl Entries for RequiredVersions {
    fn truncate(&mut self, count: u64) {
        self.count = count;
        self.versions.retain(|(before, _)| *before < count);
    }

    fn push(&mut self, entry: Entry) {
        if let Err(e) = self.see(&entry) {
            self.broken
                .get_or_insert_with(|| anyhow!("failed to read wal: entry {}: {e}", entry.index()));
        }
        self.count += 1;
    }
}

/// Returns the oldest etcd version that can read the WAL after its newest snapshot, or `None` if
/// 3.5 can.
fn version_of_log(dir: &Path) -> anyhow::Result<Option<Version>> {
    let disk = files::disk();
    let newest = wal::newest_snapshot(disk.as_ref(), dir)
        .map_err(|e| anyhow!("failed to get the lastest snapshot: {e}"))?;
    let at = newest.unwrap_or_else(|| walpb::Snapshot::of(0, 0, None));
    let mut needs = RequiredVersions::default();
    wal::replay(disk.as_ref(), dir, &at, &mut needs)
        .map_err(|e| anyhow!("failed to read wal: {e}"))?;
    match needs.broken {
        Some(why) => Err(why),
        None => Ok(needs.versions.last().map(|(_, version)| *version)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn v(minor: u32) -> Version {
        Version { major: 3, minor, patch: 0 }
    }

    #[test]
    fn targets_are_read_as_etcdutl_reads_them() {
        assert_eq!(parse("3.6").unwrap(), v(6));
        let rows = [
            ("3", "wrong target version format, expected \"X.Y\", got \"3\""),
            ("3.4", "target version \"3.4\" not supported. Minimal \"3.5\""),
            (
                "a.b",
                "failed to parse target version: strconv.ParseInt: parsing \"a\": invalid syntax",
            ),
        ];
        for (text, why) in rows {
            assert_eq!(parse(text).unwrap_err().to_string(), why);
        }
    }

    #[test]
    fn a_log_that_an_old_etcd_cannot_read_forbids_the_way_back() {
        check(v(7), v(5), None).unwrap();
        check(v(5), v(7), Some(v(7))).unwrap();
        assert!(check(v(7), v(6), Some(v(7))).is_err());
        assert_eq!(
            check(v(7), v(9), None).unwrap_err().to_string(),
            "cannot create migration plan: version \"3.8.0\" is not supported"
        );
    }
}
