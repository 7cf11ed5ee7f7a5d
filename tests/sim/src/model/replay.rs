//! Replays the log on the model, and records the effect and expected response of each entry.

use std::collections::BTreeMap;

use bytes::Bytes;
use etch_api::Error;
use etch_api::guard::without_guard;
use etch_api::internal::{RequestKind, decode_entry};
use etch_api::pb::etcdserverpb as pb;
use prost::{DecodeError, Message};

use super::Model;
use crate::history::{Base, History, LogEntry, Outcome, Request, Response};

/// A log entry and the result of applying it to the model.
#[derive(Clone, Debug)]
pub struct Step {
    /// Its index in the log.
    pub index: u64,
    /// Its term.
    pub term: u64,
    /// When it was first applied anywhere, if that is known.
    pub applied_ns: Option<u64>,
    /// The client request in the entry, or `None` for an internal entry.
    pub request: Option<Request>,
    /// The response that the client should receive.
    pub answer: Result<Response, Error>,
    /// The store's revision after this entry.
    pub after: i64,
    /// The compacted revision after this entry.
    pub compacted: i64,
}

/// The lifetime of a lease, as indexes into [`Replay::steps`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Life {
    /// The step that granted the lease.
    pub granted: usize,
    /// The step that revoked the lease.
    pub ended: Option<usize>,
    /// Its TTL.
    pub ttl: i64,
    /// The lease's attached keys after each step that changed them.
    pub keys: Vec<(usize, Vec<Bytes>)>,
}

/// A log, replayed.
#[derive(Clone, Debug)]
pub struct Replay {
    /// The store after the last entry.
    pub model: Model,
    /// One step per log entry.
    pub steps: Vec<Step>,
    /// The lifetimes of leases by ID. An ID can be granted again after its revocation.
    pub leases: BTreeMap<i64, Vec<Life>>,
    /// Descriptions of log entries that are out of order or cannot be decoded.
    pub damage: Vec<String>,
}

/// The minimum to which TTLs are raised: as configured, or inferred from the responses.
fn min_ttl(history: &History) -> i64 {
    if history.min_ttl > 0 {
        return history.min_ttl;
    }
    let raised = history.operations.iter().filter_map(|op| match (&op.request, &op.outcome) {
        (Request::LeaseGrant(asked), Outcome::Ok(Response::LeaseGrant(told))) => {
            (told.ttl > asked.ttl).then_some(told.ttl)
        }
        _ => None,
    });
    raised.min().unwrap_or(0)
}

/// Returns a logged transaction as its client sent it, without the guard operations that the server may have appended
/// to its branches.
fn as_sent(mut txn: pb::TxnRequest) -> pb::TxnRequest {
    for branch in [&mut txn.success, &mut txn.failure] {
        branch.truncate(without_guard(branch).len());
    }
    txn
}

impl Replay {
    /// Replays a history's log.
    pub fn of(history: &History) -> Replay {
        let mut replay = Replay {
            model: Model::new(min_ttl(history)),
            steps: Vec::new(),
            leases: BTreeMap::new(),
            damage: Vec::new(),
        };
        if let Some(base) = &history.base {
            replay.load(base);
        }
        let mut last: Option<&LogEntry> = None;
        for entry in &history.log {
            if let Some(last) = last
                && (entry.term < last.term || entry.index <= last.index)
            {
                replay.damage.push(format!(
                    "entry {} of term {} follows entry {} of term {}",
                    entry.index, entry.term, last.index, last.term
                ));
            }
            last = Some(entry);
            if let Err(why) = replay.step(entry) {
                replay.damage.push(format!("entry {} cannot be read: {why}", entry.index));
            }
        }
        replay
    }

    /// Loads the initial store as a first step, which creates all its keys and leases.
    fn load(&mut self, base: &Base) {
        self.model.load(base);
        self.steps.push(Step {
            index: 0,
            term: 0,
            applied_ns: Some(0),
            request: None,
            answer: Ok(Response::Defragment),
            after: base.revision,
            compacted: base.revision,
        });
        for &(id, ttl) in &base.leases {
            let keys = vec![(0, self.model.keys_of(id))];
            self.leases.insert(id, vec![Life { granted: 0, ended: None, ttl, keys }]);
        }
    }

    fn step(&mut self, entry: &LogEntry) -> Result<(), DecodeError> {
        let decoded = decode_entry(&entry.data)?;
        let body = decoded.body.clone();
        if decoded.kind == Some(RequestKind::Alarm) {
            self.model.alarm(&pb::AlarmRequest::decode(body.clone())?);
        }
        let request = match decoded.kind {
            Some(RequestKind::Range) => Some(Request::Range(Message::decode(body)?)),
            Some(RequestKind::Put) => Some(Request::Put(Message::decode(body)?)),
            Some(RequestKind::DeleteRange) => Some(Request::DeleteRange(Message::decode(body)?)),
            Some(RequestKind::Txn) => Some(Request::Txn(as_sent(Message::decode(body)?))),
            Some(RequestKind::Compaction) => Some(Request::Compact(Message::decode(body)?)),
            Some(RequestKind::LeaseGrant) => Some(Request::LeaseGrant(Message::decode(body)?)),
            Some(RequestKind::LeaseRevoke) => Some(Request::LeaseRevoke(Message::decode(body)?)),
            _ => None,
        };
        let known = self.model.changes().len();
        let answer = match &request {
            Some(request) => self.model.apply(request),
            None => Ok(Response::Defragment),
        };
        self.steps.push(Step {
            index: entry.index,
            term: entry.term,
            applied_ns: entry.applied_ns,
            request,
            answer,
            after: self.model.revision(),
            compacted: self.model.compacted(),
        });
        self.follow_leases(known);
        Ok(())
    }

    /// Notes what the last step did to leases. `known` is how many changes there were before it.
    fn follow_leases(&mut self, known: usize) {
        let at = self.steps.len() - 1;
        match (&self.steps[at].request, &self.steps[at].answer) {
            (Some(Request::LeaseGrant(asked)), Ok(Response::LeaseGrant(told))) => {
                let life = Life { granted: at, ended: None, ttl: told.ttl, keys: Vec::new() };
                self.leases.entry(asked.id).or_default().push(life);
            }
            (Some(Request::LeaseRevoke(asked)), Ok(_)) => {
                if let Some(life) = self.leases.get_mut(&asked.id).and_then(|l| l.last_mut()) {
                    life.ended = Some(at);
                }
                return;
            }
            _ => {}
        }
        let changed = &self.model.changes()[known..];
        let before = changed.iter().filter_map(|change| change.previous.as_ref());
        let mut touched: Vec<i64> = before.map(|kv| kv.lease).collect();
        touched.extend(changed.iter().map(|change| change.kv.lease));
        touched.retain(|id| *id != 0);
        touched.sort_unstable();
        touched.dedup();
        for id in touched {
            let keys = self.model.keys_of(id);
            if let Some(life) = self.leases.get_mut(&id).and_then(|l| l.last_mut()) {
                life.keys.push((at, keys));
            }
        }
    }

    /// Returns the step that created a revision, or `None` for revision 1 and for revisions beyond
    /// the log.
    pub fn maker_of(&self, revision: i64) -> Option<usize> {
        let at = self.steps.partition_point(|step| step.after < revision);
        (revision > 1 && at < self.steps.len()).then_some(at)
    }

    /// The revision after a step; before the first one it is 1.
    pub fn revision_after(&self, step: Option<usize>) -> i64 {
        step.map_or(1, |at| self.steps[at].after)
    }
}
