//! `grpc.health.v1.Health` for the server as a whole (the service named ""). Not here: the health pages over
//! HTTP.

use bytes::Bytes;
use etch_api::decode::decode_streamed;
use etch_api::pb::grpc::health::v1::health_check_response::ServingStatus;
use etch_api::pb::grpc::health::v1::{HealthCheckRequest, HealthCheckResponse, HealthListResponse};
use etch_member::Member;
use etch_member::serving::Serving;
use etch_os::log_warn;
use etch_os::logging::Logger;
use etch_rpc::{Code, MessageStream, Status, StreamSender};
use prost::Message as _;
use tokio::sync::watch;

/// The serving status that gRPC health checks report.
pub struct Health {
    /// Whether a defragmentation sets NOT_SERVING (`StopGRPCServiceOnDefrag`).
    stops_on_defragment: bool,
    /// The number of running defragmentations that set NOT_SERVING.
    stopped: watch::Sender<usize>,
    log: Logger,
}

/// A guard for a running defragmentation.
pub struct Defragmenting<'a>(Option<&'a Health>);

impl Health {
    /// Starts as SERVING.
    pub fn new(stops_on_defragment: bool, log: &Logger) -> Self {
        Self { stops_on_defragment, stopped: watch::Sender::new(0), log: log.clone() }
    }

    fn status(&self, serving: Serving) -> ServingStatus {
        let is_defragmenting = *self.stopped.borrow() > 0;
        if is_defragmenting || serving.sends_clients_away() {
            ServingStatus::NotServing
        } else {
            ServingStatus::Serving
        }
    }

    /// The status for a probe. Unlike a `Watch` stream, a probe also fails on a stopping member. A
    /// client that watches the status would stop calling a member that may be its only endpoint.
    fn probed(&self, serving: Serving) -> ServingStatus {
        if serving == Serving::Stopping { ServingStatus::NotServing } else { self.status(serving) }
    }

    /// Marks a defragmentation as running until the guard is dropped.
    pub fn defragment(&self) -> Defragmenting<'_> {
        if !self.stops_on_defragment {
            return Defragmenting(None);
        }
        self.stopped.send_modify(|stopped| *stopped += 1);
        self.log_status("defrag is active");
        Defragmenting(Some(self))
    }

    /// Logs the status that follows from defragmentations alone.
    fn log_status(&self, reason: &str) {
        let status = self.status(Serving::Ready).as_str_name();
        log_warn!(self.log, "grpc service status changed", "service" => "", "status" => status, "reason" => reason);
    }

    /// Handles the `Check` RPC, which returns the current serving status.
    pub fn check(&self, serving: Serving, request: &HealthCheckRequest) -> Result<Bytes, Status> {
        if request.service.is_empty() {
            Ok(encoded(self.probed(serving)))
        } else {
            Err(Status::new(Code::NotFound, "unknown service"))
        }
    }

    /// `List`: every service that `Check` knows.
    pub fn list(&self, serving: Serving) -> Bytes {
        let whole = HealthCheckResponse { status: self.probed(serving).into() };
        HealthListResponse { statuses: [(String::new(), whole)].into() }.encode_to_vec().into()
    }

    /// `Watch`: sends the current status, then every change. It ends with the connection.
    pub async fn watch(
        &self,
        member: &Member,
        mut messages: MessageStream,
        sender: StreamSender,
    ) -> Status {
        match self.serve(member, &mut messages, &sender).await {
            Ok(()) => Status::new(Code::Canceled, "context canceled"),
            Err(status) => status,
        }
    }

    async fn serve(
        &self,
        member: &Member,
        messages: &mut MessageStream,
        sender: &StreamSender,
    ) -> Result<(), Status> {
        let (request, _) = messages.single(decode_streamed::<HealthCheckRequest>).await?;
        if !request.service.is_empty() {
            sender.send(encoded(ServingStatus::ServiceUnknown)).await?;
            sender.closed().await;
            return Ok(());
        }
        let mut changes = self.stopped.subscribe();
        let mut last_sent = None;
        loop {
            let refuses = member.refusal.is_on();
            let now = self.status(member.serving());
            if last_sent != Some(now) {
                sender.send(encoded(now)).await?;
                last_sent = Some(now);
            }
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return Ok(()) },
                () = member.refusal.becomes(!refuses) => {}
                () = sender.closed() => return Ok(()),
            }
        }
    }
}

impl Drop for Defragmenting<'_> {
    fn drop(&mut self) {
        if let Some(health) = self.0 {
            health.stopped.send_modify(|stopped| *stopped -= 1);
            health.log_status("defrag is over");
        }
    }
}

fn encoded(status: ServingStatus) -> Bytes {
    HealthCheckResponse { status: status.into() }.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_defragmentation_sets_not_serving_only_with_the_feature_gate() {
        let log = Logger::bootstrap();
        for (stops, meanwhile) in
            [(true, ServingStatus::NotServing), (false, ServingStatus::Serving)]
        {
            let health = Health::new(stops, &log);
            let reports = |status| {
                assert_eq!(
                    health.check(Serving::Ready, &HealthCheckRequest::default()).expect("known"),
                    encoded(status)
                );
            };
            reports(ServingStatus::Serving);
            let first = health.defragment();
            let second = health.defragment();
            drop(first);
            reports(meanwhile);
            drop(second);
            reports(ServingStatus::Serving);
        }
    }
}
