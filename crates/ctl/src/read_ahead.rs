//! Keeps reading a stream while its consumer is slow.
//!
//! A watch or a range that is not read falls behind, and fails at the next compaction. etcdctl
//! avoids that with a buffer that has no limit.

use std::sync::Arc;

use etch_client::{Error, GetResponse, WatchResponse};
use futures_util::{Stream, StreamExt as _};
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::AbortHandle;

/// The memory for the responses of one stream that wait for the consumer. When it is used up, the
/// stream is not read until the consumer has taken a response.
const BUFFER_BYTES: u32 = 512 << 20;

/// A response that can wait in a [`ReadAhead`].
pub trait Response: Send + 'static {
    /// Frees the response's spare capacity, and returns about how many bytes of the heap it uses.
    fn shrink(&mut self) -> usize;
}

impl Response for WatchResponse {
    fn shrink(&mut self) -> usize {
        shrink(&mut self.events)
    }
}

impl Response for GetResponse {
    fn shrink(&mut self) -> usize {
        shrink(&mut self.kvs)
    }
}

fn shrink<M: Message>(messages: &mut Vec<M>) -> usize {
    messages.shrink_to_fit();
    messages.iter().map(|message| size_of::<M>() + message.encoded_len()).sum()
}

/// A stream that a background task reads into a buffer. Dropping it drops the stream.
pub struct ReadAhead<T> {
    buffer: mpsc::UnboundedReceiver<(Result<T, Error>, OwnedSemaphorePermit)>,
    reader: AbortHandle,
}

impl<T: Response> ReadAhead<T> {
    /// Starts reading `stream`. Must be called within the runtime.
    pub fn new(stream: impl Stream<Item = Result<T, Error>> + Send + Unpin + 'static) -> Self {
        Self::with_limit(stream, BUFFER_BYTES)
    }

    fn with_limit(
        mut stream: impl Stream<Item = Result<T, Error>> + Send + Unpin + 'static,
        limit: u32,
    ) -> Self {
        let (sender, buffer) = mpsc::unbounded_channel();
        let room = Arc::new(Semaphore::new(limit as usize));
        let reader = tokio::spawn(async move {
            while let Some(mut item) = stream.next().await {
                let bytes = size_of_val(&item) + item.as_mut().map_or(0, Response::shrink);
                // A response above the limit waits for an empty buffer.
                let bytes = u32::try_from(bytes).unwrap_or(limit).min(limit);
                let Ok(permit) = Arc::clone(&room).acquire_many_owned(bytes).await else { return };
                // If the receiver is gone, this task is about to be aborted.
                let _ = sender.send((item, permit));
            }
        });
        Self { buffer, reader: reader.abort_handle() }
    }

    /// Returns the stream's next item, or `None` after the last.
    pub async fn next(&mut self) -> Option<Result<T, Error>> {
        self.buffer.recv().await.map(|(item, _permit)| item)
    }
}

impl<T> Drop for ReadAhead<T> {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use etch_client::KeyValue;
    use futures_util::stream;

    use super::*;

    #[tokio::test]
    async fn a_stream_is_read_up_to_the_limit_and_arrives_whole() {
        let sizes = [30_000, 30_000, 30_000, 30_000, 500_000, 1];
        let read = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&read);
        let responses = stream::iter(sizes).map(move |size| {
            counter.fetch_add(1, Ordering::Relaxed);
            let kv = KeyValue { value: vec![0; size].into(), ..KeyValue::default() };
            Ok(GetResponse { kvs: vec![kv], ..GetResponse::default() })
        });
        let failure = stream::iter([Err(Error::Closed)]);
        let mut ahead = ReadAhead::with_limit(responses.chain(failure), 100_000);
        while read.load(Ordering::Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
        // Three responses are in the buffer, and the fourth waits for room.
        assert_eq!(read.load(Ordering::Relaxed), 4);
        for size in sizes {
            let response = ahead.next().await.expect("an item").expect("a response");
            assert_eq!(response.kvs[0].value.len(), size);
        }
        assert!(matches!(ahead.next().await, Some(Err(Error::Closed))));
        assert!(ahead.next().await.is_none());
    }
}
