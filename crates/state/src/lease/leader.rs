//! The leader's part of leases: their deadlines. Network threads renew and query them; the node's thread does the rest.
//! Not here: anything replicated.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use etch_mutant::mutant;

use super::Lessor;
use super::deadline::{EXPIRED, UNARMED, later};
use super::table::{Lease, SHARDS, lock};
use super::wheel::{Entry, Wheel};
use crate::watch::Wake;

/// The longest delay of an expiry for unread renewals, so that a thread that hangs does not keep all leases alive.
const UNREAD_HOLD_MAX_MS: u64 = 10_000;

/// A new leader sets the deadlines of about this many leases in one step, which takes a few
/// milliseconds.
const ARM_STEP_LEASES: usize = 16 << 10;

/// Why a lease was not renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewError {
    /// There is no such lease, as far as this member has applied.
    NotFound,
    /// This member is not the leader.
    NotPrimary,
    /// The lease has expired and is about to be revoked. Call [`Lessor::wait_revoked`], then retry.
    Expired,
    /// An applied or pending checkpoint records less than the lease's full TTL. A checkpoint of 0
    /// must be applied first, or a later leader would cut the renewed lease short.
    Checkpointed,
}

/// The leader's timers for lease expiry and lease checkpoints. The raft node's thread advances them.
#[derive(Default)]
pub(super) struct Leader {
    wheel: Option<Box<Wheel>>,
    /// Leases whose timers have fired and that are not checked yet. The leases for which a renewal
    /// waits come first. A lease can be here twice.
    due: VecDeque<Entry>,
    /// Expired leases that were handed out, each with the time at which its revocation is retried.
    retries: VecDeque<(u64, Entry)>,
    /// Newly granted leases. Their TTL starts at the next check for expiry.
    pub(super) fresh: Vec<Entry>,
    checkpoints: Option<Box<Wheel>>,
    due_checkpoints: VecDeque<Entry>,
    arming: Option<Arming>,
    /// See [`Lessor::last_inherited_deadline_ms`].
    last_inherited_ms: u64,
}

/// A new leader's progress in setting the deadlines of the leases that existed at its promotion.
struct Arming {
    promoted_ms: u64,
    extend_ms: u64,
    /// The caps on each lease's remaining milliseconds; see [`Lessor::resume`].
    resumed: HashMap<i64, u64>,
    /// The grant sequence number of the first lease that was granted after this member became the leader.
    end_number: u64,
    next_shard: usize,
}

impl Lessor {
    /// Whether this member renews and expires leases.
    pub fn is_primary(&self) -> bool {
        self.primary.load(Ordering::Acquire)
    }

    /// Starts all deadlines, when this member becomes the leader. Each lease gets its TTL, or the rest from its last
    /// checkpoint, plus `extend_ms` for the time without a leader. Deadlines are spread out as in etcd, which gives
    /// a crowd of clients time to find the new leader.
    ///
    /// With many leases this is only the first step: see [`arm_step`](Self::arm_step).
    pub fn promote(&self, now_ms: u64, extend_ms: u64) {
        self.epoch.advance();
        let arming = Arming {
            promoted_ms: now_ms,
            extend_ms,
            resumed: std::mem::take(&mut *lock(&self.resumed)),
            end_number: self.table.next_number(),
            next_shard: 0,
        };
        *lock(&self.leader) = Leader {
            wheel: Some(Wheel::new(now_ms)),
            checkpoints: self.config.checkpoint_interval_ms.map(|_| Wheel::new(now_ms)),
            arming: Some(arming),
            ..Leader::default()
        };
        self.arm_step();
        self.primary.store(true, Ordering::Release);
    }

    /// Whether a new leader still has leases without a deadline, so that `arm_step` must be called again.
    pub fn is_arming(&self) -> bool {
        lock(&self.leader).arming.is_some()
    }

    /// Sets the deadlines of the next batch of leases, counted from the promotion. A lease without a deadline can be
    /// renewed, and does not expire.
    pub fn arm_step(&self) {
        let mut guard = lock(&self.leader);
        let Leader { wheel: Some(wheel), checkpoints, arming: state, last_inherited_ms, .. } =
            &mut *guard
        else {
            return;
        };
        let Some(arming) = state else { return };
        let first_shard = arming.next_shard;
        let mut leases = Vec::new();
        while arming.next_shard < SHARDS && leases.len() < ARM_STEP_LEASES {
            self.table.collect_shard(arming.next_shard, &mut leases);
            arming.next_shard += 1;
        }
        let span_ms = |lease: &Lease| {
            let left = arming.resumed.get(&lease.id).copied().unwrap_or(u64::MAX);
            left.min(lease.span_ms()).saturating_add(arming.extend_ms)
        };
        let found = leases.iter().filter(|lease| lease.number < arming.end_number);
        let mut found: Vec<_> = found.map(|lease| (span_ms(lease), lease.number, lease)).collect();
        found.sort_unstable_by_key(|(span, number, _)| (*span, *number));
        // Each shard holds a random sample of the leases, so this step may use the fraction of the revocation rate that
        // corresponds to its number of shards.
        let shards = (arming.next_shard - first_shard) as u64;
        let rate = self.config.revoke_rate.saturating_mul(shards) / SHARDS as u64;
        let delays = spread(found.iter().map(|(span, ..)| *span).collect(), rate.max(1));
        for ((span, _, lease), delay) in found.into_iter().zip(delays) {
            let at_ms = arming.promoted_ms.saturating_add(span + delay);
            *last_inherited_ms = at_ms.max(*last_inherited_ms);
            // Checkpoints proposed in an earlier term are applied or lost by now.
            lease.pending_checkpoints.store(0, Ordering::SeqCst);
            wheel.insert(lease.deadline.arm(&self.epoch, at_ms), (lease.id, lease.number));
            self.plan_checkpoint(lease, arming.promoted_ms, checkpoints);
        }
        state.take_if(|arming| arming.next_shard == SHARDS);
    }

    /// The latest deadline that this leader has set for the leases that existed at its promotion, or 0
    /// if there were none. Renewals and revocations do not change the result.
    pub fn last_inherited_deadline_ms(&self) -> u64 {
        lock(&self.leader).last_inherited_ms
    }

    /// The remaining milliseconds of each lease, by ID. A single member resumes from them after a graceful stop.
    pub fn times_left(&self, now_ms: u64) -> Vec<(i64, u64)> {
        let armed = |lease: &Arc<Lease>| match lease.deadline.get(&self.epoch) {
            UNARMED => None,
            deadline => Some((lease.id, deadline.saturating_sub(now_ms))),
        };
        let mut left: Vec<_> = self.table.all().iter().filter_map(armed).collect();
        left.sort_unstable();
        left
    }

    /// Caps the remaining milliseconds that the next [`promote`](Self::promote) gives these leases.
    pub fn resume(&self, left: impl IntoIterator<Item = (i64, u64)>) {
        *lock(&self.resumed) = left.into_iter().collect();
    }

    /// Clears all deadlines, when this member loses the leadership.
    pub fn demote(&self) {
        self.primary.store(false, Ordering::Release);
        *lock(&self.leader) = Leader::default();
        self.epoch.advance();
        for waiter in std::mem::take(&mut lock(&self.ends).waiters).into_values().flatten() {
            waiter.wake();
        }
    }

    /// Renews a lease: it ends no sooner than its TTL from now. Returns the TTL in seconds.
    ///
    /// Any thread may call it. A lease that was returned by [`expired`](Self::expired) is never renewed.
    ///
    /// # Errors
    ///
    /// Returns a [`RenewError`] if this member cannot renew the lease now.
    pub fn renew(&self, id: i64, now_ms: u64) -> Result<i64, RenewError> {
        let ttl = self.extend(id, now_ms)?;
        self.counts.renewed.fetch_add(1, Ordering::Relaxed);
        Ok(ttl)
    }

    /// Like [`renew`](Self::renew), for a renewal that cannot be answered yet and is not counted.
    pub fn extend(&self, id: i64, now_ms: u64) -> Result<i64, RenewError> {
        if !self.is_primary() {
            return Err(RenewError::NotPrimary);
        }
        let Some(lease) = self.table.get(id) else {
            // A revoked lease counts as existing until the deletion of its keys is published.
            let why = if self.is_ending(id) { RenewError::Expired } else { RenewError::NotFound };
            return Err(why);
        };
        lease.deadline.update(&self.epoch, |deadline| {
            if deadline <= self.expiry_time(now_ms) {
                return Err(RenewError::Expired);
            }
            // The caller's clock may be a little behind that of an earlier renewal.
            Ok(later(deadline, now_ms.saturating_add(lease.ttl.max(0) as u64 * 1000)))
        })?;
        // A concurrent checkpoint either has seen the new deadline, or is seen here.
        if lease.is_checkpointed() {
            return Err(RenewError::Checkpointed);
        }
        Ok(lease.ttl)
    }

    /// Suspends the expiry of leases whose deadline is after `since_ms`, until the next call. `None` ends the
    /// suspension.
    pub fn hold_expiry(&self, since_ms: Option<u64>) {
        self.held_since_ms.store(since_ms.unwrap_or(u64::MAX), Ordering::Release);
    }

    /// Records that the member has read all renewals that arrived before `at_ms`. A lease with a later deadline
    /// does not expire yet, because its renewal may be waiting in a socket.
    pub fn set_read_up_to(&self, at_ms: u64) {
        self.read_up_to_ms.store(at_ms, Ordering::Release);
    }

    /// Returns the time up to which leases count as expired. This is `now_ms`, or an earlier time while a lease
    /// renewal waits for a quorum or may be unread.
    fn expiry_time(&self, now_ms: u64) -> u64 {
        let read_ms = self.read_up_to_ms.load(Ordering::Acquire);
        let read_ms = read_ms.clamp(now_ms.saturating_sub(UNREAD_HOLD_MAX_MS), now_ms);
        read_ms.min(self.held_since_ms.load(Ordering::Acquire))
    }

    /// The seconds that a lease has left, rounded down; `None` if there is no such lease. Only the leader
    /// knows; elsewhere, and for a lease that was just granted, all of its time is left.
    ///
    /// The result is computed as if at least 1 ms had passed, because clients of etcd rely on it
    /// being less than the granted TTL.
    pub fn time_to_live(&self, id: i64, now_ms: u64) -> Option<i64> {
        let lease = self.table.get(id)?;
        let left = match lease.deadline.get(&self.epoch) {
            UNARMED => lease.span_ms(),
            deadline => deadline.saturating_sub(now_ms),
        };
        Some((left.saturating_sub(1) / 1000) as i64)
    }

    /// Registers `wake` for when the expired lease is revoked, turns out to be alive, or the leadership is lost.
    /// Returns `false`, without registering, if the lease or the leadership is already gone.
    ///
    /// The lease is revoked before other expired leases, because the renewals of healthy leases may wait behind the
    /// caller in the same stream.
    pub fn wait_revoked(&self, id: i64, wake: Arc<dyn Wake>) -> bool {
        let mut ends = lock(&self.ends);
        let lease = self.table.get(id);
        if !self.is_primary() || lease.is_none() && !ends.unpublished.contains(&id) {
            return false;
        }
        mutant!(RaceWaiterAddedLate, {
            drop(ends);
            ends = lock(&self.ends);
        });
        ends.waiters.entry(id).or_default().push(wake);
        drop(ends);
        if let Some(lease) = lease {
            lock(&self.leader).due.push_front((id, lease.number));
        }
        true
    }

    /// Looks for expired leases, and returns up to `max` of them, as [`more_expired`](Self::more_expired) does. The
    /// node's thread calls this regularly; a new lease's TTL starts with the first call after its grant.
    pub fn expired(&self, now_ms: u64, max: usize) -> Vec<i64> {
        let mut guard = lock(&self.leader);
        let leader = &mut *guard;
        let Some(wheel) = leader.wheel.as_mut() else {
            return Vec::new();
        };
        let due = &mut leader.due;
        wheel.advance(self.expiry_time(now_ms), |entry| due.push_back(entry));
        for (id, number) in leader.fresh.drain(..) {
            let Some(lease) = self.table.get_exact(id, number) else { continue };
            let whole = now_ms.saturating_add(lease.span_ms());
            // Set the first deadline, unless a renewal has already set one.
            let first = |deadline| if deadline == UNARMED { Ok(whole) } else { Err(()) };
            let _ = lease.deadline.update(&self.epoch, first);
            wheel.insert(whole, (id, number));
            self.plan_checkpoint(&lease, now_ms, &mut leader.checkpoints);
        }
        drop(guard);
        self.more_expired(now_ms, max)
    }

    /// Up to `max` of the expired leases that [`expired`](Self::expired) has found. The caller proposes their
    /// revocations. A lease is returned again after the retry interval if it still exists.
    pub fn more_expired(&self, now_ms: u64, max: usize) -> Vec<i64> {
        let mut guard = lock(&self.leader);
        let Leader { wheel: Some(wheel), due, retries, .. } = &mut *guard else {
            return Vec::new();
        };
        let expiry_ms = self.expiry_time(now_ms);
        let mut found = Vec::new();
        let mut alive = Vec::new();
        while found.len() < max
            && let Some((_, (id, number))) = retries.pop_front_if(|(at_ms, _)| *at_ms <= expiry_ms)
        {
            found.extend(self.table.get_exact(id, number).map(|_| (id, number)));
        }
        while found.len() < max
            && let Some((id, number)) = due.pop_front()
        {
            let Some(lease) = self.table.get_exact(id, number) else { continue };
            // Atomic, so that a concurrent renewal either comes first or fails.
            let give_up = |deadline| {
                let has_just_expired = deadline != EXPIRED && deadline <= expiry_ms;
                if has_just_expired { Ok(EXPIRED) } else { Err(deadline) }
            };
            match lease.deadline.update(&self.epoch, give_up) {
                Ok(_) => found.push((id, number)),
                Err(EXPIRED) => {}
                Err(deadline) => {
                    wheel.insert(deadline, (id, number));
                    alive.push(id);
                }
            }
        }
        self.counts.expired.fetch_add(found.len() as u64, Ordering::Relaxed);
        retries.extend(found.iter().map(|entry| (now_ms + self.config.retry_ms, *entry)));
        drop(guard);
        // After one renewal has found a lease expired, a thread with an earlier clock reading can
        // still renew the lease, or a client can grant its ID again. No revocation follows then.
        mutant!(RaceRenewedLeaseAwaited, alive.clear());
        self.wake_waiters(&alive);
        found.into_iter().map(|(id, _)| id).collect()
    }

    /// Returns up to `max` lease checkpoints for the caller to propose, each as a lease ID and its remaining seconds.
    /// The list is empty unless a checkpoint interval is configured. A returned lease cannot be renewed until its
    /// checkpoint is cleared, for example by [`forget_checkpoints`](Self::forget_checkpoints).
    pub fn due_checkpoints(&self, now_ms: u64, max: usize) -> Vec<(i64, i64)> {
        let mut guard = lock(&self.leader);
        let leader = &mut *guard;
        if let Some(wheel) = leader.checkpoints.as_mut() {
            let due = &mut leader.due_checkpoints;
            wheel.advance(now_ms, |entry| due.push_back(entry));
        }
        let mut out = Vec::new();
        while out.len() < max
            && let Some((id, number)) = leader.due_checkpoints.pop_front()
        {
            let Some(lease) = self.table.get_exact(id, number) else { continue };
            self.plan_checkpoint(&lease, now_ms, &mut leader.checkpoints);
            // A renewal changes the deadline and then reads `pending_checkpoints`, and this code does
            // the reverse. All four operations are `SeqCst`, so they have one total order, in which
            // the later read follows both writes. loom does not model that order.
            lease.pending_checkpoints.fetch_add(1, Ordering::SeqCst);
            let deadline = lease.deadline.get(&self.epoch);
            let left = deadline.saturating_sub(now_ms).div_ceil(1000);
            if left > 0 && left < lease.ttl as u64 {
                out.push((id, left as i64));
            } else {
                lease.settle_checkpoint();
            }
        }
        out
    }

    /// Cancels due checkpoints that could not be proposed, so that no renewal waits for them.
    pub fn forget_checkpoints(&self, due: &[(i64, i64)]) {
        for lease in due.iter().filter_map(|(id, _)| self.table.get(*id)) {
            lease.settle_checkpoint();
        }
    }

    /// Schedules the next checkpoint of a lease whose TTL exceeds the checkpoint interval.
    fn plan_checkpoint(&self, lease: &Lease, now_ms: u64, wheel: &mut Option<Box<Wheel>>) {
        if let (Some(interval), Some(wheel)) = (self.config.checkpoint_interval_ms, wheel)
            && lease.ttl as u64 * 1000 > interval
        {
            wheel.insert(now_ms + interval, (lease.id, lease.number));
        }
    }
}

/// Returns the milliseconds to add to each lease's deadline so that at most three quarters of `rate` leases expire per
/// second. `spans` has the remaining milliseconds of the leases, in ascending order.
fn spread(spans: Vec<u64>, rate: u64) -> Vec<u64> {
    let mut delays = vec![0; spans.len()];
    if (spans.len() as u64) < rate {
        return delays;
    }
    let a_second = (rate * 3 / 4).max(1);
    let mut window = spans[0];
    let mut end = spans[0] + 1000;
    let mut count = 0;
    for (span, delay) in spans.into_iter().zip(&mut delays) {
        if span > end {
            (window, end, count) = (span, span + 1000, 1);
            continue;
        }
        count += 1;
        if count <= a_second {
            continue;
        }
        *delay = (1000 * count / a_second).saturating_sub(span - window);
        end = window + *delay;
    }
    delays
}
