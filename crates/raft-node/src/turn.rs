//! One turn of the node's event loop: stores and sends what raft hands out, and collects the
//! outputs for the driver.

use etch_api::Error;
use etch_api::pb::raftpb::ConfState;
use etch_disk::wal;
use etch_mutant::mutant;
use etch_state::Reply;
use raft::eraftpb::{Entry, Message, MessageType};

use crate::Caller;
use crate::consensus::Ready;
use crate::membership::{REMOVED_CONTEXT, last_removal};
use crate::node::Node;
use crate::output::{LogWrite, Note, Output};
use crate::policy::apply_unsynced;
use crate::policy::retention::{self, Usage};
use crate::{convert, wire};

impl<T: Caller> Node<T> {
    /// Does all that can be done now, and adds the driver's work to `out`: log writes, messages, replies, a job, a
    /// commit.
    pub fn turn(&mut self, out: &mut Output<T>) {
        self.view.publish_disk_hangs(self.disk_hangs() || self.tree_hangs());
        self.compact_log();
        self.publish_role(out);
        self.finish_job(out);
        self.requeue_lost_proposals();
        self.step_appends();
        self.after_commit(out);
        self.poll_timers(out);
        self.release_unconfirmed_reads(out);
        self.campaign_alone();
        self.campaign_fast();
        self.drive_raft(out);
        self.view.set_last_entry(self.raft.last_term(), self.raft.last_index());
        if self.raft.is_leader() {
            let last_index = self.raft.last_index();
            let committed = self.raft.committed();
            self.slow_disk.sample_commits(self.now_ms, last_index, committed);
        }
        self.release_messages(out);
        let was_behind = self.is_behind();
        self.commit_if_due();
        self.timers.set_turn_due(was_behind && !self.is_behind());
        self.release_commit(out);
        self.start_job(out);
        self.release_reads(out);
        self.publish_renewal_window();
        self.send_on_links(out);
        self.outbox.flush_responses(out);
        self.assert_invariants(out);
    }

    /// Answers all waiting linearizable reads if this member is a leader without other members.
    /// Such a leader has every acknowledged write, so its reads need no read index.
    fn release_unconfirmed_reads(&mut self, out: &mut Output<T>) {
        let mut may_answer = self.is_sole_leader();
        mutant!(StaleLeader, may_answer |= self.raft.is_leader());
        if may_answer {
            self.reads.release_all(|caller| out.replies.push((caller, Ok(Reply::default()))));
        }
    }

    /// Gives raft the proposals that are ready to be sent, and takes its output until it has no
    /// more.
    fn drive_raft(&mut self, out: &mut Output<T>) {
        loop {
            self.publish_role(out);
            self.note_reachable_leader();
            // Entries that arrive during a write wait in raft, and become one larger write.
            let may_write = self.wal.is_idle() && !self.is_installing();
            if may_write || self.may_propose_unsynced() {
                self.submit_proposals();
            }
            self.send_unsynced(out);
            if may_write && self.raft.has_ready() {
                let ready = self.raft.take_ready();
                self.handle(ready, out);
                continue;
            }
            if !self.queue_unsynced() && !self.apply_next_change(out) {
                return;
            }
        }
    }

    fn may_propose_unsynced(&self) -> bool {
        // A follower passes a replica's proposals on only within an election timeout, so they must
        // not wait for its WAL. They wait at the leader, as the proposals of another member do.
        let is_relaying = self.proposals.forwarded_bytes() > 0 && !self.raft.is_leader();
        let has_room =
            apply_unsynced::may_propose(self.is_batch_in_flight(), self.raft.unwritten_bytes());
        self.installing.is_none() && (is_relaying || has_room)
    }

    fn handle(&mut self, ready: Ready, out: &mut Output<T>) {
        let Ready { number, entries, messages, messages_after_sync: mut after_sync, .. } = ready;
        if let Some(state) = ready.hard_state {
            self.wal.set_hard_state(state);
        }
        if let Some(index) = last_removal(entries.iter(), self.config.id) {
            self.wal.set_last_removal(index);
        }
        if ready.has_snapshot {
            self.record_install(number, &entries, out);
        } else if ready.must_sync || self.withholds_commit() {
            self.write(number, &entries, None, out);
        }
        if self.can_send() {
            self.send(messages, out);
        } else {
            // A sole voter leads before its term is durable. After a crash it could lead in the same term again, with
            // other entries than those that it has sent to a learner.
            after_sync.extend(messages);
        }
        self.wal.hold_messages(after_sync);
        // If raft waits for no write, `log_written` will not report this `Ready`.
        let mut is_durable = !self.wal.is_awaited_by_raft();
        mutant!(ReplyBeforeSync, is_durable = true);
        if is_durable {
            self.persisted(number);
        }
        self.take_committed(ready.committed);
    }

    /// Sends the messages that depend only on a durable term, however much the WAL has to write:
    /// read indexes, all messages of a leader, and a follower's proposals and heartbeat responses.
    /// They are dropped while the disk hangs, so that the others replace such a leader, and stop
    /// sending entries to such a follower.
    fn send_unsynced(&mut self, out: &mut Output<T>) {
        let leads = self.raft.is_leader();
        let needs_no_sync = |message: &Message| leads || depends_only_on_term(message);
        if self.disk_hangs() {
            // A snapshot that raft has asked for must be sent, or reported as failed.
            let is_snapshot =
                |message: &Message| message.get_msg_type() == MessageType::MsgSnapshot;
            return self.raft.take_messages(|m| needs_no_sync(m) && !is_snapshot(m)).for_each(drop);
        }
        if self.withholds_commit() && self.wal.durable_term() == self.raft.term() {
            return self.send_heartbeats(out);
        }
        let mut messages = self.exchange_reads();
        if self.can_send() {
            messages.extend(self.raft.take_messages(needs_no_sync));
        }
        self.send(messages, out);
    }

    /// Sends only heartbeats and their responses, to prevent an election. The commit index is
    /// capped at the durable value, so that the commit of a member's removal is not revealed yet.
    fn send_heartbeats(&mut self, out: &mut Output<T>) {
        let is_heartbeat = |message: &Message| match message.get_msg_type() {
            MessageType::MsgHeartbeatResponse => message.context != REMOVED_CONTEXT,
            kind => kind == MessageType::MsgHeartbeat,
        };
        let recorded = self.wal.durable_commit();
        let capped = |message: Message| Message { commit: message.commit.min(recorded), ..message };
        let messages = self.raft.take_messages(is_heartbeat).map(capped).collect();
        self.send(messages, out);
    }

    /// Whether messages that depend only on a durable term may be sent.
    pub(crate) fn can_send(&self) -> bool {
        self.wal.durable_term() == self.raft.term()
            && !self.disk_hangs()
            && !self.withholds_commit()
    }

    /// Whether this member, one of two voters, must hide the commit of the other voter's removal
    /// until the WAL records the commit. The removed voter may shut down once it is told, and after
    /// a crash this member would wait for its vote.
    fn withholds_commit(&self) -> bool {
        mutant!(ChangeBeforeCommitIsDurable, return false);
        self.membership.voters().len() == 2
            && self.wal.has_unrecorded_removal(self.raft.committed())
    }

    /// Whether the WAL durably records this index as committed. If not, the next write will; an
    /// idle member issues a write for this purpose.
    pub(crate) fn record_commit(&mut self, index: u64, out: &mut Output<T>) -> bool {
        let is_recorded = self.wal.durable_commit() >= index;
        if !is_recorded && self.wal.is_idle() && self.wal.has_unwritten_state() {
            self.write(0, &[], None, out);
        }
        is_recorded
    }

    /// Sends the messages whose writes are durable.
    fn release_messages(&mut self, out: &mut Output<T>) {
        let mut durable = self.wal.durable_sequence();
        mutant!(AckBeforeSync, durable = u64::MAX);
        let messages = self.wal.release_messages(durable);
        self.send(messages, out);
    }

    /// Adds messages to the output. A snapshot is sent separately, after the next commit of the B+tree.
    fn send(&mut self, mut messages: Vec<Message>, out: &mut Output<T>) {
        if self.follower.is_some() {
            return self.send_to_source(messages);
        }
        wire::join_appends(&mut messages, self.config.append_bytes_max());
        for mut message in messages {
            self.mark_fast_election(&mut message);
            self.mark_transfer(&mut message);
            if message.get_msg_type() == MessageType::MsgPropose {
                mutant!(DoubledProposal, out.messages.push(wire::to_peer(message.clone())));
            }
            if message.get_msg_type() != MessageType::MsgSnapshot {
                out.messages.push(wire::to_peer(message));
                continue;
            }
            let from = message.get_snapshot().get_metadata().index;
            self.retention.snapshot_began(message.to, from);
            self.tree.add_receiver(message.to, message.term);
        }
    }

    pub(crate) fn write(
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

    /// Adds a write to the output. `ready` is the number of raft's `Ready`, or 0 if raft does not wait
    /// for the write.
    pub(crate) fn hand_out_write(&mut self, mut write: LogWrite, ready: u64, out: &mut Output<T>) {
        self.wal.issue(&mut write, ready);
        self.slow_disk.write_queued(self.now_ms);
        out.log.push(write);
    }

    /// Drops the applied entries that no other member is likely to need. A cluster of one keeps none: a new member
    /// begins with a snapshot.
    fn compact_log(&mut self) {
        let raft = &self.raft;
        let us = self.config.id;
        let followers = raft.replicas().filter(|replica| raft.is_leader() && replica.id != us);
        let usage = Usage {
            compacted: raft.log().compacted(),
            // Use raft's applied index, although the state's may be higher: raft must still find
            // the entries that it has not handed out.
            applied: raft.applied(),
            slowest: retention::slowest(followers, raft.knows_active_replicas()),
            bytes: raft.log().bytes(),
            newest_entries: if self.membership.is_alone() {
                0
            } else {
                self.config.catchup_entries
            },
            newest_bytes: self.memory.newest_entries(),
            bytes_max: retention::bytes_max(self.config.log_bytes, self.state.quota().in_use()),
        };
        let cut = self.retention.cut(self.now_ms, usage, |id| raft.replica(id));
        let unreadable = self.unreadable_in_memory().min(usage.applied);
        let log = self.raft.log_mut();
        let unneeded = self.feeds.unneeded();
        log.compact(cut.always.min(unneeded).max(unreadable));
        log.shrink(cut.if_large.min(unneeded), usage.newest_bytes);
        // Under memory pressure, drop the entries kept for read replicas before those kept for a
        // lagging member.
        log.shrink(cut.if_large, usage.newest_bytes.max(usage.bytes_max / 2));
    }

    /// Publishes raft's term and leader. It does not wait for a `Ready`, which a hanging disk would block.
    fn publish_role(&mut self, out: &mut Output<T>) {
        // Log the election before the role changes that it causes.
        self.outbox.flush_notes(out);
        let leader = self.raft.leader();
        let term = self.raft.term();
        self.leadership.note_role(self.raft.role(), term, self.config.pre_vote, &mut out.notes);
        let before = self.view.leader();
        if (before, self.view.term()) == (leader, term) {
            return;
        }
        self.view.set_term(term);
        self.reads.forget_success();
        if leader != 0 {
            self.fast_election.leader_elected(self.now_ms, term);
        }
        if before == self.config.id {
            self.view.set_sole_leader(false);
            self.state.lessor().demote();
            self.reads.forget_peers();
            self.slow_disk.stopped_leading();
            self.avoid_leadership.stopped_leading();
            self.version_publisher.forget_lowest();
        }
        if before == leader {
            return;
        }
        self.view.set_leader(leader);
        out.notes.push(Note::Leader { before, leader, term });
        // Reads in flight survive the loss of a leader, and fail when the next one is elected.
        if leader != 0 {
            self.view.set_leader_changes(self.view.leader_changes() + 1);
            if leader == self.config.id {
                self.leadership.began(self.now_ms);
                self.version_publisher.forget_lowest();
            }
            self.reads.leader_changed(|caller| self.outbox.fail(caller, Error::LeaderChanged));
        }
    }

    /// See [`View::is_sole_leader`](crate::View::is_sole_leader).
    pub fn is_sole_leader(&self) -> bool {
        self.view.is_sole_leader()
    }
}

fn depends_only_on_term(message: &Message) -> bool {
    use MessageType::*;
    matches!(message.get_msg_type(), MsgHeartbeatResponse | MsgReadIndex | MsgPropose)
}
