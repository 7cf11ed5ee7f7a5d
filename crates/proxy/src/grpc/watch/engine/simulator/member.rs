//! A member's side of watch streams, with all the freedom in order and timing that etch or etcd has.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use etch_api::pb::etcdserverpb::watch_request::RequestUnion;
use etch_api::pb::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use etch_api::pb::mvccpb::Event;
use etch_api::{Error, KeyRange, Status};
use etch_rpc::proxy_notice;
use etch_sim::model::Model;
use fastrand::Rng;

use super::Task;

/// The store and the users, and the member that the proxy is connected to.
pub(super) struct Cluster {
    pub(super) model: Model,
    pub(super) is_etcd: bool,
    /// The member that handles the current stream.
    pub(super) member: u64,
    pub(super) applied: i64,
    /// Tokens without permissions, with the revision at which they lost them.
    pub(super) revoked: BTreeMap<Option<Bytes>, i64>,
    pub(super) expired: Vec<Option<Bytes>>,
}

#[derive(Default)]
pub(super) struct Stream {
    pub(super) token: Option<Bytes>,
    pub(super) requests: VecDeque<RequestUnion>,
    /// The watches by ID, each with its next revision, which is 0 after a compaction has canceled
    /// the watch.
    pub(super) watches: BTreeMap<i64, (WatchCreateRequest, i64)>,
    generation: Option<usize>,
    /// The queued responses without events, such as `created`. etcd merges this queue with `events`
    /// in random order, and holds a watch's events back until its `created` response is sent.
    control: VecDeque<WatchResponse>,
    events: VecDeque<WatchResponse>,
    early: Vec<WatchResponse>,
    pub(super) wire: VecDeque<WatchResponse>,
    pub(super) reader: Task,
}

impl Cluster {
    fn response(&self, watch_id: i64, revision: i64) -> WatchResponse {
        let header =
            ResponseHeader { cluster_id: 1, member_id: self.member, revision, raft_term: 1 };
        WatchResponse { header: Some(header), watch_id, ..<_>::default() }
    }

    fn refusal(&self, watch_id: i64, error: Error) -> WatchResponse {
        let cancel_reason = Status::from(error).to_string();
        WatchResponse {
            canceled: true,
            created: watch_id < 0,
            cancel_reason,
            ..self.response(watch_id, self.applied)
        }
    }
}

impl Stream {
    /// Processes a random part of the stream's pending requests and events, or everything if `all`
    /// is set.
    pub(super) fn step(&mut self, cluster: &Cluster, rng: &mut Rng, all: bool) {
        let is_idle = self.requests.is_empty()
            && self.watches.values().all(|(create, _)| create.filters.len() == 2);
        if !cluster.is_etcd && !is_idle {
            self.recheck(cluster);
        }
        for id in self.watches.keys().copied().collect::<Vec<_>>() {
            if all || rng.u8(..4) > 0 {
                self.read(
                    id,
                    cluster,
                    cluster.applied - if all { 0 } else { rng.i64(-9..3).max(0) },
                    rng,
                );
            }
        }
        while (all || rng.u8(..4) > 0)
            && let Some(request) = self.requests.pop_front()
        {
            self.handle(request, cluster);
        }
        while self.control.len() + self.events.len() > 0
            && (all || !cluster.is_etcd || rng.u8(..8) > 0)
        {
            self.merge(rng);
        }
    }

    fn merge(&mut self, rng: &mut Rng) {
        if let Some(response) = self.control.pop_front_if(|_| rng.bool()) {
            let id = response.watch_id;
            self.wire.push_back(response);
            self.wire.extend(self.early.extract_if(.., |early| early.watch_id == id));
        } else if let Some(response) = self.events.pop_front() {
            let id = response.watch_id;
            match id > 0 && self.control.iter().any(|other| other.created && other.watch_id == id) {
                true => self.early.push(response),
                false => self.wire.push_back(response),
            }
        }
    }

    fn recheck(&mut self, cluster: &Cluster) {
        let generation = cluster.revoked.len();
        if self.generation.replace(generation) == Some(generation) {
            return;
        }
        let notice = |id| {
            let notice =
                WatchResponse { compact_revision: generation as i64, ..cluster.response(id, 0) };
            self.token.as_ref().map(|_| notice)
        };
        self.wire.extend(notice(proxy_notice::CHANGED));
        if cluster.revoked.contains_key(&self.token) {
            let ids = std::mem::take(&mut self.watches).into_keys();
            self.wire.extend(ids.map(|id| cluster.refusal(id, Error::PermissionDenied)));
        }
        self.wire.extend(notice(proxy_notice::CHECKED));
    }

    fn handle(&mut self, request: RequestUnion, cluster: &Cluster) {
        let now = cluster.applied;
        let response = match request {
            RequestUnion::CreateRequest(create) if create.key == create.range_end => {
                cluster.refusal(-1, Error::EmptyKey)
            }
            RequestUnion::CreateRequest(_) if cluster.expired.contains(&self.token) => {
                cluster.refusal(-1, Error::InvalidAuthToken)
            }
            RequestUnion::CreateRequest(_) if cluster.revoked.contains_key(&self.token) => {
                cluster.refusal(-1, Error::PermissionDenied)
            }
            RequestUnion::CreateRequest(create) => {
                let id = create.watch_id;
                let start = create.start_revision;
                assert!(start >= 0, "older releases of etcd would lose events");
                self.watches.insert(id, (create, if start == 0 { now + 1 } else { start }));
                WatchResponse { created: true, ..cluster.response(id, now) }
            }
            RequestUnion::CancelRequest(cancel) => {
                self.watches.remove(&cancel.watch_id);
                WatchResponse { canceled: true, ..cluster.response(cancel.watch_id, now) }
            }
            RequestUnion::ProgressRequest(_) => {
                let is_synced = self
                    .watches
                    .values()
                    .all(|(create, next)| *next > now && create.start_revision <= now);
                return self.events.extend(is_synced.then(|| cluster.response(-1, now)));
            }
        };
        self.control.push_back(response);
    }

    /// Sends a watch's events up to a revision.
    fn read(&mut self, id: i64, cluster: &Cluster, to: i64, rng: &mut Rng) {
        let Some((create, next)) =
            self.watches.get_mut(&id).filter(|(_, next)| (1..=to).contains(next))
        else {
            return;
        };
        let response = cluster.response(id, to);
        let compact_revision = cluster.model.compacted();
        if (*next + 1..=cluster.applied).contains(&compact_revision) {
            *next = 0;
            return self.events.push_back(WatchResponse {
                canceled: true,
                compact_revision,
                ..response
            });
        }
        let range = KeyRange::new(create.key.clone(), create.range_end.clone());
        let changes = cluster.model.changes();
        let events: Vec<Event> = changes
            [changes.partition_point(|change| change.revision() < *next)..]
            .iter()
            .filter(|change| change.revision() <= to && range.contains(&change.kv.key))
            .map(|change| Event {
                r#type: change.deleted.into(),
                kv: Some(change.kv.clone()),
                prev_kv: change.previous.clone().filter(|_| create.prev_kv),
            })
            .filter(|event| !create.filters.contains(&event.r#type))
            .collect();
        *next = to + 1;
        let mut parts = events.chunks(if create.fragment { 2 } else { usize::MAX }).peekable();
        while let Some(part) = parts.next() {
            self.events.push_back(WatchResponse {
                events: part.to_vec(),
                fragment: parts.peek().is_some(),
                ..response.clone()
            });
        }
        if events.is_empty() && create.progress_notify && to == cluster.applied && rng.u8(..5) == 0
        {
            self.events.push_back(response);
        }
    }
}
