//! The requests and responses that the gRPC proxy rewrites, with and without `--namespace`.

use bytes::Bytes;
use etch_api::Method;
use etch_api::decode::{decode, decode_txn};
use etch_api::pb::etcdserverpb::TxnRequest;
use etch_api::pb::etcdserverpb::request_op::Request;
use etch_proxy::fuzzing::Keys;

use crate::{Bits, Target};

/// The first byte chooses the method. The rest is both its request and its response.
pub const TARGET: Target = Target { name: "namespace", run, seeds, memory: 64 << 20 };

fn run(input: &[u8]) {
    let mut bits = Bits(input);
    let method = Method::ALL[bits.below(Method::ALL.len())];
    let keys = Keys::new("p/");
    let message = Bytes::copy_from_slice(bits.0);
    let _ = Keys::new("").request(method, message.clone());
    let _ = keys.answer(method, message.clone());
    let Ok(sent) = keys.request(method, message) else { return };
    let request = match method {
        Method::Range | Method::RangeStream => decode(&sent).map(Request::RequestRange),
        Method::Put => decode(&sent).map(Request::RequestPut),
        Method::DeleteRange => decode(&sent).map(Request::RequestDeleteRange),
        Method::Txn => decode_txn(&sent).map(Request::RequestTxn),
        _ => return,
    };
    check(&request.expect("the proxy sends a valid request"));
}

/// Panics if a request names a key outside of the namespace.
fn check(request: &Request) {
    match request {
        Request::RequestRange(range) => check_range(&range.key, &range.range_end),
        Request::RequestPut(put) => check_range(&put.key, b""),
        Request::RequestDeleteRange(delete) => check_range(&delete.key, &delete.range_end),
        Request::RequestTxn(TxnRequest { compare, success, failure }) => {
            compare.iter().for_each(|compare| check_range(&compare.key, &compare.range_end));
            success.iter().chain(failure).filter_map(|op| op.request.as_ref()).for_each(check);
        }
    }
}

fn check_range(key: &[u8], end: &[u8]) {
    let is_inside = key.starts_with(b"p/") && matches!(end, b"" | b"p0" | [b'p', b'/', ..]);
    assert!(is_inside, "a request leaves the namespace");
}

fn field(number: u32, value: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    etch_api::wire::field_bytes(number, value, &mut out);
    out
}

fn seeds() -> Vec<Vec<u8>> {
    let key = field(1, b"p/a");
    let range = [key.clone(), field(2, b"\0")].concat();
    let operations = [1, 2, 3].map(|kind| field(2, &field(kind, &range))).concat();
    let compare = [field(3, b"a"), field(64, b"z")].concat();
    let kvs = field(2, &key);
    let responses = [1, 2, 3].map(|kind| field(3, &field(kind, &kvs))).concat();
    let mut seeds = vec![
        (Method::Txn, [field(1, &compare), field(3, &field(4, &operations))].concat()),
        (Method::Txn, operations),
        (Method::Txn, field(3, &field(4, &responses))),
        (Method::RangeStream, field(1, &kvs)),
        (Method::Proclaim, field(1, &range)),
        (Method::LeaseTimeToLive, [field(5, b"p/a"), field(5, b"q")].concat()),
    ];
    for method in [Method::Range, Method::Put, Method::DeleteRange, Method::Lock, Method::Campaign]
    {
        seeds.extend([(method, range.clone()), (method, kvs.clone())]);
    }
    seeds.into_iter().map(|(method, message)| [vec![method as u8], message].concat()).collect()
}
