//! Chooses the requests that are counted: all of them, or a weighted random sample if counting each
//! would cost a busy thread too much.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// The sampling rate is adjusted after each window of this length.
const WINDOW: Duration = Duration::from_millis(100);
/// The target number of samples per thread and window: 1,000 a second.
const SAMPLES_PER_WINDOW: u32 = 100;

/// Chooses which of one thread's requests are sampled for the traffic counts.
#[derive(Clone, Copy)]
pub struct Sampler {
    ends: Option<Instant>,
    seen: u32,
    /// On average, one in `stride` requests is counted.
    stride: u32,
    /// Requests to skip before the next sample.
    to_skip: u32,
    /// The state of a xorshift generator: requests may be periodic, so the sampling must not be.
    random: u32,
}

thread_local! {
    static SAMPLER: Cell<Sampler> = const { Cell::new(Sampler::new()) };
}

/// The sample weight of this thread's next request: how many requests it represents, or 0 if it is not counted.
pub fn next(now: Instant) -> u32 {
    SAMPLER.with(|cell| {
        let mut sampler = cell.get();
        let sample_weight = sampler.next(now);
        cell.set(sampler);
        sample_weight
    })
}

impl Sampler {
    const fn new() -> Self {
        Self { ends: None, seen: 0, stride: 1, to_skip: 0, random: 0x9e37_79b9 }
    }

    #[inline]
    fn next(&mut self, now: Instant) -> u32 {
        if self.ends.is_none_or(|ends| now >= ends) {
            // The rate before a pause does not predict the rate after it.
            let is_after_pause = self.ends.is_none_or(|ends| now >= ends + WINDOW);
            self.stride = if is_after_pause { 1 } else { (self.seen / SAMPLES_PER_WINDOW).max(1) };
            self.to_skip = self.to_skip.min(2 * (self.stride - 1));
            (self.ends, self.seen) = (Some(now + WINDOW), 0);
        }
        self.seen += 1;
        if self.to_skip > 0 {
            self.to_skip -= 1;
            return 0;
        }
        if self.stride > 1 {
            self.random ^= self.random << 13;
            self.random ^= self.random >> 17;
            self.random ^= self.random << 5;
            // Skip a random number of requests, from 0 to twice the average gap between samples.
            self.to_skip = self.random % (2 * self.stride - 1);
        }
        self.stride
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Samples two alternating kinds of requests. Returns the number of samples of each, and the sum of their weights.
    fn sampled(requests: u32, in_a_window: u32) -> ([u32; 2], [u32; 2]) {
        let mut sampler = Sampler::new();
        let began = Instant::now();
        let mut counted = [0; 2];
        let mut weights = [0; 2];
        for request in 0..requests {
            let at = began + WINDOW * request / in_a_window;
            let sample_weight = sampler.next(at);
            counted[request as usize % 2] += u32::from(sample_weight > 0);
            weights[request as usize % 2] += sample_weight;
        }
        (counted, weights)
    }

    #[test]
    fn few_requests_are_all_counted() {
        assert_eq!(sampled(10_000, 90), ([5000; 2], [5000; 2]));
    }

    #[test]
    fn after_a_burst_each_request_is_counted_again() {
        for burst in 3990..4010 {
            let mut sampler = Sampler::new();
            let began = Instant::now();
            for request in 0..3 * burst {
                sampler.next(began + WINDOW * request / burst);
            }
            let slow = (1..10).map(|second| sampler.next(began + Duration::from_secs(second)));
            assert_eq!(slow.collect::<Vec<_>>(), [1; 9]);
        }
    }

    #[test]
    fn sample_weights_add_up_to_the_total() {
        let (counted, weights) = sampled(1_000_000, 20_000);
        for (counted, weights) in counted.into_iter().zip(weights) {
            // All requests of the first window are sampled, and then one request in two hundred.
            assert!((12_000..13_000).contains(&counted), "{counted}");
            assert!((450_000..550_000).contains(&weights), "{weights}");
        }
    }
}
