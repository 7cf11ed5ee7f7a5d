//! The engine in seeded worlds, under the watch checker of the members' simulator: clients that come, go and stop reading,
//! users that lose permissions or tokens, compactions, members that fail or lag, and load balancers.
//!
//! `ETCH_PROXY_SEEDS=100..200` chooses the seeds.

mod cases;
mod member;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Poll, Wake, Waker};

use bytes::Bytes;
use etch_api::internal::{RequestKind, encode_entry};
use etch_api::pb::etcdserverpb::watch_request::RequestUnion;
use etch_api::pb::etcdserverpb::{self as pb, WatchResponse};
use etch_sim::history::{History, LogEntry, Request, Watch};
use etch_sim::model::Model;
use fastrand::Rng;
use prost::Message as _;

use super::{Caller, Command, Engine, Id};
use member::{Cluster, Stream};

const STEPS: usize = 1500;
const RANGES: [(&str, &str); 4] = [("a", "z"), ("a", "z"), ("b", ""), ("quiet", "")];

/// A simulated task. It polls only after it was woken, so that a lost wake-up makes the test fail.
#[derive(Default)]
struct Task(Arc<Asleep>);

#[derive(Default)]
struct Asleep(AtomicBool);

impl Wake for Asleep {
    fn wake(self: Arc<Self>) {
        self.0.store(false, Relaxed);
    }
}

impl Task {
    fn poll<T>(&self, poll: impl FnOnce(&Waker) -> Poll<T>) -> Option<T> {
        if self.0.0.swap(true, Relaxed) {
            return None;
        }
        let Poll::Ready(value) = poll(&Arc::clone(&self.0).into()) else { return None };
        self.0.0.store(false, Relaxed);
        Some(value)
    }
}

#[derive(Default)]
struct Client {
    token: Option<Bytes>,
    is_paused: bool,
    /// Indexes into the history's watches: `creating` for unanswered create requests, and `running`
    /// by watch ID.
    creating: VecDeque<usize>,
    running: BTreeMap<i64, usize>,
    canceled: BTreeSet<i64>,
    progress: i64,
    writer: Task,
}

struct World {
    rng: Rng,
    engine: Engine,
    cluster: Cluster,
    streams: BTreeMap<Id, Stream>,
    clients: BTreeMap<Id, Client>,
    history: History,
    /// The ID of the first member behind the endpoint, and the number of members. A load balancer
    /// spreads the streams over them.
    first_member: u64,
    members: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let (revoked, expired) = <_>::default();
        let cluster = Cluster {
            model: Model::new(0),
            is_etcd: rng.bool(),
            member: 1,
            applied: 1,
            revoked,
            expired,
        };
        let (streams, clients, history) = <_>::default();
        let engine = Engine::new(rng.usize(600..6000));
        Self { engine, rng, cluster, streams, clients, history, first_member: 1, members: 1 }
    }

    fn step(&mut self) {
        let client = self.rng.choice(self.clients.keys().copied());
        let revision = self.cluster.model.revision();
        match (self.rng.u32(..1000), client) {
            (..15, _) | (_, None) => drop(self.open()),
            (..20, Some(id)) => self.close(id),
            (..80, Some(id)) => drop(self.create(id)),
            (..95, Some(id)) => {
                let client = self.clients.entry(id).or_default();
                let Some(watch_id) = self.rng.choice(client.running.keys().copied()) else {
                    return;
                };
                client.canceled.insert(watch_id);
                self.engine.request(
                    id,
                    RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }),
                    0,
                );
            }
            (..150, Some(id)) => self.request_progress(id),
            (..170, Some(id)) => {
                self.clients.entry(id).or_default().is_paused = self.rng.u8(..3) == 0
            }
            (..173, Some(id)) => drop(
                self.cluster.revoked.entry(self.clients[&id].token.clone()).or_insert(revision),
            ),
            (..175, Some(id)) => {
                self.cluster.expired.extend(self.clients[&id].token.clone().map(Some))
            }
            (..179, _) => {
                self.change_member();
                self.members = if self.rng.u8(..3) == 0 { 3 } else { 1 };
            }
            (..184, _) => {
                let request = pb::CompactionRequest {
                    revision: (revision - self.rng.i64(0..8)).max(1),
                    physical: false,
                };
                self.apply(
                    RequestKind::Compaction,
                    &request.encode_to_vec(),
                    &Request::Compact(request),
                );
            }
            (..290, _) => self.write(),
            (..400, _) => self.cluster.applied = revision,
            (..430, _) => self.engine.tick(),
            _ => self.run(false),
        }
    }

    fn open(&mut self) -> Id {
        let user = self.cluster.revoked.len() + self.cluster.expired.len() + self.rng.usize(..4);
        let token = (self.rng.u8(..4) > 0).then(|| user.to_string().into());
        let id =
            self.engine.open(Caller { token: token.clone(), requires_leader: self.rng.bool() });
        self.clients.insert(id, Client { token, ..<_>::default() });
        id
    }

    fn close(&mut self, id: Id) {
        self.clients.remove(&id);
        self.engine.close(id);
    }

    /// Makes client `id` request a random watch, and returns the watch's index in
    /// `history.watches`.
    fn create(&mut self, id: Id) -> usize {
        let rng = &mut self.rng;
        let revision = self.cluster.model.revision();
        let (key, end) = RANGES[rng.usize(..RANGES.len())];
        let request = pb::WatchCreateRequest {
            key: key.into(),
            range_end: end.into(),
            start_revision: match rng.u8(..30) {
                0 => i64::MAX,
                1 => -1,
                2..15 => 0,
                _ => (revision + rng.i64(-15..5)).max(1),
            },
            progress_notify: rng.bool(),
            filters: Vec::from_iter(Some(rng.i32(0..16)).filter(|filter| *filter < 2)),
            prev_kv: rng.u8(..8) == 0,
            fragment: rng.u8(..4) == 0,
            watch_id: 0,
        };
        let floor = if rng.bool() { revision } else { 0 };
        self.engine.request(id, RequestUnion::CreateRequest(request.clone()), floor);
        let place = self.history.watches.len();
        self.clients.entry(id).or_default().creating.push_back(place);
        self.history.watches.push(Watch {
            client: id as u32,
            member: 0,
            request,
            sent_ns: 0,
            responses: Vec::new(),
            drained: false,
        });
        place
    }

    fn request_progress(&mut self, id: Id) {
        self.engine.request(id, RequestUnion::ProgressRequest(pb::WatchProgressRequest {}), 0);
    }

    fn write(&mut self) {
        if self.rng.u8(..6) == 0 {
            let delete =
                pb::DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: false };
            return self.apply(
                RequestKind::DeleteRange,
                &delete.encode_to_vec(),
                &Request::DeleteRange(delete),
            );
        }
        let put = pb::PutRequest {
            key: ["a", "b", "c", "z"][self.rng.usize(..4)].into(),
            ..<_>::default()
        };
        self.apply(RequestKind::Put, &put.encode_to_vec(), &Request::Put(put));
    }

    fn apply(&mut self, kind: RequestKind, body: &[u8], request: &Request) {
        let index = self.history.log.len() as u64 + 1;
        self.history.log.push(LogEntry {
            index,
            term: 1,
            applied_ns: None,
            data: encode_entry(index, kind, body),
        });
        drop(self.cluster.model.apply(request));
    }

    fn change_member(&mut self) {
        self.streams.clear();
        self.engine.reset();
        self.first_member += self.members;
        self.cluster.applied = (self.cluster.model.revision() - self.rng.i64(0..5)).max(1);
    }

    /// Runs a random part of the pending work of streams and clients, or everything if `all` is
    /// set.
    fn run(&mut self, all: bool) {
        take(&mut self.engine.wakers).into_iter().for_each(Waker::wake);
        for command in take(&mut self.engine.commands) {
            match command {
                Command::Open(id, caller) => {
                    self.streams.entry(id).or_default().token = caller.token
                }
                Command::Send(id, request) => {
                    self.streams.get_mut(&id).expect("open").requests.push_back(request)
                }
                Command::Close(id) => drop(self.streams.remove(&id).expect("open")),
            }
        }
        for (id, stream) in &mut self.streams {
            self.cluster.member = self.first_member + *id as u64 % self.members;
            if all || self.rng.u8(..3) == 0 {
                stream.step(&self.cluster, &mut self.rng, all);
            }
            while (all || self.rng.bool())
                && let Some(response) = stream.wire.pop_front_if(|_| {
                    stream.reader.poll(|waker| self.engine.poll_readable(*id, waker)).is_some()
                })
            {
                self.engine.receive(*id, response);
            }
        }
        for id in self.clients.keys().copied().collect::<Vec<_>>() {
            while (all || self.rng.u8(..4) > 0) && self.read(id) {}
        }
    }

    fn read(&mut self, id: Id) -> bool {
        let Some(client) = self.clients.get(&id).filter(|client| !client.is_paused) else {
            return false;
        };
        match client.writer.poll(|waker| self.engine.poll_take(id, waker)) {
            None => return false,
            Some(Err(status)) => {
                let is_denied = self.cluster.expired.contains(&client.token)
                    || self.cluster.revoked.contains_key(&client.token);
                assert!(is_denied, "a stream has ended: {status}");
                assert_eq!(status.code, etch_api::Code::Unavailable, "the client must resume");
                self.close(id);
            }
            Some(Ok(deliveries)) => {
                for delivery in deliveries {
                    for (watch_id, part) in delivery
                        .ids
                        .iter()
                        .flat_map(|id| delivery.batch.parts.iter().map(|part| (*id, part)))
                    {
                        self.record(
                            id,
                            WatchResponse {
                                watch_id,
                                ..WatchResponse::decode(part.clone()).expect("a response")
                            },
                        );
                    }
                }
            }
        }
        true
    }

    fn record(&mut self, id: Id, response: WatchResponse) {
        let client = self.clients.entry(id).or_default();
        let revoked = self.cluster.revoked.get(&client.token);
        if let (Some(revoked), Some(kv)) =
            (revoked, response.events.last().and_then(|event| event.kv.as_ref()))
        {
            assert!(
                self.cluster.is_etcd || kv.mod_revision <= *revoked,
                "an event after the revocation"
            );
        }
        let watcher = response.watch_id;
        let is_negative = |place: &usize| self.history.watches[*place].request.start_revision < 0;
        let is_refusable = response.created
            && (revoked.is_some()
                || self.cluster.expired.contains(&client.token)
                || client.creating.front().is_some_and(is_negative));
        let may_end =
            is_refusable || response.compact_revision > 0 || client.canceled.contains(&watcher);
        assert!(
            !response.canceled || may_end,
            "ended silently, or for another client: {response:?}"
        );
        let places = if response.created {
            let place = client.creating.pop_front().expect("a request");
            client.running.extend((!response.canceled).then_some((watcher, place)));
            vec![place]
        } else if response.canceled {
            Vec::from_iter(client.running.remove(&watcher))
        } else if watcher < 0 {
            client.progress = response.header.expect("a header").revision;
            client.running.values().copied().collect()
        } else {
            vec![client.running[&watcher]]
        };
        places
            .into_iter()
            .for_each(|place| self.history.watches[place].responses.push((0, response.clone())));
    }

    fn settle(&mut self) {
        self.cluster.applied = self.cluster.model.revision();
        for _ in 0..40 {
            self.engine.tick();
            self.run(true);
        }
    }

    /// Requests progress for all clients, and asserts that each client that is reading gets the
    /// newest revision, even if other clients are paused.
    fn check_progress(&mut self) {
        self.settle();
        self.clients
            .keys()
            .copied()
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|id| self.request_progress(id));
        self.settle();
        for client in self.clients.values().filter(|client| !client.is_paused) {
            assert!(client.creating.is_empty(), "a creation without an answer");
            let starts = client
                .running
                .values()
                .map(|place| self.history.watches[*place].request.start_revision);
            if starts.max().is_some_and(|start| start <= self.cluster.applied) {
                assert_eq!(client.progress, self.cluster.applied, "no progress");
            }
        }
    }

    /// Lets all clients catch up, runs the final checks, and returns the number of events that were
    /// checked.
    fn finish(mut self) -> usize {
        self.check_progress();
        self.clients.values_mut().for_each(|client| client.is_paused = false);
        self.check_progress();
        assert!(self.members > 1 || !self.engine.has_several_members());
        let mut topics = BTreeSet::new();
        for (id, client, place) in self
            .clients
            .iter()
            .flat_map(|(id, client)| client.running.values().map(move |place| (id, client, place)))
        {
            let watch = &mut self.history.watches[*place];
            watch.drained = true;
            let topic = pb::WatchCreateRequest {
                start_revision: 0,
                progress_notify: false,
                ..watch.request.clone()
            };
            let is_private = client.token.is_some() && self.engine.has_several_members();
            let account = is_private.then(|| self.engine.clients[id].account);
            topics.insert((client.token.is_some(), account, topic.encode_to_vec()));
        }
        let watches = self.streams.values().flat_map(|stream| stream.watches.values());
        assert_eq!(
            watches.filter(|(create, _)| create.filters.len() < 2).count(),
            topics.len(),
            "one watch for each topic"
        );
        self.clients.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| self.close(id));
        self.run(true);
        let Engine { accounts, by_caller, feeds, by_topic, unchecked, .. } = &self.engine;
        assert_eq!(
            [
                accounts.len(),
                by_caller.len(),
                feeds.len(),
                by_topic.len(),
                unchecked.len(),
                self.streams.len()
            ],
            [0; 6]
        );
        etch_sim::judge::check_watches(&self.history)
            .unwrap_or_else(|broken| panic!("{}", broken[0]))
            .events
    }
}

#[test]
fn watchers_get_a_members_guarantees() {
    let seeds = std::env::var("ETCH_PROXY_SEEDS").unwrap_or_else(|_| "0..200".into());
    let (from, to) = seeds.split_once("..").expect("a range");
    let mut events = 0;
    for seed in from.parse().expect("a number")..to.parse().expect("a number") {
        let run = std::panic::catch_unwind(|| {
            let mut world = World::new(seed);
            (0..STEPS).for_each(|_| world.step());
            world.finish()
        });
        events += run.unwrap_or_else(|_| panic!("seed {seed} has failed"));
    }
    println!("{events} events checked");
    assert!(events > 0);
}
