//! Frees the space of deleted log segments in small steps, on a thread of its own. Freeing a
//! segment at once takes tens of milliseconds, and on a file system that discards freed blocks
//! every sync on the disk waits for it.
//!
//! What is left when the next segments are deleted is freed at once, so a busy log cannot fill the
//! disk. A segment with another hard link stays whole. A program that still reads a deleted segment
//! finds it cut short.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use etch_disk::fs::RealDisk;
use etch_disk::wal::{self, WalError};
use etch_raft_node::driver::{LogStep, LogWriter};

use crate::inbox::Command;
use crate::thread_group::ThreadGroup;

/// Bytes that are freed at a time.
const STEP_BYTES: u64 = 512 << 10;
/// The pause between two steps: about 50 MB are freed a second.
const STEP_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum number of segments that are kept open to be freed gradually. Any others are freed
/// when they are deleted.
const OPEN_FILES_MAX: usize = 64;

/// The handle of the thread that gradually frees the space of deleted WAL segments. The thread ends when the
/// handle is dropped.
pub struct Reclaimer(Sender<Vec<File>>);

impl Reclaimer {
    /// Starts the thread. If that fails, files are freed when they are deleted.
    pub fn start(threads: &ThreadGroup) -> Self {
        let (sender, batches) = mpsc::channel();
        let _ = threads.spawn("reclaim", move || run(&batches, STEP_INTERVAL));
        Self(sender)
    }

    /// Runs the step that deletes old segments of the log.
    pub fn purging(
        &self,
        writer: &mut LogWriter,
        purge: &LogStep,
    ) -> Result<Option<Command>, WalError> {
        // If the directory cannot be read, the purge reports that.
        let dir = writer.wal().tail_path().parent();
        let all = dir.and_then(|dir| wal::segments(&RealDisk::new(), dir).ok()).unwrap_or_default();
        self.deleting(all.iter().map(|segment| &segment.path), || writer.run(purge))
    }

    /// Runs `delete`, which may delete some of `paths`. They stay open meanwhile, so that only their names are removed.
    fn deleting<T>(
        &self,
        paths: impl Iterator<Item = impl AsRef<Path>>,
        delete: impl FnOnce() -> T,
    ) -> T {
        let open = |path| OpenOptions::new().write(true).open(path).ok();
        // Lossy: after an error the file is only closed.
        let links = |file: &File| file.metadata().map(|file| file.nlink()).ok();
        let mut files: Vec<File> = paths.take(OPEN_FILES_MAX).filter_map(open).collect();
        // A file that still has a name must stay whole. That can also be a hard link in a backup. A
        // count of 0 alone proves nothing, because a file system need not count links.
        files.retain(|file| links(file) == Some(1));
        let result = delete();
        files.retain(|file| links(file) == Some(0));
        if !files.is_empty() {
            // If the reclaim thread is not running, the files are closed, and so freed, here.
            let _ = self.0.send(files);
        }
        result
    }
}

/// Shrinks the files of the newest batch. The rest of the previous batch is freed at once, because
/// the WAL then grows faster than this thread frees space, and must not fill the disk.
fn run(batches: &Receiver<Vec<File>>, pause: Duration) {
    let mut files = Vec::new();
    loop {
        let timeout = if files.is_empty() { Duration::MAX } else { pause };
        match batches.recv_timeout(timeout) {
            Ok(batch) => files = batch,
            Err(RecvTimeoutError::Timeout) => step(&mut files),
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// Shortens the last file, and closes it once it is empty or cannot be shortened.
fn step(files: &mut Vec<File>) {
    let Some(file) = files.last() else { return };
    // Lossy: after an error the file is only closed.
    let left = file.metadata().map_or(0, |file| file.len().saturating_sub(STEP_BYTES));
    if left == 0 || file.set_len(left).is_err() {
        files.pop();
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::sync::Arc;
    use std::time::Instant;
    use std::{fs, thread};

    use etch_api::pb::raftpb::Entry;
    use etch_disk::snap::Snapshotter;
    use etch_disk::wal::Wal;

    use super::*;

    const LEN: u64 = 3 * STEP_BYTES;

    /// A new directory with these files.
    fn files<const N: usize>(names: [&str; N]) -> (tempfile::TempDir, [PathBuf; N]) {
        let dir = tempfile::tempdir().unwrap();
        let paths = names.map(|name| dir.path().join(name));
        paths.iter().for_each(|path| File::create(path).unwrap().set_len(LEN).unwrap());
        (dir, paths)
    }

    #[test]
    fn only_files_without_a_name_shrink_and_in_steps() {
        let (dir, paths) = files(["deleted", "linked", "kept"]);
        let [deleted, linked, kept] = &paths;
        fs::hard_link(linked, dir.path().join("backup")).unwrap();
        let watched = File::open(deleted).unwrap();
        let (sender, batches) = mpsc::channel();
        let delete = || fs::remove_file(deleted).and_then(|()| fs::remove_file(linked));
        Reclaimer(sender).deleting(paths.iter(), delete).unwrap();
        let mut batch = batches.try_recv().unwrap();
        let mut lengths = Vec::new();
        while !batch.is_empty() {
            lengths.push(watched.metadata().unwrap().len());
            step(&mut batch);
        }
        assert_eq!(lengths, [3 * STEP_BYTES, 2 * STEP_BYTES, STEP_BYTES]);
        for whole in [kept, &dir.path().join("backup")] {
            assert_eq!(fs::metadata(whole).unwrap().len(), LEN);
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_file_that_is_kept_does_not_shrink_if_its_links_are_not_counted() {
        use std::os::fd::AsRawFd as _;

        // This path leads to a file with a link count of 0.
        let file = tempfile::tempfile().unwrap();
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let (sender, batches) = mpsc::channel();
        Reclaimer(sender).deleting([path].iter(), || ());
        assert!(batches.try_recv().is_err());
    }

    #[test]
    fn the_next_batch_frees_the_one_before_at_once() {
        let (_dir, [old, new]) = files(["old", "new"]);
        let (sender, batches) = mpsc::channel();
        for path in [&old, &new] {
            let file = File::open(path).unwrap();
            // The lock shows from outside how long the file is open.
            file.lock().unwrap();
            sender.send(vec![file]).unwrap();
        }
        let is_closed = |path| File::open(path).unwrap().try_lock().is_ok();
        let reclaiming = thread::spawn(move || run(&batches, Duration::from_secs(3600)));
        let began = Instant::now();
        while !is_closed(&old) {
            assert!(began.elapsed() < Duration::from_secs(60), "it is still open");
            thread::yield_now();
        }
        assert!(!is_closed(&new));
        drop(sender);
        reclaiming.join().unwrap();
    }

    #[test]
    fn a_purged_segment_loses_its_name_at_once_and_its_space_later() {
        let (dir, []) = files([]);
        let disk = Arc::new(RealDisk::without_flush());
        let options = wal::Options { segment_bytes: LEN, fill: 0, keep_cached: false };
        let mut wal = Wal::create(disk.clone(), &dir.path().join("wal"), b"", options).unwrap();
        let oldest = wal.tail_path().to_owned();
        let entries = vec![Entry::normal(1, 1, vec![0; LEN as usize].into())];
        wal.append(&wal::Batch { entries, hard_state: None }).unwrap();
        let mut writer = LogWriter::new(wal, Snapshotter::new(disk, dir.path()), 1);
        let (sender, batches) = mpsc::channel();
        Reclaimer(sender).purging(&mut writer, &LogStep::Purge(2)).unwrap();
        assert!(!oldest.exists());
        let [kept_open] = &batches.try_recv().unwrap()[..] else { panic!("one is deleted") };
        assert!(kept_open.metadata().unwrap().len() >= LEN);
    }
}
