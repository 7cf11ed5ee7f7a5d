//! The frames between a replica and its source, and their encoding.
//!
//! A frame is one byte for its kind, and then JSON; entries are in raft's encoding, and the
//! database is as it is stored. A CRC-32C ends the frame, because the state digest would find a
//! changed entry only after watchers have got it.

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use crc32c::crc32c;
use etch_api::pb::raftpb;
use etch_cluster::health::Replica;
use etch_raft_node::replica::{End, Message, Position};
use etch_raft_transport::codec::{self, MAX_MESSAGE};
use etch_raft_transport::duplex::{Receiver, Sender};
use prost::Message as _;
use serde::{Deserialize, Serialize};

/// The path on the peer port. `GET` tells whether the process can be a source, and `POST` opens a link. The number is the
/// version of the frames and of the digest.
pub const PATH: &str = "/etch/feed/1";
/// The header of the response to `GET`: the ids of the responding replica, and of the nodes that it
/// follows or waits for.
pub const UPSTREAM: &str = "x-etch-upstream";
/// A header of the response to `GET`: the responder's cluster id, even while the cluster has no
/// leader. 0 for a replica without a cluster.
pub const CLUSTER: &str = "x-etch-cluster";
/// A header of the `GET` request of a replica that has data: its ID, name and revision, as JSON.
pub const SEARCHER: &str = "x-etch-replica";
/// A header beside [`SEARCHER`]: the position of the replica's data, as JSON.
pub const SEARCHER_POSITION: &str = "x-etch-replica-position";
/// A link ends after this time without a byte. A replica that is following a source disconnects
/// much earlier.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum size of the first frame, whose sender is not trusted yet.
const FIRST_BYTES_MAX: u64 = 16 << 10;

/// The maximum number of frames in one write.
pub const BATCH_MAX: usize = 16;

const JSON: u8 = 0;
const ENTRIES: u8 = 1;
const PROPOSALS: u8 = 2;
const PIECE: u8 = 3;
/// Proposals that are bound to a term.
const BOUND_PROPOSALS: u8 = 4;

/// A frame. It has no `Debug`, as it can contain a password.
#[derive(PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Frame {
    /// The first frame that a replica sends.
    Hello {
        /// The replica's `--name`.
        name: String,
        /// Root's password, if the replica has one.
        password: Option<String>,
    },
    /// The source's response to `Hello` if it accepts the replica.
    Welcome(Welcome),
    /// The source's response to `Hello` if it refuses the replica, with the reason.
    Untrusted(String),
    /// A part of the database file. An empty one is the last.
    #[serde(skip)]
    Piece(Bytes),
    /// From the replica, once a second: its own status, and the status of the replicas that follow
    /// it.
    Report(Vec<Replica>),
    /// A message between the nodes.
    Node(Message),
}

/// A source's description of itself, with the settings on which the result of an entry depends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// The cluster's id.
    pub cluster: u64,
    /// The source's `--name`.
    pub name: String,
    /// The size of the source's database file.
    pub database_bytes: u64,
    /// `--heartbeat-interval`.
    pub heartbeat_ms: u64,
    /// `--election-timeout`.
    pub election_ms: u64,
    /// `--max-learners`.
    pub max_learners: i64,
    /// `--quota-backend-bytes`.
    pub quota_bytes: i64,
    /// Whether clients on other machines need a certificate.
    pub needs_certificates: bool,
    /// The source's applied index and revision. The source sets this field for each replica.
    pub position: Option<Position>,
}

impl Frame {
    /// Appends the frame with its length.
    pub fn encode(self, out: &mut BytesMut) {
        let start = out.len();
        out.put_u64(0);
        let mut put_entries = |kind, index, term, entries| {
            out.put_u8(kind);
            raftpb::Message { index, term, entries, ..raftpb::Message::default() }.encode_raw(out);
        };
        match self {
            Self::Node(Message::Entries(entries)) => put_entries(ENTRIES, None, None, entries),
            Self::Node(Message::Propose { time_ms, bound_to, entries }) => {
                let kind = if bound_to.is_some() { BOUND_PROPOSALS } else { PROPOSALS };
                put_entries(kind, Some(time_ms), bound_to, entries);
            }
            Self::Piece(bytes) => out.put([PIECE].chain(bytes)),
            other => {
                out.put_u8(JSON);
                serde_json::to_writer(out.writer(), &other).expect("no driver sends `Partial`");
            }
        }
        out.put_u32(crc32c(&out[start + 8..]));
        let len = (out.len() - start - 8) as u64;
        out[start..start + 8].copy_from_slice(&len.to_be_bytes());
    }

    fn verify(frame: Bytes) -> Option<Self> {
        let (content, sum) = frame.split_last_chunk()?;
        Self::decode((crc32c(content).to_be_bytes() == *sum).then(|| frame.slice_ref(content))?)
    }

    /// Decodes a frame without its length and its checksum.
    pub fn decode(mut bytes: Bytes) -> Option<Self> {
        Some(match bytes.try_get_u8().ok()? {
            JSON => serde_json::from_slice(&bytes).ok()?,
            ENTRIES => Self::Node(Message::Entries(codec::decode(bytes).ok()?.entries)),
            PROPOSALS | BOUND_PROPOSALS => {
                let raftpb::Message { index, term, entries, .. } = codec::decode(bytes).ok()?;
                Self::Node(Message::Propose {
                    time_ms: index.unwrap_or(0),
                    bound_to: term,
                    entries,
                })
            }
            PIECE => Self::Piece(bytes),
            _ => return None,
        })
    }
}

/// Sends frames in one write, and returns the number of bytes. If a frame is [`Message::End`], its
/// reason is returned as the error after sending.
pub async fn send(to: &Sender, frames: impl IntoIterator<Item = Frame>) -> Result<u64, End> {
    let mut out = BytesMut::new();
    let mut result = Ok(());
    for frame in frames {
        if let Frame::Node(Message::End(why)) = &frame {
            result = result.and(Err(why.clone()));
        }
        frame.encode(&mut out);
    }
    let len = out.len() as u64;
    let sent = to.send(out.freeze()).await.map(|()| len);
    result.and(sent.map_err(|_| "the connection was closed".into()))
}

/// The next frame, or [`Message::Partial`]. [`Message::End`] is returned as the error.
pub async fn receive(from: &mut Receiver) -> Result<Frame, End> {
    receive_within(from, MAX_MESSAGE).await
}

/// The first frame of a link.
pub async fn receive_first(from: &mut Receiver) -> Result<Frame, End> {
    loop {
        match receive_within(from, FIRST_BYTES_MAX).await? {
            Frame::Node(Message::Partial) => {}
            frame => return Ok(frame),
        }
    }
}

async fn receive_within(from: &mut Receiver, bytes_max: u64) -> Result<Frame, End> {
    let read = from.next(bytes_max, IDLE_TIMEOUT).await.map_err(|why| End::Failed(why.to_string()));
    match read?.map_or(Some(Frame::Node(Message::Partial)), Frame::verify) {
        Some(Frame::Node(Message::End(why))) => Err(why),
        Some(frame) => Ok(frame),
        None => Err("a frame is damaged, or of a newer release".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposals_keep_their_term_and_only_unbound_ones_have_the_older_kind() {
        for (bound_to, kind) in [(None, PROPOSALS), (Some(7), BOUND_PROPOSALS)] {
            let entries = || vec![raftpb::Entry::normal(1, 1, "put".into())];
            let frame =
                || Frame::Node(Message::Propose { time_ms: 5, bound_to, entries: entries() });
            let mut out = BytesMut::new();
            frame().encode(&mut out);
            out.advance(8);
            assert_eq!(out[0], kind);
            assert!(Frame::verify(out.freeze()) == Some(frame()));
        }
    }

    #[test]
    fn a_changed_byte_is_refused() {
        let piece = || Frame::Piece(Bytes::from_static(b"data"));
        let mut out = BytesMut::new();
        piece().encode(&mut out);
        out.advance(8);
        assert!(Frame::verify(out.clone().freeze()) == Some(piece()));
        for at in 0..out.len() {
            let mut changed = out.clone();
            changed[at] ^= 1;
            assert!(Frame::verify(changed.freeze()).is_none(), "{at}");
        }
    }
}
