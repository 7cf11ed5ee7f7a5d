//! Log lines for slow requests, with etcd's texts and fields, for which operators search.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use etch_api::Method;
use etch_api::lists::{self, fields};
use etch_api::pb::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, ResponseHeader, TxnRequest,
};
use etch_member::clock::unix_ms;
use etch_os::logging::Level;
use etch_os::{log_at, log_warn};
use etch_rpc::{Asked, Status};
use etch_state::Reply;
use prost::Message;

use super::{NetThreadState, text};
use crate::shared::Shared;
use crate::slow_requests::SlowRequest;

/// The maximum number of characters of a slow request that are kept for the console.
const MAX_CONTENT: usize = 200;
/// The protobuf field number of `TxnResponse.responses`.
const RESPONSES: u64 = 3;
/// The protobuf field number of `ResponseOp.response_range`.
const RESPONSE_RANGE: u64 = 1;
/// The protobuf field number of `RangeResponse.kvs`.
const KVS: u64 = 2;

/// The parts of a response that the log line needs.
#[derive(Clone, Copy)]
pub enum ResponseSummary<'a> {
    /// The encoded response without its header, and the length of the whole message. The first is
    /// empty for the methods that have no statistics.
    Message(&'a [u8], usize),
    /// A range, which may be encoded lazily: the number of matching keys, and its length.
    Range(i64, usize),
    /// The call failed.
    None,
}

impl ResponseSummary<'_> {
    fn len(self) -> usize {
        match self {
            ResponseSummary::Message(_, len) | ResponseSummary::Range(_, len) => len,
            ResponseSummary::None => 0,
        }
    }

    fn decoded<M: Message + Default>(self) -> M {
        let ResponseSummary::Message(body, _) = self else { return M::default() };
        M::decode(body).unwrap_or_default()
    }
}

/// The `count` of a `RangeResponse`. Decoding the keys of a large response would take as long as reading them.
#[derive(Message)]
struct RangeCount {
    #[prost(int64, tag = "4")]
    count: i64,
}

/// The `deleted` of a `DeleteRangeResponse`, without the previous keys.
#[derive(Message)]
struct DeleteCount {
    #[prost(int64, tag = "2")]
    deleted: i64,
}

/// The `succeeded` of a `TxnResponse`, without the responses of its operations.
#[derive(Message)]
struct TxnOutcome {
    #[prost(bool, tag = "2")]
    succeeded: bool,
}

/// The fields of a `request stats` line. etcd logs -1 for methods that it has no statistics for.
struct Stats {
    requests: i64,
    request_size: i64,
    answers: i64,
    answer_size: i64,
    content: String,
}

/// Logs `request stats`: for a call that exceeded `--warning-unary-request-duration`, and for every call at debug
/// level.
pub fn request(
    shared: &Shared,
    method: Method,
    asked: &Asked,
    took: Duration,
    answer: ResponseSummary<'_>,
) {
    let member = &shared.member;
    let level = if member.log.enabled(Level::Debug) { Level::Debug } else { Level::Warn };
    let remote = asked.peer.remote.map_or("@".to_owned(), |remote| remote.to_string());
    let stats = stats(method, asked.message.clone(), answer);
    if took > shared.limits.slow_call {
        shared.slow.add(SlowRequest {
            at: unix_ms(),
            took_ms: took.as_millis(),
            method: method.path().rsplit('/').next().unwrap_or_default(),
            client: remote.clone(),
            content: stats.content.chars().take(MAX_CONTENT).collect(),
        });
    }
    log_at!(
        member.log,
        level,
        "request stats",
        "start time" => SystemTime::now() - took,
        "time spent" => took,
        "remote" => remote,
        "response type" => method.path(),
        "request count" => stats.requests,
        "request size" => stats.request_size,
        "response count" => stats.answers,
        "response size" => stats.answer_size,
        "request content" => stats.content,
    );
}

fn size(len: usize) -> i64 {
    i64::try_from(len).unwrap_or(i64::MAX)
}

fn stats(method: Method, message: Bytes, answer: ResponseSummary<'_>) -> Stats {
    let request_size = size(message.len());
    let answer_size = size(answer.len());
    let of = |requests, answers, content| Stats {
        requests,
        request_size,
        answers,
        answer_size,
        content,
    };
    match method {
        Method::Range => {
            let answers = match answer {
                ResponseSummary::Range(count, _) => count,
                other => other.decoded::<RangeCount>().count,
            };
            of(0, answers, text::range(&RangeRequest::decode(message).unwrap_or_default()))
        }
        Method::Put => of(1, 0, text::put(&PutRequest::decode(message).unwrap_or_default())),
        Method::DeleteRange => {
            let request = DeleteRangeRequest::decode(message).unwrap_or_default();
            of(0, answer.decoded::<DeleteCount>().deleted, text::delete(&request))
        }
        // A failed transaction may have been refused because it is too costly to decode.
        Method::Txn
            if !matches!(answer, ResponseSummary::None) || lists::has_few_items(&message) =>
        {
            txn(&TxnRequest::decode(message).unwrap_or_default(), answer)
        }
        _ => {
            let content = String::new();
            Stats { requests: -1, request_size: -1, answers: -1, answer_size: -1, content }
        }
    }
}

/// Counts only the operations of the branch that ran.
fn txn(request: &TxnRequest, answer: ResponseSummary<'_>) -> Stats {
    if matches!(answer, ResponseSummary::None) {
        let content = String::new();
        return Stats { requests: 0, request_size: 0, answers: 0, answer_size: 0, content };
    }
    let succeeded = answer.decoded::<TxnOutcome>().succeeded;
    let done = if succeeded { &request.success } else { &request.failure };
    Stats {
        requests: size(done.len()),
        request_size: size(done.iter().map(Message::encoded_len).sum()),
        answers: 0,
        answer_size: size(answer.len()),
        content: text::txn(request),
    }
}

/// Logs `apply request took too long` for a read that exceeded `--warning-apply-duration`, with its result.
pub fn read(
    net: &NetThreadState,
    prefix: &str,
    took: Duration,
    request: &str,
    answer: Result<String, &Status>,
) {
    let member = &net.member;
    let message = "apply request took too long";
    let expected = net.shared.limits.slow_apply;
    member.metrics.server.slow_applies.add(1);
    match answer {
        Ok(response) => {
            log_warn!(
                member.log,
                message,
                "took" => took,
                "expected-duration" => expected,
                "prefix" => prefix,
                "request" => request,
                "response" => response,
            );
        }
        Err(status) => {
            log_warn!(
                member.log,
                message,
                "took" => took,
                "expected-duration" => expected,
                "prefix" => prefix,
                "request" => request,
                "response" => "",
                "error" => &*status.message,
            );
        }
    }
}

/// The length of a response as etcd's store returns it: with a header that has only the revision.
pub fn with_revision(len: usize, revision: i64) -> usize {
    let header = ResponseHeader { revision, ..ResponseHeader::default() };
    len + 2 + header.encoded_len()
}

/// The `response` field for a transaction: the key count of each range, and the total size.
pub fn ranges(answer: &Reply) -> String {
    let len = with_revision(answer.body.len(), answer.revision);
    let ranges = fields(&answer.body, RESPONSES).flat_map(|op| fields(op, RESPONSE_RANGE));
    let counts = ranges.map(|range| format!("range_response_count:{}", fields(range, KVS).count()));
    format!("responses:<{}> size:{len}", counts.collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use etch_api::pb::etcdserverpb::response_op::Response;
    use etch_api::pb::etcdserverpb::{
        DeleteRangeResponse, PutResponse, RangeResponse, RequestOp, ResponseOp, TxnResponse,
    };
    use etch_api::pb::mvccpb::KeyValue;

    use super::*;

    fn line(method: Method, request: &impl Message, answer: &impl Message) -> (i64, i64, i64, i64) {
        let body = answer.encode_to_vec();
        let stats = stats(
            method,
            request.encode_to_vec().into(),
            ResponseSummary::Message(&body, body.len()),
        );
        (stats.requests, stats.request_size, stats.answers, stats.answer_size)
    }

    /// The figures are those of etcd 3.7.1 for the same requests.
    #[test]
    fn request_stats_match_those_of_etcd() {
        let key = Bytes::from_static(b"foo");
        let range = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let found = RangeResponse { count: 7, ..RangeResponse::default() };
        assert_eq!(line(Method::Range, &range, &found), (0, 5, 7, 2));
        let value = Bytes::from_static(b"bar\"x");
        let put = PutRequest { key: key.clone(), value, prev_kv: true, ..PutRequest::default() };
        assert_eq!(line(Method::Put, &put, &()), (1, 14, 0, 0));
        let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
        let deleted = DeleteRangeResponse { deleted: 3, ..DeleteRangeResponse::default() };
        assert_eq!(line(Method::DeleteRange, &delete, &deleted), (0, 5, 3, 2));
        assert_eq!(line(Method::LeaseGrant, &put, &()), (-1, -1, -1, -1));
    }

    #[test]
    fn a_transaction_is_described_by_its_branch_and_the_keys_of_its_ranges() {
        let range = |keys| {
            let kvs = vec![KeyValue { key: "k".into(), ..KeyValue::default() }; keys];
            Response::ResponseRange(RangeResponse { kvs, count: 9, ..RangeResponse::default() })
        };
        let responses = [range(3), Response::ResponsePut(PutResponse::default()), range(0)];
        let responses = responses.map(|op| ResponseOp { response: Some(op) }).to_vec();
        let answer = TxnResponse { header: None, succeeded: true, responses };
        let request =
            TxnRequest { success: vec![RequestOp::default(); 3], ..TxnRequest::default() };
        assert_eq!(line(Method::Txn, &request, &answer).0, 3);
        assert_eq!(
            ranges(&Reply { revision: 1, body: answer.encode_to_vec().into(), ..Reply::default() }),
            "responses:<range_response_count:3 range_response_count:0> size:37"
        );
    }
}
