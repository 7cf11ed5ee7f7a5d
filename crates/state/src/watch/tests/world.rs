//! A store for tests: all events in a list.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::{Bytes, BytesMut};
use etch_api::KeyRange;
use etch_api::pb::etcdserverpb::{ResponseHeader, WatchResponse};
use etch_api::pb::mvccpb;
use prost::Message;

use crate::mvcc::{Budget, Event, EventFilter, EventKind, History, Revision};
use crate::watch::{HistoryError, HistorySource, OutMessage, Wake};

/// A deterministic random generator.
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % end
    }
}

/// A waker that counts its wake-ups.
#[derive(Default)]
pub(crate) struct Bell(AtomicUsize);

impl Bell {
    pub(crate) fn count(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

impl Wake for Bell {
    fn wake(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// The events of a store from its beginning.
pub(super) struct World {
    pub log: Vec<Arc<Event>>,
    revision: i64,
    compacted: i64,
    live: BTreeMap<String, (Revision, mvccpb::KeyValue)>,
    values: BTreeMap<Revision, mvccpb::KeyValue>,
    /// A bit mask for injected read errors. Each read consumes the lowest bit, and fails if that bit is set.
    pub failures: Cell<u32>,
    /// The arena chunk number that new events get.
    pub chunk: u32,
}

impl World {
    pub(super) fn new() -> Self {
        let live = BTreeMap::new();
        let values = BTreeMap::new();
        let failures = Cell::new(0);
        Self { log: Vec::new(), revision: 1, compacted: -1, live, values, failures, chunk: 0 }
    }

    pub(super) fn put(&mut self, key: &str) -> Vec<Arc<Event>> {
        self.transact(&[(key, true)])
    }

    pub(super) fn compact(&mut self, revision: i64) {
        self.compacted = revision;
    }

    /// One transaction of puts (`true`) and deletes; it is published at once.
    pub(super) fn transact(&mut self, changes: &[(&str, bool)]) -> Vec<Arc<Event>> {
        let main = self.revision + 1;
        let mut events = Vec::new();
        for &(key, put) in changes {
            let at = Revision::new(main, events.len() as i64);
            let before = self.live.remove(key);
            let mut kv = mvccpb::KeyValue { mod_revision: main, ..Default::default() };
            kv.key = key.to_owned().into();
            if put {
                kv.create_revision = before.as_ref().map_or(main, |(_, kv)| kv.create_revision);
                kv.version = before.as_ref().map_or(1, |(_, kv)| kv.version + 1);
                kv.value = format!("value of {key} at {main}").into();
                self.live.insert(key.to_owned(), (at, kv.clone()));
                self.values.insert(at, kv.clone());
            } else if before.is_none() {
                continue;
            }
            let kind = if put { EventKind::Put } else { EventKind::Delete };
            let previous = before.map(|(at, _)| at);
            let key = kv.key.clone();
            let encoded = kv.encode_to_vec();
            let mut event = Event::new(at, kind, key, &encoded, previous);
            event.chunk = self.chunk;
            if !put {
                // As if the value were large: the event does not keep it, so each response reads it again.
                event.previous_len = 1000;
            }
            events.push(Arc::new(event));
        }
        if !events.is_empty() {
            self.revision = main;
            self.log.extend(events.iter().cloned());
        }
        events
    }

    fn read(&self) -> io::Result<()> {
        let fails = self.failures.replace(self.failures.get() >> 1) & 1 == 1;
        if fails { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
    }

    pub(super) fn value(&self, at: Revision) -> &mvccpb::KeyValue {
        &self.values[&at]
    }

    pub(super) fn revision(&self) -> i64 {
        self.revision
    }

    pub(super) fn compacted(&self) -> i64 {
        self.compacted
    }
}

impl HistorySource for World {
    fn revision(&self) -> i64 {
        self.revision
    }

    fn compact_revision(&self) -> i64 {
        self.compacted
    }

    fn history(
        &self,
        range: &KeyRange,
        filter: EventFilter,
        from: i64,
        to: i64,
        budget: Budget,
    ) -> Result<History, HistoryError> {
        assert!(from <= to && to <= self.revision, "{from} to {to} of {}", self.revision);
        if from < self.compacted {
            return Err(HistoryError::Compacted(self.compacted));
        }
        self.read().map_err(HistoryError::Io)?;
        let mut events = Vec::new();
        let mut visited = 0;
        for event in &self.log {
            let main = event.revision.main;
            if main < from || main > to {
                continue;
            }
            let fresh = event.revision.sub == 0;
            if fresh && (visited >= budget.visited || events.len() >= budget.events) {
                return Ok(History { events, next: main, visited });
            }
            visited += 1;
            if filter.passes(event.kind) && range.contains(&event.key) {
                events.push(Arc::clone(event));
            }
        }
        Ok(History { events, next: to + 1, visited })
    }

    fn previous_kv(&self, event: &Event) -> io::Result<Option<Bytes>> {
        self.read()?;
        if event.revision.main - 1 < self.compacted {
            return Ok(None);
        }
        Ok(event.previous.map(|at| self.values[&at].encode_to_vec().into()))
    }
}

/// The message as a client reads it.
pub(super) fn decode(message: &OutMessage, member: u64) -> WatchResponse {
    let header = ResponseHeader {
        member_id: member,
        revision: message.revision,
        ..ResponseHeader::default()
    };
    let mut bytes = BytesMut::new();
    let start = WatchResponse { header: Some(header), ..WatchResponse::default() };
    start.encode(&mut bytes).unwrap();
    let head = bytes.len();
    message.encode_fields(&mut bytes);
    message.pieces().iter().for_each(|piece| bytes.extend_from_slice(piece));
    assert_eq!(bytes.len() - head, message.encoded_len());
    WatchResponse::decode(bytes.freeze()).unwrap()
}
