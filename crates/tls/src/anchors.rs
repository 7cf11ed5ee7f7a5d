//! Counts open connections by trust anchor: the trusted certificate that the remote side's
//! certificate chains to.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::Future;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use x509_parser::prelude::{FromDer, X509Name};

use crate::certificate::Certificate;
use crate::chain::Trusted;
use crate::files::{self, Named};
use crate::revocation::{Direction, Revocable};

/// Identifies a trust anchor. A reissued certificate with the same subject and key is still trusted
/// as the same CA.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Anchor {
    /// The certificate's subject name, as DER.
    pub subject: Vec<u8>,
    /// The public key with its algorithm, as DER.
    pub public_key: Vec<u8>,
    /// The serial number, without leading zeros.
    pub serial: Vec<u8>,
}

impl Anchor {
    pub(crate) fn of(cert: &Certificate<'_>) -> Anchor {
        Anchor {
            subject: cert.subject.to_vec(),
            public_key: cert.public_key.to_vec(),
            serial: cert.serial.to_vec(),
        }
    }

    /// The first certificate of a file, which is the one that a process presents as its own.
    pub(crate) fn of_file(file: Named<'_>) -> Option<Anchor> {
        let chain = files::chain(file).ok()?;
        Certificate::parse(chain.first()?).ok().map(|cert| Anchor::of(&cert))
    }

    pub(crate) fn name(&self) -> String {
        X509Name::from_der(&self.subject).map(|(_, name)| name.to_string()).unwrap_or_default()
    }

    /// The serial number, as `openssl x509 -serial` prints it.
    pub(crate) fn serial(&self) -> String {
        match self.serial.as_slice() {
            [] => "00".to_owned(),
            bytes => bytes.iter().map(|byte| format!("{byte:02X}")).collect(),
        }
    }
}

tokio::task_local! {
    /// The trust anchor that the verifier has found in this task's running handshake.
    static FOUND: Cell<Option<Anchor>>;
}

/// Records the trust anchor of the running handshake in a task-local variable. A rustls verifier
/// has no other way to report the anchor: it is shared by all connections, and returns only success
/// or an error.
pub(crate) fn found(anchor: Anchor) {
    // `try_with` fails outside of `with_anchor`, where nobody needs the trust anchor.
    let _ = FOUND.try_with(|found| found.set(Some(anchor)));
}

/// Runs a handshake. Returns its result, and the trust anchor of the remote side's certificate if
/// that certificate was verified.
pub(crate) async fn with_anchor<T>(handshake: impl Future<Output = T>) -> (T, Option<Anchor>) {
    let whole = async {
        let done = handshake.await;
        (done, FOUND.with(Cell::take))
    };
    FOUND.scope(Cell::default(), whole).await
}

/// The number of open connections whose remote certificate chains to one CA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthorityUse {
    /// The CA's subject name, such as `CN=etcd-ca`.
    pub authority: String,
    /// The serial number of the CA certificate, as `openssl x509 -serial` shows it.
    pub serial: String,
    /// Whether the authority is still trusted.
    pub is_trusted: bool,
    /// The number of open connections that were verified against this CA.
    pub connections: u64,
}

/// The number of open connections of an acceptor or connector, by trust anchor.
#[derive(Debug, Default)]
pub(crate) struct Connections(Mutex<BTreeMap<Arc<Anchor>, u64>>);

impl Connections {
    fn open(&self) -> MutexGuard<'_, BTreeMap<Arc<Anchor>, u64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts one open connection for the trust anchor `anchor`, until the returned guard is dropped.
    fn add(self: &Arc<Self>, anchor: Anchor) -> Counted {
        let mut open = self.open();
        // Connections with the same trust anchor share one allocation of the `Anchor`.
        let known = open.get_key_value(&anchor).map(|(known, _)| Arc::clone(known));
        let anchor = known.unwrap_or_else(|| Arc::new(anchor));
        *open.entry(Arc::clone(&anchor)).or_default() += 1;
        drop(open);
        Counted { connections: Arc::clone(self), anchor }
    }

    /// The number of connections per CA, and whether each CA is still trusted.
    pub(crate) fn by_authority(&self, trusted: &Trusted) -> Vec<AuthorityUse> {
        let open = self.open().clone();
        let uses = open.into_iter().map(|(anchor, connections)| AuthorityUse {
            authority: anchor.name(),
            serial: anchor.serial(),
            is_trusted: trusted.has(&anchor),
            connections,
        });
        uses.collect()
    }
}

#[derive(Debug)]
struct Counted {
    connections: Arc<Connections>,
    anchor: Arc<Anchor>,
}

impl Drop for Counted {
    fn drop(&mut self) {
        let mut open = self.connections.open();
        if let Some(count) = open.get_mut(&self.anchor) {
            *count -= 1;
            if *count == 0 {
                open.remove(&self.anchor);
            }
        }
    }
}

/// A stream that counts as an open connection of its trust anchor (CA) until it is dropped. Its reads
/// and writes fail once the client's certificate is revoked.
#[derive(Debug)]
pub struct Tracked<IO> {
    io: IO,
    _counted: Option<Counted>,
    pub(crate) revocable: Option<Revocable>,
}

impl<IO> Tracked<IO> {
    /// Counts the connection, unless its trust anchor is `own`, this process's certificate. Members
    /// that share one certificate can trust it directly, and its renewal does not remove a CA.
    pub(crate) fn new(
        io: IO,
        connections: &Arc<Connections>,
        anchor: Option<Anchor>,
        own: Option<&Anchor>,
    ) -> Self {
        let anchor = anchor.filter(|anchor| Some(anchor) != own);
        Tracked { io, _counted: anchor.map(|anchor| connections.add(anchor)), revocable: None }
    }

    fn check(&self, direction: Direction, cx: &Context<'_>) -> io::Result<()> {
        self.revocable.as_ref().map_or(Ok(()), |revocable| revocable.check(direction, cx.waker()))
    }

    /// The wrapped stream.
    pub fn get_ref(&self) -> &IO {
        &self.io
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for Tracked<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(Direction::Read, cx)?;
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for Tracked<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check(Direction::Write, cx)?;
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check(Direction::Write, cx)?;
        Pin::new(&mut self.io).poll_write_vectored(cx, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check(Direction::Write, cx)?;
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check(Direction::Write, cx)?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
