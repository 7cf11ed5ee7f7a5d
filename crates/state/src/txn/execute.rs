//! Runs a transaction: choose the branch, check it, write, and build the response.

use std::io;

use etch_api::Error;
use etch_api::pb::etcdserverpb::TxnRequest;
use etch_api::pb::etcdserverpb::request_op::Request;
use etch_mutant::mutant;

use super::compare::{Choice, choose};
use super::response::{Response, TxnResponse};
use super::{Reply, check_put_state, delete, finish, needs_previous, read_range, write};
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
    let response = run(batch, leases, choice);
    finish(batch, response)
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
        let mut ops = Vec::with_capacity(choice.ops.len());
        for op in choice.ops {
            if let Some(Request::RequestRange(request)) = &op.request {
                ranges += 1;
                ops.push(Some((view.revision(), read_range(view, request)?)));
            }
        }
        let body = Response::Txn(TxnResponse::new(choice.succeeded, ops)).encode(view)?;
        Ok(Reply::new(view.revision(), body))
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
/// in etcd, a negative revision below the compacted one (initially -1) is refused too: see
/// [`clear_negative_revisions`](super::clear_negative_revisions).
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

/// Runs the chosen operations. All of them run, also after an error.
fn run(
    batch: &mut WriteBatch<'_>,
    leases: &mut dyn LeaseHook,
    choice: &Choice<'_>,
) -> io::Result<Response> {
    let mut ops = Vec::with_capacity(choice.ops.len());
    let mut responded = Ok(());
    let mut nested = choice.nested.iter();
    for op in choice.ops {
        let Some(request) = &op.request else {
            ops.push(None);
            continue;
        };
        let response = match request {
            Request::RequestRange(request) => {
                batch.count_ranges(1);
                read_range(batch, request)
            }
            Request::RequestPut(request) => {
                // An earlier delete may have removed the key whose value or lease this put keeps. The transaction
                // cannot fail any more, so the put keeps nothing.
                batch.count_ranges(needs_previous(request).into());
                write(batch, leases, request)
            }
            Request::RequestDeleteRange(request) => delete(batch, leases, request),
            Request::RequestTxn(_) => {
                run(batch, leases, nested.next().expect("each nested one has its choice"))
            }
        };
        // A nested transaction's response has an empty header.
        let is_nested = matches!(request, Request::RequestTxn(_));
        let revision = if is_nested { 0 } else { batch.read_revision() };
        responded = responded.and(response.map(|response| ops.push(Some((revision, response)))));
    }
    responded.map(|()| Response::Txn(TxnResponse::new(choice.succeeded, ops)))
}
