//! A node's open links to its replicas and to its source. Not here: their connections (`etch_server`).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use etch_membership::health::Replica;
use etch_node::replica::Message;
use tokio::sync::mpsc;

use crate::inbox::{Command, Inbox};

/// A replica sends a report in each such interval.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The replicas that one status page lists.
const LISTED_MAX: usize = 1000;

/// The table of links.
#[derive(Default)]
pub struct Links(Mutex<Table>);

#[derive(Default)]
struct Table {
    last: u64,
    rows: BTreeMap<u64, Row>,
}

struct Row {
    /// Bounded by the node: its window of entries, and its limit of proposals.
    queue: mpsc::UnboundedSender<Message>,
    /// The peer URL, if this is the link to the source.
    source: Option<String>,
    report: Option<(Instant, Vec<Replica>)>,
}

/// The messages of the node for one link.
pub type Outbox = mpsc::UnboundedReceiver<Message>;

/// One link. Dropping it tells the node that it is closed.
pub struct OpenLink {
    number: u64,
    links: Arc<Links>,
    inbox: Arc<Inbox>,
}

impl Links {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds the link to a replica, or to the source at this URL.
    pub fn open(self: &Arc<Self>, inbox: &Arc<Inbox>, source: Option<&str>) -> (OpenLink, Outbox) {
        let ((queue, outbox), mut table) = (mpsc::unbounded_channel(), self.table());
        table.last += 1;
        let number = table.last;
        table.rows.insert(number, Row { queue, source: source.map(str::to_owned), report: None });
        drop(table);
        if source.is_some() {
            inbox.push(Command::Follow(number));
        }
        (OpenLink { number, links: Arc::clone(self), inbox: Arc::clone(inbox) }, outbox)
    }

    /// Queues the node's messages; `messages` is left empty.
    pub(crate) fn send(&self, messages: &mut Vec<(u64, Message)>) {
        let table = self.table();
        for (link, message) in messages.drain(..) {
            // The node has yet to learn that a link is closed.
            let _ = table.rows.get(&link).map(|row| row.queue.send(message));
        }
    }

    /// The peer URL of the source.
    pub fn source(&self) -> Option<String> {
        self.table().rows.values().find_map(|row| row.source.clone())
    }

    /// The number of replicas that this node feeds itself.
    pub fn feeds(&self) -> usize {
        self.table().rows.values().filter(|row| row.source.is_none()).count()
    }

    /// All replicas below this node. The time for which a report is overdue counts as lag.
    pub fn replicas(&self) -> Vec<Replica> {
        let table = self.table();
        let reports = table.rows.values().filter_map(|row| row.report.as_ref());
        let all = reports.flat_map(|(at, replicas)| {
            let overdue_ms = at.elapsed().saturating_sub(2 * REPORT_INTERVAL).as_millis() as u64;
            replicas.iter().map(move |replica| Replica {
                lag_ms: replica.lag_ms.saturating_add(overdue_ms),
                ..replica.clone()
            })
        });
        all.take(LISTED_MAX).collect()
    }
}

impl OpenLink {
    /// Passes a message to the node.
    pub fn deliver(&self, message: Message) {
        self.inbox.push(Command::Link(self.number, Box::new(message)));
    }

    /// Keeps the replica's newest report.
    pub fn set_report(&self, mut replicas: Vec<Replica>) {
        replicas.truncate(LISTED_MAX);
        if let Some(row) = self.links.table().rows.get_mut(&self.number) {
            row.report = Some((Instant::now(), replicas));
        }
    }
}

impl Drop for OpenLink {
    fn drop(&mut self) {
        self.links.table().rows.remove(&self.number);
        self.inbox.push(Command::LinkClosed(self.number));
    }
}
