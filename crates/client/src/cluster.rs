//! The cluster's members.

use etch_api::Method;
use etch_api::pb::etcdserverpb as pb;

use crate::client::Client;
use crate::error::Result;

/// Calls of the Cluster service.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// for member in client.member_list().await?.members {
///     println!("{:x} {} {:?}", member.id, member.name, member.client_ur_ls);
/// }
/// # Ok(()) }
/// ```
impl Client {
    /// Lists the members, with a linearizable read.
    pub async fn member_list(&self) -> Result<pb::MemberListResponse> {
        let request = pb::MemberListRequest { linearizable: true };
        self.core.call(&self.options, Method::MemberList, request).await
    }

    /// Lists the members from one member's local state. The call works without a leader.
    pub async fn member_list_serializable(&self) -> Result<pb::MemberListResponse> {
        let request = pb::MemberListRequest { linearizable: false };
        self.core.call(&self.options, Method::MemberList, request).await
    }

    /// Adds a voter with these peer URLs.
    pub async fn member_add<U: Into<String>>(
        &self,
        peer_urls: impl IntoIterator<Item = U>,
    ) -> Result<pb::MemberAddResponse> {
        self.add(peer_urls, false).await
    }

    /// Adds a learner, which does not vote until it is promoted.
    pub async fn member_add_as_learner<U: Into<String>>(
        &self,
        peer_urls: impl IntoIterator<Item = U>,
    ) -> Result<pb::MemberAddResponse> {
        self.add(peer_urls, true).await
    }

    async fn add<U: Into<String>>(
        &self,
        peer_urls: impl IntoIterator<Item = U>,
        is_learner: bool,
    ) -> Result<pb::MemberAddResponse> {
        let peer_ur_ls = peer_urls.into_iter().map(Into::into).collect();
        let request = pb::MemberAddRequest { peer_ur_ls, is_learner };
        self.core.call(&self.options, Method::MemberAdd, request).await
    }

    /// Removes a member.
    pub async fn member_remove(&self, id: u64) -> Result<pb::MemberRemoveResponse> {
        self.core.call(&self.options, Method::MemberRemove, pb::MemberRemoveRequest { id }).await
    }

    /// Changes a member's peer URLs.
    pub async fn member_update<U: Into<String>>(
        &self,
        id: u64,
        peer_urls: impl IntoIterator<Item = U>,
    ) -> Result<pb::MemberUpdateResponse> {
        let peer_ur_ls = peer_urls.into_iter().map(Into::into).collect();
        let request = pb::MemberUpdateRequest { id, peer_ur_ls };
        self.core.call(&self.options, Method::MemberUpdate, request).await
    }

    /// Makes a learner a voter.
    pub async fn member_promote(&self, id: u64) -> Result<pb::MemberPromoteResponse> {
        self.core.call(&self.options, Method::MemberPromote, pb::MemberPromoteRequest { id }).await
    }
}
