//! Checks the cluster ID of each response, and asks the endpoints for their IDs when the rules of
//! `cluster_id` need a majority. Also keeps calls away from the endpoints of another cluster.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use etch_api::Method;
use etch_api::pb::etcdserverpb as pb;
use futures_util::future::join_all;
use http::uri::PathAndQuery;
use pb::watch_request::RequestUnion;
use tokio::time::{sleep, timeout};

use super::cluster_id::{Answer, Others, Voters};
use super::erased::Erased;
use super::unary::Attempt;
use super::{CallOptions, Core};
use crate::error::Result;
use crate::net::balancer::Picked;
use crate::net::endpoint::Endpoint;

/// How long an endpoint has to tell its cluster ID.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the other endpoints have to reconnect before the client follows a restore on a minority. It is
/// longer than the longest pause between two attempts to connect.
const RECONNECT_TIME: Duration = Duration::from_secs(3);
/// The first and the longest pause between the surveys of a client whose ID is not confirmed.
const PAUSE_FIRST: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// How often the client asks whether an endpoint of another cluster is repaired.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

impl Core {
    /// Picks a connected endpoint, if possible not `avoid`. An endpoint of another cluster is picked
    /// only if no other endpoint is connected.
    pub async fn pick(&self, avoid: Option<&Arc<Endpoint>>) -> Result<Picked> {
        self.balancer.pick(avoid, |address| self.cluster.is_foreign(address)).await
    }

    /// Asks an endpoint of another cluster for its ID again. Fails if the answer is still refused.
    pub(super) async fn recheck(&self, picked: &Picked) -> Result<()> {
        if !self.cluster.is_foreign(&picked.endpoint.address.text) {
            return Ok(());
        }
        self.ask_again(picked).await
    }

    async fn ask_again(&self, picked: &Picked) -> Result<()> {
        let header = timeout(SURVEY_TIMEOUT, Box::pin(self.identify(picked))).await.ok().flatten();
        self.check_cluster(header.as_ref(), &picked.endpoint.address.text).await
    }

    /// Spawns a task that rechecks the endpoints of another cluster, which get no calls that could show
    /// their repair. The task also follows a restore for which the calls' timeouts are too short.
    pub fn await_repairs(self: &Arc<Self>) {
        let core = Arc::downgrade(self);
        self.runtime.spawn(async move {
            while let Some(is_needed) = core.upgrade().map(|it| it.cluster.until_any_foreign()) {
                is_needed.await;
                sleep(RECHECK_INTERVAL).await;
                let Some(core) = core.upgrade().filter(|core| !core.is_closed()) else { return };
                for endpoint in core.balancer.endpoints().iter() {
                    if core.cluster.differs_at(&endpoint.address.text)
                        && let Some(sender) = endpoint.sender()
                    {
                        let _ =
                            core.ask_again(&Picked { endpoint: endpoint.clone(), sender }).await;
                    }
                }
            }
        });
    }

    /// Checks the cluster ID in a response from the endpoint `address`, which may begin a new epoch.
    /// Waits only if the ID is new.
    pub async fn check_cluster(
        &self,
        header: Option<&pb::ResponseHeader>,
        address: &str,
    ) -> Result<()> {
        let Some(header) = header.filter(|header| header.cluster_id != 0) else { return Ok(()) };
        let accept = || self.cluster.accept(address, header, || self.voters());
        let accepted = accept();
        if accepted.is_ok() || !self.cluster.may_change_at(address) {
            return accepted;
        }
        // Some responses, such as the member list, have no revision.
        let must_ask = |other: &str| other != address || header.revision == 0;
        let mut answers = Box::pin(self.survey(must_ask)).await;
        answers.push((address.to_owned(), *header));
        self.cluster.count(&answers, &self.voters(), Others::Unknown);
        if self.cluster.depends_on_silence(&answers, &self.voters()) {
            Box::pin(self.survey_after_reconnects()).await;
        }
        accept()
    }

    /// Asks all endpoints once they have had the time to reconnect. After a network failure, the endpoint
    /// that reconnects first must not count as the only one.
    async fn survey_after_reconnects(&self) {
        if timeout(RECONNECT_TIME, self.cluster.until_ended(self.cluster.epoch())).await.is_err() {
            let answers = self.survey(|_| true).await;
            self.cluster.count(&answers, &self.voters(), Others::Silent);
        }
    }

    /// Whether a stream that has met another cluster at `address` may continue at another endpoint. A client
    /// with a fixed ID does not follow a restore on fewer machines, so its streams must end after such a restore.
    pub async fn has_cluster_elsewhere(&self, address: &str) -> bool {
        if !self.cluster.is_elsewhere(address, &self.voters()) {
            return false;
        }
        let is_replaced =
            async || self.cluster.depends_on_silence(&self.survey(|_| true).await, &self.voters());
        if !is_replaced().await {
            return true;
        }
        sleep(RECONNECT_TIME).await;
        !is_replaced().await
    }

    /// Spawns a task that asks the endpoints until a majority has confirmed or corrected the first ID.
    /// Without the task, a client that only watches would hear from only one endpoint.
    pub fn confirm_cluster(self: &Arc<Self>) {
        let is_known = self.cluster.until_known();
        let core = Arc::downgrade(self);
        self.runtime.spawn(async move {
            is_known.await;
            let mut pause = PAUSE_FIRST;
            while let Some(core) = core.upgrade() {
                if core.is_closed() || core.cluster.is_confirmed() {
                    return;
                }
                let answers = core.survey(|address| !core.cluster.has_answered(address)).await;
                core.cluster.count(&answers, &core.voters(), Others::Unknown);
                drop(core);
                sleep(pause).await;
                pause = (pause * 2).min(PAUSE_MAX);
            }
        });
    }

    pub(super) fn voters(&self) -> Voters {
        let endpoints = self.balancer.endpoints();
        Voters {
            addresses: endpoints.iter().map(|endpoint| endpoint.address.text.clone()).collect(),
            listed: self.listed_endpoints.load(Ordering::Relaxed).max(endpoints.len()),
        }
    }

    /// Returns the answers of the connected endpoints that `must_ask` selects.
    async fn survey(&self, must_ask: impl Fn(&str) -> bool) -> Vec<Answer> {
        let mut asked = Vec::new();
        for endpoint in self.balancer.endpoints().iter() {
            if let Some(sender) = endpoint.sender().filter(|_| must_ask(&endpoint.address.text)) {
                let picked = Picked { endpoint: endpoint.clone(), sender };
                asked.push(async move {
                    let header = timeout(SURVEY_TIMEOUT, self.identify(&picked)).await.ok()??;
                    (header.cluster_id != 0).then(|| (picked.endpoint.address.text.clone(), header))
                });
            }
        }
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Returns a response header with the member's cluster ID and revision.
    async fn identify(&self, picked: &Picked) -> Option<pb::ResponseHeader> {
        let request = Erased::new::<pb::StatusResponse>(pb::StatusRequest {});
        let (options, token) = (CallOptions::default(), self.tokens.current());
        match self.attempt(picked, &options, token.as_ref(), Method::Status, &request, None).await {
            Ok(status) => status.header().copied(),
            Err(Attempt::Refused(_)) => self.identify_by_watch(picked).await,
            Err(_) => None,
        }
    }

    /// Requests a watch on an empty range. Every member refuses that watch in a response with a header,
    /// also if the client has no valid token.
    async fn identify_by_watch(&self, picked: &Picked) -> Option<pb::ResponseHeader> {
        let key = Bytes::from_static(b"a");
        let create = pb::WatchCreateRequest { key: key.clone(), range_end: key, ..<_>::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let request = self.request(request, &CallOptions::default(), None);
        let path = PathAndQuery::from_static(Method::Watch.path());
        let codec = tonic_prost::ProstCodec::<pb::WatchRequest, pb::WatchResponse>::default();
        let opened = self.grpc(picked).server_streaming(request, path, codec).await.ok()?;
        opened.into_inner().message().await.ok()??.header
    }
}
