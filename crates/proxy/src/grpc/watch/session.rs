//! Connects the watch engine with one member at a time, and moves it to another when that one fails or is cut off.
//!
//! All watches move at once, and the next member may not know their tokens: simple tokens do not survive a restart,
//! and all tokens expire. So a draining member gives each token a turn. The proxy then tries the token on the next
//! member, and makes the clients log in again if the token is refused.

use std::cell::RefCell;
use std::collections::HashMap;
use std::future::poll_fn;
use std::mem::take;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use etch_api::pb::etcdserverpb::{WatchRequest, WatchResponse};
use etch_api::{Error, Method};
use etch_os::log_warn;
use etch_rpc::client::{Call, Failed};
use etch_rpc::{Code, Status, proxy_notice};
use prost::Message as _;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::engine::{Caller, Command, Id, TICK_MS};
use crate::grpc::upstream::{
    FAILOVER_DELAY, Health, Link, RESENDS_MAX, is_members_fault, stream_status,
};
use crate::grpc::{Proxy, metadata};

const TICK: Duration = Duration::from_millis(TICK_MS);
/// The minimum and maximum backoff between sessions.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// If upstream sessions keep failing immediately for this long, the clients' watch streams end with
/// `Unavailable`.
const FAILING_MAX: Duration = Duration::from_secs(10);
/// The timeout for trying a token on the member that takes the watches next.
const TOKEN_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the clients of a refused token wait for the draining member to report its progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);

/// Drives the watch engine, with one upstream session after another, until the proxy exits.
pub(in crate::grpc) async fn run(proxy: Rc<Proxy>) {
    let hub = &proxy.shared.hub;
    let mut pause = BACKOFF.0;
    let mut worked = Instant::now();
    let successor = Rc::<Successor>::default();
    loop {
        if let Ok(link) = successor.take(&proxy).await {
            let began = Instant::now();
            session(&proxy, &link, &successor).await;
            let has_lasted = began.elapsed() > BACKOFF.1;
            let ended_while_healthy = link.has_ended() && link.is_healthy();
            if has_lasted || ended_while_healthy {
                pause = BACKOFF.0;
                worked = Instant::now();
            }
        }
        hub.is_current.store(false, Ordering::Relaxed);
        proxy.shared.cache.forget_written();
        hub.with(|engine| {
            if worked.elapsed() >= FAILING_MAX {
                worked = Instant::now();
                engine.end_all(&crate::grpc::upstream::unreachable());
            }
            engine.reset();
        });
        sleep(pause).await;
        pause = (pause * 2).min(BACKOFF.1);
    }
}

/// The member that takes the watches after the current member, once the proxy has chosen it.
#[derive(Default)]
struct Successor(RefCell<Option<Rc<Link>>>);

impl Successor {
    /// Returns the chosen member if it still serves, and otherwise chooses another member.
    async fn get(&self, proxy: &Proxy) -> Result<Rc<Link>, Status> {
        let is_usable =
            |link: &Rc<Link>| link.is_healthy() && !link.has_ended() && !link.is_stopping();
        let chosen = self.0.take().filter(is_usable);
        let link = match chosen {
            Some(link) => link,
            None => proxy.upstream.link().await?,
        };
        self.0.replace(Some(Rc::clone(&link)));
        Ok(link)
    }

    async fn take(&self, proxy: &Proxy) -> Result<Rc<Link>, Status> {
        let link = self.get(proxy).await;
        self.0.take();
        link
    }

    /// Tries the token of the control stream `id` on the successor, and ends the streams of the
    /// token's clients if it is refused. These clients then log in and create their watches again.
    async fn check_token(self: Rc<Self>, proxy: Rc<Proxy>, id: Id, caller: Caller) {
        let hub = &proxy.shared.hub;
        let Some(range) = hub.with(|engine| engine.guarded_range(id)) else { return };
        let Ok(link) = self.get(&proxy).await else { return };
        let metadata = metadata::shared(&caller);
        let checked = timeout(TOKEN_CHECK_TIMEOUT, link.check_range(&metadata, range)).await;
        if let Ok(Err(status)) = checked
            && let Some(error @ (Error::InvalidAuthToken | Error::AuthOldRevision)) =
                Error::from_message(&status.message)
        {
            // Quiet watchers resume from the revision that they learn now.
            hub.refresh(|engine| engine.refresh_token(id), PROGRESS_TIMEOUT).await;
            hub.with(|engine| engine.refused(id, &Status::new(Code::Unavailable, error.message())));
        }
    }
}

async fn session(proxy: &Rc<Proxy>, link: &Rc<Link>, successor: &Rc<Successor>) {
    let hub = &proxy.shared.hub;
    let mut calls = HashMap::new();
    let mut readers = JoinSet::new();
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let replaced = proxy.upstream.until_replaced(link, Health::Busy, FAILOVER_DELAY);
    let mut until_replaced = std::pin::pin!(replaced);
    let mut has_warned = false;
    loop {
        hub.is_current.store(link.is_healthy() && !link.has_ended(), Ordering::Relaxed);
        let (commands, has_several_members) = hub.with(|engine| {
            engine.distrusts_progress = link.has_early_progress();
            (take(&mut engine.commands), engine.has_several_members())
        });
        if has_several_members && !std::mem::replace(&mut has_warned, true) {
            log_warn!(
                proxy.shared.log,
                "an endpoint leads to several members; clients with different tokens no longer share watches",
                "address" => link.address.text,
            );
        }
        for command in commands {
            match command {
                Command::Open(id, caller) => {
                    let stream = Rc::new(WatchStream::new());
                    let task = run_stream(
                        Rc::clone(proxy),
                        Rc::clone(link),
                        Rc::clone(successor),
                        Rc::clone(&stream),
                        id,
                        caller,
                    );
                    calls.insert(id, (stream, readers.spawn_local(task)));
                }
                Command::Send(id, union) => {
                    let request = WatchRequest { request_union: Some(union) };
                    calls[&id].0.send(request.encode_to_vec().into());
                }
                Command::Close(id) => {
                    calls.remove(&id).into_iter().for_each(|(_, reader)| reader.abort())
                }
            }
        }
        tokio::select! {
            () = hub.has_commands.notified() => {}
            _ = ticks.tick() => hub.with(|engine| engine.tick()),
            () = &mut until_replaced => return,
            Some(ended) = readers.join_next() => {
                let Ok((id, status)) = ended else { continue };
                let has_no_leader = status == Error::NoLeader.into() && proxy.upstream.healthy() == 0;
                if is_members_fault(&status) && !has_no_leader {
                    return;
                }
                hub.with(|engine| engine.refused(id, &status));
            }
        }
    }
}

/// Passes a stream's responses to the engine. Returns the stream's ID and how the stream has ended.
async fn run_stream(
    proxy: Rc<Proxy>,
    link: Rc<Link>,
    successor: Rc<Successor>,
    stream: Rc<WatchStream>,
    id: Id,
    caller: Caller,
) -> (Id, Status) {
    let on_turn = || {
        link.note_stop();
        spawn_local(Rc::clone(&successor).check_token(Rc::clone(&proxy), id, caller.clone()));
    };
    let status = match stream.open(&link, &caller).await {
        Ok(call) => read(&proxy, id, &call, on_turn).await.err().unwrap_or(Status::OK),
        Err(failed) => stream_status(failed),
    };
    link.note(&status);
    (id, status)
}

/// A watch stream to the member. If a GOAWAY keeps the member from processing the stream, the
/// stream is opened again, so that the other streams need not move to another member.
struct WatchStream {
    call: RefCell<Option<Rc<Call>>>,
    /// A copy of the requests sent so far, for resending if the stream is opened again. `None`
    /// after the member's first response.
    unanswered: RefCell<Option<Vec<Bytes>>>,
}

impl WatchStream {
    fn new() -> Self {
        Self { call: RefCell::default(), unanswered: RefCell::new(Some(Vec::new())) }
    }

    fn send(&self, request: Bytes) {
        if let Some(unanswered) = &mut *self.unanswered.borrow_mut() {
            unanswered.push(request.clone());
        }
        if let Some(call) = &*self.call.borrow() {
            call.send(request);
        }
    }

    /// Opens the stream, and waits for the member's first response.
    async fn open(&self, link: &Link, caller: &Caller) -> Result<Rc<Call>, Failed> {
        let metadata = metadata::shared(caller);
        let mut resends = 0;
        loop {
            link.until_open().await;
            let call = Rc::new(link.channel().call(Method::Watch.path(), &metadata, None));
            self.unanswered.borrow().iter().flatten().for_each(|sent| call.send(sent.clone()));
            self.call.replace(Some(Rc::clone(&call)));
            match call.responded().await {
                Err(Failed::Unseen(_)) if resends < RESENDS_MAX => resends += 1,
                responded => {
                    self.unanswered.take();
                    return responded.map(|()| call);
                }
            }
        }
    }
}

async fn read(proxy: &Proxy, id: Id, call: &Call, on_turn: impl Fn()) -> Result<(), Status> {
    let hub = &proxy.shared.hub;
    while let Some(message) = call.next(usize::MAX).await.map_err(stream_status)? {
        let mut response =
            WatchResponse::decode(message).map_err(|error| Status::internal(error.to_string()))?;
        if response.watch_id == proxy_notice::TURN {
            on_turn();
            continue;
        }
        if let Some(namespace) = proxy.shared.keys.namespace() {
            for event in &mut response.events {
                namespace.strip_all(event.kv.as_mut_slice());
                namespace.strip_all(event.prev_kv.as_mut_slice());
            }
        }
        poll_fn(|cx| {
            hub.with(|engine| {
                engine
                    .poll_readable(id, cx.waker())
                    .map(|()| engine.receive(id, take(&mut response)))
            })
        })
        .await;
        tokio::task::coop::consume_budget().await;
    }
    Ok(())
}
