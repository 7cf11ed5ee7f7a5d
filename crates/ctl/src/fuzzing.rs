//! The parsers of standard input, for the fuzz targets.

pub use crate::txn::{comparison, operation};
pub use crate::words::bytes;

/// Splits a line into words, as under the name `etcdctl`.
pub fn split(line: &[u8]) -> Result<Vec<String>, etch_cli::Failure> {
    crate::line::split(line, false)
}
