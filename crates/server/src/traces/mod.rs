//! Distributed tracing (`--enable-distributed-tracing`), with etcd's sampling and spans.
//!
//! A network thread decides at the start of a call whether the call is sampled (`sampling`). Only
//! a sampled call gets a [`CallTrace`]. Its spans are plain records (`span`), which go into a bounded
//! queue when they end (`queue`). A separate thread converts the records to OpenTelemetry's messages
//! (`otlp`) and sends them to the collector (`export`), so no call waits for the collector.

// Without the feature no `Tracer` is created, and nothing reads the spans.
#![cfg_attr(not(feature = "tracing"), allow(dead_code))]

mod call;
#[cfg(feature = "tracing")]
pub mod export;
pub mod operation;
#[cfg(feature = "tracing")]
mod otlp;
mod queue;
mod sampling;
mod span;

use std::sync::Arc;

use etch_api::Method;
use etch_rpc::CallInfo;

pub use self::call::CallTrace;
use self::queue::SpanQueue;
use self::sampling::Sampler;
use self::span::Span;

/// Starts the traces of sampled calls.
pub struct Tracer {
    sampler: Sampler,
    queue: Arc<SpanQueue>,
}

impl Tracer {
    /// Starts the trace of a call, or returns `None` if the call is not sampled.
    #[inline(never)]
    pub fn begin(&self, method: Method, info: &CallInfo) -> Option<Box<CallTrace>> {
        let parent = self.sampler.sample(info.headers())?;
        let span = Span::of_call(&self.queue, parent, method.path().trim_start_matches('/'));
        Some(Box::new(CallTrace::new(span, info.peer().local)))
    }
}
