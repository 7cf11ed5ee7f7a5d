//! Ends the open connections whose client certificates a reloaded revocation list contains.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use futures_util::task::AtomicWaker;
use rustls::pki_types::{CertificateDer, UnixTime};

use crate::crl::Revoked;

/// The certificate chains of an acceptor's open connections, and the list that they were checked against.
#[derive(Debug, Default)]
pub(crate) struct OpenChains(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    revoked: Arc<Revoked>,
    open: HashMap<u64, Arc<Chain>>,
    last_id: u64,
}

/// The client certificates of one connection.
#[derive(Debug, Default)]
struct Chain {
    certificates: Vec<CertificateDer<'static>>,
    is_revoked: AtomicBool,
    /// The tasks that wait for the connection, by [`Direction`].
    wakers: [AtomicWaker; 2],
}

impl Chain {
    /// Makes the connection fail if `revoked` has one of its certificates. Returns whether that is new.
    fn apply(&self, revoked: &Revoked) -> bool {
        let is_new = revoked.check(&self.certificates, UnixTime::now()).is_err()
            && !self.is_revoked.swap(true, Ordering::AcqRel);
        if is_new {
            self.wakers.iter().for_each(AtomicWaker::wake);
        }
        is_new
    }
}

impl OpenChains {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a connection with a verified chain, until the result is dropped.
    pub(crate) fn add(self: &Arc<Self>, chain: &[CertificateDer<'_>]) -> Revocable {
        let certificates = chain.iter().map(|der| der.clone().into_owned()).collect();
        let chain = Arc::new(Chain { certificates, ..Chain::default() });
        let mut state = self.state();
        // The list may have changed since the handshake began.
        chain.apply(&state.revoked);
        state.last_id += 1;
        let id = state.last_id;
        state.open.insert(id, Arc::clone(&chain));
        Revocable { chains: Arc::clone(self), id, chain }
    }

    /// Applies a new revocation list. Returns the number of connections that it ends.
    pub(crate) fn revoke(&self, revoked: &Arc<Revoked>) -> usize {
        let mut state = self.state();
        state.revoked = Arc::clone(revoked);
        state.open.values().filter(|chain| chain.apply(revoked)).count()
    }
}

/// What a task waits for. Different tasks may read from and write to one connection.
#[derive(Clone, Copy)]
pub(crate) enum Direction {
    Read,
    Write,
}

/// A connection's entry in [`OpenChains`].
#[derive(Debug)]
pub(crate) struct Revocable {
    chains: Arc<OpenChains>,
    id: u64,
    chain: Arc<Chain>,
}

impl Revocable {
    /// Fails if a certificate of the connection is revoked. Otherwise a later revocation wakes `waker`.
    pub(crate) fn check(&self, direction: Direction, waker: &Waker) -> io::Result<()> {
        self.chain.wakers[direction as usize].register(waker);
        if self.chain.is_revoked.load(Ordering::Acquire) {
            let why = "the client's certificate is revoked";
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, why));
        }
        Ok(())
    }
}

impl Drop for Revocable {
    fn drop(&mut self) {
        self.chains.state().open.remove(&self.id);
    }
}
