//! The messages of `cluster init` and `cluster recover` about the backup archive. The members read
//! the archive; `etchctl` does not.

use std::time::Duration;

use etch_auto_join::{ArchiveEnd, ArchivedMoment, MemberStatus, Plan, Survey};
use etch_cli::columns::visible;
use etch_cli::{Failure, print_line};
use etch_gotext as go;
use futures_util::future::join_all;

use super::peers::Peers;

fn describe(
    ArchivedMoment { timeline, revision, time, age_seconds, .. }: &ArchivedMoment,
) -> String {
    let time = visible(time.as_bytes());
    let age = go::duration(Duration::from_secs(*age_seconds));
    format!("revision {revision} of timeline {timeline}, written by {time}, {age} ago")
}

/// Prints the point in time that the first member has restored from the archive, if any.
pub fn print_restored(survey: &Survey) -> Result<(), Failure> {
    let founder = survey.list.entries().first().and_then(|entry| survey.status(&entry.url));
    let Some(moment) = founder.and_then(|status| status.restored.as_ref()) else { return Ok(()) };
    for warning in &moment.warnings {
        eprintln!("Warning: {}", visible(warning.as_bytes()));
    }
    print_line(&format!("Restored {}.", describe(moment)))
}

/// Returns a message that says whether the archive has writes that the chosen survivor lacks.
/// Returns `None` if no reachable member has an archive.
pub fn advice(peers: &Peers, survey: &Survey, plan: &Plan) -> Option<String> {
    let status = survey.status(&plan.url)?;
    let chosen = status.member.as_ref().or(status.stored.as_ref())?;
    let urls = survey.answers.keys().filter(|url| survey.status(url).is_some());
    let ends = peers
        .parts
        .runtime
        .block_on(join_all(urls.map(|url| peers.archive_end(url, chosen.cluster))));
    let rank = |end: &ArchiveEnd| {
        end.as_ref().ok().map(|end| end.as_ref().map(|end| (end.revision, end.index)))
    };
    Some(compare(ends.into_iter().flatten().max_by_key(rank)?, survey.name(&plan.url), chosen))
}

fn compare(end: ArchiveEnd, name: &str, chosen: &MemberStatus) -> String {
    let revision = chosen.revision;
    let end = match end {
        Ok(Some(end)) => end,
        Ok(None) => return "The archive has no data of this cluster that can be restored.".into(),
        Err(why) => {
            return format!(
                "The archive cannot be read or compared, and may have more than {name}, which is at revision {revision}. Compare that revision with the output of `etch archive list`. The error is: {}",
                visible(why.as_bytes())
            );
        }
    };
    let has = if end.revision > revision && end.index > chosen.last_index {
        "has"
    } else if (end.revision, end.index) > (revision, chosen.applied) {
        // The result is uncertain: the archive's later entries may change only users or leases, and
        // the survivor's unapplied entries may be from a deposed leader.
        "may have"
    } else {
        return format!("The archive has no more than {name}. It ends with {}.", describe(&end));
    };
    format!(
        "The archive {has} writes that {name} lacks. It ends with {}; {name} is at revision {revision}. To keep them, do not \
         recover: check the archive with `etch archive verify`, stop all members, move their data directories away, start \
         them, and run `etchctl cluster init --from-archive`.",
        describe(&end)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_applied_entries_prove_that_the_survivor_has_all_of_the_archive() {
        let chosen =
            MemberStatus { revision: 5, applied: 10, last_index: 12, ..MemberStatus::default() };
        for (revision, index, want) in [
            (5, 10, "has no more"),
            (4, 99, "has no more"),
            (6, 12, "may have"),
            (5, 13, "may have"),
            (6, 13, "has writes"),
        ] {
            let end = ArchivedMoment { revision, index, ..ArchivedMoment::default() };
            assert!(compare(Ok(Some(end)), "a", &chosen).contains(want), "{revision} {index}");
        }
    }
}
