//! Runs one turn of the node and carries out its outputs. The node's thread calls it (`node_thread`), or any thread that
//! would have to wake that one. A turn never waits for a disk. Not here: decisions (`etch_node`).

use std::collections::BTreeSet;
use std::mem;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use etch_api::internal::Header;
use etch_api::pb::raftpb::Message;
use etch_host::logging::Logger;
use etch_host::{log_error, log_warn};
use etch_node::{Commit, Job, LogWrite, Node, Note, Output, Refusal};
use etch_peer::Transport;

use super::notes;
use crate::clock::{Clock, unix_ms};
use crate::inbox::{Caller, Command, Inbox, Outcome, Rest};
use crate::lifecycle::{End, Fatal, Lifecycle};
use crate::mailbox::Mailbox;
use crate::metrics::{Metrics, Op};

/// Time between two looks at which members can be reached.
const CONNECTIONS_MS: u64 = 100;

/// What turns work with.
pub struct NodeDriver {
    /// The member.
    pub node: Node<Caller>,
    /// The net threads. The last one is that of the connections with other members.
    pub mailboxes: Vec<Arc<Mailbox>>,
    /// To the apply thread.
    pub apply: Sender<Job>,
    /// To the WAL's thread.
    pub wal: Sender<LogWrite>,
    /// To the B+tree's thread.
    pub backend: Sender<Commit>,
    /// To the other members.
    pub transport: Arc<Transport>,
    /// Told of failures, and of this member's removal from the cluster.
    pub lifecycle: Arc<Lifecycle>,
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
    /// How long the last job took.
    job_time: Duration,
    /// When the compaction under way made its first step.
    compacting: Option<Instant>,
    /// When the node was told last which members can be reached.
    connections_told_ms: u64,
    stopping: bool,
}

/// What came of a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turned {
    /// Nothing is to be done for the time being.
    Rests(Rest),
    /// The node has stopped, or a thread that it depends on is gone, which has said why.
    Over,
}

impl NodeDriver {
    /// Takes `commands`, which are left empty, and lets the node take a turn. The outcomes for the net thread `mine` stay
    /// in [`Kept::batches`].
    fn turn(&mut self, inbox: &Inbox, commands: &mut Vec<Command>, mine: Option<usize>) -> Turned {
        let now_ms = self.clock.now_ms();
        self.node.advance(now_ms);
        self.tell_connections(now_ms);
        for command in commands.drain(..).take_while(|_| !inbox.is_closed()) {
            self.kept.stopping |= matches!(command, Command::Stop);
            self.handle(command);
        }
        // A member that has failed sends no message and no answer any more.
        if inbox.is_closed() {
            return Turned::Over;
        }
        let mut out = mem::take(&mut self.kept.out);
        self.node.turn(&mut out);
        self.count_job(&mut out);
        // One at most, so that a turn stays short.
        if let Some(job) = out.job.take_if(|job| job.is_quick()) {
            let began = Instant::now();
            self.handle(Command::JobDone(Box::new(job.run()), began.elapsed()));
            let notes = mem::take(&mut out.notes);
            self.node.turn(&mut out);
            self.count_job(&mut out);
            out.notes.splice(..0, notes);
        }
        let sent = self.hand_out(&mut out, mine);
        self.kept.out = out;
        if !sent || self.kept.stopping && self.node.is_settled() {
            return Turned::Over;
        }
        Turned::Rests(Rest {
            until: self.node.wake_at(),
            reads_wait: self.node.has_read_round(),
            proposals_wait: self.node.batch_waits(),
        })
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
            Command::ConfirmRenewal(lease, caller) => self.node.confirm_renewal(lease, caller),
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
            Command::JobDone(done, took) => {
                self.kept.job_time = took;
                self.node.job_done(*done);
            }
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
                self.lifecycle.fail(Fatal::LogLost(lost.to_string()));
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

    /// Records the metrics of the job that the node has taken back in this turn, if there was one.
    fn count_job(&mut self, out: &mut Output<Caller>) {
        self.count_applied(out, self.kept.job_time);
        self.count_compaction(out, self.kept.job_time);
    }

    /// A job's time is divided among the requests that it has applied.
    fn count_applied(&self, out: &mut Output<Caller>, took: Duration) {
        for (kind, took_ms) in out.own.drain(..) {
            self.metrics.ops.proposed(kind, None, Duration::from_millis(took_ms));
        }
        let total: u64 = out.applied.iter().map(|(.., count)| count).sum();
        if total == 0 {
            return;
        }
        let each = took.as_nanos() / u128::from(total);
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

    fn count_compaction(&mut self, out: &Output<Caller>, took: Duration) {
        for note in &out.notes {
            match note {
                Note::CompactionStep(in_index) => {
                    self.kept.compacting.get_or_insert_with(|| Instant::now() - took);
                    self.metrics.compaction_step(*in_index, took);
                }
                Note::Compacted(_) => {
                    let total = self.kept.compacting.take().map_or(took, |first| first.elapsed());
                    self.metrics.compacted(total, unix_ms() / 1000);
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
        if let Some(job) = out.job.take() {
            sent &= self.apply.send(job).is_ok();
        }
        if let Some(commit) = out.commit.take() {
            sent &= self.backend.send(commit).is_ok();
        }
        let batches = &mut self.kept.batches;
        batches.resize_with(self.mailboxes.len(), Vec::new);
        for (caller, outcome) in out.replies.drain(..) {
            match caller {
                Caller::Net { thread, slot, .. } => batches[thread].push((slot, outcome)),
                Caller::Task(answer, _) => drop(answer.send(outcome)),
            }
        }
        for (number, (mailbox, batch)) in self.mailboxes.iter().zip(batches).enumerate() {
            if mine != Some(number) {
                mailbox.deliver(batch);
            }
        }
        if let Some(replaced) = out.replaced.take() {
            // It may be large, and this loop has more to do. Where there is no thread to be had it goes right here.
            let _ = self.lifecycle.threads.spawn("drop-store", move || drop(replaced));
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
            Note::Removed => self.lifecycle.request_end(End::Removed),
            // The next start finds the new store beside the old one, and goes on with it.
            Note::StorageFailed(why) => self.lifecycle.fail(Fatal::Storage(why.to_string())),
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
        let turned = driver.turn(&self.inbox, commands, None);
        self.note(turned);
        turned
    }

    /// Drops the node, also after a panic. The worker threads end with it.
    pub fn close(&self) {
        *self.driver.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Sets the time of the next turn. The driver must be held, so that no other turn comes between.
    fn note(&self, turned: Turned) {
        self.inbox.set_rest(match turned {
            Turned::Rests(rest) => rest,
            // At once, so that the node's thread ends.
            Turned::Over => Rest::default(),
        });
    }

    /// The net thread `mine` has the turn, if the node's thread would be woken otherwise: true if it had. `commands` are
    /// taken then, and `outcomes` has what the turn has answered for this thread; later ones go to its mailbox.
    pub fn try_run_inline(
        &self,
        mine: usize,
        commands: &mut Vec<Command>,
        outcomes: &mut Vec<(usize, Outcome)>,
    ) -> bool {
        let Some(mut held) = self.try_lock(commands) else { return false };
        let Some(driver) = held.as_mut() else { return false };
        let turned = driver.turn(&self.inbox, commands, Some(mine));
        mem::swap(&mut driver.kept.batches[mine], outcomes);
        self.note(turned);
        true
    }

    /// A worker reports that its work is done, and takes the turn if the node's thread would be woken otherwise.
    pub fn report(&self, command: Command) {
        self.submit(&mut vec![command]);
    }

    /// The same for a batch, which is left empty.
    pub fn submit(&self, commands: &mut Vec<Command>) {
        if let Some(mut held) = self.try_lock(commands)
            && let Some(driver) = held.as_mut()
        {
            self.note(driver.turn(&self.inbox, commands, None));
        }
        self.inbox.extend(commands);
    }

    /// The driver, if the node's thread sleeps, would be woken for `commands`, and nobody else has the turn.
    fn try_lock(&self, commands: &mut Vec<Command>) -> Option<MutexGuard<'_, Option<NodeDriver>>> {
        // If a turn has panicked, the node's thread will find that, and report it.
        self.inbox.spare_wake(commands).then(|| self.driver.try_lock().ok()).flatten()
    }
}

#[cfg(test)]
mod tests;
