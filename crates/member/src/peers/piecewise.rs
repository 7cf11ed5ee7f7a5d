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
/// A piece that took less than this is followed by a larger one, any other by a smaller one. Each piece costs two
/// wake-ups, so on a fast disk small ones would take more time than their bytes.
const PIECE_TIME: Duration = Duration::from_millis(1);
/// Bytes by which they differ.
const PIECE_STEP: u64 = 64 << 10;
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
    /// The end of the pause. The next piece is received and copied meanwhile, which does not need the disk.
    resume: Instant,
}

impl<'a> Piecewise<'a> {
    /// Begins at the start of the file.
    pub fn new(file: &'a dyn File) -> Self {
        let (quickest, resume) = (Duration::MAX, Instant::now());
        Self { file, len: 0, piece: (0, PIECE_MIN), synced: 0, quickest, resume }
    }

    /// Appends bytes. The caller syncs the file at the end.
    pub fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let (start, end) = self.piece;
            let (now, later) = bytes.split_at(bytes.len().min((end - self.len) as usize));
            self.file.write_at(now, self.len)?;
            self.len += now.len() as u64;
            if self.len == end {
                thread::sleep(self.resume.saturating_duration_since(Instant::now()));
                let began = Instant::now();
                if end - self.synced < SYNC_BYTES {
                    self.file.write_back(start, end - start)?;
                } else {
                    self.file.sync()?;
                    self.synced = end;
                }
                let ended = Instant::now();
                self.resume = ended + self.next_piece(ended - began);
            }
            bytes = later;
        }
        Ok(())
    }

    /// Begins the next piece, and says how long the disk is left to others before it.
    fn next_piece(&mut self, took: Duration) -> Duration {
        self.quickest = self.quickest.min(took);
        let least = (self.quickest.as_secs_f64() * RATE) as u64;
        let least = least.clamp(PIECE_MIN, PIECE_MAX) / PIECE_MIN * PIECE_MIN;
        let last = self.piece.1 - self.piece.0;
        let bytes = if took < PIECE_TIME { last + PIECE_STEP } else { last - PIECE_STEP };
        self.piece = (self.len, self.len + bytes.clamp(least, PIECE_MAX));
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
        let bytes: Vec<u8> = (0..3 * SYNC_BYTES + 5).map(|at| (at % 251) as u8).collect();
        let mut writer = Piecewise::new(&file);
        bytes.chunks(600_000).for_each(|chunk| writer.append(chunk).unwrap());
        assert!(*file.bytes.lock().unwrap() == bytes);
        let (mut written, mut synced) = (0, 0);
        for call in file.calls.lock().unwrap().iter() {
            let end = match *call {
                Call::WriteBack(start, len) => {
                    assert!(start == written && start + len - synced < SYNC_BYTES, "{call:?}");
                    start + len
                }
                Call::Sync(end) => {
                    assert!(end - synced >= SYNC_BYTES, "{call:?}");
                    synced = end;
                    end
                }
            };
            assert!((PIECE_MIN..=PIECE_MAX).contains(&(end - written)), "{call:?}");
            written = end;
        }
        assert!(bytes.len() as u64 - written < PIECE_MAX);
    }

    /// The kernel would not report it again to the sync at the end.
    #[test]
    fn a_piece_that_cannot_be_written_back_is_an_error() {
        let file = Noting { is_broken: true, ..Noting::default() };
        let error = Piecewise::new(&file).append(&vec![0; PIECE_MIN as usize]).unwrap_err();
        assert_eq!(error.to_string(), "broken");
    }

    #[test]
    fn a_pause_lies_between_two_pieces() {
        let file = Noting { time: 2 * PAUSE_MAX, ..Noting::default() };
        let (mut writer, began) = (Piecewise::new(&file), Instant::now());
        while file.calls.lock().unwrap().len() < 2 {
            writer.append(&[0; PIECE_STEP as usize]).unwrap();
        }
        assert!(began.elapsed() >= 2 * file.time + PAUSE_MAX);
    }

    /// The KiB of the pieces that follow ones of so many microseconds.
    fn pieces(times: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let file = Noting::default();
        let mut writer = Piecewise::new(&file);
        let next = |micros| {
            writer.next_piece(Duration::from_micros(micros));
            writer.piece.1 >> 10
        };
        times.into_iter().map(next).collect()
    }

    #[test]
    fn pieces_grow_while_they_are_quick() {
        assert_eq!(
            pieces([300, 600, 900, 1100, 50_000, 1100, 1100]),
            [320, 384, 448, 384, 320, 256, 256]
        );
        assert_eq!(pieces([0; 100]).last(), Some(&(PIECE_MAX >> 10)));
    }

    #[test]
    fn pieces_stay_large_where_all_are_slow() {
        assert_eq!(pieces([11_000, 50_000, 50_000, 2_000, 50_000]), [1024, 1024, 1024, 960, 896]);
        assert_eq!(pieces([1_000_000]), [PIECE_MAX >> 10]);
    }

    #[test]
    fn the_pause_grows_with_the_time_of_the_piece_up_to_a_limit() {
        let file = Noting::default();
        let mut writer = Piecewise::new(&file);
        let pause = |ms| writer.next_piece(Duration::from_millis(ms)).as_millis();
        assert_eq!([0, 4, 8, 5000].map(pause), [0, 3, 6, 10]);
    }
}
