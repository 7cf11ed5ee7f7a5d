//! Evaluates the comparisons of a transaction and of the nested ones, before anything is written,
//! to choose their branches.

use std::cmp::Ordering;
use std::io;
use std::ops::ControlFlow;

use etch_api::guard::without_guard;
use etch_api::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etch_api::pb::etcdserverpb::request_op::Request;
use etch_api::pb::etcdserverpb::{Compare, RequestOp, TxnRequest};
use etch_api::range::KeyRange;

use crate::mvcc::index::{Version, Walked};
use crate::mvcc::{KeyValue, View, WALK};

/// A transaction's chosen branch, and what was chosen in the transactions nested in it, in their order.
pub(super) struct Choice<'a> {
    pub succeeded: bool,
    /// The number of comparisons evaluated, including nested ones. Each counts as a range read.
    pub compared: u64,
    pub ops: &'a [RequestOp],
    pub nested: Vec<Choice<'a>>,
}

/// Chooses the branches of a transaction.
pub(super) fn choose<'a>(view: &impl View, request: &'a TxnRequest) -> io::Result<Choice<'a>> {
    let mut succeeded = true;
    let mut compared = 0;
    for compare in &request.compare {
        compared += 1;
        if !holds(view, compare)? {
            succeeded = false;
            break;
        }
    }
    let ops = without_guard(if succeeded { &request.success } else { &request.failure });
    let mut nested = Vec::new();
    for op in ops {
        if let Some(Request::RequestTxn(request)) = &op.request {
            let choice = choose(view, request)?;
            compared += choice.compared;
            nested.push(choice);
        }
    }
    Ok(Choice { succeeded, compared, ops, nested })
}

/// Whether a comparison reads the stored row, for the key's value or lease.
pub(crate) fn reads_value(compare: &Compare) -> bool {
    matches!(compare.target.try_into(), Ok(CompareTarget::Value | CompareTarget::Lease))
}

pub(super) fn holds(view: &impl View, compare: &Compare) -> io::Result<bool> {
    let range = KeyRange::new(compare.key.clone(), compare.range_end.clone());
    let target = CompareTarget::try_from(compare.target);
    let by_bytes = reads_value(compare);
    let at = view.revision();
    let version_passes = |version: &Version| -> io::Result<bool> {
        let stored = if by_bytes {
            view.proceed()?;
            view.value(version.modified)?
        } else {
            bytes::Bytes::new()
        };
        let mut kv = KeyValue::decode_row(version.modified, &stored)?;
        if matches!(target, Ok(CompareTarget::Create | CompareTarget::Version)) {
            view.store().unknown.check_numbers(version)?;
        }
        if !by_bytes {
            kv.created = version.created;
            kv.modified = version.modified.main;
            kv.version = version.version;
        }
        Ok(passes(compare, &kv))
    };
    // For a missing key, every comparison of the value fails. Other targets compare as 0.
    let absent = || target != Ok(CompareTarget::Value) && passes(compare, &KeyValue::default());
    if let KeyRange::Single(key) = &range {
        return view.get(key, at).map_or_else(|| Ok(absent()), |version| version_passes(&version));
    }
    let mut found = Vec::new();
    let mut after = None;
    let mut is_empty = true;
    loop {
        view.proceed()?;
        let walked = view.visit(&range, at, after.as_deref(), WALK, &mut |_, version| {
            found.push(*version);
            ControlFlow::Continue(())
        });
        is_empty &= found.is_empty();
        for version in found.drain(..) {
            if !version_passes(&version)? {
                return Ok(false);
            }
        }
        let Walked::More(key) = walked else { return Ok(!is_empty || absent()) };
        after = Some(key);
    }
}

/// Compares a key with the request's operand. An operand of another kind than the target counts as 0.
fn passes(compare: &Compare, kv: &KeyValue<'_>) -> bool {
    let given = compare.target_union.as_ref();
    let number = |number: Option<i64>| number.unwrap_or(0);
    let order = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Version) => kv.version.cmp(&number(match given {
            Some(TargetUnion::Version(n)) => Some(*n),
            _ => None,
        })),
        Ok(CompareTarget::Create) => kv.created.cmp(&number(match given {
            Some(TargetUnion::CreateRevision(n)) => Some(*n),
            _ => None,
        })),
        Ok(CompareTarget::Mod) => kv.modified.cmp(&number(match given {
            Some(TargetUnion::ModRevision(n)) => Some(*n),
            _ => None,
        })),
        Ok(CompareTarget::Lease) => kv.lease.cmp(&number(match given {
            Some(TargetUnion::Lease(n)) => Some(*n),
            _ => None,
        })),
        Ok(CompareTarget::Value) => kv.value.cmp(match given {
            Some(TargetUnion::Value(value)) => &value[..],
            _ => b"",
        }),
        Err(_) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}
