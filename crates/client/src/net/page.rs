//! Gets a page of a member, such as `/metrics`, over HTTP/1.0: the server sends it as a whole and closes the
//! connection. Not here: calls (`wire`).

use std::io;
use std::time::Duration;

use etch_tls::DialFault;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::dial::{Dialer, HTTP_1, Stream, text_of};
use crate::config::address::Address;
use crate::error::{Error, Result};

/// The size limit of a page.
const PAGE_MAX: u64 = 64 << 20;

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
        let answer = ask(stream, &address.authority, path).await;
        let answer = answer.map_err(|error| Error::Unknown(error.to_string()))?;
        let (head, page) = answer.split_once("\r\n\r\n").unwrap_or((answer.as_str(), ""));
        let status = head.lines().next().unwrap_or_default();
        if status.split(' ').nth(1) != Some("200") {
            return Err(Error::Malformed(format!("{status:?} instead of {path}")));
        }
        Ok(page.to_owned())
    }
}

async fn ask(mut stream: Box<dyn Stream>, host: &str, path: &str) -> io::Result<String> {
    let request = format!("GET {path} HTTP/1.0\r\nHost: {host}\r\nAccept: text/plain\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut answer = Vec::new();
    stream.take(PAGE_MAX).read_to_end(&mut answer).await?;
    Ok(String::from_utf8_lossy(&answer).into_owned())
}
