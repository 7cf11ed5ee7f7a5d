//! Defragmentation: shrinks the database file in steps, on request or at the start
//! (`--bootstrap-defrag-threshold-megabytes`). Not here: one step (`etch_disk::backend`).

use std::io;
use std::time::{Duration, Instant};

use etch_disk::backend::Backend;
use etch_host::log_info;
use etch_host::logging::Logger;

/// A root is held for about this long at the most; then the answer goes on from the newest one, which costs
/// next to nothing. So what a reader that has stopped keeps from being used again is what is written in this
/// time, however long it stops.
pub const ROOT_AGE: Duration = Duration::from_secs(1);
/// Pages moved in one step of a defragmentation: what a commit that comes meanwhile waits for at the most.
const SHRINK_PAGES: usize = 256;
/// The longest pause between two steps.
const SHRINK_PAUSE: Duration = Duration::from_millis(100);
/// So many steps in a row that do not make the file smaller end it.
const SHRINK_IDLE: u32 = 8;
/// What a step has moved comes free when those who read older roots have ended. Answers let go of theirs in time; who
/// reads for longer, as a snapshot does, is not waited for.
const SHRINK_READERS: Duration = ROOT_AGE.saturating_mul(2);
/// The pause between two steps while they are waited for. Not much is moved by then: what a snapshot keeps from coming
/// free makes it copy the rest of the file.
const SHRINK_WAIT: Duration = Duration::from_millis(250);

/// Steps until nothing more comes of them. A value over many pages at the end of the file may find no room in one
/// piece further down, and moves to and fro for ever. Between two steps the disk is the log's for as long as the
/// last one took: its flushes wait for those of a step.
pub fn shrink_all(backend: &dyn Backend) -> io::Result<()> {
    let (mut smallest, mut shrunk) = (backend.size(), Instant::now());
    // Steps since then: all of them, and those where no reader was in the way.
    let (mut steps, mut idle) = (0, 0);
    loop {
        let began = Instant::now();
        let step = backend.shrink(SHRINK_PAGES)?;
        let size = backend.size();
        (steps, idle) = (steps + 1, idle + u32::from(!step.held));
        if size < smallest {
            (smallest, shrunk, steps, idle) = (size, Instant::now(), 0, 0);
        }
        let goes_on = if step.held {
            shrunk.elapsed() < SHRINK_READERS
        } else {
            step.more && idle < SHRINK_IDLE
        };
        if !goes_on {
            return Ok(());
        }
        let waits = step.held && steps >= SHRINK_IDLE;
        std::thread::sleep(if waits { SHRINK_WAIT } else { began.elapsed().min(SHRINK_PAUSE) });
    }
}

/// Looks, and does it or says why not; 0 does neither.
pub(crate) fn at_start(backend: &dyn Backend, megabytes: u64, log: &Logger) -> io::Result<()> {
    let threshold = megabytes.saturating_mul(1 << 20);
    let (size, used) = (backend.size(), backend.size_in_use());
    if megabytes == 0 {
        return Ok(());
    }
    if size.saturating_sub(used) < threshold {
        log_info!(
            log,
            "Skipping defragmentation",
            "current-db-size-bytes" => size,
            "current-db-size" => human(size),
            "current-db-size-in-use-bytes" => used,
            "current-db-size-in-use" => human(used),
            "bootstrap-defrag-threshold-bytes" => threshold,
            "bootstrap-defrag-threshold" => human(threshold),
        );
        return Ok(());
    }
    let began = Instant::now();
    log_info!(
        log,
        "defragmenting",
        "current-db-size-bytes" => size,
        "current-db-size" => human(size),
        "current-db-size-in-use-bytes" => used,
        "current-db-size-in-use" => human(used),
    );
    shrink_all(backend)?;
    log_info!(
        log,
        "finished defragmenting directory",
        "current-db-size-bytes" => backend.size(),
        "current-db-size" => human(backend.size()),
        "took" => began.elapsed(),
    );
    Ok(())
}

/// A size as etcd's log has it: `16 kB`, `1.5 MB`.
fn human(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 1000 {
        return format!("{bytes} B");
    }
    let (mut size, mut unit) = (bytes as f64 / 1000.0, 0);
    while size >= 1000.0 {
        (size, unit) = (size / 1000.0, unit + 1);
    }
    let size = (size * 10.0).round() / 10.0;
    if size < 10.0 {
        format!("{size:.1} {}", UNITS[unit])
    } else {
        format!("{size:.0} {}", UNITS[unit])
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::{Arc, Mutex};

    use etch_disk::backend::{
        Batch, Bolt, Bucket, Committed, Options, Received, Replacement, Shrunk, Snapshot,
    };
    use etch_disk::fs::MemDisk;

    use super::*;

    /// A database of which an older root is read until some steps of shrinking are done.
    struct Read {
        bolt: Arc<Bolt>,
        /// One for each of these steps.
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

    /// Under load there is always an answer under way that reads from the database.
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
        shrink_all(&read).unwrap();
        assert!(read.size() < full / 4, "{} of {full}", read.size());
    }

    #[test]
    fn sizes_are_told_as_in_etcds_log() {
        for (bytes, text) in [
            (7, "7 B"),
            (16_384, "16 kB"),
            (1_500_000, "1.5 MB"),
            (10_485_760, "10 MB"),
            (u64::MAX, "18 EB"),
        ] {
            assert_eq!(human(bytes), text);
        }
    }
}
