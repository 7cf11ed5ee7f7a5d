//! A scripted server for rare cases, such as a response without a status.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Response};
use prost::Message;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// A mock gRPC server, which accepts connections until it is dropped.
pub struct Mock {
    pub endpoint: String,
    task: JoinHandle<()>,
}

/// A gRPC call that the mock server has received.
pub struct Call {
    /// The number of calls that the mock server received before this call.
    pub number: usize,
    /// The request's path and metadata.
    pub head: http::request::Parts,
    requests: RecvStream,
    buffer: BytesMut,
    respond: SendResponse<Bytes>,
    answers: Option<SendStream<Bytes>>,
}

impl Mock {
    /// Starts a mock server that runs `answer` for each call.
    pub async fn start<F>(answer: impl Fn(Call) -> F + Send + Sync + 'static) -> Mock
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let at = listener.local_addr().expect("an address");
        let answer = Arc::new(answer);
        let calls = Arc::new(AtomicUsize::new(0));
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let answer = answer.clone();
                let calls = calls.clone();
                tokio::spawn(async move {
                    let Ok(mut connection) = h2::server::handshake(stream).await else { return };
                    while let Some(Ok((request, respond))) = connection.accept().await {
                        let (head, requests) = request.into_parts();
                        let call = Call {
                            number: calls.fetch_add(1, Ordering::SeqCst),
                            head,
                            requests,
                            buffer: BytesMut::new(),
                            respond,
                            answers: None,
                        };
                        tokio::spawn(answer(call));
                    }
                });
            }
        });
        Mock { endpoint: format!("http://{at}"), task }
    }
}

impl Drop for Mock {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Call {
    /// Returns the next request, or `None` once the client has closed the request stream.
    pub async fn next<Q: Message + Default>(&mut self) -> Option<Q> {
        loop {
            if let Some(head) = self.buffer.first_chunk::<5>() {
                let len = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
                if self.buffer.len() >= 5 + len {
                    self.buffer.advance(5);
                    return Some(Q::decode(self.buffer.split_to(len)).expect("a request"));
                }
            }
            let data = self.requests.data().await?.ok()?;
            let _ = self.requests.flow_control().release_capacity(data.len());
            self.buffer.extend_from_slice(&data);
        }
    }

    /// Answers with a message.
    pub fn say(&mut self, message: &impl Message) {
        let mut frame = BytesMut::new();
        frame.put_u8(0);
        frame.put_u32(message.encoded_len() as u32);
        message.encode(&mut frame).expect("there is room");
        let _ = self.answers().send_data(frame.freeze(), false);
    }

    /// Answers with a message as soon as the client's windows have room for the message.
    pub async fn say_within_window(&mut self, message: &impl Message) {
        let len = 5 + message.encoded_len();
        let answers = self.answers();
        answers.reserve_capacity(len);
        while answers.capacity() < len {
            let granted = std::future::poll_fn(|cx| answers.poll_capacity(cx)).await;
            granted.expect("the stream is open").expect("the connection is open");
        }
        self.say(message);
    }

    fn answers(&mut self) -> &mut SendStream<Bytes> {
        self.answers.get_or_insert_with(|| {
            let head = Response::builder().header("content-type", "application/grpc").body(());
            self.respond.send_response(head.expect("a head"), false).expect("the client is there")
        })
    }

    /// Ends the response without a status.
    pub fn end_without_status(mut self) {
        let _ = self.answers().send_data(Bytes::new(), true);
    }

    /// Ends the response with a gRPC status.
    pub fn end(mut self, code: u32, message: &str) {
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", code.into());
        trailers.insert("grpc-message", message.parse().expect("visible characters"));
        let _ = self.answers().send_trailers(trailers);
    }
}
