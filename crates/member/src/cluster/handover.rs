//! The transfer of leadership before a stop.

use std::thread;
use std::time::{Duration, Instant};

use etch_api::Error;
use etch_os::{log_info, log_warn};
use etch_raft_node::Initiator;

use crate::Member;
use crate::inbox::{Command, answer_channel};

/// The time that raft may need to abort a transfer after its timeout.
const ABORT_MARGIN: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Transfers the leadership to another voter before a stop, so that the cluster need not wait for an election.
/// If a voter does not take over in time, the next connected voter is tried.
pub fn hand_over_leadership(member: &Member) {
    let mut candidates = member.members().voters_and_learners().0;
    candidates.retain(|id| *id != member.identity.member);
    while member.is_leader() && !candidates.is_empty() {
        let Some(to) = member.peers.successor(candidates.iter().copied()) else {
            log_warn!(member.log, "leadership transfer failed", "error" => Error::Unhealthy.message());
            return;
        };
        candidates.retain(|id| *id != to);
        transfer(member, to);
    }
}

/// Starts a transfer to one voter, and waits until the transfer has finished or timed out.
fn transfer(member: &Member, to: u64) {
    let us = member.identity.member;
    let ids = (format!("{us:x}"), format!("{to:x}"));
    log_info!(
        member.log,
        "leadership transfer starting",
        "current-leader-member-id" => ids.0,
        "transferee-member-id" => ids.1,
    );
    let (answer, answered) = answer_channel();
    member.inbox.push(Command::TransferLeader(to, Initiator::Leader, answer));
    let began = Instant::now();
    // Raft aborts a transfer after an election timeout, so a longer wait is useless.
    let limit = Duration::from_millis(member.election_ms) + ABORT_MARGIN;
    if !matches!(answered.blocking_recv(), Ok(Ok(()))) {
        return;
    }
    while member.is_leader() || member.view.leader() == 0 {
        if began.elapsed() > limit {
            log_warn!(member.log, "leadership transfer failed", "error" => Error::Timeout.message());
            return;
        }
        thread::sleep(POLL_INTERVAL);
    }
    log_info!(member.log, "leadership transfer finished", "took" => began.elapsed());
}
