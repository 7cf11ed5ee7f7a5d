//! One turn of the node's event loop: stores and applies what raft hands out, and collects the outputs for the driver.
//! Not here: inputs (`node`), timers (`upkeep`), what is kept of the log (`retention`).

use std::mem;

use etch_api::Error;
use etch_api::internal::{Header, RequestKind};
use etch_api::pb::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use etch_api::pb::raftpb::{ConfChange, ConfChangeType, ConfState};
use etch_disk::mutants::{self, Mutant};
use etch_disk::wal;
use etch_state::{Applied, Effect, Reply};
use prost::Message as _;
use raft::eraftpb::ConfChangeType as RaftChangeType;
use raft::eraftpb::{ConfChange as RaftConfChange, Entry, EntryType, Message, MessageType};
use raft::{Ready, StateRole};

use crate::convert;
use crate::node::{InFlight, Node};
use crate::output::{Commit, LogWrite, Note, Output, SaveSnapshot, SendSnapshot};
use crate::retention::{CatchingUp, UNDER_WAY};
use crate::{old_requests, wire};

/// Writes handed to the WAL and not yet durable, at the most: one that is being flushed, and one that
/// fills meanwhile. What comes in beyond that waits in raft and becomes one large write.
const WRITES_MAX: usize = 2;
/// Bytes of changes that are committed to the B+tree without waiting for more of them or for the time: what is not
/// committed is held in memory, and a commit of so much costs little more than its bytes.
const COMMIT_BYTES: usize = 4 << 20;
/// After so many bytes of entries a raft snapshot is due, however few entries they are: the log on disk goes back to
/// one, and a start reads what comes behind the newest.
pub(crate) const SNAPSHOT_BYTES: usize = 512 << 20;

impl<T> Node<T> {
    /// Does all that can be done now, and adds the driver's work to `out`: log writes, messages, replies, a commit.
    pub fn turn(&mut self, out: &mut Output<T>) {
        self.step_appends();
        self.finish_install(out);
        self.after_commit(out);
        self.cut_log();
        self.keep_pace();
        self.upkeep(out);
        let unasked = mutants::on(Mutant::StaleLeader)
            || mutants::on(Mutant::I7331) && !self.raft.raft.commit_to_current_term();
        if self.is_lone_leader() || unasked && self.is_leader() {
            let replies = &mut out.replies;
            self.reads.release_all(|caller| replies.push((caller, Ok(Reply::default()))));
        }
        self.campaign_alone();
        self.succeed_leader();
        out.notes.append(&mut self.notes);
        loop {
            let may_write = self.written.in_flight.len() < WRITES_MAX && !self.is_installing();
            if may_write || self.may_propose_ahead() {
                self.submit_inbox();
            }
            self.send_free(out);
            if may_write && self.raft.has_ready() {
                let ready = self.raft.ready();
                self.handle(ready, out);
                continue;
            }
            let ahead = self.committed_ahead();
            if ahead.is_empty() {
                break;
            }
            self.apply(&ahead, out);
        }
        self.release_messages(out);
        let was_behind = self.is_behind();
        self.commit_if_due();
        self.clock.goes_on = was_behind && !self.is_behind();
        self.release_commit(out);
        let replies = &mut out.replies;
        self.reads
            .release(self.state.index(), |caller| replies.push((caller, Ok(Reply::default()))));
        out.replies.extend(self.early.drain(..).map(|(caller, why)| (caller, Err(why))));
        out.replies.extend(self.answers.drain(..).map(|(caller, reply)| (caller, Ok(reply))));
    }

    fn handle(&mut self, mut ready: Ready, out: &mut Output<T>) {
        if let Some(soft) = ready.ss() {
            let (leader, leads) = (soft.leader_id, soft.raft_state == StateRole::Leader);
            self.leadership(leader, leads, out);
        }
        self.store(&mut ready, out);
        let mut promises = ready.take_persisted_messages();
        let messages = ready.take_messages();
        if self.written.term == self.raft.raft.term && !self.disk_hangs() {
            self.send(messages, out);
        } else {
            // A sole voter leads before that is durable. After a crash it might lead in the same term again, with other
            // entries than those that a learner has got. And where the disk hangs, another member is to lead.
            promises.extend(messages);
        }
        let write = self.written.handed_out;
        self.written.messages.extend(promises.into_iter().map(|m| (write, m)));
        let mut committed = ready.take_committed_entries();
        committed.iter_mut().for_each(convert::change_from_raft);
        let number = ready.number();
        self.raft.advance_append_async(ready);
        // Where it waits for no write, nobody else would tell raft.
        if self.written.in_flight.iter().all(|write| write.ready == 0)
            || mutants::on(Mutant::I14370)
        {
            self.persisted(number);
        }
        self.apply(self.not_applied(&committed), out);
        if let Some(last) = committed.last() {
            self.raft.advance_apply_to(last.index);
        }
    }

    /// Entries and hard state go to the log in memory at once and to the WAL without waiting.
    fn store(&mut self, ready: &mut Ready, out: &mut Output<T>) {
        let mut entries = ready.take_entries();
        entries.iter_mut().for_each(convert::change_from_raft);
        if let Some(hard_state) = ready.hs() {
            self.written.held = Some(hard_state.clone());
        }
        if !ready.snapshot().is_empty() {
            return self.record_install(ready.number(), &entries, out);
        }
        self.raft.mut_store().append(&entries);
        if ready.must_sync() {
            self.write(ready.number(), &entries, None, out);
        }
    }

    /// What need not wait for the log, however much that has to write: read indexes, and messages that promise nothing of
    /// it but a term that is durable. Those are a leader's, and a follower's answers to heartbeats, which confirm reads.
    /// Not while the disk hangs: the others must replace a leader that can write nothing, and must not send a follower more
    /// and more entries.
    fn send_free(&mut self, out: &mut Output<T>) {
        if self.disk_hangs() {
            return;
        }
        let mut free = self.exchange_reads();
        let raft = &mut self.raft.raft;
        if !raft.msgs.is_empty() && self.written.term == raft.term {
            let leads = raft.state == StateRole::Leader;
            free.extend(raft.msgs.extract_if(.., |m| leads || promises_nothing(m)));
        }
        self.send(free, out);
    }

    /// Whether a write of the log takes longer than the other members wait for a leader.
    pub(crate) fn disk_hangs(&self) -> bool {
        let oldest = self.written.in_flight.front();
        let hangs =
            oldest.is_some_and(|w| w.since_ms + self.config.election_ms < self.clock.now_ms);
        hangs && !mutants::on(Mutant::HungLeader)
    }

    /// Messages whose promises are durable: all that was handed out before them is. Of several acknowledgements for
    /// one member the last says it all.
    fn release_messages(&mut self, out: &mut Output<T>) {
        let durable = if mutants::on(Mutant::I14140) { u64::MAX } else { self.durable_write() };
        let mut free: Vec<Message> = Vec::new();
        while self.written.messages.front().is_some_and(|(write, _)| *write <= durable) {
            let Some((_, message)) = self.written.messages.pop_front() else { break };
            let acknowledges =
                |m: &Message| m.get_msg_type() == MessageType::MsgAppendResponse && !m.reject;
            let same = |m: &Message| (m.to, m.term) == (message.to, message.term);
            match free.last_mut() {
                Some(last) if acknowledges(last) && acknowledges(&message) && same(last) => {
                    last.index = last.index.max(message.index);
                }
                _ => free.push(message),
            }
        }
        self.send(free, out);
    }

    /// The last write that is durable with all before it.
    pub(crate) fn durable_write(&self) -> u64 {
        match self.written.in_flight.front() {
            Some(write) => write.sequence - 1,
            None => self.written.handed_out,
        }
    }

    /// Hands out messages for other members. Snapshots are made of the next commit and sent beside the others.
    fn send(&mut self, mut messages: Vec<Message>, out: &mut Output<T>) {
        wire::join_appends(&mut messages);
        for message in messages {
            let passed_on = message.get_msg_type() == MessageType::MsgPropose;
            if passed_on && mutants::on(Mutant::DoubledProposal) {
                out.messages.push(wire::to_peer(message.clone()));
            }
            if message.get_msg_type() != MessageType::MsgSnapshot {
                out.messages.push(wire::to_peer(message));
                continue;
            }
            let from = message.get_snapshot().get_metadata().index;
            self.catching_up.insert(message.to, CatchingUp { from, until_ms: UNDER_WAY });
            self.committed.send_to.push((message.to, message.term));
            self.committed.hurry = true;
        }
    }

    fn write(
        &mut self,
        ready: u64,
        entries: &[Entry],
        snapshot: Option<(u64, u64, ConfState)>,
        out: &mut Output<T>,
    ) {
        let entries = entries.iter().map(convert::entry_to_wal).collect();
        let batch = wal::Batch { entries, hard_state: None };
        self.hand_out_write(LogWrite { batch, snapshot, ..LogWrite::default() }, ready, out);
    }

    /// Numbers a write, and gives it the hard state that waits for one.
    pub(crate) fn hand_out_write(&mut self, mut write: LogWrite, ready: u64, out: &mut Output<T>) {
        let hard_state = self.written.held.take();
        self.written.handed_out += 1;
        write.sequence = self.written.handed_out;
        write.batch.hard_state = hard_state.as_ref().map(convert::hard_state_to_wal);
        let (sequence, since_ms) = (write.sequence, self.clock.now_ms);
        self.written.in_flight.push_back(InFlight { sequence, since_ms, ready, hard_state });
        out.log.push(write);
    }

    fn leadership(&mut self, leader: u64, leads: bool, out: &mut Output<T>) {
        settle_election_timeout(self);
        self.view.set_term(self.raft.raft.term);
        let before = self.view.leader();
        if before == leader && leads == (leader == self.config.id) {
            return;
        }
        if before != leader {
            self.view.set_leader(leader);
            out.notes.push(Note::Leader { before, leader, term: self.raft.raft.term });
            // Reads under way outlive the loss of a leader, and not the next one's election.
            if leader != 0 {
                self.view.set_leader_changes(self.view.leader_changes() + 1);
                if leader == self.config.id {
                    self.clock.led_since = self.clock.now_ms;
                }
                let early = &mut self.early;
                self.reads.leader_changed(|caller| early.push((caller, Error::LeaderChanged)));
            }
        }
        if leads && mutants::on(Mutant::R105) {
            self.view.set_lone_leader(self.conf_state.voters == [self.config.id]);
        }
        if !leads {
            self.view.set_lone_leader(false);
            self.state.lessor().demote();
            self.reads.forget_peers();
            self.lowest_version = None;
        }
    }

    /// Applies what is committed, strictly in order: runs of requests in one batch each.
    fn apply(&mut self, entries: &[Entry], out: &mut Output<T>) {
        let Some(last) = entries.last() else { return };
        let (last, term) = (last.index, last.term);
        self.committed.bytes_since += entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        let mut done = Vec::new();
        let mut rest = entries;
        while let Some(first) = rest.first() {
            if first.entry_type == EntryType::EntryNormal {
                let run =
                    rest.iter().take_while(|e| e.entry_type == EntryType::EntryNormal).count();
                let (now, later) = rest.split_at(run);
                if let Some(old) = old_requests::last(now.iter()) {
                    self.committed.old_request = old;
                }
                let batch = now.iter().map(|e| (e.index, e.term, &e.data));
                self.state.apply(batch, &mut done);
                rest = later;
            } else {
                self.apply_change(first, out);
                rest = &rest[1..];
            }
        }
        self.raft.mut_store().set_reached(last, term, &self.conf_state);
        self.view.set_committed(self.raft.raft.raft_log.committed);
        self.view.set_applied_term(term);
        self.view.set_applied(last);
        self.settle(done, out);
        if term == self.raft.raft.term && self.is_leader() && !self.state.lessor().is_primary() {
            self.began_term();
        }
    }

    /// The first entry of our own term as leader is applied: leases are ours to end, and reads need not
    /// ask if nobody else has a vote.
    fn began_term(&mut self) {
        self.state.lessor().promote(self.clock.now_ms, self.config.election_ms);
        self.view.set_lone_leader(self.conf_state.voters == [self.config.id]);
    }

    /// See [`View::is_lone_leader`](crate::View::is_lone_leader).
    pub fn is_lone_leader(&self) -> bool {
        self.view.is_lone_leader()
    }

    fn apply_change(&mut self, entry: &Entry, out: &mut Output<T>) {
        let change = ConfChange::decode(entry.data.clone())
            .unwrap_or_else(|e| panic!("entry {} is no configuration change: {e}", entry.index));
        let outcome = self.state.apply_change(entry.index, entry.term, &change);
        let mut to_raft = RaftConfChange::default();
        if outcome.is_ok() {
            to_raft.set_change_type(self.raft_kind(&change));
            to_raft.node_id = change.node_id();
        }
        // A refused change is told to raft as one that changes nothing, so that it may take the next.
        self.conf_state = self
            .raft
            .apply_conf_change(&to_raft)
            .unwrap_or_else(|e| panic!("raft refuses a validated configuration change: {e}"));
        let (voters, learners) = (self.conf_state.voters.clone(), self.conf_state.learners.clone());
        self.state.set_conf_state(&voters, &learners);
        self.view.set_lone_leader(self.view.is_lone_leader() && voters == [self.config.id]);
        self.note_role();
        out.notes.push(Note::ConfChange(change.r#type(), change.node_id(), outcome.err()));
        if self.state.members().is_removed(self.config.id) {
            out.notes.push(Note::Removed);
            self.resign(out);
        } else if change.r#type() == ConfChangeType::ConfChangeRemoveNode {
            // Where this member followed the one that is removed, it knows now by itself that it must not wait for its vote.
            self.process_ended(change.node_id());
        }
        if let Some(caller) = self.pending.take(change.id()) {
            match outcome {
                Ok(()) => self.answer_change(caller, self.state.empty_reply(), out),
                Err(why) => out.replies.push((caller, Err(why))),
            }
        }
    }

    /// Whether this member votes, for those who ask the view.
    pub(crate) fn note_role(&self) {
        self.view.set_learner(self.conf_state.learners.contains(&self.config.id));
    }

    fn raft_kind(&self, change: &ConfChange) -> RaftChangeType {
        match change.r#type() {
            ConfChangeType::ConfChangeAddNode => RaftChangeType::AddNode,
            ConfChangeType::ConfChangeAddLearnerNode => RaftChangeType::AddLearnerNode,
            ConfChangeType::ConfChangeRemoveNode => RaftChangeType::RemoveNode,
            // Raft knows no peer URLs: to it a member that changes them is added as what it is.
            ConfChangeType::ConfChangeUpdateNode
                if self.conf_state.learners.contains(&change.node_id()) =>
            {
                RaftChangeType::AddLearnerNode
            }
            ConfChangeType::ConfChangeUpdateNode => RaftChangeType::AddNode,
        }
    }

    /// Outcomes find their callers; what they entail is begun.
    fn settle(&mut self, done: Vec<Applied>, out: &mut Output<T>) {
        for Applied { id, result, effect, kind } in done {
            // Like etcd, which sees no failure where history is gone.
            let went_well = matches!(result, Ok(_) | Err(Error::Compacted));
            count(&mut out.applied, kind, went_well);
            if let (Some(since_ms), Some(kind)) = (self.own.remove(&id), kind) {
                out.own.push((kind, self.clock.now_ms.saturating_sub(since_ms)));
            }
            let caller = self.pending.take(id);
            let physical = self.deferred.physical.iter().position(|p| *p == id);
            let physical = physical.map(|at| self.deferred.physical.swap_remove(at));
            match effect {
                // It waits for the compaction that was there before it, as in etcd: whoever asks again because the time
                // was up must not take the work for done.
                Effect::None
                    if physical.is_some()
                        && matches!(result, Err(Error::Compacted))
                        && self.state.is_compacting() =>
                {
                    let revision = self.state.store().compact_revision();
                    let waiting = caller.map(|caller| (revision, caller, result));
                    self.deferred.compactions.extend(waiting);
                    continue;
                }
                Effect::None => {}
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
                Effect::ClusterVersion { version, lowered } => {
                    self.committed.snapshot_wanted |= lowered;
                    out.notes.push(Note::ClusterVersion(version));
                }
            }
            if let Some(caller) = caller {
                out.replies.push((caller, result));
            }
        }
    }

    /// A write that was applied beyond the quota: its caller hears of it once the alarm is up.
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
        self.propose(&Header::default(), RequestKind::Alarm, &alarm.encode_to_vec(), None);
    }

    fn alarms_changed(&mut self, out: &mut Output<T>) {
        self.deferred.alarm_proposed = false;
        let waiting = self.deferred.no_space.drain(..);
        out.replies.extend(waiting.map(|(_, caller)| (caller, Err(Error::NoSpace))));
    }

    /// Takes a commit of the B+tree when it is due: everything applied so far, whatever comes in meanwhile.
    fn commit_if_due(&mut self) {
        let index = self.state.index();
        let past_snapshot = index - self.committed.snapshot_index;
        let wanted = self.committed.snapshot_wanted || self.committed.bytes_since >= SNAPSHOT_BYTES;
        let snapshot_due = past_snapshot > self.config.snapshot_count
            || wanted && past_snapshot > 0
            || self.has_old_requests_after(self.committed.snapshot_index);
        let due = self.committed.hurry
            || self.state.pending_changes() >= self.config.commit_changes
            || self.state.pending_bytes() >= COMMIT_BYTES
            || self.clock.now_ms >= self.clock.commit_due;
        let send = !self.committed.send_to.is_empty();
        let dirty = self.state.has_pending() || self.committed.index < index;
        if self.committed.busy
            || self.installing.is_some()
            || !(snapshot_due || send || dirty && due)
        {
            return;
        }
        let here = (snapshot_due || send).then(|| SaveSnapshot {
            index,
            term: self.state.term(),
            conf_state: convert::conf_state_to_wal(&self.conf_state),
            members: self.state.members().iter().cloned().collect(),
            removed: self.state.members().removed().collect(),
            version: self.state.members().version(),
        });
        let to = mem::take(&mut self.committed.send_to);
        let send = here.clone().filter(|_| send).map(|at| SendSnapshot { to, at });
        let snapshot = here.filter(|_| snapshot_due);
        let (batch, revision) = self.state.take_commit();
        self.committed.busy = true;
        self.committed.taken += 1;
        self.committed.hurry = false;
        self.committed.snapshot_wanted = false;
        if snapshot.is_some() {
            self.committed.bytes_since = 0;
        }
        self.committed.saving.clone_from(&snapshot);
        self.clock.commit_due = self.clock.now_ms + self.config.commit_interval_ms;
        self.committed.staged = Some(Commit { batch, revision, index, snapshot, send });
    }

    /// Hands out the commit that was taken once the WAL durably records its index as committed (invariant
    /// I4). Under load the next write does; at rest one is made for it.
    fn release_commit(&mut self, out: &mut Output<T>) {
        let Some(staged) = &self.committed.staged else { return };
        if self.written.commit >= staged.index || mutants::on(Mutant::AheadOfLog) {
            out.commit = self.committed.staged.take();
        } else if self.written.in_flight.is_empty() && self.written.held.is_some() {
            self.write(0, &[], None, out);
        }
    }

    /// What follows a finished commit: a saved snapshot is noted in the WAL and lets the log be cut;
    /// callers of physical compactions are answered.
    pub(crate) fn after_commit(&mut self, out: &mut Output<T>) {
        let finished = self.committed.taken - u64::from(self.committed.busy);
        let settled = self.deferred.committing.extract_if(.., |(at, ..)| *at <= finished);
        out.replies.extend(settled.map(|(_, caller, result)| (caller, result)));
        if self.committed.busy {
            return;
        }
        // Its note must not come behind that of a leader's snapshot: etcd 3.7 starts from the last one in the log.
        let saved = self.committed.saving.take().filter(|_| !self.is_installing());
        if let Some(saved) = saved {
            self.committed.snapshot_index = saved.index;
            self.view.set_snapshot_index(saved.index);
            let record = (saved.index, saved.term, saved.conf_state);
            self.write(0, &[], Some(record), out);
            out.notes.push(Note::SnapshotSaved(saved.index));
        }
    }

    /// The store stands at this entry, and the log goes on behind it.
    pub(crate) fn note_log_start(&mut self, index: u64, term: u64) {
        self.raft.mut_store().set_reached(index, term, &self.conf_state);
    }
}

fn promises_nothing(message: &Message) -> bool {
    use MessageType::*;
    matches!(message.get_msg_type(), MsgHeartbeatResponse | MsgReadIndex | MsgPropose)
}

fn count(applied: &mut Vec<(RequestKind, bool, u64)>, kind: Option<RequestKind>, ok: bool) {
    let Some(kind) = kind else { return };
    match applied.iter_mut().find(|(k, o, _)| (*k, *o) == (kind, ok)) {
        Some((.., count)) => *count += 1,
        None => applied.push((kind, ok, 1)),
    }
}

/// Raft draws its election timeout anew at each change of term or role, and at random. Here it is made a
/// function of the seed and of what it was drawn for, so that one seed gives one history.
pub(crate) fn settle_election_timeout<T>(node: &mut Node<T>) {
    let raft = &node.raft.raft;
    let mut hash = node.config.seed ^ node.config.id.rotate_left(17) ^ raft.term.rotate_left(40);
    hash ^= raft.leader_id.rotate_left(29) ^ (raft.state as u64);
    // The finishing steps of SplitMix64.
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^= hash >> 31;
    let base = raft.election_timeout();
    let drawn = base + usize::try_from(hash % base as u64).expect("less than a usize");
    node.raft.raft.set_randomized_election_timeout(drawn);
}
