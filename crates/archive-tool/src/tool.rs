//! Setup shared by all commands: opening the archive, handling signals and showing progress.

use std::env;
use std::io::{IsTerminal as _, Write as _, stderr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use etch_archive::{Archive, Error, Moment, Step, Target, Watcher, Workspace, format_time};
use etch_archive_store::{Access, Cancel, Flags};
use etch_cli::progress::Progress;
use etch_cli::{Failure, Matches};
use etch_disk::fs::RealDisk;
use etch_gotext as go;
use tempfile::TempDir;

use crate::signals::{INTERRUPTED, cancel_on_signal, remove_at_exit};

/// The context of a running command, with the open archive. A signal makes the command fail instead
/// of killing it, so that temporary files are removed.
pub struct Tool<'m> {
    pub archive: Archive,
    matches: &'m Matches,
    pub cancel: Cancel,
    /// The time at which the command started. Relative times such as `-10m` all refer to it.
    pub now_ms: u64,
}

/// Milliseconds since 1970.
pub fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// Creates a failure with exit status 1 and this message.
pub fn fail(text: impl std::fmt::Display) -> Failure {
    Failure::new(1, text)
}

impl<'m> Tool<'m> {
    pub fn open(matches: &'m Matches) -> Result<Self, Failure> {
        let variable = |flag: &str| {
            let name = format!("ETCD_{}", flag.to_uppercase().replace('-', "_"));
            env::var(&name)
                .ok()
                .filter(|value| !value.is_empty() && !matches.is_given(flag))
                .map(|value| (name, value.trim_end_matches(['\r', '\n']).to_owned()))
        };
        let text =
            |flag| variable(flag).map_or_else(|| matches.text(flag).to_owned(), |(_, value)| value);
        let switch = |flag| match variable(flag) {
            Some((name, value)) => {
                go::parse_bool(&value).map_err(|_| fail(format!("{name} must be true or false")))
            }
            None => Ok(matches.is_on(flag)),
        };
        let flags = Flags {
            url: text("archive-url"),
            key_file: text("archive-key-file"),
            is_unencrypted: switch("archive-unencrypted")?,
            allows_instance_credentials: switch("archive-instance-credentials")?,
            is_single_writer: switch("archive-single-writer")?,
            is_read_only: switch("archive-read-only")?,
        };
        let cancel = Cancel::default();
        let archive = Access::new(&flags)
            .and_then(|access| access.open_retrying(&cancel, warn))
            .map_err(fail)?;
        cancel_on_signal(cancel.clone()).map_err(|why| fail(why.to_string()))?;
        Ok(Self { archive, matches, cancel, now_ms: now_ms() })
    }

    /// Converts an archive error to a command failure. After a signal, the failure is
    /// "interrupted".
    pub fn failed(&self, error: Error) -> Failure {
        match self.cancel.is_canceled() {
            true => Failure::new(INTERRUPTED, "interrupted"),
            false => fail(error.to_string()),
        }
    }

    /// Returns an error if a signal has been received.
    pub fn check_signal(&self) -> Result<(), Failure> {
        if self.cancel.is_canceled() { Err(self.failed(Error::Interrupted)) } else { Ok(()) }
    }

    /// Parses `moment` and locates it in the archive, honoring `--timeline`.
    pub fn locate(&self, moment: &str) -> Result<Target, Failure> {
        self.archive
            .locate(self.parse(moment)?, self.timeline())
            .map_err(|error| self.failed(error))
    }

    /// Like [`Tool::locate`], but a time before the archive's beginning gives that beginning, with a warning.
    pub fn locate_start(&self, moment: &str) -> Result<Target, Failure> {
        let failed = |error| self.failed(error);
        let mut moment = self.parse(moment)?;
        if let Moment::Time(time_ms) = moment
            && let Some(first) =
                self.archive.beginning_after(time_ms, self.timeline()).map_err(failed)?
        {
            warn(&format!(
                "the archive begins at {}, so earlier changes are not shown",
                format_time(first)
            ));
            moment = Moment::Time(first);
        }
        self.archive.locate(moment, self.timeline()).map_err(failed)
    }

    fn parse(&self, moment: &str) -> Result<Moment, Failure> {
        Moment::parse(moment.trim(), self.now_ms).map_err(|why| fail(why.to_string()))
    }

    fn timeline(&self) -> Option<u32> {
        u32::try_from(self.matches.unsigned("timeline")).ok().filter(|number| *number > 0)
    }

    /// Creates a temporary directory in `--work-dir` for the rebuilt database. Dropping the
    /// `TempDir` removes the directory.
    pub fn workspace(&self) -> Result<(TempDir, Workspace), Failure> {
        match self.matches.text("work-dir") {
            "" => workspace_in(tempfile::env::temp_dir()),
            dir => workspace_in(dir.into()),
        }
    }

    /// Returns a watcher that shows progress, and aborts the operation after a signal.
    pub fn meter(&self) -> Meter {
        Meter { cancel: self.cancel.clone(), phase: None, downloaded: 0 }
    }
}

/// Prints a warning to stderr. Write errors are ignored, because the terminal may be gone.
pub fn warn(text: &str) {
    // On a terminal, erase the progress line first.
    let clear = if stderr().is_terminal() { "\r\x1b[K" } else { "" };
    let _ = writeln!(stderr(), "{clear}Warning: {text}");
}

/// Creates a temporary directory in `parent` for the rebuilt database. Dropping the `TempDir`
/// removes the directory.
pub fn workspace_in(parent: PathBuf) -> Result<(TempDir, Workspace), Failure> {
    let dir = tempfile::Builder::new().prefix(".etch-archive-").tempdir_in(&parent);
    let dir =
        dir.map_err(|why| fail(format!("cannot write to {}: {}", parent.display(), why.kind())))?;
    remove_at_exit(dir.path());
    let path = dir.path().join("db");
    Ok((dir, Workspace { disk: Arc::new(RealDisk::without_flush().piecewise()), path }))
}

/// A [`Watcher`] that shows progress, and aborts the operation after a signal.
pub struct Meter {
    cancel: Cancel,
    phase: Option<(&'static str, Progress)>,
    downloaded: u64,
}

impl Meter {
    fn add(&mut self, phase: &'static str, more: u64, new: impl FnOnce(&'static str) -> Progress) {
        self.phase.take_if(|(last, _)| *last != phase);
        self.phase.get_or_insert_with(|| (phase, new(phase).or_lines())).1.add(more);
    }
}

impl Watcher for Meter {
    fn step(&mut self, step: Step<'_>) -> Result<(), Error> {
        match step {
            Step::Downloaded { done, total } => {
                let before =
                    std::mem::replace(&mut self.downloaded, if done < total { done } else { 0 });
                self.add("downloading", done.saturating_sub(before), |what| {
                    Progress::new(what, Some(total))
                });
            }
            Step::Applied(count) => {
                self.add("replaying", count, |what| Progress::counting(what, "entries", None))
            }
            Step::Hashed(bytes) => self.add("hashing", bytes, |what| Progress::new(what, None)),
            Step::Deleted(count) => {
                self.add("deleting", count, |what| Progress::counting(what, "objects", None))
            }
            Step::SkippedBase(why) => {
                (self.phase, self.downloaded) = (None, 0);
                warn(&format!("{why}; replaying from an older base"));
            }
            Step::Doubt(why) => {
                self.phase = None;
                warn(why);
            }
            Step::Marked(_) | Step::Changed(_) => {}
        }
        if self.cancel.is_canceled() { Err(Error::Interrupted) } else { Ok(()) }
    }
}
