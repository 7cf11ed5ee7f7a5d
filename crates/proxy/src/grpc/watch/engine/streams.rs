//! The streams to the member, the watches on them, and where their responses go.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::take;
use std::task::{Poll, Waker};

use etch_api::Status;
use etch_api::pb::etcdserverpb::watch_request::RequestUnion;
use etch_api::pb::etcdserverpb::{WatchCancelRequest, WatchCreateRequest, WatchResponse};
use etch_rpc::proxy_notice;
use prost::Message as _;

use super::clients::Verdict;
use super::{Caller, Command, Engine, Id, NO_WATCHER, linked};

/// A stream gets no further watches after this many bytes of create requests. By default, nginx ends
/// a call whose requests exceed 1 MiB, and the watches must fit when they are all created again.
const CREATE_BYTES_MAX: usize = 512 << 10;
/// The bytes that a create request and its cancellation need besides the watch's own fields.
const REQUEST_OVERHEAD: usize = 24;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Role {
    /// Carries the watches that check this account's permissions (probes and guards).
    Control(Id),
    /// Carries shared watches (feeds).
    #[default]
    Live,
    /// Carries this client's catch-up watches, and is read only as fast as the client reads.
    History(Id),
}

#[derive(Default)]
pub(super) struct Stream {
    pub(super) role: Role,
    pub(super) watches: BTreeMap<Id, Watch>,
    /// The unanswered create requests, in the order sent, because a rejection has no watch ID.
    opening: VecDeque<Id>,
    create_bytes: usize,
    /// The number of progress responses received on this stream.
    pub(super) answers: u64,
    /// The revision of the last progress response on this stream.
    pub(super) through: i64,
    /// The tick at which the last progress request was sent on this stream.
    pub(super) asked_at: Option<u64>,
    /// Whether a progress request on this stream awaits its response.
    pub(super) is_asking: bool,
    /// The IDs of the clients that wait for a progress response on this stream.
    pub(super) waiters: BTreeSet<Id>,
}

pub(super) struct Watch {
    /// The ID of the feed that this watch supplies or, on a history stream, the ID of the client's
    /// watcher.
    pub(super) owner: i64,
    /// The stream's count of progress responses when this watch was confirmed. In etcd, earlier
    /// progress responses may have overtaken the watch's events.
    pub(super) confirmed: Option<u64>,
    /// Fragments are buffered until the last one arrives, so that a reconnect between fragments
    /// duplicates no event.
    parts: Vec<WatchResponse>,
}

impl Command {
    pub(super) fn cancel(stream: Id, watch_id: Id) -> Self {
        Self::Send(stream, RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))
    }
}

impl Engine {
    pub(super) fn open_stream(&mut self, role: Role, caller: Caller) -> Id {
        let id = self.new_id();
        self.streams.insert(id, Stream { role, ..Stream::default() });
        self.commands.push(Command::Open(id, caller));
        id
    }

    pub(super) fn close_stream(&mut self, id: Id) {
        self.streams.remove(&id);
        self.commands.push(Command::Close(id));
    }

    /// Creates a watch with an account's token, on the stream `id` or a new one. Returns the stream and the watch.
    pub(super) fn add_watch(
        &mut self,
        (mut id, role): (Id, Role),
        account: Id,
        owner: i64,
        create: WatchCreateRequest,
    ) -> (Id, Id) {
        // A watch with a start revision must not use a stream on which progress was requested. The
        // response to that request would seem to cover past events that the watch has yet to
        // receive.
        let fits = |stream: &Stream| {
            (create.start_revision == 0 || stream.asked_at.is_none())
                && stream.create_bytes < CREATE_BYTES_MAX
        };
        if !self.streams.get(&id).is_some_and(fits) {
            let token = self.accounts[&account].caller.token.clone();
            id = self.open_stream(role, Caller { token, requires_leader: false });
        }
        let watch_id = self.new_id();
        let stream = linked(&mut self.streams, id);
        stream.watches.insert(watch_id, Watch { owner, confirmed: None, parts: Vec::new() });
        stream.opening.push_back(watch_id);
        stream.create_bytes += create.encoded_len() + REQUEST_OVERHEAD;
        let create = WatchCreateRequest { watch_id, ..create };
        self.commands.push(Command::Send(id, RequestUnion::CreateRequest(create)));
        (id, watch_id)
    }

    pub(super) fn remove_watch(&mut self, id: Id, watch: Id) {
        let stream = linked(&mut self.streams, id);
        stream.watches.remove(&watch);
        if stream.watches.is_empty() {
            self.close_stream(id);
        } else {
            self.commands.push(Command::cancel(id, watch));
        }
    }

    /// Ready when the next response of a stream may be passed to [`Engine::receive`].
    pub(crate) fn poll_readable(&mut self, id: Id, waker: &Waker) -> Poll<()> {
        let waiting = match self.streams.get(&id).map(|stream| stream.role) {
            Some(Role::Live) if !self.unchecked.is_empty() => &mut self.waiting_readers,
            Some(Role::History(client))
                if !self.clients[&client].has_room_for_history(self.queue_bytes) =>
            {
                &mut linked(&mut self.clients, client).history_readers
            }
            _ => return Poll::Ready(()),
        };
        waiting.push(waker.clone());
        Poll::Pending
    }

    /// Handles a watch response from the member on upstream stream `id`.
    pub(crate) fn receive(&mut self, id: Id, response: WatchResponse) {
        let header = response.header.unwrap_or_default();
        if !self.streams.contains_key(&id) {
            return;
        }
        self.observe_member(header.member_id);
        if header.revision > 0 {
            self.observe(header);
        }
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let watch = match (stream.role, response.watch_id) {
            (Role::Control(account), _) => return self.receive_control(account, response),
            _ if response.created => stream.opening.pop_front().unwrap_or(NO_WATCHER),
            (Role::Live, proxy_notice::CHANGED) => return self.auth_changed(&response),
            (_, NO_WATCHER) => return self.progressed(id, header.revision),
            (_, watch) => watch,
        };
        let Some(watch) = stream.watches.get_mut(&watch) else { return };
        let role = stream.role;
        let owner = watch.owner;
        if response.canceled {
            match role {
                Role::History(client) => self.reject(client, owner, &response.into()),
                _ if response.compact_revision > 0 => self.feed_compacted(owner),
                _ => self.feed_refused(owner, &response.into()),
            }
        } else if response.created {
            watch.confirmed = Some(stream.answers);
            if role == Role::Live {
                self.feed_confirmed(owner, header.revision);
            }
        } else if response.fragment {
            watch.parts.push(response);
        } else if !response.events.is_empty() {
            let mut parts = take(&mut watch.parts);
            parts.push(response);
            match role {
                Role::History(client) => self.catch_up(client, owner, parts),
                _ => self.publish(owner, parts),
            }
        } else if role == Role::Live {
            self.feed_notified(owner, header.revision);
        }
    }

    /// Handles an upstream stream that the member has ended with an error that another member would
    /// not fix, such as an invalid token. Ends the affected clients with `status`. For failures of
    /// the member itself, see [`Engine::reset`].
    pub(crate) fn refused(&mut self, id: Id, status: &Status) {
        let Some(stream) = self.streams.get(&id) else { return };
        match stream.role {
            Role::History(client) => self.end(client, status),
            Role::Control(account) => {
                self.accounts[&account]
                    .clients
                    .clone()
                    .into_iter()
                    .for_each(|client| self.end(client, status));
            }
            Role::Live => {
                let verdict = Verdict::Failed(status.clone());
                while let Some(watch) =
                    self.streams.get(&id).and_then(|stream| stream.watches.values().next())
                {
                    self.feed_refused(watch.owner, &verdict);
                }
            }
        }
    }
}
