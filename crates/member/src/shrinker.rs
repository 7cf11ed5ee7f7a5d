//! Decides when the database file shrinks without a request, and by how much.
//!
//! A cluster with regular compactions soon fills the freed space again, so moving pages right after
//! a compaction would only cost writes. The file therefore keeps the most space that was in use in
//! the last ten minutes, unless the quota or the disk is short.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use etch_disk::backend::{Backend as _, Bolt};

use crate::defrag::shrink_while;
use crate::files::has_room;

/// How long space must be unused before it is returned. Kubernetes compacts every five minutes.
const UNUSED_TIME: Duration = Duration::from_mins(10);
/// The file shrinks only if it can lose a quarter of its size, and at least this many bytes. This is
/// twice the step by which the file grows.
const UNUSED_BYTES_MIN: u64 = 32 << 20;
/// The shortest and the longest wait after an attempt that has not shrunk the file.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(10), Duration::from_mins(5));

/// Whether a database file of `file` bytes in `dir` should return its unused space at once. A `quota`
/// of 0 means no limit.
///
/// The quota of etch counts only the space in use, but etcd and its alerts compare the file's size
/// with the quota. The disk needs room for a second copy, such as a snapshot from the leader.
pub(crate) fn is_space_short(file: u64, quota: u64, dir: &Path) -> bool {
    (quota > 0 && file >= quota / 4 * 3) || !has_room(dir, file)
}

/// The most bytes that were in use within [`UNUSED_TIME`]. It holds the samples that no later sample
/// has reached, oldest first, so the first sample is the highest.
struct Peak(VecDeque<(Instant, u64)>);

impl Peak {
    /// Adds a sample, and returns the peak.
    fn update(&mut self, now: Instant, in_use: u64) -> u64 {
        while self.0.pop_front_if(|(at, _)| *at + UNUSED_TIME <= now).is_some() {}
        while self.0.pop_back_if(|(_, bytes)| *bytes <= in_use).is_some() {}
        self.0.push_back((now, in_use));
        self.0[0].1
    }
}

/// Shrinks the file of a running member.
pub(crate) struct Shrinker {
    peak: Peak,
    /// The earliest time of the next attempt.
    due: Instant,
    backoff: Duration,
}

impl Shrinker {
    /// Creates the shrinker for a database of `size` bytes. Its earlier use is unknown, so the whole
    /// size counts as in use at `now`.
    pub fn new(now: Instant, size: u64) -> Self {
        Self { peak: Peak([(now, size)].into()), due: now, backoff: BACKOFF.0 }
    }

    /// Samples the bytes in use, and shrinks the file if that is due. Returns whether it has tried.
    /// Call this at least once a second.
    ///
    /// `is_short` gets the file's size, and works like [`is_space_short`]. `pause` is called between
    /// two steps. It waits for at least the given time, and returns whether to continue.
    pub fn poll(
        &mut self,
        backend: &Bolt,
        now: impl Fn() -> Instant,
        is_short: impl Fn(u64) -> bool,
        pause: impl Fn(Duration) -> bool,
    ) -> io::Result<bool> {
        let in_use = backend.size_in_use();
        let peak = self.peak.update(now(), in_use);
        // Moving a damaged page would fail.
        if now() < self.due || backend.is_damaged() {
            return Ok(false);
        }
        let file = backend.file_size()?;
        let is_worthwhile = |kept| file.saturating_sub(kept) >= UNUSED_BYTES_MIN.max(file / 4);
        let is_urgent = is_worthwhile(in_use) && is_short(file);
        if !is_urgent && !is_worthwhile(peak) {
            self.backoff = BACKOFF.0;
            return Ok(false);
        }
        shrink_while(backend, |next| {
            let peak = self.peak.update(now(), backend.size_in_use());
            (is_urgent || backend.size() > peak) && pause(next.duration()) && !backend.is_damaged()
        })?;
        // A snapshot in progress, or a large value at the end, can keep the file from shrinking.
        if backend.file_size()? + UNUSED_BYTES_MIN / 2 > file {
            self.due = now() + self.backoff;
            self.backoff = BACKOFF.1.min(self.backoff * 2);
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::sync::Arc;

    use etch_disk::backend::{Batch, Bucket, Options};
    use etch_disk::fs::RealDisk;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// A database whose keys each take a quarter of a MiB, with its shrinker.
    struct Database {
        bolt: Arc<Bolt>,
        shrinker: Shrinker,
        began: Instant,
        _dir: tempfile::TempDir,
    }

    impl Database {
        /// Creates a database of 64 MiB.
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let options = Options { grow: 0, ..Options::default() };
            let disk = Arc::new(RealDisk::without_flush());
            let bolt = Bolt::open(disk, &dir.path().join("db"), options).unwrap();
            let began = Instant::now();
            let shrinker = Shrinker::new(began, bolt.size());
            let database = Self { bolt, shrinker, began, _dir: dir };
            database.put(0..256);
            database
        }

        fn put(&self, keys: Range<u64>) {
            let mut batch = Batch::new();
            for key in keys {
                batch.put(Bucket::Key, key.to_be_bytes(), vec![1; 256 << 10].into());
            }
            self.bolt.commit(&mut batch).unwrap();
        }

        fn delete(&self, keys: impl Iterator<Item = u64>) {
            let mut batch = Batch::new();
            keys.for_each(|key| batch.delete(Bucket::Key, key.to_be_bytes()));
            self.bolt.commit(&mut batch).unwrap();
        }

        /// Polls at this minute, and returns the size of the database in MiB.
        fn mib_at(&mut self, minute: u64, is_short: bool) -> u64 {
            let now = self.began + Duration::from_mins(minute);
            self.shrinker.poll(&self.bolt, || now, |_| is_short, |_| true).unwrap();
            self.bolt.size() / MIB
        }
    }

    #[test]
    fn the_file_loses_only_the_space_that_was_unused_for_ten_minutes() {
        let mut database = Database::new();
        let full = database.mib_at(0, false);
        database.delete((0..256).filter(|key| key % 8 >= 3));
        assert_eq!(database.mib_at(5, false), full);
        database.delete((0..256).filter(|key| key % 8 > 0));
        assert_eq!(database.mib_at(9, false), full);
        // 24 MiB were in use at minute 5, and 8 MiB are in use now. One step returns up to 8 MiB.
        let kept = database.mib_at(10, false);
        assert!((14..=25).contains(&kept), "{kept}");
    }

    #[test]
    fn space_that_is_filled_again_and_again_stays() {
        let mut database = Database::new();
        let full = database.mib_at(0, false);
        for minute in [5, 10, 15] {
            database.delete(0..240);
            assert!(database.mib_at(minute, false) >= full);
            database.put(0..240);
            database.mib_at(minute + 4, false);
        }
    }

    #[test]
    fn the_file_shrinks_at_once_if_space_is_short() {
        let mut database = Database::new();
        let full = database.mib_at(0, true);
        database.delete(0..240);
        assert_eq!(database.mib_at(1, false), full);
        let kept = database.mib_at(1, true);
        assert!(kept < 8, "{kept}");
    }

    #[test]
    fn a_start_waits_for_ten_minutes_too() {
        let mut database = Database::new();
        database.delete(0..240);
        database.shrinker = Shrinker::new(database.began, database.bolt.size());
        assert!(database.mib_at(9, false) >= 64);
        assert!(database.mib_at(10, false) < 8);
    }

    #[test]
    fn space_is_short_near_the_quota_and_without_room_for_a_copy() {
        let dir = tempfile::tempdir().unwrap();
        let is_short = |file, quota| is_space_short(file, quota, dir.path());
        assert!(!is_short(MIB, 0) && !is_short(2 * MIB, 4 * MIB));
        assert!(is_short(3 * MIB, 4 * MIB) && is_short(1 << 60, 0));
    }
}
