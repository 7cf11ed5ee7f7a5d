//! A message that is being split into DATA frames: stored pieces, or a source that produces them on demand.

use std::task::Context;

use bytes::{Buf, Bytes};

use super::frame;
use super::output::{LARGE, Output};
use crate::payload::{Chunk, PREFIX, PayloadSource, prefix};
use crate::status::Status;

/// A stream's turn ends with the frame that reaches this many bytes. It is also the most that is
/// requested from a payload source at once.
pub(crate) const STEP: usize = 64 * 1024;

/// The unsent part of an outgoing message.
pub(crate) enum Item {
    Chunk(Chunk),
    Lazy(Lazy),
}

/// A message whose bytes come from a source on demand.
pub(crate) struct Lazy {
    source: Box<dyn PayloadSource>,
    /// The gRPC prefix, until it is sent.
    head: Option<[u8; PREFIX]>,
    /// The unsent part of the last piece that the source produced.
    carry: Bytes,
    /// Bytes that the source has yet to produce.
    left: usize,
}

impl Item {
    pub(crate) fn lazy(source: Box<dyn PayloadSource>, len: usize) -> Item {
        Item::Lazy(Lazy { source, head: Some(prefix(len)), carry: Bytes::new(), left: len })
    }

    pub(crate) fn remaining(&self) -> usize {
        match self {
            Item::Chunk(chunk) => chunk.remaining(),
            Item::Lazy(lazy) => lazy.remaining(),
        }
    }

    /// Writes the next DATA frame of the message, of at most `window` bytes, and returns its payload
    /// length. Returns 0 if a lazy message's source is not ready; the source then wakes `cx` later.
    pub(crate) fn write_frame(
        &mut self,
        stream: u32,
        window: usize,
        out: &mut Output,
        cx: &Context<'_>,
    ) -> Result<usize, Status> {
        match self {
            Item::Chunk(chunk) => Ok(write_chunk(chunk, stream, window, out)),
            Item::Lazy(lazy) => lazy.write(stream, window, out, cx),
        }
    }
}

impl Lazy {
    fn remaining(&self) -> usize {
        self.head.map_or(0, |head| head.len()) + self.carry.len() + self.left
    }

    fn write(
        &mut self,
        stream: u32,
        window: usize,
        out: &mut Output,
        cx: &Context<'_>,
    ) -> Result<usize, Status> {
        if self.carry.is_empty() && self.left > 0 {
            if self.source.poll_ready(window, cx).is_pending() {
                return Ok(0);
            }
            self.carry = self.next(window)?;
        }
        let room = window.min(frame::MAX_FRAME);
        let head = self.head.map_or(0, |head| head.len());
        if room < head {
            // The flow-control window is smaller than the gRPC prefix, so send only part of the
            // prefix.
            return Ok(self.write_part_of_head(stream, room, out));
        }
        let n = self.carry.len().min(room - head);
        out.put(&frame::head(head + n, frame::kind::DATA, 0, stream));
        if let Some(head) = self.head.take() {
            out.put(&head);
        }
        out.put_piece(self.carry.split_to(n));
        Ok(head + n)
    }

    fn next(&mut self, max: usize) -> Result<Bytes, Status> {
        loop {
            let Some(piece) = self.source.next(max) else {
                return Err(Status::internal("the reply ended before its length"));
            };
            let piece = piece?;
            if piece.len() > self.left {
                return Err(Status::internal("the reply is longer than its length"));
            }
            self.left -= piece.len();
            if !piece.is_empty() {
                return Ok(piece);
            }
        }
    }

    fn write_part_of_head(&mut self, stream: u32, room: usize, out: &mut Output) -> usize {
        let Some(head) = self.head.take() else { return 0 };
        out.put(&frame::head(room, frame::kind::DATA, 0, stream));
        out.put(&head[..room]);
        // Prepend the unsent part of the gRPC prefix to the pending message data.
        self.carry = [&head[room..], &self.carry[..]].concat().into();
        room
    }
}

fn write_chunk(chunk: &mut Chunk, stream: u32, window: usize, out: &mut Output) -> usize {
    let n = chunk.remaining().min(window).min(frame::MAX_FRAME);
    out.put(&frame::head(n, frame::kind::DATA, 0, stream));
    let mut left = n;
    while left > 0 {
        let step = left.min(chunk.chunk().len());
        if step < LARGE {
            out.put(&chunk.chunk()[..step]);
            chunk.advance(step);
        } else {
            out.put_piece(chunk.piece(step));
        }
        left -= step;
    }
    n
}
