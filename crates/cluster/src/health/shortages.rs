//! Names the resource that a member is short of: disk space, CPU time, fast syncs or a good link.
//!
//! One cause gives one finding. A process that lacks CPU time measures slow syncs and slow round trips
//! too, so neither is reported for that process. Requests that time out beside a slow disk are no overload.

use std::collections::{BTreeMap, BTreeSet};

use super::{Judgment, Level, Resources, View, Vitals, Volume};
use crate::{MemberStatus, enumerate, majority};

/// A disk is nearly full if it has no room for two more segments of the WAL. A member stops when it
/// cannot create the next segment.
pub(super) const FREE_MIN: u64 = 2 * 64_000_000;
/// A disk is also nearly full if fewer files than this can be created.
pub(super) const FREE_INODES_MIN: u64 = 100;
/// A process lacks CPU time if one of its threads waits for a CPU for this share of the time.
const CPU_WAIT_PERCENT: u64 = 25;
/// Syncs that take longer than this make writes time out, because a write may wait for two syncs,
/// and clients usually wait 5 s.
const SYNC_MAX_MS: u64 = 2000;

pub(super) const MAKE_ROOM: &str = "Enlarge the disk, or delete other files from it. The process stops when \
    the disk is full.";
const MORE_CPU: &str = "Raise the CPU limit or the CPU request, or move other programs off the machine. \
    `etchctl top` shows the clients that cause the load. A lack of CPU time also makes the disk and the \
    network look slow.";
const LESS_LOAD: &str = "Run `etchctl top --sort=time` to see who causes the load, and `--sort=failed` to \
    see whose requests fail. Limit those clients, or add CPU time.";
const FASTER_DISK: &str = "Use a faster disk, or a disk that no other program uses.";

impl Resources {
    /// Returns a file system that is nearly full.
    pub(super) fn nearly_full(&self) -> Option<&Volume> {
        self.volumes.iter().find(|volume| volume.free < FREE_MIN || volume.lacks_inodes())
    }

    /// Whether the process waits for a CPU for so much of the time that it is reported.
    pub fn lacks_cpu(&self) -> bool {
        self.cpu_wait_percent >= CPU_WAIT_PERCENT
    }

    /// Whether the CPU, the disk or the network slows the process down.
    pub(super) fn is_slow(&self) -> bool {
        self.lacks_cpu() || self.slow_sync_ms.is_some() || !self.slow_links.is_empty()
    }

    /// Describes an overload, or else a lack of CPU time. Returns a text that follows the name of the process, and the
    /// advice. If `has_other_cause`, failed requests are not reported.
    pub(super) fn describe_load(&self, has_other_cause: bool) -> Option<(String, &'static str)> {
        let percent = self.cpu_wait_percent;
        let waited = self
            .lacks_cpu()
            .then(|| format!("has waited for a CPU for {percent} % of the last 30 s"));
        let Some(failed) = self.overload_failures.filter(|_| !has_other_cause) else {
            return Some((waited?, MORE_CPU));
        };
        let and = waited.map_or_else(String::new, |waited| format!("{waited}, and "));
        let text =
            format!("{and}is overloaded: {failed} requests were refused or timed out in 30 s");
        Some((text, LESS_LOAD))
    }
}

impl Volume {
    fn lacks_inodes(&self) -> bool {
        self.free_inodes.is_some_and(|free| free < FREE_INODES_MIN)
    }

    pub(super) fn describe(&self) -> String {
        let free = match self.free_inodes.filter(|_| self.lacks_inodes()) {
            Some(inodes) => format!("{inodes} inodes"),
            None => format!("{} MB", self.free / 1_000_000),
        };
        format!("the disk of the {} directory has {free} free", self.directory)
    }
}

/// A running member that reports its vitals.
struct Measured<'a> {
    url: &'a str,
    name: String,
    member: &'a MemberStatus,
    vitals: &'a Vitals,
}

pub(super) fn judge(view: &View<'_>, out: &mut Judgment) {
    let measured = |(url, member)| {
        Some(Measured { url, name: view.name(url), member, vitals: view.vitals(url)? })
    };
    let all: Vec<Measured<'_>> = view.members().filter_map(measured).collect();
    let has_slow_disk = all.iter().any(|Measured { vitals, .. }| {
        vitals.disk_hangs
            || vitals.resources.slow_sync_ms.is_some() && !vitals.resources.lacks_cpu()
    });
    for one in &all {
        disk_space(view, one, out);
        if let Some((text, advice)) = one.vitals.resources.describe_load(has_slow_disk) {
            out.add(Level::Warning, format!("the member {text}")).about(&one.name).advise(advice);
        }
    }
    syncs(view, &all, out);
    links(view, &all, out);
}

fn disk_space(view: &View<'_>, one: &Measured<'_>, out: &mut Judgment) {
    let resources = &one.vitals.resources;
    // The test of self-repair reports a lack of room for a copy too.
    let repair = view.survey.status(one.url).and_then(|status| status.checks.repair.as_ref());
    if let Some(volume) = resources.nearly_full() {
        let text = format!("{}, so it is nearly full", volume.describe());
        out.problem(text).about(&one.name).emergency_if(true).advise(MAKE_ROOM);
    } else if let Some(data) = resources.volumes.first()
        && data.free < one.member.db_size
        && repair.is_none_or(|test| test.obstacles.is_empty())
    {
        let text = format!("{}, which is less than the database's size", data.describe());
        out.add(Level::Warning, text).about(&one.name).advise(
            "Enlarge the disk. A snapshot from the leader needs room for a second copy of the database.",
        );
    }
}

fn syncs(view: &View<'_>, all: &[Measured<'_>], out: &mut Judgment) {
    let sync_ms = |one: &Measured<'_>| one.vitals.resources.slow_sync_ms;
    let is_late =
        |one: &Measured<'_>| view.votes(one.member.id) && sync_ms(one) > Some(SYNC_MAX_MS);
    let late: Vec<&Measured<'_>> = all.iter().filter(|one| is_late(one)).collect();
    let voters = || view.table.iter().filter(|row| !row.is_learner);
    let (up, quorum) =
        (voters().filter_map(|row| view.url_of(row)).count(), majority(voters().count()));
    let blocks_writes = up >= quorum && up.saturating_sub(late.len()) < quorum;
    if blocks_writes {
        let names: Vec<String> = late.iter().map(|one| one.name.clone()).collect();
        let shortest = late.iter().filter_map(|one| sync_ms(one)).min().unwrap_or_default();
        let text = format!(
            "Writes may time out, because no majority can sync in time: syncs take about {} on {}.",
            seconds(shortest),
            enumerate(&names)
        );
        let is_cpu = late.iter().all(|one| one.vitals.resources.lacks_cpu());
        out.problem(text).emergency_if(true).advise(if is_cpu { MORE_CPU } else { FASTER_DISK });
    }
    for one in all.iter().filter(|one| !(blocks_writes && is_late(one))) {
        if one.vitals.disk_hangs {
            let finding =
                out.problem("a write to the disk has taken longer than the request timeout");
            finding.about(&one.name).advise("Check the disk of the member.");
        } else if let Some(ms) = sync_ms(one).filter(|_| !one.vitals.resources.lacks_cpu()) {
            let text = format!("the member's disk is slow: syncs take about {}", seconds(ms));
            out.add(Level::Warning, text).about(&one.name).advise(FASTER_DISK);
        }
    }
}

/// Reports each slow link once, although both ends measure it. A member with several slow links gets
/// one finding for all of them, because its own network is the likely cause.
fn links(view: &View<'_>, all: &[Measured<'_>], out: &mut Judgment) {
    let lacking_cpu =
        |id| all.iter().find(|one| one.member.id == id && one.vitals.resources.has_lacked_cpu);
    // A member that is down has a finding of its own.
    let runs = |id| view.table.iter().any(|row| row.id == id && view.url_of(row).is_some());
    let mut slow: BTreeMap<[u64; 2], u64> = BTreeMap::new();
    let mut unchecked = BTreeSet::new();
    for Measured { member, vitals, .. } in all {
        for &(other, ms) in &vitals.resources.slow_links {
            let ends = [member.id.min(other), member.id.max(other)];
            if !ends.into_iter().all(runs) {
                continue;
            }
            let lacking: Vec<_> = ends.into_iter().filter_map(lacking_cpu).collect();
            if lacking.is_empty() {
                slow.insert(ends, ms);
            } else if !lacking.iter().any(|one| one.vitals.resources.lacks_cpu()) {
                unchecked.extend(lacking.iter().map(|one| one.name.as_str()));
            }
        }
    }
    if !unchecked.is_empty() {
        let names = Vec::from_iter(unchecked).join(", ");
        let why = "Round trips are slow, but CPU time was short in the last minute.";
        out.add(Level::Note, format!("Not checked on {names}: links. {why}"));
    }
    let name = |id| view.name_of(id).unwrap_or_default();
    loop {
        let count = |id: &u64| slow.keys().filter(|ends| ends.contains(id)).count();
        let Some(worst) = slow.keys().flatten().copied().max_by_key(count) else { return };
        let own: Vec<_> = slow.extract_if(.., |ends, _| ends.contains(&worst)).collect();
        let others = own.iter().flat_map(|(ends, _)| *ends).filter(|id| *id != worst);
        let others: Vec<String> = others.map(name).collect();
        let ms = own.iter().map(|(_, ms)| *ms).max().unwrap_or_default();
        let text = format!(
            "the link to {} is slow or loses packets: many round trips take about {}",
            enumerate(&others),
            seconds(ms)
        );
        out.add(Level::Warning, text).about(&name(worst)).advise(
            "Check the network between these members, and whether their machines are overloaded.",
        );
    }
}

fn seconds(ms: u64) -> String {
    format!("{:.1} s", ms as f64 / 1000.0)
}
