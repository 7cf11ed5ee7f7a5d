//! Adapts a channel to the request side of a bidirectional gRPC stream.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_core::Stream;
use tokio::sync::mpsc::UnboundedReceiver;

/// A channel's receiver as a stream. The channel is unbounded, but the number of watches or leases
/// limits how many requests are queued.
pub(crate) struct Requests<T>(pub UnboundedReceiver<T>);

impl<T> Stream for Requests<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        self.0.poll_recv(cx)
    }
}
