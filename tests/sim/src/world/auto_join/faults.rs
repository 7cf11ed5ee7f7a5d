//! Faults that lose data, and faults injected between two steps of the `--auto-join` agent.

use std::io;
use std::path::Path;
use std::sync::Arc;

use etch_disk::fs::mem::Crash;
use etch_disk::fs::{Disk, Open, read_all};

use super::tasks::Sim;
use super::{Health, OBSERVER, World};
use crate::params::{Kind, Loss};
use crate::world::flip::Flip;
use crate::world::member::WAL_DIR;

/// Puts an older copy of the disk in place. Raft cannot survive that if it takes the second copy of a committed entry,
/// or a vote; so all voters must have the whole log, and the term must be the same.
async fn lose_log_end(sim: Sim, host: usize) {
    let state = |w: &mut World| {
        let member = w.running(host).filter(|member| member.log_step.is_none())?;
        let status = member.status();
        status.is_voter().then_some((w.members[host].epoch, status.term, status.members))
    };
    let before = sim.with(state);
    let was_intact = sim.world().is_database_intact(host);
    let copy = sim.world().members[host].disk.crash(Crash::LoseAll);
    sim.sleep(1500).await;
    sim.with(|w| {
        let end = |id| {
            let member = w.running(w.keeper_of(id)?).filter(|member| member.log_step.is_none())?;
            Some(member.node.view().last_entry())
        };
        let ends: Vec<_> = w.auto.truth.voters().map(|row| end(row.id)).collect();
        let are_level = ends.len() >= 3 && ends.iter().all(|end| end.is_some() && *end == ends[0]);
        if !w.healed
            && !w.has_wrong_disk()
            && was_intact
            && are_level
            && before.is_some()
            && before == state(w)
        {
            w.count_fault(Kind::Loss(Loss::LogEnd).name(), host);
            w.kill(host);
            w.members[host].disk = copy;
            w.auto.hosts[host].data.iter_mut().for_each(|data| data.health = Health::Shortened);
        }
    });
}

/// Wipes machines until the quorum is lost, or sometimes wipes all machines. First isolates the machine `behind` for a
/// while, so that a survivor lacks the newest entries.
async fn lose_majority(sim: Sim, behind: usize) {
    if !sim.with(|w| w.auto.has_disasters && w.auto.truth.voters().count() >= 3) {
        return;
    }
    sim.world().inject(Kind::Isolation, behind);
    sim.sleep(2500).await;
    sim.with(|w| {
        if w.healed || w.has_wrong_disk() {
            return;
        }
        w.count_fault(Kind::Loss(Loss::Majority).name(), behind);
        if w.rng.chance(150) {
            return (0..OBSERVER).for_each(|host| w.wipe(host));
        }
        let first = w.any_host();
        for host in (first..first + OBSERVER).map(|host| host % OBSERVER) {
            if host != behind && w.majority_lives(None) {
                w.wipe(host);
            }
        }
    });
}

impl World {
    fn any_host(&mut self) -> usize {
        self.rng.pick(&self.live())
    }

    pub fn count_fault(&mut self, name: &'static str, host: usize) {
        *self.stats.faults.entry(name).or_default() += 1;
        self.note_on(host, || format!("FAULT {name}"));
    }

    /// Randomly injects a fault between two steps of an agent, usually on the agent's own machine.
    pub fn fault_at_step(&mut self, host: usize) {
        if self.healed || !self.rng.chance(self.auto.step_faults) {
            return;
        }
        let kind = self.rng.weighted(&[
            (Kind::Kill, 1),
            (Kind::PowerLoss, 2),
            (Kind::KillAtCall, 2),
            (Kind::CrashAtCall, 3),
            (Kind::Isolation, 1),
            (Kind::Partition, 1),
            (Kind::Loss(Loss::Disk), 1),
            (Kind::Loss(Loss::LogBit), 1),
        ]);
        let victim = if self.rng.chance(750) { host } else { self.any_host() };
        self.stats.count("faults at a step");
        self.inject(kind, victim);
    }

    /// Called when a learner has started on a new disk. In one seed of twenty, wipes the disk of the cluster's only
    /// voter before the learner has received any entry.
    pub fn fault_at_join(&mut self) {
        let is_first_era = self.eras.len() == 2;
        if self.options.seed % 20 == 4
            && is_first_era
            && self.auto.truth.voters().count() == 1
            && !self.healed
        {
            let founder = self.auto.truth.voters().find_map(|row| self.keeper_of(row.id));
            self.stats.count("founders lost beside a blank learner");
            founder.into_iter().for_each(|host| self.wipe(host));
        }
    }

    /// Injects a data loss, and returns whether it took effect at once. Delayed losses update the
    /// fault statistics themselves.
    pub fn lose(&mut self, loss: Loss, host: usize) -> bool {
        let may_lose_disk = self.auto.has_disasters || self.majority_lives(Some(host));
        match loss {
            _ if self.has_wrong_disk() => false,
            Loss::Disk | Loss::LogBit if !may_lose_disk => false,
            Loss::Disk => {
                self.wipe(host);
                true
            }
            Loss::IsolatedDisk => {
                self.inject(Kind::Isolation, 0);
                self.lose(Loss::Disk, 0)
            }
            Loss::LogBit => self.damage_log(host).unwrap_or(false),
            Loss::LogEnd => {
                self.spawn(async move |sim| lose_log_end(sim, host).await);
                false
            }
            Loss::Majority => {
                self.spawn(async move |sim| lose_majority(sim, host).await);
                false
            }
        }
    }

    /// Flips a bit in the written part of the log, while the machine is off. A bit that no start reads is left as it is.
    fn damage_log(&mut self, host: usize) -> io::Result<bool> {
        self.kill(host);
        let disk = self.members[host].disk.crash(Crash::KeepAll);
        let mut names = disk.list(WAL_DIR.as_ref())?;
        names.retain(|name| Path::new(name).extension().is_some_and(|end| end == "wal"));
        if names.is_empty() || self.auto.hosts[host].data.is_none() {
            return Ok(false);
        }
        let path = Path::new(WAL_DIR).join(&names[self.rng.below(names.len() as u64) as usize]);
        let bytes = read_all(disk.open(&path, Open::Read)?.as_ref())?;
        let Some(last) = bytes.iter().rposition(|byte| *byte != 0) else { return Ok(false) };
        let at = self.rng.between(0, last as u64);
        Flip::make(&disk, &path, at, self.rng.below(8) as u32)?;
        let trial: Arc<dyn Disk> = Arc::new(disk.crash(Crash::KeepAll));
        let is_damaged = self.directory().open_existing(&trial).is_err();
        if is_damaged {
            self.members[host].disk = disk;
            self.auto.hosts[host].data.iter_mut().for_each(|data| data.health = Health::Damaged);
        }
        Ok(is_damaged)
    }
}
