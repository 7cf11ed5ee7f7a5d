//! Checks the membership for lost promotions, removed members that would reappear, learners that
//! were never promoted, and members that never started.

use std::collections::BTreeSet;

use etch_state::configuration::Difference;
use etch_state::members::{Member, Members};

use super::facts::{Data, Log};
use super::finding::{Finding, Severity, Target};
use super::settings::Settings;

/// etcd's default for `--max-learners`.
const MAX_LEARNERS: i64 = 1;

/// The effect reported when etcd would exit because of too many learners.
const TOO_MANY: &str = "does not start: too many learner members in cluster";

/// Runs all membership checks, and adds the findings to `out`.
pub fn check(
    data: &Data,
    log: &Log,
    settings: &Settings,
    targets: &[Target],
    out: &mut Vec<Finding>,
) {
    let limit = settings.number("max-learners").unwrap_or(MAX_LEARNERS);
    let limit = usize::try_from(limit).unwrap_or(0);
    let of = |kind: Difference| -> Vec<u64> {
        let found = log.differences.iter().filter(|(_, difference)| *difference == kind);
        found.map(|(id, _)| *id).collect()
    };
    let removed = of(Difference::Removed);
    let promoted = of(Difference::LostPromotion);
    if !promoted.is_empty() {
        out.push(lost_promotions(&promoted, data, log, limit, targets));
    }
    if !removed.is_empty() {
        out.push(removed_members(&removed, data, targets));
    }
    let demoted = of(Difference::LostLearner);
    if !demoted.is_empty() {
        out.push(lost_learners(&demoted, data, targets));
    }
    let is_learner =
        |m: &&Member| m.is_learner && !promoted.contains(&m.id) && !removed.contains(&m.id);
    let learners: Vec<u64> = data.members.iter().filter(is_learner).map(|m| m.id).collect();
    if !learners.is_empty() {
        out.push(true_learners(&learners, &data.members, limit, targets));
    }
    // Up to etcd 3.5, member names are only in the log, not in the database.
    let published = log.start.attributes(&log.summary, u64::MAX);
    let has_name =
        |m: &Member| m.is_started() || published.get(&m.id).is_some_and(|a| !a.name.is_empty());
    let is_new = |m: &&Member| !m.is_learner && !removed.contains(&m.id) && !has_name(m);
    let unstarted: Vec<u64> = data.members.iter().filter(is_new).map(|m| m.id).collect();
    if !unstarted.is_empty() {
        out.push(unstarted_members(&unstarted, &data.members, targets));
    }
    out.extend(separate_cluster(&data.members, settings, targets));
    let urls = data.members.iter().flat_map(|m| &m.peer_urls);
    for why in urls.filter_map(|url| etch_net::peer_urls::check_for_etcd(url).err()) {
        let finding =
            Finding::new("invalid-peer-url", why.to_string(), "correct it with `member update`");
        out.push(finding.on(targets, |target| {
            (target != Target::Etch)
                .then_some((Severity::Error, "panics when it connects to that member"))
        }));
    }
}

/// Returns the finding for a cluster of one whose settings list other members, which it has never had.
fn separate_cluster(members: &Members, settings: &Settings, targets: &[Target]) -> Option<Finding> {
    let list = settings.find("initial-cluster")?;
    let names: BTreeSet<&str> = etch_net::ListEntry::split(&list.value).map(|e| e.name).collect();
    if names.len() < 2 || members.len() != 1 || members.removed().next().is_some() {
        return None;
    }
    let what =
        format!("the data is a cluster of one member, but {} lists {}", list.place(), names.len());
    let action = "after a restore, repeat it with --name and --initial-cluster. Otherwise start only this member, and add \
         the others with `member add`, or correct the list";
    Some(Finding::new("separate-cluster", what, action).on(targets, |target| {
        let effect = match target {
            Target::Etch => "does not start while another listed member runs as another cluster",
            Target::Etcd(_) => "serves as a separate cluster",
        };
        Some((Severity::Warning, effect))
    }))
}

/// Formats members as `ID (name)`, using the peer URL if a member has no name.
fn names(ids: &[u64], members: &Members) -> String {
    let name = |id: &u64| {
        let member = members.get(*id);
        let url = || member.and_then(|m| m.peer_urls.first());
        match member.map(|m| &m.name).filter(|name| !name.is_empty()).or_else(url) {
            Some(name) => format!("{id:x} ({name})"),
            None => format!("{id:x}"),
        }
    };
    ids.iter().map(name).collect::<Vec<_>>().join(", ")
}

/// Returns the finding for promoted members that the database still lists as learners. etcd 3.6
/// picks up promotions from the snapshot file, but checks the learner limit before it replays the
/// log.
fn lost_promotions(
    ids: &[u64],
    data: &Data,
    log: &Log,
    limit: usize,
    targets: &[Target],
) -> Finding {
    let in_file = |id: u64| {
        let mut members = log.start.members.iter().flat_map(|found| &found.members);
        members.any(|m| m.id == id && !m.is_learner)
    };
    let learners = data.members.iter().filter(|m| m.is_learner && !in_file(m.id)).count();
    let what = format!(
        "lost promotions: {} became voters, but are learners in the database",
        names(ids, &data.members)
    );
    let action = "repair every member before the upgrade, or run etcd 3.5.24 or later first";
    Finding::new("lost-promotion", what, action).repairable().on(targets, |target| match target {
        Target::Etch => Some((Severity::Note, "corrects it")),
        Target::Etcd(..=5) => Some((Severity::Note, "is not affected")),
        Target::Etcd(6) if learners > limit => Some((Severity::Error, TOO_MANY)),
        Target::Etcd(6) => Some((Severity::Note, "corrects it")),
        Target::Etcd(_) => Some((Severity::Error, "takes their votes away")),
    })
}

fn removed_members(ids: &[u64], data: &Data, targets: &[Target]) -> Finding {
    let voters = data.members.voters_and_learners().0;
    let left = voters.iter().filter(|id| !ids.contains(id)).count();
    let has_majority = left > voters.len() / 2;
    let what = format!("removed members that come back: {}", names(ids, &data.members));
    let action = "repair every member before the upgrade, or run etcd 3.5.26 or later first";
    Finding::new("removed-member", what, action).repairable().on(targets, |target| match target {
        Target::Etch => Some((Severity::Note, "corrects it")),
        Target::Etcd(..=5) => Some((Severity::Note, "is not affected")),
        Target::Etcd(6) => Some((
            Severity::Warning,
            "lists them as members again; etcd 3.7 then waits for their votes",
        )),
        Target::Etcd(_) if has_majority => {
            Some((Severity::Warning, "counts them for the majority"))
        }
        Target::Etcd(_) => Some((Severity::Error, "waits for their votes and finds no leader")),
    })
}

fn lost_learners(ids: &[u64], data: &Data, targets: &[Target]) -> Finding {
    let what = format!("learners that the database lists as voters: {}", names(ids, &data.members));
    let action = "repair every member, or remove these learners and add them again";
    Finding::new("lost-learner", what, action).repairable().on(targets, |target| match target {
        Target::Etch => Some((Severity::Note, "corrects it")),
        Target::Etcd(..=6) => Some((Severity::Warning, "cannot promote them")),
        Target::Etcd(_) => Some((
            Severity::Warning,
            "counts them for the majority, whether they have the data or not",
        )),
    })
}

fn true_learners(ids: &[u64], members: &Members, limit: usize, targets: &[Target]) -> Finding {
    let what = format!("learners that were never promoted: {}", names(ids, members));
    let action = "run `member promote ID` or `member remove ID` while the cluster runs, or allow more learners with \
     --max-learners";
    Finding::new("learner", what, action).on(targets, |target| match target {
        Target::Etcd(6..) if ids.len() > limit => Some((Severity::Error, TOO_MANY)),
        _ => Some((
            Severity::Warning,
            "gives them no vote, so they cannot stand in for a failed member",
        )),
    })
}

fn unstarted_members(ids: &[u64], members: &Members, targets: &[Target]) -> Finding {
    let what = format!("members that were added and never started: {}", names(ids, members));
    let action = "start these members, or remove them with `member remove ID`";
    Finding::new("unstarted-member", what, action)
        .on(targets, |_| Some((Severity::Warning, "counts them for the majority")))
}
