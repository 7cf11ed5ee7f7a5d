//! Writes the client library's events to standard error: all of them with `--debug`, otherwise lost
//! and restored connections of long-running commands.

use std::collections::HashSet;
use std::fmt::{self, Write as _};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{LazyLock, mpsc};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

/// The `tracing` target of the client library's events.
const LIBRARY: &str = "etch_client";
/// The `tracing` target of the client library's connection events.
const CONNECTIONS: &str = "etch_client::net::endpoint";
/// How long the thread that reports an event waits until the line is written.
const WRITE_TIMEOUT: Duration = Duration::from_millis(200);
/// The number of lines that may wait for standard error. Further lines are dropped.
const LINES_MAX: usize = 4096;

/// Starts printing all events of the client library.
pub fn everything() {
    // If a subscriber is already set, keep it.
    let _ = tracing::subscriber::set_global_default(Notes::default());
}

/// Starts printing a line, prefixed with `command`, whenever a connection is lost or restored.
pub fn connections(command: &'static str) {
    let notes = Notes { of: Some(command), ..Notes::default() };
    let _ = tracing::subscriber::set_global_default(notes);
}

/// Writes a line to standard error from a separate thread. Events come from the tasks that keep the
/// connections alive, which must go on if nothing reads the output.
fn write_line(line: String) {
    /// A line, and a sender that is dropped when the line is written.
    type Entry = (String, mpsc::Sender<()>);
    static UNWRITTEN: AtomicUsize = AtomicUsize::new(0);
    static QUEUE: LazyLock<mpsc::SyncSender<Entry>> = LazyLock::new(|| {
        let (queue, lines) = mpsc::sync_channel::<Entry>(LINES_MAX);
        // Without the thread, the lines are dropped.
        let _ = thread::Builder::new().name("trace".into()).spawn(move || {
            for (line, _written) in lines {
                eprintln!("{line}");
                UNWRITTEN.fetch_sub(1, Ordering::Relaxed);
            }
        });
        queue
    });
    let (written, wait) = mpsc::channel();
    let is_keeping_up = UNWRITTEN.fetch_add(1, Ordering::Relaxed) == 0;
    if QUEUE.try_send((line, written)).is_err() {
        UNWRITTEN.fetch_sub(1, Ordering::Relaxed);
    } else if is_keeping_up {
        // Waiting keeps the line in order with the command's own output, and before its exit.
        let _ = wait.recv_timeout(WRITE_TIMEOUT);
    }
}

#[derive(Default)]
struct Notes {
    /// The command name with which connection events are printed. `None` prints all events instead.
    of: Option<&'static str>,
    /// The endpoints that are not connected.
    lost: Mutex<HashSet<String>>,
    /// The endpoints whose member has refused the last stream, because it does not serve clients.
    refusing: Mutex<HashSet<String>>,
}

impl Notes {
    /// Returns the line to print for a connection event, or `None` if the endpoint's state has not
    /// changed.
    fn connection(&self, command: &str, note: &Note) -> Option<String> {
        let endpoint = note.endpoint.clone();
        let mut lost = self.lost.lock();
        let mut refusing = self.refusing.lock();
        match note.message.as_str() {
            "not serving" => {
                let line =
                    format!("{command}: {endpoint} does not serve ({}), trying again", note.why);
                return refusing.insert(endpoint).then_some(line);
            }
            "serving" => {
                lost.remove(&endpoint);
                return refusing
                    .remove(&endpoint)
                    .then(|| format!("{command}: connected to {endpoint}"));
            }
            // A member that does not serve accepts and closes one connection after another.
            _ if refusing.contains(&endpoint) => return None,
            "connected" => {
                return lost
                    .remove(&endpoint)
                    .then(|| format!("{command}: connected to {endpoint}"));
            }
            _ => {}
        }
        let is_news = lost.insert(endpoint.clone());
        let why = &note.why;
        is_news.then(|| format!("{command}: not connected to {endpoint} ({why}), trying again"))
    }
}

impl Subscriber for Notes {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let wanted = if self.of.is_some() { CONNECTIONS } else { LIBRARY };
        metadata.is_event() && metadata.target().starts_with(wanted)
    }

    fn event(&self, event: &Event<'_>) {
        let mut note = Note::default();
        event.record(&mut note);
        let line = match self.of {
            Some(command) => self.connection(command, &note),
            None => {
                let level = event.metadata().level();
                let target = event.metadata().target();
                Some(format!("{level} {target}: {}{}", note.message, note.fields))
            }
        };
        if let Some(line) = line {
            write_line(line);
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

/// The message and fields of a `tracing` event.
#[derive(Default)]
struct Note {
    message: String,
    endpoint: String,
    why: String,
    fields: String,
}

impl Note {
    fn take(&mut self, name: &str, value: String) {
        let _ = match name {
            "message" => {
                self.message = value;
                return;
            }
            _ => write!(self.fields, " {name}={value}"),
        };
        match name {
            "endpoint" => self.endpoint = value,
            "why" => self.why = value,
            _ => {}
        }
    }
}

impl Visit for Note {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.take(field.name(), value.to_owned());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.take(field.name(), format!("{value:?}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_loss_is_told_once_and_so_is_its_end() {
        let notes = Notes { of: Some("watch"), ..Notes::default() };
        let note = |message: &str| {
            let message = message.to_owned();
            let why = "refused".to_owned();
            let note = Note { message, endpoint: "a:1".into(), why, fields: String::new() };
            notes.connection("watch", &note)
        };
        assert_eq!(note("connected"), None);
        let lost = "watch: not connected to a:1 (refused), trying again";
        assert_eq!(note("not connected").as_deref(), Some(lost));
        assert_eq!(note("not connected"), None);
        assert_eq!(note("connected").as_deref(), Some("watch: connected to a:1"));
        assert_eq!(note("connected"), None);

        assert_eq!(note("serving"), None);
        let refusal = "watch: a:1 does not serve (refused), trying again";
        assert_eq!(note("not serving").as_deref(), Some(refusal));
        for message in ["not connected", "connected", "not serving"] {
            assert_eq!(note(message), None);
        }
        assert_eq!(note("serving").as_deref(), Some("watch: connected to a:1"));
    }
}
