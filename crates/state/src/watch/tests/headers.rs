//! The revisions in the headers of responses, from which clients resume.

use super::*;

/// The header's revision and those of the events, for each response.
fn headers(b: &mut Bench) -> Vec<(i64, Vec<i64>)> {
    b.poll().iter().map(|r| (r.header.unwrap().revision, revisions(r))).collect()
}

#[test]
fn no_kind_of_progress_goes_back_behind_a_delivered_event() {
    let causes: [fn(&mut StreamState); 4] = [
        StreamState::request_progress,
        |stream| stream.tick(1 << 40),
        |stream| stream.notify_quiet_watchers(2, false),
        |stream| stream.notify_passed_watchers(2),
    ];
    for cause in causes {
        let mut b = Bench::new(StreamConfig::default());
        b.create(WatchCreateRequest { progress_notify: true, ..watch("a", "") });
        b.put("x");
        cause(&mut b.stream);
        // The hub has filled the queue, and has yet to raise its revision.
        b.hub.notify(&b.world.put("a"), 2);
        let mut out = Vec::new();
        b.stream.poll(&b.world, 1 << 20, &mut out).unwrap();
        let sent: Vec<_> = out.iter().map(|m| (m.revision, m.event_count())).collect();
        assert_eq!(sent, [(3, 1), (3, 0)]);
    }
}

#[test]
fn a_dismissed_watcher_is_notified_once_for_each_compaction() {
    let mut b = Bench::new(StreamConfig::default());
    b.create(watch("a", ""));
    b.put("x");
    for (compacted, notifications) in [(0, 0), (2, 1), (2, 0)] {
        b.stream.notify_quiet_watchers(compacted, true);
        assert_eq!(headers(&mut b), vec![(2, vec![]); notifications]);
    }
}

#[test]
fn a_compaction_notifies_only_the_watchers_that_asked_and_that_it_has_passed() {
    let mut b = Bench::new(StreamConfig::default());
    for (key, progress_notify) in [("quiet", true), ("plain", false), ("busy", true)] {
        b.create(WatchCreateRequest { progress_notify, ..watch(key, "") });
    }
    for key in ["x", "x", "busy"] {
        b.put(key);
    }
    b.poll();
    let notified = |b: &mut Bench, compacted| {
        b.stream.notify_passed_watchers(compacted);
        b.poll().iter().map(|r| (r.watch_id, r.header.unwrap().revision)).collect::<Vec<_>>()
    };
    assert_eq!(notified(&mut b, 2), [(0, 4)]);
    assert_eq!(notified(&mut b, 2), []);
    assert_eq!(notified(&mut b, 4), [], "the client resumes from the notification");
    b.put("x");
    b.put("x");
    assert_eq!(notified(&mut b, 6), [(0, 6), (2, 6)]);
    b.stream.notify_quiet_watchers(6, true);
    assert_eq!(notified(&mut b, 6), [(0, 6), (1, 6), (2, 6)], "a stop notifies all");
}

#[test]
fn a_notification_for_a_compaction_waits_until_the_hub_has_reached_the_compaction() {
    let mut b = Bench::new(StreamConfig::default());
    b.create(WatchCreateRequest { progress_notify: true, ..watch("a", "") });
    let events = b.world.put("x");
    b.stream.notify_passed_watchers(2);
    let mut out = Vec::new();
    b.stream.poll(&b.world, 1 << 20, &mut out).unwrap();
    assert_eq!(out.len(), 0);
    b.hub.notify(&events, 2);
    assert_eq!(headers(&mut b), [(2, vec![])]);
}

#[test]
fn requested_progress_reaches_the_revision_that_the_client_could_read() {
    for start_revision in [0, 2] {
        let mut b = Bench::new(StreamConfig::default());
        b.create(WatchCreateRequest { start_revision, ..watch("a", "") });
        for revision in [2, 3] {
            let events = b.world.put("x");
            b.stream.request_progress();
            b.stream.poll(&b.world, 1 << 20, &mut Vec::new()).unwrap();
            b.hub.notify(&events, revision);
            if revision == 3 {
                // Later writes do not delay the answer.
                b.world.put("x");
            }
            assert_eq!(headers(&mut b), [(revision, vec![])]);
        }
    }
}

#[test]
fn a_part_of_a_catch_up_names_the_last_revision_that_it_covers() {
    for cause in ["old revision", "overflow", "snapshot"] {
        let history = Budget { visited: 3, ..Budget::default() };
        let mut b = Bench::new(StreamConfig { history, queue_events: 1, ..Default::default() });
        let request = WatchCreateRequest { start_revision: 2, ..watch("a", "b") };
        if cause != "old revision" {
            b.stream.create(&request, Ok(()), &b.world);
        }
        let events = ["a", "x", "x", "x", "a", "x"].map(|key| b.world.put(key)).concat();
        match cause {
            "snapshot" => b.hub.restored(7),
            _ => b.hub.notify(&events, 7),
        }
        if cause == "old revision" {
            b.stream.create(&request, Ok(()), &b.world);
        }
        assert_eq!(headers(&mut b)[1..], [(4, vec![2]), (7, vec![6])], "{cause}");
    }
}

#[test]
fn no_progress_covers_events_that_were_dropped_with_a_permission() {
    let mut b = Bench::new(StreamConfig::default());
    b.create(WatchCreateRequest { progress_notify: true, ..watch("a", "") });
    b.stream.tick(1 << 40);
    b.stream.request_progress();
    b.put("a");
    let mut out = Vec::new();
    b.stream.poll(&b.world, 1 << 20, &mut out).unwrap();
    assert_eq!(out.len(), 3);
    b.stream.recheck(|_| Err(Error::PermissionDenied), &b.world, &mut out);
    let sent: Vec<_> = out.iter().map(|m| (m.watch_id, m.canceled)).collect();
    assert_eq!(sent, [(0, true), (-1, false)]);
}
