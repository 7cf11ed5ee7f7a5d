//! The permissions that each request needs. The same checks run before a read, before a watch, and
//! when an entry is applied.

use std::collections::BTreeSet;

use etch_api::Error;
use etch_api::pb::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request,
};

use super::view::Access::{Read, Write};
use super::{View, Who};
use crate::lease::Lessor;

/// Checks the permission to attach a key to a lease.
type CheckLease<'a> = &'a mut dyn FnMut(i64) -> Result<(), Error>;

impl View {
    /// Checks the permission to read a range.
    pub fn check_read(&self, who: Who<'_>, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        self.check(who, Read, key, range_end)
    }

    /// Checks that the caller may read all keys of a range request.
    pub fn check_range(&self, who: Who<'_>, request: &RangeRequest) -> Result<(), Error> {
        self.check(who, Read, &request.key, &request.range_end)
    }

    /// Checks that the caller may read all keys of a watch. `key` is as the client sent it: an empty key stands for the
    /// smallest key.
    pub fn check_watch(&self, who: Who<'_>, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        let key = if key.is_empty() { b"\0" } else { key };
        self.check(who, Read, key, range_end)
    }

    /// Checks a put. Attaching a key to a lease needs the permission to revoke that lease.
    pub fn check_put(
        &self,
        who: Who<'_>,
        lessor: &Lessor,
        request: &PutRequest,
    ) -> Result<(), Error> {
        self.check_put_with(who, request, &mut |lease| self.check_lease_writes(who, lessor, lease))
    }

    fn check_put_with(
        &self,
        who: Who<'_>,
        request: &PutRequest,
        check_lease: CheckLease<'_>,
    ) -> Result<(), Error> {
        self.check(who, Write, &request.key, b"")?;
        if request.lease != 0 {
            check_lease(request.lease)?;
        }
        if request.prev_kv {
            self.check(who, Read, &request.key, b"")?;
        }
        Ok(())
    }

    /// Checks that the caller may write all keys of a delete request, and also read them if `prev_kv` is set.
    pub fn check_delete(&self, who: Who<'_>, request: &DeleteRangeRequest) -> Result<(), Error> {
        self.check(who, Write, &request.key, &request.range_end)?;
        if request.prev_kv {
            self.check(who, Read, &request.key, &request.range_end)?;
        }
        Ok(())
    }

    /// Checks the caller's permissions for the compares and both branches of a transaction, whichever branch will run.
    pub fn check_txn(
        &self,
        who: Who<'_>,
        lessor: &Lessor,
        request: &TxnRequest,
    ) -> Result<(), Error> {
        if !self.is_enabled() {
            return Ok(());
        }
        // The check of a lease visits all its keys, so each lease is checked only once.
        let mut checked = BTreeSet::new();
        self.check_txn_with(who, request, &mut |lease| match checked.insert(lease) {
            true => self.check_lease_writes(who, lessor, lease),
            false => Ok(()),
        })
    }

    fn check_txn_with(
        &self,
        who: Who<'_>,
        request: &TxnRequest,
        check_lease: CheckLease<'_>,
    ) -> Result<(), Error> {
        for compare in &request.compare {
            self.check(who, Read, &compare.key, &compare.range_end)?;
        }
        for op in request.success.iter().chain(&request.failure) {
            self.check_op(who, op, check_lease)?;
        }
        Ok(())
    }

    fn check_op(
        &self,
        who: Who<'_>,
        op: &RequestOp,
        check_lease: CheckLease<'_>,
    ) -> Result<(), Error> {
        match &op.request {
            Some(Request::RequestRange(range)) => self.check_range(who, range),
            Some(Request::RequestPut(put)) => self.check_put_with(who, put, check_lease),
            Some(Request::RequestDeleteRange(delete)) => self.check_delete(who, delete),
            Some(Request::RequestTxn(txn)) => self.check_txn_with(who, txn, check_lease),
            None => Ok(()),
        }
    }

    /// Checks a revocation, renewal or attachment: the caller must be allowed to write all keys of the lease.
    pub fn check_lease_writes(
        &self,
        who: Who<'_>,
        lessor: &Lessor,
        lease: i64,
    ) -> Result<(), Error> {
        self.check_lease(who, Write, lessor, lease)
    }

    /// Checks the permission to list a lease's keys.
    pub fn check_lease_reads(
        &self,
        who: Who<'_>,
        lessor: &Lessor,
        lease: i64,
    ) -> Result<(), Error> {
        self.check_lease(who, Read, lessor, lease)
    }

    fn check_lease(
        &self,
        who: Who<'_>,
        access: super::view::Access,
        lessor: &Lessor,
        lease: i64,
    ) -> Result<(), Error> {
        if lease == 0 || self.check_admin(who).is_ok() {
            return Ok(());
        }
        let keys = lessor.keys(lease).unwrap_or_default();
        #[cfg(test)]
        super::tests::CHECKED_LEASE_KEYS.with(|count| count.set(count.get() + keys.len()));
        keys.iter().try_for_each(|key| self.check(who, access, key, b""))
    }
}
