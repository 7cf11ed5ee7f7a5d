//! The connections between replicas and their sources, and the source's driver. Frames arrive in
//! order, and wait while the network is cut or their receiver is paused.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use etch_disk::backend::DatabaseReader;
use etch_raft_node::replica::{End, Message};

use crate::params::{MS, SECOND};
use crate::world::member::{Caller, Command, Process};
use crate::world::network::Endpoint;
use crate::world::{Event, World};

/// The index of the source's end in [`Link::ends`].
pub const SOURCE: usize = 0;
/// The index of the replica's end in `Link::ends`.
pub const REPLICA: usize = 1;

const WELCOME_TIMEOUT: u64 = 2 * SECOND;
/// A frame that cannot arrive is sent again after this time.
const RETRANSMIT: u64 = 100 * MS;

pub enum Frame {
    Hello,
    Welcome,
    Database(Vec<u8>),
    Node(Message),
}

#[derive(Default)]
pub struct Link {
    pub ends: [Socket; 2],
    /// The source's cluster ID and era when it accepted the replica.
    pub cluster: u64,
    pub era: usize,
    /// The replica has accepted the welcome.
    pub is_chosen: bool,
}

/// One end of a link.
#[derive(Default)]
pub struct Socket {
    pub member: usize,
    pub is_closed: bool,
    /// The frames on their way to this end, each with its earliest arrival.
    pub incoming: VecDeque<(u64, Frame)>,
    pub stalled_until: u64,
}

impl Process {
    fn can_feed(&self) -> bool {
        self.serving && !self.committer.backend.is_damaged() && !self.view.is_stalled()
    }

    fn read_database(&self) -> io::Result<Vec<u8>> {
        let mut file = DatabaseReader::new(Arc::clone(&self.committer.backend));
        let mut bytes = vec![0; file.size() as usize];
        let mut filled = 0;
        while filled < bytes.len() {
            filled += file.read(&mut bytes[filled..])?;
        }
        Ok(bytes)
    }
}

impl World {
    pub(super) fn connect(&mut self, replica: usize, source: usize) {
        let link = self.replicas.links.len();
        let ends = [source, replica].map(|member| Socket { member, ..Socket::default() });
        self.replicas.links.push(Link { ends, ..Link::default() });
        self.send_frame(link, SOURCE, Frame::Hello);
        self.after(WELCOME_TIMEOUT, Event::WelcomeDue { link });
    }

    pub fn welcome_due(&mut self, link: usize) {
        if !self.replicas.links[link].is_chosen {
            self.close(link, REPLICA, "no welcome in time".into());
        }
    }

    pub(super) fn send_frame(&mut self, link: usize, to: usize, frame: Frame) {
        let delays = &self.params.delays;
        let delay = match frame {
            Frame::Database(_) => self.rng.short_delay(delays.transfer),
            _ if self.healed => self.rng.short_delay(delays.peer),
            _ => self.rng.delay(delays.peer),
        };
        let incoming = &mut self.replicas.links[link].ends[to].incoming;
        incoming.push_back((self.now + delay, frame));
        if incoming.len() == 1 {
            self.after(delay, Event::Frame { link, to });
        }
    }

    pub fn frame_arrives(&mut self, link: usize, to: usize) {
        let ends = &mut self.replicas.links[link].ends;
        let from = ends[1 - to].member;
        let socket = &mut ends[to];
        if socket.is_closed {
            return socket.incoming.clear();
        }
        let member = socket.member;
        let mut due = socket.stalled_until.max(self.members[member].paused_until);
        if self.network.is_cut(Endpoint::Member(from), Endpoint::Member(member)) {
            due = due.max(self.now + RETRANSMIT);
        }
        if due > self.now {
            return self.at(due, Event::Frame { link, to });
        }
        let Some((_, frame)) = socket.incoming.pop_front() else { return };
        if let Some(&(at, _)) = socket.incoming.front() {
            self.at(at, Event::Frame { link, to });
        }
        match frame {
            _ if to == REPLICA => self.replica_receives(link, frame),
            Frame::Node(Message::End(why)) => self.close(link, SOURCE, why),
            Frame::Node(message) => {
                self.tell(member, Command::Link(link as u64, Box::new(message)))
            }
            _ if self.running(member).is_some_and(|p| p.can_feed() && p.view.leader() != 0) => {
                self.tell(member, Command::Read(Caller::Admit(link)));
            }
            _ => self.close(link, SOURCE, "it is no source now".into()),
        }
    }

    /// Accepts the replica on `link` if the source's linearizable read has succeeded (`is_confirmed`), and closes the
    /// link otherwise.
    pub fn admit_replica(&mut self, member: usize, link: usize, is_confirmed: bool) {
        let m = &self.members[member];
        let Some(process) = m.process.as_ref().filter(|_| is_confirmed) else {
            return self.close(link, SOURCE, "it has no quorum".into());
        };
        let admitted = &mut self.replicas.links[link];
        (admitted.cluster, admitted.era) = (process.cluster, m.era);
        self.send_frame(link, REPLICA, Frame::Welcome);
    }

    /// Sends the messages that one iteration of the member's node has produced for its replicas or its source. Each
    /// message is paired with the index of its link.
    pub fn send_on_links(&mut self, member: usize, messages: Vec<(u64, Message)>) {
        for (link, message) in messages {
            let link = link as usize;
            let ends = &self.replicas.links[link].ends;
            let from = if ends[REPLICA].member == member { REPLICA } else { SOURCE };
            let Some(process) = self.running(member).filter(|_| !ends[from].is_closed) else {
                continue;
            };
            match message {
                _ if from == SOURCE && !process.can_feed() => {
                    self.close(link, from, "the source stops, or is damaged".into());
                }
                Message::End(why) => self.close(link, from, why),
                Message::Copy => match process.read_database() {
                    Ok(bytes) => self.send_frame(link, REPLICA, Frame::Database(bytes)),
                    Err(why) => self.close(link, from, End::Failed(why.to_string())),
                },
                mut message => {
                    // A member that imitates etcd forwards proposals without their term.
                    if let (Message::Heartbeat(heartbeat), Some(_)) = (&mut message, &process.etcd)
                    {
                        heartbeat.proposal_term = None;
                    }
                    self.count_traffic(link, from, &message);
                    self.send_frame(link, 1 - from, Frame::Node(message));
                }
            }
        }
    }

    /// Closes one end, and tells its node and its driver.
    pub(super) fn close(&mut self, link: usize, end: usize, why: End) {
        if !self.shut_down(link, end, &why) {
            return;
        }
        let member = self.replicas.links[link].ends[end].member;
        self.tell(member, Command::LinkClosed(link as u64));
        if end == REPLICA {
            self.left_source(member, link, &why);
        }
    }

    /// Closes one end of a link and notifies the other end. Returns whether the end was still open.
    fn shut_down(&mut self, link: usize, end: usize, why: &End) -> bool {
        let was_open = !std::mem::replace(&mut self.replicas.links[link].ends[end].is_closed, true);
        if was_open {
            self.send_frame(link, 1 - end, Frame::Node(Message::End(why.clone())));
        }
        was_open
    }

    /// Closes the replica connections of `member`, whose process has ended. Some peers, chosen at random, notice this
    /// only after 3 s, as after a power loss.
    pub fn cut_links(&mut self, member: usize) {
        let why = End::from("the connection was closed");
        for link in 0..self.replicas.links.len() {
            for end in [SOURCE, REPLICA] {
                let is_ours = self.replicas.links[link].ends[end].member == member;
                if is_ours && self.shut_down(link, end, &why) && self.rng.chance(300) {
                    self.replicas.links[link].ends[1 - end].stalled_until = self.now + 3 * SECOND;
                }
            }
        }
    }
}
