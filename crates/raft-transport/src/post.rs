//! Sends each raft message as its own POST request, which etcd calls the pipeline. This is used for
//! peers that have not opened a stream, and for senders that are not known as members yet.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use etch_api::pb::raftpb::{Message, MessageType};
use etch_net::Address;
use etch_net::http_client::CallLimits;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Method, Request, StatusCode, Uri};
use prost::Message as _;

use crate::header::{self, Refused};
use crate::peer::{POST, Peer};
use crate::transport::Transport;

/// The minimum transfer rate that is assumed when a request's timeout is computed from its size.
const BYTES_PER_SECOND_MIN: u64 = 256 * 1024;

/// Sends a peer's queued messages as POST requests, one at a time.
pub(crate) async fn run(transport: Arc<Transport>, peer: Arc<Peer>) {
    loop {
        let message = peer.next_post().await;
        let Err(why) = transport.post(&peer, &message).await else { continue };
        // The queued messages would be stale when the peer is back.
        peer.clear_posts();
        transport.request_failed(&peer, "write", POST, &why.to_string());
        peer.counters.sent_failures.fetch_add(1, Relaxed);
        if peer.counters.is_peer.load(Relaxed) {
            transport.owner().unreachable(peer.id);
        }
    }
}

impl Transport {
    async fn post(&self, peer: &Peer, message: &Message) -> Result<(), Refused> {
        let body = Bytes::from(message.encode_to_vec());
        let time = Duration::from_secs(body.len() as u64 / BYTES_PER_SECOND_MIN);
        let limits = CallLimits { time: self.settings().read_timeout + time, body: 64 * 1024 };
        let size = body.len() as u64;
        let request = self.request(Method::POST, "/raft", "application/protobuf", body);
        let mut why = Refused::Other("the peer has no URL".to_owned());
        let urls = peer.url().map_or(0, |(_, count)| count);
        // Never retry a proposal at another URL. A request that got no response may still have been
        // processed, so the proposal could be applied twice.
        let tries = if message.r#type() == MessageType::MsgProp { urls.min(1) } else { urls };
        for _ in 0..tries {
            let Some((url, _)) = peer.url() else { break };
            match self.post_to(&url, peer, &request, limits).await {
                Ok(()) => {
                    self.activate(peer);
                    peer.counters.sent_bytes.fetch_add(size, Relaxed);
                    return Ok(());
                }
                Err(error) => why = error,
            }
            peer.rotate_url(&url);
        }
        Err(why)
    }

    async fn post_to(
        &self,
        url: &Address,
        peer: &Peer,
        request: &Request<Bytes>,
        limits: CallLimits,
    ) -> Result<(), Refused> {
        let answer = self
            .client
            .ask(url, request, limits)
            .await
            .map_err(|e| Refused::Other(e.to_string()))?;
        peer.record_response();
        if answer.status() == StatusCode::NO_CONTENT {
            peer.record_announcements(answer.headers());
            return Ok(());
        }
        let refused = header::read_refusal(answer.status(), answer.headers(), answer.body());
        self.refused(peer, &refused);
        Err(match refused {
            Refused::Other(why) => Refused::Other(format!("{url}: {why}")),
            refused => refused,
        })
    }

    /// Builds a request with the headers that identify this member. `kind` is the content type, or
    /// empty for none.
    pub(crate) fn request<B>(
        &self,
        method: Method,
        path: &str,
        kind: &'static str,
        body: B,
    ) -> Request<B> {
        let mut request = Request::new(body);
        *request.method_mut() = method;
        *request.uri_mut() = path.parse().unwrap_or_else(|_| Uri::from_static("/"));
        *request.headers_mut() = self.headers.clone();
        if !kind.is_empty() {
            request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        }
        request
    }
}
