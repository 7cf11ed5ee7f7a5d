//! Spans, and the records that they leave in the queue when they end.

use std::borrow::Cow;
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::queue::SpanQueue;
use super::sampling::Parent;

/// Keys and error messages are cut off after this many bytes.
const TEXT_BYTES_MAX: usize = 512;

/// The value of an attribute.
pub enum Value {
    /// A string.
    Text(Cow<'static, str>),
    /// An integer.
    Int(i64),
    /// A boolean.
    Bool(bool),
}

/// The name and value of an attribute.
pub type Attribute = (&'static str, Value);

/// Copies the start of `bytes` as valid UTF-8. A collector refuses a whole batch for one invalid string.
pub fn bounded_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(TEXT_BYTES_MAX)]).into_owned()
}

/// The data of a span. Times are durations since 1970.
#[derive(Default)]
pub struct SpanRecord {
    /// The span's place in its trace.
    pub parent: Parent,
    /// The span's own ID.
    pub id: u64,
    /// The span's name.
    pub name: &'static str,
    /// Whether the span covers a whole gRPC call.
    pub is_call: bool,
    /// When the span began.
    pub start: Duration,
    /// When the span ended.
    pub end: Duration,
    /// The span's attributes.
    pub attributes: Vec<Attribute>,
    /// The names and times of the span's events.
    pub events: Vec<(&'static str, Duration)>,
    /// The error message, if the server has failed.
    pub error: Option<String>,
}

impl SpanRecord {
    /// Returns the approximate memory that the record takes.
    pub fn bytes(&self) -> usize {
        let texts = self.attributes.iter().map(|(_, value)| match value {
            Value::Text(Cow::Owned(text)) => text.capacity(),
            _ => 0,
        });
        size_of::<Self>()
            + self.attributes.capacity() * size_of::<Attribute>()
            + size_of_val(&self.events[..])
            + texts.sum::<usize>()
            + self.error.as_ref().map_or(0, String::len)
            + self.parent.state.as_deref().map_or(0, str::len)
    }
}

/// A running span. Dropping the span ends it and queues it for export.
pub struct Span {
    pub(super) record: SpanRecord,
    /// The start by the monotonic clock, so that a step of the wall clock changes no duration.
    pub(super) began: Instant,
    queue: Arc<SpanQueue>,
}

impl Span {
    /// Starts the span of a gRPC call.
    pub(super) fn of_call(queue: &Arc<SpanQueue>, parent: Parent, name: &'static str) -> Self {
        let start = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let id = fastrand::u64(1..);
        let record = SpanRecord { parent, id, name, is_call: true, start, ..SpanRecord::default() };
        Self { record, began: Instant::now(), queue: Arc::clone(queue) }
    }

    /// Starts a child span.
    pub(super) fn child(&self, name: &'static str, attributes: Vec<Attribute>) -> Self {
        let began = Instant::now();
        let record = SpanRecord { attributes, ..self.child_record(name, began) };
        Self { record, began, queue: Arc::clone(&self.queue) }
    }

    /// Adds a child span that has already ended.
    pub(super) fn add_past_child(&self, name: &'static str, began: Instant, ended: Instant) {
        self.queue.push(SpanRecord { end: self.time(ended), ..self.child_record(name, began) });
    }

    /// Adds an event.
    pub(super) fn add_event(&mut self, name: &'static str, at: Instant) {
        self.record.events.push((name, self.time(at)));
    }

    fn child_record(&self, name: &'static str, began: Instant) -> SpanRecord {
        SpanRecord {
            parent: Parent { span_id: Some(self.record.id), ..self.record.parent.clone() },
            id: fastrand::u64(1..),
            name,
            start: self.time(began),
            ..SpanRecord::default()
        }
    }

    fn time(&self, at: Instant) -> Duration {
        self.record.start + at.saturating_duration_since(self.began)
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        self.record.end = self.time(Instant::now());
        self.queue.push(mem::take(&mut self.record));
    }
}
