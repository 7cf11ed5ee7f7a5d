//! Lease renewals. All clients with the same token share one upstream stream, and a lease is requested once
//! at a time. Only renewals that a client has just asked for are sent, so the lease of a silent client
//! expires in time. Not here: other lease calls, which are forwarded.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use etch_api::decode::decode_streamed;
use etch_api::pb::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use etch_api::{Error, Method};
use etch_host::metrics::Counter;
use etch_rpc::{CallInfo, Code, MessageStream, Status, StreamSender};
use http::{HeaderMap, HeaderValue};
use prost::Message as _;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use super::Proxy;
use super::forward::headers;
use super::wire::{Incoming, Outgoing};

/// Renewals of one client whose answer it has not taken, at the most; then no more are read from it.
const WAITING: usize = 4096;
/// Before a stream that broke off is opened again.
const PAUSE: Duration = Duration::from_millis(100);

/// In whose name a stream is: its token, and whether it shall end without a leader.
type Name = (Option<HeaderValue>, bool);

/// All streams.
#[derive(Default)]
pub(super) struct Lines {
    lines: RefCell<HashMap<Name, Rc<Line>>>,
    sent: Counter,
}

/// Who waits for an answer, and for how many of them.
type Waiting = Vec<(Rc<Client>, usize)>;

/// One stream of the cluster's.
struct Line {
    name: Name,
    headers: HeaderMap,
    /// Who waits for a lease's answer, and how many times.
    waiting: RefCell<HashMap<i64, Waiting>>,
    /// What has not been sent yet.
    unsent: RefCell<VecDeque<i64>>,
    /// What was sent on this stream and is not answered yet, in order.
    asked: RefCell<VecDeque<i64>>,
    more: Notify,
    clients: Cell<usize>,
    task: RefCell<Option<AbortHandle>>,
}

/// One client's stream.
#[derive(Default)]
struct Client {
    answers: RefCell<VecDeque<Bytes>>,
    waiting: Cell<usize>,
    wake: Notify,
    room: Notify,
    ended: RefCell<Option<Status>>,
}

impl Client {
    /// Renewals whose answer has not come or has not been sent on.
    fn open(&self) -> usize {
        self.waiting.get() + self.answers.borrow().len()
    }
}

/// Serves one client's stream.
pub(super) async fn serve(
    proxy: Rc<Proxy>,
    call: CallInfo,
    mut messages: MessageStream,
    sender: StreamSender,
) -> Status {
    let mut headers = headers(&call);
    headers.remove("grpc-timeout");
    let client =
        ClientStream { line: proxy.lines.line(&proxy, headers), client: Rc::default(), proxy };
    let ended = tokio::select! {
        ended = client.read(&mut messages) => ended,
        ended = client.write(&sender) => ended,
    };
    ended.err().unwrap_or(Status::OK)
}

/// A client's place at a line, for as long as its stream lives.
struct ClientStream {
    proxy: Rc<Proxy>,
    line: Rc<Line>,
    client: Rc<Client>,
}

impl ClientStream {
    async fn read(&self, messages: &mut MessageStream) -> Result<(), Status> {
        while let Some(message) = messages.next().await? {
            self.proxy.calls.of(Method::LeaseKeepAlive).received();
            let request: LeaseKeepAliveRequest = decode_streamed(&message)?;
            while self.client.open() >= WAITING {
                self.client.room.notified().await;
            }
            self.client.waiting.set(self.client.waiting.get() + 1);
            self.line.ask(request.id, &self.client);
        }
        // What was asked for is still answered; then the stream ends well.
        while self.client.open() > 0 {
            self.client.room.notified().await;
        }
        Ok(())
    }

    async fn write(&self, sender: &StreamSender) -> Result<(), Status> {
        let client = &self.client;
        loop {
            loop {
                // It counts until it is sent, and the stream does not end before.
                let Some(answer) = client.answers.borrow().front().cloned() else { break };
                sender.send(answer).await?;
                client.answers.borrow_mut().pop_front();
                self.proxy.calls.of(Method::LeaseKeepAlive).sent(1);
                client.room.notify_one();
            }
            if let Some(status) = client.ended.borrow_mut().take() {
                return Err(status);
            }
            client.wake.notified().await;
        }
    }
}

impl Drop for ClientStream {
    fn drop(&mut self) {
        // What nobody waits for any more is not asked again on the next stream.
        self.line.waiting.borrow_mut().retain(|_, waiting| {
            waiting.retain(|(client, _)| !Rc::ptr_eq(client, &self.client));
            !waiting.is_empty()
        });
        self.line.clients.set(self.line.clients.get() - 1);
        if self.line.clients.get() == 0 {
            self.proxy.lines.close(&self.line);
        }
    }
}

impl Lines {
    /// Streams of the cluster.
    pub(super) fn count(&self) -> usize {
        self.lines.borrow().len()
    }

    /// Renewals that were sent to the cluster.
    pub(super) fn sent(&self) -> u64 {
        self.sent.get()
    }

    fn line(&self, proxy: &Rc<Proxy>, headers: HeaderMap) -> Rc<Line> {
        let token = headers.get("token").or_else(|| headers.get("authorization")).cloned();
        let name = (token, headers.contains_key("hasleader"));
        let mut lines = self.lines.borrow_mut();
        let line = lines.entry(name.clone()).or_insert_with(|| {
            let line = Rc::new(Line {
                name,
                headers,
                waiting: RefCell::default(),
                unsent: RefCell::default(),
                asked: RefCell::default(),
                more: Notify::new(),
                clients: Cell::new(0),
                task: RefCell::default(),
            });
            let task = tokio::task::spawn_local(run(Rc::clone(&line), Rc::clone(proxy)));
            *line.task.borrow_mut() = Some(task.abort_handle());
            line
        });
        line.clients.set(line.clients.get() + 1);
        Rc::clone(line)
    }

    fn close(&self, line: &Rc<Line>) {
        let mut lines = self.lines.borrow_mut();
        if lines.get(&line.name).is_some_and(|known| Rc::ptr_eq(known, line)) {
            lines.remove(&line.name);
        }
        if let Some(task) = line.task.borrow_mut().take() {
            task.abort();
        }
    }
}

impl Line {
    fn ask(&self, id: i64, client: &Rc<Client>) {
        let mut waiting = self.waiting.borrow_mut();
        let asked = waiting.entry(id).or_default();
        if asked.is_empty() {
            self.unsent.borrow_mut().push_back(id);
            self.more.notify_one();
        }
        match asked.iter_mut().find(|(known, _)| Rc::ptr_eq(known, client)) {
            Some((_, times)) => *times += 1,
            None => asked.push((Rc::clone(client), 1)),
        }
    }

    /// One stream, until it breaks off.
    async fn session(&self, proxy: &Proxy) -> Result<(), Status> {
        let method = Method::LeaseKeepAlive;
        let (out, incoming) = proxy.upstream.stream(method, &self.headers).await?;
        // At the same time: a server whose answers are not read stops reading requests. The answers come first, because
        // only they say why the stream has ended.
        tokio::select! {
            biased;
            ended = self.receive(incoming) => ended,
            ended = self.send(out, proxy) => ended,
        }
    }

    async fn receive(&self, mut incoming: Incoming) -> Result<(), Status> {
        while let Some(message) = incoming.next().await? {
            self.answer(&message);
        }
        Ok(())
    }

    async fn send(&self, mut out: Outgoing, proxy: &Proxy) -> Result<(), Status> {
        loop {
            while let Some(id) = self.next_unsent() {
                let request = LeaseKeepAliveRequest { id }.encode_to_vec().into();
                out.send(&request).await?;
                proxy.lines.sent.inc();
            }
            self.more.notified().await;
        }
    }

    fn next_unsent(&self) -> Option<i64> {
        let id = self.unsent.borrow_mut().pop_front()?;
        self.asked.borrow_mut().push_back(id);
        Some(id)
    }

    fn answer(&self, message: &Bytes) {
        let Ok(response) = LeaseKeepAliveResponse::decode(message.clone()) else { return };
        let mut asked = self.asked.borrow_mut();
        if let Some(at) = asked.iter().position(|id| *id == response.id) {
            asked.remove(at);
        }
        let waiting = self.waiting.borrow_mut().remove(&response.id);
        for (client, times) in waiting.unwrap_or_default() {
            client.answers.borrow_mut().extend(std::iter::repeat_n(message.clone(), times));
            client.waiting.set(client.waiting.get() - times);
            client.wake.notify_one();
        }
    }

    /// The stream broke off: what somebody waits for is asked again on the next.
    fn ask_again(&self) {
        let mut again: Vec<i64> = self.waiting.borrow().keys().copied().collect();
        again.sort_unstable();
        *self.unsent.borrow_mut() = again.into();
        self.asked.borrow_mut().clear();
    }

    /// The cluster has ended the stream with this error. A server answers in order, so this is its answer to the first
    /// open request, and ends the streams of the clients that wait for that lease. If no request is open, or if the
    /// reason is one that all have in common, it concerns all clients. Returns whether it was about one lease.
    fn refuse(&self, status: &Status) -> bool {
        let first = self.asked.borrow().front().copied();
        let refused = first.filter(|_| !is_common(status));
        let mut waiting = self.waiting.borrow_mut();
        let ended: Waiting = match refused {
            Some(id) => waiting.remove(&id).unwrap_or_default(),
            None => waiting.drain().flat_map(|(_, clients)| clients).collect(),
        };
        for (client, _) in ended {
            *client.ended.borrow_mut() = Some(status.clone());
            client.wake.notify_one();
        }
        refused.is_some()
    }
}

/// Whether an error is about the leader or the token, which the clients of a line have in common.
fn is_common(status: &Status) -> bool {
    let common =
        [Error::NoLeader, Error::InvalidAuthToken, Error::AuthOldRevision, Error::UserEmpty];
    Error::from_message(&status.message).is_some_and(|error| common.contains(&error))
}

/// Keeps a line's stream. What was asked on one that broke off is asked again on the next: to renew twice does
/// no harm.
async fn run(line: Rc<Line>, proxy: Rc<Proxy>) {
    loop {
        let ended = line.session(&proxy).await;
        let refusal =
            ended.err().filter(|status| status.code != Code::Unavailable || is_common(status));
        let was_one_lease = refusal.is_some_and(|status| line.refuse(&status));
        line.ask_again();
        // The other clients need not wait for one that is refused, and each refusal leaves fewer of them.
        if !was_one_lease {
            tokio::time::sleep(PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use etch_rpc::local_stream;
    use tokio::sync::mpsc;

    use super::*;

    fn client(proxy: &Rc<Proxy>) -> ClientStream {
        let line = proxy.lines.line(proxy, HeaderMap::new());
        ClientStream { line, client: Rc::default(), proxy: Rc::clone(proxy) }
    }

    /// What goes out next.
    fn unsent(line: &Line) -> Vec<i64> {
        line.unsent.borrow_mut().drain(..).collect()
    }

    #[test]
    fn what_nobody_waits_for_is_not_renewed_on_the_next_stream() {
        Proxy::run_alone(async |proxy| {
            let (gone, stays) = (client(&proxy), client(&proxy));
            let line = Rc::clone(&stays.line);
            for (client, lease) in [(&gone, 7), (&gone, 8), (&stays, 8), (&stays, 9)] {
                line.ask(lease, &client.client);
            }
            assert_eq!(unsent(&line), [7, 8, 9], "each lease once");
            drop(gone);
            line.ask_again();
            assert_eq!(unsent(&line), [8, 9]);
        });
    }

    #[test]
    fn a_refusal_is_told_to_the_clients_of_its_lease_alone() {
        Proxy::run_alone(async |proxy| {
            let all = [client(&proxy), client(&proxy), client(&proxy)];
            let line = &all[0].line;
            for (client, lease) in all.iter().zip([7, 8, 9]) {
                client.client.waiting.set(1);
                line.ask(lease, &client.client);
            }
            let refused = || {
                let ended = |client: &ClientStream| client.client.ended.borrow_mut().take();
                all.each_ref().map(|client| ended(client).map(|status| status.code))
            };
            while line.next_unsent().is_some() {}
            line.answer(&LeaseKeepAliveResponse { id: 7, ..<_>::default() }.encode_to_vec().into());
            let denied = Status::new(Code::PermissionDenied, "etcdserver: permission denied");
            assert!(line.refuse(&denied));
            assert_eq!(refused(), [None, Some(Code::PermissionDenied), None]);
            line.ask_again();
            assert_eq!(line.next_unsent(), Some(9));
            let all_hear = |error: Error| {
                for (client, lease) in all.iter().zip([7, 8, 9]) {
                    line.ask(lease, &client.client);
                }
                while line.next_unsent().is_some() {}
                assert!(!line.refuse(&error.into()));
                assert_eq!(refused(), [Some(error.code()); 3]);
                line.ask_again();
            };
            all_hear(Error::NoLeader);
            // Another token would do, but all of them have this one.
            all_hear(Error::InvalidAuthToken);
        });
    }

    #[test]
    fn who_does_not_take_its_answers_is_not_read() {
        Proxy::run_alone(async |proxy| {
            let client = Rc::new(client(&proxy));
            let (requests, receiver) = mpsc::channel(WAITING);
            let reader = Rc::clone(&client);
            let mut stream = local_stream(receiver, |mut messages, _| {
                Box::pin(
                    async move { reader.read(&mut messages).await.err().unwrap_or(Status::OK) },
                )
            });
            let request = Bytes::from(LeaseKeepAliveRequest { id: 7 }.encode_to_vec());
            let answer = LeaseKeepAliveResponse { id: 7, ..<_>::default() };
            let answer = Bytes::from(answer.encode_to_vec());
            for _ in 0..4 {
                for _ in 0..WAITING / 2 {
                    requests.try_send(request.clone()).expect("room");
                }
                let ended = tokio::time::timeout(PAUSE, stream.next()).await;
                assert!(ended.is_err(), "it waits for more requests, or for room");
                client.line.answer(&answer);
            }
            assert_eq!(client.client.answers.borrow().len(), WAITING);
        });
    }

    #[test]
    fn everybody_who_asked_is_answered_as_often_as_it_asked() {
        Proxy::run_alone(async |proxy| {
            let (one, other) = (client(&proxy), client(&proxy));
            for client in [&one, &one, &other] {
                client.client.waiting.set(client.client.waiting.get() + 1);
                client.line.ask(7, &client.client);
            }
            assert_eq!(unsent(&one.line), [7]);
            let answer = LeaseKeepAliveResponse { id: 7, ttl: 5, ..<_>::default() };
            one.line.answer(&answer.encode_to_vec().into());
            assert_eq!(one.client.answers.borrow().len(), 2);
            assert_eq!(other.client.answers.borrow().len(), 1);
            assert_eq!((one.client.waiting.get(), other.client.waiting.get()), (0, 0));
            one.line.ask_again();
            assert!(unsent(&one.line).is_empty());
        });
    }
}
