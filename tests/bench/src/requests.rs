//! Pre-encoded requests. Each message is encoded once, and only the digits of its keys are
//! rewritten.

use etch_api::pb::etcdserverpb as pb;
use prost::Message;

use crate::closed::Requests;

/// The placeholder for a key's number in a template.
pub const DIGITS: &[u8] = b"########";

/// A deterministic pseudo-random number generator (xorshift).
pub struct Random(u64);

impl Random {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> Random {
        Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    /// The next number below `n`.
    pub fn below(&mut self, n: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % n
    }
}

/// Returns a key with a placeholder for its number.
fn key() -> Vec<u8> {
    [b"k".as_slice(), DIGITS].concat()
}

/// Returns the benchmark key with this number, such as `k00000042`.
pub fn key_of(number: u64) -> Vec<u8> {
    format!("k{number:08}").into_bytes()
}

/// The end of the range of all keys.
pub fn end() -> Vec<u8> {
    b"l".to_vec()
}

/// An encoded message with placeholders for key numbers.
pub struct Template {
    bytes: Vec<u8>,
    places: Vec<usize>,
}

impl Template {
    /// Encodes `message`, and locates its placeholders.
    pub fn new(message: &impl Message) -> Template {
        let bytes = message.encode_to_vec();
        let places = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(DIGITS)).collect();
        Template { bytes, places }
    }

    /// Appends the message to `out`, and fills each placeholder from `number`.
    pub fn write(&self, out: &mut Vec<u8>, mut number: impl FnMut() -> u64) {
        let start = out.len();
        out.extend_from_slice(&self.bytes);
        for place in &self.places {
            let mut rest = number();
            let at = start + place;
            for digit in out[at..at + DIGITS.len()].iter_mut().rev() {
                *digit = b'0' + (rest % 10) as u8;
                rest /= 10;
            }
        }
    }
}

/// Generates copies of `message` with random key numbers below `keys`.
fn drawn(message: &impl Message, keys: u64, seed: u64) -> Requests {
    let template = Template::new(message);
    let mut random = Random::new(seed);
    Box::new(move |out| template.write(out, || random.below(keys)))
}

/// A put of a value of this size.
pub fn put(size: usize) -> pb::PutRequest {
    pb::PutRequest { key: key().into(), value: vec![b'v'; size].into(), ..Default::default() }
}

/// Like `drawn`, but with a key prefix outside the range that lists read.
fn elsewhere(message: &impl Message, keys: u64, seed: u64) -> Requests {
    let mut template = Template::new(message);
    template.places.iter().for_each(|place| template.bytes[place - 1] = b'a');
    let mut random = Random::new(seed);
    Box::new(move |out| template.write(out, || random.below(keys)))
}

/// Generates puts of keys outside the range that lists read.
pub fn puts_elsewhere(keys: u64, size: usize, seed: u64) -> Requests {
    elsewhere(&put(size), keys, seed)
}

/// Generates gets of the keys that [`puts_elsewhere`] writes.
pub fn gets_elsewhere(keys: u64, seed: u64) -> Requests {
    elsewhere(&pb::RangeRequest { key: key().into(), ..Default::default() }, keys, seed)
}

/// Puts of values of `size` bytes.
pub fn puts(keys: u64, size: usize, seed: u64) -> Requests {
    drawn(&put(size), keys, seed)
}

/// Replaces the values in `requests` with random hexadecimal digits.
pub fn with_random_values(mut requests: Requests) -> Requests {
    // The pool of digits is much larger than a compressor's window.
    let mut random = Random::new(1);
    let digits: Vec<u8> =
        (0..16 << 20).map(|_| b"0123456789abcdef"[random.below(16) as usize]).collect();
    let mut values = Vec::new();
    let mut next = 0;
    Box::new(move |out| {
        let start = out.len();
        requests(out);
        if values.is_empty() {
            let mut at = 0;
            for run in out[start..].chunk_by(|a, b| a == b) {
                values.extend((run.len() > 16 && run[0] == b'v').then_some((at, run.len())));
                at += run.len();
            }
        }
        for (at, size) in values.iter().copied() {
            next = (next + size) % (digits.len() - size);
            out[start + at..][..size].copy_from_slice(&digits[next..][..size]);
        }
    })
}

/// Reads of single keys.
pub fn gets(keys: u64, serializable: bool, seed: u64) -> Requests {
    drawn(&pb::RangeRequest { key: key().into(), serializable, ..Default::default() }, keys, seed)
}

/// A transaction of `puts` puts.
fn txn(puts: usize, size: usize) -> pb::TxnRequest {
    let op = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(size))) };
    pb::TxnRequest { success: vec![op; puts], ..Default::default() }
}

/// Generates transactions of `puts` puts. The keys are consecutive, because a transaction must not
/// repeat a key.
pub fn txns(keys: u64, puts: usize, size: usize) -> Requests {
    let template = Template::new(&txn(puts, size));
    let mut next = 0;
    Box::new(move |out| {
        template.write(out, || {
            next += 1;
            (next - 1) % keys
        });
    })
}

/// Generates updates of single keys, guarded by a mod revision comparison that always holds.
pub fn updates(keys: u64, size: usize, seed: u64) -> Requests {
    let compare = pb::Compare {
        result: pb::compare::CompareResult::Less.into(),
        target: pb::compare::CompareTarget::Mod.into(),
        key: key().into(),
        target_union: Some(pb::compare::TargetUnion::ModRevision(i64::MAX)),
        ..Default::default()
    };
    let get = pb::RangeRequest { key: key().into(), ..Default::default() };
    let get = pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(get)) };
    let update = pb::TxnRequest { compare: vec![compare], failure: vec![get], ..txn(1, size) };
    let template = Template::new(&update);
    let mut random = Random::new(seed);
    Box::new(move |out| {
        let number = random.below(keys);
        template.write(out, || number);
    })
}

/// Generates range requests for all keys, without a limit.
pub fn lists() -> Requests {
    let range_end = end().into();
    always(&pb::RangeRequest { key: key_of(0).into(), range_end, ..Default::default() })
}

/// Generates range requests that page through all keys repeatedly.
pub fn pages(keys: u64, page: u64) -> Requests {
    let request = pb::RangeRequest {
        key: key().into(),
        range_end: end().into(),
        limit: page as i64,
        ..Default::default()
    };
    let template = Template::new(&request);
    let mut next = 0;
    Box::new(move |out| {
        template.write(out, || next);
        next = if next + page < keys { next + page } else { 0 };
    })
}

/// Generates the same message every time.
pub fn always(message: &impl Message) -> Requests {
    let bytes = message.encode_to_vec();
    Box::new(move |out| out.extend_from_slice(&bytes))
}

/// Generates lease grants with a TTL of one hour.
pub fn grants() -> Requests {
    always(&pb::LeaseGrantRequest { ttl: 3600, id: 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_writes_the_keys_numbers_and_nothing_else() {
        let mut requests = txns(10, 4, 32);
        let mut out = Vec::new();
        requests(&mut out);
        out.clear();
        requests(&mut out);
        let txn = pb::TxnRequest::decode(out.as_slice()).expect("is a message");
        let keys: Vec<_> = txn
            .success
            .iter()
            .map(|op| match &op.request {
                Some(pb::request_op::Request::RequestPut(put)) => put.key.to_vec(),
                _ => Vec::new(),
            })
            .collect();
        assert_eq!(keys, [4, 5, 6, 7].map(key_of));
    }

    #[test]
    fn pages_go_through_all_keys_and_begin_again() {
        let mut requests = pages(1000, 400);
        let firsts: Vec<_> = (0..4)
            .map(|_| {
                let mut out = Vec::new();
                requests(&mut out);
                pb::RangeRequest::decode(out.as_slice()).expect("is a message").key.to_vec()
            })
            .collect();
        assert_eq!(firsts, [0, 400, 800, 0].map(key_of));
    }
}
