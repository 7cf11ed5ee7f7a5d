//! Simulates clusters with `--auto-join`. Each simulated member is then a machine, on which an
//! agent (`etch_cluster::run`) starts, stops and replaces the member.

mod archive;
mod calls;
mod checks;
mod damage;
mod faults;
mod machine;
mod mistakes;
mod operator;
mod restores;
mod tasks;
mod watcher;

use std::collections::BTreeSet;
use std::sync::Arc;

use etch_api::pb::raftpb::Message;
use etch_cluster::{
    Command, CommandError, Ended, Entry, Integrity, List, MemberStatus, Report, Row,
};
use etch_disk::fs::Disk;
use etch_disk::fs::mem::MemDisk;
use etch_raft_node::{Identity, Note};

use self::archive::Backup;
use self::checks::Truth;
pub use self::tasks::TaskId;
use self::tasks::{Sim, Tasks};
use super::member::{Process, Role};
use super::network::Endpoint;
use super::{Event, Outcomes, World};
use crate::params::{MS, Options};
use crate::rng::Rng;

/// The machine names. The member list has the first three or five.
const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "observer"];
pub const OBSERVER: usize = 5;
/// The machine index that stands for the operator as a sender or receiver in the simulated network.
const OPERATOR: usize = usize::MAX;

/// How long agents and the operator wait for a call.
const REQUEST_TIMEOUT_MS: u64 = 7000;

/// The wall clock at the beginning of a run.
const EPOCH_MS: u64 = 1_800_000_000_000;

/// Runs one seed.
pub fn run(options: &Options) -> Outcomes {
    let mut backup = options.has_archive.then(|| Backup::new(options.seed));
    let mut earlier = Vec::new();
    if backup.as_mut().is_some_and(Backup::has_predecessor) {
        let other =
            Options { seed: !options.seed, load_ms: options.load_ms / 4, ..options.clone() };
        let outcomes = run_world(&other, &mut backup);
        if !outcomes.violations.is_empty() {
            return outcomes;
        }
        earlier = outcomes.earlier;
        earlier.push(outcomes.history);
    }
    let mut outcomes = run_world(options, &mut backup);
    outcomes.earlier.append(&mut earlier);
    outcomes
}

fn run_world(options: &Options, backup: &mut Option<Backup>) -> Outcomes {
    let sim = Sim::new(World::new(options.clone()));
    sim.world().auto.backup = backup.take();
    sim.spawn(calls::write_keys(sim.clone()));
    sim.spawn(watcher::run(sim.clone()));
    sim.world().spawn(async |sim| {
        loop {
            sim.delay(300).await;
            sim.world().check_health();
        }
    });
    if options.has_archive {
        archive::start(&sim);
    } else if options.seed.is_multiple_of(3) {
        sim.spawn(damage::rot(sim.clone()));
        for host in 0..NAMES.len() {
            sim.spawn(damage::monitor(sim.clone(), host));
        }
    }
    sim.world().spawn(async |sim| {
        operator::run(sim.clone()).await;
        archive::check_at_the_end(&sim).await;
        sim.world().turn_off_outsiders();
        sim.world().expect_recovery();
    });
    let mut world = sim.run();
    *backup = world.auto.backup.take();
    backup.iter_mut().for_each(|backup| backup.end_world(world.now_ms()));
    world.finish()
}

/// The additional simulation state for `--auto-join`.
#[derive(Default)]
pub struct AutoJoin {
    pub tasks: Tasks,
    /// The machines, with the same indexes as `World::members`.
    hosts: Vec<Host>,
    /// The probability, per mille, of a fault at each agent step that changes state.
    step_faults: u64,
    /// Faults may destroy a majority of the disks.
    has_disasters: bool,
    /// How often each machine has got a new address.
    moves: [u16; NAMES.len()],
    /// The founder's disk before another member joined.
    first_disk: Option<MemDisk>,
    /// The snapshot files that the operator has saved.
    snapshots: Vec<Vec<u8>>,
    truth: Truth,
    backup: Option<Backup>,
}

/// A machine.
struct Host {
    /// The member whose data is on the disk.
    data: Option<Data>,
    /// The data that was last set aside. A power loss brings it back if that was not synced.
    former: Option<Data>,
    /// The machine's own disk, while a wrong disk is attached.
    right_disk: Option<MemDisk>,
    /// This machine's copy of the configured member list.
    list: List,
    agent: Option<Agent>,
}

/// What the simulator knows about a data directory.
#[derive(Clone, Copy)]
struct Data {
    identity: Identity,
    health: Health,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Health {
    Intact,
    /// The WAL has lost its tail. A new leader would resend the entries, while the previous leader
    /// detects the loss.
    Shortened,
    /// A fault has changed bytes of the member's database. The member's WAL and its vote are intact.
    Rotten,
    Damaged,
}

/// The state of the `--auto-join` agent, which keeps running while its member is stopped.
struct Agent {
    task: TaskId,
    instance: u64,
    report: Report,
    /// The operator's next command, and the answer to the last.
    command: Option<Command>,
    answer: Option<Result<(), CommandError>>,
    /// Why the member has ended by itself.
    ended: Option<Ended>,
    /// The IDs and URLs of peers that are dialed at a different URL than the membership records.
    dialed: BTreeSet<(u64, String)>,
}

fn host_at(peer_url: &str) -> Option<usize> {
    let (name, _) = peer_url.strip_prefix("http://")?.split_once(':')?;
    NAMES.iter().position(|known| *known == name)
}

impl Process {
    fn status(&self) -> MemberStatus {
        let view = &self.view;
        let state = self.node.state();
        let (last_term, last_index) = view.last_entry();
        MemberStatus {
            cluster: self.cluster,
            id: self.id,
            leader: view.leader(),
            term: view.term(),
            last_term,
            last_index,
            applied: view.applied(),
            revision: state.store().revision(),
            recoveries: state.members().last_raise().recoveries,
            members: state.members().iter().cloned().collect(),
            integrity: Some(Integrity {
                is_on: true,
                damage: self.committer.backend.damage().first().map(ToString::to_string),
                is_stalled: view.is_stalled(),
                objection: self.judge.objection(self.origin.get().as_ref()),
                ..Integrity::default()
            }),
            ..MemberStatus::default()
        }
    }

    fn has_removed(&self, id: u64) -> bool {
        self.node.state().members().is_removed(id)
    }
}

impl World {
    pub(super) fn add_hosts(&mut self) {
        let size = self.params.members;
        let mut rng = Rng::new(self.options.seed, 20);
        self.auto.step_faults = rng.pick(&[0, 50, 200]);
        self.auto.has_disasters = rng.chance(500);
        self.auto.truth.listed = (size, 0);
        for (host, name) in NAMES.iter().enumerate() {
            self.push_member(
                Row::new(name, &[self.url(host)], "no cluster yet", None),
                Role::Coming,
            );
            self.auto.hosts.push(Host {
                data: None,
                former: None,
                right_disk: None,
                list: self.list_of(size),
                agent: None,
            });
            if host < size || host == OBSERVER && rng.chance(250) {
                self.turn_on(host);
            }
        }
    }

    fn url(&self, host: usize) -> String {
        format!("http://{}:{}", NAMES[host], 2380 + self.auto.moves[host])
    }

    fn list_of(&self, size: usize) -> List {
        let entries = (0..size).map(|host| Entry { name: NAMES[host].into(), url: self.url(host) });
        List::new(entries.collect()).expect("the names differ")
    }

    fn is_on(&self, host: usize) -> bool {
        self.members[host].role == Role::Member
    }

    fn turn_on(&mut self, host: usize) {
        if !self.is_on(host) {
            self.members[host].role = Role::Member;
            self.plan_start(host);
        }
    }

    fn note_on(&mut self, host: usize, what: impl FnOnce() -> String) {
        self.note(|| format!("{}: {}", NAMES.get(host).unwrap_or(&"operator"), what()));
    }

    fn now_ms(&self) -> u64 {
        self.now / MS
    }

    /// The correct wall clock.
    fn unix_ms(&self) -> u64 {
        self.auto.backup.as_ref().map_or(EPOCH_MS, |backup| backup.epoch_ms) + self.now_ms()
    }

    /// The delay in milliseconds of a request or an answer that is sent now; none if it is lost.
    fn transit(&mut self, from: usize, to: usize) -> Option<u64> {
        Some(self.network.send(Endpoint::Member(from), Endpoint::Member(to)).first()?.div_ceil(MS))
    }

    fn disk(&self, host: usize) -> Arc<dyn Disk> {
        Arc::new(self.members[host].disk.clone())
    }

    fn wipe(&mut self, host: usize) {
        self.kill(host);
        (self.members[host].disk, self.auto.hosts[host].data) = (MemDisk::new(), None);
        self.note_on(host, || "is wiped".into());
    }

    pub(super) fn end_agent(&mut self, host: usize) {
        if let Some(agent) = self.auto.hosts.get_mut(host).and_then(|host| host.agent.take()) {
            self.auto.tasks.cancel(agent.task);
        }
    }

    /// Updates [`Host::data`] while no member runs.
    pub(super) fn read_directory(&mut self, host: usize) {
        let directory = self.directory();
        let disk = &self.members[host].disk;
        let Some(Host { data, former, right_disk: None, .. }) = self.auto.hosts.get_mut(host)
        else {
            return;
        };
        if directory.is_empty(disk) {
            *former = data.take().or(*former);
        } else if data.is_none() {
            let found = directory.identity(disk);
            let returned =
                former.filter(|former| found.is_none_or(|found| found == former.identity));
            *data = returned.or(found.map(|identity| Data { identity, health: Health::Intact }));
        }
    }

    /// Stops the member on `host` for the reason `why`, and wakes the machine's `--auto-join` agent, which keeps
    /// running.
    fn member_ends(&mut self, host: usize, why: Ended) {
        let Some(agent) = &mut self.auto.hosts[host].agent else { return };
        agent.ended = Some(why);
        let task = agent.task;
        self.end_member(host);
        self.after(0, Event::Task(task));
    }

    pub(super) fn follow_membership(&mut self, host: usize, notes: &[Note]) {
        if notes.iter().any(|note| matches!(note, Note::Member(..))) {
            self.record_members(host);
        }
        if notes.iter().any(|note| matches!(note, Note::Removed)) {
            self.member_ends(host, Ended::Removed);
        }
    }

    /// Stops the member on `host` and marks its data directory as damaged, after a message from the leader has shown
    /// that the member's WAL lost its last entries.
    pub(super) fn log_lost(&mut self, host: usize, why: &str) {
        self.stats.count("lost log ends found");
        self.check_is_damaged(host, why);
        self.member_ends(host, Ended::Damaged(why.into()));
        match self.directory().mark_damaged(&self.members[host].disk, why) {
            Ok(()) => {
                self.auto.hosts[host].data.iter_mut().for_each(|d| d.health = Health::Damaged)
            }
            Err(_) => self.storage_failed(host),
        }
    }

    /// Stops the member on `host` if a connected peer knows that it was removed.
    pub(super) fn learn_of_removal(&mut self, host: usize) {
        let Some(us) = self.running(host) else { return };
        let tells = |other: usize| {
            let knows =
                |them: &Process| us.connected.contains_key(&them.id) && them.has_removed(us.id);
            self.running(other).is_some_and(knows) && self.reaches(other, host)
        };
        if (0..NAMES.len()).any(tells) {
            self.member_ends(host, Ended::Removed);
        }
    }

    /// Whether the transport refuses a message: it is for an earlier member of this machine, or its sender is removed,
    /// and is told so.
    pub(super) fn is_refused(&mut self, host: usize, message: &Message) -> bool {
        let Some(us) = self.running(host).filter(|_| self.options.is_auto_join) else {
            return false;
        };
        let sender = self.members.iter().position(|m| m.row.id == message.from());
        if !us.has_removed(message.from()) {
            // The message is delivered if either member can dial the other.
            let is_apart = |from: usize| {
                self.auto.moves[from] > 0
                    && !self.knows_url(host, from)
                    && !self.knows_url(from, host)
            };
            return us.id != message.to() || sender.is_some_and(is_apart);
        }
        if let Some(sender) = sender.filter(|sender| self.reaches(host, *sender)) {
            self.member_ends(sender, Ended::Removed);
        }
        true
    }
}
