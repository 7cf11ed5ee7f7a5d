//! Clients that all come back at once: each lists all keys, and resumes its watches.

use std::time::Instant;

use etch_api::pb::etcdserverpb as pb;
use etch_api::pb::etcdserverpb::watch_request::RequestUnion;
use prost::Message;

use crate::engine::Driver;
use crate::link::{Event, Link};
use crate::loads::RANGE;
use crate::requests;
use crate::streams::{Messages, WATCH, WatchSummary};

/// The keys in a list.
pub const KEYS: u64 = 1000;
/// The size of a value.
pub const VALUE_BYTES: usize = 256;
/// The maximum number of puts that a resuming watcher has missed. Each watcher has missed at least one.
pub const MISSED_MAX: u64 = 200;
/// The watchers of a client, which has one connection.
pub const WATCHERS: usize = 10;

/// A load in which all clients reconnect at once, list all keys and resume their watches.
pub struct Storm {
    revision: i64,
    clients: Vec<Client>,
    /// The clients that have their list and all their events.
    pub served: usize,
}

#[derive(Default)]
struct Client {
    list_stream: Option<u32>,
    list_bytes: usize,
    has_list: bool,
    messages: Messages,
    missing_events: u64,
}

impl Client {
    fn is_served(&self) -> bool {
        self.has_list && self.missing_events == 0
    }
}

impl Storm {
    /// Creates the load for a store at `revision`. Each of the store's last [`MISSED_MAX`] revisions must be
    /// a single put.
    pub fn new(clients: usize, revision: i64) -> Storm {
        Storm { revision, clients: (0..clients).map(|_| Client::default()).collect(), served: 0 }
    }
}

impl Driver for Storm {
    fn pump(&mut self, _now: Instant, conn: usize, link: &mut Link) {
        let client = &mut self.clients[conn];
        if client.list_stream.is_some() {
            return;
        }
        let mut list = Vec::new();
        let mut stream = None;
        requests::lists()(&mut list);
        client.list_stream = Some(link.open(RANGE, &list, true));
        let missed = 1 + conn as u64 % MISSED_MAX;
        client.missing_events = missed * WATCHERS as u64;
        let create = pb::WatchCreateRequest {
            key: requests::key_of(0).into(),
            range_end: requests::end().into(),
            start_revision: self.revision + 1 - missed as i64,
            ..Default::default()
        };
        let request_union = Some(RequestUnion::CreateRequest(create));
        let request = pb::WatchRequest { request_union }.encode_to_vec();
        for _ in 0..WATCHERS {
            match stream {
                None => stream = Some(link.open(WATCH, &request, false)),
                Some(id) => link.send(id, &request, false),
            }
        }
    }

    fn event(&mut self, _now: Instant, conn: usize, event: Event<'_>) {
        let client = &mut self.clients[conn];
        let was_served = client.is_served();
        match event {
            Event::Data(id, piece) if Some(id) == client.list_stream => {
                client.list_bytes += piece.len();
            }
            Event::End(id) if Some(id) == client.list_stream => {
                client.has_list = client.list_bytes > KEYS as usize * VALUE_BYTES;
            }
            Event::Data(_, piece) => client.messages.push(piece, |message| {
                let events = WatchSummary::read(message).events;
                client.missing_events = client.missing_events.saturating_sub(events);
            }),
            Event::End(_) => {}
        }
        self.served += usize::from(client.is_served() && !was_served);
    }

    fn wake_at(&self) -> Option<Instant> {
        None
    }

    fn finished(&self, _now: Instant) -> bool {
        self.served == self.clients.len()
    }
}
