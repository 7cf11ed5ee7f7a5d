//! A follower that catches up over a slow link, while a client of the leader reads.

use std::collections::VecDeque;

use super::*;

const QUEUE_BYTES: usize = 100_000;
const ENTRIES: usize = 300;

/// Lets the last member catch up over a link that carries one append with entries in each tick, unless it `is_lost`.
/// Returns the entries that were sent, and the most bytes that were queued.
fn catch_up(is_lost: impl Fn(usize) -> bool) -> (usize, usize) {
    let mut cluster = Cluster::with_config(|id| Config {
        peer_queue_bytes: QUEUE_BYTES,
        catchup_entries: 1000,
        ..config(id)
    });
    let slow = cluster.id(2);
    (0..ENTRIES).for_each(|_| cluster.members[0].put(&"k".repeat(1000), 0));
    cluster.exchange(&[0, 1]);
    cluster.members[0].node.unreachable(slow);
    let link = RefCell::new(VecDeque::new());
    let mut sent = 0;
    let mut queued_max = 0;
    let passes = |message: &Message| {
        let is_queued = message.to() == slow && message.r#type() == MessageType::MsgApp;
        link.borrow_mut().extend(is_queued.then(|| message.clone()));
        !is_queued
    };
    for tick in 0.. {
        assert!(tick < 10 * ENTRIES, "it does not catch up");
        cluster.members.iter_mut().for_each(|member| member.now_ms += 100);
        for _ in 0..3 {
            cluster.members[0].node.read(1);
            cluster.exchange_in_memory(passes);
        }
        let mut link = link.borrow_mut();
        queued_max = queued_max.max(link.iter().map(Message::encoded_len).sum());
        if link.is_empty() && cluster.members[2].revision() == cluster.members[0].revision() {
            break;
        }
        let count = link.iter().position(|m| !m.entries.is_empty()).map_or(link.len(), |at| at + 1);
        for append in link.drain(..count) {
            sent += append.entries.len();
            if !is_lost(tick) {
                cluster.members[2].node.step(append).expect("a valid append");
            }
        }
    }
    (sent, queued_max)
}

#[test]
fn i14624_i14633_each_entry_is_sent_once_and_fits_the_queue() {
    let (sent, queued_max) = catch_up(|_| false);
    assert_eq!(sent, ENTRIES);
    assert!((QUEUE_BYTES / 8..QUEUE_BYTES / 2).contains(&queued_max), "{queued_max} bytes");
}

/// The follower sorts the appends that arrive together, so its rejection of the old window can follow its
/// acknowledgement of the probe.
#[test]
fn a_lost_probe_append_or_window_costs_at_most_two_windows() {
    for lost in [0..3, 50..51, 50..100] {
        let (sent, queued_max) = catch_up(|tick| lost.contains(&tick));
        assert!(sent <= ENTRIES + 40 && queued_max < QUEUE_BYTES, "{lost:?}: {sent}, {queued_max}");
    }
}
