//! The space quota, and the estimated size of a request by etcd's own rule, so that both refuse at
//! the same point. Network threads check it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use etch_api::pb::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op::Request};
use etch_disk::backend::Backend;

/// The number of bytes that a lease grant is charged against the quota.
pub const LEASE_COST: u64 = 64;
/// The overhead in bytes that a put is charged in addition to its key and value.
const KEY_COST: u64 = 256;

/// Returns the number of bytes that a put is charged against the quota.
pub fn put_cost(request: &PutRequest) -> u64 {
    KEY_COST + request.key.len() as u64 + request.value.len() as u64
}

/// Returns the number of bytes that a transaction is charged against the quota: the cost of the puts in its more
/// expensive branch, or 0 if it has no put.
pub fn txn_cost(request: &TxnRequest) -> u64 {
    let branch = |ops: &[RequestOp]| ops.iter().map(op_cost).sum::<u64>();
    branch(&request.success).max(branch(&request.failure))
}

fn op_cost(op: &RequestOp) -> u64 {
    match &op.request {
        Some(Request::RequestPut(put)) => put_cost(put),
        Some(Request::RequestTxn(txn)) => txn_cost(txn),
        _ => 0,
    }
}

/// The space quota. It counts the pages in use, not the size of the file.
pub struct Quota {
    /// The quota in bytes; 0 means no limit.
    limit: u64,
    backend: Arc<dyn Backend>,
    /// Bytes in use at the node's last commit. A defragmentation's commits do not update it.
    in_use: AtomicU64,
    /// Bytes that wait to be committed.
    pending: AtomicU64,
    /// The cost of the last request for which there was no room.
    refused: AtomicU64,
    is_reclaiming: AtomicBool,
}

impl Quota {
    /// A quota over this file.
    pub fn new(limit: u64, backend: Arc<dyn Backend>) -> Self {
        let in_use = AtomicU64::new(backend.size_in_use());
        Self {
            limit,
            backend,
            in_use,
            pending: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            is_reclaiming: AtomicBool::new(false),
        }
    }

    /// The limit in bytes; 0 is none.
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Bytes in use, without what waits to be committed.
    pub fn in_use(&self) -> u64 {
        self.in_use.load(Ordering::Relaxed)
    }

    /// True if there is room for a request of this cost.
    pub fn allows(&self, cost: u64) -> bool {
        if cost == 0 || self.limit == 0 {
            return true;
        }
        let wanted = self.pending.load(Ordering::Relaxed) + cost;
        // Measure the file again before refusing. Both figures are upper bounds, so it is enough that one fits.
        self.in_use() + wanted < self.limit || self.backend.size_in_use() + wanted < self.limit
    }

    /// Like [`Self::allows`], for a client's request. Remembers the cost of a refused request.
    pub fn admit(&self, cost: u64) -> bool {
        let is_allowed = self.allows(cost);
        if !is_allowed {
            self.refused.store(cost, Ordering::Relaxed);
        }
        is_allowed
    }

    /// Whether a quarter of the quota would stay free if the last refused request were repeated.
    pub fn has_ample_room(&self) -> bool {
        self.allows(self.limit / 4 + self.refused.load(Ordering::Relaxed))
    }

    /// Whether the space in use includes history that a compaction has yet to remove from the file. A follower leaves
    /// the quota to its leader then: its slow disk must not raise the alarm of the whole cluster.
    pub fn is_reclaiming(&self) -> bool {
        self.is_reclaiming.load(Ordering::Relaxed)
    }

    pub(crate) fn set_reclaiming(&self, is_reclaiming: bool) {
        self.is_reclaiming.store(is_reclaiming, Ordering::Relaxed);
    }

    /// Records the number of bytes that wait to be committed.
    pub(crate) fn spent(&self, pending_bytes: usize) {
        self.pending.store(pending_bytes as u64, Ordering::Relaxed);
    }

    /// Measures the file again after a commit.
    pub(crate) fn measured(&self, pending_bytes: usize) {
        self.in_use.store(self.backend.size_in_use(), Ordering::Relaxed);
        self.spent(pending_bytes);
    }
}

#[cfg(test)]
mod tests {
    use etch_disk::backend::{Bolt, Options};
    use etch_disk::fs::MemDisk;

    use super::*;

    fn put(value: usize) -> RequestOp {
        let put =
            PutRequest { key: "k".into(), value: vec![0; value].into(), ..PutRequest::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    }

    #[test]
    fn there_is_no_ample_room_while_the_refused_request_would_fill_the_quota() {
        let disk = Arc::new(MemDisk::new());
        let file = Bolt::open(disk, "/db".as_ref(), Options::default()).unwrap();
        let quota = Quota::new(1_000_000, file);
        quota.spent(500_000);
        assert!(quota.has_ample_room());
        assert!(!quota.admit(600_000) && !quota.has_ample_room());
        quota.spent(0);
        assert!(quota.has_ample_room());
    }

    #[test]
    fn a_transaction_costs_its_larger_branch_nested_ones_too() {
        let inner = TxnRequest { success: vec![put(9)], ..TxnRequest::default() };
        let nested = RequestOp { request: Some(Request::RequestTxn(inner)) };
        let txn = TxnRequest {
            success: vec![put(1)],
            failure: vec![put(0), nested],
            ..TxnRequest::default()
        };
        assert_eq!(txn_cost(&txn), 257 + 266);
        assert_eq!(txn_cost(&TxnRequest::default()), 0);
    }
}
