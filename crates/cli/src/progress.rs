//! A progress line for long jobs. If standard error is not a terminal, nothing is printed unless
//! the job calls `Progress::or_lines`.

use std::io::{IsTerminal as _, Write as _, stderr};
use std::time::{Duration, Instant};

use etch_gotext as go;

/// The minimum time between redraws of the progress line.
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

/// The time between progress lines when standard error is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A progress indicator that counts bytes or items.
pub struct Progress {
    what: &'static str,
    /// The name of the counted items, such as `keys`. `None` means bytes.
    things: Option<&'static str>,
    total: Option<u64>,
    done: u64,
    started: Instant,
    drawn: Option<Instant>,
    shown: bool,
    /// When the last progress line was logged. `None` unless `or_lines` has enabled logging.
    logged: Option<Instant>,
}

impl Progress {
    /// Creates an indicator that counts bytes, with the total if it is known.
    pub fn new(what: &'static str, total: Option<u64>) -> Self {
        let shown = stderr().is_terminal();
        Self {
            what,
            things: None,
            total,
            done: 0,
            started: Instant::now(),
            drawn: None,
            shown,
            logged: None,
        }
    }

    /// Creates an indicator that counts items called `things`, with the total if it is known.
    pub fn counting(what: &'static str, things: &'static str, total: Option<u64>) -> Self {
        Self { things: Some(things), ..Self::new(what, total) }
    }

    /// Prints a progress line every 10 s if standard error is not a terminal.
    pub fn or_lines(mut self) -> Self {
        self.logged = (!self.shown).then_some(self.started);
        self
    }

    /// Adds `more` to the completed amount, and updates the display if an update is due.
    pub fn add(&mut self, more: u64) {
        self.done += more;
        let is_due = self.drawn.is_none_or(|last| last.elapsed() >= REDRAW_INTERVAL);
        if self.shown && is_due {
            self.draw();
        } else if self.logged.is_some_and(|last| last.elapsed() >= LOG_INTERVAL) {
            self.logged = Some(Instant::now());
            let _ = writeln!(stderr(), "{}", self.line(self.started.elapsed()));
        }
    }

    fn draw(&mut self) {
        self.drawn = Some(Instant::now());
        let _ = write!(stderr(), "\r{}\x1b[K", self.line(self.started.elapsed()));
        let _ = stderr().flush();
    }

    fn line(&self, elapsed: Duration) -> String {
        let count = |count: u64| match self.things {
            None => go::size(count),
            Some(things) => format!("{count} {things}"),
        };
        let done = count(self.done);
        let seconds = elapsed.as_secs_f64().max(0.001);
        let pace = count((self.done as f64 / seconds) as u64);
        match self.total.filter(|total| *total > 0) {
            Some(total) => {
                let percent = self.done.min(total) * 100 / total;
                let total = count(total);
                format!("{} {percent:3}% ({done} of {total}, {pace}/s)", self.what)
            }
            None => format!("{} {done} ({pace}/s)", self.what),
        }
    }
}

impl Drop for Progress {
    /// Erases the progress line, so that later output starts on an empty line.
    fn drop(&mut self) {
        if self.drawn.is_some() {
            let _ = write!(stderr(), "\r\x1b[K");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_says_how_far_and_how_fast() {
        let mut job = Progress::new("copying", Some(200_000));
        job.shown = false;
        job.add(50_000);
        let line = job.line(Duration::from_secs(1));
        assert_eq!(line, "copying  25% (50 kB of 200 kB, 50 kB/s)");
        job.total = None;
        assert_eq!(job.line(Duration::from_secs(2)), "copying 50 kB (25 kB/s)");
        job.things = Some("keys");
        assert_eq!(job.line(Duration::from_secs(2)), "copying 50000 keys (25000 keys/s)");
    }
}
