//! Decides which calls are traced, and reads the W3C headers `traceparent` and `tracestate`.

use std::sync::Arc;

use http::{HeaderMap, HeaderName};

static TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
/// A longer `tracestate` is left out, as the W3C recommendation allows.
const STATE_BYTES_MAX: usize = 512;

/// The place of a span in its trace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parent {
    /// The ID of the trace.
    pub trace_id: u128,
    /// The ID of the parent span, or `None` for the first span of a trace.
    pub span_id: Option<u64>,
    /// The client's `tracestate` header.
    pub state: Option<Arc<str>>,
}

/// etcd's sampler: it follows the client's decision, and samples a share of the other calls.
pub struct Sampler {
    /// A new trace is sampled if the low 64 bits of its ID are below this bound.
    bound: u128,
}

impl Sampler {
    /// Creates a sampler for `--distributed-tracing-sampling-rate`.
    pub fn new(per_million: u64) -> Self {
        Self { bound: (u128::from(per_million) << 64) / 1_000_000 }
    }

    /// Returns the parent of a call's span, or `None` if the call is not sampled.
    pub fn sample(&self, headers: &HeaderMap) -> Option<Parent> {
        let given = headers.get(&TRACEPARENT).and_then(|value| parse(value.as_bytes()));
        if let Some((parent, is_sampled)) = given {
            return is_sampled.then(|| Parent { state: state(headers), ..parent });
        }
        let low = u128::from(fastrand::u64(..));
        let trace_id = || u128::from(fastrand::u64(1..)) << 64 | low;
        (low < self.bound).then(|| Parent { trace_id: trace_id(), ..Parent::default() })
    }
}

/// Parses a `traceparent` header into the parent and its flag `sampled`.
fn parse(header: &[u8]) -> Option<(Parent, bool)> {
    let mut fields = header.split(|byte| *byte == b'-');
    let mut next = |digits: usize| hex(fields.next().filter(|field| field.len() == digits)?);
    let version = next(2).filter(|version| *version != 0xff)?;
    let trace_id = next(32).filter(|id| *id != 0)?;
    let span_id = next(16).filter(|id| *id != 0)?;
    let flags = next(2)?;
    // Only later versions may have more fields.
    if version == 0 && fields.next().is_some() {
        return None;
    }
    Some((Parent { trace_id, span_id: u64::try_from(span_id).ok(), state: None }, flags & 1 == 1))
}

/// Parses up to 32 hexadecimal digits in lower case.
fn hex(digits: &[u8]) -> Option<u128> {
    digits.iter().try_fold(0, |number: u128, digit| {
        let value = char::from(*digit).to_digit(16).filter(|_| !digit.is_ascii_uppercase())?;
        Some(number << 4 | u128::from(value))
    })
}

fn state(headers: &HeaderMap) -> Option<Arc<str>> {
    let state = headers.get("tracestate").filter(|state| state.len() <= STATE_BYTES_MAX)?;
    state.to_str().ok().map(Arc::from)
}
