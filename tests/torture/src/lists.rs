//! An append-only list workload. Each transaction appends to some lists and reads the others, and
//! fails if a list that it appends to has changed. Every value that is read must be a prefix of the
//! final list. This check needs neither the log nor a model.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use etch_api::pb::etcdserverpb as pb;
use etch_api::pb::etcdserverpb::request_op::Request as Op;
use etch_api::pb::etcdserverpb::response_op::Response as Told;
use etch_api::pb::mvccpb::KeyValue;
use etch_sim::history::{History, Outcome, Request, Response};

use crate::ask;
use crate::client::Client;
use crate::plan::choose;

/// The key prefix of the lists.
pub const PREFIX: &str = "key-list-";
/// How many lists there are.
const LISTS: usize = 3;

fn name(nth: usize) -> String {
    format!("{PREFIX}{nth}")
}

/// Returns `list` with `element` appended.
pub fn grown(list: &[u8], element: u64) -> Bytes {
    let mut list = list.to_vec();
    if !list.is_empty() {
        list.push(b' ');
    }
    list.extend(element.to_string().into_bytes());
    list.into()
}

/// Appends and reads until the load ends.
pub async fn run(mut client: Client) {
    while client.world.loading() {
        if client.rng.percent(30) {
            client.ask(Request::Range(ask::list(PREFIX, 0))).await;
        } else {
            append(&mut client).await;
        }
        client.rest().await;
    }
}

async fn append(client: &mut Client) {
    let count = client.rng.between(1, LISTS as u64) as usize;
    let chosen = choose(&mut client.rng, LISTS, count);
    let reads = (0..LISTS).map(|list| Op::RequestRange(ask::get(&name(list), 0)));
    let read = ask::txn(Vec::new(), reads.collect(), Vec::new());
    let Some(Response::Txn(told)) = client.ask(Request::Txn(read)).await else { return };
    let found: Vec<Option<&KeyValue>> =
        told.responses.iter().map(|op| values(op).first()).collect();
    let mut compare = Vec::new();
    let mut ops = Vec::new();
    for list in 0..LISTS {
        let kv = found.get(list).copied().flatten();
        if chosen.contains(&list) {
            compare.push(ask::at_revision(&name(list), kv.map_or(0, |kv| kv.mod_revision)));
            let value = grown(kv.map_or(&[], |kv| &kv.value), client.world.unique());
            ops.push(Op::RequestPut(ask::put(&name(list), value, 0)));
        } else {
            ops.push(Op::RequestRange(ask::get(&name(list), 0)));
        }
    }
    let all = vec![Op::RequestRange(ask::list(PREFIX, 0))];
    client.ask(Request::Txn(ask::txn(compare, ops, all))).await;
}

/// The keys that an operation of a transaction has read.
fn values(op: &pb::ResponseOp) -> &[KeyValue] {
    match &op.response {
        Some(Told::ResponseRange(range)) => &range.kvs,
        _ => &[],
    }
}

/// Returns the key and value of each non-empty list in the history that was read, or that a successful
/// transaction wrote.
fn seen(history: &History) -> Vec<(Bytes, Bytes)> {
    let mut all = Vec::new();
    let mut saw = |kvs: &[KeyValue]| {
        all.extend(kvs.iter().map(|kv| (kv.key.clone(), kv.value.clone())));
    };
    for seen in &history.observations {
        saw(seen.keys.as_deref().unwrap_or_default());
    }
    for op in &history.operations {
        match (&op.request, &op.outcome) {
            (_, Outcome::Ok(Response::Range(told))) => saw(&told.kvs),
            (Request::Txn(asked), Outcome::Ok(Response::Txn(told))) => {
                told.responses.iter().for_each(|op| saw(values(op)));
                for op in asked.success.iter().filter(|_| told.succeeded) {
                    if let Some(Op::RequestPut(put)) = &op.request {
                        saw(&[KeyValue {
                            key: put.key.clone(),
                            value: put.value.clone(),
                            ..KeyValue::default()
                        }]);
                    }
                }
            }
            _ => {}
        }
    }
    all.retain(|(key, value)| key.starts_with(PREFIX.as_bytes()) && !value.is_empty());
    all
}

/// Returns the violations: a list that is not a prefix of its longest version, or has a duplicate
/// element.
pub fn judge(history: &History) -> Vec<String> {
    let mut lists: BTreeMap<Bytes, BTreeSet<Bytes>> = BTreeMap::new();
    for (key, value) in seen(history) {
        lists.entry(key).or_default().insert(value);
    }
    let mut wrong = Vec::new();
    for (key, values) in &lists {
        let key = key.escape_ascii();
        let split = |value: &Bytes| -> Vec<Vec<u8>> {
            value.split(|byte| *byte == b' ').map(<[u8]>::to_vec).collect()
        };
        let Some(last) = values.iter().max_by_key(|value| value.len()).map(split) else { continue };
        if last.iter().collect::<BTreeSet<_>>().len() < last.len() {
            wrong.push(format!("{key} has an element twice"));
        }
        for value in values {
            if !last.starts_with(&split(value)) {
                let value = value.escape_ascii();
                let last = last.concat().len();
                wrong.push(format!(
                    "{key} was `{value}`, which is no beginning of its last state of {last} digits"
                ));
                break;
            }
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use etch_sim::history::Operation;

    use super::*;

    fn read(lists: &[&str]) -> History {
        let operation = |list: &&str| {
            let kv = KeyValue {
                key: name(0).into(),
                value: Bytes::copy_from_slice(list.as_bytes()),
                ..KeyValue::default()
            };
            let told = pb::RangeResponse { kvs: vec![kv], ..pb::RangeResponse::default() };
            Operation {
                client: 1,
                member: 1,
                sent_ns: 1,
                ended_ns: 2,
                request: Request::Range(ask::get(&name(0), 0)),
                outcome: Outcome::Ok(Response::Range(told)),
            }
        };
        History { operations: lists.iter().map(operation).collect(), ..History::default() }
    }

    #[test]
    fn lists_only_grow() {
        assert_eq!(grown(&grown(b"", 1), 20), "1 20");
        assert!(judge(&read(&["1 20", "1", "", "1 20 3"])).is_empty());
        assert_eq!(judge(&read(&["1 20", "1 20 3", "1 2"])).len(), 1, "2 is no beginning of 20");
        assert_eq!(judge(&read(&["1 3", "1 20 3"])).len(), 1, "20 came in between");
        assert_eq!(judge(&read(&["1 3 1"])).len(), 1, "1 is there twice");
    }
}
