//! Databases for members that are behind the log. The sender reads its file piece by piece, and the
//! receiver runs the server's steps (`etch_raft_node::driver::Installer`). Either may be cut short.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};

use etch_api::pb::raftpb::Message;
use etch_disk::backend::DatabaseReader;
use etch_raft_node::Refusal;
use etch_raft_node::driver::{Download, InstallStep};

use super::member::{Command, Doom, SNAP_DIR};
use super::network::Endpoint;
use super::{Event, World};
use crate::params::{MS, SECOND};

/// A database on its way to another member.
pub struct Sending {
    number: u64,
    to: usize,
    /// The receiver's process epoch when the transfer began.
    to_epoch: u64,
    message: Message,
    file: DatabaseReader,
    bytes: Vec<u8>,
}

/// A received snapshot that is being installed.
pub struct Receiving {
    pub arrived: Arrived,
    /// The snapshot's file, or `None` until it is written.
    download: Option<Download>,
    /// Receives the node's result, once the node is told to install the snapshot.
    answer: Option<Receiver<Result<bool, Refusal>>>,
}

/// A transferred snapshot: its sender, the raft message and the database.
#[derive(Clone, Debug)]
pub struct Arrived {
    pub from: usize,
    pub from_epoch: u64,
    pub message: Message,
    pub bytes: Vec<u8>,
}

impl World {
    pub(super) fn send_snapshot(&mut self, member: usize, message: Message, file: DatabaseReader) {
        let Some(to) = self.members.iter().position(|m| m.row.id == message.to()) else {
            return self
                .tell(member, Command::SnapshotSent { member: message.to(), delivered: false });
        };
        let number = self.planned;
        let to_epoch = self.members[to].epoch;
        let Some(process) = &mut self.members[member].process else { return };
        process.sending.push(Sending { number, to, to_epoch, message, file, bytes: Vec::new() });
        self.stats.count("snapshots sent");
        self.note(|| format!("member {member} sends its store to {to}"));
        self.plan_piece(member, number);
    }

    fn plan_piece(&mut self, member: usize, number: u64) {
        let epoch = self.members[member].epoch;
        let delay = self.rng.delay(self.params.delays.transfer);
        self.after(delay, Event::SendPiece { member, epoch, number });
    }

    /// Sends the next chunk of the snapshot transfer `number`, or ends the transfer if the connection is gone.
    pub(super) fn send_piece(&mut self, member: usize, number: u64) {
        let parts = self.rng.pick(&[1, 2, 5]);
        let lost = !self.healed && self.rng.chance(self.params.delays.loss);
        let Some(process) = &mut self.members[member].process else { return };
        let Some(at) = process.sending.iter().position(|s| s.number == number) else { return };
        let sending = &mut process.sending[at];
        let to = sending.to;
        let to_epoch = sending.to_epoch;
        let size = sending.file.size() as usize;
        let from = sending.bytes.len();
        sending.bytes.resize(size.min(from + size.div_ceil(parts)), 0);
        let mut filled = from;
        while filled < sending.bytes.len() {
            let Ok(read) = sending.file.read(&mut sending.bytes[filled..]) else {
                process.sending.swap_remove(at);
                if self.knows_damage(member) {
                    self.stats.count("damage: snapshots not sent");
                    return self.snapshot_answered(member, self.members[member].epoch, to, false);
                }
                return self.violation(format!("member {member} cannot read its file to the end"));
            };
            filled += read;
        }
        let whole = filled == size;
        let here = Endpoint::Member(member);
        let there = Endpoint::Member(to);
        let cut = self.network.is_cut(here, there)
            || self.network.is_cut(there, here)
            || !self.network.can_dial(member, to);
        let listen = self.members[member].is_listening() && self.members[to].is_listening();
        let gone = !listen || self.members[to].epoch != to_epoch;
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
        let delay =
            self.rng.delay(self.params.delays.peer) + size as u64 * SECOND / self.bandwidth_to(to);
        self.after(delay, Event::SnapshotArrives { member: to, arrived: Box::new(arrived) });
    }

    /// Handles a fully transferred snapshot. A member installs only one snapshot at a time.
    pub(super) fn snapshot_arrives(&mut self, member: usize, arrived: Arrived) {
        let is_refused = self.is_refused(member, &arrived.message);
        let m = &mut self.members[member];
        if m.paused_until > self.now {
            let at = m.paused_until;
            return self.at(at, Event::SnapshotArrives { member, arrived: Box::new(arrived) });
        }
        match &mut m.process {
            Some(process) if process.receiving.is_none() && !is_refused => {
                process.receiving = Some(Receiving { arrived, download: None, answer: None });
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

    /// Runs the next step of installing a received snapshot. The first step writes the database to a file, and the
    /// later steps are those of the server's `Installer`.
    pub(super) fn receive(&mut self, member: usize) {
        let m = &mut self.members[member];
        let Some(process) = &mut m.process else { return };
        let Some(Receiving { arrived, download, answer }) = &mut process.receiving else { return };
        let step = match download {
            Some(download) => process.installer.step(download).map(Some),
            None => {
                let disk = Arc::new(m.disk.clone());
                let number = self.planned;
                Download::create(disk, SNAP_DIR.as_ref(), number, &arrived.message)
                    .and_then(|new| download.insert(new).file().write_at(&arrived.bytes, 0))
                    .map(|()| None)
            }
        };
        match step {
            Ok(None | Some(InstallStep::Synced | InstallStep::Named)) => self.plan_receive(member),
            Ok(Some(InstallStep::Duplicate)) => {
                self.stats.count("snapshots that came twice");
                self.received(member, true);
            }
            Ok(Some(InstallStep::Opened(incoming))) => {
                let (sender, receiver) = mpsc::channel();
                *answer = Some(receiver);
                let message = Box::new(arrived.message.clone());
                let answer = Box::new(move |taken| drop(sender.send(taken)));
                self.tell(member, Command::Install(message, incoming, answer));
            }
            Err(error) => self.receive_failed(member, &error),
        }
    }

    /// Handles an error while storing a received snapshot. A full disk or a single I/O error only fails the transfer,
    /// and the leader will send another snapshot. Other injected faults end the process.
    fn receive_failed(&mut self, member: usize, error: &io::Error) {
        self.note(|| format!("member {member} cannot store what it receives: {error}"));
        let m = &mut self.members[member];
        let full = m.is_full && error.kind() == io::ErrorKind::StorageFull;
        match m.doom {
            _ if full => {}
            Some(Doom::Error) => m.doom = None,
            _ => return self.storage_failed(member),
        }
        self.stats.count("snapshots that could not be stored");
        self.received(member, false);
    }

    /// Ends the receipt of a database, if there is one.
    pub(super) fn received(&mut self, member: usize, delivered: bool) {
        let Some(process) = &mut self.members[member].process else { return };
        let Some(Receiving { arrived, .. }) = process.receiving.take() else { return };
        self.snapshot_answered(arrived.from, arrived.from_epoch, member, delivered);
    }

    /// Passes the node's answer about a database to the installer, once there is one.
    pub(super) fn end_install(&mut self, member: usize) {
        let Some(process) = &mut self.members[member].process else { return };
        let Some(Receiving { download, answer: Some(answer), .. }) = &mut process.receiving else {
            return;
        };
        let Ok(taken) = answer.try_recv() else { return };
        process.installer.finish(download.take().expect("the node was asked about it"), &taken);
        match taken {
            Ok(true) => self.stats.count("snapshots taken"),
            Ok(false) => self.stats.count("snapshots that came too late"),
            Err(why) => self.violation(format!("member {member} refuses a snapshot: {why}")),
        }
        self.received(member, true);
    }

    /// Reports the result of a snapshot transfer to the sender. A lost response counts as a failed
    /// transfer.
    fn snapshot_answered(&mut self, member: usize, epoch: u64, to: usize, delivered: bool) {
        let back = self.network.send(Endpoint::Member(to), Endpoint::Member(member)).pop();
        let delivered = delivered && back.is_some();
        let delay = back.unwrap_or(500 * MS);
        let to = self.members[to].row.id;
        self.after(delay, Event::SnapshotAnswered { member, epoch, to, delivered });
    }
}
