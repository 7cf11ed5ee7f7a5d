//! Input from other members: raft's messages, which are checked and ordered, and reads for which they ask this member
//! as their leader. Not here: how messages are converted (`wire`), and snapshots (`install`).

use etch_api::Error;
use etch_api::pb::raftpb;
use etch_disk::mutant;
use raft::eraftpb::{Message, MessageType};

use crate::Caller;
use crate::node::Node;
use crate::output::Note;
use crate::policy::ack_filter::Ack;
use crate::reads::PeerRead;
use crate::tuning::{APPEND_BYTES_MAX, APPENDS_IN_FLIGHT_MAX};
use crate::wire::{self, Refusal};

impl<T: Caller> Node<T> {
    /// A raft message of another member has come in. What raft must not see is refused.
    ///
    /// # Errors
    /// [`Refusal::LogLost`] means that this member must not go on; the others concern the message alone.
    pub fn step(&mut self, message: raftpb::Message) -> Result<(), Refusal> {
        let kind = message.r#type();
        let message = wire::from_peer(message, self.config.id)?;
        match message.get_msg_type() {
            // A snapshot comes with its store, and leadership is handed over by the leader alone.
            MessageType::MsgSnapshot | MessageType::MsgTransferLeader => {
                return Err(Refusal::Kind(kind));
            }
            // The leader sends one more with each heartbeat that is answered. It hears later what is missing here.
            MessageType::MsgAppend
                if self.appends.len() >= self.queued_appends_max() && self.is_behind() => {}
            // etcd 3.7 sends the messages of one batch in reverse: what has come in together is put into order.
            MessageType::MsgAppend => self.appends.push(message),
            MessageType::MsgReadIndex if self.raft.is_leader() => {
                let (member, id) = (message.from, wire::read_id(&message));
                self.reads.push_peer(PeerRead { member, id });
            }
            // It will ask again, and then the right one.
            MessageType::MsgReadIndex => {}
            MessageType::MsgPropose => self.take_proposals(message),
            _ if self.is_premature_vote(&message) => {}
            MessageType::MsgTimeoutNow if !self.may_campaign() => {}
            MessageType::MsgTimeoutNow => {
                self.step_raft(message);
                if self.raft.is_candidate() {
                    self.notes.push(Note::Election(self.raft.term() - 1));
                }
            }
            MessageType::MsgAppendResponse => {
                self.check_acknowledged(&message)?;
                self.begin_pace(&message);
                self.step_raft(message);
            }
            MessageType::MsgHeartbeat => {
                self.step_appends();
                self.check_log(&message)?;
                self.step_raft(message);
            }
            MessageType::MsgHeartbeatResponse if self.resignation.is_some() => {
                self.heartbeat_answered(&message);
            }
            _ => self.step_raft(message),
        }
        Ok(())
    }

    /// How many appends may wait while this member is behind.
    fn queued_appends_max(&self) -> usize {
        APPENDS_IN_FLIGHT_MAX.min(self.memory.uncommitted() / APPEND_BYTES_MAX as usize)
    }

    /// Appends that have come in, in the order of the log. They wait while this member is behind.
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
        let (has_entries, now_ms) = (!append.entries.is_empty(), self.clock.now_ms);
        self.raft.step_append(append, |response| {
            let is_ack =
                response.get_msg_type() == MessageType::MsgAppendResponse && !response.reject;
            let ack = Ack { leader: response.to, term: response.term, index: response.index };
            !is_ack || self.ack_filter.passes(now_ms, ack, has_entries)
        });
    }

    fn step_raft(&mut self, message: Message) {
        if !self.is_from_removed_leader(&message) {
            self.raft.step(message);
        }
    }

    /// A message that a leader sent after its own removal would make this member follow it again, and wait for the
    /// election timeout.
    fn is_from_removed_leader(&self, message: &Message) -> bool {
        self.fast_election.is_running() && self.state.members().is_removed(message.from)
    }

    /// A leader's heartbeat says only what it knows this member to have.
    fn check_log(&self, heartbeat: &Message) -> Result<(), Refusal> {
        let last = self.raft.last_index();
        if heartbeat.term >= self.raft.term() && heartbeat.commit > last {
            return Err(Refusal::LogLost { commit: heartbeat.commit, last });
        }
        Ok(())
    }

    /// No member has entries of this term that its leader does not have. raft-rs would go on from there. One that leads no
    /// more since it was restarted may have lost such entries, and ignores the answer.
    fn check_acknowledged(&self, answer: &Message) -> Result<(), Refusal> {
        let is_ours = self.raft.is_leader() && answer.term == self.raft.term();
        if is_ours && !answer.reject && answer.index > self.raft.last_index() {
            return Err(Refusal::Broken("an acknowledgement of entries that do not exist"));
        }
        Ok(())
    }

    /// Whether a question for a read index can be answered now.
    pub(crate) fn can_request_read_index(&self) -> bool {
        let is_new_leader = self.raft.is_leader() && !self.raft.has_committed_in_term();
        self.raft.leader() != 0 && !is_new_leader
    }

    /// Whether a read-index round is under way. Reads that come in meanwhile wait until it is over.
    pub fn has_read_round(&self) -> bool {
        self.reads.has_round()
    }

    /// Takes the read indexes that raft has confirmed, and asks for the next one if somebody waits for it. Gives the
    /// answers to other members.
    pub(crate) fn exchange_reads(&mut self) -> Vec<Message> {
        let mut answers = Vec::new();
        loop {
            let (from, term) = (self.config.id, self.raft.term());
            self.reads.answered(self.raft.take_read_indexes(), |peer, index| {
                let mut answer =
                    Message { from, to: peer.member, term, index, ..Message::default() };
                answer.set_msg_type(MessageType::MsgReadIndexResp);
                wire::set_read_id(&mut answer, peer.id);
                answers.push(answer);
            });
            self.ask_reads();
            // A sole voter confirms at once.
            if !self.raft.has_read_indexes() {
                return answers;
            }
        }
    }

    fn ask_reads(&mut self) {
        if !self.can_request_read_index() {
            return;
        }
        let (raft, ids) = (&mut self.raft, &mut self.round_ids);
        self.reads.ask(self.clock.now_ms, || {
            let id = ids.next();
            raft.request_read_index(id);
            id
        });
    }

    /// Messages to this member do not get through.
    pub fn unreachable(&mut self, member: u64) {
        self.raft.report_unreachable(member);
    }

    /// A snapshot has been handed to this member, or has not.
    pub fn snapshot_sent(&mut self, member: u64, delivered: bool) {
        if delivered {
            self.snapshot_backoff.remove(member);
            self.raft.report_snapshot(member, true);
        } else {
            mutant!(SnapshotFailureUnreported, return);
            self.snapshot_backoff.add(member, self.clock.now_ms);
            self.retry_snapshots();
        }
        self.retention.snapshot_ended(self.clock.now_ms, member, delivered);
    }

    /// Raft sends the next snapshot once it hears that the last one has failed.
    pub(crate) fn retry_snapshots(&mut self) {
        for member in self.snapshot_backoff.due(self.clock.now_ms) {
            self.raft.report_snapshot(member, false);
        }
    }

    /// The members that we are connected to, each with the time since when: what the errors of requests that ran out
    /// of time are told by.
    pub fn set_connected(&mut self, connected: Vec<(u64, u64)>) {
        self.connected = Some(connected);
    }

    fn since(&self, member: u64) -> Option<u64> {
        let Some(connected) = &self.connected else { return Some(0) };
        if member == self.config.id {
            return Some(0);
        }
        connected.iter().find(|(m, _)| *m == member).map(|(_, since)| *since)
    }

    pub(crate) fn is_connected_to(&self, member: u64) -> bool {
        self.since(member).is_some()
    }

    /// Whether we were connected to enough members since this time for a request to come through.
    pub(crate) fn was_connected_since(&self, since_ms: u64) -> bool {
        let to = |member| self.since(member).is_some_and(|since| since <= since_ms);
        if !self.raft.is_leader() {
            return to(self.raft.leader());
        }
        let voters = &self.conf_state.voters;
        voters.iter().filter(|voter| to(**voter)).count() > voters.len() / 2
    }

    /// The caller is told whether this learner has caught up with us, its leader: nine tenths of the log will do, as in
    /// etcd.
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
            Ok(reply) => self.answers.push((caller, reply)),
            Err(why) => self.errors.push((caller, why)),
        }
    }
}
