//! The guard: a process between `etchctl lock` and its command, which ends the command in time even if
//! the tool is killed or paused.
//!
//! The guard is this program under another name. Its standard input is a socket, over which the tool
//! sends a [`Start`] and then [`Order`]s, each as a line of JSON. The guard answers with one
//! [`Report`], and exits. The end of the input means that the tool has ended.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use etch_cli::signals::is_ignored;
use rustix::process::{Signal, setsid};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};

use super::tree::{Exit, Tree};
use crate::exec::{self, ChildError};
use crate::exit;

/// The program name that selects the guard. `pkill etchctl` must not match it.
pub const NAME: &str = "etch-lock-guard";
/// The longest time between SIGTERM and SIGKILL.
const TERM_TIMEOUT: Duration = Duration::from_secs(5);

static NOTICED: AtomicBool = AtomicBool::new(false);

/// The tool's first message.
#[derive(Serialize, Deserialize)]
pub struct Start {
    /// The command with its arguments.
    pub words: Vec<String>,
    /// When the command must end, unless the lease is renewed.
    pub deadline: Deadline,
}

/// A later message of the tool.
#[derive(Serialize, Deserialize)]
pub enum Order {
    /// The lease was renewed.
    Extend(Deadline),
    /// The tool has received a signal. The number is `None` if the command needs no copy.
    Signaled(Option<i32>),
    /// The lock is lost.
    Stop,
}

/// How the command has ended.
#[derive(Serialize, Deserialize)]
pub enum Report {
    /// The command has ended by itself or through a signal that was passed on, or could not start.
    Ended(Result<(), ChildError>),
    /// The guard has stopped the command. The processes with these IDs have survived.
    Stopped(Vec<i32>),
}

/// When the command gets SIGTERM and SIGKILL, as times of the system's monotonic clock. Unlike a
/// duration, such a time stays right if its message is delayed.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Deadline {
    term_at: Duration,
    kill_at: Duration,
}

impl Deadline {
    /// Creates the deadline for a lease with this TTL, which can expire at `expiry`.
    pub fn new(expiry: Instant, ttl: Duration) -> Self {
        // The clock is read first, so that a pause in between makes the deadline earlier.
        let kill_at = now() + expiry.saturating_duration_since(Instant::now());
        Self { term_at: kill_at.saturating_sub((ttl / 5).min(TERM_TIMEOUT)), kill_at }
    }

    /// Whether the time for SIGTERM has come.
    pub fn is_due(self) -> bool {
        now() >= self.term_at
    }
}

fn now() -> Duration {
    clock_gettime(ClockId::Monotonic).try_into().unwrap_or_default()
}

/// Sends a message to the other process. An error is ignored, because each process notices the end of
/// the other in another way.
pub fn send(mut socket: &UnixStream, message: &impl Serialize) {
    if let Ok(line) = serde_json::to_string(message) {
        let _ = socket.write_all((line + "\n").as_bytes());
    }
}

enum Event {
    Order(Order),
    Exit(Exit),
    ToolEnded,
}

/// Runs the guard, and returns its exit status.
pub fn run() -> u8 {
    // A service manager may signal every process of a service. An ignored signal gets no handler, so
    // that the command ignores it too.
    for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM] {
        if is_ignored(signal) == Some(false) {
            let _ = signal_hook::flag::register(signal, &NOTICED);
        }
    }
    let Ok(socket) = io::stdin().as_fd().try_clone_to_owned() else { return exit::ERROR };
    let report = guard_command().unwrap_or_else(|error| Report::Ended(Err(error)));
    send(&socket.into(), &report);
    0
}

fn guard_command() -> Result<Report, ChildError> {
    let mut lines = BufReader::new(io::stdin()).lines().map_while(Result::ok);
    let first = lines.next().unwrap_or_default();
    let Start { words, deadline } = serde_json::from_str(&first).map_err(ChildError::new)?;
    let (orders, events) = mpsc::channel();
    let exits = orders.clone();
    let read_orders = move || {
        for order in lines.map_while(|line| serde_json::from_str(&line).ok()) {
            let _ = orders.send(Event::Order(order));
        }
        let _ = orders.send(Event::ToolEnded);
    };
    thread::Builder::new().name("orders".into()).spawn(read_orders).map_err(ChildError::new)?;
    let notify = move |exit| _ = exits.send(Event::Exit(exit));
    let tree = Tree::start(|| exec::start(&words, Vec::new()), notify)?;
    // The command has inherited the tool's process group. The guard leaves that group, so that it
    // outlasts a SIGKILL or Ctrl-Z for the whole group.
    let _ = setsid();
    Ok(supervise(&tree, &events, deadline))
}

/// Waits until the command has ended, or stops it.
fn supervise(tree: &Tree, events: &Receiver<Event>, mut deadline: Deadline) -> Report {
    let mut was_signaled = false;
    let mut result = Err(ChildError::new("wait: no child processes"));
    let kill_at = loop {
        let Ok(event) = events.recv_timeout(deadline.term_at.saturating_sub(now())) else {
            break deadline.kill_at;
        };
        match event {
            Event::Order(Order::Extend(later)) => deadline = later,
            Event::Order(Order::Signaled(number)) => {
                was_signaled = true;
                if let Some(signal) = number.and_then(Signal::from_named_raw) {
                    tree.signal(signal);
                }
            }
            Event::Order(Order::Stop) if deadline.is_due() => break deadline.kill_at,
            Event::Order(Order::Stop) => break now() + TERM_TIMEOUT,
            Event::ToolEnded => break deadline.kill_at.min(now() + TERM_TIMEOUT),
            Event::Exit(Exit::Root(status)) => {
                result = exec::judge(status);
                // A command that has run to its end may leave a daemon behind.
                if !was_signaled && status.signal().is_none() {
                    return Report::Ended(result);
                }
                // A shell that ends through a signal leaves its current step running.
                tree.signal_all(Signal::TERM);
            }
            Event::Exit(Exit::All) => return Report::Ended(result),
        }
    };
    Report::Stopped(stop(tree, events, kill_at))
}

/// Sends SIGTERM to all processes, and SIGKILL to those that are left at `kill_at`. Returns the IDs of
/// the processes that have survived both signals.
fn stop(tree: &Tree, events: &Receiver<Event>, kill_at: Duration) -> Vec<i32> {
    // SIGTERM is sent only once, so that a signal handler can run commands that clean up.
    tree.signal_all(Signal::TERM);
    while let Ok(event) = events.recv_timeout(kill_at.saturating_sub(now())) {
        if matches!(event, Event::Exit(Exit::All)) {
            return Vec::new();
        }
    }
    tree.kill()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sigterm_comes_a_fifth_of_the_ttl_before_the_deadline_and_at_most_five_seconds() {
        for (ttl, millis) in [(2, 400), (10, 2000), (25, 5000), (600, 5000)] {
            let ttl = Duration::from_secs(ttl);
            let Deadline { term_at, kill_at } = Deadline::new(Instant::now() + ttl, ttl);
            assert_eq!(kill_at - term_at, Duration::from_millis(millis));
            assert!(kill_at <= now() + ttl);
        }
    }
}
