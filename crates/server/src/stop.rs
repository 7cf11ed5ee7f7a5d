//! A member's part in the phases of [`etch_rpc::stop`]: the handover of leadership, and the reasons
//! to end the drain early.

use std::future::pending;
use std::time::Duration;

use etch_cluster::ProbeResult;
use etch_config::Config;
use etch_member::Member;
use etch_member::auto_join::probe;
use etch_member::cluster::hand_over_leadership;
use etch_member::lifecycle::End;
use etch_member::stage::Stage;
use etch_rpc::stop::{Clients, REMOVED_CLOSE_TIME};
use tokio::time::sleep;

use crate::process::state::MemberPorts;
use crate::shared::Shared;

/// How often a draining member asks whether another member can take its clients.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Ends the connections of all clients. `end` is `None` after a halt. Blocks until the connections
/// have ended, or the member is halted.
pub fn end_clients(shared: &Shared, end: Option<End>) {
    let Shared { member, clients, .. } = shared;
    if end == Some(End::Stopped) {
        hand_over_leadership(member);
        if !member.mode.is_member() || member.other_members().next().is_some() {
            let passwords = shared.guard.passwords.known();
            block_on(shared, clients.drain(passwords, &member.log, drain_interruption(shared)));
        }
        if clients.is_stopping() {
            // The member may have become the leader again during the drain.
            hand_over_leadership(member);
        }
    }
    let is_removed = member.lifecycle.progress().is_removed;
    if is_removed {
        member.reach(Stage::Removed);
    }
    shared.usage.budgets.stop();
    block_on(shared, async {
        tokio::select! {
            biased;
            () = clients.finish(&member.log) => {}
            // Only the removal itself can still complete. A leader may need an election timeout for it.
            _ = shared.removal_calls.write(), if is_removed => {}
        }
    });
    // Hand the client ports back to `ports::waiting`. If they stay bound, new connections would
    // otherwise hang in the backlog.
    shared.role.process().member_ports.send_modify(|ports| *ports = MemberPorts::Early.min(*ports));
    match is_removed {
        true => block_on(shared, clients.close_within(REMOVED_CLOSE_TIME)),
        false => block_on(shared, clients.close()),
    }
}

/// Ends the connections of the other members, and stops the raft transport.
pub fn end_peers(shared: &Shared, peers: &Clients) {
    peers.close_ports();
    shared.member.peers.transport.stop();
    block_on(shared, peers.close());
}

/// Runs one phase until it is complete, or the member is halted.
fn block_on(shared: &Shared, phase: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("a runtime without sockets needs no resources").block_on(async {
        tokio::select! {
            // The phase must begin even after a halt, so that the ports close.
            biased;
            () = phase => {}
            () = shared.member.lifecycle.halted() => {}
        }
    });
}

/// Completes when the drain should end early, and returns the reason.
async fn drain_interruption(shared: &Shared) -> &'static str {
    let member = &shared.member;
    // Without a leader, the clients that wait for their turn cannot renew their leases. A single
    // election is no reason to send them all away.
    let leaderless = async {
        let mut had_leader = true;
        loop {
            let has_leader = member.view.leader() != 0;
            if !has_leader && !had_leader {
                return;
            }
            had_leader = has_leader;
            sleep(Duration::from_millis(member.election_ms)).await;
        }
    };
    tokio::select! {
        () = member.lifecycle.until(|progress| progress.skips_drain) => "asked to stop at once",
        () = member.lifecycle.until(|progress| progress.is_removed) => "the member was removed",
        () = shared.nowhere_to_go.notified() => "no other member can take the clients",
        () = leaderless => "no leader",
    }
}

/// Ends a member's drain when no other voter can take the clients. Never returns.
pub async fn monitor(shared: &Shared, config: &Config) {
    if shared.member.mode.is_member() {
        shared.clients.draining().await;
        while has_other_voter(&shared.member, config).await {
            sleep(PROBE_INTERVAL).await;
        }
        shared.nowhere_to_go.notify_one();
    }
    pending().await
}

/// Whether another voter runs, and is not stopping.
async fn has_other_voter(member: &Member, config: &Config) -> bool {
    let is_voter =
        |(id, _): &(u64, _)| member.members().get(*id).is_some_and(|row| !row.is_learner);
    let (ids, urls): (Vec<u64>, Vec<Vec<String>>) = member.other_members().filter(is_voter).unzip();
    let is_running = |answer: &ProbeResult| match answer {
        ProbeResult::Silent(_) => false,
        ProbeResult::Etcd(_) => true,
        ProbeResult::Etch(status) => {
            let vitals = status.checks.vitals.as_ref();
            status.member.is_some() && !vitals.is_some_and(|vitals| vitals.is_stopping)
        }
    };
    let answers = probe(&member.peers.client, &urls.concat(), config).await;
    // A busy member can miss a probe. So silence counts only if raft has no connection either.
    let answered =
        answers.iter().filter(|answer| !matches!(answer, ProbeResult::Silent(_))).count();
    let reached =
        ids.iter().filter(|id| member.peers.transport.active_since(**id).is_some()).count();
    reached > answered || answers.iter().any(is_running)
}
