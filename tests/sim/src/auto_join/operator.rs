//! The operator: runs `cluster init` at any time, changes the list between three and five, and recovers the cluster
//! after a loss of its quorum. When the faults have ended, all listed members must come to vote. Not here: the other
//! invariants (`checks`).

use std::collections::BTreeSet;

use etch_membership::{Command, State, Survey, plan_recovery};

use super::member::Command as NodeCommand;
use super::tasks::{Event, Sim};
use super::{Health, NAMES, OBSERVER, OPERATOR, REQUEST_TIMEOUT_MS, World, host_at, list_of, url};

/// The time for the cluster to become whole after the last fault. It may need a silence of five minutes and the backoff
/// of several repairs.
const HEALING_MS: u64 = 1_200_000;
const COMMAND_TIMEOUT_MS: u64 = 10_000;
/// How long the cluster has no leader before the operator considers a recovery.
const OUTAGE_MS: u64 = 5000;

pub async fn run(sim: Sim) {
    let mut led_at = 0;
    loop {
        sim.delay(1500).await;
        let (now, is_calm, has_leader) = sim.with(|w| (w.now, w.is_calm(), w.has_leader()));
        if sim.world().is_whole() {
            if check_writes(&sim).await && is_calm {
                return;
            }
            if sim.with(|w| !is_calm && w.is_whole() && w.rng.chance(250)) {
                let size = if sim.world().truth.listed.0 == 3 { 5 } else { 3 };
                change_list(&sim, size).await;
            }
        }
        if sim.with(|w| now > w.calm_from + HEALING_MS) {
            return sim.world().report_stall();
        }
        sim.world().retire_unlisted();
        if has_leader {
            led_at = now;
        } else if now >= led_at + OUTAGE_MS {
            recover(&sim).await;
        }
        // As a job does that runs at each deployment. Nothing can protect data that is outside the list.
        let may_init =
            |w: &mut World| (w.truth.listed.0..OBSERVER).all(|h| w.hosts[h].data.is_none());
        if sim.with(|w| may_init(w) && (!has_leader || w.rng.chance(500))) {
            command(&sim, 0, Command::Init).await;
        }
    }
}

async fn command(sim: &Sim, host: usize, command: Command) {
    let sent = sim.with(|w| {
        let process = w.hosts[host].process.as_mut()?;
        (process.command, process.answer) = (Some(command.clone()), None);
        w.timers.at(w.now, Event::Poll(process.task));
        Some((process.task, w.now + COMMAND_TIMEOUT_MS))
    });
    let Some((task, deadline)) = sent else { return };
    loop {
        sim.sleep(100).await;
        let mut world = sim.world();
        let is_late = world.now >= deadline;
        let Some(process) = world.hosts[host].process.as_mut().filter(|p| p.task == task) else {
            return;
        };
        // A command that was not taken ends with its connection.
        let is_withdrawn = is_late && process.command.take().is_some();
        let answer = process.answer.take();
        if answer.is_some() || is_withdrawn {
            return world.note(OPERATOR, || format!("{command:?} on {}: {answer:?}", NAMES[host]));
        }
    }
}

/// Whether each voter takes a write, and has all that were acknowledged.
async fn check_writes(sim: &Sim) -> bool {
    let (keys, size) = sim.with(|w| (w.truth.keys.clone(), w.truth.listed.0));
    for host in 0..size {
        if !sim.put(host).await
            || sim.ask(host, REQUEST_TIMEOUT_MS, NodeCommand::Read).await.is_err()
        {
            return false;
        }
        sim.world().check_keys(host, &keys);
    }
    true
}

/// The machines get the new list one after the other.
async fn change_list(sim: &Sim, size: usize) {
    let first = sim.with(|w| {
        w.note(OPERATOR, || format!("lists {size}"));
        w.stats.count(if size == 3 { "lists shortened" } else { "lists extended" });
        w.truth.listed = (size, w.now);
        w.rng.below(NAMES.len() as u64) as usize
    });
    for host in (first..first + NAMES.len()).map(|host| host % NAMES.len()) {
        sim.with(|w| {
            w.hosts[host].list = list_of(size);
            w.hosts[host].is_on |= host < size;
        });
        sim.delay(400).await;
    }
}

/// Runs `cluster recover`, and confirms only if every machine with data has answered. Otherwise an old majority could
/// be hidden, which no software can stop.
async fn recover(sim: &Sim) {
    if sim.with(|w| w.truth.listed.0 == 3 && (3..OBSERVER).any(|h| w.hosts[h].data.is_some())) {
        change_list(sim, 5).await;
    }
    let list = list_of(sim.world().truth.listed.0);
    let survey = Survey::take(list, &[], async |urls| sim.probe(OPERATOR, urls).await).await;
    let survivors: BTreeSet<usize> =
        survey.running().filter_map(|(url, ..)| host_at(url)).collect();
    // Its data is damaged, blank or that of a removed member.
    let is_given_up = |host: usize| {
        let status = survey.status(&url(host));
        status.is_some_and(|status| status.member.is_none() && status.state != State::Starting)
    };
    let with_data: Vec<usize> =
        sim.with(|w| (0..OBSERVER).filter(|h| w.hosts[*h].data.is_some()).collect());
    if !with_data.iter().all(|host| survivors.contains(host) || is_given_up(*host)) {
        return;
    }
    if with_data.iter().all(|host| is_given_up(*host)) {
        return sim.world().give_up(&with_data);
    }
    match plan_recovery(&survey) {
        Ok(plan) => {
            sim.world().accept_losses(&survivors);
            let host = host_at(&plan.url).expect("it has answered");
            command(sim, host, Command::Recover(plan.code)).await;
        }
        Err(why) => sim.with(|w| {
            w.note(OPERATOR, || format!("does not recover: {why}"));
            // One of the two ways that the message offers.
            if why.starts_with("observer is the most advanced") {
                w.wipe(OBSERVER);
            }
        }),
    }
}

impl World {
    fn has_leader(&self) -> bool {
        let leads = |m: &super::Running| m.node.view().leader() == m.identity.member;
        (0..NAMES.len()).filter_map(|host| self.running(host)).any(leads)
    }

    /// Whether the voters are exactly the listed machines, and each says that all is well.
    fn is_whole(&self) -> bool {
        let size = self.truth.listed.0;
        let votes = |host: usize| {
            let report = self.hosts[host].process.as_ref().map(|process| &process.report);
            let is_well = report.is_some_and(|r| r.state == State::Voter && r.reason.is_none());
            is_well && self.truth.voters().any(|row| self.keeper_of(row.id) == Some(host))
        };
        self.truth.voters().count() == size && (0..size).all(votes)
    }

    /// Turns off the machines that have left the cluster.
    fn retire_unlisted(&mut self) {
        for host in self.truth.listed.0..OBSERVER {
            if self.hosts[host].is_on && self.is_whole() && self.rng.chance(300) {
                self.hosts[host].is_on = false;
                self.wipe(host);
            }
        }
    }

    /// No member can run any more: the rest of the data is deleted, so that `cluster init` can found a new cluster.
    fn give_up(&mut self, with_data: &[usize]) {
        if self.majority_lives(None) {
            return self.violation("no member runs, although a majority has its data".into());
        }
        let observer = self.hosts[OBSERVER].data.map(|_| OBSERVER);
        with_data.iter().copied().chain(observer).for_each(|host| self.wipe(host));
    }

    fn report_stall(&mut self) {
        let state = |(name, host): (&&str, &super::Host)| {
            let report = &host.process.as_ref()?.report;
            let is_damaged = host.data.is_some_and(|data| data.health != Health::Intact);
            let (state, reason) = (report.state.name(), report.reason.as_deref().unwrap_or("fine"));
            Some(format!(
                "{name} is {state}{} ({reason})",
                if is_damaged { ", damaged" } else { "" }
            ))
        };
        let states: Vec<String> = NAMES.iter().zip(&self.hosts).filter_map(state).collect();
        self.violation(format!("not all listed members vote in the end: {}", states.join("; ")));
    }
}
