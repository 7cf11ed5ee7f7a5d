//! The queue and the writer thread of one log target. A target that blocks, such as a pipe that is
//! not read, delays neither the threads that log nor the other targets.
//!
//! A full queue drops its oldest lines, because the newest lines explain an exit or a panic.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{io, mem};

use parking_lot::{Condvar, Mutex};

use super::Level;

/// The most bytes that wait for one target. A single line may be longer.
const QUEUE_BYTES_MAX: usize = 4 << 20;
/// How long a flush waits for the whole queue, and then again for the last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The size of the last lines, which a flush keeps if the target is too slow for the whole queue.
const LAST_LINES_BYTES: usize = 64 << 10;

static DROPPED: AtomicU64 = AtomicU64::new(0);
/// The queues of all writers in the process.
static QUEUES: Mutex<Vec<Arc<Queue>>> = Mutex::new(Vec::new());

/// Writes one line to a target, and may block.
pub(super) type WriteLine = Box<dyn Fn(Level, &[u8]) -> io::Result<()> + Send + Sync>;
/// Formats the warning that so many lines were dropped.
pub(super) type GapLine = fn(u64) -> String;

/// The number of log lines that this process has dropped or failed to write, summed over all targets.
pub fn dropped_lines() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}

/// Waits until all logs of the process are written, but at most 2 s for each target. Call this
/// function before the process exits.
pub fn flush() {
    let queues: Vec<Arc<Queue>> = QUEUES.lock().clone();
    for queue in queues {
        queue.flush();
    }
}

#[derive(Default)]
struct State {
    lines: VecDeque<(Level, Box<[u8]>)>,
    /// The total length of `lines`.
    bytes: usize,
    /// The number of lines that were dropped just before the first of `lines`.
    gap: u64,
    is_writing: bool,
    /// Whether a flush has timed out since the queue was last empty. Further flushes do not wait.
    is_stalled: bool,
    is_closed: bool,
}

impl State {
    fn pop(&mut self) -> Option<(Level, Box<[u8]>)> {
        self.lines.pop_front().inspect(|(_, line)| self.bytes -= line.len())
    }

    /// Drops the oldest lines until at most `bytes` remain. The newest line always remains.
    fn trim(&mut self, bytes: usize) {
        while self.bytes > bytes && self.lines.len() > 1 {
            self.pop();
            self.gap += 1;
            DROPPED.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn is_written(&self) -> bool {
        self.lines.is_empty() && !self.is_writing
    }
}

struct Queue {
    write_line: WriteLine,
    state: Mutex<State>,
    filled: Condvar,
    emptied: Condvar,
}

impl Queue {
    /// Writes lines until the queue is closed and empty.
    fn run(&self, gap_line: Option<GapLine>) {
        while let Some((gap, level, line)) = self.wait_for_line() {
            if let Some(gap_line) = gap_line.filter(|_| gap > 0) {
                self.write(Level::Warn, gap_line(gap).as_bytes());
            }
            self.write(level, &line);
        }
    }

    /// Returns the next line, with the number of lines that were dropped before it.
    fn wait_for_line(&self) -> Option<(u64, Level, Box<[u8]>)> {
        let mut state = self.state.lock();
        state.is_writing = false;
        while state.lines.is_empty() && !state.is_closed {
            state.is_stalled = false;
            self.emptied.notify_all();
            self.filled.wait(&mut state);
        }
        let (level, line) = state.pop()?;
        state.is_writing = true;
        Some((mem::take(&mut state.gap), level, line))
    }

    fn write(&self, level: Level, line: &[u8]) {
        if (self.write_line)(level, line).is_err() {
            DROPPED.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits for the writer, and returns whether all lines are written.
    fn flush(&self) -> bool {
        let is_pending = |state: &mut State| !state.is_written() && !state.is_stalled;
        let mut state = self.state.lock();
        self.emptied.wait_while_for(&mut state, is_pending, FLUSH_TIMEOUT);
        state.trim(LAST_LINES_BYTES);
        self.emptied.wait_while_for(&mut state, is_pending, FLUSH_TIMEOUT);
        state.is_stalled = !state.is_written();
        state.is_written()
    }
}

/// The handle of a writer thread. Dropping the handle flushes the queue and ends the thread.
pub(super) struct Writer {
    queue: Arc<Queue>,
    /// `None` if the thread could not be started.
    thread: Option<JoinHandle<()>>,
}

impl Writer {
    /// Starts the thread. Without `gap_line`, dropped lines are only counted.
    pub(super) fn start(write_line: WriteLine, gap_line: Option<GapLine>) -> Writer {
        let (state, filled, emptied) = Default::default();
        let queue = Arc::new(Queue { write_line, state, filled, emptied });
        QUEUES.lock().push(Arc::clone(&queue));
        let shared = Arc::clone(&queue);
        let thread = thread::Builder::new().name("log".into()).spawn(move || shared.run(gap_line));
        Writer { queue, thread: thread.ok() }
    }

    /// Adds a line to the queue.
    pub(super) fn push(&self, level: Level, line: &[u8]) {
        // A process that cannot start threads is about to fail, and must be able to say why.
        if self.thread.is_none() {
            return self.queue.write(level, line);
        }
        let line: Box<[u8]> = line.into();
        let mut state = self.queue.state.lock();
        let is_asleep = state.is_written();
        state.bytes += line.len();
        state.lines.push_back((level, line));
        state.trim(QUEUE_BYTES_MAX);
        drop(state);
        if is_asleep {
            self.queue.filled.notify_one();
        }
    }

    /// Waits at most 2 s until the queue is written.
    pub(super) fn flush(&self) {
        self.queue.flush();
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let is_written = self.queue.flush();
        QUEUES.lock().retain(|queue| !Arc::ptr_eq(queue, &self.queue));
        self.queue.state.lock().is_closed = true;
        self.queue.filled.notify_one();
        // A blocked write cannot be interrupted. Its thread ends when the target has taken the rest.
        if let Some(thread) = self.thread.take().filter(|_| is_written) {
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, sync_channel};

    use super::*;

    const LINE_BYTES: usize = 1024;
    const LINES: usize = 2 * QUEUE_BYTES_MAX / LINE_BYTES;

    /// Returns a writer that was given twice its capacity, and its target, which blocks until read.
    fn overfilled() -> (Writer, Receiver<String>) {
        let (sender, target) = sync_channel(0);
        let write: WriteLine = Box::new(move |_, line| {
            sender.send(String::from_utf8_lossy(line).trim().to_owned()).map_err(io::Error::other)
        });
        let writer = Writer::start(write, Some(|count| format!("gap {count}")));
        (0..LINES).for_each(|n| writer.push(Level::Info, format!("{n:LINE_BYTES$}").as_bytes()));
        (writer, target)
    }

    /// Checks that each line arrives in order or is reported, and returns how many have arrived.
    fn read_all(target: &Receiver<String>) -> usize {
        let (mut next, mut arrived) = (0, 0);
        while next < LINES {
            let line = target.recv_timeout(Duration::from_secs(60)).expect("a line");
            if let Some(count) = line.strip_prefix("gap ") {
                next += count.parse::<usize>().expect("a number");
                assert!(next < LINES, "the last line is dropped");
            } else {
                assert_eq!(line, next.to_string());
                (next, arrived) = (next + 1, arrived + 1);
            }
        }
        arrived
    }

    #[test]
    fn a_full_queue_drops_and_reports_its_oldest_lines() {
        let (_writer, target) = overfilled();
        assert!(dropped_lines() >= LINES as u64 / 2 - 1);
        // One more line may have left the queue before the target blocked.
        assert!([LINES / 2, LINES / 2 + 1].contains(&read_all(&target)));
    }

    #[test]
    fn closing_gives_up_on_a_blocked_target_and_keeps_the_last_lines() {
        let (writer, target) = overfilled();
        drop(writer);
        let last = LAST_LINES_BYTES / LINE_BYTES;
        assert!([last, last + 1].contains(&read_all(&target)));
    }
}
