//! Compares the read replicas and the archive with the data that `cluster recover` or `cluster init`
//! continues with, and words the result. The members read the archive; `etchctl` does not.

use std::cmp::Ordering;
use std::time::Duration;

use etch_cli::columns::visible;
use etch_cli::{Failure, print_line};
use etch_cluster::health::Replica;
use etch_cluster::{
    ArchiveEnd, ArchivedMoment, CopyPosition, MemberStatus, Survey, Unordered, enumerate,
};
use etch_gotext as go;
use futures_util::future::join_all;

use super::peers::Peers;

/// How to get the data of a replica.
const SAVE_REPLICA: &str = "If the command fails, restart the replica, and copy the file \
    replica/previous.db from its data directory.";
/// How to continue with the data of the archive.
const RESTORE_ARCHIVE: &str = "check the archive with `etch archive verify`, stop all members, move \
    their data directories and any --wal-dir away, start them, and run `etchctl cluster init --from-archive`.";

/// The running copies of the data outside of the members.
pub struct Copies {
    pub replicas: Vec<Replica>,
    /// `None` if no member that answers has an archive.
    pub archive: Option<ArchiveEnd>,
}

/// Compares a copy with the `chosen` data. A position that could not be read is `None`.
fn compare(
    copy: Option<&CopyPosition>,
    chosen: Option<&CopyPosition>,
) -> Result<Ordering, Unordered> {
    copy.zip(chosen).map_or(Err(Unordered::MissingFacts), |(copy, chosen)| copy.compare(chosen))
}

fn is_newer(copy: Option<&CopyPosition>, other: Option<&CopyPosition>) -> bool {
    compare(copy, other).is_ok_and(Ordering::is_gt)
}

/// Asks all members for the end of the archive of `cluster`, and returns the most useful answer.
pub fn read_archive(peers: &Peers, survey: &Survey, cluster: u64) -> Option<ArchiveEnd> {
    let urls = survey.answers.keys().filter(|url| survey.status(url).is_some());
    let ends =
        peers.parts.runtime.block_on(join_all(urls.map(|url| peers.archive_end(url, cluster))));
    let rank = |end: &ArchiveEnd| {
        let end = end.as_ref().ok()?.as_ref();
        Some(end.map(|end| (end.timeline, end.index, end.position.is_some())))
    };
    ends.into_iter().flatten().max_by_key(rank)
}

impl Copies {
    fn archive_position(&self) -> Option<&CopyPosition> {
        self.archive.as_ref()?.as_ref().ok()?.as_ref()?.position.as_ref()
    }

    /// Returns the rows for the table of `cluster recover`: name, state, term, index and a mark.
    pub fn rows(&self, chosen: Option<&MemberStatus>) -> Vec<Vec<String>> {
        let row = |name: &str, state: &str, position: Option<&CopyPosition>| {
            let [term, index] = [position.map(|at| at.term), position.map(|at| at.index)]
                .map(|number| number.filter(|n| *n > 0).map_or("-".into(), |n| n.to_string()));
            let mark = match chosen.map(|chosen| compare(position, Some(&chosen.position()))) {
                Some(Ok(Ordering::Greater)) => "<- newer than the members",
                Some(Err(_)) => "<- cannot be ordered",
                Some(Ok(_)) | None => "",
            };
            vec![visible(name.as_bytes()), state.into(), term, index, mark.into()]
        };
        let replicas = self.replicas.iter().map(|r| row(&r.name, "replica", r.position.as_ref()));
        let archive = self.archive.as_ref().filter(|end| !matches!(end, Ok(None)));
        replicas.chain(archive.map(|_| row("-", "archive", self.archive_position()))).collect()
    }

    /// Returns the replica whose data the operator should prefer to `chosen` and to the archive.
    fn best_replica(&self, chosen: Option<&CopyPosition>) -> Option<&Replica> {
        let archive = self.archive_position();
        let is_needed = |replica: &&Replica| {
            let position = replica.position.as_ref();
            is_newer(position, chosen)
                && !(is_newer(archive, chosen)
                    && compare(archive, position).is_ok_and(Ordering::is_ge))
        };
        self.replicas.iter().filter(is_needed).reduce(|best, next| {
            if is_newer(next.position.as_ref(), best.position.as_ref()) { next } else { best }
        })
    }

    /// Returns a paragraph for each replica that cannot be ordered with the data called `name`.
    fn unordered_replicas(&self, name: &str, chosen: Option<&CopyPosition>) -> Vec<String> {
        let warn = |replica: &Replica| {
            let why = compare(replica.position.as_ref(), chosen).err()?;
            let replica = visible(replica.name.as_bytes());
            Some(format!(
                "The replica {replica} and {name} cannot be ordered: {why}. Either may have writes that the other lacks."
            ))
        };
        self.replicas.iter().filter_map(warn).collect()
    }

    /// Returns the paragraphs of the recovery plan about these copies. `name` is the chosen member.
    pub fn recovery_advice(&self, name: &str, chosen: &MemberStatus) -> Vec<String> {
        let position = Some(chosen.position());
        let best = self.best_replica(position.as_ref());
        let describe = |replica: &Replica| {
            format!("{} (revision {})", visible(replica.name.as_bytes()), replica.revision)
        };
        let mut advice = Vec::new();
        if !self.replicas.is_empty() {
            let mut text = format!(
                "{name} has revision {}. These read replicas will replace their data too: {}.",
                chosen.revision,
                enumerate(&self.replicas.iter().map(describe).collect::<Vec<_>>())
            );
            if let Some(replica) = best {
                text += &format!(
                    " To keep the newer writes, run `etchctl snapshot save` on {} and restore that file instead. {SAVE_REPLICA}",
                    visible(replica.name.as_bytes())
                );
            }
            advice.push(text);
        }
        advice.extend(self.unordered_replicas(name, position.as_ref()));
        advice.extend(self.archive.as_ref().map(|end| archive_advice(end, name, chosen, best)));
        advice
    }

    /// Returns the warnings of `cluster init` about copies that may have more than the `restored` data.
    fn restore_warnings(&self, restored: Option<&CopyPosition>) -> Vec<String> {
        const NAME: &str = "the restored data";
        let best = self.best_replica(restored);
        let mut warnings = self.unordered_replicas(NAME, restored);
        warnings.extend(best.map(|replica| {
            format!(
                "The replica {} is newer than {NAME}. The replica keeps its data as a file replica/kept-*.db in its \
                 data directory. To get the newer writes, restore that file.",
                visible(replica.name.as_bytes())
            )
        }));
        warnings.extend(match &self.archive {
            None | Some(Ok(None)) => None,
            Some(Err(why)) => Some(format!(
                "The archive cannot be read or compared, and may have more than {NAME}: {}",
                visible(why.as_bytes())
            )),
            Some(Ok(Some(end))) => {
                let ending = format!("It ends with {}.", describe(end));
                match compare(end.position.as_ref(), restored) {
                    Ok(Ordering::Greater) => Some(format!(
                        "The archive is newer than {NAME}. {ending} To get its writes, restore again with \
                         --from-archive --timeline {}.",
                        end.timeline
                    )),
                    Ok(_) => None,
                    Err(why) => Some(format!("The archive and {NAME} cannot be ordered: {why}. {ending}")),
                }
            }
        });
        warnings
    }
}

fn archive_advice(
    end: &ArchiveEnd,
    name: &str,
    chosen: &MemberStatus,
    best_replica: Option<&Replica>,
) -> String {
    let end = match end {
        Ok(Some(end)) => end,
        Ok(None) => return "The archive has no data of this cluster that can be restored.".into(),
        Err(why) => {
            return format!(
                "The archive cannot be read or compared, and may have more than {name}. See `etch archive list`. The error is: {}",
                visible(why.as_bytes())
            );
        }
    };
    let ending = format!("It ends with {}", describe(end));
    match compare(end.position.as_ref(), Some(&chosen.position())) {
        Ok(Ordering::Greater) => {
            let remedy = match best_replica {
                Some(replica) => {
                    format!("The replica {} is newer still.", visible(replica.name.as_bytes()))
                }
                None => format!("To keep them, do not recover: {RESTORE_ARCHIVE}"),
            };
            format!(
                "The archive has writes that {name} lacks. {ending}; {name} is at revision {}. {remedy}",
                chosen.revision
            )
        }
        Ok(_) => format!("The archive has no more than {name}. {ending}."),
        Err(why) => format!(
            "The archive and {name} cannot be ordered: {why}. Either may have writes that the other lacks. {ending}."
        ),
    }
}

fn describe(
    ArchivedMoment { timeline, revision, time, age_seconds, .. }: &ArchivedMoment,
) -> String {
    let time = visible(time.as_bytes());
    let age = go::duration(Duration::from_secs(*age_seconds));
    format!("revision {revision} of timeline {timeline}, written by {time}, {age} ago")
}

/// Prints the point in time that the first member has restored from the archive, if any. Warns of
/// copies that may have more than the data that the member has restored.
pub fn print_restored(survey: &Survey) -> Result<(), Failure> {
    let founder = survey.list.entries().first().and_then(|entry| survey.status(&entry.url));
    let Some(founder) = founder else { return Ok(()) };
    if let Some(copy) = &founder.restored_copy {
        let mut replicas = survey.searching_replicas();
        // Leave out replicas that have already copied the new cluster.
        let cluster = founder.member.as_ref().map(|member| member.cluster);
        replicas.retain(|replica| {
            cluster.is_none()
                || replica.position.as_ref().is_none_or(|at| at.history.cluster != cluster)
        });
        let copies = Copies { replicas, archive: copy.archive.clone() };
        for warning in copies.restore_warnings(copy.position.as_ref()) {
            eprintln!("Warning: {warning}");
        }
    }
    let Some(moment) = &founder.restored else { return Ok(()) };
    for warning in &moment.warnings {
        eprintln!("Warning: {}", visible(warning.as_bytes()));
    }
    print_line(&format!("Restored {}.", describe(moment)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(index: u64) -> MemberStatus {
        let known = MemberStatus { revision: 5, ..MemberStatus::default() };
        MemberStatus { last_term: 2, last_index: index, applied: index, ..known }
    }

    /// Replicas named r0, r1 and so on, and an archive, at these indexes. 0 stands for an unknown position.
    fn copies(replicas: &[u64], archive: u64) -> Copies {
        let position = |index| (index > 0).then(|| member(index).position());
        let replica = |(number, index): (usize, &u64)| Replica {
            name: format!("r{number}"),
            position: position(*index),
            ..Replica::default()
        };
        let end = ArchivedMoment { position: position(archive), ..ArchivedMoment::default() };
        Copies {
            replicas: replicas.iter().enumerate().map(replica).collect(),
            archive: Some(Ok(Some(end))),
        }
    }

    #[test]
    fn the_plan_recommends_only_the_newest_copy() {
        let parts = ["save` on r0", "save` on r1", "do not recover", "cannot be ordered"];
        for (replicas, archive, want) in [
            ([9, 10], 10, None),
            ([11, 12], 11, Some("save` on r1")),
            ([12, 11], 9, Some("save` on r0")),
            ([11, 12], 12, Some("do not recover")),
            ([0, 10], 10, Some("cannot be ordered")),
            ([9, 10], 0, Some("cannot be ordered")),
        ] {
            let advice = copies(&replicas, archive).recovery_advice("a", &member(10)).join(" ");
            for part in parts {
                assert_eq!(advice.contains(part), want == Some(part), "{part}: {advice}");
            }
        }
    }

    #[test]
    fn a_restore_warns_only_of_copies_that_may_have_more() {
        let warnings = |replica, archive| {
            copies(&[replica], archive).restore_warnings(Some(&member(10).position())).join(" ")
        };
        assert_eq!(warnings(10, 9), "");
        assert!(warnings(11, 10).starts_with("The replica r0 is newer"));
        assert!(warnings(10, 11).starts_with("The archive is newer"));
        assert!(warnings(0, 10).contains("cannot be ordered"));
    }
}
