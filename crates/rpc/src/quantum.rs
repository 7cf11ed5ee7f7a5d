//! Keeps large answers from delaying small ones on the same thread: while clients also get small answers, large ones
//! are sent in short turns and take at most a quarter of the time. Not here: which answers are large (`codec`).

use std::cell::RefCell;
use std::time::{Duration, Instant};

use crate::clock::now;

/// Bytes of large answers in a turn while there is nothing else to send. Each write ends in a packet that is not full,
/// and wakes a client that has read all before it, which costs more than the copy of many packets: of large answers there
/// should be few writes. More than this would not stay in the processor's caches until the kernel copies it.
pub(crate) const GATHER: usize = 512 * 1024;
/// The same beside small answers, which wait for the end of the turn.
const SHORT: usize = 64 * 1024;
/// Clients count as active for so long after a small answer.
const ACTIVE: Duration = Duration::from_millis(10);
/// Large answers take one of so many parts of the time while others are active.
const PARTS: u32 = 4;
/// Shorter rests are put together, as each costs a wake-up. Where the turns between two rests take longer, small answers
/// wait for them, and their clients for the processor.
const SHORTEST: Duration = Duration::from_micros(250);
/// A turn that took longer was held up by something else, such as the machine.
const LONGEST: Duration = Duration::from_millis(10);
/// Time that large answers have not used is theirs later, up to this: lists of some MiB, with breaks between them, do not
/// rest.
const SAVED: Duration = Duration::from_millis(20);

thread_local! {
    /// All connections of a thread share its time.
    pub(crate) static PACE: RefCell<Pace> = RefCell::new(Pace::new(now()));
}

/// When a thread may send of large answers, and how much.
pub(crate) struct Pace {
    /// Small messages since the last turn of a large answer.
    small: u64,
    /// Until when their clients count as active.
    active_until: Instant,
    began: Instant,
    /// When the turns so far have taken no more than their part of the time.
    due: Instant,
}

impl Pace {
    fn new(now: Instant) -> Pace {
        Pace { small: 0, active_until: now, began: now, due: now }
    }

    /// Counts small messages that are sent.
    pub(crate) fn small_sent(&mut self, messages: u64) {
        self.small += messages;
    }

    /// Begins a turn of a large answer, of so many bytes at the most.
    pub(crate) fn begin(&mut self, now: Instant) -> usize {
        if std::mem::take(&mut self.small) > 0 {
            self.active_until = now + ACTIVE;
        }
        self.began = now;
        if self.active_until <= now {
            self.due = self.due.min(now);
            GATHER
        } else if self.rests(now).is_none() {
            SHORT
        } else {
            0
        }
    }

    /// Ends a turn in which something was sent.
    pub(crate) fn end(&mut self, now: Instant) {
        if self.active_until > self.began {
            let took = now.saturating_duration_since(self.began).min(LONGEST);
            self.due = self.due.max(self.began - SAVED) + PARTS * took;
        }
    }

    /// Until when large answers let others go first, if they do.
    pub(crate) fn rests(&self, now: Instant) -> Option<Instant> {
        (self.due >= now + SHORTEST).then_some(self.due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TURN: Duration = Duration::from_micros(100);

    /// Sends whenever it may, for so many times a turn, with so many small answers in each turn; gives the bytes of each.
    fn send(pace: &mut Pace, turns: u32, small: u64) -> Vec<usize> {
        let start = pace.began.max(pace.due);
        let (mut now, mut sent) = (start, Vec::new());
        while now < start + turns * TURN {
            pace.small_sent(small);
            sent.push(pace.begin(now));
            now += TURN;
            pace.end(now);
            now = pace.rests(now).unwrap_or(now);
        }
        sent
    }

    #[test]
    fn large_answers_take_all_the_time_alone_and_a_quarter_beside_small_ones() {
        let mut pace = Pace::new(Instant::now());
        assert_eq!(send(&mut pace, 1000, 0), [GATHER; 1000]);
        let sent = send(&mut pace, 10_000, 1);
        assert!(sent.iter().all(|bytes| *bytes == SHORT));
        assert!((2500..=2600).contains(&sent.len()), "{} turns of 2500", sent.len());
    }

    #[test]
    fn time_that_was_not_used_is_saved_up() {
        let start = Instant::now();
        let mut pace = Pace::new(start);
        pace.small_sent(1);
        let later = start + Duration::from_secs(60);
        assert_eq!(pace.begin(later), SHORT);
        pace.end(later + SAVED / PARTS);
        assert_eq!(pace.rests(later + SAVED / PARTS), None);
        pace.end(later + SAVED / PARTS);
        assert_eq!(pace.rests(later + SAVED / PARTS), Some(later + SAVED));
    }

    #[test]
    fn a_rest_ends_when_nobody_else_is_active() {
        let start = Instant::now();
        let mut pace = Pace::new(start);
        pace.small_sent(1);
        pace.begin(start);
        pace.end(start + LONGEST);
        pace.end(start + LONGEST);
        let now = start + ACTIVE / 2;
        assert!(pace.begin(now) == 0 && pace.rests(now).is_some());
        let now = start + ACTIVE;
        assert!(pace.begin(now) == GATHER && pace.rests(now).is_none());
    }

    #[test]
    fn a_machine_that_stood_still_is_not_paid_for() {
        let start = Instant::now();
        let mut pace = Pace::new(start);
        pace.small_sent(1);
        pace.begin(start);
        pace.end(start + Duration::from_secs(60));
        assert!(pace.due <= start + PARTS * LONGEST);
    }
}
