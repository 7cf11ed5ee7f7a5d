//! The event loop of one connection: reads all calls that have arrived, passes them to the handler, and
//! writes all finished responses. Not here: frames (`codec`), the meaning of headers (`http2`), limits
//! against floods (`flood`).

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite};

use crate::call::{Handler, Peer};
use crate::clock::{Clock, Due, now};
use crate::codec::frame::{FrameHead, HEAD, ProtocolError, Reason};
use crate::codec::{Event, Mux};
use crate::deadline::Open as Overdue;
use crate::flood::{Judge, Verdict};
use crate::intake::Intake;
use crate::limits::Limits;
use crate::quantum::{LONG_QUANTUM_BYTES, QUANTUM, Quantum};
use crate::shared::{Open, Shared};
use crate::sniff::PREFACE;
use crate::wire::Wire;

/// How long a client may take to read the last bytes and close its side.
const LINGER: Duration = Duration::from_secs(1);
/// So much is written in a turn before others are due.
const TURN: usize = 1024 * 1024;

thread_local! {
    /// Room for what came in, one for all connections of a thread.
    static EVENTS: RefCell<Vec<Event>> = const { RefCell::new(Vec::new()) };
}

/// Why a connection ended.
#[derive(Debug)]
pub enum Closed {
    /// The client closed it, or it was drained.
    Done,
    /// No HTTP/2 preface and settings in time, or none at all.
    Handshake(Option<ProtocolError>),
    /// The client broke the rules of HTTP/2.
    Error(ProtocolError),
    /// The socket failed.
    Io(io::Error),
    /// Pings in haste.
    TooManyPings,
    /// Resets or control frames in masses.
    Flood,
    /// The client did not read what we wrote in the time allowed.
    WriteStall,
    /// Our ping was not answered in time.
    KeepaliveTimeout,
    /// Calls were still open when the grace of the drain was over.
    DrainTimeout,
}

/// Serves one connection until it ends. `drain` is a future that completes
/// when the server wants to stop: the client is told to go elsewhere, calls
/// may end within the grace (those that only wait have a shorter one), and then
/// the connection is closed.
///
/// To be run where `spawn_local` works: on a `LocalRuntime`, or inside a `LocalSet`.
pub async fn serve_connection<IO, H>(
    io: IO,
    handler: Rc<H>,
    peer: Peer,
    limits: Rc<Limits>,
    drain: impl Future<Output = ()> + 'static,
) -> Closed
where
    IO: AsyncRead + AsyncWrite + Unpin + 'static,
    H: Handler,
{
    let shared = Rc::new(Shared::new(limits.clone(), peer, handler.clone()));
    let mut wire = Wire::new(io);
    if let Err(closed) = handshake(&mut wire, &shared).await {
        return closed;
    }
    let _open = Open::new(shared.clone());
    let mut connection = Connection {
        wire,
        intake: Intake::new(handler.clone(), shared.clone()),
        handler,
        shared,
        judge: Judge::new(&limits, now()),
        paused: false,
        turn_read: 0,
        clock: Clock::new(),
        drain: Some(Box::pin(drain)),
        ending: None,
    };
    let closed = poll_fn(|cx| connection.poll(cx)).await;
    connection.wire.count(connection.handler.stats());
    // A socket that is closed while something comes in takes back what its client has not received yet.
    let lingers = match closed {
        Closed::TooManyPings | Closed::Flood | Closed::Error(_) | Closed::DrainTimeout => true,
        Closed::Done => connection.ending.is_some(),
        _ => false,
    };
    if lingers {
        let _ = tokio::time::timeout(LINGER, connection.linger()).await;
    }
    closed
}

/// Our settings out, the client's preface and the whole of its settings in.
async fn handshake<IO>(wire: &mut Wire<IO>, shared: &Shared) -> Result<(), Closed>
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    let greeting = poll_fn(|cx| {
        if let Poll::Ready(Err(e)) = shared.quietly(|mux| wire.poll_write(&mut mux.out, cx)) {
            return Poll::Ready(Err(Closed::Io(e)));
        }
        loop {
            match has_greeted(wire.input()) {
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
    let greeted = tokio::time::timeout(shared.limits.handshake_timeout, greeting).await;
    greeted.unwrap_or(Err(Closed::Handshake(None)))?;
    let _ = wire.input().split_to(PREFACE.len());
    Ok(())
}

const NO_PREFACE: ProtocolError =
    ProtocolError { reason: Reason::PROTOCOL_ERROR, text: "no preface of HTTP/2" };

/// Whether the preface and a frame behind it stand there; `None` while that is open.
fn has_greeted(input: &[u8]) -> Option<bool> {
    let n = input.len().min(PREFACE.len());
    if input[..n] != PREFACE[..n] {
        return Some(false);
    }
    let frame = input.get(PREFACE.len()..)?;
    let head = FrameHead::parse(frame)?;
    // One that is too large is refused as any frame is.
    (head.len > crate::codec::frame::MAX_FRAME || frame.len() >= HEAD + head.len).then_some(true)
}

struct Connection<IO, H> {
    wire: Wire<IO>,
    handler: Rc<H>,
    shared: Rc<Shared>,
    intake: Intake<H>,
    judge: Judge,
    /// Nothing is read: the client does not take our answers.
    paused: bool,
    /// Bytes read in this turn.
    turn_read: usize,
    clock: Clock,
    drain: Option<Pin<Box<dyn Future<Output = ()>>>>,
    ending: Option<Ending>,
}

/// A drain that has begun.
struct Ending {
    /// When it is over at the latest.
    latest: Instant,
    /// When it is over if no call does more than wait.
    idle: Instant,
    /// Some did, when this was last looked at.
    was_busy: bool,
}

impl Ending {
    fn new(now: Instant, limits: &Limits) -> Ending {
        Ending { latest: now + limits.drain_grace, idle: now, was_busy: true }
    }

    /// When it is over, as things are.
    fn ends(&mut self, now: Instant, is_busy: bool, limits: &Limits) -> Instant {
        if std::mem::replace(&mut self.was_busy, is_busy) {
            self.idle = now + limits.drain_idle_grace;
        }
        if is_busy { self.latest } else { self.latest.min(self.idle) }
    }
}

impl<IO, H> Connection<IO, H>
where
    IO: AsyncRead + AsyncWrite + Unpin + 'static,
    H: Handler,
{
    /// One turn: read and hand over, answer, write, judge.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Closed> {
        self.shared.run(cx.waker());
        self.poll_drain(cx);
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
        if written && self.shared.quietly(|mux| mux.is_drained()) {
            return Poll::Ready(Closed::Done);
        }
        self.balance(written, cx);
        self.judge(cx)
    }

    /// Takes what has come in; says when the connection is over.
    fn read(&mut self, cx: &mut Context<'_>) -> Option<Closed> {
        self.turn_read = 0;
        // The handshake may have read more than its part.
        let mut over = self.take_in();
        while over.is_none() && !self.paused {
            if self.turn_read >= self.shared.limits.read_per_turn {
                let_others_go_first(cx);
                break;
            }
            match self.wire.poll_read(cx) {
                Poll::Pending => break,
                Poll::Ready(Ok(0)) => over = Some(Closed::Done),
                Poll::Ready(Err(e)) => over = Some(Closed::Io(e)),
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

    /// Writes what there is; says whether the socket took it all.
    fn write(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        let wire = &mut self.wire;
        self.shared.quietly(|mux| {
            if std::mem::take(&mut mux.has_sent_small) {
                QUANTUM.with_borrow_mut(Quantum::small_sent);
            }
            mux.resume_waiting();
            if !mux.wants_to_send_large() {
                return write(wire, mux, 0, cx);
            }
            let quantum = QUANTUM.with_borrow_mut(|quantum| quantum.begin(now()));
            let written = write(wire, mux, quantum, cx)?;
            if written && mux.wants_to_send_large() {
                let_others_go_first(cx);
            }
            Ok(written)
        })
    }

    /// While the socket does not keep up and there is much to write, nothing
    /// more is read. Large answers alone are never that much: their client is
    /// heard while it takes them.
    fn balance(&mut self, written: bool, cx: &mut Context<'_>) {
        let full = self.shared.quietly(|mux| {
            let waits = mux.out.pending();
            waits >= mux.send_buffer() || (waits >= LONG_QUANTUM_BYTES && mux.wants_to_send())
        });
        let was_paused = std::mem::replace(&mut self.paused, !written && full);
        if was_paused && !self.paused {
            // Nobody has asked the socket meanwhile, so that it would wake nobody.
            cx.waker().wake_by_ref();
        }
    }

    fn poll_drain(&mut self, cx: &mut Context<'_>) {
        if let Some(drain) = &mut self.drain
            && drain.as_mut().poll(cx).is_ready()
        {
            self.drain = None;
            self.ending = Some(Ending::new(now(), &self.shared.limits));
            self.shared.drain();
        }
    }

    /// Holds the client to the limits, and looks at the clock.
    fn judge(&mut self, cx: &mut Context<'_>) -> Poll<Closed> {
        let now = now();
        if self.turn_read > 0 {
            self.clock.heard(now);
        }
        let calls = self.shared.calls();
        let judge = &mut self.judge;
        let verdict = self.shared.quietly(|mux| {
            let counts = mux.take_counts();
            judge.judge(&counts, calls, &mut mux.sent, now)
        });
        let (closed, why) = match verdict {
            Verdict::Fine => return self.look_at_clock(now, cx),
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

    fn look_at_clock(&mut self, now: Instant, cx: &mut Context<'_>) -> Poll<Closed> {
        let over = self.shared.deadlines.borrow_mut().over(now);
        for key in over.into_iter().filter_map(Overdue::end) {
            self.intake.gone(key);
        }
        let (is_busy, limits) = (self.shared.is_busy(), &self.shared.limits);
        let due = Due {
            blocked: self.wire.blocked_since(),
            drain_ends: self.ending.as_mut().map(|ending| ending.ends(now, is_busy, limits)),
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

    /// Says goodbye so that the last bytes arrive. To be run under a timeout.
    async fn linger(&mut self) -> io::Result<()> {
        let (wire, shared) = (&mut self.wire, &self.shared);
        poll_fn(|cx| shared.quietly(|mux| wire.poll_write(&mut mux.out, cx))).await?;
        self.wire.linger().await
    }
}

/// Writes what there is, with so many bytes of large answers at the most; says whether the socket took it all.
fn write<IO>(
    wire: &mut Wire<IO>,
    mux: &mut Mux,
    mut large: usize,
    cx: &mut Context<'_>,
) -> io::Result<bool>
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    let mut most = TURN;
    loop {
        mux.pump(LONG_QUANTUM_BYTES, &mut large, cx);
        most = most.saturating_sub(mux.out.pending());
        match wire.poll_write(&mut mux.out, cx) {
            Poll::Ready(Err(e)) => return Err(e),
            _ if mux.sent.is_broken => return Err(io::ErrorKind::ConnectionAborted.into()),
            Poll::Pending => {
                // What is made now leaves as soon as there is room.
                let room =
                    if mux.wants_to_send_large() { LONG_QUANTUM_BYTES } else { mux.send_buffer() };
                mux.pump(room, &mut large, cx);
                return Ok(false);
            }
            Poll::Ready(Ok(())) if mux.wants_to_send() && most == 0 => {
                let_others_go_first(cx);
                return Ok(true);
            }
            Poll::Ready(Ok(())) if mux.wants_to_send() => {}
            Poll::Ready(Ok(())) if mux.wants_to_send_large() && large > 0 => {}
            Poll::Ready(Ok(())) => return Ok(true),
        }
    }
}

/// Has the task go on once all others have run that are ready, those with them for which the sockets have something by
/// then. A task that simply wakes itself may run dozens of times before the sockets are looked at.
pub(crate) fn let_others_go_first(cx: &mut Context<'_>) {
    let _ = pin!(tokio::task::yield_now()).poll(cx);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_greeting_is_a_preface_and_a_frame() {
        let whole = [&PREFACE[..], &[0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 1]].concat();
        for n in 0..whole.len() {
            assert_eq!(has_greeted(&whole[..n]), None, "{n}");
        }
        assert_eq!(has_greeted(&whole), Some(true));
        assert_eq!(has_greeted(b"PRI * HTTP/1"), Some(false));
    }
}
