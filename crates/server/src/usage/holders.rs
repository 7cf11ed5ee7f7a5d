//! The open connections and the watchers of each client. Connections and watch streams only put
//! themselves on a list, which is added up when `etchctl top` asks.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use etch_rpc::Peer;
use parking_lot::Mutex;
use slab::Slab;

use super::ClientIdentity;
use super::load::Load;

/// A connection, or a call that has watchers.
struct Holder {
    /// The user of a connection is known only from its first call with a token.
    user: Arc<OnceLock<Arc<str>>>,
    certificate: Option<Box<str>>,
    address: Option<SocketAddr>,
    is_connection: bool,
    watchers: AtomicU64,
}

/// The list of all connections, and of all calls that have watchers.
#[derive(Clone, Default)]
pub struct Holders(Arc<Mutex<Slab<Arc<Holder>>>>);

/// An entry of [`Holders`], which is removed on drop.
pub struct Holding {
    holders: Holders,
    key: usize,
    holder: Arc<Holder>,
}

impl Holders {
    fn add(&self, holder: Holder) -> Holding {
        let holder = Arc::new(holder);
        let key = self.0.lock().insert(Arc::clone(&holder));
        Holding { holders: self.clone(), key, holder }
    }

    /// Adds a connection.
    pub fn add_connection(&self, peer: &Peer) -> Holding {
        self.add(Holder {
            user: Arc::clone(&peer.first_user),
            certificate: peer.common_name.as_deref().filter(|name| !name.is_empty()).map(Box::from),
            address: peer.remote,
            is_connection: true,
            watchers: AtomicU64::new(0),
        })
    }

    /// Returns the number of connections to the client ports.
    pub fn connections(&self) -> usize {
        self.0.lock().iter().filter(|(_, holder)| holder.is_connection).count()
    }

    /// Adds a call that has `count` watchers.
    pub fn add_watchers(&self, who: ClientIdentity<'_>, count: usize) -> Holding {
        let user = who.user.map_or_else(OnceLock::new, |user| OnceLock::from(Arc::from(user)));
        self.add(Holder {
            user: Arc::new(user),
            certificate: who.certificate.map(Box::from),
            address: who.address,
            is_connection: false,
            watchers: AtomicU64::new(count as u64),
        })
    }

    /// Calls `visit` with the client of each entry, and with what the entry holds.
    pub fn for_each(&self, mut visit: impl FnMut(ClientIdentity<'_>, Load)) {
        // Copy the list, so that new connections do not wait for the sums.
        let all: Vec<_> = self.0.lock().iter().map(|(_, holder)| Arc::clone(holder)).collect();
        for holder in all {
            let who = ClientIdentity {
                user: holder.user.get().map(|user| &**user),
                certificate: holder.certificate.as_deref(),
                address: holder.address,
            };
            let connections = holder.is_connection.into();
            let watchers = holder.watchers.load(Ordering::Relaxed);
            visit(who, Load { connections, watchers, ..Load::default() });
        }
    }
}

impl Holding {
    /// Updates the number of the call's watchers.
    pub fn set_watchers(&self, count: usize) {
        self.holder.watchers.store(count as u64, Ordering::Relaxed);
    }
}

impl Drop for Holding {
    fn drop(&mut self) {
        self.holders.0.lock().try_remove(self.key);
    }
}
