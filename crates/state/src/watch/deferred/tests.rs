//! Large revisions on a real store: what watchers get, and what they hold in memory meanwhile.

use etch_api::KeyRange;
use etch_api::pb::etcdserverpb::WatchCreateRequest;

use super::*;
use crate::mvcc::testing::World;
use crate::watch::{CachedOnly, Doorbell, Hub, OutMessage, StreamConfig, StreamState, Wake};

const KEYS: usize = 200;
const VALUE: usize = 3000;

struct Awake;

impl Wake for Awake {
    fn wake(&self) {}
}

fn put(world: &mut World, keys: Range<usize>) {
    let mut batch = world.writer.begin();
    batch.txn_begin();
    for key in keys {
        batch.put(&mut world.leases, format!("a/{key:03}").as_bytes(), &[key as u8; VALUE], 0);
    }
    batch.txn_end();
    batch.finish();
}

/// Half of the values are in the B+tree, and half in the tail.
fn filled() -> (World, Arc<Hub>) {
    let mut world = World::new();
    put(&mut world, 0..KEYS / 2);
    world.commit();
    put(&mut world, KEYS / 2..KEYS);
    let hub = Hub::new(world.store.revision());
    (world, hub)
}

/// Deletes all keys and puts another one, in one revision.
fn delete_all(world: &mut World, hub: &Hub) -> Vec<Arc<Event>> {
    let mut batch = world.writer.begin();
    batch.txn_begin();
    batch.put(&mut world.leases, b"b", b"", 0);
    batch.delete_range(&mut world.leases, &KeyRange::new("a/".into(), "a0".into()));
    let revision = batch.txn_end();
    let events = batch.finish();
    hub.notify(&events, revision);
    events
}

fn with_previous() -> WatchCreateRequest {
    let key = "a".into();
    let range_end = "c".into();
    WatchCreateRequest { key, range_end, prev_kv: true, ..WatchCreateRequest::default() }
}

fn watch(world: &World, hub: &Arc<Hub>, queue: usize, request: &WatchCreateRequest) -> StreamState {
    let config =
        StreamConfig { queue_events: queue, fragment_limit: 10 * VALUE, ..StreamConfig::default() };
    let mut stream = StreamState::new(hub, &Doorbell::new(Arc::new(Awake)), 0, 0, config);
    stream.create(request, Ok(()), world.store.as_ref()).unwrap();
    stream
}

fn messages(world: &World, stream: &mut StreamState) -> Vec<OutMessage> {
    let mut out = Vec::new();
    while stream.poll(world.store.as_ref(), 1000, &mut out).unwrap() {}
    out.retain(|message| message.event_count() > 0);
    out
}

fn rest(mut reader: EventReader, mut out: BytesMut) -> Vec<u8> {
    while reader.fill(&mut out, 777).unwrap() {}
    out.to_vec()
}

#[test]
fn deferred_events_are_the_same_on_the_wire() {
    for (queue, fragment, filters) in
        [(1000, false, vec![]), (10, false, vec![0]), (1000, true, vec![0]), (10, true, vec![])]
    {
        let (mut world, hub) = filled();
        let request = WatchCreateRequest { fragment, filters, ..with_previous() };
        let [mut eager, mut lazy] = [(); 2].map(|()| watch(&world, &hub, queue, &request));
        lazy.defer_beyond(10 * VALUE);
        let events = delete_all(&mut world, &hub);
        let eager = messages(&world, &mut eager);
        let lazy = messages(&world, &mut lazy);
        assert_eq!((lazy.len(), lazy.len() > 1), (eager.len(), fragment));
        for (eager, lazy) in eager.iter().zip(&lazy) {
            assert!(lazy.pieces().is_empty(), "no value is in memory");
            let numbers = |m: &OutMessage| (m.fragment, m.event_count(), m.encoded_len());
            assert_eq!(numbers(lazy), numbers(eager));
            let reader = lazy.deferred().unwrap().read(&world.store);
            assert!(rest(reader, BytesMut::new()) == eager.pieces().concat());
        }
        let is_kept = |event: &Arc<Event>| event.with_previous.get().is_some();
        assert!(!events.iter().any(is_kept), "small events must not keep large values alive");
    }
}

#[test]
fn a_response_that_has_begun_survives_commits_and_compactions() {
    let (mut world, hub) = filled();
    let [mut eager, mut lazy] = [(); 2].map(|()| watch(&world, &hub, 10, &with_previous()));
    lazy.defer_beyond(0);
    let events = delete_all(&mut world, &hub);
    let expected = messages(&world, &mut eager)[0].pieces().concat();
    let deferred = messages(&world, &mut lazy)[0].deferred().unwrap().clone();
    let mut reader = deferred.read(&world.store);
    let mut out = BytesMut::new();
    reader.fill(&mut out, 5000).unwrap();
    world.commit();
    assert!(reader.renew(&world.store));
    reader.fill(&mut out, KEYS * VALUE * 2 / 3).unwrap();
    let mut batch = world.writer.begin();
    batch.compact(events[0].revision.main).unwrap();
    batch.finish();
    world.compact_all(1000);
    world.commit();
    assert!(!reader.renew(&world.store));
    reader.detach().unwrap();
    assert!(reader.renew(&world.store));
    assert!(rest(reader, out) == expected);
    let bare: Vec<Bytes> = events.iter().map(|event| event.field.clone()).collect();
    let later = rest(deferred.read(&world.store), BytesMut::new());
    assert!(later == bare.concat(), "one that begins now has no previous values");
}

#[test]
fn a_response_stops_at_a_cold_previous_value_and_goes_on_from_there() {
    let (mut world, hub) = filled();
    let mut stream = watch(&world, &hub, 1000, &with_previous());
    stream.defer_beyond(0);
    delete_all(&mut world, &hub);
    let deferred = messages(&world, &mut stream)[0].deferred().unwrap().clone();
    let expected = rest(deferred.read(&world.store), BytesMut::new());
    world.disk.evict();
    let mut reader = deferred.read(&world.store);
    let mut out = BytesMut::new();
    let error = reader.fill_cached(&mut out, usize::MAX).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
    assert!(!out.is_empty() && rest(reader, out) == expected);
}

#[test]
fn a_poll_stops_at_cold_history_or_previous_values_and_can_be_repeated() {
    let range = WatchCreateRequest { start_revision: 1, prev_kv: false, ..with_previous() };
    let key = WatchCreateRequest { key: "a/007".into(), range_end: Bytes::new(), ..range.clone() };
    for (request, events) in [(range, 2 * KEYS + 1), (key, 2), (with_previous(), KEYS + 1)] {
        let (mut world, hub) = filled();
        let mut stream = watch(&world, &hub, 1000, &request);
        delete_all(&mut world, &hub);
        world.disk.evict();
        let error = stream.poll(&CachedOnly(&world.store), 1000, &mut Vec::new()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        let sent: usize = messages(&world, &mut stream).iter().map(OutMessage::event_count).sum();
        assert_eq!(sent, events);
    }
}
