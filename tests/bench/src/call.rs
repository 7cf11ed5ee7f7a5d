//! Single blocking gRPC calls, for setup before and between loads.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::anyhow;
use prost::Message;

use crate::engine::{Driver, Engine};
use crate::link::{Event, Link};

/// The timeout of a call.
pub const LIMIT: Duration = Duration::from_secs(480);

/// Makes a unary call on a connection of its own.
pub fn unary<Response: Message + Default>(
    to: SocketAddr,
    path: &'static str,
    request: &impl Message,
) -> anyhow::Result<Response> {
    unary_within(to, path, request, LIMIT)
}

/// Like [`unary`], with the timeout `limit`.
pub fn unary_within<Response: Message + Default>(
    to: SocketAddr,
    path: &'static str,
    request: &impl Message,
    limit: Duration,
) -> anyhow::Result<Response> {
    let mut call = Call::new(path, request);
    Engine::connect(to, 1)?.run(&mut call, limit)?;
    let message = call.kept.get(5..).ok_or_else(|| anyhow!("{path} was refused"))?;
    Response::decode(message).map_err(|e| anyhow!("{path}: {e}"))
}

/// Makes a call and discards the response, adding its bytes to `taken` as they arrive.
pub fn drain(
    to: SocketAddr,
    path: &'static str,
    request: &impl Message,
    taken: &AtomicU64,
) -> anyhow::Result<()> {
    drain_within(to, path, request, taken, LIMIT)
}

/// Like [`drain`], with the timeout `limit`.
pub fn drain_within(
    to: SocketAddr,
    path: &'static str,
    request: &impl Message,
    taken: &AtomicU64,
    limit: Duration,
) -> anyhow::Result<()> {
    let mut call = Call { taken: Some(taken), ..Call::new(path, request) };
    Engine::connect(to, 1)?.run(&mut call, limit)?;
    if call.is_refused { Err(anyhow!("{path} was refused")) } else { Ok(()) }
}

struct Call<'t> {
    path: &'static str,
    request: Vec<u8>,
    /// If set, response bytes are counted here instead of being stored.
    taken: Option<&'t AtomicU64>,
    kept: Vec<u8>,
    is_refused: bool,
    sent: bool,
    ended: bool,
}

impl Call<'_> {
    fn new(path: &'static str, request: &impl Message) -> Self {
        let request = request.encode_to_vec();
        Call {
            path,
            request,
            taken: None,
            kept: Vec::new(),
            is_refused: true,
            sent: false,
            ended: false,
        }
    }
}

impl Driver for Call<'_> {
    fn pump(&mut self, _now: Instant, _conn: usize, link: &mut Link) {
        if !std::mem::replace(&mut self.sent, true) {
            link.open(self.path, &self.request, true);
        }
    }

    fn event(&mut self, _now: Instant, _conn: usize, event: Event<'_>) {
        match event {
            Event::Data(_, piece) => {
                self.is_refused = false;
                match self.taken {
                    Some(taken) => drop(taken.fetch_add(piece.len() as u64, Ordering::Relaxed)),
                    None => self.kept.extend_from_slice(piece),
                }
            }
            Event::End(_) => self.ended = true,
        }
    }

    fn wake_at(&self) -> Option<Instant> {
        None
    }

    fn finished(&self, _now: Instant) -> bool {
        self.ended
    }
}
