//! Checks the state of each member: its revision never decreases, and its keys and hashes match the
//! log.
//!
//! In a single-member cluster the revision must not decrease across restarts either, because the
//! member replays its log before it serves. In a larger cluster a member may restart at a lower
//! revision and catch up.

use std::collections::BTreeMap;

use super::evidence::shown_by;
use super::{Report, Rule, show};
use crate::history::{History, Observation, Outcome, Response};
use crate::model::replay::Replay;
use etch_api::KeyRange;

/// One run of a member: its ID and its start count. The count is always zero in a single-member
/// cluster.
type Life = (u64, usize);

/// A revision that a member reported: `(request time, response time, revision)`.
type Shown = (u64, u64, i64);

/// Returns which run of the member was current at the time `at`.
fn life(history: &History, member: u64, at: u64) -> Life {
    let of = |start: &&(u64, u64)| start.0 == member && start.1 <= at;
    let alone = history.starts.iter().all(|(other, _)| *other == member);
    (member, if alone { 0 } else { history.starts.iter().filter(of).count() })
}

/// Checks that the revision that a member reports never decreases from one response to the next.
pub fn monotone(history: &History, report: &mut Report) {
    let mut by_life: BTreeMap<Life, Vec<Shown>> = BTreeMap::new();
    for op in &history.operations {
        if let Some(revision) = shown_by(op) {
            let life = life(history, op.member, op.ended_ns);
            by_life.entry(life).or_default().push((op.sent_ns, op.ended_ns, revision));
        }
    }
    for seen in &history.observations {
        let shown = (seen.at_ns, seen.at_ns, seen.revision);
        by_life.entry(life(history, seen.member, seen.at_ns)).or_default().push(shown);
    }
    for ((member, _), mut shown) in by_life {
        let mut ended: Vec<_> = shown.iter().map(|&(_, end, revision)| (end, revision)).collect();
        ended.sort_unstable();
        shown.sort_unstable();
        let mut next = 0;
        let mut highest = (0, 0);
        for (sent, _, revision) in shown {
            while next < ended.len() && ended[next].0 < sent {
                let (at, revision) = ended[next];
                if revision > highest.1 {
                    highest = (at, revision);
                }
                next += 1;
            }
            if revision < highest.1 {
                let asked = show::time(sent);
                let before = show::time(highest.0);
                report.broken(
                    Rule::RevisionFell,
                    format!(
                        "member {member:x} showed revision {revision} to what was asked at {asked}, and {} before, at {before}",
                        highest.1
                    ),
                );
                break;
            }
        }
    }
    compactions_monotone(history, report);
}

fn compactions_monotone(history: &History, report: &mut Report) {
    let mut highest: BTreeMap<Life, i64> = BTreeMap::new();
    for seen in &history.observations {
        let member = seen.member;
        let now = seen.compact_revision;
        let life = life(history, member, seen.at_ns);
        let last = highest.entry(life).or_insert(now);
        if now < *last {
            let at = show::time(seen.at_ns);
            report.broken(
                Rule::RevisionFell,
                format!("member {member:x} was compacted to {last}, and at {at} to {now}"),
            );
        }
        *last = now.max(*last);
    }
}

/// A `HashKV` result, with a description of where it came from.
struct Told {
    revision: i64,
    compacted: i64,
    hash: u32,
    who: String,
}

fn hashes(history: &History) -> Vec<Told> {
    let mut all = Vec::new();
    for op in &history.operations {
        if let Outcome::Ok(Response::HashKv(told)) = &op.outcome {
            let who = show::operation(op);
            let revision = told.hash_revision;
            let compacted = told.compact_revision;
            all.push(Told { revision, compacted, hash: told.hash, who });
        }
    }
    for seen in &history.observations {
        if let Some((revision, compacted, hash)) = seen.hash {
            let who = format!("member {:x} at {}", seen.member, show::time(seen.at_ns));
            all.push(Told { revision, compacted, hash, who });
        }
    }
    all
}

/// Checks that hashes with the same revision and compacted revision are equal on all members and at
/// all times. Skips hashes of a store without live keys, which depend on compaction progress, as in
/// etcd.
pub fn hashes_agree(history: &History, replay: Option<&Replay>, report: &mut Report) {
    let mut first: BTreeMap<(i64, i64), (u32, String)> = BTreeMap::new();
    let depends = |told: &Told| {
        replay.is_some_and(|r| r.model.hash_kv(told.revision, told.compacted).is_none())
    };
    for told in hashes(history).into_iter().filter(|told| !depends(told)) {
        let same = first
            .entry((told.revision, told.compacted))
            .or_insert_with(|| (told.hash, told.who.clone()));
        if same.0 != told.hash {
            report.broken(
                Rule::Hash,
                format!(
                    "at revision {} over compaction {}: {:08x} by {}, {:08x} by {}",
                    told.revision, told.compacted, told.hash, told.who, same.0, same.1
                ),
            );
        }
    }
}

/// Judges observations and hashes against the log.
pub fn check(history: &History, replay: &Replay, report: &mut Report) {
    // The model does not know how the keys of a restored store are laid out on disk, so such hashes
    // are only compared with each other.
    for told in hashes(history).into_iter().filter(|_| history.base.is_none()) {
        let right = replay.model.hash_kv(told.revision, told.compacted);
        report.checked.hashes += usize::from(right.is_some());
        if let Some(right) = right.filter(|right| *right != told.hash) {
            report.broken(
                Rule::Hash,
                format!(
                    "{} told {:08x} of revision {} over compaction {}; the log's keys make {right:08x}",
                    told.who, told.hash, told.revision, told.compacted
                ),
            );
        }
    }
    for seen in &history.observations {
        if let Some((rule, why)) = observed(seen, replay) {
            let member = seen.member;
            let at = show::time(seen.at_ns);
            report.broken(rule, format!("member {member:x} at {at}: {why}"));
        }
    }
}

fn observed(seen: &Observation, replay: &Replay) -> Option<(Rule, String)> {
    let newest = replay.model.revision();
    if seen.revision > newest {
        let why = format!("it is at revision {}, but the log ends at {newest}", seen.revision);
        return Some((Rule::Log, why));
    }
    let compacted = seen.compact_revision;
    if compacted > 0 && !replay.steps.iter().any(|step| step.compacted == compacted) {
        return Some((Rule::Compaction, format!("nobody compacted it to {compacted}")));
    }
    let keys = seen.keys.as_ref()?;
    let right = replay.model.range_at(&KeyRange::All, seen.revision);
    if keys.iter().eq(right.iter().copied()) {
        return None;
    }
    let wrong = keys.iter().find(|kv| !right.contains(kv));
    let missing = right.iter().find(|kv| !keys.contains(kv));
    Some((
        Rule::Keys,
        format!(
            "at revision {} it has {} keys, the log {}; one too many is {wrong:?}, one missing {missing:?}",
            seen.revision,
            keys.len(),
            right.len()
        ),
    ))
}
