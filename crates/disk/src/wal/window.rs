//! Reads a segment through a small buffer, so that recovery needs little memory.

use std::io;

use super::read::{Step, is_zero, step, written_end};
use super::record::{self, FRAME, SECTOR};
use crate::fs::File;

/// Bytes that are read at a time, unless a record is longer.
pub(super) const WINDOW: usize = 1 << 20;

/// The part of a segment that is in memory.
pub(super) struct Window<'f> {
    file: &'f dyn File,
    /// Length of the file.
    pub len: usize,
    /// The file offset of `bytes`. It is sector-aligned, because the detection of torn writes
    /// depends on that.
    start: usize,
    bytes: Vec<u8>,
    /// Bytes that are read at a time.
    step: usize,
}

impl<'f> Window<'f> {
    /// Creates a window with the start of the segment loaded.
    pub fn new(file: &'f dyn File) -> io::Result<Self> {
        let mut window = Self::unloaded(file, WINDOW)?;
        window.load(0, WINDOW)?;
        Ok(window)
    }

    /// A window that reads `step` bytes at a time, and has read nothing yet.
    pub fn unloaded(file: &'f dyn File, step: usize) -> io::Result<Self> {
        let len = usize::try_from(file.len()?).map_err(io::Error::other)?;
        Ok(Self { file, len, start: 0, bytes: Vec::new(), step })
    }

    /// Returns the record at offset `at`, if it is valid. `crc` is the running checksum.
    pub fn record(&mut self, at: usize, crc: Option<u32>) -> io::Result<Option<Step<'_>>> {
        self.cover(at, FRAME)?;
        let header = self.bytes.get(at - self.start..).and_then(<[u8]>::first_chunk::<FRAME>);
        let frame = header.and_then(|header| record::frame(u64::from_le_bytes(*header)));
        let Some((len, pad)) = frame.filter(|(len, _)| *len <= self.len - at) else {
            return Ok(None);
        };
        self.cover(at, FRAME + len + pad)?;
        Ok(match step(&self.bytes, at - self.start, crc, true) {
            Step::Record { kind, data, crc, next } => {
                Some(Step::Record { kind, data, crc, next: self.start + next })
            }
            _ => None,
        })
    }

    /// Determines why there is no valid record at `at`. Also returns the offset just past the last
    /// nonzero byte. `last` is true for the last segment.
    ///
    /// This examines the whole rest of the file, but does not keep trailing zeros in memory.
    pub fn end(mut self, at: usize, crc: Option<u32>, last: bool) -> io::Result<(Ending, usize)> {
        let start = at / SECTOR * SECTOR;
        let written = self.written_end(at)?;
        if written == at {
            return Ok((Ending::Clean, at));
        }
        if self.start > start || self.start + self.bytes.len() < self.len {
            self.start = start;
            self.bytes = vec![0; self.len - start];
            read(self.file, &mut self.bytes[..written - start], start)?;
        }
        let ending = match step(&self.bytes, at - self.start, crc, last) {
            // A valid record here means that a running server has written it since the previous
            // read.
            Step::End | Step::Record { .. } => Ending::Clean,
            Step::Torn(what) => Ending::Torn(what),
            Step::Corrupt(what) => Ending::Corrupt(what),
        };
        Ok((ending, written))
    }

    /// Returns whether a frame header of zeros is at `at`, with no record directly behind that header. The records
    /// then end cleanly, whatever the rest of the file has.
    pub fn is_empty_at(&mut self, at: usize) -> io::Result<bool> {
        self.cover(at, 2 * FRAME)?;
        let rest = self.bytes.get(at - self.start..).unwrap_or_default();
        Ok(is_zero(&rest[..rest.len().min(2 * FRAME)]))
    }

    /// Returns the offset just past the last nonzero byte, or `at` if there are only zeros from
    /// `at` on.
    fn written_end(&mut self, at: usize) -> io::Result<usize> {
        let mut end = self.len;
        while end > at {
            let from = end.saturating_sub(WINDOW).max(at);
            self.cover(from, end - from)?;
            let part = self.bytes.get(from - self.start..).unwrap_or_default();
            match written_end(&part[..part.len().min(end - from)]) {
                0 => end = from,
                len => return Ok(from + len),
            }
        }
        Ok(at)
    }

    /// Ensures that the window holds `len` bytes at `at`, or as many of them as the file has.
    fn cover(&mut self, at: usize, len: usize) -> io::Result<()> {
        if at < self.start || (at + len).min(self.len) > self.start + self.bytes.len() {
            self.load(at, len.max(self.step))?;
        }
        Ok(())
    }

    fn load(&mut self, at: usize, len: usize) -> io::Result<()> {
        self.start = at / SECTOR * SECTOR;
        self.bytes.resize((at + len).min(self.len) - self.start, 0);
        read(self.file, &mut self.bytes, self.start)
    }
}

/// How the records of a segment end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// The records end cleanly. See [`Step::End`].
    Clean,
    /// The last record was only partly written. See [`Step::Torn`].
    Torn(&'static str),
    /// A record is corrupt. See [`Step::Corrupt`].
    Corrupt(&'static str),
}

/// Fills `buffer` from the file. If another process has truncated the file, the rest is zeros.
pub(super) fn read(file: &dyn File, mut buffer: &mut [u8], mut at: usize) -> io::Result<()> {
    while !buffer.is_empty() {
        match file.read_at(buffer, at as u64)? {
            0 => break,
            n => (buffer, at) = (&mut buffer[n..], at + n),
        }
    }
    buffer.fill(0);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use etch_api::pb::raftpb::Entry;

    use super::*;
    use crate::fs::{Disk, MemDisk, Open};

    /// Reads `bytes` through a `Window`. Returns the number of records, where and how they end, and
    /// the peak buffer size.
    fn windowed(bytes: &[u8]) -> ((usize, usize, Ending, usize), usize) {
        let file = MemDisk::new().open(Path::new("/segment"), Open::Create).unwrap();
        file.write_at(bytes, 0).unwrap();
        let mut window = Window::new(file.as_ref()).unwrap();
        let mut count = 0;
        let mut at = 0;
        let mut running = None;
        let mut largest = 0;
        while let Some(Step::Record { crc, next, .. }) = window.record(at, running).unwrap() {
            (count, at, running) = (count + 1, next, Some(crc));
            largest = largest.max(window.bytes.len());
        }
        let (ending, written) = window.end(at, running, true).unwrap();
        ((count, at, ending, written), largest)
    }

    fn whole(bytes: &[u8]) -> (usize, usize, Ending, usize) {
        let mut count = 0;
        let mut at = 0;
        let mut running = None;
        let ending = loop {
            match step(bytes, at, running, true) {
                Step::Record { crc, next, .. } => {
                    (count, at, running) = (count + 1, next, Some(crc))
                }
                Step::End => break Ending::Clean,
                Step::Torn(what) => break Ending::Torn(what),
                Step::Corrupt(what) => break Ending::Corrupt(what),
            }
        };
        (count, at, ending, written_end(bytes).max(at))
    }

    #[test]
    fn a_window_finds_what_the_whole_segment_has() {
        let mut good = Vec::new();
        let mut crc = 0;
        let mut starts = Vec::new();
        record::put_crc(&mut good, crc);
        let values = [(1, WINDOW - 60), (2, 100), (3, WINDOW + 999), (0, WINDOW + 7), (4, 3000)];
        for ((byte, len), index) in values.into_iter().zip(1..) {
            starts.push(good.len());
            record::put_entry(
                &mut good,
                &mut crc,
                &Entry::normal(1, index, vec![byte; len].into()),
            );
        }
        let end = good.len();
        good.resize(end + WINDOW * 3 / 2, 0);
        let (found, largest) = windowed(&good);
        assert_eq!(found, (6, end, Ending::Clean, end));
        assert!(largest < WINDOW * 5 / 4, "{largest}");
        let damages: [fn(&mut Vec<u8>, usize); 7] = [
            |bytes, at| bytes[at..at + FRAME].fill(0),
            |bytes, at| bytes[at + 2] ^= 1,
            |bytes, at| bytes[at + 5] ^= 1,
            |bytes, at| bytes[at + 40] ^= 1,
            |bytes, at| bytes[(at + 20).next_multiple_of(SECTOR)..].fill(0),
            |bytes, at| bytes.truncate(at + 50),
            |bytes, at| bytes.truncate(at + 3),
        ];
        for at in starts.into_iter().chain([end]) {
            for (number, damage) in damages.iter().enumerate() {
                let mut bytes = good.clone();
                damage(&mut bytes, at);
                assert_eq!(windowed(&bytes).0, whole(&bytes), "damage {number} at {at}");
            }
        }
    }
}
