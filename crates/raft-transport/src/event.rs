//! The transport's log events, and their conversion to the log lines that etcd writes.

use std::time::Duration;

use crate::header::{INCOMPATIBLE, OTHER_CLUSTER};

/// The severity of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// Diagnostics.
    Debug,
    /// Normal operation.
    Info,
    /// A fault that needs attention if it lasts.
    Warn,
    /// A fault that only the operator can correct.
    Error,
}

/// The value of a field in a log line.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// A string. Member and cluster IDs are logged as hexadecimal strings.
    Text(String),
    /// A list of strings.
    Texts(Vec<String>),
    /// A number.
    Number(u64),
    /// A duration.
    Time(Duration),
    /// A boolean.
    Flag(bool),
}

/// A line of the log.
#[derive(Clone, Debug, PartialEq)]
pub struct Line {
    /// The severity.
    pub level: Level,
    /// The log message, which is constant for each kind of event.
    pub message: &'static str,
    /// The structured fields as pairs of name and value, in output order.
    pub fields: Vec<(&'static str, Value)>,
}

/// A log event. `member` is the remote member.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "the fields are those of the lines, which say what they are")]
pub enum Event {
    /// A peer was added.
    PeerAdded { member: u64, urls: Vec<String> },
    /// A peer's URLs have changed.
    PeerUpdated { member: u64, urls: Vec<String> },
    /// A peer was removed.
    PeerRemoved { member: u64 },
    /// A sender that is not a member yet was added, so that it can get responses.
    RemoteAdded { member: u64, urls: Vec<String> },
    /// A peer became reachable, for the first time or after a failure.
    Active { member: u64 },
    /// A peer became unreachable, because a connection failed.
    Inactive { member: u64, error: String },
    /// A raft stream was established. `writes` is true if the peer opened the stream and we write
    /// to it, and false if we opened it and read from it.
    StreamOpened { member: u64, stream: &'static str, writes: bool },
    /// A raft stream ended without this member closing it.
    StreamLost { member: u64, stream: &'static str, writes: bool, error: String },
    /// We closed a raft stream, because the peer opened a replacement or was removed, or the
    /// transport stopped.
    StreamClosed { member: u64, stream: &'static str },
    /// A message was dropped because a send queue is full. This is not logged again until the queue
    /// has drained.
    Dropped { member: u64, kind: &'static str, channel: &'static str, active: bool },
    /// A peer's version is incompatible.
    VersionRefused { member: String, version: String, minimum: String },
    /// A request is meant for another cluster.
    ClusterRefused { member: String, cluster: String, ours: u64 },
    /// A member opened a stream after its removal.
    RemovedRefused { member: u64 },
    /// We refused a stream from a sender that is not, or not yet, a known member.
    UnknownRefused { member: u64 },
    /// A stream request is addressed to another member.
    TargetRefused { member: u64, target: String },
    /// A malformed or invalid message.
    BadMessage { member: u64, error: String },
    /// The peer refused us because of our version.
    RefusedForVersion { member: u64 },
    /// The peer belongs to another cluster.
    RefusedForCluster { member: u64, cluster: String, ours: u64 },
    /// Like [`Event::RefusedForCluster`], for etcd's second line. Programs such as Hydra look for only this one.
    IgnoredForCluster { member: u64, cluster: String, ours: u64 },
    /// Repeated probes of a peer have failed.
    Unhealthy { member: u64, error: String },
    /// A peer's clock and ours differ.
    ClockDrift { member: u64, drift: Duration, round_trip: Duration },
    /// Sending a snapshot has begun.
    SnapshotSending { member: u64, index: u64, bytes: u64 },
    /// A snapshot was delivered.
    SnapshotSent { member: u64, index: u64, bytes: u64 },
    /// Sending a snapshot has failed.
    SnapshotNotSent { member: u64, index: u64, bytes: u64, error: String },
    /// Receiving a snapshot has begun.
    SnapshotReceiving { member: u64, index: u64, bytes: u64 },
    /// A snapshot was installed.
    SnapshotReceived { member: u64, index: u64, bytes: u64, took: Duration },
    /// Receiving or installing a snapshot has failed.
    SnapshotNotReceived { member: u64, index: u64, error: String },
}

impl Event {
    /// Converts the event to a log line. `local` is this member's ID.
    pub fn line(&self, local: u64) -> Line {
        let mut line = match self {
            Event::PeerAdded { member, urls } => info("added remote peer")
                .id("remote-peer-id", *member)
                .texts("remote-peer-urls", urls),
            Event::PeerUpdated { member, urls } => info("updated remote peer")
                .id("updated-remote-peer-id", *member)
                .texts("updated-remote-peer-urls", urls),
            Event::PeerRemoved { member } => {
                info("removed remote peer").id("removed-remote-peer-id", *member)
            }
            Event::RemoteAdded { member, urls } => info("added new remote peer")
                .id("remote-peer-id", *member)
                .texts("remote-peer-urls", urls),
            Event::Active { member } => return info("peer became active").id("peer-id", *member),
            Event::Inactive { member, error } => {
                return warn("peer became inactive (message send to peer failed)")
                    .id("peer-id", *member)
                    .text("error", error);
            }
            Event::StreamOpened { member, stream, writes } => {
                info("established TCP streaming connection with remote peer")
                    .text(stream_key(*writes), stream)
                    .id("remote-peer-id", *member)
            }
            Event::StreamLost { member, stream, writes, error } => {
                warn("lost TCP streaming connection with remote peer")
                    .text(stream_key(*writes), stream)
                    .id("remote-peer-id", *member)
                    .text("error", error)
            }
            Event::StreamClosed { member, stream } => {
                warn("closed TCP streaming connection with remote peer")
                    .text(stream_key(true), stream)
                    .id("remote-peer-id", *member)
            }
            Event::Dropped { member, kind, channel, active } => {
                warn("dropped internal Raft message since sending buffer is full")
                    .text("message-type", kind)
                    .id("remote-peer-id", *member)
                    .text("remote-peer-name", channel)
                    .with("remote-peer-active", Value::Flag(*active))
            }
            Event::BadMessage { member, error } => warn("failed to process Raft message")
                .id("remote-peer-id", *member)
                .text("error", error),
            Event::Unhealthy { member, error } => warn("prober detected unhealthy status")
                .text("round-tripper-name", PROBER)
                .id("remote-peer-id", *member)
                .text("error", error),
            Event::ClockDrift { member, drift, round_trip } => {
                warn("prober found high clock drift")
                    .text("round-tripper-name", PROBER)
                    .id("remote-peer-id", *member)
                    .with("clock-drift", Value::Time(*drift))
                    .with("rtt", Value::Time(*round_trip))
            }
            refused => refused.refusal().unwrap_or_else(|| self.snapshot()),
        };
        line.fields.insert(0, ("local-member-id", id(local)));
        line
    }

    /// Returns the log line if the event is about a request that we or a peer refused.
    fn refusal(&self) -> Option<Line> {
        Some(match self {
            Event::VersionRefused { member, version, minimum } => {
                warn("failed version compatibility check")
                    .text("remote-peer-server-name", member)
                    .text("remote-peer-server-version", version)
                    .text("remote-peer-server-minimum-cluster-version", minimum)
            }
            Event::ClusterRefused { member, cluster, ours } => warn("request cluster ID mismatch")
                .text("remote-peer-server-name", member)
                .text("remote-peer-cluster-id", cluster)
                .id("local-member-cluster-id", *ours),
            Event::RemovedRefused { member } => {
                warn("rejected stream from remote peer because it was removed")
                    .id("remote-peer-id-from", *member)
            }
            Event::UnknownRefused { member } => {
                warn("failed to find remote peer in cluster").id("remote-peer-id-from", *member)
            }
            Event::TargetRefused { member, target } => {
                warn("ignored streaming request; ID mismatch")
                    .text("remote-peer-id-header", target)
                    .id("remote-peer-id-from", *member)
            }
            Event::RefusedForVersion { member } => warn(
                "request sent was ignored by remote peer due to server version incompatibility",
            )
            .id("remote-peer-id", *member)
            .text("error", INCOMPATIBLE),
            Event::RefusedForCluster { member, cluster, ours } => {
                warn("request sent was ignored by remote peer due to cluster ID mismatch")
                    .id("remote-peer-id", *member)
                    .text("remote-peer-cluster-id", cluster)
                    .id("local-member-cluster-id", *ours)
                    .text("error", OTHER_CLUSTER)
            }
            Event::IgnoredForCluster { member, cluster, ours } => {
                error("request sent was ignored due to cluster ID mismatch")
                    .id("remote-peer-id", *member)
                    .text("remote-peer-cluster-id", cluster)
                    .id("local-member-cluster-id", *ours)
            }
            _ => return None,
        })
    }

    /// Returns the log line of a snapshot event. Panics for any other event.
    fn snapshot(&self) -> Line {
        match self {
            Event::SnapshotSending { member, index, bytes } => {
                info("sending database snapshot").sent(*member, *index, *bytes)
            }
            Event::SnapshotSent { member, index, bytes } => {
                info("sent database snapshot").sent(*member, *index, *bytes)
            }
            Event::SnapshotNotSent { member, index, bytes, error } => {
                warn("failed to send database snapshot")
                    .sent(*member, *index, *bytes)
                    .text("error", error)
            }
            Event::SnapshotReceiving { member, index, bytes } => {
                info("receiving database snapshot")
                    .received(*member, *index)
                    .with("incoming-snapshot-message-size-bytes", Value::Number(*bytes))
                    .text("incoming-snapshot-message-size", &etch_gotext::size(*bytes))
            }
            Event::SnapshotReceived { member, index, bytes, took } => {
                info("received and saved database snapshot")
                    .received(*member, *index)
                    .with("incoming-snapshot-size-bytes", Value::Number(*bytes))
                    .text("incoming-snapshot-size", &etch_gotext::size(*bytes))
                    .with("download-took", Value::Time(*took))
            }
            Event::SnapshotNotReceived { member, index, error } => {
                warn("failed to save incoming database snapshot")
                    .received(*member, *index)
                    .text("error", error)
            }
            other => unreachable!("{other:?} is not about a snapshot"),
        }
    }
}

/// etcd's name for its prober's connections.
const PROBER: &str = "ROUND_TRIPPER_RAFT_MESSAGE";

fn stream_key(writes: bool) -> &'static str {
    if writes { "stream-writer-type" } else { "stream-reader-type" }
}

fn id(id: u64) -> Value {
    Value::Text(format!("{id:x}"))
}

fn info(message: &'static str) -> Line {
    Line { level: Level::Info, message, fields: Vec::with_capacity(6) }
}

fn warn(message: &'static str) -> Line {
    Line { level: Level::Warn, ..info(message) }
}

fn error(message: &'static str) -> Line {
    Line { level: Level::Error, ..info(message) }
}

impl Line {
    fn with(mut self, name: &'static str, value: Value) -> Line {
        self.fields.push((name, value));
        self
    }

    fn id(self, name: &'static str, member: u64) -> Line {
        self.with(name, id(member))
    }

    fn text(self, name: &'static str, text: &str) -> Line {
        self.with(name, Value::Text(text.to_owned()))
    }

    fn texts(self, name: &'static str, texts: &[String]) -> Line {
        self.with(name, Value::Texts(texts.to_vec()))
    }

    fn sent(self, member: u64, index: u64, bytes: u64) -> Line {
        self.with("snapshot-index", Value::Number(index))
            .id("remote-peer-id", member)
            .with("bytes", Value::Number(bytes))
            .text("size", &etch_gotext::size(bytes))
    }

    fn received(self, member: u64, index: u64) -> Line {
        self.id("remote-snapshot-sender-id", member)
            .with("incoming-snapshot-index", Value::Number(index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_those_of_etcd() {
        let line = Event::SnapshotSent { member: 0xab, index: 7, bytes: 20_480 }.line(0xcd);
        assert_eq!((line.level, line.message), (Level::Info, "sent database snapshot"));
        let text = |text: &str| Value::Text(text.to_owned());
        assert_eq!(
            line.fields,
            [
                ("local-member-id", text("cd")),
                ("snapshot-index", Value::Number(7)),
                ("remote-peer-id", text("ab")),
                ("bytes", Value::Number(20_480)),
                ("size", text("20 kB")),
            ]
        );
    }

    /// Scripts look for `"error":"cluster ID mismatch"` to find out that a member has to join anew.
    #[test]
    fn refusals_by_a_peer_tell_its_word() {
        let refused = [
            (Event::RefusedForVersion { member: 0xab }, "incompatible version"),
            (
                Event::RefusedForCluster { member: 0xab, cluster: "1".to_owned(), ours: 2 },
                "cluster ID mismatch",
            ),
        ];
        for (event, word) in refused {
            let error = ("error", Value::Text(word.to_owned()));
            assert_eq!(event.line(0xcd).fields.last(), Some(&error));
        }
    }
}
