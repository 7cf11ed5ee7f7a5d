//! A workload that guards read-modify-write updates of shared lists with etcd's lease-based lock. A
//! slow holder can lose its lease while it still writes, so the lock alone loses updates, and the
//! workload counts them. With a fencing token (the create revision of the holder's key), no update
//! may be lost. A list outside the store rejects stale tokens, and a list in the store is written
//! by a transaction that compares the token.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use etch_api::lock_queue;
use etch_api::pb::etcdserverpb as pb;
use etch_api::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etch_api::pb::etcdserverpb::request_op::Request as Op;
use etch_sim::history::{Request, Response};
use tokio::time::{Instant, sleep};

use crate::ask;
use crate::client::Client;
use crate::lists::{self, grown};
use crate::world::lock;

const LOCK: &[u8] = b"key-lock";
/// The TTL of a lock's lease in seconds. The server raises it to its minimum.
const TTL: i64 = 1;
/// After waiting this long for the same holder, a client revokes that holder's lease.
const PATIENCE: Duration = Duration::from_millis(150);

/// A list that lock holders update. The list is kept in the test's memory, not in the server under test.
#[derive(Debug, Default)]
struct ProtectedList {
    /// The highest fencing token seen so far.
    token: i64,
    list: Vec<u64>,
    /// All elements whose write was accepted.
    written: Vec<u64>,
}

/// The lists that the lock protects, and the fencing tokens issued so far.
#[derive(Debug, Default)]
pub struct LockState {
    fenced: Mutex<ProtectedList>,
    /// A list that is updated without checking the fencing token.
    bare: Mutex<ProtectedList>,
    tokens: Mutex<BTreeSet<i64>>,
    wrong: Mutex<Vec<String>>,
}

impl ProtectedList {
    fn allows(&mut self, token: i64) -> bool {
        let allowed = token >= self.token;
        self.token = self.token.max(token);
        allowed
    }

    fn write(&mut self, mut list: Vec<u64>, element: u64) {
        list.push(element);
        self.list = list;
        self.written.push(element);
    }

    fn lost(&self) -> usize {
        self.written.iter().filter(|element| !self.list.contains(element)).count()
    }
}

impl LockState {
    fn held(&self, token: i64) {
        if !lock(&self.tokens).insert(token) {
            lock(&self.wrong).push(format!("two holders of the lock have the token {token}"));
        }
    }

    /// Reads the fenced list, or returns `None` if `token` is stale.
    fn read(&self, token: i64) -> Option<Vec<u64>> {
        let mut fenced = lock(&self.fenced);
        fenced.allows(token).then(|| fenced.list.clone())
    }

    fn write(&self, token: i64, list: Vec<u64>, element: u64) -> bool {
        let mut fenced = lock(&self.fenced);
        let allowed = fenced.allows(token);
        if allowed {
            fenced.write(list, element);
        }
        allowed
    }

    /// Returns the violations: duplicate fencing tokens, and lost elements of the fenced list.
    pub fn judge(&self) -> Vec<String> {
        let mut wrong = std::mem::take(&mut *lock(&self.wrong));
        let lost = lock(&self.fenced).lost();
        if lost > 0 {
            wrong.push(format!("{lost} elements were written under the lock's token and are gone"));
        }
        wrong
    }

    /// Summarizes how often the lock was held, and how many updates were lost without fencing.
    pub fn note(&self) -> Option<String> {
        let held = lock(&self.tokens).len();
        let lost = lock(&self.bare).lost();
        let written = lock(&self.fenced).written.len();
        (held > 0).then(|| {
            format!(
                "the lock was held {held} times; {written} changes with its token, none lost; without a look at the token {lost} lost"
            )
        })
    }
}

/// A holder of the lock.
struct LockHolder {
    key: Bytes,
    lease: i64,
    token: i64,
}

/// Repeatedly acquires the lock, updates the lists and releases the lock, until the load ends.
pub async fn run(mut client: Client, shared: Arc<LockState>) {
    while client.world.loading() {
        if let Some(held) = take(&mut client).await {
            shared.held(held.token);
            change(&mut client, &held, &shared).await;
            // Sometimes the holder does not release the lock.
            if client.rng.percent(85) {
                end(&mut client, held.lease).await;
            }
        }
        client.rest().await;
    }
}

async fn end(client: &mut Client, id: i64) {
    client.ask(Request::LeaseRevoke(pb::LeaseRevokeRequest { id })).await;
}

/// Acquires the lock. Returns `None` if joining the queue fails, the lease is lost, or the load
/// ends.
async fn take(client: &mut Client) -> Option<LockHolder> {
    let lease = i64::try_from(client.world.unique()).unwrap_or(1);
    client.ask(Request::LeaseGrant(pb::LeaseGrantRequest { ttl: TTL, id: lease })).await?;
    let prefix = lock_queue::prefix(LOCK);
    let key = lock_queue::key(&prefix, lease);
    let value = format!("v{}", client.world.unique()).into();
    let join = lock_queue::join(&prefix, &key, value, lease);
    let Some(Response::Txn(told)) = client.ask(Request::Txn(join)).await else {
        end(client, lease).await;
        return None;
    };
    let token = lock_queue::joined(&told)?.created;
    let mut before = (0, Instant::now());
    while client.world.loading() {
        let older = lock_queue::before(&prefix, token);
        let whole = lock_queue::whole(&key);
        let Some(Response::Range(older)) = client.ask(Request::Range(older)).await else {
            continue;
        };
        let Some(holder) = older.kvs.first() else {
            // No older key exists. The client holds the lock only if its own key still exists.
            let Some(Response::Range(own)) = client.ask(Request::Range(whole)).await else {
                continue;
            };
            return lock_queue::still_stands(&own, token).then_some(LockHolder {
                key,
                lease,
                token,
            });
        };
        if before.0 != holder.create_revision {
            before = (holder.create_revision, Instant::now());
        } else if before.1.elapsed() > PATIENCE {
            end(client, holder.lease).await;
        }
        client.rest().await;
    }
    None
}

/// Appends an element to each list, sometimes after a delay that can cost the lock.
async fn change(client: &mut Client, held: &LockHolder, shared: &LockState) {
    let element = client.world.unique();
    let key = format!("{}lock", lists::PREFIX);
    let fenced = shared.read(held.token);
    let bare = lock(&shared.bare).list.clone();
    let Some(Response::Range(stored)) = client.ask(Request::Range(ask::get(&key, 0))).await else {
        return;
    };
    let late = if client.rng.percent(30) { client.rng.between(150, 500) } else { 5 };
    sleep(Duration::from_millis(late)).await;
    lock(&shared.bare).write(bare, element);
    if let Some(list) = fenced {
        shared.write(held.token, list, element);
    }
    let value = grown(stored.kvs.first().map_or(&[], |kv| &kv.value), element);
    let own = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: held.key.clone(),
        target_union: Some(TargetUnion::CreateRevision(held.token)),
        ..pb::Compare::default()
    };
    let put = vec![Op::RequestPut(ask::put(&key, value, 0))];
    client.ask(Request::Txn(ask::txn(vec![own], put, Vec::new()))).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates two lock holders, where the first writes only after the second has written.
    fn overlap(first: i64, second: i64) -> LockState {
        let shared = LockState::default();
        shared.held(first);
        let list = shared.read(first).expect("is the first");
        shared.held(second);
        let newer = shared.read(second).expect("is newer");
        assert!(shared.write(second, newer, 2));
        shared.write(first, list, 1);
        shared
    }

    #[test]
    fn the_token_keeps_a_late_holder_out() {
        assert!(overlap(5, 7).judge().is_empty());
        assert_eq!(overlap(5, 7).read(6), None);
    }

    #[test]
    fn a_token_that_is_given_twice_keeps_nobody_out() {
        assert_eq!(overlap(5, 5).judge().len(), 2);
    }
}
