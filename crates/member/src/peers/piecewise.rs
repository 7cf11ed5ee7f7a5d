//! Incremental writeback of a large file: each piece goes to the disk as soon as it is written. A
//! sync of a WAL on the same disk then waits for one piece at most; behind one sync of the whole
//! file it would wait for seconds.

use std::io;

use etch_disk::fs::File;

/// The size of a piece: an SSD writes it in about a millisecond.
const WRITEBACK_BYTES: u64 = 1 << 20;
/// The file is synced at each multiple of this, since writeback does nothing on some file systems. Not after each
/// piece: a sync also writes the file's metadata and flushes the device's cache, which doubles its time.
const SYNC_BYTES: u64 = 4 * WRITEBACK_BYTES;

/// Appends to an empty file.
pub struct Piecewise<'a> {
    file: &'a dyn File,
    len: u64,
}

impl<'a> Piecewise<'a> {
    /// Begins at the start of the file.
    pub fn new(file: &'a dyn File) -> Self {
        Self { file, len: 0 }
    }

    /// Appends bytes. The caller syncs the file at the end.
    pub fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let room = WRITEBACK_BYTES - self.len % WRITEBACK_BYTES;
            let (head, rest) = bytes.split_at(bytes.len().min(room as usize));
            self.file.write_at(head, self.len)?;
            self.len += head.len() as u64;
            if self.len.is_multiple_of(SYNC_BYTES) {
                self.file.sync()?;
            } else if self.len.is_multiple_of(WRITEBACK_BYTES) {
                self.file.write_back(self.len - WRITEBACK_BYTES, WRITEBACK_BYTES)?;
            }
            bytes = rest;
        }
        Ok(())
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

    /// A file that records its writebacks and syncs.
    #[derive(Default)]
    struct RecordingFile {
        bytes: Mutex<Vec<u8>>,
        calls: Mutex<Vec<Call>>,
        is_broken: bool,
    }

    impl RecordingFile {
        fn record(&self, call: Call) -> io::Result<()> {
            self.calls.lock().unwrap().push(call);
            if self.is_broken { Err(io::Error::other("broken")) } else { Ok(()) }
        }
    }

    impl File for RecordingFile {
        fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
            assert_eq!(offset, self.len()?);
            self.bytes.lock().unwrap().extend_from_slice(buf);
            Ok(())
        }
        fn write_back(&self, offset: u64, len: u64) -> io::Result<()> {
            self.record(Call::WriteBack(offset, len))
        }
        fn sync(&self) -> io::Result<()> {
            self.record(Call::Sync(self.len()?))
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
        let file = RecordingFile::default();
        const MIB: u64 = 1 << 20;
        let bytes: Vec<u8> = (0..5 * MIB + 5).map(|at| (at % 251) as u8).collect();
        let mut writer = Piecewise::new(&file);
        let (small, large) = bytes.split_at(3 * 600_000);
        small.chunks(600_000).chain([large]).for_each(|chunk| writer.append(chunk).unwrap());
        assert!(*file.bytes.lock().unwrap() == bytes);
        let piece = |number| Call::WriteBack(number * MIB, MIB);
        let expected = [piece(0), piece(1), piece(2), Call::Sync(4 * MIB), piece(4)];
        assert_eq!(*file.calls.lock().unwrap(), expected);
    }

    /// A writeback error must be returned, because the kernel would not report it again at the
    /// final sync.
    #[test]
    fn a_piece_that_cannot_be_written_back_is_an_error() {
        let file = RecordingFile { is_broken: true, ..RecordingFile::default() };
        let error = Piecewise::new(&file).append(&vec![0; WRITEBACK_BYTES as usize]).unwrap_err();
        assert_eq!(error.to_string(), "broken");
    }
}
