//! Watchers: streams opened somewhere around the newest revision, with all options, some read
//! slowly, opened again when they end, and drained at the end of the run.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etch_api::pb::etcdserverpb as pb;
use etch_api::pb::etcdserverpb::watch_create_request::FilterType;
use etch_api::pb::etcdserverpb::watch_request::RequestUnion;
use etch_sim::history::Watch;
use etch_sim::rng::Rng;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;

use crate::ask;
use crate::client::Link;
use crate::world::{Phase, World};

const PATH: &str = "/etcdserverpb.Watch/Watch";
/// The time in which a watcher must reach the final revision.
const DRAIN: Duration = Duration::from_secs(20);
/// The timeout for opening a stream. It is longer than the request timeout, because an unopened
/// watch tests nothing.
const OPEN: Duration = Duration::from_secs(2);

struct Watcher {
    world: Arc<World>,
    rng: Rng,
    prefix: &'static str,
    phase: watch::Receiver<Phase>,
    /// The pause after each response, for a slow watcher.
    slow: Option<Duration>,
    /// The revision at which to resume.
    next: i64,
}

/// How a stream ended.
enum StreamEnd {
    /// The watch has reached the final revision.
    Drained,
    /// The watcher must open a new stream.
    Again,
}

/// Opens watches until one reaches the run's final revision.
pub async fn run(world: Arc<World>, mut rng: Rng, prefix: &'static str) {
    let phase = world.phase.subscribe();
    let slow = rng.percent(25).then(|| Duration::from_millis(rng.between(20, 300)));
    let mut watcher = Watcher { world, rng, prefix, phase, slow, next: 0 };
    let mut deadline = None;
    loop {
        if let Phase::Drain(to) = *watcher.phase.borrow() {
            let until = *deadline.get_or_insert_with(|| Instant::now() + DRAIN);
            if Instant::now() > until {
                let what = format!(
                    "a watch from revision {} did not reach {to} within {DRAIN:?}",
                    watcher.next
                );
                watcher.world.complain(what);
                return;
            }
        }
        match watcher.once(&mut deadline).await {
            Ok(StreamEnd::Drained) => return,
            Ok(StreamEnd::Again) => {}
            Err(_) => sleep(Duration::from_millis(watcher.rng.between(10, 50))).await,
        }
    }
}

impl Watcher {
    /// Opens a stream with one watch, and reads it until the stream ends.
    async fn once(&mut self, deadline: &mut Option<Instant>) -> anyhow::Result<StreamEnd> {
        let client = self.world.client_number();
        let request = self.request();
        let host = self.world.any_host(&mut self.rng);
        let mut link = Link::connect(&self.world, self.world.entry(host), OPEN).await?;
        let sent_ns = self.world.now_ns();
        let create =
            pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request.clone())) };
        let (sender, mut stream) = link.stream(PATH, create, OPEN).await?;
        let member = self.world.member(host);
        // The last progress notification already proves that no event is missing. `drained` stays
        // false, because it would also require the events of leases that expire later.
        let mut watch =
            Watch { client, member, request, sent_ns, responses: Vec::new(), drained: false };
        let end = self.read(&mut watch, &sender, &mut stream, deadline).await;
        self.world.record_watch(watch);
        Ok(end)
    }

    fn request(&mut self) -> pb::WatchCreateRequest {
        let rng = &mut self.rng;
        let newest = self.world.newest();
        let start = match (*self.phase.borrow(), rng.between(0, 9)) {
            // As in etcd, a watch that starts at a future revision gets no progress notifications.
            (Phase::Drain(to), _) => self.next.min(to),
            (_, 0) => 0,
            (_, 1 | 2) => newest + rng.around(1, 100),
            (_, 3 | 4) => newest - rng.around(0, 100),
            _ if self.next > 0 => self.next,
            _ => newest - rng.around(0, 20),
        };
        let mut filters = Vec::new();
        match rng.between(0, 9) {
            0 => filters.push(FilterType::Noput.into()),
            1 => filters.push(FilterType::Nodelete.into()),
            _ => {}
        }
        let (key, range_end) = if rng.percent(20) {
            (Bytes::from(format!("{}{}", self.prefix, rng.between(0, 9))), Bytes::new())
        } else {
            (Bytes::from_static(self.prefix.as_bytes()), ask::prefix_end(self.prefix))
        };
        pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: start.max(0),
            progress_notify: rng.percent(50),
            filters,
            prev_kv: rng.percent(50),
            watch_id: 0,
            fragment: rng.percent(50),
        }
    }

    async fn read(
        &mut self,
        watch: &mut Watch,
        sender: &mpsc::Sender<pb::WatchRequest>,
        stream: &mut Streaming<pb::WatchResponse>,
        deadline: &mut Option<Instant>,
    ) -> StreamEnd {
        // Sometimes abandon a healthy watch, and reopen it on a random member.
        let patience =
            self.rng.percent(40).then(|| Duration::from_millis(self.rng.between(100, 2500)));
        let begun = Instant::now();
        loop {
            let phase = *self.phase.borrow_and_update();
            if let Phase::Drain(to) = phase {
                if watch.request.start_revision > to {
                    return StreamEnd::Again;
                }
                if Instant::now() > *deadline.get_or_insert_with(|| Instant::now() + DRAIN) {
                    return StreamEnd::Again;
                }
                self.slow = None;
            } else if patience.is_some_and(|p| begun.elapsed() > p) {
                return StreamEnd::Again;
            }
            if self.slow.is_none() && (phase != Phase::Load || self.rng.percent(10)) {
                let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                // If the channel is full, it already contains progress requests.
                let _ = sender.try_send(pb::WatchRequest { request_union: Some(progress) });
            }
            let message = tokio::select! {
                message = timeout(Duration::from_millis(100), stream.message()) => message,
                _ = self.phase.changed() => continue,
            };
            let Ok(message) = message else { continue };
            let Ok(Some(response)) = message else { return StreamEnd::Again };
            let revision = response.header.as_ref().map_or(0, |h| h.revision);
            let canceled = response.canceled;
            let compacted = response.compact_revision;
            let is_progress = response.events.is_empty() && !response.created && !canceled;
            self.advance(&response);
            watch.responses.push((self.world.now_ns(), response));
            if canceled {
                self.next = if compacted > 0 { compacted } else { 0 };
                return StreamEnd::Again;
            }
            if let Phase::Drain(to) = phase
                && is_progress
                && revision >= to
            {
                return StreamEnd::Drained;
            }
            if let Some(slow) = self.slow {
                sleep(slow).await;
            }
        }
    }

    /// Updates the revision at which the next watch can resume without missing events.
    fn advance(&mut self, response: &pb::WatchResponse) {
        let last = response.events.last().and_then(|e| e.kv.as_ref()).map(|kv| kv.mod_revision);
        if let Some(last) = last {
            // After a fragment, more events of the same revision may follow.
            self.next = if response.fragment { last } else { last + 1 };
        }
    }
}
