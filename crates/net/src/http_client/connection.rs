//! An outgoing HTTP/1.1 connection. It has no background task: the caller's future drives the I/O,
//! and dropping the connection closes the socket.

use std::error::Error as _;
use std::fmt;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use crate::{Address, Stream};
use bytes::Bytes;
use http::header::{CONNECTION, HOST, HeaderValue};
use http::{Request, Response};
use http_body::Body;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;

use crate::http_client::BoxError;
use crate::http_client::body::{Collector, Content};
use crate::http_client::deadline::Deadline;
use crate::http_client::dial::Dialer;

/// The maximum size of the body that [`get_page`] accepts.
const PAGE_BYTES_MAX: usize = 64 << 20;

/// The timeouts of a [`Connection`]. `None` means no timeout.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// How long the TCP connect may take.
    pub connect: Duration,
    /// How long a read may wait for data. Writes do not restart this timeout.
    pub read: Option<Duration>,
    /// How long a write may wait for room in the send buffer.
    pub write: Option<Duration>,
}

type Driver = http1::Connection<TokioIo<Deadline<Box<dyn Stream>>>, Content>;

/// An outgoing HTTP/1.1 connection, which makes progress only while one of its methods is awaited.
pub struct Connection {
    sender: http1::SendRequest<Content>,
    /// hyper's future that performs the socket I/O, or `None` once the connection has ended.
    driver: Option<Pin<Box<Driver>>>,
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").finish_non_exhaustive()
    }
}

impl Connection {
    /// Connects to `url`. The error message names the URL.
    pub async fn open(
        dialer: &dyn Dialer,
        url: &Address,
        timeouts: Timeouts,
    ) -> io::Result<Connection> {
        let stream = dialer
            .dial(url, timeouts.connect)
            .await
            .map_err(|error| crate::with_context(format_args!("dial {url}"), error))?;
        Connection::over(Deadline::new(stream, timeouts.read, timeouts.write)).await
    }

    async fn over(stream: Deadline<Box<dyn Stream>>) -> io::Result<Connection> {
        let handshake = http1::handshake(TokioIo::new(stream));
        let (sender, driver) = handshake.await.map_err(io::Error::other)?;
        Ok(Connection { sender, driver: Some(Box::pin(driver)) })
    }

    /// Sends a request and waits for the head of its response. The URI is the path alone.
    pub async fn send(
        &mut self,
        url: &Address,
        mut request: Request<Content>,
    ) -> Result<Response<Incoming>, hyper::Error> {
        if let Ok(host) = HeaderValue::from_str(&url.authority) {
            request.headers_mut().insert(HOST, host);
        }
        let answer = self.sender.send_request(request);
        drive(&mut self.driver, answer).await
    }

    /// The next bytes of a response's body.
    pub async fn read(&mut self, body: &mut Incoming) -> Option<Result<Bytes, hyper::Error>> {
        loop {
            let next = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx));
            match drive(&mut self.driver, next).await? {
                // Trailers are ignored.
                Ok(frame) => match frame.into_data() {
                    Ok(data) if !data.is_empty() => return Some(Ok(data)),
                    _ => {}
                },
                Err(error) => return Some(Err(error)),
            }
        }
    }

    /// Reads the rest of a response's body. Returns `None` if the body exceeds `max` bytes.
    pub async fn read_to_end(
        &mut self,
        body: &mut Incoming,
        max: usize,
    ) -> Result<Option<Bytes>, hyper::Error> {
        let mut all = Collector::new(max);
        while let Some(bytes) = self.read(body).await {
            if !all.push(bytes?) {
                return Ok(None);
            }
        }
        Ok(Some(all.finish()))
    }

    /// Whether another request can be sent. Notices if the peer has closed the connection meanwhile.
    pub(crate) async fn is_ready(&mut self) -> bool {
        poll_fn(|cx| {
            advance(&mut self.driver, cx);
            let is_free = matches!(self.sender.poll_ready(cx), Poll::Ready(Ok(())));
            Poll::Ready(is_free && self.driver.is_some())
        })
        .await
    }

    /// Drives the connection in a background task, so that the request body is written even while
    /// nobody polls the response body.
    pub fn spawn(self) -> tokio::task::AbortHandle {
        tokio::spawn(async { self.driver?.await.ok() }).abort_handle()
    }
}

/// Gets the page at `path` over an open stream, and closes the stream. The caller sets the timeout.
pub async fn get_page(
    stream: Box<dyn Stream>,
    url: &Address,
    path: &str,
) -> Result<Response<Bytes>, BoxError> {
    let mut connection = Connection::over(Deadline::new(stream, None, None)).await?;
    let request = Request::get(path).header(CONNECTION, "close");
    let request = request.body(Content::Whole(Bytes::new()))?;
    let (head, mut body) = connection.send(url, request).await?.into_parts();
    let page = connection.read_to_end(&mut body, PAGE_BYTES_MAX).await?;
    Ok(Response::from_parts(head, page.ok_or("the page is too large")?))
}

/// Awaits a future while it drives the connection.
async fn drive<T>(driver: &mut Option<Pin<Box<Driver>>>, future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    poll_fn(|cx| {
        if let Poll::Ready(result) = future.as_mut().poll(cx) {
            return Poll::Ready(result);
        }
        advance(driver, cx);
        // Poll again, so that data which the driver has just read is delivered without another
        // iteration of the event loop.
        future.as_mut().poll(cx)
    })
    .await
}

fn advance(driver: &mut Option<Pin<Box<Driver>>>, cx: &mut Context<'_>) {
    // The driver's error can be ignored here: hyper also reports it through the response future or
    // the response body.
    if driver.as_mut().is_some_and(|driver| driver.as_mut().poll(cx).is_ready()) {
        *driver = None;
    }
}

/// Formats a hyper error together with its more specific source, such as
/// `connection error: i/o timeout`.
pub fn explain(error: &hyper::Error) -> String {
    let mut cause = error.source();
    while let Some(error) = cause {
        // The message of an `UnexpectedEof` error is aimed at programmers, so report just "EOF".
        if error
            .downcast_ref::<io::Error>()
            .is_some_and(|e| e.kind() == io::ErrorKind::UnexpectedEof)
        {
            return "EOF".to_owned();
        }
        cause = error.source();
    }
    match error.source() {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}
