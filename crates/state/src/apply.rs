//! Applies log entries: what each kind of request does to the tables, and its response. The result depends
//! only on the entry and the tables, never on the clock, the member's role or the caller.
//!
//! This module dispatches the requests, and enforces alarms and the quota.

use std::sync::Arc;

use bytes::Bytes;
use etch_api::committed::{self, ClusterMemberAttrSetRequest, decode_txn};
use etch_api::decode::Broken;
use etch_api::internal::{InternalEntry, RequestKind};
use etch_api::pb::etcdserverpb::{
    AlarmRequest, AlarmResponse, AlarmType, CompactionRequest, DeleteRangeRequest,
    LeaseCheckpointRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, PutRequest,
    RangeRequest, TxnRequest, alarm_request::AlarmAction, request_op::Request,
};
use etch_api::pb::membershippb::{ClusterVersionSetRequest, DowngradeInfoSetRequest};
use etch_api::{Error, KeyRange};
use prost::{Message, Name};

use crate::alarm::Origin;
use crate::auth::{View, Who};
use crate::lease::Lessor;
use crate::members::Downgrade;
use crate::mvcc::WriteBatch;
use crate::shared::Tables;
use crate::txn::Reply;
use crate::version::{Version, too_new};
use crate::{quota, txn};

/// Effects of an entry other than its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The entry has no side effect.
    None,
    /// The entry was applied, but exceeded the quota: the NOSPACE alarm must be raised.
    QuotaExceeded,
    /// An alarm was raised or cleared.
    AlarmsChanged,
    /// A compaction to this revision has begun.
    Compaction(i64),
    /// The cluster version was set.
    ClusterVersion {
        /// The new version.
        version: Version,
        /// The previous version; `None` in a new cluster.
        before: Option<Version>,
    },
}

/// The outcome of one entry.
#[derive(Clone, Debug)]
pub struct Applied {
    /// The request's ID, which identifies the waiting caller.
    pub id: u64,
    /// The response to the caller.
    pub result: Result<Reply, Error>,
    /// The entry's side effect.
    pub effect: Effect,
    /// The kind of request; `None` if it is unknown.
    pub kind: Option<RequestKind>,
}

pub(crate) type Outcome = Result<(Reply, Effect), Error>;

/// The state while a batch is applied: the open write batch and the other tables.
pub(crate) struct Applying<'a> {
    pub batch: WriteBatch<'a>,
    pub tables: &'a Tables,
    /// The permissions as of the last entry.
    pub auth: Arc<View>,
}

impl Applying<'_> {
    /// Applies the entry at `index`. If no caller waits for the response (`is_awaited` is false),
    /// no key is read to build it.
    pub fn apply(&mut self, index: u64, entry: &InternalEntry, is_awaited: bool) -> Applied {
        self.batch.kept.clear();
        let before = self.batch.revision();
        let (result, effect) = match self.dispatch(index, entry, is_awaited) {
            Ok((reply, effect)) => {
                (Ok(Reply { has_changed_keys: self.batch.revision() > before, ..reply }), effect)
            }
            Err(why) => (Err(why), Effect::None),
        };
        Applied { id: entry.id, result, effect, kind: entry.kind }
    }

    fn dispatch(&mut self, index: u64, entry: &InternalEntry, is_awaited: bool) -> Outcome {
        let Some(kind) = entry.kind else { return Ok((self.reply(Bytes::new()), Effect::None)) };
        if self.tables.is_corrupt() && is_refused_when_corrupt(kind) {
            return Err(Error::Corrupt);
        }
        let body = &entry.body;
        let who = Who { username: &entry.username, revision: entry.auth_revision };
        match kind {
            RequestKind::Put => self.put(who, &mut decode(body), is_awaited),
            RequestKind::Range => self.range(who, &mut decode(body), is_awaited),
            RequestKind::DeleteRange => self.delete_range(who, &mut decode(body), is_awaited),
            RequestKind::Txn => self.txn(who, &mut expect_decoded(decode_txn(body)), is_awaited),
            RequestKind::Compaction => self.compact(&decode(body)),
            RequestKind::LeaseGrant => self.grant(&decode(body)),
            RequestKind::LeaseRevoke => self.revoke(who, &decode(body)),
            RequestKind::LeaseCheckpoint => self.checkpoint(&decode(body)),
            RequestKind::Alarm => Ok(self.alarm(Origin::of(who), &decode(body))),
            RequestKind::ClusterVersionSet => Ok(self.set_version(&decode(body))),
            RequestKind::ClusterMemberAttrSet => Ok(self.set_attributes(decode(body))),
            RequestKind::DowngradeInfoSet => Ok(self.set_downgrade(decode(body))),
            // Only etcd's tests send it; it has no effect.
            RequestKind::DowngradeVersionTest => Ok((self.reply(Bytes::new()), Effect::None)),
            kind => self.auth_entry(kind, body, who, index, entry.id),
        }
    }

    pub(crate) fn reply(&self, body: Bytes) -> Reply {
        Reply::new(self.batch.revision(), body)
    }

    /// Checks a request that adds about `cost` bytes to the database. Fails if the NOSPACE alarm is active, unless
    /// `cost` is 0. Returns `Effect::QuotaExceeded` if the request may be applied but exceeds the quota.
    fn check_space(&self, cost: u64) -> Result<Effect, Error> {
        if cost == 0 {
            return Ok(Effect::None);
        }
        if self.tables.is_out_of_space() {
            return Err(Error::NoSpace);
        }
        Ok(if self.tables.quota.admit(cost) { Effect::None } else { Effect::QuotaExceeded })
    }

    /// Prepares to check a non-admin user's permission for each key of a lease. Adds the number of these keys to the
    /// batch's work count, and fails if damaged data hides which keys are attached to leases.
    fn count_lease_check(&mut self, who: Who<'_>, lease: i64) -> Result<(), Error> {
        if lease != 0 && self.auth.check_admin(who).is_err() {
            self.batch.count_visited(self.tables.lessor.key_count(lease) as u64);
            self.batch.require_leases()?;
        }
        Ok(())
    }

    fn count_lease_checks(&mut self, who: Who<'_>, request: &TxnRequest) -> Result<(), Error> {
        for op in request.success.iter().chain(&request.failure) {
            match &op.request {
                Some(Request::RequestPut(put)) => self.count_lease_check(who, put.lease)?,
                Some(Request::RequestTxn(nested)) => self.count_lease_checks(who, nested)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn put(&mut self, who: Who<'_>, request: &mut PutRequest, is_awaited: bool) -> Outcome {
        let effect = self.check_space(quota::put_cost(request))?;
        self.count_lease_check(who, request.lease)?;
        self.auth.check_put(who, &self.tables.lessor, request)?;
        request.prev_kv &= is_awaited;
        let mut leases: &Lessor = &self.tables.lessor;
        Ok((txn::put(&mut self.batch, &mut leases, request)?, effect))
    }

    fn range(&mut self, who: Who<'_>, request: &mut RangeRequest, is_awaited: bool) -> Outcome {
        self.auth.check_range(who, request)?;
        if !is_awaited {
            strip_range(request);
        }
        Ok((txn::range(&mut self.batch, request)?, Effect::None))
    }

    fn delete_range(
        &mut self,
        who: Who<'_>,
        request: &mut DeleteRangeRequest,
        is_awaited: bool,
    ) -> Outcome {
        self.auth.check_delete(who, request)?;
        request.prev_kv &= is_awaited;
        let mut leases: &Lessor = &self.tables.lessor;
        Ok((txn::delete_range(&mut self.batch, &mut leases, request)?, Effect::None))
    }

    fn txn(&mut self, who: Who<'_>, request: &mut TxnRequest, is_awaited: bool) -> Outcome {
        let effect = self.check_space(quota::txn_cost(request))?;
        self.count_lease_checks(who, request)?;
        self.auth.check_txn(who, &self.tables.lessor, request)?;
        if !is_awaited {
            strip_reads(request);
        }
        let mut leases: &Lessor = &self.tables.lessor;
        Ok((txn::txn(&mut self.batch, &mut leases, request)?, effect))
    }

    fn compact(&mut self, request: &CompactionRequest) -> Outcome {
        self.batch.compact(request.revision)?;
        self.tables.quota.set_reclaiming(true);
        // etcd learns the revision for its answer by reading a range, and counts that.
        self.batch.stats().ranges.add(1);
        Ok((self.reply(Bytes::new()), Effect::Compaction(request.revision)))
    }

    fn grant(&mut self, request: &LeaseGrantRequest) -> Outcome {
        let effect = self.check_space(quota::LEASE_COST)?;
        let lessor = &self.tables.lessor;
        let ttl = lessor.grant(request.id, request.ttl, self.batch.pending_mut())?;
        let response = LeaseGrantResponse { id: request.id, ttl, ..LeaseGrantResponse::default() };
        Ok((self.reply(response.encode_to_vec().into()), effect))
    }

    /// Deletes the lease and all its keys in one revision.
    fn revoke(&mut self, who: Who<'_>, request: &LeaseRevokeRequest) -> Outcome {
        let lessor = &self.tables.lessor;
        self.count_lease_check(who, request.id)?;
        self.batch.require_leases()?;
        self.auth.check_lease_writes(who, lessor, request.id)?;
        let keys = lessor.revoke(request.id, self.batch.pending_mut())?;
        let mut leases: &Lessor = lessor;
        self.batch.txn_begin();
        for key in keys {
            self.batch.delete_range(&mut leases, &KeyRange::Single(key));
        }
        self.batch.txn_end();
        Ok((self.reply(Bytes::new()), Effect::None))
    }

    fn checkpoint(&mut self, request: &LeaseCheckpointRequest) -> Outcome {
        let persist = self.tables.persists_checkpoints();
        for checkpoint in &request.checkpoints {
            let id = checkpoint.id;
            let remaining = checkpoint.remaining_ttl;
            self.tables.lessor.checkpoint(id, remaining, persist, self.batch.pending_mut());
        }
        Ok((self.reply(Bytes::new()), Effect::None))
    }

    fn alarm(&mut self, origin: Origin, request: &AlarmRequest) -> (Reply, Effect) {
        // Like etcd, this also stores alarms of unknown types.
        let kind = request.alarm;
        let mut table = self.tables.alarms_mut();
        let batch = self.batch.pending_mut();
        let (alarms, effect) = match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Activate) if kind != i32::from(AlarmType::None) => (
                vec![table.activate(request.member_id, kind, origin, batch)],
                Effect::AlarmsChanged,
            ),
            Ok(AlarmAction::Deactivate) => {
                let down = table.deactivate(request.member_id, kind, batch);
                (down.into_iter().collect(), Effect::AlarmsChanged)
            }
            Ok(AlarmAction::Get) => (table.list(kind), Effect::None),
            _ => (Vec::new(), Effect::None),
        };
        self.tables.flags.set(&table);
        drop(table);
        let response = AlarmResponse { alarms, ..AlarmResponse::default() };
        (self.reply(response.encode_to_vec().into()), effect)
    }

    fn set_version(&mut self, request: &ClusterVersionSetRequest) -> (Reply, Effect) {
        let version = request
            .ver
            .parse()
            .unwrap_or_else(|()| panic!("`{}` was proposed as a cluster version", request.ver));
        if let Some(why) = too_new(version) {
            panic!("invariant I3: {why}");
        }
        let mut members = self.tables.members_mut();
        let before = members.version();
        members.set_version(version, self.batch.pending_mut());
        drop(members);
        (self.reply(Bytes::new()), Effect::ClusterVersion { version, before })
    }

    fn set_attributes(&mut self, request: ClusterMemberAttrSetRequest) -> (Reply, Effect) {
        let (name, client_urls) = request.member_attributes.unwrap_or_default().to_text();
        let batch = self.batch.pending_mut();
        self.tables.members_mut().set_attributes(request.member_id, name, client_urls, batch);
        (self.reply(Bytes::new()), Effect::None)
    }

    fn set_downgrade(&mut self, request: DowngradeInfoSetRequest) -> (Reply, Effect) {
        let target_version = if request.enabled { request.ver } else { String::new() };
        let downgrade = Downgrade { target_version, enabled: request.enabled };
        self.tables.members_mut().set_downgrade(downgrade, self.batch.pending_mut());
        (self.reply(Bytes::new()), Effect::None)
    }
}

/// Removes the reads that only the response needs from a transaction. Call this after the
/// permission check, which depends on these fields.
fn strip_reads(request: &mut TxnRequest) {
    for op in request.success.iter_mut().chain(&mut request.failure) {
        match &mut op.request {
            Some(Request::RequestRange(range)) => strip_range(range),
            Some(Request::RequestPut(put)) => put.prev_kv = false,
            Some(Request::RequestDeleteRange(delete)) => delete.prev_kv = false,
            Some(Request::RequestTxn(nested)) => strip_reads(nested),
            None => {}
        }
    }
}

/// Reduces a range request so that it reads no key. The revision is kept, because a compacted or
/// future revision must fail the transaction on every member.
fn strip_range(range: &mut RangeRequest) {
    *range = RangeRequest { revision: range.revision, count_only: true, ..RangeRequest::default() };
}

pub(crate) fn decode<M: Message + Default + Name>(body: &Bytes) -> M {
    expect_decoded(committed::decode(body))
}

/// Unwraps a committed request. Its proposer has decoded it, so an error means a corrupt log.
fn expect_decoded<M>(decoded: Result<M, Broken>) -> M {
    decoded.unwrap_or_else(|e| panic!("invariant I3: a committed request is broken: {e}"))
}

/// Whether requests of this kind are refused while the CORRUPT alarm is active. These are the requests for keys,
/// compactions, and lease grants and revocations.
fn is_refused_when_corrupt(kind: RequestKind) -> bool {
    matches!(
        kind,
        RequestKind::Put
            | RequestKind::Range
            | RequestKind::DeleteRange
            | RequestKind::Txn
            | RequestKind::Compaction
            | RequestKind::LeaseGrant
            | RequestKind::LeaseRevoke
    )
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use etch_api::internal::encode_entry;
    use etch_api::pb::etcdserverpb::RequestOp;
    use etch_disk::backend::{Backend, Batch, Bolt, Bucket, Options};
    use etch_disk::fs::{Disk, MemDisk};

    use super::*;
    use crate::{State, StateConfig};

    fn file() -> Arc<Bolt> {
        let disk: Arc<dyn Disk> = Arc::new(MemDisk::new());
        Bolt::open(disk, Path::new("/db"), Options::default()).unwrap()
    }

    fn open(file: &Arc<Bolt>) -> std::io::Result<State> {
        let config = StateConfig::default();
        State::open(Arc::clone(file) as Arc<dyn Backend>, &config)
    }

    /// A member that kept running would skip requests that only the newer release knows, and
    /// diverge.
    #[test]
    #[should_panic(expected = "invalid downgrade; server version is lower than determined")]
    fn i11716_a_cluster_version_above_ours_ends_the_member() {
        let request = ClusterVersionSetRequest { ver: "3.8.0".into() };
        let entry = encode_entry(1, RequestKind::ClusterVersionSet, &request.encode_to_vec());
        open(&file()).unwrap().apply([(1, 1, &entry)].into_iter(), &mut Vec::new());
    }

    #[test]
    fn the_cluster_version_may_come_from_etcd_3_5() {
        let entry = b"\x08\x07\x12\x03PUT\x1a\x0a/0/version\x22\x053.5.0(\x002\x00";
        let mut state = open(&file()).unwrap();
        state.apply([(1, 1, &Bytes::from_static(entry))].into_iter(), &mut Vec::new());
        let version = state.members().version().map(|version| version.to_string());
        assert_eq!(version.as_deref(), Some("3.5.0"));
    }

    /// A request to the v2 store has its value where a v3 entry has a put.
    #[test]
    fn a_v2_key_that_is_not_utf_8_has_no_effect() {
        let entry = Bytes::from_static(b"\x08\x07\x12\x03PUT\x1a\x04/1/\xd4\x22\x03\x0a\x01\xff");
        let mut done = Vec::new();
        open(&file()).unwrap().apply([(1, 1, &entry)].into_iter(), &mut done);
        assert!(done.iter().all(|done| done.kind.is_none()) && !done.is_empty(), "{done:?}");
    }

    #[test]
    fn an_alarm_of_an_unknown_kind_is_stored() {
        let file = file();
        let mut done = Vec::new();
        let request = AlarmRequest { action: AlarmAction::Activate.into(), member_id: 3, alarm: 5 };
        let entry = encode_entry(1, RequestKind::Alarm, &request.encode_to_vec());
        let mut state = open(&file).unwrap();
        state.apply([(1, 1, &entry)].into_iter(), &mut done);
        file.commit(&mut state.take_commit().0).unwrap();
        let again = open(&file).unwrap();
        assert_eq!(again.shared_alarms().read().list(AlarmType::None).len(), 1);
    }

    #[test]
    fn no_key_is_read_for_a_response_without_a_caller() {
        let op = |request| RequestOp { request: Some(request) };
        let key = Bytes::from("k");
        let value = Bytes::from(vec![b'v'; 1000]);
        let put = PutRequest { key: key.clone(), value, prev_kv: true, ..Default::default() };
        let delete = DeleteRangeRequest { key: key.clone(), prev_kv: true, ..Default::default() };
        let txn = |success| TxnRequest { success, ..Default::default() };
        let read_and_put = |revision| {
            let range = RangeRequest { key: key.clone(), revision, ..Default::default() };
            let nested = txn(vec![op(Request::RequestRange(range))]);
            txn(vec![op(Request::RequestTxn(nested)), op(Request::RequestPut(put.clone()))])
        };
        let requests = [
            (RequestKind::Put, put.encode_to_vec()),
            (RequestKind::Put, put.encode_to_vec()),
            (RequestKind::Txn, read_and_put(0).encode_to_vec()),
            (RequestKind::Txn, read_and_put(99).encode_to_vec()),
            (RequestKind::DeleteRange, delete.encode_to_vec()),
        ];
        let entries = requests.map(|(kind, body)| encode_entry(7, kind, &body));
        let outcomes = |awaited: std::ops::Range<u64>| {
            let mut done = Vec::new();
            let entries = (1..).zip(&entries).map(|(index, data)| (index, 1, data));
            open(&file()).unwrap().apply_awaited(entries, &awaited, u64::MAX, &mut done);
            let values = |reply: Reply| (reply.revision, reply.body.len() / 1000);
            done.into_iter().map(|done| done.result.map(values)).collect::<Vec<_>>()
        };
        let future = Err(Error::FutureRev);
        assert_eq!(outcomes(7..8), [Ok((2, 0)), Ok((3, 1)), Ok((4, 2)), future, Ok((5, 1))]);
        assert_eq!(outcomes(8..9), [Ok((2, 0)), Ok((3, 0)), Ok((4, 0)), future, Ok((5, 0))]);
    }

    #[test]
    fn the_file_of_a_newer_cluster_is_refused() {
        for (version, is_ours) in [("3.6.0", true), ("3.7.0", true), ("3.8.0", false)] {
            let file = file();
            let mut batch = Batch::new();
            batch.put(Bucket::Cluster, &b"clusterVersion"[..], Bytes::from(version));
            file.commit(&mut batch).unwrap();
            let refused = open(&file).err().map(|e| e.to_string());
            assert_eq!(refused.is_none(), is_ours, "{version}: {refused:?}");
            assert!(refused.is_none_or(|why| why.starts_with("invalid downgrade; server version")));
        }
    }
}
