//! Storage and traffic statistics, which only etch has.

use etch_api::Method;
use etch_api::pb::etchpb;

use crate::client::Client;
use crate::error::Result;

/// Calls of etch's Ledger service, which reports storage and traffic statistics. etcd refuses these
/// calls with [`Code::Unimplemented`](crate::Code::Unimplemented).
impl Client {
    /// Returns the storage used by the keys under a prefix, and by the largest groups of those
    /// keys.
    ///
    /// ```
    /// use etch_client::etchpb::UsageRequest;
    ///
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    /// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
    /// client.put("logs/a/1", "text").await?;
    /// let request = UsageRequest { prefix: "logs/".into(), depth: 1, ..Default::default() };
    /// for group in client.usage(request).await?.groups {
    ///     println!("{:?}: {} bytes", group.prefix, group.usage.unwrap_or_default().bytes);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn usage(&self, request: etchpb::UsageRequest) -> Result<etchpb::UsageResponse> {
        self.core.call(&self.options, Method::Usage, request).await
    }

    /// The busiest key prefixes, users and clients of a member, counted since its start.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    /// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
    /// for endpoint in client.endpoints() {
    ///     for one in client.top(&endpoint).await?.prefixes {
    ///         println!("{:?}: {} writes", one.prefix, one.load.unwrap_or_default().writes);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn top(&self, endpoint: impl AsRef<str>) -> Result<etchpb::TopResponse> {
        self.at(endpoint.as_ref(), Method::Top, etchpb::TopRequest {}).await
    }

    /// The status of all members as `endpoint` sees it, for `etchctl cluster status`. It may change in
    /// any release.
    #[doc(hidden)]
    pub async fn survey(&self, endpoint: &str) -> Result<etchpb::SurveyResponse> {
        self.at(endpoint, Method::Survey, etchpb::SurveyRequest {}).await
    }
}
