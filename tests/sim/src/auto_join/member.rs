//! A running member: the node, the server's steps for its disk (`etch_node::driver`), and the transport. A process may
//! crash between any two steps. Not here: when it starts and stops (`machine`).

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::rc::Rc;
use std::sync::mpsc;

use etch_api::Error;
use etch_api::internal::RequestKind;
use etch_api::pb::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use etch_api::pb::raftpb::Message;
use etch_disk::backend::DatabaseReader;
use etch_disk::snap::{self, Snapshotter};
use etch_membership::{Ended, MemberStatus};
use etch_node::driver::{
    self, CommitStep, Committer, Download, InstallStep, Installer, LogStep, LogWriter, TurnResult,
};
use etch_node::{Config, Identity, Node, Note, Output, Recovered};
use etch_state::Reply;
use etch_state::version::ETCD;
use prost::Message as _;

use super::tasks::{Event, TaskId};
use super::{HEARTBEAT_MS, Health, NAMES, World};

pub const WAL_DIR: &str = "/data/member/wal";
pub const SNAP_DIR: &str = "/data/member/snap";
const PUBLISH_RETRY_MS: u64 = 1000;

pub type Command = driver::Command<Caller>;

pub enum Caller {
    /// The member itself, which publishes its name before it serves.
    Publish,
    Task(TaskId, Rc<RefCell<Option<Result<Reply, Error>>>>),
}

impl etch_node::Caller for Caller {
    fn has_ended(&self) -> bool {
        matches!(self, Self::Task(_, reply) if Rc::strong_count(reply) == 1)
    }
}

pub enum MemberEvent {
    Turn,
    Log,
    Commit,
    Publish,
    Command(Box<Command>),
    /// A raft message from this machine.
    Raft(usize, Box<Message>),
}

pub struct Running {
    /// Differs from start to start.
    pub run: u64,
    pub identity: Identity,
    pub node: Node<Caller>,
    pub is_serving: bool,
    /// The members that it reaches, each with the time since when.
    pub connected: BTreeMap<u64, u64>,
    connected_due: u64,
    began: u64,
    inbox: Vec<Command>,
    turn_at: u64,
    log_writer: LogWriter,
    log_step: Option<LogStep>,
    pub committer: Committer,
    commit_steps: VecDeque<CommitStep>,
    installer: Installer,
}

impl Running {
    pub fn status(&self) -> MemberStatus {
        let (view, state) = (self.node.view(), self.node.state());
        let (last_term, last_index) = view.last_entry();
        MemberStatus {
            cluster: self.identity.cluster,
            id: self.identity.member,
            leader: view.leader(),
            term: view.term(),
            last_term,
            last_index,
            applied: view.applied(),
            revision: state.store().revision(),
            members: state.members().iter().cloned().collect(),
            ..MemberStatus::default()
        }
    }

    pub fn is_log_durable(&self) -> bool {
        self.log_step.is_none()
    }
}

impl World {
    pub fn run_member(&mut self, host: usize, recovered: Recovered) {
        let Recovered { identity, member: parts, wal, backend, .. } = recovered;
        let config = Config { id: identity.member, seed: self.rng.number(), ..self.node.clone() };
        let snapshots = Snapshotter::new(self.disk(host), SNAP_DIR.as_ref());
        let (options, state) = (self.recovery.backend.clone(), self.recovery.state.clone());
        let member = Running {
            run: self.timers.number(),
            identity,
            node: Node::new(config, parts, self.now),
            is_serving: false,
            connected: BTreeMap::new(),
            connected_due: 0,
            began: self.now,
            inbox: Vec::new(),
            turn_at: u64::MAX,
            log_writer: LogWriter::new(wal, snapshots.clone(), self.max_wals),
            log_step: None,
            committer: Committer {
                member: identity.member,
                backend,
                snapshots: snapshots.clone(),
                max_snapshots: snap::KEEP,
            },
            commit_steps: VecDeque::new(),
            installer: Installer::new(snapshots, options, state),
        };
        let process = self.hosts[host].process.as_mut().expect("it starts the member");
        (process.member, process.ended) = (Some(member), None);
        self.record_revisions(host);
        self.plan(host, 0, MemberEvent::Publish);
    }

    /// The member ends by itself, and its process goes on.
    fn end_member(&mut self, host: usize, why: Ended) {
        let Some(process) = &mut self.hosts[host].process else { return };
        (process.member, process.ended) = (None, Some(why));
        self.timers.at(self.now, Event::Poll(process.task));
    }

    fn plan(&mut self, host: usize, delay: u64, event: MemberEvent) {
        if let Some(run) = self.running(host).map(|member| member.run) {
            self.timers.at(self.now + delay, Event::Member { host, run, event });
        }
    }

    pub fn handle(&mut self, host: usize, run: u64, event: MemberEvent) {
        let now = self.now;
        let Some(member) = self.running(host).filter(|member| member.run == run) else { return };
        match event {
            MemberEvent::Turn if member.turn_at <= now => self.turn(host),
            MemberEvent::Publish if !member.is_serving => self.publish(host),
            MemberEvent::Turn | MemberEvent::Publish => {}
            MemberEvent::Log => self.log_step(host),
            MemberEvent::Commit => self.commit_step(host),
            MemberEvent::Command(command) => self.tell(host, *command),
            MemberEvent::Raft(from, message) => self.receive(host, from, message),
        }
    }

    pub fn tell(&mut self, host: usize, command: Command) {
        let Some(member) = self.running_mut(host) else { return };
        member.inbox.push(command);
        self.plan_turn(host, 0);
    }

    fn plan_turn(&mut self, host: usize, delay: u64) {
        let at = self.now + delay;
        if let Some(member) = self.running_mut(host).filter(|member| member.turn_at > at) {
            member.turn_at = at;
            self.plan(host, delay, MemberEvent::Turn);
        }
    }

    fn publish(&mut self, host: usize) {
        let Some(member) = self.running(host) else { return };
        let name = NAMES[host];
        let client_urls = vec![format!("http://{name}:2379")];
        let request = ClusterMemberAttrSetRequest {
            member_id: member.identity.member,
            member_attributes: Some(Attributes { name: name.into(), client_urls }),
        };
        let (kind, body) = (RequestKind::ClusterMemberAttrSet, request.encode_to_vec().into());
        self.tell(host, Command::Propose(kind, body, Caller::Publish));
        self.plan(host, PUBLISH_RETRY_MS, MemberEvent::Publish);
    }

    fn turn(&mut self, host: usize) {
        self.poll_connections(host);
        let now = self.now;
        let Some(member) = self.running_mut(host) else { return };
        member.turn_at = u64::MAX;
        let clock = now - member.began + 1;
        let (mut out, mut refused) = (Output::default(), None);
        let (commands, refuse) = (member.inbox.drain(..), |_, why| refused = Some(why));
        match (driver::turn(&mut member.node, clock, commands, &mut out, refuse), refused) {
            (TurnResult::LogLost(_, why), _) => self.log_lost(host, &why.to_string()),
            (_, Some(why)) => self.violation(format!("{} refuses a message: {why}", NAMES[host])),
            (TurnResult::Idle(idle), None) => {
                self.plan_turn(host, idle.until.saturating_sub(clock).max(1));
                self.hand_out(host, out);
            }
            (TurnResult::Stopped, None) => self.hand_out(host, out),
        }
    }

    fn log_lost(&mut self, host: usize, why: &str) {
        self.stats.count("lost log ends found");
        self.check_is_damaged(host, why);
        self.end_member(host, Ended::Damaged(why.into()));
        match self.recovery.mark_damaged(&self.hosts[host].disk, why) {
            Ok(()) => self.hosts[host].data.iter_mut().for_each(|d| d.health = Health::Damaged),
            Err(error) => self.storage_failed(host, &error),
        }
    }

    fn hand_out(&mut self, host: usize, out: Output<Caller>) {
        self.record_revisions(host);
        let Some(member) = self.running_mut(host) else { return };
        out.log.into_iter().for_each(|write| member.log_writer.push(write));
        if let Some(commit) = out.commit {
            member.commit_steps = member.committer.steps(commit);
            self.plan(host, 3, MemberEvent::Commit);
        }
        if let Some(job) = out.job {
            self.tell(host, Command::JobDone(Box::new(job.run()), std::time::Duration::ZERO));
        }
        self.plan_log_step(host);
        for message in out.messages {
            if let Some((to, delay)) = self.route(host, &message) {
                self.plan(to, delay, MemberEvent::Raft(host, Box::new(message)));
            }
        }
        for (caller, outcome) in out.replies {
            match caller {
                Caller::Task(task, reply) => {
                    reply.replace(Some(outcome));
                    self.timers.at(self.now, Event::Poll(task));
                }
                Caller::Publish => {
                    self.running_mut(host)
                        .into_iter()
                        .for_each(|m| m.is_serving |= outcome.is_ok());
                }
            }
        }
        out.notes.into_iter().for_each(|note| self.follow(host, note));
    }

    fn follow(&mut self, host: usize, note: Note) {
        match note {
            Note::Leader { leader, term, .. } => {
                self.note(host, || format!("follows {leader:x} in term {term}"));
                self.tell(host, Command::LowestVersion(Some(ETCD.cluster())));
            }
            Note::Member(..) => self.record_members(host),
            Note::SnapshotInstalled(_) => self.stats.count("snapshots installed"),
            Note::Removed => self.end_member(host, Ended::Removed),
            Note::StorageFailed(why) => self.storage_failed(host, &why),
            _ => {}
        }
    }

    fn plan_log_step(&mut self, host: usize) {
        let Some(member) = self.running_mut(host).filter(|m| m.log_step.is_none()) else { return };
        member.log_step = member.log_writer.next_step();
        let delay = match member.log_step {
            None => return,
            Some(LogStep::Append(_) | LogStep::Flush(_)) => 0,
            Some(_) => self.rng.delay(3),
        };
        self.plan(host, delay, MemberEvent::Log);
    }

    fn log_step(&mut self, host: usize) {
        let Some(member) = self.running_mut(host) else { return };
        let Some(step) = member.log_step.take() else { return };
        match member.log_writer.run(&step) {
            Ok(report) => report.into_iter().for_each(|report| self.tell(host, report)),
            Err(error) => self.storage_failed(host, &error),
        }
        self.plan_log_step(host);
    }

    fn commit_step(&mut self, host: usize) {
        let Some(member) = self.running_mut(host) else { return };
        let Some(mut step) = member.commit_steps.pop_front() else { return };
        let mut sent = None;
        match member.committer.run(&mut step, |message, file| sent = Some((message, file))) {
            Ok(Some(report)) => self.tell(host, report),
            Ok(None) => self.plan(host, 1, MemberEvent::Commit),
            Err(error) => self.storage_failed(host, &error),
        }
        if let Some((message, file)) = sent {
            self.send_database(host, message, file);
        }
    }

    /// The machine on which this member runs.
    pub fn host_of(&self, cluster: u64, member: u64) -> Option<usize> {
        let is_it = |m: &Running| m.identity == Identity { member, cluster };
        (0..NAMES.len()).find(|host| self.running(*host).is_some_and(is_it))
    }

    /// The receiver of a message and its delay; none if it is lost.
    fn route(&mut self, host: usize, message: &Message) -> Option<(usize, u64)> {
        let to = self.host_of(self.running(host)?.identity.cluster, message.to())?;
        Some((to, self.transit(host, to)?))
    }

    fn has_removed(&self, host: usize, id: u64) -> bool {
        self.running(host).is_some_and(|member| member.node.state().members().is_removed(id))
    }

    fn receive(&mut self, host: usize, from: usize, message: Box<Message>) {
        if !self.has_removed(host, message.from()) {
            return self.tell(host, Command::Step(message));
        }
        let is_sender = self.running(from).is_some_and(|m| m.identity.member == message.from());
        if is_sender && self.reaches(host, from) {
            self.end_member(from, Ended::Removed);
        }
    }

    /// A member dials those in its table. One that knows of its removal says so.
    fn poll_connections(&mut self, host: usize) {
        let now = self.now;
        let Some(member) = self.running(host).filter(|m| m.connected_due <= now) else { return };
        let Identity { member: us, cluster } = member.identity;
        let ids: Vec<u64> = member.node.state().members().iter().map(|row| row.id).collect();
        let mut connected = BTreeMap::new();
        for id in ids.into_iter().filter(|id| *id != us) {
            let Some(peer) = self.host_of(cluster, id) else { continue };
            if !self.reaches(host, peer) || !self.reaches(peer, host) {
                continue;
            }
            if self.has_removed(peer, us) {
                return self.end_member(host, Ended::Removed);
            }
            connected.insert(id, member.connected.get(&id).copied().unwrap_or(now));
        }
        let Some(member) = self.running_mut(host) else { return };
        let own_clock = connected.iter().map(|(id, since)| (*id, since - member.began + 1));
        member.inbox.insert(0, Command::Connected(own_clock.collect()));
        (member.connected, member.connected_due) = (connected, now + HEARTBEAT_MS);
    }

    /// The transfer takes no time, and its report does.
    fn send_database(&mut self, host: usize, message: Message, mut file: DatabaseReader) {
        let (mut bytes, mut filled) = (vec![0; file.size() as usize], 0);
        while filled < bytes.len() {
            filled += file.read(&mut bytes[filled..]).expect("memory can be read");
        }
        let (member, route) = (message.to(), self.route(host, &message));
        let route = route.filter(|(to, _)| !self.has_removed(*to, message.from()));
        let delivered = route.is_some_and(|(to, _)| {
            let installed = self.install(to, Box::new(message), &bytes);
            installed.map_err(|error| self.storage_failed(to, &error)).is_ok()
        });
        let report = Box::new(Command::SnapshotSent { member, delivered });
        self.plan(host, route.map_or(500, |(_, delay)| delay), MemberEvent::Command(report));
    }

    fn install(&mut self, host: usize, message: Box<Message>, bytes: &[u8]) -> io::Result<()> {
        let (disk, number) = (self.disk(host), self.timers.number());
        let Some(member) = self.running_mut(host) else { return Ok(()) };
        let mut download = Download::create(disk, SNAP_DIR.as_ref(), number, &message)?;
        download.file().write_at(bytes, 0)?;
        let incoming = loop {
            match member.installer.step(&mut download)? {
                InstallStep::Duplicate => return Ok(()),
                InstallStep::Synced | InstallStep::Named => {}
                InstallStep::Opened(incoming) => break incoming,
            }
        };
        let (sender, answer) = mpsc::channel();
        let tell_answer = Box::new(move |taken| drop(sender.send(taken)));
        member.inbox.push(Command::Install(message, incoming, tell_answer));
        self.turn(host);
        if let (Some(member), Ok(taken)) = (self.running_mut(host), answer.try_recv()) {
            member.installer.finish(download, &taken);
        }
        Ok(())
    }
}
