//! The outcomes of applied entries: responses to their callers, and what follows from them, such as
//! alarms.

use etch_api::Error;
use etch_api::internal::{Header, RequestKind};
use etch_api::pb::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use etch_state::alarm::QUOTA_USER;
use etch_state::{Applied, Effect};
use prost::Message as _;

use crate::Caller;
use crate::node::Node;
use crate::observer;
use crate::output::{Note, Output};

impl<T: Caller> Node<T> {
    /// Answers the callers of applied entries, and acts on the entries' effects.
    pub(crate) fn handle_outcomes(&mut self, done: Vec<Applied>, out: &mut Output<T>) {
        for Applied { id, result, effect, kind } in done {
            // etcd's metrics do not count a compacted revision as a failure.
            let is_success = matches!(result, Ok(_) | Err(Error::Compacted));
            count(&mut out.applied, kind, is_success);
            if kind == Some(RequestKind::Txn)
                && matches!(
                    result,
                    Err(Error::PermissionDenied | Error::Compacted | Error::FutureRev)
                )
            {
                self.view.set_refused_txns(self.view.refused_txns() + 1);
            }
            if let (Some(since_ms), Some(kind)) = (self.own_requests.remove(&id), kind) {
                out.own.push((kind, self.clock.now_ms.saturating_sub(since_ms)));
            }
            let caller = self.pending.take(id);
            let physical = self.deferred.physical.iter().position(|p| *p == id);
            let physical = physical.map(|at| self.deferred.physical.swap_remove(at));
            match effect {
                // As in etcd, the caller waits for the running compaction: a client that retries
                // after a timeout must not conclude that the work is done.
                Effect::None
                    if physical.is_some()
                        && matches!(result, Err(Error::Compacted))
                        && self.applier.is_compacting() =>
                {
                    let revision = self.state.store().compact_revision();
                    let waiting = caller.map(|caller| (revision, caller, result));
                    self.deferred.compactions.extend(waiting);
                    continue;
                }
                Effect::None => {}
                Effect::QuotaExceeded
                    if !self.raft.is_leader() && self.state.quota().is_reclaiming() => {}
                Effect::QuotaExceeded if self.is_observer() => observer::report_no_space(out),
                Effect::QuotaExceeded => {
                    self.raise_no_space(caller, out);
                    continue;
                }
                Effect::AlarmsChanged => self.alarms_changed(out),
                Effect::Compaction(revision) => {
                    self.clock.compaction_due = self.clock.now_ms;
                    if physical.is_some() {
                        let waiting = caller.map(|caller| (revision, caller, result));
                        self.deferred.compactions.extend(waiting);
                        continue;
                    }
                }
                Effect::ClusterVersion { version, before } => {
                    self.tree.snapshot_wanted |= Some(version) < before;
                    out.notes.push(Note::ClusterVersion { version, before });
                }
            }
            if let Some(caller) = caller {
                out.replies.push((caller, result));
            }
        }
    }

    /// Raises the alarm for a write beyond the quota. Its caller gets the error when the alarm is applied.
    fn raise_no_space(&mut self, caller: Option<T>, out: &mut Output<T>) {
        let deadline = self.clock.now_ms + self.config.request_timeout_ms;
        self.deferred.no_space.extend(caller.map(|caller| (deadline, caller)));
        if self.deferred.alarm_proposed {
            return;
        }
        self.deferred.alarm_proposed = true;
        out.notes.push(Note::QuotaExceeded);
        let alarm = AlarmRequest {
            action: AlarmAction::Activate.into(),
            member_id: self.config.id,
            alarm: AlarmType::Nospace.into(),
        };
        let header = Header { username: QUOTA_USER, ..Header::default() };
        self.propose(&header, RequestKind::Alarm, &alarm.encode_to_vec(), None);
    }

    fn alarms_changed(&mut self, out: &mut Output<T>) {
        self.deferred.alarm_proposed = false;
        let waiting = self.deferred.no_space.drain(..);
        out.replies.extend(waiting.map(|(_, caller)| (caller, Err(Error::NoSpace))));
    }

    /// The compaction to this revision is complete.
    pub(crate) fn compacted(&mut self, revision: i64, out: &mut Output<T>) {
        out.notes.push(Note::Compacted(revision));
        // The deletions are in the next commit, not in one that is running. Callers of physical
        // compactions wait for the next commit.
        let next = self.tree.taken + 1;
        let done = self.deferred.compactions.extract_if(.., |(at, ..)| *at <= revision);
        self.deferred.committing.extend(done.map(|(_, caller, result)| (next, caller, result)));
    }
}

fn count(applied: &mut Vec<(RequestKind, bool, u64)>, kind: Option<RequestKind>, ok: bool) {
    let Some(kind) = kind else { return };
    match applied.iter_mut().find(|(k, o, _)| (*k, *o) == (kind, ok)) {
        Some((.., count)) => *count += 1,
        None => applied.push((kind, ok, 1)),
    }
}
