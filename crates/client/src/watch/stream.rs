//! The task that runs many watches on one stream: it dispatches responses, and reopens the stream when it breaks.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use etch_api::Method;
use etch_api::pb::etcdserverpb as pb;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Fuse, FusedFuture as _};
use pb::watch_request::RequestUnion;
use tokio::sync::{mpsc, oneshot};

use super::cursor::{Cursor, Step, revision_of, why_canceled};
use super::queue::{Queue, Reader};
use super::{Overflow, WatchResponse, WatchSpec, WatchStream};
use crate::call::hub::Hub;
use crate::call::link::{Link, LinkEvent};
use crate::call::{CallOptions, Core};
use crate::error::{Error, EtcdError, Result};
use crate::header::HasHeader as _;

/// The longest pause between attempts to open the stream again.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// A command to the task that runs a watch stream.
pub(super) enum Command {
    Watch(Box<New>),
    /// Cancels a watch, because its reader was dropped.
    Cancel(u64),
    /// Resumes a watch that was paused for a full buffer, because its reader has emptied the
    /// buffer.
    Unpark(u64),
    Progress,
}

/// A request to create a watch, with the channel for the result.
pub(super) struct New {
    pub spec: WatchSpec,
    pub made: oneshot::Sender<Result<WatchStream>>,
    pub commands: mpsc::UnboundedSender<Command>,
}

struct Entry {
    cursor: Cursor,
    queue: Arc<Queue>,
    buffer: usize,
    overflow: Overflow,
    /// See [`WatchSpec::resumes`].
    resumes: bool,
    state: State,
    /// The reply channel of the caller that waits for the watch, and the command sender for the
    /// watch's reader. `None` once the server has first confirmed the watch.
    made: Option<(oneshot::Sender<Result<WatchStream>>, mpsc::UnboundedSender<Command>)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// The create request will be sent when the stream opens.
    Wanted,
    /// The create request was sent, and the server has not confirmed it yet.
    Requested,
    /// The watch is running on the server, with this watch ID.
    Live(i64),
    /// The watch's buffer was full, so the watch is canceled on the server until the buffer is
    /// empty.
    Parked,
}

pub(super) struct Task {
    core: Arc<Core>,
    hub: Arc<Hub<Command>>,
    options: CallOptions,
    commands: mpsc::UnboundedReceiver<Command>,
    entries: BTreeMap<u64, Entry>,
    next_key: u64,
    /// Maps the server's watch IDs to the keys of `entries`.
    ids: HashMap<i64, u64>,
    /// The unconfirmed watches, in the order of their requests.
    requested: VecDeque<u64>,
    link: Link<pb::WatchRequest, pb::WatchResponse>,
    /// The number of stream failures since a watch was last created or got a response.
    failures: u32,
    /// The running read of [`Task::check_revision`]. It yields the watches that must end.
    check: Fuse<BoxFuture<'static, Vec<(u64, Error)>>>,
}

impl Drop for Task {
    /// Ends the watches if the task's runtime ends: their readers may be in another runtime.
    fn drop(&mut self) {
        self.end_all(&Error::Closed);
    }
}

impl Task {
    pub fn new(
        core: Arc<Core>,
        hub: Arc<Hub<Command>>,
        options: CallOptions,
        commands: mpsc::UnboundedReceiver<Command>,
    ) -> Task {
        Task {
            link: Link::new(core.clone(), options.clone(), Method::Watch),
            core,
            hub,
            options,
            commands,
            entries: BTreeMap::new(),
            next_key: 0,
            ids: HashMap::new(),
            requested: VecDeque::new(),
            failures: 0,
            check: Fuse::terminated(),
        }
    }

    /// Runs until no watch is left, the client is closed, or its cluster has a new ID.
    pub async fn run(mut self) {
        let core = self.core.clone();
        let ended = core.until_ended(self.options.epoch);
        tokio::pin!(ended);
        loop {
            if self.entries.is_empty() && self.hub.unregister(&self.options, &mut self.commands) {
                return;
            }
            tokio::select! {
                biased;
                why = &mut ended => return self.close(&why),
                command = self.commands.recv() => match command {
                    None => return self.close(&Error::Closed),
                    Some(command) => self.command(command),
                },
                lost = &mut self.check => self.end_lost(lost),
                event = self.link.next() => match event {
                    LinkEvent::Opening => self.ask_all(),
                    LinkEvent::Message(response) => self.response(response).await,
                    LinkEvent::Broken(error) => self.on_broken(error).await,
                },
            }
        }
    }

    fn command(&mut self, command: Command) {
        match command {
            Command::Watch(new) => self.add(*new),
            Command::Cancel(key) => {
                if let Some(Entry { state: State::Live(id), .. }) = self.entries.remove(&key) {
                    self.cancel(id);
                }
            }
            Command::Unpark(key) => {
                if let Some(entry) = self.entries.get_mut(&key)
                    && entry.state == State::Parked
                {
                    entry.state = State::Wanted;
                    self.ask(key);
                }
            }
            Command::Progress => {
                self.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
            }
        }
    }

    fn add(&mut self, new: New) {
        let key = self.next_key;
        self.next_key += 1;
        let entry = Entry {
            cursor: Cursor::new(&new.spec),
            queue: Arc::default(),
            buffer: new.spec.buffer,
            overflow: new.spec.overflow,
            resumes: new.spec.resumes,
            state: State::Wanted,
            made: Some((new.made, new.commands)),
        };
        self.entries.insert(key, entry);
        self.ask(key);
    }

    fn send(&self, request: RequestUnion) {
        self.link.send(pb::WatchRequest { request_union: Some(request) });
    }

    /// Sends a watch's create request. If the stream is closed, `ask_all` sends the request later.
    fn ask(&mut self, key: u64) {
        if self.link.is_down() {
            return;
        }
        let Some(entry) = self.entries.get_mut(&key) else { return };
        entry.state = State::Requested;
        let request = entry.cursor.request();
        self.requested.push_back(key);
        self.send(RequestUnion::CreateRequest(request));
    }

    fn cancel(&mut self, id: i64) {
        self.ids.remove(&id);
        self.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: id }));
    }

    fn ask_all(&mut self) {
        let wanted: Vec<u64> = self
            .entries
            .iter()
            .filter(|(_, e)| e.state != State::Parked)
            .map(|(k, _)| *k)
            .collect();
        for key in wanted {
            self.ask(key);
        }
    }

    /// Drops the stream, and schedules it to be reopened at once with all watches that are not
    /// paused.
    fn reset(&mut self) {
        // The next server may have other data than the server that answers the running read.
        self.check = Fuse::terminated();
        self.requested.clear();
        self.ids.clear();
        for (_, entry) in self.entries.extract_if(.., |_, e| !e.resumes && e.made.is_none()) {
            entry.queue.end(Error::Unknown("the watch's stream has ended".into()));
        }
        for entry in self.entries.values_mut().filter(|e| e.state != State::Parked) {
            entry.state = State::Wanted;
        }
        self.link.reopen_after(Duration::ZERO);
    }

    /// Reopens a broken stream after a transient error; otherwise ends all watches.
    async fn on_broken(&mut self, mut error: Error) {
        self.reset();
        if error.wants_token() {
            match self.link.renew_token().await {
                Ok(true) => return,
                Ok(false) => {}
                Err(why) => error = why,
            }
        }
        // "No leader" can also come from the login. The error ends the watches only if they have
        // `require_leader`.
        let is_final = self.options.require_leader && error.is(EtcdError::NoLeader);
        let is_for_voters = self.core.is_for_voters(&error);
        let may_go_on = error.is_transient() || is_for_voters;
        if may_go_on {
            self.link.suspect_endpoint();
        }
        if !may_go_on || is_final {
            return self.end_all(&error);
        }
        let are_all_tried = self.failures as usize >= self.core.balancer.endpoints().len();
        if error.unreachable().is_some() || (is_for_voters && are_all_tried) {
            self.end_new(&error);
        }
        self.failures += 1;
        tracing::debug!(%error, watches = self.entries.len(), "the watch stream broke");
        metrics::counter!("etch_client_watch_streams_broken_total").increment(1);
        // The first retry has no backoff: another member is probably ready.
        let doublings = self.failures.min(10) - 1;
        let pause = Duration::from_millis(10) * ((1 << doublings) - 1);
        self.link.reopen_after(pause.min(PAUSE_MAX));
    }

    async fn response(&mut self, response: pb::WatchResponse) {
        if let Err(error) = self.link.check_cluster(response.header.as_ref()).await {
            return self.on_broken(error).await;
        }
        if response.created {
            return self.created(response).await;
        }
        self.failures = 0;
        if response.watch_id == -1 && !response.canceled {
            let header = response.header.unwrap_or_default();
            return self.progress(&header);
        }
        let Some(&key) = self.ids.get(&response.watch_id) else { return };
        let id = response.watch_id;
        let Some(entry) = self.entries.get_mut(&key) else { return };
        match entry.cursor.take(response) {
            Step::Nothing => {}
            Step::Deliver(response) => self.deliver(key, response),
            Step::End(error) => {
                self.ids.remove(&id);
                self.end(key, error);
            }
        }
    }

    /// Handles the server's response to the oldest pending create request.
    async fn created(&mut self, response: pb::WatchResponse) {
        let Some(key) = self.requested.pop_front() else { return };
        if response.canceled || response.watch_id == -1 {
            let mut error = why_canceled(&response);
            if error.wants_token() {
                match self.link.renew_token().await {
                    // A stream keeps the auth token that it was opened with, so move all watches to
                    // a new stream.
                    Ok(true) => return self.reset(),
                    Ok(false) => {}
                    // The login has failed temporarily: retry as for a broken stream.
                    Err(why) if why.is_transient() => return self.on_broken(why).await,
                    Err(why) => error = why,
                }
            }
            // End only the refused watch. The other watches on the stream keep running.
            return self.end(key, error);
        }
        self.failures = 0;
        self.link.on_accepted();
        let id = response.watch_id;
        let Some(entry) = self.entries.get_mut(&key) else {
            // The watch was canceled while its create request was in flight, so cancel it on the
            // server too.
            return self.cancel(id);
        };
        let header = response.header.unwrap_or_default();
        entry.cursor.created(&header);
        entry.state = State::Live(id);
        self.ids.insert(id, key);
        if header.revision < entry.cursor.seen() {
            let request = entry.cursor.revision_request();
            self.check_revision(request);
        } else if let Some((made, commands)) = entry.made.take() {
            let reader = Reader { queue: entry.queue.clone(), key, commands, ended: false };
            // If the receiver is gone, dropping the stream cancels the watch.
            let _ = made.send(Ok(WatchStream::new(header, reader)));
        }
    }

    /// Finds out why a watch has resumed at a lower revision than it has seen. The member may only lag,
    /// so the evidence is a linearizable read, which covers all that the watches have seen before it.
    fn check_revision(&mut self, request: pb::RangeRequest) {
        if !self.check.is_terminated() {
            return;
        }
        let seen: Vec<_> = self.entries.iter().map(|(key, e)| (*key, e.cursor.seen())).collect();
        let (core, options) = (self.core.clone(), self.options.clone());
        let check = async move {
            let found = loop {
                let read: Result<pb::RangeResponse> =
                    core.call(&options, Method::Range, request.clone()).await;
                match read {
                    Ok(response) => break response.revision(),
                    Err(error) => tracing::debug!(%error, "cannot read the revision for a watch"),
                }
                tokio::time::sleep(PAUSE_MAX).await;
            };
            let lost = seen.into_iter().filter(|(_, seen)| *seen > found);
            lost.map(|(key, seen)| (key, Error::RevisionFell { seen, found })).collect::<Vec<_>>()
        };
        self.check = check.boxed().fuse();
    }

    /// Ends these watches, also on the server.
    fn end_lost(&mut self, lost: Vec<(u64, Error)>) {
        for (key, error) in lost {
            if let Some(&Entry { state: State::Live(id), .. }) = self.entries.get(&key) {
                self.cancel(id);
            }
            self.end(key, error);
        }
    }

    fn progress(&mut self, header: &pb::ResponseHeader) {
        let live = |(key, entry): (&u64, &mut Entry)| {
            let is_live = matches!(entry.state, State::Live(_));
            match is_live.then(|| entry.cursor.progress(*header)) {
                Some(Step::Deliver(response)) => Some((*key, response)),
                _ => None,
            }
        };
        let delivered: Vec<_> = self.entries.iter_mut().filter_map(live).collect();
        for (key, response) in delivered {
            self.deliver(key, response);
        }
    }

    /// Adds a response to a watch's buffer. If the events do not fit, pauses or ends the watch,
    /// according to its `Overflow` setting.
    fn deliver(&mut self, key: u64, response: WatchResponse) {
        let Some(entry) = self.entries.get_mut(&key) else { return };
        let last = response.events.last().map(revision_of);
        let fits = entry.queue.fits(response.events.len(), entry.buffer);
        if !fits && last.is_none() {
            // A reader that is behind needs no progress notification.
            return;
        }
        if fits || (entry.overflow == Overflow::Wait && !entry.queue.park()) {
            entry.cursor.advance(last, response.header.revision);
            return entry.queue.push(response);
        }
        let State::Live(id) = entry.state else { return };
        match entry.overflow {
            Overflow::Wait => entry.state = State::Parked,
            Overflow::Fail => self.end(key, Error::SlowConsumer),
        }
        self.cancel(id);
    }

    fn end(&mut self, key: u64, error: Error) {
        let Some(entry) = self.entries.remove(&key) else { return };
        match entry.made {
            Some((made, _)) => {
                let _ = made.send(Err(error));
            }
            None => entry.queue.end(error),
        }
    }

    fn end_all(&mut self, error: &Error) {
        for key in self.entries.keys().copied().collect::<Vec<_>>() {
            self.end(key, error.clone());
        }
    }

    /// Fails the watches whose callers still wait for their creation.
    fn end_new(&mut self, error: &Error) {
        let new: Vec<u64> =
            self.entries.iter().filter(|(_, e)| e.made.is_some()).map(|(k, _)| *k).collect();
        for key in new {
            self.end(key, error.clone());
        }
    }

    /// Ends all watches and unregisters the task, after the client was closed or its
    /// cluster has got a new ID.
    fn close(mut self, why: &Error) {
        loop {
            self.end_all(why);
            if self.hub.unregister(&self.options, &mut self.commands) {
                return;
            }
            while let Ok(command) = self.commands.try_recv() {
                self.command(command);
            }
        }
    }
}
