//! Decides whether a log belongs to a database. The decision depends only on the contents of the two, and never on the
//! names or places of files. `docs/internals/format.md` explains the rules.

use super::{Database, Log};
use crate::restore;

/// How a log relates to a database.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Fit {
    /// The log has the request that the database's stamp names.
    Proven,
    /// Nothing shows whether the database has followed the log.
    Plausible,
    /// etcdctl 3.4 has restored the database, and has written this log.
    RestoredByOldTool,
    /// The log lacks the last entry of the database.
    LogEndsEarly,
    /// The database is freshly restored, but a leader has committed later entries to the log.
    OlderThanRestore,
    /// The database has followed another log. The text gives the evidence.
    OtherHistory(String),
}

/// Compares a database with a log. The first rule that applies decides.
pub(super) fn fit(database: &Database, log: &Log) -> Fit {
    let applied = database.applied;
    // An uncommitted entry may have been replaced in a part of the log that is lost.
    let differs = |index: u64, evidence: String| match index <= log.commit {
        true => Fit::OtherHistory(evidence),
        false => Fit::LogEndsEarly,
    };
    let stamp = database.stamp.filter(|it| (log.start.index() + 1..=log.last).contains(&it.index));
    if let Some(stamp) = stamp.filter(|stamp| log.stamped_request != Some(stamp.request)) {
        let index = stamp.index;
        return differs(
            index,
            format!("the database has applied another request as entry {index}"),
        );
    }
    // A recovery appends entries in the term of the restore, which leave the database fresh.
    let has_served = log.commit > applied && log.term_at(log.commit) > Some(restore::TERM);
    if database.is_freshly_restored && (has_served || log.gap.is_some()) {
        return Fit::OlderThanRestore;
    }
    let Some(logged) = log.term_at(applied) else { return Fit::LogEndsEarly };
    if stamp.is_some() {
        return Fit::Proven;
    }
    let stored = database.term;
    let is_log_of_restore = (log.start.index(), logged) == (applied, restore::TERM);
    // etcd 3.4 leaves the term of an earlier restore unchanged.
    let has_old_table = stored != restore::TERM || database.has_run;
    if is_log_of_restore && has_old_table && database.stamp.is_none() {
        return Fit::RestoredByOldTool;
    }
    // etcd 3.4 maintains neither the term nor the members in the database.
    if !database.has_version(5) {
        return Fit::Plausible;
    }
    // With --force-new-cluster, releases before 3.7 can replace applied entries with entries of a later term.
    let conflicts = logged < stored || (logged > stored && database.has_version(7));
    // A damaged log may be read from the start of a segment, where the term is unknown.
    if conflicts && logged > 0 && stored > 0 {
        let evidence = format!(
            "entry {applied} has term {logged} in the log, and term {stored} in the database"
        );
        return differs(applied, evidence);
    }
    if have_no_common_member(database, log) {
        return Fit::OtherHistory("they have no member in common".into());
    }
    Fit::Plausible
}

/// Whether both sides name members, and none of the log's members is known to the database.
fn have_no_common_member(database: &Database, log: &Log) -> bool {
    let table = &database.members;
    // The second record of the voters keeps one changed bit in etcd's database from deciding.
    let is_known = |id: u64| {
        table.get(id).is_some() || table.is_removed(id) || database.noted_voters.contains(&id)
    };
    let logged: Vec<u64> = log.configuration.iter().flat_map(|known| known.iter()).collect();
    !table.is_empty() && !logged.is_empty() && !logged.into_iter().any(is_known)
}
