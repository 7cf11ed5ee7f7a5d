//! Which watchers an overflow affects, and the memory of a burst.

use super::super::queue::KEPT_CAPACITY;
use super::*;

impl Bench {
    /// Puts `count` keys between `k` and `l` in one revision.
    fn burst(&mut self, count: usize) {
        let keys: Vec<String> = (0..count).map(|n| format!("k{n}")).collect();
        let changes: Vec<_> = keys.iter().map(|key| (key.as_str(), true)).collect();
        let events = self.world.transact(&changes);
        self.hub.notify(&events, self.world.revision());
    }
}

#[test]
fn quiet_watchers_outlive_the_overflow_and_compaction_of_a_busy_watcher() {
    let mut b = Bench::new(StreamConfig { queue_events: 8, ..StreamConfig::default() });
    for key in ["busy", "early", "late"] {
        b.create(watch(key, ""));
    }
    (0..20).for_each(|_| b.put("busy"));
    b.put("early");
    b.put("busy");
    b.world.compact(b.world.revision());
    b.put("late");
    let seen: Vec<_> = b.poll().iter().map(|r| (r.watch_id, r.canceled, revisions(r))).collect();
    let queued = (2..10).collect();
    assert_eq!(
        seen,
        [(0, false, queued), (1, false, vec![22]), (2, false, vec![24]), (0, true, vec![])]
    );
}

#[test]
fn a_quiet_watcher_keeps_an_event_of_the_batch_that_overflows() {
    // The batch alone is too large, it overflows the queue, or the queue is full before it.
    for (queued, in_batch) in [(0, 20), (6, 4), (8, 0)] {
        let mut b = Bench::new(StreamConfig { queue_events: 8, ..StreamConfig::default() });
        b.create(watch("k", "l"));
        b.create(watch("quiet", ""));
        (0..queued).for_each(|_| b.put("k"));
        let keys: Vec<String> = (0..in_batch).map(|n| format!("k{n}")).collect();
        let mut changes = vec![("quiet", true)];
        changes.extend(keys.iter().map(|key| (key.as_str(), true)));
        let events = b.world.transact(&changes);
        let revision = b.world.revision();
        b.hub.notify(&events, revision);
        b.put("other");
        b.world.compact(b.world.revision());
        let responses = b.poll();
        let quiet = responses.iter().filter(|response| response.watch_id == 1);
        let seen: Vec<_> = quiet.map(|response| (response.canceled, revisions(response))).collect();
        assert_eq!(seen, [(false, vec![revision])], "{queued} queued, {in_batch} in the batch");
    }
}

#[test]
fn the_overflow_of_a_canceled_watcher_does_not_affect_its_successor() {
    let mut b = Bench::new(StreamConfig { queue_events: 1, ..StreamConfig::default() });
    b.create(watch("k", "l"));
    b.burst(5);
    b.stream.cancel(0, &b.world);
    b.stream.create(&watch("a", ""), Ok(()), &b.world);
    (0..3).for_each(|_| b.put("other"));
    b.world.compact(b.world.revision());
    b.poll();
    b.put("a");
    assert_eq!(b.poll().last().map(revisions), Some(vec![6]));
    assert_eq!(b.stream.len(), 1);
}

#[test]
fn a_burst_for_many_streams_outlives_a_compaction_and_is_encoded_while_it_is_sent() {
    let mut b = Bench::new(StreamConfig::default());
    let open = |token| {
        let mut stream = StreamState::new(&b.hub, &b.doorbell, token, 0, StreamConfig::default());
        stream.defer_beyond(4 << 20);
        stream.create(&watch("k", "l"), Ok(()), &b.world);
        stream
    };
    let streams: Vec<StreamState> = (0..200).map(open).collect();
    b.burst(8000);
    b.put("other");
    b.world.compact(b.world.revision());
    for mut stream in streams {
        let mut out = Vec::new();
        while stream.poll(&b.world, 1 << 20, &mut out).unwrap() {}
        assert_eq!(out[1].event_count(), 8000);
        assert!(out[1].pieces().is_empty(), "the response has its own list of the events");
    }
}

#[test]
fn a_stream_frees_its_buffers_after_a_burst() {
    let mut b = Bench::new(StreamConfig::default());
    b.create(watch("k", "l"));
    b.burst(8000);
    assert_eq!(b.poll()[0].events.len(), 8000);
    // The inbox and the queue exchange their buffers at each poll.
    for _ in 0..2 {
        assert!(b.stream.inbox.capacity() <= KEPT_CAPACITY);
        b.poll();
    }
    assert!(b.stream.subscriptions[0].events.capacity() <= KEPT_CAPACITY);
}

#[test]
fn live_events_are_sent_while_another_watcher_waits_to_read_history() {
    let mut b = Bench::new(StreamConfig { queue_events: 2, ..StreamConfig::default() });
    b.create(watch("k", "l"));
    b.create(watch("a", ""));
    b.burst(5);
    b.put("a");
    b.stream.request_progress();
    let mut out = Vec::new();
    assert!(!b.stream.poll_with(&b.world, 1 << 20, false, &mut out).unwrap());
    assert_eq!(out.iter().map(|message| message.watch_id).collect::<Vec<_>>(), [1]);
    assert!(b.stream.is_behind());
    let rest: Vec<_> = b.poll().iter().map(|r| (r.watch_id, r.events.len())).collect();
    assert_eq!(rest, [(0, 5), (-1, 0)]);
}
