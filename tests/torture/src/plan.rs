//! The plan of a run: its workload, faults and server flags, all derived from the seed.

use std::fmt;

use etch_sim::rng::Rng;

/// The clients' workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    /// Reads, puts and transactions.
    Put,
    /// Like `Put`, with deletes, leases and comparisons added.
    PutDeleteLease,
    /// Create, update and delete by revision; list and watch from there.
    Kubernetes,
    /// Transactions in transactions, with deletes, ranges and comparisons.
    Nested,
    /// Values of up to a megabyte, so that the log goes on to further segments.
    Large,
    /// Elements appended to lists, by transactions over several keys.
    Append,
    /// A distributed lock, whose holders may write after losing their lease.
    Lock,
}

impl Profile {
    const ALL: &[(Profile, u64)] = &[
        (Profile::Put, 4),
        (Profile::PutDeleteLease, 8),
        (Profile::Kubernetes, 6),
        (Profile::Nested, 5),
        (Profile::Large, 2),
        (Profile::Append, 4),
        (Profile::Lock, 4),
    ];
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Profile::Put => "put",
            Profile::PutDeleteLease => "put-delete-lease",
            Profile::Kubernetes => "kubernetes",
            Profile::Nested => "nested",
            Profile::Large => "large",
            Profile::Append => "append",
            Profile::Lock => "lock",
        })
    }
}

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Repeated SIGKILL, also during startup.
    Kill,
    /// SIGSTOP, and SIGCONT later.
    Pause,
    /// SIGTERM under load.
    Terminate,
    /// No room on the file system.
    FullDisk,
    /// Writes and flushes that take long.
    SlowDisk,
    /// Disk calls fail with `EIO`.
    FailingDisk,
    /// Writes that store fewer bytes than requested.
    ShortWrites,
    /// The process's clocks leap.
    Clock,
    /// The process crashes at a random disk call.
    CrashPoint,
    /// The process crashes at a disk call, and loses some unsynced writes.
    LostWrites,
    /// Several members lose power at the same moment, and lose some of their unsynced writes.
    PowerCut,
    /// Some links between members drop all traffic.
    Partition,
    /// A member falls so far behind that it needs a snapshot.
    Snapshot,
    /// A member is replaced by an empty one. With `--auto-join`, its disk is wiped and it rejoins
    /// by itself.
    Replace,
    /// Leadership is moved on request.
    Transfer,
}

impl Kind {
    /// The faults of a single-member run, with their weights.
    pub const ALONE: &[(Kind, u64)] = &[
        (Kind::Kill, 4),
        (Kind::Pause, 3),
        (Kind::Terminate, 3),
        (Kind::FullDisk, 3),
        (Kind::SlowDisk, 3),
        (Kind::FailingDisk, 4),
        (Kind::ShortWrites, 2),
        (Kind::Clock, 3),
        (Kind::CrashPoint, 5),
        (Kind::LostWrites, 8),
    ];
    /// The faults of a cluster, with their weights.
    pub const CLUSTER: &[(Kind, u64)] = &[
        (Kind::Kill, 5),
        (Kind::Pause, 4),
        (Kind::Terminate, 3),
        (Kind::FullDisk, 2),
        (Kind::SlowDisk, 2),
        (Kind::FailingDisk, 3),
        (Kind::ShortWrites, 1),
        (Kind::Clock, 2),
        (Kind::CrashPoint, 3),
        (Kind::LostWrites, 4),
        (Kind::PowerCut, 5),
        (Kind::Partition, 9),
        (Kind::Snapshot, 6),
        (Kind::Replace, 6),
        (Kind::Transfer, 3),
    ];

    /// The faults for a cluster of this size.
    pub fn all(members: usize) -> &'static [(Kind, u64)] {
        if members == 1 { Self::ALONE } else { Self::CLUSTER }
    }

    /// Its name, as given to `--fault`.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Kill => "kill",
            Kind::Pause => "pause",
            Kind::Terminate => "terminate",
            Kind::FullDisk => "full-disk",
            Kind::SlowDisk => "slow-disk",
            Kind::FailingDisk => "failing-disk",
            Kind::ShortWrites => "short-writes",
            Kind::Clock => "clock",
            Kind::CrashPoint => "crash-point",
            Kind::LostWrites => "lost-writes",
            Kind::PowerCut => "power-cut",
            Kind::Partition => "partition",
            Kind::Snapshot => "snapshot",
            Kind::Replace => "replace",
            Kind::Transfer => "transfer",
        }
    }

    /// Whether this fault always takes effect, even if no process restarts and the shim hits no
    /// call.
    pub fn is_certain(self) -> bool {
        matches!(
            self,
            Kind::Pause
                | Kind::Clock
                | Kind::FullDisk
                | Kind::Partition
                | Kind::Snapshot
                | Kind::Transfer
        )
    }

    /// Whether this fault loses unsynced writes.
    pub fn loses_writes(self) -> bool {
        matches!(self, Kind::LostWrites | Kind::PowerCut | Kind::FailingDisk)
    }

    /// Whether the `LD_PRELOAD` shim injects this fault.
    pub fn needs_shim(self) -> bool {
        matches!(
            self,
            Kind::SlowDisk
                | Kind::FailingDisk
                | Kind::ShortWrites
                | Kind::Clock
                | Kind::CrashPoint
                | Kind::LostWrites
                | Kind::PowerCut
        )
    }

    /// Whether this is a disk or clock fault, which only the shim can inject.
    pub fn needs_libc(self) -> bool {
        self.needs_shim() || self == Kind::FullDisk
    }

    /// Whether two faults can be in the same run. A full disk uses a dedicated tmpfs without the
    /// shim, and its member must not be replaced.
    fn goes_with(self, other: Kind) -> bool {
        let apart =
            |a: Kind, b: Kind| a == Kind::FullDisk && (b.needs_shim() || b == Kind::Replace);
        self != other && !apart(self, other) && !apart(other, self)
    }
}

/// The parts of a run's plan that the command line fixes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlanConstraints {
    /// How many members.
    pub members: usize,
    /// The number of members that run etcd.
    pub etcds: usize,
    /// The only fault to inject, or `None` for random faults.
    pub fault: Option<Kind>,
    /// Whether the members run with `--auto-join`.
    pub auto_join: bool,
    /// Whether the members back up continuously to an archive.
    pub archive: bool,
    /// Whether clients log in, and go through a gRPC proxy.
    pub proxy: bool,
    /// How many read replicas serve the clients.
    pub replicas: usize,
}

impl PlanConstraints {
    /// One member, with any fault.
    pub const ALONE: PlanConstraints = PlanConstraints {
        members: 1,
        etcds: 0,
        fault: None,
        auto_join: false,
        archive: false,
        proxy: false,
        replicas: 0,
    };
}

/// The workload, faults and configuration of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed from which the plan was derived.
    pub seed: u64,
    /// The traffic.
    pub profile: Profile,
    /// The faults, one after the other.
    pub faults: Vec<Kind>,
    /// Flags of the server.
    pub flags: Vec<String>,
    /// How many clients read and write.
    pub clients: u64,
    /// The number of watch clients.
    pub watchers: u64,
    /// Whether the data directory is in memory, where flushes cost nothing, or on the disk.
    pub in_memory: bool,
    /// How many members.
    pub members: usize,
    /// The hosts that run etcd.
    pub etcds: Vec<usize>,
    /// The host whose disk is full, or breaks.
    pub victim: usize,
    /// Whether the members run with `--auto-join`.
    pub auto_join: bool,
    /// Whether the members back up continuously to an archive.
    pub archive: bool,
    /// Whether clients log in, and go through a gRPC proxy.
    pub proxy: bool,
    /// The generator for the run's remaining random choices.
    pub rng: Rng,
}

impl Plan {
    /// Derives a run's random plan from `seed`, within the constraints in `wish`.
    pub fn draw(seed: u64, wish: PlanConstraints) -> Plan {
        let mut rng = Rng::from_state(seed);
        let members = wish.members;
        let profile = rng.weighted(Profile::ALL);
        let etcds = choose(&mut rng, members, wish.etcds);
        let own: Vec<usize> = (0..members).filter(|host| !etcds.contains(host)).collect();
        let mut faults = match wish.fault {
            Some(only) => vec![only],
            None => faults(&mut rng, members, own.is_empty()),
        };
        // Only a lost disk makes a member join again.
        let may_wipe = wish.fault.is_none() && faults.iter().all(|f| f.goes_with(Kind::Replace));
        if wish.auto_join && may_wipe && rng.percent(50) {
            faults.insert(rng.between(0, faults.len() as u64) as usize, Kind::Replace);
        }
        let mut flags = flags(&mut rng);
        if members > 1 {
            cluster_flags(&mut rng, &faults, wish.auto_join, &mut flags);
        }
        let victim = if own.is_empty() { 0 } else { rng.pick(&own) };
        let clients = rng.between(6, 8);
        let watchers = rng.between(4, 7);
        let in_memory = rng.percent(60);
        Plan {
            seed,
            profile,
            faults,
            flags,
            clients,
            watchers,
            in_memory,
            members,
            etcds,
            victim,
            auto_join: wish.auto_join,
            archive: wish.archive,
            proxy: wish.proxy,
            rng,
        }
    }

    /// Whether the plan has a fault of this kind.
    pub fn has(&self, kind: Kind) -> bool {
        self.faults.contains(&kind)
    }

    /// The faults' names.
    pub fn fault_names(&self) -> String {
        self.faults.iter().map(|k| k.name()).collect::<Vec<_>>().join("+")
    }
}

/// `count` different numbers below `of`, in order.
pub fn choose(rng: &mut Rng, of: usize, count: usize) -> Vec<usize> {
    let mut left: Vec<usize> = (0..of).collect();
    let chosen = (0..count.min(of)).map(|_| {
        let at = rng.between(0, left.len() as u64 - 1) as usize;
        left.swap_remove(at)
    });
    let mut chosen: Vec<usize> = chosen.collect();
    chosen.sort_unstable();
    chosen
}

fn faults(rng: &mut Rng, members: usize, all_etcd: bool) -> Vec<Kind> {
    let mut all = Kind::all(members).to_vec();
    all.retain(|(kind, _)| !(all_etcd && kind.needs_libc()));
    let mut faults = vec![rng.weighted(&all)];
    // Cluster runs get a second fault more often: their faults are shorter, and combinations reveal
    // more.
    let more = if members == 1 { 35 } else { 70 };
    if rng.percent(more) {
        let second = rng.weighted(&all);
        if second.goes_with(faults[0]) {
            faults.push(second);
        }
    }
    faults
}

/// Returns random server flags. All WAL segments are kept, because the checkers read the log from
/// its first entry.
fn flags(rng: &mut Rng) -> Vec<String> {
    let snapshot = rng.pick(&[50, 100, 1000, 10_000]);
    let catchup = rng.pick(&[10, 100, 5000]);
    let batch = rng.pick(&[10, 100, 1000]);
    let commit = rng.pick(&["10ms", "100ms", "100ms", "1s"]);
    let changes = rng.pick(&[20, 10_000, 10_000]);
    let progress = rng.pick(&["100ms", "1s", "10m"]);
    vec![
        "--max-wals=0".into(),
        format!("--snapshot-count={snapshot}"),
        format!("--snapshot-catchup-entries={catchup}"),
        format!("--compaction-batch-limit={batch}"),
        format!("--backend-batch-interval={commit}"),
        format!("--backend-batch-limit={changes}"),
        format!("--watch-progress-notify-interval={progress}"),
    ]
}

/// With the snapshot flags below, a member that lacks more entries than this needs a snapshot. The
/// leader keeps ten times `--snapshot-catchup-entries` for a member that has just gone away.
pub const SHORT_LOG: i64 = 100;

fn cluster_flags(rng: &mut Rng, faults: &[Kind], auto_join: bool, flags: &mut Vec<String>) {
    // Elections are quick, so that a run can be short.
    let (heartbeat, election) =
        rng.pick(&[(30, 300), (30, 300), (50, 500), (50, 500), (100, 1000)]);
    flags.push(format!("--heartbeat-interval={heartbeat}"));
    flags.push(format!("--election-timeout={election}"));
    if faults.contains(&Kind::Snapshot) || rng.percent(50) {
        flags.retain(|flag| !flag.starts_with("--snapshot-"));
        flags.extend(["--snapshot-count=50".into(), "--snapshot-catchup-entries=10".into()]);
    }
    if auto_join {
        flags.push("--auto-join".into());
    } else if faults.contains(&Kind::Replace) {
        // Otherwise a member is added only to a cluster whose links have been whole for five seconds.
        flags.push("--strict-reconfig-check=false".into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALONE: PlanConstraints = PlanConstraints::ALONE;

    #[test]
    fn a_seed_is_a_plan_and_a_hundred_seeds_have_every_kind() {
        for wish in [ALONE, PlanConstraints { members: 3, ..ALONE }] {
            let plans: Vec<Plan> = (1..=100).map(|seed| Plan::draw(seed, wish)).collect();
            let again = Plan::draw(17, wish);
            assert_eq!(again.flags, plans[16].flags);
            assert_eq!(again.faults, plans[16].faults);
            for (kind, _) in Kind::all(wish.members) {
                let with = plans.iter().filter(|p| p.has(*kind)).count();
                assert!(with >= 2, "{} in {with} of 100", kind.name());
            }
            for (profile, _) in Profile::ALL {
                assert!(plans.iter().any(|p| p.profile == *profile), "{profile}");
            }
        }
        let only = Plan::draw(17, PlanConstraints { fault: Some(Kind::Clock), ..ALONE });
        assert_eq!(only.faults, vec![Kind::Clock]);
    }

    #[test]
    fn disks_break_under_our_own_program_alone() {
        for seed in 1..=100 {
            let plan = Plan::draw(seed, PlanConstraints { members: 3, etcds: 2, ..ALONE });
            assert!(plan.etcds.len() == 2 && !plan.etcds.contains(&plan.victim));
            let plan = Plan::draw(seed, PlanConstraints { members: 3, etcds: 3, ..ALONE });
            assert!(!plan.faults.iter().any(|kind| kind.needs_libc()), "{}", plan.fault_names());
        }
    }
}
