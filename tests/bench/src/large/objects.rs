//! Requests for the objects of the large stores, which have keys and sizes like those of Kubernetes.

use etch_api::pb::etcdserverpb as pb;
use prost::Message;

use crate::closed::Requests;
use crate::requests::{self, DIGITS, Random, Template};

const PREFIX: &[u8] = b"/registry/pods/production/checkout-";
const END: &[u8] = b"/registry/pods0";
/// The sizes of values, in turn: 4 KiB on average.
const SIZES: [usize; 8] = [700, 3100, 1500, 5800, 2300, 13_500, 1900, 4000];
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

/// Generates transactions that put the objects whose numbers `next` returns.
pub fn txns(mut next: impl FnMut() -> u64 + 'static) -> Requests {
    let op = |size| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(size))) };
    let success = SIZES.into_iter().cycle().take(PER_TXN as usize).map(op).collect();
    let template = Template::new(&pb::TxnRequest { success, ..Default::default() });
    Box::new(move |out| template.write(out, || name(next())))
}

fn drawn(message: &impl Message, objects: u64, seed: u64) -> Requests {
    let template = Template::new(message);
    let mut random = Random::new(seed);
    Box::new(move |out| template.write(out, || name(random.below(objects))))
}

/// Generates puts of random objects in `0..objects`.
pub fn puts(objects: u64, seed: u64) -> Requests {
    drawn(&put(4096), objects, seed)
}

/// Generates gets of random objects in `0..objects`.
pub fn gets(objects: u64, seed: u64) -> Requests {
    drawn(&pb::RangeRequest { key: key().into(), ..Default::default() }, objects, seed)
}

/// Generates lists of 500 keys that start at a random object.
pub fn pages(objects: u64, seed: u64) -> Requests {
    let key = key().into();
    let range_end = END.into();
    drawn(&pb::RangeRequest { key, range_end, limit: 500, ..Default::default() }, objects, seed)
}
