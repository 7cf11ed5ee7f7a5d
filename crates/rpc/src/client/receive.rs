//! The frames that a client's connection receives. Any violation of the protocol ends the connection.

use std::io;

use bytes::{Buf, BytesMut};

use super::headers::BLOCK_MAX;
use super::state::{State, too_late};
use super::{Failed, RetireReason};
use crate::clock::now;
use crate::codec::frame::{
    FrameHead, HEAD, MAX_FRAME, MAX_WINDOW, ProtocolError, Reason, fatal, flag, kind, number,
    setting, unpadded,
};
use crate::status::{Code, Status};

type Received = Result<(), ProtocolError>;

const MALFORMED: ProtocolError =
    ProtocolError { reason: Reason::PROTOCOL_ERROR, text: "a malformed frame" };
/// The largest value of SETTINGS_MAX_FRAME_SIZE.
const FRAME_SIZE_MAX: usize = (1 << 24) - 1;
/// How much of a GOAWAY's text is kept.
const GOAWAY_TEXT_MAX: usize = 256;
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
                return fatal(Reason::FRAME_SIZE_ERROR, "http2: frame too large");
            }
            let Some(payload) = input.get(HEAD..HEAD + head.len) else { break };
            self.frame(head, payload)?;
            input.advance(HEAD + head.len);
        }
        if self.out.pending() > BACKLOG_MAX {
            return fatal(Reason::ENHANCE_YOUR_CALM, "the server does not read");
        }
        Ok(())
    }

    /// Adds the likely cause to an error that has ended the connection before the server's settings
    /// arrived. `input` is the unconsumed input.
    pub(super) fn explain(&self, error: io::Error, input: &[u8]) -> io::Error {
        // rustls reports a TLS alert as invalid data, and names the alert.
        if self.has_settings || error.kind() == io::ErrorKind::InvalidData {
            return error;
        }
        io::Error::other(match input {
            [] => format!(
                "{error} before the server's HTTP/2 settings: \
                 the port may be a peer port, or need TLS or a client certificate"
            ),
            [21, 3, ..] => "the server speaks TLS: the endpoint needs https".to_owned(),
            _ => "the server does not speak HTTP/2: the port may be a peer port".to_owned(),
        })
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
        check_frame(head)?;
        let content = || unpadded(&head, payload).map(|range| &payload[range]).ok_or(MALFORMED);
        let number = || number(payload).ok_or(MALFORMED);
        match head.kind {
            kind::DATA => self.data(head, content()?)?,
            kind::HEADERS => {
                let priority = if head.has(flag::PRIORITY) { 5 } else { 0 };
                self.headers(head, content()?.get(priority..).ok_or(MALFORMED)?)?;
            }
            kind::RST_STREAM => self.reset(head.stream, Reason(number()?)),
            kind::SETTINGS => self.settings(head, payload)?,
            kind::PING if head.has(flag::ACK) => {
                self.pongs += 1;
                self.changed.notify_waiters();
            }
            kind::PING => self.put(kind::PING, flag::ACK, 0, payload),
            kind::GOAWAY => self.goaway(number()?, &payload[4..])?,
            kind::WINDOW_UPDATE if number()? == 0 => return Err(MALFORMED),
            kind::WINDOW_UPDATE => self.widen(head.stream, number()?.into())?,
            kind::PUSH_PROMISE | kind::CONTINUATION => return Err(MALFORMED),
            _ => {}
        }
        Ok(())
    }

    fn data(&mut self, head: FrameHead, data: &[u8]) -> Received {
        let more = self.receive_window.consume(head.len);
        self.put_window_update(0, more);
        let Some(&slot) = self.by_id.get(&head.stream) else { return Ok(()) };
        let stream = self.stream(slot);
        if head.len > stream.receive_window {
            return fatal(Reason::FLOW_CONTROL_ERROR, "data beyond the window");
        }
        stream.receive_window -= head.len;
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
        let Ok(end) = self.responses.end(block, is_last) else {
            return fatal(Reason::COMPRESSION_ERROR, "a malformed header block");
        };
        match end {
            Some(end) => self.answered(head, end),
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
            // The codes are those of gRPC's specification for HTTP/2.
            Reason::CANCEL => Failed::Aborted(Status::new(Code::Canceled, why)),
            Reason::ENHANCE_YOUR_CALM => Failed::Aborted(Status::new(Code::ResourceExhausted, why)),
            Reason::INADEQUATE_SECURITY => {
                Failed::Aborted(Status::new(Code::PermissionDenied, why))
            }
            _ => Failed::Aborted(Status::internal(why)),
        };
        self.end(slot, Err(failed));
    }

    /// Handles a GOAWAY. `rest` is the payload after the last stream ID.
    fn goaway(&mut self, last: u32, rest: &[u8]) -> Received {
        let (code, text) = rest.split_first_chunk().ok_or(MALFORMED)?;
        let text = String::from_utf8_lossy(&text[..text.len().min(GOAWAY_TEXT_MAX)]);
        self.refuse_after(
            last,
            RetireReason::GoAway(Reason(u32::from_be_bytes(*code)), text.into()),
        );
        Ok(())
    }

    fn settings(&mut self, head: FrameHead, mut payload: &[u8]) -> Received {
        if head.has(flag::ACK) {
            return Ok(());
        }
        self.has_settings = true;
        while payload.has_remaining() {
            match (payload.get_u16(), payload.get_u32()) {
                (setting::HEADER_TABLE_SIZE, _) => self.block = vec![NO_TABLE],
                (setting::ENABLE_PUSH, 2..) => return Err(MALFORMED),
                (setting::MAX_CONCURRENT_STREAMS, max) => self.max_streams = max as usize,
                (setting::INITIAL_WINDOW_SIZE, size) => {
                    let change = i64::from(size) - self.initial_window;
                    self.initial_window = check_window(size.into())?;
                    let ids: Vec<u32> = self.by_id.keys().copied().collect();
                    ids.into_iter().try_for_each(|id| self.widen(id, change))?;
                }
                (setting::MAX_FRAME_SIZE, size)
                    if !(MAX_FRAME..=FRAME_SIZE_MAX).contains(&(size as usize)) =>
                {
                    return Err(MALFORMED);
                }
                (setting::MAX_HEADER_LIST_SIZE, max) => self.max_header_bytes = max as usize,
                _ => {}
            }
        }
        self.put(kind::SETTINGS, flag::ACK, 0, &[]);
        Ok(())
    }

    fn widen(&mut self, id: u32, by: i64) -> Received {
        if id == 0 {
            self.send_window = check_window(self.send_window + by)?;
        } else if let Some(&slot) = self.by_id.get(&id) {
            let stream = self.stream(slot);
            stream.send_window = check_window(stream.send_window + by)?;
            self.schedule(slot);
        }
        Ok(())
    }
}

/// Checks the stream ID and the length that a frame's type demands.
fn check_frame(head: FrameHead) -> Received {
    let (has_valid_id, has_valid_length) = match head.kind {
        kind::DATA | kind::HEADERS => (head.stream != 0, true),
        kind::RST_STREAM => (head.stream != 0, head.len == 4),
        kind::SETTINGS if head.has(flag::ACK) => (head.stream == 0, head.len == 0),
        kind::SETTINGS => (head.stream == 0, head.len.is_multiple_of(6)),
        kind::PING => (head.stream == 0, head.len == 8),
        kind::GOAWAY => (head.stream == 0, head.len >= 8),
        kind::WINDOW_UPDATE => (true, head.len == 4),
        _ => (true, true),
    };
    if !has_valid_length {
        return fatal(Reason::FRAME_SIZE_ERROR, "a frame of the wrong length");
    }
    if has_valid_id { Ok(()) } else { Err(MALFORMED) }
}

fn check_window(size: i64) -> Result<i64, ProtocolError> {
    if size > MAX_WINDOW {
        return fatal(Reason::FLOW_CONTROL_ERROR, "a window above 2^31 - 1");
    }
    Ok(size)
}

fn no_status() -> Failed {
    Failed::Lost("the answer has no end".to_owned())
}
