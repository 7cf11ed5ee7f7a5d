//! Simulated clients: sending requests, timing out, and recording the outcomes.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use etch_raft_node::requests::Claim;

use super::network::Endpoint;
use super::workload::Bulk;
use super::{Event, Open, Target, World};
use crate::history::{Operation, Outcome, Request, Response};
use crate::params::{Focus, MS};
use crate::rng::Rng;

/// A simulated client, with the leases and revisions that it has seen.
pub struct Client {
    /// The client's ID in the history. It changes after each unknown outcome.
    pub number: u32,
    pub rng: Rng,
    pub waits_for: Option<usize>,
    /// The IDs of the most recent leases that this client was granted, or whose grant has an unknown outcome.
    pub leases: Vec<i64>,
    /// Older leases, which the client rarely uses and which will soon expire.
    pub fading: Vec<i64>,
    /// The mod revision of each key, as this client last saw it.
    pub seen: BTreeMap<Bytes, i64>,
    /// The newest revision of any answer.
    pub revision: i64,
    pub values: u64,
    /// Whether this client only sends the periodic compactions.
    pub compacts: bool,
    /// Whether this client generates no requests of its own.
    pub is_passive: bool,
    /// The requests that it sends next, to the leader and in quick succession.
    pub burst: VecDeque<Bulk>,
    /// The key and the member of a put that the client has given up. The client writes the key again
    /// through another member.
    pub abandoned: Option<(Bytes, usize)>,
}

impl World {
    pub(super) fn add_clients(&mut self) {
        let compacts = self.params.compact_every > 0;
        for client in 0..self.params.clients + usize::from(compacts) {
            self.push_client().compacts = client == self.params.clients;
            if self.options.clients.as_ref().is_none_or(|list| list.contains(&client)) {
                self.after(100 * MS, Event::Client { client });
            }
        }
    }

    pub(super) fn push_client(&mut self) -> &mut Client {
        let client = self.clients.len();
        let number = self.next_client_number();
        self.clients.push(Client {
            number,
            rng: Rng::new(self.options.seed, 1000 + client as u64),
            waits_for: None,
            leases: Vec::new(),
            fading: Vec::new(),
            seen: BTreeMap::new(),
            revision: 0,
            values: 0,
            burst: VecDeque::new(),
            abandoned: None,
            compacts: false,
            is_passive: false,
        });
        &mut self.clients[client]
    }

    pub(super) fn next_client_number(&mut self) -> u32 {
        self.client_numbers += 1;
        self.client_numbers
    }

    /// Generates a client's next request, and sends the request to a member or replica.
    pub(super) fn client_acts(&mut self, client: usize) {
        if self.healed
            || self.clients[client].is_passive
            || self.clients[client].waits_for.is_some()
        {
            return;
        }
        if !self.is_open() {
            return self.after(50 * MS, Event::Client { client });
        }
        let leader = self.clients[client].burst.front().and_then(|_| self.leader());
        let mut request = self.next_request(client);
        let mut servers = self.servers();
        if let Some((_, failed)) = self.clients[client].abandoned.take()
            && servers.len() > 1
        {
            servers.retain(|server| *server != failed);
            self.stats.count("puts written again elsewhere");
        }
        let member = self.clients[client].rng.pick(&servers);
        let sticky = servers[client % servers.len()];
        let member = if self.clients[client].rng.chance(800) { sticky } else { member };
        if let (true, Request::Compact(compact)) = (self.options.has_archive, &mut request) {
            // Compact only applied revisions, because the archive checks read each revision after
            // it is applied.
            let applied = self.running(member).map_or(1, |p| p.view.position().revision);
            compact.revision = compact.revision.min(applied);
        }
        self.ask(client, leader.unwrap_or(member), request);
    }

    /// Sends a request.
    pub(super) fn ask(&mut self, client: usize, member: usize, request: Request) {
        let operation = self.open(client, member, request);
        for delay in self.network.send(Endpoint::Client(client), Endpoint::Member(member)) {
            self.after(delay, Event::Arrive { operation });
        }
    }

    /// Records a new request and starts its timeout, without sending it. Returns the operation's
    /// index.
    pub(super) fn open(&mut self, client: usize, member: usize, request: Request) -> usize {
        let operation = self.history.operations.len();
        self.history.operations.push(Operation {
            client: self.clients[client].number,
            member: self.members[member].row.id,
            sent_ns: self.now,
            ended_ns: self.now,
            request,
            outcome: Outcome::Unknown,
        });
        self.targets.push(Target { member, era: self.members[member].era });
        self.clients[client].waits_for = Some(operation);
        let claim = Claim::anonymous();
        let open = Open { client, claim, revision: 0, read: None, answer: None };
        self.open.insert(operation, open);
        self.after(self.params.patience, Event::GiveUp { operation });
        operation
    }

    pub(super) fn member_of(&self, operation: usize) -> usize {
        self.targets[operation].member
    }

    /// Ends an operation with the outcome that has reached its client. Does nothing if the operation has already ended.
    pub(super) fn answered(&mut self, operation: usize, outcome: Outcome) {
        if let Some(Open { client, .. }) = self.open.remove(&operation) {
            self.end(client, operation, outcome);
        }
    }

    pub(super) fn give_up(&mut self, operation: usize) {
        if let Some(Open { client, .. }) = self.open.remove(&operation) {
            if let Request::Put(put) = &self.history.operations[operation].request
                && self.params.focus == Some(Focus::Failover)
            {
                self.clients[client].abandoned = Some((put.key.clone(), self.member_of(operation)));
            }
            self.end(client, operation, Outcome::Unknown);
        }
    }

    /// Aborts the pending requests of a stopped member. Each client either sees the connection
    /// break or times out.
    pub(super) fn cut_operations(&mut self, member: usize) {
        let open: Vec<usize> = self.open.keys().copied().collect();
        for operation in open {
            if self.member_of(operation) != member {
                continue;
            }
            if let Some(open) = self.open.get_mut(&operation) {
                open.read = None;
                open.answer = None;
            }
            if self.rng.chance(800) {
                let delay = self.network.stream_delay();
                let outcome = Box::new(Outcome::Unknown);
                self.after(delay, Event::Answer { operation, outcome });
            }
        }
    }

    fn end(&mut self, client: usize, operation: usize, outcome: Outcome) {
        let is_on_replica = self.is_replica(self.member_of(operation));
        let entry = &mut self.history.operations[operation];
        entry.ended_ns = self.now;
        let counts = self.stats.operations.entry(name(&entry.request)).or_default();
        let pause = match &outcome {
            Outcome::Ok(response) => {
                counts[0] += 1;
                if is_on_replica {
                    self.stats.count("replicas: requests answered");
                }
                if let Some(revision) = revision_of(response) {
                    let c = &mut self.clients[client];
                    c.revision = c.revision.max(revision);
                    self.seen_revision = self.seen_revision.max(revision);
                }
                self.params.think
            }
            Outcome::Refused(why) => {
                counts[1] += 1;
                if why == "connection refused" {
                    50 * MS + self.params.think
                } else {
                    self.params.think
                }
            }
            Outcome::Unknown => {
                counts[2] += 1;
                self.params.think
            }
        };
        entry.outcome = outcome;
        if entry.outcome == Outcome::Unknown {
            self.clients[client].number = self.next_client_number();
        }
        self.learn(client, operation);
        self.clients[client].waits_for = None;
        self.probed(client, operation);
        let pause = if self.clients[client].compacts { self.params.compact_every } else { pause };
        let pause = if self.clients[client].burst.is_empty() { pause } else { 5 * MS };
        let delay = self.clients[client].rng.delay(pause);
        self.after(delay, Event::Client { client });
    }

    /// Updates the client's known leases and revisions from an operation's outcome.
    fn learn(&mut self, client: usize, operation: usize) {
        let Operation { request, outcome, .. } = &self.history.operations[operation];
        let c = &mut self.clients[client];
        match (request, outcome) {
            (Request::LeaseGrant(grant), Outcome::Ok(_) | Outcome::Unknown) => {
                c.leases.push(grant.id);
                let surplus = c.leases.len().saturating_sub(4);
                c.fading.extend(c.leases.drain(..surplus));
                let surplus = c.fading.len().saturating_sub(6);
                c.fading.drain(..surplus);
            }
            (Request::Compact(asked), Outcome::Ok(_)) => self.compacted = asked.revision,
            (Request::LeaseRevoke(revoke), Outcome::Ok(_)) => c.leases.retain(|l| *l != revoke.id),
            (Request::LeaseKeepAlive(_), Outcome::Ok(Response::LeaseKeepAlive(answer)))
                if answer.ttl == 0 =>
            {
                c.leases.retain(|l| *l != answer.id);
            }
            (Request::Put(put), Outcome::Ok(Response::Put(answer))) => {
                let revision = answer.header.as_ref().map_or(0, |h| h.revision);
                c.seen.insert(put.key.clone(), revision);
            }
            (Request::Range(_), Outcome::Ok(Response::Range(answer))) => {
                c.seen.extend(answer.kvs.iter().map(|kv| (kv.key.clone(), kv.mod_revision)));
            }
            _ => {}
        }
    }
}

fn revision_of(response: &Response) -> Option<i64> {
    response.header().map(|h| h.revision)
}

/// A request's kind, as the table shows it.
fn name(request: &Request) -> &'static str {
    match request {
        Request::Range(r) if r.revision > 0 => "range at a revision",
        Request::Range(r) if r.serializable => "range, serializable",
        Request::Range(_) => "range",
        Request::Put(_) => "put",
        Request::DeleteRange(_) => "delete",
        Request::Txn(_) => "txn",
        Request::Compact(_) => "compact",
        Request::LeaseGrant(_) => "lease grant",
        Request::LeaseRevoke(_) => "lease revoke",
        Request::LeaseKeepAlive(_) => "lease keep-alive",
        Request::LeaseTimeToLive(_) => "lease time-to-live",
        Request::Defragment => "defragment",
        Request::HashKv(_) => "hash",
    }
}
