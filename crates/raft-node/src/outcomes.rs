//! The outcomes of applied entries: responses to their callers, and what follows from them, such as
//! alarms.

use etch_api::Error;
use etch_api::internal::{Header, RequestKind};
use etch_api::pb::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use etch_state::alarm::QUOTA_USER;
use etch_state::{Applied, Effect};
use prost::Message as _;

use crate::node::Node;
use crate::observer;
use crate::output::{Note, Output};
use crate::{Caller, Milestone};

/// Returns whether some releases of etcd 3.5 and 3.6 may carry out a transaction that fails here
/// with this error. These releases do not check all parts of a transaction.
fn old_etcd_may_accept(error: &Error) -> bool {
    matches!(
        error,
        Error::PermissionDenied
            | Error::UserEmpty
            | Error::AuthOldRevision
            | Error::Compacted
            | Error::FutureRev
    )
}

impl<T: Caller> Node<T> {
    /// Answers the callers of applied entries, and acts on the entries' effects.
    pub(crate) fn handle_outcomes(&mut self, done: Vec<Applied>, out: &mut Output<T>) {
        for Applied { id, result, effect, kind } in done {
            // etcd's metrics do not count a compacted revision as a failure.
            let is_success = matches!(result, Ok(_) | Err(Error::Compacted));
            count(&mut out.applied, kind, is_success);
            if kind == Some(RequestKind::Txn) && result.as_ref().is_err_and(old_etcd_may_accept) {
                self.view.set_refused_txns(self.view.refused_txns() + 1);
            }
            if let (Some(since_ms), Some(kind)) = (self.pending.take_own(id), kind) {
                out.own.push((kind, self.now_ms.saturating_sub(since_ms)));
            }
            if self.pending.is_followed() {
                self.pending.report(id, Milestone::Applied);
            }
            let caller = self.pending.take(id).or_else(|| self.pending.take_late(id));
            if caller.is_some() {
                self.pending.overtake_with(id);
            }
            let is_physical = self.deferred.remove_physical(id);
            match effect {
                // As in etcd, the caller waits for the running compaction: a client that retries
                // after a timeout must not conclude that the work is done.
                Effect::None
                    if is_physical
                        && matches!(result, Err(Error::Compacted))
                        && self.applier.is_compacting() =>
                {
                    let revision = self.state.store().compact_revision();
                    if let Some(caller) = caller {
                        self.deferred.wait_for_compaction(revision, (caller, result));
                    }
                    continue;
                }
                Effect::None => {}
                Effect::QuotaExceeded
                    if !self.raft.is_leader() && self.state.quota().is_reclaiming() => {}
                Effect::QuotaExceeded if self.is_observer() => observer::report_no_space(out),
                Effect::QuotaExceeded => self.raise_no_space(out),
                Effect::AlarmsChanged => self.alarm_retry_ms = 0,
                Effect::Compaction(revision) => {
                    self.applier.schedule_compaction(self.now_ms);
                    if is_physical {
                        if let Some(caller) = caller {
                            self.deferred.wait_for_compaction(revision, (caller, result));
                        }
                        continue;
                    }
                }
                Effect::ClusterVersion { version, before } => {
                    // An older etcd refuses a log that mentions a newer version, so a downgrade
                    // moves the start of the log.
                    if Some(version) < before {
                        self.tree.request_snapshot();
                    }
                    out.notes.push(Note::ClusterVersion { version, before });
                }
            }
            if let Some(caller) = caller {
                out.replies.push((caller, result));
            }
        }
    }

    /// Raises the alarm for a write beyond the quota. The write is stored, so its caller gets the result.
    /// etcd gives that caller an error.
    fn raise_no_space(&mut self, out: &mut Output<T>) {
        if self.now_ms < self.alarm_retry_ms {
            return;
        }
        self.alarm_retry_ms = self.now_ms + self.config.request_timeout_ms;
        out.notes.push(Note::QuotaExceeded);
        let alarm = AlarmRequest {
            action: AlarmAction::Activate.into(),
            member_id: self.config.id,
            alarm: AlarmType::Nospace.into(),
        };
        let header = Header { username: QUOTA_USER, ..Header::default() };
        self.propose(&header, RequestKind::Alarm, &alarm.encode_to_vec(), None);
    }

    /// Logs that the compaction to `revision` is complete, and makes the callers of physical
    /// compactions wait for the next B+tree commit.
    pub(crate) fn compacted(&mut self, revision: i64, out: &mut Output<T>) {
        out.notes.push(Note::Compacted(revision));
        // The deletions are in the next commit, not in one that is running. Callers of physical
        // compactions wait for the next commit.
        self.deferred.compacted(revision, self.tree.last_started() + 1);
    }
}

fn count(applied: &mut Vec<(RequestKind, bool, u64)>, kind: Option<RequestKind>, ok: bool) {
    let Some(kind) = kind else { return };
    match applied.iter_mut().find(|(k, o, _)| (*k, *o) == (kind, ok)) {
        Some((.., count)) => *count += 1,
        None => applied.push((kind, ok, 1)),
    }
}
