//! The queues between apply and the watch streams.

use std::sync::Arc;

use etch_api::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};
use etch_mutant::Mutant;
use etch_state::State;
use etch_state::mvcc::Store;
use etch_state::watch::{Doorbell, OutMessage, StreamConfig, StreamState};
use prost::Message as _;

use crate::world::{Bell, KEY, NOW_MS, put, state};
use crate::{DEADLOCK, check, spawn};

/// A watch stream on its network thread.
struct Stream {
    state: StreamState,
    store: Arc<Store>,
    bell: Arc<Bell>,
    doorbell: Arc<Doorbell>,
    sent: Vec<OutMessage>,
}

impl Stream {
    /// Opens a stream whose queue holds `queue_events` events.
    fn new(state: &State, queue_events: usize) -> Self {
        let bell = Arc::new(Bell::default());
        let doorbell = Doorbell::new(bell.clone());
        let config = StreamConfig { queue_events, ..StreamConfig::default() };
        let store = Arc::clone(state.store());
        let state = StreamState::new(state.hub(), &doorbell, 0, NOW_MS, config);
        Self { state, store, bell, doorbell, sent: Vec::new() }
    }

    /// Watches [`KEY`] from now on.
    fn watch(mut self) -> Self {
        let request = WatchCreateRequest { key: KEY.into(), ..Default::default() };
        self.state.create(&request, Ok(()), &*self.store).unwrap();
        self
    }

    /// Returns whether there is more to do without a wake-up.
    fn poll(&mut self) -> bool {
        self.state.poll(&*self.store, usize::MAX, &mut self.sent).unwrap()
    }

    /// Polls whenever the doorbell lists the stream, until the event of `revision` is sent.
    fn follow_to(mut self, revision: i64) -> Self {
        while self.events().last() != Some(&revision) {
            self.bell.wait();
            let mut ready = Vec::new();
            self.doorbell.take_ready(&mut ready);
            while !ready.is_empty() && self.poll() {}
        }
        self
    }

    /// Requests a progress notification and polls once. Returns the notification's revision, if one was sent.
    fn progress(&mut self) -> Option<i64> {
        self.state.request_progress();
        self.poll();
        self.sent.last().filter(|last| last.watch_id == -1).map(|last| last.revision)
    }

    /// Returns the revisions of the events that were sent.
    fn events(&self) -> Vec<i64> {
        let pieces = self.sent.iter().flat_map(OutMessage::pieces);
        let events = pieces.flat_map(|piece| WatchResponse::decode(piece.clone()).unwrap().events);
        events.map(|event| event.kv.unwrap().mod_revision).collect()
    }
}

/// Catches a hub that rings the doorbell before it lists the stream.
#[test]
fn a_stream_is_woken_for_each_event() {
    check(Mutant::RaceRungBeforeListed, DEADLOCK, || {
        let mut state = state();
        let stream = Stream::new(&state, 8).watch();
        let network = spawn(move || stream.follow_to(3));
        put(&mut state, KEY);
        put(&mut state, KEY);
        assert_eq!(network.join().unwrap().events(), [2, 3]);
    });
}

/// Catches a `StreamState::join` that does not read history again after it has subscribed.
#[test]
fn a_stream_whose_queue_has_overflowed_gets_each_event_once() {
    check(Mutant::RaceJoinSkipsHistory, "would miss events", || {
        let mut state = state();
        let stream = Stream::new(&state, 1).watch();
        put(&mut state, KEY);
        put(&mut state, KEY);
        let network = spawn(move || stream.follow_to(4));
        put(&mut state, KEY);
        assert_eq!(network.join().unwrap().events(), [2, 3, 4]);
    });
}

/// Catches a `StreamState::place` that reads the revision before it subscribes.
#[test]
fn a_new_watcher_gets_the_events_after_the_revision_of_its_creation() {
    check(Mutant::RaceSubscribedLate, "would miss events", || {
        let mut state = state();
        let stream = Stream::new(&state, 8);
        let network = spawn(move || stream.watch());
        put(&mut state, KEY);
        let mut stream = network.join().unwrap();
        while stream.poll() {}
        assert_eq!(
            stream.events(),
            Vec::from_iter(stream.sent[0].revision + 1..=2),
            "wrong events"
        );
    });
}

/// Catches a `StreamState::drain` that reads the hub's revision after it has taken the queue.
#[test]
fn a_progress_notification_follows_the_events_that_it_covers() {
    check(Mutant::RaceProgressReadAfterQueue, "wrong events", || {
        let mut state = state();
        let mut stream = Stream::new(&state, 8).watch();
        let network = spawn(move || (stream.progress(), stream));
        put(&mut state, KEY);
        if let (Some(revision), stream) = network.join().unwrap() {
            assert_eq!(stream.events(), Vec::from_iter(2..=revision), "wrong events");
        }
    });
}

/// Catches `Relaxed` in place of `Acquire` in `Hub::notified`.
#[test]
fn the_revision_of_a_progress_notification_can_be_read() {
    check(Mutant::RaceHubRevisionRelaxed, "a future revision", || {
        let mut state = state();
        let mut stream = Stream::new(&state, 8).watch();
        let network = spawn(move || {
            assert!(stream.progress() <= Some(stream.store.revision()), "a future revision");
            stream
        });
        put(&mut state, "another key");
        network.join().unwrap();
    });
}
