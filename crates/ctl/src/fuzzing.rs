//! The parsers of standard input, for the fuzz targets.

pub use crate::line::split;
pub use crate::txn::{comparison, operation};
pub use crate::words::bytes;
