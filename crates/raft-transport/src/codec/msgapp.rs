//! The codec of etcd's `msgapp` stream (msgappv2).
//!
//! Each frame starts with a type byte. A frame is a link heartbeat, a complete `MsgApp`, or a
//! compact `MsgApp` that continues the previous message and has only the entries and the commit
//! index. For compact frames, both ends remember the term and last index of the previous `MsgApp`.

use bytes::{BufMut, Bytes, BytesMut};
use etch_api::pb::raftpb::{Entry, Message, MessageType};
use prost::Message as _;

use super::input::Input;
use super::{Error, MAX_MESSAGE, continues, decode, put_sized};

/// The frame types.
const HEARTBEAT: u8 = 0;
const ENTRIES: u8 = 1;
const MESSAGE: u8 = 2;

/// The maximum number of raft entries in a compact frame. A leader sends about 1 MiB at a time, and
/// no entry is smaller than 6 bytes.
const MAX_ENTRIES: u64 = 1 << 20;

/// The term and the last log index of the previous `MsgApp` on the stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct PreviousAppend {
    term: u64,
    index: u64,
}

impl PreviousAppend {
    fn of(message: &Message) -> PreviousAppend {
        let index = message.entries.last().map_or(message.index(), Entry::index);
        PreviousAppend { term: message.term(), index }
    }
}

/// Writes a `msgapp` stream.
#[derive(Debug, Default)]
pub struct AppendEncoder {
    last: PreviousAppend,
}

impl AppendEncoder {
    /// Encodes a `MsgApp` into `out`, in the compact form if it continues the previous `MsgApp`.
    pub fn encode(&mut self, message: &Message, out: &mut BytesMut) {
        let before = PreviousAppend { term: message.log_term(), index: message.index() };
        if before == self.last && message.term() == self.last.term {
            out.put_u8(ENTRIES);
            out.put_u64(message.entries.len() as u64);
            for entry in &message.entries {
                put_sized(entry, out);
            }
            out.put_u64(message.commit());
            self.last.index += message.entries.len() as u64;
            return;
        }
        out.put_u8(MESSAGE);
        put_sized(message, out);
        self.last = PreviousAppend::of(message);
    }

    /// Appends the frame that keeps the stream alive.
    pub fn encode_heartbeat(&self, out: &mut BytesMut) {
        out.put_u8(HEARTBEAT);
    }
}

/// The part of a frame that the decoder expects next.
#[derive(Debug)]
enum Step {
    Kind,
    MessageLen,
    Message(usize),
    Count,
    /// The length prefix of the next entry. The value is the number of entries still to be read.
    EntryLen(u64),
    Entry(u64, usize),
    Commit,
}

/// Decodes a `msgapp` stream. Link heartbeats are returned like other messages, so the caller must
/// filter them out.
#[derive(Debug)]
pub struct AppendDecoder {
    input: Input,
    step: Step,
    last: PreviousAppend,
    /// Sender and recipient, which compact frames omit.
    from: u64,
    to: u64,
    /// The entries of the current frame.
    entries: Vec<Entry>,
    bytes: u64,
}

impl AppendDecoder {
    /// Creates a decoder for the messages that the member `from` sends to the member `to`.
    pub fn new(from: u64, to: u64) -> AppendDecoder {
        AppendDecoder {
            input: Input::default(),
            step: Step::Kind,
            last: PreviousAppend::default(),
            from,
            to,
            entries: Vec::new(),
            bytes: 0,
        }
    }

    /// See [`super::Decoder::push`].
    pub fn push(&mut self, bytes: Bytes) {
        self.input.push(bytes);
    }

    /// See [`super::Decoder::decode`].
    pub fn decode(&mut self) -> Result<Option<Message>, Error> {
        loop {
            match self.step {
                Step::Kind => match self.input.take_u8() {
                    None => return Ok(None),
                    Some(HEARTBEAT) => return Ok(Some(Message::link_heartbeat())),
                    Some(ENTRIES) => self.step = Step::Count,
                    Some(MESSAGE) => self.step = Step::MessageLen,
                    Some(kind) => return Err(Error::UnknownFrame(kind)),
                },
                Step::MessageLen => {
                    let Some(len) = self.input.take_u64() else { return Ok(None) };
                    self.step = Step::Message(bounded(len, MAX_MESSAGE)? as usize);
                }
                Step::Message(len) => {
                    let Some(bytes) = self.input.take(len) else { return Ok(None) };
                    self.step = Step::Kind;
                    return self.whole(bytes).map(Some);
                }
                Step::Count => {
                    let Some(count) = self.input.take_u64() else { return Ok(None) };
                    self.bytes = 0;
                    self.step = after_entry(bounded(count, MAX_ENTRIES)?);
                }
                Step::EntryLen(missing) => {
                    let Some(len) = self.input.take_u64() else { return Ok(None) };
                    self.bytes = bounded(self.bytes.saturating_add(len), MAX_MESSAGE)?;
                    self.step = Step::Entry(missing, len as usize);
                }
                Step::Entry(missing, len) => {
                    let Some(bytes) = self.input.take(len) else { return Ok(None) };
                    self.entries.push(Entry::decode(bytes)?);
                    self.step = after_entry(missing - 1);
                }
                Step::Commit => {
                    let Some(commit) = self.input.take_u64() else { return Ok(None) };
                    self.step = Step::Kind;
                    return self.continued(commit).map(Some);
                }
            }
        }
    }

    fn whole(&mut self, bytes: Bytes) -> Result<Message, Error> {
        let message = decode(bytes)?;
        if message.r#type() != MessageType::MsgApp {
            return Err(Error::NotAppend);
        }
        continues(message.index(), &message.entries)?;
        self.last = PreviousAppend::of(&message);
        Ok(message)
    }

    fn continued(&mut self, commit: u64) -> Result<Message, Error> {
        let entries = std::mem::take(&mut self.entries);
        let PreviousAppend { term, index } = self.last;
        continues(index, &entries)?;
        self.last.index += entries.len() as u64;
        Ok(Message {
            r#type: Some(MessageType::MsgApp.into()),
            to: Some(self.to),
            from: Some(self.from),
            term: Some(term),
            log_term: Some(term),
            index: Some(index),
            entries,
            commit: Some(commit),
            ..Message::default()
        })
    }
}

fn bounded(value: u64, max: u64) -> Result<u64, Error> {
    if value > max { Err(Error::TooLarge(value)) } else { Ok(value) }
}

fn after_entry(missing: u64) -> Step {
    if missing == 0 { Step::Commit } else { Step::EntryLen(missing) }
}
