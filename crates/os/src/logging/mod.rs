//! Structured logging in the format of etcd's logger, zap: `level`, `ts`, `caller`, `msg`, and then
//! the fields. Lines go to the targets of `--log-outputs`.
//!
//! Each line is formatted into a thread-local buffer, and queued for a writer thread (`queue`). A
//! call below the log level costs one comparison, and does not evaluate its fields.

mod encode;
mod journal;
mod output;
mod queue;
mod refusals;
mod rotate;
mod timestamp;
mod value;

use std::cell::RefCell;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, LazyLock};
use std::time::SystemTime;

pub use encode::Fields;
use output::Writers;
pub use output::{Callback, LineFile, Outputs};
use queue::GapLine;
pub use queue::{dropped_lines, flush};
pub use refusals::{Refusal, Refusals};
pub use rotate::Rotation;
pub use timestamp::Timestamps;
pub use value::{Value, push_json_string};

/// The severity of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Level {
    /// Details for debugging.
    Debug,
    /// Normal operation.
    Info,
    /// A problem that may need attention.
    Warn,
    /// A problem that needs attention.
    Error,
    /// An operation cannot continue.
    Panic,
    /// The server is about to exit.
    Fatal,
}

impl Level {
    /// The name in the log and in `--log-level`.
    pub const fn name(self) -> &'static str {
        match self {
            Level::Debug => "debug",
            Level::Info => "info",
            Level::Warn => "warn",
            Level::Error => "error",
            Level::Panic => "panic",
            Level::Fatal => "fatal",
        }
    }

    /// Parses a level name, ignoring case. An empty name means `Info`.
    pub fn parse(name: &str) -> Option<Level> {
        Some(match name.to_ascii_lowercase().as_str() {
            "debug" => Level::Debug,
            "info" | "" => Level::Info,
            "warn" | "warning" => Level::Warn,
            "error" => Level::Error,
            "dpanic" | "panic" => Level::Panic,
            "fatal" => Level::Fatal,
            _ => return None,
        })
    }
}

/// The format of a log line (`--log-format`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// One JSON object.
    Json,
    /// Tab-separated columns for human readers, followed by the fields as JSON.
    Console,
}

impl Format {
    fn encode(
        self,
        out: &mut String,
        head: &encode::Head<'_>,
        fields: &mut dyn FnMut(&mut Fields<'_>),
    ) {
        match self {
            Format::Json => encode::json(out, head, fields),
            Format::Console => encode::console(out, head, fields),
        }
    }

    /// The warning that takes the place of `count` dropped lines.
    fn gap_line(self, count: u64) -> String {
        let head = encode::Head {
            level: Level::Warn,
            now: SystemTime::now(),
            logger: None,
            file: file!(),
            line: line!(),
            message: "dropped log lines because the log was not read fast enough",
        };
        let mut out = String::new();
        self.encode(&mut out, &head, &mut |fields| {
            fields.add("dropped-lines", &count);
        });
        out
    }
}

/// Prints a line of plain text on standard error, after all queued log lines. Unlike `eprintln!`,
/// this function gives up after a few seconds if standard error is not read.
pub fn print_error(text: impl fmt::Display) {
    static STDERR: LazyLock<Writers> = LazyLock::new(|| Outputs::stderr().start(None));
    flush();
    STDERR.write(Level::Error, format!("{text}\n").as_bytes());
    STDERR.flush();
}

/// A handle on the log; clones are cheap and write to the same outputs. Dropping the last clone
/// flushes the log.
#[derive(Clone)]
pub struct Logger {
    inner: Arc<Inner>,
    name: Option<&'static str>,
}

struct Inner {
    level: Level,
    format: Format,
    /// `AssertUnwindSafe` keeps types that contain a logger unwind-safe.
    writers: AssertUnwindSafe<Writers>,
}

thread_local! {
    static LINE: RefCell<String> = const { RefCell::new(String::new()) };
}

/// The thread-local line buffer is freed after use if it has grown beyond this many bytes.
const KEEP_BUFFER: usize = 64 * 1024;

impl Logger {
    /// Creates a logger that writes lines of severity `level` and above.
    pub fn new(level: Level, format: Format, outputs: Outputs) -> Logger {
        let gap_line: GapLine = match format {
            Format::Json => |count| Format::Json.gap_line(count),
            Format::Console => |count| Format::Console.gap_line(count),
        };
        let writers = AssertUnwindSafe(outputs.start((level <= Level::Warn).then_some(gap_line)));
        Logger { inner: Arc::new(Inner { level, format, writers }), name: None }
    }

    /// Creates a logger for use before the configuration is loaded. It writes JSON to stderr at
    /// info level.
    pub fn bootstrap() -> Logger {
        Logger::new(Level::Info, Format::Json, Outputs::stderr())
    }

    /// Creates a logger that discards all lines.
    pub fn discard() -> Logger {
        Logger::new(Level::Fatal, Format::Json, Outputs::none())
    }

    /// Returns a logger with the same outputs that adds a component name to each line, as in
    /// `"logger":"raft"`.
    #[must_use]
    pub fn named(&self, name: &'static str) -> Logger {
        Logger { inner: Arc::clone(&self.inner), name: Some(name) }
    }

    /// Waits until the queued lines are written, but at most 2 s for each target.
    pub fn flush(&self) {
        self.inner.writers.flush();
    }

    /// Returns `true` if lines of this level are written.
    pub fn enabled(&self, level: Level) -> bool {
        level >= self.inner.level
    }

    /// Writes a log line if `level` is enabled. The logging macros call this method, as does code that forwards another
    /// library's log. `file` is a source path as `file!()` returns it.
    pub fn write(
        &self,
        level: Level,
        file: &str,
        line: u32,
        message: &str,
        fields: impl FnOnce(&mut Fields<'_>),
    ) {
        if !self.enabled(level) {
            return;
        }
        let mut fields = Some(fields);
        self.write_line(level, file, line, message, &mut |out| {
            if let Some(fields) = fields.take() {
                fields(out);
            }
        });
    }

    /// The non-generic part of [`Self::write`], which is compiled once instead of once for each
    /// call site.
    fn write_line(
        &self,
        level: Level,
        file: &str,
        line: u32,
        message: &str,
        fields: &mut dyn FnMut(&mut Fields<'_>),
    ) {
        let now = SystemTime::now();
        LINE.with(|buffer| {
            // If formatting a field logs a line itself, the thread-local buffer is already
            // borrowed. The nested line then uses a temporary buffer.
            let mut own = String::new();
            let mut shared = buffer.try_borrow_mut().ok();
            let out = shared.as_deref_mut().unwrap_or(&mut own);
            out.clear();
            let head = encode::Head { level, now, logger: self.name, file, line, message };
            self.inner.format.encode(out, &head, fields);
            self.inner.writers.write(level, out.as_bytes());
            if out.capacity() > KEEP_BUFFER {
                *out = String::new();
            }
        });
    }
}

impl fmt::Debug for Logger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Logger({})", self.inner.level.name())
    }
}

/// Logs at a level: `log_at!(log, Level::Info, "what happened", "key" => value)`.
#[macro_export]
macro_rules! log_at {
    ($log:expr, $level:expr, $message:expr $(, $key:expr => $value:expr)* $(,)?) => {{
        let log: &$crate::logging::Logger = &$log;
        let level = $level;
        if log.enabled(level) {
            log.write(level, file!(), line!(), $message, |_fields| {
                $(_fields.add($key, &$value);)*
            });
        }
    }};
}

/// Logs at debug level: `log_debug!(log, "what happened", "key" => value)`.
#[macro_export]
macro_rules! log_debug {
    ($log:expr, $($rest:tt)+) => { $crate::log_at!($log, $crate::logging::Level::Debug, $($rest)+) };
}

/// Logs at info level.
#[macro_export]
macro_rules! log_info {
    ($log:expr, $($rest:tt)+) => { $crate::log_at!($log, $crate::logging::Level::Info, $($rest)+) };
}

/// Logs at warn level.
#[macro_export]
macro_rules! log_warn {
    ($log:expr, $($rest:tt)+) => { $crate::log_at!($log, $crate::logging::Level::Warn, $($rest)+) };
}

/// Logs at error level.
#[macro_export]
macro_rules! log_error {
    ($log:expr, $($rest:tt)+) => { $crate::log_at!($log, $crate::logging::Level::Error, $($rest)+) };
}

/// Logs at fatal level. This does not exit the process; the caller must do that.
#[macro_export]
macro_rules! log_fatal {
    ($log:expr, $($rest:tt)+) => { $crate::log_at!($log, $crate::logging::Level::Fatal, $($rest)+) };
}

#[cfg(test)]
mod tests;
