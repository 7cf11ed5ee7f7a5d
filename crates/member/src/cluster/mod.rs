//! The tasks that a member runs for its cluster, and its requests to other members that are not
//! raft's.

mod alarms;
mod attributes;
mod auto_compact;
pub mod compare;
pub mod corruption;
pub(crate) mod founders;
mod handover;
pub mod leader;
mod observer;
pub mod outsider;
mod publish;
pub mod routes;
mod versions;

use std::sync::Arc;
use std::time::Duration;

use etch_config::{AutoCompaction, Config, Mode};
use etch_disk::fs::Disk;
use etch_os::log_info;
use tokio::task::JoinSet;

pub use self::handover::hand_over_leadership;
use crate::Member;
use crate::inbox::Command;
use crate::peers::Received;
use crate::tasks::panic_with;
use crate::threads::shared_driver::SharedDriver;

/// The transport and the periodic tasks of a member, before they run.
pub struct ClusterTasks {
    pub(crate) config: Config,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) compaction: AutoCompaction,
    pub(crate) member: Arc<Member>,
    pub(crate) driver: Arc<SharedDriver>,
    pub(crate) received: Arc<Received>,
}

impl ClusterTasks {
    /// Runs until the transport is stopped. It needs a local runtime, best the one that serves the peer ports: then
    /// a message and its answer stay on one thread.
    pub async fn run(self) {
        let Self { config, disk, compaction, member, driver, received } = self;
        let shared = || Arc::clone(&member);
        let mut tasks = JoinSet::new();
        match member.mode {
            // A read replica has no peers and runs no cluster tasks.
            Mode::Replica => return Arc::clone(&member.peers.transport).run().await,
            Mode::Observer => {
                tasks.spawn_local(observer::monitor(shared(), observer::interval(&config)));
            }
            Mode::Manual | Mode::AutoJoin => {}
        }
        if config.initial_election_tick_advance {
            let ticks = config.election_timeout / config.heartbeat_interval.max(1);
            tasks.spawn_local(skip_ticks(shared(), ticks.saturating_sub(2)));
        }
        tasks.spawn_local(versions::monitor_versions(shared()));
        tasks.spawn_local(versions::monitor_downgrade(shared(), config.downgrade_check_time));
        tasks.spawn_local(attributes::monitor(shared(), publish::attributes(&config)));
        tasks.spawn_local(alarms::monitor(shared()));
        if config.integrity.is_on() {
            tasks.spawn_local(founders::monitor(shared(), Arc::clone(&disk)));
            tasks.spawn_local(compare::monitor(shared(), config.clone()));
        }
        if !config.corrupt_check_time.is_zero() {
            tasks.spawn_local(corruption::monitor(shared(), config.corrupt_check_time));
        }
        if config.feature_gates.enabled("CompactHashCheck") {
            let interval = config.compact_hash_check_time;
            tasks.spawn_local(corruption::monitor_compactions(shared(), interval));
        }
        tasks.spawn_local(async move { received.hand_over(|batch| driver.submit(batch)).await });
        let own = shared();
        tasks.spawn_local(async move {
            publish::run(&config, &own, disk).await;
            auto_compact::run(compaction, &own).await;
        });
        tokio::select! {
            () = Arc::clone(&member.peers.transport).run() => {}
            () = panic_with(&mut tasks) => {}
        }
    }
}

/// Fast-forwards the election timer as soon as more than one other member is connected: an existing leader would have
/// been heard by then.
async fn skip_ticks(member: Arc<Member>, ticks: u64) {
    const PEER_POLL_INTERVAL: Duration = Duration::from_millis(50);
    const MAX_POLLS: u32 = 100;
    for _ in 0..MAX_POLLS {
        let reached = member
            .other_members()
            .filter(|(id, _)| member.peers.transport.active_since(*id).is_some());
        if reached.count() > 1 {
            log_info!(
                member.log,
                "initialized peer connections; fast-forwarding election ticks",
                "forward-ticks" => ticks,
            );
            return member.inbox.push(Command::FastForward(ticks));
        }
        tokio::time::sleep(PEER_POLL_INTERVAL).await;
    }
}
