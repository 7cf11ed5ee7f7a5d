//! `etch archive put-back`: compares archived keys with a running cluster, and shows the planned
//! changes.

mod apply;
mod cluster;

use std::collections::BTreeMap;

use bytes::Bytes;
use etch_archive::format_time;
use etch_cli::columns::visible;
use etch_cli::{Failure, Matches, print_line};
use etch_ctl::Ctl;
use etch_ctl::plan::Change;

use self::cluster::Cluster;
use crate::keys::{Selection, Version};
use crate::tool::{Tool, fail};

/// A key that differs between the archived state and the running cluster.
struct Difference {
    /// The change to the archived version of the key.
    change: Change,
    /// The reason for skipping the key, if it is skipped.
    skip: Option<&'static str>,
}

pub fn run(matches: &Matches) -> Result<(), Failure> {
    check_selection(matches)?;
    // Connect before installing signal handlers, because the password prompt handles signals
    // itself.
    let ctl = Ctl::for_large_requests(matches)?;
    let cluster = Cluster { ctl, tool: Tool::open(matches)?, selection: Selection::new(matches) };
    let Cluster { tool, selection, .. } = &cluster;
    let target = tool.locate(&matches.args[0])?;
    let since = matches.number("unchanged-since");
    // Detect a wrong endpoint or password before the slow replay.
    cluster.revision(since)?;
    let (mark, wanted) = {
        let (_temporary, at) = tool.workspace()?;
        let replay = tool.archive.replay(&target, &at, &mut tool.meter());
        let replay = replay.map_err(|error| tool.failed(error))?;
        (replay.mark(), selection.read(tool, &replay, true, |_| true)?)
    };
    selection.warn_of_unmatched(&[&wanted], &format!("at rev:{}", mark.revision));
    let revision = cluster.revision(since)?;
    let (mut plan, equal) = compare(&cluster, wanted, revision)?;
    if plan.is_empty() && equal == 0 && !matches.is_on("delete-extra") {
        return Err(fail("no key matches, neither at that moment nor in the cluster"));
    }
    choose(&cluster, &mut plan)?;
    for difference in &plan {
        tool.check_signal()?;
        print_line(&difference.line())?;
    }
    let all = plan.len();
    let chosen = plan.into_iter().filter(|difference| difference.skip.is_none());
    let plan: Vec<_> = chosen.map(|difference| difference.change).collect();
    let count = |sign| plan.iter().filter(|change| change.sign() == sign).count();
    print_line(&format!(
        "From rev:{}, {}: {} to create, {} to change, {} to delete; {equal} equal, {} skipped.",
        mark.revision,
        format_time(mark.time_ms),
        count('+'),
        count('~'),
        count('-'),
        all - plan.len()
    ))?;
    // Name the timeline: after a restore that did not raise the revision, a later timeline has the
    // same revision numbers.
    let timeline = if target.is_in_ancestor() {
        format!(" --timeline {}", target.timeline.number)
    } else {
        String::new()
    };
    let next = format!(
        "To go on, repeat with rev:{}{timeline} --apply --unchanged-since {revision}",
        mark.revision
    );
    match (plan.is_empty(), matches.is_on("apply")) {
        (true, _) => print_line("There is nothing to do."),
        (false, false) => print_line(&next),
        (false, true) => apply::run(&cluster, plan, since, &next),
    }
}

fn check_selection(matches: &Matches) -> Result<(), Failure> {
    let flags = ["prefix", "exact-key"];
    if flags.iter().all(|flag| matches.list(flag).is_empty()) {
        return Err(fail(
            "give --prefix or --exact-key; --key is the key file of the client certificate",
        ));
    }
    // An empty value is more likely an unset shell variable than a request to put back every key.
    let empty = flags.iter().find(|flag| matches.list(flag).iter().any(String::is_empty));
    empty.map_or(Ok(()), |flag| Err(fail(format!("--{flag} must not be empty"))))
}

/// Compares `wanted` with the cluster at `revision`. Returns the differences, sorted by key, and
/// the number of equal keys.
fn compare(
    cluster: &Cluster<'_>,
    mut wanted: BTreeMap<Bytes, Version>,
    revision: i64,
) -> Result<(Vec<Difference>, usize), Failure> {
    let mut plan = Vec::new();
    let mut equal = 0;
    cluster.scan(revision, |key, value, seen| match wanted.remove(key) {
        Some(wanted) if wanted.value == value => equal += 1,
        // Copy the key, so that it does not keep the whole response in memory.
        wanted => plan.push(Difference::new(key.to_vec().into(), wanted, seen)),
    })?;
    plan.extend(wanted.into_iter().map(|(key, wanted)| Difference::new(key, Some(wanted), 0)));
    plan.sort_by(|a, b| a.change.key.cmp(&b.change.key));
    Ok((plan, equal))
}

/// Sets `skip` on the differences that must not be applied.
fn choose(Cluster { ctl, tool, .. }: &Cluster<'_>, plan: &mut [Difference]) -> Result<(), Failure> {
    let mut leases = BTreeMap::from([(0, true)]);
    for difference in plan {
        tool.check_signal()?;
        let Change { value, lease, seen, .. } = &difference.change;
        difference.skip = match value {
            None => (!ctl.matches.is_on("delete-extra"))
                .then_some("it is newer; --delete-extra deletes it"),
            Some(_) if *seen > 0 && !ctl.matches.is_on("overwrite") => {
                Some("it has another value; --overwrite replaces that value")
            }
            Some(_) => {
                let is_alive = match leases.get(lease) {
                    Some(known) => *known,
                    None => {
                        ctl.ask(async |client| client.lease_time_to_live(*lease).await)?.ttl >= 0
                    }
                };
                leases.insert(*lease, is_alive);
                // Do not restore the key without its lease: an old lock would then be held forever.
                (!is_alive).then_some("its lease has ended")
            }
        };
    }
    Ok(())
}

impl Difference {
    /// `wanted` is the archived version of the key, or `None` if the key did not exist then.
    fn new(key: Bytes, wanted: Option<Version>, seen: i64) -> Self {
        let lease = wanted.as_ref().map_or(0, |wanted| wanted.lease);
        let value = wanted.map(|wanted| wanted.value);
        Self { change: Change { key, value, lease, seen }, skip: None }
    }

    fn line(&self) -> String {
        match self.skip {
            None => format!("{} {}", self.change.sign(), visible(&self.change.key)),
            Some(why) => format!("  {}  skipped: {why}", visible(&self.change.key)),
        }
    }
}
