//! Admin requests: finding the leader, listing and changing members, and transferring leadership.
//! Membership requests are retried, because a cluster under faults may not respond.

use std::time::Duration;

use anyhow::anyhow;
use etch_api::Error;
use etch_api::pb::etcdserverpb as pb;
use prost::Message;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::client::Link;
use crate::world::World;

/// The timeout of one request.
const LIMIT: Duration = Duration::from_secs(2);
/// The timeout for all retries of a request together.
const PATIENCE: Duration = Duration::from_secs(20);

/// An admin client for a set of members.
pub struct Operator<'a> {
    /// The members' client URLs.
    pub endpoints: Vec<&'a str>,
    /// The run's shared state, which provides auth tokens.
    pub world: &'a World,
}

impl Operator<'_> {
    async fn ask<Q, A>(&self, endpoint: &str, path: &'static str, request: Q) -> Result<A, Status>
    where
        Q: Message + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        let mut link = Link::connect(self.world, endpoint, LIMIT)
            .await
            .map_err(|e| Status::unavailable(e.to_string()))?;
        link.unary(path, request, LIMIT).await
    }

    /// Sends the request to each member in turn, until `done` accepts a response or the timeout expires.
    async fn insist<Q, A, T>(
        &self,
        path: &'static str,
        request: Q,
        done: impl Fn(Result<A, Status>) -> anyhow::Result<T>,
    ) -> anyhow::Result<T>
    where
        Q: Message + Clone + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        let until = Instant::now() + PATIENCE;
        let mut last = String::new();
        for endpoint in self.endpoints.iter().cycle() {
            match done(self.ask(endpoint, path, request.clone()).await) {
                Ok(done) => return Ok(done),
                Err(why) => last = why.to_string(),
            }
            if Instant::now() > until {
                break;
            }
            sleep(Duration::from_millis(20)).await;
        }
        Err(anyhow!("{path} was not done within {PATIENCE:?}: {last}"))
    }

    /// The id of the leader, if a member knows one.
    pub async fn leader(&self) -> Option<u64> {
        for endpoint in &self.endpoints {
            let path = "/etcdserverpb.Maintenance/Status";
            let told: Result<pb::StatusResponse, _> =
                self.ask(endpoint, path, pb::StatusRequest {}).await;
            if let Some(leader) = told.ok().map(|told| told.leader).filter(|id| *id != 0) {
                return Some(leader);
            }
        }
        None
    }

    /// All members.
    pub async fn list(&self) -> anyhow::Result<Vec<pb::Member>> {
        let request = pb::MemberListRequest { linearizable: true };
        self.insist("/etcdserverpb.Cluster/MemberList", request, |told: Result<_, Status>| {
            told.map(|told: pb::MemberListResponse| told.members).map_err(anyhow::Error::from)
        })
        .await
    }

    /// Removes a member.
    pub async fn remove(&self, id: u64) -> anyhow::Result<()> {
        let gone = Error::MemberNotFound.message();
        let request = pb::MemberRemoveRequest { id };
        self.insist("/etcdserverpb.Cluster/MemberRemove", request, |told: Result<_, Status>| {
            match told {
                Ok(pb::MemberRemoveResponse { .. }) => Ok(()),
                // An earlier attempt has already removed the member, but its response was lost.
                Err(why) if why.message() == gone => Ok(()),
                Err(why) => Err(why.into()),
            }
        })
        .await
    }

    /// Adds a learner or a voter. Returns all members, including the new one, which has no name
    /// yet.
    pub async fn add(&self, url: &str, is_learner: bool) -> anyhow::Result<Vec<pb::Member>> {
        let request = pb::MemberAddRequest { peer_ur_ls: vec![url.into()], is_learner };
        let there = [Error::PeerUrlExist.message(), Error::MemberExist.message()];
        self.insist(
            "/etcdserverpb.Cluster/MemberAdd",
            request,
            |told: Result<_, Status>| match told {
                Ok(pb::MemberAddResponse { .. }) => Ok(()),
                Err(why) if there.contains(&why.message()) => Ok(()),
                Err(why) => Err(why.into()),
            },
        )
        .await?;
        self.list().await
    }

    /// Promotes a learner to a voter, retrying until the learner has caught up.
    pub async fn promote(&self, id: u64) -> anyhow::Result<()> {
        let done = Error::MemberNotLearner.message();
        let request = pb::MemberPromoteRequest { id };
        self.insist("/etcdserverpb.Cluster/MemberPromote", request, |told: Result<_, Status>| {
            match told {
                Ok(pb::MemberPromoteResponse { .. }) => Ok(()),
                Err(why) if why.message() == done => Ok(()),
                Err(why) => Err(why.into()),
            }
        })
        .await
    }

    /// Asks the leader at `endpoint` to transfer leadership to `target_id`. The leader may refuse.
    pub async fn transfer(&self, endpoint: &str, target_id: u64) -> anyhow::Result<()> {
        let request = pb::MoveLeaderRequest { target_id };
        let path = "/etcdserverpb.Maintenance/MoveLeader";
        let told: Result<pb::MoveLeaderResponse, _> = self.ask(endpoint, path, request).await;
        told.map(drop).map_err(|e| anyhow!("{}", e.message()))
    }
}
