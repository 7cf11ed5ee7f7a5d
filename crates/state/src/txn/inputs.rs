//! Checks the stored versions that a write depends on for damage, before the write is proposed.
//! Once in the log, the write can no longer be rejected, and would stall the member.

use std::io;

use etch_api::pb::etcdserverpb::request_op::Request;
use etch_api::pb::etcdserverpb::{Compare, PutRequest, TxnRequest};

use super::compare::{holds, reads_value};
use crate::mvcc::{Paging, Pinned, ReadError, Store, View as _};

/// The parts of a write that may need a damaged version.
pub struct Inputs<'a> {
    store: &'a Store,
    compares: Vec<&'a Compare>,
    puts: Vec<&'a PutRequest>,
}

impl<'a> Inputs<'a> {
    /// An empty set.
    pub fn new(store: &'a Store) -> Self {
        Self { store, compares: Vec::new(), puts: Vec::new() }
    }

    /// Adds a put, if it depends on the key's stored value or lease.
    #[inline]
    pub fn add_put(&mut self, put: &'a PutRequest) {
        if put.ignore_value || put.ignore_lease {
            self.puts.push(put);
        }
    }

    /// Adds the comparisons and puts of a transaction that depend on stored versions. All branches
    /// count, because none is chosen yet.
    pub fn add_txn(&mut self, txn: &'a TxnRequest) {
        let has_unknown = self.store.unknown.has_any();
        self.compares.extend(txn.compare.iter().filter(|c| has_unknown || reads_value(c)));
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Request::RequestPut(put)) => self.add_put(put),
                Some(Request::RequestTxn(nested)) => self.add_txn(nested),
                _ => {}
            }
        }
    }

    /// Whether the write depends only on the index and on no stored version, as most writes do.
    pub fn is_empty(&self) -> bool {
        self.compares.is_empty() && self.puts.is_empty()
    }

    /// Fails if a version that the write depends on is damaged. It waits for the disk for single
    /// keys, but for a range only if the file is known to be damaged.
    pub fn check(&self) -> Result<(), ReadError> {
        for compare in &self.compares {
            let may_wait =
                compare.range_end.is_empty() || self.store.backend().snapshot().is_damaged();
            self.read(may_wait, |view| holds(view, compare).map(drop))?;
        }
        self.puts.iter().try_for_each(|put| {
            self.read(true, |view| {
                view.get(&put.key, view.revision)
                    .map_or(Ok(()), |old| view.value(old.modified).map(drop))
            })
        })
    }

    fn read(
        &self,
        may_wait: bool,
        read: impl Fn(&Pinned<'_>) -> io::Result<()>,
    ) -> Result<(), ReadError> {
        let with = |paging: Paging| self.store.read(paging.into(), |view| Ok(read(view)?));
        let read = match with(Paging::Refuse) {
            Err(error) if error.would_block() && may_wait => with(Paging::Wait),
            read => read,
        };
        match read {
            Err(error @ ReadError::Io(_)) if !error.would_block() => Err(error),
            _ => Ok(()),
        }
    }
}
