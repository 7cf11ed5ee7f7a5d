//! The digest of the state after each entry, which members compare. Each part is a sum of row hashes, so a change costs
//! one subtraction and one addition. Nothing of it is stored. Not here: the comparison (`etch_raft_node::comparison`).
//!
//! The digest omits everything that may differ between healthy members, and hashes fields, not
//! their encoding. Changing the hash or its fields requires a new version in the URL path from
//! which members fetch each other's digests.

use std::collections::VecDeque;

use etch_api::pb::etcdserverpb::AlarmType;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::auth::View;
use crate::lease::Lessor;
pub use crate::row_hash::RowName;
use crate::row_hash::hash_row;
use crate::shared::Tables;

/// The number of recent digests that are kept. The same number of checkpoint digests is kept in addition.
const KEPT: usize = 1024;
/// The digest of every log index that is a multiple of this number is a checkpoint, which is kept longer than other
/// digests. Members whose applied indexes are far apart compare checkpoints.
const CHECKPOINT_INTERVAL: u64 = 256;

/// The hashes of the replicated state after one log entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// The entry's index.
    pub index: u64,
    /// The store's revision.
    pub revision: i64,
    /// The hash of all live keys, with all their fields. Old versions are omitted, because they
    /// depend on the progress of compactions.
    pub keys: u64,
    /// The hash of the leases.
    pub leases: u64,
    /// The hash of users, roles and permissions.
    pub users: u64,
    /// The hash of the voter and learner ids, and of the alarms.
    pub members: u64,
}

/// The rows of the users' and the leases' digests, with their hashes. It reads all leases, so do not
/// call it on an event loop.
pub fn named_rows(auth: &View, lessor: &Lessor) -> Vec<(RowName, u64)> {
    let leases = lessor.row_hashes().map(|(id, hash)| (RowName::Lease(id), hash));
    auth.digest_rows().into_iter().chain(leases).collect()
}

/// The digests of a member's recent entries.
#[derive(Debug, Default)]
pub struct Digests(Mutex<Rings>);

#[derive(Debug, Default)]
struct Rings {
    newest: VecDeque<Digest>,
    checkpoints: VecDeque<Digest>,
}

impl Digests {
    /// The digest after the last applied entry.
    pub fn latest(&self) -> Digest {
        self.0.lock().newest.back().copied().unwrap_or_default()
    }

    /// The newest checkpoint digest. Members retain checkpoints longer than other digests.
    pub fn checkpoint(&self) -> Option<Digest> {
        self.0.lock().checkpoints.back().copied()
    }

    /// The digest after this entry, if it is kept.
    pub fn at(&self, index: u64) -> Option<Digest> {
        let rings = self.0.lock();
        [&rings.newest, &rings.checkpoints].into_iter().find_map(|ring| {
            ring.binary_search_by_key(&index, |digest| digest.index).ok().map(|at| ring[at])
        })
    }
}

impl Rings {
    fn push(&mut self, digest: Digest) {
        let push = |ring: &mut VecDeque<Digest>| {
            if ring.len() == KEPT {
                ring.pop_front();
            }
            ring.push_back(digest);
        };
        push(&mut self.newest);
        if digest.index.is_multiple_of(CHECKPOINT_INTERVAL) {
            push(&mut self.checkpoints);
        }
    }
}

/// Computes the digest after each applied entry. Members change rarely, and are rehashed
/// only when they do.
#[derive(Default)]
pub(crate) struct Recorder {
    members: u64,
    unpublished: Vec<Digest>,
}

impl Recorder {
    /// Hashes members and alarms. Names and URLs are left out: old releases of etcd did not keep them in the database.
    pub fn read_members(&mut self, tables: &Tables) {
        let alarms = tables.alarms.read().list(AlarmType::None);
        let alarms = alarms.iter().map(|a| hash_row(&[b"alarm"], &[a.member_id, a.alarm as u64]));
        let members = tables.members.read();
        let members = members.iter().map(|m| hash_row(&[], &[m.id, m.is_learner.into()]));
        self.members = members.chain(alarms).fold(0, u64::wrapping_add);
    }

    /// Computes the state digest after the entry at `index`, and keeps it until the next `publish`. `keys` is the hash
    /// of all live keys.
    pub fn record(
        &mut self,
        index: u64,
        (revision, keys): (i64, u64),
        auth: &View,
        tables: &Tables,
    ) {
        let leases = tables.lessor.digest();
        let users = auth.digest();
        let members = self.members;
        self.unpublished.push(Digest { index, revision, keys, leases, users, members });
    }

    /// Moves the digests that `record` has computed to the shared `digests`, where other threads can read them.
    pub fn publish(&mut self, digests: &Digests) {
        let mut rings = digests.0.lock();
        self.unpublished.drain(..).for_each(|digest| rings.push(digest));
    }

    /// Like `publish`, but discards all earlier digests in `digests`.
    pub fn publish_alone(&mut self, digests: &Digests) {
        let mut rings = Rings::default();
        self.unpublished.drain(..).for_each(|digest| rings.push(digest));
        *digests.0.lock() = rings;
    }
}
