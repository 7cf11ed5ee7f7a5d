//! Lease renewals. A thread's clients with the same token share one stream to the cluster. Only
//! renewals that a client waits for are sent, so the lease of a silent client expires in time.
//!
//! A follower of etcd forwards the renewals of a stream to the leader one at a time. If renewals
//! queue up, they are therefore spread over several parallel streams.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::Bytes;
use etch_api::decode::decode_streamed;
use etch_api::pb::etcdserverpb::LeaseKeepAliveRequest;
use etch_api::{Error, Method};
use etch_rpc::client::Call;
use etch_rpc::{CallInfo, MessageStream, Payload, Status, StreamSender};
use prost::Message as _;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use super::Proxy;
use super::metadata::{self, Forwarded};
use super::threads::Counters;
use super::upstream::{Link, RenewalLinks, is_members_fault, stream_status};
use super::watch::Caller;

/// The maximum number of unanswered lease renewals of one client stream. At the limit, the proxy
/// stops reading requests from that stream.
const OPEN_MAX: usize = 1024;
/// The maximum number of unanswered renewals on a shared stream. This many fit into the member's
/// flow-control window.
const SENT_MAX: usize = 4096;
/// The pause before a broken stream is opened again.
const BACKOFF: Duration = Duration::from_millis(100);
/// If a renewal takes longer than this while others wait behind it, more streams are opened.
const QUEUED_MAX: Duration = Duration::from_millis(300);
/// The maximum number of parallel streams. A follower of etcd forwards this many renewals in each
/// round trip to its leader.
const WIDTH_MAX: usize = 256;
/// How long additional keep-alive streams to the member stay open at least. After this time, the
/// proxy returns to a single stream as soon as no renewal is pending.
const WIDTH_LIFETIME: Duration = Duration::from_secs(30);

/// A thread's `LeaseKeepAlive` streams to the cluster, each with the task that runs it. Clients
/// with the same token and require-leader flag share a stream.
#[derive(Default)]
pub(super) struct SharedStreams {
    streams: RefCell<HashMap<Caller, (Rc<SharedStream>, AbortHandle)>>,
    /// Connected at the thread's first renewal.
    links: OnceCell<RenewalLinks>,
}

#[derive(Default)]
struct SharedStream {
    queue: RefCell<Queue>,
    has_work: Notify,
    clients: RefCell<HashMap<*const Client, Rc<Client>>>,
}

/// The pending lease renewals, in the order in which the member answers them. Sent renewals precede
/// unsent ones.
#[derive(Default)]
struct Queue {
    renewals: VecDeque<(i64, Vec<Weak<Client>>)>,
    /// When each of the sent renewals was sent.
    sent: VecDeque<Instant>,
    /// The number of renewals dequeued so far. Subtract it from a position in `unsent` to get an
    /// index into `renewals`.
    popped: usize,
    unsent: HashMap<i64, usize>,
}

#[derive(Default)]
struct Client {
    answers: RefCell<Vec<Bytes>>,
    open: Cell<usize>,
    ended: RefCell<Option<Status>>,
    wake: Notify,
}

impl Client {
    fn end(&self, status: &Status) {
        self.ended.replace(Some(status.clone()));
        self.wake.notify_one();
    }

    fn running(client: &Weak<Self>) -> Option<Rc<Self>> {
        client.upgrade().filter(|client| client.ended.borrow().is_none())
    }
}

impl Queue {
    /// Queues a renewal of `lease`. It is coalesced only with an unsent renewal, because the TTL
    /// counts from the client's request. It is not coalesced if the client has other renewals
    /// outstanding, because the responses could be reordered.
    fn ask(&mut self, lease: i64, client: &Rc<Client>) {
        let is_first = client.open.replace(client.open.get() + 1) == 0;
        match self.unsent.get(&lease).filter(|_| is_first) {
            Some(place) => self.renewals[place - self.popped].1.push(Rc::downgrade(client)),
            None => {
                self.unsent.insert(lease, self.popped + self.renewals.len());
                self.renewals.push_back((lease, vec![Rc::downgrade(client)]));
            }
        }
    }

    fn next_unsent(&mut self) -> Option<i64> {
        let (lease, _) =
            self.renewals.get(self.sent.len()).filter(|_| self.sent.len() < SENT_MAX)?;
        self.unsent.remove(lease);
        self.sent.push_back(Instant::now());
        Some(*lease)
    }

    /// Removes the oldest sent renewal, which the member has answered or refused, and returns the
    /// clients that wait for it.
    fn pop(&mut self) -> Option<impl Iterator<Item = Rc<Client>> + use<>> {
        self.sent.pop_front()?;
        self.popped += 1;
        Some(self.renewals.pop_front()?.1.into_iter().filter_map(|client| Client::running(&client)))
    }

    /// Returns a larger number of streams if renewals queue up on `width` streams.
    fn needed_width(&self, width: usize) -> Option<usize> {
        let is_late = self.sent.front()?.elapsed() > QUEUED_MAX;
        let needed = self.sent.len().max(2 * width).min(WIDTH_MAX);
        (is_late && self.sent.len() > width && needed > width).then_some(needed)
    }

    /// Marks all renewals as unsent, to resend them on a new stream. A repeated renewal is
    /// harmless.
    fn rewind(&mut self) {
        self.renewals
            .retain(|(_, clients)| clients.iter().any(|client| Client::running(client).is_some()));
        self.unsent.clear();
        self.sent.clear();
    }
}

/// A client's use of a shared stream, released on drop.
struct Subscription<'a> {
    proxy: &'a Proxy,
    caller: &'a Caller,
    shared: Rc<SharedStream>,
    client: Rc<Client>,
}

impl<'a> Subscription<'a> {
    fn new(proxy: &'a Rc<Proxy>, caller: &'a Caller) -> Self {
        let mut streams = proxy.renewals.streams.borrow_mut();
        let (shared, _) = streams.entry(caller.clone()).or_insert_with(|| {
            let shared = Rc::<SharedStream>::default();
            let task =
                tokio::task::spawn_local(Rc::clone(&shared).run(Rc::clone(proxy), caller.clone()));
            (shared, task.abort_handle())
        });
        let client = Rc::default();
        shared.clients.borrow_mut().insert(Rc::as_ptr(&client), Rc::clone(&client));
        Self { proxy, caller, shared: Rc::clone(shared), client }
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        let mut clients = self.shared.clients.borrow_mut();
        clients.remove(&Rc::as_ptr(&self.client));
        if clients.is_empty()
            && let Some((_, task)) = self.proxy.renewals.streams.borrow_mut().remove(self.caller)
        {
            task.abort();
        }
    }
}

/// Serves one client's `LeaseKeepAlive` stream, by forwarding its renewals over a shared stream to
/// the cluster.
pub(super) async fn serve(
    proxy: &Rc<Proxy>,
    call: CallInfo,
    mut messages: MessageStream,
    sender: StreamSender,
) -> Result<(), Status> {
    let Subscription { shared, client, .. } =
        &Subscription::new(proxy, &Forwarded::of(&call).caller);
    let counts = &proxy.shared.calls;
    let mut has_more = true;
    while has_more || client.open.get() > 0 {
        tokio::select! {
            biased;
            message = messages.next(), if has_more && client.open.get() < OPEN_MAX => {
                let Some(message) = message? else {
                    has_more = false;
                    continue;
                };
                counts.received(Method::LeaseKeepAlive, 1);
                let request: LeaseKeepAliveRequest = decode_streamed(&message)?;
                shared.queue.borrow_mut().ask(request.id, client);
                shared.has_work.notify_one();
            }
            () = client.wake.notified() => {
                let answers = client.answers.take();
                let ended = client.ended.borrow().clone();
                client.open.set(client.open.get() - answers.len());
                counts.sent(Method::LeaseKeepAlive, answers.len() as u64);
                sender.send_batch(answers.into_iter().map(Payload::from)).await?;
                ended.map_or(Ok(()), Err)?;
            }
        }
    }
    Ok(())
}

/// Parallel streams to one member. Renewals are sent on the streams in turn, and their responses
/// are read in the same order.
struct Calls<'a> {
    calls: Vec<Call>,
    sent: usize,
    answered: usize,
    counters: &'a Counters,
}

impl<'a> Calls<'a> {
    fn open(link: &Link, caller: &Caller, width: usize, counters: &'a Counters) -> Self {
        let metadata = metadata::shared(caller);
        let open = |_| link.channel().call(Method::LeaseKeepAlive.path(), &metadata, None);
        counters.keepalive_streams.add(width as u64);
        Self { calls: (0..width).map(open).collect(), sent: 0, answered: 0, counters }
    }

    fn send(&mut self, id: i64) {
        let request = LeaseKeepAliveRequest { id }.encode_to_vec();
        self.calls[self.sent % self.calls.len()].send(request.into());
        self.sent += 1;
        self.counters.keepalives.add(1);
    }

    /// The response to the oldest renewal, or the status with which its stream has ended. Cancel
    /// safe.
    async fn next(&mut self) -> Result<Bytes, Status> {
        let answer = self.calls[self.answered % self.calls.len()].next(usize::MAX).await;
        self.answered += 1;
        answer.map_err(stream_status)?.ok_or(Status::OK)
    }
}

impl Drop for Calls<'_> {
    fn drop(&mut self) {
        self.counters.keepalive_streams.sub(self.calls.len() as u64);
    }
}

impl SharedStream {
    async fn run(self: Rc<Self>, proxy: Rc<Proxy>, caller: Caller) {
        let start = || RenewalLinks::start(&proxy.upstream, proxy.shared.endpoints.subscribe());
        let links = proxy.renewals.links.get_or_init(start);
        let mut width = 1;
        loop {
            let (link, replaced) = match links.link().await {
                Ok(chosen) => chosen,
                Err(status) => {
                    self.end_all(&status);
                    continue;
                }
            };
            let calls = Calls::open(&link, &caller, width, &proxy.counters);
            let ended = tokio::select! {
                ended = self.session(calls) => ended,
                () = replaced => continue,
            };
            match ended {
                Ok(needed) => width = needed,
                Err(status) => {
                    link.note(&status);
                    if !self.refuse(&status, links.has_healthy()) {
                        sleep(BACKOFF).await;
                    }
                }
            }
        }
    }

    /// Renews leases until a stream ends. Returns early with another number of streams if that fits
    /// the load better.
    async fn session(&self, mut calls: Calls<'_>) -> Result<usize, Status> {
        let width = calls.calls.len();
        let began = Instant::now();
        self.queue.borrow_mut().rewind();
        loop {
            while let Some(id) = self.queue.borrow_mut().next_unsent() {
                calls.send(id);
            }
            let answer = tokio::select! {
                biased;
                answer = calls.next() => answer?,
                () = self.has_work.notified() => continue,
            };
            let queue = &mut *self.queue.borrow_mut();
            for client in queue.pop().into_iter().flatten() {
                client.answers.borrow_mut().push(answer.clone());
                client.wake.notify_one();
            }
            if let Some(needed) = queue.needed_width(width) {
                return Ok(needed);
            }
            if width > 1 && queue.renewals.is_empty() && began.elapsed() > WIDTH_LIFETIME {
                return Ok(1);
            }
        }
    }

    /// Handles the end of the upstream stream, and ends the client streams that `status` affects.
    /// Returns `true` if only the clients of one lease were affected.
    fn refuse(&self, status: &Status, has_other_member: bool) -> bool {
        let concerns_all = match Error::from_message(&status.message) {
            Some(Error::NoLeader) => !has_other_member,
            Some(Error::InvalidAuthToken | Error::AuthOldRevision | Error::UserEmpty) => true,
            _ => false,
        };
        if !concerns_all && is_members_fault(status) {
            return false;
        }
        if !concerns_all && let Some(clients) = self.queue.borrow_mut().pop() {
            clients.for_each(|client| client.end(status));
            return true;
        }
        self.end_all(status);
        false
    }

    fn end_all(&self, status: &Status) {
        self.queue.take();
        self.clients.borrow().values().for_each(|client| client.end(status));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn send(queue: &mut Queue) -> Vec<i64> {
        std::iter::from_fn(|| queue.next_unsent()).collect()
    }

    #[test]
    fn a_renewal_is_shared_only_before_it_is_sent_and_in_order() {
        let mut queue = Queue::default();
        let [a, b, c] = <[Rc<Client>; 3]>::default();
        [(7, &a), (7, &b), (8, &b), (7, &b)]
            .into_iter()
            .for_each(|(lease, client)| queue.ask(lease, client));
        assert_eq!(send(&mut queue), [7, 8, 7]);
        queue.ask(7, &c);
        assert_eq!(send(&mut queue), [7]);
        assert_eq!(queue.pop().map(Iterator::count), Some(2));
        drop(b);
        queue.rewind();
        assert_eq!(send(&mut queue), [7], "only what a client still waits for");
    }

    #[test]
    fn a_refusal_ends_the_clients_that_it_concerns() {
        for (error, has_other_member, ended) in [
            (Error::PermissionDenied, true, [true, false]),
            (Error::InvalidAuthToken, true, [true, true]),
            (Error::NoLeader, false, [true, true]),
            (Error::NoLeader, true, [false, false]),
        ] {
            let shared = SharedStream::default();
            let clients = <[Rc<Client>; 2]>::default();
            for (lease, client) in (7..).zip(&clients) {
                shared.clients.borrow_mut().insert(Rc::as_ptr(client), Rc::clone(client));
                shared.queue.borrow_mut().ask(lease, client);
            }
            send(&mut shared.queue.borrow_mut());
            shared.refuse(&error.into(), has_other_member);
            assert_eq!(clients.map(|client| client.ended.take().is_some()), ended, "{error:?}");
        }
    }
}
