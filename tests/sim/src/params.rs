//! The parameters of a simulation that are derived from its seed: member settings, workload, delays
//! and fault rates.

use etch_disk::{backend, wal};
use etch_raft_node::Config;
use etch_state::StateConfig;
use etch_state::lease::LessorConfig;
use etch_state::mvcc::Budget;
use etch_state::watch::StreamConfig;

use crate::rng::Rng;

/// Nanoseconds in a microsecond.
pub const US: u64 = 1000;
/// Nanoseconds in a millisecond.
pub const MS: u64 = 1000 * US;
/// Nanoseconds in a second.
pub const SECOND: u64 = 1000 * MS;

/// A peer queue size that is small enough for a simulation to fill cheaply.
pub const SMALL_QUEUE_BYTES: usize = 128 << 10;

/// The options that the caller sets. All other parameters are derived from the seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The seed.
    pub seed: u64,
    /// How long clients and faults go on, in virtual milliseconds.
    pub load_ms: u64,
    /// The faults that happen, by their numbers in the plan; all of them if there is no list.
    pub faults: Option<Vec<usize>>,
    /// The clients that do anything, by their numbers; all of them if there is no list.
    pub clients: Option<Vec<usize>>,
    /// The number of members. If `None`, the number is derived from the seed.
    pub members: Option<usize>,
    /// The number of read replicas. If `None`, the number is derived from the seed.
    pub replicas: Option<usize>,
    /// How many members avoid leadership. If `None`, the number is derived from the seed.
    pub avoiding: Option<usize>,
    /// Keep a journal of what happens to members.
    pub journal: bool,
    /// The members run with `--auto-join`, and can lose their data.
    pub is_auto_join: bool,
    /// The members also back up continuously to an archive.
    pub has_archive: bool,
}

impl Options {
    /// Returns the default options for a seed: one virtual minute with all faults and clients.
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            load_ms: 60_000,
            faults: None,
            clients: None,
            members: None,
            replicas: None,
            avoiding: None,
            journal: false,
            is_auto_join: false,
            has_archive: false,
        }
    }
}

/// The mix of requests that clients send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    /// Puts and reads.
    Put,
    /// Puts, deletes and leases.
    PutDeleteLease,
    /// Creates, updates and deletes on condition, lists at a revision and watches from there.
    Kubernetes,
    /// Transactions, nested ones too, with comparisons of ranges and leases.
    Txn,
    /// Some of everything.
    Mixed,
}

/// A situation that independent faults would rarely bring about. A world has at most one, beside its other faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Focus {
    /// The cluster grows from one voter and shrinks to one, again and again.
    Resize,
    /// A follower returns far behind, over a slow link.
    CatchUp,
    /// Keys are overwritten much faster than a member commits.
    Flood,
    /// The leader changes every second, while proposals are late and members fall behind.
    Failover,
}

/// How long things take, in nanoseconds on average.
#[derive(Clone, Debug)]
pub struct Delays {
    /// The time until a woken thread runs.
    pub wake: u64,
    /// A write to the page cache, without a sync.
    pub write: u64,
    /// An fsync of a file.
    pub sync: u64,
    /// A commit of the B+tree.
    pub commit: u64,
    /// The one-way latency between a client and a member.
    pub client: u64,
    /// The one-way latency between members.
    pub peer: u64,
    /// Bytes a second from a member to another.
    pub bandwidth: u64,
    /// The transfer of one snapshot chunk to another member.
    pub transfer: u64,
    /// The chance, per mille, that a disk takes a hundred times as long.
    pub disk_spikes: u64,
    /// The chance, per mille, that a message is lost: between members, and between clients and members.
    pub loss: u64,
    /// The chance, per mille, that a forwarded proposal is delayed by up to two election timeouts.
    pub late_proposals: u64,
}

/// The order in which a member gets what another one sends it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Messages may be reordered.
    Free,
    /// Messages arrive in the order in which they were sent.
    Kept,
}

/// Which faults a world has, and how often.
#[derive(Clone, Debug)]
pub struct FaultRates {
    /// The mean time between faults, in nanoseconds.
    pub every: u64,
    /// The relative probability of each kind of fault.
    pub weights: Vec<(Kind, u64)>,
}

/// The kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The process stops gracefully.
    Stop,
    /// The process is killed. Unsynced writes survive in the page cache.
    Kill,
    /// The power fails. Each unsynced write is randomly lost, torn or kept.
    PowerLoss,
    /// The power fails during a randomly chosen future disk call.
    CrashAtCall,
    /// The process is killed during a randomly chosen future disk call.
    KillAtCall,
    /// The power fails, and again at some call of the recovery that follows.
    CrashInRecovery,
    /// A call to storage answers an error.
    IoError,
    /// The disk is full for a while.
    DiskFull,
    /// The process stands still for a while.
    Pause,
    /// The disk is slow for a while.
    SlowDisk,
    /// On all members each sync of the log takes longer than an election timeout, for a while.
    AllDisksSlow,
    /// Applying entries stalls on all members for a while.
    LongApply,
    /// Disk calls block for a while, or until the machine reboots.
    HungDisk,
    /// The member's clock jumps forward.
    ClockJump,
    /// A bit of a file that has a checksum is flipped while the member is down.
    BitFlip,
    /// The links between a member and some of the clients are cut for a while, in one or both directions.
    ClientPartition,
    /// Links between members are cut for a while. The partition may be one-way or partial.
    Partition,
    /// A member is added as a learner or as a voter.
    AddMember,
    /// A member is removed, which may be the leader.
    RemoveMember,
    /// A member is removed and comes back under a new id, with an empty disk.
    ReplaceMember,
    /// Leadership is handed to another member.
    HandOver,
    /// Users and roles are changed. If auth is enabled, the changes are refused.
    Users,
    /// A downgrade to the previous minor version is enabled, and later canceled.
    Downgrade,
    /// Applying entries stalls on one member for a while.
    LongJob,
    /// The links to a member have little bandwidth for a while.
    SlowLink,
    /// All links between one member and the other members are cut for a while, in both directions.
    Isolation,
    /// One member receives nothing from the other members for a while. Its own messages arrive.
    Deafness,
    /// Data is lost, which only members with `--auto-join` repair.
    Loss(Loss),
    /// The targeted scenario of this simulation.
    Focus(Focus),
    /// A fault of a read replica.
    Replica(ReplicaFault),
}

/// The faults of read replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReplicaFault {
    /// The process is killed, and its data is lost.
    Kill,
    /// The replica's process is paused.
    Pause,
    /// Applying entries stalls on the replica.
    LongJob,
    /// The replica's disk calls block.
    HungDisk,
    /// The connection to the replica's source stalls in one or both directions.
    StalledLink,
    /// The connection to the replica's source is reset.
    BrokenLink,
}

/// The ways to lose data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Loss {
    /// A member's disk is wiped.
    Disk,
    /// The first machine is wiped and isolated, which could make it create a second cluster.
    IsolatedDisk,
    /// A bit in a member's WAL is flipped permanently.
    LogBit,
    /// A member's disk is replaced by an older copy of itself, so the WAL loses its last entries.
    LogEnd,
    /// The disks of a majority of the members, or of all, are wiped.
    Majority,
}

impl Kind {
    /// Returns the fault's name in the statistics table.
    pub const fn name(self) -> &'static str {
        match self {
            Kind::Stop => "process stopped",
            Kind::Kill => "process killed",
            Kind::PowerLoss => "power lost",
            Kind::CrashAtCall => "power lost at a storage call",
            Kind::KillAtCall => "killed at a storage call",
            Kind::CrashInRecovery => "power lost in recovery",
            Kind::IoError => "I/O error",
            Kind::DiskFull => "disk full",
            Kind::Pause => "process paused",
            Kind::SlowDisk => "disk slow",
            Kind::AllDisksSlow => "all disks slow",
            Kind::LongApply => "apply stalled",
            Kind::HungDisk => "disk hung",
            Kind::ClockJump => "clock jumped",
            Kind::BitFlip => "bit flipped",
            Kind::ClientPartition => "clients cut off",
            Kind::Partition => "members cut off",
            Kind::AddMember => "members added",
            Kind::RemoveMember => "members removed",
            Kind::ReplaceMember => "members replaced",
            Kind::HandOver => "leadership handed over",
            Kind::Users => "users changed",
            Kind::Downgrade => "downgrades begun",
            Kind::LongJob => "apply stalled on one member",
            Kind::SlowLink => "link slow",
            Kind::Isolation => "member isolated",
            Kind::Deafness => "member receives nothing",
            Kind::Loss(Loss::Disk) => "disk wiped",
            Kind::Loss(Loss::IsolatedDisk) => "disk wiped in isolation",
            Kind::Loss(Loss::LogBit) => "log damaged",
            Kind::Loss(Loss::LogEnd) => "log end lost",
            Kind::Loss(Loss::Majority) => "majority lost",
            Kind::Focus(Focus::Resize) => "grown from or shrunk to one",
            Kind::Focus(Focus::CatchUp) => "far behind on a slow link",
            Kind::Focus(Focus::Flood) => "overwrites beside slow commits",
            Kind::Focus(Focus::Failover) => "leader deposed",
            Kind::Replica(ReplicaFault::Kill) => "replica killed",
            Kind::Replica(ReplicaFault::Pause) => "replica paused",
            Kind::Replica(ReplicaFault::LongJob) => "apply stalled on a replica",
            Kind::Replica(ReplicaFault::HungDisk) => "disk of a replica hung",
            Kind::Replica(ReplicaFault::StalledLink) => "link of a replica stalled",
            Kind::Replica(ReplicaFault::BrokenLink) => "link of a replica reset",
        }
    }
}

/// The parameters of one simulation, derived from its seed.
#[derive(Clone, Debug)]
pub struct Params {
    /// How many members.
    pub members: usize,
    /// How many read replicas.
    pub replicas: usize,
    /// The members with a number below this one run with `--avoid-leadership`.
    pub avoiding: usize,
    /// The members with a number below this one accept no connections from the other founders until the faults end.
    pub closed_ports: usize,
    /// Whether the simulation adds and removes members.
    pub members_change: bool,
    /// Whether all ids of members end in the same 16 bits, and the founders start in the same millisecond.
    pub has_similar_ids: bool,
    /// The targeted scenario of this simulation, if any.
    pub focus: Option<Focus>,
    /// How messages between members are ordered.
    pub order: Order,
    /// Whether some members imitate etcd's raft messages, as in a mixed cluster of etch and etcd.
    pub is_mixed: bool,
    /// The member's settings; `id` and `seed` are set at each start.
    pub node: Config,
    /// How the log is written.
    pub wal: wal::Options,
    /// How the B+tree is written.
    pub backend: backend::Options,
    /// The configuration of the state machine.
    pub state: StateConfig,
    /// The number of WAL segment files to keep, as with `--max-wals`.
    pub max_wals: usize,
    /// The number of clients that send unary requests.
    pub clients: usize,
    /// Clients that watch.
    pub watchers: usize,
    /// The number of distinct keys that clients use.
    pub keys: u64,
    /// What clients do.
    pub profile: Profile,
    /// Time between an answer and the client's next request, in nanoseconds on average.
    pub think: u64,
    /// The clients' request timeout, in nanoseconds.
    pub patience: u64,
    /// The mean nanoseconds between periodic compactions. With 0, only the random workload
    /// compacts.
    pub compact_every: u64,
    /// Nanoseconds between two corruption checks of a leader, on average; none if the checks are off.
    pub check_every: Option<u64>,
    /// The upper bound of the random value lengths.
    pub value_bytes: u64,
    /// The configuration of watch streams.
    pub stream: StreamConfig,
    /// The bytes of events that one poll of a watch stream may produce.
    pub stream_budget: usize,
    /// The maximum number of unread messages on a watch stream.
    pub stream_window: usize,
    /// How long things take.
    pub delays: Delays,
    /// The frequency and kinds of faults.
    pub faults: FaultRates,
    /// Whether auth is on: then clients are users, and may do what their requests need.
    pub has_users: bool,
}

impl Params {
    /// Derives the parameters from the seed in `options`.
    pub fn draw(options: &Options) -> Self {
        let mut params = Self::draw_common(options);
        let rng = &mut Rng::new(options.seed, 10);
        params.has_similar_ids = rng.chance(300);
        params.delays.bandwidth = rng.pick(&[5_000_000, 125_000_000]);
        if rng.chance(300) {
            params.node.peer_queue_bytes = SMALL_QUEUE_BYTES;
        }
        // Choose the scenario by seed number, so that any 20 consecutive seeds cover all scenarios.
        match (options.members, options.seed % 20) {
            _ if options.is_auto_join => params.for_auto_join(options.members, rng),
            (None, 2 | 9 | 16) => params.focus_on(Focus::Resize),
            (None, 3 | 13) => params.focus_on(Focus::CatchUp),
            (None, 5) => params.focus_on(Focus::Flood),
            (None, 7 | 17) => params.focus_on(Focus::Failover),
            _ => {}
        }
        params.avoiding = options.avoiding.unwrap_or(match (options.members, options.seed % 20) {
            _ if options.is_auto_join => 0,
            (None, 11) => 1,
            (None, 12) => 2,
            (None, 19) => usize::MAX,
            _ => 0,
        });
        params.closed_ports = match (params.focus, options.seed % 60) {
            (Some(Focus::Failover), 27) => 1,
            (Some(Focus::Failover), 47) => 2,
            _ => 0,
        };
        let has_replicas = matches!(options.seed % 20, 4 | 9 | 17) && !options.is_auto_join;
        let drawn = if has_replicas { rng.between(1, 4) as usize } else { 0 };
        params.replicas = options.replicas.unwrap_or(drawn);
        if params.replicas > 0 {
            params.add_replica_faults();
        }
        params
    }

    /// Adds replica faults and doubles the fault rate, so that members get as many faults as
    /// before.
    fn add_replica_faults(&mut self) {
        use ReplicaFault::*;
        let FaultRates { every, weights } = &mut self.faults;
        let kinds =
            [Kill, Pause, LongJob, HungDisk, StalledLink, StalledLink, BrokenLink, BrokenLink];
        let weight = weights.iter().map(|(_, weight)| weight).sum::<u64>() / kinds.len() as u64;
        weights.extend(kinds.map(|kind| (Kind::Replica(kind), weight)));
        *every /= 2;
    }

    /// Adjusts the parameters for a simulation with `--auto-join`. Repairing a member takes minutes, so clients and
    /// timers are slower.
    fn for_auto_join(&mut self, members: Option<usize>, rng: &mut Rng) {
        self.members = if members.unwrap_or(rng.pick(&[3, 5])) > 3 { 5 } else { 3 };
        (self.is_mixed, self.has_users, self.has_similar_ids) = (false, false, false);
        self.members_change = true;
        (self.node.heartbeat_ms, self.node.election_ms) = (200, 1000);
        self.node.request_timeout_ms = 7000;
        (self.state.quota_bytes, self.state.leases.min_ttl) = (0, 2);
        self.state.leases.checkpoint_interval_ms =
            self.state.leases.checkpoint_interval_ms.map(|ms| 5 * ms);
        (self.think, self.patience, self.watchers) = (SECOND, SECOND, 2);
        self.compact_every = self.compact_every.max(3 * SECOND);
        self.check_every = self.check_every.map(|_| 10 * SECOND);
        self.stream.progress_interval_ms = self.stream.progress_interval_ms.max(2000);
        self.faults.every = rng.pick(&[2, 4, 8]) * SECOND;
        self.faults.weights = vec![
            (Kind::Kill, 1),
            (Kind::PowerLoss, 2),
            (Kind::KillAtCall, 1),
            (Kind::CrashAtCall, 3),
            (Kind::CrashInRecovery, 1),
            (Kind::Isolation, 3),
            (Kind::Partition, 3),
            (Kind::ClientPartition, 1),
            (Kind::SlowDisk, 1),
            (Kind::SlowLink, 1),
            (Kind::LongJob, 1),
            (Kind::HandOver, 1),
            (Kind::Users, 2),
            (Kind::Loss(Loss::Disk), 3),
            (Kind::Loss(Loss::IsolatedDisk), 2),
            (Kind::Loss(Loss::LogBit), 3),
            (Kind::Loss(Loss::LogEnd), 3),
            (Kind::Loss(Loss::Majority), 2),
        ];
    }

    fn focus_on(&mut self, focus: Focus) {
        self.focus = Some(focus);
        // Frequent faults would interrupt the scenario, and more load would only cost time.
        self.faults.every = self.faults.every.max(5 * SECOND);
        self.think = self.think.max(100 * MS);
        self.state.quota_bytes = 0;
        match focus {
            Focus::Resize => (self.members, self.members_change) = (1, true),
            Focus::CatchUp => {
                (self.members, self.node.peer_queue_bytes) = (3, SMALL_QUEUE_BYTES);
                // The follower must catch up from the log rather than a snapshot, and must not
                // trigger an election.
                (self.node.catchup_entries, self.node.log_bytes) = (5000, Config::LOG_BYTES);
                self.node.pre_vote = true;
                // Use no members that imitate etcd. Such a leader sends its appends in reverse order and then has to
                // resend them, which the check for repeated bytes would count.
                self.is_mixed = false;
            }
            Focus::Flood => {
                (self.members, self.members_change) = (self.members.min(2), false);
                (self.node.compaction_batch, self.node.compaction_pause_ms) = (1000, 10);
                self.node.tail_bytes = Config::TAIL_BYTES;
                (self.watchers, self.check_every) = (0, None);
            }
            Focus::Failover => {
                (self.members, self.members_change) = (self.members.max(3), true);
                self.delays.late_proposals = 100;
                self.node.catchup_entries = self.node.catchup_entries.min(5);
                self.think = 50 * MS;
                // Some calls must end during an election, and others must outlast a snapshot.
                self.patience = self.patience * self.node.election_ms / 200;
            }
        }
    }

    fn draw_common(options: &Options) -> Self {
        let rng = &mut Rng::new(options.seed, 1);
        let members = rng.weighted(&[(1, 50), (2, 3), (3, 40), (5, 7)]);
        let heartbeat_ms = rng.pick(&[10, 50, 100, 100]);
        let election_ms = heartbeat_ms * rng.pick(&[5, 10, 10]);
        let profile = rng.weighted(&[
            (Profile::Put, 15),
            (Profile::PutDeleteLease, 20),
            (Profile::Kubernetes, 20),
            (Profile::Txn, 20),
            (Profile::Mixed, 25),
        ]);
        let compact_every = rng.weighted(&[(0, 3), (200 * MS, 4), (SECOND, 2), (5 * SECOND, 1)]);
        let members = options.members.unwrap_or(members);
        // Use a separate random stream, so that these draws do not change the seed's other
        // parameters.
        let room = &mut Rng::new(options.seed, 5);
        let node = node(rng, room, heartbeat_ms, election_ms);
        let members_change = rng.chance(if members == 1 { 50 } else { 600 });
        let either = Rng::new(options.seed, 6).pick(&[Order::Free, Order::Kept]);
        let (order, is_mixed) =
            rng.pick(&[(Order::Free, false), (Order::Kept, false), (either, true)]);
        let has_checks = (members > 1 || members_change) && Rng::new(options.seed, 7).chance(500);
        // A corruption check hashes the whole key history, so run the checks often only if frequent compactions keep
        // that history short.
        let check_every = if compact_every == 0 { 5 * SECOND } else { compact_every };
        Self {
            members,
            replicas: 0,
            avoiding: 0,
            closed_ports: 0,
            members_change,
            has_similar_ids: false,
            focus: None,
            order,
            is_mixed,
            node,
            wal: wal::Options {
                segment_bytes: rng.pick(&[8 << 10, 16 << 10, 64 << 10, 256 << 10]),
                fill: rng.pick(&[0, 1 << 10, 4 << 10, 16 << 10]),
                keep_cached: false,
            },
            backend: backend::Options {
                page_size: rng.pick(&[1024, 4096, 4096]),
                grow: rng.pick(&[4 << 10, 64 << 10, 256 << 10]),
                checks: backend::Checks::KeepDamagedValues,
            },
            state: StateConfig {
                quota_bytes: rng.weighted(&[(0, 80), (128 << 10, 10), (512 << 10, 10)]),
                leases: LessorConfig {
                    min_ttl: (election_ms as i64 * 3 / 2).div_euclid(1000) + 1,
                    checkpoint_interval_ms: rng.weighted(&[(None, 70), (Some(1000), 30)]),
                    retry_ms: rng.pick(&[300, 3000]),
                    revoke_rate: 1000,
                },
                persist_checkpoints: rng.chance(500),
                max_learners: 1,
            },
            max_wals: rng.pick(&[1, 2, 5]),
            clients: rng.between(6, 8) as usize,
            watchers: rng.between(2, 5) as usize,
            keys: rng.between(6, 14),
            profile,
            think: rng.weighted(&[(20 * MS, 2), (100 * MS, 4), (300 * MS, 2)]),
            patience: rng.pick(&[50, 200, 200, 1000]) * MS,
            compact_every,
            check_every: has_checks.then_some(check_every),
            value_bytes: rng.weighted(&[(16, 6), (200, 3), (3000, 1)]),
            stream: StreamConfig {
                queue_events: rng.pick(&[2, 16, 128, 8192]),
                queue_bytes: rng.pick(&[1 << 10, 64 << 10, 2 << 20]),
                history: Budget {
                    events: rng.pick(&[1, 10, 1000]),
                    bytes: rng.pick(&[1 << 8, 1 << 20]),
                    visited: rng.pick(&[5, 50, 5000]),
                },
                fragment_limit: rng.pick(&[256, 4096, 2 << 20]),
                header_len: 32,
                progress_interval_ms: rng.pick(&[100, 1000, 600_000]),
            },
            stream_budget: rng.pick(&[64, 4096, 256 << 10]),
            stream_window: rng.pick(&[2, 8, 64]),
            delays: delays(rng),
            faults: faults(rng, &mut Rng::new(options.seed, 9)),
            has_users: rng.chance(250),
        }
    }
}

fn node(rng: &mut Rng, room: &mut Rng, heartbeat_ms: u64, election_ms: u64) -> Config {
    let mut config = Config {
        id: 0,
        heartbeat_ms,
        election_ms,
        pre_vote: rng.chance(700),
        avoids_leadership: false,
        snapshot_count: rng.pick(&[5, 20, 100, 1000]),
        catchup_entries: rng.pick(&[1, 5, 100, 5000]),
        peer_queue_bytes: 64 << 20,
        log_bytes: room.weighted(&[(Config::LOG_BYTES, 3), (50_000, 1)]),
        max_request_bytes: 1536 << 10,
        request_timeout_ms: 5000 + 2 * election_ms,
        compaction_batch: rng.pick(&[1, 3, 10, 100, 1000]),
        compaction_pause_ms: rng.pick(&[1, 10, 50]),
        tail_bytes: room.weighted(&[(Config::TAIL_BYTES, 3), (20_000, 1)]),
        is_observer: false,
        commit_interval_ms: rng.pick(&[5, 20, 100, 100, 1000]),
        commit_changes: rng.pick(&[1, 10, 100, 10_000]),
        seed: 0,
    };
    // A compaction must be able to finish soon after the last fault, because a full store accepts
    // no write until then.
    let longest = 5 * config.compaction_batch as u64;
    config.compaction_pause_ms = config.compaction_pause_ms.min(longest);
    config
}

fn delays(rng: &mut Rng) -> Delays {
    Delays {
        wake: rng.pick(&[5, 20, 200]) * US,
        write: rng.pick(&[5, 20, 500]) * US,
        sync: rng.pick(&[20, 200, 2000, 10_000]) * US,
        commit: rng.pick(&[200, 2000, 20_000]) * US,
        client: rng.pick(&[50, 500, 5000]) * US,
        peer: rng.pick(&[50, 500, 5000]) * US,
        bandwidth: u64::MAX,
        transfer: rng.pick(&[1, 50, 1000]) * MS,
        disk_spikes: rng.pick(&[0, 0, 1, 10]),
        loss: rng.weighted(&[(0, 6), (1, 2), (20, 2)]),
        late_proposals: 0,
    }
}

fn faults(rng: &mut Rng, stalls: &mut Rng) -> FaultRates {
    let all = [
        (Kind::Kill, 10),
        (Kind::PowerLoss, 15),
        (Kind::CrashAtCall, 25),
        (Kind::KillAtCall, 10),
        (Kind::CrashInRecovery, 10),
        (Kind::IoError, 8),
        (Kind::DiskFull, 5),
        (Kind::Pause, 8),
        (Kind::SlowDisk, 5),
        (Kind::HungDisk, 5),
        (Kind::ClockJump, 3),
        (Kind::BitFlip, 5),
        (Kind::ClientPartition, 5),
        (Kind::Partition, 10),
        (Kind::AddMember, 4),
        (Kind::RemoveMember, 4),
        (Kind::ReplaceMember, 4),
        (Kind::HandOver, 4),
        (Kind::Users, 4),
        (Kind::Downgrade, 2),
    ];
    // Each simulation boosts some fault kinds and disables others, so that rare combinations occur.
    let draw =
        |(kind, weight): (Kind, u64), rng: &mut Rng| (kind, weight * rng.pick(&[0, 1, 1, 4]));
    let mut weights = all.map(|kind| draw(kind, rng)).to_vec();
    weights.extend(
        [
            (Kind::AllDisksSlow, 4),
            (Kind::LongApply, 6),
            (Kind::Stop, 8),
            (Kind::LongJob, 6),
            (Kind::SlowLink, 4),
        ]
        .map(|kind| draw(kind, stalls)),
    );
    FaultRates { every: rng.pick(&[500, 2000, 5000, 10_000]) * MS, weights }
}
