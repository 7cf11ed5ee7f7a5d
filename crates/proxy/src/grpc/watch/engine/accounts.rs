//! Permission checks for watches. The proxy leaves every decision to the member, by creating a
//! *probe* with the client's token: a watch that filters out all events.
//!
//! A feed (a shared upstream watch) is created with one token, but also serves clients with other
//! tokens. So one probe of each token and range stays on the member as a *guard*, and the guarded
//! watchers end when the member cancels the guard. After a change of permissions, feeds wait until
//! the member has checked all guards. Clients without a token have feeds of their own, and need no
//! guards. If the streams lead to several members, each account has feeds of its own, and no feed
//! waits.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::take;

use bytes::Bytes;
use etch_api::pb::etcdserverpb::watch_create_request::FilterType;
use etch_api::pb::etcdserverpb::watch_request::RequestUnion;
use etch_api::pb::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchResponse};
use etch_api::{Code, Error, Status};
use etch_rpc::proxy_notice;

use super::clients::Verdict;
use super::streams::Role;
use super::{Caller, Command, Engine, Id, KEEP_ALIVE_TICKS, NO_WATCHER, Range, WatchId, linked};

/// The range for probes that only need the current revision. Every member rejects a watch on an
/// empty range, and the rejection has a response header.
const EMPTY_RANGE: Range = (Bytes::from_static(b"a"), Bytes::from_static(b"a"));
/// How many ticks the shared watches wait for the member to recheck an account's permissions. After
/// that, the account's clients are ended.
const CHECK_TICKS: u64 = 20;

/// The client streams with the same token and require-leader flag, and their permission checks.
#[derive(Default)]
pub(super) struct Account {
    pub(super) caller: Caller,
    pub(super) clients: BTreeSet<Id>,
    /// The upstream stream on which new shared watches are created, if it is still open.
    pub(super) live: Id,
    control: Id,
    /// The unanswered permission probes, in the order sent, because a rejection has no watch ID. A
    /// probe without a client request recreates a guard watch, or keeps the stream alive.
    probes: VecDeque<(Id, Option<Request>)>,
    /// The number of unanswered permission probes that the proxy has sent on its own, and not for a
    /// client request.
    restoring: usize,
    guards: BTreeMap<Id, Guard>,
    by_range: BTreeMap<Range, Id>,
    /// The last permission change after which the member has rechecked this account's guard watches.
    checked: AuthChange,
}

/// A change of permissions, as a member reports it.
#[derive(Clone, Copy, Default)]
pub(super) struct AuthChange {
    member: u64,
    /// The member's number for the change. Numbers of different members cannot be compared.
    number: i64,
}

struct Guard {
    range: Range,
    watchers: BTreeSet<(Id, WatchId)>,
}

struct Request {
    client: Id,
    union: RequestUnion,
    range: Range,
    floor: i64,
}

impl Engine {
    pub(super) fn join_account(&mut self, caller: Caller, client: Id) -> Id {
        let id = self.by_caller.get(&caller).copied().unwrap_or_else(|| {
            let id = self.new_id();
            self.by_caller.insert(caller.clone(), id);
            self.accounts.insert(id, Account { caller, ..Account::default() });
            self.open_control(id);
            id
        });
        linked(&mut self.accounts, id).clients.insert(client);
        id
    }

    pub(super) fn leave_account(&mut self, id: Id, client: Id) {
        let account = linked(&mut self.accounts, id);
        account.clients.remove(&client);
        if account.clients.is_empty() {
            let control = account.control;
            let live = account.live;
            self.by_caller.remove(&account.caller);
            self.accounts.remove(&id);
            self.close_stream(control);
            // Recreate the unconfirmed feeds with another token. The member may never respond for
            // this token, and other clients wait for these feeds.
            let watches =
                self.streams.get(&live).into_iter().flat_map(|stream| stream.watches.values());
            let unconfirmed =
                watches.filter(|watch| watch.confirmed.is_none()).map(|watch| watch.owner);
            for feed in unconfirmed.collect::<Vec<_>>() {
                self.detach(feed);
                self.attach(feed);
            }
            self.review(id);
        }
    }

    /// Opens an account's control stream, and resends the guard watches and unanswered requests of
    /// the previous stream.
    pub(super) fn open_control(&mut self, id: Id) {
        let control = self.open_stream(Role::Control(id), self.accounts[&id].caller.clone());
        let account = linked(&mut self.accounts, id);
        account.control = control;
        account.restoring = 0;
        account.checked = AuthChange::default();
        let guards = take(&mut account.guards);
        let probes = take(&mut account.probes);
        guards.into_values().for_each(|guard| self.restore(id, guard));
        for request in probes.into_iter().filter_map(|(_, request)| request) {
            self.probe(id, request.range.clone(), Some(request));
        }
        self.review(id);
    }

    fn restore(&mut self, id: Id, guard: Guard) {
        let watch = self.probe(id, guard.range.clone(), None);
        let account = linked(&mut self.accounts, id);
        account.restoring += 1;
        account.by_range.insert(guard.range.clone(), watch);
        account.guards.insert(watch, guard);
    }

    /// Handles a client's watch request. First sends the member a probe (a watch without events),
    /// which checks the permission and returns the current revision. The revision in the response
    /// to the client is at least `floor`, which the cluster must have reached.
    pub(crate) fn request(&mut self, id: Id, union: RequestUnion, floor: i64) {
        let client = linked(&mut self.clients, id);
        let range = match &union {
            _ if client.ended.is_some() => return,
            // A negative revision must not reach the member: older releases of etcd then skip the history of all watchers.
            RequestUnion::CreateRequest(create) if create.start_revision >= 0 => {
                (create.key.clone(), create.range_end.clone())
            }
            _ => EMPTY_RANGE,
        };
        client.probes += 1;
        let account = client.account;
        self.probe(account, range.clone(), Some(Request { client: id, union, range, floor }));
    }

    fn probe(&mut self, id: Id, (key, range_end): Range, request: Option<Request>) -> Id {
        let watch_id = self.new_id();
        let filters = vec![FilterType::Noput as i32, FilterType::Nodelete as i32];
        let create = WatchCreateRequest { key, range_end, filters, watch_id, ..<_>::default() };
        let account = linked(&mut self.accounts, id);
        account.probes.push_back((watch_id, request));
        self.commands.push(Command::Send(account.control, RequestUnion::CreateRequest(create)));
        watch_id
    }

    /// Handles a member's response on the control stream of account `id`. This stream carries the
    /// watches that check the permissions of the account's token.
    pub(super) fn receive_control(&mut self, id: Id, response: WatchResponse) {
        if self.unchecked.contains(&id) {
            self.checked_at = self.ticks;
        }
        let account = linked(&mut self.accounts, id);
        match account.probes.pop_front_if(|_| response.created) {
            // The endpoint ignored the requested watch ID, so events would go to the wrong
            // watchers.
            Some((watch, _)) if !response.canceled && response.watch_id != watch => {
                let why = "the proxy's endpoint ignores watch IDs, as etcd's gRPC proxy does";
                let control = account.control;
                self.refused(control, &Status::new(Code::Unimplemented, why));
            }
            Some((watch, Some(request))) => self.answered(id, watch, request, response),
            Some((watch, None)) => {
                account.restoring -= 1;
                if response.canceled {
                    self.guard_ended(id, watch, response);
                }
            }
            None if response.canceled => self.guard_ended(id, response.watch_id, response),
            None if response.watch_id == proxy_notice::CHECKED => {
                account.checked = change(&response)
            }
            None => {}
        }
        self.review(id);
    }

    fn answered(&mut self, id: Id, watch: Id, request: Request, response: WatchResponse) {
        let is_running = !response.canceled;
        let created = self.execute(&request, response);
        let account = linked(&mut self.accounts, id);
        if let Some(watcher) = created.filter(|_| account.caller.token.is_some()) {
            let guard = *account.by_range.entry(request.range.clone()).or_insert(watch);
            let new = Guard { range: request.range, watchers: BTreeSet::new() };
            account.guards.entry(guard).or_insert(new).watchers.insert((request.client, watcher));
        }
        if is_running && !account.guards.contains_key(&watch) {
            self.commands.push(Command::cancel(account.control, watch));
        }
    }

    /// Executes a client's create, cancel or progress request, after the member has answered the
    /// request's permission probe with `response`. Returns the ID of the new watcher if one was
    /// created.
    fn execute(&mut self, request: &Request, mut response: WatchResponse) -> Option<WatchId> {
        let id = request.client;
        let client = self.clients.get_mut(&id).filter(|client| client.ended.is_none())?;
        client.probes -= 1;
        self.wakers.extend(client.reader.take());
        let mut header = response.header.unwrap_or_default();
        header.revision = header.revision.max(request.floor);
        if matches!(&request.union, RequestUnion::CreateRequest(create) if create.start_revision < 0)
        {
            response.cancel_reason = Error::Compacted.message().to_owned();
        }
        match &request.union {
            RequestUnion::CreateRequest(_) if response.canceled => {
                client.reply(
                    NO_WATCHER,
                    WatchResponse { header: Some(header), ..response },
                    &mut self.wakers,
                );
            }
            RequestUnion::CreateRequest(create) => return self.create(id, create, header),
            RequestUnion::CancelRequest(cancel) => self.cancel(id, cancel.watch_id, header),
            RequestUnion::ProgressRequest(_) => self.request_progress(id, header.revision),
        }
        None
    }

    fn guard_ended(&mut self, id: Id, watch: Id, response: WatchResponse) {
        let account = linked(&mut self.accounts, id);
        let Some(guard) = account.guards.remove(&watch) else { return };
        account.by_range.remove(&guard.range);
        if response.compact_revision > 0 {
            self.commands.push(Command::cancel(account.control, watch));
            return self.restore(id, guard);
        }
        let verdict = Verdict::from(response);
        for (client, watcher) in guard.watchers {
            self.reject(client, watcher, &verdict);
        }
    }

    pub(super) fn release_guard(&mut self, id: Id, range: &Range, watcher: (Id, WatchId)) {
        let account = linked(&mut self.accounts, id);
        let Some(&watch) = account.by_range.get(range) else { return };
        let guard = linked(&mut account.guards, watch);
        guard.watchers.remove(&watcher);
        if guard.watchers.is_empty() {
            account.guards.remove(&watch);
            account.by_range.remove(range);
            self.commands.push(Command::cancel(account.control, watch));
        }
    }

    /// Returns a range that the token of the control stream `id` watches, if there is one.
    pub(crate) fn guarded_range(&self, id: Id) -> Option<Range> {
        let Role::Control(account) = self.streams.get(&id)?.role else { return None };
        self.accounts[&account].by_range.keys().next().cloned()
    }

    /// Handles the member's notice that permissions have changed, and has the accounts rechecked.
    pub(super) fn auth_changed(&mut self, notice: &WatchResponse) {
        let change = change(notice);
        let is_new =
            change.member != self.auth_change.member || change.number > self.auth_change.number;
        if is_new && !self.has_several_members {
            self.auth_change = change;
            for id in self.accounts.keys().copied().collect::<Vec<_>>() {
                self.review(id);
            }
        }
    }

    /// Keeps control streams alive, and ends the clients of accounts whose overdue permission check
    /// blocks all shared watches. etcd does not respond for a token from before a restore.
    pub(super) fn tick_accounts(&mut self) {
        if self.ticks.is_multiple_of(KEEP_ALIVE_TICKS) {
            for id in self.accounts.keys().copied().collect::<Vec<_>>() {
                self.keep_alive(id);
            }
        }
        if self.unchecked.is_empty() {
            self.checked_at = self.ticks;
        } else if self.ticks > self.checked_at + CHECK_TICKS {
            let status =
                Status::new(Code::Unavailable, "the member has not checked the token in time");
            let clients = self.unchecked.iter().flat_map(|id| &self.accounts[id].clients);
            for client in clients.copied().collect::<Vec<_>>() {
                self.end(client, &status);
            }
        }
    }

    /// Keeps an account's control stream from being closed as idle, by sending a request that the
    /// member will answer.
    fn keep_alive(&mut self, id: Id) {
        let account = linked(&mut self.accounts, id);
        if !account.guards.is_empty() {
            let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
            self.commands.push(Command::Send(account.control, request));
        } else if account.probes.is_empty() {
            // A member ignores progress requests on a stream without watches.
            account.restoring += 1;
            self.probe(id, EMPTY_RANGE, None);
        }
    }

    /// Updates whether the shared watches must pause until the member has rechecked this account's
    /// permissions.
    fn review(&mut self, id: Id) {
        let AuthChange { member, number } = self.auth_change;
        let is_unchecked = |account: &&Account| {
            let is_outdated = account.checked.member == member && account.checked.number < number;
            !self.has_several_members
                && !account.guards.is_empty()
                && (account.restoring > 0 || is_outdated)
        };
        match self.accounts.get(&id).filter(is_unchecked) {
            Some(account) if account.restoring == 0 => {
                self.unchecked.insert(id);
                // A member rechecks a stream's permissions only when the stream is active, so send
                // a request.
                let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
                self.commands.push(Command::Send(account.control, request));
            }
            Some(_) => drop(self.unchecked.insert(id)),
            None => {
                if self.unchecked.remove(&id) && self.unchecked.is_empty() {
                    self.wakers.append(&mut self.waiting_readers);
                }
            }
        }
    }
}

fn change(notice: &WatchResponse) -> AuthChange {
    let member = notice.header.unwrap_or_default().member_id;
    AuthChange { member, number: notice.compact_revision }
}
