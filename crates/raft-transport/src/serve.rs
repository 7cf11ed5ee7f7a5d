//! The HTTP handlers for the `/raft` routes: streams, messages, snapshots and probes. Requests are
//! checked in the same order as in etcd. Only a member that was really removed may get the "removed
//! member" response, because etcd shuts down when it receives that response.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Instant, SystemTime};

use etch_api::pb::raftpb::{Message, MessageType};
use http::header::HeaderMap;
use http::request::Parts;
use http::{Method, Response, StatusCode};

use crate::attached::AttachedStream;
use crate::codec::{self, MAX_MESSAGE};
use crate::event::Event;
use crate::header;
use crate::owner::InstallError;
use crate::peer::StreamKind;
use crate::snapshot::{InFlight, SnapshotBody};
use crate::stats::Direction;
use crate::transport::Transport;
use crate::{PlainBody, body, date};

type HttpResponse = Response<PlainBody>;

/// The response to a removed member's messages.
const FROM_REMOVED: &str = r#"{"message":"cannot process message from removed member"}"#;

impl Transport {
    /// Serves a request for one of the transport's routes, and gives any other request back as
    /// `Err`.
    ///
    /// A stream is an endless response, so its connection needs a write timeout:
    /// [`Deadline`](crate::Deadline).
    pub async fn serve(
        self: &Arc<Self>,
        head: Parts,
        body: PlainBody,
    ) -> Result<HttpResponse, (Parts, PlainBody)> {
        let path = head.uri.path();
        let mut answer = match path {
            "/raft" => self.take_message(&head, body).await,
            "/raft/snapshot" => self.take_snapshot(&head, body).await,
            "/raft/probing" => {
                // The body is JSON, although etcd sends another content type.
                let now = date::write(SystemTime::now());
                return Ok(header::json(
                    StatusCode::OK,
                    format!("{{\"OK\":true,\"Now\":\"{now}\"}}\n"),
                ));
            }
            _ => match path.strip_prefix("/raft/stream/") {
                Some(stream) => {
                    let mut answer = self.open_stream(&head, stream);
                    // A dialing etcd checks the version header before the status, and treats a
                    // missing header as version 2.0.0.
                    if let Some(version) = self.headers.get(header::VERSION) {
                        answer.headers_mut().insert(header::VERSION, version.clone());
                    }
                    answer
                }
                None => return Err((head, body)),
            },
        };
        if let Some(cluster) = self.headers.get(header::CLUSTER) {
            answer.headers_mut().insert(header::CLUSTER, cluster.clone());
        }
        if answer.status().is_success() {
            header::announce(self.settings(), answer.headers_mut());
        }
        Ok(answer)
    }

    /// Checks the version and cluster ID headers, and that the transport has not stopped. Returns
    /// the error response if a check fails.
    fn check_headers(&self, headers: &HeaderMap) -> Option<HttpResponse> {
        if self.is_stopped() {
            let status = StatusCode::SERVICE_UNAVAILABLE;
            return Some(header::refusal(status, "etcdserver: server stopped"));
        }
        let from = header::text(headers, header::FROM);
        let known = header::id(from).unwrap_or_default();
        let text = |name| header::text(headers, name).to_owned();
        if !header::is_compatible(headers, &self.settings().version) {
            let version = text(header::VERSION);
            let minimum = text(header::MIN_VERSION);
            let event = Event::VersionRefused { member: from.to_owned(), version, minimum };
            self.log_rate_limited(known, "version refused", event);
            return Some(precondition(header::INCOMPATIBLE));
        }
        let cluster = text(header::CLUSTER);
        if header::id(&cluster) != Some(self.settings().cluster) {
            let member = from.to_owned();
            let ours = self.settings().cluster;
            let event = Event::ClusterRefused { member, cluster, ours };
            self.log_rate_limited(known, "cluster refused", event);
            return Some(precondition(header::OTHER_CLUSTER));
        }
        None
    }

    /// Stores the peer URLs of an unknown sender, so that raft can reply before the sender is known
    /// as a member.
    fn remember(&self, member: u64, headers: &HeaderMap) {
        let urls = header::text(headers, header::PEER_URLS);
        if !urls.is_empty() && self.peer(member).is_none() && !self.owner().is_removed(member) {
            self.add_remote(member, urls.split(',').map(str::to_owned).collect());
        }
    }

    fn open_stream(self: &Arc<Self>, head: &Parts, path: &str) -> HttpResponse {
        if head.method != Method::GET {
            return header::wrong_method("GET");
        }
        if let Some(refusal) = self.check_headers(&head.headers) {
            return refusal;
        }
        let (kind, from) = match path.split_once('/') {
            Some(("msgapp", from)) => (StreamKind::Append, from),
            Some(("message", from)) => (StreamKind::Message, from),
            _ => return header::refusal(StatusCode::NOT_FOUND, "invalid path"),
        };
        let Some(member) = header::id(from) else {
            return header::refusal(StatusCode::NOT_FOUND, "invalid from");
        };
        if self.owner().is_removed(member) {
            self.log_rate_limited(member, "removed", Event::RemovedRefused { member });
            return header::refusal(StatusCode::GONE, header::REMOVED);
        }
        let peer = self.peer(member).filter(|peer| peer.counters.is_peer.load(Relaxed));
        let Some(peer) = peer else {
            self.remember(member, &head.headers);
            self.log_rate_limited(member, "unknown", Event::UnknownRefused { member });
            return header::refusal(StatusCode::NOT_FOUND, "error sender not found");
        };
        let target = header::text(&head.headers, header::TO);
        if header::id(target) != Some(self.settings().member) {
            let target = target.to_owned();
            self.log_rate_limited(member, "target", Event::TargetRefused { member, target });
            return precondition("to field mismatch");
        }
        // `attach` fails if the peer was removed concurrently.
        let Some((serial, is_replaced)) = peer.attach(kind, &head.headers) else {
            return header::refusal(StatusCode::NOT_FOUND, "error sender not found");
        };
        let stream = kind.name();
        if is_replaced {
            self.log(Event::StreamClosed { member, stream });
            self.owner().unreachable(member);
        }
        self.activate(&peer);
        self.log(Event::StreamOpened { member, stream, writes: true });
        let stream = AttachedStream::new(Arc::clone(self), peer, kind, serial);
        Response::new(Box::pin(stream) as PlainBody)
    }

    async fn take_message(&self, head: &Parts, body: PlainBody) -> HttpResponse {
        if head.method != Method::POST {
            return header::wrong_method("POST");
        }
        if let Some(refusal) = self.check_headers(&head.headers) {
            return refusal;
        }
        let sender = header::id(header::text(&head.headers, header::FROM)).unwrap_or_default();
        self.remember(sender, &head.headers);
        let bad = |text, why: String| {
            self.count_failure(sender);
            self.log_rate_limited(sender, text, Event::BadMessage { member: sender, error: why });
            header::refusal(StatusCode::BAD_REQUEST, text)
        };
        let bytes =
            match body::whole(body, MAX_MESSAGE as usize, self.settings().read_timeout).await {
                Ok(bytes) => bytes,
                Err(error) => return bad("error reading raft message", error.to_string()),
            };
        let size = bytes.len() as u64;
        let message = match codec::decode(bytes) {
            Ok(message) => message,
            Err(error) => return bad("error unmarshalling raft message", error.to_string()),
        };
        if let Some(refusal) = self.check_ends(&message) {
            return refusal;
        }
        if let Some(peer) = self.peer(sender) {
            peer.record_response();
            peer.counters.received_bytes.fetch_add(size, Relaxed);
        }
        match self.receive(sender, message) {
            Ok(()) => header::empty(StatusCode::NO_CONTENT),
            Err(why) => bad("wrong raft message type", why.to_string()),
        }
    }

    /// Returns an error response if the message is from a removed member or addressed to another
    /// member.
    fn check_ends(&self, message: &Message) -> Option<HttpResponse> {
        if self.owner().is_removed(message.from()) {
            return Some(header::json(StatusCode::FORBIDDEN, FROM_REMOVED.to_owned()));
        }
        // etcd answers a misaddressed message with 403, which makes a healthy sending etcd shut
        // down. We answer 412 instead.
        if message.to() != self.settings().member {
            return Some(precondition("to field mismatch"));
        }
        None
    }

    async fn take_snapshot(&self, head: &Parts, body: PlainBody) -> HttpResponse {
        if head.method != Method::POST {
            return header::wrong_method("POST");
        }
        if let Some(refusal) = self.check_headers(&head.headers) {
            return refusal;
        }
        let sender = header::id(header::text(&head.headers, header::FROM)).unwrap_or_default();
        self.remember(sender, &head.headers);
        let mut body = SnapshotBody::new(body, self.settings().read_timeout);
        let (message, size) = match body.message().await {
            Ok(message) => message,
            Err(why) => {
                self.count_failure(sender);
                let text = format!("failed to decode raft message ({why})");
                self.log_rate_limited(
                    sender,
                    "snapshot",
                    Event::BadMessage { member: sender, error: why.to_string() },
                );
                return header::refusal(StatusCode::BAD_REQUEST, &text);
            }
        };
        if message.r#type() != MessageType::MsgSnap || message.from() != sender {
            self.count_failure(sender);
            return header::refusal(StatusCode::BAD_REQUEST, "wrong raft message type");
        }
        if let Some(refusal) = self.check_ends(&message) {
            return refusal;
        }
        self.install(message, size, &mut body).await
    }

    async fn install(&self, message: Message, size: u64, body: &mut SnapshotBody) -> HttpResponse {
        let member = message.from();
        let began = Instant::now();
        let index = message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
        let index = index.map_or(0, |metadata| metadata.index());
        let Some(peer) = self.peer(member) else {
            return header::refusal(StatusCode::NOT_FOUND, "error sender not found");
        };
        let flight = InFlight::new(&peer, Direction::In);
        self.log(Event::SnapshotReceiving { member, index, bytes: size });
        let installed = self.owner().install(message, body).await;
        let bytes = body.received();
        peer.counters.received_bytes.fetch_add(size + bytes, Relaxed);
        match installed {
            Ok(()) => {
                flight.succeed();
                let took = began.elapsed();
                self.log(Event::SnapshotReceived { member, index, bytes, took });
                header::empty(StatusCode::NO_CONTENT)
            }
            Err(error) => {
                peer.counters.received_failures.fetch_add(1, Relaxed);
                let text = error.to_string();
                let (InstallError::Save(error) | InstallError::Process(error)) = error;
                self.log(Event::SnapshotNotReceived { member, index, error });
                header::refusal(StatusCode::INTERNAL_SERVER_ERROR, &text)
            }
        }
    }

    fn count_failure(&self, member: u64) {
        if let Some(peer) = self.peer(member) {
            peer.counters.received_failures.fetch_add(1, Relaxed);
        }
    }
}

fn precondition(text: &str) -> HttpResponse {
    header::refusal(StatusCode::PRECONDITION_FAILED, text)
}
