//! `etcdserverpb.KV`: reads. They run on the thread of their connection, except for large transactions. Not here: the
//! checks before them and writes (`etch_node::requests`), what requests do (`etch_state`).

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use bytes::BytesMut;
use etch_api::decode::decode_streamed;
use etch_api::pb::etcdserverpb::{RangeRequest, TxnRequest};
use etch_api::{Code, Error, Status, wire};
use etch_node::requests::{Claim, Read};
use etch_rpc::{MessageStream, Payload, StreamSender};
use etch_state::Reply;
use etch_state::mvcc::{Chunk, RangeChunks, RangeReply, ReadError, Search, Searched};
use etch_state::txn;

use super::lazy::{LazyAnswer, STALLED};
use super::room::{self, LARGE};
use super::{internal, slow, text};
use crate::account::StreamCall;
use crate::account::budgets::Counted;
use crate::metrics::Op;
use crate::net::Net;
use crate::net::calls::{Answer, Call};

/// Answers up to this size are encoded whole; larger ones are made while they are sent.
const WHOLE: usize = 64 << 10;
/// Room for the header of an answer.
const HEADER: usize = 64;
/// Memory for one chunk of a `RangeStream` while it is made and sent, in multiples of `--max-request-bytes`.
const CHUNK: u64 = 2;

/// A range whose keys are being found.
pub struct Searching {
    call: Call,
    request: RangeRequest,
    times: Times,
    search: Box<Search>,
}

/// Since when a range is under way.
#[derive(Clone, Copy)]
struct Times {
    /// When the other members were asked first, if they were: as in etcd, what it waited for them counts where it is slow.
    asked: Instant,
    began: Instant,
}

/// Answers a read: here and now, but for long ranges, which take several steps. `asked` is when the other members were
/// asked first, if they were.
pub fn answer(net: &Net, call: Call, read: &Read, asked: Option<Instant>) {
    let answer = match read {
        Read::Range(request) if room::concerns_range(net, &call, request) => {
            return range_with_room(net, call, request, asked);
        }
        Read::Range(request) => return range(net, call, request, asked),
        Read::Txn(request) => {
            if txn::reads_several(request)
                && let (need, true) = room::of_txn(net, &call, request)
            {
                let request = request.clone();
                return room::reserve(net, call, need, |net, call| {
                    read_large_txn(net, call, request)
                });
            }
            let began = Instant::now();
            let answer = net.frontend().read_txn(&call.claim, request);
            let answer = txn_answer(net, &call, request, began, answer);
            return end_read(net, call, Op::ReadonlyTxn, answer);
        }
        Read::Leases => {
            let leases = net.frontend().leases(&call.claim, net.member.clock.now_ms());
            leases.map(Answer::Reply).map_err(Status::from)
        }
    };
    net.end(call, answer);
}

/// Ends a read, which is counted as `op`.
fn end_read(net: &Net, mut call: Call, op: Op, answer: Result<Answer, Status>) {
    call.counts_as = Some((op, answer.is_ok()));
    net.end(call, answer);
}

/// Answers a read that came at the time `asked`, if the node has confirmed that nothing acknowledged can be missing.
pub fn answer_confirmed(
    net: &Net,
    call: Call,
    read: &Read,
    asked: Instant,
    confirmed: Result<(), Error>,
) {
    let Err(error) = confirmed else { return answer(net, call, read, Some(asked)) };
    let status = Status::from(error);
    if let Read::Range(request) = read {
        log_slow_range(net, asked, request, Err(&status));
        return end_read(net, call, Op::Range, Err(status));
    }
    // As in etcd, a transaction counts only once it is read.
    net.end(call, Err(status));
}

#[inline(never)]
fn range_with_room(net: &Net, call: Call, request: &RangeRequest, asked: Option<Instant>) {
    let (need, request) = (room::of_range(net, &call, request), request.clone());
    room::reserve(net, call, need, move |net, call| range(net, call, &request, asked));
}

fn range(net: &Net, call: Call, request: &RangeRequest, asked: Option<Instant>) {
    let began = Instant::now();
    let times = Times { asked: asked.unwrap_or(began), began };
    let found = match net.frontend().search(&call.claim, request) {
        Ok(Searched::More(search)) => {
            let request = request.clone();
            return net.searches.add(Searching { call, request, times, search });
        }
        Ok(Searched::Found(found)) => Ok(found),
        Err(status) => Err(status),
    };
    let answer = answer_range(net, &call, request, times, found);
    end_read(net, call, Op::Range, answer);
}

/// Takes the next step of a range, which comes back if that was not the last.
pub fn go_on(net: &Net, searching: Searching) -> Option<Searching> {
    let Searching { mut call, request, times, search } = searching;
    if call.reply.lost().is_some() {
        call.counts_as = Some((Op::Range, false));
        net.abandon(call);
        return None;
    }
    let found = match net.frontend().go_on(&call.claim, search) {
        Ok(Searched::More(search)) => return Some(Searching { call, request, times, search }),
        Ok(Searched::Found(found)) => Ok(found),
        Err(status) => Err(status),
    };
    let answer = answer_range(net, &call, &request, times, found);
    end_read(net, call, Op::Range, answer);
    None
}

fn answer_range(
    net: &Net,
    call: &Call,
    request: &RangeRequest,
    times: Times,
    found: Result<RangeReply, Status>,
) -> Result<Answer, Status> {
    net.member.metrics.ops.ranged(found.is_ok(), times.began.elapsed());
    let log_if_slow = |answer: Result<(usize, usize, i64), &Status>| {
        log_slow_range(net, times.asked, request, answer);
    };
    let found = found.inspect_err(|status| log_if_slow(Err(status)))?;
    let (count, kvs, len, revision) = (found.count, found.kvs, found.encoded_len(), found.revision);
    let payload = if len > WHOLE {
        let places = if len as u64 > LARGE { net.large_places(call)? } else { Vec::new() };
        Payload::lazy(Box::new(LazyAnswer::new(net, found, places, call.room_of_copies())))
    } else {
        net.encode_range(found).map_err(|error| internal(&error))?
    };
    log_if_slow(Ok((kvs, len, revision)));
    Ok(Answer::Range(payload, count))
}

/// Says that a range took long, if it did.
fn log_slow_range(
    net: &Net,
    began: Instant,
    request: &RangeRequest,
    answer: Result<(usize, usize, i64), &Status>,
) {
    let took = began.elapsed();
    if took > net.member.limits.slow_apply {
        let answer = answer.map(|(kvs, len, revision)| {
            let size = slow::with_revision(len, revision);
            format!("range_response_count:{kvs} size:{size}")
        });
        slow::read(&net.member, "read-only range ", took, &text::range(request), answer);
    }
}

/// Answers a transaction that takes long, on a thread for which nobody waits.
#[inline(never)]
fn read_large_txn(net: &Net, call: Call, request: TxnRequest) {
    let Some(net) = net.shared() else { return };
    let request = Arc::new(request);
    tokio::task::spawn_local(async move {
        let began = Instant::now();
        let answer = read_elsewhere(&net, &call.claim, &request).await;
        let answer = match txn_answer(&net, &call, &request, began, answer) {
            Ok(Answer::Reply(reply)) => encode_elsewhere(&net, reply).await,
            other => other,
        };
        end_read(&net, call, Op::ReadonlyTxn, answer);
    });
}

async fn encode_elsewhere(net: &Net, reply: Reply) -> Result<Answer, Status> {
    let member = Arc::clone(&net.member);
    let encode = move || {
        let mut message = BytesMut::with_capacity(HEADER + reply.body.len());
        member.encode(&reply, &mut message);
        message.freeze()
    };
    let message = tokio::task::spawn_blocking(encode).await;
    Ok(Answer::Whole(message.map_err(|_| Error::Stopped)?))
}

async fn read_elsewhere(
    net: &Net,
    claim: &Claim,
    request: &Arc<TxnRequest>,
) -> Result<Reply, Status> {
    net.frontend().check_txn(claim, request)?;
    let (store, request) = (Arc::clone(&net.member.store), Arc::clone(request));
    let read = tokio::task::spawn_blocking(move || store.read_txn(&request)).await;
    net.frontend().check_unchanged(claim)?;
    Ok(read.map_err(|_| Error::Stopped)??)
}

fn txn_answer(
    net: &Net,
    call: &Call,
    request: &TxnRequest,
    began: Instant,
    answer: Result<Reply, Status>,
) -> Result<Answer, Status> {
    let took = began.elapsed();
    if took > net.member.limits.slow_apply {
        let answer = answer.as_ref().map(slow::ranges);
        slow::read(&net.member, "read-only txn ", took, &text::txn(request), answer);
    }
    let answer = answer?;
    if answer.body.len() as u64 > LARGE {
        net.hold_places(call)?;
    }
    Ok(Answer::Reply(answer))
}

/// `RangeStream`: the same answer in chunks, all of one revision.
pub async fn range_stream(
    net: Rc<Net>,
    call: &StreamCall,
    mut messages: MessageStream,
    sender: StreamSender,
) -> Status {
    match stream_chunks(&net, call, &mut messages, &sender).await {
        Ok(()) => Status::OK,
        Err(status) => status,
    }
}

async fn stream_chunks(
    net: &Rc<Net>,
    call: &StreamCall,
    messages: &mut MessageStream,
    sender: &StreamSender,
) -> Result<(), Status> {
    let (request, len) = messages.single(decode_streamed::<RangeRequest>).await?;
    call.received(len);
    txn::check_range_stream(&request).map_err(|refused| match refused {
        txn::StreamRefusal::Request(error) => error.into(),
        txn::StreamRefusal::Unimplemented(why) => Status::new(Code::Unimplemented, why),
    })?;
    call.is_about(&request.key, &request.range_end);
    if !request.serializable {
        net.member.linearize().await?;
    }
    let claim = call.claim();
    net.frontend().require(&claim, |view, who| view.check_range(who, &request))?;
    let is_large = || room::is_large_range(net, &request);
    let places = call.admit_whole(&claim, len, || is_large().then_some(Counted::LargeRanges));
    let mut places = places.await?;
    sender.send_large();
    if net.member.memory.is_near() && is_large() {
        // A chunk at a time is made, also for JSON.
        let chunk = CHUNK.saturating_mul(net.member.limits.max_request_bytes as u64);
        drop(net.member.memory.room(chunk).await?);
    }
    let mut chunks = net.member.store.range_stream(&request, net.member.limits.max_request_bytes);
    while let Some(chunk) = next_chunk(net, &mut chunks)? {
        // All chunks are of one revision; a caller whose permissions change gets no more of it.
        net.frontend().check_unchanged(&claim)?;
        let message = framed(net, chunk).map_err(|error| internal(&error))?;
        let len = message.message_len();
        let mut sending = pin!(sender.send(message));
        let sent = match places.is_empty() {
            true => sending.await,
            false => match tokio::time::timeout(STALLED, &mut sending).await {
                Ok(sent) => sent,
                Err(_) => {
                    places.clear();
                    sending.await
                }
            },
        };
        sent?;
        call.sent(1, len);
    }
    Ok(net.frontend().check_unchanged(&claim)?)
}

/// Reads the next chunk, which counts as a range.
fn next_chunk(net: &Net, chunks: &mut RangeChunks) -> Result<Option<Chunk>, ReadError> {
    let began = Instant::now();
    let chunk = chunks.next_chunk();
    let (ops, took) = (&net.member.metrics.ops, began.elapsed());
    match &chunk {
        Ok(None) => {}
        // What the limit has cut off is counted by a range of its own.
        Ok(Some(last)) if last.reply.more => (0..2).for_each(|_| ops.ranged(true, took / 2)),
        other => ops.ranged(other.is_ok(), took),
    }
    chunk
}

/// One `RangeStreamResponse`: field 1 is a `RangeResponse`, whose header only the last one has.
fn framed(net: &Net, chunk: Chunk) -> std::io::Result<Payload> {
    let mut header = BytesMut::new();
    if let Some(revision) = chunk.header_revision {
        net.member.header.encode(revision, net.member.view.term(), &mut header, 1);
    }
    let mut head = BytesMut::with_capacity(header.len() + 11);
    wire::field_head(1, header.len() + chunk.reply.encoded_len(), &mut head);
    head.extend_from_slice(&header);
    Ok(Payload::pieces(vec![head.freeze(), chunk.reply.into_bytes()?]))
}
