//! The server's side of the cluster: it passes the transport's events to the node, and handles requests between members
//! that are not raft's. Not here: the protocol (`etch_peer`), and raft (`etch_node`).

mod corruption;
mod dial;
mod founders;
pub mod leader;
mod link;
mod low_priority;
mod outsider;
pub mod pages;
mod piecewise;
mod receive;
mod received;
mod send;
mod versions;

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etch_host::log_info;
use etch_peer::{Client, Transport};
use tokio::task::JoinSet;

pub use self::corruption::check_at_start;
pub use self::dial::{MemberDialer, dialer};
pub use self::founders::save_uncompared;
pub use self::link::Link;
pub use self::outsider::{Caller, check_not_diverged};
pub use self::receive::{Receiver, Taker};
pub use self::received::Received;
pub use self::send::SnapshotSender;
use crate::driver::inbox::Command;
use crate::member::Member;
use crate::net::{Net, panic_with};

/// What a member needs to reach the others.
pub struct Peers {
    /// Raft's messages.
    pub transport: Arc<Transport>,
    /// All other questions.
    pub client: Client,
}

impl Peers {
    /// How many of these members can be reached and could be without a break since `since`; this member is always
    /// among those.
    pub fn connected(&self, us: u64, members: impl Iterator<Item = u64>, since: Instant) -> usize {
        let reached = |member: &u64| {
            *member == us || self.transport.active_since(*member).is_some_and(|at| at <= since)
        };
        members.filter(reached).count()
    }

    /// The member that could be reached for the longest time: the one to hand leadership to.
    pub fn connected_longest(&self, members: impl Iterator<Item = u64>) -> Option<u64> {
        let since = members.filter_map(|id| Some((self.transport.active_since(id)?, id)));
        since.min().map(|(_, id)| id)
    }
}

/// Runs the transport, and what a leader does for its cluster, on the net thread of the peers' connections until the
/// transport is stopped.
pub async fn run(net: Rc<Net>, received: Arc<Received>, settings: Monitors) {
    let member = &net.member;
    let mut tasks = JoinSet::new();
    if let Some(ticks) = settings.skip_ticks {
        tasks.spawn_local(skip_ticks(Arc::clone(member), ticks));
    }
    tasks.spawn_local(versions::monitor_versions(Arc::clone(member)));
    tasks.spawn_local(versions::monitor_downgrade(Arc::clone(member), settings.downgrade));
    tasks.spawn_local(founders::monitor(Arc::clone(member)));
    if let Some(every) = settings.corruption {
        tasks.spawn_local(corruption::monitor(Arc::clone(member), every));
    }
    if let Some(every) = settings.compaction_hashes {
        tasks.spawn_local(corruption::monitor_compactions(Arc::clone(member), every));
    }
    let hands_over = Rc::clone(&net);
    tasks.spawn_local(async move { received.hand_over(&hands_over).await });
    tokio::select! {
        () = Arc::clone(&member.peers.transport).run() => {}
        () = panic_with(&mut tasks) => {}
    }
}

/// Lets the time of an election timeout go by at once, as soon as more than one of the others can be reached: a leader
/// that there is would have been heard by then.
async fn skip_ticks(member: Arc<Member>, ticks: u64) {
    const LOOK: Duration = Duration::from_millis(50);
    const LOOKS: u32 = 100;
    for _ in 0..LOOKS {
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
        tokio::time::sleep(LOOK).await;
    }
}

/// What is done for the cluster from time to time.
#[derive(Clone, Copy, Debug)]
pub struct Monitors {
    /// Ticks that go by at once when the others are reached (`--initial-election-tick-advance`).
    pub skip_ticks: Option<u64>,
    /// Whether a downgrade is complete (`--downgrade-check-time`).
    pub downgrade: Duration,
    /// Whether the members' keys are equal (`--corrupt-check-time`); not at all by default.
    pub corruption: Option<Duration>,
    /// The same after compactions (`--compact-hash-check-time`), where the feature gate asks for it.
    pub compaction_hashes: Option<Duration>,
}
