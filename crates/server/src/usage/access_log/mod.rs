//! The access log (`--access-log`): one line for each request, or for one in N requests. Network
//! threads format lines into buffers of their own, and another thread writes them. So a slow disk
//! never delays a request: if a buffer is full, lines are dropped, which the server's log and a
//! metric report.

mod line;

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, Thread};
use std::time::{Duration, Instant, SystemTime};

use etch_member::metrics::Metrics;
use etch_member::thread_group::ThreadGroup;
use etch_os::log_warn;
use etch_os::logging::{LineFile, Logger, Timestamps};
use etch_per_thread::PerThread;
use parking_lot::Mutex;

use super::EndedRequest;

/// Lines are dropped while a thread's buffer has this size.
const MAX_BUFFER_BYTES: usize = 4 << 20;
/// A buffer that reaches this size wakes the writer early.
const WAKE_THRESHOLD_BYTES: usize = 256 << 10;
/// How often the writer empties the buffers.
const FLUSH_INTERVAL: Duration = Duration::from_millis(100);
/// How often the writer checks whether the file was renamed or removed, and how long a reading of the wall clock is
/// reused.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How long closing waits for the last lines to be written: the reader of a pipe may have stopped.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The shortest time between two warnings in the server's log.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The lines of one network thread that are not written yet.
#[derive(Default)]
struct Buffer {
    lines: String,
    times: Timestamps,
    /// A recent reading of both clocks, to convert a request's monotonic time to wall-clock time.
    moment: Option<(Instant, SystemTime)>,
    /// Requests since the last one that was logged.
    skipped: u64,
    dropped: u64,
}

impl Buffer {
    /// Adds the line of a request, if it is sampled. Returns whether to wake the writer.
    fn add(&mut self, ended: &EndedRequest<'_>, sample: u64, metrics: &Metrics) -> bool {
        self.skipped += 1;
        if self.skipped < sample {
            return false;
        }
        self.skipped = 0;
        let before = self.lines.len();
        if before >= MAX_BUFFER_BYTES {
            self.dropped += 1;
            // Counted here, because the writer may be blocked.
            metrics.server.access_log_dropped.add(1);
            return false;
        }
        let (at, time) = match self.moment {
            Some((at, time)) if ended.at.saturating_duration_since(at) < REFRESH_INTERVAL => {
                (at, time)
            }
            _ => *self.moment.insert((Instant::now(), SystemTime::now())),
        };
        let time = time + ended.at.saturating_duration_since(at);
        line::push(&mut self.lines, self.times.at(time), ended);
        before < WAKE_THRESHOLD_BYTES && self.lines.len() >= WAKE_THRESHOLD_BYTES
    }
}

#[derive(Default)]
struct Shared {
    buffers: PerThread<Mutex<Buffer>>,
    is_stopping: AtomicBool,
}

/// The access log.
pub struct AccessLog {
    shared: Arc<Shared>,
    /// One in `sample` requests is logged.
    sample: u64,
    metrics: Arc<Metrics>,
    writer: Thread,
    /// Disconnects when the writer has ended.
    ended: Mutex<Receiver<()>>,
}

impl AccessLog {
    /// Starts the writer to this file.
    pub fn start(
        file: LineFile,
        sample: u64,
        metrics: Arc<Metrics>,
        log: Logger,
        group: &ThreadGroup,
    ) -> std::io::Result<Self> {
        let shared = Arc::<Shared>::default();
        let (runs, ended) = mpsc::channel();
        let writer = Writer {
            shared: Arc::clone(&shared),
            file,
            metrics: Arc::clone(&metrics),
            log,
            last_warning: None,
            _runs: runs,
        };
        let writer = group.spawn("access-log", || writer.run())?;
        Ok(Self { shared, sample, metrics, writer, ended: ended.into() })
    }

    /// Logs a request that has ended, if it is sampled.
    pub fn record(&self, ended: &EndedRequest<'_>) {
        if self.shared.buffers.own().lock().add(ended, self.sample, &self.metrics) {
            self.writer.unpark();
        }
    }

    /// Writes the buffered lines and stops the writer. The wait has a timeout, since a pipe may be blocked.
    pub fn close(&self) {
        self.stop_writer();
        // Nothing is ever sent: this returns when the writer ends, or at the timeout.
        let _ = self.ended.lock().recv_timeout(CLOSE_TIMEOUT);
    }

    fn stop_writer(&self) {
        self.shared.is_stopping.store(true, Ordering::Release);
        self.writer.unpark();
    }
}

impl Drop for AccessLog {
    fn drop(&mut self) {
        self.stop_writer();
    }
}

/// The thread that writes buffered lines to the access log file.
struct Writer {
    shared: Arc<Shared>,
    file: LineFile,
    metrics: Arc<Metrics>,
    log: Logger,
    last_warning: Option<Instant>,
    _runs: Sender<()>,
}

impl Writer {
    fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        let mut lines = String::new();
        let mut followed = Instant::now();
        loop {
            // Read before the buffers, so that all lines added before the stop are written.
            let is_stopping = shared.is_stopping.load(Ordering::Acquire);
            if followed.elapsed() >= REFRESH_INTERVAL {
                followed = Instant::now();
                let found = self.file.follow_name();
                self.warn("cannot open the access log anew", found);
            }
            for buffer in shared.buffers.all() {
                self.write(buffer, &mut lines);
            }
            if is_stopping {
                return;
            }
            thread::park_timeout(FLUSH_INTERVAL);
        }
    }

    /// Writes the lines of one thread, which continues with an empty buffer meanwhile.
    fn write(&mut self, buffer: &Mutex<Buffer>, lines: &mut String) {
        let mut buffer = buffer.lock();
        let dropped = mem::take(&mut buffer.dropped);
        mem::swap(&mut buffer.lines, lines);
        drop(buffer);
        if dropped > 0 {
            let why = format!("{dropped} lines came faster than they could be written");
            self.warn("the access log has a gap", Err(std::io::Error::other(why)));
        }
        if !lines.is_empty() {
            let count = || lines.bytes().filter(|byte| *byte == b'\n').count() as u64;
            let written = self.file.write(lines.as_bytes());
            if written.is_err() {
                self.metrics.server.access_log_dropped.add(count());
            }
            self.warn("cannot write to the access log", written);
            let rotated = self.file.rotation_trouble();
            self.warn("cannot rotate the access log", rotated);
            lines.clear();
        }
    }

    fn warn(&mut self, message: &str, result: std::io::Result<()>) {
        let Err(error) = result else { return };
        if self.last_warning.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            self.last_warning = Some(Instant::now());
            log_warn!(self.log, message, "error" => error);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use etch_api::{Code, Method};
    use etch_raft_node::requests::Subject;

    use super::*;
    use crate::usage::ClientIdentity;
    use etch_config::Config;

    fn with_request(received: usize, to: impl FnOnce(&EndedRequest<'_>)) {
        to(&EndedRequest {
            method: Method::Put,
            is_whole: true,
            who: ClientIdentity::default(),
            subject: &Subject::default(),
            received,
            sent: 0,
            matches: None,
            changed_at: None,
            took: Duration::ZERO,
            at: Instant::now(),
            code: Code::Ok,
            error: "",
        });
    }

    fn start(path: &std::path::Path, sample: u64) -> (AccessLog, Arc<Metrics>) {
        let metrics = Arc::new(Metrics::new(&Config::default()));
        let file = LineFile::open(path.to_str().expect("UTF-8"), None).expect("opened");
        let log = AccessLog::start(
            file,
            sample,
            Arc::clone(&metrics),
            Logger::discard(),
            &ThreadGroup::default(),
        );
        (log.expect("a thread"), metrics)
    }

    #[test]
    fn all_sampled_lines_are_written_on_close() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("access.log");
        for (sample, count) in [(1, 1000), (100, 10)] {
            let _ = fs::remove_file(&path);
            let (log, _) = start(&path, sample);
            (1..=1000).for_each(|n| with_request(n, |ended| log.record(ended)));
            log.close();
            let text = fs::read_to_string(&path).expect("written");
            assert_eq!(text.lines().count(), count);
            assert!(text.lines().last().expect("a line").contains("\"request_bytes\":1000"));
        }
    }

    #[test]
    fn a_blocked_pipe_does_not_block_closing() {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        let fd = std::os::fd::AsRawFd::as_raw_fd(&writer);
        let (log, _) = start(format!("/proc/self/fd/{fd}").as_ref(), 1);
        // More than a pipe holds.
        log.shared.buffers.own().lock().lines = "x".repeat(1 << 20);
        let began = Instant::now();
        log.close();
        assert!(began.elapsed() >= CLOSE_TIMEOUT, "nothing held the writer up");
        drop(reader);
    }

    #[test]
    fn a_full_buffer_drops_and_counts_lines() {
        let metrics = Metrics::new(&Config::default());
        let mut full = Buffer { lines: "x".repeat(MAX_BUFFER_BYTES), ..Buffer::default() };
        for _ in 0..3 {
            with_request(1, |ended| assert!(!full.add(ended, 1, &metrics)));
        }
        assert_eq!((full.lines.len(), full.dropped), (MAX_BUFFER_BYTES, 3));
        assert_eq!(metrics.server.access_log_dropped.get(), 3);
    }
}
