//! The operator: runs `cluster init` at any time, changes the list between three and five, and
//! recovers the cluster after a loss of its quorum. When the faults have ended, all listed members
//! must come to vote.

use std::collections::BTreeSet;

use etch_cluster::{Command, PlanError, State, Survey, plan_recovery};

use super::tasks::Sim;
use super::{Health, NAMES, OBSERVER, OPERATOR, REQUEST_TIMEOUT_MS, World, host_at, mistakes};
use crate::world::Event;
use crate::world::member::Command as NodeCommand;

/// The time allowed for the cluster to recover after the last fault. It covers five minutes of
/// waiting for a silent member, and the backoff of several repairs.
const HEALING_MS: u64 = 1_200_000;
/// How long after the last fault the operator gives up a cluster whose voters are all damaged.
const RESTORE_MS: u64 = 60_000;
const COMMAND_TIMEOUT_MS: u64 = 10_000;
/// How long the cluster has no leader before the operator considers a recovery.
const OUTAGE_MS: u64 = 5000;

pub async fn run(sim: Sim) {
    let client = sim.new_client();
    let mut led_at = 0;
    loop {
        sim.delay(1500).await;
        let (now, is_calm, has_leader) = sim.with(|w| (w.now_ms(), w.healed, w.has_leader()));
        if sim.world().is_whole() {
            let is_intact = |w: &mut World| {
                (0..NAMES.len()).all(|h| w.running(h).is_none() || w.is_database_intact(h))
            };
            let practises = sim.world().has_disasters_to_practise();
            if check_writes(&sim, client).await && is_calm && !practises && sim.with(is_intact) {
                return;
            }
            if practises && sim.world().is_whole() {
                sim.world().practise_disaster();
            } else if sim.with(|w| !is_calm && w.is_whole() && w.rng.chance(250)) {
                let size = if sim.world().auto.truth.listed.0 == 3 { 5 } else { 3 };
                change_list(&sim, size).await;
            } else if sim.with(|w| !w.healed && w.is_whole() && w.rng.chance(500)) {
                mistakes::make_one(&sim).await;
            }
        }
        if sim.with(|w| now > w.options.load_ms + HEALING_MS) {
            return sim.world().report_stall();
        }
        if sim.with(|w| now > w.options.load_ms + RESTORE_MS) {
            sim.world().restore_if_all_damaged();
            sim.world().give_up_stalled_voter();
            sim.world().discard_former_histories();
        }
        sim.world().retire_unlisted();
        if has_leader {
            led_at = now;
        } else if now >= led_at + OUTAGE_MS {
            recover(&sim).await;
        }
        // Repeat `cluster init`, as a deployment job would. Skip it while an unlisted machine has
        // data, which `init` cannot detect.
        let may_init = |w: &mut World| {
            (w.auto.truth.listed.0..OBSERVER).all(|h| w.auto.hosts[h].data.is_none())
        };
        if sim.with(|w| may_init(w) && (!has_leader || w.rng.chance(500))) {
            command(&sim, 0, Command::Init).await;
        }
    }
}

async fn command(sim: &Sim, host: usize, command: Command) {
    let sent = sim.with(|w| {
        let agent = w.auto.hosts[host].agent.as_mut()?;
        (agent.command, agent.answer) = (Some(command.clone()), None);
        let task = agent.task;
        w.after(0, Event::Task(task));
        Some((task, w.now_ms() + COMMAND_TIMEOUT_MS))
    });
    let Some((task, deadline)) = sent else { return };
    loop {
        sim.sleep(100).await;
        let mut world = sim.world();
        let is_late = world.now_ms() >= deadline;
        let Some(agent) = world.auto.hosts[host].agent.as_mut().filter(|p| p.task == task) else {
            return;
        };
        // After the timeout, withdraw the command if the agent has not taken it yet, as closing the connection would.
        let is_withdrawn = is_late && agent.command.take().is_some();
        let answer = agent.answer.take();
        if answer.is_some() || is_withdrawn {
            return world
                .note_on(OPERATOR, || format!("{command:?} on {}: {answer:?}", NAMES[host]));
        }
    }
}

/// Returns whether a put and a linearizable read succeed on each listed machine. Reports a violation if one of these
/// members lacks an acknowledged key.
async fn check_writes(sim: &Sim, client: usize) -> bool {
    let (keys, size) = sim.with(|w| (w.auto.truth.keys.clone(), w.auto.truth.listed.0));
    for host in 0..size {
        if !sim.put(client, host).await
            || sim.ask(host, REQUEST_TIMEOUT_MS, NodeCommand::Read).await.is_err()
        {
            return false;
        }
        sim.world().check_keys(host, &keys);
    }
    true
}

/// Changes the configured member list to `size` machines. The machines get the new list one after the other.
async fn change_list(sim: &Sim, size: usize) {
    let first = sim.with(|w| {
        w.note_on(OPERATOR, || format!("lists {size}"));
        w.stats.count(if size == 3 { "lists shortened" } else { "lists extended" });
        w.auto.truth.listed = (size, w.now_ms());
        w.rng.below(NAMES.len() as u64) as usize
    });
    for host in (first..first + NAMES.len()).map(|host| host % NAMES.len()) {
        sim.with(|w| {
            w.auto.hosts[host].list = w.list_of(size);
            if host < size {
                w.turn_on(host);
            }
        });
        sim.delay(400).await;
    }
}

/// Runs `cluster recover`, and confirms only if every machine with data has answered. Otherwise an old majority could
/// be hidden, which no software can stop.
async fn recover(sim: &Sim) {
    if sim.with(|w| {
        w.auto.truth.listed.0 == 3 && (3..OBSERVER).any(|h| w.auto.hosts[h].data.is_some())
    }) {
        change_list(sim, 5).await;
    }
    let list = sim.with(|w| w.list_of(w.auto.truth.listed.0));
    let survey = Survey::take(list, &[], async |urls| sim.probe(OPERATOR, urls).await).await;
    let survivors: BTreeSet<usize> =
        survey.running().filter_map(|(url, ..)| host_at(url)).collect();
    // Whether the machine runs no member because its data is damaged, blank or from a removed
    // member.
    let is_given_up = |host: usize| {
        let status = survey.status(&sim.world().url(host));
        status.is_some_and(|status| {
            status.member.is_none() && !matches!(status.state, State::Starting | State::Held)
        })
    };
    let with_data: Vec<usize> =
        sim.with(|w| (0..OBSERVER).filter(|h| w.auto.hosts[*h].data.is_some()).collect());
    if !with_data.iter().all(|host| survivors.contains(host) || is_given_up(*host)) {
        return;
    }
    let plan = plan_recovery(&survey);
    if plan.is_err() && with_data.iter().all(|host| is_given_up(*host)) {
        return sim.world().abandon_cluster(&with_data);
    }
    match plan {
        Ok(plan) => {
            let intact = survey.running().filter(|(.., member)| member.damage().is_none());
            sim.world().accept_losses(&intact.filter_map(|(url, ..)| host_at(url)).collect());
            let host = host_at(&plan.url).expect("it has answered");
            command(sim, host, Command::Recover(plan.code)).await;
        }
        Err(why) => sim.with(|w| {
            w.note_on(OPERATOR, || format!("does not recover: {why}"));
            // Wiping the observer is one of the two remedies that the error suggests.
            if matches!(&why, PlanError::NotManaged { name } if name == NAMES[OBSERVER]) {
                w.wipe(OBSERVER);
            }
        }),
    }
}

impl World {
    fn has_leader(&self) -> bool {
        let leads = |m: &super::Process| m.node.view().leader() == m.id;
        (0..NAMES.len()).filter_map(|host| self.running(host)).any(leads)
    }

    /// Whether the voters are exactly the listed machines, and each says that all is well.
    fn is_whole(&self) -> bool {
        let size = self.auto.truth.listed.0;
        let votes = |host: usize| {
            let report = self.auto.hosts[host].agent.as_ref().map(|agent| &agent.report);
            let is_well = report.is_some_and(|r| r.state == State::Voter && r.reason.is_none());
            is_well
                && self.auto.truth.voters().any(|row| {
                    self.keeper_of(row.id) == Some(host) && row.peer_urls == [self.url(host)]
                })
        };
        self.auto.truth.voters().count() == size && (0..size).all(votes)
    }

    /// Wipes each held machine whose data was given up by a later recovery, as its message advises.
    fn discard_former_histories(&mut self) {
        for host in 0..NAMES.len() {
            let agent = self.auto.hosts[host].agent.as_ref();
            let is_held = agent.is_some_and(|agent| agent.report.state == State::Held);
            if is_held && self.has_leader() && !self.is_in_last_era(host) {
                self.stats.count("former histories discarded");
                self.wipe(host);
            }
        }
    }

    /// Turns off the machines that have left the cluster.
    fn retire_unlisted(&mut self) {
        for host in self.auto.truth.listed.0..OBSERVER {
            if self.is_on(host) && self.is_whole() && self.rng.chance(300) {
                self.retire(host);
                self.wipe(host);
            }
        }
    }

    /// Before the last checks, turns off the machines that are not listed, but for an observer that serves this cluster.
    pub fn turn_off_outsiders(&mut self) {
        let observes = |m: &super::Process| {
            m.serving && self.auto.truth.members.iter().any(|row| row.id == m.id)
        };
        let end = if self.running(OBSERVER).is_some_and(observes) { OBSERVER } else { NAMES.len() };
        (self.auto.truth.listed.0..end).for_each(|host| self.retire(host));
    }

    /// Wipes the remaining data of a cluster in which no member can run any more, so that `cluster init` can create a
    /// new cluster. Reports a violation instead if a majority of the voters still have their data.
    fn abandon_cluster(&mut self, with_data: &[usize]) {
        if self.majority_lives(None) {
            return self.violation("no member runs, although a majority has its data".into());
        }
        let observer = self.auto.hosts[OBSERVER].data.map(|_| OBSERVER);
        with_data.iter().copied().chain(observer).for_each(|host| self.wipe(host));
    }

    fn report_stall(&mut self) {
        let state = |(name, host): (&&str, &super::Host)| {
            let report = &host.agent.as_ref()?.report;
            let is_damaged = host.data.is_some_and(|data| data.health != Health::Intact);
            let state = report.state.name();
            let reason = report.reason.as_deref().unwrap_or("fine");
            Some(format!(
                "{name} is {state}{} ({reason})",
                if is_damaged { ", damaged" } else { "" }
            ))
        };
        let states: Vec<String> = NAMES.iter().zip(&self.auto.hosts).filter_map(state).collect();
        self.violation(format!("not all listed members vote in the end: {}", states.join("; ")));
    }
}
