//! Connects the watch engine with one member at a time, and moves it to another when that one fails or is cut off.

use std::collections::HashMap;
use std::future::poll_fn;
use std::mem::take;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use etch_api::pb::etcdserverpb::{WatchRequest, WatchResponse};
use etch_api::{Error, Method};
use etch_rpc::Status;
use etch_rpc::client::Call;
use prost::Message as _;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::engine::{Command, Id, TICK_MS};
use crate::grpc::upstream::{Link, is_members_fault};
use crate::grpc::{Proxy, metadata};

pub(super) const TICK: Duration = Duration::from_millis(TICK_MS);
/// The minimum and maximum backoff between sessions.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// How long watches stay on a member without a leader. An election is no reason to move.
pub(in crate::grpc) const FAILOVER_DELAY: Duration = Duration::from_millis(1500);
/// If upstream sessions keep failing immediately for this long, the clients' watch streams end with
/// `Unavailable`.
const FAILING_MAX: Duration = Duration::from_secs(10);

/// Drives the watch engine, with one upstream session after another, until the proxy exits.
pub(in crate::grpc) async fn run(proxy: Rc<Proxy>) {
    let hub = &proxy.shared.hub;
    let (mut pause, mut worked) = (BACKOFF.0, Instant::now());
    loop {
        if let Ok(link) = proxy.upstream.link().await {
            let began = Instant::now();
            session(&proxy, &link).await;
            // A load balancer can send a GOAWAY after a number of calls.
            if began.elapsed() > BACKOFF.1 || link.has_served_to_the_end() {
                (pause, worked) = (BACKOFF.0, Instant::now());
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

async fn session(proxy: &Rc<Proxy>, link: &Rc<Link>) {
    let hub = &proxy.shared.hub;
    let (mut calls, mut readers) = (HashMap::new(), JoinSet::new());
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut until_replaced = std::pin::pin!(proxy.upstream.until_replaced(link, FAILOVER_DELAY));
    loop {
        hub.is_current.store(link.serves(), Ordering::Relaxed);
        let commands = hub.with(|engine| {
            engine.distrusts_progress = link.has_early_progress();
            take(&mut engine.commands)
        });
        for command in commands {
            match command {
                Command::Open(id, caller) => {
                    let call = Rc::new(link.channel().call(
                        Method::Watch.path(),
                        &metadata::shared(&caller),
                        None,
                    ));
                    let (proxy, link, reading) =
                        (Rc::clone(proxy), Rc::clone(link), Rc::clone(&call));
                    let reader = readers.spawn_local(async move {
                        let status = read(&proxy, id, &reading).await.err().unwrap_or(Status::OK);
                        link.note(&status);
                        (id, status)
                    });
                    calls.insert(id, (call, reader));
                }
                Command::Send(id, union) => {
                    calls[&id]
                        .0
                        .send(WatchRequest { request_union: Some(union) }.encode_to_vec().into());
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
                let has_no_leader = status == Error::NoLeader.into() && proxy.upstream.serving() == 0;
                if is_members_fault(&status) && !has_no_leader {
                    return;
                }
                hub.with(|engine| engine.refused(id, &status));
            }
        }
    }
}

async fn read(proxy: &Proxy, id: Id, call: &Call) -> Result<(), Status> {
    let hub = &proxy.shared.hub;
    while let Some(message) = call.next(usize::MAX).await? {
        let mut response =
            WatchResponse::decode(message).map_err(|error| Status::internal(error.to_string()))?;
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
