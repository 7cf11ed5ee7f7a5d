//! The threads of one server, so that all can be joined when it ends.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{Builder, JoinHandle, Thread};

/// Starts threads and keeps their handles. Clones share them.
#[derive(Clone, Default)]
pub struct ThreadGroup(Arc<Mutex<Vec<JoinHandle<()>>>>);

impl ThreadGroup {
    /// Starts a thread. A panic ends that thread alone.
    pub fn spawn(&self, name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<Thread> {
        self.spawn_with(Builder::new().name(name.into()), body)
    }

    /// Like `spawn`, with the thread options in `builder`.
    pub fn spawn_with(
        &self,
        builder: Builder,
        body: impl FnOnce() + Send + 'static,
    ) -> io::Result<Thread> {
        let handle = builder.spawn(body)?;
        let thread = handle.thread().clone();
        let mut handles = self.handles();
        // Background jobs come and go; an ended thread keeps its stack until it is joined.
        handles.extract_if(.., |handle| handle.is_finished()).for_each(|ended| drop(ended.join()));
        handles.push(handle);
        Ok(thread)
    }

    /// Waits until all threads have ended, also those that are started meanwhile.
    pub fn join_all(&self) {
        loop {
            let Some(handle) = self.handles().pop() else { return };
            // Ignore a panic here, because the code that started the thread has already handled it.
            let _ = handle.join();
        }
    }

    fn handles(&self) -> MutexGuard<'_, Vec<JoinHandle<()>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_thread_that_another_one_starts_is_joined_too() {
        let group = ThreadGroup::default();
        let (sender, received) = mpsc::channel();
        let inner = group.clone();
        let outer = move || drop(inner.spawn("inner", move || sender.send(7).unwrap()));
        group.spawn("outer", outer).unwrap();
        group.join_all();
        assert_eq!(received.try_iter().collect::<Vec<_>>(), [7]);
        assert_eq!(received.try_recv(), Err(mpsc::TryRecvError::Disconnected));
    }
}
