//! The interface between this crate and a server: [`Handler`], which the server implements, and
//! [`CallInfo`], which describes a call.

use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use etch_api::methods::{Method, Streaming, Unknown};
use http::HeaderMap;

use crate::codec::head::Head;
use crate::plain::{self, PlainBody};
use crate::responder::Responder;
use crate::stats::Stats;
use crate::status::Status;
use crate::stop::StopSignal;
use crate::stream::{MessageStream, StreamSender};

/// A boxed future that is not `Send`.
pub type LocalFuture<T> = Pin<Box<dyn Future<Output = T>>>;

/// The result of looking up a request path among the server's gRPC methods.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Route {
    /// A unary method, identified by a number that the handler chooses.
    Unary(u16),
    /// A streaming method, identified by a number that the handler chooses.
    Stream(u16),
    /// The service is known, the method is not.
    UnknownMethod,
    /// No such service.
    UnknownService,
}

impl Route {
    /// Looks up a request path in etcd's API. [`Method::from_number`] converts the route's number
    /// back to the method.
    pub fn in_api(path: &str) -> Route {
        match Method::at(path) {
            Ok(method) if method.streaming() == Streaming::Unary => Route::Unary(method as u16),
            Ok(method) => Route::Stream(method as u16),
            Err(Unknown::Method) => Route::UnknownMethod,
            Err(Unknown::Service) => Route::UnknownService,
        }
    }
}

/// The addresses and TLS identity of a client connection, as determined when it was accepted.
#[derive(Default)]
pub struct Peer {
    /// The client's address, or `None` on a Unix socket.
    pub remote: Option<SocketAddr>,
    /// The server's address on this connection.
    pub local: Option<SocketAddr>,
    /// Common name of the client certificate that was verified; empty if it has none.
    pub common_name: Option<String>,
    /// The client certificate's common name for calls through the JSON gateway. It is used only for
    /// logs and limits, and does not authenticate a user.
    pub noted_name: Option<String>,
    /// The user of the connection's first call with a valid token, if the handler has recorded it. It is used only to
    /// count the connections of each user.
    pub first_user: Arc<OnceLock<Arc<str>>>,
    /// Tells the connection and its calls how far a stop has come.
    pub stop: StopSignal,
}

/// A call's request headers, its connection's peer and its deadline.
#[derive(Clone)]
pub struct CallInfo {
    pub(crate) head: Rc<Head>,
    pub(crate) peer: Rc<Peer>,
    pub(crate) deadline: Option<Instant>,
}

impl CallInfo {
    /// Describes an in-process call, such as a call from the JSON gateway or a test.
    pub fn new(headers: HeaderMap, peer: Rc<Peer>, deadline: Option<Instant>) -> CallInfo {
        CallInfo { head: Rc::new(Head::local(headers)), peer, deadline }
    }

    /// Returns the first value of the metadata key `name`, which must be in lower case.
    pub fn metadata(&self, name: &str) -> Option<&[u8]> {
        self.head.headers.get(name).map(http::HeaderValue::as_bytes)
    }

    /// Returns the first value of the metadata key `name`, if the value is visible ASCII.
    pub fn metadata_str(&self, name: &str) -> Option<&str> {
        self.head.headers.get(name).and_then(|v| v.to_str().ok())
    }

    /// Returns the value that `make` derives from the request headers. The value is cached, and
    /// shared by the calls of a connection that have the same headers.
    ///
    /// # Panics
    ///
    /// Panics if a value of a type other than `T` is already cached.
    pub fn note<T: 'static>(&self, make: impl FnOnce(&HeaderMap) -> T) -> &T {
        let note = self.head.note.get_or_init(|| Box::new(make(&self.head.headers)));
        note.downcast_ref().expect("one type of notes")
    }

    /// Returns all request headers except the pseudo-headers and `grpc-timeout`.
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

    /// Returns the addresses and TLS identity of the client's connection.
    pub fn peer(&self) -> &Rc<Peer> {
        &self.peer
    }

    /// The client's deadline. This crate enforces it: a stream's future is dropped, and a late unary response is
    /// discarded.
    pub fn deadline(&self) -> Option<Instant> {
        self.deadline
    }
}

/// Handles the requests of the connections on one thread.
pub trait Handler: 'static {
    /// Looks up a path (`/package.Service/Method`).
    fn route(&self, path: &str) -> Route;

    /// Handles a complete unary request. `reply` must be completed on this thread, now or later; dropping it sends
    /// `Internal`.
    fn unary(&self, method: u16, call: CallInfo, message: Bytes, reply: Responder);

    /// Returns whether streams of this method only wait for events, as watches do. A stop
    /// ends such streams instead of waiting for them.
    fn only_waits(&self, _method: u16) -> bool {
        false
    }

    /// Called after a connection has dispatched all unary calls that it read in one iteration of
    /// its event loop.
    fn batch_end(&self) {}

    /// Handles a streaming call. The returned future runs as its own local task, and its output is
    /// the status that the client gets after all messages.
    ///
    /// The future is dropped when the client resets the stream, the deadline passes, or the
    /// connection is lost, so cleanup belongs in `Drop`.
    fn stream(
        self: Rc<Self>,
        method: u16,
        call: CallInfo,
        messages: MessageStream,
        sender: StreamSender,
    ) -> LocalFuture<Status>;

    /// Handles an HTTP/2 request that is not gRPC. The body may still be arriving, and the handler
    /// must limit how much of the body it collects: see also [`crate::Buffered`]. The default
    /// implementation refuses the request as Go's gRPC server does.
    fn plain(
        self: Rc<Self>,
        request: http::Request<PlainBody>,
        _peer: Rc<Peer>,
    ) -> LocalFuture<http::Response<PlainBody>> {
        let answer = plain::not_grpc(request.headers());
        Box::pin(async move { answer })
    }

    /// Returns the metrics counters for this thread's connections.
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
