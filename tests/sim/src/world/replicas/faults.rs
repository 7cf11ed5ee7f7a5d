//! The faults of replicas and their links.

use etch_raft_node::replica::{Message, Sources};

use super::links::{Frame, Link, REPLICA, SOURCE};
use crate::params::ReplicaFault;
use crate::rng::Rng;
use crate::world::World;

impl World {
    /// Begins a planned fault on one of the replicas, and returns whether it could.
    pub fn replica_fault(&mut self, number: usize, fault: ReplicaFault, rng: &mut Rng) -> bool {
        let member = rng.pick(&Vec::from_iter(self.replicas.drivers.keys().copied()));
        self.faults[number].member = member;
        let until = self.now + self.faults[number].lasts;
        let m = &mut self.members[member];
        let is_current =
            |link: &&mut Link| link.ends[REPLICA].member == member && !link.ends[REPLICA].is_closed;
        match (fault, self.replicas.links.iter_mut().rfind(is_current)) {
            (ReplicaFault::Kill, _) => {
                let driver = self.driver(member);
                driver.sources = Sources::new(driver.addresses.len(), rng.number());
                self.end_process(member);
                self.plan_start(member);
            }
            (ReplicaFault::Pause, _) => m.paused_until = m.paused_until.max(until),
            (ReplicaFault::LongJob, _) => m.apply_stalls_until = m.apply_stalls_until.max(until),
            (ReplicaFault::HungDisk, _) => m.disk_hangs_until = m.disk_hangs_until.max(until),
            (ReplicaFault::StalledLink, Some(link)) => {
                for end in rng.pick(&[&[SOURCE][..], &[REPLICA], &[SOURCE, REPLICA]]) {
                    link.ends[*end].stalled_until = until;
                }
            }
            (ReplicaFault::BrokenLink, Some(_)) => self.break_link(member),
            (ReplicaFault::StalledLink | ReplicaFault::BrokenLink, None) => return false,
        }
        true
    }

    /// Resets a replica's last link. The frames on their way are lost.
    fn break_link(&mut self, member: usize) {
        let is_ours = |link: &Link| link.ends[REPLICA].member == member;
        let Some(link) = self.replicas.links.iter().rposition(is_ours) else { return };
        for end in [SOURCE, REPLICA] {
            self.replicas.links[link].ends[end].incoming.clear();
            self.send_frame(link, end, Frame::Node(Message::End("the link was reset".into())));
        }
    }
}
