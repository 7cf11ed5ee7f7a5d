//! A test member: a transport, its peer port, and an owner that records all callbacks.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use etch_api::pb::raftpb::{Entry, Message, MessageType};
use etch_raft_transport::{
    BoxError, Deadline, Dialer, Event, InstallError, Job, LocalBoxFuture, Owner, Plain, PlainBody,
    Settings, SnapshotBody, SnapshotSource, Stream, Transport,
};
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpSocket};
use tokio::runtime::Builder;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::{JoinHandle, LocalSet, spawn_local};

pub const CLUSTER: u64 = 0xc1;

/// A recorded call of an [`Owner`] method.
#[derive(Debug)]
pub enum OwnerCall {
    Message(Message),
    Unreachable(u64),
    ProcessEnded(u64),
    SnapshotSent(u64, bool),
    Expelled,
    /// A received snapshot: its raft message, and either its database or the read error.
    Installed(Message, Result<Vec<u8>, String>),
    Log(Event),
}

struct Ear {
    heard: UnboundedSender<OwnerCall>,
    removed: Mutex<BTreeSet<u64>>,
    refuses_snapshots: bool,
    has_no_threads: AtomicBool,
}

impl Ear {
    fn tell(&self, heard: OwnerCall) {
        // Sending fails if the test has already dropped the receiver.
        let _ = self.heard.send(heard);
    }
}

impl Owner for Ear {
    fn receive(&self, message: Message) {
        self.tell(OwnerCall::Message(message));
    }

    fn unreachable(&self, member: u64) {
        self.tell(OwnerCall::Unreachable(member));
    }

    fn process_ended(&self, member: u64) {
        self.tell(OwnerCall::ProcessEnded(member));
    }

    fn snapshot_sent(&self, member: u64, delivered: bool) {
        self.tell(OwnerCall::SnapshotSent(member, delivered));
    }

    fn is_removed(&self, member: u64) -> bool {
        self.removed.lock().expect("no panic").contains(&member)
    }

    fn expelled(&self) {
        self.tell(OwnerCall::Expelled);
    }

    fn install<'a>(
        &'a self,
        message: Message,
        body: &'a mut SnapshotBody,
    ) -> LocalBoxFuture<'a, Result<(), InstallError>> {
        Box::pin(async move {
            if self.refuses_snapshots {
                return Err(InstallError::Save("no space left on device".to_owned()));
            }
            let mut database = Vec::new();
            let end = loop {
                match body.next().await {
                    Ok(Some(bytes)) => database.extend(bytes),
                    Ok(None) => break Ok(database),
                    Err(error) => break Err(error.to_string()),
                }
            };
            let result = end.clone().map(drop).map_err(InstallError::Save);
            self.tell(OwnerCall::Installed(message, end));
            result
        })
    }

    /// Runs the job on the test's own event loop, because some tests pause its clock.
    fn in_background(&self, job: Job) {
        if !self.has_no_threads.load(Relaxed) {
            spawn_local(job());
        }
    }

    fn log(&self, event: Event) {
        self.tell(OwnerCall::Log(event));
    }
}

/// A member with a peer port on loopback.
pub struct Member {
    pub id: u64,
    pub url: String,
    pub transport: Arc<Transport>,
    ear: Arc<Ear>,
    heard: UnboundedReceiver<OwnerCall>,
    tasks: Vec<JoinHandle<()>>,
}

impl Member {
    pub async fn new(id: u64) -> Member {
        Member::with(id, |_| {}, false).await
    }

    pub async fn with(id: u64, change: impl FnOnce(&mut Settings), refuses: bool) -> Member {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}", listener.local_addr().expect("bound"));
        Member::on(listener, url, id, change, refuses)
    }

    pub fn on(
        listener: TcpListener,
        url: String,
        id: u64,
        change: impl FnOnce(&mut Settings),
        refuses_snapshots: bool,
    ) -> Member {
        let mut member = Member::behind(Arc::new(Plain), url, id, change, refuses_snapshots);
        member.tasks.push(spawn_local(accept(listener, Arc::clone(&member.transport))));
        member
    }

    /// A member without a port: the test passes connections to [`serve`].
    pub fn behind(
        dialer: Arc<dyn Dialer>,
        url: String,
        id: u64,
        change: impl FnOnce(&mut Settings),
        refuses_snapshots: bool,
    ) -> Member {
        let (sender, heard) = unbounded_channel();
        let ear = Arc::new(Ear {
            heard: sender,
            removed: Mutex::default(),
            refuses_snapshots,
            has_no_threads: AtomicBool::default(),
        });
        let mut settings = Settings::new(id, CLUSTER, vec![url.clone()]);
        change(&mut settings);
        let owner = Arc::clone(&ear) as Arc<dyn Owner>;
        let transport = Transport::new(settings, owner, dialer);
        let tasks = vec![spawn_local(Arc::clone(&transport).run())];
        Member { id, url, transport, ear, heard, tasks }
    }

    /// Adds `other` as a peer of this member.
    pub fn knows(&self, other: &Member) {
        self.transport.set_peer(other.id, vec![other.url.clone()]);
    }

    /// Makes this member drop all further background jobs, as if it could not start a thread.
    pub fn runs_out_of_threads(&self) {
        self.ear.has_no_threads.store(true, Relaxed);
    }

    /// Applies the removal of `member` from the cluster on this member.
    pub fn removes(&self, member: u64) {
        self.ear.removed.lock().expect("no panic").insert(member);
        self.transport.remove_peer(member);
    }

    /// Waits for the next recorded [`Owner`] callback.
    pub async fn next(&mut self) -> OwnerCall {
        self.heard.recv().await.expect("the owner lives")
    }

    /// Waits for the first callback that `pick` accepts.
    pub async fn wait<T>(&mut self, what: &str, mut pick: impl FnMut(OwnerCall) -> Option<T>) -> T {
        let mut seen = Vec::new();
        let found = async {
            loop {
                let heard = self.next().await;
                seen.push(match &heard {
                    OwnerCall::Message(message) => format!("Message({:?})", message.r#type()),
                    OwnerCall::Installed(..) => "Installed".to_owned(),
                    heard => format!("{heard:?}"),
                });
                if let Some(found) = pick(heard) {
                    return found;
                }
            }
        };
        match tokio::time::timeout(Duration::from_secs(60), found).await {
            Ok(found) => found,
            Err(_) => panic!("{what} never came; heard: {seen:#?}"),
        }
    }

    pub async fn message(&mut self) -> Message {
        self.wait("a message", |heard| match heard {
            OwnerCall::Message(message) => Some(message),
            _ => None,
        })
        .await
    }

    /// Waits until the member `other` has opened both raft streams to this member.
    pub async fn heard_by(&mut self, other: u64) {
        let mut open = BTreeSet::new();
        self.wait("both streams", |heard| {
            if let OwnerCall::Log(Event::StreamOpened { member, stream, writes: true }) = heard
                && member == other
            {
                open.insert(stream);
            }
            (open.len() == 2).then_some(())
        })
        .await;
    }

    /// Stops the transport and returns the remaining callbacks. The port stays bound, and refuses connections.
    pub async fn stop(&mut self) -> Vec<OwnerCall> {
        self.transport.stop();
        (&mut self.tasks[0]).await.expect("no panic");
        std::iter::from_fn(|| self.heard.try_recv().ok()).collect()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

/// An address that refuses connections, because its socket is bound but not listening.
pub struct Closed {
    pub url: String,
    _socket: TcpSocket,
}

impl Closed {
    pub fn new() -> Closed {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
        let url = format!("http://{}", socket.local_addr().expect("bound"));
        Closed { url, _socket: socket }
    }
}

/// Accepts and serves connections, as the server's peer listener does.
async fn accept(listener: TcpListener, transport: Arc<Transport>) {
    while let Ok((socket, _)) = listener.accept().await {
        socket.set_nodelay(true).expect("a TCP socket");
        spawn_local(serve(socket, Arc::clone(&transport)));
    }
}

/// Serves one connection.
pub async fn serve(socket: impl Stream, transport: Arc<Transport>) {
    let service = service_fn(|request: Request<Incoming>| async {
        let (head, body) = request.into_parts();
        let body = Box::pin(body.map_err(BoxError::from)) as PlainBody;
        Ok::<_, !>(match transport.serve(head, body).await {
            Ok(answer) => answer,
            Err((_, body)) => {
                let mut answer = Response::new(body);
                *answer.status_mut() = StatusCode::NOT_FOUND;
                answer
            }
        })
    });
    let io = Deadline::new(socket, None, Some(Duration::from_secs(5)));
    let _ = http1::Builder::new().serve_connection(TokioIo::new(io), service).await;
}

/// Runs a test on one thread.
pub fn run(test: impl Future<Output = ()>) {
    run_on(&mut Builder::new_current_thread(), test);
}

/// Runs a test on one thread with a paused clock. Such a test cannot use real sockets.
pub fn run_ahead(test: impl Future<Output = ()>) {
    run_on(Builder::new_current_thread().start_paused(true), test);
}

fn run_on(runtime: &mut Builder, test: impl Future<Output = ()>) {
    let runtime = runtime.enable_all().build().expect("a runtime");
    LocalSet::new().block_on(&runtime, test);
}

/// Builds a raft message without a payload.
pub fn message(kind: MessageType, from: u64, to: u64, term: u64) -> Message {
    Message {
        r#type: Some(kind.into()),
        from: Some(from),
        to: Some(to),
        term: Some(term),
        ..Message::default()
    }
}

/// An append of one entry after `index`.
pub fn append(from: u64, to: u64, index: u64, data: Bytes) -> Message {
    Message {
        log_term: Some(1),
        index: Some(index),
        commit: Some(index),
        entries: vec![Entry::normal(1, index + 1, data)],
        ..message(MessageType::MsgApp, from, to, 1)
    }
}

/// A snapshot source that yields `piece` `count` times, and then fails if `breaks` is set.
pub struct Pieces {
    pub piece: Bytes,
    pub count: usize,
    pub breaks: bool,
}

impl SnapshotSource for Pieces {
    fn size(&self) -> u64 {
        (self.piece.len() * self.count) as u64
    }

    fn poll_next(&mut self, _cx: &mut Context<'_>) -> Poll<Option<std::io::Result<Bytes>>> {
        if self.count == 0 {
            let broken = || Err(std::io::Error::other("the disk is gone"));
            return Poll::Ready(self.breaks.then(broken));
        }
        self.count -= 1;
        Poll::Ready(Some(Ok(self.piece.clone())))
    }
}
