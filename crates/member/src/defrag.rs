//! Defragmentation: shrinks the database file in steps, on request, for the `shrinker`, or at the
//! start (`--bootstrap-defrag-threshold-megabytes`). On request, it also erases deleted rows.
//! This module also frees a file that a snapshot has replaced.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use etch_disk::backend::{Backend, Bolt, Erased, Erasure, Received};
use etch_disk::fs::space::free_space;
use etch_os::log_info;
use etch_os::logging::Logger;

use crate::disk_work::DiskWork;
use crate::files::has_room_to_grow;

/// About the longest time that a large response holds a B+tree root (a read snapshot). The response
/// then continues from the newest root, which costs almost nothing. So however long a client
/// stalls, it blocks the reuse only of the pages written in this time.
pub const ROOT_AGE: Duration = Duration::from_secs(1);
/// Pages moved or erased in one step of a defragmentation. A concurrent commit waits for at most one step.
const PAGES_PER_STEP: usize = 256;
/// The longest pause between two steps.
const MAX_STEP_PAUSE: Duration = Duration::from_millis(100);
/// The defragmentation ends after this many steps in a row that do not shrink the file.
const MAX_IDLE_STEPS: u32 = 8;
/// How long to wait for readers of older roots, which keep moved pages from being freed. Responses
/// release their roots within this time, including the time to copy their remaining data. Snapshots
/// are not waited for.
const READER_TIMEOUT: Duration = ROOT_AGE.saturating_mul(4);
/// The pause between two steps while waiting for readers. It limits how much is moved: while a snapshot keeps pages
/// from being freed, the steps would copy the rest of the file.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How often a requested defragmentation checks whether its wait is over.
pub const WAIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The pause between two steps, with its duration.
#[derive(Clone, Copy)]
pub(crate) enum Pause {
    /// A sync of the WAL or a commit may have waited for the step. The pause may end when they are
    /// done, and lasts at most as long as the step, so that a busy member still makes progress.
    ForWriters(Duration),
    /// Readers keep the moved pages from being freed. The pause must not end early.
    ForReaders(Duration),
}

impl Pause {
    fn after_step(began: Instant) -> Self {
        Self::ForWriters(began.elapsed().min(MAX_STEP_PAUSE))
    }

    /// The full duration of the pause.
    pub fn duration(self) -> Duration {
        let (Self::ForWriters(time) | Self::ForReaders(time)) = self;
        time
    }

    /// Waits only as long as necessary.
    fn wait(self, disk_work: &DiskWork) {
        match self {
            Self::ForWriters(limit) => disk_work.wait(limit),
            Self::ForReaders(time) => std::thread::sleep(time),
        }
    }
}

/// Shrinks the file, and erases the rows that were deleted up to the latest commit. `dir` is the
/// file's directory. While it waits for readers of those rows, it polls `may_wait`,
/// which returns false when the member stops.
pub fn defragment(
    backend: &Bolt,
    dir: &Path,
    disk_work: &DiskWork,
    may_wait: impl Fn() -> bool,
) -> io::Result<()> {
    let mut erasure = backend.begin_erasure();
    // Wait before shrinking, because these readers also keep the file from shrinking.
    while backend.is_held(&mut erasure)? {
        wait_for_readers(&may_wait)?;
    }
    shrink_all(backend, disk_work)?;
    // On a copy-on-write file system or in a sparse file, the zeros take space that the member needs.
    let free = || free_space(dir).unwrap_or(0);
    let before = free();
    let has_room = |written: u64| has_room_to_grow(dir, written.min(before.saturating_sub(free())));
    erase_all(backend, &mut erasure, disk_work, may_wait, has_room)
}

fn wait_for_readers(may_wait: impl Fn() -> bool) -> io::Result<()> {
    if !may_wait() {
        return Err(io::Error::new(io::ErrorKind::Interrupted, "the member is stopping"));
    }
    std::thread::sleep(WAIT_POLL_INTERVAL);
    Ok(())
}

/// Runs the steps of an erasure, with the same pauses as [`shrink_all`]. `has_room` gets the bytes
/// written so far, and returns whether to continue.
fn erase_all(
    backend: &Bolt,
    erasure: &mut Erasure,
    disk_work: &DiskWork,
    may_wait: impl Fn() -> bool,
    has_room: impl Fn(u64) -> bool,
) -> io::Result<()> {
    let mut written = 0;
    while has_room(written) {
        let began = Instant::now();
        match backend.erase(erasure, PAGES_PER_STEP)? {
            Erased::All => return Ok(()),
            Erased::Held => wait_for_readers(&may_wait)?,
            Erased::Part(bytes) => {
                written += bytes;
                Pause::after_step(began).wait(disk_work);
            }
        }
    }
    let why =
        "cannot erase the old pages: overwriting them takes space, and the disk is nearly full";
    Err(io::Error::new(io::ErrorKind::StorageFull, why))
}

/// Runs steps until they stop making progress: a value of many pages at the end of the file may find no contiguous
/// space further down, and would move back and forth for ever.
fn shrink_all(backend: &dyn Backend, disk_work: &DiskWork) -> io::Result<()> {
    shrink_while(backend, |pause| {
        pause.wait(disk_work);
        true
    })
}

/// Like [`shrink_all`], but calls `pause` between two steps. `pause` waits, and returns whether to
/// continue.
pub(crate) fn shrink_while(
    backend: &dyn Backend,
    mut pause: impl FnMut(Pause) -> bool,
) -> io::Result<()> {
    let mut smallest = backend.size();
    let mut shrunk = Instant::now();
    // Steps since the file last shrank: all of them, and those that no reader blocked.
    let mut steps = 0;
    let mut idle = 0;
    loop {
        let began = Instant::now();
        let step = backend.shrink(PAGES_PER_STEP)?;
        let size = backend.size();
        (steps, idle) = (steps + 1, idle + u32::from(!step.held));
        if size < smallest {
            (smallest, shrunk, steps, idle) = (size, Instant::now(), 0, 0);
        }
        let continues = if step.held {
            shrunk.elapsed() < READER_TIMEOUT
        } else {
            step.more && idle < MAX_IDLE_STEPS
        };
        let waits = step.held && steps >= MAX_IDLE_STEPS;
        let next =
            if waits { Pause::ForReaders(READER_POLL_INTERVAL) } else { Pause::after_step(began) };
        if !continues || !pause(next) {
            return Ok(());
        }
    }
}

/// Closes a replaced database file after the responses that still read it. The last holder of the
/// file frees its space, which takes too long for a network thread.
pub(crate) fn free_after_readers(replaced: Received) {
    let began = Instant::now();
    while replaced.has_readers() && began.elapsed() < READER_TIMEOUT {
        std::thread::sleep(READER_POLL_INTERVAL);
    }
}

/// Defragments if that frees at least `megabytes`, and otherwise logs that it is skipped. Does
/// nothing if `megabytes` is 0.
pub(crate) fn at_start(backend: &dyn Backend, megabytes: u64, log: &Logger) -> io::Result<()> {
    let threshold = megabytes.saturating_mul(1 << 20);
    let size = backend.size();
    let used = backend.size_in_use();
    if megabytes == 0 {
        return Ok(());
    }
    if size.saturating_sub(used) < threshold {
        log_info!(
            log,
            "Skipping defragmentation",
            "current-db-size-bytes" => size,
            "current-db-size" => etch_gotext::size(size),
            "current-db-size-in-use-bytes" => used,
            "current-db-size-in-use" => etch_gotext::size(used),
            "bootstrap-defrag-threshold-bytes" => threshold,
            "bootstrap-defrag-threshold" => etch_gotext::size(threshold),
        );
        return Ok(());
    }
    let began = Instant::now();
    log_info!(
        log,
        "defragmenting",
        "current-db-size-bytes" => size,
        "current-db-size" => etch_gotext::size(size),
        "current-db-size-in-use-bytes" => used,
        "current-db-size-in-use" => etch_gotext::size(used),
    );
    // No disk thread runs yet.
    shrink_all(backend, &DiskWork::default())?;
    log_info!(
        log,
        "finished defragmenting directory",
        "current-db-size-bytes" => backend.size(),
        "current-db-size" => etch_gotext::size(backend.size()),
        "took" => began.elapsed(),
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use etch_disk::backend::{Batch, Bucket, Committed, Options, Replacement, Shrunk, Snapshot};
    use etch_disk::fs::MemDisk;

    use super::*;

    /// A database with a reader on an older root during the first steps of shrinking.
    struct Read {
        bolt: Arc<Bolt>,
        /// Open read snapshots. Each shrink step releases one.
        readers: Mutex<Vec<Snapshot>>,
    }

    impl Backend for Read {
        fn snapshot(&self) -> Snapshot {
            self.bolt.snapshot()
        }
        fn commit(&self, batch: &mut Batch) -> io::Result<Committed> {
            self.bolt.commit(batch)
        }
        fn size(&self) -> u64 {
            self.bolt.size()
        }
        fn size_in_use(&self) -> u64 {
            self.bolt.size_in_use()
        }
        fn shrink(&self, pages: usize) -> io::Result<Shrunk> {
            let step = self.bolt.shrink(pages);
            drop(self.readers.lock().unwrap().pop());
            step
        }
        fn replace<'a>(&'a self, received: &'a Received) -> io::Result<Replacement<'a>> {
            self.bolt.replace(received)
        }
    }

    #[test]
    fn a_large_value_at_the_end_moves_once_the_small_values_have_made_room() {
        let disk = Arc::new(MemDisk::new());
        let bolt = Bolt::open(disk, Path::new("/db"), Options::default()).unwrap();
        let mut batch = Batch::new();
        for key in 0..6_000_u64 {
            batch.put(Bucket::Key, key.to_be_bytes(), vec![1; 3_000].into());
        }
        bolt.commit(&mut batch).unwrap();
        batch.put(Bucket::Key, u64::MAX.to_be_bytes(), vec![1; 1_400_000].into());
        bolt.commit(&mut batch).unwrap();
        // Runs of keys remain, so that the deletion leaves some leaves in their places.
        for key in (0..5_900_u64).filter(|key| key % 200 >= 20) {
            batch.delete(Bucket::Key, key.to_be_bytes());
        }
        bolt.commit(&mut batch).unwrap();
        let full = bolt.size();
        shrink_all(&*bolt, &DiskWork::default()).unwrap();
        assert!(bolt.size() < full / 2, "{} of {full}", bolt.size());
    }

    #[test]
    fn an_erasure_stops_when_it_would_fill_the_disk() {
        let disk = Arc::new(MemDisk::new());
        let bolt = Bolt::open(disk, Path::new("/db"), Options::default()).unwrap();
        let mut batch = Batch::new();
        batch.put(Bucket::Key, [1], vec![1; 4 << 20].into());
        bolt.commit(&mut batch).unwrap();
        batch.delete(Bucket::Key, [1]);
        bolt.commit(&mut batch).unwrap();
        let idle = DiskWork::default();
        let erase = |room| {
            erase_all(&bolt, &mut bolt.begin_erasure(), &idle, || false, |bytes| bytes < room)
        };
        assert_eq!(erase(2 << 20).unwrap_err().kind(), io::ErrorKind::StorageFull);
        erase(5 << 20).unwrap();
    }

    /// Under load some response is always reading from the database.
    #[test]
    fn a_defragmentation_does_not_end_with_the_first_step_that_meets_a_reader() {
        let disk = Arc::new(MemDisk::new());
        let bolt = Bolt::open(disk, Path::new("/db"), Options::default()).unwrap();
        let mut batch = Batch::new();
        for key in 0..2_000_u64 {
            batch.put(Bucket::Key, key.to_be_bytes(), vec![1; 3_000].into());
        }
        bolt.commit(&mut batch).unwrap();
        for key in 0..1_800_u64 {
            batch.delete(Bucket::Key, key.to_be_bytes());
        }
        bolt.commit(&mut batch).unwrap();
        let full = bolt.size();
        let readers = Mutex::new(vec![bolt.snapshot(); 3]);
        let read = Read { bolt, readers };
        shrink_all(&read, &DiskWork::default()).unwrap();
        assert!(read.size() < full / 4, "{} of {full}", read.size());
    }
}
