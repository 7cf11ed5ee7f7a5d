//! Read replicas. Each is a simulated member with the role `Replica`, so it shares the members'
//! threads, clients and checks. This module finds a source, and copies or discards the replica's
//! database. The decisions come from `etch_raft_node::replica`.

pub mod cost;
mod faults;
mod links;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use etch_api::internal::RequestKind;
use etch_disk::fs::mem::MemDisk;
use etch_disk::fs::{Disk, Open};
use etch_raft_node::Identity;
use etch_raft_node::replica::{End, Message, Sources};
use etch_state::members::Member as Row;

use self::links::{Frame, Link, REPLICA, SOURCE};
use super::member::{Caller, Command, Role, SNAP_DIR};
use super::{Event, World};
use crate::params::{MS, SECOND};
use crate::rng::Rng;

/// The pause between two searches for a source, and after a read that has failed.
const RETRY: u64 = 100 * MS;
/// The longest pause before a replica copies its source's database again. The server's pause grows to a minute, which
/// is longer than a simulation may take to recover.
const COPY_PAUSE_MAX: u64 = SECOND;

/// All replicas by their numbers as members, and all links that there ever were.
#[derive(Default)]
pub struct Replicas {
    drivers: BTreeMap<usize, Driver>,
    links: Vec<Link>,
    pub traffic: Option<cost::Traffic>,
}

/// An address in `--replica-of`.
#[derive(Clone, Copy)]
enum Address {
    /// A member, given by its position among the current members, so that the address stays valid when the membership
    /// changes.
    Member(usize),
    Replica(usize),
}

#[derive(Default)]
struct Driver {
    addresses: Vec<Address>,
    sources: Sources,
    /// The source of the current link, and those that this search has yet to try.
    source: usize,
    untried: VecDeque<usize>,
    /// Whether the current search for a source has found that another cluster has replaced the one that the replica's
    /// data came from.
    is_replaced: bool,
    /// Whether a write through this replica has succeeded since the last fault.
    has_written: bool,
}

impl World {
    pub(super) fn add_replicas(&mut self) {
        let first = self.members.len();
        let count = self.params.replicas;
        let mut rng = Rng::new(self.options.seed, 31);
        let has_circle = rng.chance(500);
        for at in 0..count {
            let mut addresses = match rng.below(4) {
                0 | 1 if at > 0 => vec![Address::Replica(first + rng.below(at as u64) as usize)],
                2 => vec![Address::Member(rng.below(6) as usize)],
                _ => (0..3).map(Address::Member).collect(),
            };
            addresses.extend(has_circle.then_some(Address::Replica(first + (at + 1) % count)));
            self.add_replica(addresses);
        }
    }

    fn add_replica(&mut self, addresses: Vec<Address>) {
        let name = format!("r{}", self.members.len());
        let row = Row::new(&name, &[format!("http://{name}:2380")], "world", None);
        let member = self.push_member(row, Role::Replica);
        let sources = Sources::new(addresses.len(), member as u64);
        self.replicas.drivers.insert(member, Driver { addresses, sources, ..Driver::default() });
        self.plan_start(member);
    }

    pub(super) fn is_replica(&self, member: usize) -> bool {
        self.members[member].role == Role::Replica
    }

    /// The replicas and the live members: all that serve clients.
    pub(super) fn servers(&self) -> Vec<usize> {
        self.replicas.drivers.keys().copied().chain(self.live()).collect()
    }

    fn driver(&mut self, member: usize) -> &mut Driver {
        self.replicas.drivers.get_mut(&member).expect("it is a replica")
    }

    /// Starts a replica's search for a source to follow. Unlike the server, the simulator tries one
    /// source at a time.
    pub(super) fn find_source(&mut self, member: usize) {
        let driver = self.driver(member);
        (driver.untried, driver.is_replaced) = (driver.sources.order().into(), false);
        self.try_next_source(member);
    }

    fn plan_search(&mut self, member: usize, delay: u64) {
        self.after(delay, Event::Start { member, epoch: self.members[member].epoch });
    }

    fn try_next_source(&mut self, member: usize) {
        let live = self.live();
        let driver = self.driver(member);
        match driver.untried.pop_front() {
            Some(source) => {
                driver.source = source;
                let source = match driver.addresses[source] {
                    Address::Member(at) => live[at % live.len()],
                    Address::Replica(other) => other,
                };
                self.connect(member, source);
            }
            None if driver.is_replaced => self.discard(member, "replicas: clusters replaced"),
            None if driver.sources.is_behind() => self.discard(member, "replicas: too far behind"),
            None => self.plan_search(member, RETRY),
        }
    }

    fn replica_receives(&mut self, link: usize, frame: Frame) {
        let Link { ends, era, .. } = &self.replicas.links[link];
        let member = ends[REPLICA].member;
        let source = ends[SOURCE].member;
        let era = *era;
        match frame {
            Frame::Hello => unreachable!("only a replica sends it"),
            Frame::Welcome => self.welcomed(member, link),
            Frame::Database(bytes) => self.start_on_copy(member, link, &bytes),
            Frame::Node(Message::End(why)) => self.close(link, REPLICA, why),
            Frame::Node(_) if era != self.members[member].era => {
                self.violation(format!("replica {member} follows {source} in another history"));
            }
            Frame::Node(message) => {
                if matches!(message, Message::Heartbeat(_)) {
                    self.driver(member).sources.following();
                }
                self.tell(member, Command::Link(link as u64, Box::new(message)));
            }
        }
    }

    fn welcomed(&mut self, member: usize, link: usize) {
        let cluster = self.replicas.links[link].cluster;
        let has_data = self.running(member).is_some();
        let Driver { sources, source, is_replaced, .. } = self.driver(member);
        match sources.check_cluster(*source, cluster) {
            Ok(()) if has_data => {
                self.stats.count("replicas: sources changed");
                self.tell(member, Command::Follow(link as u64));
            }
            Ok(()) | Err(End::OtherHistory) if !has_data => {
                sources.copying(cluster);
                self.send_frame(link, SOURCE, Frame::Node(Message::Copy));
            }
            refused => {
                *is_replaced |= refused == Err(End::OtherHistory);
                return self.close(link, REPLICA, "it is in another cluster".into());
            }
        }
        self.replicas.links[link].is_chosen = true;
        let source = self.replicas.links[link].ends[SOURCE].member;
        self.stats.add("replicas: links to replicas", self.is_replica(source).into());
        self.note(|| format!("replica {member} chooses {source}"));
    }

    fn start_on_copy(&mut self, member: usize, link: usize, bytes: &[u8]) {
        let Link { cluster, era, .. } = self.replicas.links[link];
        let m = &mut self.members[member];
        // Take a new ID, because watches are assigned to a cluster incarnation by member ID.
        m.row.id = self.rng.number() << 16 | m.row.id & 0xffff;
        (m.disk, m.era) = (MemDisk::new(), era);
        m.handed.clear();
        let identity = Identity { member: m.row.id, cluster };
        let disk: Arc<dyn Disk> = Arc::new(m.disk.clone());
        write_database(disk.as_ref(), bytes).expect("the disk is new");
        let mut directory = self.directory();
        // As in the server, only members enforce the quota.
        directory.state.quota_bytes = 0;
        match directory.open_copy(&disk, identity) {
            Ok(recovered) => self.run_process(member, recovered, disk),
            Err(why) => return self.violation(format!("replica {member} refuses a copy: {why}")),
        }
        self.stats.count("replicas: copies");
        self.tell(member, Command::Follow(link as u64));
        self.measure_lag(member);
    }

    /// Handles the end of a replica's link to a source. The replica tries the next source, searches again, or discards
    /// its data if the data is incomplete or belongs to another history.
    fn left_source(&mut self, member: usize, link: usize, why: &End) {
        let Link { is_chosen, era, .. } = self.replicas.links[link];
        if !is_chosen {
            return self.try_next_source(member);
        }
        self.note(|| format!("replica {member} leaves its source: {why}"));
        let driver = self.driver(member);
        let is_wrong = driver.sources.ended(driver.source, why);
        if self.running(member).is_none() {
            self.discard(member, "replicas: copies cut short");
        } else if !is_wrong {
            self.plan_search(member, 0);
        } else if era == self.members[member].era {
            self.violation(format!("replica {member} is intact, and is told: {why}"));
        } else {
            self.discard(member, "replicas: other histories found");
        }
    }

    fn discard(&mut self, member: usize, counter: &'static str) {
        self.stats.count(counter);
        self.note(|| format!("replica {member} discards its data ({counter})"));
        let served = self.running(member).map_or(0, |process| self.now - process.began);
        self.end_member(member);
        let pause = self.driver(member).sources.discarded(served / MS) * MS;
        self.plan_search(member, pause.min(COPY_PAUSE_MAX));
    }

    /// Starts the replica's linearizable read, which runs once a second. The replica serves once a
    /// read has succeeded and its state digest has been compared.
    pub(super) fn measure_lag(&mut self, member: usize) {
        self.tell(member, Command::Read(Caller::Lag));
    }

    pub(super) fn lag_measured(&mut self, member: usize, is_confirmed: bool) {
        let m = &mut self.members[member];
        let (epoch, Some(process)) = (m.epoch, &mut m.process) else { return };
        let is_compared = process.view.source_heartbeat().is_some_and(|h| h.comparisons > 0);
        let is_ready = is_confirmed && is_compared;
        if is_ready && !std::mem::replace(&mut process.serving, true) {
            self.observe(member);
        }
        self.after(if is_ready { SECOND } else { RETRY }, Event::Lag { member, epoch });
    }

    /// Checks that each replica follows the leader's incarnation of the cluster and has forwarded a proposal since the
    /// last fault. Otherwise sends a proposal through the first replica that has not, and returns the reason for
    /// waiting.
    pub(super) fn probe_replicas(&mut self, leader: usize) -> Option<String> {
        let is_done = |member: usize, driver: &Driver| {
            driver.has_written && self.members[member].era == self.members[leader].era
        };
        let (&member, _) = self.replicas.drivers.iter().find(|(m, d)| !is_done(**m, d))?;
        // An empty alarm request lists the alarms, which needs neither authentication nor quota.
        self.tell(member, Command::Propose(RequestKind::Alarm, Bytes::new(), Caller::ReplicaProbe));
        Some(format!("no write has passed through replica {member}"))
    }

    pub(super) fn replica_probed(&mut self, member: usize, has_passed: bool) {
        self.driver(member).has_written |= has_passed;
    }
}

fn write_database(disk: &dyn Disk, bytes: &[u8]) -> io::Result<()> {
    let directory = Path::new(SNAP_DIR);
    disk.create_dir_all(directory)?;
    disk.open(&directory.join("db"), Open::Create)?.write_at(bytes, 0)
}
