//! The faults: at random times, and at the steps of `etch_membership::run`. Processes that have ended are started again
//! here too. Not here: lost messages, which are drawn as they are sent.

use std::io;
use std::path::Path;
use std::sync::Arc;

use etch_disk::fs::mem::{Crash, Fault};
use etch_disk::fs::{Disk, Open, read_all};

use super::member::WAL_DIR;
use super::tasks::Sim;
use super::{Health, NAMES, OBSERVER, World, machine};

/// The interval at which machines are restarted, and faults drawn.
const TICK_MS: u64 = 100;

#[derive(Clone, Copy, Debug)]
enum Kind {
    Crash,
    CrashInDiskCall,
    Isolate,
    Partition,
    Wipe,
    /// A wiped machine that sees no other is the one that could found a second cluster.
    WipeAndIsolate,
    FlipByte,
    LoseLogEnd,
    LoseMajority,
}

const KINDS: [(Kind, u64); 9] = [
    (Kind::Crash, 4),
    (Kind::CrashInDiskCall, 4),
    (Kind::Isolate, 3),
    (Kind::Partition, 3),
    (Kind::Wipe, 3),
    (Kind::WipeAndIsolate, 2),
    (Kind::FlipByte, 3),
    (Kind::LoseLogEnd, 3),
    (Kind::LoseMajority, 2),
];

pub async fn run(sim: Sim) {
    let per_tick = sim.world().rng.pick(&[7, 15, 30]);
    loop {
        sim.sleep(TICK_MS).await;
        for host in 0..NAMES.len() {
            let is_due = |w: &mut World| {
                let h = &w.hosts[host];
                h.is_on && h.process.is_none() && h.starts_at <= w.now
            };
            if sim.with(is_due) {
                machine::boot(&sim, host);
            }
        }
        if !sim.with(|w| !w.is_calm() && w.rng.chance(per_tick)) {
            continue;
        }
        let (kind, host) = sim.with(|w| (w.rng.weighted(&KINDS), w.any_host()));
        match kind {
            Kind::LoseLogEnd => drop(sim.spawn(lose_log_end(sim.clone(), host))),
            Kind::LoseMajority => drop(sim.spawn(lose_majority(sim.clone(), host))),
            _ => sim.world().inject(kind, host),
        }
    }
}

/// Puts an older copy of the disk in place. Raft cannot survive that if it takes the second copy of a committed entry,
/// or a vote; so all voters must have the whole log, and the term must be the same.
async fn lose_log_end(sim: Sim, host: usize) {
    let state = |w: &mut World| {
        let member = w.running(host).filter(|member| member.is_log_durable())?;
        let status = member.status();
        status.is_voter().then_some((member.run, status.term, status.members))
    };
    let before = sim.with(state);
    let copy = sim.world().hosts[host].disk.crash(Crash::LoseAll);
    sim.sleep(1500).await;
    sim.with(|w| {
        let end = |id| {
            let member = w.running(w.keeper_of(id)?).filter(|member| member.is_log_durable())?;
            Some(member.node.view().last_entry())
        };
        let ends: Vec<_> = w.truth.voters().map(|row| end(row.id)).collect();
        let are_level = ends.len() >= 3 && ends.iter().all(|end| end.is_some() && *end == ends[0]);
        if are_level && before.is_some() && before == state(w) {
            w.count_fault("lost log end", host);
            w.crash(host);
            w.hosts[host].disk = copy;
            w.hosts[host].data.iter_mut().for_each(|data| data.health = Health::Shortened);
        }
    });
}

/// Wipes machines until the quorum is lost, and at times all. One of the survivors is behind.
async fn lose_majority(sim: Sim, behind: usize) {
    if !sim.with(|w| w.has_disasters && w.truth.voters().count() >= 3) {
        return;
    }
    sim.world().isolate(behind);
    sim.sleep(2500).await;
    sim.with(|w| {
        w.count_fault("lost majority", behind);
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
        let on: Vec<usize> = (0..NAMES.len()).filter(|host| self.hosts[*host].is_on).collect();
        self.rng.pick(&on)
    }

    pub fn count_fault(&mut self, name: &'static str, host: usize) {
        *self.stats.faults.entry(name).or_default() += 1;
        self.note(host, || format!("FAULT {name}"));
    }

    /// Draws a fault between two steps of this machine: mostly its own, at times another's.
    pub fn fault_at_step(&mut self, host: usize) {
        if self.is_calm() || !self.rng.chance(self.step_faults) {
            return;
        }
        let kind = self.rng.weighted(&[
            (Kind::Crash, 3),
            (Kind::CrashInDiskCall, 5),
            (Kind::Isolate, 1),
            (Kind::Partition, 1),
            (Kind::Wipe, 1),
            (Kind::FlipByte, 1),
        ]);
        let victim = if self.rng.chance(750) { host } else { self.any_host() };
        self.stats.count("faults at a step");
        self.inject(kind, victim);
    }

    fn inject(&mut self, kind: Kind, host: usize) {
        let may_lose_disk = self.has_disasters || self.majority_lives(Some(host));
        match kind {
            Kind::Crash => {
                self.count_fault("crash", host);
                self.crash(host);
            }
            Kind::CrashInDiskCall => {
                self.count_fault("crash in a disk call", host);
                let most = self.rng.pick(&[4, 12, 50]);
                let call = self.hosts[host].disk.calls() + self.rng.below(most);
                let fault = Fault { call, kind: io::ErrorKind::Other, forever: true };
                if !std::mem::replace(&mut self.hosts[host].is_doomed, true) {
                    self.hosts[host].disk.set_fault(Some(fault));
                }
            }
            Kind::Isolate => self.isolate(host),
            Kind::Partition => self.partition(host),
            Kind::Wipe if may_lose_disk => {
                self.count_fault("wipe", host);
                self.wipe(host);
            }
            Kind::WipeAndIsolate => {
                self.inject(Kind::Wipe, 0);
                self.isolate(0);
            }
            Kind::FlipByte if may_lose_disk => drop(self.flip_byte(host)),
            _ => {}
        }
    }

    fn isolate(&mut self, host: usize) {
        self.count_fault("isolation", host);
        let until = self.now + self.rng.between(3000, 12_000);
        for other in (0..NAMES.len()).filter(|other| *other != host) {
            self.cuts.extend([((host, other), until), ((other, host), until)]);
        }
    }

    /// Cuts the links between two sides, or random links in one direction.
    fn partition(&mut self, host: usize) {
        self.count_fault("partition", host);
        let until = self.now + self.rng.between(500, 12_000);
        let (sides, is_random) = (self.rng.number(), self.rng.chance(300));
        for from in 0..NAMES.len() {
            for to in (0..NAMES.len()).filter(|to| *to != from) {
                let is_across = (sides >> from ^ sides >> to) & 1 == 1;
                if if is_random { self.rng.chance(300) } else { is_across } {
                    self.cuts.insert((from, to), until);
                }
            }
        }
    }

    /// Flips a bit in the written part of the log, while the machine is off. A bit that no start reads is left as it is.
    fn flip_byte(&mut self, host: usize) -> io::Result<()> {
        self.crash(host);
        let disk = self.hosts[host].disk.crash(Crash::KeepAll);
        let mut names = disk.list(WAL_DIR.as_ref())?;
        names.retain(|name| Path::new(name).extension().is_some_and(|end| end == "wal"));
        if names.is_empty() || self.hosts[host].data.is_none() {
            return Ok(());
        }
        let name = &names[self.rng.below(names.len() as u64) as usize];
        let file = disk.open(&Path::new(WAL_DIR).join(name), Open::Write)?;
        let bytes = read_all(file.as_ref())?;
        let Some(last) = bytes.iter().rposition(|byte| *byte != 0) else { return Ok(()) };
        let at = self.rng.between(0, last as u64);
        file.write_at(&[bytes[at as usize] ^ 1 << self.rng.below(8)], at)?;
        file.sync()?;
        let trial: Arc<dyn Disk> = Arc::new(disk.crash(Crash::KeepAll));
        if self.recovery.open_existing(&trial).is_err() {
            self.count_fault("flipped byte", host);
            self.hosts[host].disk = disk;
            self.hosts[host].data.iter_mut().for_each(|data| data.health = Health::Damaged);
        }
        Ok(())
    }
}
