//! All groups: which one a watcher joins, which are merged, which feeds which, and on which upstream stream
//! they are. Not here: a group itself (`group`).

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;

use etch_api::pb::etcdserverpb::ResponseHeader;
use etch_host::metrics::Counter;
use etch_rpc::MessageBuf;
use http::HeaderMap;

use super::WatchFilter;
use super::group::Group;
use super::members::Member;
use super::revisions::RevisionQueries;
use super::upstream_stream::{Name, UpstreamStream, run};
use crate::grpc::Proxy;
use crate::grpc::cache::Entry;

/// Room for small messages, taken anew when it is used up.
const BUFFER: usize = 64 << 10;
/// Ranges that are looked at for one that has a new one inside. Where there are more, it is not worth it.
const WIDE: usize = 64;

/// The proxy's watches of the cluster.
pub(in crate::grpc) struct Hub {
    groups: RefCell<HashMap<Rc<WatchFilter>, Vec<Rc<Group>>>>,
    /// Those of them that are ranges on a stream of the cluster's.
    wide: RefCell<Vec<Rc<Group>>>,
    streams: RefCell<HashMap<Name, Rc<UpstreamStream>>>,
    head: Cell<Option<ResponseHeader>>,
    /// Questions where it is.
    pub(super) revisions: RevisionQueries,
    /// Clients' watchers.
    pub(in crate::grpc) watchers: Cell<usize>,
    /// Events that were sent on to clients.
    pub(in crate::grpc) events: Counter,
    /// Where small messages are put together.
    pub(super) buffer: RefCell<MessageBuf>,
}

impl Default for Hub {
    fn default() -> Self {
        Self {
            groups: RefCell::default(),
            wide: RefCell::default(),
            streams: RefCell::default(),
            head: Cell::default(),
            revisions: RevisionQueries::default(),
            watchers: Cell::default(),
            events: Counter::default(),
            buffer: RefCell::new(MessageBuf::with_capacity(BUFFER)),
        }
    }
}

impl Hub {
    /// Watches of the cluster.
    pub(in crate::grpc) fn upstream_watches(&self) -> usize {
        self.groups.borrow().values().flatten().filter(|group| !group.is_fed()).count()
    }

    /// Streams of the cluster that they are on.
    pub(in crate::grpc) fn upstream_streams(&self) -> usize {
        self.streams.borrow().len()
    }

    /// Puts a watcher into a group that has not gone past its beginning, or into a new one. `at_head` says that
    /// this is where the store is now.
    pub(super) fn join(
        &self,
        proxy: &Rc<Proxy>,
        filter: &WatchFilter,
        member: Member,
        at_head: bool,
    ) -> Rc<Group> {
        self.group(proxy, filter, member.from, at_head, |group| group.add(member))
    }

    /// Notifies a cache entry of any change to its keys.
    pub(in crate::grpc) fn watch_for_cache(
        &self,
        proxy: &Rc<Proxy>,
        filter: WatchFilter,
        entry: &Rc<Entry>,
    ) -> Rc<Group> {
        self.group(proxy, &filter, entry.from, true, |group| group.add_cache_entry(entry))
    }

    /// A group for something from a revision on, which it is given before the group is placed.
    fn group(
        &self,
        proxy: &Rc<Proxy>,
        filter: &WatchFilter,
        from: i64,
        at_head: bool,
        add: impl FnOnce(&Group),
    ) -> Rc<Group> {
        let mut groups = self.groups.borrow_mut();
        let known = groups.get(filter).into_iter().flatten().find(|group| group.can_take(from));
        if let Some(group) = known {
            add(group);
            return Rc::clone(group);
        }
        let filter = match groups.get_key_value(filter) {
            Some((filter, _)) => Rc::clone(filter),
            None => Rc::new(filter.compact()),
        };
        let group = Rc::new(Group::new(Rc::clone(&filter), from, at_head));
        add(&group);
        groups.entry(filter).or_default().push(Rc::clone(&group));
        drop(groups);
        self.place(proxy, &group);
        group
    }

    /// Gives a group with watchers a source of events: a wider group at the same revision, or an
    /// upstream stream.
    pub(super) fn place(&self, proxy: &Rc<Proxy>, group: &Rc<Group>) {
        let Some(headers) = group.headers() else { return };
        if let Some(wider) = self.wider(group) {
            return wider.feed(group);
        }
        if group.filter().is_range() {
            self.wide.borrow_mut().push(Rc::clone(group));
        }
        let name = Name::new(&headers, group.is_caught_up());
        let stream = self.streams.borrow().get(&name).cloned();
        let stream = stream.unwrap_or_else(|| self.open_stream(proxy, name, headers));
        group.attach(&stream);
    }

    /// The range that can feed a group. One that feeds others itself keeps a watch of its own: progress is passed on to
    /// the groups that a range feeds, but not to those that they feed.
    fn wider(&self, group: &Group) -> Option<Rc<Group>> {
        let wide = self.wide.borrow();
        if !group.is_caught_up() || group.feeds() || wide.len() > WIDE {
            return None;
        }
        wide.iter().find(|wider| wider.can_feed(group)).cloned()
    }

    fn open_stream(&self, proxy: &Rc<Proxy>, name: Name, headers: HeaderMap) -> Rc<UpstreamStream> {
        let stream = Rc::new(UpstreamStream::new(name.clone(), headers));
        self.streams.borrow_mut().insert(name, Rc::clone(&stream));
        let task = tokio::task::spawn_local(run(Rc::clone(&stream), Rc::clone(proxy)));
        stream.runs(task.abort_handle());
        stream
    }

    /// Closes an upstream stream without groups.
    pub(super) fn close_if_empty(&self, stream: &Rc<UpstreamStream>) {
        if stream.is_empty() {
            self.streams.borrow_mut().retain(|_, known| !Rc::ptr_eq(known, stream));
            stream.stop();
        }
    }

    /// A group is on no stream any more.
    pub(super) fn leaves(&self, group: &Rc<Group>) {
        if group.filter().is_range() {
            self.wide.borrow_mut().retain(|known| !Rc::ptr_eq(known, group));
        }
    }

    /// Removes a group that has no watchers or that the cluster has ended.
    pub(super) fn remove(&self, group: &Rc<Group>) {
        self.leaves(group);
        let mut groups = self.groups.borrow_mut();
        if let Some(same) = groups.get_mut(group.filter()) {
            same.retain(|known| !Rc::ptr_eq(known, group));
            if same.is_empty() {
                groups.remove(group.filter());
            }
        }
    }

    /// The streams of the cluster.
    #[cfg(test)]
    pub(super) fn streams(&self) -> Vec<Rc<UpstreamStream>> {
        self.streams.borrow().values().cloned().collect()
    }

    /// The groups that see this.
    #[cfg(test)]
    pub(super) fn groups_of(&self, filter: &WatchFilter) -> Vec<Rc<Group>> {
        self.groups.borrow().get(filter).cloned().unwrap_or_default()
    }

    /// A group that sees the same and is exactly as far.
    pub(super) fn twin(&self, group: &Rc<Group>) -> Option<Rc<Group>> {
        let groups = self.groups.borrow();
        let same = groups.get(group.filter())?;
        same.iter().find(|other| !Rc::ptr_eq(other, group) && other.is_as_far_as(group)).cloned()
    }

    /// Remembers where the store is. Another cluster's may be anywhere.
    pub(super) fn note(&self, header: Option<ResponseHeader>) {
        let known = self.head.get();
        let is_news = |new: &ResponseHeader| {
            known.is_none_or(|old| new.revision >= old.revision || new.cluster_id != old.cluster_id)
        };
        if header.as_ref().is_some_and(is_news) {
            self.head.set(header);
        }
    }

    /// Where the store was when it was last heard of.
    pub(super) fn head(&self) -> Option<ResponseHeader> {
        self.head.get()
    }
}
