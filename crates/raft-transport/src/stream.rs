//! The receiving side of raft streams: dials a peer, reads its messages, and reconnects. The
//! streams that peers open are in `attached`.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use etch_net::Address;
use etch_net::http_client::{Connection, Content, Timeouts, explain};
use http::header::HeaderValue;
use http::{Method, StatusCode};
use hyper::body::Incoming;
use tokio::time::{Instant, sleep_until};

use crate::codec::{AppendDecoder, Decoder, MessageDecoder, is_link_heartbeat};
use crate::event::Event;
use crate::header::{self, Refused};
use crate::peer::{Peer, StreamKind};
use crate::transport::Transport;

/// The interval between two attempts to open the same stream, just after the stream was lost. A
/// dying process closes its sockets one by one, so the first attempt can still reach its listener.
/// The followers must all notice the end within a few milliseconds, or their campaigns collide.
const REDIAL_DELAY_MIN: Duration = Duration::from_millis(1);
/// The interval doubles with each attempt, up to this limit.
const REDIAL_DELAY_MAX: Duration = Duration::from_millis(100);
/// The limit of an error response's body.
const REFUSAL_MAX: usize = 64 * 1024;

/// Opens a raft stream of this `kind` to `peer`, reads its messages, and reconnects whenever the
/// stream ends. Returns only if the peer says that this member was removed from the cluster.
pub(crate) async fn run(transport: Arc<Transport>, peer: Arc<Peer>, kind: StreamKind) {
    // The number of consecutive refused connections since the stream was lost. `None` if the stream
    // was never open, or the end of the peer's process is already reported.
    let mut silent = None;
    let mut delay = REDIAL_DELAY_MAX;
    loop {
        let began = Instant::now();
        if let Some((url, urls)) = peer.url() {
            match transport.open(&peer, &url, kind).await {
                Ok((connection, body)) => {
                    let end = transport.read_stream(&peer, kind, connection, body).await;
                    // The URL probably drops packets now, and another dial there would have to
                    // time out too.
                    if end.is_err_and(|error| is_timeout(&error)) {
                        peer.rotate_url(&url);
                    }
                    silent = Some(0);
                }
                Err(refused) => {
                    let is_refused = matches!(refused, Refused::NoListener(_));
                    silent = silent.map(|count| if is_refused { count + 1 } else { 0 });
                    // If the stream that the peer has opened is still up, its process is alive, and
                    // only a proxy or firewall in front of it is refusing connections.
                    if silent >= Some(urls) && kind == StreamKind::Message && !peer.is_attached() {
                        transport.owner().process_ended(peer.id);
                        silent = None;
                    }
                    transport.refused(&peer, &refused);
                    transport.deactivate(&peer, "dial", kind.name(), &refused.to_string());
                    peer.rotate_url(&url);
                    if refused == Refused::Removed {
                        return;
                    }
                }
            }
        }
        delay = next_delay(delay, began.elapsed());
        sleep_until(began + delay).await;
    }
}

/// Returns the time from the start of an attempt to the start of the next attempt. `lasted`
/// includes the time for which the stream was open.
fn next_delay(previous: Duration, lasted: Duration) -> Duration {
    if lasted > REDIAL_DELAY_MAX {
        Duration::ZERO
    } else {
        (previous * 2).clamp(REDIAL_DELAY_MIN, REDIAL_DELAY_MAX)
    }
}

fn is_timeout(error: &anyhow::Error) -> bool {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<io::Error>());
    causes.any(|cause| cause.kind() == io::ErrorKind::TimedOut)
}

/// The error of a stream's connection.
#[derive(Debug, thiserror::Error)]
#[error("{}", explain(.0))]
struct Broken(#[source] hyper::Error);

impl Transport {
    async fn open(
        &self,
        peer: &Peer,
        url: &Address,
        kind: StreamKind,
    ) -> Result<(Connection, Incoming), Refused> {
        let settings = self.settings();
        let timeouts = Timeouts {
            connect: settings.connect_timeout(),
            read: Some(settings.read_timeout),
            write: Some(settings.write_timeout),
        };
        let mut connection =
            Connection::open(&*self.dialer, url, timeouts).await.map_err(|error| {
                match error.kind() {
                    io::ErrorKind::ConnectionRefused => Refused::NoListener(error.to_string()),
                    _ => Refused::Other(error.to_string()),
                }
            })?;
        let path = format!("/raft/stream/{}/{:x}", kind.path(), settings.member);
        let mut request = self.request(Method::GET, &path, "", Content::Whole(Default::default()));
        if let Ok(to) = HeaderValue::from_str(&format!("{:x}", peer.id)) {
            request.headers_mut().insert(header::TO, to);
        }
        let broken = |error| Refused::Other(format!("{url}: {}", explain(&error)));
        let (head, mut body) = connection.send(url, request).await.map_err(broken)?.into_parts();
        peer.record_response();
        let cluster = header::text(&head.headers, header::CLUSTER);
        if head.status == StatusCode::OK {
            // Check the cluster ID even on success, because an unrelated server may be listening at
            // this URL.
            if header::id(cluster) != Some(settings.cluster) {
                return Err(Refused::Cluster(cluster.to_owned()));
            }
            peer.record_announcements(&head.headers);
            return Ok((connection, body));
        }
        let text = connection.read_to_end(&mut body, REFUSAL_MAX).await.map_err(broken)?;
        let text = text.unwrap_or_default();
        if head.status == StatusCode::GONE {
            // The body need not be checked, because peers send 410 only to a removed member.
            return Err(Refused::Removed);
        }
        if head.status == StatusCode::NOT_FOUND {
            let peer = peer.id;
            let own = settings.member;
            let why = format!("peer {peer:x} failed to find local node {own:x}");
            return Err(Refused::Other(why));
        }
        Err(header::read_refusal(head.status, &head.headers, &text))
    }

    /// Receives a stream's messages until it ends.
    async fn read_stream(
        &self,
        peer: &Peer,
        kind: StreamKind,
        connection: Connection,
        body: Incoming,
    ) -> anyhow::Result<()> {
        let member = peer.id;
        let stream = kind.name();
        self.activate(peer);
        self.log(Event::StreamOpened { member, stream, writes: false });
        peer.set_outbound_stream(kind, true);
        let end = self.read(peer, kind, connection, body).await;
        peer.set_outbound_stream(kind, false);
        let error = end.as_ref().err().map_or_else(|| "EOF".to_owned(), ToString::to_string);
        self.log(Event::StreamLost { member, stream, writes: false, error });
        // After a clean end of the stream the peer may still be up, so only an error marks it as
        // unreachable.
        if let Err(why) = &end {
            self.deactivate(peer, "read", stream, &why.to_string());
        }
        end
    }

    async fn read(
        &self,
        peer: &Peer,
        kind: StreamKind,
        mut connection: Connection,
        mut body: Incoming,
    ) -> anyhow::Result<()> {
        let mut decoder = match kind {
            StreamKind::Append => {
                Decoder::Append(AppendDecoder::new(peer.id, self.settings().member))
            }
            StreamKind::Message => Decoder::Message(MessageDecoder::default()),
        };
        while let Some(bytes) = connection.read(&mut body).await {
            let bytes = bytes.map_err(Broken)?;
            peer.record_response();
            peer.counters.received_bytes.fetch_add(bytes.len() as u64, Relaxed);
            decoder.push(bytes);
            while let Some(message) = decoder.decode()? {
                if !is_link_heartbeat(&message) && self.receive(peer.id, message).is_err() {
                    peer.counters.received_failures.fetch_add(1, Relaxed);
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_stream_is_redialed_quickly_at_first() {
        let mut delay = REDIAL_DELAY_MAX;
        let delays = [0, 5000, 0, 0, 0, 0, 0, 0, 0, 0, 50].map(|lasted_ms| {
            delay = next_delay(delay, Duration::from_millis(lasted_ms));
            delay.as_millis()
        });
        assert_eq!(delays, [100, 0, 1, 2, 4, 8, 16, 32, 64, 100, 100]);
    }
}
