//! Runs a transaction: choose the branch, check it, write, and build the response.

use std::io;

use bytes::{BufMut, BytesMut};
use etch_api::pb::etcdserverpb::TxnRequest;
use etch_api::pb::etcdserverpb::request_op::Request;
use etch_api::{Error, wire};
use etch_mutant::mutant;

use super::compare::{Choice, choose};
use super::{
    Reply, check_put_state, delete, needs_previous, no_response, put_response, range_response,
    write,
};
use crate::mvcc::{LeaseHook, ReadError, Reading, Store, View, WriteBatch};

/// Applies a transaction. Everything that can refuse it comes before its first write.
pub(super) fn apply(
    batch: &mut WriteBatch<'_>,
    leases: &mut dyn LeaseHook,
    request: &TxnRequest,
) -> Result<Reply, Error> {
    // As in etcd, the comparisons count as a transaction of their own.
    batch.txn_begin();
    let choice = choose(batch, request).map_err(|error| batch.stall(error))?;
    batch.count_ranges(choice.compared);
    let checked = check(batch, leases, &choice);
    batch.txn_end();
    mutant!(PartialTxn, return checked.and(commit(batch, leases, &choice)));
    checked?;
    commit(batch, leases, &choice)
}

/// Runs the chosen operations as one revision.
fn commit(
    batch: &mut WriteBatch<'_>,
    leases: &mut dyn LeaseHook,
    choice: &Choice<'_>,
) -> Result<Reply, Error> {
    batch.txn_begin();
    // Enough for the response of a typical transaction with a single put.
    let mut body = BytesMut::with_capacity(32);
    let responded = run(batch, leases, choice, &mut body);
    let revision = batch.txn_end();
    responded.map(|()| Reply { revision, body: body.freeze() }).map_err(no_response)
}

/// Runs a read-only transaction at one revision.
pub(super) fn read(
    store: &Store,
    request: &TxnRequest,
    reading: Reading<'_>,
) -> Result<Reply, ReadError> {
    let mut ranges = 0;
    let reply = store.read(reading, |view| {
        let choice = choose(view, request)?;
        ranges = choice.compared;
        check_ranges(view, &choice)?;
        let mut body = BytesMut::new();
        wire::field_varint(2, u64::from(choice.succeeded), &mut body);
        for op in choice.ops {
            if let Some(Request::RequestRange(request)) = &op.request {
                ranges += 1;
                let mut response = header(view.revision());
                range_response(view, request, &mut response)?;
                put_op(1, &response, &mut body);
            }
        }
        Ok(Reply { revision: view.revision(), body: body.freeze() })
    });
    if !reply.as_ref().is_err_and(ReadError::would_block) {
        store.stats().ranges.add(ranges);
        store.stats().txn_done(ranges);
    }
    reply
}

fn check_ranges(view: &impl View, choice: &Choice<'_>) -> Result<(), Error> {
    choice.ops.iter().try_for_each(|op| match &op.request {
        Some(Request::RequestRange(request)) => check_revision(view, request.revision),
        _ => Ok(()),
    })
}

/// Checks the revision of a range in a transaction. Every member does, even if it skips the read (upstream 18667). As
/// in etcd, a negative revision below the compacted one (initially -1) is refused too.
fn check_revision(view: &impl View, revision: i64) -> Result<(), Error> {
    if revision == 0 {
        Ok(())
    } else if revision > view.revision() {
        Err(Error::FutureRev)
    } else if revision < view.compact_revision() {
        Err(Error::Compacted)
    } else {
        Ok(())
    }
}

fn check(
    batch: &mut WriteBatch<'_>,
    leases: &dyn LeaseHook,
    choice: &Choice<'_>,
) -> Result<(), Error> {
    let mut nested = choice.nested.iter();
    for op in choice.ops {
        match &op.request {
            Some(Request::RequestRange(request)) => {
                mutant!(TxnRevisionUnchecked, continue);
                check_revision(batch, request.revision)?;
            }
            Some(Request::RequestPut(request)) => check_put_state(batch, leases, request)?,
            Some(Request::RequestTxn(_)) => {
                check(batch, leases, nested.next().expect("each nested one has its choice"))?;
            }
            Some(Request::RequestDeleteRange(_)) | None => {}
        }
    }
    Ok(())
}

/// Runs the chosen operations, and appends the response without its header. All of them run, also after an error.
fn run(
    batch: &mut WriteBatch<'_>,
    leases: &mut dyn LeaseHook,
    choice: &Choice<'_>,
    out: &mut BytesMut,
) -> io::Result<()> {
    let mut responded = Ok(());
    wire::field_varint(2, u64::from(choice.succeeded), out);
    let mut nested = choice.nested.iter();
    for op in choice.ops {
        match &op.request {
            Some(Request::RequestRange(request)) => {
                batch.count_ranges(1);
                let mut response = header(batch.read_revision());
                responded = responded.and(range_response(batch, request, &mut response));
                put_op(1, &response, out);
            }
            Some(Request::RequestPut(request)) => {
                // An earlier delete may have removed the key whose value or lease this put keeps. The transaction
                // cannot fail any more, so the put keeps nothing.
                batch.count_ranges(needs_previous(request).into());
                let previous = write(batch, leases, request);
                let mut response = header(batch.read_revision());
                responded = responded
                    .and(previous.map(|kv| put_response(request, kv.as_ref(), &mut response)));
                put_op(2, &response, out);
            }
            Some(Request::RequestDeleteRange(request)) => {
                let mut deleted = BytesMut::new();
                responded = responded.and(delete(batch, leases, request, &mut deleted));
                let mut response = header(batch.read_revision());
                response.put_slice(&deleted);
                put_op(3, &response, out);
            }
            Some(Request::RequestTxn(_)) => {
                let choice = nested.next().expect("each nested one has its choice");
                // A nested transaction's response has an empty header.
                let mut response = BytesMut::new();
                wire::field_head(1, 0, &mut response);
                responded = responded.and(run(batch, leases, choice, &mut response));
                put_op(4, &response, out);
            }
            None => wire::field_head(3, 0, out),
        }
    }
    responded
}

/// The header of an operation's response: a revision, and nothing else.
fn header(revision: i64) -> BytesMut {
    let mut out = BytesMut::with_capacity(32);
    wire::field_head(1, wire::field_varint_len(3, revision as u64), &mut out);
    wire::field_varint(3, revision as u64, &mut out);
    out
}

/// Appends an operation's response, of the kind `tag`, to those of its transaction.
fn put_op(tag: u32, response: &[u8], out: &mut BytesMut) {
    wire::field_head(3, wire::field_bytes_len(tag, response.len()), out);
    wire::field_bytes(tag, response, out);
}
