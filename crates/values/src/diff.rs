//! The difference between two texts. Not here: the text of a value (`text`).

use std::time::Duration;

use similar::TextDiff;

/// After this time the rest counts as replaced as a whole, which is longer but still right.
const TIMEOUT: Duration = Duration::from_millis(500);

/// The changed lines in the unified format, with three lines around each; empty if the texts are equal.
pub fn diff(old: &str, new: &str) -> String {
    TextDiff::configure().timeout(TIMEOUT).diff_lines(old, new).unified_diff().to_string()
}
