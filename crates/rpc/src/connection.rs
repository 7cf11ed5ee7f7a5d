//! The event loop of one connection: reads all calls that have arrived, passes them to the handler,
//! and writes all finished responses.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite};

use crate::call::{Handler, Peer};
use crate::clock::{Clock, Due, now};
use crate::closed::Closed;
use crate::codec::frame::{FrameHead, HEAD, ProtocolError, Reason};
use crate::codec::{Event, Mux};
use crate::deadline::Open as Overdue;
use crate::ending::Ending;
use crate::flood::{FloodDetector, Verdict};
use crate::intake::Intake;
use crate::limits::Limits;
use crate::quantum::{LONG_QUANTUM_BYTES, QUANTUM, Quantum};
use crate::read_turns::ReadTurn;
use crate::shared::{Open, Shared};
use crate::sniff::PREFACE;
use crate::stop::Stage;
use crate::wire::Wire;

/// How long a client may take to read the last bytes and close its side.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of bytes that a connection writes before it yields to other tasks.
const TURN_BYTES: usize = 1024 * 1024;
/// How often a connection whose input has ended lets the tasks of its streams run. A watch stream
/// needs up to two rounds to queue its last progress notifications.
const HANG_UP_YIELDS: usize = 4;

thread_local! {
    /// The event buffer, shared by all connections of a thread.
    static EVENTS: RefCell<Vec<Event>> = const { RefCell::new(Vec::new()) };
}

/// Serves one connection until it ends.
///
/// The connection follows the stop signal of `peer`: the client gets a GOAWAY, running calls finish,
/// and then the connection is closed.
///
/// Must run where `spawn_local` works: on a `LocalRuntime`, or inside a `LocalSet`.
pub async fn serve_connection<IO, H>(
    io: IO,
    handler: Rc<H>,
    peer: Peer,
    limits: Rc<Limits>,
) -> Closed
where
    IO: AsyncRead + AsyncWrite + Unpin + 'static,
    H: Handler,
{
    let shared = Rc::new(Shared::new(limits.clone(), peer, handler.clone()));
    let mut wire = Wire::new(io);
    let greeted = tokio::select! {
        biased;
        greeted = handshake(&mut wire, &shared) => greeted,
        () = shared.peer.stop.reached(Stage::Expired) => {
            // The client has our settings, so it may send calls when it continues.
            shared.mux_no_wake(Mux::refuse_later_streams);
            linger(&mut wire, &shared).await;
            Err(Closed::DrainTimeout)
        }
    };
    if let Err(closed) = greeted {
        return closed;
    }
    let _open = Open::new(shared.clone());
    let mut connection = Connection {
        wire,
        intake: Intake::new(handler.clone(), shared.clone()),
        ending: Ending::new(&shared.peer.stop),
        handler,
        shared,
        flood: FloodDetector::new(&limits, now()),
        paused: false,
        turn_read: 0,
        read_turn: ReadTurn::default(),
        yielded: None,
        clock: Clock::new(),
        has_input_ended: false,
    };
    let closed = poll_fn(|cx| connection.poll(cx)).await;
    if connection.has_input_ended {
        connection.answer_hang_up().await;
    } else if matches!(closed, Closed::DrainTimeout) {
        // A stalled client has not answered the ping, and so has only the first GOAWAY.
        connection.shared.mux_no_wake(Mux::refuse_later_streams);
    }
    connection.wire.count(connection.handler.stats());
    // Closing a socket with unread input sends a TCP reset, which discards what the client has not received.
    let lingers = match closed {
        Closed::TooManyPings | Closed::Flood | Closed::Error(_) | Closed::DrainTimeout => true,
        Closed::Done => connection.ending.has_begun(),
        _ => false,
    };
    if lingers {
        linger(&mut connection.wire, &connection.shared).await;
    }
    closed
}

/// Sends our settings, and reads the client's preface and settings.
async fn handshake<IO>(wire: &mut Wire<IO>, shared: &Shared) -> Result<(), Closed>
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    let greeting = poll_fn(|cx| {
        if let Poll::Ready(Err(e)) = shared.mux_no_wake(|mux| wire.poll_write(&mut mux.out, cx)) {
            return Poll::Ready(Err(Closed::Io(e)));
        }
        loop {
            match has_preface(wire.input()) {
                Some(true) => return Poll::Ready(Ok(())),
                Some(false) => return Poll::Ready(Err(Closed::Handshake(Some(NO_PREFACE)))),
                None => {}
            }
            match wire.poll_read(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(0)) => return Poll::Ready(Err(Closed::Handshake(Some(NO_PREFACE)))),
                Poll::Ready(Ok(_)) => {}
                Poll::Ready(Err(e)) => return Poll::Ready(Err(Closed::Io(e))),
            }
        }
    });
    let has_settings = tokio::time::timeout(shared.limits.handshake_timeout, greeting).await;
    has_settings.unwrap_or(Err(Closed::Handshake(None)))?;
    let _ = wire.input().split_to(PREFACE.len());
    Ok(())
}

const NO_PREFACE: ProtocolError =
    ProtocolError { reason: Reason::PROTOCOL_ERROR, text: "no preface of HTTP/2" };

/// Whether the input has the preface and one complete frame; `None` if more bytes are needed.
fn has_preface(input: &[u8]) -> Option<bool> {
    let n = input.len().min(PREFACE.len());
    if input[..n] != PREFACE[..n] {
        return Some(false);
    }
    let frame = input.get(PREFACE.len()..)?;
    let head = FrameHead::parse(frame)?;
    // Do not wait for the rest of an oversized frame. Report it as complete, so that the codec
    // refuses it.
    (head.len > crate::codec::frame::MAX_FRAME || frame.len() >= HEAD + head.len).then_some(true)
}

struct Connection<IO, H> {
    wire: Wire<IO>,
    handler: Rc<H>,
    shared: Rc<Shared>,
    intake: Intake<H>,
    flood: FloodDetector,
    /// Reading is paused, because the client does not read our responses.
    paused: bool,
    /// The number of bytes read in this iteration of the event loop.
    turn_read: usize,
    read_turn: ReadTurn,
    /// When the last quantum of large responses began, if the connection has yielded at its end.
    yielded: Option<Instant>,
    clock: Clock,
    ending: Ending,
    /// The client has closed its sending side.
    has_input_ended: bool,
}

impl<IO, H> Connection<IO, H>
where
    IO: AsyncRead + AsyncWrite + Unpin + 'static,
    H: Handler,
{
    /// Runs one iteration of the event loop: reads, dispatches calls, writes, and checks the
    /// limits.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Closed> {
        self.shared.run(cx.waker());
        self.ending.poll(cx, &self.shared);
        let over = self.read(cx);
        self.intake.end_turn();
        self.shared.sleep();
        let written = match self.write(cx) {
            Ok(written) => written,
            Err(e) => return Poll::Ready(Closed::Io(e)),
        };
        self.wire.count(self.handler.stats());
        if let Some(closed) = over {
            return Poll::Ready(closed);
        }
        if written && self.shared.mux_no_wake(|mux| mux.is_drained()) {
            return Poll::Ready(Closed::Done);
        }
        self.apply_back_pressure(written, cx);
        self.check_limits(cx)
    }

    /// Reads and dispatches input. Returns the reason if the connection has ended.
    fn read(&mut self, cx: &mut Context<'_>) -> Option<Closed> {
        self.turn_read = 0;
        // The handshake may have read further frames.
        let mut over = self.take_in();
        let may_read = !self.paused && self.read_turn.poll(cx).is_ready();
        while over.is_none() && may_read {
            if self.turn_read >= self.shared.limits.read_per_turn {
                yield_to_others(cx);
                break;
            }
            match self.wire.poll_read(cx) {
                Poll::Pending => break,
                Poll::Ready(Ok(0)) => {
                    self.has_input_ended = true;
                    over = Some(Closed::Done);
                }
                Poll::Ready(Err(e)) => {
                    // TLS reports the end of the input as this error, unless the client announced it.
                    self.has_input_ended = e.kind() == io::ErrorKind::UnexpectedEof;
                    over = Some(Closed::Io(e));
                }
                Poll::Ready(Ok(n)) => {
                    self.turn_read += n;
                    over = self.take_in();
                }
            }
        }
        over
    }

    fn take_in(&mut self) -> Option<Closed> {
        if self.wire.input().len() < HEAD {
            return None;
        }
        let mut events = EVENTS.take();
        let received = self.shared.mux(|mux| mux.receive(self.wire.input(), &mut events));
        self.intake.take(&mut events);
        EVENTS.set(events);
        let error = received.err()?;
        self.shared.mux(|mux| {
            let last = mux.last_stream();
            mux.goaway(last, error.reason, error.text.as_bytes());
        });
        Some(Closed::Error(error))
    }

    /// Writes pending output, and returns whether all was written.
    fn write(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        let (wire, yielded) = (&mut self.wire, &mut self.yielded);
        self.shared.mux_no_wake(|mux| {
            if std::mem::take(&mut mux.has_sent_small) {
                QUANTUM.with_borrow_mut(Quantum::small_sent);
            }
            mux.resume_waiting();
            let previous = yielded.take();
            if !mux.wants_to_send_large() {
                return write(wire, mux, 0, cx);
            }
            let now = now();
            let quantum = QUANTUM.with_borrow_mut(|quantum| quantum.begin(now, previous));
            let written = write(wire, mux, quantum, cx)?;
            if written && mux.wants_to_send_large() {
                *yielded = Some(now);
                yield_to_others(cx);
            }
            Ok(written)
        })
    }

    /// Pauses reading while writes to the socket are blocked and the output buffer is full. Large
    /// responses alone never fill the buffer, so frames are still read from a client that is slowly
    /// receiving one.
    fn apply_back_pressure(&mut self, written: bool, cx: &mut Context<'_>) {
        let full = self.shared.mux_no_wake(|mux| {
            let waits = mux.out.pending();
            waits >= mux.send_buffer() || (waits >= LONG_QUANTUM_BYTES && mux.wants_to_send())
        });
        let was_paused = std::mem::replace(&mut self.paused, !written && full);
        if was_paused && !self.paused {
            // The socket was not polled during the pause, so it has no waker.
            cx.waker().wake_by_ref();
        }
    }

    /// Sends the last frames to a client that has closed its sending side, and may still read. A
    /// stopping gateway does that for its clients, so that their quiet watchers learn their revision.
    ///
    /// This function does not wait for the client or for running calls. Usually the client is gone, and
    /// its calls must be canceled at once.
    async fn answer_hang_up(&mut self) {
        self.shared.peer.stop.hang_up();
        if self.shared.has_waiting_streams() {
            for _ in 0..HANG_UP_YIELDS {
                tokio::task::yield_now().await;
            }
        }
        self.shared.mux_no_wake(Mux::refuse_later_streams);
        let _ = poll_fn(|cx| Poll::Ready(self.write(cx))).await;
    }

    /// Checks the flood limits and the timers.
    fn check_limits(&mut self, cx: &mut Context<'_>) -> Poll<Closed> {
        let now = now();
        if self.turn_read > 0 {
            self.clock.heard(now);
            self.read_turn.record(now, self.turn_read);
        }
        let calls = self.shared.calls();
        let flood = &mut self.flood;
        let verdict = self.shared.mux_no_wake(|mux| {
            let counts = mux.take_counts();
            flood.check_limits(&counts, calls, &mut mux.sent, now)
        });
        let (closed, why) = match verdict {
            Verdict::Fine => return self.check_timers(now, cx),
            Verdict::TooManyPings => (Closed::TooManyPings, &b"too_many_pings"[..]),
            Verdict::Flood => (Closed::Flood, &b"too_many_control_frames"[..]),
        };
        self.shared.stats().connections_cut.add(1);
        self.shared.mux(|mux| {
            let last = mux.last_stream();
            mux.goaway(last, Reason::ENHANCE_YOUR_CALM, why);
        });
        Poll::Ready(closed)
    }

    fn check_timers(&mut self, now: Instant, cx: &mut Context<'_>) -> Poll<Closed> {
        let over = self.shared.deadlines.borrow_mut().over(now);
        for key in over.into_iter().filter_map(Overdue::end) {
            self.intake.gone(key);
        }
        let due = Due {
            blocked: self.wire.blocked_since(),
            drain_ends: self.ending.deadline(now, &self.shared),
            deadline: self.shared.deadlines.borrow().next(),
        };
        let closed = self.clock.poll(cx, now, &self.shared, &due);
        if let Poll::Ready(closed) = &closed
            && !matches!(closed, Closed::DrainTimeout)
        {
            self.shared.stats().connections_cut.add(1);
        }
        closed
    }
}

/// Flushes the output, shuts down the write side and waits a limited time for the client to close, so
/// that the client receives the last bytes.
async fn linger<IO>(wire: &mut Wire<IO>, shared: &Shared)
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    let closing = async {
        poll_fn(|cx| shared.mux_no_wake(|mux| wire.poll_write(&mut mux.out, cx))).await?;
        wire.linger().await
    };
    let _ = tokio::time::timeout(LINGER_TIMEOUT, closing).await;
}

/// Writes pending output, with a budget for large responses. Returns whether all was written.
fn write<IO>(
    wire: &mut Wire<IO>,
    mux: &mut Mux,
    mut large: usize,
    cx: &mut Context<'_>,
) -> io::Result<bool>
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    let mut most = TURN_BYTES;
    loop {
        mux.pump(LONG_QUANTUM_BYTES, &mut large, cx);
        most = most.saturating_sub(mux.out.pending());
        match wire.poll_write(&mut mux.out, cx) {
            Poll::Ready(Err(e)) => return Err(e),
            _ if mux.sent.is_broken => return Err(io::ErrorKind::ConnectionAborted.into()),
            Poll::Pending => {
                // Encode more frames now, so that they can be written as soon as the socket has
                // room.
                let room =
                    if mux.wants_to_send_large() { LONG_QUANTUM_BYTES } else { mux.send_buffer() };
                mux.pump(room, &mut large, cx);
                return Ok(false);
            }
            Poll::Ready(Ok(())) if mux.wants_to_send() && most == 0 => {
                yield_to_others(cx);
                return Ok(true);
            }
            Poll::Ready(Ok(())) if mux.wants_to_send() => {}
            Poll::Ready(Ok(())) if mux.wants_to_send_large() && large > 0 => {}
            Poll::Ready(Ok(())) => return Ok(true),
        }
    }
}

/// Yields until the runtime has polled the sockets and run all ready tasks. A task that just wakes itself may run
/// dozens of times before the sockets are polled.
pub(crate) fn yield_to_others(cx: &mut Context<'_>) {
    let _ = pin!(tokio::task::yield_now()).poll(cx);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_greeting_is_a_preface_and_a_frame() {
        let whole = [&PREFACE[..], &[0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 1]].concat();
        for n in 0..whole.len() {
            assert_eq!(has_preface(&whole[..n]), None, "{n}");
        }
        assert_eq!(has_preface(&whole), Some(true));
        assert_eq!(has_preface(b"PRI * HTTP/1"), Some(false));
    }
}
