//! `doctor`: reports problems that would affect the next release of etcd or etch when it starts on
//! a data directory or snapshot. `--repair` fixes some of them. Each group of checks has its own
//! module.

mod damage;
mod data_dir;
mod etch_only;
mod facts;
mod finding;
mod flags;
mod for_etch;
pub mod log;
mod members;
mod repair;
mod report;
pub mod settings;
mod storage;
mod swap;
#[cfg(test)]
mod tests;
mod unit;
mod versions;

use std::path::{Path, PathBuf};
use std::{fs, io};

use etch_cli::{Args, Command, Failure, Flag, Matches};
use etch_disk::backend::{Snapshot, open_read_only};
use etch_disk::fs::{Open, RealDisk};
use etch_gotext as go;
use etch_raft_node::{Recovery, directory};
use etch_state::version::ETCD;

use self::facts::{Data, Input, Log};
use self::finding::{Finding, OLDEST, Target};
use self::report::Report;
use self::settings::Settings;
use crate::{exit, files, print, torn};

const EXAMPLE: &str = "  \
  etchutl doctor /var/lib/etcd --config-file /etc/default/etcd
  etchutl doctor /var/lib/etcd --target 3.6 --repair";

const LONG: &str = "\
Reads a data directory that no server uses, or a snapshot, of etcd 3.4 to 3.7 or etch, and changes nothing unless
--repair is given. A repair works on a copy of the files. The copy replaces the files after it has been checked.
The old files are kept next to the new files until you remove them.

The exit status is 0 if nothing is wrong, 2 for warnings, 3 if a release would not start or serve, and 1 if the data cannot be
read or repaired.
";

/// Defines the `doctor` command.
pub fn command() -> Command {
    let target =
        "Release to check for: 3.Y for etcd, or etch (default: the next release of etcd, and etch)";
    let config = "File with the server's flags: etcd's configuration file, a pod's manifest, a systemd unit, ETCD_ variables";
    Command::new(
        "doctor <data-dir|snapshot>",
        "Finds and repairs problems that keep etch or the next etcd release from starting on this data",
        run,
    )
    .args(Args::Exactly(1))
    .flags(vec![
        Flag::text("config-file", "", config),
        Flag::text("target", "", target),
        Flag::text("wal-dir", "", "Path to the WAL directory (use <data-dir> if none given)"),
        Flag::switch("repair", "Repair what can be repaired, on a copy of the files"),
        Flag::switch("yes", "Repair without asking"),
    ])
    .example(EXAMPLE)
    .long(LONG)
}

fn run(matches: &Matches) -> Result<(), Failure> {
    print::check_format(matches)?;
    let settings = Settings::read(matches.text("config-file"))?;
    let path = Path::new(&matches.args[0]);
    files::must_exist(path)?;
    let input = input(path, matches, &settings)?;
    let asked = target(matches.text("target"))?;
    let doctor = Doctor { path, settings, asked };
    let database = input.database();
    let how = if matches.is_on("repair") { Open::Write } else { Open::Read };
    let held =
        files::exists(&database)?.then(|| files::hold(&database, matches, how)).transpose()?;
    let report = doctor.examine(&input)?;
    let report = match matches.is_on("repair") {
        true => repair::run(&doctor, &input, report, matches, held.as_deref())?,
        false => report,
    };
    drop(held);
    report.print(matches)?;
    report.status()
}

/// The options of a `doctor` run, which apply both to the original files and to a repaired copy.
struct Doctor<'p> {
    path: &'p Path,
    settings: Settings,
    /// The release given with `--target`, if any.
    asked: Option<Target>,
}

fn input(path: &Path, matches: &Matches, settings: &Settings) -> Result<Input, Failure> {
    if !files::is_dir(path)? {
        return Ok(Input::Snapshot(path.to_owned()));
    }
    let given = Some(matches.text("wal-dir")).filter(|dir| !dir.is_empty());
    let wal = given.or_else(|| settings.get("wal-dir"));
    let wal = wal.map_or_else(|| files::wal_dir(path), PathBuf::from);
    let member = path.join("member");
    let snap = member.join("snap");
    // Report missing permissions now, or the directories would appear empty or damaged.
    for dir in [&snap, &wal] {
        if let Err(e) = fs::read_dir(dir)
            && e.kind() == io::ErrorKind::PermissionDenied
        {
            return Err(Failure::new(exit::ERROR, go::io_error("open", dir, &e)));
        }
    }
    if !files::is_dir(&member)? {
        return Err(Failure::new(exit::ERROR, no_member(path)));
    }
    Ok(Input::Member { snap, wal })
}

/// Returns the error message for a path that is not a data directory, and suggests a nearby one.
/// For example, Debian's etcd keeps its data in `/var/lib/etcd/default`.
pub(crate) fn no_member(path: &Path) -> String {
    let why = format!("{} is not a data directory: it has no directory `member`", path.display());
    match etch_raft_node::data_nearby(files::disk().as_ref(), path).first() {
        Some(found) => format!("{why}; {} has one", found.display()),
        None => why,
    }
}

fn target(text: &str) -> Result<Option<Target>, Failure> {
    let wrong = || {
        let why = format!(
            "--target must be etch, or an etcd release from 3.{OLDEST} to 3.{}, not {text:?}",
            ETCD.minor
        );
        Failure::new(exit::BAD_ARGS, why)
    };
    match text {
        "" => Ok(None),
        "etch" => Ok(Some(Target::Etch)),
        _ => {
            let minor = text.strip_prefix("3.").and_then(|minor| minor.parse().ok());
            let minor = minor.filter(|minor| (OLDEST..=ETCD.minor).contains(minor));
            minor.map(|minor| Some(Target::Etcd(minor))).ok_or_else(wrong)
        }
    }
}

impl Doctor<'_> {
    /// Returns the releases to check: `--target` if given, and otherwise etch and the etcd release
    /// after the minor version `written`.
    fn targets(&self, written: Option<u32>) -> Vec<Target> {
        let next = (written.unwrap_or(ETCD.minor) + 1).clamp(OLDEST, ETCD.minor);
        self.asked.map_or_else(|| vec![Target::Etcd(next), Target::Etch], |asked| vec![asked])
    }

    /// Runs all checks without changing any file.
    fn examine(&self, input: &Input) -> Result<Report, Failure> {
        let report = input.report()?;
        let database = report.as_ref().map(|report| report.database.path.clone());
        let opened = open(&database.unwrap_or_else(|| input.database()));
        let data = opened.as_ref().ok().map(|(_, data)| data);
        let targets = self.targets(data.map(|data| data.version.minor));
        let mut out = Vec::new();
        flags::check(&self.settings, &targets, &mut out);
        let config = for_etch::check(&self.settings, &targets, &mut out);
        etch_only::check(&self.settings, &targets, &mut out);
        self.settings.unit.check(&targets, &mut out);
        data_dir::check(&self.settings, config.as_ref(), input, self.path, &targets, &mut out);
        let found = report.iter().flat_map(|report| &report.findings);
        out.extend(found.map(|finding| damage::of_directory(finding, &targets)));
        match &opened {
            Ok((database, data)) => {
                let checked = damage::check(input, report.as_ref(), database, &targets, &mut out);
                let in_use = checked.as_ref().map(|checked| checked.in_use);
                storage::check(
                    data,
                    in_use.unwrap_or(data.size),
                    &self.settings,
                    &targets,
                    &mut out,
                );
                let has_checksums = checked.is_some_and(|it| it.bare_nodes < it.nodes);
                self.judge(input, report.as_ref(), data, has_checksums, &targets, &mut out)?;
            }
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {
                return Err(Failure::new(exit::ERROR, e.to_string()));
            }
            Err(e) => out.push(damage::no_data(report.as_ref(), e, &targets)),
        }
        if let Input::Member { snap, wal } = input {
            storage::check_free_space(snap, wal, data, &targets, &mut out);
        }
        let written =
            data.map(|Data { version, .. }| format!("etcd {}.{}", version.major, version.minor));
        Ok(Report::new(self.path.display().to_string(), written, targets, out))
    }

    /// Runs the version and membership checks, which need a readable database.
    fn judge(
        &self,
        input: &Input,
        report: Option<&directory::Report>,
        data: &Data,
        has_checksums: bool,
        targets: &[Target],
        out: &mut Vec<Finding>,
    ) -> Result<(), Failure> {
        // Skip the membership checks for a snapshot, because a restore replaces all members.
        let Input::Member { snap, wal } = input else {
            versions::check(data, None, targets, out);
            return Ok(());
        };
        // The report has a WAL that stays unreadable, but not an error that passes.
        let is_reported = out.iter().any(|finding| finding.code.starts_with("damaged-"));
        let log =
            match report.and_then(directory::Report::own_log).map(|_| Log::read(wal, snap, data)) {
                Some(Err(why)) if !is_reported => return Err(Failure::new(exit::ERROR, why)),
                log => log.and_then(Result::ok),
            };
        versions::check(data, log.as_ref(), targets, out);
        if let Some(log) = &log {
            let (files, disk) = (Recovery::new(wal, snap), RealDisk::new());
            let has_run_etch = files.has_run_etch(&disk, has_checksums).map_err(crate::failed)?;
            let stage = self.settings.get("v2-deprecation");
            let may_drop = has_run_etch || stage.is_some_and(etch_config::may_drop_v2_content);
            versions::old_requests(log, may_drop, targets, out);
            damage::missing(wal, log, targets, out);
            if report.is_none_or(|report| report.restored_members.is_empty()) {
                members::check(data, log, &self.settings, targets, out);
            }
        }
        Ok(())
    }
}

fn open(path: &Path) -> io::Result<(Snapshot, Data)> {
    let database = open_read_only(&RealDisk::new(), path)?;
    let data = torn::check_buckets(&database)
        .and_then(|()| Data::read(&database))
        .map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", path.display())))?;
    Ok((database, data))
}
