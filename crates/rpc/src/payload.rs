//! A message to send, as a list of pieces, so that encoded data need not be copied together.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Context, Poll};

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::gzip;
use crate::status::{Code, Status};

/// The length of the gRPC prefix before each message: a compression flag and the message length.
pub(crate) const PREFIX: usize = 5;

/// The size in bytes of the largest response message that is compressed. Larger messages are sent
/// uncompressed, because compressing them would block the thread.
const COMPRESSED_BYTES_MAX: usize = 256 * 1024;

/// How many bytes of a message are produced or copied between yields, for an in-process call.
const TURN_BYTES: usize = 128 * 1024;

pub(crate) fn prefix(len: usize) -> [u8; PREFIX] {
    let n = (len as u32).to_be_bytes();
    [0, n[0], n[1], n[2], n[3]]
}

/// A message that is produced piece by piece as the client's window opens, so that only a window's worth is in memory.
pub trait PayloadSource {
    /// Length of the whole message; it is announced before the first byte.
    fn total_len(&self) -> usize;

    /// Returns the next piece, of at most `max` bytes if that is practical, or `None` after the
    /// last piece. The call fails if this returns an error, or if the pieces do not add up to
    /// `total_len`.
    ///
    /// Go's client ignores a status that follows a partial message, and retries only if the
    /// connection breaks. So returning [`Status::NOT_PROCESSED`] closes the connection.
    fn next(&mut self, max: usize) -> Option<Result<Bytes, Status>>;

    /// Returns `Ready` when `next` will not block the thread. After `Pending`, `next` must not be
    /// called until this method has returned `Ready`.
    fn poll_ready(&mut self, _max: usize, _cx: &Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }

    /// Called when an in-process caller has converted the message, and only its sending remains.
    fn converted(&mut self) {}
}

/// A response message that has been collected into one contiguous buffer.
pub struct CollectedResponse {
    /// The encoded message, without the gRPC prefix.
    pub message: Bytes,
    /// The source of a lazy message. It may hold resources until the message has been sent.
    pub source: Option<Box<dyn PayloadSource>>,
}

/// One message to send.
pub struct Payload(pub(crate) Kind);

pub(crate) enum Kind {
    /// A message without the gRPC prefix.
    One(Bytes),
    /// Prefix and message, as [`MessageBuf`] makes them.
    Framed(Bytes),
    Pieces(Vec<Bytes>),
    Lazy(Box<dyn PayloadSource>),
}

impl Payload {
    /// An empty message.
    pub fn empty() -> Payload {
        Payload(Kind::One(Bytes::new()))
    }

    /// Creates a message that is the concatenation of `pieces`, without copying them.
    pub fn pieces(pieces: Vec<Bytes>) -> Payload {
        Payload(Kind::Pieces(pieces))
    }

    /// A message that is produced while it is sent.
    pub fn lazy(source: Box<dyn PayloadSource>) -> Payload {
        Payload(Kind::Lazy(source))
    }

    /// Length of the message, without framing.
    pub fn message_len(&self) -> usize {
        match &self.0 {
            Kind::One(b) => b.len(),
            Kind::Framed(b) => b.len() - PREFIX,
            Kind::Pieces(p) => p.iter().map(Bytes::len).sum(),
            Kind::Lazy(s) => s.total_len(),
        }
    }

    /// The pieces of the message. Only a message that is produced while it is sent is copied.
    pub fn into_pieces(self) -> Result<Vec<Bytes>, Status> {
        match self.0 {
            Kind::Pieces(pieces) => Ok(pieces),
            _ => Ok(vec![self.into_bytes()?]),
        }
    }

    /// The message as contiguous bytes, copied if needed.
    pub fn into_bytes(self) -> Result<Bytes, Status> {
        match self.0 {
            Kind::One(message) => Ok(message),
            Kind::Framed(mut framed) => {
                framed.advance(PREFIX);
                Ok(framed)
            }
            Kind::Pieces(pieces) => Ok(pieces.concat().into()),
            Kind::Lazy(mut source) => {
                let mut whole = BytesMut::with_capacity(source.total_len());
                while let Some(piece) = source.next(usize::MAX) {
                    whole.extend_from_slice(&piece?);
                }
                Ok(whole.freeze())
            }
        }
    }

    /// Collects the message into one buffer, and returns it with its source if it is lazy. Yields
    /// to other tasks while it copies a large message.
    pub(crate) async fn made(self) -> Result<CollectedResponse, Status> {
        let mut source = match self.0 {
            Kind::Lazy(source) => source,
            Kind::Pieces(pieces) => {
                let mut whole = BytesMut::with_capacity(pieces.iter().map(Bytes::len).sum());
                for part in pieces.iter().flat_map(|piece| piece.chunks(TURN_BYTES)) {
                    whole.extend_from_slice(part);
                    tokio::task::yield_now().await;
                }
                return Ok(CollectedResponse { message: whole.freeze(), source: None });
            }
            _ => {
                return self
                    .into_bytes()
                    .map(|message| CollectedResponse { message, source: None });
            }
        };
        let mut whole = BytesMut::with_capacity(source.total_len());
        loop {
            poll_fn(|cx| source.poll_ready(TURN_BYTES, cx)).await;
            let Some(piece) = source.next(TURN_BYTES) else { break };
            whole.extend_from_slice(&piece?);
            tokio::task::yield_now().await;
        }
        Ok(CollectedResponse { message: whole.freeze(), source: Some(source) })
    }

    /// The message compressed with gzip, unless it is empty, or so large that this would block the thread.
    pub(crate) fn compressed(self) -> Result<Payload, Status> {
        if self.message_len() == 0 || self.message_len() > COMPRESSED_BYTES_MAX {
            return Ok(self);
        }
        let message = self.into_bytes()?;
        let mut compressed = gzip::compress(vec![0; PREFIX], [&message])
            .map_err(|error| Status::internal(format!("grpc: error while compressing: {error}")))?;
        let head = prefix(compressed.len() - PREFIX);
        compressed[..PREFIX].copy_from_slice(&head);
        compressed[0] = 1;
        Ok(Payload(Kind::Framed(compressed.into())))
    }

    pub(crate) fn check(&self, max: usize) -> Result<usize, Status> {
        let len = self.message_len();
        if len > max {
            return Err(Status::new(
                Code::ResourceExhausted,
                format!("grpc: trying to send message larger than max ({len} vs. {max})"),
            ));
        }
        Ok(len)
    }
}

impl From<Bytes> for Payload {
    fn from(message: Bytes) -> Payload {
        Payload(Kind::One(message))
    }
}

impl From<Vec<u8>> for Payload {
    fn from(message: Vec<u8>) -> Payload {
        Payload(Kind::One(message.into()))
    }
}

/// A buffer to encode messages in, each behind its prefix, so that a small message is built once, in place. One buffer
/// serves a whole batch of replies:
///
/// ```
/// use bytes::BufMut;
/// let mut buf = etch_rpc::MessageBuf::with_capacity(4096);
/// for n in 0..3u8 {
///     buf.begin().put_u8(n);
///     let payload = buf.end();
///     assert_eq!(payload.message_len(), 1);
/// }
/// ```
#[derive(Debug, Default)]
pub struct MessageBuf {
    bytes: BytesMut,
    room: usize,
}

impl MessageBuf {
    /// An empty buffer with room for `n` bytes, prefixes included.
    pub fn with_capacity(n: usize) -> MessageBuf {
        MessageBuf { bytes: BytesMut::with_capacity(n), room: n }
    }

    /// Begins a message, and discards an unfinished one.
    pub fn begin(&mut self) -> &mut BytesMut {
        self.bytes.clear();
        self.bytes.put_bytes(0, PREFIX);
        &mut self.bytes
    }

    /// Finishes the message. The remaining capacity is reused, unless the message made the buffer grow.
    pub fn end(&mut self) -> Payload {
        if self.bytes.len() < PREFIX {
            return Payload::empty();
        }
        let mut message = self.bytes.split();
        if message.len() > self.room {
            // Reusing the buffer would keep the large allocation alive.
            self.bytes = BytesMut::with_capacity(self.room);
        }
        let head = prefix(message.len() - PREFIX);
        message[..PREFIX].copy_from_slice(&head);
        Payload(Kind::Framed(message.freeze()))
    }
}

/// Outgoing bytes for DATA frames: an optional gRPC prefix, followed by a list of buffers.
#[derive(Debug, Default)]
pub(crate) struct Chunk {
    head: [u8; PREFIX],
    head_at: u8,
    first: Bytes,
    rest: VecDeque<Bytes>,
    left: usize,
}

impl Chunk {
    /// Creates a chunk from buffers, without adding a gRPC prefix.
    pub(crate) fn new(first: Bytes, rest: VecDeque<Bytes>) -> Chunk {
        let left = first.len() + rest.iter().map(Bytes::len).sum::<usize>();
        Chunk { head: [0; PREFIX], head_at: PREFIX as u8, first, rest, left }
    }

    /// Creates a chunk from the buffers of a message of `len` bytes, and adds the gRPC prefix.
    pub(crate) fn message(len: usize, first: Bytes, rest: VecDeque<Bytes>) -> Chunk {
        let mut chunk = Chunk::new(first, rest);
        chunk.head = prefix(len);
        chunk.head_at = 0;
        chunk.left += PREFIX;
        chunk
    }

    /// Takes up to `max` contiguous bytes, without a copy. The chunk must not be empty.
    pub(crate) fn piece(&mut self, max: usize) -> Bytes {
        let n = max.min(self.chunk().len());
        if self.head_left() == 0 && self.first.len() > n {
            self.left -= n;
            return self.first.split_to(n);
        }
        let piece = if self.head_left() > 0 {
            Bytes::copy_from_slice(&self.chunk()[..n])
        } else {
            let first = if self.first.is_empty() {
                self.rest.iter().find(|b| !b.is_empty())
            } else {
                Some(&self.first)
            };
            first.map_or(Bytes::new(), |b| b.slice(..n))
        };
        self.advance(n);
        piece
    }

    fn head_left(&self) -> usize {
        PREFIX - usize::from(self.head_at)
    }
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.left
    }

    fn chunk(&self) -> &[u8] {
        if self.head_left() > 0 {
            &self.head[usize::from(self.head_at)..]
        } else if self.first.is_empty() {
            // Skips empty pieces: a `Buf` with remaining bytes must not return an empty slice.
            self.rest.iter().find(|b| !b.is_empty()).map_or(&[], |b| &b[..])
        } else {
            &self.first
        }
    }

    fn advance(&mut self, mut n: usize) {
        assert!(n <= self.left, "advance past the end");
        self.left -= n;
        let head = n.min(self.head_left());
        self.head_at += head as u8;
        n -= head;
        loop {
            let step = n.min(self.first.len());
            self.first.advance(step);
            n -= step;
            if !self.first.is_empty() || self.rest.is_empty() {
                return;
            }
            self.first = self.rest.pop_front().unwrap_or_default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_gives_prefix_and_pieces_in_any_steps() {
        let want = [&[0u8, 0, 0, 0, 6][..], b"abcdef"].concat();
        for step in 1..12 {
            let rest = VecDeque::from([Bytes::new(), Bytes::from("cd"), Bytes::from("ef")]);
            let mut chunk = Chunk::message(6, Bytes::from("ab"), rest);
            let mut got = Vec::new();
            while chunk.has_remaining() {
                let n = step.min(chunk.chunk().len());
                assert!(n > 0, "bytes left but none shown");
                got.extend_from_slice(&chunk.chunk()[..n]);
                chunk.advance(n);
            }
            assert_eq!(got, want);
        }
    }

    #[test]
    fn chunk_gives_pieces() {
        for max in 1..8 {
            let rest = VecDeque::from([Bytes::new(), Bytes::from("cde")]);
            let mut chunk = Chunk::message(3, Bytes::new(), rest);
            let mut got = Vec::new();
            while chunk.has_remaining() {
                let piece = chunk.piece(max);
                assert!(!piece.is_empty() && piece.len() <= max);
                got.extend_from_slice(&piece);
            }
            assert_eq!(got, b"\0\0\0\0\x03cde");
        }
    }

    #[tokio::test]
    async fn a_large_message_is_made_in_turns_with_other_tasks() {
        struct TestSource(usize);
        impl PayloadSource for TestSource {
            fn total_len(&self) -> usize {
                3 * TURN_BYTES
            }

            fn next(&mut self, max: usize) -> Option<Result<Bytes, Status>> {
                let len = self.0.min(max);
                self.0 -= len;
                (len > 0).then(|| Ok(vec![1u8; len].into()))
            }
        }
        let mut made = std::pin::pin!(Payload::lazy(Box::new(TestSource(3 * TURN_BYTES))).made());
        let mut turns = 0;
        let made = std::future::poll_fn(|cx| {
            turns += 1;
            made.as_mut().poll(cx)
        });
        let made = made.await.expect("a message");
        assert_eq!((made.message.len(), made.source.is_some()), (3 * TURN_BYTES, true));
        assert_eq!(turns, 4);
    }

    #[tokio::test]
    async fn large_pieces_are_joined_in_turns_with_other_tasks() {
        let pieces = vec![Bytes::from("head"), vec![1; 3 * TURN_BYTES].into()];
        let mut made = std::pin::pin!(Payload::pieces(pieces.clone()).made());
        let mut turns = 0;
        let made = std::future::poll_fn(|cx| {
            turns += 1;
            made.as_mut().poll(cx)
        });
        assert_eq!(made.await.expect("a message").message, pieces.concat());
        assert_eq!(turns, 5);
    }

    #[test]
    fn message_buf_frames_in_place() {
        let mut buf = MessageBuf::with_capacity(64);
        buf.begin().put_slice(b"abc");
        let Payload(Kind::Framed(b)) = buf.end() else { panic!("framed") };
        assert_eq!(&b[..], b"\0\0\0\0\x03abc");
        buf.begin().put_slice(b"dropped");
        buf.begin().put_slice(b"xy");
        let Payload(Kind::Framed(b)) = buf.end() else { panic!("framed") };
        assert_eq!(&b[..], b"\0\0\0\0\x02xy");
    }

    #[test]
    fn too_large_to_send() {
        let e = Payload::from(vec![0; 11]).check(10).unwrap_err();
        assert_eq!(e.message, "grpc: trying to send message larger than max (11 vs. 10)");
    }

    #[test]
    fn a_long_message_leaves_none_of_its_room_behind() {
        let mut buffer = MessageBuf::with_capacity(64);
        buffer.begin().put_bytes(1, 1 << 20);
        assert_eq!(buffer.end().message_len(), 1 << 20);
        assert!(buffer.begin().capacity() < 1 << 10);
    }
}
