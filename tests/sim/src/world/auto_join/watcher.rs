//! A client that keeps one watch of all keys for the whole run, across restores and recoveries.
//!
//! As etcd's clients do, it resumes the watch after the last revision that it has seen, and reads
//! everything again only if the watch is canceled. It must never miss an event without an error.

use std::sync::Arc;

use bytes::Bytes;
use etch_api::pb::etcdserverpb::WatchCreateRequest;
use etch_state::watch::{Doorbell, OutMessage, StreamState};

use super::tasks::Sim;
use super::{NAMES, World};
use crate::world::member::{Process, Rung};

const RESUME_INTERVAL_MS: u64 = 500;

/// The last state of the store that the client has seen.
#[derive(Clone, Copy)]
struct Seen {
    era: usize,
    revision: i64,
}

/// Resumes the watch twice a second, on a member of the newest cluster.
pub async fn run(sim: Sim) {
    let mut seen = None;
    loop {
        sim.sleep(RESUME_INTERVAL_MS).await;
        seen = sim.world().resume_watch(seen).or(seen);
    }
}

impl World {
    /// Resumes the watch after the revision in `seen`, and checks that no events are missed silently across a restore
    /// or recovery. Returns the new state that the client has seen, or `None` if the client has received nothing new.
    fn resume_watch(&mut self, seen: Option<Seen>) -> Option<Seen> {
        let serves = |host: &usize| {
            self.is_in_last_era(*host) && self.running(*host).is_some_and(Process::serves)
        };
        let host = (0..NAMES.len()).find(serves)?;
        let member = self.running(host)?;
        let now =
            Seen { era: self.members[host].era, revision: member.node.state().store().revision() };
        let Some(seen) = seen else { return Some(now) };
        // The other watchers check the events within one era.
        if seen.era == now.era {
            return (now.revision > seen.revision).then_some(now);
        }
        // If a cluster was created without any data since, the operator has restarted its clients.
        if self.eras[seen.era + 1..].iter().any(|era| era.base.is_none()) {
            return Some(now);
        }
        let responses = self.first_responses(member, seen.revision + 1)?;
        if responses.iter().any(|response| response.canceled && response.compact_revision > 0) {
            self.stats.count("watches ended by a restore or recovery");
            return Some(now);
        }
        // The watch is accepted, so the client keeps its cache of the old cluster. It gets no event
        // for the writes that were given up, or for new writes up to its revision.
        let began_at = self.eras[now.era].base.as_ref()?.revision;
        if now.revision > began_at {
            self.violation(format!(
                "a watch misses events without an error: it has seen revision {}, and the cluster has \
                 begun again at revision {began_at}",
                seen.revision
            ));
            return Some(now);
        }
        None
    }

    /// Creates a watch of all keys on `member`, and returns the responses that it gets at once.
    fn first_responses(&self, member: &Process, start_revision: i64) -> Option<Vec<OutMessage>> {
        let state = member.node.state();
        let store = state.store().as_ref();
        let doorbell = Doorbell::new(Arc::new(Rung::default()));
        let mut stream = StreamState::new(state.hub(), &doorbell, 0, 0, self.params.stream.clone());
        let all = Bytes::from_static(b"\0");
        let request = WatchCreateRequest {
            key: all.clone(),
            range_end: all,
            start_revision,
            ..WatchCreateRequest::default()
        };
        stream.create(&request, Ok(()), store);
        let mut responses = Vec::new();
        while stream.poll(store, usize::MAX, &mut responses).ok()? {}
        Some(responses)
    }
}
