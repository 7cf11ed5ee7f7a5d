//! The codec of etcd's `message` stream: raft messages, each with an 8-byte length prefix.

use bytes::{Bytes, BytesMut};
use etch_api::pb::raftpb::Message;

use super::input::Input;
use super::{Error, MAX_MESSAGE, decode, put_sized};

/// Writes a `message` stream.
#[derive(Debug, Default)]
pub struct MessageEncoder;

impl MessageEncoder {
    /// Appends a message's frame to `out`.
    pub fn encode(&mut self, message: &Message, out: &mut BytesMut) {
        put_sized(message, out);
    }

    /// Appends the frame that keeps the stream alive.
    pub fn encode_heartbeat(&self, out: &mut BytesMut) {
        put_sized(&Message::link_heartbeat(), out);
    }
}

/// Decodes a `message` stream. Link heartbeats are returned like other messages, so the caller must
/// filter them out.
#[derive(Debug)]
pub struct MessageDecoder {
    input: Input,
    /// The length of the message that is being read.
    len: Option<usize>,
    max: u64,
}

impl Default for MessageDecoder {
    fn default() -> MessageDecoder {
        MessageDecoder::limited(MAX_MESSAGE)
    }
}

impl MessageDecoder {
    /// Creates a decoder that accepts messages of up to `max` bytes.
    pub fn limited(max: u64) -> MessageDecoder {
        MessageDecoder { input: Input::default(), len: None, max }
    }

    /// See [`super::Decoder::push`].
    pub fn push(&mut self, bytes: Bytes) {
        self.input.push(bytes);
    }

    /// See [`super::Decoder::decode`].
    pub fn decode(&mut self) -> Result<Option<Message>, Error> {
        self.frame(self.max)?.map(decode).transpose()
    }

    /// Returns the payload of the next length-prefixed frame, or `None` if it is incomplete. Fails
    /// if the payload exceeds `max` bytes.
    pub(crate) fn frame(&mut self, max: u64) -> Result<Option<Bytes>, Error> {
        let len = match self.len {
            Some(len) => len,
            None => {
                let Some(len) = self.input.take_u64() else { return Ok(None) };
                if len > max {
                    return Err(Error::TooLarge(len));
                }
                *self.len.insert(len as usize)
            }
        };
        let Some(bytes) = self.input.take(len) else { return Ok(None) };
        self.len = None;
        Ok(Some(bytes))
    }

    /// The received bytes after the last message.
    pub(crate) fn into_rest(self) -> Bytes {
        self.input.into_rest()
    }
}
