//! Runs one turn of the node and carries out its outputs. The node's thread calls it (`node_thread`), a network
//! thread if no other request is waiting (`net`), or the WAL thread after a small write. Not here: decisions
//! (`etch_node`).

use std::collections::BTreeSet;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use std::{mem, process, thread};

use etch_api::internal::Header;
use etch_api::pb::raftpb::Message;
use etch_node::{Commit, LogWrite, Node, Note, Output, Refusal};
use etch_peer::Transport;
use tokio::sync::mpsc::UnboundedSender;

use super::clock::{Clock, unix_ms};
use super::inbox::{Caller, Command, Inbox, Outcome, Rest};
use super::mailbox::Mailbox;
use super::notes;
use super::wal_thread::{SMALL_WRITE, SharedWriter};
use crate::logging::Logger;
use crate::metrics::{Metrics, Op};
use crate::{log_error, log_warn};

/// In a cluster of several members, the thread that runs the node makes small writes itself only while they take no
/// longer than this.
const OWN_WRITE_TIME: Duration = Duration::from_millis(1);
/// Time between two looks at which members can be reached.
const CONNECTIONS_MS: u64 = 100;

/// What turns work with.
pub struct NodeDriver {
    /// The member.
    pub node: Node<Caller>,
    /// The net threads. The last one is that of the connections with other members.
    pub mailboxes: Vec<Arc<Mailbox>>,
    /// The log.
    pub writer: SharedWriter,
    /// To the WAL's thread.
    pub wal: Sender<LogWrite>,
    /// To the B+tree's thread.
    pub backend: Sender<Commit>,
    /// To the other members.
    pub transport: Arc<Transport>,
    /// Told once this member was removed from the cluster.
    pub removed: UnboundedSender<()>,
    /// The metrics.
    pub metrics: Arc<Metrics>,
    /// The process's clock.
    pub clock: Clock,
    /// The log.
    pub log: Logger,
    /// An entry that takes longer to apply is logged.
    pub slow_apply: Duration,
    /// What turns leave behind for the next.
    pub kept: Kept,
}

/// What turns leave behind for the next.
#[derive(Default)]
pub struct Kept {
    out: Output<Caller>,
    /// Outcomes for each net thread.
    batches: Vec<Vec<(usize, Outcome)>>,
    /// When the compaction under way made its first step.
    compacting: Option<Instant>,
    /// When the node was told last which members can be reached.
    connections_told_ms: u64,
    stopping: bool,
}

/// What came of a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turned {
    /// The node has a write of this turn to act upon: the next turn is due at once.
    Wrote,
    /// Nothing is to be done for the time being.
    Rests(Rest),
    /// The node has stopped, or a thread that it depends on is gone, which has said why.
    Over,
}

impl NodeDriver {
    /// Takes `commands`, which are left empty, and lets the node take a turn. What it owes to the net thread `mine`
    /// stays here, for [`NodeDriver::outcomes`].
    fn turn(
        &mut self,
        commands: &mut Vec<Command>,
        mine: Option<usize>,
        may_write: bool,
    ) -> Turned {
        let now_ms = self.clock.now_ms();
        self.node.advance(now_ms);
        self.tell_connections(now_ms);
        for command in commands.drain(..) {
            self.kept.stopping |= matches!(command, Command::Stop);
            self.handle(command);
        }
        let mut out = mem::take(&mut self.kept.out);
        let began = Instant::now();
        self.node.turn(&mut out);
        self.count_applied(&mut out, began);
        self.count_compaction(&out, began);
        let own = if may_write { self.own_write(&mut out, mine) } else { None };
        let sent = self.hand_out(&mut out, mine);
        self.kept.out = out;
        if !sent || self.kept.stopping && self.node.is_settled() {
            return Turned::Over;
        }
        let Some(write) = own else {
            return Turned::Rests(Rest {
                until: self.node.wake_at(),
                reads_wait: self.node.has_read_round(),
                room_in_batch: self.node.room_in_batch(),
            });
        };
        let durable = self.writer.write(write, || None);
        self.node.log_written(durable.sequence);
        Turned::Wrote
    }

    fn handle(&mut self, command: Command) {
        let nobody = Header::default();
        match command {
            Command::Propose(kind, body, caller) => {
                self.node.propose(&nobody, kind, &body, Some(caller))
            }
            Command::ProposeAs(user, kind, body, caller) => {
                let header =
                    Header { id: 0, username: &user.username, auth_revision: user.revision };
                self.node.propose(&header, kind, &body, Some(caller));
            }
            Command::ProposePhysical(body, caller) => {
                self.node.propose_physical_compaction(&nobody, &body, caller);
            }
            Command::ProposeChange(kind, member, context, caller) => {
                self.node.propose_change(kind, member, context, caller);
            }
            Command::Read(caller) => self.node.read(caller),
            Command::CheckLearner(learner, caller) => self.node.check_learner(learner, caller),
            Command::TransferLeader(to, answer) => {
                // Whoever asked may be gone.
                let _ = answer.send(self.node.transfer_leadership(to));
            }
            Command::Status(answer) => {
                // Whoever asked may be gone.
                let _ = answer.send(self.node.raft_status());
            }
            Command::Step(message) => self.step(*message),
            Command::Unreachable(member) => self.node.unreachable(member),
            Command::ProcessEnded(member) => self.node.process_ended(member),
            Command::SnapshotSent { member, delivered } => {
                self.node.snapshot_sent(member, delivered);
            }
            Command::Install { message, incoming, answer } => {
                // The sender may have given up.
                let _ = answer.send(self.node.install(*message, *incoming));
            }
            Command::LowestVersion(version) => self.node.set_lowest_version(version),
            Command::FastForward(ticks) => self.node.fast_forward(ticks),
            Command::LogWritten(sequence) => self.node.log_written(sequence),
            Command::Committed { index, revision } => self.node.committed(index, revision),
            Command::CommitAll(caller) => self.node.commit_all(caller),
            Command::Stop => {
                self.node.stop();
                self.node.hurry_commit();
            }
        }
    }

    fn step(&mut self, message: Message) {
        let from = message.from();
        match self.node.step(message) {
            Ok(()) => {}
            Err(lost @ Refusal::LogLost { .. }) => {
                log_error!(
                    self.log,
                    "this member has lost acknowledged entries and cannot go on",
                    "leader" => format!("{from:x}"),
                    "error" => lost.to_string(),
                );
                process::exit(1);
            }
            Err(refusal) => log_warn!(
                self.log,
                "failed to process Raft message",
                "remote-peer-id" => format!("{from:x}"),
                "error" => refusal.to_string(),
            ),
        }
    }

    /// From time to time the node hears since when the others can be reached: by that it says why a request failed.
    fn tell_connections(&mut self, now_ms: u64) {
        if now_ms < self.kept.connections_told_ms + CONNECTIONS_MS {
            return;
        }
        self.kept.connections_told_ms = now_ms;
        let us = self.node.id();
        let members = self.node.state().members();
        let since = |member: u64| {
            let connected = self.transport.reached_since(member)?.elapsed().as_millis();
            Some((member, now_ms.saturating_sub(u64::try_from(connected).unwrap_or(u64::MAX))))
        };
        let others = members.iter().map(|m| m.id).filter(|id| *id != us);
        let connected = others.filter_map(since).collect();
        drop(members);
        self.node.set_connected(connected);
    }

    /// Takes the write that is better made here: see [`SMALL_WRITE`]. Where other members wait for the node, their
    /// heartbeats among them, it must be a quick one as well.
    fn own_write(&self, out: &mut Output<Caller>, mine: Option<usize>) -> Option<LogWrite> {
        let [write] = &out.log[..] else { return None };
        // The peers thread sends messages only after its turn. Followers would begin their syncs when ours is done.
        if mine == Some(self.mailboxes.len() - 1) && !out.messages.is_empty() {
            return None;
        }
        let is_small =
            write.snapshot.is_none() && write.install.is_none() && write.bytes() <= SMALL_WRITE;
        if !is_small || !self.node.writes_alone() || self.leaves_all_writes() {
            return None;
        }
        out.log.pop()
    }

    /// Whether all writes go to the WAL thread, so that no turn waits for the disk.
    fn leaves_all_writes(&self) -> bool {
        !self.node.is_lone_leader() && self.writer.write_time() > OWN_WRITE_TIME
    }

    /// A turn's time is shared out among the requests that it has applied.
    fn count_applied(&self, out: &mut Output<Caller>, began: Instant) {
        for (kind, took_ms) in out.own.drain(..) {
            self.metrics.ops.proposed(kind, None, Duration::from_millis(took_ms));
        }
        let total: u64 = out.applied.iter().map(|(.., count)| count).sum();
        if total == 0 {
            return;
        }
        let each = began.elapsed().as_nanos() / u128::from(total);
        let each = Duration::from_nanos(u64::try_from(each).unwrap_or(u64::MAX));
        if each > self.slow_apply {
            self.metrics.server.slow_applies.add(total);
            let kinds =
                out.applied.iter().map(|(kind, _, count)| format!("{}:{count}", kind.name()));
            let request = kinds.collect::<Vec<_>>().join(" ");
            log_warn!(self.log, "apply request took too long", "took" => each, "expected-duration" => self.slow_apply, "prefix" => "", "request" => request, "response" => "");
        }
        for (kind, ok, count) in out.applied.drain(..) {
            if let Some(op) = Op::of(kind) {
                let took = each * u32::try_from(count).unwrap_or(u32::MAX);
                self.metrics.ops.applied(op, ok, took, count);
            }
        }
    }

    /// A turn with a step of a compaction is hardly anything else.
    fn count_compaction(&mut self, out: &Output<Caller>, began: Instant) {
        for note in &out.notes {
            match note {
                Note::CompactionStep(in_index) => {
                    self.kept.compacting.get_or_insert(began);
                    self.metrics.compaction_step(*in_index, began.elapsed());
                }
                Note::Compacted(_) => {
                    let first = self.kept.compacting.take().unwrap_or(began);
                    self.metrics.compacted(first.elapsed(), unix_ms() / 1000);
                }
                _ => {}
            }
        }
    }

    /// False if a thread that we depend on is gone: it has said why.
    fn hand_out(&mut self, out: &mut Output<Caller>, mine: Option<usize>) -> bool {
        let mut sent = true;
        // Before the log's own write: the others flush at the same time.
        if !out.messages.is_empty() {
            self.metrics.messages_leave(&out.messages, &self.log);
            self.transport.send(mem::take(&mut out.messages));
        }
        for write in out.log.drain(..) {
            sent &= self.wal.send(write).is_ok();
        }
        if let Some(commit) = out.commit.take() {
            sent &= self.backend.send(commit).is_ok();
        }
        let batches = &mut self.kept.batches;
        batches.resize_with(self.mailboxes.len(), Vec::new);
        for (caller, outcome) in out.replies.drain(..) {
            match caller {
                Caller::Net { thread, slot } => batches[thread].push((slot, outcome)),
                Caller::Task(answer) => drop(answer.send(outcome)),
            }
        }
        for (number, (mailbox, batch)) in self.mailboxes.iter().zip(batches).enumerate() {
            if mine != Some(number) {
                mailbox.deliver(batch);
            }
        }
        if let Some(replaced) = out.replaced.take() {
            // It may be large, and this loop has more to do. Where there is no thread to be had it goes right here.
            let _ = thread::Builder::new().name("drop-store".into()).spawn(move || drop(replaced));
        }
        for note in out.notes.drain(..) {
            notes::log(&self.log, &self.node, &note);
            self.follow(&note);
        }
        sent
    }

    /// What follows for the connections from what has happened.
    fn follow(&self, note: &Note) {
        match note {
            Note::ConfChange(_, member, None) => self.update_peer(*member),
            Note::SnapshotInstalled(_) => {
                let known = self.transport.stats().peers.into_iter().map(|peer| peer.member);
                let members = self.node.state().members();
                let all: BTreeSet<u64> = known.chain(members.iter().map(|m| m.id)).collect();
                drop(members);
                all.into_iter().for_each(|member| self.update_peer(member));
            }
            Note::Leader { term, .. } => self.transport.end_snapshots_before(*term),
            // The server may stop already.
            Note::Removed => drop(self.removed.send(())),
            // The next start finds the new store beside the old one, and goes on with it.
            Note::StorageFailed(_) => process::exit(1),
            _ => {}
        }
    }

    fn update_peer(&self, id: u64) {
        let urls = self.node.state().members().get(id).map(|member| member.peer_urls.clone());
        match urls {
            Some(urls) => self.transport.set_peer(id, urls),
            None => self.transport.remove_peer(id),
        }
    }
}

/// The driver, for the threads that may take it; nobody has it any more once the node has stopped.
pub struct SharedDriver {
    driver: Mutex<Option<NodeDriver>>,
    inbox: Arc<Inbox>,
}

impl SharedDriver {
    /// Shares a driver.
    pub fn new(driver: NodeDriver, inbox: Arc<Inbox>) -> Self {
        Self { driver: Mutex::new(Some(driver)), inbox }
    }

    /// The node's thread has the turn.
    ///
    /// # Panics
    /// If a turn on another thread did: what it left half done must not go on.
    pub fn turn(&self, commands: &mut Vec<Command>) -> Turned {
        let mut held = self.driver.lock().expect("a turn of the node panicked");
        let Some(driver) = held.as_mut() else { return Turned::Over };
        let turned = driver.turn(commands, None, true);
        if turned == Turned::Over {
            // The threads behind it end with it.
            *held = None;
        }
        self.note(turned);
        turned
    }

    /// Sets the time of the next turn. The driver must be held, so that no other turn comes between.
    fn note(&self, turned: Turned) {
        self.inbox.set_rest(match turned {
            Turned::Rests(rest) => rest,
            // At once. If the node is over, its thread looks, and ends.
            Turned::Wrote | Turned::Over => Rest::default(),
        });
    }

    /// The net thread `mine` has the turn, if the node's thread would be woken otherwise, and writes take less than
    /// `patience` or are left to the WAL thread: true if it had. `commands` are taken then, and `outcomes` has what came
    /// of them, and of whatever else this thread waits for; what has not come yet goes to its mailbox, as ever. At most
    /// one write is made here.
    pub fn try_run_inline(
        &self,
        mine: usize,
        patience: Duration,
        commands: &mut Vec<Command>,
        outcomes: &mut Vec<(usize, Outcome)>,
    ) -> bool {
        let Some(mut held) = self.try_lock(commands) else { return false };
        let is_quick = |driver: &&mut NodeDriver| {
            driver.writer.write_time() < patience || driver.leaves_all_writes()
        };
        let Some(driver) = held.as_mut().filter(is_quick) else { return false };
        let mut turned = driver.turn(commands, Some(mine), true);
        if turned == Turned::Wrote {
            turned = driver.turn(commands, Some(mine), false);
        }
        mem::swap(&mut driver.kept.batches[mine], outcomes);
        self.note(turned);
        true
    }

    /// The WAL thread has the turn for `commands`, if the node's thread would be woken otherwise. They are taken then.
    pub fn try_run_after_write(&self, commands: &mut Vec<Command>) {
        let Some(mut held) = self.try_lock(commands) else { return };
        if let Some(driver) = held.as_mut() {
            self.note(driver.turn(commands, None, false));
        }
    }

    /// The driver, if the node's thread sleeps, would be woken for `commands`, and nobody else has the turn.
    fn try_lock(&self, commands: &mut Vec<Command>) -> Option<MutexGuard<'_, Option<NodeDriver>>> {
        // If a turn has panicked, the node's thread will find that, and end the process.
        self.inbox.spare_wake(commands).then(|| self.driver.try_lock().ok()).flatten()
    }
}

#[cfg(test)]
mod tests;
