//! Gets a page of a member, such as `/metrics`, over HTTP/1.1.

use std::io;
use std::time::Duration;

use etch_net::http_client::get_page;
use etch_tls::DialFault;
use http::StatusCode;

use super::dial::{Dialer, HTTP_1, text_of};
use crate::config::address::Address;
use crate::error::{Error, Result};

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
        let page = get_page(stream, address, path).await;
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
