//! A simulated world of machines that operate their cluster themselves: each runs `etch_membership::run` over a real
//! node and a disk in memory. Here: the machines, their power and their links. Not here: the wide range of requests and
//! timings of `world`, and its checkers.

mod archive;
mod calls;
mod checks;
mod faults;
mod machine;
mod member;
mod operator;
mod tasks;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use etch_disk::fs::Disk;
use etch_disk::fs::mem::{Crash, Fault, MemDisk};
use etch_membership::{Command, Ended, Entry, List, Report};
use etch_node::{Identity, Recovery};

use self::archive::Backup;
use self::checks::Truth;
use self::member::Running;
use self::tasks::{Sim, TaskId, Timers};
use crate::history::History;
use crate::params::{MS, Options, Params};
use crate::rng::Rng;
use crate::stats::Stats;
use crate::world::Outcomes;

/// The machines. Lists have the first three or five.
const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "observer"];
const OBSERVER: usize = 5;
/// The operator's place in the network.
const OPERATOR: usize = NAMES.len();

const HEARTBEAT_MS: u64 = 200;
const ELECTION_MS: u64 = 1000;
const REQUEST_TIMEOUT_MS: u64 = 7000;

/// Runs one seed.
pub(crate) fn run(options: &Options) -> Outcomes {
    let mut backup = options.has_archive.then(|| Backup::new(options.seed));
    if backup.as_mut().is_some_and(Backup::has_predecessor) {
        let other =
            Options { seed: !options.seed, load_ms: options.load_ms / 4, ..options.clone() };
        let outcomes = run_world(&other, &mut backup);
        if !outcomes.violations.is_empty() {
            return outcomes;
        }
    }
    run_world(options, &mut backup)
}

fn run_world(options: &Options, backup: &mut Option<Backup>) -> Outcomes {
    let sim = Sim::new(World { backup: backup.take(), ..World::new(options) });
    sim.spawn(faults::run(sim.clone()));
    sim.spawn(calls::write_keys(sim.clone()));
    if options.has_archive {
        archive::start(&sim);
    }
    let task = sim.clone();
    sim.run_until_end_of(sim.spawn(async move {
        operator::run(task.clone()).await;
        archive::check_at_the_end(&task).await;
    }));
    let mut world = sim.world();
    *backup = world.backup.take();
    backup.iter_mut().for_each(|backup| backup.end_world(world.now));
    world.stats.virtual_ns = world.now * MS;
    Outcomes {
        history: History::default(),
        stats: std::mem::take(&mut world.stats),
        violations: std::mem::take(&mut world.violations),
        journal: world.journal.take().unwrap_or_default(),
        planned_faults: 0,
        clients: 0,
    }
}

/// A machine.
struct Host {
    disk: MemDisk,
    /// The member whose data is on the disk.
    data: Option<Data>,
    /// Its copy of the list.
    list: List,
    /// The operator wants it to run.
    is_on: bool,
    /// A process starts at this time, if none runs.
    starts_at: u64,
    /// A call to the disk is going to fail, which stands for a crash within it.
    is_doomed: bool,
    process: Option<Process>,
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
    /// It has lost the end of its log. A new leader would fill that in, and the old one reports it.
    Shortened,
    Damaged,
}

struct Process {
    task: TaskId,
    instance: u64,
    report: Report,
    /// The operator's next command, and the answer to the last.
    command: Option<Command>,
    answer: Option<Result<(), String>>,
    member: Option<Running>,
    /// Why the member has ended by itself.
    ended: Option<Ended>,
}

struct World {
    /// Virtual time in milliseconds.
    now: u64,
    /// No fault begins after this time.
    calm_from: u64,
    rng: Rng,
    timers: Timers,
    node: etch_node::Config,
    recovery: Recovery,
    max_wals: usize,
    /// Lost messages in a thousand.
    loss: u64,
    /// Faults in a thousand steps of `etch_membership::run` that change something.
    step_faults: u64,
    /// Faults may destroy a majority of the disks.
    has_disasters: bool,
    hosts: Vec<Host>,
    /// The links that are cut, from and to, each with the time at which it works again.
    cuts: BTreeMap<(usize, usize), u64>,
    truth: Truth,
    backup: Option<Backup>,
    stats: Stats,
    violations: Vec<String>,
    journal: Option<Vec<String>>,
}

fn url(host: usize) -> String {
    format!("http://{}:2380", NAMES[host])
}

fn host_at(peer_url: &str) -> Option<usize> {
    let name = peer_url.strip_prefix("http://")?.strip_suffix(":2380")?;
    NAMES.iter().position(|known| *known == name)
}

fn list_of(size: usize) -> List {
    let entries = (0..size).map(|host| Entry { name: NAMES[host].into(), url: url(host) });
    List::new(entries.collect()).expect("the names differ")
}

impl World {
    fn new(options: &Options) -> Self {
        let (params, mut rng) = (Params::draw(options), Rng::new(options.seed, 20));
        let drawn = rng.pick(&[3, 5]);
        let size = options.members.map_or(drawn, |members| if members > 3 { 5 } else { 3 });
        let has_observer = rng.chance(250);
        let host = |host| Host {
            disk: MemDisk::new(),
            data: None,
            list: list_of(size),
            is_on: host < size || host == OBSERVER && has_observer,
            starts_at: rng.below(2000),
            is_doomed: false,
            process: None,
        };
        let hosts = (0..NAMES.len()).map(host).collect();
        Self {
            now: 0,
            calm_from: options.load_ms,
            timers: Timers::default(),
            node: etch_node::Config {
                heartbeat_ms: HEARTBEAT_MS,
                election_ms: ELECTION_MS,
                request_timeout_ms: REQUEST_TIMEOUT_MS,
                ..params.node
            },
            recovery: Recovery {
                wal_dir: member::WAL_DIR.into(),
                snap_dir: member::SNAP_DIR.into(),
                new_member: etch_membership::Row::default(),
                others: Vec::new(),
                joins: None,
                may_create: true,
                force_new_cluster: false,
                memory: etch_node::MemoryShares::UNLIMITED,
                wal: params.wal,
                backend: params.backend,
                state: etch_state::StateConfig { quota_bytes: 0, ..params.state },
            },
            max_wals: params.max_wals,
            loss: rng.pick(&[0, 0, 5, 30]),
            step_faults: rng.pick(&[0, 50, 200]),
            has_disasters: rng.chance(500),
            rng,
            hosts,
            cuts: BTreeMap::new(),
            truth: Truth::new(size),
            backup: None,
            stats: Stats { sizes: [(size, 1)].into(), ..Stats::default() },
            violations: Vec::new(),
            journal: options.journal.then(Vec::new),
        }
    }

    fn note(&mut self, host: usize, what: impl FnOnce() -> String) {
        if let Some(journal) = &mut self.journal {
            let name = NAMES.get(host).unwrap_or(&"operator");
            journal.push(format!("{:>7} ms {name}: {}", self.now, what()));
        }
    }

    fn violation(&mut self, what: String) {
        self.violations.push(format!("at {} ms: {what}", self.now));
    }

    fn is_calm(&self) -> bool {
        self.now >= self.calm_from
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        self.cuts.get(&(from, to)).is_none_or(|until| *until <= self.now)
    }

    /// The delay of a message that is sent now; none if it is lost.
    fn transit(&mut self, from: usize, to: usize) -> Option<u64> {
        let is_lost = !self.reaches(from, to) || !self.is_calm() && self.rng.chance(self.loss);
        (!is_lost).then(|| self.rng.delay(4))
    }

    fn disk(&self, host: usize) -> Arc<dyn Disk> {
        Arc::new(self.hosts[host].disk.clone())
    }

    fn running(&self, host: usize) -> Option<&Running> {
        self.hosts[host].process.as_ref()?.member.as_ref()
    }

    fn running_mut(&mut self, host: usize) -> Option<&mut Running> {
        self.hosts[host].process.as_mut()?.member.as_mut()
    }

    /// Ends the process, by a kill or a power loss. Another one starts soon.
    fn crash(&mut self, host: usize) {
        let how =
            if self.rng.chance(300) { Crash::KeepAll } else { Crash::Seed(self.rng.number()) };
        let h = &mut self.hosts[host];
        // No destructor runs in a process that is killed.
        h.disk.set_fault(Some(Fault { call: 0, kind: io::ErrorKind::Other, forever: true }));
        if let Some(process) = h.process.take() {
            self.timers.cancel(process.task);
        }
        h.disk.set_fault(None);
        // After a kill the page cache still has what a later power loss takes.
        if how != Crash::KeepAll {
            h.disk = h.disk.crash(how);
        }
        h.is_doomed = false;
        h.starts_at = self.now + self.rng.delay(1000);
        self.read_directory(host);
        self.note(host, || format!("crashes, {how:?}"));
    }

    /// A call to the disk has failed.
    fn storage_failed(&mut self, host: usize, why: &dyn std::fmt::Display) {
        if !self.hosts[host].is_doomed {
            self.violation(format!("{} fails without a fault: {why}", NAMES[host]));
        }
        self.stats.count("crashes within a call to the disk");
        self.crash(host);
    }

    fn wipe(&mut self, host: usize) {
        self.crash(host);
        (self.hosts[host].disk, self.hosts[host].data) = (MemDisk::new(), None);
        self.note(host, || "is wiped".into());
    }

    /// Updates [`Host::data`] while no member runs.
    fn read_directory(&mut self, host: usize) {
        let Host { disk, data, .. } = &mut self.hosts[host];
        if self.recovery.is_empty(disk) {
            *data = None;
        } else if data.is_none() {
            let identity = self.recovery.identity(disk);
            *data = identity.map(|identity| Data { identity, health: Health::Intact });
        }
    }
}
