//! The parts of the replicated state that any thread may read, also while entries are applied.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use etch_api::pb::etcdserverpb::AlarmType;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::alarm::Alarms;
use crate::auth::Auth;
use crate::digest::Digests;
use crate::lease::Lessor;
use crate::members::Members;
use crate::mvcc::Store;
use crate::quota::Quota;
use crate::txn::Reply;
use crate::watch::Hub;

/// The tables other than the keys. Shared with readers; only apply writes.
pub(crate) struct Tables {
    pub lessor: Arc<Lessor>,
    pub members: Arc<RwLock<Members>>,
    pub alarms: Arc<RwLock<Alarms>>,
    pub auth: Arc<Auth>,
    pub quota: Arc<Quota>,
    pub digests: Arc<Digests>,
    /// A cache of the alarms, which every entry checks.
    pub flags: Flags,
    pub persist_checkpoints: bool,
}

/// The active alarms as flags.
#[derive(Debug, Default)]
pub(crate) struct Flags {
    corrupt: AtomicBool,
    no_space: AtomicBool,
}

impl Flags {
    fn is_corrupt(&self) -> bool {
        self.corrupt.load(Ordering::Acquire)
    }

    pub(crate) fn set(&self, alarms: &Alarms) {
        self.corrupt.store(alarms.is_up(AlarmType::Corrupt), Ordering::Release);
        self.no_space.store(alarms.is_up(AlarmType::Nospace), Ordering::Release);
    }
}

impl Tables {
    pub fn is_corrupt(&self) -> bool {
        self.flags.is_corrupt()
    }

    pub fn is_out_of_space(&self) -> bool {
        self.flags.no_space.load(Ordering::Acquire)
    }

    /// Whether lease checkpoints are stored: with the feature gate, and from cluster version 3.6 on.
    pub fn persists_checkpoints(&self) -> bool {
        let members = self.members.read();
        self.persist_checkpoints || members.storage_version().is_some()
    }

    pub fn members_mut(&self) -> RwLockWriteGuard<'_, Members> {
        self.members.write()
    }

    pub fn alarms_mut(&self) -> RwLockWriteGuard<'_, Alarms> {
        self.alarms.write()
    }
}

/// Handles to the keys, the watches and the other tables of a [`State`](crate::State).
#[derive(Clone)]
pub struct SharedState {
    pub(crate) store: Arc<Store>,
    pub(crate) hub: Arc<Hub>,
    pub(crate) tables: Arc<Tables>,
}

impl SharedState {
    /// The MVCC key-value store.
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// The hub that routes events to watch streams.
    pub fn hub(&self) -> &Arc<Hub> {
        &self.hub
    }

    /// The leases.
    pub fn lessor(&self) -> &Arc<Lessor> {
        &self.tables.lessor
    }

    /// Users, roles and permissions.
    pub fn auth(&self) -> &Arc<Auth> {
        &self.tables.auth
    }

    /// The digests of the recent entries.
    pub fn digests(&self) -> &Arc<Digests> {
        &self.tables.digests
    }

    /// The quota.
    pub fn quota(&self) -> &Arc<Quota> {
        &self.tables.quota
    }

    /// The member table, for sharing.
    pub fn shared_members(&self) -> &Arc<RwLock<Members>> {
        &self.tables.members
    }

    /// The alarms, for sharing.
    pub fn shared_alarms(&self) -> &Arc<RwLock<Alarms>> {
        &self.tables.alarms
    }

    /// The member table.
    pub fn members(&self) -> RwLockReadGuard<'_, Members> {
        self.tables.members.read()
    }

    /// A reply with only the revision.
    pub fn empty_reply(&self) -> Reply {
        Reply::new(self.store.revision(), Bytes::new())
    }
}
