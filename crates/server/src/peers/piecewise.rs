//! Writes a large file with a sync and a pause after each small piece. A sync of a log on the same disk then waits for
//! one piece at the most, and often for none; behind one sync of the whole file it would wait for seconds. Not here:
//! where the bytes come from (`receive`).

use std::time::{Duration, Instant};
use std::{io, thread};

use etch_disk::fs::File;

/// Bytes of the smallest piece: an SSD writes them in about a millisecond.
const PIECE_MIN: usize = 256 << 10;
/// Bytes of the largest one.
const PIECE_MAX: usize = 2 << 20;
/// Where syncs are slow, pieces are so large that the syncs allow this many bytes a second.
const RATE: f64 = 100e6;
/// The longest pause. A stall of the disk is not made longer.
const PAUSE_MAX: Duration = Duration::from_millis(10);

/// Appends to an empty file.
pub struct Piecewise<'a> {
    file: &'a dyn File,
    len: u64,
    /// Bytes that are missing in this piece.
    missing: usize,
    /// The quickest sync so far. It shows the speed of the disk itself; longer ones have also waited for others.
    quickest: Duration,
}

impl<'a> Piecewise<'a> {
    /// Begins at the start of the file.
    pub fn new(file: &'a dyn File) -> Self {
        Self { file, len: 0, missing: PIECE_MIN, quickest: Duration::MAX }
    }

    /// Appends bytes. The last, incomplete piece is not synced.
    pub fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(self.missing));
            self.file.write_at(now, self.len)?;
            self.len += now.len() as u64;
            self.missing -= now.len();
            if self.missing == 0 {
                let began = Instant::now();
                self.file.sync()?;
                thread::sleep(self.synced(began.elapsed()));
            }
            bytes = later;
        }
        Ok(())
    }

    /// Begins the next piece, and says how long the disk is left to others before it.
    fn synced(&mut self, took: Duration) -> Duration {
        self.quickest = self.quickest.min(took);
        let bytes = (self.quickest.as_secs_f64() * RATE) as usize;
        self.missing = bytes.clamp(PIECE_MIN, PIECE_MAX) / PIECE_MIN * PIECE_MIN;
        (took * 3 / 4).min(PAUSE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use etch_disk::fs::mem::{Crash, MemDisk};
    use etch_disk::fs::{Disk as _, Open};

    use super::*;

    #[test]
    fn whole_pieces_are_durable_as_soon_as_they_are_written() {
        let (disk, path) = (MemDisk::new(), Path::new("/file"));
        let file = disk.open(path, Open::Create).unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        let bytes: Vec<u8> = (0..3 * PIECE_MIN + 5).map(|at| (at % 251) as u8).collect();
        let mut writer = Piecewise::new(&*file);
        writer.synced(Duration::ZERO);
        bytes.chunks(2 * PIECE_MIN + 1).for_each(|chunk| writer.append(chunk).unwrap());
        assert_eq!(file.len().unwrap(), bytes.len() as u64);
        let file = disk.crash(Crash::LoseAll).open(path, Open::Read).unwrap();
        let mut durable = vec![0; bytes.len()];
        let len = file.read_at(&mut durable, 0).unwrap();
        assert!(durable[..len] == bytes[..3 * PIECE_MIN], "{len} bytes");
    }

    #[test]
    fn pieces_are_larger_only_where_all_syncs_are_slow() {
        let file = MemDisk::new().open(Path::new("/file"), Open::Create).unwrap();
        let mut writer = Piecewise::new(&*file);
        let pieces = [1000, 11, 50, 1, 50].map(|ms| {
            writer.synced(Duration::from_millis(ms));
            writer.missing
        });
        assert_eq!(pieces, [PIECE_MAX, 1 << 20, 1 << 20, PIECE_MIN, PIECE_MIN]);
    }

    #[test]
    fn the_pause_grows_with_the_sync_up_to_a_limit() {
        let file = MemDisk::new().open(Path::new("/file"), Open::Create).unwrap();
        let mut writer = Piecewise::new(&*file);
        let pauses = [0, 4, 8, 5000].map(|ms| writer.synced(Duration::from_millis(ms)).as_millis());
        assert_eq!(pauses, [0, 3, 6, 10]);
    }
}
