//! Serves an HTTP/1.1 connection with the pages of its port.

use etch_rpc::PlainBody;
use etch_rpc::stop::StopSignal;
use etch_transcode::{Http1Limits, serve_http1};
use http::Response;
use http::request::Parts;
use tokio::io::{AsyncRead, AsyncWrite};

use super::pages::{Member, Pages, Site};

/// The buffer size of a peer's connection. Receiving a database takes a quarter less CPU time than with the default.
const PEER_BUFFER_BYTES: usize = 256 * 1024;

/// Serves a connection with the pages of its port. `first` sees each request first, and returns those that it does not
/// handle.
pub async fn serve_port<IO, M>(
    io: IO,
    site: &Site<M>,
    pages: Pages,
    first: impl AsyncFn(Parts, PlainBody) -> Result<Response<PlainBody>, (Parts, PlainBody)>,
    stop: &StopSignal,
) -> std::io::Result<()>
where
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    M: Member,
{
    let mut limits = Http1Limits::default();
    if pages == Pages::Peer {
        limits.buffer_bytes = PEER_BUFFER_BYTES;
        // The end of a raft stream must be noticed at once.
        limits.half_closed_time = None;
    }
    let answer = async |head, body| match first(head, body).await {
        Ok(response) => response,
        Err((head, body)) => {
            limits.without_body(body, async || site.respond(pages, &head).await).await
        }
    };
    serve_http1(io, &limits, stop, answer).await.map_err(std::io::Error::other)
}
