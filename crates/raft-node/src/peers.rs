//! Input from other members: raft's messages, which are checked and ordered, and the read-index
//! requests of followers; and the driver's reports on connections.

use etch_api::Error;
use etch_api::pb::raftpb;
use etch_mutant::mutant;
use raft::eraftpb::{Message, MessageType};

use crate::Caller;
use crate::node::Node;
use crate::parts::Arrival;
use crate::parts::Connection;
use crate::policy::ack_filter::Ack;
use crate::reads::{PeerRead, Requester};
use crate::tuning::{APPEND_BYTES_MAX, APPENDS_IN_FLIGHT_MAX};
use crate::wire::{self, Refusal};

impl<T: Caller> Node<T> {
    /// Processes a raft message of another member, unless it is invalid.
    ///
    /// # Errors
    /// After [`Refusal::LogLost`] this member must stop. Other errors concern only the message.
    pub fn step(&mut self, message: raftpb::Message) -> Result<(), Refusal> {
        let kind = message.r#type();
        let message = wire::from_peer(message, self.config.id)?;
        match message.get_msg_type() {
            // A snapshot arrives through `install`, and only the leader itself begins a transfer.
            MessageType::MsgSnapshot | MessageType::MsgTransferLeader => {
                return Err(Refusal::Kind(kind));
            }
            // Back pressure: the leader sends an append for each heartbeat response, and later repeats the dropped
            // ones.
            MessageType::MsgAppend
                if self.appends.len() >= self.queued_appends_max() && self.is_behind() => {}
            // etcd 3.7.0 to 3.7.2 send the messages of one batch in reverse, so appends are sorted in the next turn.
            MessageType::MsgAppend => self.appends.push(message),
            MessageType::MsgReadIndex if self.raft.is_leader() => {
                let from = Requester::Member(message.from);
                let id = wire::read_id(&message);
                self.reads.push_peer(PeerRead { from, id });
            }
            // Drop a read-index request if this member does not lead. The sender retries with the
            // current leader.
            MessageType::MsgReadIndex => {}
            MessageType::MsgPropose => {
                self.take_proposals(message, Arrival::from_member(self.now_ms))
            }
            _ if self.is_premature_vote(&message) => {}
            MessageType::MsgRequestVote => {
                self.yield_if_split(&message);
                self.step_raft(message);
            }
            MessageType::MsgTimeoutNow if !self.may_campaign() => {}
            MessageType::MsgTimeoutNow => self.take_over(message),
            MessageType::MsgAppendResponse => {
                self.check_acknowledged(&message)?;
                self.rewind_learner(&message);
                self.step_raft(message);
            }
            MessageType::MsgHeartbeat => {
                self.step_appends();
                match self.check_log(&message) {
                    Ok(()) => self.step_raft(message),
                    // A learner may lose its log safely, since its acknowledgements never count
                    // towards a quorum.
                    Err(_) if self.is_new_learner => self.report_log_end(&message),
                    Err(lost) => return Err(lost),
                }
            }
            MessageType::MsgHeartbeatResponse if self.resignation.is_some() => {
                self.heartbeat_answered(&message);
            }
            MessageType::MsgHeartbeatResponse if self.is_unwilling_leader() => {
                self.avoid_leadership.responded(self.now_ms, message.from);
                self.step_raft(message);
            }
            _ => self.step_raft(message),
        }
        Ok(())
    }

    /// How many appends may be queued during back pressure.
    fn queued_appends_max(&self) -> usize {
        APPENDS_IN_FLIGHT_MAX.min(self.memory.uncommitted() / APPEND_BYTES_MAX as usize)
    }

    /// Processes the queued appends in the order of the log, unless the backlog is above its limit.
    pub(crate) fn step_appends(&mut self) {
        if self.is_behind() {
            return;
        }
        let mut appends = std::mem::take(&mut self.appends);
        appends.sort_by_key(|m| (m.term, m.from, m.index));
        appends.drain(..).for_each(|message| self.step_append(message));
        self.appends = appends;
    }

    fn step_append(&mut self, append: Message) {
        if self.is_from_removed_leader(&append) {
            return;
        }
        let has_entries = !append.entries.is_empty();
        let now_ms = self.now_ms;
        self.raft.step_append(append, |response| {
            let is_ack =
                response.get_msg_type() == MessageType::MsgAppendResponse && !response.reject;
            let ack = Ack { leader: response.to, term: response.term, index: response.index };
            !is_ack || self.ack_filter.passes(now_ms, ack, has_entries)
        });
    }

    pub(crate) fn step_raft(&mut self, message: Message) {
        if !self.is_from_removed_leader(&message) {
            self.raft.step(message);
        }
    }

    /// Whether `message` comes from a removed leader while a fast election is replacing that
    /// leader. Such a message must be dropped, or this member would follow the old leader again and
    /// wait for the election timeout.
    fn is_from_removed_leader(&self, message: &Message) -> bool {
        self.fast_election.is_running() && self.state.members().is_removed(message.from)
    }

    /// Fails with `LogLost` if the heartbeat's commit index is beyond the end of the local log.
    /// That index is at most what this member has acknowledged, so a shorter log has lost entries.
    fn check_log(&self, heartbeat: &Message) -> Result<(), Refusal> {
        let last = self.raft.last_index();
        if heartbeat.term >= self.raft.term() && heartbeat.commit > last {
            return Err(Refusal::LogLost { commit: heartbeat.commit, last });
        }
        Ok(())
    }

    /// Handles a heartbeat whose commit index is beyond the local log as if it were an append at
    /// that index. Raft's rejection tells the leader where the log ends.
    fn report_log_end(&mut self, heartbeat: &Message) {
        let Message { from, to, term, commit: index, .. } = *heartbeat;
        let mut append = Message { from, to, term, index, log_term: term, ..Message::default() };
        append.set_msg_type(MessageType::MsgAppend);
        self.step_raft(append);
    }

    /// If a learner has rejected an append, makes the leader resend entries from the end of the
    /// learner's log. This lets a learner that has lost its log catch up. A late rejection only
    /// makes the leader repeat some entries.
    fn rewind_learner(&mut self, answer: &Message) {
        let is_ours = self.raft.is_leader() && answer.term == self.raft.term();
        if is_ours && answer.reject && self.membership.learners().contains(&answer.from) {
            self.raft.rewind_replica(answer.from, answer.reject_hint);
        }
    }

    /// Refuses an acknowledgement beyond the leader's log, which raft-rs would trust. On other members it is no error:
    /// a former leader may have lost those entries in a restart, and ignores it.
    fn check_acknowledged(&self, answer: &Message) -> Result<(), Refusal> {
        let is_ours = self.raft.is_leader() && answer.term == self.raft.term();
        if is_ours && !answer.reject && answer.index > self.raft.last_index() {
            return Err(Refusal::Broken("an acknowledgement of entries that do not exist"));
        }
        Ok(())
    }

    /// Whether a read index can be requested: a leader is known, and if it is this member, it knows its commit index.
    pub(crate) fn can_request_read_index(&self) -> bool {
        let lacks_source = self.follower.as_ref().is_some_and(|us| us.following().is_none());
        self.raft.leader() != 0 && !self.raft.is_new_leader() && !lacks_source
    }

    /// Whether a read-index round is in flight.
    pub fn has_read_round(&self) -> bool {
        self.reads.has_round()
    }

    /// Takes the read indexes that raft has confirmed, and begins the next round if reads wait. Returns the responses
    /// for other members.
    pub(crate) fn exchange_reads(&mut self) -> Vec<Message> {
        if let Some(began_ms) = self.raft.take_heartbeat_rounds() {
            self.reads.record_success(began_ms);
        }
        let mut answers = Vec::new();
        loop {
            let from = self.config.id;
            let term = self.raft.term();
            self.reads.answered(self.now_ms, self.raft.take_read_indexes(), |peer, index| {
                let to = match peer.from {
                    Requester::Member(to) => to,
                    Requester::Replica(link) => return self.feeds.confirm(link, &peer.id, index),
                };
                let mut answer = Message { from, to, term, index, ..Message::default() };
                answer.set_msg_type(MessageType::MsgReadIndexResp);
                wire::set_read_id(&mut answer, peer.id);
                answers.push(answer);
            });
            self.ask_reads();
            // A sole voter confirms the new read index immediately, which needs another iteration.
            if !self.raft.has_read_indexes() {
                return answers;
            }
        }
    }

    fn ask_reads(&mut self) {
        if !self.can_request_read_index() {
            return;
        }
        let raft = &mut self.raft;
        let ids = &mut self.round_ids;
        self.reads.ask(self.now_ms, || {
            let id = ids.next();
            raft.request_read_index(id);
            id
        });
    }

    /// Tells raft that a message to the peer `member` could not be sent.
    pub fn unreachable(&mut self, member: u64) {
        self.raft.report_unreachable(member);
    }

    /// Records that a snapshot transfer to the peer `member` has ended. A failed transfer is
    /// retried, with a backoff.
    pub fn snapshot_sent(&mut self, member: u64, delivered: bool) {
        if delivered {
            self.snapshot_backoff.remove(member);
            self.raft.report_snapshot(member, true);
        } else {
            mutant!(SnapshotFailureUnreported, return);
            self.snapshot_backoff.add(member, self.now_ms);
            self.retry_snapshots();
        }
        self.retention.snapshot_ended(self.now_ms, member, delivered);
    }

    /// Reports failed transfers to raft when their backoff has passed. Raft then asks for another snapshot.
    pub(crate) fn retry_snapshots(&mut self) {
        for member in self.snapshot_backoff.due(self.now_ms) {
            self.raft.report_snapshot(member, false);
        }
    }

    /// Reports the connected members. Proposals are forwarded only to a connected leader, and the
    /// times of the connections decide which error a timeout gets.
    pub fn set_connected(&mut self, connected: Vec<Connection>) {
        self.connections.set(connected);
        let is_etch = |id| id == self.config.id || self.connections.is_etch(id);
        let has_only_etch = self.state.members().iter().all(|member| is_etch(member.id));
        self.view.set_only_etch(has_only_etch);
    }

    fn connected_since(&self, member: u64) -> Option<u64> {
        if let Some(follower) = &self.follower {
            return follower.following().map(|(_, since_ms)| since_ms);
        }
        if member == self.config.id {
            return Some(0);
        }
        self.connections.since_ms(member)
    }

    pub(crate) fn is_connected_to(&self, member: u64) -> bool {
        self.connected_since(member).is_some()
    }

    /// Whether this member has been connected since `since_ms` to the leader or, if this member
    /// leads, to a majority of the voters.
    pub(crate) fn was_connected_since(&self, since_ms: u64) -> bool {
        let to = |member| self.connected_since(member).is_some_and(|since| since <= since_ms);
        if !self.raft.is_leader() {
            return to(self.raft.leader());
        }
        let voters = self.membership.voters();
        voters.iter().filter(|voter| to(**voter)).count() > voters.len() / 2
    }

    /// Answers whether a learner may be promoted. As in etcd, it needs 90 % of the leader's log.
    pub fn check_learner(&mut self, learner: u64, caller: T) {
        let matched = |member| self.raft.replica(member).map(|replica| replica.matched);
        let verdict = match (self.raft.is_leader(), matched(self.config.id), matched(learner)) {
            (false, ..) => Err(Error::NotLeader),
            (_, Some(ours), Some(theirs)) if theirs * 10 >= ours * 9 => {
                Ok(self.state.empty_reply())
            }
            (_, _, Some(_)) => Err(Error::LearnerNotReady),
            (_, _, None) => Err(Error::MemberNotFound),
        };
        match verdict {
            Ok(reply) => self.outbox.reply(caller, reply),
            Err(why) => self.outbox.fail(caller, why),
        }
    }
}
