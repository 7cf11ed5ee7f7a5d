//! Writes a large file in small pieces, each of which goes to the disk at once and is followed by a pause. A sync of a
//! log on the same disk then waits for one piece at the most, and often for none; behind one sync of the whole file it
//! would wait for seconds. Not here: where the bytes come from (`receive`).

use std::time::{Duration, Instant};
use std::{io, thread};

use etch_disk::fs::File;

/// Bytes of the smallest piece: an SSD writes them in less than a millisecond.
const PIECE_MIN: u64 = 256 << 10;
/// Bytes of the largest one.
const PIECE_MAX: u64 = 2 << 20;
/// Where the disk answers slowly, pieces are so large that it can take this many bytes a second.
const RATE: f64 = 100e6;
/// The longest pause. A stall of the disk is not made longer.
const PAUSE_MAX: Duration = Duration::from_millis(10);
/// The file is synced after so many bytes, since writing back does nothing on some file systems. Not after each piece:
/// a sync also writes the file's metadata and empties the device's cache, which takes as long again.
const SYNC_BYTES: u64 = 4 << 20;

/// Appends to an empty file.
pub struct Piecewise<'a> {
    file: &'a dyn File,
    len: u64,
    /// Where this piece begins and ends.
    piece: (u64, u64),
    /// The length at the last sync.
    synced: u64,
    /// The quickest piece so far. It shows the speed of the disk itself; slower ones have also waited for others.
    quickest: Duration,
}

impl<'a> Piecewise<'a> {
    /// Begins at the start of the file.
    pub fn new(file: &'a dyn File) -> Self {
        Self { file, len: 0, piece: (0, PIECE_MIN), synced: 0, quickest: Duration::MAX }
    }

    /// Appends bytes. The caller syncs the file at the end.
    pub fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let (start, end) = self.piece;
            let (now, later) = bytes.split_at(bytes.len().min((end - self.len) as usize));
            self.file.write_at(now, self.len)?;
            self.len += now.len() as u64;
            if self.len == end {
                let began = Instant::now();
                if end - self.synced < SYNC_BYTES {
                    self.file.write_back(start, end - start)?;
                } else {
                    self.file.sync()?;
                    self.synced = end;
                }
                thread::sleep(self.next_piece(began.elapsed()));
            }
            bytes = later;
        }
        Ok(())
    }

    /// Begins the next piece, and says how long the disk is left to others before it.
    fn next_piece(&mut self, took: Duration) -> Duration {
        self.quickest = self.quickest.min(took);
        let bytes = (self.quickest.as_secs_f64() * RATE) as u64;
        let bytes = bytes.clamp(PIECE_MIN, PIECE_MAX) / PIECE_MIN * PIECE_MIN;
        self.piece = (self.len, self.len + bytes);
        (took * 3 / 4).min(PAUSE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::{Arc, Mutex};

    use etch_disk::fs::Mapping;

    use super::*;

    #[derive(Debug, PartialEq)]
    enum Call {
        WriteBack(u64, u64),
        Sync(u64),
    }

    /// A file that notes what it is asked, and whose disk takes `time` for each piece.
    #[derive(Default)]
    struct Noting {
        bytes: Mutex<Vec<u8>>,
        calls: Mutex<Vec<Call>>,
        time: Duration,
        is_broken: bool,
    }

    impl Noting {
        fn note(&self, call: Call) -> io::Result<()> {
            thread::sleep(self.time);
            self.calls.lock().unwrap().push(call);
            if self.is_broken { Err(io::Error::other("broken")) } else { Ok(()) }
        }
    }

    impl File for Noting {
        fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
            assert_eq!(offset, self.len()?);
            self.bytes.lock().unwrap().extend_from_slice(buf);
            Ok(())
        }
        fn write_back(&self, offset: u64, len: u64) -> io::Result<()> {
            self.note(Call::WriteBack(offset, len))
        }
        fn sync(&self) -> io::Result<()> {
            self.note(Call::Sync(self.len()?))
        }
        fn len(&self) -> io::Result<u64> {
            Ok(self.bytes.lock().unwrap().len() as u64)
        }
        fn read_at(&self, _: &mut [u8], _: u64) -> io::Result<usize> {
            unreachable!()
        }
        fn set_len(&self, _: u64) -> io::Result<()> {
            unreachable!()
        }
        fn allocate(&self, _: u64, _: u64) -> io::Result<()> {
            unreachable!()
        }
        fn is_at(&self, _: &Path) -> io::Result<bool> {
            unreachable!()
        }
        fn try_lock(&self) -> io::Result<bool> {
            unreachable!()
        }
        fn map(&self, _: u64) -> io::Result<Arc<dyn Mapping>> {
            unreachable!()
        }
    }

    #[test]
    fn each_piece_goes_to_the_disk_and_some_are_synced() {
        let file = Noting::default();
        let bytes: Vec<u8> = (0..2 * SYNC_BYTES + 5).map(|at| (at % 251) as u8).collect();
        let mut writer = Piecewise::new(&file);
        writer.next_piece(Duration::ZERO);
        bytes.chunks(600_000).for_each(|chunk| writer.append(chunk).unwrap());
        assert!(*file.bytes.lock().unwrap() == bytes);
        let ends = (1..=2 * SYNC_BYTES / PIECE_MIN).map(|piece| piece * PIECE_MIN);
        let calls = ends.map(|end| match end % SYNC_BYTES {
            0 => Call::Sync(end),
            _ => Call::WriteBack(end - PIECE_MIN, PIECE_MIN),
        });
        assert_eq!(*file.calls.lock().unwrap(), calls.collect::<Vec<_>>());
    }

    /// The kernel would not report it again to the sync at the end.
    #[test]
    fn a_piece_that_cannot_be_written_back_is_an_error() {
        let file = Noting { is_broken: true, ..Noting::default() };
        let error = Piecewise::new(&file).append(&vec![0; PIECE_MIN as usize]).unwrap_err();
        assert_eq!(error.to_string(), "broken");
    }

    #[test]
    fn a_pause_follows_a_piece() {
        let file = Noting { time: 2 * PAUSE_MAX, ..Noting::default() };
        let (piece, began) = (vec![0; PIECE_MIN as usize], Instant::now());
        Piecewise::new(&file).append(&piece).unwrap();
        assert!(began.elapsed() >= file.time + PAUSE_MAX);
    }

    #[test]
    fn pieces_are_larger_only_where_all_are_slow() {
        let file = Noting::default();
        let mut writer = Piecewise::new(&file);
        let pieces = [1000, 11, 50, 1, 50].map(|ms| {
            writer.next_piece(Duration::from_millis(ms));
            writer.piece.1
        });
        assert_eq!(pieces, [PIECE_MAX, 1 << 20, 1 << 20, PIECE_MIN, PIECE_MIN]);
    }

    #[test]
    fn the_pause_grows_with_the_time_of_the_piece_up_to_a_limit() {
        let file = Noting::default();
        let mut writer = Piecewise::new(&file);
        let pause = |ms| writer.next_piece(Duration::from_millis(ms)).as_millis();
        assert_eq!([0, 4, 8, 5000].map(pause), [0, 3, 6, 10]);
    }
}
