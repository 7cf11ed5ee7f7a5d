//! Checks that these tests fail with the mutants of storage. Not here: mutants that need several members or clients.

use std::panic::{AssertUnwindSafe, catch_unwind};

use anyhow::anyhow;
use etch_mutant::Mutant;

use crate::check::Tally;
use crate::{report, rows, sequences, tail};

/// The name and function of a test. Exhaustive tests run only a subset of their cases here.
type Check = (&'static str, fn() -> anyhow::Result<u64>);

const CHECKS: &[Check] = &[
    ("i13766", rows::i13766_the_index_and_its_data_are_of_one_moment),
    ("i14370", rows::i14370_no_answer_before_the_log_is_durable),
    ("i13937", rows::i13937_only_entries_that_change_nothing),
    ("i6378", rows::i6378_blocks_out_of_order),
    ("i14102", rows::i14102_a_flipped_bit_in_the_log),
    ("i14140", rows::i14140_unflushed_data_is_lost_again_and_again),
    ("sequences of two", || sequences::all(2, &mut Tally::default())),
    ("cuts", || tail::cuts(9, &mut Tally::default())),
    ("subsets", || tail::subsets(9, &mut Tally::default())),
];

/// The storage mutants, each with the name of the test that must detect it.
const BUGS: &[(Mutant, &str)] = &[
    (Mutant::IndexBeforeData, "i13766"),
    (Mutant::ReplyBeforeSync, "i14370"),
    (Mutant::NoopIndexNotSaved, "i13937"),
    (Mutant::TornRecordAccepted, "i6378"),
    (Mutant::TornRecordIsFatal, "i6378"),
    (Mutant::UnsyncedSegmentName, "sequences of two"),
    (Mutant::ChecksumIgnored, "i14102"),
];

/// Runs a test with a mutant enabled. Returns the failure message, or `None` if the test passes.
fn caught(bug: Option<Mutant>, check: &Check) -> Option<String> {
    etch_mutant::set(bug);
    let outcome = catch_unwind(AssertUnwindSafe(check.1));
    etch_mutant::set(None);
    match outcome {
        Ok(Ok(_)) => None,
        Ok(Err(why)) => Some(why.to_string()),
        Err(panic) => Some(
            panic
                .downcast_ref::<String>()
                .cloned()
                .unwrap_or_else(|| panic.downcast_ref::<&str>().map_or("a panic", |s| s).into()),
        ),
    }
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "only builds with debug assertions have mutants")]
fn each_bug_is_found() {
    for (bug, name) in BUGS {
        report(&format!("{} ({})", bug.name(), bug.what()), |_| {
            let check = CHECKS.iter().find(|c| c.0 == *name).expect("a check of that name");
            let why = caught(Some(*bug), check).ok_or_else(|| anyhow!("{name} does not see it"))?;
            let line: String = why.lines().next().unwrap_or_default().chars().take(150).collect();
            Ok(format!("found by {name}: {line}"))
        });
    }
}
