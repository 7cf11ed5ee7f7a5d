//! The threads of a process: node, apply, WAL and backend. They run the server's steps
//! (`etch_raft_node::driver`). Each step takes virtual time, and the process may end between any two.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use etch_api::Error;
use etch_disk::backend::Backend as _;
use etch_raft_node::driver::{self, CommitStep, Committer, LogStep, TurnResult};
use etch_raft_node::{Initiator, Job, MemberChange, Note, Output, SaveSnapshot};
use etch_state::Reply;
use etch_state::version::ETCD;

use super::healing::PROBE_COST;
use super::member::{Caller, Command, Process};
use super::record::Entry;
use super::{Event, World};
use crate::params::MS;

/// The match is exhaustive, so a new command must be listed here, and then a test requires that worlds send it.
macro_rules! commands {
    ($($name:ident)*) => {
        /// The names of the statistics counters for the raft node's commands, one per kind of command.
        pub const COMMANDS: &[&str] = &[$(concat!("node: ", stringify!($name))),*];

        fn counter(command: &Command) -> &'static str {
            match command {
                // Only members with `--auto-join` send this command on their own initiative.
                Command::TransferLeader(_, Initiator::Leader, _) => "auto-join: leadership handed over",
                $(Command::$name { .. } => concat!("node: ", stringify!($name)),)*
                // Only simulations that damage databases send this command, so it is not listed in `COMMANDS`.
                Command::CommitMetDamage => "damage: commits stopped",
            }
        }
    };
}

commands! {
    Propose ProposeAs ProposePhysical ProposeChange Read ConfirmRenewal CheckLearner CommitAll TransferLeader Status
    Step Connected Unreachable ProcessEnded SnapshotSent Install LowestVersion FastForward LogWritten JobDone Committed
    Follow Link LinkClosed Stop
}

/// Occasional extra delay before the node's thread runs: its maximum duration, and its probability
/// per mille.
const SLOW_TURN: (u64, u64) = (20 * MS, 2);

impl Process {
    /// Queues a command for the node's next turn. A process that imitates etcd sends its proposals without a term, so
    /// it must not repeat them.
    pub(super) fn queue(&mut self, mut command: Command) {
        if self.etcd.is_some()
            && let Command::Propose(.., caller)
            | Command::ProposeAs(.., caller)
            | Command::ProposePhysical(.., caller) = &mut command
        {
            *caller = Caller::Once(Box::new(std::mem::replace(caller, Caller::Keeper)));
        }
        self.inbox.push(command);
    }
}

impl World {
    /// Schedules the next iteration of the member's node thread after a short random delay.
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

    /// Queues a command, and wakes the node unless the command can wait.
    pub(super) fn tell(&mut self, member: usize, command: Command) {
        let Some(process) = &mut self.members[member].process else { return };
        let can_defer = process.idle.can_defer(&command);
        if let Command::Read(caller) | Command::ConfirmRenewal(.., caller) = &command {
            process.open_reads += usize::from(caller.is_read());
        }
        process.queue(command);
        if can_defer {
            self.stats.count("commands without a wake-up");
        } else {
            self.wake_node(member);
        }
    }

    /// Runs one iteration of the member's node thread, unless an earlier iteration has made this wake-up obsolete.
    pub(super) fn turn(&mut self, member: usize) {
        let Some(process) = &self.members[member].process else { return };
        if process.turn_at.is_some_and(|at| at <= self.now) {
            self.run_turn(member);
        }
    }

    fn run_turn(&mut self, member: usize) {
        if !self.is_replica(member) {
            self.poll_connections(member);
        }
        let m = &mut self.members[member];
        let now_ms = m.now_ms(self.now);
        let Some(process) = &mut m.process else { return };
        process.turn_at = None;
        if process.inbox.iter().any(|command| matches!(command, Command::Install(..))) {
            let unapplied = (process.applied + 1..).map_while(|index| process.node.entry(index));
            process.before_snapshot.append(&unapplied.collect::<Vec<_>>());
        }
        let commands = process.inbox.drain(..).inspect(|c| self.stats.count(counter(c)));
        let mut out = Output::default();
        let mut refused = None;
        let refuse = |_, why| refused = Some(why);
        let result = driver::turn(&mut process.node, now_ms, commands, &mut out, refuse);
        match (result, refused) {
            (TurnResult::LogLost(_, why), _) if self.options.is_auto_join => {
                self.log_lost(member, &why.to_string())
            }
            (TurnResult::LogLost(_, why), _) | (_, Some(why)) => {
                self.violation(format!("member {member} refuses a message: {why}"));
            }
            (TurnResult::Idle(idle), None) => {
                process.idle = idle;
                self.turn_at(member, self.now + idle.until.saturating_sub(now_ms).max(1) * MS);
                self.hand_out(member, out);
            }
            (TurnResult::Stopped, None) => {
                self.hand_out(member, out);
                let m = &mut self.members[member];
                let Some(process) = &m.process else { return };
                m.stopped_at = if process.view.is_stalled() { 0 } else { process.applied };
                self.stats.count("graceful stops finished");
                if self.options.is_auto_join {
                    self.end_member(member);
                } else {
                    self.kill(member);
                }
            }
        }
    }

    /// Runs the pending apply job once its simulated duration has passed, and reports the result to
    /// the node at once.
    pub(super) fn apply(&mut self, member: usize) {
        let m = &mut self.members[member];
        let epoch = m.epoch;
        let stalls_until = self.apply_stalls_until.max(m.apply_stalls_until);
        if self.now < stalls_until {
            return self.at(stalls_until, Event::Apply { member, epoch });
        }
        let Some(process) = &mut m.process else { return };
        let Some(job) = process.job.take() else { return };
        process.inbox.push(Command::JobDone(Box::new(job.run()), Duration::ZERO));
        self.run_turn(member);
    }

    /// Checks the outputs of a turn, and passes them to the other threads.
    fn hand_out(&mut self, member: usize, out: Output<Caller>) {
        self.note_installed(member, &out.notes);
        self.note_applied(member);
        self.record_revisions(member);
        let m = &mut self.members[member];
        let epoch = m.epoch;
        let Some(process) = &mut m.process else { return };
        if let Err(why) = process.queued_puts.note_output(&out, &mut self.stats) {
            return self.violation(format!("member {member}: {why}"));
        }
        process.open_reads -= out.replies.iter().filter(|(caller, _)| caller.is_read()).count();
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
            process.log_writer.push(write);
        }
        let is_quick = out.job.as_ref().map(Job::is_quick);
        process.job = process.job.take().or(out.job);
        if let Some(commit) = out.commit {
            let saved = commit.snapshot.iter().chain(commit.send.iter().map(|send| &send.at));
            let differs = saved.into_iter().any(|saved| !agrees(saved));
            process.commit_steps = process.committer.steps(commit);
            if differs {
                self.violation(format!("member {member} saves other voters than its members"));
            }
            self.plan_commit_step(member);
        }
        if let Some(is_quick) = is_quick {
            let delay = if is_quick { 0 } else { self.rng.delay(self.params.delays.wake) };
            self.after(delay, Event::Apply { member, epoch });
        }
        self.plan_log_step(member);
        self.send_raft(member, out.messages);
        self.send_on_links(member, out.links);
        for (caller, outcome) in out.replies {
            self.node_answers(member, caller, outcome);
        }
        self.follow_notes(member, &out.notes);
        self.ring_streams(member);
        self.retry_renewals(member);
        self.end_install(member);
        if self.options.is_auto_join && !self.is_replica(member) {
            self.follow_membership(member, &out.notes);
        }
    }

    fn follow_notes(&mut self, member: usize, notes: &[Note]) {
        for note in notes {
            if let Note::Leader { leader, term, .. } = note {
                // In the real server, the leader queries the members for their lowest version.
                self.tell(member, Command::LowestVersion(Some(ETCD.cluster())));
                let leader = self.members.iter().position(|m| m.row.id == *leader);
                if let Some(job) = &mut self.job {
                    job.has_led |= job.remove == leader;
                }
                self.note(|| match leader {
                    Some(leader) => format!("member {member} follows {leader} in term {term}"),
                    None => format!("member {member} has no leader in term {term}"),
                });
            }
            if let Note::Member(MemberChange::Removed, row) = note
                && !self.is_replica(member)
            {
                self.removal_applied(member, row.id);
            }
            let counter = match note {
                Note::Leader { .. } => "changes of leader",
                Note::Election(_) if self.is_replica(member) => {
                    return self.violation(format!("replica {member} campaigns"));
                }
                Note::Election(_) => "elections begun",
                Note::LeadershipAvoided(to) => {
                    self.check_handover(member, *to);
                    "handovers to avoid leadership"
                }
                Note::UnreachableLeader(_) => {
                    self.check_unreachable(member);
                    "handovers of unreachable leaders"
                }
                Note::ReadsWait(_) => "long waits of reads",
                Note::ReadsTimedOut(_) => "reads that were not confirmed",
                Note::ReplicaProposalsDropped(..) => "reports of dropped proposals of replicas",
                Note::SnapshotSaved(_) => "raft snapshots",
                Note::CompactionStep(_) => "steps of compactions",
                Note::Compacted(_) => "compactions finished",
                Note::QuotaExceeded | Note::ObserverOutOfSpace => "quotas exceeded",
                Note::CompactionHashLost(_) => "compactions without a hash",
                Note::SnapshotInstalled(_) => "snapshots installed",
                Note::StorageFailed(_) => return self.storage_failed(member),
                Note::ClusterVersion { .. } => "cluster versions set",
                Note::Role(..) | Note::Member(..) => continue,
                Note::ConfChange(.., None) => "changes of the membership",
                Note::ConfChange(.., Some(_)) => "changes of the membership refused",
                Note::Removed => "members that saw their removal",
                Note::MemberCorrected(..) => {
                    return self
                        .violation(format!("member {member} corrects its leader: {note:?}"));
                }
            };
            self.stats.count(counter);
        }
    }

    /// Checks that an installed snapshot is not ahead of the entries that any member has applied.
    fn note_installed(&mut self, member: usize, notes: &[Note]) {
        let Some(process) = &mut self.members[member].process else { return };
        let installed = notes.iter().find(|note| matches!(note, Note::SnapshotInstalled(_)));
        let Some(&Note::SnapshotInstalled(index)) = installed else { return };
        process.applied = index;
        if index > self.record(member).last() {
            self.violation(format!("member {member} installs entry {index}, which nobody has"));
        }
    }

    /// Records a member's newly applied entries, and checks them against those of the other
    /// members.
    fn note_applied(&mut self, member: usize) {
        let Some(process) = &mut self.members[member].process else { return };
        let from = process.applied + 1;
        let to = process.node.view().applied();
        process.applied = to;
        self.check_digests(member, from - 1);
        if let Err(why) = (from..=to).try_for_each(|index| self.note_entry(member, index)) {
            self.violation(format!("member {member}: {why}"));
        }
    }

    /// Records that `member` has applied the entry at `index`. Fails if the entry was never in any member's log, was
    /// canceled while queued, or differs from what another member applied. The member's own log need not have the entry
    /// yet.
    fn note_entry(&mut self, member: usize, index: u64) -> anyhow::Result<()> {
        let m = &self.members[member];
        let entry = m.process.as_ref().and_then(|process| match process.node.entry(index) {
            Some(entry) => Some(Entry::of(&entry)),
            None => process.before_snapshot.get(index).cloned(),
        });
        let entry = entry.ok_or_else(|| anyhow!("entry {index} is applied and gone"))?;
        if m.handed.get(index) != Some(&entry) {
            self.stats.count("entries applied ahead of the log");
            let is_logged = index <= self.record(member).last()
                || self.members.iter().any(|other| other.handed.get(index) == Some(&entry));
            if !is_logged {
                bail!("entry {index} is applied and was never in a log");
            }
        }
        self.check_not_withdrawn(member, index, &entry)?;
        self.eras[self.members[member].era].record.applied(index, &entry, self.now)
    }

    fn node_answers(&mut self, member: usize, caller: Caller, outcome: Result<Reply, Error>) {
        match caller {
            // The member is stopping, so the reply is dropped.
            _ if !self.members[member].is_listening() => {}
            Caller::Operation(operation) | Caller::Read(operation) => {
                self.node_answered(member, operation, outcome)
            }
            Caller::Write(operation, _) => {
                // The call ends with its answer.
                self.write_answered(member, operation, outcome.is_ok());
                self.node_answered(member, operation, outcome);
            }
            Caller::Leads(operation) => self.confirmed(member, operation, &outcome),
            Caller::Task(task, reply) => {
                reply.replace(Some(outcome));
                self.after(0, Event::Task(task));
            }
            Caller::Admit(link) => self.admit_replica(member, link, outcome.is_ok()),
            Caller::Lag => self.lag_measured(member, outcome.is_ok()),
            Caller::ReplicaProbe => self.replica_probed(member, outcome.is_ok()),
            Caller::Check => self.end_check(member, outcome.is_ok()),
            // Retry without waking the node, because an immediate retry would fail again.
            Caller::Publish if outcome.is_err() => self.publish(member),
            Caller::Publish => {
                if let Some(process) = &mut self.members[member].process {
                    process.serving = true;
                }
                self.observe(member);
            }
            Caller::Promote(learner) if outcome.is_ok() => self.promote(learner),
            Caller::Keeper | Caller::Promote(_) => {}
            Caller::Once(caller) => self.node_answers(member, *caller, outcome),
        }
    }

    /// The WAL thread begins its next step, if it is idle.
    fn plan_log_step(&mut self, member: usize) {
        let m = &mut self.members[member];
        let epoch = m.epoch;
        let delays = &self.params.delays;
        let Some(process) = m.process.as_mut().filter(|p| p.log_step.is_none()) else { return };
        process.log_step = process.log_writer.next_step();
        let (mean, extra) = match process.log_step {
            None => return,
            Some(LogStep::Append(_)) => (delays.wake, 0),
            Some(LogStep::Sync(..)) if self.now < self.all_disks_slow_until => {
                (delays.sync, self.params.node.election_ms * MS * 3 / 2)
            }
            Some(LogStep::Flush(_) | LogStep::Purge(_)) => (delays.write, 0),
            Some(_) => (delays.sync, 0),
        };
        let delay = self.disk_delay(member, mean) + extra;
        self.after(delay, Event::Log { member, epoch });
    }

    pub(super) fn log_step(&mut self, member: usize) {
        let Some(process) = &mut self.members[member].process else { return };
        let Some(step) = process.log_step.take() else { return };
        let Ok(report) = process.log_writer.run(&step) else { return self.storage_failed(member) };
        report.into_iter().for_each(|report| self.tell(member, report));
        self.plan_log_step(member);
    }

    fn plan_commit_step(&mut self, member: usize) {
        let m = &self.members[member];
        let delays = &self.params.delays;
        let mean = match m.process.as_ref().and_then(|process| process.commit_steps.front()) {
            None => return,
            Some(CommitStep::Commit(_)) => delays.commit,
            Some(CommitStep::SaveSnapshot(_)) => delays.sync,
            Some(_) => delays.wake,
        };
        let epoch = m.epoch;
        let delay = self.disk_delay(member, mean);
        self.after(delay, Event::Commit { member, epoch });
    }

    pub(super) fn commit_step(&mut self, member: usize) {
        if self.flood_delays_commit(member) {
            return self
                .after(20 * MS, Event::Commit { member, epoch: self.members[member].epoch });
        }
        let Some(process) = &mut self.members[member].process else { return };
        let Some(mut step) = process.commit_steps.pop_front() else { return };
        let is_last = process.commit_steps.is_empty();
        let mut sent = None;
        let ran = process.committer.run(&mut step, |message, file| sent = Some((message, file)));
        let ran = ran.or_else(|error| {
            process.commit_steps.clear();
            Committer::failed(error).map(Some)
        });
        let Ok(report) = ran else { return self.storage_failed(member) };
        report.into_iter().for_each(|report| self.tell(member, report));
        if is_last {
            self.flood_committed(member);
        }
        if let Some((message, file)) = sent {
            self.send_snapshot(member, message, file);
        }
        self.plan_commit_step(member);
    }

    /// One step of a defragmentation, beside commits.
    pub(super) fn shrink(&mut self, member: usize, operation: usize) {
        let pages = self.rng.pick(&[1, 4, 256]);
        let delay = self.disk_delay(member, self.params.delays.commit);
        let m = &mut self.members[member];
        let epoch = m.epoch;
        let Some(process) = &mut m.process else { return };
        let backend = Arc::clone(&process.committer.backend);
        match backend.shrink(pages) {
            Ok(shrunk) if shrunk.more => {
                self.after(delay, Event::Shrink { member, epoch, operation });
            }
            Ok(_) => self.defragmented(operation, Ok(())),
            Err(_) if m.doom.is_some() => self.storage_failed(member),
            Err(error) => self.defragmented(operation, Err(error)),
        }
    }

    /// Returns the random duration of a disk operation, including slow-disk faults.
    pub(super) fn disk_delay(&mut self, member: usize, mean: u64) -> u64 {
        let delay = if self.healed { self.rng.short_delay(mean) } else { self.rng.delay(mean) };
        let slow = self.members[member].disk_slow_until > self.now;
        let spike = !self.healed && self.rng.chance(self.params.delays.disk_spikes);
        if slow || spike { delay * 100 } else { delay }
    }
}

/// Whether a snapshot's raft configuration and its member table have the same voters.
fn agrees(saved: &SaveSnapshot) -> bool {
    let mut voters = saved.conf_state.voters.clone();
    voters.sort_unstable();
    // The table is in the order of ids.
    voters.into_iter().eq(saved.members.iter().filter(|m| !m.is_learner).map(|m| m.id))
}
