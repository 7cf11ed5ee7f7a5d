//! Reads the bodies of incoming requests, with a timeout for each chunk.

use std::future::poll_fn;
use std::time::Duration;

use bytes::Bytes;
use etch_net::http_client::Collector;
use http_body::Frame;

use crate::{BoxError, PlainBody};

/// Returns the next chunk of an incoming body. Fails if no chunk arrives within `idle`.
pub(crate) async fn next(body: &mut PlainBody, idle: Duration) -> Result<Option<Bytes>, BoxError> {
    loop {
        let frame = poll_fn(|cx| body.as_mut().poll_frame(cx));
        let frame = tokio::time::timeout(idle, frame).await.map_err(|_| "i/o timeout")?;
        match frame.transpose()?.map(Frame::into_data) {
            None => return Ok(None),
            Some(Ok(bytes)) if !bytes.is_empty() => return Ok(Some(bytes)),
            // Skip trailers and empty chunks.
            Some(_) => {}
        }
    }
}

/// Reads a whole body. Fails if the body exceeds `max` bytes, or if no chunk arrives within `idle`.
pub(crate) async fn whole(
    mut body: PlainBody,
    max: usize,
    idle: Duration,
) -> Result<Bytes, BoxError> {
    let mut all = Collector::new(max);
    while let Some(bytes) = next(&mut body, idle).await? {
        if !all.push(bytes) {
            return Err("the body is too large".into());
        }
    }
    Ok(all.finish())
}
