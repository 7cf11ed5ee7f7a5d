//! Drops a follower's acknowledgements that tell the leader nothing new, each of which would wake
//! it up.

/// An acknowledgement: the follower's log matches that of this leader up to `index`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ack {
    pub leader: u64,
    pub term: u64,
    pub index: u64,
}

/// The last acknowledgement that was sent.
#[derive(Debug, Default)]
pub struct AckFilter {
    heartbeat_ms: u64,
    last: Ack,
    /// The time from which a duplicate acknowledgement is sent again, in case the first was lost.
    repeat_ms: u64,
}

impl AckFilter {
    pub fn new(heartbeat_ms: u64) -> Self {
        Self { heartbeat_ms, ..Self::default() }
    }

    /// Whether to send the acknowledgement of an append. An append without entries only carries the
    /// commit index.
    pub fn passes(&mut self, now_ms: u64, ack: Ack, has_entries: bool) -> bool {
        let passes = has_entries || ack != self.last || now_ms >= self.repeat_ms;
        if passes {
            (self.last, self.repeat_ms) = (ack, now_ms + self.heartbeat_ms);
        }
        passes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_repetition_for_an_empty_append_is_dropped() {
        let mut filter = AckFilter::new(100);
        let ack = Ack { leader: 1, term: 2, index: 3 };
        assert_eq!(
            [0, 99, 100, 199].map(|now| filter.passes(now, ack, false)),
            [true, false, true, false]
        );
        assert!(filter.passes(199, ack, true));
        assert!(filter.passes(199, Ack { term: 3, ..ack }, false));
    }
}
