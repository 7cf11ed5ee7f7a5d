//! The timeouts of a connection: sends keep-alive pings, disconnects clients that do not read, and
//! limits the duration of a graceful shutdown.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;

use tokio::time::Sleep;

use crate::closed::Closed;
use crate::shared::Shared;

/// Returns the current time on tokio's clock, which tests can pause.
pub(crate) fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// The inputs for computing the connection's next timeout.
pub(crate) struct Due {
    /// When writes to the socket became blocked, if they are blocked now.
    pub(crate) blocked: Option<Instant>,
    /// The deadline of the graceful shutdown, if one has begun.
    pub(crate) drain_ends: Option<Instant>,
    /// When to check next for unary calls whose deadline has expired.
    pub(crate) deadline: Option<Instant>,
}

/// The connection's timer, for keep-alive pings, write stalls and the deadline of a graceful
/// shutdown. A later deadline rearms the timer only after it has fired, not on every poll.
pub(crate) struct Clock {
    heard: Instant,
    pinged: Option<Instant>,
    timer: Option<Pin<Box<Sleep>>>,
    armed: Option<Instant>,
}

impl Clock {
    pub(crate) fn new() -> Clock {
        Clock { heard: now(), pinged: None, timer: None, armed: None }
    }

    pub(crate) fn heard(&mut self, now: Instant) {
        self.heard = now;
        self.pinged = None;
    }

    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        shared: &Shared,
        due: &Due,
    ) -> Poll<Closed> {
        let limits = &shared.limits;
        let Due { blocked, drain_ends, deadline } = *due;
        let stalls = blocked.zip(limits.write_stall_timeout).map(|(at, wait)| at + wait);
        let ping_ends = self.pinged.map(|at| at + limits.keepalive_timeout);
        for (at, closed) in [
            (stalls, Closed::WriteStall),
            (ping_ends, Closed::KeepaliveTimeout),
            (drain_ends, Closed::DrainTimeout),
        ] {
            if at.is_some_and(|at| at <= now) {
                return Poll::Ready(closed);
            }
        }
        let mut ping_due = None;
        if let (None, Some(interval)) = (ping_ends, limits.keepalive_interval) {
            ping_due = Some(self.heard + interval);
            if self.heard + interval <= now {
                shared.mux(|mux| mux.ping());
                self.pinged = Some(now);
                ping_due = Some(now + limits.keepalive_timeout);
            }
        }
        let next = [stalls, ping_ends, drain_ends, ping_due, deadline];
        let next = next.into_iter().flatten().min();
        self.arm(cx, now, next);
        Poll::Pending
    }

    fn arm(&mut self, cx: &mut Context<'_>, now: Instant, next: Option<Instant>) {
        let Some(next) = next else { return };
        // If the timer is already set to an earlier time, leave it. It then fires without effect,
        // and is set again.
        if self.armed.is_some_and(|armed| armed <= next && armed > now) {
            return;
        }
        self.armed = Some(next);
        match &mut self.timer {
            Some(timer) => timer.as_mut().reset(next.into()),
            None => self.timer = Some(Box::pin(tokio::time::sleep_until(next.into()))),
        }
        if let Some(timer) = &mut self.timer
            && timer.as_mut().poll(cx).is_ready()
        {
            cx.waker().wake_by_ref();
        }
    }
}
