//! The key-value workloads, and the background compactions, hashes and defragmentations.

use std::time::Duration;

use bytes::Bytes;
use etch_api::pb::etcdserverpb as pb;
use etch_api::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etch_api::pb::etcdserverpb::request_op::Request as Op;
use etch_sim::history::{Request, Response};
use etch_sim::rng::Rng;
use tokio::time::sleep;

use crate::ask;
use crate::client::{Client, revision_of};
use crate::plan::Profile;

/// The number of keys that all clients read and write concurrently.
const KEYS: u64 = 10;
/// The prefix of all keys in these workloads.
pub const PREFIX: &str = "key-";
/// Lease TTLs in seconds. The short ones expire during the run.
const TTLS: &[i64] = &[7200, 7200, 1, 2];

/// The kind of a client's next request.
#[derive(Clone, Copy)]
enum RequestKind {
    Get,
    List,
    StaleGet,
    StaleList,
    Narrow,
    Put,
    PutOption,
    Delete,
    DeleteMany,
    ManyOps,
    Nested,
    CompareAndSet,
    Lease,
    LeasedPut,
    Revoke,
    KeepAlive,
    LeaseLeft,
}

const PUT: &[(RequestKind, u64)] = &[
    (RequestKind::Get, 15),
    (RequestKind::List, 12),
    (RequestKind::StaleGet, 10),
    (RequestKind::StaleList, 10),
    (RequestKind::Narrow, 5),
    (RequestKind::ManyOps, 10),
    (RequestKind::Put, 38),
];
const PUT_DELETE_LEASE: &[(RequestKind, u64)] = &[
    (RequestKind::Get, 12),
    (RequestKind::List, 8),
    (RequestKind::StaleGet, 8),
    (RequestKind::StaleList, 8),
    (RequestKind::Narrow, 4),
    (RequestKind::Put, 20),
    (RequestKind::PutOption, 4),
    (RequestKind::Delete, 5),
    (RequestKind::DeleteMany, 2),
    (RequestKind::ManyOps, 8),
    (RequestKind::CompareAndSet, 5),
    (RequestKind::Lease, 3),
    (RequestKind::LeasedPut, 6),
    (RequestKind::Revoke, 3),
    (RequestKind::KeepAlive, 3),
    (RequestKind::LeaseLeft, 1),
];
const NESTED: &[(RequestKind, u64)] = &[
    (RequestKind::Get, 12),
    (RequestKind::List, 10),
    (RequestKind::StaleList, 8),
    (RequestKind::Put, 10),
    (RequestKind::Delete, 4),
    (RequestKind::DeleteMany, 3),
    (RequestKind::ManyOps, 10),
    (RequestKind::Nested, 30),
    (RequestKind::CompareAndSet, 8),
    (RequestKind::LeasedPut, 5),
];

/// The request mix for large values. Lists are rare, because each returns all values.
const LARGE: &[(RequestKind, u64)] = &[
    (RequestKind::Get, 45),
    (RequestKind::List, 2),
    (RequestKind::StaleGet, 13),
    (RequestKind::ManyOps, 5),
    (RequestKind::Put, 35),
];

/// A client with its last seen revision and its current lease.
struct Worker {
    client: Client,
    large: bool,
    has_etcd: bool,
    last_revision: i64,
    lease: i64,
}

/// Sends requests until the load phase ends. `has_etcd` says whether a real etcd may answer.
pub async fn run(client: Client, profile: Profile, has_etcd: bool) {
    let choices = match profile {
        Profile::Put => PUT,
        Profile::Large => LARGE,
        Profile::Nested => NESTED,
        _ => PUT_DELETE_LEASE,
    };
    let large = profile == Profile::Large;
    let mut worker = Worker { client, large, has_etcd, last_revision: 0, lease: 0 };
    let mut well = true;
    while worker.client.world.loading() {
        // After a failed request, read until a read succeeds. This limits consecutive writes of
        // unknown outcome.
        let choice = if well { worker.client.rng.weighted(choices) } else { RequestKind::List };
        well = worker.step(choice).await;
        worker.client.rest().await;
    }
}

impl Worker {
    async fn ask(&mut self, request: Request) -> Option<Response> {
        let response = self.client.ask(request).await?;
        self.last_revision = revision_of(&response);
        Some(response)
    }

    async fn step(&mut self, choice: RequestKind) -> bool {
        match choice {
            RequestKind::CompareAndSet => self.compare_and_set().await,
            RequestKind::LeasedPut => self.leased_put().await,
            RequestKind::Lease => self.grant().await,
            RequestKind::Revoke => self.revoke().await,
            _ => {
                let request = self.plain(choice);
                // Both a refusal and an unknown outcome count as a failure.
                self.ask(request).await.is_some()
            }
        }
    }

    /// Builds a random request that needs no preceding request.
    fn plain(&mut self, choice: RequestKind) -> Request {
        let world = &self.client.world;
        let value = || value(world.unique(), self.large);
        let rng = &mut self.client.rng;
        let at = self.last_revision;
        match choice {
            RequestKind::Get => Request::Range(ask::get(&key(rng), 0)),
            RequestKind::List => Request::Range(ask::list(PREFIX, 0)),
            RequestKind::StaleGet => Request::Range(ask::get(&key(rng), at)),
            RequestKind::StaleList => Request::Range(ask::list(PREFIX, at)),
            RequestKind::Narrow => Request::Range(narrow(rng, at, self.has_etcd)),
            RequestKind::PutOption => Request::Put(put_option(rng, value())),
            RequestKind::Delete => {
                let prev_kv = rng.percent(50);
                Request::DeleteRange(pb::DeleteRangeRequest { prev_kv, ..ask::delete(&key(rng)) })
            }
            RequestKind::DeleteMany => Request::DeleteRange(delete_many(rng)),
            RequestKind::ManyOps => Request::Txn(many_ops(rng, value)),
            RequestKind::Nested => Request::Txn(nested(rng, &value, 2)),
            RequestKind::KeepAlive => {
                Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: self.lease.max(1) })
            }
            RequestKind::LeaseLeft => {
                let keys = rng.percent(50);
                Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id: self.lease.max(1), keys })
            }
            _ => {
                let key = key(rng);
                let prev_kv = rng.percent(20);
                Request::Put(pb::PutRequest { prev_kv, ..ask::put(&key, value(), 0) })
            }
        }
    }

    async fn compare_and_set(&mut self) -> bool {
        let key = key(&mut self.client.rng);
        let Some(Response::Range(found)) = self.ask(Request::Range(ask::get(&key, 0))).await else {
            return false;
        };
        let at = found.kvs.first().map_or(0, |kv| kv.mod_revision);
        let value = value(self.client.world.unique(), self.large);
        let then = vec![Op::RequestPut(ask::put(&key, value, 0))];
        let otherwise = vec![Op::RequestRange(ask::get(&key, 0))];
        let txn = ask::txn(vec![ask::at_revision(&key, at)], then, otherwise);
        self.ask(Request::Txn(txn)).await.is_some()
    }

    async fn grant(&mut self) -> bool {
        let id = i64::try_from(self.client.world.unique()).unwrap_or(1);
        let ttl = self.client.rng.pick(TTLS);
        let granted = self.ask(Request::LeaseGrant(pb::LeaseGrantRequest { ttl, id })).await;
        if granted.is_some() {
            self.lease = id;
        }
        granted.is_some()
    }

    async fn leased_put(&mut self) -> bool {
        if self.lease == 0 {
            return self.grant().await;
        }
        let key = key(&mut self.client.rng);
        let value = value(self.client.world.unique(), self.large);
        let put = ask::put(&key, value, self.lease);
        let done = self.ask(Request::Put(put)).await.is_some();
        if !done {
            // The lease may have expired, so grant a new lease next time.
            self.lease = 0;
        }
        done
    }

    async fn revoke(&mut self) -> bool {
        if self.lease == 0 {
            return true;
        }
        let id = std::mem::take(&mut self.lease);
        self.ask(Request::LeaseRevoke(pb::LeaseRevokeRequest { id })).await.is_some()
    }
}

/// A value that no other write has.
fn value(number: u64, large: bool) -> Bytes {
    let mut value = format!("v{number}");
    if large && number.is_multiple_of(4) {
        let len = 100_000 + (number as usize * 7919) % 900_000;
        value.extend(std::iter::repeat_n('.', len));
    }
    value.into()
}

fn key(rng: &mut Rng) -> String {
    format!("{PREFIX}{}", rng.between(0, KEYS - 1))
}

/// Builds a read of all workload keys with one random option, such as a limit or a sort order. Half of the
/// reads are at revision `at`, and the others at the newest revision.
fn narrow(rng: &mut Rng, at: i64, has_etcd: bool) -> pb::RangeRequest {
    let mut range = ask::list(PREFIX, if rng.percent(50) { at } else { 0 });
    match rng.between(0, 6) {
        0 => range.limit = rng.around(1, 5),
        1 => {
            range.keys_only = true;
            // etcd 3.7.5 omits the leases unless it sorts by value (its issue 22209).
            if has_etcd {
                range.sort_target = pb::range_request::SortTarget::Value.into();
            }
        }
        2 => range.count_only = true,
        3 => range.min_mod_revision = at - rng.around(0, 20),
        4 => range.max_create_revision = at - rng.around(0, 20),
        5 => range.serializable = true,
        _ => {
            range.sort_order = rng.around(0, 2) as i32;
            range.sort_target = rng.around(0, 4) as i32;
        }
    }
    range
}

fn put_option(rng: &mut Rng, value: Bytes) -> pb::PutRequest {
    let put = ask::put(&key(rng), value, 0);
    // `ignore_lease` fails for a missing key. `ignore_value` is not used, because such puts could
    // not be told apart in the log.
    pb::PutRequest { ignore_lease: rng.percent(50), prev_kv: rng.percent(70), ..put }
}

fn delete_many(rng: &mut Rng) -> pb::DeleteRangeRequest {
    let prev_kv = rng.percent(50);
    let from = rng.between(0, KEYS - 1);
    let to = Bytes::from(format!("{PREFIX}{}", from + rng.between(1, 3)));
    pb::DeleteRangeRequest { range_end: to, prev_kv, ..ask::delete(&format!("{PREFIX}{from}")) }
}

/// Four operations on different keys, one of them a put.
fn many_ops(rng: &mut Rng, value: impl Fn() -> Bytes) -> pb::TxnRequest {
    let first = rng.between(0, KEYS - 1);
    let ops = (0..4).map(|i| {
        let key = format!("{PREFIX}{}", (first + i) % KEYS);
        match if i == 0 { 0 } else { rng.between(0, 2) } {
            0 => Op::RequestPut(ask::put(&key, value(), 0)),
            1 => Op::RequestRange(ask::get(&key, 0)),
            _ => Op::RequestDeleteRange(ask::delete(&key)),
        }
    });
    let ops = ops.collect();
    ask::txn(Vec::new(), ops, Vec::new())
}

/// Builds a nested transaction with a put in both branches. Each depth uses its own keys, so no key
/// is put twice.
fn nested(rng: &mut Rng, value: &impl Fn() -> Bytes, depth: u64) -> pb::TxnRequest {
    let guard = key(rng);
    let compare = match rng.between(0, 3) {
        0 => ask::at_revision(&guard, 0),
        1 => {
            let union = TargetUnion::Version(rng.around(0, 4));
            ask::compare(&guard, CompareResult::Greater, CompareTarget::Version, union)
        }
        2 => {
            let union = TargetUnion::Value(Bytes::from_static(b"v5"));
            ask::compare(&guard, CompareResult::Less, CompareTarget::Value, union)
        }
        _ => pb::Compare {
            range_end: ask::prefix_end(PREFIX),
            ..ask::compare(
                PREFIX,
                CompareResult::Greater,
                CompareTarget::Create,
                TargetUnion::CreateRevision(1),
            )
        },
    };
    // At each depth a pair of keys of its own: a key may be put once in a transaction.
    let own = format!("{PREFIX}{}", depth * 2 + rng.between(0, 1));
    let mut branch = || {
        let mut ops = vec![
            Op::RequestPut(ask::put(&own, value(), 0)),
            Op::RequestRange(ask::list(PREFIX, 0)),
        ];
        if rng.percent(30) {
            ops.push(Op::RequestDeleteRange(ask::delete(&format!("{PREFIX}{}", 6 + depth))));
        }
        if depth > 0 {
            ops.insert(1, Op::RequestTxn(nested(rng, value, depth - 1)));
        }
        ops
    };
    let then = branch();
    let otherwise = branch();
    ask::txn(vec![compare], then, otherwise)
}

/// Requests a compaction every 200 ms until the load ends. The revision is random, and may be slightly higher
/// than the newest revision that the clients have seen.
pub async fn compact(mut client: Client) {
    let mut last = 2;
    while client.world.loading() {
        sleep(Duration::from_millis(200)).await;
        let newest = client.world.newest();
        let revision = client.rng.around(last.max(newest - 300), last.max(newest + 5));
        let physical = client.rng.percent(20);
        let request = Request::Compact(pb::CompactionRequest { revision, physical });
        if client.ask(request).await.is_some() {
            last = revision;
        }
    }
}

/// Sends a `HashKV` or `Defragment` request after each pause of 200 to 500 ms, until the load ends.
pub async fn maintain(mut client: Client) {
    while client.world.loading() {
        let pause = client.rng.between(200, 500);
        sleep(Duration::from_millis(pause)).await;
        let request = if client.rng.percent(40) {
            Request::Defragment
        } else {
            let newest = client.world.newest();
            let revision =
                if client.rng.percent(50) { 0 } else { client.rng.around(newest - 50, newest + 1) };
            Request::HashKv(pb::HashKvRequest { revision: revision.max(0) })
        };
        client.ask_within(request, Duration::from_secs(2)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Collects the keys that the success branches of a transaction and its nested transactions
    /// write.
    fn written(txn: &pb::TxnRequest, out: &mut Vec<Vec<u8>>) {
        for op in &txn.success {
            match op.request.as_ref().expect("has a request") {
                Op::RequestPut(put) => out.push(put.key.to_vec()),
                Op::RequestDeleteRange(delete) => out.push(delete.key.to_vec()),
                Op::RequestTxn(inner) => written(inner, out),
                Op::RequestRange(_) => {}
            }
        }
    }

    #[test]
    fn a_transaction_writes_no_key_twice() {
        let mut rng = Rng::from_state(3);
        for _ in 0..200 {
            for txn in [nested(&mut rng, &Bytes::new, 2), many_ops(&mut rng, Bytes::new)] {
                let mut keys = Vec::new();
                written(&txn, &mut keys);
                let count = keys.len();
                keys.sort();
                keys.dedup();
                assert_eq!(keys.len(), count, "etcd refuses a key that is put twice");
            }
        }
    }

    #[test]
    fn values_are_unique_and_some_are_large() {
        let values: Vec<Bytes> = (1..60).map(|n| value(n, true)).collect();
        assert!(values.iter().any(|v| v.len() > 500_000) && values.iter().any(|v| v.len() < 10));
        assert_eq!(value(6, false), "v6");
    }
}
