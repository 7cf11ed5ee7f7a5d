//! Checks the stored versions that a write depends on for damage, before the write is proposed.
//! Once in the log, the write can no longer be rejected, and would stall the member.

use bytes::Bytes;
use etch_api::pb::etcdserverpb::request_op::Request;
use etch_api::pb::etcdserverpb::{Compare, PutRequest, TxnRequest};

use super::compare::{holds, reads_value};
use crate::mvcc::{IsCanceled, ReadError, Reading, Store, View as _};

/// The parts of a write that may need a damaged version.
#[derive(Debug, Default)]
pub struct Inputs {
    compares: Vec<Compare>,
    /// The keys whose value or lease a put keeps.
    kept: Vec<Bytes>,
}

impl Inputs {
    /// Adds a put, if it depends on the key's stored value or lease.
    #[inline]
    pub fn add_put(&mut self, put: &PutRequest) {
        if put.ignore_value || put.ignore_lease {
            self.kept.push(put.key.clone());
        }
    }

    /// Adds the comparisons and puts of a transaction that depend on stored versions. All branches
    /// count, because none is chosen yet.
    pub fn add_txn(&mut self, store: &Store, txn: &TxnRequest) {
        let has_unknown = store.unknown.has_any();
        self.compares.extend(txn.compare.iter().filter(|c| has_unknown || reads_value(c)).cloned());
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Request::RequestPut(put)) => self.add_put(put),
                Some(Request::RequestTxn(nested)) => self.add_txn(store, nested),
                _ => {}
            }
        }
    }

    /// Whether the write depends only on the index and on no stored version, as most writes do.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.compares.is_empty() && self.kept.is_empty()
    }

    /// Fails if a version that the write depends on is damaged. Also fails, with
    /// [`ReadError::would_block`], rather than wait for the disk or take long.
    pub fn check_inline(&self, store: &Store) -> Result<(), ReadError> {
        self.check(store, Reading::Inline)
    }

    /// Like [`Self::check_inline`], on a thread that may block. Fails once `is_canceled` returns true.
    pub fn check_until(&self, store: &Store, is_canceled: IsCanceled<'_>) -> Result<(), ReadError> {
        self.check(store, Reading::Blocking(is_canceled))
    }

    fn check(&self, store: &Store, reading: Reading<'_>) -> Result<(), ReadError> {
        let read = store.read(reading, |view| {
            for compare in &self.compares {
                holds(view, compare)?;
            }
            for old in self.kept.iter().filter_map(|key| view.get(key, view.revision)) {
                view.proceed()?;
                view.value(old.modified)?;
            }
            Ok(())
        });
        match read {
            // A compaction that overtakes the check is no reason to refuse the write.
            Err(ReadError::Request(_)) => Ok(()),
            read => read,
        }
    }
}
