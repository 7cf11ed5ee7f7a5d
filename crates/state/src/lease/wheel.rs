//! A hierarchical timer wheel. Entries are returned once their time has come, never earlier. An entry can be
//! stale, for example after a renewal; the caller then inserts it again.

use std::array;
use std::mem::take;

/// Milliseconds of one tick.
const TICK_MS: u64 = 100;
const BITS: u32 = 8;
const SLOTS: usize = 1 << BITS;
/// The number of levels of the timer wheel. They cover 256^4 ticks, which is more than thirteen years. Later entries
/// wrap around in the top level.
const LEVELS: usize = 4;
const FARTHEST: u64 = (1 << (BITS * LEVELS as u32)) - 1;

/// A lease in the wheel, by id and grant sequence number.
pub(super) type Entry = (i64, u64);

struct Timed {
    tick: u64,
    entry: Entry,
}

/// The wheel. Insertion and removal take constant time.
pub(super) struct Wheel {
    /// All entries up to this tick have fired, and each entry in `levels` has a later tick.
    current: u64,
    /// An emptied slot frees its buffer. Otherwise each slot would in time grow to the largest burst of leases.
    levels: [[Vec<Timed>; SLOTS]; LEVELS],
}

impl Wheel {
    /// An empty wheel at this time.
    pub(super) fn new(now_ms: u64) -> Box<Self> {
        Box::new(Self {
            current: now_ms / TICK_MS,
            levels: array::from_fn(|_| array::from_fn(|_| Vec::new())),
        })
    }

    /// Inserts an entry that fires at `at_ms` or within a tick after it.
    pub(super) fn insert(&mut self, at_ms: u64, entry: Entry) {
        let tick = at_ms.div_ceil(TICK_MS).max(self.current + 1);
        self.place(Timed { tick, entry });
    }

    fn place(&mut self, timed: Timed) {
        let ahead = (timed.tick - self.current).min(FARTHEST);
        let tick = self.current + ahead;
        let level = (ahead.max(1).ilog2() / BITS) as usize;
        let slot = (tick >> (BITS * level as u32)) as usize % SLOTS;
        self.levels[level][slot].push(timed);
    }

    /// Advances to this time, and passes each fired entry to `due`.
    pub(super) fn advance(&mut self, now_ms: u64, mut due: impl FnMut(Entry)) {
        let target = now_ms / TICK_MS;
        while self.current < target {
            self.current += 1;
            for level in (1..LEVELS).rev() {
                if self.current.is_multiple_of(1 << (BITS * level as u32)) {
                    self.cascade(level);
                }
            }
            let slot = self.current as usize % SLOTS;
            for timed in take(&mut self.levels[0][slot]) {
                debug_assert_eq!(timed.tick, self.current, "an entry fires early or late");
                due(timed.entry);
            }
        }
    }

    /// Moves the entries of a level's current slot to the lower levels.
    fn cascade(&mut self, level: usize) {
        let slot = (self.current >> (BITS * level as u32)) as usize % SLOTS;
        for timed in take(&mut self.levels[level][slot]) {
            self.place(timed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watch::tests::Rng;

    #[test]
    fn bursts_of_leases_leave_no_memory_behind() {
        let mut wheel = Wheel::new(0);
        for minute in 1..=10 {
            (0..1000).for_each(|id| wheel.insert(minute * 60_000, (id, 0)));
            wheel.advance(minute * 60_000, drop);
        }
        assert_eq!(wheel.levels.iter().flatten().map(Vec::capacity).sum::<usize>(), 0);
    }

    #[test]
    fn comes_up_in_time_and_never_early() {
        let mut rng = Rng::new(3);
        let start = 1_234_567_890;
        let mut wheel = Wheel::new(start);
        let mut waiting = Vec::new();
        let mut now = start;
        for number in 0..20_000_u64 {
            let span = match rng.below(4) {
                0 => rng.below(1000),
                1 => rng.below(100_000),
                2 => rng.below(20_000_000),
                _ => rng.below(20_000_000_000),
            };
            wheel.insert(now + span, (7, number));
            waiting.push(now + span);
            if rng.below(10) == 0 {
                now += rng.below(100_000);
                check(&mut wheel, now, &mut waiting);
            }
        }
        now += 20_100_000_000;
        check(&mut wheel, now, &mut waiting);
        assert!(waiting.iter().all(|&at| at == u64::MAX), "every entry came up");
    }

    fn check(wheel: &mut Wheel, now: u64, waiting: &mut [u64]) {
        wheel.advance(now, |(_, number)| {
            let at = std::mem::replace(&mut waiting[number as usize], u64::MAX);
            assert!(at <= now, "{at} came up at {now}");
        });
        // Allow one tick for rounding.
        assert!(waiting.iter().all(|&at| at > now.saturating_sub(2 * TICK_MS)));
    }

    #[test]
    fn what_lies_too_far_stays_at_the_top() {
        let mut wheel = Wheel::new(0);
        wheel.insert(FARTHEST * TICK_MS * 3, (1, 1));
        wheel.advance(1 << 27, |_| panic!("it is years ahead"));
        wheel.cascade(LEVELS - 1);
        assert_eq!(wheel.levels[LEVELS - 1].iter().map(Vec::len).sum::<usize>(), 1);
    }
}
