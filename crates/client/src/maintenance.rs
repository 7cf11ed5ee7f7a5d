//! Maintenance calls: status, alarms, hashes, defragmentation, leader transfer, downgrades.

use std::time::Duration;

use etch_api::Method;
use etch_api::pb::etcdserverpb as pb;
pub use etch_api::pb::etcdserverpb::downgrade_request::DowngradeAction;
use pb::alarm_request::AlarmAction;
use prost::Message;

use crate::call::Via;
use crate::client::Client;
use crate::config::address;
use crate::error::{Error, Result};
use crate::header::HasHeader;

/// Calls of the Maintenance service. A call that concerns one member takes that member's endpoint,
/// which need not be among the client's endpoints.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// for endpoint in client.endpoints() {
///     let status = client.status(&endpoint).await?;
///     println!("{endpoint}: {} of {} bytes in use", status.db_size_in_use, status.db_size);
/// }
/// # Ok(()) }
/// ```
impl Client {
    /// The status of the member at an endpoint.
    pub async fn status(&self, endpoint: impl AsRef<str>) -> Result<pb::StatusResponse> {
        self.at(endpoint.as_ref(), Method::Status, pb::StatusRequest {}).await
    }

    /// The page `/metrics` of the member at an endpoint, in Prometheus' format.
    pub async fn metrics(&self, endpoint: impl AsRef<str>) -> Result<String> {
        let core = &self.core;
        let address = address::parse(endpoint.as_ref(), core.config.tls.is_some())?;
        let page = core.balancer.dialer.page(&address, "/metrics", core.config.dial_timeout);
        let limit = self.options.timeout.unwrap_or(Duration::MAX);
        tokio::select! {
            biased;
            () = core.until_closed() => Err(Error::Closed),
            page = tokio::time::timeout(limit, page) => {
                page.unwrap_or(Err(Error::Deadline { sent: true }))
            }
        }
    }

    /// Releases the free space in a member's database to the file system. The member may stop
    /// serving meanwhile, so defragment one member at a time.
    pub async fn defragment(&self, endpoint: impl AsRef<str>) -> Result<pb::DefragmentResponse> {
        self.at(endpoint.as_ref(), Method::Defragment, pb::DefragmentRequest {}).await
    }

    /// A hash over a member's whole store.
    pub async fn hash(&self, endpoint: impl AsRef<str>) -> Result<pb::HashResponse> {
        self.at(endpoint.as_ref(), Method::Hash, pb::HashRequest {}).await
    }

    /// Returns a hash of a member's keys up to `revision`. Zero means the current revision.
    pub async fn hash_kv(
        &self,
        endpoint: impl AsRef<str>,
        revision: i64,
    ) -> Result<pb::HashKvResponse> {
        self.at(endpoint.as_ref(), Method::HashKv, pb::HashKvRequest { revision }).await
    }

    /// Lists the alarms that are raised.
    pub async fn alarm_list(&self) -> Result<pb::AlarmResponse> {
        let request = pb::AlarmRequest { action: AlarmAction::Get as i32, ..Default::default() };
        self.core.call(&self.options, Method::Alarm, request).await
    }

    /// Disarms an alarm. If the member ID is zero and the alarm has no type, disarms all alarms.
    /// With a type, the member ID zero disarms that alarm of all members, unless a member of etcd answers.
    pub async fn alarm_disarm(&self, alarm: pb::AlarmMember) -> Result<pb::AlarmResponse> {
        if alarm != pb::AlarmMember::default() {
            return self.disarm(alarm).await;
        }
        let mut answer = self.alarm_list().await?;
        for alarm in std::mem::take(&mut answer.alarms) {
            answer.alarms.extend(self.disarm(alarm).await?.alarms);
        }
        Ok(answer)
    }

    async fn disarm(&self, alarm: pb::AlarmMember) -> Result<pb::AlarmResponse> {
        let request = pb::AlarmRequest {
            action: AlarmAction::Deactivate as i32,
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        };
        self.core.call(&self.options, Method::Alarm, request).await
    }

    /// Transfers leadership. Only the leader accepts this call: use [`Client::move_leader_at`] to choose the endpoint.
    pub async fn move_leader(&self, to: u64) -> Result<pb::MoveLeaderResponse> {
        let request = pb::MoveLeaderRequest { target_id: to };
        self.core.call(&self.options, Method::MoveLeader, request).await
    }

    /// Asks the member behind this endpoint to hand leadership over.
    pub async fn move_leader_at(
        &self,
        endpoint: impl AsRef<str>,
        to: u64,
    ) -> Result<pb::MoveLeaderResponse> {
        let request = pb::MoveLeaderRequest { target_id: to };
        self.at(endpoint.as_ref(), Method::MoveLeader, request).await
    }

    /// Validates, enables or cancels a downgrade of the cluster to `version`.
    pub async fn downgrade(
        &self,
        action: DowngradeAction,
        version: impl Into<String>,
    ) -> Result<pb::DowngradeResponse> {
        let request = pb::DowngradeRequest { action: action as i32, version: version.into() };
        self.core.call(&self.options, Method::Downgrade, request).await
    }

    pub(crate) async fn at<Q, A>(&self, endpoint: &str, method: Method, request: Q) -> Result<A>
    where
        Q: Message + Clone + Send + Sync + 'static,
        A: Message + Default + HasHeader + Send + 'static,
    {
        let address = address::parse(endpoint, self.core.config.tls.is_some())?;
        let endpoint = self.core.balancer.named(address);
        self.core.call_via(Via::One(&endpoint), &self.options, method.into(), request).await
    }
}
