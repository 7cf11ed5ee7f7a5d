//! Log lines for slow requests, with etcd's texts and fields, for which operators search.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use etch_api::Method;
use etch_api::pb::etcdserverpb::response_op::Response;
use etch_api::pb::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, RangeRequest, RangeResponse,
    ResponseHeader, TxnRequest, TxnResponse,
};
use etch_member::clock::unix_ms;
use etch_os::logging::Level;
use etch_os::{log_at, log_warn};
use etch_rpc::{Asked, Payload, Status};
use etch_state::Reply;
use prost::Message;

use super::{NetThreadState, lists, text};
use crate::shared::Shared;
use crate::slow_requests::SlowRequest;

/// The maximum number of characters of a slow request that are kept for the console.
const MAX_CONTENT: usize = 200;

/// The parts of a response that the log line needs.
#[derive(Clone, Copy)]
pub enum ResponseSummary<'a> {
    /// The encoded response message.
    Message(&'a Payload),
    /// A range, which may be encoded lazily: the number of matching keys, and its length.
    Range(i64, usize),
    /// The call failed.
    None,
}

impl ResponseSummary<'_> {
    fn len(self) -> usize {
        match self {
            ResponseSummary::Message(payload) => payload.message_len(),
            ResponseSummary::Range(_, len) => len,
            ResponseSummary::None => 0,
        }
    }

    fn decoded<M: Message + Default>(self) -> M {
        let ResponseSummary::Message(payload) = self else { return M::default() };
        payload.message().and_then(|message| M::decode(message).ok()).unwrap_or_default()
    }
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
                other => other.decoded::<RangeResponse>().count,
            };
            of(0, answers, text::range(&RangeRequest::decode(message).unwrap_or_default()))
        }
        Method::Put => of(1, 0, text::put(&PutRequest::decode(message).unwrap_or_default())),
        Method::DeleteRange => {
            let request = DeleteRangeRequest::decode(message).unwrap_or_default();
            of(0, answer.decoded::<DeleteRangeResponse>().deleted, text::delete(&request))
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
    let succeeded = answer.decoded::<TxnResponse>().succeeded;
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
    let answer = TxnResponse::decode(answer.body.clone()).unwrap_or_default();
    let counts = answer.responses.iter().filter_map(|response| match &response.response {
        Some(Response::ResponseRange(range)) => {
            Some(format!("range_response_count:{}", range.kvs.len()))
        }
        _ => None,
    });
    format!("responses:<{}> size:{len}", counts.collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(method: Method, request: &impl Message, answer: &impl Message) -> (i64, i64, i64, i64) {
        let payload = Payload::from(answer.encode_to_vec());
        let stats =
            stats(method, request.encode_to_vec().into(), ResponseSummary::Message(&payload));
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
}
