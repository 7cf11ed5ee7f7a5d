//! Requests for the objects of the large stores, which have keys and sizes like those of Kubernetes.

use etch_api::pb::etcdserverpb as pb;
use prost::Message;

use crate::closed::Requests;
use crate::requests::{self, DIGITS, Random, Template};

const PREFIX: &[u8] = b"/registry/pods/production/checkout-";
const END: &[u8] = b"/registry/pods0";
/// The sizes of values, in turn: 12,000 bytes on average.
const SIZES: [usize; 8] = [9000, 13_100, 10_500, 15_800, 8300, 14_500, 12_800, 12_000];
/// The puts of one transaction.
pub const PER_TXN: u64 = 64;

fn key() -> Vec<u8> {
    [PREFIX, DIGITS, b"-x7k2p"].concat()
}

/// The number in the key of the n-th object. Objects are not created in the order of their keys.
fn name(n: u64) -> u64 {
    n * 61_803_399 % 100_000_000
}

fn put(size: usize) -> pb::PutRequest {
    pb::PutRequest { key: key().into(), ..requests::put(size) }
}

/// Generates transactions that alternately create objects and update random existing objects. After
/// each pair of transactions, half of all versions are superseded, and they lie all over the file.
pub fn history() -> Requests {
    let op = |size| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(size))) };
    let success = SIZES.into_iter().cycle().take(PER_TXN as usize).map(op).collect();
    let template = Template::new(&pb::TxnRequest { success, ..Default::default() });
    let mut random = Random::new(1);
    let mut batches = 0;
    let mut is_update = false;
    Box::new(move |out| {
        let mut nth = 0..;
        if is_update {
            // Each put draws from its own part of the objects, so no transaction has a key twice.
            template.write(out, || {
                name(nth.next().unwrap_or_default() * batches + random.below(batches))
            });
        } else {
            template.write(out, || name(batches * PER_TXN + nth.next().unwrap_or_default()));
            batches += 1;
        }
        is_update = !is_update;
    })
}

fn drawn(message: &impl Message, objects: u64, seed: u64) -> Requests {
    let template = Template::new(message);
    let mut random = Random::new(seed);
    Box::new(move |out| template.write(out, || name(random.below(objects))))
}

/// Generates puts of random objects in `0..objects`.
pub fn puts(objects: u64, seed: u64) -> Requests {
    drawn(&put(12_000), objects, seed)
}

/// Generates gets of random objects in `0..objects`.
pub fn gets(objects: u64, seed: u64) -> Requests {
    drawn(&pb::RangeRequest { key: key().into(), ..Default::default() }, objects, seed)
}

/// Returns a list of the first `limit` objects.
pub fn list(limit: i64) -> pb::RangeRequest {
    pb::RangeRequest { key: PREFIX.into(), range_end: END.into(), limit, ..Default::default() }
}

/// Generates lists of 500 keys that start at a random object.
pub fn pages(objects: u64, seed: u64) -> Requests {
    let key = key().into();
    let range_end = END.into();
    drawn(&pb::RangeRequest { key, range_end, limit: 500, ..Default::default() }, objects, seed)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn half_of_the_versions_are_history() {
        let mut requests = history();
        let mut all_keys = HashSet::new();
        for _ in 0..10 {
            let mut out = Vec::new();
            requests(&mut out);
            let mut keys = HashSet::new();
            for op in pb::TxnRequest::decode(out.as_slice()).unwrap().success {
                if let Some(pb::request_op::Request::RequestPut(put)) = op.request {
                    keys.insert(put.key);
                }
            }
            assert_eq!(keys.len() as u64, PER_TXN, "a transaction repeats no key");
            all_keys.extend(keys);
        }
        assert_eq!(all_keys.len() as u64, 5 * PER_TXN);
    }
}
