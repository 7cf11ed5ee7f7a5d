//! Wakes the watch streams of a network thread: one stream, all streams, or the streams that a compaction concerns.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;

use tokio::sync::Notify;

/// Wakes one watch stream.
#[derive(Default)]
pub struct StreamWaker {
    notify: Notify,
    /// Whether a watcher of the stream has asked for progress notifications, which a compaction makes due.
    pub wants_progress: Cell<bool>,
}

impl StreamWaker {
    /// Waits until the stream is woken. Returns at once if the stream was woken since the last call.
    pub async fn woken(&self) {
        self.notify.notified().await;
    }
}

/// The wakers of a thread's watch streams, by token.
#[derive(Default)]
pub(super) struct StreamWakers {
    wakers: RefCell<HashMap<u64, Rc<StreamWaker>>>,
    next_token: Cell<u64>,
}

impl StreamWakers {
    /// Registers a stream, and returns its token and its waker.
    pub fn add(&self) -> (u64, Rc<StreamWaker>) {
        let token = self.next_token.replace(self.next_token.get() + 1);
        let waker = Rc::new(StreamWaker::default());
        self.wakers.borrow_mut().insert(token, Rc::clone(&waker));
        (token, waker)
    }

    pub fn remove(&self, token: u64) {
        self.wakers.borrow_mut().remove(&token);
    }

    /// Wakes one stream, unless it has ended.
    pub fn wake(&self, token: u64) {
        if let Some(waker) = self.wakers.borrow().get(&token) {
            waker.notify.notify_one();
        }
    }

    pub fn wake_all(&self) {
        self.wakers.borrow().values().for_each(|waker| waker.notify.notify_one());
    }

    /// Wakes the streams that want progress notifications. A compaction also concerns the streams that read history
    /// or are dismissed, but those streams poll anyway.
    pub fn wake_after_compaction(&self) {
        let wakers = self.wakers.borrow();
        let concerned = wakers.values().filter(|waker| waker.wants_progress.get());
        concerned.for_each(|waker| waker.notify.notify_one());
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_compaction_wakes_only_the_streams_that_want_progress_notifications() {
        let wakers = StreamWakers::default();
        let streams: Vec<_> = (0..100).map(|_| wakers.add()).collect();
        let woken = || -> Vec<u64> {
            let woken = streams.iter().filter(|(_, waker)| waker.woken().now_or_never().is_some());
            woken.map(|(token, _)| *token).collect()
        };
        streams[7].1.wants_progress.set(true);
        wakers.wake_after_compaction();
        assert_eq!(woken(), [7]);
        wakers.wake_all();
        assert_eq!(woken().len(), 100);
    }
}
