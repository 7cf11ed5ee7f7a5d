//! The simulation ("world"): a virtual clock, an event queue, and the event loop. Submodules
//! implement members (`member`, `threads`, `peers`), requests (`requests`, `leases`), watches
//! (`streams`), the thread that serves both (`net_thread`), faults (`nemesis`, `flip`, `failover`), the final checks (`healing`, `files`), the committed
//! log (`record`, `eras`), `--auto-join` (`auto_join`) and read replicas (`replicas`).

mod auto_join;
mod avoiding;
mod backlog;
mod cancel;
mod catch_up;
mod client;
mod comparison;
mod corruption;
mod eras;
mod etcd;
mod failover;
mod files;
mod flip;
mod healing;
mod leases;
mod link;
mod member;
mod nemesis;
mod net_thread;
mod network;
mod operator;
mod peers;
mod record;
mod replicas;
mod requests;
mod snapshots;
mod streams;
#[cfg(test)]
mod tests;
mod threads;
mod users;
mod workload;

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use bytes::Bytes;
use etch_api::pb::etcdserverpb as pb;
use etch_api::pb::raftpb::Message;
use etch_raft_node::requests::{Claim, Read};

use crate::history::{History, Outcome};
use crate::params::{MS, Options, Params};
use crate::rng::Rng;
use crate::stats::Stats;

use auto_join::{AutoJoin, TaskId};
use client::Client;
use eras::Era;
use leases::Told;
use member::{Command, Member};
use nemesis::Fault;
use net_thread::Task;
use network::Network;
use operator::Job;
pub use replicas::cost::{Cost, replica_cost};
use snapshots::Arrived;
use streams::{Stream, Watcher};
pub use threads::COMMANDS;

/// A scheduled event. Members, clients, operations and streams are given by index. An event with an
/// `epoch` is ignored if the member's process has restarted since.
#[derive(Debug)]
enum Event {
    /// A member's process starts, or a replica looks for a source.
    Start { member: usize, epoch: u64 },
    /// The node's thread runs.
    Turn { member: usize, epoch: u64 },
    /// The apply thread ends its job.
    Apply { member: usize, epoch: u64 },
    /// A member learns that a client has given up a write.
    Cancel { member: usize, epoch: u64, operation: usize },
    /// The WAL thread ends a step.
    Log { member: usize, epoch: u64 },
    /// The backend thread ends a step.
    Commit { member: usize, epoch: u64 },
    /// A step of a defragmentation.
    Shrink { member: usize, epoch: u64, operation: usize },
    /// A comparison of digests.
    Compare { member: usize, epoch: u64 },
    /// A step of a corruption check.
    Check { member: usize, epoch: u64 },
    /// A message of raft's arrives.
    Raft { member: usize, message: Box<Message> },
    /// `member` learns that the process of `ended` is gone, because connections to that process are refused.
    ProcessEnded { member: usize, ended: usize },
    /// A member sends the next chunk of a snapshot.
    SendPiece { member: usize, epoch: u64, number: u64 },
    /// A snapshot, with its database file, has been fully transferred to `member`.
    SnapshotArrives { member: usize, arrived: Box<Arrived> },
    /// A background thread runs the next step of installing a received snapshot.
    Receive { member: usize, epoch: u64 },
    /// The sender hears whether its database was delivered.
    SnapshotAnswered { member: usize, epoch: u64, to: u64, delivered: bool },
    /// The next frame arrives at one end of a replica's link.
    Frame { link: usize, to: usize },
    /// A replica's timeout expires for the welcome message, with which a source accepts the new connection `link`.
    WelcomeDue { link: usize },
    /// A replica measures its lag.
    Lag { member: usize, epoch: u64 },
    /// The operator checks the progress of a membership change.
    Operate,
    /// A removed member's process ends.
    Retire { member: usize },
    /// A task is polled.
    Task(TaskId),
    /// A process is killed.
    Kill { member: usize, epoch: u64 },
    /// Checks the progress of a follower that is catching up.
    CatchUp,
    /// A client sends its next request.
    Client { client: usize },
    /// A request arrives.
    Arrive { operation: usize },
    /// A member processes a lease keep-alive or time-to-live request.
    AskLease { member: usize, epoch: u64, operation: usize },
    /// The leader's answer about a lease comes to the member that has asked.
    LeaseTold { member: usize, epoch: u64, operation: usize, told: Told },
    /// A member encodes the next chunk of a range response.
    Continue { member: usize, epoch: u64, operation: usize },
    /// A response or a connection error reaches the client.
    Answer { operation: usize, outcome: Box<Outcome> },
    /// A client gives up.
    GiveUp { operation: usize },
    /// A client that watches does something.
    Watcher { watcher: usize },
    /// A message on a stream arrives at the member.
    Upstream { stream: usize, message: Box<pb::WatchRequest> },
    /// A stream's task takes the requests that have come.
    Requests { stream: usize },
    /// A stream's task is woken.
    Poll { stream: usize },
    /// The member's network thread is notified that watch streams have new events.
    Doorbell { member: usize, epoch: u64 },
    /// The network thread ends a task.
    NetThread { member: usize, epoch: u64 },
    /// A message on a stream arrives at the client.
    Downstream { stream: usize, message: Box<pb::WatchResponse> },
    /// A stalled watch client resumes reading.
    Read { stream: usize },
    /// A flow control update for a watch stream reaches the member.
    Window { stream: usize },
    /// A stream is gone, and its client hears of it.
    StreamLost { stream: usize },
    /// A fault begins.
    Fault { number: usize },
    /// A fault ends.
    FaultEnds { number: usize },
    /// All faults end.
    Heal,
    /// The operator frees space where it has run out.
    Keep,
    /// A check whether the cluster has recovered.
    Look,
}

impl Event {
    /// Whether this event writes or syncs files, and so blocks on a hung disk. Reads come from
    /// memory.
    fn is_on_disk(&self) -> bool {
        matches!(
            self,
            Event::Log { .. } | Event::Commit { .. } | Event::Shrink { .. } | Event::Receive { .. }
        )
    }
}

struct Planned {
    at: u64,
    number: u64,
    event: Event,
}

impl Ord for Planned {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

impl PartialOrd for Planned {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Planned {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Planned {}

/// The results of a simulation.
#[derive(Debug)]
pub struct Outcomes {
    /// What clients asked and saw, and the log.
    pub history: History,
    /// The histories of earlier incarnations of the cluster.
    pub earlier: Vec<History>,
    /// The violations detected during the simulation, before the history is checked.
    pub violations: Vec<String>,
    /// The log of member events, if `--journal` was given.
    pub journal: Vec<String>,
    /// The statistics of the run.
    pub stats: Stats,
    /// The number of faults in the seed's plan, including those that `--faults` excludes or that could not begin.
    pub planned_faults: usize,
    /// The upper bound (exclusive) of the client numbers that `--clients` can select: the ordinary clients, one number
    /// reserved for the compacting client, and the watchers.
    pub clients: usize,
}

/// The entire state of a simulation.
struct World {
    params: Params,
    options: Options,
    now: u64,
    queue: BinaryHeap<Reverse<Planned>>,
    planned: u64,
    members: Vec<Member>,
    clients: Vec<Client>,
    client_numbers: u32,
    watchers: Vec<Watcher>,
    streams: Vec<Stream>,
    network: Network,
    /// The change of the membership that is under way.
    job: Option<Job>,
    catch_up: Option<catch_up::CatchUp>,
    flood: Option<backlog::Flood>,
    faults: Vec<Fault>,
    open: BTreeMap<usize, Open>,
    /// Where each operation went.
    targets: Vec<Target>,
    eras: Vec<Era>,
    /// Empty unless the members run with `--auto-join`.
    auto: AutoJoin,
    replicas: replicas::Replicas,
    history: History,
    violations: Vec<String>,
    journal: Vec<String>,
    stats: Stats,
    /// The highest revision that any client has seen.
    seen_revision: i64,
    /// The last revision that a client has compacted to.
    compacted: i64,
    /// When a client last read an event of a watch.
    last_event: u64,
    /// The time at which a member that is over its storage quota last ran a compaction step.
    last_step_for_room: u64,
    /// Applying entries stalls on all members until this time.
    apply_stalls_until: u64,
    /// Until then each sync of a log takes longer than an election timeout.
    all_disks_slow_until: u64,
    /// The puts that were canceled while still queued on their member. They must never be applied.
    withdrawn: BTreeSet<Bytes>,
    healed: bool,
    /// The handovers because of `--avoid-leadership` since the last fault.
    calm_handovers: usize,
    /// When a leader last had such a handover ahead of it, up to the limit for that handover.
    handover_awaited: u64,
    /// Whether auth has been set up on all members, so that clients may start.
    is_open: bool,
    probe: healing::Probe,
    looks_at_files: u32,
    done: bool,
    /// The random stream for delays. Clients, the network and the fault plan have their own
    /// streams.
    rng: Rng,
    /// The random stream of the corruption checks.
    check_rng: Rng,
}

/// The member that an operation is sent to, and its era at the arrival.
struct Target {
    member: usize,
    era: usize,
}

/// An operation that has not ended for its client.
struct Open {
    client: usize,
    /// The client's authenticated identity.
    claim: Claim,
    /// For a keep-alive, the revision at its permission check, which the response reports.
    revision: i64,
    /// A linearizable read that waits for its read index.
    read: Option<Read>,
    /// A range response that is being encoded in chunks.
    answer: Option<requests::Answering>,
}

/// A simulation that processes more events than this is reported as stuck.
const EVENTS_MAX: u64 = 20_000_000;

/// Runs the world of one seed to its end.
pub fn run(options: &Options) -> Outcomes {
    if options.is_auto_join {
        return auto_join::run(options);
    }
    let mut world = World::new(options.clone());
    while !world.is_over() {
        world.step();
    }
    world.finish()
}

impl World {
    /// Creates the simulation for the seed in `options`. No event has run yet.
    fn new(options: Options) -> Self {
        let params = Params::draw(&options);
        let seed = options.seed;
        let mut world = Self {
            now: MS,
            queue: BinaryHeap::new(),
            planned: 0,
            members: Vec::new(),
            clients: Vec::new(),
            client_numbers: 0,
            watchers: Vec::new(),
            streams: Vec::new(),
            network: Network::new(seed, &params),
            job: None,
            catch_up: None,
            flood: None,
            faults: nemesis::plan(&options, &params),
            open: BTreeMap::new(),
            targets: Vec::new(),
            eras: vec![Era::default()],
            auto: AutoJoin::default(),
            replicas: replicas::Replicas::default(),
            history: History::default(),
            violations: Vec::new(),
            journal: Vec::new(),
            stats: Stats::default(),
            seen_revision: 1,
            compacted: 0,
            last_event: 0,
            last_step_for_room: 0,
            apply_stalls_until: 0,
            all_disks_slow_until: 0,
            withdrawn: BTreeSet::new(),
            healed: false,
            calm_handovers: 0,
            handover_awaited: 0,
            is_open: false,
            probe: healing::Probe::default(),
            looks_at_files: 0,
            done: false,
            rng: Rng::new(seed, 2),
            check_rng: Rng::new(seed, 8),
            params,
            options,
        };
        world.history.min_ttl = world.params.state.leases.min_ttl;
        world.add_clients();
        if world.options.is_auto_join {
            world.add_hosts();
        } else {
            world.add_members();
        }
        world.add_replicas();
        world.add_watchers();
        world.plan_faults();
        world.at(0, Event::Keep);
        world.at(world.options.load_ms * MS, Event::Heal);
        world
    }

    fn is_over(&self) -> bool {
        self.done || !self.violations.is_empty()
    }

    /// Advances the clock to the next event, and processes that event.
    fn step(&mut self) {
        let Some(Reverse(next)) = self.queue.pop() else {
            return self.violation("nothing is to happen any more".into());
        };
        debug_assert!(next.at >= self.now);
        self.now = next.at;
        self.stats.events += 1;
        if self.stats.events > EVENTS_MAX {
            self.violation("more happens than can be".into());
        }
        self.happen(next.event);
    }

    fn finish(mut self) -> Outcomes {
        self.end_members();
        self.stats.virtual_ns = self.now;
        self.stats.sizes.insert(self.params.members, 1);
        let (earlier, history) = self.take_histories();
        Outcomes {
            planned_faults: self.faults.len(),
            clients: self.params.clients + 1 + self.watchers.len(),
            history,
            earlier,
            violations: self.violations,
            journal: self.journal,
            stats: self.stats,
        }
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Start { member, epoch } => self.start(member, epoch),
            Event::Turn { member, epoch } => self.on_thread(member, epoch, event, Self::turn),
            Event::Apply { member, epoch } => self.on_thread(member, epoch, event, Self::apply),
            Event::Cancel { member, epoch, operation } => {
                self.on_thread(member, epoch, event, |w, m| w.cancel(m, operation));
            }
            Event::Log { member, epoch } => self.on_thread(member, epoch, event, Self::log_step),
            Event::Commit { member, epoch } => {
                self.on_thread(member, epoch, event, Self::commit_step)
            }
            Event::Shrink { member, epoch, operation } => {
                self.on_thread(member, epoch, event, |w, m| w.shrink(m, operation));
            }
            Event::Continue { member, epoch, operation } => {
                self.on_thread(member, epoch, event, |w, m| w.continue_answer(m, operation));
            }
            Event::AskLease { member, epoch, operation } => {
                self.on_thread(member, epoch, event, |w, m| w.ask_lease(m, operation, false));
            }
            Event::LeaseTold { member, epoch, operation, told } => {
                self.leader_told(member, epoch, operation, told);
            }
            Event::Compare { member, epoch } => self.on_thread(member, epoch, event, Self::compare),
            Event::Check { member, epoch } => self.on_thread(member, epoch, event, Self::check),
            Event::Raft { member, message } => self.raft_arrives(member, *message),
            Event::Frame { link, to } => self.frame_arrives(link, to),
            Event::WelcomeDue { link } => self.welcome_due(link),
            Event::Lag { member, epoch } => self.on_thread(member, epoch, event, Self::measure_lag),
            Event::ProcessEnded { member, .. } if self.is_replica(member) => {}
            Event::ProcessEnded { member, ended } => {
                self.tell(member, Command::ProcessEnded(self.members[ended].row.id));
            }
            Event::SendPiece { member, epoch, number } => {
                self.on_thread(member, epoch, event, |w, m| w.send_piece(m, number));
            }
            Event::SnapshotArrives { member, arrived } => self.snapshot_arrives(member, *arrived),
            Event::Receive { member, epoch } => {
                self.on_thread(member, epoch, event, Self::receive);
            }
            Event::SnapshotAnswered { member, epoch, to, delivered } => {
                self.on_thread(member, epoch, event, |w, m| {
                    w.tell(m, Command::SnapshotSent { member: to, delivered });
                });
            }
            Event::Kill { member, epoch } => self.on_thread(member, epoch, event, Self::kill),
            Event::CatchUp => self.follow_catch_up(),
            Event::Task(task) => self.auto.tasks.due = Some(task),
            Event::Operate => self.operate(),
            Event::Retire { member } => self.retire(member),
            Event::Client { client } => self.client_acts(client),
            Event::Arrive { operation } => self.arrive(operation),
            Event::Answer { operation, outcome } => self.answered(operation, *outcome),
            Event::GiveUp { operation } => self.give_up(operation),
            Event::Watcher { watcher } => self.watcher_acts(watcher),
            Event::Upstream { stream, message } => self.upstream(stream, *message),
            Event::Requests { stream } => self.take_requests(stream),
            Event::Poll { stream } => self.poll_due(stream),
            Event::Doorbell { member, epoch } => {
                self.on_thread(member, epoch, event, |w, m| w.queue_task(m, Task::WakeStreams));
            }
            Event::NetThread { member, epoch } => {
                self.on_thread(member, epoch, event, Self::run_tasks);
            }
            Event::Downstream { stream, message } => self.downstream(stream, *message),
            Event::Read { stream } => self.read_arrived(stream),
            Event::Window { stream } => self.window(stream),
            Event::StreamLost { stream } => self.stream_lost(stream),
            Event::Fault { number } => self.fault(number),
            Event::FaultEnds { number } => self.fault_ends(number),
            Event::Heal => self.heal(),
            Event::Keep => self.keep(),
            Event::Look => self.look(),
        }
    }

    /// Runs `step` on a member's thread. Drops the event if the process has ended, and postpones it
    /// if the process is paused or blocked on a hung disk.
    fn on_thread(
        &mut self,
        member: usize,
        epoch: u64,
        event: Event,
        step: impl FnOnce(&mut Self, usize),
    ) {
        let m = &self.members[member];
        if m.epoch != epoch || m.process.is_none() {
            return;
        }
        let hangs_until = if event.is_on_disk() { m.disk_hangs_until } else { 0 };
        let waits_until = m.paused_until.max(hangs_until);
        if waits_until > self.now {
            return self.at(waits_until, event);
        }
        step(self, member);
    }

    /// Schedules an event. Events with the same time run in the order in which they were scheduled.
    fn at(&mut self, at: u64, event: Event) {
        self.planned += 1;
        let at = at.max(self.now);
        self.queue.push(Reverse(Planned { at, number: self.planned, event }));
    }

    fn after(&mut self, delay: u64, event: Event) {
        self.at(self.now + delay, event);
    }

    /// Adds a line to the journal, if `--journal` was given.
    fn note(&mut self, line: impl FnOnce() -> String) {
        if self.options.journal {
            self.journal.push(format!("{:>9.3} ms  {}", self.now as f64 / MS as f64, line()));
        }
    }

    fn violation(&mut self, what: String) {
        self.violations.push(format!("at {} ms: {what}", self.now / MS));
    }
}
