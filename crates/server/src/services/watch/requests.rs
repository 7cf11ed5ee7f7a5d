//! Reads the requests of a watch stream, and gives the thread's other tasks a turn between them.

use bytes::Bytes;
use etch_rpc::{MessageStream, Status};

/// The most requests that a stream reads before it yields.
const REQUESTS_PER_TURN: usize = 32;

/// The requests of a watch stream. Thousands of requests can be ready at once, and neither reading nor answering them
/// has to wait.
pub(super) struct Requests {
    messages: MessageStream,
    read_in_turn: usize,
}

impl Requests {
    pub(super) fn new(messages: MessageStream) -> Self {
        Self { messages, read_in_turn: 0 }
    }

    /// Returns the next request, or `None` once the client has half-closed the stream. This method is cancel safe.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if self.read_in_turn == REQUESTS_PER_TURN {
            tokio::task::yield_now().await;
            self.read_in_turn = 0;
        }
        let message = self.messages.next().await;
        self.read_in_turn += 1;
        message
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_stream_yields_although_more_requests_are_ready() {
        let (sender, receiver) = tokio::sync::mpsc::channel(100);
        (0..100).for_each(|_| sender.try_send(Ok(Bytes::new())).unwrap());
        let mut requests = None;
        let _stream = etch_rpc::local_stream(receiver, |messages, _| {
            requests = Some(Requests::new(messages));
            Box::pin(std::future::pending())
        });
        let mut requests = requests.unwrap();
        let ready = std::iter::from_fn(|| requests.next().now_or_never());
        assert_eq!(ready.count(), REQUESTS_PER_TURN);
        assert!(requests.next().await.unwrap().is_some());
    }
}
