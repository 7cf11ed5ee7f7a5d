//! Proposals whose callers wait for a result, until they are applied or have timed out.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use etch_mutant::mutant;
use etch_state::auth::SORTS_LIKE_ETCD;

use crate::seed::mix;
use crate::tuning::LATE_CALLERS_MAX;
use crate::{Caller, Milestone};

/// Generates the request ids that match an applied entry with its caller: two bytes of the member's
/// id, and a counter that starts at a random value. The clock alone would not do as a start value,
/// because another member's id may end in the same bytes.
#[derive(Debug)]
struct Ids {
    prefix: u64,
    next: u64,
}

/// The number of low bits in a request id that hold the counter.
const COUNTER_BITS: u32 = 48;

impl Ids {
    fn new(member_id: u64, start_ms: u64, seed: u64) -> Self {
        // Start in the third quarter of the range, so that the counter keeps its highest bit and does not wrap.
        let random = mix(mix(mix(seed) ^ start_ms) ^ member_id);
        let mut counter = SORTS_LIKE_ETCD | random >> (66 - COUNTER_BITS);
        mutant!(RequestIdsCollide, counter = (start_ms << 8) & ((1 << COUNTER_BITS) - 1));
        Self { prefix: (member_id & 0xffff) << COUNTER_BITS, next: counter }
    }

    fn at(&self, counter: u64) -> u64 {
        self.prefix | (counter & ((1 << COUNTER_BITS) - 1))
    }
}

struct Waiting<T> {
    caller: T,
    deadline_ms: u64,
    bytes: usize,
    /// The term to which the proposal was bound when it left the queue, and the data of its entry.
    bound: Option<(u64, Bytes)>,
}

/// The callers that wait for their proposals to be applied, in the order of their request ids.
pub struct Pending<T> {
    ids: Ids,
    /// The counter part of the request id that belongs to `slots[0]`.
    base: u64,
    /// One slot for each id since the oldest that has a caller.
    slots: VecDeque<Option<Waiting<T>>>,
    waiting: usize,
    bytes: usize,
    /// The ids of the node's own requests in flight, each with the time at which it was proposed.
    own: BTreeMap<u64, u64>,
    /// The highest term that was given to [`Pending::unbind_before`].
    unbound_before: u64,
    /// The highest id that was given to [`Pending::overtake_with`].
    overtaken_before: u64,
    /// The callers that want the result of a request that has timed out, each with its deadline.
    late: BTreeMap<u64, (T, u64)>,
    /// The highest id of a submitted request whose caller uses milestones.
    last_followed: Option<u64>,
}

impl<T: Caller> Pending<T> {
    /// Reports a milestone to the caller of the request `id`.
    pub fn report(&mut self, id: u64, milestone: Milestone) {
        if self.get(id).is_some_and(|(caller, _)| caller.reached(milestone)) {
            self.last_followed = self.last_followed.max(Some(id));
        }
    }

    /// Whether a caller that uses milestones may still be waiting.
    pub fn is_followed(&self) -> bool {
        self.last_followed.is_some_and(|id| self.position(id).is_some())
    }
}

impl<T> Pending<T> {
    /// An empty table. `start_ms` is the wall clock at the start.
    pub fn new(member_id: u64, start_ms: u64, seed: u64) -> Self {
        let ids = Ids::new(member_id, start_ms, seed);
        Self {
            base: ids.next,
            ids,
            slots: VecDeque::new(),
            waiting: 0,
            bytes: 0,
            own: BTreeMap::new(),
            unbound_before: 0,
            overtaken_before: 0,
            late: BTreeMap::new(),
            last_followed: None,
        }
    }

    /// Records that the node itself has proposed the request `id`, to measure its latency.
    pub fn register_own(&mut self, id: u64, now_ms: u64) {
        self.own.insert(id, now_ms);
    }

    /// Whether the node's own request `id` is neither applied nor timed out.
    pub fn has_own(&self, id: u64) -> bool {
        self.own.contains_key(&id)
    }

    /// Forgets the node's own request `id`, and returns the time at which it was proposed.
    pub fn take_own(&mut self, id: u64) -> Option<u64> {
        self.own.remove(&id)
    }

    /// Forgets the node's own requests that were not applied within `timeout_ms`.
    pub fn expire_own(&mut self, now_ms: u64, timeout_ms: u64) {
        self.own.retain(|_, since_ms| *since_ms + timeout_ms > now_ms);
    }

    /// The number of waiting callers.
    pub fn len(&self) -> usize {
        self.waiting
    }

    /// The total size of the waiting callers' requests.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Assigns an id, and keeps the caller if there is one. `bytes` is the size of the request.
    pub fn register(&mut self, caller: Option<T>, deadline_ms: u64, bytes: usize) -> u64 {
        let id = self.ids.at(self.ids.next);
        self.ids.next += 1;
        if caller.is_some() {
            self.waiting += 1;
            self.bytes += bytes;
        }
        let waiting = |caller| Waiting { caller, deadline_ms, bytes, bound: None };
        self.slots.push_back(caller.map(waiting));
        id
    }

    /// Returns the request id that `register` has assigned most recently.
    pub fn last_id(&self) -> u64 {
        self.ids.at(self.ids.next.wrapping_sub(1))
    }

    /// The ids of the requests that may have a caller.
    pub fn ids(&self) -> Range<u64> {
        let first = self.ids.at(self.base);
        let end = first.saturating_add(self.slots.len() as u64);
        self.late.keys().next().map_or(first, |late| first.min(*late))..end
    }

    /// Keeps a caller for the result of the request `id`, which has timed out. Beyond
    /// [`LATE_CALLERS_MAX`], the oldest such caller is dropped.
    pub fn register_late(&mut self, id: u64, caller: T, deadline_ms: u64) {
        self.late.insert(id, (caller, deadline_ms));
        if self.late.len() > LATE_CALLERS_MAX {
            self.late.pop_first();
        }
    }

    /// Removes the caller that [`Pending::register_late`] has kept for this id.
    pub fn take_late(&mut self, id: u64) -> Option<T> {
        self.late.remove(&id).map(|(caller, _)| caller)
    }

    fn position(&self, id: u64) -> Option<usize> {
        usize::try_from(id.checked_sub(self.ids.at(self.base))?).ok()
    }

    /// The caller that waits for this id, and its deadline.
    pub fn get(&self, id: u64) -> Option<(&T, u64)> {
        let waiting = self.slots.get(self.position(id)?)?.as_ref()?;
        Some((&waiting.caller, waiting.deadline_ms))
    }

    /// Records that the request `id` can be committed only in `term`, and keeps its entry's data.
    pub fn bind(&mut self, id: u64, term: u64, data: Bytes) {
        if let Some(Some(waiting)) = self.position(id).and_then(|at| self.slots.get_mut(at)) {
            waiting.bound = Some((term, data));
        }
    }

    /// Records that the request `id` may be in the log before any repetition of an earlier request.
    pub fn overtake_with(&mut self, id: u64) {
        self.overtaken_before = self.overtaken_before.max(id);
    }

    /// Whether [`Pending::unbind_before`] would find a binding for this term.
    pub fn has_bound_before(&self, term: u64) -> bool {
        let mut bindings = self.slots.iter().flatten().filter_map(|waiting| waiting.bound.as_ref());
        term > self.unbound_before && bindings.any(|(bound_to, _)| *bound_to < term)
    }

    /// Passes the id and data of each request that is bound to a term before `term` to `each`, in
    /// the order of the ids, and forgets those bindings. Overtaken requests are not passed. Only the
    /// first call for a term does any work.
    pub fn unbind_before(&mut self, term: u64, mut each: impl FnMut(u64, Bytes)) {
        if term <= self.unbound_before {
            return;
        }
        self.unbound_before = term;
        for (slot, counter) in self.slots.iter_mut().zip(self.base..) {
            let Some(waiting) = slot else { continue };
            if let Some((_, data)) = waiting.bound.take_if(|(bound_to, _)| *bound_to < term)
                && self.ids.at(counter) >= self.overtaken_before
            {
                each(self.ids.at(counter), data);
            }
        }
    }

    /// Forgets all bindings. The callers wait on, for a result or for their timeout.
    pub fn unbind_all(&mut self) {
        self.slots.iter_mut().flatten().for_each(|waiting| waiting.bound = None);
    }

    /// Removes the caller of this id. There is none if it has timed out, or if the entry is from another member or an
    /// earlier run.
    pub fn take(&mut self, id: u64) -> Option<T> {
        let at = self.position(id)?;
        let waiting = self.slots.get_mut(at)?.take()?;
        self.waiting -= 1;
        self.bytes -= waiting.bytes;
        self.drop_done();
        Some(waiting.caller)
    }

    /// Removes the callers that have timed out, and passes each with its id and deadline to `gone`. Their entries may
    /// still be applied.
    pub fn expire(&mut self, now_ms: u64, mut gone: impl FnMut(u64, u64, T)) {
        self.late.retain(|_, (_, deadline_ms)| *deadline_ms > now_ms);
        // All proposals have the same timeout, so the deadlines are sorted.
        for (at, slot) in self.slots.iter_mut().enumerate() {
            match slot {
                Some(waiting) if waiting.deadline_ms > now_ms => break,
                Some(waiting) => {
                    self.waiting -= 1;
                    self.bytes -= waiting.bytes;
                    let id = self.ids.at(self.base + at as u64);
                    let Waiting { caller, deadline_ms, .. } = slot.take().expect("matched above");
                    gone(id, deadline_ms, caller);
                }
                None => {}
            }
        }
        self.drop_done();
    }

    /// Removes all callers.
    pub fn drain(&mut self, mut gone: impl FnMut(T)) {
        self.expire(u64::MAX, |_, _, caller| gone(caller));
    }

    fn drop_done(&mut self) {
        while let Some(None) = self.slots.front() {
            self.slots.pop_front();
            self.base += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_caller_is_found_once_under_its_own_id() {
        let mut pending = Pending::new(0x1234_5678, 1000, 7);
        let a = pending.register(Some('a'), 10, 7);
        let silent = pending.register(None, 10, 7);
        let b = pending.register(Some('b'), 10, 7);
        assert_eq!(a >> 48, 0x5678);
        assert_eq!((pending.len(), pending.bytes()), (2, 14));
        assert_eq!(pending.take(b), Some('b'));
        assert_eq!(pending.take(b), None);
        assert_eq!(pending.take(silent), None);
        assert_eq!(pending.take(a), Some('a'));
        assert_eq!(pending.take(a), None);
        assert_eq!(pending.take(a.wrapping_sub(1)), None, "an earlier run's");
        assert!(pending.slots.is_empty());
    }

    #[test]
    fn members_whose_ids_end_alike_and_runs_at_the_same_time_use_distant_ids() {
        let first = |member, seed| Pending::new(member, 1000, seed).register(Some(()), 0, 0);
        let ours = first(0x1_5678, 7);
        for other in [first(0x2_5678, 7), first(0x1_5678, 8)] {
            assert!(ours.abs_diff(other) > 1 << 36, "{ours:x} and {other:x}");
        }
    }

    #[test]
    fn only_callers_that_have_timed_out_expire() {
        let mut pending = Pending::new(1, 0, 7);
        let a = pending.register(Some('a'), 10, 7);
        let b = pending.register(Some('b'), 20, 7);
        let mut gone = Vec::new();
        pending.expire(10, |id, deadline, c| gone.push((id, deadline, c)));
        assert_eq!(gone, [(a, 10, 'a')]);
        let mut gone = vec!['a'];
        assert_eq!(pending.take(b), Some('b'));
        pending.register(Some('c'), 30, 7);
        pending.drain(|c| gone.push(c));
        assert_eq!((gone, pending.len(), pending.bytes()), (vec!['a', 'c'], 0, 0));
    }
}
