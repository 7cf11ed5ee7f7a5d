//! The log targets of `--log-outputs`, and the file of the access log.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use parking_lot::Mutex;

use super::Level;
use super::journal::Journal;
use super::queue::{GapLine, Writer};
use super::rotate::{BY_UMASK, OWNER_ALONE, RotatedFile, Rotation};

/// Receives each line, without its line break, on the thread that logs it.
pub type Callback = Box<dyn Fn(Level, &str) + Send + Sync>;

/// The open targets of one logger. Each target receives a line in one write.
#[derive(Default)]
pub struct Outputs {
    targets: Vec<Output>,
    callback: Option<Callback>,
}

enum Output {
    Stderr,
    Stdout,
    Journal(Journal),
    File(File),
    Rotated(Mutex<RotatedFile>),
}

impl Outputs {
    /// Creates an empty set of targets, which discards all lines.
    pub fn none() -> Outputs {
        Outputs::default()
    }

    /// Creates a set whose only target is standard error.
    pub fn stderr() -> Outputs {
        Outputs { targets: vec![Output::Stderr], callback: None }
    }

    /// Adds a callback, if one is given.
    #[must_use]
    pub fn with_callback(self, callback: Option<Callback>) -> Outputs {
        Outputs { callback, ..self }
    }

    /// Opens the targets of `--log-outputs`: `default`, `stderr`, `stdout`, `systemd/journal`, or
    /// the path of a file to append to. `systemd/journal` falls back to stderr if journald is not
    /// running.
    pub fn open(targets: &[String], rotation: Option<&Rotation>) -> io::Result<Outputs> {
        let mut outputs = Vec::with_capacity(targets.len());
        for target in targets {
            outputs.push(match target.as_str() {
                "default" | "stderr" => Output::Stderr,
                "stdout" => Output::Stdout,
                "systemd/journal" => Journal::open().map_or(Output::Stderr, Output::Journal),
                path => Output::file(path.trim_prefix("file://"), rotation)
                    .map_err(|error| io::Error::new(error.kind(), open_error(path, &error)))?,
            });
        }
        Ok(Outputs { targets: outputs, callback: None })
    }

    /// Starts a writer thread for each target.
    pub(super) fn start(self, gap_line: Option<GapLine>) -> Writers {
        let start = |target: Output| {
            Writer::start(Box::new(move |level, line| target.write(level, line)), gap_line)
        };
        Writers { targets: self.targets.into_iter().map(start).collect(), callback: self.callback }
    }
}

/// The writer threads of one logger, and its callback.
pub(super) struct Writers {
    targets: Vec<Writer>,
    callback: Option<Callback>,
}

impl Writers {
    /// Queues a line for every target, and passes it to the callback.
    pub(super) fn write(&self, level: Level, line: &[u8]) {
        self.targets.iter().for_each(|target| target.push(level, line));
        if let Some(callback) = &self.callback {
            let line = String::from_utf8_lossy(line.trim_suffix(b"\n"));
            // Catch a panic in the callback. It would unwind into the code that logs, which may
            // be about to report a failure.
            let _ = catch_unwind(AssertUnwindSafe(|| callback(level, &line)));
        }
    }

    /// Waits at most 2 s for each target until its lines are written.
    pub(super) fn flush(&self) {
        self.targets.iter().for_each(Writer::flush);
    }
}

impl Output {
    /// Opens a log file. As in etcd, a missing parent directory is created only if rotation is
    /// enabled.
    fn file(path: &str, rotation: Option<&Rotation>) -> io::Result<Output> {
        let Some(rotation) = rotation else {
            return Ok(Output::File(OpenOptions::new().append(true).create(true).open(path)?));
        };
        if let Some(folder) = Path::new(path).parent() {
            fs::create_dir_all(folder)?;
        }
        Ok(Output::Rotated(Mutex::new(RotatedFile::open(path, rotation, BY_UMASK)?)))
    }

    fn write(&self, level: Level, line: &[u8]) -> io::Result<()> {
        match self {
            Output::Stderr => io::stderr().lock().write_all(line),
            Output::Stdout => {
                let mut stdout = io::stdout().lock();
                stdout.write_all(line)?;
                stdout.flush()
            }
            // As in etcd, fall back to stderr if the journal rejects the line.
            Output::Journal(journal) => {
                journal.write(level, line).or_else(|_| io::stderr().lock().write_all(line))
            }
            Output::File(file) => (&mut &*file).write_all(line),
            Output::Rotated(file) => file.lock().write(line),
        }
    }
}

/// A log file, or standard output, to which one thread writes lines in batches. The access log uses
/// this type.
pub struct LineFile(Option<RotatedFile>);

impl LineFile {
    /// Opens the file at `path` for appending; `-` means standard output. Without `rotation`, the
    /// file grows without limit. A new file is readable only by its owner, because the lines
    /// contain keys and user names.
    pub fn open(path: &str, rotation: Option<&Rotation>) -> io::Result<LineFile> {
        if path == "-" {
            return Ok(LineFile(None));
        }
        let never = Rotation { maxsize: u64::MAX >> 20, ..Rotation::default() };
        let file = RotatedFile::open(path, rotation.unwrap_or(&never), OWNER_ALONE);
        Ok(LineFile(Some(file.map_err(|error| {
            let why = format!("open {path}: {}", etch_gotext::os_error_text(&error));
            io::Error::new(error.kind(), why)
        })?)))
    }

    /// Writes whole lines.
    pub fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        match &mut self.0 {
            Some(file) => file.write(lines),
            None => Output::Stdout.write(Level::Info, lines),
        }
    }

    /// Returns and clears the last error from rotating the file or deleting an old file. Such
    /// errors do not prevent lines from being written.
    pub fn rotation_trouble(&mut self) -> io::Result<()> {
        self.0.as_mut().map_or(Ok(()), RotatedFile::trouble)
    }

    /// Reopens the path if the open file was renamed or removed, for example by logrotate.
    pub fn follow_name(&mut self) -> io::Result<()> {
        self.0.as_mut().map_or(Ok(()), RotatedFile::follow_name)
    }
}

fn open_error(path: &str, error: &io::Error) -> String {
    format!("open sink {path:?}: open {path}: {}", etch_gotext::os_error_text(error))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn the_files_of_the_access_log_are_for_their_owner_only() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("access.log");
        let rotation = Rotation { maxsize: 1, ..Rotation::default() };
        let mut file = LineFile::open(path.to_str().expect("UTF-8"), Some(&rotation)).expect("new");
        for _ in 0..2 {
            file.write(&vec![b'\n'; 1 << 20]).expect("written");
        }
        fs::rename(&path, dir.path().join("access.log.1")).expect("renamed, as by logrotate");
        file.follow_name().expect("opened again");
        let modes: Vec<u32> = fs::read_dir(&dir)
            .expect("listed")
            .flat_map(|entry| entry?.metadata().map(|file| file.permissions().mode() & 0o777))
            .collect();
        assert_eq!(modes, [0o600; 3]);
    }
}
