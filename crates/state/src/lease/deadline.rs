//! The deadline of a lease, as one atomic number that is valid for one period of leadership (an
//! *epoch*). So a change of leadership voids all deadlines without visiting a lease.

use std::sync::atomic::Ordering::SeqCst;

use crate::sync::{AtomicU16, AtomicU64};

/// The deadline of a lease whose TTL is not counting down: on a follower, and on the leader until
/// it has set a deadline.
pub(super) const UNARMED: u64 = u64::MAX;
/// The deadline of a lease that has expired and awaits its revocation. It stays for the rest of the epoch.
pub(super) const EXPIRED: u64 = 0;

/// The number of bits for the time in milliseconds. They cover 8,900 years, and the longest TTL is
/// 285 years. The other bits hold the epoch.
const TIME_BITS: u32 = 48;
const TIME_MAX: u64 = (1 << TIME_BITS) - 1;

/// Counts the changes of this member's leadership.
#[derive(Default)]
pub(super) struct Epoch(AtomicU16);

impl Epoch {
    /// Starts a new leadership epoch, which invalidates the deadlines of all leases.
    pub fn advance(&self) {
        self.0.fetch_add(1, SeqCst);
    }

    /// Returns the current epoch's tag. It is never 0, which marks a deadline that was never set.
    fn tag(&self) -> u64 {
        u64::from(self.0.load(SeqCst) % u16::MAX) + 1
    }
}

/// When a lease ends, in milliseconds.
#[derive(Default)]
pub(super) struct Deadline(AtomicU64);

impl Deadline {
    /// Returns the deadline, or [`UNARMED`] if it was not set in the current leadership epoch.
    pub fn get(&self, epoch: &Epoch) -> u64 {
        unpack(self.0.load(SeqCst), epoch.tag())
    }

    /// Updates the deadline atomically with `change`, unless that fails.
    pub fn update<E>(
        &self,
        epoch: &Epoch,
        change: impl Fn(u64) -> Result<u64, E>,
    ) -> Result<u64, E> {
        let mut packed = self.0.load(SeqCst);
        loop {
            // Read the epoch after the value, so that a slow thread cannot overwrite a newer
            // epoch's deadline with a stale one.
            let tag = epoch.tag();
            let deadline = change(unpack(packed, tag))?.min(TIME_MAX);
            match self.0.compare_exchange_weak(packed, tag << TIME_BITS | deadline, SeqCst, SeqCst)
            {
                Ok(_) => return Ok(deadline),
                Err(newer) => packed = newer,
            }
        }
    }

    /// Starts the countdown: the lease ends at `at_ms`, or later if it was renewed meanwhile.
    /// Returns the deadline.
    pub fn arm(&self, epoch: &Epoch, at_ms: u64) -> u64 {
        let Ok(armed) = self.update(epoch, |old| Ok::<_, !>(later(old, at_ms)));
        armed
    }

    /// Marks the lease as expired, so that no later renewal succeeds.
    pub fn expire(&self, epoch: &Epoch) {
        let Ok(_) = self.update(epoch, |_| Ok::<_, !>(EXPIRED));
    }
}

/// The later of a deadline and a time.
pub(super) fn later(deadline: u64, at_ms: u64) -> u64 {
    if deadline == UNARMED { at_ms } else { deadline.max(at_ms) }
}

fn unpack(packed: u64, tag: u64) -> u64 {
    if packed >> TIME_BITS == tag { packed & TIME_MAX } else { UNARMED }
}
