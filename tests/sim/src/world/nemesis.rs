//! Faults: which ones a seed plans, and how each begins and ends. `docs/internals/simulator.md`
//! says what a correct member has to survive of them, and what it may refuse.

use std::io;
use std::path::PathBuf;

use etch_disk::fs::mem::{Crash, Fault as DiskFault};
use etch_disk::fs::{Disk as _, Open};

use super::flip::Flip;
use super::member::Doom;
use super::network::Endpoint;
use super::{Event, World};
use crate::params::{Focus, Kind, MS, Options, Params, SECOND};
use crate::rng::Rng;

/// One planned fault.
#[derive(Clone, Debug)]
pub struct Fault {
    pub at: u64,
    pub kind: Kind,
    /// The affected member. Until the fault begins, this is a random number that selects among the
    /// live members.
    pub member: usize,
    /// The duration in nanoseconds, for faults that have one.
    pub lasts: u64,
    /// The random stream for the fault's details.
    pub rng: Rng,
    /// Links that it has cut.
    pub links: Vec<(Endpoint, Endpoint)>,
}

/// The duration of a fault that only a reboot ends.
pub const FOR_GOOD: u64 = u64::MAX;
/// The chance, per mille, that the last fault is a leader's disk that hangs for good.
const LAST_HANGS: u64 = 200;

/// All faults of a seed.
pub fn plan(options: &Options, params: &Params) -> Vec<Fault> {
    let rng = &mut Rng::new(options.seed, 4);
    let mut faults = Vec::new();
    let end = options.load_ms * MS;
    if rng.chance(LAST_HANGS) && !options.is_auto_join {
        // This fault comes last but gets index 0, so that its index stays the same when the run is
        // shortened.
        let at = end.saturating_sub(1);
        let lasts = FOR_GOOD;
        let rng = Rng::new(rng.number(), 0);
        faults.push(Fault { at, kind: Kind::HungDisk, member: 0, lasts, rng, links: Vec::new() });
    }
    let mut at = 500 * MS;
    let mut focus_at = 2 * SECOND;
    loop {
        at += rng.delay(params.faults.every);
        while let Some(focus) = params.focus.filter(|_| focus_at < at.min(end)) {
            let kind = Kind::Focus(focus);
            let mut rng = Rng::new(rng.number(), 0);
            let member = rng.below(60) as usize;
            faults.push(Fault { at: focus_at, kind, member, lasts: 0, rng, links: Vec::new() });
            focus_at += SECOND;
        }
        if at >= end {
            return faults;
        }
        let kind = rng.weighted(&params.faults.weights);
        let lasts = duration(kind, options, rng);
        let member = rng.below(60) as usize;
        let rng = Rng::new(rng.number(), 0);
        faults.push(Fault { at, kind, member, lasts, rng, links: Vec::new() });
    }
}

fn duration(kind: Kind, options: &Options, rng: &mut Rng) -> u64 {
    match kind {
        Kind::Isolation => rng.between(3000, 12_000) * MS,
        // With `--auto-join`, a partition must be able to outlast the timeouts of the members' decisions, which are
        // several seconds.
        Kind::Partition if options.is_auto_join => rng.between(500, 12_000) * MS,
        _ => rng.pick(&[20, 200, 1000, 4000]) * MS + rng.below(SECOND),
    }
}

impl World {
    pub(super) fn plan_faults(&mut self) {
        for number in 0..self.faults.len() {
            if self.options.faults.as_ref().is_none_or(|list| list.contains(&number)) {
                self.at(self.faults[number].at, Event::Fault { number });
            }
        }
    }

    /// Begins a fault that is not in the plan.
    pub(super) fn inject(&mut self, kind: Kind, member: usize) {
        let Some(member) = self.live().iter().position(|live| *live == member) else { return };
        let mut rng = Rng::new(self.rng.number(), 0);
        let lasts = duration(kind, &self.options, &mut rng);
        self.faults.push(Fault { at: self.now, kind, member, lasts, rng, links: Vec::new() });
        self.fault(self.faults.len() - 1);
    }

    /// Begins the fault with index `number`, unless the faults have ended or this fault is not possible in the current
    /// state.
    pub(super) fn fault(&mut self, number: usize) {
        let Fault { kind, member, lasts, mut rng, .. } = self.faults[number].clone();
        if self.healed {
            return;
        }
        let live = self.live();
        let leader = self.leader().filter(|_| lasts == FOR_GOOD);
        let member = leader.unwrap_or(live[member % live.len()]);
        self.faults[number].member = member;
        let m = &mut self.members[member];
        let runs = m.process.is_some();
        let chance = rng.number();
        let crash = if rng.chance(300) { Crash::LoseAll } else { Crash::Seed(chance) };
        let began = match kind {
            Kind::Kill if runs || self.options.is_auto_join => {
                self.kill(member);
                true
            }
            Kind::Stop if m.process.as_ref().is_some_and(|p| p.serving) => self.stop(member),
            Kind::PowerLoss => {
                self.power_lost(member, crash);
                true
            }
            Kind::CrashAtCall => self.doom(member, Doom::Power(chance), rng.between(0, 40)),
            Kind::KillAtCall => self.doom(member, Doom::Kill, rng.between(0, 40)),
            Kind::CrashInRecovery => {
                self.power_lost(member, crash);
                self.doom(member, Doom::Power(chance), rng.between(0, 12))
            }
            Kind::IoError => self.doom(member, Doom::Error, rng.between(0, 40)),
            Kind::DiskFull if !m.is_full => {
                m.is_full = true;
                m.disk.set_capacity(Some(m.disk.used() + rng.below(64 << 10)));
                true
            }
            Kind::Pause if runs => {
                m.paused_until = m.paused_until.max(self.now + lasts);
                true
            }
            Kind::SlowDisk => {
                m.disk_slow_until = self.now + lasts;
                true
            }
            Kind::AllDisksSlow => {
                self.all_disks_slow_until = self.all_disks_slow_until.max(self.now + lasts);
                true
            }
            Kind::LongApply => {
                self.apply_stalls_until = self.apply_stalls_until.max(self.now + lasts);
                true
            }
            Kind::LongJob => {
                m.apply_stalls_until = m.apply_stalls_until.max(self.now + lasts);
                true
            }
            Kind::SlowLink if live.len() > 1 => {
                m.link_slow_until = m.link_slow_until.max(self.now + lasts);
                true
            }
            Kind::Focus(Focus::Resize) => {
                let kind = if live.len() == 1 { Kind::AddMember } else { Kind::RemoveMember };
                self.change_members(kind, &mut rng)
            }
            Kind::Focus(Focus::CatchUp) => self.begin_catch_up(member),
            Kind::Focus(Focus::Flood) => self.begin_flood(member),
            Kind::Focus(Focus::Failover) => self.depose_leader(member, &mut rng),
            Kind::HungDisk if runs => self.hang_disk(member, lasts),
            Kind::ClockJump => {
                let jump = rng.pick(&[10, 500, 3000]);
                m.clock_ahead_ms += jump;
                self.history.clock_ahead_ns += jump * MS;
                true
            }
            Kind::BitFlip if runs => self.flip(member, &mut rng),
            Kind::ClientPartition => {
                self.cut_clients(number, &mut rng);
                true
            }
            Kind::Partition if live.len() + self.params.replicas > 1 => {
                let links = self.network.partition(&self.servers(), &mut rng);
                // A firewall may refuse connections: then it looks as if the process had ended.
                if rng.chance(300) {
                    for (from, to) in &links {
                        if let (Endpoint::Member(ended), Endpoint::Member(member)) = (*from, *to) {
                            self.after(0, Event::ProcessEnded { member, ended });
                        }
                    }
                }
                self.faults[number].links = links;
                true
            }
            Kind::AddMember | Kind::RemoveMember | Kind::ReplaceMember | Kind::HandOver => {
                self.params.members_change && self.change_members(kind, &mut rng)
            }
            Kind::Isolation => {
                self.faults[number].links = self.network.isolate(member, self.members.len());
                true
            }
            Kind::Deafness => {
                self.faults[number].links = self.network.deafen(member, self.members.len());
                true
            }
            Kind::Replica(fault) => self.replica_fault(number, fault, &mut rng),
            Kind::Loss(loss) => self.lose(loss, member),
            Kind::Users => {
                self.change_users(member, &mut rng);
                true
            }
            Kind::Downgrade => {
                self.downgrade(member, true);
                true
            }
            _ => false,
        };
        if began {
            let member = self.faults[number].member;
            self.note(|| {
                format!("fault {number}, member {member}: {}, {} ms", kind.name(), lasts / MS)
            });
            *self.stats.faults.entry(kind.name()).or_default() += 1;
            self.at(self.now.saturating_add(lasts), Event::FaultEnds { number });
        }
    }

    pub(super) fn fault_ends(&mut self, number: usize) {
        self.note(|| format!("fault {number} ends"));
        let fault = &mut self.faults[number];
        let member = fault.member;
        let m = &mut self.members[member];
        match fault.kind {
            // Sometimes the machine reboots instead of the disk recovering.
            Kind::HungDisk
                if !self.healed && m.disk_hangs_until == self.now && fault.rng.chance(400) =>
            {
                let chance = fault.rng.number();
                self.power_lost(member, Crash::Seed(chance));
            }
            Kind::Downgrade => self.downgrade(member, false),
            Kind::DiskFull => {
                m.is_full = false;
                m.disk.set_capacity(None);
            }
            Kind::ClientPartition | Kind::Partition | Kind::Isolation | Kind::Deafness => {
                for (from, to) in fault.links.clone() {
                    self.network.mend(from, to);
                }
            }
            _ => {}
        }
    }

    /// How often a fault of this kind has begun.
    pub(super) fn begun(&self, kind: Kind) -> u64 {
        self.stats.faults.get(kind.name()).copied().unwrap_or(0)
    }

    /// Blocks the member's disk calls. A permanent hang is injected only if the other members can
    /// continue without this member.
    fn hang_disk(&mut self, member: usize, lasts: u64) -> bool {
        let is_settled = self.job.is_none() && (self.is_open || !self.params.has_users);
        if lasts == FOR_GOOD && !(is_settled && self.live().len() > 2) {
            return false;
        }
        let m = &mut self.members[member];
        m.disk_hangs_until = m.disk_hangs_until.max(self.now.saturating_add(lasts));
        true
    }

    /// Makes the member's storage fail after `calls` more calls. Returns false if a failure is
    /// already pending.
    fn doom(&mut self, member: usize, doom: Doom, calls: u64) -> bool {
        let m = &mut self.members[member];
        if m.doom.is_some() {
            return false;
        }
        m.doom = Some(doom);
        let forever = doom != Doom::Error;
        let call = m.disk.calls() + calls;
        m.disk.set_fault(Some(DiskFault { call, kind: io::ErrorKind::Other, forever }));
        true
    }

    /// Kills the process, and flips a bit in one of its WAL or `.snap` files.
    fn flip(&mut self, member: usize, rng: &mut Rng) -> bool {
        self.kill(member);
        let m = &mut self.members[member];
        if m.flipped.as_ref().is_some_and(|flip| flip.is_there(&m.disk)) {
            return false;
        }
        let dir = if rng.chance(800) { "/data/member/wal" } else { "/data/member/snap" };
        let names = m.disk.list(dir.as_ref()).unwrap_or_default();
        let names: Vec<&String> =
            names.iter().filter(|n| n.ends_with(".wal") || n.ends_with(".snap")).collect();
        if names.is_empty() {
            return false;
        }
        let path = PathBuf::from(dir).join(rng.pick(&names));
        let Ok(len) = m.disk.open(&path, Open::Read).and_then(|file| file.len()) else {
            return false;
        };
        let at = rng.below(len);
        let Ok(flip) = Flip::make(&m.disk, &path, at, rng.below(8) as u32) else { return false };
        m.flipped = Some(flip);
        self.note(|| format!("flip in {} at {at}", path.display()));
        true
    }

    /// Cuts the links between the member of the fault `number` and a random subset of the clients, in one or both
    /// directions.
    fn cut_clients(&mut self, number: usize, rng: &mut Rng) {
        let member = Endpoint::Member(self.faults[number].member);
        let clients = (0..self.clients.len()).map(Endpoint::Client);
        let watchers = (0..self.watchers.len()).map(Endpoint::Watcher);
        let (there, back) = rng.pick(&[(true, true), (true, false), (false, true)]);
        let mut links = Vec::new();
        for place in clients.chain(watchers) {
            if !rng.chance(500) {
                continue;
            }
            if there {
                links.push((place, member));
            }
            if back {
                links.push((member, place));
            }
            if let Endpoint::Watcher(watcher) = place {
                self.break_streams(watcher);
            }
        }
        for (from, to) in &links {
            self.network.cut(*from, *to);
        }
        self.faults[number].links = links;
    }

    /// Ends network faults, disk errors, and slow or full disks. Pauses and hangs last until their
    /// scheduled end, because postponed events wait for that time.
    pub(super) fn end_faults(&mut self) {
        self.network.heal();
        self.all_disks_slow_until = 0;
        for member in 0..self.members.len() {
            let m = &mut self.members[member];
            m.disk_slow_until = 0;
            m.link_slow_until = 0;
            m.is_full = false;
            m.doom = None;
            m.disk.set_fault(None);
            m.disk.set_capacity(None);
        }
    }
}
