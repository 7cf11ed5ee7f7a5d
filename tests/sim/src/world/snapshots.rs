//! Databases on their way to members that are behind the log, both ends: the sender reads its file piece by piece,
//! as a commit left it; the receiver stores, checks and hands it to its node, as the server does. Any of it may be
//! cut short. Not here: when one is sent, and how it takes the place of the old one (`etch_node`).

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use etch_api::pb::raftpb::{Message, MessageType};
use etch_disk::backend::{self, Backend as _};
use etch_disk::fs::{Disk, Open};
use etch_node::{Refusal, SendSnapshot};
use etch_state::Incoming;

use super::member::{Command, Doom, SNAP_DIR};
use super::network::Place;
use super::threads::raft_snapshot;
use super::{Event, World};
use crate::params::MS;

/// A database on its way to another member.
pub struct Sending {
    number: u64,
    to: usize,
    /// The life of the process that it is for.
    to_epoch: u64,
    message: Message,
    root: backend::Snapshot,
    bytes: Vec<u8>,
}

/// A database that has come, on its way to the node.
pub struct Receiving {
    pub arrived: Arrived,
    stage: Stage,
}

/// How far a background thread has come with it.
#[derive(Clone, Copy, Debug)]
enum Stage {
    Came,
    Stored,
    Named,
}

/// What arrives: the message, the database, and who waits for word of it.
#[derive(Clone, Debug)]
pub struct Arrived {
    pub from: usize,
    pub from_epoch: u64,
    pub message: Message,
    pub bytes: Vec<u8>,
}

impl Arrived {
    fn index(&self) -> u64 {
        let snapshot = self.message.snapshot.as_ref();
        snapshot.and_then(|s| s.metadata.as_ref()).map_or(0, |metadata| metadata.index())
    }
}

/// The name that a database has until it is whole.
const UNFINISHED: &str = "tmp.received";

impl World {
    /// A commit is done that other members are to get.
    pub(super) fn send_snapshots(&mut self, member: usize, send: &SendSnapshot) {
        let snapshot = raft_snapshot(&send.at);
        for (id, term) in &send.to {
            let Some(to) = self.members.iter().position(|m| m.row.id == *id) else { continue };
            let to_epoch = self.members[to].epoch;
            let m = &mut self.members[member];
            let Some(process) = &mut m.process else { return };
            let message = Message {
                r#type: Some(MessageType::MsgSnap.into()),
                to: Some(*id),
                from: Some(m.row.id),
                term: Some(*term),
                snapshot: Some(snapshot.clone()),
                ..Message::default()
            };
            let number = self.planned;
            let (root, bytes) = (process.backend.snapshot(), Vec::new());
            process.sending.push(Sending { number, to, to_epoch, message, root, bytes });
            self.stats.count("snapshots sent");
            self.note(|| format!("member {member} sends its store at {} to {to}", send.at.index));
            self.plan_piece(member, number);
        }
    }

    fn plan_piece(&mut self, member: usize, number: u64) {
        let epoch = self.members[member].epoch;
        let delay = self.rng.delay(self.params.delays.transfer);
        self.after(delay, Event::SendPiece { member, epoch, number });
    }

    /// The sender reads the next piece, or finds that the connection is gone.
    pub(super) fn send_piece(&mut self, member: usize, number: u64) {
        let parts = self.rng.pick(&[1, 2, 5]);
        let lost = !self.healed && self.rng.chance(self.params.delays.loss);
        let Some(process) = &mut self.members[member].process else { return };
        let Some(at) = process.sending.iter().position(|s| s.number == number) else { return };
        let sending = &mut process.sending[at];
        let (to, to_epoch) = (sending.to, sending.to_epoch);
        let size = sending.root.size() as usize;
        let from = sending.bytes.len();
        sending.bytes.resize(size.min(from + size.div_ceil(parts)), 0);
        let mut filled = from;
        while filled < sending.bytes.len() {
            let read = sending.root.read_at(filled as u64, &mut sending.bytes[filled..]);
            if read == 0 {
                return self.violation(format!("member {member} cannot read its file to the end"));
            }
            filled += read;
        }
        let whole = filled == size;
        let (here, there) = (Place::Member(member), Place::Member(to));
        let cut = self.network.is_cut(here, there) || self.network.is_cut(there, here);
        let gone = self.members[to].process.is_none() || self.members[to].epoch != to_epoch;
        if !cut && !lost && !gone && !whole {
            return self.plan_piece(member, number);
        }
        let m = &mut self.members[member];
        let Some(process) = &mut m.process else { return };
        let Sending { message, bytes, .. } = process.sending.swap_remove(at);
        let from_epoch = m.epoch;
        if cut || lost || gone {
            self.stats.count("snapshots cut short");
            return self.snapshot_answered(member, from_epoch, to, false);
        }
        let arrived = Arrived { from: member, from_epoch, message, bytes };
        let delay = self.rng.delay(self.params.delays.peer);
        self.after(delay, Event::SnapshotArrives { member: to, arrived: Box::new(arrived) });
    }

    /// A whole database has come. One is taken in at a time.
    pub(super) fn snapshot_arrives(&mut self, member: usize, arrived: Arrived) {
        let m = &mut self.members[member];
        if m.paused_until > self.now {
            let at = m.paused_until;
            return self.at(at, Event::SnapshotArrives { member, arrived: Box::new(arrived) });
        }
        match &mut m.process {
            Some(process) if process.receiving.is_none() => {
                process.receiving = Some(Receiving { arrived, stage: Stage::Came });
                self.plan_receive(member);
            }
            _ => self.snapshot_answered(arrived.from, arrived.from_epoch, member, false),
        }
    }

    fn plan_receive(&mut self, member: usize) {
        let epoch = self.members[member].epoch;
        let delay = self.disk_delay(member, self.params.delays.sync);
        self.after(delay, Event::Receive { member, epoch });
    }

    /// A background thread stores the database, then gives it its name, then reads it for the node.
    pub(super) fn receive(&mut self, member: usize) {
        let (backend, state) = (self.params.backend.clone(), self.params.state.clone());
        let m = &mut self.members[member];
        let door: Arc<dyn Disk> = Arc::new(m.disk.clone());
        let Some(process) = &mut m.process else { return };
        let Some(receiving) = &mut process.receiving else { return };
        let unfinished = PathBuf::from(SNAP_DIR).join(UNFINISHED);
        let path = process.snapshots.db_path(receiving.arrived.index());
        let step = match receiving.stage {
            Stage::Came => {
                receiving.stage = Stage::Stored;
                store(door.as_ref(), &unfinished, &receiving.arrived.bytes).map(|()| None)
            }
            // A former leader may have sent the same. The file of that name may be about to replace the member's own.
            Stage::Stored if receiving.arrived.index() <= process.received_index => {
                self.stats.count("snapshots that came twice");
                return match door.remove(&unfinished) {
                    Ok(()) => self.received(member, true),
                    Err(error) => self.receive_failed(member, &error),
                };
            }
            Stage::Stored => {
                receiving.stage = Stage::Named;
                let named = door.rename(&unfinished, &path);
                named.and_then(|()| door.sync_dir(SNAP_DIR.as_ref())).map(|()| None)
            }
            Stage::Named => Incoming::open(&door, &path, backend, &state).map(Some),
        };
        match step {
            Ok(None) => self.plan_receive(member),
            Ok(Some(incoming)) => {
                let message = Box::new(receiving.arrived.message.clone());
                self.tell(member, Command::Install(message, Box::new(incoming)));
            }
            Err(error) => {
                let _ = door.remove(&unfinished);
                let _ = door.remove(&path);
                self.receive_failed(member, &error);
            }
        }
    }

    /// A database that cannot be stored ends no process: the leader will send another.
    fn receive_failed(&mut self, member: usize, error: &io::Error) {
        self.note(|| format!("member {member} cannot store what it receives: {error}"));
        let m = &mut self.members[member];
        let full = m.is_full && error.kind() == io::ErrorKind::StorageFull;
        match m.doom {
            _ if full => {}
            Some(Doom::Error) => m.doom = None,
            _ => {
                self.storage_failed(member);
                return;
            }
        }
        self.stats.count("snapshots that could not be stored");
        self.received(member, false);
    }

    fn received(&mut self, member: usize, delivered: bool) {
        let Some(process) = &mut self.members[member].process else { return };
        let Some(Receiving { arrived, .. }) = process.receiving.take() else { return };
        self.snapshot_answered(arrived.from, arrived.from_epoch, member, delivered);
    }

    /// The process that was to take a database is gone, and with it the connection.
    pub(super) fn cut_receiving(&mut self, member: usize, receiving: Option<Receiving>) {
        if let Some(Receiving { arrived, .. }) = receiving {
            self.snapshot_answered(arrived.from, arrived.from_epoch, member, false);
        }
    }

    /// The node has taken a database, or not.
    pub(super) fn install_answered(&mut self, member: usize, taken: Result<bool, Refusal>) {
        match taken {
            Ok(true) => {
                self.stats.count("snapshots taken");
                if let Some(process) = &mut self.members[member].process
                    && let Some(receiving) = &process.receiving
                {
                    process.received_index = receiving.arrived.index();
                }
            }
            Ok(false) => {
                self.stats.count("snapshots that came too late");
                if let Err(error) = self.remove_received(member) {
                    return self.receive_failed(member, &error);
                }
            }
            Err(why) => {
                return self.violation(format!("member {member} refuses a snapshot: {why}"));
            }
        }
        self.received(member, true);
    }

    fn remove_received(&self, member: usize) -> io::Result<()> {
        let m = &self.members[member];
        let Some(process) = &m.process else { return Ok(()) };
        let arrived = process.receiving.as_ref().map(|r| &r.arrived);
        arrived.map_or(Ok(()), |a| m.disk.remove(&process.snapshots.db_path(a.index())))
    }

    /// The sender hears what became of its database; if the answer is lost, that it was not delivered.
    fn snapshot_answered(&mut self, member: usize, epoch: u64, to: usize, delivered: bool) {
        let back = self.network.send(Place::Member(to), Place::Member(member)).pop();
        let delivered = delivered && back.is_some();
        let delay = back.unwrap_or(500 * MS);
        let to = self.members[to].row.id;
        self.after(delay, Event::SnapshotAnswered { member, epoch, to, delivered });
    }
}

fn store(disk: &dyn Disk, path: &std::path::Path, bytes: &[u8]) -> io::Result<()> {
    let file = disk.open(path, Open::Create)?;
    file.write_at(bytes, 0)?;
    file.sync()
}
