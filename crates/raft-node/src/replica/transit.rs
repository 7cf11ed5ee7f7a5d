//! How long a replica's messages were delayed, judged without synchronized clocks.

use crate::tuning::FEED_CLOCK_TICKS;

/// Estimates the delay of a replica's messages from clock offsets. An offset is the local arrival
/// time minus the send time on the replica's clock.
#[derive(Default)]
pub(super) struct Transit {
    /// The lowest of the recent offsets, which counts as no delay.
    offset_ms: Option<i64>,
    /// The lowest clock offset seen in the current measuring period of `FEED_CLOCK_TICKS`, and the
    /// ticks since the period's first message.
    period: Option<(i64, u64)>,
    /// The time at which the replica's last bytes arrived.
    heard_ms: u64,
    /// The time since which the replica's bytes have arrived without a stall.
    flowing_since_ms: u64,
}

impl Transit {
    /// Records that a message, or a part of a message, has arrived. A silence of `stall_ms` counts
    /// as a stall of the link or of either process.
    pub fn hear(&mut self, now_ms: u64, stall_ms: u64) {
        if now_ms >= self.heard_ms + stall_ms {
            self.flowing_since_ms = now_ms;
        }
        self.heard_ms = now_ms;
    }

    /// Returns the part of a message's delay that is transfer time: the link has carried this
    /// message or earlier ones, and has not stalled since.
    pub fn transfer_ms(&self, undelayed_arrival_ms: u64, now_ms: u64) -> u64 {
        now_ms - undelayed_arrival_ms.max(self.flowing_since_ms)
    }

    /// Returns the local time at which a message sent at `sent_ms`, on the replica's clock, would
    /// have arrived without a delay such as a pause of this process. Also updates the estimate of
    /// the clock offset.
    pub fn undelayed_arrival_ms(&mut self, sent_ms: u64, now_ms: u64) -> u64 {
        let offset_ms = now_ms.wrapping_sub(sent_ms) as i64;
        let (in_period, _) = self.period.get_or_insert((offset_ms, 0));
        *in_period = offset_ms.min(*in_period);
        let least = self.offset_ms.get_or_insert(offset_ms);
        *least = offset_ms.min(*least);
        sent_ms.saturating_add_signed(*least).min(now_ms)
    }

    /// Forgets old offsets: the replica's clock may run slower, or have stood still while its machine was suspended.
    pub fn tick(&mut self) {
        let Some((least, ticks)) = &mut self.period else { return };
        *ticks += 1;
        if *ticks >= FEED_CLOCK_TICKS {
            self.offset_ms = Some(*least);
            self.period = None;
        }
    }
}
