//! The thread that sends spans to the collector over gRPC, one batch at a time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use bytes::Bytes;
use etch_api::{Code, Status};
use etch_config::Tracing;
use etch_member::Member;
use etch_member::lifecycle::Finished;
use etch_net::{Address, Route};
use etch_os::logging::Logger;
use etch_os::{log_info, log_warn};
use etch_rpc::client::{Channel, Metadata};
use http::{HeaderMap, HeaderName, HeaderValue};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use opentelemetry_proto::tonic::resource::v1::Resource;
use percent_encoding::percent_decode_str;
use prost::Message as _;
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{sleep, timeout};

use super::queue::{BATCH_SPANS_MAX, SpanQueue};
use super::sampling::Sampler;
use super::span::{SpanRecord, bounded_text};
use super::{Tracer, otlp};

const EXPORT_PATH: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
/// How long spans wait for a full batch. Also the first pause before a retry.
const EXPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of one attempt, including the connect.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a batch is retried. The pause doubles each time.
const RETRIES_MAX: u32 = 4;
/// How long the last spans may take, while the stopping member commits its database.
const STOP_TIMEOUT: Duration = Duration::from_millis(100);
/// The least time between two warnings about failed exports.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// The handle of the export thread.
pub struct ExportThread {
    /// Dropping this sender tells the thread to send the last spans.
    running: watch::Sender<()>,
    finished: Finished,
}

impl ExportThread {
    /// Tells the thread to send the last spans and to end, within [`STOP_TIMEOUT`].
    pub fn stop(self) -> Finished {
        drop(self.running);
        self.finished
    }
}

/// Starts the export thread if tracing is enabled. Unusable settings only turn tracing off, with a
/// warning, because etcd starts with any address.
pub fn start(tracing: &Tracing, member: &Member) -> anyhow::Result<Option<(Tracer, ExportThread)>> {
    if !tracing.enable {
        return Ok(None);
    }
    let log = member.log.clone();
    let collector = match Collector::new(&tracing.address, |name| std::env::var(name).ok()) {
        Ok(collector) => collector,
        Err(error) => {
            log_warn!(log, "distributed tracing is off", "error" => error.to_string());
            return Ok(None);
        }
    };
    log_info!(log, "distributed tracing setup enabled");
    let queue = Arc::new(SpanQueue::new(Arc::clone(&member.metrics)));
    let sampler = Sampler::new(tracing.sampling_rate.unsigned_abs());
    let tracer = Tracer { sampler, queue: Arc::clone(&queue) };
    let resource = otlp::resource(tracing);
    let (running, stop) = watch::channel(());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let finished = member.lifecycle.spawn("traces", move || {
        let exporter =
            Exporter { collector, connection: None, resource, queue, stop, log, warned: None };
        LocalSet::new().block_on(&runtime, exporter.run());
        // Do not wait for a name lookup that hangs.
        runtime.shutdown_background();
    })?;
    Ok(Some((tracer, ExportThread { running, finished })))
}

/// Fails if [`start`] would turn tracing off in the environment `env`.
pub fn check(tracing: &Tracing, env: &[(String, String)]) -> anyhow::Result<()> {
    let read = |name: &str| env.iter().find(|(key, _)| key == name).map(|(_, value)| value.clone());
    Collector::new(&tracing.address, read).map(drop)
}

/// The collector's address, and the headers of each export.
struct Collector {
    address: Address,
    headers: HeaderMap,
}

impl Collector {
    fn new(text: &str, env: impl Fn(&str) -> Option<String>) -> anyhow::Result<Self> {
        let variable = |name| variable(name, &env);
        let target = text.strip_prefix("dns:///").or(text.strip_prefix("passthrough:///"));
        let address = Address::of_endpoint(target.unwrap_or(text), false)
            .map_err(|why| anyhow!("--distributed-tracing-address is not HOST:PORT: {why}"))?;
        // Keys and headers must not travel in plain text if the operator has asked for TLS.
        let has_certificate = variable("CERTIFICATE").or(variable("CLIENT_CERTIFICATE")).is_some();
        ensure!(
            !address.tls && !has_certificate,
            "--distributed-tracing-address or an OTEL_EXPORTER_OTLP variable asks for TLS, \
             which is not supported; send the spans to a local collector"
        );
        let headers = variable("HEADERS").unwrap_or_default();
        let pairs = headers.split(',').filter(|pair| !pair.trim().is_empty());
        let headers: Option<HeaderMap> = pairs.map(header).collect();
        let invalid = || anyhow!("OTEL_EXPORTER_OTLP_HEADERS is not a list of NAME=VALUE");
        Ok(Self { address, headers: headers.ok_or_else(invalid)? })
    }

    async fn connect(&self) -> Result<Connection, Status> {
        let socket = etch_net::open_socket(&self.address, Route::Environment).await;
        let socket = socket.map_err(|error| Status::new(Code::Unavailable, error.to_string()))?;
        let (channel, run) = Channel::new(socket, &self.address.authority, false);
        let mut task = JoinSet::new();
        task.spawn_local(run);
        Ok(Connection { channel, _task: task })
    }
}

/// Reads a variable of OpenTelemetry's exporters. The variable for traces takes precedence.
fn variable(name: &str, env: impl Fn(&str) -> Option<String>) -> Option<String> {
    let read = |signal: &str| env(&format!("OTEL_EXPORTER_OTLP_{signal}{name}"));
    ["TRACES_", ""].into_iter().filter_map(read).find(|value| !value.is_empty())
}

/// Parses `NAME=VALUE`, where the value is percent-encoded.
fn header(pair: &str) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = pair.split_once('=')?;
    let value: Vec<u8> = percent_decode_str(value.trim()).collect();
    Some((name.trim().parse().ok()?, value.try_into().ok()?))
}

/// A connection to the collector, which is closed on drop.
struct Connection {
    channel: Channel,
    _task: JoinSet<()>,
}

/// The state of the export thread.
struct Exporter {
    collector: Collector,
    connection: Option<Connection>,
    resource: Resource,
    queue: Arc<SpanQueue>,
    /// Closed when the server stops. No value is ever sent.
    stop: watch::Receiver<()>,
    log: Logger,
    /// When the last warning was logged.
    warned: Option<Instant>,
}

impl Exporter {
    async fn run(mut self) {
        let mut stop = self.stop.clone();
        let stop_timeout = async {
            let _ = stop.changed().await;
            sleep(STOP_TIMEOUT).await;
        };
        tokio::select! {
            () = self.export_until_stopped() => {}
            () = stop_timeout => {}
        }
    }

    async fn export_until_stopped(&mut self) {
        loop {
            let is_stopping = self.stop.has_changed().is_err();
            let batch = self.queue.take_batch();
            let is_full = batch.len() == BATCH_SPANS_MAX;
            let has_failed = !batch.is_empty() && !self.export(batch).await;
            if is_stopping && (has_failed || !is_full) {
                return;
            }
            if has_failed {
                self.pause(EXPORT_INTERVAL).await;
            } else if !is_full {
                tokio::select! {
                    () = self.queue.filled.notified() => {}
                    _ = self.pause(EXPORT_INTERVAL) => {}
                }
            }
        }
    }

    /// Sleeps for `time`. Returns false at once if the server stops.
    async fn pause(&self, time: Duration) -> bool {
        timeout(time, self.stop.clone().changed()).await.is_err()
    }

    /// Sends a batch, with retries. Returns false if the batch was dropped.
    async fn export(&mut self, batch: Vec<SpanRecord>) -> bool {
        let spans = batch.len();
        let request = otlp::request(&self.resource, batch);
        for retries in 0..=RETRIES_MAX {
            let status = match timeout(EXPORT_TIMEOUT, self.attempt(request.clone())).await {
                Ok(Ok(response)) => {
                    self.count_rejected(response, spans);
                    return true;
                }
                Ok(Err(status)) => status,
                Err(_) => Status::new(Code::DeadlineExceeded, "the collector does not respond"),
            };
            self.warn(&status.to_string());
            let may_retry = retries < RETRIES_MAX && is_transient(status.code);
            if !may_retry || !self.pause(EXPORT_INTERVAL * (1 << retries)).await {
                break;
            }
        }
        self.queue.count_dropped(spans);
        false
    }

    /// Makes one call. The connection is kept only after a success, so a retry resolves the name again.
    async fn attempt(&mut self, request: Bytes) -> Result<Bytes, Status> {
        let connection = match self.connection.take().filter(|kept| kept.channel.is_open()) {
            Some(connection) => connection,
            None => self.collector.connect().await?,
        };
        let headers = self.collector.headers.iter();
        let metadata =
            Metadata::new(headers.map(|(name, value)| (name.as_str(), value.as_bytes())));
        let deadline = Instant::now() + EXPORT_TIMEOUT;
        let call = connection.channel.call(EXPORT_PATH, &metadata, Some(deadline));
        call.send(request);
        call.finish();
        let mut response = Bytes::new();
        while let Some(message) = call.next(RESPONSE_BYTES_MAX).await? {
            response = message;
        }
        self.connection = Some(connection);
        Ok(response)
    }

    /// Reports the spans that the collector has rejected in a successful call with `sent` spans.
    fn count_rejected(&mut self, response: Bytes, sent: usize) {
        let response = ExportTraceServiceResponse::decode(response).unwrap_or_default();
        let partial = response.partial_success.unwrap_or_default();
        if let Ok(rejected @ 1..) = usize::try_from(partial.rejected_spans) {
            self.queue.count_dropped(rejected.min(sent));
            self.warn(&partial.error_message);
        }
    }

    fn warn(&mut self, error: &str) {
        if self.warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            self.warned = Some(Instant::now());
            log_warn!(
                self.log,
                "failed to export spans",
                "address" => self.collector.address.to_string(),
                "error" => bounded_text(error.as_bytes()),
            );
        }
    }
}

/// Whether OTLP allows a retry after this status code.
fn is_transient(code: Code) -> bool {
    use Code::{Aborted, Canceled, DataLoss, DeadlineExceeded, OutOfRange, Unavailable};
    matches!(code, Aborted | Canceled | DataLoss | DeadlineExceeded | OutOfRange | Unavailable)
}
