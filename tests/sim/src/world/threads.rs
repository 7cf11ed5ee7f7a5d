//! What the threads of a process do, as the server's do it: the node's, the apply thread, the WAL's and the
//! B+tree's. Each step takes its time, and whatever lies between two steps may be the last that
//! the process did. Not here: requests (`requests`) and streams.

use std::iter;
use std::sync::Arc;

use etch_api::Error;
use etch_api::internal::Header;
use etch_api::pb::raftpb::{self, Message, MessageType};
use etch_disk::backend::Backend as _;
use etch_disk::snap::{self, MemberRecord};
use etch_node::{Job, Note, SaveSnapshot};
use etch_state::Reply;
use etch_state::auth::AuthInfo;
use etch_state::version::ETCD;

use super::healing::PROBE_COST;
use super::member::{Caller, Command, Process, Taken};
use super::record::Entry;
use super::{Event, World};
use crate::params::MS;

/// A flush of the log covers about this much.
const FLUSH_BYTES: usize = 4 << 20;
/// Steps of a turn that take so long, in one of so many cases.
const SLOW_TURN: (u64, u64) = (20 * MS, 2);

impl World {
    /// The node's thread is to run as soon as it can.
    pub(super) fn wake_node(&mut self, member: usize) {
        let mut delay = self.rng.delay(self.params.delays.wake);
        if self.rng.chance(SLOW_TURN.1) {
            delay += self.rng.below(SLOW_TURN.0);
        }
        self.turn_at(member, self.now + delay);
    }

    fn turn_at(&mut self, member: usize, at: u64) {
        let m = &mut self.members[member];
        let epoch = m.epoch;
        let Some(process) = &mut m.process else { return };
        if process.turn_at.is_none_or(|planned| planned > at) {
            process.turn_at = Some(at);
            self.at(at, Event::Turn { member, epoch });
        }
    }

    pub(super) fn tell(&mut self, member: usize, command: Command) {
        if let Some(process) = &mut self.members[member].process {
            process.inbox.push(command);
            self.wake_node(member);
        }
    }

    /// One turn of the node's thread.
    pub(super) fn turn(&mut self, member: usize) {
        let m = &mut self.members[member];
        let now_ms = m.now_ms(self.now);
        let Some(process) = &mut m.process else { return };
        // A turn that was planned for later and came earlier.
        if process.turn_at.is_none_or(|at| at > self.now) {
            return;
        }
        process.turn_at = None;
        let node = &mut process.node;
        node.advance(now_ms);
        let mut installed = None;
        for command in process.inbox.drain(..) {
            let nobody = Header::default();
            match command {
                Command::Propose(kind, body, caller) => {
                    node.propose(&nobody, kind, &body, Some(caller));
                }
                Command::ProposeAs(user, kind, body, caller) => {
                    let AuthInfo { username, revision } = &user;
                    let header = Header { id: 0, username, auth_revision: *revision };
                    node.propose(&header, kind, &body, Some(caller));
                }
                Command::ProposePhysical(body, caller) => {
                    node.propose_physical_compaction(&nobody, &body, caller);
                }
                Command::Read(caller) => node.read(caller),
                Command::ConfirmRenewal(lease, caller) => node.confirm_renewal(lease, caller),
                Command::LogWritten(sequence) => node.log_written(sequence),
                Command::Committed(index, revision) => node.committed(index, revision),
                Command::CommitAll(caller) => node.commit_all(caller),
                Command::ProposeChange(kind, member, context, caller) => {
                    node.propose_change(kind, member, context, caller);
                }
                Command::CheckLearner(learner, caller) => node.check_learner(learner, caller),
                // Whoever asked sees who leads.
                Command::TransferLeader(to) => drop(node.transfer_leadership(to)),
                Command::ProcessEnded(ended) => node.process_ended(ended),
                Command::SnapshotSent(to, delivered) => node.snapshot_sent(to, delivered),
                Command::Install(message, incoming) => {
                    installed = Some(node.install(*message, *incoming));
                }
            }
        }
        node.turn(&mut process.out);
        if let Some(installed) = installed {
            self.install_answered(member, installed);
        }
        self.end_turn(member);
    }

    /// Carries out the outputs of a turn, and plans the next one.
    fn end_turn(&mut self, member: usize) {
        self.hand_out(member);
        let m = &self.members[member];
        let Some(process) = &m.process else { return };
        let wake = process.node.wake_at().saturating_sub(m.now_ms(self.now)).max(1) * MS;
        self.turn_at(member, self.now + wake);
    }

    /// The job's time is over. Its work is done at this moment, and its thread takes the node's turn.
    pub(super) fn apply(&mut self, member: usize) {
        let m = &mut self.members[member];
        let (epoch, now_ms) = (m.epoch, m.now_ms(self.now));
        if self.now < self.apply_stalls_until {
            return self.at(self.apply_stalls_until, Event::Apply { member, epoch });
        }
        let Some(process) = &mut m.process else { return };
        let Some(job) = process.job.take() else { return };
        process.node.job_done(job.run());
        process.node.advance(now_ms);
        process.node.turn(&mut process.out);
        self.end_turn(member);
    }

    fn hand_out(&mut self, member: usize) {
        self.note_installed(member);
        self.note_applied(member);
        let m = &mut self.members[member];
        let epoch = m.epoch;
        let Some(process) = &mut m.process else { return };
        let out = std::mem::take(&mut process.out);
        process.queued_puts.note_output(&out);
        let compacts = out.notes.iter().any(|note| matches!(note, Note::CompactionStep(_)));
        if compacts && !process.node.state().quota().allows(PROBE_COST) {
            self.last_step_for_room = self.now;
        }
        let node_changed = out.applied.iter().map(|(.., count)| count).sum();
        self.stats.add("requests applied", node_changed);
        for write in out.log {
            if write.install.is_some() {
                m.handed.clear();
            }
            m.handed.append(&write.batch.entries);
            process.writes.push_back(write);
        }
        let is_quick = out.job.as_ref().map(Job::is_quick);
        process.job = process.job.take().or(out.job);
        if let Some(commit) = out.commit {
            let saved = commit.snapshot.iter().chain(commit.send.iter().map(|send| &send.at));
            let differs = saved.into_iter().any(|saved| !agrees(saved));
            process.commit = Some(commit);
            if differs {
                self.violation(format!("member {member} saves other voters than its members"));
            }
            let delay = self.disk_delay(member, self.params.delays.commit);
            self.after(delay, Event::Commit { member, epoch });
        }
        if let Some(is_quick) = is_quick {
            let delay = if is_quick { 0 } else { self.rng.delay(self.params.delays.wake) };
            self.after(delay, Event::Apply { member, epoch });
        }
        self.wake_log(member);
        self.send_raft(member, out.messages);
        for (caller, outcome) in out.replies {
            self.node_answers(member, caller, outcome);
        }
        for note in &out.notes {
            if let Note::Leader { leader, term, .. } = note {
                if let Some(process) = &mut self.members[member].process {
                    // As leaders find out by asking.
                    process.node.set_lowest_version(Some(ETCD.cluster()));
                }
                let leader = self.members.iter().position(|m| m.row.id == *leader);
                self.note(|| match leader {
                    Some(leader) => format!("member {member} follows {leader} in term {term}"),
                    None => format!("member {member} has no leader in term {term}"),
                });
            }
            self.stats.count(match note {
                Note::Leader { .. } => "changes of leader",
                Note::Election(_) => "elections begun",
                Note::ReadsWait(_) => "long waits of reads",
                Note::ReadsTimedOut(_) => "reads that were not confirmed",
                Note::SnapshotSaved(_) => "raft snapshots",
                Note::CompactionStep(_) => "steps of compactions",
                Note::Compacted(_) => "compactions finished",
                Note::QuotaExceeded => "quotas exceeded",
                Note::CompactionHashLost(_) => "compactions without a hash",
                Note::SnapshotInstalled(_) => "snapshots installed",
                Note::StorageFailed(_) => "stores that could not be installed",
                Note::ClusterVersion(_) => "cluster versions set",
                Note::ConfChange(.., None) => "changes of the membership",
                Note::ConfChange(.., Some(_)) => "changes of the membership refused",
                Note::Removed => "members that saw their removal",
                Note::MemberCorrected(..) => "members that the file had otherwise",
            });
        }
        let corrected = out.notes.iter().find(|note| matches!(note, Note::MemberCorrected(..)));
        if let Some(corrected) = corrected {
            self.violation(format!("member {member} corrects what a leader sent: {corrected:?}"));
        }
        if out.notes.iter().any(|note| matches!(note, Note::StorageFailed(_))) {
            self.storage_failed(member);
            return;
        }
        self.ring_streams(member);
        self.retry_renewals(member);
    }

    /// A store that was installed holds what others have applied, and no more.
    fn note_installed(&mut self, member: usize) {
        let Some(process) = &mut self.members[member].process else { return };
        let at = process.out.notes.iter().find_map(|note| match note {
            Note::SnapshotInstalled(index) => Some(*index),
            _ => None,
        });
        let Some(index) = at else { return };
        process.applied = index;
        if index > self.record.last() {
            self.violation(format!("member {member} installs entry {index}, which nobody has"));
        }
    }

    /// What was applied goes into the record, where every other member's must agree with it.
    fn note_applied(&mut self, member: usize) {
        let Some(process) = &mut self.members[member].process else { return };
        let (from, to) = (process.applied + 1, process.node.view().applied());
        process.applied = to;
        if let Err(why) = (from..=to).try_for_each(|index| self.note_entry(member, index)) {
            self.violation(format!("member {member}: {why}"));
        }
    }

    /// A member may apply an entry that its own log does not have yet, but no entry that no log has.
    fn note_entry(&mut self, member: usize, index: u64) -> Result<(), String> {
        let m = &self.members[member];
        let entry = m.process.as_ref().and_then(|process| process.node.entry(index));
        let entry = Entry::of(&entry.ok_or_else(|| format!("entry {index} is applied and gone"))?);
        if m.handed.get(index) != Some(&entry) {
            self.stats.count("entries applied ahead of the log");
            let is_logged = index <= self.record.last()
                || self.members.iter().any(|other| other.handed.get(index) == Some(&entry));
            if !is_logged {
                return Err(format!("entry {index} is applied and was never in a log"));
            }
        }
        self.check_not_withdrawn(index, &entry)?;
        self.record.applied(index, &entry, self.now)
    }

    fn node_answers(&mut self, member: usize, caller: Caller, outcome: Result<Reply, Error>) {
        match caller {
            Caller::Operation(operation) => self.node_answered(member, operation, outcome),
            Caller::Write(operation, _) => {
                // The call ends with its answer.
                self.cancel(member, operation);
                self.node_answered(member, operation, outcome);
            }
            Caller::Leads(operation) => self.confirmed(member, operation, &outcome),
            Caller::Check => self.end_check(member, outcome.is_ok()),
            // Again with the next turn: now it would be refused once more.
            Caller::Publish if outcome.is_err() => self.publish(member),
            Caller::Publish => {
                if let Some(process) = &mut self.members[member].process {
                    process.serving = true;
                }
                self.observe(member);
            }
            Caller::Promote(learner) if outcome.is_ok() => self.promote(learner),
            Caller::Keeper | Caller::Promote(_) => {}
        }
    }

    fn wake_log(&mut self, member: usize) {
        let delay = self.rng.delay(self.params.delays.wake);
        let delay = delay + self.disk_delay(member, self.params.delays.write);
        let m = &mut self.members[member];
        let epoch = m.epoch;
        let Some(process) = &mut m.process else { return };
        if !process.log_busy && !process.writes.is_empty() {
            process.log_busy = true;
            self.after(delay, Event::LogWrite { member, epoch });
        }
    }

    /// The WAL's thread takes what waits, up to a flush, and writes it.
    pub(super) fn log_write(&mut self, member: usize) {
        let mut delay = self.disk_delay(member, self.params.delays.sync);
        if self.now < self.all_disks_slow_until {
            delay += self.params.node.election_ms * MS * 3 / 2;
        }
        let m = &mut self.members[member];
        let epoch = m.epoch;
        let Some(process) = &mut m.process else { return };
        let mut taken = Taken::default();
        let (mut bytes, mut result) = (0, Ok(()));
        while bytes < FLUSH_BYTES && result.is_ok() {
            let Some(write) = process.writes.pop_front() else { break };
            taken.sequence = write.sequence;
            bytes += write.batch.entries.iter().map(|e| e.data().len()).sum::<usize>();
            if let Some(installed) = &write.install {
                // Before anything that counts on it.
                let (index, term) = (installed.index, installed.term);
                let saved = process.snapshots.save(&raft_snapshot(installed)).is_ok();
                if !saved || process.wal.save_snapshot(index, term, &installed.conf_state).is_err()
                {
                    self.storage_failed(member);
                    return;
                }
                taken.snapshot = Some(index);
            }
            result = process.wal.append(&write.batch);
            if let (Ok(()), Some((index, term, conf_state))) = (&result, &write.snapshot) {
                result = process.wal.save_snapshot(*index, *term, conf_state);
                taken.snapshot = Some(*index);
            }
        }
        process.taken = Some(taken);
        if result.and_then(|()| process.wal.flush()).is_err() {
            self.storage_failed(member);
            return;
        }
        self.after(delay, Event::LogSync { member, epoch });
    }

    /// The WAL's thread flushes, says so, and removes what nobody needs any more.
    pub(super) fn log_sync(&mut self, member: usize) {
        let max_wals = self.params.max_wals;
        let m = &mut self.members[member];
        let Some(process) = &mut m.process else { return };
        let taken = process.taken.take().unwrap_or_default();
        if process.wal.sync().is_err() {
            self.storage_failed(member);
            return;
        }
        process.log_busy = false;
        process.inbox.push(Command::LogWritten(taken.sequence));
        let released = taken.snapshot.map_or(Ok(()), |index| {
            let oldest = process.snapshots.oldest_index().ok().flatten().unwrap_or(index);
            process.wal.release_to(oldest.min(index));
            process.wal.purge(max_wals).map(drop)
        });
        if released.is_err() {
            self.storage_failed(member);
            return;
        }
        self.stats.count("flushes of the log");
        self.wake_node(member);
        self.wake_log(member);
    }

    /// The B+tree's thread commits.
    pub(super) fn commit(&mut self, member: usize) {
        let delay = self.disk_delay(member, self.params.delays.sync);
        let m = &mut self.members[member];
        let epoch = m.epoch;
        let Some(process) = &mut m.process else { return };
        let Some(commit) = &mut process.commit else { return };
        if process.backend.commit(&mut commit.batch).is_err() {
            self.storage_failed(member);
            return;
        }
        self.stats.count("commits of the B+tree");
        let (send, saves) = (commit.send.take(), commit.snapshot.is_some());
        if let Some(send) = send {
            self.send_snapshots(member, &send);
        }
        if saves {
            self.after(delay, Event::SaveSnapshot { member, epoch });
        } else {
            self.committed(member);
        }
    }

    /// The B+tree's thread saves the raft snapshot that goes with the commit.
    pub(super) fn save_snapshot(&mut self, member: usize) {
        let Some(process) = &mut self.members[member].process else { return };
        let saved = process.commit.as_ref().and_then(|c| c.snapshot.as_ref()).map(raft_snapshot);
        let result = saved.map_or(Ok(()), |file| {
            process.snapshots.save(&file)?;
            process.snapshots.purge(snap::KEEP).map(drop)
        });
        match result {
            Ok(()) => self.committed(member),
            Err(_) => drop(self.storage_failed(member)),
        }
    }

    fn committed(&mut self, member: usize) {
        let Some(process) = &mut self.members[member].process else { return };
        if let Some(commit) = process.commit.take() {
            self.tell(member, Command::Committed(commit.index, commit.revision));
        }
    }

    /// One step of a defragmentation, beside commits.
    pub(super) fn shrink(&mut self, member: usize, operation: usize) {
        let pages = self.rng.pick(&[1, 4, 256]);
        let delay = self.disk_delay(member, self.params.delays.commit);
        let m = &mut self.members[member];
        let epoch = m.epoch;
        let Some(process) = &mut m.process else { return };
        let backend = Arc::clone(&process.backend);
        match backend.shrink(pages) {
            Ok(shrunk) if shrunk.more => {
                self.after(delay, Event::Shrink { member, epoch, operation });
            }
            Ok(_) => self.defragmented(operation, Ok(())),
            Err(_) if m.doom.is_some() => drop(self.storage_failed(member)),
            Err(error) => self.defragmented(operation, Err(error.to_string())),
        }
    }

    /// How long a disk takes for something.
    pub(super) fn disk_delay(&mut self, member: usize, mean: u64) -> u64 {
        let delay = if self.healed { self.rng.short_delay(mean) } else { self.rng.delay(mean) };
        let slow = self.members[member].disk_slow_until > self.now;
        let spike = !self.healed && self.rng.chance(self.params.delays.disk_spikes);
        if slow || spike { delay * 100 } else { delay }
    }

    /// The messages of one turn, to whomever each is for.
    fn send_raft(&mut self, member: usize, mut messages: Vec<Message>) {
        if let Some(Process { etcd: Some(etcd), node, .. }) = &mut self.members[member].process {
            etcd.send(&mut messages, node.has_read_round(), &mut self.stats);
        }
        for message in messages {
            let Some(to) = self.members.iter().position(|m| m.row.id == message.to()) else {
                continue;
            };
            self.stats.count("messages between members");
            let mut copies = self.network.send_raft(member, to, self.now);
            // Raft takes everything twice but a proposal that a follower hands on: of it there would be two
            // entries. A transport must not repeat that, as etcd's does not.
            if message.r#type() == MessageType::MsgProp {
                copies.truncate(1);
            }
            let messages = iter::repeat_n(Box::new(message), copies.len());
            for (at, message) in copies.into_iter().zip(messages) {
                self.at(at, Event::Raft { member: to, message });
            }
        }
    }

    pub(super) fn raft_arrives(&mut self, member: usize, mut message: Message) {
        let m = &mut self.members[member];
        if m.paused_until > self.now {
            let at = m.paused_until;
            return self.at(at, Event::Raft { member, message: Box::new(message) });
        }
        if let Some(process) = &mut m.process {
            let kind = message.r#type();
            let status = || process.node.raft_status();
            if let Some(etcd) = &mut process.etcd
                && let Err(why) = etcd.receive(&mut message, status, &m.handed, &mut self.stats)
            {
                return self
                    .violation(format!("member {member}, an etcd, panics on {kind:?}: {why}"));
            }
            let refused = process.node.step(message).err();
            self.wake_node(member);
            if let Some(why) = refused {
                self.violation(format!("member {member} refuses {kind:?}: {why}"));
            }
        }
    }
}

/// Who votes stands twice in a raft snapshot: as raft's configuration, and in the table of members.
fn agrees(saved: &SaveSnapshot) -> bool {
    let mut voters = saved.conf_state.voters.clone();
    voters.sort_unstable();
    // The table is in the order of ids.
    voters.into_iter().eq(saved.members.iter().filter(|m| !m.is_learner).map(|m| m.id))
}

/// Raft's snapshot in etcd's form.
pub fn raft_snapshot(saved: &SaveSnapshot) -> raftpb::Snapshot {
    let members: Vec<MemberRecord> = saved.members.iter().map(MemberRecord::from).collect();
    let version = saved.version.map(|v| v.to_string());
    let data = snap::encode_v2(&members, &saved.removed, version.as_deref());
    raftpb::Snapshot::of(saved.index, saved.term, saved.conf_state.clone(), data)
}
