//! Writes of the other kinds that a restore must repeat: overwrites, deletions, leases, roles and compactions. Not here:
//! the puts whose acknowledgements are checked (`calls`).

use bytes::Bytes;
use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb::{
    AuthRoleAddRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest,
};
use prost::Message as _;

use crate::auto_join::member::Command;
use crate::auto_join::tasks::Sim;
use crate::auto_join::{OBSERVER, REQUEST_TIMEOUT_MS, World};

/// Writes through random machines while there are faults.
pub async fn run(sim: Sim) {
    while !sim.world().is_calm() {
        sim.delay(400).await;
        let host = sim.world().rng.below(OBSERVER as u64) as usize;
        let Some((kind, body)) = sim.world().draw_write(host) else { continue };
        let client = sim.clone();
        sim.spawn(async move {
            let command = |caller| Command::Propose(kind, body.into(), caller);
            let _ = client.ask(host, REQUEST_TIMEOUT_MS, command).await;
        });
    }
}

impl World {
    fn draw_write(&mut self, host: usize) -> Option<(RequestKind, Vec<u8>)> {
        let revision = self.running(host).filter(|m| m.is_serving)?.node.view().position().revision;
        let (number, rng) = (self.rng.number(), &mut self.rng);
        let (key, lease) = (Bytes::from(format!("k{}", rng.below(8))), rng.around(1, 3));
        Some(match rng.below(12) {
            0 => {
                let grant = LeaseGrantRequest { id: lease, ttl: rng.around(5, 30) };
                (RequestKind::LeaseGrant, grant.encode_to_vec())
            }
            1 => {
                let add = AuthRoleAddRequest { name: number.to_string() };
                (RequestKind::AuthRoleAdd, add.encode_to_vec())
            }
            2 => {
                let compact =
                    CompactionRequest { revision: (revision - 5).max(1), physical: false };
                (RequestKind::Compaction, compact.encode_to_vec())
            }
            3 | 4 => {
                let range_end = rng.pick(&["", "l"]).into();
                let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
                (RequestKind::DeleteRange, delete.encode_to_vec())
            }
            kind => {
                let value = number.to_string().repeat(rng.pick(&[1, 1, 100])).into();
                let lease = if kind < 8 { lease } else { 0 };
                let put = PutRequest { key, value, lease, ..PutRequest::default() };
                (RequestKind::Put, put.encode_to_vec())
            }
        })
    }
}
