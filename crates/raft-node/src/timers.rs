//! The node's timers: raft's ticks, timeouts of requests, the expiry of leases and tokens, and the
//! cluster version.

use etch_api::Error;
use etch_api::internal::{Header, RequestKind};
use etch_api::pb::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest, LeaseRevokeRequest};
use etch_api::pb::membershippb::ClusterVersionSetRequest;
use etch_mutant::mutant;
use etch_state::State;
use etch_state::auth::ROOT;
use etch_state::version::Version;
use prost::Message as _;

use crate::Caller;
use crate::node::Node;
use crate::output::{Note, Output};
use crate::tuning::{LEASE_POLL_INTERVAL_MS, LEASES_PER_BATCH_MAX, READ_INDEX_RETRY_MS};

impl<T: Caller> Node<T> {
    /// Sets the clock, which never goes back, and runs raft's tick and the timeouts if they are due.
    pub fn advance(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
        if self.timers.poll_tick(self.now_ms, self.config.heartbeat_ms) {
            self.tick();
            self.transfer_if_avoiding();
            self.expire();
            self.retry_snapshots();
        }
    }

    /// The time at which [`Node::advance`] and a turn are due if nothing else happens before.
    pub fn wake_at(&self) -> u64 {
        let state = self.applier.state();
        let is_arming_leases =
            || state.is_some() && !self.stopped && self.state.lessor().is_arming();
        if self.timers.is_turn_due() || is_arming_leases() {
            return self.now_ms;
        }
        let mut at = self.timers.tick_due_ms();
        if state.is_some_and(State::has_pending)
            && !self.tree.is_running()
            && self.installing.is_none()
        {
            at = at.min(self.tree.due_ms());
        }
        // With the default heartbeat, every second tick polls the leases, which saves wake-ups.
        if self.runs_leader_timers() && self.config.heartbeat_ms > LEASE_POLL_INTERVAL_MS / 2 {
            at = at.min(self.timers.leases_due_ms());
        }
        if let Some(due) = self.compaction_due() {
            at = at.min(due);
        }
        let may_retry = self.can_request_read_index() && !self.disk_hangs();
        if let Some(reads) = self.reads.wake_at().filter(|_| may_retry) {
            at = at.min(reads);
        }
        if let Some(until) = self.batch_waits_until() {
            at = at.min(until);
        }
        if let Some(due) = self.fast_election.due_ms() {
            at = at.min(due);
        }
        at
    }

    fn expire(&mut self) {
        let now = self.now_ms;
        let timeout_ms = self.config.request_timeout_ms;
        self.expire_proposals();
        let has_timed_out =
            self.reads.expire(now, |caller| self.outbox.fail(caller, Error::Timeout));
        if has_timed_out {
            self.leave_stalled_source();
        }
        if has_timed_out && self.reads.count_timeout(now, timeout_ms) {
            self.outbox.note(Note::ReadsTimedOut(timeout_ms));
        }
        self.finish_resignation();
        self.view.set_slow_reads(self.reads.slow);
        self.view.set_failed_reads(self.reads.failed);
    }

    pub(crate) fn poll_timers(&mut self, out: &mut Output<T>) {
        if self.stopped {
            return;
        }
        if self.reads.report_wait(self.now_ms, self.config.request_timeout_ms) {
            out.notes.push(Note::ReadsWait(READ_INDEX_RETRY_MS));
        }
        self.expire_tokens();
        self.transfer_if_slow();
        if self.runs_leader_timers() {
            self.expire_leases();
            self.publish_version();
        }
    }

    fn runs_leader_timers(&self) -> bool {
        // Do not run during a job: a lease's TTL must not start while the response to its grant
        // still waits for the job to finish.
        !self.stopped && self.raft.is_leader() && self.applier.state().is_some()
    }

    /// Removes expired auth tokens. Runs on every member, since each sees only its own uses of a
    /// token.
    fn expire_tokens(&mut self) {
        if self.timers.poll_tokens(self.now_ms) {
            self.state.auth().tokens().sweep(self.now_ms);
        }
    }

    /// Revokes expired leases in batches: one at each poll, and the next as soon as the last one is
    /// applied. So a backlog shrinks as fast as the cluster can write, and the clients' writes go
    /// between the batches. Beside etcd there is only the batch of each poll: etcd applies revocations
    /// slowly, and refuses all writes while it is 5,000 entries behind.
    fn expire_leases(&mut self) {
        self.state.lessor().arm_step();
        if self.timers.poll_leases(self.now_ms) {
            self.hold_expiry_for_renewals();
            self.revoke(self.state.lessor().expired(self.now_ms, self.revocations_max()));
            self.checkpoint_leases();
        } else if self.timers.poll_revocations(|id| !self.pending.has_own(id))
            && !self.connections.has_etcd()
        {
            self.revoke(self.state.lessor().more_expired(self.now_ms, self.revocations_max()));
        }
    }

    /// How many revocations may be proposed now.
    fn revocations_max(&self) -> usize {
        // Propose no revocations while those of the last batch are still queued or cannot be
        // submitted. Otherwise the same leases would be proposed repeatedly.
        let is_blocked = self.proposals.begins_with_leaders_own()
            || self.raft.is_transferring_leadership()
            || self.disk_hangs();
        if is_blocked { 0 } else { LEASES_PER_BATCH_MAX }
    }

    fn revoke(&mut self, leases: Vec<i64>) {
        let queued_before = self.proposals.len();
        for id in leases {
            let body = LeaseRevokeRequest { id }.encode_to_vec();
            let header = self.own_header();
            if self.propose_as_leader(&header, RequestKind::LeaseRevoke, &body) {
                self.timers.set_last_revocation(self.pending.last_id());
            }
        }
        // The revocations go first, so that abandoned locks do not wait behind the clients' writes.
        self.proposals.prioritize_last(self.proposals.len() - queued_before);
    }

    /// Returns the request header for the node's own lease revocations. With auth enabled the
    /// header names root, the only user that may revoke every lease.
    fn own_header(&self) -> Header<'static> {
        let auth = self.state.auth();
        mutant!(AnonymousRevoke, return Header::default());
        if auth.is_enabled() {
            Header { id: 0, username: ROOT, auth_revision: auth.revision() }
        } else {
            Header::default()
        }
    }

    /// With the feature gate `LeaseCheckpoint`, proposes the remaining time of long leases, so that a new leader does
    /// not restart them.
    fn checkpoint_leases(&mut self) {
        let due = self.state.lessor().due_checkpoints(self.now_ms, LEASES_PER_BATCH_MAX);
        if due.is_empty() {
            return;
        }
        let written = |(id, remaining_ttl)| LeaseCheckpoint { id, remaining_ttl };
        let checkpoints = due.iter().copied().map(written).collect();
        let body = LeaseCheckpointRequest { checkpoints }.encode_to_vec();
        if !self.propose_as_leader(&Header::default(), RequestKind::LeaseCheckpoint, &body) {
            self.state.lessor().forget_checkpoints(&due);
        }
    }

    /// Reports the lowest version that a member runs; none if one has not answered. The driver of a leader polls the
    /// other members for it.
    pub fn set_lowest_version(&mut self, version: Option<Version>) {
        self.version_publisher.set_lowest(version);
    }

    /// Proposes the cluster version if it has to change.
    fn publish_version(&mut self) {
        let wanted =
            self.version_publisher.poll(self.now_ms, self.config.id, &self.state.members());
        let Some(version) = wanted else { return };
        let body = ClusterVersionSetRequest { ver: version.to_string() }.encode_to_vec();
        self.propose_as_leader(&Header::default(), RequestKind::ClusterVersionSet, &body);
    }
}
