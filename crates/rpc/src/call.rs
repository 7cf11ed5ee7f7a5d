//! The interface between this crate and a server: [`Handler`], which the server implements, and [`CallInfo`],
//! which describes a call. Not here: parsing requests into calls (`http2`).

use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use etch_api::methods::{Method, Streaming, Unknown};
use http::HeaderMap;

use crate::codec::head::Head;
use crate::plain::{self, PlainBody};
use crate::responder::Responder;
use crate::stats::Stats;
use crate::status::Status;
use crate::stream::{MessageStream, StreamSender};

/// A boxed future that stays on its thread.
pub type LocalFuture<T> = Pin<Box<dyn Future<Output = T>>>;

/// The kind of method at a path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Route {
    /// One message in, one out; the number is the server's own.
    Unary(u16),
    /// Messages in either direction or both.
    Stream(u16),
    /// The service is known, the method is not.
    UnknownMethod,
    /// No such service.
    UnknownService,
}

impl Route {
    /// Looks a path up in etcd's API. The number is that of [`Method::from_number`].
    pub fn in_api(path: &str) -> Route {
        match Method::at(path) {
            Ok(method) if method.streaming() == Streaming::Unary => Route::Unary(method as u16),
            Ok(method) => Route::Stream(method as u16),
            Err(Unknown::Method) => Route::UnknownMethod,
            Err(Unknown::Service) => Route::UnknownService,
        }
    }
}

/// The client of a connection, as the code that accepted it knows it.
#[derive(Default)]
pub struct Peer {
    /// Its address; none on a Unix socket.
    pub remote: Option<SocketAddr>,
    /// Our own address.
    pub local: Option<SocketAddr>,
    /// Common name of the client certificate that was verified; empty if it has none.
    pub common_name: Option<String>,
    /// The common name for logs and limits only, where it authenticates no user: over JSON.
    pub noted_name: Option<String>,
}

/// A call's request headers, its connection's peer and its deadline.
#[derive(Clone)]
pub struct CallInfo {
    pub(crate) head: Rc<Head>,
    pub(crate) peer: Rc<Peer>,
    pub(crate) deadline: Option<Instant>,
}

impl CallInfo {
    /// A call from elsewhere than a connection of this crate (the gateway for
    /// JSON, tests).
    pub fn new(headers: HeaderMap, peer: Rc<Peer>, deadline: Option<Instant>) -> CallInfo {
        CallInfo { head: Rc::new(Head::local(headers)), peer, deadline }
    }

    /// The first value under a name (in lower case).
    pub fn metadata(&self, name: &str) -> Option<&[u8]> {
        self.head.headers.get(name).map(http::HeaderValue::as_bytes)
    }

    /// The first value under a name, where it is visible ASCII.
    pub fn metadata_str(&self, name: &str) -> Option<&str> {
        self.head.headers.get(name).and_then(|v| v.to_str().ok())
    }

    /// The server's parsed form of the request headers, made once for all calls of a connection
    /// with the same headers.
    ///
    /// # Panics
    ///
    /// If another type of it was requested before.
    pub fn note<T: 'static>(&self, make: impl FnOnce(&HeaderMap) -> T) -> &T {
        let note = self.head.note.get_or_init(|| Box::new(make(&self.head.headers)));
        note.downcast_ref().expect("one type of notes")
    }

    /// All request headers but the pseudo-headers and the deadline.
    pub fn headers(&self) -> &HeaderMap {
        &self.head.headers
    }

    /// The `:authority` of the request, or its `host`.
    pub fn authority(&self) -> Option<&str> {
        match self.head.uri.authority() {
            Some(a) => Some(a.as_str()),
            None => self.metadata_str("host"),
        }
    }

    /// The peer of the connection.
    pub fn peer(&self) -> &Rc<Peer> {
        &self.peer
    }

    /// The client's deadline. This crate enforces it: a stream's future is dropped, and a late unary response is
    /// discarded.
    pub fn deadline(&self) -> Option<Instant> {
        self.deadline
    }
}

/// The server behind the connections of one thread.
pub trait Handler: 'static {
    /// Looks up a path (`/package.Service/Method`).
    fn route(&self, path: &str) -> Route;

    /// Handles a complete unary request. `reply` must be completed on this thread, now or later; dropping it sends
    /// `Internal`.
    fn unary(&self, method: u16, call: CallInfo, message: Bytes, reply: Responder);

    /// Whether a stream of this method only waits for something to happen, as a watch does: it does not hold up the end of
    /// a drain.
    fn only_waits(&self, _method: u16) -> bool {
        false
    }

    /// Called after all unary calls of one turn of a connection have been dispatched.
    fn batch_end(&self) {}

    /// A streaming call. The future runs as a local task of its own, and its result is the status that the client gets
    /// after all messages. It is dropped when the client resets the stream, the deadline passes, or the connection is
    /// lost: clean up by `Drop`.
    fn stream(
        self: Rc<Self>,
        method: u16,
        call: CallInfo,
        messages: MessageStream,
        sender: StreamSender,
    ) -> LocalFuture<Status>;

    /// A request that is not gRPC. By default it is refused as Go's gRPC server refuses it. The body is complete, and
    /// at most twice `max_recv_message`.
    fn plain(
        self: Rc<Self>,
        request: http::Request<Bytes>,
        _peer: Rc<Peer>,
    ) -> LocalFuture<http::Response<PlainBody>> {
        let answer = plain::not_grpc(request.headers());
        Box::pin(async move { answer })
    }

    /// The counters of this thread.
    fn stats(&self) -> &Stats;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_of_the_api_are_told_from_unary_calls() {
        assert_eq!(Route::in_api(Method::Put.path()), Route::Unary(Method::Put as u16));
        for method in [Method::Watch, Method::Snapshot] {
            assert_eq!(Route::in_api(method.path()), Route::Stream(method as u16));
        }
        assert_eq!(Route::in_api("/etcdserverpb.KV/Nothing"), Route::UnknownMethod);
        assert_eq!(Route::in_api("/none.KV/Range"), Route::UnknownService);
    }
}
