//! Connections that share a thread: a large answer to one does not delay the others.

use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use crate::common::raw::*;
use crate::common::*;
use etch_rpc::*;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::UnixStream;
use tokio::task::spawn_local;

/// A client that has sent a request, and reads without delay.
struct Greedy(Vec<u8>);

impl AsyncRead for Greedy {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.0.is_empty() {
            return Poll::Pending;
        }
        buf.put_slice(&std::mem::take(&mut self.0));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Greedy {
    fn poll_write(
        self: Pin<&mut Self>,
        _cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Spawns a local task that serves the connection `io`.
fn begin(server: &Rc<Server>, io: impl AsyncRead + AsyncWrite + Unpin + 'static) {
    let limits = Rc::new(Limits::default());
    spawn_local(serve_connection(io, server.clone(), Peer::default(), limits));
}

#[test]
fn a_large_answer_lets_requests_go_first_that_come_meanwhile() {
    run(async {
        let server = Rc::new(Server::default());
        let (mut client, io) = UnixStream::pair().expect("sockets");
        begin(&server, io);
        greet(&mut client).await;
        next_frame(&mut client).await.expect("settings");
        let call = call_frames(1, "Lazy", b"", true);
        begin(&server, Greedy([greeting_with_huge_windows(), call].concat()));
        // After this write both connections have a request, but the runtime notices this one only
        // when it polls the socket.
        client.write_all(&call_frames(1, "Later", b"", true)).await.expect("a call");
        server.changed.notified().await;
        let made = server.made.get();
        assert!(made < LAZY_LEN / 10, "{made} bytes went first");
        while server.made.get() < LAZY_LEN {
            settle().await;
        }
    });
}
