//! Checks whether a leader sends its heartbeats in time: a slow disk or processor shows here first.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use etch_api::pb::raftpb::{Message, MessageType};
use parking_lot::Mutex;

/// The time and term of the last heartbeat to each member. Heartbeats of an earlier term are not compared.
pub struct Heartbeats {
    interval: Duration,
    last: Mutex<BTreeMap<u64, (u64, Instant)>>,
}

/// A heartbeat that was sent too late.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LateHeartbeat {
    /// The member that it was sent to.
    pub to: u64,
    /// The configured heartbeat interval.
    pub interval: Duration,
    /// By how much the gap exceeded two intervals.
    pub exceeded: Duration,
}

impl Heartbeats {
    /// Creates a tracker for heartbeats that are due every `interval`.
    pub fn new(interval: Duration) -> Self {
        Self { interval, last: Mutex::default() }
    }

    /// Records the heartbeats among outgoing messages, and returns the late ones.
    pub fn record_sent(&self, messages: &[Message], now: Instant) -> Vec<LateHeartbeat> {
        let mut late = Vec::new();
        let heartbeats = messages.iter().filter(|m| m.r#type() == MessageType::MsgHeartbeat);
        let mut last = None;
        for message in heartbeats {
            let last = last.get_or_insert_with(|| self.last.lock());
            let to = message.to();
            let term = message.term();
            let Some((before, at)) = last.insert(to, (term, now)) else { continue };
            let exceeded = now.saturating_duration_since(at).saturating_sub(2 * self.interval);
            if before == term && !exceeded.is_zero() {
                late.push(LateHeartbeat { to, interval: self.interval, exceeded });
            }
        }
        late
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heartbeat_is_late_after_two_intervals_of_one_term() {
        let beat = |to, term| Message {
            r#type: Some(MessageType::MsgHeartbeat.into()),
            to: Some(to),
            term: Some(term),
            ..Message::default()
        };
        let begin = Instant::now();
        let ms = Duration::from_millis;
        let heartbeats = Heartbeats::new(ms(100));
        assert_eq!(heartbeats.record_sent(&[beat(1, 5), beat(2, 5)], begin), []);
        assert_eq!(heartbeats.record_sent(&[beat(1, 5), Message::default()], begin + ms(200)), []);
        let late = LateHeartbeat { to: 2, interval: ms(100), exceeded: ms(50) };
        assert_eq!(heartbeats.record_sent(&[beat(1, 5), beat(2, 5)], begin + ms(250)), [late]);
        assert_eq!(heartbeats.record_sent(&[beat(1, 7)], begin + ms(9000)), [], "it leads anew");
    }
}
