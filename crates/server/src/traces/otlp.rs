//! Converts span records to the messages of OTLP, OpenTelemetry's protocol.

use std::time::Duration;

use bytes::Bytes;
use etch_config::Tracing;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::span::{Event, SpanKind};
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, SpanFlags, Status};
use opentelemetry_sdk::resource::{EnvResourceDetector, ResourceDetector as _};
use percent_encoding::percent_decode_str;
use prost::Message as _;

use super::span::{SpanRecord, Value};

/// The W3C trace flag `sampled`.
const SAMPLED: u32 = 1;

/// Describes this process by `OTEL_RESOURCE_ATTRIBUTES` and by the flags, which take precedence.
pub fn resource(tracing: &Tracing) -> Resource {
    let text = |name: &str, value: String| attribute(name, Value::Text(value.into()));
    let mut attributes = vec![text("service.name", tracing.service_name.clone())];
    if !tracing.instance_id.is_empty() {
        attributes.push(text("service.instance.id", tracing.instance_id.clone()));
    }
    for (name, value) in &EnvResourceDetector::new().detect() {
        if attributes.iter().all(|known| known.key != name.as_str()) {
            attributes.push(text(
                name.as_str(),
                percent_decode_str(&value.as_str()).decode_utf8_lossy().into_owned(),
            ));
        }
    }
    Resource { attributes, ..Resource::default() }
}

/// Encodes the request that exports `batch`.
pub fn request(resource: &Resource, batch: Vec<SpanRecord>) -> Bytes {
    let scope = InstrumentationScope {
        name: "etch".into(),
        version: env!("CARGO_PKG_VERSION").into(),
        ..InstrumentationScope::default()
    };
    let spans = batch.into_iter().map(span).collect();
    let resource_spans = vec![ResourceSpans {
        resource: Some(resource.clone()),
        scope_spans: vec![ScopeSpans { scope: Some(scope), spans, ..ScopeSpans::default() }],
        ..ResourceSpans::default()
    }];
    ExportTraceServiceRequest { resource_spans }.encode_to_vec().into()
}

fn span(record: SpanRecord) -> Span {
    let SpanRecord { parent, id, name, is_call, start, end, attributes, events, error } = record;
    let mut flags = SAMPLED | SpanFlags::ContextHasIsRemoteMask as u32;
    if is_call && parent.span_id.is_some() {
        flags |= SpanFlags::ContextIsRemoteMask as u32;
    }
    let event = |(name, time): (&str, Duration)| Event {
        name: name.into(),
        time_unix_nano: nanos(time),
        ..Event::default()
    };
    Span {
        trace_id: parent.trace_id.to_be_bytes().into(),
        span_id: id.to_be_bytes().into(),
        parent_span_id: parent.span_id.map(|id| id.to_be_bytes().into()).unwrap_or_default(),
        trace_state: parent.state.as_deref().unwrap_or_default().into(),
        flags,
        name: name.into(),
        kind: if is_call { SpanKind::Server } else { SpanKind::Internal }.into(),
        start_time_unix_nano: nanos(start),
        end_time_unix_nano: nanos(end),
        attributes: attributes.into_iter().map(|(name, value)| attribute(name, value)).collect(),
        events: events.into_iter().map(event).collect(),
        status: error.map(|message| Status { message, code: StatusCode::Error.into() }),
        ..Span::default()
    }
}

fn attribute(name: &str, value: Value) -> KeyValue {
    let value = Some(match value {
        Value::Text(text) => any_value::Value::StringValue(text.into_owned()),
        Value::Int(number) => any_value::Value::IntValue(number),
        Value::Bool(is_set) => any_value::Value::BoolValue(is_set),
    });
    KeyValue { key: name.into(), value: Some(AnyValue { value }), ..KeyValue::default() }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
