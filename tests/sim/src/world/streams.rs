//! Watch streams, both ends: the member's task with the real `StreamState`, driven as the server
//! drives it, and the client with its window, which reads slowly at times or not at all.

use std::collections::{BTreeMap, VecDeque};

use bytes::BytesMut;
use etch_api::pb::etcdserverpb::watch_create_request::FilterType;
use etch_api::pb::etcdserverpb::watch_request::RequestUnion;
use etch_api::pb::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use etch_state::watch::{OutMessage, StreamState};
use prost::Message as _;

use super::member::Process;
use super::net_thread::{CountedHistory, Task};
use super::network::Endpoint;
use super::{Event, World, users};
use crate::history::Watch;
use crate::params::{MS, SECOND};
use crate::rng::Rng;

/// A client that watches: one stream at a time, with several watches on it.
pub struct Watcher {
    rng: Rng,
    member: usize,
    number: u32,
    stream: Option<usize>,
    /// The create requests that resume the watches of a broken stream.
    resume: Vec<WatchCreateRequest>,
}

/// A stream, with both its ends.
pub struct Stream {
    member: usize,
    watcher: usize,
    /// The server's state of this stream, or `None` once the member's process has ended or the stream is closed.
    server: Option<StreamState>,
    /// The client's end is open.
    open: bool,
    /// Messages that were sent and not read yet.
    unread: usize,
    /// The task waits for the client to read.
    blocked: bool,
    poll_planned: Option<u64>,
    /// The stream's task is in the run queue of the member's network thread.
    is_queued: bool,
    /// When the last message of either direction arrives: a connection keeps order.
    up: u64,
    down: u64,
    /// Requests that have come to the member and were not taken yet.
    asked_for: VecDeque<WatchRequest>,
    /// What has come to the client and was not read yet.
    arrived: VecDeque<WatchResponse>,
    /// The client does not read before this.
    stalled_until: u64,
    /// The indexes in `History::watches` of the watches whose `created` response has not been read yet.
    asked: VecDeque<usize>,
    by_id: BTreeMap<i64, usize>,
    /// The revision at which each watch would resume.
    next: BTreeMap<usize, i64>,
}

/// The mean interval between two actions of a watch client.
const PAUSE: u64 = 400 * MS;

impl World {
    pub(super) fn add_watchers(&mut self) {
        for watcher in 0..self.params.watchers {
            let number = self.next_client_number();
            self.watchers.push(Watcher {
                rng: Rng::new(self.options.seed, 2000 + watcher as u64),
                member: watcher % self.params.members,
                number,
                stream: None,
                resume: Vec::new(),
            });
            let client = self.params.clients + 1 + watcher;
            if self.options.clients.as_ref().is_none_or(|list| list.contains(&client)) {
                self.after(200 * MS, Event::Watcher { watcher });
            }
        }
    }

    /// Adds a client that opens one watch on a member now, and does nothing else.
    #[cfg(test)]
    pub(super) fn add_passive_watcher(&mut self, member: usize, request: WatchCreateRequest) {
        let number = self.next_client_number();
        let rng = Rng::new(self.options.seed, 0);
        self.watchers.push(Watcher { rng, member, number, stream: None, resume: vec![request] });
        self.open_stream(self.watchers.len() - 1);
    }

    /// Runs a watch client's next random action, such as creating or canceling a watch.
    pub(super) fn watcher_acts(&mut self, watcher: usize) {
        let w = &mut self.watchers[watcher];
        let delay = w.rng.delay(PAUSE);
        self.after(delay, Event::Watcher { watcher });
        let Some(stream) = self.watchers[watcher].stream else {
            if self.is_open() {
                self.open_stream(watcher);
            }
            return;
        };
        if self.healed {
            return;
        }
        let w = &mut self.watchers[watcher];
        match w.rng.weighted(&[(0, 30), (1, 25), (2, 25), (3, 8), (4, 4), (5, 8)]) {
            0 => {}
            1 => self.create_watch(watcher, stream),
            2 => {
                let ask = RequestUnion::ProgressRequest(WatchProgressRequest {});
                self.send_up(stream, ask);
            }
            3 => self.cancel_watch(watcher, stream),
            4 => self.close_stream(stream),
            _ => {
                let pause = w.rng.delay(3 * SECOND);
                self.streams[stream].stalled_until = self.now + pause;
                self.stats.count("readers that stopped reading");
            }
        }
    }

    fn open_stream(&mut self, watcher: usize) {
        let servers = self.servers();
        if self.params.replicas > 0 {
            // Watches resume on any replica or member.
            self.watchers[watcher].member = self.watchers[watcher].rng.pick(&servers);
        } else if !servers.contains(&self.watchers[watcher].member) {
            self.watchers[watcher].member = servers[watcher % servers.len()];
        }
        let member = self.watchers[watcher].member;
        let m = &self.members[member];
        let Some(process) = m.process.as_ref().filter(|p| p.serves()) else { return };
        let link = (Endpoint::Watcher(watcher), Endpoint::Member(member));
        if self.network.is_cut(link.0, link.1) || self.network.is_cut(link.1, link.0) {
            return;
        }
        let stream = self.streams.len();
        let config = self.params.stream.clone();
        let hub = process.node.state().hub();
        let now_ms = m.now_ms(self.now);
        let server = StreamState::new(hub, &process.doorbell, stream as u64, now_ms, config);
        self.streams.push(Stream {
            member,
            watcher,
            server: Some(server),
            open: true,
            unread: 0,
            blocked: false,
            poll_planned: None,
            is_queued: false,
            up: self.now,
            down: self.now,
            asked_for: VecDeque::new(),
            arrived: VecDeque::new(),
            stalled_until: 0,
            asked: VecDeque::new(),
            by_id: BTreeMap::new(),
            next: BTreeMap::new(),
        });
        self.stats.count("watch streams");
        let w = &mut self.watchers[watcher];
        w.stream = Some(stream);
        let resume = std::mem::take(&mut w.resume);
        if resume.is_empty() {
            return self.create_watch(watcher, stream);
        }
        for request in resume {
            self.send_create(stream, request);
        }
    }

    /// Creates a watch with a random range and random options.
    fn create_watch(&mut self, watcher: usize, stream: usize) {
        let keys = self.params.keys;
        let seen = self.seen_revision;
        let rng = &mut self.watchers[watcher].rng;
        let (key, range_end) = super::workload::range(rng, keys);
        let start_revision = match rng.below(10) {
            0..=2 => 0,
            3 => seen + 1,
            // Events at exactly the compacted revision must still be delivered.
            4 => self.compacted.max(1),
            _ => (seen + rng.around(-100, 100)).max(1),
        };
        let filters = match rng.below(10) {
            0 => vec![FilterType::Noput.into()],
            1 => vec![FilterType::Nodelete.into()],
            2 => vec![FilterType::Nodelete.into(), FilterType::Noput.into()],
            _ => Vec::new(),
        };
        let request = WatchCreateRequest {
            key,
            range_end,
            start_revision,
            progress_notify: rng.chance(400),
            filters,
            prev_kv: rng.chance(500),
            watch_id: if rng.chance(300) { rng.around(1, 9) } else { 0 },
            fragment: rng.chance(400),
        };
        self.send_create(stream, request);
    }

    fn send_create(&mut self, stream: usize, request: WatchCreateRequest) {
        let s = &mut self.streams[stream];
        let watch = self.history.watches.len();
        s.asked.push_back(watch);
        self.history.watches.push(Watch {
            client: self.watchers[s.watcher].number,
            member: self.members[s.member].row.id,
            request: request.clone(),
            sent_ns: self.now,
            responses: Vec::new(),
            drained: false,
        });
        self.stats.count("watches");
        self.send_up(stream, RequestUnion::CreateRequest(request));
    }

    fn cancel_watch(&mut self, watcher: usize, stream: usize) {
        let ids: Vec<i64> = self.streams[stream].by_id.keys().copied().collect();
        if ids.is_empty() {
            return;
        }
        let watch_id = self.watchers[watcher].rng.pick(&ids);
        self.send_up(stream, RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
    }

    fn send_up(&mut self, stream: usize, ask: RequestUnion) {
        let delay = self.network.stream_delay();
        let s = &mut self.streams[stream];
        s.up = s.up.max(self.now + delay);
        let message = Box::new(WatchRequest { request_union: Some(ask) });
        let at = s.up;
        self.at(at, Event::Upstream { stream, message });
    }

    /// Delivers a watch request to the member. A paused member processes it after resuming.
    pub(super) fn upstream(&mut self, stream: usize, message: WatchRequest) {
        self.streams[stream].asked_for.push_back(message);
        self.take_requests(stream);
    }

    /// The stream's task takes the requests that have come.
    pub(super) fn take_requests(&mut self, stream: usize) {
        let s = &mut self.streams[stream];
        let m = &self.members[s.member];
        if m.paused_until > self.now {
            return self.at(m.paused_until, Event::Requests { stream });
        }
        let (Some(server), Some(process)) = (&mut s.server, &m.process) else { return };
        let frontend = process.frontend();
        let store = frontend.store;
        for message in s.asked_for.drain(..) {
            match message.request_union {
                Some(RequestUnion::CreateRequest(create)) => {
                    let claim = users::claim(frontend.auth, users::CLIENT);
                    let permission = frontend.require(&claim, |view, who| {
                        view.check_watch(who, &create.key, &create.range_end)
                    });
                    server.create(&create, permission, frontend.store);
                }
                Some(RequestUnion::CancelRequest(cancel)) => server.cancel(cancel.watch_id, store),
                Some(RequestUnion::ProgressRequest(_)) => server.request_progress(),
                None => {}
            }
        }
        self.plan_poll(stream, 0);
    }

    fn plan_poll(&mut self, stream: usize, after: u64) {
        let delay = after + self.rng.delay(self.params.delays.wake);
        let at = self.now + delay;
        let s = &mut self.streams[stream];
        if s.server.is_some() && s.poll_planned.is_none_or(|planned| planned > at) {
            s.poll_planned = Some(at);
            self.at(at, Event::Poll { stream });
        }
    }

    /// Wakes the member's network thread if a watch stream has new events.
    pub(super) fn ring_streams(&mut self, member: usize) {
        let Some(process) = &self.members[member].process else { return };
        if process.rung.take() {
            let epoch = self.members[member].epoch;
            let delay = self.rng.delay(self.params.delays.wake);
            self.after(delay, Event::Doorbell { member, epoch });
        }
    }

    /// Wakes the stream's task, if the time of its planned poll has come.
    pub(super) fn poll_due(&mut self, stream: usize) {
        let s = &mut self.streams[stream];
        let m = &self.members[s.member];
        if s.poll_planned.is_none_or(|at| at > self.now) {
            return;
        }
        if m.paused_until > self.now {
            s.poll_planned = Some(m.paused_until);
            return self.at(m.paused_until, Event::Poll { stream });
        }
        s.poll_planned = None;
        self.wake_stream(stream);
    }

    /// Adds the stream's task to the run queue of its member's network thread.
    pub(super) fn wake_stream(&mut self, stream: usize) {
        let s = &mut self.streams[stream];
        if s.server.is_some() && !std::mem::replace(&mut s.is_queued, true) {
            let member = s.member;
            self.queue_task(member, Task::Stream(stream));
        }
    }

    /// Runs the stream's task. Returns its work: the rows of history read, and the events sent.
    pub(super) fn poll(&mut self, stream: usize) -> u64 {
        let s = &mut self.streams[stream];
        let member = s.member;
        let now_ms = self.members[member].now_ms(self.now);
        s.is_queued = false;
        let Some(process) = &mut self.members[member].process else { return 0 };
        let catch_ups = &mut process.net_thread.catch_ups;
        let Some(server) = &mut s.server else {
            catch_ups.leave(stream as u64);
            return 0;
        };
        s.blocked = s.unread >= self.params.stream_window;
        if s.blocked {
            return 0;
        }
        server.tick(now_ms);
        let mut out = Vec::new();
        let source = CountedHistory::new(process.node.state().store());
        let has_turn = catch_ups.take_turn(stream as u64);
        let polled = server.poll_with(&source, self.params.stream_budget, has_turn, &mut out);
        let events: usize = out.iter().map(OutMessage::event_count).sum();
        let work = source.rows() + events as u64;
        if has_turn {
            catch_ups.charge(work);
        }
        if server.is_behind() {
            catch_ups.join(stream as u64);
        }
        let next_tick = server.next_tick().map(|at| at.saturating_sub(now_ms) * MS);
        let sent: Vec<_> = out.iter().map(|message| encode(process, message)).collect();
        let more = match polled {
            Ok(more) => more,
            Err(error) => {
                if self.knows_damage(member) {
                    self.cut_streams(member);
                } else {
                    self.violation(format!("member {member}: a stream ends with `{error}`"));
                }
                return work;
            }
        };
        for message in sent {
            match WatchResponse::decode(message) {
                Ok(message) => self.send_down(stream, Box::new(message)),
                Err(error) => self.violation(format!("a damaged message on a stream: {error}")),
            }
        }
        if more {
            self.plan_poll(stream, 0);
        } else if let Some(after) = next_tick {
            self.plan_poll(stream, after.max(MS));
        }
        work
    }

    fn send_down(&mut self, stream: usize, message: Box<WatchResponse>) {
        let delay = self.network.stream_delay();
        let s = &mut self.streams[stream];
        s.unread += 1;
        s.down = s.down.max(self.now + delay);
        let at = s.down;
        self.at(at, Event::Downstream { stream, message });
    }

    /// Delivers a watch response to the client. A stalled client reads the response later.
    pub(super) fn downstream(&mut self, stream: usize, message: WatchResponse) {
        self.streams[stream].arrived.push_back(message);
        self.read_arrived(stream);
    }

    /// Lets the watch client read its received responses, unless the client is stalled.
    pub(super) fn read_arrived(&mut self, stream: usize) {
        let s = &self.streams[stream];
        if s.stalled_until > self.now {
            return self.at(s.stalled_until, Event::Read { stream });
        }
        while self.streams[stream].open
            && let Some(message) = self.streams[stream].arrived.pop_front()
        {
            self.read(stream, message);
            let delay = self.network.stream_delay();
            self.after(delay, Event::Window { stream });
        }
    }

    /// The client reads a message, and notes it for the watch, or the watches, that it is for.
    fn read(&mut self, stream: usize, message: WatchResponse) {
        let now = self.now;
        let s = &mut self.streams[stream];
        let events = message.events.len() as u64;
        if events > 0 {
            self.last_event = now;
        }
        if let Some(header) = &message.header {
            self.seen_revision = self.seen_revision.max(header.revision);
        }
        let watch = if message.created {
            s.asked.pop_front()
        } else {
            s.by_id.get(&message.watch_id).copied()
        };
        let Some(watch) = watch else {
            // The server may have canceled the watch while the client's cancel request was in
            // flight.
            if message.watch_id != -1 && !message.canceled {
                let id = message.watch_id;
                return self.violation(format!("a response for watch {id}, which there is not"));
            }
            if message.canceled {
                return;
            }
            self.stats.count("progress notices of streams");
            for watch in s.by_id.values() {
                self.history.watches[*watch].responses.push((now, message.clone()));
            }
            return;
        };
        if message.canceled {
            s.by_id.remove(&message.watch_id);
            s.next.remove(&watch);
        } else if message.created {
            s.by_id.insert(message.watch_id, watch);
            let start = self.history.watches[watch].request.start_revision;
            let revision = message.header.as_ref().map_or(0, |h| h.revision);
            s.next.insert(watch, if start == 0 { revision + 1 } else { start });
        } else if events == 0 {
            self.stats.count("progress notices of watches");
        }
        if let (Some(event), false) = (message.events.last(), message.fragment) {
            let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            s.next.entry(watch).and_modify(|next| *next = revision + 1);
        }
        self.stats.add("fragments", u64::from(message.fragment));
        self.stats.add("watches ended by a compaction", u64::from(message.compact_revision > 0));
        self.stats.add("events watched", events);
        self.history.watches[watch].responses.push((now, message));
    }

    /// Frees one message of a watch stream's flow control window.
    pub(super) fn window(&mut self, stream: usize) {
        let s = &mut self.streams[stream];
        s.unread = s.unread.saturating_sub(1);
        if s.blocked {
            self.plan_poll(stream, 0);
        }
    }

    /// The client ends a stream.
    fn close_stream(&mut self, stream: usize) {
        let s = &mut self.streams[stream];
        (s.open, s.server) = (false, None);
        let watcher = s.watcher;
        self.lost(watcher, stream);
    }

    /// Handles a broken watch stream. The client later opens a new stream, and usually resumes its
    /// watches.
    pub(super) fn stream_lost(&mut self, stream: usize) {
        let s = &mut self.streams[stream];
        if std::mem::replace(&mut s.open, false) {
            s.server = None;
            let watcher = s.watcher;
            self.lost(watcher, stream);
        }
    }

    fn lost(&mut self, watcher: usize, stream: usize) {
        let number = self.next_client_number();
        let next = std::mem::take(&mut self.streams[stream].next);
        let w = &mut self.watchers[watcher];
        w.stream = None;
        w.number = number;
        if w.rng.chance(700) {
            w.resume = next
                .into_iter()
                .map(|(watch, start_revision)| WatchCreateRequest {
                    start_revision,
                    ..self.history.watches[watch].request.clone()
                })
                .collect();
        }
    }

    /// Breaks all watch streams of a member.
    pub(super) fn cut_streams(&mut self, member: usize) {
        for stream in 0..self.streams.len() {
            let s = &mut self.streams[stream];
            if s.member == member && s.server.take().is_some() {
                let delay = self.network.stream_delay();
                let at = (self.now + delay).max(self.streams[stream].down);
                self.at(at, Event::StreamLost { stream });
            }
        }
    }

    /// Breaks the streams of a client that was cut off for too long.
    pub(super) fn break_streams(&mut self, watcher: usize) {
        if let Some(stream) = self.watchers[watcher].stream {
            self.streams[stream].server = None;
            self.stream_lost(stream);
        }
    }

    /// Makes all stalled watch clients resume reading.
    pub(super) fn wake_readers(&mut self) {
        for stream in 0..self.streams.len() {
            self.streams[stream].stalled_until = 0;
            self.after(0, Event::Read { stream });
        }
    }

    /// Describes an open watch stream with undelivered or unread responses, if there is one.
    pub(super) fn undrained_stream(&self) -> Option<String> {
        let drained = |s: &Stream| !s.open || s.server.is_some() && s.unread == 0 && !s.blocked;
        let at = self.streams.iter().position(|s| !drained(s))?;
        let s = &self.streams[at];
        let end =
            if s.server.is_some() { "both ends are there" } else { "its member's end is gone" };
        let blocked = if s.blocked { ", blocked" } else { "" };
        let unread = s.unread;
        let arrived = s.arrived.len();
        Some(format!("stream {at}: {end}{blocked}, {unread} unread, {arrived} of them arrived"))
    }

    /// Notes the watches that were read to the end.
    pub(super) fn mark_drained(&mut self) {
        for stream in &self.streams {
            if stream.open && stream.server.is_some() && stream.unread == 0 {
                for watch in stream.by_id.values() {
                    self.history.watches[*watch].drained = true;
                }
            }
        }
    }
}

/// A message as the server sends it: header, the message's own fields, then the events.
fn encode(process: &Process, message: &OutMessage) -> BytesMut {
    let mut bytes = BytesMut::new();
    process.header.encode(message.revision, process.node.view().term(), &mut bytes, 1);
    message.encode_fields(&mut bytes);
    message.pieces().iter().for_each(|piece| bytes.extend_from_slice(piece));
    bytes
}
