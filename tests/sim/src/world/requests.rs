//! Drives client requests through the server's code (`etch_raft_node::requests`), with simulator events
//! in place of futures.

use bytes::{Bytes, BytesMut};
use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb as pb;
use etch_api::{Code, Error, Method, Status};
use etch_raft_node::requests::{self, Frontend, Read, Step};
use etch_state::Reply;
use etch_state::mvcc::RangeReply;
use prost::Message;

use super::member::{Caller, Command, Process};
use super::network::Endpoint;
use super::{Event, Open, World, users};
use crate::history::{Outcome, Request, Response};

/// Operations in a transaction, as the server's default has it.
const MAX_TXN_OPS: usize = 128;

/// A range response that is encoded in chunks, interleaved with other events.
pub struct Answering {
    reply: RangeReply,
    term: u64,
    made: BytesMut,
}

impl World {
    /// Handles a client request that has arrived at its member. A paused member handles the request after resuming.
    pub(super) fn arrive(&mut self, operation: usize) {
        let member = self.member_of(operation);
        let m = &self.members[member];
        if m.paused_until > self.now {
            return self.at(m.paused_until, Event::Arrive { operation });
        }
        let Some(process) = m.process.as_ref().filter(|process| process.serves()) else {
            return self.reply(operation, Outcome::Refused("connection refused".into()));
        };
        // Another member may have started on that machine meanwhile.
        self.history.operations[operation].member = process.id;
        self.targets[operation].era = m.era;
        let request = &self.history.operations[operation].request;
        let frontend = process.frontend();
        let claim = users::claim(frontend.auth, users::sender(request));
        let (method, message) = sent(request);
        if let Err(error) = frontend.admit(method, &message) {
            return self.reply(operation, refused(&error.into()));
        }
        if let Request::LeaseKeepAlive(renewal) = request {
            let revision = match frontend.check_renewal(&claim, renewal.id) {
                Ok(revision) => revision,
                Err(error) => return self.reply(operation, refused(&error.into())),
            };
            if let Some(open) = self.open.get_mut(&operation) {
                open.revision = revision;
            }
            return self.ask_lease(member, operation, false);
        }
        let step = frontend.begin(method, &claim, message, None).and_then(|step| {
            if let Step::CheckInputs(inputs, _) = &step {
                inputs.check_until(frontend.store, &|| false)?;
            }
            Ok(step)
        });
        if let Some(open) = self.open.get_mut(&operation) {
            open.claim = claim;
        }
        match step {
            Ok(step) => self.follow(member, operation, step),
            Err(status) => self.reply(operation, refused(&status)),
        }
    }

    fn follow(&mut self, member: usize, operation: usize, step: Step) {
        let caller = Caller::Operation(operation);
        match step {
            Step::Propose(user, kind, body) => self.propose(member, operation, user, kind, body),
            Step::ProposeReads(user, _, body) => {
                self.propose(member, operation, user, RequestKind::Txn, body);
            }
            Step::ProposePhysical(body) => {
                self.tell(member, Command::ProposePhysical(body, caller))
            }
            Step::CheckInputs(_, write) => self.follow(member, operation, *write),
            Step::Read(read) => self.answer_read(member, operation, &read),
            Step::Confirm(read) => {
                if let Some(open) = self.open.get_mut(&operation) {
                    open.read = Some(read);
                    self.tell(member, Command::Read(Caller::Read(operation)));
                }
            }
            Step::NoSpace => {
                let alarm = pb::AlarmRequest {
                    action: pb::alarm_request::AlarmAction::Activate.into(),
                    member_id: self.members[member].row.id,
                    alarm: pb::AlarmType::Nospace.into(),
                };
                let body = alarm.encode_to_vec().into();
                self.tell(member, Command::Propose(RequestKind::Alarm, body, Caller::Keeper));
                self.reply(operation, refused(&Error::NoSpace.into()));
            }
            Step::TimeToLive(_) => self.ask_lease(member, operation, false),
            Step::Serve(_) => self.serve(member, operation),
        }
    }

    /// Serves the member-local requests `HashKV` and `Defragment`.
    fn serve(&mut self, member: usize, operation: usize) {
        let request = &self.history.operations[operation].request;
        let Request::HashKv(asked) = request else {
            return self.tell(member, Command::CommitAll(Caller::Operation(operation)));
        };
        let Some(process) = &self.members[member].process else { return };
        let hashed = requests::hash_kv(process.node.state().store(), *asked, &|| false);
        let outcome = process.outcome(request, hashed.map_err(Status::from));
        self.reply(operation, outcome);
    }

    fn answer_read(&mut self, member: usize, operation: usize, read: &Read) {
        let now_ms = self.members[member].now_ms(self.now);
        let slowly = self.rng.chance(150);
        let Some(process) = &self.members[member].process else { return };
        let Some(Open { claim, .. }) = self.open.get(&operation) else { return };
        let frontend = process.frontend();
        let answer = match read {
            Read::Range(request) => match frontend.range(claim, request) {
                Ok(reply) if slowly => {
                    let term = process.view.term();
                    return self.answer_slowly(member, operation, reply, term);
                }
                Ok(reply) => whole(reply),
                Err(status) => Err(status),
            },
            Read::Txn(request) => {
                frontend.read_txn(claim, request).map(|reply| reply.expect("all pages are cached"))
            }
            Read::Leases => frontend.leases(claim, now_ms).map_err(Status::from),
        };
        let outcome = process.outcome(&self.history.operations[operation].request, answer);
        self.reply(operation, outcome);
    }

    fn answer_slowly(&mut self, member: usize, operation: usize, reply: RangeReply, term: u64) {
        if let Some(open) = self.open.get_mut(&operation) {
            open.answer = Some(Answering { reply, term, made: BytesMut::new() });
            self.plan_answer(member, operation);
        }
    }

    fn plan_answer(&mut self, member: usize, operation: usize) {
        let epoch = self.members[member].epoch;
        let delay = self.rng.delay(self.params.delays.client);
        self.after(delay, Event::Continue { member, epoch, operation });
    }

    /// Encodes the next chunk of a range response, and replies after the last chunk.
    pub(super) fn continue_answer(&mut self, member: usize, operation: usize) {
        let size = self.rng.pick(&[1, 10, 100, 1000]);
        let Some(open) = self.open.get_mut(&operation) else { return };
        let Some(answer) = &mut open.answer else { return };
        match answer.reply.fill(&mut answer.made, size) {
            Ok(true) => self.plan_answer(member, operation),
            Ok(false) => {
                let Some(answer) = open.answer.take() else { return };
                let reply = Reply::new(answer.reply.revision, answer.made.freeze());
                let request = &self.history.operations[operation].request;
                let Some(process) = &self.members[member].process else { return };
                let outcome = process.outcome_in(request, &reply, answer.term);
                self.reply(operation, outcome);
            }
            Err(error) => self.reply(operation, Outcome::Refused(error.to_string())),
        }
    }

    /// Continues a client operation with the raft node's reply. Usually this sends the response, but a read, keep-alive
    /// or defragmentation has further steps.
    pub(super) fn node_answered(
        &mut self,
        member: usize,
        operation: usize,
        outcome: Result<Reply, Error>,
    ) {
        let read = self.open.get_mut(&operation).and_then(|open| open.read.take());
        let reply = match (outcome, &read) {
            (Ok(reply), None) => reply,
            (Ok(_), Some(read)) => return self.answer_read(member, operation, read),
            (Err(error), Some(_)) => return self.reply(operation, refused(&error.into())),
            (Err(error), None) => return self.reply(operation, Outcome::failed(error.message())),
        };
        let request = &self.history.operations[operation].request;
        match request {
            // The entry that the renewal had to propose first is applied, so retry the renewal.
            Request::LeaseKeepAlive(_) => self.ask_lease(member, operation, false),
            Request::Defragment => {
                let epoch = self.members[member].epoch;
                self.after(0, Event::Shrink { member, epoch, operation });
            }
            _ => {
                let Some(process) = &self.members[member].process else { return };
                let outcome = process.outcome(request, Ok(reply));
                self.reply(operation, outcome);
            }
        }
    }

    pub(super) fn defragmented(&mut self, operation: usize, result: std::io::Result<()>) {
        let outcome = match result {
            Ok(()) => Outcome::Ok(Response::Defragment),
            Err(error) => Outcome::Refused(error.to_string()),
        };
        self.reply(operation, outcome);
    }

    /// Sends the outcome of an operation to its client over the simulated network.
    pub(super) fn reply(&mut self, operation: usize, outcome: Outcome) {
        let Some(open) = self.open.get(&operation) else { return };
        let member = self.member_of(operation);
        if let Outcome::Refused(why) = &outcome
            && (why.contains("damaged") && !self.knows_damage(member) || why.contains("panick"))
        {
            return self.violation(format!("member {member} answers `{why}`"));
        }
        let client = Endpoint::Client(open.client);
        for delay in self.network.send(Endpoint::Member(member), client) {
            let outcome = Box::new(outcome.clone());
            self.after(delay, Event::Answer { operation, outcome });
        }
    }
}

impl Process {
    /// Whether this process accepts client requests.
    pub fn serves(&self) -> bool {
        self.serving && !self.refuses_clients
    }

    /// Returns the member's request handler.
    pub fn frontend(&self) -> Frontend<'_> {
        let state = self.node.state();
        Frontend {
            member: self.id,
            view: &self.view,
            store: state.store(),
            lessor: state.lessor(),
            quota: state.quota(),
            auth: state.auth(),
            permissions: &self.permissions,
            lease_ids: &self.lease_ids,
            max_txn_ops: MAX_TXN_OPS,
        }
    }

    /// Converts a reply into the outcome that the client sees. Encodes the response header and body as the server does,
    /// and then decodes them.
    pub fn outcome(&self, request: &Request, answer: Result<Reply, Status>) -> Outcome {
        match answer {
            Ok(reply) => self.outcome_in(request, &reply, self.view.term()),
            Err(status) => refused(&status),
        }
    }

    fn outcome_in(&self, request: &Request, reply: &Reply, term: u64) -> Outcome {
        let mut bytes = BytesMut::new();
        self.header.encode(reply.revision, term, &mut bytes, 1);
        bytes.extend_from_slice(&reply.body);
        match decode(request, bytes.freeze()) {
            Ok(response) => Outcome::Ok(response),
            Err(error) => Outcome::Refused(format!("damaged answer: {error}")),
        }
    }
}

/// Converts an error status into the outcome of a request that had no effect.
pub fn refused(status: &Status) -> Outcome {
    Outcome::Refused(status.message.clone().into_owned())
}

fn whole(reply: RangeReply) -> Result<Reply, Status> {
    let revision = reply.revision;
    let body = reply.into_bytes().map_err(|e| Status::new(Code::Unknown, e.to_string()))?;
    Ok(Reply::new(revision, body))
}

/// Returns the gRPC method and encoded message of a request.
fn sent(request: &Request) -> (Method, Bytes) {
    let (method, message) = match request {
        Request::Range(r) => (Method::Range, r.encode_to_vec()),
        Request::Put(r) => (Method::Put, r.encode_to_vec()),
        Request::DeleteRange(r) => (Method::DeleteRange, r.encode_to_vec()),
        Request::Txn(r) => (Method::Txn, r.encode_to_vec()),
        Request::Compact(r) => (Method::Compact, r.encode_to_vec()),
        Request::LeaseGrant(r) => (Method::LeaseGrant, r.encode_to_vec()),
        Request::LeaseRevoke(r) => (Method::LeaseRevoke, r.encode_to_vec()),
        Request::LeaseKeepAlive(r) => (Method::LeaseKeepAlive, r.encode_to_vec()),
        Request::LeaseTimeToLive(r) => (Method::LeaseTimeToLive, r.encode_to_vec()),
        Request::Defragment => (Method::Defragment, Vec::new()),
        Request::HashKv(r) => (Method::HashKv, r.encode_to_vec()),
    };
    (method, message.into())
}

fn decode(request: &Request, bytes: Bytes) -> Result<Response, prost::DecodeError> {
    Ok(match request {
        Request::Range(_) => Response::Range(Message::decode(bytes)?),
        Request::Put(_) => Response::Put(Message::decode(bytes)?),
        Request::DeleteRange(_) => Response::DeleteRange(Message::decode(bytes)?),
        Request::Txn(_) => Response::Txn(Message::decode(bytes)?),
        Request::Compact(_) => Response::Compact(Message::decode(bytes)?),
        Request::LeaseGrant(_) => Response::LeaseGrant(Message::decode(bytes)?),
        Request::LeaseRevoke(_) => Response::LeaseRevoke(Message::decode(bytes)?),
        Request::LeaseKeepAlive(_) => Response::LeaseKeepAlive(Message::decode(bytes)?),
        Request::LeaseTimeToLive(_) => Response::LeaseTimeToLive(Message::decode(bytes)?),
        Request::Defragment => Response::Defragment,
        Request::HashKv(_) => Response::HashKv(Message::decode(bytes)?),
    })
}
