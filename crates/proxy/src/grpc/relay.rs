//! Fetches one page of a member over HTTP/1.1: its metrics or its version, which the proxy shows as
//! its own.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use etch_net::Address;
use etch_net::http_client::get_page;
use http::StatusCode;

use super::Shared;

/// The timeout of the whole request.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of concurrent HTTP requests for members' metrics and version pages. Each
/// request uses a connection of its own.
pub(super) const PAGES_AT_ONCE: usize = 8;

/// Fetches `path` from the member at `address`, and returns the response body.
pub(super) async fn get(shared: &Shared, address: &Address, path: &str) -> io::Result<Bytes> {
    tokio::time::timeout(TIMEOUT, ask(shared, address, path)).await?
}

async fn ask(shared: &Shared, address: &Address, path: &str) -> io::Result<Bytes> {
    let _permit = shared.pages.acquire().await;
    let io = shared.config.upstream_config.dialer.dial(address, b"http/1.1").await?;
    let page = get_page(io, address, path).await.map_err(io::Error::other)?;
    match page.status() {
        StatusCode::OK => Ok(page.into_body()),
        other => Err(io::Error::other(other.to_string())),
    }
}
