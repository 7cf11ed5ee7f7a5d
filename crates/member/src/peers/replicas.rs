//! A node's open links to its replicas and to its source.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etch_cluster::health::Replica;
use etch_raft_node::replica::Message;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::inbox::{Command, Inbox};

/// How often a replica reports its status to its source.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of replicas that one status page lists.
const LISTED_MAX: usize = 1000;

/// The open connections to read replicas and to this replica's source, by link number.
#[derive(Default)]
pub struct Links(Mutex<Table>);

#[derive(Default)]
struct Table {
    last: u64,
    rows: BTreeMap<u64, Row>,
}

struct Row {
    /// The outgoing messages. The node bounds the queue by its send window and its limit on
    /// proposals.
    queue: mpsc::UnboundedSender<Message>,
    /// The peer URL, if this is the link to the source.
    source: Option<String>,
    report: Option<(Instant, Vec<Replica>)>,
}

/// The messages of the node for one link.
pub type Outbox = mpsc::UnboundedReceiver<Message>;

/// The handle of a connection between a replica and its source. Dropping the handle tells the node
/// that the link is closed.
pub struct OpenLink {
    number: u64,
    links: Arc<Links>,
    inbox: Arc<Inbox>,
}

impl Links {
    /// Adds the link to a replica, or to the source at this URL.
    pub fn open(self: &Arc<Self>, inbox: &Arc<Inbox>, source: Option<&str>) -> (OpenLink, Outbox) {
        let (queue, outbox) = mpsc::unbounded_channel();
        let mut table = self.0.lock();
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
        let table = self.0.lock();
        for (link, message) in messages.drain(..) {
            // Drop messages for a closed link, which the node may not know about yet.
            let _ = table.rows.get(&link).map(|row| row.queue.send(message));
        }
    }

    /// The peer URL of the source.
    pub fn source(&self) -> Option<String> {
        self.0.lock().rows.values().find_map(|row| row.source.clone())
    }

    /// The number of replicas that are directly connected to this node.
    pub fn feeds(&self) -> usize {
        self.0.lock().rows.values().filter(|row| row.source.is_none()).count()
    }

    /// All replicas that follow this node, directly or indirectly. The time for which a report is
    /// overdue counts as lag.
    pub fn replicas(&self) -> Vec<Replica> {
        let table = self.0.lock();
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
        if let Some(row) = self.links.0.lock().rows.get_mut(&self.number) {
            row.report = Some((Instant::now(), replicas));
        }
    }
}

impl Drop for OpenLink {
    fn drop(&mut self) {
        self.links.0.lock().rows.remove(&self.number);
        self.inbox.push(Command::LinkClosed(self.number));
    }
}
