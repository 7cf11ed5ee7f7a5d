//! The frames that a client's connection receives. Any violation of the protocol ends the connection.

use bytes::{Buf, BytesMut};

use super::Failed;
use super::headers::BLOCK_MAX;
use super::state::{State, too_late};
use crate::clock::now;
use crate::codec::frame::{
    FrameHead, HEAD, MAX_FRAME, Reason, flag, kind, number, setting, unpadded,
};

type Received = Result<(), &'static str>;

const MALFORMED: &str = "a malformed frame";
/// The connection's receive window is refilled after this many bytes have arrived, whether or not
/// the calls have consumed them.
const REFILL: u32 = 16 << 20;
/// The maximum number of unsent bytes. Only acknowledgements can exceed it, when a server keeps
/// sending pings but does not read.
const BACKLOG_MAX: usize = 16 << 20;
/// HPACK's instruction for a dynamic table of size 0.
const NO_TABLE: u8 = 0x20;

impl State {
    /// Consumes the whole frames of `input`.
    pub(super) fn receive(&mut self, input: &mut BytesMut) -> Received {
        while let Some(head) = FrameHead::parse(input) {
            if head.len > MAX_FRAME {
                return Err("http2: frame too large");
            }
            let Some(payload) = input.get(HEAD..HEAD + head.len) else { break };
            self.frame(head, payload)?;
            input.advance(HEAD + head.len);
        }
        if self.out.pending() > BACKLOG_MAX { Err("the server does not read") } else { Ok(()) }
    }

    fn frame(&mut self, head: FrameHead, payload: &[u8]) -> Received {
        if let Some((mut first, mut block)) = self.partial.take() {
            if head.kind != kind::CONTINUATION
                || head.stream != first.stream
                || block.len() > BLOCK_MAX
            {
                return Err(MALFORMED);
            }
            block.extend_from_slice(payload);
            first.flags |= head.flags & flag::END_HEADERS;
            return self.headers(first, &block);
        }
        let content = || unpadded(&head, payload).map(|range| &payload[range]).ok_or(MALFORMED);
        let number = || number(payload).ok_or(MALFORMED);
        match head.kind {
            kind::DATA => self.data(head, content()?)?,
            kind::HEADERS => {
                let priority = if head.has(flag::PRIORITY) { 5 } else { 0 };
                self.headers(head, content()?.get(priority..).ok_or(MALFORMED)?)?;
            }
            kind::RST_STREAM => self.reset(head.stream, Reason(number()?)),
            kind::SETTINGS if !head.has(flag::ACK) => self.settings(payload),
            kind::PING if head.has(flag::ACK) => {
                self.pongs += 1;
                self.changed.notify_waiters();
            }
            kind::PING => self.put(kind::PING, flag::ACK, 0, payload),
            kind::GOAWAY => self.refuse_after(number()?),
            kind::WINDOW_UPDATE => self.widen(head.stream, number()?.into()),
            kind::PUSH_PROMISE | kind::CONTINUATION => return Err(MALFORMED),
            _ => {}
        }
        Ok(())
    }

    fn data(&mut self, head: FrameHead, data: &[u8]) -> Received {
        self.received += head.len as u32;
        if self.received >= REFILL {
            let received = std::mem::take(&mut self.received);
            self.put(kind::WINDOW_UPDATE, 0, 0, &received.to_be_bytes());
        }
        let Some(&slot) = self.by_id.get(&head.stream) else { return Ok(()) };
        let stream = self.stream(slot);
        stream.receive_window =
            stream.receive_window.checked_sub(head.len).ok_or("data beyond the window")?;
        stream.inbox.extend_from_slice(data);
        stream.wake();
        if head.has(flag::END_STREAM) {
            self.answered(head, Err(no_status()));
        }
        Ok(())
    }

    fn headers(&mut self, head: FrameHead, block: &[u8]) -> Received {
        if !head.has(flag::END_HEADERS) {
            self.partial = Some((head, block.to_vec()));
            return Ok(());
        }
        let is_last = head.has(flag::END_STREAM);
        match self.responses.status(block, is_last).map_err(|_| MALFORMED)? {
            Some(status) if status.is_ok() => self.answered(head, Ok(())),
            Some(status) => self.answered(head, Err(Failed::Refused(status))),
            None if is_last => self.answered(head, Err(no_status())),
            None => {}
        }
        Ok(())
    }

    fn answered(&mut self, head: FrameHead, end: Result<(), Failed>) {
        let Some(&slot) = self.by_id.get(&head.stream) else { return };
        if !(self.stream(slot).has_sent_end && head.has(flag::END_STREAM)) {
            self.resets.push_back(head.stream);
        }
        self.end(slot, end);
    }

    fn reset(&mut self, id: u32, reason: Reason) {
        // A server that answers before the request has ended also resets the stream, which makes
        // our queued RST_STREAM unnecessary.
        self.resets.pop_back_if(|last| *last == id);
        let Some(&slot) = self.by_id.get(&id) else { return };
        let why = format!("stream terminated by RST_STREAM with error code: {reason:?}");
        let failed = match reason {
            Reason::REFUSED_STREAM => Failed::Unseen(why),
            _ if self.stream(slot).deadline.is_some_and(|at| at <= now()) => too_late(),
            _ => Failed::Lost(why),
        };
        self.end(slot, Err(failed));
    }

    fn settings(&mut self, mut payload: &[u8]) {
        while payload.len() >= 6 {
            match (payload.get_u16(), payload.get_u32()) {
                (setting::HEADER_TABLE_SIZE, _) => self.block = vec![NO_TABLE],
                (setting::MAX_CONCURRENT_STREAMS, max) => self.max_streams = max as usize,
                (setting::INITIAL_WINDOW_SIZE, size) => {
                    let change = i64::from(size) - self.initial_window;
                    self.initial_window = size.into();
                    let ids: Vec<u32> = self.by_id.keys().copied().collect();
                    ids.into_iter().for_each(|id| self.widen(id, change));
                }
                _ => {}
            }
        }
        self.put(kind::SETTINGS, flag::ACK, 0, &[]);
    }

    fn widen(&mut self, id: u32, by: i64) {
        if id == 0 {
            self.send_window = self.send_window.saturating_add(by);
        } else if let Some(&slot) = self.by_id.get(&id) {
            let stream = self.stream(slot);
            stream.send_window = stream.send_window.saturating_add(by);
            self.schedule(slot);
        }
    }
}

fn no_status() -> Failed {
    Failed::Lost("the answer has no end".to_owned())
}
