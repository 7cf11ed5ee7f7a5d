//! The codecs of etcd's two raft streams: `message` carries any raft message, and `msgapp` carries
//! only `MsgApp`, in a compact form.

mod decode;
mod input;
mod message;
mod msgapp;

use etch_api::pb::raftpb::{Entry, Message, MessageType};

pub use decode::decode;
pub use message::{MessageDecoder, MessageEncoder};
pub use msgapp::{AppendDecoder, AppendEncoder};

/// The largest message: what etcd accepts on a `message` stream.
pub const MAX_MESSAGE: u64 = 512 << 20;

/// Why a stream cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A length or an entry count exceeds its limit.
    #[error("error limit exceeded ({0})")]
    TooLarge(u64),
    /// Invalid protobuf.
    #[error("malformed message: {0}")]
    Malformed(String),
    /// The frame type is unknown.
    #[error("unknown frame type {0}")]
    UnknownFrame(u8),
    /// A message on a `msgapp` stream is not a `MsgApp`.
    #[error("unexpected message type on a stream of appends")]
    NotAppend,
    /// The entry with this index does not directly follow the previous log index.
    #[error("the entry {0} does not continue the log")]
    Gap(u64),
}

impl From<prost::DecodeError> for Error {
    fn from(error: prost::DecodeError) -> Error {
        Error::Malformed(error.to_string())
    }
}

/// An encoder for either kind of raft stream.
#[derive(Debug)]
pub enum Encoder {
    /// The encoder of a `message` stream.
    Message(MessageEncoder),
    /// The encoder of a `msgapp` stream.
    Append(AppendEncoder),
}

impl Encoder {
    /// Appends a message's frame to `out`.
    pub fn encode(&mut self, message: &Message, out: &mut bytes::BytesMut) {
        match self {
            Encoder::Message(encoder) => encoder.encode(message, out),
            Encoder::Append(encoder) => encoder.encode(message, out),
        }
    }

    /// Appends the frame that keeps the stream alive.
    pub fn encode_heartbeat(&self, out: &mut bytes::BytesMut) {
        match self {
            Encoder::Message(encoder) => encoder.encode_heartbeat(out),
            Encoder::Append(encoder) => encoder.encode_heartbeat(out),
        }
    }
}

/// A decoder for either kind of raft stream.
#[derive(Debug)]
pub enum Decoder {
    /// The decoder of a `message` stream.
    Message(MessageDecoder),
    /// The decoder of a `msgapp` stream.
    Append(AppendDecoder),
}

impl Decoder {
    /// Adds received bytes. Call this only after [`Decoder::decode`] has returned `None`, which
    /// means that all earlier bytes are consumed.
    pub fn push(&mut self, bytes: bytes::Bytes) {
        match self {
            Decoder::Message(decoder) => decoder.push(bytes),
            Decoder::Append(decoder) => decoder.push(bytes),
        }
    }

    /// Returns the next message, or `None` if more bytes are needed. After an error, the rest of
    /// the stream cannot be decoded.
    pub fn decode(&mut self) -> Result<Option<Message>, Error> {
        match self {
            Decoder::Message(decoder) => decoder.decode(),
            Decoder::Append(decoder) => decoder.decode(),
        }
    }
}

/// Whether this is a stream's keepalive, which is not meant for raft.
pub(crate) fn is_link_heartbeat(message: &Message) -> bool {
    message.r#type() == MessageType::MsgHeartbeat && message.from() == 0 && message.to() == 0
}

/// Checks that the entries have consecutive indexes, starting at `index + 1`.
pub(crate) fn continues(index: u64, entries: &[Entry]) -> Result<(), Error> {
    let mut last = index;
    for entry in entries {
        if last.checked_add(1) != Some(entry.index()) {
            return Err(Error::Gap(entry.index()));
        }
        last = entry.index();
    }
    Ok(())
}

/// Appends a length-prefixed message.
fn put_sized(message: &impl prost::Message, out: &mut bytes::BytesMut) {
    bytes::BufMut::put_u64(out, message.encoded_len() as u64);
    message.encode_raw(out);
}

#[cfg(test)]
mod tests;
