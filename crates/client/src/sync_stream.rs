//! A boxed stream that is `Sync`.

use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll};

use futures_core::Stream;

use crate::kv::BoxStream;

/// Makes any stream `Sync`, so that a task can await `&self` methods of a struct that has the stream.
/// The mutex is never locked, because polling needs `&mut self`.
pub(crate) struct SyncStream<T>(Mutex<BoxStream<T>>);

impl<T> SyncStream<T> {
    pub fn new(stream: impl Stream<Item = T> + Send + 'static) -> SyncStream<T> {
        SyncStream(Mutex::new(Box::pin(stream)))
    }

    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<T>> {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner).as_mut().poll_next(cx)
    }
}
