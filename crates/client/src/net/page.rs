//! Gets a page of a member, such as `/metrics`, over HTTP/1.1.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use etch_tls::DialFault;
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

use super::dial::{Dialer, HTTP_1, text_of};
use crate::config::address::Address;
use crate::error::{Error, Result};

/// The maximum size of an HTTP response body, in bytes.
const PAGE_MAX: usize = 64 << 20;

impl Dialer {
    /// Gets the page at this path. The dial timeout applies only to connecting.
    pub async fn page(
        &self,
        address: &Address,
        path: &str,
        dial_timeout: Duration,
    ) -> Result<String> {
        let limit = if dial_timeout.is_zero() { Duration::MAX } else { dial_timeout };
        let dialed = tokio::time::timeout(limit, self.stream(address, HTTP_1)).await;
        let stream = dialed.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let stream =
            stream.map_err(|e| self.no_endpoint(vec![(text_of(&e), DialFault::of(&e))]))?;
        let page = get_page(stream, &address.authority, path).await;
        let page = page.map_err(|error| Error::Unknown(text_of(&*error)))?;
        if page.status() != StatusCode::OK {
            return Err(Error::Malformed(format!(
                "\"{:?} {}\" instead of {path}",
                page.version(),
                page.status()
            )));
        }
        Ok(String::from_utf8_lossy(page.body()).into_owned())
    }
}

/// Sends one GET request on this connection. The caller sets the timeout.
pub async fn get_page(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    host: &str,
    path: &str,
) -> Result<Response<Bytes>, Box<dyn std::error::Error + Send + Sync>> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let request = Request::get(path)
        .header(header::HOST, host)
        .header(header::CONNECTION, "close")
        .body(Empty::<Bytes>::new())?;
    let page = async {
        let (head, body) = sender.send_request(request).await?.into_parts();
        Ok(Response::from_parts(head, Limited::new(body, PAGE_MAX).collect().await?.to_bytes()))
    };
    tokio::pin!(page);
    tokio::select! {
        page = &mut page => page,
        // If the connection ends first, the response may already be buffered completely, so finish
        // reading it.
        _ = connection => page.await,
    }
}
