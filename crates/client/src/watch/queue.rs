//! The buffer between a stream's task and one watch's reader. The task enforces the buffer's size
//! limit.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use futures_core::Stream;
use tokio::sync::mpsc::UnboundedSender;

use super::WatchResponse;
use super::stream::Command;
use crate::error::{Error, Result};
use crate::waiter::Waiter;

/// The buffered responses of one watch, shared by the stream's task and the watch's reader.
#[derive(Default)]
pub(super) struct Queue(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    responses: VecDeque<WatchResponse>,
    /// The total number of events in `responses`.
    events: usize,
    reader: Waiter,
    /// The error that ends the watch, which the reader gets after all buffered responses.
    end: Option<Error>,
    /// Whether the watch is paused because its buffer was full. A paused watch is canceled on the
    /// server, and is created again when the buffer is empty.
    parked: bool,
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether `events` more events fit within `bound`. An empty buffer accepts a response
    /// of any size.
    pub fn fits(&self, events: usize, bound: usize) -> bool {
        let inner = self.lock();
        inner.responses.is_empty() || inner.events + events <= bound
    }

    /// Adds a response.
    pub fn push(&self, response: WatchResponse) {
        let mut inner = self.lock();
        inner.events += response.events.len();
        inner.responses.push_back(response);
        inner.reader.wake();
    }

    /// Ends the watch after the buffered responses.
    pub fn end(&self, error: Error) {
        let mut inner = self.lock();
        inner.end.get_or_insert(error);
        inner.reader.wake();
    }

    /// Marks the watch as paused until the buffer is empty. Returns false, without pausing, if the
    /// buffer is empty already.
    pub fn park(&self) -> bool {
        let mut inner = self.lock();
        inner.parked = !inner.responses.is_empty();
        inner.parked
    }
}

/// The receiving end of a watch's buffer. Dropping the reader cancels the watch.
pub(super) struct Reader {
    pub queue: Arc<Queue>,
    /// The client-side ID by which the stream's task knows this watch.
    pub key: u64,
    pub commands: UnboundedSender<Command>,
    pub ended: bool,
}

impl Stream for Reader {
    type Item = Result<WatchResponse>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let queue = self.queue.clone();
        let mut inner = queue.lock();
        if let Some(response) = inner.responses.pop_front() {
            inner.events -= response.events.len();
            if inner.parked && inner.responses.is_empty() {
                inner.parked = false;
                let _ = self.commands.send(Command::Unpark(self.key));
            }
            return Poll::Ready(Some(Ok(response)));
        }
        if let Some(error) = inner.end.take() {
            self.ended = true;
            return Poll::Ready(Some(Err(error)));
        }
        inner.reader.wait(cx)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let _ = self.commands.send(Command::Cancel(self.key));
    }
}
