//! The bounded queue of ended spans, between the network threads and the export thread.

use std::collections::VecDeque;
use std::sync::Arc;

use etch_member::metrics::Metrics;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::span::SpanRecord;

/// The most spans in one export. With the largest spans, that is half of a collector's default limit of 4 MiB.
pub const BATCH_SPANS_MAX: usize = 512;
/// The memory of the queued spans. Further spans are dropped.
const QUEUE_BYTES_MAX: usize = 4 << 20;

/// The spans that wait to be exported.
pub struct SpanQueue {
    queued: Mutex<Queued>,
    /// Notified when the queue has a full batch.
    pub filled: Notify,
    metrics: Arc<Metrics>,
}

#[derive(Default)]
struct Queued {
    spans: VecDeque<SpanRecord>,
    bytes: usize,
}

impl SpanQueue {
    /// Creates an empty queue.
    pub fn new(metrics: Arc<Metrics>) -> Self {
        Self { queued: Mutex::default(), filled: Notify::new(), metrics }
    }

    /// Adds a span, or drops the span if the queue is full.
    pub fn push(&self, span: SpanRecord) {
        let bytes = span.bytes();
        let mut queued = self.queued.lock();
        if queued.bytes + bytes > QUEUE_BYTES_MAX {
            return self.count_dropped(1);
        }
        queued.bytes += bytes;
        queued.spans.push_back(span);
        let has_filled = queued.spans.len() == BATCH_SPANS_MAX;
        drop(queued);
        if has_filled {
            self.filled.notify_one();
        }
    }

    /// Removes the oldest spans, up to [`BATCH_SPANS_MAX`].
    pub fn take_batch(&self) -> Vec<SpanRecord> {
        let mut queued = self.queued.lock();
        let count = queued.spans.len().min(BATCH_SPANS_MAX);
        let batch: Vec<SpanRecord> = queued.spans.drain(..count).collect();
        queued.bytes -= batch.iter().map(SpanRecord::bytes).sum::<usize>();
        batch
    }

    /// Counts spans that will not reach the collector.
    pub fn count_dropped(&self, spans: usize) {
        self.metrics.server.spans_dropped.add(spans as u64);
    }
}
