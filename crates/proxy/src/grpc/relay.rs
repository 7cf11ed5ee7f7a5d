//! Fetches one page of a member over HTTP/1.1: its metrics or its version, which the proxy shows as its own. Not
//! here: the proxy's own pages (`pages`).

use std::io;
use std::time::Duration;

use bytes::Bytes;
use etch_net::Address;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::rt::TokioIo;

use super::Shared;

/// The timeout of the whole request.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The limit of a page.
const PAGE_BYTES_MAX: usize = 32 << 20;
/// Pages that are fetched at a time, each on a connection of its own.
pub(super) const PAGES_AT_ONCE: usize = 8;

/// The page of this path.
pub(super) async fn get(shared: &Shared, address: &Address, path: &str) -> io::Result<Bytes> {
    tokio::time::timeout(TIMEOUT, ask(shared, address, path)).await?
}

async fn ask(shared: &Shared, address: &Address, path: &str) -> io::Result<Bytes> {
    let _permit = shared.pages.acquire().await;
    let io = shared.config.upstream_config.dialer.dial(address, b"http/1.1", &shared.log).await?;
    let shaken = hyper::client::conn::http1::handshake(TokioIo::new(io)).await;
    let (mut sender, connection) = shaken.map_err(io::Error::other)?;
    let request = Request::get(path)
        .header(header::HOST, &address.authority)
        .header(header::CONNECTION, "close")
        .body(Empty::<Bytes>::new())
        .map_err(io::Error::other)?;
    let answer = async {
        let response = sender.send_request(request).await.map_err(io::Error::other)?;
        if response.status() != StatusCode::OK {
            return Err(io::Error::other(response.status().to_string()));
        }
        let body = Limited::new(response.into_body(), PAGE_BYTES_MAX).collect().await;
        Ok(body.map_err(io::Error::other)?.to_bytes())
    };
    tokio::pin!(answer);
    tokio::select! {
        answer = &mut answer => answer,
        // The response may be complete when the connection ends.
        _ = connection => answer.await,
    }
}
