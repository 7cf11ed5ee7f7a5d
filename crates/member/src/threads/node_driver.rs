//! Runs the node's turns and passes their outputs to the other threads.
//! A turn never waits for a disk.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use etch_os::{allocator, log_error, log_warn};
use etch_raft_node::driver::{self, Idle, TurnResult};
use etch_raft_node::{Commit, Connection, Job, LogWrite, Node, Note, Output, Refusal};
use etch_raft_transport::Transport;
use tokio::sync::Notify;

use super::job_metrics::JobMetrics;
use super::shared_driver::Driver;
use super::{CONNECTIONS_POLL_INTERVAL_MS, Context, notes};
use crate::defrag;
use crate::inbox::{Caller, Command, Inbox, Outcome};
use crate::lifecycle::{End, Fatal};
use crate::mailbox::Mailbox;
use crate::peers::replicas::Links;

/// The destinations of the node's outputs.
pub struct Outputs {
    /// The result queues of the network threads.
    pub mailboxes: Vec<Arc<Mailbox>>,
    /// The queue of the apply thread.
    pub apply: Sender<Job>,
    /// The queue of the WAL thread.
    pub wal: Sender<LogWrite>,
    /// The queue of the backend thread.
    pub backend: Sender<Commit>,
    /// The connections to the other members.
    pub transport: Arc<Transport>,
    /// The links to replicas and to the source.
    pub links: Arc<Links>,
    /// Notified when the leader has changed.
    pub leader_changed: Arc<Notify>,
}

/// The node, with the destinations of its outputs.
pub struct NodeDriver {
    node: Node<Caller>,
    to: Outputs,
    context: Context,
    job_metrics: JobMetrics,
    /// Reused buffer for the outputs of a turn.
    out: Output<Caller>,
    /// Reused buffers for the outcomes of each network thread.
    batches: Vec<Vec<(usize, Outcome)>>,
    connections_due_ms: u64,
}

impl Driver for NodeDriver {
    fn turn(&mut self, commands: &mut Vec<Command>) -> Option<Idle> {
        let now_ms = self.context.clock.now_ms();
        if now_ms >= self.connections_due_ms {
            self.connections_due_ms = now_ms + CONNECTIONS_POLL_INTERVAL_MS;
            commands.insert(0, self.connected(now_ms));
        }
        let mut idle = self.run_node(now_ms, commands.drain(..));
        // Run at most one job inline, so that a turn stays short.
        if let Some(job) = self.out.job.take_if(|job| idle.is_some() && job.is_quick()) {
            idle = self.run_node(now_ms, [run(job)]);
        }
        // A member that has failed sends no message and no answer any more.
        let is_sent = !self.context.inbox.is_closed() && self.dispatch();
        idle.filter(|_| is_sent)
    }
}

impl NodeDriver {
    /// Creates the driver. A request that takes longer than `slow_apply` to apply is logged.
    pub fn new(node: Node<Caller>, to: Outputs, context: Context, slow_apply: Duration) -> Self {
        Self {
            node,
            batches: to.mailboxes.iter().map(|_| Vec::new()).collect(),
            to,
            context,
            job_metrics: JobMetrics::new(slow_apply),
            out: Output::default(),
            connections_due_ms: 0,
        }
    }

    fn run_node(
        &mut self,
        now_ms: u64,
        commands: impl IntoIterator<Item = Command>,
    ) -> Option<Idle> {
        let Context { log, lifecycle, inbox, .. } = &self.context;
        if inbox.is_closed() {
            return None;
        }
        let commands = commands.into_iter().inspect(|command| {
            if let Command::JobDone(_, took) = command {
                self.job_metrics.job_time = *took;
            }
        });
        let refused = |from, why: Refusal| {
            log_warn!(
                log,
                "failed to process Raft message",
                "remote-peer-id" => format!("{from:x}"),
                "error" => why.to_string(),
            );
        };
        let notes = self.out.notes.len();
        let result = driver::turn(&mut self.node, now_ms, commands, &mut self.out, refused);
        self.job_metrics.record(&mut self.out, notes, &self.context);
        match result {
            TurnResult::Idle(idle) => Some(idle),
            TurnResult::Stopped => None,
            TurnResult::LogLost(leader, why) => {
                log_error!(
                    log,
                    "this member has lost acknowledged entries and cannot go on",
                    "leader" => format!("{leader:x}"),
                    "error" => why.to_string(),
                );
                lifecycle.fail(Fatal::LogLost(why.to_string()));
                None
            }
        }
    }

    /// Builds the command that lists the reachable members. A follower holds proposals back while
    /// its leader is unreachable, and timeout errors mention a lost connection.
    fn connected(&self, now_ms: u64) -> Command {
        let transport = &self.to.transport;
        let connection = |member: u64| {
            let age_ms = transport.reached_since(member)?.elapsed().as_millis();
            let since_ms = now_ms.saturating_sub(u64::try_from(age_ms).unwrap_or(u64::MAX));
            Some(Connection {
                member,
                since_ms,
                is_etch: transport.is_etch(member),
                is_etcd: transport.is_etcd(member),
                avoids_leadership: transport.avoids_leadership(member),
                has_inbound_stream: transport.has_inbound_stream(member),
                has_outbound_stream: transport.has_outbound_stream(member),
            })
        };
        let members = self.node.state().members();
        let others = members.iter().map(|member| member.id).filter(|id| *id != self.node.id());
        Command::Connected(others.filter_map(connection).collect())
    }

    /// Passes the turn's outputs to the other threads. Returns false if a worker thread has exited;
    /// the worker has already reported the cause.
    fn dispatch(&mut self) -> bool {
        let Self { out, to, context, batches, .. } = self;
        // Send messages before this member's own WAL write, so that the others sync at the same
        // time.
        if !out.messages.is_empty() {
            context.metrics.messages_leave(&out.messages, &context.log);
            to.transport.send(mem::take(&mut out.messages));
        }
        if !out.links.is_empty() {
            to.links.send(&mut out.links);
        }
        let is_sent = out.log.drain(..).all(|write| to.wal.send(write).is_ok())
            && out.job.take().is_none_or(|job| to.apply.send(job).is_ok())
            && out.commit.take().is_none_or(|commit| to.backend.send(commit).is_ok());
        for (caller, outcome) in out.replies.drain(..) {
            match caller {
                Caller::Net { thread, slot, .. } => batches[thread].push((slot, outcome)),
                Caller::Task(answer, _) | Caller::Persistent(answer, ..) | Caller::Once(answer) => {
                    drop(answer.send(outcome))
                }
            }
        }
        to.mailboxes.iter().zip(batches).for_each(|(mailbox, batch)| mailbox.deliver(batch));
        if let Some(replaced) = out.replaced.take() {
            // Freeing a large store would stall the turn. It is freed here only if no thread can be started.
            let _ = context
                .lifecycle
                .threads
                .spawn("drop-store", move || defrag::free_after_readers(replaced.into_file()));
        }
        for note in mem::take(&mut out.notes) {
            notes::log(&self.context.log, self.context.identity, &self.node, &note);
            self.handle_note(&note);
        }
        is_sent
    }

    /// Updates the transport and the lifecycle after an event of the node.
    fn handle_note(&self, note: &Note) {
        let transport = &self.to.transport;
        let lifecycle = &self.context.lifecycle;
        match note {
            Note::ConfChange(_, member, None) => self.update_peer(*member),
            Note::SnapshotInstalled(_) => {
                let known = transport.stats().peers.into_iter().map(|peer| peer.member);
                let members = self.node.state().members();
                let all: BTreeSet<u64> = known.chain(members.iter().map(|m| m.id)).collect();
                drop(members);
                all.into_iter().for_each(|member| self.update_peer(member));
            }
            Note::Leader { term, .. } => {
                transport.end_snapshots_before(*term);
                self.to.leader_changed.notify_one();
            }
            Note::Removed => lifecycle.request_end(End::Removed),
            // The next start finds the received database and completes the installation.
            Note::StorageFailed(why) => lifecycle.fail(Fatal::Storage(why.to_string())),
            Note::ObserverOutOfSpace => {
                lifecycle.fail(Fatal::Storage(notes::OBSERVER_OUT_OF_SPACE.to_owned()));
            }
            _ => {}
        }
    }

    fn update_peer(&self, id: u64) {
        if self.node.view().is_replica() {
            return;
        }
        let urls = self.node.state().members().get(id).map(|member| member.peer_urls.clone());
        match urls {
            Some(urls) => self.to.transport.set_peer(id, urls),
            None => self.to.transport.remove_peer(id),
        }
    }
}

/// The body of the apply thread. It runs the jobs that are not quick, until the node is dropped.
pub fn apply_thread(jobs: &Receiver<Job>, inbox: &Inbox) {
    loop {
        match jobs.recv_timeout(allocator::RELEASE_INTERVAL) {
            Ok(job) => inbox.push(run(job)),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        allocator::release_if_due();
    }
}

fn run(job: Job) -> Command {
    let began = Instant::now();
    Command::JobDone(Box::new(job.run()), began.elapsed())
}

#[cfg(test)]
mod tests;
