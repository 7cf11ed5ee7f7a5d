//! The lock protocol in seeded worlds with a paused clock. Clients repeat and cancel their calls.
//! Members see a call and its cancellation late, and their proposals are delayed or lost.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use etch_api::pb::etcdserverpb::compare::TargetUnion;
use etch_api::pb::etcdserverpb::request_op::Request;
use etch_api::pb::etcdserverpb::response_op::Response;
use etch_api::pb::mvccpb::KeyValue;
use fastrand::Rng;
use tokio::sync::Notify;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{sleep, timeout};

use super::*;

const SEEDS: u64 = 300;
const NAME: &[u8] = b"job";
const LEASES: i64 = 3;
const CALLS_PER_LEASE: usize = 12;
/// After this time, no delayed message or retry is left.
const SETTLED: Duration = Duration::from_secs(3600);

#[derive(Default)]
struct World {
    rng: RefCell<Rng>,
    revision: Cell<i64>,
    keys: RefCell<BTreeMap<Bytes, KeyValue>>,
    changed: Notify,
    /// The key whose client knows that it holds the lock.
    holder: RefCell<Option<Bytes>>,
    /// The revisions of the writes that may outlive their calls: see [`protocol`].
    excused: RefCell<BTreeSet<i64>>,
    /// The revisions of the writes that took over a key that was first.
    taken_when_first: RefCell<BTreeSet<i64>>,
    violations: RefCell<Vec<String>>,
    grants: Cell<usize>,
    /// Whether a member runs etcd.
    has_etcd: bool,
    /// The number of attempts to delete a key.
    deletions: Cell<usize>,
}

impl World {
    fn one_in(&self, count: u32) -> bool {
        self.rng.borrow_mut().u32(..count) == 0
    }

    /// Most delays are short, and a few outlast several calls.
    fn delay(&self) -> Duration {
        let max_ms = if self.one_in(4) { 200 } else { 10 };
        Duration::from_millis(self.rng.borrow_mut().u64(..max_ms))
    }

    fn check(&self, holds: bool, violation: impl FnOnce() -> String) {
        self.violations.borrow_mut().extend((!holds).then(violation));
    }

    fn header(&self) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader { revision: self.revision.get(), ..<_>::default() })
    }

    fn first(&self) -> Option<KeyValue> {
        self.keys.borrow().values().min_by_key(|key| key.create_revision).cloned()
    }

    fn range(&self, request: &pb::RangeRequest) -> pb::RangeResponse {
        let found = if request.range_end.is_empty() {
            self.keys.borrow().get(&request.key).cloned()
        } else {
            self.first()
        };
        pb::RangeResponse { header: self.header(), kvs: Vec::from_iter(found), ..<_>::default() }
    }

    fn put(&self, request: &pb::PutRequest) {
        let revision = self.revision.get() + 1;
        self.revision.set(revision);
        if self.first().is_some_and(|first| first.key == request.key) {
            self.taken_when_first.borrow_mut().insert(revision);
        }
        let new =
            KeyValue { key: request.key.clone(), create_revision: revision, ..<_>::default() };
        let mut keys = self.keys.borrow_mut();
        let key = keys.entry(request.key.clone()).or_insert(new);
        key.mod_revision = revision;
        key.value = request.value.clone();
    }

    fn delete(&self, key: &Bytes) {
        let is_held = self.holder.borrow().as_ref() == Some(key);
        self.check(!is_held, || format!("the key {key:?} of the holder was deleted"));
        self.revision.update(|revision| revision + 1);
        self.keys.borrow_mut().remove(key);
        self.changed.notify_waiters();
    }

    fn apply(&self, request: &pb::TxnRequest) -> pb::TxnResponse {
        let succeeded = request.compare.iter().all(|compare| {
            let key = self.keys.borrow().get(&compare.key).cloned().unwrap_or_default();
            match compare.target_union {
                Some(TargetUnion::CreateRevision(revision)) => key.create_revision == revision,
                Some(TargetUnion::ModRevision(revision)) => key.mod_revision == revision,
                _ => unreachable!("{compare:?}"),
            }
        });
        let run = |operation: &pb::RequestOp| {
            let mut response = None;
            match operation.request.as_ref().unwrap() {
                Request::RequestRange(range) => {
                    response = Some(Response::ResponseRange(self.range(range)));
                }
                Request::RequestPut(put) => self.put(put),
                Request::RequestDeleteRange(delete) => self.delete(&delete.key),
                Request::RequestTxn(_) => unreachable!("a nested transaction"),
            }
            pb::ResponseOp { response }
        };
        let branch = if succeeded { &request.success } else { &request.failure };
        let responses = branch.iter().map(run).collect();
        pb::TxnResponse { header: self.header(), succeeded, responses }
    }
}

impl Store for Rc<World> {
    async fn enter(&self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Unanswered> {
        sleep(self.delay()).await;
        if self.one_in(12) {
            // The proposal times out, and is lost or applied later.
            let (world, request) = (Rc::clone(self), request.clone());
            let late = spawn_local(async move {
                sleep(world.delay()).await;
                let answer = world.one_in(2).then(|| world.apply(&request))?;
                if answer.succeeded && world.one_in(4) {
                    // A snapshot hides the result.
                    world.excused.borrow_mut().insert(world.revision.get());
                    return None;
                }
                sleep(world.delay()).await;
                Some(answer)
            });
            let late = Box::pin(async { late.await.unwrap() });
            return Err(Unanswered { error: Failure::Other(Error::Timeout.into()), late });
        }
        let answer = self.apply(request);
        sleep(self.delay()).await;
        Ok(answer)
    }

    async fn wait(
        &self,
        candidate: &Candidate,
        created: i64,
    ) -> Result<pb::RangeResponse, Failure> {
        let read = || self.range(&lock_queue::whole(&candidate.key));
        while lock_queue::still_stands(&read(), created)
            && self.first().is_some_and(|first| first.create_revision < created)
        {
            if timeout(self.delay() * 10, self.changed.notified()).await.is_err() && self.one_in(10)
            {
                return Err(Failure::Stopped);
            }
        }
        sleep(self.delay()).await;
        let answer = read();
        sleep(self.delay()).await;
        Ok(answer)
    }

    async fn leave(&self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        self.deletions.update(|count| count + 1);
        sleep(self.delay()).await;
        let answer = (!self.one_in(4)).then(|| self.apply(request));
        sleep(self.delay()).await;
        answer.filter(|_| !self.one_in(8)).ok_or_else(|| Error::TimeoutDueToLeaderFail.into())
    }

    fn may_delete_late(&self) -> bool {
        !self.has_etcd
    }
}

/// Makes a call, and gives up after a random time. Returns the key if the client sees a grant.
async fn call(world: &Rc<World>, lease: i64) -> Option<Bytes> {
    let (sender, response) = oneshot::channel();
    let patience = world.delay() * 3;
    let world = Rc::clone(world);
    spawn_local(async move {
        sleep(world.delay()).await;
        let acquire = protocol::acquire(Rc::clone(&world), Candidate::new(NAME, lease), None);
        if let Ok(Ok(Some(grant))) = timeout(patience + world.delay(), acquire).await {
            let written = revision(grant.written.as_ref());
            world.excused.borrow_mut().insert(written);
            sleep(world.delay()).await;
            let _ = sender.send(grant.key);
        }
    });
    timeout(patience, response).await.ok()?.ok()
}

async fn client(world: Rc<World>, lease: i64) {
    for _ in 0..CALLS_PER_LEASE {
        let Some(key) = call(&world, lease).await else { continue };
        let is_first = world.first().is_some_and(|first| first.key == key);
        world.check(is_first, || format!("{key:?} was granted, but is not first"));
        let other = world.holder.replace(Some(key.clone()));
        world.check(other.is_none(), || format!("{key:?} and {other:?} both hold the lock"));
        world.grants.update(|grants| grants + 1);
        sleep(world.delay()).await;
        world.holder.take();
        world.delete(&key);
    }
}

async fn run(seed: u64) -> Rc<World> {
    let world = Rc::new(World { rng: Rng::with_seed(seed).into(), ..World::default() });
    (1..=LEASES).for_each(|lease| drop(spawn_local(client(Rc::clone(&world), lease))));
    sleep(SETTLED).await;
    world.check(Rc::strong_count(&world) == 1, || "a call has not ended".to_owned());
    for key in world.keys.borrow().values() {
        let is_excused = [&world.excused, &world.taken_when_first]
            .iter()
            .any(|revisions| revisions.borrow().contains(&key.mod_revision));
        world.check(is_excused, || format!("a waiter has given up, and left {key:?}"));
    }
    world
}

#[tokio::test(start_paused = true)]
async fn a_lock_has_one_holder_and_a_waiter_that_gives_up_leaves_no_key() {
    let mut grants = 0;
    for seed in 0..SEEDS {
        let world = LocalSet::new().run_until(run(seed)).await;
        assert_eq!(world.violations.take(), [""; 0], "seed {seed}");
        grants += world.grants.get();
    }
    assert!(grants > SEEDS as usize, "only {grants} locks were granted");
}

#[tokio::test(start_paused = true)]
async fn beside_etcd_a_key_is_deleted_once_and_not_after_a_timeout() {
    for seed in 0..SEEDS {
        let rng = Rng::with_seed(seed).into();
        let world = Rc::new(World { rng, has_etcd: true, ..World::default() });
        world.put(&pb::PutRequest { key: "job/holder".into(), ..<_>::default() });
        let waiter = async {
            let outcome = protocol::acquire(Rc::clone(&world), Candidate::new(NAME, 1), None).await;
            sleep(SETTLED).await;
            matches!(outcome, Err(Failure::Stopped))
        };
        let has_waited = LocalSet::new().run_until(waiter).await;
        assert_eq!(world.deletions.get(), usize::from(has_waited), "seed {seed}");
    }
}
