//! How an HTTP/2 connection follows its [`StopSignal`]: when it sends a GOAWAY, and when it closes.

use std::task::Context;
use std::time::Instant;

use crate::call::LocalFuture;
use crate::shared::Shared;
use crate::stop::{FLUSH_TIME, Stage, StopSignal};

/// The state of one connection in a stop.
pub(crate) struct Ending {
    /// The next stage that the connection acts on, and the future that waits for that stage.
    next: Option<(Stage, LocalFuture<()>)>,
    /// When a dismissed connection closes if it has no running request. A client that reads and
    /// answers the GOAWAY has closed the connection before.
    idle_deadline: Option<Instant>,
    was_busy: bool,
}

fn wait_for(stop: &StopSignal, stage: Stage) -> Option<(Stage, LocalFuture<()>)> {
    Some((stage, Box::pin(stop.reached(stage))))
}

impl Ending {
    pub(crate) fn new(stop: &StopSignal) -> Self {
        Self { next: wait_for(stop, Stage::Finishing), idle_deadline: None, was_busy: false }
    }

    /// Returns whether the connection has sent a GOAWAY for a stop.
    pub(crate) fn has_begun(&self) -> bool {
        !matches!(self.next, Some((Stage::Finishing, _)))
    }

    /// Acts on the stages that the connection has reached since the last call.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, shared: &Shared) {
        let stop = &shared.peer.stop;
        while let Some((stage, reached)) = &mut self.next
            && reached.as_mut().poll(cx).is_ready()
        {
            self.next = match stage {
                Stage::Finishing => {
                    shared.drain();
                    wait_for(stop, Stage::Dismissed)
                }
                Stage::Dismissed => {
                    // This makes `deadline` start the idle time.
                    self.was_busy = true;
                    wait_for(stop, Stage::Expired)
                }
                Stage::Closing | Stage::Expired => None,
            };
        }
    }

    /// Reports the running requests to the stop, and returns when the connection must close.
    pub(crate) fn deadline(&mut self, now: Instant, shared: &Shared) -> Option<Instant> {
        if !self.has_begun() {
            return None;
        }
        let stop = &shared.peer.stop;
        stop.set_requests(shared.requests());
        match self.next {
            None => return Some(now),
            Some((Stage::Dismissed, _)) => return None,
            Some(_) => {}
        }
        let is_busy = stop.is_busy();
        if std::mem::replace(&mut self.was_busy, is_busy) {
            self.idle_deadline = Some(now + stop.stream_grace() + FLUSH_TIME);
        }
        self.idle_deadline.filter(|_| !is_busy)
    }
}
