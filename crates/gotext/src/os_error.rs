//! Errors of system calls as Go prints them.

use std::io;
use std::path::Path;

/// Formats an OS error as Go does: with a lower-case first letter and without the `(os error N)`
/// suffix. Other errors keep their first letter.
pub fn os_error_text(error: &io::Error) -> String {
    let text = without_number(error);
    if error.raw_os_error().is_some() { lower_first(text) } else { text }
}

/// Formats a file system error as Go does, such as `open x: no such file or directory`. The message
/// gets a lower-case first letter even if `error` only wraps an OS error.
pub fn io_error(call: &str, path: &Path, error: &io::Error) -> String {
    format!("{call} {}: {}", path.display(), lower_first(without_number(error)))
}

fn without_number(error: &io::Error) -> String {
    error.to_string().split(" (os error").next().unwrap_or_default().to_owned()
}

fn lower_first(mut text: String) -> String {
    if let Some(first) = text.get_mut(..1) {
        first.make_ascii_lowercase();
    }
    text
}
