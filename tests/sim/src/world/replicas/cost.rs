//! What replicas cost three voters, in a world without faults. Not here: processor time, which is not simulated.

use etch_api::internal::RequestKind;
use etch_api::pb::{etcdserverpb as pb, raftpb};
use etch_raft_node::replica::Message;
use prost::Message as _;

use super::Address;
use super::links::SOURCE;
use crate::params::{MS, Options, SECOND, US};
use crate::world::World;
use crate::world::member::{Caller, Command};
use crate::world::network::Network;

const VOTERS: usize = 3;
const WRITES: u64 = 400;
const WRITE_INTERVAL: u64 = 5 * MS;
const VALUE_BYTES: usize = 256;

/// The messages of all voters together.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    sent: usize,
    sent_bytes: usize,
    received: usize,
    received_bytes: usize,
}

impl Traffic {
    /// Counts a message from one voter to another.
    pub fn count_raft(&mut self, message: &raftpb::Message) {
        self.count(true, message.encoded_len());
        self.count(false, message.encoded_len());
    }

    fn count(&mut self, is_sent: bool, bytes: usize) {
        if is_sent {
            (self.sent, self.sent_bytes) = (self.sent + 1, self.sent_bytes + bytes);
        } else {
            (self.received, self.received_bytes) = (self.received + 1, self.received_bytes + bytes);
        }
    }
}

/// The cost of all voters together.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// The messages and bytes that the voters send per write, without framing.
    pub sent: (f64, f64),
    /// The messages and bytes that the voters receive per write.
    pub received: (f64, f64),
    /// The most applied entries that any voter kept in memory, with `--snapshot-catchup-entries 1`.
    pub retained: usize,
}

/// Measures 200 puts a second of 256 bytes. In a tree, three replicas follow the voters, and all others follow those.
pub fn replica_cost(replicas: usize, is_tree: bool) -> Cost {
    let mut world = World::without_load();
    for at in 0..replicas {
        let address = |n| match is_tree && at >= VOTERS {
            true => Address::Replica(VOTERS + n),
            false => Address::Member(n),
        };
        world.add_replica(vec![address(at % VOTERS)]);
    }
    while !world.servers().iter().all(|m| world.running(*m).is_some_and(|p| p.serving)) {
        world.run_until(world.now + SECOND);
    }
    let leader = world.leader().expect("the members serve");
    let began = world.now;
    let mut retained = 0;
    world.replicas.traffic = Some(Traffic::default());
    for write in 1..=WRITES {
        let key = format!("key{}", write % 10).into();
        let value = vec![0; VALUE_BYTES].into();
        let put = pb::PutRequest { key, value, ..Default::default() }.encode_to_vec();
        world.tell(leader, Command::Propose(RequestKind::Put, put.into(), Caller::Keeper));
        world.run_until(began + write * WRITE_INTERVAL);
        retained = (0..VOTERS).map(|voter| world.retained(voter)).fold(retained, usize::max);
    }
    let traffic = world.replicas.traffic.take().unwrap_or_default();
    world.run_until(world.now + 200 * MS);
    for member in world.servers() {
        let revision = world.running(member).map(|process| process.view.position().revision);
        assert_eq!(revision, Some(1 + WRITES as i64), "member {member} lacks writes");
    }
    let per_write = |count: usize| count as f64 / WRITES as f64;
    Cost {
        sent: (per_write(traffic.sent), per_write(traffic.sent_bytes)),
        received: (per_write(traffic.received), per_write(traffic.received_bytes)),
        retained,
    }
}

impl World {
    /// Three voters with the default timers, on fast disks and a fast network.
    fn without_load() -> Self {
        let faults = Some(Vec::new());
        let clients = Some(Vec::new());
        let options = Options { members: Some(VOTERS), faults, clients, ..Options::new(1) };
        let mut world = World::new(options);
        let params = &mut world.params;
        (params.is_mixed, params.check_every, params.state.quota_bytes) = (false, None, 0);
        let node = &mut params.node;
        let delays = &mut params.delays;
        (node.heartbeat_ms, node.election_ms, node.catchup_entries) = (100, 1000, 1);
        (node.commit_interval_ms, node.commit_changes, node.snapshot_count) = (100, 10_000, 10_000);
        (node.log_bytes, node.tail_bytes, node.peer_queue_bytes) = (512 << 20, 512 << 20, 64 << 20);
        (delays.wake, delays.write, delays.sync, delays.peer) =
            (5 * US, 5 * US, 200 * US, 200 * US);
        (delays.commit, delays.transfer, delays.bandwidth) = (MS, MS, 125_000_000);
        params.order = crate::params::Order::Kept;
        world.network = Network::new(1, &world.params);
        world.network.heal();
        world.healed = true;
        world
    }

    fn run_until(&mut self, at: u64) {
        while self.queue.peek().is_some_and(|next| next.0.at <= at) {
            self.step();
            assert!(self.violations.is_empty(), "{:?}", self.violations);
        }
        self.now = at;
    }

    fn retained(&self, member: usize) -> usize {
        let Some(process) = self.running(member) else { return 0 };
        (1..=process.applied).rev().map_while(|index| process.node.entry(index)).count()
    }

    pub(super) fn count_traffic(&mut self, link: usize, from: usize, message: &Message) {
        let is_voters = !self.is_replica(self.replicas.links[link].ends[SOURCE].member);
        let Some(traffic) = self.replicas.traffic.as_mut().filter(|_| is_voters) else { return };
        let bytes = match message {
            Message::Entries(entries) | Message::Propose { entries, .. } => {
                raftpb::Message { entries: entries.clone(), ..Default::default() }.encoded_len()
            }
            other => serde_json::to_vec(other).expect("the server sends it as JSON").len(),
        };
        traffic.count(from == SOURCE, bytes);
    }
}
