//! Drives lease keep-alive and time-to-live requests through the server's code
//! (`etch_raft_node::requests`). Followers forward them to the leader, which alone tracks lease expiry.

use etch_api::Error;
use etch_api::pb::etcdserverpb as pb;
use etch_raft_node::requests::{LeaseStep, renewal_reply};
use etch_state::Reply;

use super::member::{Caller, Command};
use super::net_thread::Task;
use super::network::Endpoint;
use super::requests::refused;
use super::{Event, World};
use crate::history::{Outcome, Request};
use crate::params::MS;

/// The retry interval of a lease request forwarded to the leader. The request may be lost, or the
/// leader may change.
const AGAIN: u64 = 50 * MS;
/// The retry interval of a lease request while a new leader is not ready yet.
const SOON: u64 = 5 * MS;

/// The leader's response to a lease request.
#[derive(Debug)]
pub enum Told {
    /// The TTL of the renewed lease, in seconds.
    Renewed(i64),
    /// The response to a `LeaseTimeToLive` request.
    Life(Box<pb::LeaseTimeToLiveResponse>),
}

impl World {
    /// Queues the next step of a lease request on the network thread of the client's member, or of
    /// the leader to which the request was forwarded.
    pub(super) fn ask_lease(&mut self, member: usize, operation: usize, is_confirmed: bool) {
        self.queue_task(member, Task::Lease { operation, is_confirmed });
    }

    /// Runs the next step of a lease request.
    pub(super) fn lease_step(&mut self, member: usize, operation: usize, is_confirmed: bool) {
        if !self.open.contains_key(&operation) {
            return;
        }
        let m = &self.members[member];
        let epoch = m.epoch;
        let now_ms = m.now_ms(self.now);
        let Some(process) = &m.process else { return };
        let frontend = process.frontend();
        let (id, step) = match &self.history.operations[operation].request {
            Request::LeaseKeepAlive(asked) => {
                (asked.id, frontend.renew(asked.id, is_confirmed, now_ms).map(Told::Renewed))
            }
            Request::LeaseTimeToLive(asked) => {
                let step = frontend.time_to_live(asked, is_confirmed, now_ms);
                (asked.id, step.map(|life| Told::Life(Box::new(life))))
            }
            _ => return,
        };
        match step {
            LeaseStep::Answer(told) => self.tell_lease(member, operation, told),
            LeaseStep::Confirm => self.tell(member, Command::Read(Caller::Leads(operation))),
            LeaseStep::ConfirmRenewal => {
                self.tell(member, Command::ConfirmRenewal(id, Caller::Leads(operation)));
            }
            LeaseStep::AskLeader => self.ask_leader(member, operation),
            LeaseStep::WaitForTerm => {
                self.after(SOON, Event::AskLease { member, epoch, operation });
            }
            LeaseStep::WaitForRevocation => {
                if !frontend.lessor.wait_revoked(id, process.renewals.waiter(operation)) {
                    self.after(0, Event::AskLease { member, epoch, operation });
                }
            }
            LeaseStep::Propose(kind, body) => {
                self.tell(member, Command::Propose(kind, body, Caller::Operation(operation)));
            }
        }
    }

    /// Continues a lease request after the node has tried to confirm its leadership.
    pub(super) fn confirmed(
        &mut self,
        member: usize,
        operation: usize,
        outcome: &Result<Reply, Error>,
    ) {
        match outcome {
            Ok(_) => self.ask_lease(member, operation, true),
            // The leader changed during the confirmation.
            Err(Error::NotLeader | Error::LeaderChanged) => {
                let epoch = self.members[member].epoch;
                self.after(SOON, Event::AskLease { member, epoch, operation });
            }
            Err(error) => self.reply(operation, Outcome::failed(error.message())),
        }
    }

    fn ask_leader(&mut self, member: usize, operation: usize) {
        // A non-leader drops a forwarded request instead of forwarding it again.
        if member != self.member_of(operation) {
            return;
        }
        let m = &self.members[member];
        let epoch = m.epoch;
        let leader = m.process.as_ref().map_or(0, |p| p.view.leader());
        self.after(AGAIN, Event::AskLease { member, epoch, operation });
        let Some(leader) = self.peer(member, leader) else { return };
        if !self.network.can_dial(member, leader) {
            return;
        }
        let epoch = self.members[leader].epoch;
        // A connection delivers nothing twice.
        let delay = self.network.send(Endpoint::Member(member), Endpoint::Member(leader));
        if let Some(delay) = delay.first() {
            self.after(*delay, Event::AskLease { member: leader, epoch, operation });
        }
    }

    fn tell_lease(&mut self, from: usize, operation: usize, told: Told) {
        let member = self.member_of(operation);
        if from == member {
            return self.lease_told(member, operation, told);
        }
        self.stats.count("questions about leases that the leader answered");
        let epoch = self.members[member].epoch;
        let delay = self.network.send(Endpoint::Member(from), Endpoint::Member(member));
        if let Some(delay) = delay.first() {
            self.after(*delay, Event::LeaseTold { member, epoch, operation, told });
        }
    }

    /// Delivers the leader's response to the member that forwarded a lease request. Postpones the response if that
    /// member is paused, and drops it if that member has restarted.
    pub(super) fn leader_told(&mut self, member: usize, epoch: u64, operation: usize, told: Told) {
        let m = &self.members[member];
        if m.epoch != epoch {
            return;
        }
        if m.paused_until > self.now {
            let later = Event::LeaseTold { member, epoch, operation, told };
            return self.at(m.paused_until, later);
        }
        self.lease_told(member, operation, told);
    }

    fn lease_told(&mut self, member: usize, operation: usize, told: Told) {
        let Some(process) = &self.members[member].process else { return };
        let Some(open) = self.open.get(&operation) else { return };
        let request = &self.history.operations[operation].request;
        let frontend = process.frontend();
        let reply = match (request, told) {
            (Request::LeaseKeepAlive(asked), Told::Renewed(ttl)) => {
                Ok(renewal_reply(open.revision, asked.id, ttl))
            }
            (Request::LeaseTimeToLive(asked), Told::Life(life)) => {
                frontend.time_to_live_reply(&open.claim, asked, *life)
            }
            _ => return,
        };
        let outcome = match reply {
            Ok(reply) => process.outcome(request, Ok(reply)),
            Err(error) => refused(&error.into()),
        };
        self.reply(operation, outcome);
    }

    /// Retries the keep-alive requests that were waiting for the revocation of their lease, now that the lease is
    /// revoked.
    pub(super) fn retry_renewals(&mut self, member: usize) {
        let Some(process) = &self.members[member].process else { return };
        for operation in process.renewals.take() {
            self.ask_lease(member, operation, false);
        }
    }
}
