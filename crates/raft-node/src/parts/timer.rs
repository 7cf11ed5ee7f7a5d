//! Timers for the node's periodic work.

use std::mem;

use crate::tuning::{LEASE_POLL_INTERVAL_MS, TOKEN_POLL_INTERVAL_MS};

/// The time at which periodic work is next due. A new timer is due at once.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Timer {
    due_ms: u64,
}

impl Timer {
    pub fn due_ms(self) -> u64 {
        self.due_ms
    }

    pub fn is_due(self, now_ms: u64) -> bool {
        now_ms >= self.due_ms
    }

    pub fn set(&mut self, due_ms: u64) {
        self.due_ms = due_ms;
    }

    /// Returns whether the timer is due. If so, it is due again `interval_ms` from now.
    pub fn poll(&mut self, now_ms: u64, interval_ms: u64) -> bool {
        let is_due = self.is_due(now_ms);
        if is_due {
            self.due_ms = now_ms + interval_ms;
        }
        is_due
    }
}

/// The timers of raft's ticks and of the expiry of leases and tokens.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    tick: Timer,
    leases: Timer,
    tokens: Timer,
    /// The arrival time of the unconfirmed lease renewal that suspended lease expiry at the last
    /// poll.
    renewals_stalled_since: Option<u64>,
    /// The request ID of the last revocation in the latest batch of expired leases.
    last_revocation: Option<u64>,
    is_turn_due: bool,
}

impl Timers {
    /// Returns whether raft's tick is due. The first tick is one interval after the first call.
    pub fn poll_tick(&mut self, now_ms: u64, heartbeat_ms: u64) -> bool {
        if self.tick.due_ms() == 0 {
            self.tick.set(now_ms + heartbeat_ms);
        }
        // One tick even after a long pause: this member has read no messages meanwhile, so it cannot conclude that
        // others were silent.
        self.tick.poll(now_ms, heartbeat_ms)
    }

    pub fn tick_due_ms(&self) -> u64 {
        self.tick.due_ms()
    }

    /// Returns whether it is time to look for expired leases.
    pub fn poll_leases(&mut self, now_ms: u64) -> bool {
        self.leases.poll(now_ms, LEASE_POLL_INTERVAL_MS)
    }

    pub fn leases_due_ms(&self) -> u64 {
        self.leases.due_ms()
    }

    /// Records the arrival time of the renewal that suspends lease expiry at this poll, if any.
    /// Returns the value of the previous poll.
    pub fn replace_stalled_renewal(&mut self, arrival_ms: Option<u64>) -> Option<u64> {
        mem::replace(&mut self.renewals_stalled_since, arrival_ms)
    }

    /// Records the request ID of a revocation that was just proposed.
    pub fn set_last_revocation(&mut self, id: u64) {
        self.last_revocation = Some(id);
    }

    /// Returns true once after each batch of revocations, when `is_applied` accepts its last request.
    pub fn poll_revocations(&mut self, is_applied: impl FnOnce(u64) -> bool) -> bool {
        self.last_revocation.take_if(|id| is_applied(*id)).is_some()
    }

    /// Returns whether it is time to remove expired auth tokens.
    pub fn poll_tokens(&mut self, now_ms: u64) -> bool {
        self.tokens.poll(now_ms, TOKEN_POLL_INTERVAL_MS)
    }

    /// Whether another turn is due at once, because back pressure has ended.
    pub fn is_turn_due(&self) -> bool {
        self.is_turn_due
    }

    pub fn set_turn_due(&mut self, is_due: bool) {
        self.is_turn_due = is_due;
    }
}
