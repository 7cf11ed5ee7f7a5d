//! Reads a data directory without changing it. The start and the tools all call [`Recovery::examine`], and ask the
//! [`Report`] what its findings allow, so they cannot disagree about a directory.
//!
//! `fit` decides whether the log belongs to the database, and `findings` has the table of verdicts.

mod database;
mod findings;
mod fit;
mod log;
mod marks;
mod report;

use etch_disk::fs::Disk;
use etch_disk::snap;
use etch_state::configuration::Difference;

pub use self::database::Database;
pub use self::findings::{DAMAGE_ADVICE, Finding, Kind, Purpose, Verdict};
use self::fit::{Fit, fit};
pub use self::log::Log;
pub use self::marks::Mark;
pub use self::report::Report;
use crate::recover::{RECOVERED, at, exists};
use crate::{RecoverError, Recovery};

/// A database that has not replaced the file `db` yet, because a crash has interrupted that work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pending {
    /// The database that a recovery has built.
    Recovery,
    /// The database that the leader has sent.
    Installation,
}

impl Recovery {
    /// Reads the directory, and changes nothing. No server may be using the directory.
    ///
    /// # Errors
    /// The database or a directory cannot be read. A log that cannot be read is a finding.
    pub fn examine(&self, disk: &dyn Disk) -> Result<Report, RecoverError> {
        let mut report = self.read_files(disk)?;
        let is_incomplete = report.log.is_none() || report.database.snapshot.is_none();
        let restoring = self.member_dir().with_file_name(snap::RESTORING);
        // A restore with `--wal-dir` puts the log in place before the database.
        if is_incomplete && exists(disk, &restoring)? {
            report.findings.push(Finding::unfinished_restore(&restoring));
        }
        report.findings.extend(self.distrust(disk)?);
        self.compare_files(disk, &mut report)?;
        if self.has_mark(disk, Mark::Outvoted)? {
            report.findings.push(Finding::outvoted(self.member_dir()));
        }
        Ok(report)
    }

    /// Reads the database that a start would use, and the log from that database's snapshot on.
    fn read_files(&self, disk: &dyn Disk) -> Result<Report, RecoverError> {
        let database = |name: &str| {
            let path = self.snap_dir.join(name);
            Database::read(disk, &path, self.backend.checks).map_err(at(&path))
        };
        if !self.has_wal(disk)? {
            return Ok(Report::new(database(snap::DATABASE)?, None, None));
        }
        let recovered = database(RECOVERED)?;
        if recovered.snapshot.is_some()
            && let Some(log) = Log::read(disk, self, &recovered).for_recovery(&recovered)?
        {
            return Ok(Report::new(recovered, Some(log), Some(Pending::Recovery)));
        }
        let stored = database(snap::DATABASE)?;
        let log = Log::read(disk, self, &stored);
        if let Some(gap) = &log.gap {
            let sent = database(&snap::database_name(gap.index()))?;
            if sent.snapshot.is_some() {
                let log = Log::read(disk, self, &sent);
                return Ok(Report::new(sent, Some(log), Some(Pending::Installation)));
            }
        }
        Ok(Report::new(stored, Some(log), None))
    }

    /// Adds the findings about the database and the log as a pair.
    fn compare_files(&self, disk: &dyn Disk, report: &mut Report) -> Result<(), RecoverError> {
        let Report { database, findings, .. } = report;
        let wal_dir = &self.wal_dir;
        // The log of a restore follows from its database, so nothing is lost without that log.
        let is_derivable =
            database.is_freshly_restored && database.members.len() as u64 == database.applied;
        let Some(log) = report.log.as_ref().filter(|log| !(is_derivable && log.is_unused())) else {
            findings.push(match is_derivable {
                true => Finding::restored_without_log(database, wal_dir),
                false => Finding::missing_log(database, wal_dir),
            });
            return Ok(());
        };
        let fault = log.fault.as_ref().map(|error| Finding::log_fault(error, wal_dir));
        if log.fault.as_ref().is_some_and(|error| !error.is_damage()) {
            findings.extend(fault);
            return Ok(());
        }
        let fit = fit(database, log);
        report.is_proven = fit == Fit::Proven;
        match (fit, &log.gap) {
            (Fit::OtherHistory(evidence), _) => {
                findings.push(Finding::other_history(database, wal_dir, &evidence));
            }
            (Fit::OlderThanRestore, _) => {
                findings.push(Finding::older_than_restore(database, wal_dir));
            }
            // A log cannot be read across a leader's snapshot, which is no further fault.
            (_, Some(gap)) if !log.bridges_gap => {
                findings.push(Finding::gap(Kind::Gap, database, wal_dir, gap.index()));
            }
            (_, Some(gap)) => {
                findings.push(Finding::gap(Kind::OldDatabase, database, wal_dir, gap.index()));
                findings.extend(fault);
            }
            _ if fault.is_some() => findings.extend(fault),
            (Fit::LogEndsEarly, _) => findings.push(Finding::log_ends_early(database, log)),
            (Fit::RestoredByOldTool, _) => {
                report.restored_members = log.initial_members(disk)?;
                findings.push(Finding::restored_by_old_tool(database));
            }
            (Fit::Proven | Fit::Plausible, _) => findings.extend(owner_finding(database, log)),
        }
        Ok(())
    }
}

/// Returns a finding if the member that owns the log is not in the database's table of members.
fn owner_finding(database: &Database, log: &Log) -> Option<Finding> {
    let (us, table) = (log.identity?.member, &database.members);
    let in_log = log.configuration.as_ref();
    let differences = in_log.filter(|_| !database.has_exact_members()).map(|it| it.compare(table));
    if table.is_removed(us) || differences.unwrap_or_default().contains(&(us, Difference::Removed))
    {
        return Some(Finding::removed());
    }
    // A member that joins may have stopped before its own addition, and a replica is never added.
    let is_to_come = in_log.is_some_and(|in_log| !in_log.has_had(us));
    let is_known = table.is_empty() || table.get(us).is_some() || is_to_come;
    (!is_known).then(|| Finding::unknown_member(database, &log.dir, us))
}
