//! Frees the space of deleted log segments in small steps, on a thread of its own. Freeing a segment at once takes tens
//! of milliseconds, and on a file system that discards freed blocks every sync on the disk waits for it. Not here: which
//! segments are deleted (`etch_disk::wal`).

use std::fs::{File, OpenOptions};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use crate::thread_group::ThreadGroup;

/// Bytes that are freed at a time.
const STEP: u64 = 512 << 10;
/// The pause between two steps: about 50 MB are freed a second.
const PAUSE: Duration = Duration::from_millis(10);
/// The most files that are kept open for this. Any others are freed when they are deleted.
const FILES_MAX: usize = 64;

/// The handle of the thread, which ends when this is dropped.
pub struct Reclaimer(Sender<Vec<File>>);

impl Reclaimer {
    /// Starts the thread. If that fails, files are freed when they are deleted.
    pub fn start(threads: &ThreadGroup) -> Self {
        let (sender, batches) = mpsc::channel();
        let _ = threads.spawn("reclaim", move || run(&batches, PAUSE));
        Self(sender)
    }

    /// Runs `delete`, which may delete some of `paths`. They stay open meanwhile, so that only their names are removed.
    pub fn deleting<T>(
        &self,
        paths: impl Iterator<Item = impl AsRef<Path>>,
        delete: impl FnOnce() -> T,
    ) -> T {
        let open = |path| OpenOptions::new().write(true).open(path).ok();
        let mut files: Vec<File> = paths.take(FILES_MAX).filter_map(open).collect();
        let result = delete();
        // A file that still has a name must stay whole. That can also be a hard link in a backup.
        files.retain(|file| file.metadata().is_ok_and(|file| file.nlink() == 0));
        if !files.is_empty() {
            // Without the thread they are closed here.
            let _ = self.0.send(files);
        }
        result
    }
}

/// Shrinks the files of the newest batch. What is left of the one before is freed at once: the log grows faster than this
/// frees it then, and must not fill the disk.
fn run(batches: &Receiver<Vec<File>>, pause: Duration) {
    let mut files = Vec::new();
    loop {
        let patience = if files.is_empty() { Duration::MAX } else { pause };
        match batches.recv_timeout(patience) {
            Ok(batch) => files = batch,
            Err(RecvTimeoutError::Timeout) => step(&mut files),
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// Shortens the last file, and closes it once it is empty or cannot be shortened.
fn step(files: &mut Vec<File>) {
    let Some(file) = files.last() else { return };
    let left = file.metadata().map_or(0, |file| file.len().saturating_sub(STEP));
    if left == 0 || file.set_len(left).is_err() {
        files.pop();
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::time::Instant;
    use std::{fs, process, thread};

    use super::*;

    const LEN: u64 = 3 * STEP;

    /// A new directory with these files.
    fn files<const N: usize>(test: &str, names: [&str; N]) -> (PathBuf, [PathBuf; N]) {
        let dir = std::env::temp_dir().join(format!("etch-reclaim-{test}-{}", process::id()));
        fs::create_dir_all(&dir).unwrap();
        let paths = names.map(|name| dir.join(name));
        paths.iter().for_each(|path| File::create(path).unwrap().set_len(LEN).unwrap());
        (dir, paths)
    }

    #[test]
    fn only_files_without_a_name_shrink_and_in_steps() {
        let (dir, paths) = files("steps", ["deleted", "linked", "kept"]);
        let [deleted, linked, kept] = &paths;
        fs::hard_link(linked, dir.join("backup")).unwrap();
        let watched = File::open(deleted).unwrap();
        let (sender, batches) = mpsc::channel();
        let delete = || fs::remove_file(deleted).and_then(|()| fs::remove_file(linked));
        Reclaimer(sender).deleting(paths.iter(), delete).unwrap();
        let (mut batch, mut lengths) = (batches.try_recv().unwrap(), Vec::new());
        while !batch.is_empty() {
            lengths.push(watched.metadata().unwrap().len());
            step(&mut batch);
        }
        assert_eq!(lengths, [3 * STEP, 2 * STEP, STEP]);
        for whole in [kept, &dir.join("backup")] {
            assert_eq!(fs::metadata(whole).unwrap().len(), LEN);
        }
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn the_next_batch_frees_the_one_before_at_once() {
        let (dir, [old, new]) = files("batches", ["old", "new"]);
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
        fs::remove_dir_all(&dir).unwrap();
    }
}
