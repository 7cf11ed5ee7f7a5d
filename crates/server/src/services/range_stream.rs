//! `etcdserverpb.KV.RangeStream`.

use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use etch_api::decode::decode_streamed;
use etch_api::pb::etcdserverpb::RangeRequest;
use etch_api::{Code, Status, wire};
use etch_rpc::{MessageStream, Payload, StreamSender};
use etch_state::mvcc::{Chunk, Paging, RangeChunks, ReadError, is_default_order};
use etch_state::txn;

use crate::calls::backlog::lanes;
use crate::calls::lazy::{LazyAnswer, STALL_TIMEOUT};
use crate::calls::stream::StreamCall;
use crate::calls::{NetThreadState, internal, reserve};
use crate::traces::operation;
use crate::usage::budgets::{Permit, PermitKind};

/// Memory for one chunk of a `RangeStream` while it is encoded and sent, in multiples of `--max-request-bytes`.
const CHUNK_MEMORY_FACTOR: u64 = 2;
/// How long a compaction waits for a `RangeStream` that still reads an older revision, and again for the stream's last
/// chunk. The time is short, since a client waits for the end of a physical compaction, and etcd does not wait at all.
const HOLD_MAX: Duration = Duration::from_secs(1);

/// `RangeStream`: a range response in chunks, all at one revision.
pub async fn range_stream(
    net: Rc<NetThreadState>,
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
    net: &Rc<NetThreadState>,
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
    let _span = call.trace().map(|trace| Box::new(trace.begin(operation::range_stream(&request))));
    call.set_keys(&request.key, &request.range_end);
    if !request.serializable {
        net.member.linearize().await?;
    }
    let permitted_claim = || {
        let claim = call.claim();
        net.frontend().require(&claim, |view, who| view.check_range(who, &request)).map(|()| claim)
    };
    let mut claim = permitted_claim()?;
    let mut place = None;
    if let Some(cost) = lanes::cost(&net.member.store, &request) {
        place = Some(net.start_stream(&call.info, cost).await?);
        claim = permitted_claim()?;
    }
    let is_large = || reserve::is_large_range(net, &request);
    let permits = call.admit_call(&claim, len, || is_large().then_some(PermitKind::LargeRanges));
    let mut permits = permits.await?;
    sender.send_large();
    let _memory = if is_default_order(&request) {
        None
    } else {
        Some(net.shared.memory.reserve(reserve::of_sorted_stream(net, &request)).await?)
    };
    if is_default_order(&request) && net.shared.memory.is_near() && is_large() {
        // Only one chunk is in memory at a time, also for JSON.
        let chunk = CHUNK_MEMORY_FACTOR.saturating_mul(net.shared.limits.max_request_bytes as u64);
        drop(net.shared.memory.reserve(chunk).await?);
    }
    let mut chunks = net.member.store.range_stream(&request, net.shared.limits.max_request_bytes);
    let mut delays_since = None;
    loop {
        if chunks.delays_compaction()
            && delays_since.get_or_insert_with(Instant::now).elapsed() > HOLD_MAX
        {
            chunks.release();
        }
        let next;
        (chunks, next) = next_chunk(net, chunks).await?;
        let Some(chunk) = next else { break };
        // All chunks are at one revision; a caller whose permissions change gets no more of them.
        net.frontend().check_unchanged(&claim)?;
        let mut message = framed(net, chunk).map_err(|error| internal(&error))?;
        if place.is_some() {
            let answer = LazyAnswer::whole(net, message, Vec::new(), None)?;
            message = Payload::lazy(Box::new(answer.with_place(place.clone())));
        }
        let len = message.message_len();
        send(sender, message, &mut chunks, &mut permits).await?;
        call.sent(1, len);
    }
    Ok(net.frontend().check_unchanged(&claim)?)
}

/// Sends a chunk. While the client stalls, the stream releases its hold on compactions and its
/// permits for large ranges.
async fn send(
    sender: &StreamSender,
    message: Payload,
    chunks: &mut RangeChunks,
    permits: &mut Vec<Permit>,
) -> Result<(), Status> {
    let mut sending = pin!(sender.send(message));
    let began = Instant::now();
    loop {
        if let Ok(sent) = tokio::time::timeout(HOLD_MAX, &mut sending).await {
            return sent;
        }
        if chunks.delays_compaction() {
            chunks.release();
        }
        if began.elapsed() >= STALL_TIMEOUT {
            permits.clear();
        }
    }
}

/// Reads the next chunk, which the metrics count as a range.
async fn next_chunk(
    net: &NetThreadState,
    mut chunks: RangeChunks,
) -> Result<(RangeChunks, Option<Chunk>), Status> {
    let began = Instant::now();
    let mut chunk = chunks.next_chunk(Paging::Refuse);
    if chunk.as_ref().is_err_and(ReadError::would_block) {
        let read = move || (chunks.next_chunk(Paging::Wait), chunks);
        (chunk, chunks) = net.cold_read().await.run(read).await?;
    }
    let ops = &net.member.metrics.ops;
    let took = began.elapsed();
    match &chunk {
        Ok(None) => {}
        // Counting the keys beyond the limit is recorded as a second range.
        Ok(Some(last)) if last.reply.more => (0..2).for_each(|_| ops.ranged(true, took / 2)),
        other => ops.ranged(other.is_ok(), took),
    }
    Ok((chunks, chunk?))
}

/// One `RangeStreamResponse`: field 1 is a `RangeResponse`, whose header only the last one has.
fn framed(net: &NetThreadState, chunk: Chunk) -> std::io::Result<Payload> {
    let mut header = BytesMut::new();
    if let Some(revision) = chunk.header_revision {
        net.shared.header.encode(revision, net.member.view.term(), &mut header, 1);
    }
    let mut head = BytesMut::with_capacity(header.len() + 11);
    wire::field_head(1, header.len() + chunk.reply.encoded_len(), &mut head);
    head.extend_from_slice(&header);
    Ok(Payload::pieces(vec![head.freeze(), chunk.reply.into_bytes()?]))
}
